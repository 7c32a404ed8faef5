"""Render the report of a run for the terminal."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from metalk8s_expand.cluster.etcd.snapshots.snapshot_policy import format_size
from metalk8s_expand.cluster.workloads.losses import LossData, describe_losses, load_loss
from metalk8s_expand.platform.console.error_text import (
    get_error_message,
    list_problems,
    render_error,
    render_next_steps,
)
from metalk8s_expand.platform.console.formatting import format_count, format_duration
from metalk8s_expand.platform.console.grouping import (
    group_by_cause,
    group_messages,
    group_rows,
    render_warnings,
)
from metalk8s_expand.platform.console.names import format_names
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
from metalk8s_expand.platform.errors import ErrorData
from metalk8s_expand.platform.hints import RUNNER_PREFIX, Command, Hint, load_hint
from metalk8s_expand.platform.problems import Problem, load_problems
from metalk8s_expand.runs.reports.current_notes import list_current_notes
from metalk8s_expand.runs.reports.node_outcomes import (
    NodeOutcome,
    classify_failure,
    describe_replacement,
    format_step_count,
    is_removal,
    is_stopped,
    list_steps,
)
from metalk8s_expand.runs.reports.report import RunOutcome, classify_run
from metalk8s_expand.runs.reports.schema import (
    FollowUpData,
    LoadedReport,
    NodeData,
    SnapshotData,
    StepData,
    format_versions,
    load_report,
)

TABLE_HEADER = ("node", "result", "steps", "duration", "longest step")
OUTCOME_LABELS = {
    RunOutcome.SUCCEEDED: Segment("succeeded", "good"),
    RunOutcome.STOPPED: Segment("was STOPPED", "warn"),
    RunOutcome.FAILED: Segment("FAILED", "bad"),
}


@dataclass(frozen=True)
class FailureGroup:
    """Nodes that failed for the same reason. Only the first one's error is shown."""

    # The names of the nodes, formatted for a heading.
    label: str
    nodes: list[NodeData]
    # The error of the first node.
    error: ErrorData

    @property
    def message(self) -> str:
        return get_error_message(self.error)

    @property
    def problems(self) -> list[Hint]:
        return group_messages(list_problems(self.error))


def render_report(data: Mapping[str, Any], confirm: bool = False) -> list[Block]:
    """Render a report: the outcome, failures with their hints, a row per node, and what is left."""
    report = load_report(data)
    nodes = sorted(_label_nodes(report), key=_rank_node)
    blocks = [_render_headline(report, nodes)]
    if report["attempt"]:
        return blocks + render_error(data["error"])

    failures = tuple(_render_failure(group) for group in group_failed_nodes(nodes))
    if failures:
        title = build_paragraph(Segment("Failures:", "bad"))
        blocks.append(Block(title, entries=failures, noun="causes"))
    if report["command"] and not report["ok"]:
        # The stored command is also for programs, which cannot answer a prompt.
        command = report["command"] + (" confirm=True" if confirm else "")
        blocks.append(build_text_block(Segment("Continue with:", "title"), " ", Command(command)))
    if nodes:
        blocks.append(_render_table(nodes))
    if report["snapshot"]:
        blocks += _render_snapshot(report["snapshot"])
    blocks += render_losses(report["accepted_losses"])
    if notes := list_current_notes(report):
        blocks.append(_render_notes(report, notes))
    if report["follow_up"]:
        blocks.append(_render_follow_up(report["follow_up"]))
    if report["ok"]:
        untested = load_problems(report["untested"], report["untested_details"])
        blocks += render_warnings(untested, Segment("Not tested: ", "warn"))
    if report["page"]:
        blocks.append(build_text_block(Segment("HTML report:", "title"), f" {report['page']}"))
    return blocks


def render_losses(losses: Sequence[LossData]) -> list[Block]:
    """Render the accepted losses of a plan or a report. None is ever cut off."""
    rows = describe_losses(map(load_loss, losses))
    block = build_list_block(build_paragraph(Segment("Accepted losses:", "warn")), rows)
    return [replace(block, complete=True)] if rows else []


def render_stored_report(data: Mapping[str, Any]) -> list[Block]:
    """Render a report together with what a maintainer needs: its versions and tracebacks."""
    report = load_report(data)
    blocks = render_report(data)
    for lines in report["tracebacks"]:
        entries = tuple((build_paragraph(line.strip(), indent=2),) for line in lines)
        blocks.append(
            Block(build_paragraph(Segment("Traceback:", "title")), entries=entries, complete=True)
        )
    if report["versions"]:
        blocks.append(build_text_block(Segment("Versions: ", "title"), format_versions(report)))
    return blocks


def group_failed_nodes(nodes: Iterable[NodeData]) -> list[FailureGroup]:
    """Group the failed nodes of a report, so that each distinct error is shown only once."""
    failures = [(node, node["error"]) for node in nodes if node["error"]]
    groups = []
    for label, similar_failures in group_by_cause(failures, _describe_failure):
        _, first_error = similar_failures[0]
        groups.append(FailureGroup(label, [node for node, _ in similar_failures], first_error))
    return groups


def _describe_failure(failure: tuple[NodeData, ErrorData]) -> tuple[str, str]:
    """Return a failed node's name, and all the text that must match for nodes to be grouped."""
    node, error = failure
    lines = [
        get_error_message(error),
        error.get("hint"),
        *list_problems(error),
        *node["undone"],
        node["state"],
    ]
    return node["name"], "\n".join(map(str, lines))


def _label_nodes(report: LoadedReport) -> list[NodeData]:
    """Mark the old and the new node of a replacement, which may have the same name."""
    if not report["replacement"]:
        return report["nodes"]
    return [
        {**node, "name": f"{node['name']} ({'old' if is_removal(node, report) else 'new'})"}
        for node in report["nodes"]
    ]


