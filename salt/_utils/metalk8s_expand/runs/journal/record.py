"""The content and JSON format of the journal, the ConfigMap that records a run's progress.

``status`` reads the journal to show a run, and after a crash the next run resumes from it. The
ConfigMap is in kube-system, where no kubelet can write.

The journal does not record finished work, because every run inspects the cluster afresh. It records
what inspection cannot reveal, such as Salt jobs that may still be running, and Node objects that a
run created but no kubelet uses yet.
"""

from __future__ import annotations

import base64
import json
import re
import zlib
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from itertools import compress
from operator import is_not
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
# The only key of a journal that would be larger than that. It holds the JSON in zlib and Base64.
COMPRESSED_KEY = "compressed"
MAX_UNCOMPRESSED_BYTES = 100 * MAX_BYTES
# Larger timestamps, in seconds since the epoch, are rejected as corrupt.
MAX_TIMESTAMP = 1e12
# Replaces the job ID in ``NodeRecord.unfinished`` once a removal starts to dismantle the node.
REMOVAL_STARTED = "removal"
# How many removed nodes are remembered besides the declared ones. A restored backup of the
# declaration may list them again.
MAX_UNDECLARED_DEPARTURES = 1000
# The steps that dismantled a node in the older releases whose journals have no ``unfinished``
# field. This set describes those releases, so it must not be updated.
LEGACY_DESTRUCTIVE_STEPS = frozenset(
    {StepName.API_SERVER, StepName.MEMBER, StepName.RESET, StepName.KEY, StepName.NODE}
)

_dump = json.JSONEncoder(separators=(",", ":"), sort_keys=True, default=vars).encode


@dataclass(frozen=True)
class StepInProgress:
    step: str
    # When the step started, in seconds since the epoch.
    since: float
    job: str = ""


@dataclass(frozen=True)
class RoleAddition:
    """Roles that a run has begun to add to a deployed node, and how to take them back."""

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
    since: float = 0.0


@dataclass(frozen=True)
class NodeBaseline:
    """What worked on a node before a reboot changed anything."""

    # The ID of a container of each Ready Pod that a drain leaves, by its DaemonSet or static Pod.
    pods: Mapping[str, str] = field(default_factory=dict)
    # The file system behind each local volume, by its path.
    volumes: Mapping[str, str] = field(default_factory=dict)
    # Whether it has passed the Pod test. None if that was inconclusive.
    passes_pod_test: bool | None = None
    # It ends with the cordon under which it applies: see ``describe_external_cordon``.
    cordoned_by: str | None = None


@dataclass(frozen=True)
class RebootRecord:
    """One node of a request to reboot that has not succeeded yet."""

    # That request, and any other for which the work counts. None of them reboots the node again.
    requests: tuple[str, ...]
    # When the record last changed, in seconds since the epoch.
    since: float
    # The UID of its Node.
    uid: str
    # The request's state, if it has one.
    sls: str
    # The flags of the request that are set, such as ``power_off``.
    modes: tuple[str, ...] = ()
    # The boot whose end completes the request, once the host may have been told to shut down.
    boot_id: str = ""
    # The last boot that any request may have told to end.
    ending_boot_id: str = ""
    # These two only while the node is in progress. The arguments are those of the last attempt.
    baseline: NodeBaseline | None = None
    arguments: Mapping[str, object] = field(default_factory=dict)
    is_done: bool = False

    @property
    def has_begun(self) -> bool:
        return bool(self.baseline or self.boot_id)


@dataclass(frozen=True)
class NodeRecord:
    """The facts about a node that the cluster does not show. Later runs inherit most of them."""

    # Its current step. After the run, one that may still be running.
    step: StepInProgress | None = None
    # Why it has failed in this run.
    failure: str | None = None
    # Whether this run or an earlier one created its Node object, which no kubelet uses yet.
    is_created: bool = False
    # Whether a deployment has begun to add it, and no run has reported its follow-up. A cordon
    # does not show this, because a removal or a redeployment leaves the same one.
    is_joining: bool = False
    # The Salt job ID of a deployment that started and is not known to have succeeded. It is
    # REMOVAL_STARTED instead if a removal has started to dismantle the node, and empty if an older
    # release recorded the failure.
    unfinished: str | None = None
    # The peer URL of an etcd learner that was added but not yet promoted or removed.
    learner: str | None = None
    # The peer URL of a learner that its deployment may add and promote by itself.
    host_learner: str | None = None
    # The outstanding follow-up tasks ("deferred work"). Each replaces a disruptive Salt state that
    # its deployment skipped, such as a restart of CoreDNS.
    deferred: tuple[str, ...] = ()
    # Labels do not show this: they are set before the deployment.
    role_addition: RoleAddition | None = None
    # A redeployed node looks as it did before.
    redeployment: Redeployment | None = None
    # A request that no run has finished or undone. ``select_open`` says whether it still stands.
    removal: RemovalIntent | None = None
    # The address of a host that a removal has yet to wipe. Nothing else may be left of the node.
    unwiped: str | None = None
    # A removed node looks like a new one.
    departure: DepartedHost | None = None
    # A rebooted node does not show which request has rebooted it.
    reboot: RebootRecord | None = None


