"""Test how the logs that a host sends are validated, sanitized and rendered."""

from __future__ import annotations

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


def test_text_names_source_of_each_part() -> None:
    parts = (
        sanitize_logs([build_log_entry("x", cut=True), build_log_entry(problem="empty")], 2) or []
    )
    data: LogsData = {
        "node": "w-1",
        "over": "ssh",
        "lines": 2,
        "notes": ["Salt timed out"],
        "parts": parts,
    }
    assert render_logs(data) == (
        "Logs of w-1, over SSH, at most 2 lines each\n\n- Salt timed out\n\n"
        "== kubelet: journalctl (last lines)\nx\n\n== kubelet: journalctl\n(empty)"
    )
