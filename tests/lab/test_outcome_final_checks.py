"""The final checks of an expansion, in a cluster whose infra node is powered off."""

import pytest

from tests.lab.hosts import get, is_true, kubectl, lab, runner, until
from tests.lab.snapshots import changes
from tests.lab.standalone import expanded

pytestmark = [pytest.mark.full, changes(expanded)]


def is_infra_ready():
    return is_true(get("node", "infra-1"), "Ready")


def test_infra_node_that_is_off_does_not_hold_up_another_node():
    lab("kill", "infra-1")
    try:
        until("infra-1 is not Ready", lambda: not is_infra_ready())
        coredns = ("deployment", "coredns", "--namespace=kube-system")
        until("DNS works", lambda: get(*coredns)["status"].get("availableReplicas"), timeout=420)
        # Restoring an annotation is the cheapest change that is followed by the final checks.
        kubectl("annotate", "node", "worker-1", "metalk8s.scality.com/ssh-key-path-")
        code, report, _ = runner("expand", "worker-1")
    finally:
        lab("start", "infra-1")
        until("infra-1 is Ready", is_infra_ready)

    assert (code, report["unchanged"]) == (0, False), report
    seconds = {phase["name"]: phase["elapsed"] for phase in report["phases"]}
    assert seconds["final_checks"] < 60
