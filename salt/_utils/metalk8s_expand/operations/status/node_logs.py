"""Validate the logs that a node sends, remove secrets from them, and render them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypedDict

from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.remote.redact_logs import redact_lines
from metalk8s_expand.platform.sanitize import sanitize

# The limit for a returned line, in characters. A single log line can hold an entire document.
MAX_LINE_LENGTH = 2000
MAX_STATE_LINES = 20
# No host reads this many lines, so a larger count is invalid.
MAX_LINE_COUNT = 1_000_000


class Transport(StrEnum):
    SALT = "salt"
    SSH = "ssh"


class LogPart(TypedDict):
    """The last lines of one of a node's logs, such as the kubelet's."""

    # The name of the log, such as "kubelet".
    part: str
    # The file or the command that it was read from.
    source: str
    lines: list[str]
    # How many times each of the lines was logged.
    times: list[int]
    # The number of informational lines that were omitted.
    left_out: int
    # Whether the log has earlier lines.
    cut: bool
    # Why there are no lines.
    problem: str | None
    # Lines that explain why the systemd unit is not running. It is empty if the unit is running.
    state: list[str]


class LogsData(TypedDict):
    """The result of the ``logs`` command: the last lines of each of a node's logs."""

    node: str
    # The requested maximum number of lines per log.
    lines: int
    # A value of ``Transport``.
    over: str
    parts: list[LogPart]
    notes: list[str]


def sanitize_logs(response: object, max_lines: int) -> list[LogPart] | None:
    """Return the logs in a host's response, without secrets or control characters.

    A host can send anything, so return None unless the response is a list of logs.
    """
    if not isinstance(response, Sequence) or isinstance(response, str):
        return None
    parts = []
    for raw_part in response:
        if not isinstance(raw_part, Mapping) or not isinstance(raw_part.get("lines"), Sequence):
            return None
        raw_lines = [str(line) for line in raw_part["lines"]]
        lines = _sanitize_lines(raw_lines[-max_lines:])
        problem = raw_part.get("problem")
        parts.append(
            LogPart(
                part=sanitize(raw_part.get("part", "")),
                source=sanitize(raw_part.get("source", "")),
                lines=lines,
                times=_parse_repeat_counts(raw_part.get("times"), max_lines, len(lines)),
                left_out=_parse_count(raw_part.get("left_out"), default=0),
                cut=bool(raw_part.get("cut")) or len(raw_lines) > max_lines,
                problem=sanitize(problem) if problem else None,
                state=_sanitize_state(raw_part.get("state")),
            )
        )
    return parts


def _parse_repeat_counts(value: object, max_lines: int, line_count: int) -> list[int]:
    """Return one count per line, or all ones if the host's counts do not match its lines."""
    counts = value[-max_lines:] if isinstance(value, list) else []
    if len(counts) != line_count:
        return [1] * line_count
    return [_parse_count(count, default=1) for count in counts]


def _parse_count(value: object, default: int) -> int:
    if isinstance(value, int) and 0 < value <= MAX_LINE_COUNT:
        return value
    return default


def _sanitize_state(value: object) -> list[str]:
    if not isinstance(value, list):
        return []
    return _sanitize_lines([str(line) for line in value[:MAX_STATE_LINES]])


def _sanitize_lines(lines: Sequence[str]) -> list[str]:
    sanitized = []
    for line in redact_lines(lines):
        text = sanitize(line)
        if len(text) > MAX_LINE_LENGTH:
            text = f"{text[:MAX_LINE_LENGTH]}…"
        sanitized.append(text)
    return sanitized


def render_logs(data: LogsData) -> str:
    transport = "Salt" if data["over"] == Transport.SALT else "SSH"
    limit = format_count(data["lines"], "line")
    sections = [f"Logs of {data['node']}, over {transport}, at most {limit} each"]
    sections += [f"- {note}" for note in data["notes"]]
    # Units that are not running come first, because they usually explain a failed run.
    parts = sorted(data["parts"], key=lambda part: not part["state"])
    sections += [_format_log(part) for part in parts]
    return "\n\n".join(sections)


def _format_log(part: LogPart) -> str:
    heading = f"== {part['part']}: {part['source']}"
    if part["cut"]:
        heading += " (last lines)"
    lines = [heading, *part["state"]]
    for line, count in zip(part["lines"], part["times"], strict=True):
        lines.append(line if count == 1 else f"{count} times: {line}")
    if part["problem"]:
        lines.append(f"({part['problem']})")
    if part["left_out"]:
        lines.append(f"({format_count(part['left_out'], 'informational line')} omitted)")
    return "\n".join(lines)
