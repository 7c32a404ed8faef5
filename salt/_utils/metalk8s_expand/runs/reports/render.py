"""Render the report of a run for the terminal."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from metalk8s_expand.console.error_text import format_problems, get_error_message, render_next_steps
from metalk8s_expand.console.formatting import format_count, format_duration, format_seconds_range
from metalk8s_expand.console.grouping import (
    group_by_cause,
    group_messages,
    group_rows,
    render_warnings,
)
from metalk8s_expand.console.text import (
    WARNING,
    Block,
    Entry,
    Row,
    Segment,
    build_list_block,
    build_paragraph,
    build_text_block,
)
from metalk8s_expand.errors import StoppedError

Object = Mapping[str, Any]

# More steps than these are shown as one row for each node.
STEP_ROWS = 36
# The end of the note on an unchanged node.
NOTHING = ": nothing to change"


def render_report(report: Object) -> list[Block]:
    """Return the report: verdict, failures with remedies, a table of nodes and steps, and notes."""
    nodes = sorted(report["nodes"], key=_rank)
    failed = [node for node in nodes if node["error"]]
    ranks = [_rank(node) for node in nodes]
    nouns = enumerate(("failed", "skipped", "done"))
    numbers = [f"{ranks.count(rank)} {noun}" for rank, noun in nouns if rank in ranks]
    counts = f": {format_count(len(nodes), 'node')}, {', '.join(numbers)}" if nodes else ""
    end = f" after {format_duration(report['elapsed'])}{counts}"
    blocks = [build_text_block(f"run {report['id']} ", describe_outcome(report), end)]
    if failed:
        title = build_paragraph(Segment("Failures:", "bad"))
        blocks.append(Block(title, entries=_failures(failed), noun="causes"))
    if report.get("command") and not report["ok"]:
        blocks.append(build_text_block(Segment("Continue with:", "title"), f" {report['command']}"))
    if nodes:
        blocks.append(_node_table(nodes))
    if report.get("snapshot"):
        saved = report["snapshot"]
        origin = f", of {saved['member']}" if saved.get("member") else ""
        copied = f", copied to {saved['copied_to']}" if saved.get("copied_to") else ""
        where = f"{saved['path']} ({saved['bytes']} bytes{origin}){copied}"
        blocks.append(build_text_block(Segment("etcd snapshot: ", "title"), where))
        if saved.get("warning"):
            blocks.append(build_text_block(WARNING, saved["warning"]))
    if report["notes"]:
        # The notes begin with the names of the run's nodes, and of those that stay as they are.
        known = {note.partition(":")[0] for note in report["notes"] if note.endswith(NOTHING)}
        notes = group_messages(report["notes"], known | {node["name"] for node in nodes})
        blocks.append(build_list_block(build_paragraph(Segment("Notes:", "title")), notes, "notes"))
    if report["ok"]:
        blocks += render_warnings(report.get("untested") or (), Segment("Not tested: ", "warn"))
    if report.get("page"):
        blocks.append(build_text_block(Segment("As a page:", "title"), f" {report['page']}"))
    return blocks


def _rank(node: Object) -> int:
    """Return the place of a node: failed nodes first, then skipped ones."""
    if node["error"] or not (node["ok"] or node["skipped"]):
        return 0
    return 1 if node["skipped"] else 2


def describe_outcome(report: Object) -> Segment:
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
    for names, equal in group_rows(
        nodes, lambda node: (node["name"], (_rank(node), node["skipped"], len(node["steps"])))
    ):
        seconds = format_seconds_range([_seconds(node["steps"]) for node in equal])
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


def group_failed_nodes(nodes: Iterable[Object]) -> list[tuple[str, list[Object]]]:
    """Return the nodes with an error, together by cause, behind their names."""

    def about(node: Object) -> tuple[str, str]:
        error = node["error"]
        problems = format_problems(error.get("problems") or ())
        texts = (
            get_error_message(error),
            error.get("hint"),
            *problems,
            *(node.get("undone") or ()),
        )
        return str(node["name"]), "\n".join(map(str, (*texts, node.get("state"))))

    return group_by_cause([node for node in nodes if node.get("error")], about)


def _failures(nodes: Sequence[Object]) -> tuple[Entry, ...]:
    """Return the failures; those of one cause once, with their nodes."""
    entries = []
    for names, similar in group_failed_nodes(nodes):
        first, error = similar[0], similar[0]["error"]
        lines = [
            build_paragraph(Segment(f"{names}:", "title"), f" {get_error_message(error)}", indent=2)
        ]
        for problem in group_messages(format_problems(error.get("problems") or ())):
            lines.append(build_paragraph(f"- {problem}", indent=4))
        lines += render_next_steps(error, indent=4)
        for change in first.get("undone") or ():
            lines.append(build_paragraph(Segment("rolled back:", "title"), f" {change}", indent=4))
        if first.get("state"):
            lines.append(
                build_paragraph(Segment("current state:", "title"), f" {first['state']}", indent=4)
            )
        entries.append(tuple(lines))
    return tuple(entries)
