"""The content and JSON format of the journal, the ConfigMap that records a run's progress.

``status`` reads the journal to show a run, and after a crash the next run resumes from it. The
ConfigMap is in kube-system, where no kubelet can write.

The journal does not record finished work, because every run inspects the cluster afresh. It records
what inspection cannot reveal, such as Salt jobs that may still be running, and Node objects that a
run created but no kubelet uses yet.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from metalk8s_expand.platform.kubernetes.objects import (
    SYSTEM_NAMESPACE,
    NodeObject,
    get_name,
    get_uid,
)
from metalk8s_expand.platform.sanitize import sanitize_json
from metalk8s_expand.runs.output.lines import LogLine, NodeUpdate
from metalk8s_expand.runs.steps import StepName

T = TypeVar("T")

# The ConfigMap, and the key in it that holds the record as JSON.
NAMESPACE = SYSTEM_NAMESPACE
NAME = "metalk8s-expand-run"
DATA_KEY = "run"

# A ConfigMap holds only 1 MiB, and every process that follows the run reads it once a second.
MAX_LINES = 200
MAX_LINE_LENGTH = 500
# The reason why a node failed is truncated to this length. The run's report has the full text.
MAX_FAILURE_LENGTH = 200
# The API server accepts ConfigMaps of up to 1 MiB, and etcd accepts values of up to 1.5 MB.
MAX_BYTES = 900_000
# Larger timestamps, in seconds since the epoch, are rejected as corrupt.
MAX_TIMESTAMP = 1e12
# Replaces the job ID in ``JournalRecord.unfinished`` once a removal starts to dismantle the node.
REMOVAL_STARTED = "removal"
# How many removed nodes are remembered besides the declared ones. A restored backup of the
# declaration may list them again.
MAX_UNDECLARED_DEPARTURES = 1000
# The steps that dismantled a node in the older releases whose journals have no ``unfinished``
# field. This set describes those releases, so it must not be updated.
LEGACY_DESTRUCTIVE_STEPS = frozenset(
    {StepName.API_SERVER, StepName.MEMBER, StepName.RESET, StepName.KEY, StepName.NODE}
)


@dataclass(frozen=True)
class StepInProgress:
    step: str
    # When the step started, in seconds since the epoch.
    since: float
    # The ID of the step's Salt job, if it has one.
    job: str = ""


@dataclass(frozen=True)
class RoleAddition:
    """Roles that a run has begun to add to a deployed node, and how to take them back."""

    # The Node's UID.
    uid: str
    roles: tuple[str, ...]
    # The roles whose NoSchedule taint the Node had before.
    previous_taints: tuple[str, ...] = ()
    # Whether the node needed a deployment anyway. A rollback then leaves it out of service.
    needed_repair: bool = False
    # A verified addition stays recorded until its command succeeds, so that resuming the command
    # does not drain the node.
    is_verified: bool = False


@dataclass(frozen=True)
class Redeployment:
    """One node of a request with ``redeploy=True`` that has not succeeded yet."""

    # Identifies the request and the node's declaration.
    request: str
    # When the deployment or else the request started, in seconds since the epoch.
    since: float
    # The same for all nodes of the request.
    group: str
    is_started: bool = False
    is_verified: bool = False

    def belongs_to(self, request: str | None, now: float) -> bool:
        """Return whether a request continues this one. After a day, the same one counts as new."""
        return request == self.request and abs(now - self.since) < 24 * 3600


@dataclass(frozen=True)
class RemovalIntent:
    """What an operator has asked a removal or a replacement to do with one node."""

    # The name of its replacement, if it has one.
    new: str = ""
    # The options with which to repeat the command.
    arguments: Mapping[str, object] = field(default_factory=dict)
    # The UID of its Node, if that is known.
    uid: str = ""
    # The ID of the run that has recorded it.
    run: str = ""


@dataclass(frozen=True)
class DepartedHost:
    """A host whose removal has passed its point of no return."""

    # Without any, the record is about every host of that name.
    addresses: tuple[str, ...] = ()
    # A digest of its declared SSH host key, if it had one.
    host_key: str = ""
    # In seconds since the epoch.
    since: float = 0.0


@dataclass(frozen=True)
class JournalRecord:
    """The content of the journal: the progress of one run, and what earlier runs left unfinished.

    ``JournalWriter`` makes all changes.
    """

    # The run ID.
    run: str
    # The command and its nodes.
    command: str
    # The host on which the command runs.
    host: str
    # The fencing token of the run's lock. Later runs have higher values.
    epoch: int
    # When the run started, in seconds since the epoch.
    started: float
    # When the run ended. None while it is active, and also if it was killed.
    ended: float | None = None
    # How the run ended: "ended", "failed" or "been interrupted".
    outcome: str = ""
    # The current step of each node. After the run, the steps that may still be running.
    nodes: Mapping[str, StepInProgress] = field(default_factory=dict)
    # The reason for each failure, by node.
    failed: Mapping[str, str] = field(default_factory=dict)
    # The Node objects that this run or an earlier one created, and that no kubelet uses yet.
    created: tuple[str, ...] = ()
    # The number of nodes that finished successfully.
    finished: int = 0
    # The most recent progress lines.
    lines: tuple[LogLine, ...] = ()
    # The number of lines logged so far, including those that were dropped from ``lines``.
    line_count: int = 0
    # The Salt job ID of each deployment that started and is not known to have succeeded, by node.
    # The value is REMOVAL_STARTED instead if a removal has started to dismantle the node, and empty
    # if an older release recorded the failure.
    unfinished: Mapping[str, str] = field(default_factory=dict)
    # The peer URL of each etcd learner that was added but not yet promoted or removed, by node.
    learners: Mapping[str, str] = field(default_factory=dict)
    # The peer URL of each learner that a deployment may add and promote by itself, by node.
    host_learners: Mapping[str, str] = field(default_factory=dict)
    # The outstanding follow-up tasks ("deferred work"), by node. Each replaces a disruptive Salt
    # state that the node's deployment skipped, such as a restart of CoreDNS.
    deferred: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    # The final checks that are due and have not passed: "coredns", or a control-plane Pod's name.
    pending_checks: tuple[str, ...] = ()
    # The roles being added, by node. Labels do not show this: they are set before the deployment.
    role_additions: Mapping[str, RoleAddition] = field(default_factory=dict)
    # The nodes that a deployment has begun to add, and whose follow-up no run has reported. A
    # cordon does not show this, because a removal or a redeployment leaves the same one.
    joining: tuple[str, ...] = ()
    # The address of each host that a removal has yet to wipe. Nothing else may be left of its node.
    unwiped: Mapping[str, str] = field(default_factory=dict)
    # The requests that no run has finished or undone. ``select_open`` says which still stand.
    removals: Mapping[str, RemovalIntent] = field(default_factory=dict)
    # By node. The cluster does not show these, because a removed node looks like a new one.
    departed: Mapping[str, DepartedHost] = field(default_factory=dict)
    # By node. The cluster does not show these, because a redeployed node looks as it did before.
    redeploying: Mapping[str, Redeployment] = field(default_factory=dict)

    @property
    def jobs(self) -> set[str]:
        """The IDs of the Salt jobs that may still be running."""
        return {step.job for step in self.nodes.values() if step.job}

    @property
    def all_learners(self) -> dict[str, str]:
        return {**self.host_learners, **self.learners}

    @property
    def description(self) -> str:
        return f"the run {self.run} ({self.command}, on {self.host})"

    @property
    def current_steps(self) -> dict[str, StepInProgress]:
        """The steps in ``nodes`` that this run started, without those of earlier runs."""
        return {name: step for name, step in self.nodes.items() if step.since >= self.started}

    def is_dismantled(self, node: str) -> bool:
        """Return whether a removal is past its point of no return, and has not ended."""
        return self.unfinished.get(node) == REMOVAL_STARTED

    def get_unwiped_address(self, node: str) -> str | None:
        """Return where a partly removed node is still installed, unless it was deployed since."""
        return self.unwiped.get(node) if self.is_dismantled(node) else None

    def get_role_addition(self, node_obj: NodeObject) -> RoleAddition | None:
        """Return the addition recorded for this Node, but not for an earlier Node of its name."""
        addition = self.role_additions.get(get_name(node_obj))
        return addition if addition and addition.uid == get_uid(node_obj) else None

    def get_lines_after(self, line_count: int) -> tuple[LogLine, ...]:
        """Return the progress lines that are new to a reader who has seen ``line_count`` lines.

        Only the most recent lines are stored, so older ones may be missing.
        """
        new_line_count = self.line_count - line_count
        if new_line_count <= 0:
            return ()
        return self.lines[-new_line_count:]


# The next run inherits these whole, and ``unwiped`` for the nodes that are still dismantled.
INHERITED_FIELDS = (
    *("nodes", "created", "unfinished", "joining", "redeploying", "role_additions"),
    *("learners", "host_learners", "deferred", "pending_checks", "removals", "departed"),
)


def build_next_record(previous: JournalRecord | None, new: JournalRecord) -> JournalRecord:
    """Return the initial content of a run's journal.

    It is ``new`` plus whatever ``previous``, the journal of the last run, lists as unfinished.
    """
    if previous is None:
        return new
    inherited = {name: getattr(previous, name) for name in INHERITED_FIELDS}
    unwiped = {
        name: address
        for name in previous.unwiped
        if (address := previous.get_unwiped_address(name))
    }
    return replace(new, unwiped=unwiped, **inherited)


def serialize(record: JournalRecord) -> str:
    """Return a run's journal as the JSON to store in its ConfigMap.

    No step can start unless the journal can be stored. So if it grows too large, as when thousands
    of nodes fail, the progress lines and failure reasons are dropped. The names of the failed nodes
    remain.
    """
    text = _dump_json(record)
    if len(text) > MAX_BYTES:
        failed = dict.fromkeys(record.failed, "see report")
        text = _dump_json(replace(record, lines=(), failed=failed))
    return text


def _dump_json(record: JournalRecord) -> str:
    # The fields' names are the stored keys: add new ones, but never rename or remove any.
    fields = dict(vars(record))
    fields["doing"] = fields.pop("command")
    fields["told"] = fields.pop("line_count")
    fields["lines"] = [line.text for line in record.lines]
    fields["line_updates"] = [
        None if line.update is None else [line.update.node, line.update.detail]
        for line in record.lines
    ]
    return json.dumps(fields, separators=(",", ":"), sort_keys=True, default=vars)


def parse_config_map(config_map: Mapping[str, Any] | None) -> JournalRecord | None:
    if config_map is None:
        return None
    data = config_map.get("data") or {}
    return parse(data.get(DATA_KEY, ""))


def parse(text: str) -> JournalRecord | None:
    """Parse the JSON of a stored journal, ignoring unknown keys. Return None if it is invalid."""
    try:
        fields = sanitize_json(json.loads(text))
        record = _parse_fields(fields)
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError):
        return None
    return _migrate(record, fields.keys())


def _migrate(record: JournalRecord, stored: Collection[str]) -> JournalRecord:
    """Infer the fields that an older release has not stored."""
    if "unfinished" not in stored:
        unfinished = dict.fromkeys(record.failed, "")
        for node, step in record.nodes.items():
            if step.step == StepName.DEPLOY:
                unfinished[node] = step.job
            if step.step in LEGACY_DESTRUCTIVE_STEPS:
                unfinished[node] = REMOVAL_STARTED
        record = replace(record, unfinished=unfinished)
    if "joining" not in stored:
        # Any node that was left unfinished may be new.
        names = {*record.nodes, *record.failed, *record.unfinished}
        record = replace(record, joining=tuple(sorted(names)))
    dismantled = list(filter(record.is_dismantled, record.unfinished))
    if "removals" not in stored:
        match = re.fullmatch(r"replace_node (\S+)(?: new=(\S+))?", record.command)
        replacements = {match[1]: match[2] or match[1]} if match else {}
        removals = {name: RemovalIntent(replacements.get(name, "")) for name in dismantled}
        record = replace(record, removals=removals)
    if "departed" not in stored:
        # Such a journal does not show the removals that have finished.
        departed = {
            name: DepartedHost((record.unwiped[name],) if name in record.unwiped else ())
            for name in dismantled
        }
        record = replace(record, departed=departed)
    return record


def _parse_fields(fields: Mapping[str, Any]) -> JournalRecord:
    """Convert the journal's JSON, which an administrator may have edited, into a JournalRecord."""

    def by_node(key: str, parse_entry: Callable[[Any], T]) -> dict[str, T]:
        return {name: parse_entry(entry) for name, entry in fields.get(key, {}).items()}

    ended = fields.get("ended")
    return JournalRecord(
        run=str(fields["run"]),
        command=str(fields["doing"]),
        host=str(fields["host"]),
        epoch=_parse_count(fields["epoch"]),
        started=parse_timestamp(fields["started"]),
        ended=None if ended is None else parse_timestamp(ended),
        outcome=str(fields.get("outcome", "")),
        nodes={name: _parse_step(step) for name, step in fields["nodes"].items()},
        failed=by_node("failed", str),
        created=tuple(map(str, fields["created"])),
        finished=_parse_count(fields.get("finished", 0)),
        lines=_parse_lines(list(map(str, fields["lines"])), fields.get("line_updates")),
        line_count=_parse_count(fields.get("told", 0)),
        unfinished=by_node("unfinished", str),
        unwiped=by_node("unwiped", str),
        learners=by_node("learners", str),
        host_learners=by_node("host_learners", str),
        deferred=by_node("deferred", lambda kinds: tuple(map(str, kinds))),
        pending_checks=tuple(map(str, fields.get("pending_checks", ()))),
        role_additions=by_node("role_additions", _parse_role_addition),
        joining=tuple(map(str, fields.get("joining", ()))),
        redeploying=by_node("redeploying", _parse_redeployment),
        removals=by_node("removals", _parse_intent),
        departed=by_node("departed", _parse_departure),
    )


