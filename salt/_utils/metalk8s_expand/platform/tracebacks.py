"""Keep the tracebacks of unexpected exceptions for the report, which outlives the master's log.

An exception's text may quote a secret, so only its type and its frames are kept.
"""

from __future__ import annotations

import traceback
from collections.abc import Iterable

from metalk8s_expand.platform.sanitize import sanitize

MAX_TRACEBACKS = 10
MAX_FRAMES = 40
MAX_CAUSES = 5

# The lines of each distinct traceback since the last call of ``take``.
_recorded: list[list[str]] = []


def record(error: BaseException) -> str:
    """Keep the traceback, and return a description such as "unexpected KeyError"."""
    description = f"unexpected {type(error).__name__}"
    extend([_format(error)])
    if isinstance(error, OSError) and error.strerror:
        return f"{description}: {sanitize(error.strerror)}"
    return description


def extend(tracebacks: Iterable[list[str]]) -> None:
    for lines in tracebacks:
        if lines not in _recorded and len(_recorded) < MAX_TRACEBACKS:
            _recorded.append(lines)


def has_any() -> bool:
    return bool(_recorded)


def take() -> list[list[str]]:
    """Return the recorded tracebacks, and forget them."""
    taken = list(_recorded)
    _recorded.clear()
    return taken


def _format(error: BaseException, depth: int = 0) -> list[str]:
    cause = error.__cause__ or error.__context__
    lines = _format(cause, depth + 1) if cause and depth < MAX_CAUSES else []
    for frame, number in list(traceback.walk_tb(error.__traceback__))[-MAX_FRAMES:]:
        lines.append(f"  {frame.f_globals.get('__name__')}:{number} in {frame.f_code.co_name}")
    return [*lines, type(error).__name__]
