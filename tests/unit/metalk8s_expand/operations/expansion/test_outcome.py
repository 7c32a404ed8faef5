"""A run does only what its plan lists, and succeeds only if that work is done and verified."""

import copy
from contextlib import ExitStack

import mock
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from metalk8s_expand.deployments.health import verification
from tests.fakes.metalk8s_cluster import MetalK8sCluster

pytestmark = pytest.mark.heavy

NODES = ("cp-1", "infra-1")
FAULTS = ("outdated", "labeled", "down", "silent", "cordoned", "undeclared")


def inject(cluster, name, fault):
    if fault == "undeclared":
        cluster.pillar["nodes"].pop(name, None)
    elif name not in cluster.proxies:
        return
    elif fault == "outdated":
        cluster.proxies[name] = ["192.0.2.1", "192.0.2.99"]
    elif fault == "labeled":
        cluster.node(name)["metadata"]["labels"][STALE_PROXY_LABEL] = "true"
    elif fault == "down":
        cluster.set_ready(name, False)
    elif fault == "silent":
        # The fake has no SSH, through which a declared node's minion would be reconnected.
        cluster.pillar["nodes"].pop(name, None)
        cluster.silent_minions.add(name)
    else:
        cluster.node(name)["spec"]["unschedulable"] = True


@settings(max_examples=settings.default.max_examples // 8, phases=[Phase.generate])
@given(
    killed_after_s=st.sampled_from([None, None, 5, 25]),
    kills_jobs=st.booleans(),
    faults=st.lists(
        st.tuples(st.sampled_from(["boot", *NODES]), st.sampled_from(FAULTS)), max_size=4
    ),
    selected=st.sampled_from([None, *NODES]),
)
def test_run_changes_only_what_its_plan_lists(
    tmp_path_factory, killed_after_s, kills_jobs, faults, selected
):
    with ExitStack() as patches:
        cluster = MetalK8sCluster(tmp_path_factory.mktemp("cluster"), patches)
        cluster.declare(*NODES)
        if killed_after_s:
            deadline = cluster.clock.time + killed_after_s
            cluster.expand_until_killed(lambda: cluster.clock.time > deadline, kills_jobs)
            cluster.wait(400)
        else:
            cluster.expand()
        for name, fault in faults:
            inject(cluster, name, fault)
        selection = [selected] if selected in cluster.pillar["nodes"] else []
        for log in (cluster.events, cluster.kube.writes, cluster.etcd.changed):
            log.clear()
        jobs = set(cluster.jobs)
        before = copy.deepcopy(cluster.kube.nodes_by_name)

        plan = cluster.plan(*selection)
        report = cluster.expand(*selection)

    work = plan["pending_work"]
    changing = {name for wave in plan["waves"] for name in wave["nodes"]}
    after = cluster.kube.nodes_by_name
    changed = {name for name in {*before, *after} if before.get(name) != after.get(name)}
    assert changed <= changing.union(plan["api_proxies"])
    assert {cluster.jobs[job].node for job in cluster.jobs.keys() - jobs} <= changing
    assert set(cluster.nodes_with("proxy reloaded")) <= set(plan["api_proxies"])
    if cluster.etcd.changed:
        assert "cp-1" in changing or "promote-or-remove-learner" in work
    if cluster.dns_restarts:
        is_deferred = any(node["adjustments"]["deferred"] for node in plan["workers"])
        assert is_deferred or "restart-coredns" in work
    if report.get("unchanged") or not (changing or work):
        # Every run writes its journal.
        writes = [write for write in cluster.kube.writes if write != "record"]
        assert (writes, cluster.events, cluster.etcd.changed) == ([], [], [])


def test_started_learner_that_is_no_longer_declared_is_removed(metalk8s):
    metalk8s.declare("cp-1")
    metalk8s.expand_until_killed(lambda: metalk8s.jobs)
    metalk8s.wait(400)
    del metalk8s.pillar["nodes"]["cp-1"]
    metalk8s.declare("w-1")

    assert "learner-abandoned" in [each["code"] for each in metalk8s.plan()["warning_details"]]
    assert (metalk8s.expand("w-1")["retcode"], metalk8s.member("cp-1")) == (0, None)


def test_coredns_is_checked_until_it_is_available(metalk8s):
    metalk8s.declare("infra-1")
    metalk8s.kube.coredns["status"] = {}

    assert [metalk8s.expand()["retcode"] for _ in range(2)] == [8, 8]
    assert metalk8s.plan()["pending_checks"] == ["coredns"]
    metalk8s.kube.coredns["status"] = {"availableReplicas": 1}
    assert (metalk8s.expand()["retcode"], metalk8s.plan()["pending_checks"]) == (0, [])


def test_missing_daemon_set_pod_is_checked_again_without_another_restart(metalk8s):
    metalk8s.declare("w-1")
    metalk8s.daemon_set_controller_works = metalk8s.restart_helps = False

    assert [metalk8s.expand()["retcode"] for _ in range(3)] == [8, 8, 8]
    assert metalk8s.nodes_with("controller manager stopped") == ["boot"]
    metalk8s.daemon_set_controller_works = True
    metalk8s.add("w-2")
    assert metalk8s.plan()["pending_work"] == {}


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
    metalk8s.set_ready("infra-2", False)
    metalk8s.declare("w-1")

    assert metalk8s.expand("w-1")["retcode"] == 0


def test_health_needs_coredns_even_if_all_infra_nodes_are_cordoned(metalk8s):
    metalk8s.add("infra-1")
    metalk8s.node("infra-1")["spec"]["unschedulable"] = True
    metalk8s.kube.coredns["status"] = {}

    problems = metalk8s.call("health")["error"]["problem_details"]

    assert "coredns-unavailable" in [problem["code"] for problem in problems]
