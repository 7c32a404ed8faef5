"""What a run collects for its report: results, phases and the cluster's state.

The keys of their JSON form are part of the public interface. Times are in seconds, and
``started`` counts from the epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, TypedDict, cast

from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.etcd.quorum import compute_quorum
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.cordon import CORDON_TAINT, is_cordoned
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import ErrorData, ExpandError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels, get_name, get_taints
from metalk8s_expand.platform.messages import (
    Hint,
    Message,
    Notice,
    NoticeData,
    Text,
    serialize_commands,
    serialize_details,
    serialize_texts,
    to_notice,
)
from metalk8s_expand.platform.sanitize import sanitize_json
from metalk8s_expand.runs.steps import StepName

UNCHANGED_CODE = "node-unchanged"
DEAD_PEERS_CODE = "dead-bgp-peers"
PROXY_RESTART_CODE = "api-proxies-restart"
FINALIZERS_CODE = "node-has-finalizers"
VIRTUAL_IPS_CODE = "virtual-ips-move"
# These announce what the run is about to do or wait for, so a printed report omits them.
ANNOUNCEMENT_CODES = (DEAD_PEERS_CODE, PROXY_RESTART_CODE, FINALIZERS_CODE, VIRTUAL_IPS_CODE)

READY = "ready"
# An etcd member has no name until it starts.
UNSTARTED_MEMBER = "(never started)"


@dataclass(frozen=True)
class StepResult:
    """A finished step of a node, or one Salt state of a step, which is named "STEP: STATE"."""

    name: str
    started: float
    elapsed: float
    ok: bool
    detail: str | Message = ""

    def as_dict(self) -> dict[str, Any]:
        return {
            "name": str(self.name),
            "started": self.started,
            "elapsed": round(self.elapsed, 3),
            "ok": self.ok,
            "detail": str(self.detail),
        }


@dataclass(frozen=True)
class NodeReport:
    name: str
    # Each step follows its Salt states.
    steps: tuple[StepResult, ...] = ()
    ok: bool = True
    error: ErrorData | None = None
    # Why the node was skipped.
    skipped: Text | None = None
    # The changes that were rolled back after a failure.
    undone: tuple[Text, ...] = ()
    # The state in which a failed node was left.
    state: Text | None = None
    planned_steps: tuple[str, ...] = ()

    def as_dict(self) -> dict[str, Any]:
        return {
            "name": self.name,
            "ok": self.ok,
            "skipped": None if self.skipped is None else str(self.skipped),
            "steps": [step.as_dict() for step in self.steps],
            "planned_steps": list(self.planned_steps),
            "error": None if self.error is None else self.error.copy(),
            "undone": [str(change) for change in self.undone],
            "state": None if self.state is None else str(self.state),
            "commands": serialize_commands(self.skipped, *self.undone, self.state),
        }


@dataclass(frozen=True)
class Report:
    # The run ID.
    id: str
    nodes: tuple[NodeReport, ...]
    started: float
    elapsed: float
    ok: bool
    # The exit code of ``salt-run``.
    retcode: int = 0
    notes: tuple[Notice, ...] = ()
    # The etcd snapshot taken before the first membership change.
    snapshot: Mapping[str, Any] | None = None
    # Why the run has failed, unless the error of a node says that.
    error: ExpandError | None = None

    def as_dict(self) -> dict[str, Any]:
        return {
            "id": self.id,
            "ok": self.ok,
            "retcode": self.retcode,
            "started": self.started,
            "elapsed": round(self.elapsed, 3),
            "nodes": [node.as_dict() for node in self.nodes],
            "notes": serialize_texts(self.notes),
            "note_details": serialize_details(self.notes),
            "snapshot": None if self.snapshot is None else dict(self.snapshot),
        }


def add_note(report: dict[str, Any], note: Notice) -> None:
    """Add a note to a report that is already in its JSON form."""
    report["notes"] = [*report["notes"], note.text]
    report["note_details"] = [*report.get("note_details", ()), note.as_dict()]


def build_skip_note(node: str, reason: Text) -> Notice:
    return Notice("node-skipped", Hint("was skipped: ", reason), node, prefix=f"{node} ")


class FollowUpData(TypedDict):
    """Work that is left to the operator."""

    code: str
    nodes: list[str]
    # The text without the names of the nodes.
    message: str
    commands: list[str]


def build_follow_up(code: str, nodes: Iterable[str], message: Text) -> FollowUpData:
    return {
        "code": code,
        "nodes": list(nodes),
        "message": str(message),
        "commands": serialize_commands(message),
    }


class PhaseName(StrEnum):
    """The names of the phases in the JSON report. They are part of the public interface."""

    # For the lock, and for the jobs of earlier runs.
    WAITING = "waiting"
    PLANNING = "planning"
    SNAPSHOT = "snapshot"
    SALT_SSH = "salt_ssh"
    CANARY = "canary"
    COREDNS = "coredns"
    PROXIES = "proxies"
    REFERENCES = "references"
    FINAL_CHECKS = "final_checks"


# Every run passes through these phases, but they often have nothing to do. They are only recorded
# if they take noticeable time.
_OFTEN_IDLE = (PhaseName.WAITING, PhaseName.SALT_SSH, PhaseName.PROXIES, PhaseName.REFERENCES)
MIN_NOTICEABLE_S = 1.0


class PhaseData(TypedDict):
    # A value of ``PhaseName``. The same name may occur more than once.
    name: str
    started: float
    elapsed: float


class PhaseLog:
    """The phases that a run has been through. ``now`` returns the seconds since the epoch."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._phases: list[PhaseData] = []

    def record(self, name: PhaseName, started: float) -> None:
        """Record a phase that has just finished."""
        # The system's time may have been set back in the meantime.
        elapsed = max(0.0, self._now() - started)
        if name in _OFTEN_IDLE and elapsed < MIN_NOTICEABLE_S:
            return
        self._phases.append({"name": name.value, "started": started, "elapsed": round(elapsed, 3)})

    @contextmanager
    def measure(self, name: PhaseName) -> Iterator[None]:
        """Record a ``with`` block as a phase, even if it fails."""
        started = self._now()
        try:
            yield
        finally:
            self.record(name, started)

    def as_list(self) -> list[PhaseData]:
        return sorted(self._phases, key=lambda phase: phase["started"])


