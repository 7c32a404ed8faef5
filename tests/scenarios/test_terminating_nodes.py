"""Every command treats a Node with a deletion timestamp as terminating and names its finalizers."""

import copy
import json

import pytest

from tests.simulation.cluster import STANDALONE
from tests.simulation.examples import create_cluster, drift, index_nodes
from tests.simulation.machines import ETCD

FINALIZER = "example.com/hold"


@pytest.fixture
def cluster(tmp_path):
    cluster = create_cluster(tmp_path, nodes=["infra-1"])
    cluster.declare("w-1", "w-2")
    return cluster


def terminate(cluster, name, *finalizers):
    node = cluster.node(name)
    node["metadata"].update(
        deletionTimestamp="2026-01-01T00:00:00Z", finalizers=list(finalizers or [FINALIZER])
    )
    cluster.kube.changed(node)


def assert_advises_removal_first(output):
    text = json.dumps(output)
    assert FINALIZER in text
    assert "expand w-1" not in text.partition("remove_node w-1")[0]
    assert "kubectl uncordon" not in text


def leave_cordoned(cluster):
    cluster.kube.pod_network.faults["w-1"] = "sandbox"
    assert not cluster.expand("w-1")["ok"]


@pytest.mark.parametrize("state", ["healthy", "drifted", "cordoned", "registered"])
def test_every_command_leaves_it_alone(cluster, state):
    if state == "cordoned":
        leave_cordoned(cluster)
    else:
        cluster.run("register w-1" if state == "registered" else "expand w-1")
    drift(cluster, *["w-1"] * (state == "drifted"))
    terminate(cluster, "w-1")
    before = copy.deepcopy(cluster.node("w-1"))
    cluster.forget_events()

    plan = cluster.plan("w-1", redeploy=True)
    assert (plan["retcode"], plan["workers"][0]["steps"]) == (5, [])
    assert_advises_removal_first(plan["workers"][0]["refused"])

    for function in ("add_node", "register", "declare"):
        error = cluster.call(function, "w-1")["error"]
        assert error["retcode"] == 5
        assert_advises_removal_first(error["problems"])

    status, health = cluster.call("status"), cluster.call("health", "w-1")
    assert status["nodes"]["w-1"]["state"] == "terminating"
    assert (status["overview"]["nodes"]["ready"], health["retcode"]) == (2, 8)
    [problem] = health["error"]["problems"]
    assert status["nodes"]["w-1"]["problems"] == [problem]
    assert_advises_removal_first(problem)

    nodes = index_nodes(cluster.expand())
    assert (nodes["w-1"]["error"]["retcode"], nodes["w-2"]["ok"]) == (5, True)
    assert_advises_removal_first(nodes["w-1"])
    assert (cluster.nodes_with("deployment started"), cluster.node("w-1")) == (["w-2"], before)


class TestRegisteredNode:
    @pytest.fixture(autouse=True)
    def _terminating(self, cluster):
        cluster.run("register w-1")
        terminate(cluster, "w-1")

    def test_preflight_has_one_finding_even_if_the_host_is_off(self, cluster):
        cluster.power_off("w-1")

        result = cluster.run("preflight w-1")

        assert (result["retcode"], result["hosts"]) == (3, {"w-1": "failed"})
        [finding] = result["findings"]
        assert_advises_removal_first(finding)

    def test_queue_keeps_the_request_and_serves_others(self, cluster):
        [request] = cluster.run("request w-1 && request w-2 && work")["queue"]

        assert (request["node"], cluster.nodes_with("deployment started")) == ("w-1", ["w-2"])
        assert (FINALIZER in request["error"], "remove_node w-1" in request["error"]) == (
            True,
            True,
        )

    def test_declare_leaves_it_out(self, cluster):
        result = cluster.call("declare")

        assert "w-1" not in result["declaration"]["metalk8s_expand"]["nodes"]
        assert_advises_removal_first(result["undescribed"]["w-1"])

    def test_undeclared_node_is_reported_without_expand(self, cluster):
        del cluster.pillar["nodes"]["w-1"], cluster.pillar["nodes"]["w-2"]

        row = cluster.call("status")["undeclared"]["w-1"]

        assert (row["state"], "expand w-1" in row["problems"][0]) == ("terminating", False)
        assert cluster.call("health")["error"]["problems"] == row["problems"]

    def test_finalizers_are_bounded_and_escaped(self, cluster):
        terminate(cluster, "w-1", *[f"example.com/{number}\x1b[2J" for number in range(5000)])

        [problem] = cluster.call("status")["nodes"]["w-1"]["problems"]

        assert (problem.isprintable(), len(problem) < 2000) == (True, True)


