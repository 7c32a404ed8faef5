"""The live view fits any terminal, and names the nodes that are in progress or have failed."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.platform.console.formatting import format_duration
from metalk8s_expand.runs.output.live_view import DONE, FAILED, MAX_LINES, NodeRow, render_frame

ROWS = st.builds(
    NodeRow,
    st.text("abcdef-0123456789", min_size=1, max_size=60),
    st.sampled_from(["deploy", "leave_registry", DONE, FAILED]),
    st.sampled_from(["", "01:15", "1000:00"]),
    st.text("abc ", max_size=200),
)


@given(st.lists(ROWS, max_size=100), st.integers(1, 300), st.integers(3, 200))
def test_lines_fit_terminal(rows: list[NodeRow], width: int, height: int) -> None:
    lines = render_frame(rows, "0/6 finished", width, height, color=False)
    assert len(lines) <= min(height - 1, MAX_LINES)
    assert max(map(len, lines)) <= max(1, width - 1)


def test_narrow_terminal_keeps_messages_and_the_ends_of_names() -> None:
    row = NodeRow("storage-rack-12-worker-007", "deploy", "01:15", 'running "Run the highstate"')
    assert render_frame([row], "total", 40, 24, color=False) == [
        "storage-r…orker-007  deploy  01:15",
        '  running "Run the highstate"',
        "total",
    ]


def test_active_and_failed_nodes_are_shown_in_preference_to_others() -> None:
    rows = [NodeRow("busy", "deploy", ""), NodeRow("bad", FAILED, "")]
    rows += [NodeRow(f"w-{number}", DONE, "") for number in range(50)]
    lines = render_frame(rows, "total", 80, 6, color=False)
    assert [line.split()[0] for line in lines] == ["w-48", "w-49", "bad", "busy", "total"]


def test_color_does_not_replace_words() -> None:
    rows = [NodeRow("a", FAILED, "", "x"), NodeRow("b", DONE, "00:01")]
    plain, colored = (render_frame(rows, "total", 80, 24, color) for color in (False, True))
    assert [line.split("m", 1)[1].removesuffix("\x1b[0m") for line in colored] == plain
    assert not any("\x1b" in line for line in plain)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(-1, "0 s"), (59, "59 s"), (39.24, "39.2 s"), (60, "1 min 00 s"), (7500.4, "2 h 05 min")],
)
def test_duration(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text
