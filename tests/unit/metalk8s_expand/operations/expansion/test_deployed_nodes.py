"""``expand`` repairs, resumes or waits for nodes that are already deployed."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, ClassVar

import mock
import pytest

from metalk8s_expand.cluster.config import settings as config_settings
from metalk8s_expand.cluster.hosts import minion_key
from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.snapshot import read_snapshot
from metalk8s_expand.deployments import detection
from metalk8s_expand.operations.expansion.planning import planner
from metalk8s_expand.operations.expansion.planning.node_diagnosis import (
    describe_unresponsive_minions,
)
from metalk8s_expand.platform.errors import SettingsError, UnreachableError
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from metalk8s_expand.platform.kubernetes.objects import format_micro_time
from metalk8s_expand.platform.salt import orchestrations
from metalk8s_expand.platform.salt.salt_ssh import SaltSsh
from metalk8s_expand.runs.journal.record import DepartedHost
from metalk8s_expand.runs.reports.report import PROXY_RESTART_CODE
from tests.fakes import journal
from tests.fakes.clock import FakeClock
from tests.fakes.etcd_members import voter
from tests.fakes.runner import PILLAR, RunnerCalls, node
from tests.fakes.runner_scenarios import (
    CONTROL_PLANE,
    NAMES_ONLY,
    NO_SNAPSHOT,
    WITHOUT_SSH,
    MakeRunner,
    everyone,
    on_metalk8s,
    steps_of,
)

pytestmark = pytest.mark.heavy

DEPLOYED_AGAIN = ["check_ssh", "preflight", "deploy", "verify"]


class TestRecovery:
    """A deployment restarts services, so it is no remedy for what recovers without it."""

    def ill(self, make_runner: MakeRunner, **more: Any) -> RunnerCalls:
        """Return calls on a cluster whose node w-1 is not Ready."""
        runner = make_runner(*everyone(), **more)
        conditions = [{"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"}]
        runner.cluster.kube.nodes_by_name["w-1"]["status"]["conditions"] = conditions
        return runner

    def heal(self, runner: RunnerCalls, after: float) -> None:
        """Let the kubelet of w-1 report again after some seconds."""
        at = runner.ctx.clock.now() + after

        def revive(request: str) -> None:
            if runner.ctx.clock.now() >= at:
                runner.cluster.kube.nodes_by_name["w-1"]["status"] = node("w-1")["status"]

        runner.cluster.kube.fail = revive

    def test_plan_waits_for_a_node_that_is_not_ready(self, make_runner: MakeRunner) -> None:
        runner = self.ill(make_runner)
        plan = runner.plan()
        [item] = plan["workers"]
        assert (steps_of(item), plan["waves"], plan["retcode"]) == (["verify"], [], 0)
        assert "w-1 is not Ready: Unknown, NodeStatusUnknown" in item["problems"][0]
        assert "expand w-1 redeploy=True" in item["remedy"]
        text = self.ill(make_runner, __cli="salt-run").plan()["text"]
        assert "? wait" in text
        assert "0 to change, 2 unchanged, 1 worker to wait for" in " ".join(text.split())

    def test_expand_waits_longer_than_a_kubelet_does(
        self, make_runner: MakeRunner, clock: FakeClock
    ) -> None:
        runner, begun = self.ill(make_runner), clock.now()
        self.heal(runner, 330.0)
        report = runner.expand()
        [found] = report["nodes"]
        assert (report["ok"], steps_of(found)) == (True, ["verify"])
        assert 330 <= clock.now() - begun < 400

    def test_clock_of_another_host_ends_no_wait(
        self, make_runner: MakeRunner, clock: FakeClock
    ) -> None:
        runner = self.ill(make_runner)
        runner.cluster.kube.put_lease("w-1", format_micro_time(clock.now() - 30))
        runner.cluster.kube.put_lease("ahead", format_micro_time(clock.now() + 3600))
        self.heal(runner, 60.0)
        assert runner.expand()["ok"]

    def test_expand_reports_what_does_not_recover_with_its_hint(
        self, make_runner: MakeRunner, clock: FakeClock
    ) -> None:
        runner, begun = self.ill(make_runner), clock.now()
        runner.cluster.kube.put_lease("w-1", format_micro_time(clock.now() - 30))
        report = runner.expand()
        [found] = report["nodes"]
        assert (report["retcode"], found["error"]["type"]) == (8, "DeployError")
        assert "NodeStatusUnknown" in found["error"]["text"]
        assert "salt-run metalk8s_expand.logs w-1" in found["error"]["hint"]
        assert clock.now() - begun < 500
        assert "unschedulable" not in (runner.cluster.kube.nodes_by_name["w-1"].get("spec") or {})

    def test_hint_is_shown_although_the_node_is_changed(self, make_runner: MakeRunner) -> None:
        runner = self.ill(make_runner)
        labels = runner.cluster.kube.nodes_by_name["w-1"]["metadata"]["labels"]
        del labels[manifest.VERSION_LABEL]
        runner.cluster.kube.nodes_by_name["w-1"]["metadata"]["uid"] = "uid-w-1"
        [found] = runner.expand()["nodes"]
        assert found["error"]["retcode"] == 8
        assert "salt-run metalk8s_expand.logs w-1" in found["error"]["hint"]

    def test_wait_outlasts_a_restart_of_the_api(
        self, make_runner: MakeRunner, clock: FakeClock
    ) -> None:
        runner = self.ill(make_runner)
        begun = clock.now()

        def fail(request: str) -> None:
            if begun + 20 < clock.now() < begun + 200:
                raise UnreachableError("the API restarts")
            if clock.now() > begun + 220:
                runner.cluster.kube.nodes_by_name["w-1"]["status"] = node("w-1")["status"]

        runner.cluster.kube.fail = fail
        report = runner.expand()
        assert (report["ok"], clock.now() - begun > 220) == (True, True)

    @pytest.mark.parametrize(
        "error", [UnreachableError("was answered 403", retry=False), KeyError("status")]
    )
    def test_wait_that_fails_is_no_success(
        self, make_runner: MakeRunner, clock: FakeClock, error: Exception
    ) -> None:
        runner, begun = self.ill(make_runner), clock.now()

        def refuse(request: str) -> None:
            if clock.now() > begun + 15 and request.endswith(NODES_PATH):
                raise error

        runner.cluster.kube.fail = refuse
        report = runner.expand()
        [found] = report["nodes"]
        assert (report["ok"], report["retcode"], found["ok"]) == (False, 8, False)
        assert "NodeStatusUnknown" in found["error"]["text"]
        assert "salt-run metalk8s_expand.logs w-1" in found["error"]["hint"]

    def test_host_that_is_off_for_long_delays_nothing(
        self, make_runner: MakeRunner, missing_files: dict[str, Any], clock: FakeClock
    ) -> None:
        runner, begun = self.ill(make_runner), clock.now()
        runner.cluster.kube.put_lease("w-1", format_micro_time(clock.now() - 3600))
        missing_files["w-1"] = UnreachableError("no route to 192.0.2.3", hint="check the cable")
        [item] = runner.plan()["workers"]
        assert item["problems"][-1] == "its host is unreachable over SSH: no route to 192.0.2.3"
        report = runner.expand()
        [found] = report["nodes"]
        assert found["error"]["retcode"] == 8
        assert "salt-run metalk8s_expand.remove_node w-1 force=True" in found["error"]["hint"]
        assert clock.now() - begun < 30

    def test_moved_member_gets_its_commands_while_its_node_is_ready(
        self, make_runner: MakeRunner
    ) -> None:
        member = manifest.build_manifest(config_settings.parse(CONTROL_PLANE).node("e-1"))
        former = [{"type": "InternalIP", "address": "192.0.2.8"}]
        member["status"] = {**node("w-1")["status"], "addresses": former}
        runner = make_runner(*everyone(), member, pillar=CONTROL_PLANE)
        for each in (voter(1, name="boot"), voter(2, name="cp-1"), voter(8, None, name="e-1")):
            runner.cluster.etcd.put(each)
        [problem] = runner.plan("e-1")["refusal"]["problems"]
        assert "replace_node e-1 dry_run=True" in problem
        assert "remove_node e-1 && salt-run metalk8s_expand.expand e-1" in problem

    @pytest.mark.parametrize("is_removal_safe", [True, False])
    def test_replacement_is_suggested_only_if_etcd_keeps_its_quorum(
        self, make_runner: MakeRunner, is_removal_safe: bool
    ) -> None:
        member = manifest.build_manifest(config_settings.parse(CONTROL_PLANE).node("e-1"))
        member["status"] = node("w-1")["status"]
        runner = make_runner(*everyone(), member, pillar=CONTROL_PLANE)
        other = voter(2, is_removal_safe, name="cp-1")
        for each in (voter(1, name="boot"), other, voter(9, None, name="e-1")):
            runner.cluster.etcd.put(each)

        [item] = runner.plan("e-1")["control_plane"]

        assert item["remedy"].startswith("find the cause: salt-run metalk8s_expand.logs e-1")
        assert ("remove_node" in item["remedy"]) == is_removal_safe

    def test_wait_ends_when_etcd_panics_at_each_start(
        self, make_runner: MakeRunner, clock: FakeClock
    ) -> None:
        """No wait helps a member whose data is damaged; the report names what does."""
        member = manifest.build_manifest(config_settings.parse(CONTROL_PLANE).node("e-1"))
        member["status"] = node("w-1")["status"]
        runner = make_runner(*everyone(), member, pillar=CONTROL_PLANE)
        kube, begun = runner.cluster.kube, clock.now()
        for each in (voter(1, name="boot"), voter(2, name="cp-1"), voter(9, None, name="e-1")):
            runner.cluster.etcd.put(each)
        pod: dict[str, Any] = {"metadata": {"name": "etcd-e-1", "namespace": "kube-system"}}
        kube.put_pod(pod, "e-1")

        def panic(request: str) -> None:
            if clock.now() > begun + 15:
                ended = {"terminated": {"exitCode": 2}}
                waiting = {"waiting": {"reason": "CrashLoopBackOff"}}
                container = {"restartCount": 2, "state": waiting, "lastState": ended}
                pod["status"] = {"containerStatuses": [container]}
                kube.put_pod(pod, "e-1")

        kube.fail = panic
        [found] = runner.expand()["nodes"]
        [problem] = found["error"]["problems"]
        assert "panics at each start" in problem
        assert "remove_node e-1 && salt-run metalk8s_expand.expand e-1" in problem
        assert 15 < clock.now() - begun < 60

    @pytest.mark.parametrize("silent", [True, False])
    def test_blank_host_is_deployed_again(
        self, make_runner: MakeRunner, missing_files: dict[str, Any], silent: bool
    ) -> None:
        """Its Node may be Ready for a while, and its minion's key may be lost with it."""
        runner = self.ill(make_runner) if silent else make_runner(*everyone())
        runner.cluster.salt.without_key = {"w-1"}
        missing_files["w-1"] = ["/etc/kubernetes/kubelet.conf"]
        [item] = runner.plan()["workers"]
        assert [name for name in steps_of(item) if name != "reconnect"] == DEPLOYED_AGAIN
        assert "lacks /etc/kubernetes/kubelet.conf" in item["steps"][-2]["reason"]

    def test_plan_stays_the_same_while_pods_restart(self, make_runner: MakeRunner) -> None:
        """An operator approves the plan while a node is well, and runs it while it recovers."""
        drifted = node("w-2")
        del drifted["metadata"]["labels"][manifest.VERSION_LABEL]
        well, ill = make_runner(node("w-1"), drifted, node("i-1")), self.ill(make_runner)
        ill.cluster.kube.put("/api/v1/nodes", drifted)
        digest = well.plan()["digest"]
        assert ill.plan()["digest"] == digest
        assert ill.expand(plan=digest, dry_run=True)["refusal"] is None

    def test_waiting_ends_with_a_request_to_stop(
        self, make_runner: MakeRunner, clock: FakeClock
    ) -> None:
        runner, begun = self.ill(make_runner), clock.now()

        asked: list[Any] = []

        def ask(request: str) -> None:
            if clock.now() > begun + 60 and not asked:
                asked.append(request)
                asked.append(runner.stop())

        runner.cluster.kube.fail = ask
        report = runner.expand()
        assert (report["retcode"], clock.now() - begun < 120) == (10, True)
        assert "was stopped" in report["nodes"][0]["skipped"]


