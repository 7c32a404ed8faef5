"""``expand`` repairs, resumes or waits for nodes that are already deployed."""

import json

import pytest

from metalk8s_expand.cluster.nodes.cordon import CORDON_ANNOTATION
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from metalk8s_expand.platform.kubernetes.objects import format_micro_time
from tests.simulation.cluster import METALK8S, PREFIX, STANDALONE
from tests.simulation.examples import (
    configure_bootstrap,
    create_cluster,
    drift,
    fail_requests,
    get_error,
    list_codes,
    list_problems,
    list_steps,
    show,
)
from tests.simulation.machines import ETCD, KUBELET, MINION

DEPLOYED_AGAIN = ["check_ssh", "preflight", "deploy", "verify"]
IN_PROGRESS = "metalk8s.scality.com/version-in-progress"


@pytest.fixture
def cluster(tmp_path):
    return create_cluster(tmp_path)


def read_duration(cluster):
    return cluster.clock.time - cluster.called_at


def find_warning(plan, code):
    [warning] = [each for each in plan["warning_details"] if each["code"] == code]
    return warning


class TestNodeThatIsNotReady:
    """A deployment restarts services, so it is no remedy for what recovers without it."""

    @pytest.fixture(autouse=True)
    def _stopped_kubelet(self, cluster):
        cluster.stop_kubelet("w-1")
        cluster.kube.put_lease("w-1", format_micro_time(cluster.clock.now() - 30))

    def test_plan_waits_for_it(self, cluster):
        plan = cluster.plan()

        [node] = plan["workers"]
        assert (list_steps(node), plan["waves"], plan["retcode"]) == (["verify"], [], 0)
        assert "not Ready" in node["problems"][0]
        assert "expand w-1 redeploy=True" in node["remedy"]
        assert "wait" in show(cluster, "plan")

    def test_run_waits_longer_than_a_kubelet_does_whatever_other_clocks_say(self, cluster):
        cluster.kube.put_lease("ahead", format_micro_time(cluster.clock.now() + 3600))
        cluster.after(330, lambda: cluster.start("w-1", KUBELET))

        report = cluster.expand()

        assert (report["ok"], list_steps(report["nodes"][0])) == (True, ["verify"])
        assert (330 <= read_duration(cluster) < 400, cluster.changes) == (True, [])

    @pytest.mark.parametrize("is_changed", [False, True])
    def test_it_fails_with_its_hint_and_stays_schedulable(self, cluster, is_changed):
        drift(cluster, *["w-1"] * is_changed)

        [node] = cluster.expand()["nodes"]

        assert (node["error"]["retcode"], "not Ready" in node["error"]["text"]) == (8, True)
        assert f"{PREFIX}logs w-1" in node["error"]["hint"]
        assert is_changed or read_duration(cluster) < 500
        assert not cluster.node("w-1")["spec"].get("unschedulable")

    def test_wait_outlasts_a_restart_of_the_api(self, cluster):
        down = UnreachableError("the API restarts")
        fail_requests(cluster, NODES_PATH, down, lambda: 20 < read_duration(cluster) < 200)
        cluster.after(220, lambda: cluster.start("w-1", KUBELET))

        assert (cluster.expand()["ok"], read_duration(cluster) > 220) == (True, True)

    @pytest.mark.parametrize("error", [UnreachableError("403", retry=False), KeyError("status")])
    def test_wait_that_fails_is_no_success(self, cluster, error):
        fail_requests(cluster, NODES_PATH, error, lambda: read_duration(cluster) > 30)

        report = cluster.expand()

        [node] = report["nodes"]
        assert (report["retcode"], "not Ready" in node["error"]["text"]) == (8, True)
        assert f"{PREFIX}logs w-1" in node["error"]["hint"]

    def test_host_that_is_off_for_long_delays_nothing(self, cluster):
        cluster.clock.time += 3600
        cluster.power_off("w-1")

        [planned] = cluster.plan()["workers"]
        [node] = cluster.expand()["nodes"]

        assert "SSH" in planned["problems"][-1]
        assert (node["error"]["retcode"], read_duration(cluster) < 30) == (8, True)
        assert f"{PREFIX}remove_node w-1 force=True" in node["error"]["hint"]

    def test_stop_ends_the_wait(self, cluster):
        cluster.after(60, cluster.request_stop)

        report = cluster.expand()

        assert (report["retcode"], read_duration(cluster) < 120) == (10, True)
        assert "stopped" in report["nodes"][0]["skipped"]


@pytest.mark.parametrize("ready", ["True", "Unknown"])
def test_blank_host_is_deployed_again(cluster, ready):
    """Its Node may be Ready for a while, and its minion's key may be lost with it."""
    cluster.reinstall("w-1")
    cluster.controllers.set_ready("w-1", ready)
    del cluster.keys.known["w-1"]

    [node] = cluster.plan()["workers"]

    assert [name for name in list_steps(node) if name != "reconnect"] == DEPLOYED_AGAIN
    assert "/etc/kubernetes/kubelet.conf" in node["steps"][-2]["reason"]


