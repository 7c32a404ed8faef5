"""A function does not run if one of salt-run's own options has taken its argument."""

import pytest

from tests.simulation.removal import create_cluster


@pytest.mark.parametrize(
    ("options", "retcode"),
    [
        ({"output_file": "dry_run=True"}, 2),
        ({"log_file": "/var/log/salt/test=True"}, 2),
        ({"output": "confirm=True"}, 2),
        ({"profiling_path": "worker"}, 2),
        ({"output_file": "date=today.json", "profiling_path": "/tmp/stats"}, 0),
    ],
)
def test_swallowed_argument_is_rejected(tmp_path, simulation, options, retcode):
    cluster = create_cluster(tmp_path)
    cluster.opts.update({"__cli": "salt-run", "fun": "metalk8s_expand.remove_node"})
    cluster.opts.update({"output": "json", **options})

    assert cluster.remove("w-1")["retcode"] == retcode
    assert cluster.is_removed("w-1") == (retcode == 0)