class TestUnfinishedDeployment:
    """A failed or killed deployment is finished by the next run, even if the node looks healthy."""

    THEIRS: ClassVar[dict[str, Any]] = {
        "manager": "OpenAPI-Generator",
        "time": "2026-01-01T10:00:00Z",
        "fieldsV1": {"f:spec": {"f:unschedulable": {}}},
    }

    def build_runner(
        self, make_runner: MakeRunner, manager: str = "OpenAPI-Generator", **more: Any
    ) -> RunnerCalls:
        """Return calls on a cluster whose node w-1 is Ready and cordoned by this client."""
        cordoned = node("w-1")
        cordoned["spec"] = {**(cordoned.get("spec") or {}), "unschedulable": True}
        cordoned["metadata"]["managedFields"] = [{**self.THEIRS, "manager": manager}]
        return make_runner(cordoned, node("w-2"), node("i-1"), **more)

    def record(self, runner: RunnerCalls, name: str = "w-1") -> None:
        """Write the journal of a run whose deployment of the node has failed."""
        written = journal.writer(runner.cluster.kube)
        written.step_started(name, "deploy")
        written.job_started(name, "20260101000000000000")
        written.node_finished(name, "the drain failed")
        written.close("ended")

    def test_node_that_its_kubelet_has_registered_alone_is_deployed(
        self, make_runner: MakeRunner
    ) -> None:
        """The kubelet of a failed deployment may start when the operator has mended its cause."""
        alone = {"metadata": {"name": "w-1", "labels": {"kubernetes.io/hostname": "w-1"}}}
        runner = make_runner({**alone, "status": node("w-1")["status"]}, node("w-2"), node("i-1"))
        [item] = runner.plan()["workers"]
        assert item["refused"] is None
        assert {"register", "deploy", "verify"} <= set(steps_of(item))
        [problem] = [text for text in runner.health()["error"]["problems"] if "by itself" in text]
        assert "finish it: salt-run metalk8s_expand.expand w-1" in problem

    def test_next_run_finishes_a_deployment_that_left_its_cordon(
        self, make_runner: MakeRunner
    ) -> None:
        runner = self.build_runner(make_runner)
        self.record(runner)
        [item] = runner.plan()["workers"]
        assert (item["node"], steps_of(item)) == ("w-1", DEPLOYED_AGAIN)
        assert "has not succeeded and left it cordoned" in item["steps"][2]["reason"]
        [problem] = runner.health()["error"]["problems"]
        assert "salt-run metalk8s_expand.expand w-1" in problem

    def test_failure_after_the_cordon_is_a_warning(self, make_runner: MakeRunner) -> None:
        """The node works, but the second run must not look as if the first had succeeded."""
        runner = make_runner(*everyone())
        self.record(runner)
        assert runner.plan()["warnings"] == []
        failed = {"data": {"m": {"x_|-a_|-a_|-b": {"result": False, "comment": "no ingress"}}}}
        with mock.patch.object(orchestrations.Orchestrations, "result", return_value=failed):
            plan = runner.plan()
            assert plan["workers"] == []
            [warning] = plan["warnings"]
            assert "jobs.lookup_jid 20260101000000000000" in warning
            assert "expand w-1 redeploy=True" in warning

    def test_deployment_that_outlived_its_runner_stays_known_as_finished(
        self, make_runner: MakeRunner, tmp_path: Path
    ) -> None:
        """The master forgets the results of jobs after a day."""
        runner = make_runner(*everyone())
        (tmp_path / "tree/metalk8s/orchestrate/renew_certificates.sls").touch()
        written = journal.writer(runner.cluster.kube)
        written.step_started("w-1", "deploy")
        written.job_started("w-1", "20260101000000000000")
        succeeded = {"data": {"m": {"x_|-a_|-a_|-b": {"result": True}}}}
        with mock.patch.object(orchestrations.Orchestrations, "result", return_value=succeeded):
            assert runner.expand()["unchanged"] is True
        assert runner.plan()["workers"] == []

    def test_record_of_older_release_is_understood(self, make_runner: MakeRunner) -> None:
        """It has named the failed node, and not its deployment."""
        runner = self.build_runner(make_runner)
        self.record(runner)
        stored = runner.cluster.kube.config_map("kube-system", "metalk8s-expand-run")
        assert stored is not None
        run = json.loads(stored["data"]["run"])
        del run["unfinished"]
        stored["data"]["run"] = json.dumps(run)
        runner.cluster.kube.put("/api/v1/namespaces/kube-system/configmaps", stored)
        assert [item["node"] for item in runner.plan()["workers"]] == ["w-1"]

    def test_node_of_an_interrupted_removal_is_deployed_again(
        self, make_runner: MakeRunner
    ) -> None:
        """Before its host was changed, the node has only lost its Pods."""
        runner = make_runner(*everyone())
        written = journal.writer(runner.cluster.kube)
        written.step_started("w-1", "drain")
        written.step_started("w-2", "drain")
        with written.record_departure("w-2", DepartedHost(), ()):
            assert runner.plan()["workers"] == []
        [item] = runner.plan("w-1,w-2")["workers"]
        assert (item["node"], steps_of(item)) == ("w-2", DEPLOYED_AGAIN)

    def test_cordon_of_an_operator_stays(self, make_runner: MakeRunner) -> None:
        runner = self.build_runner(make_runner, "kubectl-cordon")
        self.record(runner)
        plan = runner.plan()
        assert plan["workers"] == []
        [warning] = plan["warnings"]
        assert warning == (
            "Node w-1 is cordoned by kubectl cordon at 2026-01-01T10:00:00Z: kubectl uncordon w-1;"
            " expand leaves it cordoned"
        )

    def test_cordon_of_a_deployment_by_others_is_a_warning(self, make_runner: MakeRunner) -> None:
        plan = self.build_runner(make_runner).plan()
        assert plan["workers"] == []
        [warning] = plan["warnings"]
        assert "by MetalK8s's deployment at 2026-01-01T10:00:00Z" in warning
        assert "expand w-1 redeploy=True" in warning

    def test_mark_of_metalk8s_says_that_its_deployment_has_not_ended(
        self, make_runner: MakeRunner
    ) -> None:
        runner = make_runner(*everyone())
        annotations = runner.cluster.kube.nodes_by_name["w-2"]["metadata"]["annotations"]
        annotations["metalk8s.scality.com/version-in-progress"] = "2.0"
        [item] = runner.plan()["workers"]
        assert (item["node"], steps_of(item)) == ("w-2", DEPLOYED_AGAIN)
        [problem] = runner.health()["error"]["problems"]
        assert "w-2" in problem
        assert "version 2.0 has begun and not ended" in problem