NO_FACTS = NodeRecord()


@dataclass
class JournalRecord:
    """The progress of one run, and what earlier runs left. ``JournalWriter`` makes all changes."""

    run: str
    # The command and its nodes.
    command: str
    host: str
    # The fencing token of the run's lock. Later runs have higher values.
    epoch: int
    # When the run started, in seconds since the epoch.
    started: float
    # When the run ended. None while it is active, and also if it was killed.
    ended: float | None = None
    # How the run ended: "ended", "failed" or "been interrupted".
    outcome: str = ""
    # Only the nodes about which there is a fact, so that it does not grow with the cluster.
    nodes: dict[str, NodeRecord] = field(default_factory=dict)
    # The number of nodes that finished successfully.
    finished: int = 0
    lines: tuple[LogLine, ...] = ()
    # The number of lines logged so far, including those that were dropped from ``lines``.
    line_count: int = 0
    # The final checks that are due and have not passed: "coredns", or a control-plane Pod's name.
    pending_checks: tuple[str, ...] = ()

    def get(self, name: str) -> NodeRecord:
        return self.nodes.get(name, NO_FACTS)

    def collect(self, get_fact: Callable[[NodeRecord], T | None]) -> dict[str, T]:
        """Return one fact by node, where it is not None. This visits every record."""
        nodes = self.nodes.items()
        return {name: fact for name, node in nodes if (fact := get_fact(node)) is not None}

    @property
    def steps(self) -> dict[str, StepInProgress]:
        return self.collect(lambda node: node.step)

    @property
    def learners(self) -> dict[str, str]:
        return self.collect(lambda node: node.learner)

    @property
    def all_learners(self) -> dict[str, str]:
        return self.collect(lambda node: node.learner or node.host_learner)

    @property
    def reboots(self) -> dict[str, RebootRecord]:
        return self.collect(lambda node: node.reboot)

    @property
    def jobs(self) -> set[str]:
        """The IDs of the Salt jobs that may still be running."""
        return {step.job for step in self.steps.values() if step.job}

    @property
    def description(self) -> str:
        return f"the run {self.run} ({self.command}, on {self.host})"

    @property
    def current_steps(self) -> dict[str, StepInProgress]:
        """The steps that this run started, without those of earlier runs."""
        return {name: step for name, step in self.steps.items() if step.since >= self.started}

    def is_dismantled(self, node: str) -> bool:
        """Return whether a removal is past its point of no return, and has not ended."""
        return self.get(node).unfinished == REMOVAL_STARTED

    def get_unwiped_address(self, node: str) -> str | None:
        """Return where a partly removed node is still installed, unless it was deployed since."""
        return self.get(node).unwiped if self.is_dismantled(node) else None

    def get_role_addition(self, node_obj: NodeObject) -> RoleAddition | None:
        """Return the addition recorded for this Node, but not for an earlier Node of its name."""
        addition = self.get(get_name(node_obj)).role_addition
        return addition if addition and addition.uid == get_uid(node_obj) else None

    def get_lines_after(self, line_count: int) -> tuple[LogLine, ...]:
        """Return those of the stored lines that are new to a reader who has seen so many."""
        new_line_count = self.line_count - line_count
        return self.lines[-new_line_count:] if new_line_count > 0 else ()


def build_next_record(previous: JournalRecord | None, new: JournalRecord) -> JournalRecord:
    """Return ``new``, plus whatever the last run has left unfinished."""
    if previous is None:
        return new
    nodes = {
        name: replace(node, failure=None, unwiped=previous.get_unwiped_address(name) or None)
        for name, node in previous.nodes.items()
    }
    nodes = {name: node for name, node in nodes.items() if node != NO_FACTS}
    return replace(new, nodes=nodes, pending_checks=previous.pending_checks)


class _Section:
    """A stored key with an entry for each node, as JSON and a comma. Few writes change it."""

    def __init__(self, key: str) -> None:
        self._key = key
        self._entries: dict[str, str] = {}
        self._text: str | None = None

    def update(self, name: str, entry: str | None) -> None:
        if entry != self._entries.pop(name, None):
            self._text = None
        if entry is not None:
            self._entries[name] = entry

    def __str__(self) -> str:
        if self._text is None:
            form = '"{}":[{}],' if self._key in _STORED_FLAGS else '"{}":{{{}}},'
            self._text = form.format(self._key, ",".join(sorted(self._entries.values())))
        return self._text


