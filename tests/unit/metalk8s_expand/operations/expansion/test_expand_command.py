"""``expand`` and ``add_node`` run a plan and report the result."""

from __future__ import annotations

import errno
import signal
from collections import defaultdict
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import mock
import pytest
import salt.config
import salt.pillar

from metalk8s_expand.cluster import etcd_snapshot
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import snapshot_files as snapshot_directory
from metalk8s_expand.cluster.etcd import snapshots as snapshots_backup
from metalk8s_expand.cluster.etcd.client import Etcd, MemberList
from metalk8s_expand.cluster.etcd.snapshot_files import SnapshotDirectory
from metalk8s_expand.operations.expansion import workflow
from metalk8s_expand.platform import tcp
from metalk8s_expand.platform.errors import (
    ConflictError,
    ExpandError,
    LockedError,
    QuorumError,
    SettingsError,
    StoppedError,
    UnreachableError,
)
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.runs.locking.holder import describe_this_process
from metalk8s_expand.runs.locking.lock import acquire
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster
from tests.fakes.etcd_members import voter
from tests.fakes.leases import outlast_lease, who
from tests.fakes.nodes import infra
from tests.fakes.runner import PILLAR, node
from tests.fakes.runner_scenarios import (
    CONTROL_PLANE,
    NO_SNAPSHOT,
    WITHOUT_SSH,
    MakeRunner,
    everyone,
    heard,
    interrupt_at,
    operation_during_the_checks,
)
from tests.ports import free_port

pytestmark = pytest.mark.heavy


