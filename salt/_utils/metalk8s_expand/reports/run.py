"""The report of a run: as values for programs, as text for people, and as the return of a state.

The history has one row for each report.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.domain.node import health, roles, termination
from metalk8s_expand.domain.node.spec import labels_of, name_of
from metalk8s_expand.domain.quorum import Member
from metalk8s_expand.domain.steps import EXPANSION
from metalk8s_expand.errors import StoppedError, foreign_tree, visible
from metalk8s_expand.reports import plan as foresight
from metalk8s_expand.reports.live_view import duration
from metalk8s_expand.reports.text import (
    WARNING,
    Block,
    Entry,
    Row,
    Segment,
    by_cause,
    by_row,
    counted,
    list_block,
    message_of,
    paragraph,
    problem_texts,
    remedy,
    seconds_of,
    sentences,
    text_block,
    text_of,
    warning_blocks,
)

READY, NOT_READY, NOT_DEPLOYED = "ready", "not ready", "not deployed"
# The API server sets this taint on every cordoned Node; ``cordoned`` has the same meaning.
CORDON_TAINT = "node.kubernetes.io/unschedulable"

Object = Mapping[str, Any]
# More steps than these are shown as one row for each node.
STEP_ROWS = 36
# The end of the note on an unchanged node.
NOTHING = ": nothing to change"
# The steps that change something; the other steps only check.
CHANGING = {step.name for step in EXPANSION if step.changes}

Changes = dict[str, list[str]]
SALT_RUN = "salt-run metalk8s_expand."


@dataclass(frozen=True)
class StepResult:
    """One finished step; ``started`` is in seconds since the epoch, ``elapsed`` in seconds."""

    name: str
    started: float
    elapsed: float
    ok: bool
    detail: str = ""

    def as_dict(self) -> dict[str, Any]:
        return {**self.__dict__, "elapsed": round(self.elapsed, 3)}


@dataclass(frozen=True)
class NodeReport:
    """The result of one node.

    ``error`` is an ``ExpandError.as_dict()``. ``skipped`` is the reason why nothing was done. For a
    failed node, ``undone`` lists the changes that were rolled back, and ``state`` is its state now.
    """

    name: str
    steps: tuple[StepResult, ...] = ()
    ok: bool = True
    error: Mapping[str, Any] | None = None
    skipped: str | None = None
    undone: tuple[str, ...] = ()
    state: str | None = None

    def as_dict(self) -> dict[str, Any]:
        return {
            "name": self.name,
            "ok": self.ok,
            "skipped": self.skipped,
            "steps": [step.as_dict() for step in self.steps],
            "error": None if self.error is None else dict(self.error),
            "undone": list(self.undone),
            "state": self.state,
        }


@dataclass(frozen=True)
class Report:
    """The report of a whole run.

    ``retcode`` is salt-run's exit code. ``snapshot`` describes the snapshot of etcd from before the
    first membership change.
    """

    id: str
    nodes: tuple[NodeReport, ...]
    started: float
    elapsed: float
    ok: bool
    retcode: int = 0
    notes: tuple[str, ...] = ()
    snapshot: Mapping[str, Any] | None = None

    def as_dict(self) -> dict[str, Any]:
        return {
            "id": self.id,
            "ok": self.ok,
            "retcode": self.retcode,
            "started": self.started,
            "elapsed": round(self.elapsed, 3),
            "nodes": [node.as_dict() for node in self.nodes],
            "notes": list(self.notes),
            "snapshot": None if self.snapshot is None else dict(self.snapshot),
        }


def render_report(report: Object) -> list[Block]:
    """Return the report: verdict, failures with remedies, a table of nodes and steps, and notes."""
    nodes = sorted(report["nodes"], key=_rank)
    failed = [node for node in nodes if node["error"]]
    ranks = [_rank(node) for node in nodes]
    nouns = enumerate(("failed", "skipped", "done"))
    numbers = [f"{ranks.count(rank)} {noun}" for rank, noun in nouns if rank in ranks]
    counts = f": {counted(len(nodes), 'node')}, {', '.join(numbers)}" if nodes else ""
    end = f" after {duration(report['elapsed'])}{counts}"
    blocks = [text_block(f"run {report['id']} ", _outcome(report), end)]
    if failed:
        title = paragraph(Segment("Failures:", "bad"))
        blocks.append(Block(title, entries=_failures(failed), noun="causes"))
    if report.get("command") and not report["ok"]:
        blocks.append(text_block(Segment("Continue with:", "title"), f" {report['command']}"))
    if nodes:
        blocks.append(_node_table(nodes))
    if report.get("snapshot"):
        saved = report["snapshot"]
        origin = f", of {saved['member']}" if saved.get("member") else ""
        copied = f", copied to {saved['copied_to']}" if saved.get("copied_to") else ""
        where = f"{saved['path']} ({saved['bytes']} bytes{origin}){copied}"
        blocks.append(text_block(Segment("etcd snapshot: ", "title"), where))
        if saved.get("warning"):
            blocks.append(text_block(WARNING, saved["warning"]))
    if report["notes"]:
        # The notes begin with the names of the run's nodes, and of those that stay as they are.
        known = {note.partition(":")[0] for note in report["notes"] if note.endswith(NOTHING)}
        notes = sentences(report["notes"], known | {node["name"] for node in nodes})
        blocks.append(list_block(paragraph(Segment("Notes:", "title")), notes, "notes"))
    if report["ok"]:
        blocks += warning_blocks(report.get("untested") or (), Segment("Not tested: ", "warn"))
    if report.get("page"):
        blocks.append(text_block(Segment("As a page:", "title"), f" {report['page']}"))
    return blocks


def _rank(node: Object) -> int:
    """Return the place of a node: failed nodes first, then skipped ones."""
    if node["error"] or not (node["ok"] or node["skipped"]):
        return 0
    return 1 if node["skipped"] else 2


def _outcome(report: Object) -> Segment:
    if report["ok"]:
        return Segment("succeeded", "good")
    if report["retcode"] == StoppedError.retcode:
        return Segment("was STOPPED", "warn")
    return Segment("FAILED", "bad")


def _node_table(nodes: Sequence[Object]) -> Block:
    """Return one row for each step; for many steps, one row for each node or several nodes."""
    rows: list[Row] = []
    for node in nodes:
        steps = [(step["name"], _result(step), f"{step['elapsed']:.1f}") for step in node["steps"]]
        if node["skipped"] or not steps:
            steps.append(("-", _result(node), ""))
        rows += [("" if index else node["name"], *step) for index, step in enumerate(steps)]
    if len(rows) <= STEP_ROWS:
        header: tuple[str, ...] = ("node", "step", "result", "seconds")
        return Block(header=header, rows=tuple(rows), noun="steps")
    rows = []
    for names, equal in by_row(
        nodes, lambda node: (node["name"], (_rank(node), node["skipped"], len(node["steps"])))
    ):
        seconds = seconds_of([_seconds(node["steps"]) for node in equal])
        rows.append((names, _result(equal[0]), str(len(equal[0]["steps"])), seconds))
    header = ("node", "result", "steps", "seconds")
    return Block(header=header, rows=tuple(rows), noun="rows")


def _seconds(steps: Sequence[Object]) -> float:
    """Return the seconds from the first step to the end of the last.

    The states of an orchestration are among the steps, in the time of its own step.
    """
    starts = [step["started"] for step in steps]
    ends = [step["started"] + step["elapsed"] for step in steps]
    return max(ends) - min(starts) if steps else 0.0


def _result(node_or_step: Object) -> Segment:
    if skipped := node_or_step.get("skipped"):
        return Segment(f"skipped: {skipped}", "warn")
    return Segment("ok", "good") if node_or_step["ok"] else Segment("FAILED", "bad")


def by_failure(nodes: Iterable[Object]) -> list[tuple[str, list[Object]]]:
    """Return the nodes with an error, together by cause, behind their names."""

    def about(node: Object) -> tuple[str, str]:
        error = node["error"]
        problems = problem_texts(error.get("problems") or ())
        texts = (message_of(error), error.get("hint"), *problems, *(node.get("undone") or ()))
        return str(node["name"]), "\n".join(map(str, (*texts, node.get("state"))))

    return by_cause([node for node in nodes if node.get("error")], about)


def _failures(nodes: Sequence[Object]) -> tuple[Entry, ...]:
    """Return the failures; those of one cause once, with their nodes."""
    entries = []
    for names, similar in by_failure(nodes):
        first, error = similar[0], similar[0]["error"]
        lines = [paragraph(Segment(f"{names}:", "title"), f" {message_of(error)}", indent=2)]
        for problem in sentences(problem_texts(error.get("problems") or ())):
            lines.append(paragraph(f"- {problem}", indent=4))
        lines += remedy(error, indent=4)
        for change in first.get("undone") or ():
            lines.append(paragraph(Segment("rolled back:", "title"), f" {change}", indent=4))
        if first.get("state"):
            lines.append(
                paragraph(Segment("current state:", "title"), f" {first['state']}", indent=4)
            )
        entries.append(tuple(lines))
    return tuple(entries)


def state_result(name: str, answer: object) -> dict[str, Any]:
    """Return the state's return for the result of ``expand`` or ``add_node``.

    Any other value is a failure. A dry run with planned changes and no refusal has the result None.
    """
    result: bool | None = False
    changes: Changes = {}
    comment = f"the runner returned no report: {str(answer)[:2000]}"
    data = answer if isinstance(answer, Mapping) else {}
    if "error" in data:
        error = data["error"]
        text = error.get("text") or error.get("message") if isinstance(error, Mapping) else error
        comment = str(text)
    elif data.get("dry_run"):
        comment = text_of(foresight.render_plan(data))
        if not data["refusal"]:
            changes = _changes((*data["control_plane"], *data["workers"]), "node")
            result = None if changes else True
    elif "nodes" in data:
        changes = _changes(data["nodes"], "name")
        comment = text_of(render_report(data))
        result = data.get("retcode") == 0
    return {"name": name, "result": result, "changes": changes, "comment": comment}


def _changes(nodes: Iterable[Object], name: str) -> Changes:
    """Return the changing steps that are planned or ran, by node; ``name`` is the key of its name.

    Failed steps are included, because a step may have changed something before it failed.
    """
    changes: Changes = {}
    for node in nodes:
        for step in node["steps"]:
            if step["name"] in CHANGING:
                failed = "" if step.get("ok", True) else ": failed"
                changes.setdefault(node[name], []).append(step["name"] + failed)
    return changes


def summary(run: str, report: Object | None) -> dict[str, Any]:
    """Return one run of the history; without a readable report, its ID alone.

    ``failed`` counts the nodes that failed or were skipped, ``elapsed`` is in seconds.
    """
    if report is None:
        return {"id": run, "command": None, "ok": None, "retcode": None, "nodes": None,
                "failed": None, "elapsed": None}  # fmt: skip
    nodes = report.get("nodes") or ()
    command = report.get("command")
    return {
        "id": run,
        "command": visible(command) if command else None,
        "ok": bool(report.get("ok")),
        "retcode": report.get("retcode"),
        "nodes": len(nodes),
        "failed": sum(not node.get("ok") for node in nodes),
        "elapsed": report.get("elapsed"),
    }


def render_history(rows: Sequence[Object]) -> Block:
    """Return the runs as a table, the newest first."""
    if not rows:
        return text_block("Earlier runs: none")
    cells: list[Row] = []
    for row in reversed(rows):
        if row["ok"] is None:
            cells.append((row["id"], "(no readable report)", "", "", ""))
            continue
        outcome = _outcome(row)
        if outcome.style == "bad":
            outcome = Segment(f"{outcome.text} ({row['retcode']})", "bad")
        nodes = f"{row['nodes'] - row['failed']} of {row['nodes']}" if row["nodes"] else "none"
        command = (row["command"] or "-").removeprefix(SALT_RUN)
        cells.append((row["id"], command, outcome, nodes, f"{float(row['elapsed'] or 0):.0f}"))
    header = ("run", "command", "outcome", "nodes done", "seconds")
    return Block(header=header, rows=tuple(cells), noun="runs")


def cluster_state(nodes: Iterable[Object], members: Sequence[Member] | None) -> dict[str, Any]:
    """Return the Nodes by name, and the members of etcd or None if etcd did not answer.

    A Node has ``name``, ``roles``, ``taints`` (``key:effect``), ``state`` and ``cordoned``. A
    member has ``name``, ``learner``, ``healthy`` (None means unknown), ``leads`` and ``db_size``
    in bytes.
    """
    rows = []
    for node in sorted(nodes, key=name_of):
        spec = node.get("spec") or {}
        taints = [
            f"{taint.get('key')}:{taint.get('effect')}"
            for taint in spec.get("taints") or ()
            if taint.get("key") != CORDON_TAINT
        ]
        state = NOT_READY if health.ready_problems(node) else READY
        if termination.is_terminating(node):
            state = termination.STATE
        elif not health.is_deployed(node):
            state = NOT_DEPLOYED
        rows.append(
            {
                "name": name_of(node),
                "roles": roles.observed_roles(labels_of(node)),
                "taints": taints,
                "state": state,
                "cordoned": spec.get("unschedulable") is True,
            }
        )
    etcd = None if members is None else list(map(member_row, members))
    return dict(foreign_tree({"nodes": rows, "etcd": etcd}))


def member_row(member: Member) -> dict[str, Any]:
    """Return a member of etcd as the report of a run has it."""
    return {
        "name": member.name or "(never started)",
        "learner": member.learner,
        "healthy": member.healthy,
        "leads": member.leads,
        "db_size": member.db_size,
    }
