"""Format the results of ``preflight``, ``check_ssh`` and ``host_keys`` for the terminal."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from metalk8s_expand.operations.preflight.checks.context import Severity
from metalk8s_expand.operations.preflight.findings import (
    Finding,
    PreflightResult,
    ReachableHostData,
    ScannedHostData,
)
from metalk8s_expand.platform.console.formatting import format_count, format_seconds_range
from metalk8s_expand.platform.console.messages import (
    group_by_cause,
    group_messages,
    group_rows,
    render_next_steps,
    render_warnings,
)
from metalk8s_expand.platform.console.text import (
    Block,
    Entry,
    Segment,
    Style,
    build_paragraph,
    build_text_block,
    render_text,
)
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.messages import Hint, Problem, join_hints, label_with_node, to_problem
from metalk8s_expand.platform.ssh.failures import PRINT_FINGERPRINTS

MAX_NODES_PER_LINE = 5
STYLE_BY_SEVERITY: Mapping[str, Style] = {Severity.ERROR: "bad", Severity.WARNING: "warn"}
NOT_VERIFIED = (
    "NOT VERIFIED: keys with that mark come from the network, and could be forged.\n"
    "Check that each fingerprint is among those that the host's console shows for:\n"
    f"  {PRINT_FINGERPRINTS.text}\n"
    "Then put each line below in the declaration, replacing the node's entry if it has one."
)
VERIFIED = "Put each line below in the declaration, replacing the node's entry if it has one."


def render_preflight(result: PreflightResult) -> list[Block]:
    findings = result.findings
    blocks = [_render_summary(result), *_render_unreachable(result.unreachable)]
    entries = _render_findings(findings, Severity.ERROR)
    entries += _render_findings(findings, Severity.WARNING)
    if entries:
        blocks.append(Block(entries=tuple(entries), noun="findings"))
    unknown = tuple((build_paragraph("- ", line),) for line in format_unknown_checks(findings))
    if unknown:
        heading = build_paragraph(Segment("Could not be checked:", "title"))
        blocks.append(Block(heading, entries=unknown, noun="checks"))
    return blocks


def _render_summary(result: PreflightResult) -> Block:
    severities = [finding.severity for finding in result.findings]
    errors = severities.count(Severity.ERROR)
    warnings = severities.count(Severity.WARNING)
    unknown = len(severities) - errors - warnings
    unreachable = len(result.unreachable)
    counts = []
    if errors:
        counts.append(Segment(format_count(errors, "error"), "bad"))
    if unreachable:
        label = format_count(unreachable, "host unreachable", "hosts unreachable")
        counts.append(Segment(label, "bad"))
    if warnings:
        counts.append(Segment(format_count(warnings, "warning"), "warn"))
    if unknown:
        counts.append(Segment(format_count(unknown, "inconclusive check")))
    if not counts:
        counts.append(Segment("all hosts meet the requirements", "good"))
    title = Segment(f"Preflight of {format_count(len(result.outcomes), 'host')}: ", "title")
    segments = [title, counts[0]]
    for count in counts[1:]:
        segments += [Segment(", "), count]
    return build_text_block(*segments)


def format_unknown_checks(findings: Iterable[Finding]) -> list[Problem]:
    """Return one line per check with an unknown result, naming its nodes and the first reason."""
    findings_by_check: dict[str, list[Finding]] = {}
    for finding in findings:
        if finding.severity == Severity.UNKNOWN:
            findings_by_check.setdefault(finding.check, []).append(finding)
    lines = []
    for check, group in findings_by_check.items():
        nodes = [finding.node for finding in group]
        names = ", ".join(nodes[:MAX_NODES_PER_LINE])
        if len(nodes) > MAX_NODES_PER_LINE:
            names += ", …"
        location = f"{len(nodes)} nodes ({names})" if len(nodes) > 1 else f"node {names}"
        first = group[0]
        reason = join_hints([first.found, first.hint])
        if any(finding.found != first.found for finding in group):
            reason = Hint(f"on {nodes[0]}, ", reason)
        lines.append(to_problem(Hint(f"{check} is unknown on {location}: ", reason)))
    return lines


def _render_unreachable(errors: Mapping[str, ExpandError]) -> list[Block]:
    if not errors:
        return []

    def get_node_and_cause(name: str) -> tuple[str, str]:
        error = errors[name]
        parts = (error.message, *error.problems, error.hint or None, error.log or None)
        return name, "\n".join(map(str, parts))

    entries = []
    for label, names in group_by_cause(errors, get_node_and_cause):
        first = errors[names[0]]
        headline = build_paragraph(Segment(label, "title"), f": {first.message}", indent=2)
        details = [build_paragraph(Hint(problem), indent=4) for problem in first.problems]
        entries.append((headline, *details, *render_next_steps(first, indent=4)))
    heading = build_paragraph(Segment("Unreachable:", "bad"))
    return [Block(heading, entries=tuple(entries), noun="causes")]


def _render_findings(findings: Iterable[Finding], severity: Severity) -> list[Entry]:
    def get_node_and_cause(finding: Finding) -> tuple[str, str]:
        cause = (finding.check, finding.found, finding.wanted, finding.hint)
        return finding.node, "\n".join(map(str, cause))

    entries: list[Entry] = []
    selected = [finding for finding in findings if finding.severity == severity]
    for label, group in group_by_cause(selected, get_node_and_cause):
        first = group[0]
        details = []
        if first.found:
            details.append(first.found)
        if first.wanted:
            details.append(f"(expected: {first.wanted})")
        headline = build_paragraph(
            Segment(f"{severity} ", STYLE_BY_SEVERITY[severity]),
            Segment(f"{label} {first.check}", "title"),
            f": {' '.join(details)}",
        )
        hint = build_paragraph(Segment("do next:", "title"), " ", first.hint, indent=2)
        entries.append((headline, hint) if first.hint else (headline,))
    return entries


def render_ssh(
    reached: Mapping[str, ReachableHostData],
    unreachable: Mapping[str, ExpandError],
    warnings: Sequence[Problem],
) -> list[Block]:
    title = Segment(f"SSH to {format_count(len(reached) + len(unreachable), 'host')}: ", "title")
    usable = Segment(f"{len(reached)} ok", "good" if reached else "")
    failed = Segment(f"{len(unreachable)} failed", "bad" if unreachable else "")
    blocks = [build_text_block(title, usable, ", ", failed), *_render_unreachable(unreachable)]
    if reached:
        rows = []
        for label, names in group_rows(reached, lambda name: (name, reached[name]["python"])):
            seconds = format_seconds_range([reached[name]["seconds"] for name in names])
            rows.append((label, str(reached[names[0]]["python"]), seconds))
        blocks.append(Block(header=("host", "python", "seconds"), rows=tuple(rows), noun="rows"))
    notes = [
        label_with_node("python-missing", name, host["note"])
        for name, host in reached.items()
        if host.get("note")
    ]
    blocks += render_warnings(notes, Segment("Note: ", "title"), reached)
    return [*blocks, *render_warnings(warnings)]


def render_host_keys(
    hosts: Mapping[str, ScannedHostData], unreachable: Mapping[str, ExpandError]
) -> str:
    """Render the result of ``host_keys``, including YAML that can be pasted into the pillar."""
    pillar_lines: list[str] = []
    notes: list[Problem] = []
    introduction = VERIFIED
    for name, host in hosts.items():
        if host["declared"] == "same":
            notes.append(label_with_node("host-key-matches", name, "presents its declared key"))
            continue
        if host["declared"] == "other":
            message = "does NOT present its declared key; was it reinstalled?"
            notes.append(label_with_node("host-key-differs", name, message))
        fingerprint = host["keys"][0]["fingerprint"]
        mark = "verified by its minion"
        if not host["verified"]:
            mark, introduction = "not verified", NOT_VERIFIED
        pillar_lines += [
            f"    # {mark}: {fingerprint} at {host['host']} port {host['port']}",
            f"    {host['line']}",
        ]
    sections = []
    if pillar_lines:
        sections.append(introduction)
        sections.append("\n".join(["metalk8s_expand:", "  nodes:", *pillar_lines]))
    if notes:
        sections.append(join_hints(group_messages(notes, hosts), "\n").text)
    if unreachable:
        sections.append(render_text(_render_unreachable(unreachable)))
    return "\n\n".join(sections)