class TestExpand:
    def test_expand_with_nothing_to_do_succeeds_and_reports_it(
        self, make_runner: MakeRunner
    ) -> None:
        runner = make_runner(*everyone())
        report = runner.expand(None)
        assert (report["ok"], report["retcode"], report["unchanged"], report["nodes"]) == (
            True,
            0,
            True,
            [],
        )
        assert [note for note in report["notes"] if "nothing to change" in note] == [
            "w-1: nothing to change", "w-2: nothing to change", "i-1: nothing to change",
        ]  # fmt: skip
        assert Path(report["log"]).is_file()
        assert Path(report["page"]).is_file()
        assert (report["unchanged_nodes"], report["changes"]) == (["w-1", "w-2", "i-1"], [])
        names = [item["name"] for item in report["cluster"]["after"]["nodes"]]
        assert (names, report["cluster"]["before"]) == (
            ["i-1", "w-1", "w-2"],
            report["cluster"]["after"],
        )
        assert runner.report(None)["id"] == report["id"]

    def test_a_decision_compiles_the_pillar_once(self, make_runner: MakeRunner) -> None:
        """The pillar of thousands of nodes takes seconds."""
        real = salt.pillar.Pillar.compile_pillar
        with mock.patch.object(
            salt.pillar.Pillar, "compile_pillar", autospec=True, side_effect=real
        ) as compiled:
            runner = make_runner(node("w-1"), node("w-2", deployed=False), pillar=WITHOUT_SSH)
            for work in (partial(runner.plan, preflight=True), runner.expand):
                compiled.reset_mock()
                with suppress(ExpandError):
                    work()
                [asked] = compiled.call_args_list
                assert asked.args[0].arguments[2] == "lab_master"

    def test_a_decision_lists_all_nodes_once(self, make_runner: MakeRunner) -> None:
        """A cluster may have thousands of Nodes."""
        runner = make_runner(node("w-1"), node("w-2", deployed=False), pillar=WITHOUT_SSH)
        kube = runner.cluster.kube
        lists: list[str] = []
        answer = kube.request

        def counted(method: str, path: str, *more: Any, **options: Any) -> Any:
            if (method, path) == ("GET", NODES_PATH) and not {*(options.get("query") or {})} & {
                "labelSelector",
                "fieldSelector",
            }:
                lists.append(path)
            return answer(method, path, *more, **options)

        kube.request = counted
        found = {}
        for work in (
            partial(runner.plan, preflight=True),
            partial(runner.expand, dry_run=True),
            runner.expand,
            runner.status,
        ):
            lists.clear()
            with suppress(ExpandError):
                work()
            found[len(found)] = len(lists)
        assert found == dict.fromkeys(range(4), 1)

    def test_failed_probe_is_the_failure_of_its_node(self, make_runner: MakeRunner) -> None:
        cordoned = node("w-2")
        cordoned["spec"] = {**(cordoned.get("spec") or {}), "unschedulable": True}
        runner = make_runner(node("w-1"), cordoned, node("i-1"))
        runner.cluster.kube.pod_network.faults["*"] = "kubelet"
        report = runner.expand(None, probe=True)
        failed = {item["name"]: item["error"]["code"] for item in report["nodes"]}
        assert (report["ok"], report["retcode"], list(failed)) == (False, 8, ["w-1", "i-1"])
        assert failed["w-1"] == "probe-failed"
        assert [note for note in report["notes"] if "w-2 is cordoned, so probe=True" in note]

    def test_unhealthy_cluster_is_not_changed(self, make_runner: MakeRunner) -> None:
        runner = make_runner()
        runner.cluster.kube.readyz = (500, "etcd failed")
        with pytest.raises(QuorumError, match="nothing was started"):
            runner.expand(None)
        assert runner.cluster.kube.nodes() == []

    def test_digest_alone_runs_approved_plan(self, make_runner: MakeRunner) -> None:
        runner = make_runner(node("w-1"))
        digest = runner.plan("w-1")["digest"]
        assert runner.expand(None, plan=digest[:12])["ok"] is True

    def test_plan_of_changed_cluster_is_refused(self, make_runner: MakeRunner) -> None:
        runner = make_runner(node("w-1"))
        digest = runner.plan("w-1")["digest"]
        runner.cluster.kube.nodes_by_name["w-1"]["metadata"]["labels"] = {}
        with pytest.raises(ConflictError, match="the plan has changed") as error:
            runner.expand(None, plan=digest)
        [problem] = error.value.problems
        assert (problem.code, problem.node) == ("node-plan-changed", "w-1")

    @pytest.mark.parametrize("digest", ["0" * 64, "0" * 8, 12345678])
    def test_unknown_digest_is_refused(self, make_runner: MakeRunner, digest: Any) -> None:
        with pytest.raises(ConflictError, match="differences are unknown"):
            make_runner(node("w-1")).expand("w-1", plan=digest)

    @pytest.mark.parametrize(
        "digest", ["", "0", "../../etc/passwd", 12, True, ["0" * 64], "A" * 64, "0" * 65]
    )
    @pytest.mark.parametrize("dry_run", [False, True])
    def test_malformed_digest_is_refused(
        self, make_runner: MakeRunner, digest: Any, dry_run: bool
    ) -> None:
        """An empty digest is refused too: every digest begins with it."""
        with pytest.raises(SettingsError, match="plan: is not the digest of a plan"):
            make_runner(node("w-1")).expand("w-1", plan=digest, dry_run=dry_run)

    def test_expand_is_refused_while_a_different_run_holds_the_lock(
        self, make_runner: MakeRunner
    ) -> None:
        runner = make_runner(*everyone())
        with acquire(
            runner.cluster.leases(),
            describe_this_process("20260101000000", "expand w-1"),
            clock=FakeClock(),
        ):
            with pytest.raises(LockedError, match="20260101000000") as error:
                runner.expand(None)
            assert error.value.retcode == 9
        assert runner.expand(None)["ok"] is True

    @pytest.mark.parametrize("wait_s", ["soon", -1, None, True])
    def test_invalid_wait_is_refused(self, make_runner: MakeRunner, wait_s: Any) -> None:
        with pytest.raises(SettingsError, match="wait_s"):
            make_runner(*everyone()).expand(None, wait_s=wait_s)

    def test_version_without_saltenv_is_refused_before_first_change(
        self, make_runner: MakeRunner
    ) -> None:
        runner = make_runner(file_roots={"metalk8s-1.9": []})
        with pytest.raises(
            SettingsError,
            match=r"the saltenv metalk8s-2\.0, needed to deploy w-1, does not exist",
        ):
            runner.expand("w-1")
        assert runner.cluster.kube.nodes() == []

    def test_node_without_saltenv_does_not_stop_the_others(self, make_runner: MakeRunner) -> None:
        nodes = {**WITHOUT_SSH["nodes"], "w-2": {**PILLAR["nodes"]["w-2"], "version": "9"}}
        pillar = {**PILLAR, "nodes": nodes}
        plan = make_runner(node("i-1"), pillar=pillar).plan()
        assert (plan["refusal"], plan["retcode"]) == (None, 5)
        assert {item["node"]: bool(item["refused"]) for item in plan["workers"]} == {
            "w-1": False, "w-2": True,
        }  # fmt: skip
        report = make_runner(node("i-1"), pillar=pillar).expand(skip_failed=True)
        [refused] = [item["error"] for item in report["nodes"] if item["error"]]
        assert "the saltenv metalk8s-9, needed to deploy w-2" in refused["message"]
        # w-1 has come as far as its host, where no SSH server listens.
        [skipped] = [item["name"] for item in report["nodes"] if item["skipped"]]
        assert (skipped, report["retcode"]) == ("w-1", 5)

    def test_external_cordon_is_a_warning_although_plan_is_empty(
        self, make_runner: MakeRunner
    ) -> None:
        """An interrupted MetalK8s deployment leaves such a cordon."""
        cordoned = node("w-1")
        cordoned["spec"] = {**(cordoned.get("spec") or {}), "unschedulable": True}
        plan = make_runner(cordoned, node("w-2"), node("i-1")).plan(None)
        assert [item for item in plan["warnings"] if "kubectl uncordon w-1" in item]

    def test_refused_plan_is_not_started(self, make_runner: MakeRunner) -> None:
        wrong = node("w-1")
        wrong["metadata"]["labels"] = {"node-role.kubernetes.io/etcd": ""}
        with pytest.raises(ConflictError, match="the plan is refused") as error:
            make_runner(wrong).expand("w-1")
        assert "w-1" in str(error.value.node)

    def test_deployment_that_others_begin_during_the_checks_is_refused(
        self, make_runner: MakeRunner
    ) -> None:
        """MetalK8s's user interface does not know the lock."""
        runner = make_runner()
        with (
            operation_during_the_checks(),
            mock.patch.object(workflow, "schedule", return_value=None),
        ):
            with pytest.raises(LockedError, match="another operation") as error:
                runner.expand("w-1")
            assert "MetalK8s's user interface" in str(error.value.problems[0])
            assert runner.cluster.kube.nodes() == []

    def test_unreachable_host_stops_run_before_first_change(self, make_runner: MakeRunner) -> None:
        port = free_port()
        nodes = {
            name: {**entry, "ssh": {"host": "127.0.0.1", "port": port}}
            for name, entry in PILLAR["nodes"].items()
        }
        runner = make_runner(pillar={**PILLAR, "nodes": {"w-1": nodes["w-1"]}})
        with pytest.raises(UnreachableError, match="w-1"):
            runner.expand(None)
        assert runner.cluster.kube.nodes() == []

    def test_progress_goes_to_standard_error(
        self, make_runner: MakeRunner, capsys: pytest.CaptureFixture[str]
    ) -> None:
        make_runner(*everyone(), __cli="salt-run", output="json").expand(None)
        seen = capsys.readouterr()
        assert seen.out == ""
        assert "checking the cluster" in seen.err

    def test_job_on_master_prints_nothing(
        self, make_runner: MakeRunner, capsys: pytest.CaptureFixture[str]
    ) -> None:
        make_runner(*everyone(), __cli="salt-master").expand(None)
        assert capsys.readouterr() == ("", "")


