"""How ``expand`` handles failures of nodes, jobs and final checks."""

from __future__ import annotations

import errno
import json
from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster import etcd_snapshot
from metalk8s_expand.cluster.config import settings as config_settings
from metalk8s_expand.cluster.context import build_etcd_client
from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.platform.errors import LockedError, UnreachableError
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from metalk8s_expand.platform.salt import cache
from tests.fakes import journal
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster
from tests.fakes.etcd_members import voter
from tests.fakes.nodes import infra
from tests.fakes.orchestrations import DEAD, FAILURE
from tests.fakes.runner import PILLAR, RunnerCalls, drifted, node
from tests.fakes.runner_scenarios import (
    CONTROL_PLANE,
    NO_SNAPSHOT,
    MakeRunner,
    everyone,
    heard,
    interrupt_at,
)

pytestmark = pytest.mark.heavy


class TestErrorAfterTheChanges:
    """A run that has changed something returns its report."""

    @pytest.fixture
    def drifted(self, make_runner: MakeRunner) -> RunnerCalls:
        """Return calls on a cluster in which only the label of one Node is to be changed."""
        nodes = everyone()
        del nodes[0]["metadata"]["labels"][manifest.VERSION_LABEL]
        nodes[0]["metadata"]["uid"] = "uid-w-1"
        return make_runner(*nodes, __cli="salt-run", output="json")

    def test_queue_that_cannot_be_updated_is_a_note(
        self, drifted: RunnerCalls, drift_is_new: mock.Mock
    ) -> None:
        def down(request: str) -> None:
            if cache.list_reports(drifted.opts):
                raise UnreachableError("the API is down")

        drifted.request("w-1")
        drifted.cluster.kube.fail = down
        result = drifted.work()
        assert [(item["name"], item["ok"]) for item in result["report"]["nodes"]] == [("w-1", True)]
        assert "the API is down" in result["report"]["notes"][-1]
        assert [row["node"] for row in result["queue"]] == ["w-1"]
        drifted.cluster.kube.fail = lambda request: None
        drift_is_new.return_value = True
        assert drifted.work()["done"] == ["w-1"]

    def test_full_disk_is_a_note(self, drifted: RunnerCalls) -> None:
        def full(*arguments: Any) -> Path:
            raise OSError(errno.ENOSPC, "No space left on device")

        with mock.patch.object(cache, "_write", full):
            report = drifted.expand()
            assert (report["ok"], report["retcode"], report["log"]) == (True, 0, None)
            assert [item["name"] for item in report["nodes"]] == ["w-1"]
            assert "No space left on device" in report["notes"][-1]
            assert heard(drifted)[-1] == ("ended", "0", "")

    @pytest.mark.parametrize(
        "error", [UnreachableError("the API is down"), ValueError("Expecting value: line 1")]
    )
    def test_failing_api_is_a_note(self, drifted: RunnerCalls, error: Exception) -> None:
        kube = drifted.cluster.kube

        def down(request: str) -> None:
            if "deployments/coredns" in request:
                raise error

        kube.fail = down
        report = drifted.expand()
        assert [(item["name"], item["ok"]) for item in report["nodes"]] == [("w-1", True)]
        assert any(getattr(error, "message", "ValueError") in note for note in report["notes"])
        assert Path(report["log"]).is_file()

    @pytest.mark.parametrize("probe", [False, True])
    def test_lost_lock_is_reported(self, drifted: RunnerCalls, probe: bool) -> None:
        """A requested probe that did not run is no success."""
        leases = drifted.cluster.leases()

        def taken(request: str) -> None:
            if "deployments/coredns" in request:
                leases.stored["spec"]["holderIdentity"] = "b"
                leases.note()
                drifted.clock.sleep(2)

        drifted.cluster.kube.fail = taken
        report = drifted.expand(probe=probe)
        assert (report["ok"], Path(report["log"]).is_file()) == (not probe, True)
        assert report["retcode"] == (9 if probe else 0)

    def test_signal_ends_the_last_wait_and_is_acknowledged(
        self, drifted: RunnerCalls, capsys: pytest.CaptureFixture[str]
    ) -> None:
        drifted.cluster.kube.coredns["status"] = {"availableReplicas": 1}
        drifted.cluster.kube.put(NODES_PATH, infra("i-2"))
        interrupt_at(drifted, "deployments/coredns")
        report = drifted.expand()
        assert (report["retcode"], [item["ok"] for item in report["nodes"]]) == (10, [True])
        assert drifted.clock.time < 1010
        assert any("was stopped" in note for note in report["notes"])
        assert capsys.readouterr().err.count("SIGTERM: the run ends now") == 1


