"""``status`` warns if requests for nodes are lost or never processed."""

import mock
import pytest

from metalk8s_expand.operations.queue import diagnosis

PATH = "metalk8s/reactor/metalk8s_expand_add.sls"


def find_problems(cluster):
    return diagnosis.find_queue_problems(cluster.opts, cluster.kube, cluster.clock.now())


@pytest.mark.parametrize(
    ("locations", "count"),
    [
        ([f"salt://{PATH}?saltenv=new", "salt://other.sls"], 0),
        ([f"/srv/{PATH}"], 0),
        ([f"salt://{PATH}?saltenv=old"], 1),
        (f"salt://{PATH}", 1),
    ],
)
def test_reactor_file_must_be_in_its_saltenv(metalk8s, locations, count):
    metalk8s.opts["reactor"] = [{"metalk8s/expand/add": locations}]

    with mock.patch.object(diagnosis, "FileServer") as server:
        server.return_value.has_file = lambda *file: file == (PATH, "new")
        assert len(find_problems(metalk8s)) == count


def test_request_that_nothing_processes(metalk8s):
    metalk8s.declare("w-1")
    metalk8s.run("request w-1")
    assert find_problems(metalk8s) == []

    metalk8s.wait(diagnosis.MAX_PICKUP_DELAY_S + 1)

    [problem] = find_problems(metalk8s)
    assert [command.text for command in problem.commands] == ["salt-run metalk8s_expand.work"]