def _parse_step(fields: Mapping[str, Any]) -> StepInProgress:
    since = parse_timestamp(fields["since"])
    return StepInProgress(str(fields["step"]), since, str(fields.get("job", "")))


def _parse_redeployment(fields: Mapping[str, Any]) -> Redeployment:
    return Redeployment(
        str(fields["request"]),
        parse_timestamp(fields["since"]),
        str(fields.get("group", "")),
        fields.get("is_started", True) is True,
        fields["is_verified"] is True,
    )


def _parse_departure(fields: Mapping[str, Any]) -> DepartedHost:
    addresses = tuple(map(str, fields["addresses"]))
    return DepartedHost(addresses, str(fields["host_key"]), parse_timestamp(fields["since"]))


def _parse_intent(fields: Mapping[str, Any]) -> RemovalIntent:
    return RemovalIntent(
        new=str(fields["new"]),
        arguments={**fields["arguments"]},
        uid=str(fields["uid"]),
        run=str(fields.get("run", "")),
    )


def _parse_role_addition(fields: Mapping[str, Any]) -> RoleAddition:
    return RoleAddition(
        uid=str(fields["uid"]),
        roles=tuple(map(str, fields["roles"])),
        previous_taints=tuple(map(str, fields["previous_taints"])),
        needed_repair=bool(fields["needed_repair"]),
        is_verified=bool(fields["is_verified"]),
    )


def _parse_lines(texts: list[str], updates: object) -> tuple[LogLine, ...]:
    """Combine the stored text of each progress line with its stored ``[node, detail]`` pair.

    The pairs in ``updates`` only affect the live terminal display, so a malformed one is ignored.
    If the list is missing or has the wrong length, the lines are plain text.
    """
    if not isinstance(updates, list) or len(updates) != len(texts):
        return tuple(LogLine(text) for text in texts)
    lines = []
    for text, update in zip(texts, updates, strict=True):
        if isinstance(update, list) and len(update) == 2:
            node, detail = update
            lines.append(LogLine(text, NodeUpdate(str(node), str(detail))))
        else:
            lines.append(LogLine(text))
    return tuple(lines)


def parse_timestamp(value: Any) -> float:
    """Convert a JSON value to seconds since the epoch. Raise ValueError if it is out of range."""
    number = float(value)
    if not 0 <= number < MAX_TIMESTAMP:
        raise ValueError(value)
    return number


def _parse_count(value: Any) -> int:
    # The range of a timestamp is also wide enough for lock epochs and for counts.
    return int(parse_timestamp(value))
