"""The live view fits any terminal, and names the nodes that are in progress or have failed."""

from __future__ import annotations

from operator import attrgetter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.platform.console.formatting import format_duration
from metalk8s_expand.runs.output.live_view import (
    MAX_LINES,
    MIN_HEIGHT,
    MIN_WIDTH,
    ActiveNode,
    FinishedNode,
    LiveView,
    render_live_view,
)

NAME = attrgetter("name")
NAMES = st.text("abcdef-0123456789", min_size=1, max_size=60)
ACTIVE = st.builds(ActiveNode, NAMES, st.sampled_from(["deploy", "verify", "x"]), st.floats(0, 1e6), st.text("abc ", max_size=200))  # fmt: skip
ENDED = st.builds(FinishedNode, NAMES, st.floats(0, 1e6), st.text("abc ", max_size=200))


@given(
    st.lists(ACTIVE, max_size=100, unique_by=NAME),
    st.lists(ENDED, max_size=100, unique_by=NAME),
    st.integers(MIN_WIDTH, 300),
    st.integers(MIN_HEIGHT, 200),
)
def test_lines_fit_terminal(
    active: list[ActiveNode], ended: list[FinishedNode], width: int, height: int
) -> None:
    view = LiveView(active, ended, len(ended), 0, 200, 5.0)
    lines = render_live_view(view, width, height, color=False)
    assert len(lines) <= min(height - 1, MAX_LINES)
    assert max(map(len, lines)) < width
    assert f"{len(ended)}/200 finished" in lines[-1]


def test_view_of_run() -> None:
    view = LiveView(
        [
            ActiveNode("cp-1", "deploy", 75.2, "state 3 of 7 done in 4.8 s: Sync modules to cp-1"),
            ActiveNode("w-10", "verify", 3, "waiting for the node"),
        ],
        [FinishedNode("w-1", 59.6), FinishedNode("w-2", 0, "it broke")],
        finished=2,
        failed=1,
        total=6,
        elapsed=80,
    )
    assert render_live_view(view, 100, 24, color=False) == [
        "w-1   done    01:00",
        "w-2   FAILED         it broke",
        "cp-1  deploy  01:15  state 3 of 7 done in 4.8 s: Sync modules to cp-1",
        "w-10  verify  00:03  waiting for the node",
        "[01:20] 2/6 finished, 1 FAILED, 2 in progress, 2 waiting",
    ]


def test_narrow_terminal_keeps_messages_and_the_ends_of_names() -> None:
    node = ActiveNode("storage-rack-12-worker-007", "deploy", 75, 'running "Run the highstate"')
    assert render_live_view(LiveView([node], total=6, elapsed=80), 40, 24, color=False) == [
        "storage-r…orker-007  deploy  01:15",
        '  running "Run the highstate"',
        "[01:20] 0/6 finished, 1 in progress",
    ]


def test_nodes_that_do_not_fit_are_counted() -> None:
    active = [ActiveNode(f"w-{n}", "deploy", 1) for n in range(20)]
    lines = render_live_view(LiveView(active), 80, 8, color=False)
    assert len(lines) == 7
    assert lines[-2] == "15 more nodes are in progress"


def test_failed_nodes_are_shown_in_preference_to_others() -> None:
    ended = [FinishedNode("bad", 1, "x"), *(FinishedNode(f"w-{n}", 1) for n in range(50))]
    lines = render_live_view(LiveView([], ended, 51, 1), 80, 10, color=False)
    assert lines[0] == "45 more nodes are finished"
    assert lines[1].split() == ["bad", "FAILED", "x"]
    assert lines[-2].startswith("w-49")


def test_color_does_not_replace_words() -> None:
    view = LiveView([], [FinishedNode("a", 1, "x"), FinishedNode("b", 1)], 2, 1)
    plain = render_live_view(view, 80, 24, color=False)
    colored = render_live_view(view, 80, 24, color=True)
    assert [line.split("m", 1)[1].removesuffix("\x1b[0m") for line in colored] == plain
    assert not any("\x1b" in line for line in plain)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(-1, "0 s"), (59, "59 s"), (39.24, "39.2 s"), (60, "1 min 00 s"), (7500.4, "2 h 05 min")],
)
def test_duration(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text


@pytest.mark.parametrize("width", range(1, MIN_WIDTH))
def test_terminal_that_is_narrowed_during_a_run(width: int) -> None:
    node = ActiveNode("cp-1", "leave_registry", 75, "waiting for the registry agent")
    view = LiveView([node], [FinishedNode("w-2", 0, "it broke")], 1, 1, 6, 80)
    lines = render_live_view(view, width, 24, color=False)
    assert max(map(len, lines)) <= max(1, width - 1)
