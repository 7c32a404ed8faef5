"""A plan that an earlier release has shown is still accepted, in each situation of the sweep."""

import json
import os

import pytest

from tests import releases
from tests.simulation import situations
from tests.simulation.cluster import METALK8S, parse_command
from tests.simulation.outcomes import RUNS

pytestmark = [pytest.mark.heavy, pytest.mark.no_cover]

# The plans of these situations were wrong.
CORRECTED = {
    "0.3.0": {
        "demote_deleted_master",
        "redeploy_after_a_failed_role_addition",
        "rename_worker_beside_an_outdated_proxy",
        # These two have another order now, but a saved plan keeps its own.
        "replace_deleted_worker",
        "replace_master_without_kubelet",
    },
    "0.4.0": set(),
    "0.5.0": set(),
}


def compute_digests(directory):
    founder = situations.create_operator(directory, METALK8S)
    digests = {}
    for name, set_up in situations.SITUATIONS.items():
        cluster = founder.copy().cluster
        command = set_up(cluster)
        if parse_command(command)[0] in RUNS:
            plan = cluster.run(f"{command} dry_run=True")
            if plan["retcode"] == 0:
                digests[name] = plan["digest"]
    return digests


def test_digests_are_unchanged(tmp_path):
    digests = compute_digests(tmp_path)
    if version := os.environ.get("RECORD_CONTRACT"):
        path = releases.CONTRACTS / version / "digests.json"
        path.write_text(json.dumps(digests, indent=1) + "\n")

    changed = {
        path.parent.name: {
            name for name, old in json.loads(path.read_text()).items() if digests.get(name) != old
        }
        for path in releases.CONTRACTS.glob("*/digests.json")
    }
    assert changed == CORRECTED
