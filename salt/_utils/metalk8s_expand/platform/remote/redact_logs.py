"""The rules that remove secrets from text: keys, tokens, passwords and kubeconfig credentials.

They apply to logs and, through ``sanitize``, to all other text, often more than once. So they keep
the name of each secret, and leave alone their own placeholders and what the library acts on: names,
addresses, paths, digests, fingerprints, public keys and certificates. A host can send anything, so
every pattern must take linear time.

Minions without the library load this file too, so it must remain a single file that uses only the
standard library and runs on Python 3.6.
"""

import re
from typing import Any, Dict, List, Mapping, Match, Sequence

REDACTED = "[left out]"
REDACTED_KEY = f"private key {REDACTED}"

# Private keys

_KEY_END = re.compile(r"END [A-Z0-9 ]{0,30}PRIVATE KEY[A-Z ]{0,6}-*")
# A key may be cut off, and YAML or a shell may have replaced its line breaks.
_PRIVATE_KEY = re.compile(
    rf"(?:-{{1,5}} ?)?BEGIN [A-Z0-9 ]{{0,30}}PRIVATE KEY.*?(?:{_KEY_END.pattern}|\Z)"
    r"|PuTTY-User-Key-File-.*",
    re.DOTALL,
)
_BASE64 = "[A-Za-z0-9+/]"
_KEY_BODY = re.compile(r"(?:^|\s)(?:[A-Za-z0-9+/=]{16,}|(?:[A-Za-z0-9+/=]{4}){1,3})\r?$")

# Secrets that follow their name

# A field holds a secret if its name ends in one of these words. ``secretName`` and ``token-ttl``
# therefore do not match, and neither does sudo's NOPASSWD.
_WORDS = (
    r"(?P<password>passwords?|(?<!no)passwd|passphrase|pwd|bindpw|_pass)"
    r"|secrets?|tokens?|credentials?"
    r"|(?:api|access|private|secret|encryption|session)[-_]?keys?|access[-_]?key[-_]?id"
    r"|client[-_]key|client[-_]?(?:key|certificate)[-_]?data|certificate[-_]?authority[-_]?data"
    r"|\.key|(?<=\")auth"
)
_HEADERS = "authorization|www-authenticate|cookie|x-auth-token|x-api-key|x-amz-security-token"
_HAS_NAME = re.compile(f"{_WORDS}|{_HEADERS}")
_NAME = rf"(?<![\w.-])[\w.-]*?(?:{_WORDS})"
# In JSON that is embedded in a string, the quotes are escaped with backslashes.
_QUOTE = r"\\*[\"']"
_NAME_END = rf"(?:{_QUOTE})?\s*"
# A quoted value ends at its closing quote or at the end of the line.
_QUOTED = (
    r"[ub]?(?:\"(?:[^\"\\]|\\.)*(?:\"|\\?$)|'(?:[^'\\]|\\.|'')*(?:'|\\?$)"
    r"|(?P<quote>\\+[\"']).*?(?:(?<!\\)(?P=quote)|$))"
)
# A placeholder, a switch, the path of a file, the rest of a taint, or what is wrong with a key.
_HARMLESS = (
    r"(?:private key )?\[left out\]|(?:true|false|null|none)(?![^\s,;)}])"
    r"|/(?:etc|home|opt|root|run|srv|tmp|usr|var)\b"
    r"|(?:[\w.-]{0,63}:)?(?:NoSchedule|PreferNoSchedule|NoExecute)\b|is "
)
# How a reason starts, as in "failed to fetch token: the server …", or after a node named "token".
_REASON = (
    r"(?:an?|are|can|cannot|context|could|did|does|error|failed|has|its?|no|not|permission|the"
    r"|this|timed|unable|waiting|was|will) |[a-z]{1,20} \\*\""
)
# Each of these applies to one line, and keeps only the group ``kept``.
_NAMED_RULES = [
    re.compile(pattern, re.IGNORECASE)
    for pattern in (
        # An HTTP header. Its value can have any form.
        rf"\b(?P<kept>(?:{_HEADERS})(?:{_QUOTE})?\s*[:=]\s*)(?!\[left out\])\S.*",
        # A command-line option.
        rf"(?<![\w-])(?P<kept>--[\w-]*(?:{_WORDS})(?:=|\s+))(?!{_HARMLESS})(?:{_QUOTED}|\S+)",
        # A pair, which is how Salt's ordered mappings print.
        rf"(?P<kept>\(u?{_QUOTE}{_NAME}{_QUOTE},\s*)(?!{_HARMLESS})(?:{_QUOTED}|\S.*)",
        # An environment variable, as Kubernetes prints it.
        rf"(?P<kept>{_NAME}(?:{_QUOTE})?,\s*(?:{_QUOTE})?value{_NAME_END}[:=]\s*)"
        rf"(?!{_HARMLESS})(?:{_QUOTED}|\S+)",
        # A quoted value in JSON, YAML or a structured log line.
        rf"(?P<kept>{_NAME}{_NAME_END}[:=]\s*){_QUOTED}",
        # An unquoted YAML value, which may contain spaces, or a collection. After a slash, the
        # name is that of a file.
        rf"(?<!/)(?P<kept>{_NAME}{_NAME_END}(?::\s+|[:=](?=[\[{{])))"
        rf"(?!{_HARMLESS})(?(password)|(?!{_REASON}))\S.*",
        # Any other unquoted value. Between colons, the name is part of a pillar path.
        rf"(?<![/:])(?P<kept>{_NAME}{_NAME_END}:)(?!{_HARMLESS})\S+",
        rf"(?P<kept>{_NAME}{_NAME_END}=\s*)(?!{_HARMLESS})\S+",
    )
]
# In YAML and in Salt's output, a value may be on the following lines, which are indented further
# or are items of a list.
_BLOCK = re.compile(
    rf"^(?P<kept>(?P<indent> *)(?P<item>- )?{_NAME}:)[ |>+-]*\r?"
    r"(?:\n(?P=indent)(?(item)|-?) .*)+",
    re.IGNORECASE | re.MULTILINE,
)