class TestEvents:
    def test_run_publishes_start_and_result(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone())
        runner.expand(None)
        assert heard(runner) == [("started", "", ""), ("ended", "0", "")]

    def test_failed_run_publishes_its_error(self, make_runner: MakeRunner) -> None:
        runner = make_runner()
        runner.cluster.kube.readyz = (500, "etcd failed")
        with pytest.raises(QuorumError):
            runner.expand(None)
        assert heard(runner) == [("started", "", ""), ("ended", "6", "QuorumError")]

    def test_failed_ssh_check_is_published(self, make_runner: MakeRunner) -> None:
        entry = {**PILLAR["nodes"]["w-1"], "ssh": {"host": "127.0.0.1", "port": free_port()}}
        runner = make_runner(pillar={**PILLAR, "nodes": {"w-1": entry}})
        with pytest.raises(UnreachableError):
            runner.expand(None)
        assert heard(runner) == [
            ("started", "", ""), ("w-1/check_ssh", "started", ""), ("w-1/check_ssh", "failed", "UnreachableError"),
            ("ended", "4", "UnreachableError"),
        ]  # fmt: skip

    def test_plan_and_status_publish_no_events(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone())
        runner.plan(None)
        runner.status()
        assert heard(runner) == []


class TestSignal:
    @pytest.mark.parametrize("path", ["/nodes", "configmaps"])
    def test_signal_ends_a_run_that_decides(
        self, make_runner: MakeRunner, capsys: pytest.CaptureFixture[str], path: str
    ) -> None:
        runner = make_runner(__cli="salt-run", output="json")
        with pytest.raises(StoppedError, match="SIGTERM"):
            interrupt_at(runner, path)
            runner.expand()
        assert runner.cluster.kube.nodes() == []
        assert "SIGTERM: the run ends now" in capsys.readouterr().err

    def test_signal_ends_the_wait_for_the_lock(
        self, make_runner: MakeRunner, capsys: pytest.CaptureFixture[str]
    ) -> None:
        runner = make_runner(*everyone(), __cli="salt-run", output="json")
        acquire(runner.cluster.leases(), who("a"), clock=runner.clock)
        sleep = runner.clock.sleep

        def interrupt(seconds: float) -> None:
            sleep(seconds)
            signal.raise_signal(signal.SIGINT)

        runner.clock.sleep = interrupt
        with pytest.raises(StoppedError, match="waited for the lock"):
            runner.expand(wait_s=3600)
        assert runner.clock.time < 1001
        assert "SIGINT: the run ends now" in capsys.readouterr().err