class Serializer:
    """Returns a journal as the JSON for its ConfigMap, and only encodes the nodes that changed.

    A run writes its journal about twenty times for each node, and the journal may hold them all.
    """

    def __init__(self) -> None:
        self._encoded: dict[str, NodeRecord] = {}
        self._sections: dict[str, _Section] = {}
        self._is_intact = False

    def serialize(self, record: JournalRecord) -> str:
        """No step starts unless the journal is stored, so a large one loses what reports have."""
        self._update(record.nodes)
        # The fields' names are the stored keys: add new ones, but never rename or remove any.
        fields = dict(vars(record))
        fields["doing"], fields["told"] = fields.pop("command"), fields.pop("line_count")
        fields["lines"] = [line.text for line in record.lines]
        updates = (line.update for line in record.lines)
        fields["line_updates"] = [each and [each.node, each.detail] for each in updates]
        del fields["nodes"]
        text = _join(fields, self._sections)
        if len(text) > MAX_BYTES:
            failed = dict.fromkeys(record.collect(lambda node: node.failure), "see report")
            others = {key: each for key, each in self._sections.items() if key != "failed"}
            text = _join({**fields, "lines": [], "line_updates": [], "failed": failed}, others)
        if len(text) > MAX_BYTES:
            # Later runs need all that is left, and most of it is the same for every node.
            text = _dump({COMPRESSED_KEY: base64.b64encode(zlib.compress(text.encode())).decode()})
        return text

    def _update(self, nodes: Mapping[str, NodeRecord]) -> None:
        # A signal may have interrupted the last update, and the run then writes its journal again.
        if not self._is_intact:
            self._encoded = {}
            self._sections = {key: _Section(key) for key in (*_STORED_FLAGS, *_STORED_FACTS)}
        self._is_intact = False
        encoded = self._encoded
        # This visits every node, so it avoids a loop in Python.
        for name in list(compress(nodes, map(is_not, nodes.values(), map(encoded.get, nodes)))):
            encoded[name] = nodes[name]
            self._encode(name, nodes[name])
        for name in encoded.keys() - nodes.keys() if len(encoded) > len(nodes) else ():
            del encoded[name]
            self._encode(name, NO_FACTS)
        self._is_intact = True

    def _encode(self, name: str, node: NodeRecord) -> None:
        quoted = _dump(name)
        for key, fact in _STORED_FLAGS.items():
            self._sections[key].update(name, quoted if getattr(node, fact) else None)
        for key, (fact, _) in _STORED_FACTS.items():
            value = getattr(node, fact)
            is_set = value != getattr(NO_FACTS, fact)
            self._sections[key].update(name, f"{quoted}:{_dump(value)}" if is_set else None)


def _join(fields: Mapping[str, object], sections: Mapping[str, _Section]) -> str:
    return "".join(["{", *map(str, sections.values()), _dump(fields).removeprefix("{")])


def parse_config_map(config_map: Mapping[str, Any] | None) -> JournalRecord | None:
    data = (config_map or {}).get("data") or {}
    return parse(data.get(DATA_KEY, ""))


def parse(text: str) -> JournalRecord | None:
    """Parse the JSON of a stored journal, ignoring unknown keys. Return None if it is invalid."""
    try:
        fields = json.loads(text)
        if COMPRESSED_KEY in fields:
            fields = json.loads(_decompress(fields[COMPRESSED_KEY]))
        fields = sanitize_json(fields)
        _migrate(fields)
        return _parse_fields(fields)
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError):
        return None


def _decompress(text: str) -> bytes:
    try:
        return zlib.decompressobj().decompress(base64.b64decode(text), MAX_UNCOMPRESSED_BYTES)
    except zlib.error as error:
        raise ValueError(error) from error


def _migrate(fields: dict[str, Any]) -> None:
    """Infer the keys that an older release has not stored."""
    steps, failed, unwiped = fields["nodes"], fields.get("failed", {}), fields.get("unwiped", {})
    if "unfinished" not in fields:
        fields["unfinished"] = dict.fromkeys(failed, "")
        for name, entry in steps.items():
            step = _parse_step(entry)
            if step.step == StepName.DEPLOY:
                fields["unfinished"][name] = step.job
            if step.step in LEGACY_DESTRUCTIVE_STEPS:
                fields["unfinished"][name] = REMOVAL_STARTED
    # Any node that was left unfinished may be new.
    fields.setdefault("joining", [*steps, *failed, *fields["unfinished"]])
    dismantled = [name for name, job in fields["unfinished"].items() if job == REMOVAL_STARTED]
    if "removals" not in fields:
        match = re.fullmatch(r"replace_node (\S+)(?: new=(\S+))?", str(fields["doing"]))
        replacements = {match[1]: match[2] or match[1]} if match else {}
        fields["removals"] = {
            name: vars(RemovalIntent(replacements.get(name, ""))) for name in dismantled
        }
    if "departed" not in fields:
        # Such a journal does not show the removals that have finished.
        fields["departed"] = {
            name: vars(DepartedHost((unwiped[name],) if name in unwiped else ()))
            for name in dismantled
        }
    for entry in fields.get("reboots", {}).values():
        # 0.7.0 took no baseline.
        entry.setdefault("baseline", None if entry["is_done"] else vars(NodeBaseline()))


