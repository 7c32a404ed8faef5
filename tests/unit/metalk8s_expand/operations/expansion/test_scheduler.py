"""Test the order of steps with fake jobs, a fake cluster and a clock that only waits advance."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.nodes import manifest, roles
from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_us
from metalk8s_expand.cluster.nodes.heartbeats import watch_heartbeats
from metalk8s_expand.cluster.nodes.spec import NodeSpec, SshSpec
from metalk8s_expand.deployments.interface.traits import Adjustments, PreparationStates
from metalk8s_expand.deployments.metalk8s.deployment import TRAITS as METALK8S
from metalk8s_expand.deployments.standalone.deployment import INSTALLER
from metalk8s_expand.deployments.standalone.deployment import TRAITS as STANDALONE
from metalk8s_expand.operations.expansion import scheduling
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.builder import build_plan, choose_steps
from metalk8s_expand.operations.expansion.planning.repair_rules import NodeDiagnosis
from metalk8s_expand.operations.expansion.verify.final_checks import wait_for_recovery
from metalk8s_expand.operations.expansion.verify.node_verification import VERIFY_TIMEOUT_S
from metalk8s_expand.operations.preflight import cluster_checks
from metalk8s_expand.platform.errors import (
    DeadlineError,
    DeployError,
    QuorumError,
    UnreachableError,
)
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from metalk8s_expand.platform.messages import Command
from metalk8s_expand.platform.salt.saltenv import PREPARE_NODE_SLS
from metalk8s_expand.runs.context import RunContext
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster
from tests.fakes.etcd_members import FakeEtcd, voter
from tests.fakes.journal import watch_writer
from tests.fakes.kube import FakeKube
from tests.fakes.lock import FakeLock
from tests.fakes.nodes import READY
from tests.fakes.orchestrations import DEAD, FAILURE, NEVER, FakeOrchestrations
from tests.fakes.progress import FakeProgress


def node(name: str, *node_roles: str) -> NodeSpec:
    number = sum(map(ord, name)) % 250
    return NodeSpec(
        name,
        "2.0",
        node_roles or (roles.NODE,),
        (),
        ssh=SshSpec(f"192.0.2.{number}"),
        address=f"192.0.2.{number}",
    )


# The etcd role alone: the code contacts a master's own API server at its real address.
def member(name: str) -> NodeSpec:
    return node(name, roles.ETCD)


class Setting:
    def __init__(
        self,
        clock: FakeClock,
        cache: Path,
        *nodes: NodeSpec,
        max_parallel: int = 10,
        deploy_timeout: float = 600.0,
    ) -> None:
        self.clock = clock
        self.kube = FakeKube()
        self.etcd = FakeEtcd(voter(1, name="boot"), clock=clock)
        self.cluster = FakeCluster({"cachedir": str(cache)}, self.kube, self.etcd)
        self.jobs = FakeOrchestrations(clock, self.cluster.deployed)
        self.nodes = nodes
        self.lock = FakeLock(clock, epoch=41)
        self.journal = watch_writer()
        self.progress = FakeProgress()
        self.health: Callable[[], list[str]] = lambda: verification.find_cluster_problems(
            self.cluster
        )
        self.settings = Settings(
            {item.name: item for item in nodes},
            max_parallel=max_parallel,
            deploy_timeout=deploy_timeout,
        )
        run = RunContext(
            self.cluster,
            clock,
            self.progress,  # type: ignore[arg-type]
            self.lock,  # type: ignore[arg-type]
            self.journal,  # type: ignore[arg-type]
            lambda: "",
            lambda **options: Command(f"expand {options}"),
        )
        self.expansion = Expansion(
            run,
            self.settings,
            orchestrations=self.jobs,  # type: ignore[arg-type]
            heartbeats=watch_heartbeats(self.kube),
        )

    def execute(
        self,
        healthy: Sequence[str] = (),
        prepared: Sequence[str] = (),
    ) -> None:
        """Run the plan; the hosts of ``prepared`` are prepared before they are deployed."""
        conditions = dict.fromkeys(healthy, NodeDiagnosis())
        plan = build_plan(self.settings, self.kube.nodes_by_name, diagnoses=conditions)
        ahead = {
            "traits": STANDALONE,
            "adjustments": Adjustments(preparation=PreparationStates()),
            "preparation_gap": "new",
        }
        nodes = [
            choose_steps(
                replace(each, **(ahead if each.name in prepared else {"traits": METALK8S}))
            )
            for each in sorted(plan.nodes, key=lambda each: not each.node.is_control_plane)
        ]
        with mock.patch(
            "metalk8s_expand.operations.expansion.installers.resolve_deployment",
            return_value=mock.Mock(installer=INSTALLER),
        ):
            scheduling.schedule(self.expansion, replace(plan, nodes=tuple(nodes)))

    def prepare_all(self) -> None:
        """Run the plan with a preparation of each host."""
        self.execute(prepared=[item.name for item in self.nodes])

    def steps(self, name: str) -> list[tuple[str, bool]]:
        return [(step.name, step.ok) for step in self.expansion.build_node_report(name).steps]


@pytest.fixture
def setting(
    clock: FakeClock, patches: ExitStack, tmp_path: Path, child_processes
) -> Callable[..., Setting]:
    def make(*nodes: NodeSpec, **limits: Any) -> Setting:
        scenario = Setting(clock, tmp_path, *nodes, **limits)
        patches.enter_context(
            mock.patch.object(cluster_checks, "find_health_problems", lambda *_: scenario.health())
        )
        return scenario

    return make


def list_journal_calls(scenario):
    """Return the calls about a node, each as the name of the method and its arguments."""
    calls = scenario.journal.method_calls
    return [
        (name, *arguments, *([facts] if name == "update" else []))
        for name, arguments, facts in calls
        if arguments and "deferred" not in facts
    ]


def test_worker_runs_all_its_steps(setting: Any) -> None:
    scenario = setting(node("w-1"))
    scenario.execute()
    report = scenario.expansion.build_node_report("w-1")
    assert (report.ok, report.error, report.skipped) == (True, None, None)
    assert scenario.steps("w-1") == [
        ("register", True), ("deploy: Install", True), ("deploy", True), ("verify", True), ("uncordon", True),
    ]  # fmt: skip
    assert scenario.jobs.calls == [("metalk8s.orchestrate.deploy_node", "metalk8s-2.0")]
    node_obj = scenario.kube.nodes_by_name["w-1"]
    assert not is_cordoned_by_us(node_obj)
    elapsed = {step.name: step.elapsed for step in report.steps}
    assert elapsed["deploy: Install"] == 1.0
    assert elapsed["deploy"] == pytest.approx(10.0, abs=0.5)
    assert {name for name, _, _ in scenario.progress.lines} == {"w-1"}
    assert [event[1:] for event in scenario.progress.events] == [
        ("register", "started", None, None), ("register", "done", None, None),
        ("deploy", "started", None, None), ("deploy", "started", "job-1", None), ("deploy", "done", "job-1", None),
        ("verify", "started", None, None), ("verify", "done", None, None),
        ("uncordon", "started", None, None), ("uncordon", "done", None, None),
    ]  # fmt: skip


def test_lock_is_renewed_and_every_job_gets_its_epoch(setting: Any) -> None:
    scenario = setting(member("cp-1"), node("w-1"))
    scenario.execute()
    assert scenario.jobs.epochs == {41}
    pauses = [
        after - before
        for before, after in zip(scenario.lock.ticks, scenario.lock.ticks[1:], strict=False)
    ]
    assert max(pauses) <= 1.0


def test_run_without_the_lock_changes_nothing(setting: Any) -> None:
    scenario = setting(node("w-1"), node("w-2"), max_parallel=1)
    scenario.lock.lost_at = scenario.clock.time + 5.0
    scenario.execute()
    # The run waits for the active job, skips its next step and begins no other node.
    assert scenario.jobs.names == ["w-1"]
    assert set(scenario.kube.nodes_by_name) == {"w-1"}
    assert [scenario.expansion.errors[name].retcode for name in ("w-1", "w-2")] == [9, 9]
    assert scenario.steps("w-1")[-1] == ("deploy", True)
    # A newer run is active and owns the changes of this one.
    assert ("update", "w-2", {"is_created": False}) not in list_journal_calls(scenario)


def test_dead_minion_is_noted_and_stops_no_deployment(setting: Any) -> None:
    scenario = setting(member("cp-1"))
    state = {
        "result": True,
        "__id__": "Let every API proxy know cp-1",
        "__run_num__": 1,
        "changes": {"out": "highstate", "ret": {"w-9": False}},
    }
    scenario.jobs.returns = {"cp-1": {"data": {"m": {"salt_|-Let_|-b_|-state": state}}}}
    scenario.jobs.also_deployed = {"cp-1"}
    scenario.kube.put(NODES_PATH, {"metadata": {"name": "w-9", "labels": {}}, "status": READY})
    scenario.prepare_all()
    assert scenario.expansion.build_node_report("cp-1").ok
    [note] = map(str, scenario.expansion.notes)
    assert "cp-1: 'Let every API proxy know cp-1' failed on other nodes: on w-9" in note
    assert scenario.kube.nodes_by_name["w-9"]["metadata"]["labels"] == {
        manifest.STALE_PROXY_LABEL: "true"
    }


def test_ready_of_a_dead_kubelet_does_not_verify_the_node(setting: Any) -> None:
    scenario = setting(node("w-1"))
    scenario.kube.create_node(manifest.build_new_node_object(scenario.nodes[0]))
    scenario.cluster.deployed("w-1")
    scenario.kube.dead_kubelets.add("w-1")
    scenario.execute(healthy=["w-1"])
    assert scenario.steps("w-1") == [("verify", False)]
    error = scenario.expansion.build_node_report("w-1").error
    assert "its kubelet has no Lease in kube-node-lease" in error["text"]


def test_workers_wait_for_members_that_metalk8s_adds_as_voters(setting: Any) -> None:
    """Two voters have no quorum while one of them starts, and workers need the API."""
    scenario = setting(member("cp-1"), member("cp-2"), node("w-1"), node("w-2"))
    scenario.execute()
    start = {name: moment for moment, name in scenario.jobs.started}
    assert start["cp-2"] >= start["cp-1"] + 10
    # Two voters run then, and a third endangers no quorum.
    assert start["w-1"] >= start["cp-1"] + 10
    assert max(start["w-1"], start["w-2"]) < start["cp-2"] + 10
    assert scenario.steps("cp-1")[0] == ("health", True)
    assert ("health", True) not in scenario.steps("w-1")
    assert all(scenario.expansion.build_node_report(item.name).ok for item in scenario.nodes)


@pytest.mark.parametrize(("limit", "serial"), [(1, 1), (3, 0), (3, 1)])
def test_max_parallel_limits_concurrent_workers(setting: Any, limit: int, serial: int) -> None:
    workers = [node(f"w-{number}") for number in range(6)]
    scenario = setting(*[member("cp-1")][:serial], *workers, max_parallel=limit)
    scenario.execute()
    assert scenario.jobs.most == limit
    assert [name for name in scenario.jobs.names if name.startswith("w")] == [
        item.name for item in workers
    ]


def test_failed_worker_does_not_stop_other_nodes(setting: Any) -> None:
    scenario = setting(member("cp-1"), node("w-1"), node("w-2"))
    scenario.jobs.returns = {"w-1": FAILURE}
    scenario.execute()
    report = scenario.expansion.build_node_report("w-1")
    assert (report.ok, report.error["type"], report.error["job"]) == (False, "DeployError", "job-2")
    assert report.error["problems"] == ["state 'Run': it broke (job 42)"]
    assert report.error["hint"]
    assert report.error["log"]
    assert scenario.steps("w-1") == [
        ("register", True),
        ("deploy: Install", True),
        ("deploy: Run", False),
        ("deploy", False),
    ]
    assert scenario.expansion.build_node_report("w-2").ok
    assert scenario.expansion.build_node_report("cp-1").ok
    # No kubelet ever reported, so nothing else would delete the Node.
    assert "w-1" not in scenario.kube.nodes_by_name
    assert tuple(map(str, report.undone)) == (
        "its Node was deleted: no kubelet has ever reported on it",
    )
    assert report.state == "there is no Node of this name"
    assert (
        "node_finished",
        "w-1",
        "metalk8s.orchestrate.deploy_node failed",
    ) in list_journal_calls(scenario)
    last = [event for event in scenario.progress.events if event[0] == "w-1"][-1]
    assert (last[1], last[2], last[4]) == ("deploy", "failed", "DeployError")


def test_member_does_not_join_unhealthy_cluster(setting: Any) -> None:
    scenario = setting(member("cp-1"), member("cp-2"), node("w-1"))
    scenario.etcd.put(voter(2, name="ill", healthy=False, error="no answer"))
    scenario.execute()
    error = scenario.expansion.errors["cp-1"]
    assert isinstance(error, QuorumError)
    assert "etcd member ill" in str(error)
    assert scenario.steps("cp-1") == [("health", False)]
    assert "cp-1" in scenario.expansion.skipped["cp-2"]
    assert scenario.jobs.names == ["w-1"]


def test_scheduler_waits_for_cluster_to_recover(setting: Any) -> None:
    scenario = setting(member("cp-1"))
    scenario.kube.readyz = (500, "etcd failed")
    sleep = scenario.clock.sleep

    def recovers(seconds: float) -> None:
        sleep(seconds)
        if scenario.clock.time > 1050:
            scenario.kube.readyz = (200, "ok")

    scenario.clock.sleep = recovers
    scenario.execute()
    assert scenario.expansion.build_node_report("cp-1").ok
    assert scenario.jobs.started[0][0] > 1050


def test_deployment_that_never_returns_times_out(setting: Any) -> None:
    scenario = setting(node("w-1"), node("w-2"), deploy_timeout=60.0)
    scenario.jobs.returns = {"w-1": NEVER}
    scenario.execute()
    error = scenario.expansion.errors["w-1"]
    assert isinstance(error, DeadlineError)
    assert error.job == "job-1"
    assert "jobs.lookup_jid job-1" in str(error.hint)
    assert scenario.clock.time - 1000 < 70
    assert scenario.expansion.build_node_report("w-2").ok
    # Its events are no longer read: on Salt 3008 an open bus ends the command with a warning.
    assert set(scenario.jobs.running) <= set(scenario.jobs.forgotten)


@pytest.mark.parametrize("answer", [{}, "Exception occurred", False])
def test_return_without_states_is_failure(setting: Any, answer: Any) -> None:
    scenario = setting(node("w-1"))
    scenario.jobs.returns = {"w-1": answer}
    scenario.execute()
    assert isinstance(scenario.expansion.errors["w-1"], DeployError)


def test_node_that_is_not_ready_after_deployment_fails(setting: Any) -> None:
    scenario = setting(node("w-1"), node("w-2"))
    scenario.jobs.deployed = lambda name: None
    scenario.execute()
    error = scenario.expansion.errors["w-1"]
    assert isinstance(error, DeployError)
    assert "Node w-1 is not Ready: it has never reported its status" in map(str, error.problems)
    assert scenario.steps("w-1")[-1] == ("verify", False)
    assert scenario.clock.time - 1000 < VERIFY_TIMEOUT_S + 30, "both are waited for at once"


def test_verify_waits_for_unavailable_api(setting: Any) -> None:
    scenario = setting(node("w-1"))

    def away(what: str) -> None:
        if scenario.jobs.started and not scenario.jobs.running and scenario.clock.time < 1060:
            raise UnreachableError("the API restarts")

    scenario.kube.fail = away
    scenario.execute()
    assert scenario.expansion.build_node_report("w-1").ok
    assert scenario.clock.time > 1060


ERRORS = [
    (UnreachableError("no"), "UnreachableError", 4),
    (KeyError("a defect"), "ExpandError", 1),
]


@pytest.mark.parametrize(("error", "kind", "retcode"), ERRORS, ids=[kind for _, kind, _ in ERRORS])
def test_error_of_single_node_does_not_stop_other_nodes(
    setting: Any, error: Exception, kind: str, retcode: int
) -> None:
    scenario = setting(member("cp-1"), member("cp-2"), node("w-1"), node("w-2"))
    scenario.jobs.returns = {"w-1": copy.copy(error), "cp-1": copy.copy(error)}
    scenario.execute()
    found = scenario.expansion.build_node_report("w-1").error
    assert (found["type"], found["retcode"], found["node"]) == (kind, retcode, "w-1")
    assert found["log"]
    assert scenario.steps("w-1") == [("register", True), ("deploy", False)]
    assert scenario.expansion.build_node_report("w-2").ok
    assert "cp-1" in scenario.expansion.skipped["cp-2"]
    assert "cp-2" not in scenario.kube.nodes_by_name


def test_step_does_not_start_if_journal_fails(setting: Any) -> None:
    scenario = setting(node("w-1"))

    def fail(name: str, step: str) -> None:
        if step == "deploy":
            raise UnreachableError("the API does not answer")

    scenario.journal.step_started.side_effect = fail
    scenario.execute()
    assert scenario.jobs.started == []
    assert scenario.steps("w-1") == [("register", True), ("deploy", False)]


class TestRollback:
    def test_node_that_existed_before_is_kept(self, setting: Any) -> None:
        scenario = setting(node("w-1"))
        scenario.kube.create_node(manifest.build_new_node_object(scenario.nodes[0]))
        scenario.jobs.returns = {"w-1": FAILURE}
        scenario.execute()
        assert "w-1" in scenario.kube.nodes_by_name
        assert scenario.expansion.build_node_report("w-1").undone == ()

    def test_node_created_by_an_interrupted_run_is_deleted(self, setting: Any) -> None:
        scenario = setting(node("w-1"))
        scenario.kube.create_node(manifest.build_new_node_object(scenario.nodes[0]))
        scenario.expansion.nodes["w-1"].is_created = True
        scenario.jobs.returns = {"w-1": FAILURE}
        scenario.execute()
        assert "w-1" not in scenario.kube.nodes_by_name

    def test_learner_that_does_not_respond_is_removed(self, setting: Any) -> None:
        scenario = setting(member("cp-1"))
        scenario.etcd.put(learner(scenario.nodes[0], healthy=False, error="no answer"))
        scenario.health = lambda: []
        scenario.jobs.returns = {"cp-1": FAILURE}
        scenario.execute()
        assert [item.name for item in scenario.etcd.members()] == ["boot"]
        assert (
            "its etcd learner"
            in scenario.expansion.build_node_report("cp-1").as_dict()["undone"][0]
        )

    def test_learner_that_responds_in_time_is_kept(self, setting: Any) -> None:
        scenario = setting(member("cp-1"))
        scenario.etcd.put(learner(scenario.nodes[0]))
        scenario.health = lambda: []
        scenario.jobs.returns = {"cp-1": FAILURE}
        scenario.execute()
        assert len(scenario.etcd.listed) == 2
        assert "is kept" in scenario.expansion.build_node_report("cp-1").as_dict()["undone"][0]

    @pytest.mark.parametrize(
        ("others", "words", "left"),
        [
            (("boot", "b"), "was removed: it has not started", 2),
            (("boot",), "is kept: etcd has no quorum: 1 of 2", 2),
        ],
        ids=["third of three", "second of two"],
    )
    def test_voter_that_never_started_is_removed_under_the_guard(
        self, setting: Any, others: tuple[str, ...], words: str, left: int
    ) -> None:
        """MetalK8s adds voters."""
        scenario = setting(member("cp-1"))
        for number, name in enumerate(others, start=1):
            scenario.etcd.put(voter(number, name=name))
        url = f"https://{scenario.nodes[0].address}:2380"
        scenario.etcd.put(voter(9, None, name="", peer_urls=(url,), error="it has not started"))
        scenario.health = lambda: []
        scenario.jobs.returns = {"cp-1": FAILURE}
        scenario.execute()
        assert len(scenario.etcd.listed) == left
        [undone, *_] = scenario.expansion.build_node_report("cp-1").as_dict()["undone"]
        assert undone.startswith("its etcd member ")
        assert words in undone

    def test_learner_is_kept_without_a_quorum(self, setting: Any) -> None:
        scenario = setting(member("cp-1"))
        scenario.etcd.put(voter(1, name="boot", healthy=False))
        scenario.etcd.put(voter(2, name="b", healthy=False))
        scenario.etcd.put(learner(scenario.nodes[0], healthy=None))
        scenario.health = lambda: []
        scenario.jobs.returns = {"cp-1": FAILURE}
        scenario.execute()
        assert len(scenario.etcd.listed) == 3
        assert "no quorum" in scenario.expansion.build_node_report("cp-1").as_dict()["undone"][0]

    def test_learner_is_kept_while_the_deployment_may_still_run(self, setting: Any) -> None:
        scenario = setting(member("cp-1"), deploy_timeout=30.0)
        scenario.etcd.put(learner(scenario.nodes[0], healthy=None))
        scenario.health = lambda: []
        scenario.jobs.returns = {"cp-1": NEVER}
        scenario.execute()
        assert len(scenario.etcd.listed) == 2
        assert "cp-1" in scenario.kube.nodes_by_name
        assert not any(entry[0] == "node_finished" for entry in list_journal_calls(scenario)), (
            "the next run looks for the job"
        )


HIGHSTATE = {"jid": "20261219000000123456", "fun": "state.highstate", "tgt": "salt-call"}
REFUSED = (
    'The function "state.highstate" is running as PID 4242 and was started at 2026, Dec 19'
    " 00:00:00.123456 with jid 20261219000000123456"
)


def refused_by(minion: str) -> Any:
    """Return the result of an orchestration whose minion applies the states of another job."""
    state = {
        "result": False, "__id__": f"Prepare {minion}", "__run_num__": 0,
        "changes": {"out": "highstate", "ret": {minion: [REFUSED]}},
    }  # fmt: skip
    return {"data": {"m": {"salt_|-Prepare_|-b_|-state": state}}, "retcode": 1}


class TestRunningJob:
    """An error of an orchestration is not the end of the job on its node."""

    def test_node_is_not_rolled_back_while_its_minion_applies_states(self, setting: Any) -> None:
        scenario = setting(member("cp-1"), member("cp-2"))
        scenario.etcd.put(learner(scenario.nodes[0], healthy=False))
        scenario.health = lambda: []
        scenario.jobs.returns = {"cp-1": DEAD}
        scenario.cluster.salt.answers = {
            "cp-1": [{"jid": "44", "fun": "state.sls", "user": "root"}]
        }
        scenario.execute()
        assert len(scenario.etcd.listed) == 2
        assert set(scenario.kube.nodes_by_name) == {"cp-1"}
        [undone] = scenario.expansion.build_node_report("cp-1").as_dict()["undone"]
        assert "job 44 (state.sls) on cp-1, started by root" in undone
        assert not any(entry[0] == "node_finished" for entry in list_journal_calls(scenario)), (
            "the next run waits for the job"
        )

    def test_host_that_lost_its_master_keeps_its_node_and_no_unhealthy_learner(
        self, setting: Any
    ) -> None:
        scenario = setting(member("cp-1"), node("w-1"))
        scenario.etcd.put(learner(scenario.nodes[0], healthy=False))
        scenario.health = lambda: []
        scenario.jobs.returns = {"cp-1": DEAD}
        scenario.cluster.salt.every = None
        scenario.execute()
        assert len(scenario.etcd.listed) == 1
        assert set(scenario.kube.nodes_by_name) == {"cp-1", "w-1"}
        assert (
            "its minion does not respond"
            in scenario.expansion.build_node_report("cp-1").as_dict()["undone"][-1]
        )
        assert ("update", "cp-1", {"is_created": False}) not in list_journal_calls(scenario)
        assert scenario.expansion.build_node_report("w-1").ok

    def test_run_waits_for_a_highstate_that_others_have_started(self, setting: Any) -> None:
        scenario = setting(node("w-1"), node("w-2"))
        scenario.jobs.returns = {"w-1": refused_by("w-1")}
        scenario.cluster.salt.answers = {"w-1": [HIGHSTATE]}
        sleep = scenario.clock.sleep

        def ends(seconds: float) -> None:
            sleep(seconds)
            if scenario.clock.time > 1100:
                scenario.jobs.returns, scenario.cluster.salt.answers = {}, {}

        scenario.clock.sleep = ends
        scenario.execute()
        assert scenario.expansion.build_node_report("w-1").ok
        assert ("deploy: Prepare w-1", False) not in scenario.steps("w-1")
        assert "(state.highstate) on w-1, started on the node" in str(scenario.progress.details)
        assert scenario.expansion.build_node_report("w-2").steps[-1].started < 1050

    @pytest.mark.parametrize("jobs", [[HIGHSTATE], []], ids=["endless", "frequent"])
    def test_highstate_is_named_and_breaks_nothing(self, setting: Any, jobs: Any) -> None:
        scenario = setting(node("w-1"), deploy_timeout=60.0)
        scenario.jobs.returns = {"w-1": refused_by("w-1")}
        scenario.cluster.salt.answers = {"w-1": jobs}
        scenario.execute()
        error = scenario.expansion.build_node_report("w-1").error
        assert (error["type"], error["retry"]) == ("LockedError", True)
        assert "nothing is broken" in error["message"]
        assert "saltutil.kill_job 20261219000000123456" in error["hint"]


def test_result_that_is_no_json_ends_no_schedule(setting: Any) -> None:
    """The rollback of one node meets it while the job of another node runs."""
    scenario = setting(node("w-1"), node("w-2"))
    scenario.jobs.returns = {"w-1": DeployError("it broke")}

    def odd(request: str) -> None:
        if "w-1" in scenario.expansion.errors and request.endswith("w-1"):
            raise ValueError("Expecting value: line 1 column 1")

    scenario.kube.fail = odd
    scenario.execute()
    assert scenario.expansion.build_node_report("w-1").error["message"] == "it broke"
    assert "ValueError" in scenario.expansion.build_node_report("w-1").as_dict()["undone"][-1]
    assert scenario.expansion.build_node_report("w-2").ok


DEPLOYMENT = "metalk8s.orchestrate.deploy_node"
PREPARED_STEPS = [
    ("prepare: Install", True), ("prepare", True), ("health", True), ("register", True),
    ("deploy: Install", True), ("deploy", True), ("verify", True), ("uncordon", True),
]  # fmt: skip


class TestPreparation:
    """Hosts are prepared in parallel; control-plane nodes then join one after another."""

    def test_steps_of_a_prepared_member_have_their_order(self, setting: Any) -> None:
        scenario = setting(member("cp-1"), node("w-1"))
        scenario.prepare_all()
        assert scenario.steps("cp-1") == PREPARED_STEPS
        assert scenario.steps("w-1") == [step for step in PREPARED_STEPS if step[0] != "health"]

    @pytest.mark.parametrize("limit", [1, 3])
    def test_max_parallel_limits_preparations(self, setting: Any, limit: int) -> None:
        nodes = [member(f"cp-{number}") for number in range(3)]
        nodes += [node(f"w-{number}") for number in range(3)]
        scenario = setting(*nodes, max_parallel=limit)
        scenario.jobs.took = 0.1
        scenario.prepare_all()
        prepared = [
            (begin, end) for kind, _, begin, end in scenario.jobs.ended if kind == "prepare"
        ]
        for begin, _ in prepared:
            assert sum(first <= begin < last for first, last in prepared) <= limit
        # A member joins beside them.
        assert limit <= scenario.jobs.most <= limit + 1
        assert all(scenario.expansion.build_node_report(item.name).ok for item in nodes)

    def test_control_plane_is_prepared_first(self, setting: Any) -> None:
        scenario = setting(node("w-1"), node("w-2"), member("cp-1"), member("cp-2"), max_parallel=1)
        scenario.prepare_all()
        assert [name for sls, name in scenario.jobs.pillars if sls == PREPARE_NODE_SLS] == [
            "cp-1", "cp-2", "w-1", "w-2",
        ]  # fmt: skip

    def test_members_join_one_after_another_in_order(self, setting: Any) -> None:
        """The first member is slow to prepare; the second one, which is ready, waits for it."""
        scenario = setting(member("cp-1"), member("cp-2"), member("cp-3"))
        result, slow = scenario.jobs.result, scenario.clock.time + 60

        def delayed(jid: str) -> Any:
            name, _ = scenario.jobs.running[jid]
            late = (
                jid in scenario.jobs.preparations and name == "cp-1" and scenario.clock.time < slow
            )
            return None if late else result(jid)

        scenario.jobs.result = delayed
        scenario.prepare_all()
        deployed = [entry for entry in scenario.jobs.ended if entry[0] == "deploy"]
        assert [name for _, name, _, _ in deployed] == ["cp-1", "cp-2", "cp-3"]
        for (_, _, _, end), (_, _, begin, _) in itertools.pairwise(deployed):
            assert begin >= end
        assert deployed[0][2] >= slow

    def test_member_joins_while_later_hosts_are_prepared(self, setting: Any) -> None:
        scenario = setting(member("cp-1"), member("cp-2"), max_parallel=1)
        scenario.prepare_all()
        moments = {(kind, name): (begin, end) for kind, name, begin, end in scenario.jobs.ended}
        assert moments["deploy", "cp-1"][0] < moments["prepare", "cp-2"][1]

    def test_deployment_gets_prepared_only_after_the_preparation(self, setting: Any) -> None:
        scenario = setting(member("cp-1"), node("w-1"), node("w-2"))
        scenario.execute(prepared=["cp-1", "w-1"])
        options = {
            name: options
            for (sls, name), options in scenario.jobs.pillars.items()
            if sls == DEPLOYMENT
        }
        assert options == {
            "cp-1": {"node_name": "cp-1", "epoch": 41, "prepared": True},
            "w-1": {"node_name": "w-1", "epoch": 41, "prepared": True},
            "w-2": {"node_name": "w-2", "epoch": 41, "skip_draining": True},
        }
        assert scenario.jobs.pillars[PREPARE_NODE_SLS, "w-1"] == {"node_name": "w-1", "epoch": 41}

    def test_mixed_trees_share_one_order_of_members(self, setting: Any) -> None:
        scenario = setting(member("cp-1"), member("cp-2"), member("cp-3"))
        scenario.execute(prepared=["cp-2"])
        assert scenario.jobs.names == ["cp-1", "cp-2", "cp-3"]
        assert scenario.steps("cp-1")[:2] == [("health", True), ("register", True)]
        assert scenario.steps("cp-2") == PREPARED_STEPS

    def test_failed_preparation_leaves_no_node_and_stops_no_member(self, setting: Any) -> None:
        scenario = setting(member("cp-1"), member("cp-2"), node("w-1"))
        scenario.jobs.prepared_returns = {"cp-1": FAILURE}
        scenario.prepare_all()
        error = scenario.expansion.errors["cp-1"]
        assert isinstance(error, DeployError)
        assert "metalk8s.orchestrate.prepare_node failed" in str(error)
        assert error.job
        assert scenario.steps("cp-1")[-1] == ("prepare", False)
        assert "cp-1" not in scenario.kube.nodes_by_name
        assert scenario.jobs.names.count("cp-1") == 0
        assert scenario.expansion.build_node_report("cp-2").ok
        assert scenario.expansion.build_node_report("w-1").ok
        finished = [
            entry
            for entry in list_journal_calls(scenario)
            if entry[:2] == ("node_finished", "cp-1")
        ]
        assert len(finished) == 1

    def test_failed_join_skips_later_members_before_they_get_nodes(self, setting: Any) -> None:
        scenario = setting(member("cp-1"), member("cp-2"), member("cp-3"), node("w-1"))
        scenario.jobs.returns = {"cp-1": FAILURE}
        scenario.prepare_all()
        assert set(scenario.kube.nodes_by_name) == {"w-1"}
        for name in ("cp-2", "cp-3"):
            report = scenario.expansion.build_node_report(name)
            assert "cp-1 failed before it" in report.skipped
            assert ("node_created", name) not in list_journal_calls(scenario)
            # Otherwise status shows its preparation, and the next run waits for its minion.
            assert ("node_stopped", name) in list_journal_calls(scenario)
        assert [name for name in scenario.jobs.names if name.startswith("cp")] == ["cp-1"]
        assert scenario.expansion.build_node_report("w-1").ok

    def test_failed_join_begins_no_further_preparation_of_a_member(self, setting: Any) -> None:
        scenario = setting(member("cp-1"), member("cp-2"), node("w-1"), max_parallel=1)
        scenario.jobs.returns = {"cp-1": FAILURE}
        scenario.jobs.took, scenario.jobs.prepares = 1.0, 30.0
        scenario.jobs.prepared_returns = {}
        nodes = scenario.nodes
        scenario.execute(prepared=[nodes[1].name])
        assert not scenario.jobs.preparations
        assert "cp-1 failed before it" in scenario.expansion.skipped["cp-2"]
        assert "cp-2" not in scenario.kube.nodes_by_name

    def test_node_of_an_earlier_run_is_kept_when_its_turn_does_not_come(self, setting: Any) -> None:
        scenario = setting(member("cp-1"), member("cp-2"))
        scenario.kube.create_node(manifest.build_new_node_object(scenario.nodes[1]))
        scenario.jobs.returns = {"cp-1": FAILURE}
        scenario.prepare_all()
        assert "cp-2" in scenario.kube.nodes_by_name
        assert scenario.expansion.build_node_report("cp-2").undone == ()

    def test_failed_member_after_a_failed_preparation_still_skips(self, setting: Any) -> None:
        scenario = setting(member("cp-1"), member("cp-2"), member("cp-3"))
        scenario.jobs.prepared_returns = {"cp-1": FAILURE}
        scenario.jobs.returns = {"cp-2": FAILURE}
        scenario.prepare_all()
        assert set(scenario.expansion.errors) == {"cp-1", "cp-2"}
        assert "cp-2 failed before it" in scenario.expansion.skipped["cp-3"]
        assert scenario.kube.nodes_by_name == {}

    def test_run_without_the_lock_begins_no_deployment(self, setting: Any) -> None:
        scenario = setting(member("cp-1"), node("w-1"))
        scenario.lock.lost_at = scenario.clock.time + 2.0
        scenario.prepare_all()
        assert scenario.jobs.names == []
        assert {error.retcode for error in scenario.expansion.errors.values()} == {9}
        assert ("update", "cp-1", {"is_created": False}) not in list_journal_calls(scenario)

    def test_preparation_that_never_returns_times_out_and_is_kept(self, setting: Any) -> None:
        scenario = setting(member("cp-1"), member("cp-2"), deploy_timeout=60.0)
        scenario.jobs.prepared_returns = {"cp-1": NEVER}
        scenario.prepare_all()
        assert isinstance(scenario.expansion.errors["cp-1"], DeadlineError)
        assert not any(
            entry[:2] == ("node_finished", "cp-1") for entry in list_journal_calls(scenario)
        )
        assert scenario.expansion.build_node_report("cp-2").ok

    @pytest.mark.parametrize("error", [UnreachableError("no"), KeyError("a defect")])
    def test_error_of_a_preparation_ends_its_node_only(
        self, setting: Any, error: Exception
    ) -> None:
        scenario = setting(member("cp-1"), member("cp-2"), node("w-1"))
        scenario.jobs.prepared_returns = {"cp-1": copy.copy(error)}
        scenario.prepare_all()
        assert set(scenario.expansion.errors) == {"cp-1"}
        assert scenario.expansion.build_node_report("cp-2").ok
        assert scenario.expansion.build_node_report("w-1").ok

    def test_steps_are_published_with_the_job_of_each(self, setting: Any) -> None:
        scenario = setting(node("w-1"))
        scenario.prepare_all()
        heard = scenario.progress.events
        jobs = {step: job for _, step, state, job, _ in heard if job and state == "done"}
        assert jobs == {"prepare": "job-1", "deploy": "job-2"}


class TestRestartedPods:
    """MetalK8s's deployment ends the controller managers; a kubelet starts them again late."""

    def run(self, made: Any, up_after: float, down: Sequence[str] = ()) -> list[str]:
        """Deploy a worker concurrently with a control-plane node; return what has not recovered at the end."""
        master = manifest.build_manifest(node("boot", roles.MASTER))
        made.kube.put(NODES_PATH, {**master, "status": READY})
        made.kube.put_static_pods("boot", "kube-apiserver", "kube-scheduler")
        ended = {"metadata": {"name": "kube-controller-manager-boot", "namespace": "kube-system"}}
        made.kube.put_pod({**ended, "status": {}}, "boot")

        def restart(request: str) -> None:
            if made.clock.time > 1000 + up_after:
                made.kube.put_static_pods("boot", "kube-controller-manager")

        made.kube.fail = restart
        plan = build_plan(made.settings, {})
        scheduling.schedule(made.expansion, plan)
        return wait_for_recovery(made.expansion, plan, dict.fromkeys(down, ()))

    def test_run_ends_when_they_are_ready(self, setting: Any) -> None:
        scenario = setting(node("w-1"))
        assert self.run(scenario, 330) == []
        assert 1330 < scenario.clock.time < 1340

    def test_run_waits_for_a_restarted_api_proxy(self, setting: Any) -> None:
        scenario = setting(node("w-1"))
        labels = {"k8s-app": "apiserver-proxy"}
        metadata = {"name": "proxy-boot", "namespace": "kube-system", "labels": labels}
        scenario.kube.put_pod({"metadata": metadata, "status": {}}, "boot")
        [problem] = self.run(scenario, 0)
        assert "Pod proxy-boot on boot is not Ready" in str(problem)
        assert scenario.clock.time > 1000 + VERIFY_TIMEOUT_S

    def test_run_reports_them_after_a_bounded_wait(self, setting: Any) -> None:
        scenario = setting(node("w-1"))
        [problem] = self.run(scenario, 10_000)
        assert "Pod kube-controller-manager-boot is not Ready" in str(problem)
        assert scenario.clock.time < 1000 + VERIFY_TIMEOUT_S + 60

    def test_pod_that_was_down_before_delays_no_run(self, setting: Any) -> None:
        scenario = setting(node("w-1"))
        assert self.run(scenario, 10_000, ["kube-controller-manager-boot"]) == []
        assert scenario.clock.time < 1060


def learner(of: NodeSpec, **changes: Any) -> Member:
    peer_urls = (f"https://{of.address}:2380",)
    return voter(9, name=of.name, peer_urls=peer_urls, learner=True, **changes)