# Secrets that are recognized by their form

_CREDENTIAL_RULES = [
    re.compile(pattern)
    for pattern in (
        # A line of wrapped base64 in a diff, as Salt logs it for a renewed kubeconfig. The last
        # line of such a key is too short to be recognized otherwise.
        r"(?m)(?<!\S)(?P<kept>[+-] {2,})(?:[A-Za-z0-9+/=]{4})+$",
        # HTTP credentials outside of a header, but not "invalid bearer token", nor the argument
        # after a node or a profile with such a name.
        r"(?<![\w,./-])(?P<kept>(?i:bearer|basic)[ \t]+)"
        r"(?!\[left out\]|[a-z_]{1,30}=[^=\s]|[A-Za-z][a-z]{0,13}(?![^\s,.:;\]\"]))\S+",
        # The password in a URL, which may have any character. A port or a digest is none.
        r"(?P<kept>//[^\s:/\[]{0,200}:)(?![0-9]{1,5}[/\"',])"
        r"(?:[^\s/]{1,2000}|[^\s@]{1,200})(?=@(?!sha[0-9]+:))",
        # What signs or authorizes a URL.
        r"(?i)(?P<kept>[?&](?:auth|key|sig|[\w-]{0,20}signature)=)(?!\[left out\])[^\s&]+",
        # A token in place of a URL's user.
        r"(?P<kept>https?://)[^\s:/@]+(?=@[^\s@/]*(?![^\s/]))",
        # The same without a URL, and as an option of curl.
        r"(?<![\w./:-])(?P<kept>[\w.-]+:)[^\s@/\"',]{1,200}(?=@(?!sha[0-9]+:))",
        r"(?P<kept> (?:-u|--user|--proxy-user)[ =][\w.@'\"-]+:)(?!\[left out\])\S+",
    )
]
_LINE_BREAK = r"(?:\s|\\[rn])+"
_WORD_START = r"(?:(?<![\w.-])|(?<=\\n))"
_ENCODED = re.compile(
    # These are matched only to be skipped.
    r"(?P<public>BEGIN (?:CERTIFICATE|(?:RSA )?PUBLIC KEY)[A-Z ]{0,10}-----[A-Za-z0-9+/=\s\\]*"
    rf"-----END|(?i:sha(?:384|512))[:-]{_BASE64}+)"
    # A key without BEGIN and END: lines of 64 or more characters, then a shorter one.
    rf"|(?<!{_BASE64})(?P<lines>{_BASE64}{{64,}}=*)(?:{_LINE_BREAK}{_BASE64}{{64,}}=*)*"
    rf"(?:{_LINE_BREAK}(?![a-z]*(?![A-Za-z0-9+/=])){_BASE64}+=*(?![\w+/=:-]))?"
    # A JSON Web Token, such as a service account token.
    r"|(?:\b|(?<=\\n))eyJ[\w-]{8,}(?:\.[\w-]*){0,4}"
    # A Kubernetes bootstrap token. Unlike most domains, it has digits between its letters.
    rf"|{_WORD_START}[a-z0-9]{{6}}\.(?=[a-z0-9]{{0,14}}[0-9][a-z])[a-z0-9]{{16}}(?![\w-]|\.\w)"
)
# The encoded start of an SSH or RSA public key, or a path, or a hexadecimal digest.
_NOT_A_KEY = re.compile(
    r"AAAA(?:B3NzaC1|C3NzaC1|E2VjZHNh|[GI]nNrL)|MII...ANBgkq|(?:/[^/]{0,15}){5}|.{0,32}[0-9a-f]{32}"
)


