"""Strict parsers of scalars, shared by the pillar, the arguments and the annotations."""

from __future__ import annotations

import base64
import ipaddress
import posixpath
import re
from collections.abc import Callable, Iterable

from metalk8s_expand.parsing import addresses

Parser = Callable[[object], str]

_LABEL = r"[a-z0-9]([-a-z0-9]*[a-z0-9])?"
_SUBDOMAIN = re.compile(rf"{_LABEL}(\.{_LABEL})*")
_QUALIFIED = re.compile(r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?")
# A host's name may have an underscore, which a node's name may not, and a final dot.
_HOST_LABEL = r"[a-z0-9_]([-a-z0-9_]*[a-z0-9_])?"
_HOST = re.compile(rf"(?i){_HOST_LABEL}(\.{_HOST_LABEL})*\.?")
# What ssh accepts as an account: no option, and nothing that the shell of salt-ssh replaces.
_USER = re.compile(r"[A-Za-z0-9_.][A-Za-z0-9_.@+-]{0,127}")
_PATH = re.compile(r"/[A-Za-z0-9._@+-][A-Za-z0-9._/@+-]*")
_HOST_KEY_TYPE = re.compile(r"ssh-(ed25519|rsa)|ecdsa-sha2-nistp(256|384|521)|sk-[a-z0-9@.-]+")
# The number of fields of a key, its type included; three for other types.
_KEY_FIELDS = {"ssh-ed25519": 2, "sk-ecdsa-sha2-nistp256@openssh.com": 4}
_TRUE = ("true", "yes", "on")
_FALSE = ("false", "no", "off")
# The kubelet writes its name to the label kubernetes.io/hostname, and a label's value has at most
# 63 characters.
MAX_NAME = 63
# Certificates and resolvers already use these names: the certificate of a node with such a name
# would be valid for the API server too.
RESERVED_NAMES = ("kubernetes", "localhost")


class InvalidValueError(ValueError):
    """A value that its parser refuses; ``remedy`` states what to write instead."""

    def __init__(self, message: str, remedy: str) -> None:
        super().__init__(message)
        self.message = message
        self.remedy = remedy


def _refuse_other_type(value: object, what: str) -> None:
    """Raise Invalid if YAML has read the plain text of a value as another type.

    The text itself is lost by then, so the remedy shows how YAML reads such texts.
    """
    if isinstance(value, bool):
        kind, read = "true or false", "on, yes and true as True, and off, no and false as False"
    elif isinstance(value, (int, float)):
        kind, read = "a number", "010 as 8, 22:22 as 1342 and 1.10 as 1.1"
    elif hasattr(value, "isoformat"):
        kind, read = "a date", "2026-01-31 as one"
    else:
        return
    raise InvalidValueError(
        f"is {kind} to YAML, not {what}", f"write it in quotes: YAML reads {read}"
    )


def text(value: object) -> str:
    _refuse_other_type(value, "a string")
    if not isinstance(value, str) or not value.strip():
        raise InvalidValueError(
            "is not a string", "write a non-empty string, quoted if it looks like a number"
        )
    return value


def boolean(value: object) -> bool:
    """Parse true, false, yes or no; unlike in Python, the string 'false' is false."""
    if isinstance(value, bool):
        return value
    if isinstance(value, str) and value.lower() in _TRUE + _FALSE:
        return value.lower() in _TRUE
    raise InvalidValueError("is not a boolean", "write true or false (yes, no)")


def integer(low: int, high: int) -> Callable[[object], int]:
    """Return a parser of whole numbers from ``low`` to ``high``, both included."""

    def parse(value: object) -> int:
        if isinstance(value, bool) or not isinstance(value, int):
            raise InvalidValueError(
                "is not a whole number", f"write a number from {low} to {high}, without quotes"
            )
        if not low <= value <= high:
            raise InvalidValueError("is out of range", f"write a number from {low} to {high}")
        return value

    return parse


def find_word(value: object, words: Iterable[str]) -> str | None:
    """Return the word of a closed set that the value spells, in any case, or None."""
    if not isinstance(value, str):
        return None
    return next((word for word in words if word.lower() == value.lower()), None)


def one_of(*words: str) -> Parser:
    """Return a parser that accepts only these words, in any case."""

    def parse(value: object) -> str:
        word = find_word(value, words)
        if word is None:
            raise InvalidValueError("is an unknown value", f"write one of {', '.join(words)}")
        return word

    return parse


port = integer(1, 65535)


def port_text(value: object) -> int:
    """Parse a port from a string, since values of annotations are strings."""
    if not isinstance(value, str) or not re.fullmatch(r"[0-9]{1,5}", value):
        raise InvalidValueError("is not a port", "write a number from 1 to 65535")
    return port(int(value))


def node_name(value: object) -> str:
    """Parse a node name as the kubelet registers it: RFC 1123 in lower case, 63 characters."""
    _refuse_other_type(value, "a node name")
    if not isinstance(value, str) or len(value) > MAX_NAME or not _SUBDOMAIN.fullmatch(value):
        raise InvalidValueError(
            "is not a node name",
            f"use lower-case letters, digits, '-' and '.' (RFC 1123), at most {MAX_NAME}"
            " characters",
        )
    if value.partition(".")[0] in RESERVED_NAMES:
        raise InvalidValueError(
            "is a reserved name", f"choose a name other than {', '.join(RESERVED_NAMES)}"
        )
    return value


def host(value: object) -> str:
    """Parse the IP address or DNS name that SSH connects to; an address becomes canonical."""
    name = text(value)
    if _is_address(name):
        return addresses.canonicalize(name)
    # Resolvers take a text of digits and dots for an IPv4 address.
    if len(name) <= 253 and _HOST.fullmatch(name) and not re.fullmatch(r"[0-9.]+", name):
        return name
    raise InvalidValueError(
        "is not a host",
        "write an IP address or a DNS name, without user, port, scheme and brackets",
    )


def address(value: object) -> str:
    """Parse the control-plane IP of a host and return its canonical form."""
    _refuse_other_type(value, "an IP address")
    if _is_several(value):
        raise InvalidValueError(
            "names several addresses",
            "write the address in the control-plane network: dual stack is not supported",
        )
    parsed = (
        addresses.parse_address(value) if isinstance(value, str) and _is_address(value) else None
    )
    if parsed is None:
        raise InvalidValueError(
            "is not an IP address",
            "write the node's control-plane IPv4 or IPv6 address, without mask and brackets",
        )
    if parsed.is_loopback or parsed.is_unspecified or parsed.is_multicast or parsed.is_link_local:
        raise InvalidValueError(
            "is not an address that other nodes can reach", "write the node's control-plane address"
        )
    return str(parsed)


def cidr(value: object) -> str:
    if _is_several(value):
        raise InvalidValueError(
            "names several networks", "write one of either family: dual stack is not supported"
        )
    network = text(value)
    try:
        return str(ipaddress.ip_network(network))
    except ValueError:
        raise InvalidValueError(
            "is not a network",
            "write it as 10.233.0.0/16 or fd00:233::/48, with all host bits zero",
        ) from None


def _text_of(pattern: re.Pattern[str], what: str, remedy: str) -> Parser:
    """Return a parser that accepts only texts of this pattern."""

    def parse(value: object) -> str:
        _refuse_other_type(value, what)
        if not isinstance(value, str) or not pattern.fullmatch(value):
            raise InvalidValueError(f"is not {what}", remedy)
        return value

    return parse


user = _text_of(
    _USER,
    "a user name",
    "write the name of an account, such as root, jane.doe or jane@example.com",
)
# It is the value of a label, too.
version = _text_of(_QUALIFIED, "a version", "write it quoted, as '2.0.0-dev'")
label_value = _text_of(
    re.compile(f"({_QUALIFIED.pattern})?"),
    "a label value",
    "write a string of at most 63 letters, digits, '-', '_', '.', in quotes",
)


def host_key(value: object) -> str:
    """Parse an SSH public key, and drop its comment and what known_hosts has before it.

    An editor may have wrapped the key, and YAML reads the end of a line as a blank.
    """
    remedy = "write the line of /etc/ssh/ssh_host_ed25519_key.pub"
    words = value.split() if isinstance(value, str) else []
    while words and not _HOST_KEY_TYPE.fullmatch(words[0]):
        del words[0]
    if len(words) < 2:
        raise InvalidValueError("is not an SSH public key", remedy)
    key = ""
    for word in words[1:]:
        key += word
        if _is_whole_key(words[0], key):
            return f"{words[0]} {key}"
    raise InvalidValueError(
        "is a part of an SSH public key, or damaged", f"{remedy}, with all characters"
    )


def _is_whole_key(kind: str, text: str) -> bool:
    """Return whether a text in Base64 has all fields of a key: each a length and its bytes."""
    try:
        data = base64.b64decode(text, validate=True)
    except ValueError:
        return False
    fields = []
    while data:
        end = 4 + int.from_bytes(data[:4], "big")
        if end > len(data):
            return False
        fields.append(data[4:end])
        data = data[end:]
    return len(fields) == _KEY_FIELDS.get(kind, 3) and fields[0] == kind.encode()


def key_path(directory: str) -> Callable[[object], str]:
    """Return a parser that accepts only private key paths inside a directory.

    A kubelet can rewrite the annotations of its Node, so paths outside are refused.
    """

    def parse(value: object) -> str:
        path = absolute_path(value)
        if not path.startswith(directory.rstrip("/") + "/"):
            raise InvalidValueError(
                "is outside the key directory",
                f"use a key inside {directory} (metalk8s_expand:key_directory)",
            )
        return path

    return parse


def absolute_path(value: object) -> str:
    """Parse an absolute path without '..' and '//', so that a comparison of prefixes is safe."""
    if (
        not isinstance(value, str)
        or not _PATH.fullmatch(value)
        or posixpath.normpath(value) != value
    ):
        raise InvalidValueError(
            "is not a plain absolute path", "write it from /, without '..', '//' or a final slash"
        )
    return value


def label_key(value: object) -> str:
    _refuse_other_type(value, "a label key")
    prefix, slash, name = value.rpartition("/") if isinstance(value, str) else ("", "", "")
    if not _QUALIFIED.fullmatch(name) or (
        slash and (len(prefix) > 253 or not _SUBDOMAIN.fullmatch(prefix))
    ):
        raise InvalidValueError(
            "is not a label key", "write name or prefix/name, in the syntax of Kubernetes"
        )
    return f"{prefix}{slash}{name}"


def _is_several(value: object) -> bool:
    return isinstance(value, (list, tuple)) or (isinstance(value, str) and "," in value)


def _is_address(value: str) -> bool:
    try:
        return not getattr(ipaddress.ip_address(value), "scope_id", None)
    except ValueError:
        return False
