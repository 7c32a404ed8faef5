"""Parse the snippets and outputs in the manual, so that tests run exactly what operators type.

A snippet is a fenced block of commands or of configuration. A marker above it says how it is tested.
The marker is an HTML comment, and applies to all snippets up to the next one:

``<!-- run -->``
    A lab test follows the page, and types its commands with ``tests/lab/book.py``. Each must exit with
    code 0; with ``<!-- run: exit code N -->``, the last one must exit with N.
``<!-- tested: tests/lab/test_x.py -->``
    These tests, separated by commas, run the snippet, possibly with other names and values.
``<!-- not tested: REASON -->``
    No test can run the snippet, for this reason.

A block of ``text`` is the output of the snippet before it. A line ``…`` stands for any number of lines.
A snippet of configuration names its file in a comment on its first line.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
GENERATED_PAGES = ("errors.md", "reference.md")
_TITLE = re.compile(r"#+ ([0-9]+)\. .+")
_MARK = re.compile(r" *<!-- (run|tested|not tested)(?:: (.+))? -->")
_FENCE = re.compile(r" *```([a-z-]*)")
_PROMPT = re.compile(r"(?:root@([a-z0-9-]+) )?[$#] (.+)")
_FUNCTION = re.compile(r"(?:\bmetalk8s_expand\.|[$#] metalk8s-expand )([a-z_]+)")
_OPTION = re.compile(r" ([a-z_]+)=")


@dataclass(frozen=True)
class Command:
    """A single-line command. ``where`` is the host in its prompt, or empty if there is none."""

    where: str
    text: str


@dataclass(frozen=True)
class Mark:
    """A parsed marker. All fields are empty for a block that has no marker."""

    is_run: bool = False
    code: int = 0
    tests: tuple[str, ...] = ()
    reason: str = ""

    @classmethod
    def parse(cls, kind: str, text: str = "") -> Mark:
        """Parse a marker from its kind and the text after the colon."""
        if kind == "tested":
            return cls(tests=tuple(re.split(r",\s*", text)))
        if kind == "not tested":
            return cls(reason=text)
        return cls(is_run=True, code=int(text.removeprefix("exit code ") or 0))


@dataclass(frozen=True)
class Block:
    """A snippet, with its location in the manual, its marker and its sample output."""

    page: str
    line: int
    lines: tuple[str, ...]
    mark: Mark = field(default_factory=Mark)
    shown: list[str] = field(default_factory=list)
    language: str = "console"

    @property
    def text(self) -> str:
        return "".join(f"{line}\n" for line in self.lines)

    @property
    def path(self) -> str:
        """Return the file that a snippet of configuration belongs in, if it names one."""
        return self.lines[0][2:] if self.lines[0].startswith("# /") and not self.commands else ""

    @property
    def names(self) -> set[str]:
        """Return the runner functions that the commands call, and the names of their arguments."""
        called = [line for line in self._joined() if _FUNCTION.search(line)]
        return {
            name for line in called for name in (*_FUNCTION.findall(line), *_OPTION.findall(line))
        }

    @property
    def commands(self) -> list[Command]:
        """Return the commands, with continuation lines joined."""
        if self.language != "console":
            return []
        matches = (_PROMPT.fullmatch(line) for line in self._joined())
        return [Command(match[1] or "", match[2]) for match in matches if match]

    @property
    def printed(self) -> list[str]:
        """Return the lines that are not commands."""
        return [line for line in self._joined() if not _PROMPT.fullmatch(line)]

    def _joined(self) -> list[str]:
        return re.sub(r" *\\\n *", " ", "\n".join(self.lines)).splitlines()

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"


def pages(top: Path = DOCS) -> list[Path]:
    """Return the pages of the manual that are written by hand."""
    paths = [*sorted(top.glob("*.md")), *sorted(top.glob("dev/*.md"))]
    return [path for path in paths if path.name not in GENERATED_PAGES]


def blocks(top: Path = DOCS) -> Iterator[Block]:
    """Yield every snippet of all pages, in the order of pages and lines."""
    for path in pages(top):
        yield from _blocks(path.name, path.read_text(encoding="utf-8").splitlines())


def steps(page: str) -> dict[int, list[Command]]:
    """Return the commands under each numbered heading of a page."""
    lines = (DOCS / page).read_text(encoding="utf-8").splitlines()
    headings = {
        number: int(heading[1])
        for number, line in enumerate(lines)
        if (heading := _TITLE.fullmatch(line))
    }
    commands_by_step: dict[int, list[Command]] = {step: [] for step in headings.values()}
    for block in _blocks(page, lines):
        above = [step for number, step in headings.items() if number < block.line]
        if above:
            commands_by_step[above[-1]] += block.commands
    return commands_by_step


def _blocks(page: str, lines: list[str]) -> Iterator[Block]:
    mark, page_blocks, number = Mark(), [], 0
    while number < len(lines):
        if marker := _MARK.fullmatch(lines[number]):
            mark = Mark.parse(marker[1], marker[2] or "")
        elif fence := _FENCE.fullmatch(lines[number]):
            end = next(
                index for index in range(number + 1, len(lines)) if lines[index].strip() == "```"
            )
            inner = textwrap.dedent("\n".join(lines[number + 1 : end])).splitlines()
            if fence[1] != "text":
                page_blocks.append(Block(page, number + 1, tuple(inner), mark, language=fence[1]))
            elif page_blocks:
                page_blocks[-1].shown.extend(inner)
            number = end
        number += 1
    yield from page_blocks