class TestMinionContact:
    """A node whose minion the master does not reach is not as declared."""

    @pytest.mark.parametrize(
        ("change", "reason"),
        [
            ({"without_key": {"w-1"}}, "the master has no accepted key of its minion"),
            ({"answers": {"w-1": None}}, "its minion does not answer the master"),
        ],
    )
    def test_plan_reconnects_the_minion(
        self, make_runner: MakeRunner, change: dict[str, Any], reason: str
    ) -> None:
        runner = make_runner(*everyone())
        for name, value in change.items():
            setattr(runner.cluster.salt, name, value)
        plan = runner.plan()
        [item] = plan["workers"]
        assert item["node"] == "w-1"
        assert item["steps"] == [
            {"name": "reconnect", "reason": reason},
            {"name": "verify", "reason": "every change is verified"},
        ]
        assert plan["retcode"] == 0

    def test_all_minions_are_asked_in_one_job(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone())
        assert runner.plan()["unchanged"] == list(PILLAR["nodes"])
        assert runner.cluster.salt.asked == [(list(PILLAR["nodes"]), "test.ping", [])]

    def test_minion_of_a_dead_host_is_not_asked(self, make_runner: MakeRunner) -> None:
        runner = make_runner(node("w-1"))
        runner.cluster.kube.dead_kubelets.add("w-1")
        [found] = runner.plan("w-1")["workers"]
        assert steps_of(found) == ["verify"]

    def test_expand_reconnects_and_verifies(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone())
        runner.cluster.salt.answers = {"w-1": None}
        reached: list[str] = []

        def reconnect(keys: Any, minions: Any, ssh: Any, target: Any, clock: Any) -> Any:
            reached.append(target.name)
            runner.cluster.salt.answers = {}
            yield 1.0

        with (
            mock.patch.object(minion_key, "reconnect", reconnect),
            mock.patch.object(SaltSsh, "create_shared_files") as create,
        ):
            report = runner.expand()
            [found] = report["nodes"]
            assert [step["name"] for step in found["steps"]] == ["reconnect", "verify"]
            assert (report["ok"], reached, create.called) == (True, ["w-1"], False)
            assert runner.expand()["unchanged"] is True