def _rank_node(node: NodeData) -> int:
    """Sort failures first, and keep successful nodes in the order of the run."""
    failure = classify_failure(node)
    return list(NodeOutcome).index(failure) if failure else len(NodeOutcome)


def _render_headline(report: LoadedReport, nodes: Sequence[NodeData]) -> Block:
    details = f" after {format_duration(report['elapsed'])}"
    if report["attempt"]:
        details = f": {(report['command'] or report['attempt']).removeprefix(RUNNER_PREFIX)}"
    elif replaced := describe_replacement(report):
        details += f": {replaced}"
    elif nodes:
        success = NodeOutcome.PREPARED if report["prepared"] else "done"
        counts = Counter(classify_failure(node) or success for node in nodes)
        details += f": {format_count(len(nodes), 'node')}"
        for label, count in counts.items():
            details += f", {count} {label}"
    outcome = OUTCOME_LABELS[classify_run(report["ok"], report["retcode"])]
    if report["ok"] and (losses := summarize_losses(report)):
        outcome = Segment(f"succeeded with {losses}", "warn")
    return build_text_block(f"run {report['id']} ", outcome, details)


def summarize_losses(report: LoadedReport) -> str:
    """Return what keeps a successful run from being entirely good news, if anything does."""
    parts = []
    if losses := report["accepted_losses"]:
        parts.append("an accepted loss" if len(losses) == 1 else f"{len(losses)} accepted losses")
    if workloads := report["unrecovered_workloads"]:
        parts.append(f"{format_count(len(workloads), 'workload')} short of Pods")
    return " and ".join(parts)


def _render_failure(group: FailureGroup) -> Entry:
    node = group.nodes[0]
    message = load_hint(group.message, group.error.get("commands"))
    lines = [build_paragraph(Segment(f"{group.label}:", "title"), " ", message, indent=2)]
    for problem in group.problems:
        lines.append(build_paragraph("- ", problem, indent=4))
    lines += render_next_steps(group.error, indent=4)
    for change in node["undone"]:
        label = Segment("rolled back:", "title")
        lines.append(build_paragraph(label, " ", load_hint(change, node["commands"]), indent=4))
    if node["state"]:
        label = Segment("current state:", "title")
        lines.append(
            build_paragraph(label, " ", load_hint(node["state"], node["commands"]), indent=4)
        )
    return tuple(lines)


def _render_table(nodes: Sequence[NodeData]) -> Block:
    """Render one row per node or, for many nodes, one row per group with the same result."""

    def describe(node: NodeData) -> tuple[str, Hashable]:
        return node["name"], (_format_result(node), format_step_count(node))

    rows = tuple(_build_row(label, group) for label, group in group_rows(nodes, describe))
    return Block(header=TABLE_HEADER, rows=rows, noun="rows")


def _build_row(label: str, nodes: Sequence[NodeData]) -> Row:
    """Build the row of nodes that have the same result. It shows the slowest node's times."""
    slowest = max(nodes, key=lambda node: _measure_duration(list_steps(node)))
    cells = (label, _format_result(slowest), format_step_count(slowest))
    steps = list_steps(slowest)
    if not steps:
        return (*cells, "", "")
    duration = format_duration(_measure_duration(steps))
    if len(nodes) > 1:
        duration = f"up to {duration}"
    longest = max(steps, key=lambda step: step["elapsed"])
    return (*cells, duration, f"{longest['name']} ({format_duration(longest['elapsed'])})")


def _measure_duration(steps: Sequence[StepData]) -> float:
    """Return the seconds from the start of the first step to the end of the last."""
    if not steps:
        return 0.0
    start = min(step["started"] for step in steps)
    end = max(step["started"] + step["elapsed"] for step in steps)
    return end - start


def _format_result(node: NodeData) -> Segment:
    if node["skipped"]:
        return Segment(f"skipped: {node['skipped']}", "warn")
    if node["ok"]:
        return Segment("ok", "good")
    failed_steps = [step["name"] for step in list_steps(node) if not step["ok"]]
    where = f" in {failed_steps[-1]}" if failed_steps else ""
    if is_stopped(node):
        return Segment(f"stopped{where}", "warn")
    return Segment(f"FAILED{where}", "bad")


def _render_snapshot(snapshot: SnapshotData) -> list[Block]:
    source = f", from {snapshot['member']}" if snapshot.get("member") else ""
    text = f"{snapshot['path']} ({format_size(snapshot['bytes'])}{source})"
    if snapshot.get("copied_to"):
        text += f", copied to {snapshot['copied_to']}"
    blocks = [build_text_block(Segment("etcd snapshot: ", "title"), text)]
    if snapshot.get("warning"):
        blocks.append(build_text_block(WARNING, snapshot["warning"]))
    return blocks


def _render_follow_up(tasks: Sequence[FollowUpData]) -> Block:
    items = []
    for task in tasks:
        message = load_hint(task["message"], task.get("commands"))
        items.append(Hint(format_names(task["nodes"]), ": ", message))
    block = build_list_block(build_paragraph(Segment("Follow-up work:", "title")), items)
    return replace(block, complete=True)


def _render_notes(report: LoadedReport, notes: Sequence[Problem]) -> Block:
    node_names = {node["name"] for node in report["nodes"]}
    node_names.update(report["unchanged_nodes"])
    lines = group_messages(notes, node_names)
    # They say what is left to do, and similar ones are already merged.
    return replace(
        build_list_block(build_paragraph(Segment("Notes:", "title")), lines), complete=True
    )
