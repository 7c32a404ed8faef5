"""Strict parsers for scalar values in the pillar, in arguments and in annotations.

Each parser is named for the type that it accepts, so that calls read like a schema:
``reader.take("port", scalars.port, 22)``. It returns the parsed value or raises InvalidValueError.
"""

from __future__ import annotations

import base64
import ipaddress
import posixpath
import re
from collections.abc import Callable, Iterable

from metalk8s_expand.platform.messages import Text
from metalk8s_expand.platform.parsing import addresses

Parser = Callable[[object], str]

_LABEL = r"[a-z0-9]([-a-z0-9]*[a-z0-9])?"
_SUBDOMAIN = re.compile(rf"{_LABEL}(\.{_LABEL})*")
_QUALIFIED_NAME = re.compile(r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?")
# Unlike a node name, a hostname may contain underscores and end with a dot.
_HOST_LABEL = r"[a-z0-9_]([-a-z0-9_]*[a-z0-9_])?"
_HOST = re.compile(rf"(?i){_HOST_LABEL}(\.{_HOST_LABEL})*\.?")
# A user name must not look like an ssh option, or contain anything that salt-ssh's shell expands.
_USER = re.compile(r"[A-Za-z0-9_.][A-Za-z0-9_.@+-]{0,127}")
_PATH = re.compile(r"/[A-Za-z0-9._@+-][A-Za-z0-9._/@+-]*")
_HOST_KEY_TYPE = re.compile(r"ssh-(ed25519|rsa)|ecdsa-sha2-nistp(256|384|521)|sk-[a-z0-9@.-]+")
# How many fields a public key has, including its type. All other types have three.
_KEY_FIELD_COUNTS = {"ssh-ed25519": 2, "sk-ecdsa-sha2-nistp256@openssh.com": 4}
_NUMBER = re.compile(r"[0-9]{1,18}(\.[0-9]+)?")
_TRUE = ("true", "yes", "on")
_FALSE = ("false", "no", "off")
# The kubelet writes its name to the label kubernetes.io/hostname, and a label's value has at most
# 63 characters.
MAX_NAME_LENGTH = 63
# A node's name goes into its certificates. The API server's certificate has these names too, so the
# certificate of a node with such a name would be valid for the API server.
RESERVED_NAMES = ("kubernetes", "localhost")


class InvalidValueError(ValueError):
    """A parser rejected a value. ``hint`` says what to write instead."""

    def __init__(self, message: str, hint: Text) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint


def _reject_yaml_conversion(value: object, expected: str) -> None:
    """Raise InvalidValueError if YAML has turned an unquoted string into another type.

    The original spelling is lost by now, so the hint gives examples of such conversions.
    """
    if isinstance(value, bool):
        actual = "true or false"
        examples = "on, yes and true as True, and off, no and false as False"
    elif isinstance(value, (int, float)):
        actual = "a number"
        examples = "010 as 8, 22:22 as 1342 and 1.10 as 1.1"
    elif hasattr(value, "isoformat"):
        actual = "a date"
        examples = "2026-01-31 as one"
    else:
        return
    raise InvalidValueError(
        f"is {actual} to YAML, not {expected}", f"write it in quotes: YAML reads {examples}"
    )


def text(value: object) -> str:
    _reject_yaml_conversion(value, "a string")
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


def unquote_number(value: object) -> object:
    """Return the number in a string such as "22" or "0.5", and any other value unchanged."""
    if not isinstance(value, str) or not _NUMBER.fullmatch(value):
        return value
    return float(value) if "." in value else int(value)


def integer(low: int, high: int) -> Callable[[object], int]:

    def parse(value: object) -> int:
        value = unquote_number(value)
        if isinstance(value, bool) or not isinstance(value, int):
            raise InvalidValueError("is not a whole number", f"write a number from {low} to {high}")
        if not low <= value <= high:
            raise InvalidValueError("is out of range", f"write a number from {low} to {high}")
        return value

    return parse


def find_word(value: object, words: Iterable[str]) -> str | None:
    if not isinstance(value, str):
        return None
    return next((word for word in words if word.lower() == value.lower()), None)


def one_of(*words: str) -> Parser:

    def parse(value: object) -> str:
        word = find_word(value, words)
        if word is None:
            raise InvalidValueError("is an unknown value", f"write one of {', '.join(words)}")
        return word

    return parse


port = integer(1, 65535)


def port_text(value: object) -> int:
    """Parse a port number given as a string, as it is in a Kubernetes annotation."""
    if not isinstance(value, str) or not re.fullmatch(r"[0-9]{1,5}", value):
        raise InvalidValueError("is not a port", "write a number from 1 to 65535")
    return port(int(value))


def node_name(value: object) -> str:
    """Parse a node name: lowercase RFC 1123, at most 63 characters, and not a reserved name."""
    _reject_yaml_conversion(value, "a node name")
    if (
        not isinstance(value, str)
        or len(value) > MAX_NAME_LENGTH
        or not _SUBDOMAIN.fullmatch(value)
    ):
        raise InvalidValueError(
            "is not a node name",
            f"use lower-case letters, digits, '-' and '.' (RFC 1123), at most {MAX_NAME_LENGTH}"
            " characters",
        )
    if value.partition(".")[0] in RESERVED_NAMES:
        raise InvalidValueError(
            "is a reserved name", f"choose a name other than {', '.join(RESERVED_NAMES)}"
        )
    return value


def host(value: object) -> str:
    """Parse the IP address or DNS name that SSH connects to. An address is canonicalized."""
    name = text(value)
    if _is_address(name):
        return addresses.canonicalize(name)
    # Resolvers treat any string of digits and dots as an IPv4 address.
    if len(name) <= 253 and _HOST.fullmatch(name) and not re.fullmatch(r"[0-9.]+", name):
        return name
    raise InvalidValueError(
        "is not a host",
        "write an IP address or a DNS name, without user, port, scheme and brackets",
    )


def address(value: object) -> str:
    """Parse the control-plane IP of a host and return its canonical form."""
    _reject_yaml_conversion(value, "an IP address")
    if _has_multiple_values(value):
        raise InvalidValueError(
            "names several addresses",
            "write the address in the control-plane network: dual stack is not supported",
        )
    parsed = None
    if isinstance(value, str) and _is_address(value):
        parsed = addresses.parse_address(value)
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
    if _has_multiple_values(value):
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


def _build_pattern_parser(pattern: re.Pattern[str], expected: str, hint: str) -> Parser:

    def parse(value: object) -> str:
        _reject_yaml_conversion(value, expected)
        if not isinstance(value, str) or not pattern.fullmatch(value):
            raise InvalidValueError(f"is not {expected}", hint)
        return value

    return parse


user = _build_pattern_parser(
    _USER,
    "a user name",
    "write the name of an account, such as root, jane.doe or jane@example.com",
)
# The version must also be a valid label value.
version = _build_pattern_parser(_QUALIFIED_NAME, "a version", "write it quoted, as '2.0.0-dev'")
label_value = _build_pattern_parser(
    re.compile(f"({_QUALIFIED_NAME.pattern})?"),
    "a label value",
    "write a string of at most 63 letters, digits, '-', '_', '.', in quotes",
)


def host_key(value: object) -> str:
    """Parse an SSH public key into ``TYPE BASE64``, dropping its comment and known_hosts prefix.

    The key may contain spaces: an editor may have wrapped it, and YAML folds line breaks into
    spaces.
    """
    hint = "write the line in one of /etc/ssh/ssh_host_*_key.pub"
    words = value.split() if isinstance(value, str) else []
    while words and not _HOST_KEY_TYPE.fullmatch(words[0]):
        del words[0]
    if len(words) < 2:
        raise InvalidValueError("is not an SSH public key", hint)
    key = ""
    for word in words[1:]:
        key += word
        if _is_complete_key(words[0], key):
            return f"{words[0]} {key}"
    raise InvalidValueError(
        "is a part of an SSH public key, or damaged", f"{hint}, with all characters"
    )


def _is_complete_key(key_type: str, encoded: str) -> bool:
    """Return whether the Base64 data has all the length-prefixed fields of this key type."""
    try:
        data = base64.b64decode(encoded, validate=True)
    except ValueError:
        return False
    fields = []
    while data:
        end = 4 + int.from_bytes(data[:4], "big")
        if end > len(data):
            return False
        fields.append(data[4:end])
        data = data[end:]
    return len(fields) == _KEY_FIELD_COUNTS.get(key_type, 3) and fields[0] == key_type.encode()


def key_path(directory: str) -> Callable[[object], str]:
    """Return a parser that accepts only paths of SSH private keys inside ``directory``.

    The path may come from a Node annotation, which the node's kubelet can rewrite. A kubelet must
    not be able to make the master use any other file.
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
    """Parse an absolute path without '..' or '//', so that it is safe to compare by prefix."""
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
    _reject_yaml_conversion(value, "a label key")
    key = value if isinstance(value, str) else ""
    prefix, slash, name = key.rpartition("/")
    is_prefix_valid = not slash or (len(prefix) <= 253 and _SUBDOMAIN.fullmatch(prefix))
    if not is_prefix_valid or not _QUALIFIED_NAME.fullmatch(name):
        raise InvalidValueError(
            "is not a label key", "write name or prefix/name, in the syntax of Kubernetes"
        )
    return key


def _has_multiple_values(value: object) -> bool:
    return isinstance(value, (list, tuple)) or (isinstance(value, str) and "," in value)


def _is_address(value: str) -> bool:
    try:
        return not getattr(ipaddress.ip_address(value), "scope_id", None)
    except ValueError:
        return False
