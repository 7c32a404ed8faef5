"""Format the results of ``preflight`` and ``check_ssh``. Hosts with one cause share an entry."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from metalk8s_expand.operations.preflight.checks.context import Severity
from metalk8s_expand.operations.preflight.findings import Finding, PreflightResult
from metalk8s_expand.platform.console.formatting import format_count, format_names
from metalk8s_expand.platform.console.messages import (
    group_by_cause,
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
)
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.messages import Hint, Notice, to_notice

# What the summary counts them as, and their style. Long output loses the last ones.
SEVERITIES: Mapping[Severity, tuple[str, Style]] = {
    Severity.ERROR: ("error", "bad"),
    Severity.WARNING: ("warning", "warn"),
    Severity.UNKNOWN: ("inconclusive check", ""),
}


def render_preflight(result: PreflightResult) -> list[Block]:
    counts = Counter(finding.severity for finding in result.findings)
    totals = [f"{len(result.unreachable)} unreachable"] if result.unreachable else []
    entries = []
    for severity, (noun, style) in SEVERITIES.items():
        if counts[severity]:
            totals.append(format_count(counts[severity], noun))
            findings = [each for each in result.findings if each.severity == severity]
            entries += _render_findings(findings, Segment(f"{severity} ", style))
    title = Segment(f"Preflight of {format_count(len(result.outcomes), 'host')}: ", "title")
    verdict = Segment("all hosts meet the requirements", "good")
    if totals:
        verdict = Segment(", ".join(totals), "bad" if result.failed else "warn")
    blocks = [build_text_block(title, verdict), *render_unreachable(result.unreachable)]
    if entries:
        blocks.append(Block(entries=tuple(entries), noun="findings"))
    return blocks


def _render_findings(findings: Iterable[Finding], severity: Segment) -> list[Entry]:
    groups = group_by_cause(findings, lambda each: (each.node, each.as_notice.message.text))
    return [
        (
            build_paragraph(severity, Segment(label, "title"), f" {first.summary}"),
            build_paragraph(Segment("do next:", "title"), " ", first.hint, indent=2),
        )
        for label, (first, *_) in groups
    ]


def format_unknown_checks(findings: Iterable[Finding]) -> list[Notice]:
    """Return one note for each inconclusive check, so that a report does not grow with them."""
    groups: dict[str, list[Finding]] = {}
    for finding in findings:
        if finding.severity == Severity.UNKNOWN:
            groups.setdefault(finding.check, []).append(finding)
    notes = []
    for check, group in groups.items():
        names = format_names([finding.node for finding in group])
        message = f"{check} is unknown on {names}: {group[0].found}; "
        notes.append(to_notice(Hint(message, group[0].hint)))
    return notes


def render_ssh(
    reached: int, unreachable: Mapping[str, ExpandError], warnings: Sequence[Notice]
) -> list[Block]:
    title = Segment(f"SSH to {format_count(reached + len(unreachable), 'host')}: ", "title")
    verdict = Segment(f"{reached} ok, {len(unreachable)} failed", "bad" if unreachable else "good")
    summary = build_text_block(title, verdict)
    return [summary, *render_unreachable(unreachable), *render_warnings(warnings)]


def render_unreachable(errors: Mapping[str, ExpandError]) -> list[Block]:
    entries = []
    for label, names in group_by_cause(errors, lambda name: (name, str(errors[name]))):
        error = errors[names[0]]
        headline = build_paragraph(Segment(label, "title"), f": {error.message}", indent=2)
        problems = [build_paragraph(Hint(problem), indent=4) for problem in error.problems]
        entries.append((headline, *problems, *render_next_steps(error, indent=4)))
    heading = build_paragraph(Segment("Unreachable:", "bad"))
    return [Block(heading, entries=tuple(entries), noun="causes")] if entries else []
