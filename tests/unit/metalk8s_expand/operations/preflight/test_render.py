"""The text of a preflight fits into a terminal, and shows what several hosts share once."""

from metalk8s_expand.operations.preflight.checks.context import Severity
from metalk8s_expand.operations.preflight.findings import Finding, PreflightResult
from metalk8s_expand.operations.preflight.render import render_preflight
from metalk8s_expand.platform.console.text import DEFAULT_WIDTH, MAX_HEIGHT, render_text
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import to_notice


def finding(node, check="ports", severity="error", found="in use"):
    return Finding(node, check, found, "free", "fix it", Severity(severity))


def render(*findings, **unreachable):
    facts = {name: {} for name in ("a", *(each.node for each in findings))}
    return render_text(render_preflight(PreflightResult(facts, unreachable, findings))).splitlines()


def test_preflight_without_findings_is_one_line():
    assert render() == ["Preflight of 1 host: all hosts meet the requirements"]


def test_errors_come_first_and_hosts_of_one_cause_are_together():
    lines = render(
        finding("a", "dns", "unknown"), finding("a", "swap", "warning"), finding("a"), finding("b")
    )

    assert lines[0] == "Preflight of 2 hosts: 2 errors, 1 warning, 1 inconclusive check"
    assert [line.partition(":")[0] for line in lines[2::2]] == [
        "error a, b (2 nodes) ports",
        "warning a swap",
        "unknown a dns",
    ]
    assert lines[3::2] == ["  do next: fix it"] * 3


def test_unreachable_fleet_is_one_entry_with_its_problems_and_next_step():
    errors = {
        f"w-{number}": UnreachableError(
            f"192.0.2.{number % 200} asks for a password",
            problems=[to_notice("python3 is missing")],
            hint=f"repair w-{number}",
        )
        for number in range(1, 301)
    }

    *_, headline, problem, hint = lines = render(**errors)

    assert len(lines) == 6
    assert "w-[1-300]" in headline
    assert (problem.strip(), hint.strip()) == ("python3 is missing", "do next: repair w-1")


def test_long_texts_with_line_breaks_fit_into_the_terminal():
    text = "word\r\n " * 200

    lines = render(
        *(finding("a", check, found=text) for check in "ghijkl"), b=UnreachableError(text)
    )

    assert max(map(len, lines)) <= DEFAULT_WIDTH
    assert len(lines) <= MAX_HEIGHT