class TestWaitForTheLock:
    def test_declaration_is_read_again_after_the_wait(self, make_runner: MakeRunner) -> None:
        """The operator deletes two nodes from the pillar while another run holds the lock."""
        runner = make_runner(node("w-1"))
        holder = acquire(runner.cluster.leases(), who("a"), clock=runner.clock)
        sleep = runner.clock.sleep

        def edit(seconds: float) -> None:
            sleep(seconds)
            make_runner(node("w-1"), pillar={**PILLAR, "nodes": {"w-1": PILLAR["nodes"]["w-1"]}})
            holder.release()

        runner.clock.sleep = edit
        report = runner.expand(wait_s=60)
        assert (report["ok"], report["unchanged"], report["unchanged_nodes"]) == (
            True,
            True,
            ["w-1"],
        )

    def test_removal_reads_the_declaration_again(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone())
        holder = acquire(runner.cluster.leases(), who("a"), clock=runner.clock)
        sleep = runner.clock.sleep

        def edit(seconds: float) -> None:
            sleep(seconds)
            make_runner(pillar={**PILLAR, "defaults": {"version": 7}})
            holder.release()

        runner.clock.sleep = edit
        with pytest.raises(SettingsError):
            runner.remove_node("w-1", wait_s=60)

    def test_refusal_of_the_api_is_not_repeated(self, make_runner: MakeRunner) -> None:
        runner, requests = make_runner(*everyone()), []

        def refuse(request: str) -> None:
            requests.append(request)
            raise UnreachableError("was answered 403: leases is forbidden", retry=False)

        runner.cluster.leases().kube.fail = refuse
        with pytest.raises(UnreachableError, match="leases is forbidden"):
            runner.expand(wait_s=3600)
        assert (len(requests), runner.clock.time) == (1, 1000.0)

    @pytest.fixture
    def short_lease(self, patches: ExitStack) -> None:
        """Let the Lease last one second: its renewal thread pauses for a fraction of that."""
        defaults = {**acquire.__kwdefaults__, "duration": 1}
        patches.enter_context(mock.patch.object(acquire, "__kwdefaults__", defaults))

    @pytest.mark.usefixtures("short_lease")
    def test_long_decision_keeps_the_lock(self, make_runner: MakeRunner) -> None:
        """A request to an unresponsive minion takes longer than the lock lasts without a renewal."""
        runner = make_runner(*everyone())
        runner.cluster.salt.every = lambda name: (
            outlast_lease(runner.cluster.shared, runner.clock) or True
        )
        report = runner.expand()
        assert report["ok"]
        assert report["elapsed"] > 1

    @pytest.mark.usefixtures("short_lease")
    def test_long_decision_of_a_removal_keeps_the_lock(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone(), pillar=WITHOUT_SSH)

        def slow(request: str) -> None:
            if request == "GET /api/v1/pods":
                outlast_lease(runner.cluster.shared, runner.clock)

        runner.cluster.kube.fail = slow
        silence = defaultdict(lambda: errno.ETIMEDOUT)
        with (
            mock.patch.object(tcp, "try_connections", return_value=silence),
            pytest.raises(UnreachableError, match="the plan is refused"),
        ):
            runner.remove_node("w-1")
        # Between the acquisition and the release.
        assert runner.cluster.shared.writes - 2 >= 2