class TestMemberThatIsDown:
    @pytest.fixture
    def cluster(self, tmp_path):
        cluster = create_cluster(tmp_path, nodes=["cp-1", "cp-2"])
        cluster.stop("cp-1", ETCD)
        return cluster

    def test_moved_member_gets_its_commands_while_its_node_is_ready(self, cluster):
        cluster.declare_like("cp-1", "cp-1", address="192.0.2.250")

        [problem] = cluster.plan("cp-1")["refusal"]["problems"]

        assert "replace_node cp-1 dry_run=True" in problem
        assert f"remove_node cp-1 && {PREFIX}expand cp-1" in problem

    @pytest.mark.parametrize("is_safe", [True, False])
    def test_removal_is_suggested_only_if_etcd_keeps_its_quorum(self, cluster, is_safe):
        cluster.member("cp-2").is_reachable = is_safe

        [node] = cluster.plan("cp-1")["control_plane"]

        assert f"{PREFIX}logs cp-1" in node["remedy"]
        assert ("remove_node" in node["remedy"]) == is_safe

    def test_wait_ends_when_etcd_panics_at_each_start(self, cluster):
        container = {
            "restartCount": 2,
            "state": {"waiting": {"reason": "CrashLoopBackOff"}},
            "lastState": {"terminated": {"exitCode": 2}},
        }
        pod = cluster.kube.objects["/api/v1/namespaces/kube-system/pods"]["etcd-cp-1"]
        cluster.after(15, lambda: pod["status"].update(containerStatuses=[container]))

        [node] = cluster.expand()["nodes"]

        [problem] = node["error"]["problems"]
        assert f"remove_node cp-1 && {PREFIX}expand cp-1" in problem
        assert 15 < read_duration(cluster) < 60


class TestUnfinishedDeployment:
    """A failed or killed deployment is finished by the next run, even if the node looks healthy."""

    def fail_deployment(self, cluster):
        """Leave w-1 Ready and cordoned."""
        cluster.declare("w-1", fails_in_highstate="it broke")
        assert cluster.expand("w-1", redeploy=True)["retcode"] == 8
        cluster.declare("w-1")

    def assert_deploys_again(self, cluster, name):
        [node] = cluster.plan()["workers"]
        assert (node["node"], node["refused"]) == (name, None)
        assert {"deploy", "verify"} <= set(list_steps(node))
        assert f"{PREFIX}expand {name}" in cluster.call("health")["error"]["text"]

    def test_failed_deployment_is_repeated(self, cluster):
        self.fail_deployment(cluster)

        self.assert_deploys_again(cluster, "w-1")

    def test_journal_of_an_older_release_names_only_the_failed_node(self, cluster):
        self.fail_deployment(cluster)
        data = cluster.kube.objects["/api/v1/namespaces/kube-system/configmaps"]
        data = data["metalk8s-expand-run"]["data"]
        run = json.loads(data["run"])
        del run["unfinished"]
        data["run"] = json.dumps(run)
        # That release left the cordon to MetalK8s.
        metadata = cluster.node("w-1")["metadata"]
        del metadata["annotations"][IN_PROGRESS], metadata["annotations"][CORDON_ANNOTATION]
        fields = {"f:spec": {"f:unschedulable": {}}}
        metadata["managedFields"] = [{"manager": "OpenAPI-Generator", "fieldsV1": fields}]

        self.assert_deploys_again(cluster, "w-1")

    def test_cordon_of_an_operator_is_not_that_of_the_failed_deployment(self, cluster):
        cluster.declare("w-1", fails_in_highstate="it broke")
        cluster.expand("w-1", redeploy=True, probe=False)
        cluster.master.jobs.clear()
        cluster.uncordon("w-1")
        annotations = cluster.node("w-1")["metadata"]["annotations"]
        del annotations[IN_PROGRESS], annotations[CORDON_ANNOTATION]
        assert cluster.plan()["warnings"] == []
        cluster.cordon("w-1")

        plan = cluster.plan()

        assert list_codes(plan["warning_details"]) == [("node-cordoned", "w-1")]
        assert plan["workers"] == []

    def test_mark_of_metalk8s_is_enough(self, cluster):
        cluster.node("w-2")["metadata"]["annotations"][IN_PROGRESS] = cluster.version

        self.assert_deploys_again(cluster, "w-2")

    def test_kubelet_of_a_failed_deployment_may_register_by_itself(self, cluster):
        cluster.delete_node("w-1")
        cluster.power_on("w-1")

        self.assert_deploys_again(cluster, "w-1")

    def test_failure_after_the_uncordon_is_a_warning(self, cluster):
        """The node works, but the second run must not look as if the first had succeeded."""
        cluster.pillar["adjust_deployment"] = False
        cluster.declare("w-1", fails_late="no ingress")
        assert cluster.expand("w-1", redeploy=True, probe=False)["retcode"] == 8
        [job] = cluster.master.jobs
        cluster.uncordon("w-1")
        del cluster.node("w-1")["metadata"]["annotations"][IN_PROGRESS]
        # Releases that set no cordon of their own have left this state.
        cluster.node("w-1")["metadata"]["annotations"].pop(CORDON_ANNOTATION, None)

        plan = cluster.plan()

        message = find_warning(plan, "deployment-failed-late")["message"]
        assert (plan["workers"], f"jobs.lookup_jid {job}" in message) == ([], True)
        assert "expand w-1 redeploy=True" in message

    def test_deployment_that_outlived_its_runner_stays_known_as_finished(self, tmp_path):
        """The master forgets the results of jobs after a day."""
        cluster = create_cluster(tmp_path, STANDALONE)
        cluster.run_until_killed("expand w-1 redeploy=True", lambda: cluster.deployments)
        cluster.wait(60)

        assert cluster.expand()["ok"]
        assert len(cluster.deployments) == 1
        cluster.master.jobs.clear()
        assert cluster.plan()["workers"] == []

    @pytest.mark.parametrize(("event", "deploys"), [("cordon changed", False), ("wiped", True)])
    def test_interrupted_removal_needs_a_deployment_once_it_has_changed_the_host(
        self, cluster, event, deploys
    ):
        cluster.run_until_killed("remove_node w-1", lambda: cluster.nodes_with(event))

        [node] = cluster.plan("w-1")["workers"]

        assert cluster.plan()["workers"] == []
        assert ("deploy" in list_steps(node)) == deploys

    @pytest.mark.parametrize(
        ("manager", "command"),
        [("kubectl-cordon", "kubectl uncordon w-1"), ("OpenAPI-Generator", "w-1 redeploy=True")],
    )
    def test_cordon_of_another_client_is_a_warning(self, cluster, manager, command):
        cluster.cordon("w-1")
        entry = cluster.node("w-1")["metadata"]["managedFields"][-1]
        entry.update(manager=manager, time="2026-01-01T10:00:00Z")

        plan = cluster.plan()

        warning = find_warning(plan, "node-cordoned")
        assert (plan["workers"], warning["node"]) == ([], "w-1")
        assert (command in warning["message"], entry["time"] in warning["message"]) == (True, True)


