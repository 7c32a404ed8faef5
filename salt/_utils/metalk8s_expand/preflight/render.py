"""Render the results of ``preflight``, ``check_ssh`` and ``host_keys``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from metalk8s_expand.console.error_text import render_next_steps
from metalk8s_expand.console.formatting import format_count, format_seconds_range
from metalk8s_expand.console.grouping import (
    group_by_cause,
    group_messages,
    group_rows,
    render_warnings,
)
from metalk8s_expand.console.text import (
    Block,
    Entry,
    Segment,
    Style,
    build_paragraph,
    build_text_block,
    render_text,
)

Object = Mapping[str, Any]

# The most names of nodes in one line.
SHOWN_NODES = 5
SEVERITIES: Mapping[str, Style] = {"error": "bad", "warning": "warn"}
NOT_VERIFIED = (
    "NOT VERIFIED: the hosts show these keys over the network, and nothing proves that they are\n"
    "theirs. Before you put a key into the pillar, compare its fingerprint with the one on the\n"
    "host's own console: ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub\n"
    "Then put each line in the place of its node's entry in the declaration."
)


def render_preflight(data: Object) -> list[Block]:
    """Return the document for ``PreflightResult.as_dict()``.

    It has a summary, the unreachable hosts, the findings and the unknown facts.
    """
    severities = [item["severity"] for item in data["findings"]]
    errors, warnings = severities.count("error"), severities.count("warning")
    silent, unknown = len(data["unreachable"]), len(severities) - errors - warnings
    counts = (
        (errors, Segment(format_count(errors, "error"), "bad")),
        (silent, Segment(format_count(silent, "host unreachable", "hosts unreachable"), "bad")),
        (warnings, Segment(format_count(warnings, "warning"), "warn")),
        (unknown, Segment(f"{unknown} unknown")),
    )
    summary = [part for count, shown in counts if count for part in (Segment(", "), shown)]
    passed = Segment("all hosts meet the requirements", "good")
    title = Segment(f"Preflight of {format_count(len(data['hosts']), 'host')}: ", "title")
    blocks = [build_text_block(title, *(summary[1:] or [passed]))]
    blocks += render_unreachable(data["unreachable"])
    entries = [*_findings(data["findings"], "error"), *_findings(data["findings"], "warning")]
    if entries:
        blocks.append(Block(entries=tuple(entries), noun="findings"))
    lines = tuple(
        (build_paragraph(f"- {line}"),) for line in format_unknown_checks(data["findings"])
    )
    if lines:
        heading = build_paragraph(Segment("Unknown, neither passed nor failed:", "title"))
        blocks.append(Block(heading, entries=lines, noun="checks"))
    return blocks


def format_unknown_checks(findings: Iterable[Object]) -> list[str]:
    """Return one line for each check that is unknown, with the number of its nodes and a reason."""
    by_check: dict[str, list[Object]] = {}
    for item in findings:
        if item["severity"] not in SEVERITIES:
            by_check.setdefault(item["check"], []).append(item)
    lines = []
    for check, items in by_check.items():
        nodes = [str(item["node"]) for item in items]
        reasons = {item["found"] for item in items}
        shown = ", ".join(nodes[:SHOWN_NODES]) + (", …" if len(nodes) > SHOWN_NODES else "")
        where = f"{len(nodes)} nodes ({shown})" if len(nodes) > 1 else f"node {shown}"
        which = f"on {nodes[0]}, " if len(reasons) > 1 else ""
        reason = "; ".join(filter(None, (items[0]["found"], items[0]["remedy"])))
        lines.append(f"{check} is unknown on {where}: {which}{reason}")
    return lines


def render_unreachable(errors: Mapping[str, Object]) -> list[Block]:
    """Return the unreachable hosts with cause and remedy; hosts with the same cause once."""
    if not errors:
        return []

    def about(name: str) -> tuple[str, str]:
        return name, "\n".join(str(errors[name].get(key)) for key in ("message", "hint", "log"))

    entries = []
    for names, similar in group_by_cause(errors, about):
        first = errors[similar[0]]
        head = build_paragraph(Segment(names, "title"), f": {first['message']}", indent=2)
        entries.append((head, *render_next_steps(first, indent=4)))
    return [
        Block(
            build_paragraph(Segment("Unreachable:", "bad")), entries=tuple(entries), noun="causes"
        )
    ]


def _findings(findings: Iterable[Object], severity: str) -> list[Entry]:
    """Return the findings of one severity; those of one cause once, with their hosts."""

    def about(item: Object) -> tuple[str, str]:
        words = (str(item[key]) for key in ("check", "found", "wanted", "remedy"))
        return str(item["node"]), "\n".join(words)

    entries: list[Entry] = []
    chosen = [item for item in findings if item["severity"] == severity]
    for names, (first, *_) in group_by_cause(chosen, about):
        values = [f"{key} {first[key]}" for key in ("found", "wanted") if first[key]]
        head = build_paragraph(
            Segment(f"{severity} ", SEVERITIES[severity]),
            Segment(f"{names} {first['check']}", "title"),
            f": {', '.join(values)}",
        )
        do_next = build_paragraph(Segment("do next:", "title"), f" {first['remedy']}", indent=2)
        entries.append((head, do_next) if first["remedy"] else (head,))
    return entries


def render_ssh(data: Object) -> list[Block]:
    """Return the document for the result of ``check_ssh``."""
    reached, unreachable = data["reached"], data["unreachable"]
    hosts = format_count(len(reached) + len(unreachable), "host")
    failed = Segment(f"{len(unreachable)} cannot", "bad" if unreachable else "")
    usable = Segment(f"{len(reached)} can be used", "good" if reached else "")
    blocks = [build_text_block(Segment(f"SSH to {hosts}: ", "title"), usable, ", ", failed)]
    blocks += render_unreachable(unreachable)
    if reached:
        rows = []
        for names, equal in group_rows(reached, lambda name: (name, reached[name]["python"])):
            seconds = format_seconds_range([reached[name]["seconds"] for name in equal])
            rows.append((names, str(reached[equal[0]]["python"]), seconds))
        blocks.append(Block(header=("host", "python", "seconds"), rows=tuple(rows), noun="rows"))
    notes = [f"{name}: {answer['note']}" for name, answer in reached.items() if answer.get("note")]
    blocks += render_warnings(notes, Segment("Note: ", "title"), reached)
    return [*blocks, *render_warnings(data["warnings"])]


def render_host_keys(data: Object) -> str:
    """Return the text for the result of ``host_keys``."""
    missing: list[str] = []
    notes: list[str] = []
    for name, host in data["hosts"].items():
        key = host["keys"][0]
        if host["declared"] == "same":
            notes.append(f"{name}: shows its declared key")
            continue
        if host["declared"] == "other":
            notes.append(f"{name}: does NOT show its declared key; was it reinstalled?")
        missing += [
            f"    # not verified: {key['fingerprint']} at {host['host']} port {host['port']}",
            f"    {host['line']}",
        ]
    blocks = []
    if missing:
        blocks.append(NOT_VERIFIED)
        blocks.append("\n".join(["metalk8s_expand:", "  nodes:", *missing]))
    if notes:
        blocks.append("\n".join(group_messages(notes, data["hosts"])))
    if data["unreachable"]:
        blocks.append(render_text(render_unreachable(data["unreachable"])))
    return "\n\n".join(blocks)