def test_master_without_disk_space_for_results_changes_nothing(
    make_runner: MakeRunner, jobs_of: Any
) -> None:
    runner = make_runner()
    jobs = jobs_of(runner)
    directory = cache.ensure_directory(runner.opts).with_name("jobs")
    directory.touch()
    with pytest.raises(SettingsError, match=f"cannot store results of jobs in {directory}"):
        runner.expand()
    assert (jobs.names, runner.cluster.kube.nodes_by_name) == ([], {})


def test_copy_of_snapshot_without_its_mount_adds_no_member(
    make_runner: MakeRunner, jobs_of: Any, tmp_path: Path
) -> None:
    (tmp_path / "mount").mkdir()
    places = {"directory": str(tmp_path / "snapshots"), "copy_to": str(tmp_path / "mount")}
    runner = make_runner(
        pillar={**CONTROL_PLANE, "etcd_snapshot": places, "adjust_deployment": False}
    )
    jobs = jobs_of(runner)
    runner.cluster.etcd.put(voter(1, name="boot", client_url="https://127.0.0.1:1"))
    with (
        # The snapshot of this run is on a file system of its own.
        mock.patch.object(snapshots_backup, "_verify_existing"),
        mock.patch.object(SnapshotDirectory, "is_on_same_filesystem", return_value=False),
        mock.patch.object(snapshot_directory, "ROOT_FILESYSTEM_PATHS", (str(tmp_path),)),
        pytest.raises(ExpandError, match="its mount is missing"),
    ):
        runner.expand("e-1")
    assert (jobs.names, list((tmp_path / "mount").iterdir())) == ([], [])


def test_decision_asks_etcd_once_and_the_guard_asks_again(
    make_runner: MakeRunner, jobs_of: Any
) -> None:
    nodes = {"cp-1": {"profile": "control-plane", "address": "192.0.2.9"}}
    other = infra("other")
    other["metadata"]["labels"]["node-role.kubernetes.io/etcd"] = ""
    other["status"] = {
        **other["status"],
        "addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
    }
    runner = make_runner(other, pillar={**NO_SNAPSHOT, "nodes": nodes, "adjust_deployment": False})
    jobs, etcd = jobs_of(runner), runner.cluster.etcd
    listed = mock.Mock(side_effect=lambda: MemberList(0, tuple(etcd.members())))
    with (
        mock.patch.object(FakeCluster, "connect_etcd", ClusterContext.connect_etcd),
        mock.patch.object(Etcd, "_fetch_member_list", listed),
        mock.patch.object(Etcd, "_fetch_status", lambda self, member, listed: member),
    ):
        assert runner.plan()["refusal"] is None
        assert listed.call_count == 1
        # The member fails between the decision and the turn of the node.
        with mock.patch.object(
            etcd_snapshot,
            "take_etcd_snapshot",
            lambda *_: etcd.put(voter(1, name="boot", healthy=None)),
        ):
            [refused] = runner.expand()["nodes"]
    assert refused["error"]["type"] == "QuorumError"
    assert jobs.started == []


def test_durations_survive_a_clock_that_is_set_back(
    make_runner: MakeRunner, jobs_of: Any, clock: FakeClock
) -> None:
    runner, begun = make_runner(), clock.time
    jobs_of(runner)
    with mock.patch.object(clock, "now", lambda: clock.time - 900 * (clock.time > begun + 3)):
        report = runner.expand("w-1")
    [deploy] = [step for step in report["nodes"][0]["steps"] if step["name"] == "deploy"]
    assert deploy["elapsed"] == pytest.approx(10, abs=1)
    assert report["elapsed"] == pytest.approx(clock.time - begun, abs=1)