def test_update_of_the_api_proxies_leaves_it_alone(tmp_path):
    cluster = create_cluster(tmp_path, STANDALONE, ["w-1"])
    cluster.power_off("w-1")
    terminate(cluster, "w-1")
    before = copy.deepcopy(cluster.node("w-1"))
    cluster.declare("cp-1")

    assert (cluster.expand("cp-1")["ok"], cluster.node("w-1")) == (True, before)


def test_etcd_node_without_a_member_does_not_block_workers(cluster):
    cluster.add("cp-1", "cp-2")
    cluster.declare("cp-3", "w-3")
    cluster.run("register cp-3")
    terminate(cluster, "cp-3")
    # With a member down, the quorum guard rejects every new member.
    cluster.stop("cp-2", ETCD)

    nodes = index_nodes(cluster.expand("cp-3,w-3"))

    assert (nodes["cp-3"]["ok"], nodes["w-3"]["ok"]) == (False, True)


class TestDuringTheRun:
    def at(self, cluster, kind, name, action):
        cluster.when(lambda: name in cluster.nodes_with(kind), action)

    def assert_only_w1_failed(self, report):
        nodes = index_nodes(report)
        assert (report["retcode"], nodes["w-2"]["ok"]) == (5, True)
        assert nodes["w-1"]["error"]["cause"] == "node-terminating"
        assert_advises_removal_first(nodes["w-1"]["error"])

    def test_before_the_deployment(self, cluster):
        self.at(cluster, "node created", "w-1", lambda: terminate(cluster, "w-1"))

        self.assert_only_w1_failed(cluster.expand())

        assert cluster.nodes_with("deployment started") == ["w-2"]
        assert "delete w-1" not in cluster.kube.writes

    @pytest.mark.parametrize("failure", ["", "it broke"])
    def test_during_the_deployment(self, cluster, failure):
        cluster.declare("w-1", fails_late=failure)
        self.at(cluster, "kubelet started", "w-1", lambda: terminate(cluster, "w-1"))

        report = cluster.expand()

        self.assert_only_w1_failed(report)
        assert FINALIZER in index_nodes(report)["w-1"]["state"]
        assert cluster.node("w-1")["spec"]["unschedulable"]
        assert index_nodes(report["cluster"]["after"])["w-1"]["state"] == "terminating"

    def test_between_reading_and_uncordoning(self, cluster):
        def terminate_once_verified(kube):
            is_patch = cluster.process.last_request == "PATCH /api/v1/nodes/w-1"
            if is_patch and kube.pod_network.created_pods and cluster.machine("w-1").proxy:
                kube.meddle = lambda kube: None
                terminate(cluster, "w-1")

        cluster.kube.meddle = terminate_once_verified

        self.assert_only_w1_failed(cluster.expand())
        assert cluster.node("w-1")["spec"]["unschedulable"]

    def test_after_its_last_step(self, cluster):
        self.at(cluster, "kubelet started", "w-2", lambda: terminate(cluster, "w-1"))

        self.assert_only_w1_failed(cluster.expand(max_parallel=1))

    def test_gone_after_its_last_step(self, cluster):
        self.at(cluster, "kubelet started", "w-2", lambda: cluster.delete_node("w-1"))

        nodes = index_nodes(cluster.expand(max_parallel=1))

        assert (nodes["w-1"]["error"]["retcode"], nodes["w-2"]["ok"]) == (5, True)

    def test_while_the_run_waits_for_its_recovery(self, cluster):
        cluster.expand("w-1")
        cluster.stop_kubelet("w-1")
        cluster.kube.unready_kubelets.add("w-1")
        self.at(cluster, "kubelet started", "w-2", lambda: terminate(cluster, "w-1"))

        nodes = index_nodes(cluster.expand())

        assert (nodes["w-2"]["ok"], cluster.clock.time - cluster.called_at < 200) == (True, True)
        assert_advises_removal_first(nodes["w-1"]["error"])

    def test_next_control_plane_node_is_still_added(self, cluster):
        cluster.declare("cp-1", "cp-2")
        self.at(cluster, "learner promoted", "cp-1", lambda: terminate(cluster, "cp-1"))

        nodes = index_nodes(cluster.expand("cp-1,cp-2"))

        assert (nodes["cp-1"]["error"]["cause"], nodes["cp-2"]["ok"]) == ("node-terminating", True)