class NodeStateData(TypedDict):
    name: str
    roles: list[str]
    # Each has the form "key:effect".
    taints: list[str]
    # For example "ready", "not ready" or "not deployed".
    state: str
    cordoned: bool


class MemberData(TypedDict):
    """An etcd member, in a report and in the result of ``status``."""

    name: str
    learner: bool
    # None if its health is unknown.
    healthy: bool | None
    leads: bool
    # In bytes.
    db_size: int | None


class ClusterStateData(TypedDict):
    # Sorted by name.
    nodes: list[NodeStateData]
    # None if etcd did not respond.
    etcd: list[MemberData] | None


def describe_cluster(
    nodes: Iterable[NodeObject], members: Sequence[Member] | None
) -> ClusterStateData:
    """Summarize the cluster for a report. ``members`` is None if etcd did not respond."""
    state: ClusterStateData = {
        "nodes": [_describe_node(node) for node in sorted(nodes, key=get_name)],
        "etcd": None if members is None else [describe_member(member) for member in members],
    }
    return cast(ClusterStateData, sanitize_json(state))


def _describe_node(node: NodeObject) -> NodeStateData:
    if termination.is_terminating(node):
        state = termination.STATE
    elif not health.is_deployed(node):
        state = "not deployed"
    else:
        state = "not ready" if health.find_ready_problems(node) else READY
    # The field ``cordoned`` says the same as its taint.
    taints = [taint for taint in get_taints(node) if taint.get("key") != CORDON_TAINT]
    return {
        "name": get_name(node),
        "roles": list(roles.parse_roles(get_labels(node))),
        "taints": [f"{taint.get('key')}:{taint.get('effect')}" for taint in taints],
        "state": state,
        "cordoned": is_cordoned(node),
    }


def describe_member(member: Member) -> MemberData:
    return {
        "name": member.name or UNSTARTED_MEMBER,
        "learner": member.learner,
        "healthy": member.healthy,
        "leads": member.is_leader,
        "db_size": member.db_size,
    }