class TestOneOddNode:
    """What one node reports is no obstacle for the others."""

    def busy(self, make_runner: MakeRunner, jobs: int = 1) -> RunnerCalls:
        """Return calls after a killed run, whose jobs on w-1 never end."""
        runner = make_runner(drifted("w-1"), drifted("w-2"), node("i-1"))
        journal.writer(runner.cluster.kube, epoch=0).step_started("w-1", "deploy")
        running = [{"jid": str(44 + number), "fun": "state.sls"} for number in range(jobs)]
        runner.cluster.salt.answers["w-1"] = running
        return runner

    def test_job_that_never_ends_leaves_other_nodes_and_the_removal(
        self, make_runner: MakeRunner, jobs_of: Any
    ) -> None:
        runner = self.busy(make_runner)
        jobs_of(runner)
        left, done = runner.expand()["nodes"]
        assert (left["error"]["retcode"], done["ok"]) == (9, True)
        assert "job 44 (state.sls) on w-1" in left["error"]["text"]
        assert "remove_node w-1" in left["error"]["hint"]
        assert runner.remove_node("w-1")["ok"]
        assert "w-1" not in runner.cluster.kube.nodes_by_name

    def test_minion_that_names_many_jobs_fills_no_report(
        self, make_runner: MakeRunner, jobs_of: Any
    ) -> None:
        runner = self.busy(make_runner, jobs=1000)
        jobs_of(runner)
        assert max(map(len, runner.remove_node("w-1")["notes"])) < 3000

    @pytest.mark.parametrize("function", ["plan", "status", "health", "expand"])
    def test_long_texts_of_a_kubelet_are_cut(self, make_runner: MakeRunner, function: str) -> None:
        odd, long = node("w-1"), "x" * 100_000
        odd["status"]["addresses"] = [{"type": "InternalIP", "address": long}]
        odd["status"]["nodeInfo"] = {"kubeletVersion": long, "machineID": long}
        found = getattr(make_runner(odd, drifted("w-2"), node("i-1")), function)()
        assert len(json.dumps(found)) < len(long)

    def test_kubelet_at_another_address_is_refused_alone(self, make_runner: MakeRunner) -> None:
        odd = node("w-1")
        odd["status"]["addresses"] = [{"type": "InternalIP", "address": "127.0.0.9"}]
        refused, done = make_runner(odd, drifted("w-2"), node("i-1")).expand()["nodes"]
        assert (refused["error"]["retcode"], done["ok"]) == (5, True)

    @pytest.mark.parametrize("address", ["127.0.0.1:1", "[", "a..b"])
    def test_etcd_node_with_an_address_that_is_none_is_passed_over(
        self, make_runner: MakeRunner, address: str
    ) -> None:
        nodes = [
            manifest.build_manifest(config_settings.parse(CONTROL_PLANE).node("e-1"))
            for _ in range(2)
        ]
        for item, reported in zip(nodes, (address, "127.0.0.9"), strict=True):
            item["status"] = {"addresses": [{"type": "InternalIP", "address": reported}]}
        runner = make_runner(*everyone())
        etcd = build_etcd_client(nodes)
        with (
            mock.patch.object(FakeCluster, "connect_etcd", return_value=etcd),
            mock.patch.object(Etcd, "get_tls_context"),
        ):
            assert "127.0.0.9:2379 does not answer" in json.dumps(runner.status()["overview"])


def test_stop_during_the_first_member_is_no_failure(make_runner: MakeRunner, jobs_of: Any) -> None:
    second = {"profile": "member", "address": "192.0.2.10"}
    runner = make_runner(
        pillar={
            **NO_SNAPSHOT,
            "nodes": {**CONTROL_PLANE["nodes"], "e-2": second},
            "adjust_deployment": False,
        }
    )
    jobs = jobs_of(runner)
    jobs.deployed = lambda name: (runner.cluster.deployed(name), runner.stop())
    report = runner.expand("e-1,e-2")
    assert (report["retcode"], jobs.names) == (10, ["e-1"])
    assert "was stopped" in report["nodes"][1]["skipped"]