class TestUnresponsiveMinions:
    """A minion that is down costs time. Only that of the CA's node stops a deployment."""

    def test_unresponsive_minion_causes_a_warning_about_the_delay(
        self, make_runner: MakeRunner
    ) -> None:
        runner = make_runner(*everyone()[1:], timeout=20)
        runner.cluster.salt.others = ["boot", "gone", "w-2"]
        runner.cluster.salt.answers = {"gone": None}
        plan = runner.plan("w-1")
        assert plan["refusal"] is None
        [warning] = [text for text in plan["warnings"] if "do not respond" in text]
        assert "30 s or more" in warning
        assert ": gone;" in warning
        assert "start salt-minion on the hosts of gone" in warning
        assert "salt-key --delete" in warning

    def test_hint_for_a_declared_node_is_the_command_of_this_project(
        self, make_runner: MakeRunner
    ) -> None:
        runner = make_runner(*everyone()[1:])
        runner.cluster.salt.others = ["w-2"]
        runner.cluster.salt.answers = {"w-2": None}
        assert "salt-run metalk8s_expand.expand w-2" in str(runner.plan("w-1")["warnings"])
        assert "do not respond" not in str(runner.plan("w-1,w-2")["warnings"])

    def test_unresponsive_ca_minion_blocks_the_run(
        self, make_runner: MakeRunner, tmp_path: Path
    ) -> None:
        runner = on_metalk8s(make_runner, tmp_path, NAMES_ONLY)
        runner.cluster.salt.others = ["boot"]
        runner.cluster.salt.answers = {"boot": None}
        plan = runner.plan("w-1")
        assert plan["retcode"] == 4
        assert plan["refusal"]["problems"] == ["minion boot: its minion does not answer the master"]
        with pytest.raises(UnreachableError, match="cannot reach the CA minion") as error:
            runner.expand("w-1")
        assert "start salt-minion on the hosts of boot" in str(error.value.hint)
        assert runner.cluster.kube.nodes_by_name == {}
        runner.cluster.salt.answers = {}
        assert runner.plan("w-1")["refusal"] is None

    def test_standalone_deployment_warns_without_a_delay(self, make_runner: MakeRunner) -> None:
        with mock.patch.object(detection, "is_metalk8s", return_value=False):
            runner = make_runner(*everyone()[1:])
            runner.cluster.salt.others = ["gone"]
            runner.cluster.salt.answers = {"gone": None}
            assert runner.plan("w-1")["refusal"] is None
            settings = runner.settings()
            snapshot = read_snapshot(runner.cluster)
            planned = planner.compute_plan(
                runner.cluster, snapshot, settings, ["w-1"], runner.clock
            )
            [note] = describe_unresponsive_minions(runner.cluster, snapshot, settings, planned)
            assert "do not respond, which does not stop the run: gone" in note.text
            runner.cluster.salt.limit = 0
            [note] = describe_unresponsive_minions(runner.cluster, snapshot, settings, planned)
            assert note.text == "cannot check whether all minions respond: no master"

    def test_plan_without_deployment_asks_no_other_minion(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone())
        runner.cluster.salt.others = ["gone"]
        runner.cluster.salt.answers = {"gone": None}
        assert runner.plan()["refusal"] is None
        assert all("gone" not in names for names, _, _ in runner.cluster.salt.asked)


