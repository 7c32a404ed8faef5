"""Truncate and escape text from other systems before it is stored or printed."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Mapping
from typing import Any

# The default limit, in characters, for a string from another host, program or file.
MAX_TEXT_LENGTH = 2_000
# No real size, time or count is this large, and Python refuses to print very long integers.
MAX_INTEGER = 2**63
# No legitimate response is nested more deeply.
MAX_DEPTH = 50
# Unicode's control and format characters, line and paragraph separators, and surrogates.
_ESCAPED_CATEGORIES = ("Cc", "Cf", "Zl", "Zp", "Cs")
# A text is shortened between words, unless a word is unusually long.
_PARTIAL_LAST_WORD = re.compile(r" \S{0,60}\Z")
_PARTIAL_FIRST_WORD = re.compile(r"\A\S{0,60} ")
_ERROR_NUMBER = re.compile(r"\[Errno -?[0-9]+\] ")


def escape_control_chars(value: object) -> str:
    """Convert to a string and escape control and bidirectional characters, as in ``\\x1b``.

    Otherwise text from a host, the API, a job or a file could take over the operator's terminal, or
    use a newline to forge a log entry.
    """
    text = str(value)
    if text.isprintable():
        return text
    return "".join(map(_escape_character, text))


def _escape_character(character: str) -> str:
    if unicodedata.category(character) in _ESCAPED_CATEGORIES:
        return character.encode("unicode_escape").decode()
    return character


def escape_lines(text: str) -> str:
    """Escape control characters, but keep the line breaks."""
    return "\n".join(map(escape_control_chars, text.split("\n")))


def sanitize(value: object, max_length: int = MAX_TEXT_LENGTH) -> str:
    """Make a string from another host, program or file safe to store and to print.

    Call this wherever such a string enters the library. Control characters are escaped. A string
    longer than ``max_length`` loses its middle, because programs tend to say what they did at the
    start and why they failed at the end.
    """
    text = str(value)
    if len(text) > max_length:
        half = max_length // 2
        head = _PARTIAL_LAST_WORD.sub("", text[: half + 1])[:half]
        tail = _PARTIAL_FIRST_WORD.sub("", text[-half - 1 :])[-half:]
        text = f"{head} [{len(text) - len(head) - len(tail)} characters left out] {tail}"
    return escape_control_chars(text)


def quote_error(error: object) -> str:
    """Sanitize an exception's text, without the number that Python puts before an OS's message."""
    return sanitize(_ERROR_NUMBER.sub("", str(error)))


def sanitize_json(value: Any, depth: int = MAX_DEPTH) -> Any:
    """Apply ``sanitize`` to every string in parsed JSON, including the keys.

    Huge integers and values nested deeper than ``depth`` are replaced with a description, which
    schema validation then reports.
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
