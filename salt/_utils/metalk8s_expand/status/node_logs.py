"""The last lines of the logs of a node, without secrets, as data and as text.

Leave secrets out of the text of logs: keys, tokens, passwords, credentials of a kubeconfig. The
rules prefer to leave out too much. They keep the name of a secret, so that a reader sees what was
there.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from metalk8s_expand.sanitize import sanitize

Object = Mapping[str, Any]


REDACTED = "[left out]"
# Characters of a line. A rule reads a line more than once, which takes long for a long line.
LONGEST_READ = 8_000

# A name that ends in one of these words has a secret value. ``secretName`` and ``token-ttl`` do not
# end so.
_WORDS = (
    r"passwords?|passwd|passphrase|pwd|secrets?|tokens?|credentials?|api[-_]?keys?|access[-_]?keys?"
    r"|access[-_]?key[-_]?id|private[-_]?keys?|secret[-_]?keys?|encryption[-_]?keys?|session[-_]?keys?"
    r"|client[-_]key|client[-_]?key[-_]?data|client[-_]?certificate[-_]?data"
    r"|certificate[-_]?authority[-_]?data"
)
# ``tls.key`` of a Secret; the path of a key file is not a name.
_NAME = rf"(?<![\w./-])(?:[\w.-]*?(?:{_WORDS})|[\w-]+\.key)"
# A value ends with its quotation mark, or with the line. Within JSON in a string, each mark has
# backslashes.
_QUOTED = (
    r"(?:\"(?:[^\"\\]|\\.)*(?:\"|\\?$)|'(?:[^'\\]|\\.|'')*(?:'|\\?$)"
    r"|(?P<quote>\\+[\"']).*?(?:(?<!\\)(?P=quote)|$))"
)
_HEADERS = (
    "authorization|proxy-authorization|www-authenticate|cookie|set-cookie|x-auth-token|x-api-key"
    "|x-amz-security-token"
)

_RULES: tuple[tuple[re.Pattern[str], str], ...] = (
    # A header, to the end of the line: its value may have any form.
    (re.compile(rf"(?i)\b(?P<kept>(?:{_HEADERS})\\*[\"']?\s*[:=]).*"), rf"\g<kept> {REDACTED}"),
    # Options of a command line.
    (
        re.compile(
            rf"(?i)(?<![\w-])(?P<kept>--[\w-]*(?:{_WORDS})(?:=|\s+))(?:{_QUOTED}|[^\s\[]\S*)"
        ),
        rf"\g<kept>{REDACTED}",
    ),
    # Quoted values of JSON, of YAML and of structured log lines.
    (
        re.compile(rf"(?i)(?P<kept>{_NAME}\\*[\"']?\s*[:=]\s*){_QUOTED}"),
        rf"\g<kept>{REDACTED}",
    ),
    # A value without quotation marks of YAML may contain blanks.
    (
        re.compile(rf"(?i)(?P<kept>{_NAME}\\*[\"']?\s*:\s+)(?!\[left out\])\S.*"),
        rf"\g<kept>{REDACTED}",
    ),
    (
        re.compile(rf"(?i)(?P<kept>{_NAME}\\*[\"']?\s*[:=]\s*)(?!\[left out\])\S+"),
        rf"\g<kept>{REDACTED}",
    ),
    (re.compile(r"(?i)\b(?P<kept>bearer|basic)\s+(?!\[left out\])\S+"), rf"\g<kept> {REDACTED}"),
    # A JSON Web Token, as of a service account.
    (re.compile(r"\beyJ[\w-]{8,}(?:\.[\w-]*){0,4}"), REDACTED),
    # A bootstrap token of Kubernetes.
    (re.compile(r"(?<![\w.-])[a-z0-9]{6}\.[a-z0-9]{16}(?![\w.-])"), REDACTED),
    # The password of a URL.
    (
        re.compile(r"(?P<kept>(?<![a-z0-9+.-])[a-z][a-z0-9+.-]*://[^\s:/@]*:)[^\s/@]+(?=@)"),
        rf"\g<kept>{REDACTED}",
    ),
)
_BEGIN = re.compile(r"-----BEGIN [A-Z0-9 ]*PRIVATE KEY-----")
_END = re.compile(r"-----END [A-Z0-9 ]*PRIVATE KEY-----")
_WHOLE = re.compile(_BEGIN.pattern + "(?:(?!-----BEGIN).)*?" + _END.pattern)
_BASE64 = re.compile(r"(?:^|\s)[A-Za-z0-9+/=]{16,}$")
REDACTED_KEY = f"private key {REDACTED}"

SALT = "salt"
SSH = "ssh"
# Characters of one line: a line may hold a whole document.
LONGEST_SHOWN = 2000
MOST_STATE_LINES = 20
# No host reads as many lines.
MOST_TIMES = 1_000_000
_OVER = {SALT: "over Salt", SSH: "over SSH"}


def without_secrets(lines: Sequence[str]) -> list[str]:
    """Return the lines of a text with ``[left out]`` in place of each secret.

    A private key in several lines becomes one line. The text may begin or end within a key. Only
    the first ``LONGEST`` characters of a line remain.
    """
    kept: list[str] = []
    inside = False
    for line in lines:
        text = _WHOLE.sub(REDACTED_KEY, line)
        if _END.search(text):
            if not inside:
                # The last lines are the rest of a key whose first line is not in the text.
                while kept and _BASE64.search(kept[-1]):
                    kept.pop()
                kept.append(REDACTED_KEY)
            inside = False
            text = text[[match.end() for match in _END.finditer(text)][-1] :]
            if not text.strip():
                continue
        elif inside:
            continue
        begin = _BEGIN.search(text)
        if begin:
            kept.append(_without_secrets(text[: begin.start()]) + REDACTED_KEY)
            inside = True
            continue
        kept.append(_without_secrets(text))
    return kept


def _without_secrets(line: str) -> str:
    line = line[:LONGEST_READ]
    for pattern, replacement in _RULES:
        line = pattern.sub(replacement, line)
    return line


def sanitize_logs(parts: object, most_lines: int) -> list[dict[str, Any]] | None:
    """Return the parts that a host sends, without secrets and control characters.

    Each part has ``part`` (its name), ``source`` (the file or the command), ``lines``, ``times``
    (how often each line was logged), ``left_out`` (the number of lines that only inform and are
    left out), ``cut`` (whether the log has earlier lines), ``problem`` (why it has no lines, or
    None) and ``state`` (lines that say why the unit does not run; none if it runs). Return None if
    the answer has another form: a host can send any answer.
    """
    if not isinstance(parts, Sequence) or isinstance(parts, str):
        return None
    readable = []
    for item in parts:
        if not isinstance(item, Mapping) or not isinstance(item.get("lines"), Sequence):
            return None
        problem, state, times = item.get("problem"), item.get("state"), item.get("times")
        lines = list(map(str, item["lines"]))
        shown = _readable_lines(lines[-most_lines:])
        known_times = times[-most_lines:] if isinstance(times, list) else []
        if len(known_times) != len(shown):
            known_times = [1] * len(shown)
        readable.append(
            {
                "part": sanitize(item.get("part", "")),
                "source": sanitize(item.get("source", "")),
                "lines": shown,
                "times": [_number(count) or 1 for count in known_times],
                "left_out": _number(item.get("left_out")),
                "cut": bool(item.get("cut")) or len(lines) > most_lines,
                "problem": _readable_lines([str(problem)])[0] if problem else None,
                "state": _readable_lines(
                    [str(line) for line in state[:MOST_STATE_LINES]]
                    if isinstance(state, list)
                    else []
                ),
            }
        )
    return readable


def _number(value: object) -> int:
    return value if isinstance(value, int) and 0 < value <= MOST_TIMES else 0


def _readable_lines(lines: Sequence[str]) -> list[str]:
    readable = []
    # A tab is for people; it does not control the terminal.
    for line in without_secrets([line.expandtabs(4) for line in lines]):
        text = sanitize(line.rstrip("\r"))
        readable.append(text if len(text) <= LONGEST_SHOWN else f"{text[:LONGEST_SHOWN]}…")
    return readable


def render_node_logs(data: Object) -> str:
    """Return the text for the result of ``logs``."""
    blocks = [f"Logs of {data['node']}, {_OVER[data['over']]}, at most {data['lines']} lines each"]
    blocks += [f"- {note}" for note in data["notes"]]
    # The reader of a failed run wants to know first why a unit does not run.
    for item in sorted(data["parts"], key=lambda item: not item.get("state")):
        title = f"== {item['part']}: {item['source']}"
        if item["cut"]:
            title += " (its end)"
        times = item.get("times") or [1] * len(item["lines"])
        body = [
            *item.get("state", ()),
            *(
                line if number == 1 else f"{number} times: {line}"
                for line, number in zip(item["lines"], times, strict=True)
            ),
        ]
        if item["problem"]:
            body.append(f"({item['problem']})")
        if item.get("left_out"):
            body.append(f"({item['left_out']} lines that only inform are left out)")
        blocks.append("\n".join([title, *body]))
    return "\n\n".join(blocks)
