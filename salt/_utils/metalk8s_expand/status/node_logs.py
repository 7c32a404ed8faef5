"""Validate the logs that a node sends, and remove secrets and control characters from them.

Secrets are private keys, tokens, passwords and kubeconfig credentials. The rules err on the side of
redacting too much. They keep the name of each secret, so that a reader can tell what was there.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import TypedDict

from metalk8s_expand.enums import StrEnum
from metalk8s_expand.redaction import REDACTED, REDACTED_KEY
from metalk8s_expand.sanitize import sanitize

# Lines are truncated to this many characters before redaction. The patterns scan a line more than
# once, which is slow for very long lines.
MAX_SCANNED_LENGTH = 8_000
# The limit for a returned line, in characters. A single log line can hold an entire document.
MAX_LINE_LENGTH = 2000
MAX_STATE_LINES = 20
# No host reads this many lines, so a larger count is invalid.
MAX_LINE_COUNT = 1_000_000

# A field holds a secret if its name ends in one of these words. ``secretName`` and ``token-ttl``
# therefore do not match.
_SECRET_WORDS = (
    r"passwords?|passwd|passphrase|pwd|secrets?|tokens?|credentials?|api[-_]?keys?|access[-_]?keys?"
    r"|access[-_]?key[-_]?id|private[-_]?keys?|secret[-_]?keys?|encryption[-_]?keys?|session[-_]?keys?"
    r"|client[-_]key|client[-_]?key[-_]?data|client[-_]?certificate[-_]?data"
    r"|certificate[-_]?authority[-_]?data"
)
# The name of a secret field. This includes a Secret's ``tls.key``, but not the path of a key file.
_SECRET_NAME = rf"(?<![\w./-])(?:[\w.-]*?(?:{_SECRET_WORDS})|[\w-]+\.key)"
# A quoted value ends at its closing quote or at the end of the line. In JSON that is embedded in a
# string, the quotes are escaped with backslashes.
_QUOTED = (
    r"(?:\"(?:[^\"\\]|\\.)*(?:\"|\\?$)|'(?:[^'\\]|\\.|'')*(?:'|\\?$)"
    r"|(?P<quote>\\+[\"']).*?(?:(?<!\\)(?P=quote)|$))"
)
_SECRET_HEADERS = (
    "authorization|proxy-authorization|www-authenticate|cookie|set-cookie|x-auth-token|x-api-key"
    "|x-amz-security-token"
)

# Pairs of a pattern and its replacement, applied in order.
_RULES: tuple[tuple[re.Pattern[str], str], ...] = (
    # An HTTP header. Its value can have any form, so the rest of the line is redacted.
    (
        re.compile(rf"(?i)\b(?P<kept>(?:{_SECRET_HEADERS})\\*[\"']?\s*[:=]).*"),
        rf"\g<kept> {REDACTED}",
    ),
    # A command-line option.
    (
        re.compile(
            rf"(?i)(?<![\w-])(?P<kept>--[\w-]*(?:{_SECRET_WORDS})(?:=|\s+))(?:{_QUOTED}|[^\s\[]\S*)"
        ),
        rf"\g<kept>{REDACTED}",
    ),
    # A quoted value in JSON, YAML or a structured log line.
    (
        re.compile(rf"(?i)(?P<kept>{_SECRET_NAME}\\*[\"']?\s*[:=]\s*){_QUOTED}"),
        rf"\g<kept>{REDACTED}",
    ),
    # An unquoted YAML value, which may contain spaces.
    (
        re.compile(rf"(?i)(?P<kept>{_SECRET_NAME}\\*[\"']?\s*:\s+)(?!\[left out\])\S.*"),
        rf"\g<kept>{REDACTED}",
    ),
    # Any other unquoted value.
    (
        re.compile(rf"(?i)(?P<kept>{_SECRET_NAME}\\*[\"']?\s*[:=]\s*)(?!\[left out\])\S+"),
        rf"\g<kept>{REDACTED}",
    ),
    # HTTP credentials outside of a header.
    (re.compile(r"(?i)\b(?P<kept>bearer|basic)\s+(?!\[left out\])\S+"), rf"\g<kept> {REDACTED}"),
    # A JSON Web Token, such as a service account token.
    (re.compile(r"\beyJ[\w-]{8,}(?:\.[\w-]*){0,4}"), REDACTED),
    # A Kubernetes bootstrap token.
    (re.compile(r"(?<![\w.-])[a-z0-9]{6}\.[a-z0-9]{16}(?![\w.-])"), REDACTED),
    # The password in a URL.
    (
        re.compile(r"(?P<kept>(?<![a-z0-9+.-])[a-z][a-z0-9+.-]*://[^\s:/@]*:)[^\s/@]+(?=@)"),
        rf"\g<kept>{REDACTED}",
    ),
)
_KEY_BEGIN = re.compile(r"-----BEGIN [A-Z0-9 ]*PRIVATE KEY-----")
_KEY_END = re.compile(r"-----END [A-Z0-9 ]*PRIVATE KEY-----")
_WHOLE_KEY = re.compile(_KEY_BEGIN.pattern + "(?:(?!-----BEGIN).)*?" + _KEY_END.pattern)
_KEY_BODY = re.compile(r"(?:^|\s)[A-Za-z0-9+/=]{16,}$")


class Transport(StrEnum):
    """How the logs were fetched from the node."""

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


def redact_lines(lines: Sequence[str]) -> list[str]:
    """Replace each secret in the lines with ``[left out]``.

    A multi-line private key becomes a single line, even if the lines start or end in the middle of
    it. Very long lines are truncated.
    """
    redacted: list[str] = []
    in_key = False
    for line in lines:
        text = _WHOLE_KEY.sub(REDACTED_KEY, line)
        if _KEY_END.search(text):
            if not in_key:
                # The key began before the first line, so its body was taken for ordinary lines.
                # Remove them.
                while redacted and _KEY_BODY.search(redacted[-1]):
                    redacted.pop()
                redacted.append(REDACTED_KEY)
            in_key = False
            text = _KEY_END.split(text)[-1]
            if not text.strip():
                continue
        elif in_key:
            continue

        key_begin = _KEY_BEGIN.search(text)
        if key_begin:
            redacted.append(_redact_line(text[: key_begin.start()]) + REDACTED_KEY)
            in_key = True
        else:
            redacted.append(_redact_line(text))
    return redacted


def _redact_line(line: str) -> str:
    line = line[:MAX_SCANNED_LENGTH]
    for pattern, replacement in _RULES:
        line = pattern.sub(replacement, line)
    return line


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
                problem=_sanitize_lines([str(problem)])[0] if problem else None,
                state=_sanitize_state(raw_part.get("state")),
            )
        )
    return parts


def _parse_repeat_counts(value: object, max_lines: int, line_count: int) -> list[int]:
    """Validate the numbers that a host sent to say how often each log line was repeated.

    Return one count per line, or all ones if the counts do not match the lines.
    """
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
    # Tabs are harmless formatting. Expand them, or they would be escaped as control characters.
    expanded = [line.expandtabs(4) for line in lines]
    sanitized = []
    for line in redact_lines(expanded):
        text = sanitize(line.rstrip("\r"))
        if len(text) > MAX_LINE_LENGTH:
            text = f"{text[:MAX_LINE_LENGTH]}…"
        sanitized.append(text)
    return sanitized
