"""Compressing node names into ranges neither adds nor loses a name."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.platform.console.formatting import compress_names, format_names

NAMES = st.lists(st.text("ab01.-", min_size=1, max_size=6), max_size=20)
NUMBERED = st.lists(
    st.builds("{}{}{}".format, st.sampled_from(["w-", "cp-", "r1n", ""]),
              st.one_of(st.integers(0, 130).map(str), st.integers(0, 130).map("{:03}".format)),
              st.sampled_from(["", ".example"])),
    max_size=20,
)  # fmt: skip


def expanded(text: str) -> list[str]:
    """Return the names that a range stands for."""
    match = re.fullmatch(r"(.*)\[([0-9,-]+)\](.*)", text)
    if match is None:
        return [text]
    before, body, after = match.groups()
    names = []
    for part in body.split(","):
        first, _, last = part.partition("-")
        width = len(first) if first.startswith("0") else 0
        for number in range(int(first), int(last or first) + 1):
            names.append(f"{before}{str(number).zfill(width)}{after}")
    return names


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ([], []),
        (["w-1"], ["w-1"]),
        (["bootstrap"], ["bootstrap"]),
        (["w-1", "w-2", "w-3", "w-7"], ["w-[1-3,7]"]),
        (["w-3", "w-1", "w-2"], ["w-[1-3]"]),
        ([f"w-{n:02}" for n in range(8, 12)], ["w-[08-11]"]),
        ([f"w-{n:03}" for n in range(1, 301)], ["w-[001-300]"]),
        (["w-1", "w-01"], ["w-1", "w-01"]),
        (["r1-n2", "r1-n3", "r2-n2"], ["r1-n[2-3]", "r2-n2"]),
        (["w-1.example", "w-2.example"], ["w-[1-2].example"]),
        (["192.0.2.9", "192.0.2.10", "10.0.1.10"], ["192.0.2.[9-10]", "10.0.1.10"]),
        (["w-2", "infra", "w-1", "w-2"], ["w-[1-2]", "infra"]),
    ],
)
def test_ranges_of_names(names: list[str], expected: list[str]) -> None:
    assert list(compress_names(names)) == expected


@given(st.one_of(NAMES, NUMBERED))
def test_every_name_is_in_one_range(names: list[str]) -> None:
    found = [name for text in compress_names(names) for name in expanded(text)]
    assert sorted(found) == sorted(set(names))


def test_few_names_are_a_list_and_many_are_ranges() -> None:
    assert format_names([]) == ""
    assert format_names([f"w-{n}" for n in range(5)]) == "w-0, w-1, w-2, w-3, w-4"
    assert format_names([f"w-{n}" for n in range(6)]) == "w-[0-5]"


@given(st.one_of(NAMES, NUMBERED), st.integers(40, 200))
def test_list_of_many_names_is_bounded(names: list[str], longest: int) -> None:
    if len(names) > 5:
        assert len(format_names(names, longest)) <= longest + len(" and 20 more")


def test_list_of_unrelated_names_counts_the_others() -> None:
    names = [f"{letter}host" for letter in "abcdefghijklmnop"]
    assert format_names(names, 30) == "ahost, bhost, chost, dhost and 12 more"


def test_the_remainder_counts_names_and_not_ranges() -> None:
    names = ["infra-1", *(f"node-{number}" for number in range(0, 200, 2))]

    assert format_names(names, 30) == "infra-1 and 100 more"
