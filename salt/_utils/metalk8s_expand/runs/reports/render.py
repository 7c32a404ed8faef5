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
from metalk8s_expand.runs.reports.loader import LoadedNode, LoadedReport, NodeOutcome, load_report
from metalk8s_expand.runs.steps import HOST_CHECKS, StepName

SUCCEEDED = Segment("succeeded", "good")
STOPPED = Segment("was STOPPED", "warn")
INTERRUPTED = Segment("was INTERRUPTED", "bad")
FAILED = Segment("FAILED", "bad")


def render_report(
    data: Mapping[str, Any], confirm: bool = False, with_evidence: bool = False
) -> list[Block]:
    """Render a stored report for a terminal. ``confirm`` says how the run was called."""
    report = load_report(data)
    details = f" after {format_duration(report.elapsed)}"
    if report.is_attempt:
        details = f": {(report.command or report.title).removeprefix(RUNNER_PREFIX)}"
    elif summary := summarize_nodes(report):
        details += f": {summary}"
    blocks = [build_text_block(f"run {report.id} ", describe_outcome(report), details)]
    for section in render_sections(report, confirm).values():
        blocks += section
    if report.page:
        blocks.append(build_text_block(Segment("HTML report: ", "title"), report.page))
    return blocks + (render_evidence(report) if with_evidence else [])


def describe_outcome(report: LoadedReport) -> Segment:
    if report.is_interrupted:
        return INTERRUPTED
    if not report.ok:
        return STOPPED if report.retcode == StoppedError.retcode else FAILED
    harm = []
    if report.losses:
        harm.append(format_count(len(report.losses), "accepted loss", "accepted losses"))
    if report.unrecovered_workload_count:
        harm.append(f"{format_count(report.unrecovered_workload_count, 'workload')} short of Pods")
    return Segment(f"succeeded with {' and '.join(harm)}", "warn") if harm else SUCCEEDED


def summarize_nodes(report: LoadedReport) -> str:
    """For example "3 nodes added, 1 failed". It is empty for a run without nodes."""
    if report.replaced:
        old, new = report.replaced
        return f"{old} replaced" if new == old else f"{old} replaced with {new}"
    counts = Counter(node.outcome for node in report.nodes)
    parts: list[str] = []
    for outcome in filter(counts.get, NodeOutcome):
        count = counts[outcome]
        parts.append(f"{count if parts else format_count(count, 'node')} {outcome}")
    return ", ".join(parts)


def render_sections(report: LoadedReport, confirm: bool = False) -> dict[str, list[Block]]:
    """Return the body of the report, under the headings that the page shows. Some are empty."""
    if report.is_attempt and report.error:
        return {"Failures": render_error(report.error)}
    nodes = report.nodes
    if report.is_replacement:
        # The old and the new node may have the same name.
        nodes = [replace(n, name=f"{n.name} ({'old' if n.is_removal else 'new'})") for n in nodes]
    failures = _render_failures(nodes)
    next_command = []
    if report.command and not report.ok:
        # The stored command is also for programs, which cannot answer a prompt.
        command = Command(report.command + (" confirm=True" if confirm else ""))
        next_command = [build_text_block(Segment("Continue with: ", "title"), command)]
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


def _render_list(title: Segment, items: Sequence[Message]) -> list[Block]:
    """None is ever cut off: they say what is lost or left to do, and similar ones are merged."""
    block = build_list_block(build_paragraph(title), items)
    return [replace(block, complete=True)] if items else []


def _render_snapshot(snapshot: Mapping[str, Any] | None) -> list[Block]:
    if not snapshot:
        return []
    source = f", from {snapshot['member']}" if snapshot.get("member") else ""
    copy = f", copied to {snapshot['copied_to']}" if snapshot.get("copied_to") else ""
    text = f"{snapshot['path']} ({format_size(snapshot['bytes'])}{source}){copy}"
    blocks = [build_text_block(Segment("etcd snapshot: ", "title"), text)]
    if snapshot.get("warning"):
        blocks.append(build_text_block(WARNING, snapshot["warning"]))
    return blocks


def _render_failures(nodes: Sequence[LoadedNode]) -> list[Block]:
    """Show each distinct error once, as the first of its nodes has it. Stops come last."""

    def describe(failure: tuple[LoadedNode, LoadedError]) -> tuple[str, str]:
        node, error = failure
        lines = [error.headline, error.hint, *error.problems, *node.undone, node.state]
        return node.name, "\n".join(map(str, lines))

    failures = [(node, node.error) for node in _sort_failures_first(nodes) if node.error]
    groups = group_by_cause(failures, describe)
    entries = tuple(_render_failure(label, *group[0]) for label, group in groups)
    title = build_paragraph(Segment("Failures:", "bad"))
    return [Block(title, entries=entries, noun="causes")] if entries else []


