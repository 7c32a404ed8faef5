"""A document fits its width and height, and its style ranges match its text."""

from __future__ import annotations

import random
from typing import Any

import pytest

from metalk8s_expand.platform.console.text import (
    MAX_ENTRY_LINES,
    MAX_HEIGHT,
    MIN_WIDTH,
    Block,
    Paragraph,
    Segment,
    build_list_block,
    build_paragraph,
    lay_out,
    locate_styles,
    render_text,
    strip_styles,
)

# These cannot form a path or a command, which may exceed the width: see test_wrapping.py.
ALPHABET = "abceghij     _.,:é\x1b\u202e\n\t漢"
STYLES = ("", "good", "bad", "title")
SEEDS = pytest.mark.parametrize("seed", range(60))


class Source:
    """A source of random documents. Hypothesis draws them a thousand times slower."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)

    def segment(self) -> Segment:
        length = self.random.choice((0, 3, 20, 150))
        text = "".join(self.random.choice(ALPHABET) for _ in range(length))
        return Segment(text, self.random.choice(STYLES))

    def paragraph(self) -> Paragraph:
        parts = [self.segment() for _ in range(self.random.randrange(4))]
        return build_paragraph(*parts, indent=self.random.randrange(8))

    def block(self) -> Block:
        if self.random.random() < 0.5:
            entries = [
                tuple(self.paragraph() for _ in range(self.random.randint(1, 4)))
                for _ in range(self.random.choice((0, 1, 5, 80)))
            ]
            return Block(self.paragraph(), entries=tuple(entries))
        columns = self.random.randint(1, 6)
        rows = [
            tuple(self.segment() for _ in range(columns))
            for _ in range(self.random.choice((1, 5, 80)))
        ]
        return Block(header=("head",) * columns, rows=tuple(rows))

    def document(self) -> list[Block]:
        return [self.block() for _ in range(self.random.randrange(5))]


@pytest.mark.heavy
@SEEDS
def test_lines_are_at_most_as_wide_as_terminal(seed: int) -> None:
    blocks = Source(seed).document()
    for width in (1, 40, 80, 133):
        lines = render_text(blocks, width, None).split("\n")
        assert max(map(len, lines)) <= max(width, MIN_WIDTH)


@pytest.mark.heavy
@SEEDS
def test_document_is_at_most_as_high_as_its_limit(seed: int) -> None:
    blocks = Source(seed).document()
    heads = [Block(block.title, block.header, block.rows[:1]) for block in blocks]
    # Each block shows its first entry, of at most this many lines, and the number of the others.
    least = len(lay_out(heads, height=None)) + len(blocks) * (MAX_ENTRY_LINES + 2)
    assert len(lay_out(blocks)) <= max(MAX_HEIGHT, least)


@pytest.mark.heavy
@SEEDS
def test_style_ranges_match_the_text(seed: int) -> None:
    lines = lay_out(Source(seed).document())
    text = strip_styles(lines).split("\n")
    assert all(line.isprintable() for line in text)
    for number, start, end, style in locate_styles(lines):
        assert 0 <= start < end <= len(text[number])
        assert style in STYLES[1:]


def test_paragraph_wraps_at_spaces_and_keeps_styles() -> None:
    part = build_paragraph(
        Segment("Error: ", "bad"), "node w-1: the host ", Segment("refuses", "bad"), " it"
    )
    lines = lay_out([Block(part)], 40)
    assert strip_styles(lines).split("\n") == ["Error: node w-1: the host refuses it"]
    assert locate_styles(lines) == [(0, 0, 7, "bad"), (0, 26, 33, "bad")]
    narrow = render_text([Block(build_paragraph("word " * 12, indent=2))], 40).split("\n")
    assert narrow == ["  word word word word word word word", "    word word word word word"]


def test_word_that_is_wider_than_terminal_is_broken() -> None:
    assert render_text([Block(build_paragraph("x" * 90))], 40).split("\n") == [
        "x" * 40, "  " + "x" * 38, "  " + "x" * 12,
    ]  # fmt: skip


def test_parts_without_space_between_them_stay_together() -> None:
    assert render_text([Block(build_paragraph("run", Segment("x", "bad"), ": y"))]) == "runx: y"


def test_columns_shrink_until_table_fits() -> None:
    rows = (("w-1", Segment("a word " * 12, "bad")), ("w-2", "short"))
    table = Block(header=("node", "problem"), rows=rows)
    assert render_text([table], 40).split("\n") == [
        "node  problem",
        "w-1   a word a word a word a word a word",
        "      a word a word a word a word a word",
        "      a word a word",
        "w-2   short",
    ]


def test_entries_beyond_height_are_counted() -> None:
    items = [f"w-{number}: no answer" for number in range(100)]
    blocks = [
        build_list_block(build_paragraph("Problems:"), items, "problems"),
        Block(build_paragraph("the end")),
    ]
    lines = render_text(blocks, height=10).split("\n")
    assert len(lines) == 10
    assert lines[:2] == ["Problems:", "- w-0: no answer"]
    assert lines[-3:] == ["  … and 94 more problems: see --out=json", "", "the end"]


def test_text_of_a_host_cannot_forge_a_line() -> None:
    found: Any = render_text([build_list_block(None, ["w-1: a\x1b[2J\u2028b"])])
    assert found == r"- w-1: a\x1b[2J b"
