"""The journal: the steps that a run has started, and its progress.

``status`` shows a run from it, and after a crash the next run resumes from it.
The journal is a ConfigMap in kube-system, where no kubelet may write. It does not record finished
work, because each run observes that again. It records what a run cannot observe: the jobs that may
still run, and the Nodes that no kubelet uses yet.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from metalk8s_expand.runs.steps import DESTRUCTIVE_STEPS, StepName
from metalk8s_expand.sanitize import sanitize, sanitize_json

Object = Mapping[str, Any]


NAMESPACE = "kube-system"
NAME = "metalk8s-expand-run"
KEY = "run"
# A ConfigMap holds a megabyte, and a process that follows a run reads the journal every second.
KEPT_LINES = 200
# Characters of a log line, and of the reason why a node failed, which the report has in full.
LONGEST_LINE = 500
LONGEST_FAILURE = 200
# Bytes of the record: etcd accepts 1.5 MB, and the API server 1 MiB of a ConfigMap.
MAX_BYTES = 900_000
# No time is greater, in seconds since the epoch.
LATEST = 1e12
# After one of these steps a node has to be deployed again.
# Stands for the job of a deployment that a removal has begun to undo.
UNDONE = "removal"


@dataclass(frozen=True)
class StepInProgress:
    """A started step of a node; ``job`` is its Salt job, ``since`` its start in epoch seconds."""

    step: str
    since: float
    job: str = ""


@dataclass(frozen=True)
class JournalRecord:
    """The state of one run.

    ``nodes`` holds the step in progress on each node. After the end of the run, it holds the steps
    that may still be running. ``created`` are the Nodes that this run, or an earlier run that it
    resumes, created and that no kubelet has claimed yet. ``ended`` is None while the run is active
    or after it was killed. ``lines`` are the newest log lines, ``told`` is the number of all log
    lines. Times are in seconds since the epoch.

    ``unfinished`` has the Salt job of each deployment that has begun and is not known to have
    succeeded, by node. The job is ``UNDONE`` if a removal has begun, and empty if an older release
    recorded the failure.
    """

    run: str
    doing: str
    host: str
    epoch: int
    started: float
    ended: float | None = None
    outcome: str = ""
    nodes: Mapping[str, StepInProgress] = field(default_factory=dict)
    failed: Mapping[str, str] = field(default_factory=dict)
    created: tuple[str, ...] = ()
    finished: int = 0
    lines: tuple[str, ...] = ()
    told: int = 0
    unfinished: Mapping[str, str] = field(default_factory=dict)
    # The peer URL of each etcd learner that a run has added and not promoted or removed, by node.
    learners: Mapping[str, str] = field(default_factory=dict)
    # The work that replaces excluded states of a node's deployment and is not done yet, by node.
    deferred: Mapping[str, tuple[str, ...]] = field(default_factory=dict)

    @property
    def jobs(self) -> set[str]:
        """The IDs of the Salt jobs that may still run."""
        return {doing.job for doing in self.nodes.values() if doing.job}

    @property
    def title(self) -> str:
        return f"the run {self.run} ({self.doing}, on {self.host})"

    def step_started(self, node: str, step: str, now: float) -> JournalRecord:
        undone = {node: UNDONE} if step in DESTRUCTIVE_STEPS else {}
        return replace(
            self,
            nodes={**self.nodes, node: StepInProgress(step, now)},
            unfinished={**self.unfinished, **undone},
        )

    def job_started(self, node: str, job: str) -> JournalRecord:
        doing = replace(self.nodes[node], job=job)
        begun = {node: job} if doing.step == StepName.DEPLOY else {}
        return replace(
            self, nodes={**self.nodes, node: doing}, unfinished={**self.unfinished, **begun}
        )

    def deployment_settled(self, node: str) -> JournalRecord:
        """Record that the deployment of a node has succeeded, or that the node is removed."""
        left = {name: job for name, job in self.unfinished.items() if name != node}
        return replace(self, unfinished=left)

    def record_learner(self, node: str, peer_url: str) -> JournalRecord:
        return replace(self, learners={**self.learners, node: peer_url})

    def forget_learner(self, node: str) -> JournalRecord:
        """Record that the learner of a node was promoted or removed."""
        left = {name: url for name, url in self.learners.items() if name != node}
        return replace(self, learners=left)

    def work_deferred(self, node: str, kinds: Collection[str]) -> JournalRecord:
        """Replace the deferred work of a node with that of its new deployment."""
        deferred = {name: work for name, work in self.deferred.items() if name != node}
        if kinds:
            deferred[node] = tuple(kinds)
        return replace(self, deferred=deferred)

    def work_done(self, kind: str, nodes: Collection[str]) -> JournalRecord:
        """Record that one kind of deferred work is done for these nodes."""
        deferred = dict(self.deferred)
        for node in nodes:
            left = tuple(other for other in deferred.pop(node, ()) if other != kind)
            if left:
                deferred[node] = left
        return replace(self, deferred=deferred)

    def node_created(self, node: str) -> JournalRecord:
        return replace(self, created=tuple(sorted({*self.created, node})))

    def node_claimed(self, node: str) -> JournalRecord:
        """Record that a kubelet claimed a Node or that it is deleted, so no cleanup is needed."""
        return replace(self, created=tuple(name for name in self.created if name != node))

    @property
    def doing_now(self) -> dict[str, StepInProgress]:
        """The steps of this run alone; ``nodes`` may hold some of an earlier run."""
        return {name: step for name, step in self.nodes.items() if step.since >= self.started}

    def reset(self, busy: Collection[str] = ()) -> JournalRecord:
        """Record that no step of an earlier run is still running, except on these nodes."""
        return replace(self, nodes={name: self.nodes[name] for name in self.nodes if name in busy})

    def node_finished(self, node: str, failure: str = "") -> JournalRecord:
        """Record that the work on a node has ended: successfully, or with this failure."""
        nodes = {name: doing for name, doing in self.nodes.items() if name != node}
        if failure:
            reason = sanitize(failure, LONGEST_FAILURE)
            return replace(self, nodes=nodes, failed={**self.failed, node: reason})
        return replace(self, nodes=nodes, finished=self.finished + 1)

    def node_stopped(self, node: str) -> JournalRecord:
        """Record that the run has stopped between two steps of a node, which is no failure."""
        return replace(self, nodes={name: self.nodes[name] for name in self.nodes if name != node})

    def log_line(self, line: str) -> JournalRecord:
        kept = (*self.lines, sanitize(line, LONGEST_LINE))[-KEPT_LINES:]
        return replace(self, lines=kept, told=self.told + 1)

    def closed(self, now: float, outcome: str) -> JournalRecord:
        return replace(self, ended=now, outcome=outcome)

    def since(self, told: int) -> tuple[str, ...]:
        """Return the lines after the first ``told`` ones, if they are still kept."""
        new = self.told - told
        return self.lines[-new:] if new > 0 else ()


def serialize(journal: JournalRecord) -> str:
    """Return the record as it is stored in the ConfigMap.

    If thousands of nodes have failed, their names matter more than lines and reasons: without room
    for the record, no other node could begin a step.
    """
    text = _json(journal)
    if len(text) > MAX_BYTES:
        text = _json(replace(journal, lines=(), failed=dict.fromkeys(journal.failed, "see report")))
    return text


def _json(journal: JournalRecord) -> str:
    return json.dumps(asdict(journal), separators=(",", ":"), sort_keys=True)


def parse(stored: str) -> JournalRecord | None:
    """Return the record from its stored text, or None if the text is not a valid record.

    Keys that a newer release has added are left out.
    """
    try:
        fields = sanitize_json(json.loads(stored))
        ended = fields.get("ended")
        record = JournalRecord(
            run=str(fields["run"]),
            doing=str(fields["doing"]),
            host=str(fields["host"]),
            epoch=_count(fields["epoch"]),
            started=parse_timestamp(fields["started"]),
            ended=None if ended is None else parse_timestamp(ended),
            outcome=str(fields.get("outcome", "")),
            nodes={
                str(name): StepInProgress(
                    str(doing["step"]), parse_timestamp(doing["since"]), str(doing.get("job", ""))
                )
                for name, doing in fields["nodes"].items()
            },
            failed=_texts(fields.get("failed", {})),
            created=tuple(map(str, fields["created"])),
            finished=_count(fields.get("finished", 0)),
            lines=tuple(map(str, fields["lines"])),
            told=_count(fields.get("told", 0)),
            unfinished=_texts(fields.get("unfinished", {})),
            learners=_texts(fields.get("learners", {})),
            deferred={
                str(name): tuple(map(str, kinds))
                for name, kinds in fields.get("deferred", {}).items()
            },
        )
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError):
        return None
    if "unfinished" in fields:
        return record
    # An older release has not recorded the deployments that have begun.
    begun = dict.fromkeys(record.failed, "")
    for node, doing in record.nodes.items():
        if doing.step == StepName.DEPLOY:
            begun[node] = doing.job
        if doing.step in DESTRUCTIVE_STEPS:
            begun[node] = UNDONE
    return replace(record, unfinished=begun)


def parse_config_map(config_map: Object | None) -> JournalRecord | None:
    """Return the record in the journal's ConfigMap, or None if there is no valid one."""
    return parse(((config_map or {}).get("data") or {}).get(KEY, ""))


def _texts(stored: Object) -> dict[str, str]:
    return {str(name): str(text) for name, text in stored.items()}


def parse_timestamp(value: Any) -> float:
    """Return a time in seconds since the epoch. Raises ValueError for a number that is none."""
    number = float(value)
    if not 0 <= number < LATEST:
        raise ValueError(value)
    return number


def _count(value: Any) -> int:
    """Return a whole number. The bounds of a time suffice for an epoch and for numbers of nodes."""
    return int(parse_timestamp(value))


def build_next_record(before: JournalRecord | None, new: JournalRecord) -> JournalRecord:
    """Return the record of a new run.

    It keeps the steps, Nodes, deployments, learners and deferred work that an earlier run left
    behind, so that they are not lost.
    """
    if before is None:
        return new
    return replace(
        new,
        nodes=before.nodes,
        created=before.created,
        unfinished=before.unfinished,
        learners=before.learners,
        deferred=before.deferred,
    )