class TestRedeploy:
    def test_named_node_is_deployed_again(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone())
        plan = runner.plan("w-1", redeploy=True)
        [item] = plan["workers"]
        assert item["steps"][2] == {"name": "deploy", "reason": "redeploy=True requests it"}
        assert plan["digest"] != runner.plan("w-1")["digest"]
        assert [each["code"] for each in plan["warning_details"]] == [PROXY_RESTART_CODE]
        assert "w-1" in plan["warnings"][0]

    def test_digest_alone_keeps_the_request(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone(), pillar=WITHOUT_SSH)
        digest = runner.plan("w-1", redeploy=True)["digest"]
        assert runner.expand(plan=digest, skip_failed=True, dry_run=True)["digest"] == digest

    def test_report_names_the_flag(self, make_runner: MakeRunner) -> None:
        runner = make_runner(node("w-1"), pillar=WITHOUT_SSH)
        runner.cluster.kube.nodes_by_name.clear()
        report = runner.expand("w-1", redeploy=True, skip_failed=True)
        assert (
            report["command"]
            == "salt-run metalk8s_expand.expand nodes=w-1 skip_failed=True redeploy=True"
        )

    @pytest.mark.parametrize("function", ["plan", "expand"])
    def test_request_without_names_is_refused(self, make_runner: MakeRunner, function: str) -> None:
        with pytest.raises(SettingsError, match="needs their names"):
            getattr(make_runner(*everyone()), function)(redeploy=True)
        with pytest.raises(SettingsError, match="write True or False"):
            getattr(make_runner(*everyone()), function)("w-1", redeploy="yes")


