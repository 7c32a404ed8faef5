"""Truncate and escape text from other systems before it is stored or printed."""

from __future__ import annotations

import unicodedata
from collections.abc import Mapping
from typing import Any

# Characters of one text of another machine, program or file, and of the whole message of an error.
MAX_TEXT_LENGTH = 2_000
# No size, time or count is larger. Python refuses to print a number of thousands of digits.
MAX_INTEGER = 2**63
MAX_DEPTH = 50


def escape_control_chars(value: object) -> str:
    """Return the value's text with control and direction characters as escapes, such as ``\\x1b``.

    Text of a host, of the API, of a job or of a file could otherwise control the operator's
    terminal, or forge a line of a log with a newline.
    """
    text = str(value)
    if text.isprintable():
        return text
    shown = []
    for character in text:
        # The categories of Unicode for control, format, line and paragraph separators.
        hidden = unicodedata.category(character) in ("Cc", "Cf", "Zl", "Zp", "Cs")
        shown.append(character.encode("unicode_escape").decode() if hidden else character)
    return "".join(shown)


def escape_lines(text: str) -> str:
    return "\n".join(map(escape_control_chars, text.split("\n")))


def sanitize(value: object, most: int = MAX_TEXT_LENGTH) -> str:
    """Return a text of another machine, program or file as errors, reports and records keep it.

    Every such text passes here when it enters. Control characters are escapes. Of a text with more
    than ``most`` characters, the beginning and the end remain: a program says there what it did and
    why it failed.
    """
    text = str(value)
    if len(text) > most:
        half = most // 2
        text = f"{text[:half]} [{len(text) - 2 * half} characters left out] {text[-half:]}"
    return escape_control_chars(text)


def sanitize_json(value: Any, depth: int = MAX_DEPTH) -> Any:
    """Return parsed JSON of another system with each text as ``foreign`` returns it, keys included.

    Numbers that Python does not print, and what is nested more deeply than any answer, become
    texts: the check of the answer's form then names them.
    """
    if isinstance(value, str):
        return sanitize(value)
    if isinstance(value, int):
        return value if -MAX_INTEGER < value < MAX_INTEGER else "a number of too many digits"
    if not isinstance(value, (Mapping, list, tuple)):
        return value
    if not depth:
        return "a value that is nested too deeply"
    if isinstance(value, Mapping):
        return {sanitize(key): sanitize_json(item, depth - 1) for key, item in value.items()}
    return [sanitize_json(item, depth - 1) for item in value]
