"""An unhealthy, busy or partly upgraded cluster is rejected, unless the run may repair it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import read_snapshot
from metalk8s_expand.operations.preflight import cluster_checks
from metalk8s_expand.platform.errors import (
    ConflictError,
    ExpandError,
    LockedError,
    QuorumError,
    UnreachableError,
)
from metalk8s_expand.platform.salt import running_jobs
from metalk8s_expand.platform.salt.running_jobs import RunnerProcess
from tests.fakes.cluster import FakeCluster
from tests.fakes.etcd_members import FakeEtcd, dead_etcd, voter
from tests.fakes.kube import FakeKube

ROLE = "node-role.kubernetes.io/"
VERSION = "metalk8s.scality.com/version"
WORKER = NodeSpec("w-1", "2.0", ("node",), (), address="192.0.2.9")
FIFTH = NodeSpec("e-5", "2.0", ("etcd",), (), address="192.0.2.5")
SIXTH = replace(FIFTH, name="e-6", address="192.0.2.6")
SETTINGS = Settings(nodes={node.name: node for node in (WORKER, FIFTH, SIXTH)})
UNHEALTHY: dict[str, Any] = {"healthy": False, "error": "no answer"}


def control_plane(name: str, version: str, role: str = "master") -> dict[str, Any]:
    return {"metadata": {"name": name, "labels": {f"{ROLE}{role}": "", VERSION: version}}}


def make_cluster(
    *members: Member, nodes: Sequence[dict[str, Any]] = (), readyz: tuple[int, str] = (200, "ok")
) -> FakeCluster:
    kube = FakeKube(*(nodes or [control_plane("boot", "2.0", "bootstrap")]))
    kube.readyz = readyz
    etcd = FakeEtcd(*(members or [voter(1, name="boot")]))
    return FakeCluster({"id": "boot_master", "cachedir": "/nonexistent"}, kube, etcd)


@pytest.fixture(autouse=True)
def running() -> Iterator[list[RunnerProcess]]:
    """The operations that run on the master: none yet."""
    runners: list[RunnerProcess] = []
    with mock.patch.object(running_jobs, "list_runners", return_value=runners):
        yield runners


def check_cluster(
    context: ClusterContext, *nodes: NodeSpec, settings: Settings = SETTINGS
) -> ExpandError | None:
    return cluster_checks.check_cluster(context, read_snapshot(context), settings, nodes)


def test_healthy_cluster_is_accepted() -> None:
    assert check_cluster(make_cluster(), WORKER, FIFTH) is None
    assert (
        check_cluster(
            make_cluster(*(voter(number, name=f"e-{number}") for number in (1, 2, 3))), FIFTH, SIXTH
        )
        is None
    )


class TestHealth:
    def test_api_that_is_not_ready_is_rejected(self) -> None:
        error = check_cluster(make_cluster(readyz=(500, "etcd failed")), WORKER)
        assert isinstance(error, QuorumError)
        assert tuple(map(str, error.problems)) == (
            "the API is not ready, /readyz returned 500: etcd failed",
        )
        assert error.code == "cluster-unhealthy"
        assert error.hint
        assert error.log

    def test_cluster_without_etcd_is_rejected(self) -> None:
        context = replace(make_cluster(), etcd=None)
        assert "no Node has the etcd role" in str(check_cluster(context, WORKER))

    def test_unresponsive_etcd_is_rejected(self) -> None:
        error = check_cluster(replace(make_cluster(), etcd=dead_etcd()), WORKER)
        assert isinstance(error, QuorumError)
        assert tuple(map(str, error.problems)) == ("no etcd member answers",)

    @pytest.mark.parametrize(
        ("voters", "healthy", "allowed"),
        [(1, 1, True), (2, 2, True), (3, 3, True), (3, 2, False), (5, 4, True), (5, 3, False)],
    )
    def test_member_is_added_as_guard_allows(
        self, voters: int, healthy: int, allowed: bool
    ) -> None:
        members = [
            voter(10 + number, name=f"m-{number}", **({} if number < healthy else UNHEALTHY))
            for number in range(voters)
        ]
        error = check_cluster(make_cluster(*members), FIFTH)
        assert (error is None) is allowed
        assert allowed or "e-5" in str(error)

    @pytest.mark.parametrize(
        ("voters", "healthy", "allowed"), [(3, 2, True), (3, 1, False), (1, 0, False)]
    )
    def test_worker_needs_only_a_quorum(self, voters: int, healthy: int, allowed: bool) -> None:
        members = [
            voter(10 + number, name=f"m-{number}", **({} if number < healthy else UNHEALTHY))
            for number in range(voters)
        ]
        error = check_cluster(make_cluster(*members), WORKER)
        assert (error is None) is allowed
        assert allowed or "no quorum" in str(error)

    def test_member_that_lost_its_data_may_be_repaired(self) -> None:
        members = [voter(1, name="boot"), voter(2, name="e-2"), voter(5, name="e-5", **UNHEALTHY)]
        assert check_cluster(make_cluster(*members), FIFTH) is None

    def test_learner_of_interrupted_run_is_accepted(self) -> None:
        learner = voter(6, name="", learner=True, healthy=None)
        assert check_cluster(make_cluster(voter(1, name="boot"), learner), FIFTH) is None
        assert check_cluster(make_cluster(voter(1, name="boot"), learner), WORKER) is None

    def test_voter_that_never_started_is_accepted_for_its_own_node(self) -> None:
        """MetalK8s adds voters, and an interrupted run leaves one without a name."""
        unstarted = voter(5, name="", healthy=None)
        assert check_cluster(make_cluster(voter(1, name="boot"), unstarted), FIFTH) is None
        error = check_cluster(make_cluster(voter(1, name="boot"), unstarted), WORKER)
        assert "has never started" in str(error)

    @pytest.mark.parametrize("node", [WORKER, FIFTH])
    def test_learner_added_by_another_tool_is_rejected(self, node: NodeSpec) -> None:
        assert isinstance(
            check_cluster(
                make_cluster(voter(1, name="boot"), voter(99, name="x", learner=True)), node
            ),
            QuorumError,
        )

    @pytest.mark.parametrize("node", [WORKER, FIFTH])
    def test_members_of_two_clusters_are_rejected(self, node: NodeSpec) -> None:
        error = check_cluster(
            make_cluster(voter(1, name="a"), voter(2, name="b", cluster_id=8), voter(3, name="c")),
            node,
        )
        assert "belong to different clusters" in str(error)

    def test_member_at_former_address_of_host_is_no_second_member(self) -> None:
        """The plan rejects only that node."""
        members = [voter(1, name="boot"), voter(3), voter(2, name="e-6", **UNHEALTHY)]
        assert check_cluster(make_cluster(*members), SIXTH) is None

    def test_hint_names_commands_for_member_that_is_down(self) -> None:
        """The quorum rules reject a fourth member, but allow removing the dead one."""
        members = [voter(1, name="boot"), voter(2, name="x"), voter(6, name="renamed", **UNHEALTHY)]
        error = check_cluster(make_cluster(*members), FIFTH)
        assert error
        assert error.as_dict()["commands"][0] == (
            "salt-run metalk8s_expand.remove_node e-6 && salt-run metalk8s_expand.expand e-6"
        )

    def test_unresponsive_api_is_an_error(self) -> None:
        class Gone(FakeCluster):
            def connect_etcd(self, nodes: object = None):
                raise UnreachableError("no API")

        with pytest.raises(UnreachableError):
            check_cluster(Gone({}, FakeKube()), WORKER)


class TestOperations:
    @pytest.mark.parametrize(
        "arguments",
        [
            ("state.orchestrate", "metalk8s.orchestrate.upgrade", "pillar=secret"),
            ("-l", "debug", "state.orch", "mods=metalk8s.orchestrate.upgrade"),
            ("state.sls", "metalk8s.orchestrate.upgrade"),
        ],
    )
    def test_running_orchestration_is_rejected(
        self, running: list[RunnerProcess], arguments: tuple[str, ...]
    ) -> None:
        running.append(RunnerProcess(arguments, 77, "20260101"))
        error = check_cluster(make_cluster(), WORKER)
        assert isinstance(error, LockedError)
        assert tuple(map(str, error.problems)) == (
            "metalk8s.orchestrate.upgrade runs on this master, process 77, job 20260101",
        )
        assert "kill that process ID where salt-master runs" in str(error.hint)

    def test_orchestration_of_user_interface_is_rejected(
        self, running: list[RunnerProcess]
    ) -> None:
        running.append(RunnerProcess(("fun=state.orchestrate",), 77, "20260101"))
        deployed = control_plane("w-7", "2.0", "node")
        deployed["metadata"]["annotations"] = {"metalk8s.scality.com/version-in-progress": "2.0"}
        boot = control_plane("boot", "2.0", "bootstrap")
        text = (
            "an orchestration, started through Salt's API, as by MetalK8s's user interface, runs on"
            " this master, process 77, job 20260101"
        )
        for nodes, expected in (
            ([boot], text),
            ([boot, deployed], f"{text}; MetalK8s deploys w-7"),
        ):
            error = check_cluster(make_cluster(nodes=nodes), WORKER)
            assert isinstance(error, LockedError)
            assert tuple(map(str, error.problems)) == (expected,)

    def test_orchestration_left_by_dead_run_is_rejected(self, running: list[RunnerProcess]) -> None:
        running.append(
            RunnerProcess(
                ("metalk8s_expand.expand", "ProcessFunc(x,", "fun=state.orchestrate", "jid=1)"), 77
            )
        )
        assert isinstance(check_cluster(make_cluster(), WORKER), LockedError)

    @pytest.mark.parametrize(
        "arguments",
        [
            ("metalk8s_expand.expand",),
            ("metalk8s_expand.status",),
            ("state.orchestrate", "mine.own"),
            ("state.orchestrate_show_sls", "metalk8s.orchestrate.upgrade"),
            ("jobs.active",),
            ("fun=jobs.active",),
            ("state.orchestrate", "mine.own", "ProcessFunc(x,", "fun=state.orchestrate", "jid=1)"),
            (),
        ],
    )
    def test_harmless_operations_are_accepted(
        self, running: list[RunnerProcess], arguments: tuple[str, ...]
    ) -> None:
        running.append(RunnerProcess(arguments, 77))
        assert check_cluster(make_cluster(), WORKER) is None


class TestVersions:
    def find_blockers(self, settings, nodes):
        cluster = make_cluster()
        return cluster_checks.find_version_blockers(
            cluster, read_snapshot(cluster), settings, nodes
        )

    def test_node_of_other_version_is_rejected_alone(self) -> None:
        nodes = [WORKER, replace(FIFTH, version="2.1")]
        [(name, reason)] = self.find_blockers(SETTINGS, nodes).items()
        assert name == "e-5"
        assert reason.text.startswith(
            "e-5 is declared with the version 2.1, but the cluster's version is 2.0, from label"
            " metalk8s.scality.com/version of Node boot: "
        )
        assert check_cluster(make_cluster(), *nodes) is None

    def test_skipped_version_check_accepts_other_version(self) -> None:
        settings = replace(SETTINGS, node_skip={"e-5": ("version",)})
        nodes = [replace(FIFTH, version="2.1")]
        assert self.find_blockers(settings, nodes) == {}

    def test_half_upgraded_control_plane_is_rejected(self) -> None:
        nodes = [
            control_plane("boot", "2.0", "bootstrap"),
            control_plane("m-1", "1.9"),
            control_plane("m-2", "2.0"),
        ]
        error = check_cluster(make_cluster(nodes=nodes), WORKER)
        assert isinstance(error, ConflictError)
        assert error.code == "upgrade-incomplete"
        [problem] = error.problems
        assert "m-1: 1.9" in problem.text

    def test_label_that_this_run_corrects_is_accepted(self) -> None:
        nodes = [control_plane("boot", "2.0", "bootstrap"), control_plane("m-1", "1.9")]
        assert (
            check_cluster(make_cluster(nodes=nodes), NodeSpec("m-1", "2.0", ("master",), ()))
            is None
        )

    @pytest.mark.parametrize(
        "nodes", [[control_plane("w", "9.9", "node")], [control_plane("m", "", "master")]]
    )
    def test_cluster_without_version_is_accepted(self, nodes: list[dict[str, Any]]) -> None:
        assert check_cluster(make_cluster(nodes=nodes), WORKER) is None


def test_problems_are_reported_together_and_most_serious_selects_class(
    running: list[RunnerProcess],
) -> None:
    running.append(RunnerProcess(("state.orchestrate", "metalk8s.orchestrate.x"), 7))
    error = check_cluster(make_cluster(readyz=(500, "x")), WORKER)
    assert isinstance(error, QuorumError)
    assert len(error.problems) == 2
    assert isinstance(check_cluster(make_cluster(), WORKER), LockedError)