def _render_failure(label: str, node: LoadedNode, error: LoadedError) -> Entry:
    lines = [build_paragraph(Segment(f"{label}: ", "title"), error.headline, indent=2)]
    lines += [build_paragraph("- ", each, indent=4) for each in group_messages(error.problems)]
    lines += render_next_steps(error, indent=4)
    for change in node.undone:
        lines.append(build_paragraph(Segment("rolled back: ", "title"), change, indent=4))
    if node.state:
        lines.append(build_paragraph(Segment("current state: ", "title"), node.state, indent=4))
    return tuple(lines)


def _sort_failures_first(nodes: Iterable[LoadedNode]) -> list[LoadedNode]:
    """Long lists are cut at their end. Successful nodes stay in the order of the run."""
    ranks = {NodeOutcome.FAILED: 0, NodeOutcome.STOPPED: 1}
    return sorted(nodes, key=lambda node: ranks.get(node.outcome, len(ranks)))


def _render_nodes(nodes: Sequence[LoadedNode]) -> list[Block]:
    """Many nodes with the same result share a row. The notes name the skipped ones, and say why."""
    nodes = _sort_failures_first(node for node in nodes if node.outcome is not NodeOutcome.SKIPPED)
    groups = group_rows(nodes, lambda node: (node.name, (_format_result(node), _count_steps(node))))
    rows = tuple(_build_row(label, group) for label, group in groups)
    header = ("node", "result", "steps", "duration", "longest step")
    return [Block(header=header, rows=rows, noun="rows")] if rows else []


def _build_row(label: str, nodes: Sequence[LoadedNode]) -> Row:
    slowest = max(nodes, key=lambda node: node.elapsed)
    cells = (label, _format_result(slowest), _count_steps(slowest))
    if not slowest.steps:
        return (*cells, "", "")
    duration = ("up to " if len(nodes) > 1 else "") + format_duration(slowest.elapsed)
    longest = max(slowest.steps, key=lambda step: step.elapsed)
    return (*cells, duration, f"{longest.name} ({format_duration(longest.elapsed)})")


def _format_result(node: LoadedNode) -> Segment:
    where = next((f" in {step.name}" for step in reversed(node.steps) if not step.ok), "")
    if node.outcome is NodeOutcome.FAILED:
        return Segment(f"FAILED{where}", "bad")
    if node.outcome is NodeOutcome.STOPPED:
        return Segment(f"stopped{where}", "warn")
    return Segment("ok", "good")


def _count_steps(node: LoadedNode) -> str:
    """Count as the plan does, which lists the host checks apart."""
    succeeded = {step.name for step in node.steps if step.ok}
    if HOST_CHECKS in succeeded:
        succeeded = succeeded - {HOST_CHECKS} | {StepName.CHECK_SSH, StepName.PREFLIGHT}
    if not node.planned_steps:
        return str(len(succeeded))
    return f"{len(succeeded.intersection(node.planned_steps))} of {len(node.planned_steps)}"


class HistoryEntry(TypedDict):
    """A past run. If its stored report is unreadable, only ``id`` is set."""

    id: str
    # Only the name of the function if its arguments were rejected.
    command: str | None
    ok: bool | None
    retcode: int | None
    # Whether it has ended without a result, so that its exit code and duration are unknown.
    interrupted: bool | None
    # The number of nodes in the run, and of those that failed or were skipped.
    nodes: int | None
    failed: int | None
    # In seconds.
    elapsed: float | None


def render_history(entries: Sequence[HistoryEntry]) -> Block:
    """Render past runs as a table, newest first. ``entries`` are ordered oldest first."""
    if not entries:
        return build_text_block("Earlier runs: none")
    header = ("run", "command", "outcome", "nodes done", "seconds")
    return Block(header=header, rows=tuple(map(_build_history_row, reversed(entries))), noun="runs")


def _build_history_row(run: HistoryEntry) -> Row:
    if run["ok"] is None:
        return (run["id"], "(no readable report)", "", "", "")
    command = (run["command"] or "-").removeprefix(RUNNER_PREFIX)
    if run["interrupted"]:
        return (run["id"], command, INTERRUPTED, "", "")
    outcome = SUCCEEDED if run["ok"] else Segment(f"FAILED ({run['retcode']})", "bad")
    if run["retcode"] == StoppedError.retcode:
        outcome = STOPPED
    done = f"{run['nodes'] - (run['failed'] or 0)} of {run['nodes']}" if run["nodes"] else "none"
    return (run["id"], command, outcome, done, f"{float(run['elapsed'] or 0):.0f}")