def redact(text: str) -> str:
    """Replace each secret in the text with a placeholder."""
    if "PRIVATE KEY" in text or "PuTTY" in text:
        text = _redact_key_ends(_PRIVATE_KEY.sub(REDACTED_KEY, text))
    # Most texts name no secret, and these rules are the slow ones.
    if _HAS_NAME.search(text.lower()):
        text = _BLOCK.sub(rf"\g<kept> {REDACTED}", text)
        text = "\n".join(map(_redact_named_values, text.split("\n")))
    for rule in _CREDENTIAL_RULES:
        text = rule.sub(_replace_value, text)
    return _ENCODED.sub(_replace_encoded, text)


def redact_log(log: Mapping[str, Any]) -> Dict[str, Any]:
    """Return a copy, without secrets, of one of the logs that ``read_logs.py`` collects."""
    return {
        **log,
        "lines": redact_lines(log["lines"]),
        "state": redact_lines(log["state"]),
        "problem": log["problem"] and redact(log["problem"]),
    }


def redact_lines(lines: Sequence[str]) -> List[str]:
    """Redact the lines together, because a secret may span several. It becomes a single line.

    Tabs and trailing carriage returns are harmless formatting, which would otherwise be escaped as
    control characters.
    """
    text = "\n".join(line.expandtabs(4).rstrip("\r") for line in lines)
    return redact(text).split("\n") if lines else []


def _redact_key_ends(text: str) -> str:
    """Remove what is left of a key that began before the text did."""
    lines: List[str] = []
    for line in text.split("\n"):
        *bodies, rest = _KEY_END.split(line)
        while bodies and lines and _KEY_BODY.search(lines[-1]):
            lines.pop()
        lines.append(REDACTED_KEY + rest if bodies else line)
    return "\n".join(lines)


def _redact_named_values(line: str) -> str:
    for rule in _NAMED_RULES:
        line = rule.sub(_replace_value, line)
    return line


def _replace_value(match: Match[str]) -> str:
    return match.group("kept") + REDACTED


def _replace_encoded(match: Match[str]) -> str:
    start = (match.group("lines") or "")[:64]
    has_one_case = start in (start.lower(), start.upper())
    if match.group("public") or (start and (has_one_case or _NOT_A_KEY.match(start))):
        return match.group()
    return REDACTED
