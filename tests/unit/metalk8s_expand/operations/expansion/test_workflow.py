"""Tests of the notes of a run on its hosts."""

from __future__ import annotations

from metalk8s_expand.operations.expansion.workflow import list_host_warnings
from metalk8s_expand.operations.preflight.checks.context import Severity
from metalk8s_expand.operations.preflight.findings import Finding, PreflightResult


def unknown(node: str, check: str = "product-uuid") -> Finding:
    return Finding(
        node, check, "the host does not report it", "a known value", "look", Severity.UNKNOWN
    )


def test_unknown_facts_are_one_note_for_each_check() -> None:
    nodes = [f"w-{number}" for number in range(1, 8)]
    result = PreflightResult(
        findings=(*(unknown(node) for node in nodes), unknown("w-1", "dns")),
    )
    notes = [note.text.partition(" is unknown on ")[0] for note in list_host_warnings(result)]
    assert notes == ["product-uuid", "dns"]


def test_warnings_are_notes_and_errors_are_not() -> None:
    warning = Finding("w-1", "fsync", "20 ms", "10 ms", "use a faster disk", Severity.WARNING)
    error = Finding("w-2", "cpus", "1", "2", "add one", Severity.ERROR)
    assert list_host_warnings(PreflightResult(findings=(warning, error))) == [warning.as_notice]