def format_tolerance(etcd: Mapping[str, Any]) -> str:
    """For example: "3 voters, 3 healthy, 2 needed: tolerates 1 further failure"."""
    margin = "has no quorum" if etcd["failures"] < 0 else "tolerates no further failure"
    if etcd["failures"] > 0:
        margin = f"tolerates {format_count(etcd['failures'], 'further failure')}"
    voters = format_count(etcd["voters"], "voter")
    return f"{voters}, {etcd['healthy']} healthy, {etcd['needed']} needed: {margin}"


class ReportDetails(TypedDict, total=False):
    """The keys of a report that not every kind of operation has."""

    follow_up: list[FollowUpData]
    accepted_losses: Sequence[Mapping[str, object]]
    unrecovered_workloads: Sequence[Mapping[str, object]]
    # Those of an expansion. ``untested`` is what its final checks did not cover.
    untested: list[str]
    untested_details: list[NoticeData]
    unchanged_nodes: list[str]
    planned_work: dict[str, list[str]]
    # How the Nodes differed from the declaration: ``path``, ``found``, ``wanted`` and ``nodes``.
    changes: Sequence[Mapping[str, object]]
    # The selected hosts that are prepared after a preparation.
    prepared: list[str]
    # The keys of a removal.
    plan: Mapping[str, object]
    blocked_pods: Sequence[Mapping[str, object]]
    removed: str
    removed_nodes: list[str]
    # Those of a replacement.
    replacement: Mapping[str, object]
    replaced: str
    # Those of a reboot.
    patched_nodes: list[str]
    rebooted_nodes: list[str]
    # Replaces the command that repeats the run.
    command: str


@dataclass(frozen=True)
class OperationResult:
    """What one or more operations of a run have done."""

    report: Report
    # Whether there was nothing to do.
    is_unchanged: bool
    phases: Sequence[PhaseData]
    details: ReportDetails
    # What planning saw. Reading it apart from planning would list all Nodes once more.
    cluster_before: ClusterStateData | None

    def combine(self, later: OperationResult) -> OperationResult:
        """Add the result of a later operation of another kind.

        A node that both worked on has two entries. The first failure sets the exit code.
        """
        shared_keys = self.details.keys() & later.details.keys()
        assert shared_keys <= {"follow_up"}, "details would be overwritten"
        follow_up = [*self.details.get("follow_up", ()), *later.details.get("follow_up", ())]
        report = replace(
            later.report,
            nodes=self.report.nodes + later.report.nodes,
            ok=self.report.ok and later.report.ok,
            retcode=self.report.retcode or later.report.retcode,
            notes=tuple(dict.fromkeys(self.report.notes + later.report.notes)),
            error=self.report.error or later.report.error,
            snapshot=self.report.snapshot or later.report.snapshot,
        )
        return OperationResult(
            report,
            is_unchanged=self.is_unchanged and later.is_unchanged,
            phases=[*self.phases, *later.phases],
            details={**self.details, **later.details, "follow_up": follow_up},
            cluster_before=self.cluster_before,
        )

    def with_details(self, details: ReportDetails) -> OperationResult:
        return replace(self, details={**self.details, **details})

    def with_notes(self, *notes: Notice) -> OperationResult:
        return replace(self, report=replace(self.report, notes=(*self.report.notes, *notes)))

    def with_failure(self, error: ExpandError) -> OperationResult:
        if not self.report.ok:
            return self
        return replace(
            self, report=replace(self.report, ok=False, retcode=error.retcode, error=error)
        )


def describe_shrunk_etcd(
    report: Report, cluster: Mapping[str, ClusterStateData | None]
) -> list[Notice]:
    """Tell an operator who has not read the plan that etcd now has fewer voters."""
    before, after = _count_voters(cluster["before"]), _count_voters(cluster["after"])
    steps = {step.name for node in report.nodes for step in node.steps if step.ok}
    # A resumed run may start after the member has left, so an even number counts too.
    if StepName.MEMBER not in steps or not after or (0 < before <= after and after % 2):
        return []
    voters = format_count(after, "voter")
    return [to_notice(f"etcd now has {voters}, and needs {compute_quorum(after)} for a quorum")]


def _count_voters(state: ClusterStateData | None) -> int:
    members = state["etcd"] if state else None
    return sum(not member["learner"] for member in members or ())