def _parse_fields(fields: Mapping[str, Any]) -> JournalRecord:
    """Convert the journal's JSON, which an administrator may have edited, into a JournalRecord."""
    facts: dict[str, dict[str, Any]] = defaultdict(dict)
    for key, fact in _STORED_FLAGS.items():
        for name in fields[key]:
            facts[str(name)][fact] = True
    for key, (fact, parse_fact) in _STORED_FACTS.items():
        for name, entry in fields.get(key, {}).items():
            facts[name][fact] = parse_fact(entry)
    ended = fields.get("ended")
    return JournalRecord(
        run=str(fields["run"]),
        command=str(fields["doing"]),
        host=str(fields["host"]),
        epoch=_parse_count(fields["epoch"]),
        started=parse_timestamp(fields["started"]),
        ended=None if ended is None else parse_timestamp(ended),
        outcome=str(fields.get("outcome", "")),
        nodes={name: NodeRecord(**facts[name]) for name in sorted(facts)},
        finished=_parse_count(fields.get("finished", 0)),
        lines=_parse_lines(list(map(str, fields["lines"])), fields.get("line_updates")),
        line_count=_parse_count(fields.get("told", 0)),
        pending_checks=tuple(map(str, fields.get("pending_checks", ()))),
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


def _parse_reboot(fields: Mapping[str, Any]) -> RebootRecord:
    texts = {key: str(fields[key]) for key in ("uid", "sls", "boot_id")}
    stored = fields["baseline"]
    baseline = stored and NodeBaseline(
        {str(key): str(value) for key, value in stored["pods"].items()},
        {str(key): str(value) for key, value in stored["volumes"].items()},
        stored["passes_pod_test"],
        stored["cordoned_by"],
    )
    return RebootRecord(
        requests=tuple(map(str, fields["requests"])),
        modes=tuple(map(str, fields.get("modes", ()))),
        since=parse_timestamp(fields["since"]),
        ending_boot_id=str(fields.get("ending_boot_id", fields["boot_id"])),
        baseline=baseline or None,
        arguments={**fields.get("arguments", {})},
        is_done=fields["is_done"] is True,
        **texts,
    )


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


# The ConfigMap keeps the facts by topic, as all releases have. Never rename or remove a key.
# These keys hold a list of the nodes for which a field of ``NodeRecord`` is true.
_STORED_FLAGS = {"created": "is_created", "joining": "is_joining"}
# These hold a field's value by node, and come with the function that parses it.
_STORED_FACTS: dict[str, tuple[str, Callable[[Any], object]]] = {
    "nodes": ("step", _parse_step),
    "failed": ("failure", str),
    "unfinished": ("unfinished", str),
    "learners": ("learner", str),
    "host_learners": ("host_learner", str),
    "deferred": ("deferred", lambda kinds: tuple(map(str, kinds))),
    "role_additions": ("role_addition", _parse_role_addition),
    "redeploying": ("redeployment", _parse_redeployment),
    "removals": ("removal", _parse_intent),
    "unwiped": ("unwiped", str),
    "departed": ("departure", _parse_departure),
    "reboots": ("reboot", _parse_reboot),
}


def _parse_lines(texts: list[str], updates: object) -> tuple[LogLine, ...]:
    """The updates only affect the live display, so malformed ones are ignored."""
    if not isinstance(updates, list) or len(updates) != len(texts):
        return tuple(LogLine(text) for text in texts)
    return tuple(
        LogLine(text, NodeUpdate(*map(str, pair)))
        if isinstance(pair, list) and len(pair) == 2
        else LogLine(text)
        for text, pair in zip(texts, updates, strict=True)
    )


def parse_timestamp(value: Any) -> float:
    number = float(value)
    if not 0 <= number < MAX_TIMESTAMP:
        raise ValueError(value)
    return number


def _parse_count(value: Any) -> int:
    # The range of a timestamp is also wide enough for lock epochs and for counts.
    return int(parse_timestamp(value))
