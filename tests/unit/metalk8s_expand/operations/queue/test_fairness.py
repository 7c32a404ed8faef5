"""Failing nodes in the queue do not use up the attempts of the others."""

import pytest


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("broken", "healthy"), [(["w-1", "w-2", "w-3"], ["w-4", "w-5"]), (["cp-1"], ["cp-2"])]
)
def test_skipped_nodes_are_not_charged_and_go_first(metalk8s, broken, healthy):
    metalk8s.pillar["max_parallel"] = 1
    metalk8s.declare(*broken, fails_early="no route")
    metalk8s.declare(*healthy)
    for name in broken + healthy:
        metalk8s.call("request", name)

    def work():
        return {row["node"]: row["attempts"] for row in metalk8s.call("work")["queue"]}

    assert work() == dict.fromkeys(broken, 1) | dict.fromkeys(healthy, 0)
    metalk8s.wait(60)
    assert work() == dict.fromkeys(broken, 2)
