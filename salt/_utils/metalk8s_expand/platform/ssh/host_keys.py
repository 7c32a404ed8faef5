"""Public host keys: those that a host offers, and those that known_hosts has for it."""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.ssh import process

# The names of key types in sshd's file names. All other types are ECDSA.
KEYSCAN_TYPES = {"ssh-ed25519": "ed25519", "ssh-rsa": "rsa", "ssh-dss": "dsa"}
# Strict, because the keys come from the network, and go into the declaration.
KEY_LINE = re.compile(r"^[^#\s]\S* ([a-z0-9@.-]{1,64}) ([A-Za-z0-9+/]{16,4096}={0,2})$", re.M)
# Stands for the keys of a host whose lookup has failed. It contradicts every real key.
UNREADABLE_KEY = "unreadable"


@dataclass(frozen=True)
class HostKey:
    kind: str
    # In base64.
    key: str

    @property
    def line(self) -> str:
        """The format of a ``.pub`` file, which the declaration also uses."""
        return f"{self.kind} {self.key}"

    @property
    def fingerprint(self) -> str:
        """The format of ``ssh-keygen -l``."""
        try:
            digest = hashlib.sha256(base64.b64decode(self.key)).digest()
        except ValueError:
            return "an unreadable key"
        return "SHA256:" + base64.b64encode(digest).decode().rstrip("=")


def parse_offered_keys(text: str) -> list[HostKey]:
    """Return the well-formed keys in the output of ``ssh-keyscan``, ed25519 first."""
    keys = {HostKey(*fields) for fields in KEY_LINE.findall(text)}
    return sorted(keys, key=lambda key: (key.kind != "ssh-ed25519", key.line))


class KnownHosts:
    """The entries of known_hosts, with each key as its ``line``.

    OpenSSH matches hashed names and wildcards, which takes a process for each host. Plain names are
    indexed, so that the usual file costs none, however large the cluster is.
    """

    def __init__(self, text: str) -> None:
        self._named: dict[str, set[str]] = {}
        # The lines that only OpenSSH can match.
        self.patterns: list[str] = []
        # The keys that are revoked for any host.
        self.revoked: set[str] = set()
        for marker, names, key in _split_entries(text):
            if marker == "@revoked":
                self.revoked.add(key)
            elif set(names) & set("|*?!"):
                self.patterns.append(f"{names} {key}\n")
            else:
                for name in names.lower().split(","):
                    self._named.setdefault(name, set()).add(key)

    def is_named(self, host: str, port: int) -> bool:
        return _format_name(host, port) in self._named

    def find_keys(self, host: str, port: int) -> set[str]:
        name = _format_name(host, port)
        matched = match_patterns(name, self.patterns) if self.patterns else set()
        return self._named.get(name, set()) | matched


def match_patterns(name: str, lines: Iterable[str]) -> set[str]:
    arguments = ["ssh-keygen", "-F", name, "-f", "/dev/stdin"]
    with suppress(FileNotFoundError, UnreachableError):
        result = process.run_program(arguments, "".join(lines))
        # It exits with 1 if nothing matches.
        if result.returncode in (0, 1):
            return {key for _, _, key in _split_entries(result.stdout)}
    return {UNREADABLE_KEY}


def read_known_hosts(paths: Iterable[str]) -> KnownHosts:
    """Missing files count as empty."""
    texts = []
    for path in paths:
        with suppress(OSError):
            texts.append(Path(path).read_text(errors="replace"))
    return _parse("\n".join(texts))


# A run reads the files for each connection, and they rarely change.
_parse = lru_cache(maxsize=1)(KnownHosts)


def _split_entries(text: str) -> Iterable[tuple[str, str, str]]:
    """Yield the marker, the host names and the key of each entry."""
    for fields in map(str.split, text.splitlines()):
        marker = fields.pop(0) if fields and fields[0].startswith("@") else ""
        if len(fields) >= 3 and not fields[0].startswith("#"):
            yield marker, fields[0], f"{fields[1]} {fields[2]}"


def _format_name(host: str, port: int) -> str:
    name = host.strip("[]").lower()
    return name if port == 22 else f"[{name}]:{port}"
