"""Redact, truncate and escape text from other systems before it is stored or printed."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from metalk8s_expand.platform.remote.redact_logs import redact, redact_lines

# The default limit, in characters, for a string from another host, program or file.
MAX_TEXT_LENGTH = 2_000
# No real size, time or count is this large, and Python refuses to print very long integers.
MAX_INTEGER = 2**63
# No legitimate response is nested more deeply.
MAX_DEPTH = 50
# Unicode's control and format characters, line and paragraph separators, surrogates, and unassigned
# code points, some of which YAML rejects even in a comment.
_ESCAPED_CATEGORIES = ("Cc", "Cf", "Zl", "Zp", "Cs", "Cn")
# A text is shortened between words, unless a word is unusually long.
_PARTIAL_LAST_WORD = re.compile(r" \S{0,60}\Z")
_PARTIAL_FIRST_WORD = re.compile(r"\A\S{0,60} ")
_ERROR_NUMBER = re.compile(r"\[Errno -?[0-9]+\] ")
# A name, an IPv4 address or a path. The library acts on these, so they are never taken for a token.
_NAME = re.compile(r"[a-z0-9./_-]*")
_PEM_MARKER = re.compile("-----(?:BEGIN|END) ")
_JINJA_START = re.compile(r"\{(?=[{%#])")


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


def escape_jinja(text: str) -> str:
    """Escape what Salt would run if the operator saved this output as an SLS.

    Jinja comes before YAML, so neither a comment nor quotes protect anything.
    """
    return _JINJA_START.sub(r"\\x7b", text)


def sanitize(value: object, max_length: int = MAX_TEXT_LENGTH) -> str:
    """Make a string from another host, program or file safe to store and to print.

    Call this wherever such a string enters the library. Do not cut or split it first: a part of a
    secret cannot be recognized. Secrets are redacted, and control characters are escaped. A string
    longer than ``max_length`` loses its middle, because programs tend to say what they did at the
    start and why they failed at the end.
    """
    return _shorten(_redact_unless_name(str(value)), max_length)


def _redact_unless_name(text: str) -> str:
    return text if _NAME.fullmatch(text) else redact(text)


def _shorten(text: str, max_length: int = MAX_TEXT_LENGTH) -> str:
    if len(text) > max_length:
        half = max_length // 2
        head = _PARTIAL_LAST_WORD.sub("", text[: half + 1])[:half]
        tail = _PARTIAL_FIRST_WORD.sub("", text[-half - 1 :])[-half:]
        text = f"{head} [{len(text) - len(head) - len(tail)} characters left out] {tail}"
    return escape_control_chars(text)


def quote_error(error: object) -> str:
    """Sanitize an exception's text, without the number that Python puts before an OS's message."""
    return sanitize(_ERROR_NUMBER.sub("", str(error)))


def sanitize_json(value: Any) -> Any:
    """Apply ``sanitize`` to every string in parsed JSON, including the keys.

    Huge integers and values nested too deeply are replaced with a description, which schema
    validation then reports.
    """
    return _clean_json(value, _shorten, MAX_DEPTH)


def redact_json(value: Any) -> Any:
    """Like ``sanitize_json``, for strings that are yet to be parsed and must stay whole."""
    return _clean_json(value, str, MAX_DEPTH)


def _clean_json(value: Any, finish: Callable[[str], str], depth: int) -> Any:
    if isinstance(value, str):
        return finish(_redact_unless_name(value))
    if isinstance(value, int):
        return value if -MAX_INTEGER < value < MAX_INTEGER else "a number of too many digits"
    if not isinstance(value, (Mapping, list, tuple)):
        return value
    if not depth:
        return "a value that is nested too deeply"
    clean = partial(_clean_json, finish=finish, depth=depth - 1)
    if isinstance(value, Mapping):
        return {clean(str(key)): clean(item) for key, item in value.items()}
    return list(map(finish, redact_lines(value)) if _has_pem_lines(value) else map(clean, value))


def _has_pem_lines(items: Sequence[Any]) -> bool:
    """On its own, a line of a certificate cannot be told from one of a private key."""
    return all(isinstance(item, str) for item in items) and any(map(_PEM_MARKER.search, items))
