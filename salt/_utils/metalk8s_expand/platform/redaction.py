"""Keep secrets that an operator has pasted into the wrong place out of error messages."""

from __future__ import annotations

import re

REDACTED = "[left out]"
REDACTED_KEY = f"private key {REDACTED}"

# A key may be cut off, and YAML or a shell may have replaced its line breaks.
_PRIVATE_KEY = re.compile(
    r"-{0,5} ?BEGIN [A-Z0-9 ]{0,30}PRIVATE KEY.*?(?:END [A-Z0-9 ]{0,30}PRIVATE KEY[A-Z ]{0,6}-*|\Z)"
    r"|PuTTY-User-Key-File-.*",
    re.DOTALL,
)
# A key pasted without BEGIN and END: base64 lines of 64 or more characters, then a shorter one.
_BASE64 = "[A-Za-z0-9+/=]"
_LINE_BREAK = r"(?:\s|\\[rn])+"
_ENCODED_LINES = re.compile(
    rf"(?<!{_BASE64}){_BASE64}{{64,}}(?:{_LINE_BREAK}{_BASE64}{{64,}})*"
    rf"(?:{_LINE_BREAK}[a-z]*[A-Z0-9+/=]{_BASE64}*)?"
)
# The encoded type of an SSH public key: ssh-rsa, ssh-ed25519 or ecdsa-sha2.
_PUBLIC_KEY_STARTS = ("AAAAB3NzaC1", "AAAAC3NzaC1", "AAAAE2VjZHNh")
# Matches ``password: value`` and ``token=value``, and also ``'password', value``, which is how
# Salt's ordered mappings print.
_NAMED_SECRET = re.compile(
    r"(?i)((?:password|passwd|passphrase|secret|token)(?:['\"]?\s*[:=]|',)\s*)\S.*", re.DOTALL
)
# Matches ``user:password`` before an at sign.
_USER_AND_PASSWORD = re.compile(r"(?<![\w.-])([\w.-]+:)(?!//)[^\s@]{1,200}(?=@)")


def redact_keys(text: str) -> str:
    """Replace private keys in the text with a placeholder, even if they lack the PEM markers."""
    text = _PRIVATE_KEY.sub(REDACTED_KEY, text)
    return _ENCODED_LINES.sub(_redact_encoded_lines, text)


def redact_value(text: str) -> str:
    """Redact private keys and passwords in an invalid input value that an error will quote.

    Do not use this on whole messages: a message about a node named "token" starts with
    ``node token: …``, which would be mistaken for a secret and redacted.
    """
    text = _NAMED_SECRET.sub(rf"\1{REDACTED}", redact_keys(text))
    return _USER_AND_PASSWORD.sub(rf"\1{REDACTED}", text)


def _redact_encoded_lines(match: re.Match[str]) -> str:
    """Return a placeholder for matched base64 text, unless it is a digest, path or public key."""
    text = match[0]
    first_line = text[:64]
    # Hexadecimal digests have one case only, and paths have many slashes.
    is_mixed_case = first_line != first_line.lower() and first_line != first_line.upper()
    is_path = first_line.startswith("/") and first_line.count("/") > 4
    if not is_mixed_case or is_path or text.startswith(_PUBLIC_KEY_STARTS):
        return text
    return REDACTED
