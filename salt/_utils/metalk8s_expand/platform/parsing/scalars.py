"""Strict parsers for single values in the pillar, in arguments and in annotations.

A parser is named for what it accepts. It returns the canonical value or raises InvalidValueError.
Those that are dataclasses expose their limits, from which ``docs/generate.py`` writes the schema.
"""

from __future__ import annotations

import base64
import ipaddress
import posixpath
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import date

from metalk8s_expand.platform.parsing import addresses

Parser = Callable[[object], str]

_DNS_LABEL = r"[a-z0-9]([-a-z0-9]*[a-z0-9])?"
_SUBDOMAIN = rf"{_DNS_LABEL}(\.{_DNS_LABEL})*"
_LABEL_NAME = r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?"
# Unlike a node name, a hostname may contain underscores and end with a dot. Resolvers treat any
# string of digits and dots as an IPv4 address.
_HOST_LABEL = r"[A-Za-z0-9_]([-A-Za-z0-9_]*[A-Za-z0-9_])?"
_HOSTNAME = re.compile(rf"(?=.{{1,253}}$)(?![0-9.]+$){_HOST_LABEL}(\.{_HOST_LABEL})*\.?")
PATH = r"/[A-Za-z0-9._@+-][A-Za-z0-9._/@+-]*"
HOST_KEY_TYPE = r"ssh-(ed25519|rsa)|ecdsa-sha2-nistp(256|384|521)|sk-[a-z0-9@.-]+"
# How many fields a public key has, including its type. All other types have three.
_KEY_FIELD_COUNTS = {"ssh-ed25519": 2, "sk-ecdsa-sha2-nistp256@openssh.com": 4}
# In Base64. The largest key that OpenSSH supports, RSA with 16,384 bits, has 2,764 characters.
_MAX_KEY_LENGTH = 4_096
BOOLEANS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


