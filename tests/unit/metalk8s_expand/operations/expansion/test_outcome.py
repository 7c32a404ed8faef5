"""A run does only what its plan lists, and succeeds only if that work is done and verified."""

import mock
import pytest

from metalk8s_expand.cluster.health import verification

pytestmark = pytest.mark.heavy


def test_coredns_is_checked_until_it_is_available(metalk8s):
    metalk8s.declare("infra-1")
    metalk8s.kube.coredns["status"] = {}

    assert [metalk8s.expand()["retcode"] for _ in range(2)] == [8, 8]
    assert metalk8s.plan()["pending_checks"] == ["coredns"]
    metalk8s.kube.coredns["status"] = {"availableReplicas": 1}
    assert (metalk8s.expand()["retcode"], metalk8s.plan()["pending_checks"]) == (0, [])


def test_unexpected_error_in_a_final_check_fails_the_run(metalk8s):
    metalk8s.declare("w-1")

    with mock.patch.object(verification, "find_addon_problems", side_effect=KeyError("spec")):
        reports = [metalk8s.expand() for _ in range(2)]

    for report in reports:
        assert (report["retcode"], report["note_details"][-1]["code"]) == (8, "internal-error")
        assert report["untested"]


def test_replica_on_an_infra_node_that_is_down_is_not_waited_for(metalk8s):
    metalk8s.add("infra-1", "infra-2")
    metalk8s.kube.coredns["spec"] = {"replicas": 2}
    metalk8s.controllers.set_ready("infra-2", False)
    metalk8s.declare("w-1")

    assert metalk8s.expand("w-1")["retcode"] == 0


def test_health_needs_coredns_even_if_all_infra_nodes_are_cordoned(metalk8s):
    metalk8s.add("infra-1")
    metalk8s.node("infra-1")["spec"]["unschedulable"] = True
    metalk8s.kube.coredns["status"] = {}

    problems = metalk8s.call("health")["error"]["problem_details"]

    assert "coredns-unavailable" in [problem["code"] for problem in problems]
