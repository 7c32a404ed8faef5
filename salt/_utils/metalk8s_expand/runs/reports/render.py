"""Word the report of a run as one document, which the terminal and the HTML page both print."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, TypedDict

from metalk8s_expand.cluster.etcd.snapshot_policy import format_size
from metalk8s_expand.cluster.workloads.loss_rules import Loss, describe_losses
from metalk8s_expand.platform.console.formatting import format_count, format_duration, format_names
from metalk8s_expand.platform.console.messages import (
    LoadedError,
    group_by_cause,
    group_messages,
    group_rows,
    render_error,
    render_next_steps,
    render_warnings,
)
from metalk8s_expand.platform.console.text import (
    WARNING,
    Block,
    Entry,
    Row,
    Segment,
    build_list_block,
    build_paragraph,
    build_text_block,
)
from metalk8s_expand.platform.errors import StoppedError
from metalk8s_expand.platform.messages import RUNNER_PREFIX, Command, Hint, Message
from metalk8s_expand.platform.sanitize import escape_control_chars
from metalk8s_expand.runs.reports.loader import (
    UNSUCCESSFUL,
    LoadedNode,
    LoadedReport,
    NodeOutcome,
    load_report,
)
from metalk8s_expand.runs.steps import HOST_CHECKS, StepName


def render_report(data: Mapping[str, Any], confirm: bool = False) -> list[Block]:
    """Render the report that a run has just stored. ``confirm`` says how the run was called."""
    return _render_for_terminal(load_report(data), confirm)


def render_stored_report(data: Mapping[str, Any]) -> list[Block]:
    report = load_report(data)
    return _render_for_terminal(report, confirm=False) + render_evidence(report)


def _render_for_terminal(report: LoadedReport, confirm: bool) -> list[Block]:
    details = f" after {format_duration(report.elapsed)}"
    if report.attempt:
        details = f": {(report.command or report.attempt).removeprefix(RUNNER_PREFIX)}"
    elif replaced := describe_replacement(report):
        details += f": {replaced}"
    elif report.nodes:
        shown = (*UNSUCCESSFUL, NodeOutcome.PREPARED)
        outcomes = [node.outcome for node in sorted(report.nodes, key=_rank_node)]
        counts = Counter(outcome if outcome in shown else "done" for outcome in outcomes)
        details += f": {format_count(len(outcomes), 'node')}"
        details += "".join(f", {count} {label}" for label, count in counts.items())
    blocks = [build_text_block(f"run {report.id} ", describe_outcome(report), details)]
    for section in render_sections(report, confirm).values():
        blocks += section
    if report.page:
        blocks.append(build_text_block(Segment("HTML report:", "title"), f" {report.page}"))
    return blocks


def render_sections(report: LoadedReport, confirm: bool = False) -> dict[str, list[Block]]:
    """Return the body of the report, under the headings that the page shows. Some are empty."""
    if report.attempt and report.error:
        return {"Failures": render_error(report.error)}
    nodes = sorted(report.nodes, key=_rank_node)
    if report.replacement:
        # The old and the new node may have the same name.
        nodes = [replace(n, name=f"{n.name} ({'old' if n.is_removal else 'new'})") for n in nodes]
    failures = _render_failures(nodes)
    next_command = []
    if report.command and not report.ok:
        # The stored command is also for programs, which cannot answer a prompt.
        command = Command(report.command + (" confirm=True" if confirm else ""))
        next_command = [build_text_block(Segment("Continue with:", "title"), " ", command)]
    notes = group_messages(report.notes, {*(n.name for n in report.nodes), *report.unchanged_nodes})
    tasks = [Hint(format_names(names), ": ", task) for names, task in report.follow_up]
    untested = report.untested if report.ok else []
    return {
        "Failures" if failures else "Next command": failures + next_command,
        "Nodes": _render_nodes(nodes),
        "Accepted losses": render_losses(report.losses),
        "Notes": _render_snapshot(report.snapshot)
        + _render_list(Segment("Notes:", "title"), notes),
        "Follow-up work": _render_list(Segment("Follow-up work:", "title"), tasks),
        "Limits of the checks": render_warnings(untested, Segment("Not tested: ", "warn")),
    }


def render_evidence(report: LoadedReport) -> list[Block]:
    """Render what a maintainer needs: the tracebacks and the versions."""
    blocks = []
    for lines in report.tracebacks:
        title = build_paragraph(Segment("Traceback:", "title"))
        entries = tuple((build_paragraph(line.strip(), indent=2),) for line in lines)
        blocks.append(Block(title, entries=entries, complete=True))
    if versions := sorted(report.versions.items()):
        text = ", ".join(f"{name} {version or 'unknown'}" for name, version in versions)
        blocks.append(build_text_block(Segment("Versions: ", "title"), text))
    return blocks


def render_losses(losses: Iterable[Loss]) -> list[Block]:
    """Render the accepted losses of a plan or a report."""
    return _render_list(Segment("Accepted losses:", "warn"), describe_losses(losses))


def label_outcome(ok: bool, retcode: int | None) -> Segment:
    if ok:
        return Segment("succeeded", "good")
    if retcode == StoppedError.retcode:
        return Segment("was STOPPED", "warn")
    return Segment("FAILED", "bad")


def describe_outcome(report: LoadedReport) -> Segment:
    """Say how a run has ended, and what keeps a success from being entirely good news."""
    parts = []
    if count := len(report.losses):
        parts.append("an accepted loss" if count == 1 else f"{count} accepted losses")
    if count := len(report.unrecovered_workloads):
        parts.append(f"{format_count(count, 'workload')} short of Pods")
    if report.ok and parts:
        return Segment(f"succeeded with {' and '.join(parts)}", "warn")
    return label_outcome(report.ok, report.retcode)


def describe_replacement(report: LoadedReport) -> str | None:
    if not report.replaced or not report.replacement:
        return None
    old, new = report.replaced, report.replacement["new"]
    return f"{old} replaced" if new == old else f"{old} replaced with {new}"


def _rank_node(node: LoadedNode) -> int:
    """Sort failures first, and keep successful nodes in the order of the run."""
    return UNSUCCESSFUL.index(node.outcome) if node.outcome in UNSUCCESSFUL else len(UNSUCCESSFUL)


def _render_list(title: Segment, items: Sequence[Message]) -> list[Block]:
    """None is ever cut off: they say what is lost or left to do, and similar ones are merged."""
    block = build_list_block(build_paragraph(title), items)
    return [replace(block, complete=True)] if items else []


def _render_failures(nodes: Sequence[LoadedNode]) -> list[Block]:
    """Show each distinct error once, as the first of its nodes has it."""

    def describe(failure: tuple[LoadedNode, LoadedError]) -> tuple[str, str]:
        node, error = failure
        lines = [error.headline, error.hint, *error.problems, *node.undone, node.state]
        return node.name, "\n".join(map(str, lines))

    groups = group_by_cause([(node, node.error) for node in nodes if node.error], describe)
    entries = tuple(_render_failure(label, *group[0]) for label, group in groups)
    title = build_paragraph(Segment("Failures:", "bad"))
    return [Block(title, entries=entries, noun="causes")] if entries else []


def _render_failure(label: str, node: LoadedNode, error: LoadedError) -> Entry:
    remains = [*(("rolled back:", each) for each in node.undone), ("current state:", node.state)]
    return (
        build_paragraph(Segment(f"{label}:", "title"), " ", error.headline, indent=2),
        *(build_paragraph("- ", problem, indent=4) for problem in group_messages(error.problems)),
        *render_next_steps(error, indent=4),
        *(
            build_paragraph(Segment(what, "title"), " ", text, indent=4)
            for what, text in remains
            if text
        ),
    )


def _render_nodes(nodes: Sequence[LoadedNode]) -> list[Block]:
    """Render one row per node or, for many nodes, one row per group with the same result."""
    groups = group_rows(nodes, lambda node: (node.name, (_format_result(node), _count_steps(node))))
    rows = tuple(_build_row(label, group) for label, group in groups)
    header = ("node", "result", "steps", "duration", "longest step")
    return [Block(header=header, rows=rows, noun="rows")] if rows else []


def _build_row(label: str, nodes: Sequence[LoadedNode]) -> Row:
    slowest = max(nodes, key=_measure_duration)
    cells = (label, _format_result(slowest), _count_steps(slowest))
    if not slowest.steps:
        return (*cells, "", "")
    duration = ("up to " if len(nodes) > 1 else "") + format_duration(_measure_duration(slowest))
    longest = max(slowest.steps, key=lambda step: step.elapsed)
    return (*cells, duration, f"{longest.name} ({format_duration(longest.elapsed)})")


def _measure_duration(node: LoadedNode) -> float:
    if not node.steps:
        return 0.0
    return max(step.end for step in node.steps) - min(step.start for step in node.steps)


def _format_result(node: LoadedNode) -> Segment:
    if node.skipped:
        return Segment(f"skipped: {node.skipped}", "warn")
    if node.outcome not in UNSUCCESSFUL:
        return Segment("ok", "good")
    failed_steps = [step.name for step in node.steps if not step.ok]
    where = f" in {failed_steps[-1]}" if failed_steps else ""
    if node.outcome is NodeOutcome.STOPPED:
        return Segment(f"stopped{where}", "warn")
    return Segment(f"FAILED{where}", "bad")


def _count_steps(node: LoadedNode) -> str:
    """Count as the plan does, which lists the host checks apart, and omits ``health``."""
    succeeded = {step.name for step in node.steps if step.ok}
    if HOST_CHECKS in succeeded:
        succeeded = succeeded - {HOST_CHECKS} | {StepName.CHECK_SSH, StepName.PREFLIGHT}
    if not node.planned_steps:
        return str(len(succeeded - {StepName.HEALTH}))
    return f"{len(succeeded.intersection(node.planned_steps))} of {len(node.planned_steps)}"


def _render_snapshot(snapshot: Mapping[str, Any] | None) -> list[Block]:
    if not snapshot:
        return []
    source = f", from {snapshot['member']}" if snapshot.get("member") else ""
    text = f"{snapshot['path']} ({format_size(snapshot['bytes'])}{source})"
    if snapshot.get("copied_to"):
        text += f", copied to {snapshot['copied_to']}"
    blocks = [build_text_block(Segment("etcd snapshot: ", "title"), text)]
    if snapshot.get("warning"):
        blocks.append(build_text_block(WARNING, snapshot["warning"]))
    return blocks


class HistoryEntry(TypedDict):
    """A past run. If its stored report is unreadable, only ``id`` is set."""

    id: str
    # Only the name of the function if its arguments were rejected.
    command: str | None
    ok: bool | None
    retcode: int | None
    # The number of nodes in the run.
    nodes: int | None
    # The number of nodes that failed or were skipped.
    failed: int | None
    # In seconds.
    elapsed: float | None


def summarize_run(run: str, report: Mapping[str, Any] | None) -> HistoryEntry:
    if report is None:
        return HistoryEntry(
            id=run, command=None, ok=None, retcode=None, nodes=None, failed=None, elapsed=None
        )
    nodes = report.get("nodes") or ()
    command = report.get("command") or report.get("attempt")
    return HistoryEntry(
        id=run,
        command=escape_control_chars(command) if command else None,
        ok=bool(report.get("ok")),
        retcode=report.get("retcode"),
        nodes=len(nodes),
        failed=sum(not node.get("ok") for node in nodes),
        elapsed=report.get("elapsed"),
    )


def render_history(entries: Sequence[HistoryEntry]) -> Block:
    """Render past runs as a table, newest first. ``entries`` are ordered oldest first."""
    if not entries:
        return build_text_block("Earlier runs: none")
    header = ("run", "command", "outcome", "nodes done", "seconds")
    rows = tuple(_build_history_row(entry) for entry in reversed(entries))
    return Block(header=header, rows=rows, noun="runs")


def _build_history_row(entry: HistoryEntry) -> Row:
    if entry["ok"] is None:
        return (entry["id"], "(no readable report)", "", "", "")

    label = label_outcome(entry["ok"], entry["retcode"])
    if label.style == "bad":
        label = Segment(f"{label.text} ({entry['retcode']})", label.style)

    nodes_done = "none"
    if entry["nodes"]:
        nodes_done = f"{entry['nodes'] - (entry['failed'] or 0)} of {entry['nodes']}"
    command = (entry["command"] or "-").removeprefix(RUNNER_PREFIX)
    seconds = f"{float(entry['elapsed'] or 0):.0f}"
    return (entry["id"], command, label, nodes_done, seconds)
