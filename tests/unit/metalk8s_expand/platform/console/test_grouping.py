"""Names and messages are merged, so that the output stays short and loses no node."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.platform.console.formatting import format_names
from metalk8s_expand.platform.console.messages import MAX_UNGROUPED, group_messages, group_rows
from metalk8s_expand.platform.messages import Notice, describe_node, label_with_node, to_notice


def about(name, message):
    return Notice("unreachable", message, name, prefix=f"node {name}: ")


def expand_ranges(text):
    match = re.fullmatch(r"(.*)\[([0-9,-]+)\](.*)", text)
    if not match:
        return [text]
    before, ranges, after = match.groups()
    return [
        f"{before}{str(number).zfill(len(first))}{after}"
        for first, _, last in (each.partition("-") for each in ranges.split(","))
        for number in range(int(first), int(last or first) + 1)
    ]


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("w-1 w-2 w-3 w-4 w-5", "w-1, w-2, w-3, w-4, w-5"),
        ("w-3 boot w-1 w-2 w-7 w-2", "w-[1-3,7], boot"),
        ("w-08 w-09 w-10 c-9 c-10 c-11", "w-[08-10], c-[9-11]"),
        ("r1-n2.x r1-n3.x r2-n2.x a b c", "r1-n[2-3].x, r2-n2.x, a, b, c"),
        ("ahost bhost chost dhost ehost w-1 w-2", "ahost, bhost, chost, dhost and 3 more"),
        ("w-10 w-12 w-14 w-16 w-18 w-20 w-22 w-24 w-26 w-28", "w-[10,12,14,16,18,20,22,24,26…"),
    ],
)
def test_many_names_become_ranges(names, expected):
    assert format_names(names.split(), 30) == expected


@given(st.lists(st.text("w019-", min_size=1, max_size=4), min_size=6, max_size=30, unique=True))
def test_every_name_is_in_one_range(names):
    ranges = format_names(names, 1000).split(", ")
    assert sorted(name for each in ranges for name in expand_ranges(each)) == sorted(names)


def test_equal_rows_are_merged_only_for_many_nodes():
    nodes = [(f"w-{n}", "ready") for n in range(MAX_UNGROUPED)]
    assert group_rows(nodes, lambda node: node) == [(node[0], [node]) for node in nodes]
    more = [*nodes, ("cp-1", "not ready")]
    assert group_rows(more, lambda node: node) == [("w-[0-15] (16)", nodes), ("cp-1", more[-1:])]


@pytest.mark.parametrize(
    ("messages", "expected"),
    [
        (
            [about(f"w-{n}", f"no answer of 192.0.2.{n}, see w-{n}") for n in range(1, 8)],
            ["w-[1-7] (7 nodes), such as w-1: no answer of 192.0.2.1, see w-1"],
        ),
        ([describe_node("gone", name, "is gone") for name in "xy"], ["x, y (2 nodes): is gone"]),
        ([about("x", "is off"), about("y", "is full")], ["node x: is off", "node y: is full"]),
        ([about("x", "is off")] * 2, ["node x: is off"]),
        ([about("x", "disk 1"), about("x", "disk 2")], ["node x: disk 1 (and 1 more like it)"]),
        ([to_notice(f"node {name}: off") for name in "xy"], ["node x: off", "node y: off"]),
        ([label_with_node("c", name, "ok") for name in "xyz"], ["x, y (2 nodes): ok", "z: ok"]),
    ],
)
def test_similar_messages_share_a_line(messages, expected):
    assert [line.text for line in group_messages(messages, known="xy")] == expected
