"""Choose where to break a line of text, without splitting a path, a URL or a command.

Operators copy these from the output, so a line that is too long is better than a split one.

Messages are plain strings, also in stored reports, so commands are recognized by their shape. A
command starts with the name of a program. It ends at punctuation outside quotes, such as "; ", or
where English resumes. A mistake in the other direction only keeps a few words on one line.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

# These start a command wherever they appear.
_PROGRAMS = (
    r"salt(?:-(?:run|call|key|ssh|cp))?|ssh(?:-(?:keygen|keyscan|copy-id|add))?|sshd|scp|sudo"
    r"|[a-z]+ctl|systemd-[a-z-]+|kubeadm|ctr|dnf|yum|rpm|apt(?:-get)?|dpkg|pip3?|python3"
    r"|subscription-manager|firewall-cmd|ip6?tables(?:-save)?|nft|ufw|ip|ss|nmcli|ethtool|getent"
    r"|curl|openssl|chronyc|modprobe|swapoff|umount|findmnt|restorecon|setenforce|semanage|grubby"
    r"|rm|mv|cp|ln|ls|df|du|mkdir|chmod|chown|chage|usermod|visudo|passwd"  # codespell:ignore chage
    r"|tracepath|xfs_[a-z]+|dmesg|fuser|lsof|lsblk|bash|sh|cat|echo|printf|sed|grep|tee|\S+\.sh"
)
# These are also English words, so they start a command only before something like an argument.
_AMBIGUOUS_PROGRAMS = r"find|kill|mount|ping|touch"
_COMMAND_START = re.compile(
    rf"""(?<![^ (`])(?:
        (?:{_PROGRAMS})(?=\ )
        | (?:{_AMBIGUOUS_PROGRAMS})(?=\ [-/'"$A-Z0-9])
        # Any other program, after the words with which hints say where to run it,
        | (?:(?<=\ run:\ )|(?<=\ there:\ )|(?<=on\ the\ host:\ )|(?<=bootstrap\ node:\ ))
          (?!(?:the|an?|it|its|no|not)\ )[a-z/][\w./-]*(?=\ )
        # or if it follows a colon and soon has an option.
        | (?<=:\ )[a-z/][\w./-]*(?=(?:\ [\w./=-]+){{0,2}}\ --?[a-zA-Z])
    )""",
    re.VERBOSE,
)
# A space and one shell word. An apostrophe after a letter, as in "host's", opens no quotation.
_ARGUMENT = re.compile(r""" ((?:(?<!\w)'[^']*'|"[^"]*"|\$\([^()]*\)|\S)+)""")
# Words that no suggested command has as an argument.
_ENGLISH = re.compile(
    r" (?:\(|(?:(?:as|at|by|for|from|in|of|on|to|with) )?(?:the|an?|this|that|its|each|every) "
    r"|(?:and|or|then|again|which|because|but|so|is|are|was|has|does|did|can|cannot|may|must|will"
    r"|would|shows|needs|requires|refuses|reports|verifies|rejects|drops|sends|offers|finds|uses"
    r"|failed|exited|timed)[,;:.]?(?: |$))"
)
# The end of a clause. "chown root: /path" and "cp FILE . && …" continue.
_CLAUSE_END = re.compile(r"[;,] |: (?![-/])|(?<! )\. ")
# A word, or a quoted path with spaces.
_WORD = re.compile(r"""\(?(?:'/[^']*'|"/[^"]*")\S*|\S+""")


class Span(NamedTuple):
    """The position of a piece of text."""

    start: int
    end: int


class _Unit(NamedTuple):
    """A word or a whole command: text that moves to the next line as one."""

    start: int
    end: int
    # Whether it stays in one piece even if it is longer than a line.
    is_protected: bool


def wrap(text: str, width: int, next_width: int | None = None) -> list[Span]:
    """Return the position of each line in ``text``, whose words are separated by single spaces.

    The first line has room for ``width`` characters, and the others for ``next_width``. A path or
    a command that does not fit gets a longer line of its own. Other words are split if necessary.
    """
    if len(text) <= width:
        return [Span(0, len(text))]
    width = max(width, 1)
    next_width = width if next_width is None else max(next_width, 1)
    lines: list[Span] = []
    for start, end, is_protected in _split_units(text):
        if lines and end - lines[-1].start <= (width if len(lines) == 1 else next_width):
            lines[-1] = Span(lines[-1].start, end)
            continue
        position = start
        while position < end:
            limit = next_width if lines else width
            line_end = end if is_protected else min(position + limit, end)
            lines.append(Span(position, line_end))
            position = line_end
    return lines or [Span(0, 0)]


def measure_longest_unit(text: str) -> int:
    """Return the length of the longest word or command in ``text``."""
    return max((unit.end - unit.start for unit in _split_units(text)), default=0)


def _split_units(text: str) -> Iterator[_Unit]:
    position = 0
    while word := _WORD.search(text, position):
        start, end = word.span()
        is_enclosed = text[start] in "(`"
        program = _COMMAND_START.match(text, start + is_enclosed)
        if program:
            end = _find_command_end(text, program.end(), is_enclosed)
        yield _Unit(start, end, bool(program) or "/" in word.group())
        position = end


def _find_command_end(text: str, position: int, is_enclosed: bool) -> int:
    """Return where the arguments that start at ``position`` end, including their punctuation."""
    while not _ENGLISH.match(text, position) and (argument := _ARGUMENT.match(text, position)):
        position = argument.end()
        if _CLAUSE_END.match(text, position - 1):
            break
        if is_enclosed and text[position - 1] in ")`":
            break
    return position