def test_long_error_of_one_host_stops_no_other_node(make_runner: MakeRunner, jobs_of: Any) -> None:
    runner = make_runner()
    jobs_of(runner).returns = {"w-1": UnreachableError("x" * 4_000_000)}
    report = runner.expand(max_parallel=1)
    assert [item["ok"] for item in report["nodes"]] == [False, True, True]
    stored = runner.cluster.kube.config_map("kube-system", "metalk8s-expand-run")
    assert len(json.dumps([report, stored])) < 100_000


def test_killed_orchestration_leaves_its_node_to_the_job_of_the_minion(
    make_runner: MakeRunner, jobs_of: Any
) -> None:
    runner = make_runner()
    jobs = jobs_of(runner)
    jobs.returns = {"w-1": DEAD}
    runner.cluster.salt.answers["w-1"] = [{"jid": "44", "fun": "state.sls"}]
    [found] = runner.expand("w-1")["nodes"]
    assert "a job is still running on its host: job 44" in found["undone"][0]
    assert "w-1" in runner.cluster.kube.nodes_by_name
    with pytest.raises(LockedError, match="job 44"):
        runner.expand("w-1")
    jobs.returns, runner.cluster.salt.answers = {}, {}
    assert runner.expand("w-1")["ok"]


def test_job_has_not_ended_when_its_busy_minion_misses_one_question(
    make_runner: MakeRunner, jobs_of: Any, clock: FakeClock
) -> None:
    runner, begun = make_runner(), clock.time
    jobs = jobs_of(runner)
    journal.writer(runner.cluster.kube, epoch=0).step_started("w-1", "deploy")

    def running(minions: Any, function: str, *more: Any, **options: Any) -> dict[str, Any]:
        if function != "saltutil.running":
            return dict.fromkeys(minions, True)
        if 60 < clock.time - begun < 70:
            return {}
        return {"w-1": [{"jid": "44", "fun": "state.sls"}] if clock.time - begun < 120 else []}

    with mock.patch.object(runner.cluster.salt, "run_job", running):
        assert runner.expand("w-1")["ok"]
    [(started, _)] = jobs.started
    assert started - begun >= 120


def test_restart_of_the_master_removes_the_unresponsive_learner_and_keeps_the_node(
    make_runner: MakeRunner, jobs_of: Any
) -> None:
    nodes = {"cp-1": {"profile": "control-plane", "address": "192.0.2.9"}}
    runner = make_runner(
        infra("other"), pillar={**NO_SNAPSHOT, "nodes": nodes, "adjust_deployment": False}
    )
    jobs, etcd = jobs_of(runner), runner.cluster.etcd
    jobs.returns["cp-1"] = DEAD
    start = jobs.start

    def restarts(*arguments: Any) -> None:
        start(*arguments)
        etcd.put(voter(2, learner=True, healthy=None, peer_urls=("https://192.0.2.9:2380",)))
        runner.cluster.salt.every = None

    with mock.patch.object(jobs, "start", restarts):
        [failed] = runner.expand()["nodes"]
    assert [member.name for member in etcd.members()] == ["boot"]
    assert (
        "a job may still be running on its host: its minion does not respond"
        in failed["undone"][-1]
    )
    assert "cp-1" in runner.cluster.kube.nodes_by_name


def test_run_waits_for_no_pod_of_a_failed_deployment(
    make_runner: MakeRunner, jobs_of: Any, clock: FakeClock
) -> None:
    """Its kubelet is Ready, and the deployment has ended before it wrote the API server's Pod."""
    nodes = {"cp-1": {"profile": "control-plane", "address": "192.0.2.9"}}
    runner = make_runner(
        infra("other"), pillar={**PILLAR, "nodes": nodes, "adjust_deployment": False}
    )
    jobs, begun = jobs_of(runner), clock.now()
    jobs.returns["cp-1"] = FAILURE
    jobs.also_deployed.add("cp-1")
    with mock.patch.object(etcd_snapshot, "take_etcd_snapshot", return_value=None):
        [failed] = runner.expand()["nodes"]
    assert "it broke" in failed["error"]["text"]
    assert clock.now() - begun < 60