class InvalidValueError(ValueError):
    """A parser rejected a value. ``hint`` says what to write instead."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint


def _require_string(value: object, noun: str, hint: str) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, (int, float, date)):
        # The operator's own spelling is lost by now, so the value in the error may look foreign.
        hint = "write it in quotes: YAML reads 1.10 as 1.1, 22:22 as 1342, and on as True"
    raise InvalidValueError(f"is not {noun}", hint)


@dataclass(frozen=True)
class Pattern:
    """Accepts the strings that match in full. ``regex`` must also be valid in a JSON schema."""

    regex: str
    noun: str
    hint: str

    def __call__(self, value: object) -> str:
        string = _require_string(value, self.noun, self.hint)
        if not re.fullmatch(self.regex, string):
            raise InvalidValueError(f"is not {self.noun}", self.hint)
        return string


@dataclass(frozen=True)
class Except:
    """Accepts what ``parser`` does, apart from the strings that match ``regex`` in full."""

    parser: Parser
    regex: str
    hint: str

    def __call__(self, value: object) -> str:
        if isinstance(value, str) and re.fullmatch(self.regex, value):
            raise InvalidValueError("is a reserved name", self.hint)
        return self.parser(value)


@dataclass(frozen=True)
class Integer:
    low: int
    high: int

    def __call__(self, value: object) -> int:
        number = unquote_number(value)
        if isinstance(number, bool) or not isinstance(number, int):
            message = "is not a whole number"
        elif not self.low <= number <= self.high:
            message = "is out of range"
        else:
            return number
        raise InvalidValueError(message, f"write a number from {self.low} to {self.high}")


port = Integer(1, 65535)
text = Pattern(r"\s*\S[\s\S]*", "a string", "write a string that is not empty")
# It must not look like an ssh option, or contain anything that salt-ssh's shell expands.
user = Pattern(
    r"[A-Za-z0-9_.][A-Za-z0-9_.@+-]{0,127}",
    "a user name",
    "write the name of an account, such as root, jane.doe or jane@example.com",
)
# It becomes the value of a label.
version = Pattern(_LABEL_NAME, "a version", "write it in quotes, as '134.0.0'")
label_key = Pattern(
    rf"((?=[^/]{{1,253}}/){_SUBDOMAIN}/)?{_LABEL_NAME}",
    "a label key",
    "write name or prefix/name, in the syntax of Kubernetes",
)
label_value = Pattern(
    f"({_LABEL_NAME})?", "a label value", "write at most 63 letters, digits, '-', '_' and '.'"
)
# The kubelet writes its name to the label kubernetes.io/hostname, which limits its length.
_dns_name = Pattern(
    rf"(?=.{{1,63}}$){_SUBDOMAIN}",
    "a node name",
    "use lower-case letters, digits, '-' and '.' (RFC 1123), at most 63 characters",
)
# A node's name goes into its certificates, which must not be valid for the API server.
node_name = Except(
    _dns_name, r"(kubernetes|localhost)(\..*)?", "choose a name other than kubernetes and localhost"
)


def find_word(value: object, words: Iterable[str]) -> str | None:
    """Return the word that the value spells in any case."""
    spelling = value.lower() if isinstance(value, str) else None
    for word in words:
        if word.lower() == spelling:
            return word
    return None


def unquote_number(value: object) -> object:
    """Return the number in a string such as "22" or "0.5", and any other value unchanged."""
    if isinstance(value, str) and re.fullmatch(r"[0-9]{1,18}(\.[0-9]+)?", value):
        return float(value) if "." in value else int(value)
    return value


def boolean(value: object) -> bool:
    if isinstance(value, bool):
        return value
    if word := find_word(value, BOOLEANS):
        return BOOLEANS[word]
    raise InvalidValueError("is not a boolean", "write true or false")


def port_text(value: object) -> int:
    """Parse the port in an annotation, which is always a string."""
    return port(Pattern("[0-9]{1,5}", "a port", "write a number from 1 to 65535")(value))


def _parse_bare_address(string: str) -> addresses.Address | None:
    """Brackets belong to a URL, and a zone such as ``%eth0`` has no meaning on another host."""
    return None if "[" in string or "%" in string else addresses.parse_address(string)


def host(value: object) -> str:
    hint = "write an IP address or a DNS name, without user, port, scheme and brackets"
    name = _require_string(value, "a host", hint)
    if parsed := _parse_bare_address(name):
        return str(parsed)
    if not _HOSTNAME.fullmatch(name):
        raise InvalidValueError("is not a host", hint)
    return name


def address(value: object) -> str:
    hint = "write the node's one control-plane IP, without a mask; dual stack is not supported"
    parsed = _parse_bare_address(_require_string(value, "an IP address", hint))
    if parsed is None:
        raise InvalidValueError("is not an IP address", hint)
    if parsed.is_loopback or parsed.is_unspecified or parsed.is_multicast or parsed.is_link_local:
        raise InvalidValueError(
            "is not an address that other nodes can reach", "write the node's control-plane IP"
        )
    return str(parsed)


def cidr(value: object) -> str:
    hint = "write one such as 10.233.0.0/16, with all host bits zero; dual stack is not supported"
    network = _require_string(value, "a network", hint)
    try:
        return str(ipaddress.ip_network(network))
    except ValueError:
        raise InvalidValueError("is not a network", hint) from None


def absolute_path(value: object) -> str:
    """Accept only normalized paths, which are safe to compare by prefix."""
    if isinstance(value, str) and re.fullmatch(PATH, value) and posixpath.normpath(value) == value:
        return value
    raise InvalidValueError(
        "is not a plain absolute path", "write it from /, without '..', '//' or a final slash"
    )


def key_path(directory: str) -> Parser:
    """Return a parser for the path of an SSH private key, which must be inside ``directory``.

    The path may come from a Node annotation, which the node's kubelet can rewrite. A kubelet must
    not be able to make the master use any other file.
    """

    def parse(value: object) -> str:
        path = absolute_path(value)
        if not path.startswith(directory.rstrip("/") + "/"):
            hint = f"use a key inside {directory} (metalk8s_expand:key_directory)"
            raise InvalidValueError("is outside the key directory", hint)
        return path

    return parse


def host_key(value: object) -> str:
    """Return ``TYPE BASE64`` of an SSH public key, without its comment and known_hosts prefix.

    The Base64 may be several words: an editor may have wrapped it, and YAML folds the line breaks.
    """
    hint = "write the whole line in one of /etc/ssh/ssh_host_*_key.pub"
    words = iter(value.split() if isinstance(value, str) else ())
    key_type = next((word for word in words if re.fullmatch(HOST_KEY_TYPE, word)), None)
    if key_type is None:
        raise InvalidValueError("is not an SSH public key", hint)
    encoded = ""
    for word in words:
        encoded += word
        if _is_complete_key(key_type, encoded):
            return f"{key_type} {encoded}"
        if len(encoded) > _MAX_KEY_LENGTH:
            break
    raise InvalidValueError("is a part of an SSH public key, or damaged", hint)


def _is_complete_key(key_type: str, encoded: str) -> bool:
    """Return whether the Base64 data has exactly the length-prefixed fields of this key type."""
    try:
        data = base64.b64decode(encoded, validate=True)
    except ValueError:
        return False
    end = 0
    for _ in range(_KEY_FIELD_COUNTS.get(key_type, 3)):
        end += 4 + int.from_bytes(data[end : end + 4], "big")
    type_field = len(key_type).to_bytes(4, "big") + key_type.encode()
    return end == len(data) and data.startswith(type_field)