class TestOrphanedMember:
    """A killed run has left a job on e-1, which may add its etcd member at any time."""

    def build_runner(self, make_runner, running):
        nodes = {**CONTROL_PLANE["nodes"], "e-2": {"profile": "member", "address": "192.0.2.10"}}
        registered = manifest.build_new_node_object(
            config_settings.parse(CONTROL_PLANE).node("e-1")
        )
        runner = make_runner(
            registered, pillar={**NO_SNAPSHOT, "nodes": nodes, "adjust_deployment": False}
        )
        journal.writer(runner.cluster.kube, epoch=0).step_started("e-1", "deploy")
        job = {"jid": "44", "fun": "state.sls"}
        runner.cluster.salt.every = lambda name: [job] if name == "e-1" and running() else True
        return runner

    @pytest.mark.parametrize("selection", ["e-2,w-1", "e-1,e-2,w-1"])
    def test_no_other_member_is_added_while_it_runs(self, make_runner, jobs_of, selection):
        runner = self.build_runner(make_runner, lambda: True)
        jobs = jobs_of(runner)

        results = {node["name"]: node for node in runner.expand(selection)["nodes"]}

        assert results["e-2"]["error"]["retcode"] == 9
        assert jobs.names == ["w-1"]

    def test_other_member_waits_until_it_has_ended(self, make_runner, jobs_of, clock):
        ends_at = clock.now() + 100
        runner = self.build_runner(make_runner, lambda: clock.now() < ends_at)
        jobs = jobs_of(runner)

        runner.expand("e-2")

        [(started_at, name)] = jobs.started
        assert (name, started_at >= ends_at) == ("e-2", True)
