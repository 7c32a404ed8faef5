"""Test how the logs that a host sends are validated, sanitized and rendered."""

from __future__ import annotations

import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.operations.status.node_logs import (
    MAX_LINE_LENGTH,
    LogsData,
    render_logs,
    sanitize_logs,
)
from metalk8s_expand.platform.sanitize import escape_control_chars


def build_log_entry(*lines: str, **overrides: Any) -> dict[str, Any]:
    return {"part": "kubelet", "source": "journalctl", "lines": list(lines), "cut": False, "problem": None, **overrides}  # fmt: skip


def test_control_characters_are_escaped_and_secrets_redacted() -> None:
    [sanitized] = (
        sanitize_logs([build_log_entry("a\x1b[2Jb\tc\r", "password: x", "z" * 5000)], 50) or []
    )
    assert sanitized["lines"][:2] == ["a\\x1b[2Jb  c", "password: [left out]"]
    assert len(sanitized["lines"][2]) == MAX_LINE_LENGTH + 1
    assert (sanitized["cut"], sanitized["problem"]) == (False, None)


def test_excess_lines_are_dropped() -> None:
    [sanitized] = sanitize_logs([build_log_entry("1", "2", "3")], 2) or []
    assert (sanitized["lines"], sanitized["cut"]) == (["2", "3"], True)


@pytest.mark.parametrize("response", [None, "'x' is not available.", {"a": 1}, [1], [{"lines": 3}], [{}]])  # fmt: skip
def test_malformed_response_is_rejected(response: object) -> None:
    assert sanitize_logs(response, 50) is None


@given(st.lists(st.text(), max_size=5))
def test_every_line_is_printable(lines: list[str]) -> None:
    [sanitized] = sanitize_logs([build_log_entry(*lines, problem="a\nb")], 50) or []
    assert all(
        escape_control_chars(line) == line for line in [*sanitized["lines"], sanitized["problem"]]
    )


@pytest.mark.parametrize(
    ("sent", "kept"), [([2, 3], [2, 3]), ([2], [1, 1]), ([2, 10**9], [1, 1]), ("ab", [1, 1])]
)
def test_only_plausible_counts_are_kept(sent: object, kept: list[int]) -> None:
    [part] = sanitize_logs([build_log_entry("a", "b", times=sent, left_out="x")], 50) or []
    assert (part["times"], part["left_out"]) == (kept, 0)


def test_text_has_the_stopped_unit_first() -> None:
    running = build_log_entry("up", times=[7], left_out=76, cut=True)
    parts = sanitize_logs([running, build_log_entry(state=["stopped"], problem="empty")], 2) or []
    text = render_logs(LogsData(node="w-1", over="ssh", lines=2, notes=["no Salt"], parts=parts))
    assert re.search("(?s)SSH.*no Salt.*stopped.*empty.*7 times: up.*76", text)
