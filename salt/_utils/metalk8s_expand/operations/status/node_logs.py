"""Make the logs that a host has sent safe to store and to print, and render them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal, TypedDict

from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.remote.redact_logs import redact_lines
from metalk8s_expand.platform.sanitize import sanitize

# One line of a log can hold a whole document.
MAX_LINE_LENGTH = 2000
MAX_STATE_LINES = 20
MAX_COUNT = 1_000_000


class LogPart(TypedDict):
    """The end of one log. The runner function ``logs`` documents the keys."""

    part: str
    source: str
    lines: list[str]
    times: list[int]
    left_out: int
    cut: bool
    problem: str | None
    state: list[str]


class LogsData(TypedDict):
    node: str
    lines: int
    over: Literal["salt", "ssh"]
    parts: list[LogPart]
    notes: list[str]


def sanitize_logs(response: object, max_lines: int) -> list[LogPart] | None:
    """A host can send anything, so return None unless it is a list of logs."""
    if isinstance(response, list) and all(
        isinstance(part, Mapping) and isinstance(part.get("lines"), list) for part in response
    ):
        return [_sanitize_part(part, max_lines) for part in response]
    return None


def _sanitize_part(part: Mapping[str, Any], max_lines: int) -> LogPart:
    lines = _sanitize_lines(part["lines"][-max_lines:])
    times = _get_list(part, "times")[-max_lines:]
    # Redaction joins the lines of a secret, after which the counts no longer line up.
    if len(times) != len(lines) or not all(map(_is_count, times)):
        times = [1] * len(lines)
    return LogPart(
        part=sanitize(part.get("part", "")),
        source=sanitize(part.get("source", "")),
        lines=lines,
        times=times,
        left_out=part["left_out"] if _is_count(part.get("left_out")) else 0,
        cut=bool(part.get("cut")) or len(part["lines"]) > max_lines,
        problem=sanitize(part["problem"]) if part.get("problem") else None,
        state=_sanitize_lines(_get_list(part, "state")[:MAX_STATE_LINES]),
    )


def _get_list(part: Mapping[str, Any], key: str) -> list[Any]:
    value = part.get(key)
    return value if isinstance(value, list) else []


def _is_count(value: object) -> bool:
    return isinstance(value, int) and 0 < value <= MAX_COUNT


def _sanitize_lines(lines: Sequence[object]) -> list[str]:
    safe = map(sanitize, redact_lines(list(map(str, lines))))
    return [f"{line[:MAX_LINE_LENGTH]}…" if len(line) > MAX_LINE_LENGTH else line for line in safe]


def render_logs(data: LogsData) -> str:
    transport = {"salt": "Salt", "ssh": "SSH"}[data["over"]]
    # A unit that is not running usually explains the rest.
    parts = sorted(data["parts"], key=lambda part: not part["state"])
    heading = f"Logs of {data['node']}, over {transport}"
    return "\n\n".join([heading, *data["notes"], *map(_format_part, parts)])


def _format_part(part: LogPart) -> str:
    heading = f"== {part['part']}: {part['source']}" + (" (last lines)" if part["cut"] else "")
    lines = [heading, *part["state"]]
    for line, times in zip(part["lines"], part["times"], strict=True):
        lines.append(line if times == 1 else f"{times} times: {line}")
    if part["problem"]:
        lines.append(f"({part['problem']})")
    if part["left_out"]:
        lines.append(f"({format_count(part['left_out'], 'informational line')} omitted)")
    return "\n".join(lines)