class TestMinionThatIsDown:
    """It costs time. Only that of the CA's node stops a deployment."""

    @pytest.mark.parametrize("has_key", [True, False])
    def test_run_reconnects_it(self, cluster, has_key):
        cluster.stop("w-1", MINION)
        if not has_key:
            del cluster.keys.known["w-1"]

        [planned] = cluster.plan()["workers"]
        [node] = cluster.expand()["nodes"]

        assert list_steps(planned) == list_steps(node) == ["reconnect", "verify"]
        assert ("key" in planned["steps"][0]["reason"]) != has_key
        assert (node["ok"], cluster.changes) == (True, ["w-1 minion restarted"])
        assert cluster.expand()["unchanged"] is True

    @pytest.mark.parametrize("deployment", [METALK8S, STANDALONE])
    def test_plan_warns_about_it_if_a_master_joins(self, tmp_path, deployment):
        cluster = create_cluster(tmp_path, deployment, ["w-1"])
        cluster.keys.add("gone", "key")
        cluster.minions.asked.clear()
        assert cluster.plan()["warnings"] == []
        assert "gone" not in str(cluster.minions.asked)
        cluster.declare("cp-1")

        plan = cluster.plan()

        [warning] = [text for text in plan["warnings"] if "do not respond" in text]
        assert (plan["refusal"], "gone" in warning) == (None, True)

    def test_plan_warns_that_it_delays_a_deployment_that_is_not_adjusted(self, tmp_path):
        cluster = create_cluster(tmp_path, METALK8S, ["w-1"])
        cluster.keys.add("gone", "key")
        cluster.declare("w-2")
        cluster.pillar["adjust_deployment"] = False

        [warning] = [text for text in cluster.plan()["warnings"] if "do not respond" in text]

        assert "gone" in warning

    def test_check_that_fails_is_only_a_warning(self, tmp_path):
        cluster = create_cluster(tmp_path, STANDALONE, ())
        cluster.keys.add("gone", "key")
        cluster.declare("cp-1")
        run_job = cluster.minions.run_job

        def fail(minions, *arguments, **keywords):
            if "gone" in minions:
                raise UnreachableError("no master")
            return run_job(minions, *arguments, **keywords)

        cluster.minions.run_job = fail
        plan = cluster.plan()

        assert (plan["refusal"], "no master" in str(plan["warnings"])) == (None, True)

    def test_that_of_the_ca_blocks_the_run(self, cluster):
        configure_bootstrap(cluster)
        cluster.declare("w-3")
        cluster.stop("boot", MINION)

        assert get_error(cluster.plan("w-3")) == (4, "ca-minion-unreachable")
        result = cluster.expand("w-3")
        assert (result["retcode"], len(list_problems(result)), cluster.changes) == (4, 1, [])
        cluster.start("boot", MINION)
        assert cluster.plan("w-3")["refusal"] is None
