"""The text of a preflight fits into a terminal, and shows what several hosts share once."""

from __future__ import annotations

import pytest

from metalk8s_expand.operations.preflight.findings import Finding, PreflightResult, Severity
from metalk8s_expand.operations.preflight.render import format_unknown_checks, render_preflight
from metalk8s_expand.platform.console.text import DEFAULT_WIDTH, MAX_HEIGHT, render_text
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import to_problem


def finding(node="w-1", check="ports", severity="error", **texts):
    texts = {"found": "in use: 10250", "wanted": "free", "remedy": "ss --listening --tcp", **texts}
    return Finding(node, check, *texts.values(), Severity(severity))


def data(*findings, **unreachable):
    return PreflightResult({each.node: {} for each in findings}, unreachable, findings)


def render(result, height=MAX_HEIGHT):
    return render_text(render_preflight(result), height=height)


def test_preflight_without_findings_is_one_line() -> None:
    assert render(PreflightResult({"a": {}, "b": {}})) == (
        "Preflight of 2 hosts: all hosts meet the requirements"
    )
    assert render(data()).startswith("Preflight of 0 hosts")


def test_errors_come_first_and_hosts_of_one_cause_are_together() -> None:
    result = data(
        finding("a", "swap", "warning"), finding("a"), finding("a", "disk"), finding("b")
    )  # fmt: skip
    assert render(result).splitlines() == [
        "Preflight of 2 hosts: 3 errors, 1 warning",
        "",
        "error a, b (2 nodes) ports: in use: 10250 (expected: free)",
        "  do next: ss --listening --tcp",
        "error a disk: in use: 10250 (expected: free)",
        "  do next: ss --listening --tcp",
        "warning a swap: in use: 10250 (expected: free)",
        "  do next: ss --listening --tcp",
    ]


def test_hosts_whose_numbers_differ_show_one_example() -> None:
    result = data(*(finding(f"w-{n}", "memory", found=f"{n} GiB", remedy="") for n in range(1, 9)))
    assert render(result).splitlines()[2] == (
        "error w-[1-8] (8 nodes), such as w-1 memory: 1 GiB (expected: free)"
    )


def test_unknown_fact_is_one_line_with_number_of_hosts() -> None:
    texts = {"found": "the host has no product_uuid", "remedy": "compare by hand"}
    result = data(*(finding(name, "product-uuid", "unknown", **texts) for name in ("a", "b")))
    assert render(result).splitlines() == [
        "Preflight of 2 hosts: 2 inconclusive checks",
        "",
        "Could not be checked:",
        "- product-uuid is unknown on 2 nodes (a, b): the host has no product_uuid;",
        "  compare by hand",
    ]


def test_unknown_check_with_several_reasons_is_one_line_with_example() -> None:
    result = [
        finding(name, "dns", "unknown", found=f"why {name}", remedy="look") for name in "abcdefg"
    ]
    assert [note.text for note in format_unknown_checks(result)] == [
        "dns is unknown on 7 nodes (a, b, c, d, e, …): on a, why a; look"
    ]


def test_unreachable_host_has_cause_and_remedy() -> None:
    result = data(gone=UnreachableError("connection refused", hint="start sshd", log="/log"))
    assert render(result).splitlines() == [
        "Preflight of 1 host: 1 host unreachable",
        "",
        "Unreachable:",
        "  gone: connection refused",
        "    do next: start sshd",
        "    log: /log",
    ]


def test_unreachable_host_shows_its_further_problems() -> None:
    error = UnreachableError("sudo needs a password", problems=[to_problem("python3 is missing")])
    assert "    python3 is missing" in render(data(gone=error)).splitlines()


def test_unresponsive_fleet_is_one_cause() -> None:
    errors = {
        f"worker-{n:03}": UnreachableError(
            f"SSH to 192.0.2.{n % 200} port 22: no answer within 10 s",
            hint=f"check the address: salt-run metalk8s_expand.check_ssh worker-{n:03}",
        )
        for n in range(1, 301)
    }
    assert render(data(**errors)).splitlines() == [
        "Preflight of 300 hosts: 300 hosts unreachable",
        "",
        "Unreachable:",
        "  worker-[001-300] (300 nodes), such as worker-001: SSH to 192.0.2.1 port 22: no",
        "    answer within 10 s",
        "    do next: check the address: salt-run metalk8s_expand.check_ssh worker-001",
    ]


def test_line_breaks_in_facts_do_not_break_lines() -> None:
    assert len(render(data(finding(found="a\n\tb\r\nc"))).splitlines()) == 4


@pytest.mark.parametrize("length", [10, 40, 200])
def test_preflight_with_long_texts_fits_into_terminal(length: int) -> None:
    texts = {
        key: " ".join([f"{key}{number}" for number in range(length)])
        for key in ("found", "wanted", "remedy")
    }
    error = UnreachableError("why " * length, hint="x" * length, log="log " * length)
    result = data(
        finding(f"{'n' * 63}", **texts), finding("b", "mac", "unknown", **texts), gone=error
    )
    text = render(result, height=None)
    assert max(map(len, text.splitlines())) <= DEFAULT_WIDTH
    kept = result.findings[0]
    assert all(word in text for word in f"{kept.found} {kept.wanted} {kept.hint}".split())
    assert len(render(result).splitlines()) <= MAX_HEIGHT
