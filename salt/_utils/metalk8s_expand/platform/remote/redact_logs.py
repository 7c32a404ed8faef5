"""Remove secrets from log lines.

Secrets are private keys, tokens, passwords and kubeconfig credentials. The rules err on the side of
redacting too much. They keep the name of each secret, so that a reader can tell what was there.

Minions without the library load this file too, so it must remain a single file that uses only the
standard library and runs on Python 3.6.
"""

import re
from typing import Any, Dict, List, Mapping, Pattern, Sequence, Tuple

# The same placeholders as in ``redaction.py``, which this file cannot import.
REDACTED = "[left out]"
REDACTED_KEY = f"private key {REDACTED}"

# Lines are truncated to this many characters before redaction. The patterns scan a line more than
# once, which is slow for very long lines.
MAX_SCANNED_LENGTH = 8_000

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
_RULES: Tuple[Tuple[Pattern[str], str], ...] = (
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


def redact_log(log: Mapping[str, Any]) -> Dict[str, Any]:
    """Return a copy, without secrets, of one of the logs that ``read_logs.py`` collects."""
    problem = log["problem"]
    return {
        **log,
        "lines": redact_for_display(log["lines"]),
        "state": redact_for_display(log["state"]),
        "problem": "".join(redact_for_display([problem])) if problem else None,
    }


def redact_for_display(lines: Sequence[str]) -> List[str]:
    """Redact the lines, expand their tabs and remove their trailing carriage returns.

    Both are harmless formatting, which would otherwise be escaped as control characters.
    """
    expanded = [line.expandtabs(4) for line in lines]
    return [line.rstrip("\r") for line in redact_lines(expanded)]


def redact_lines(lines: Sequence[str]) -> List[str]:
    """Replace each secret in the lines with ``[left out]``.

    A multi-line private key becomes a single line, even if the lines start or end in the middle of
    it. Very long lines are truncated.
    """
    redacted: List[str] = []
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
