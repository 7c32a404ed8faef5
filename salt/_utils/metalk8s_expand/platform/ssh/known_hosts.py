"""Look hosts up in known_hosts files, without starting ``ssh-keygen`` for each."""

from __future__ import annotations

import base64
import hmac
from collections.abc import Iterable
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import lru_cache
from pathlib import Path

from metalk8s_expand.platform.ssh.host_keys import REVOKED_MARKER, format_known_name

# OpenSSH reads this file unless the roster names another GlobalKnownHostsFile.
SYSTEM_KNOWN_HOSTS = "/etc/ssh/ssh_known_hosts"
HASHED_NAME_PREFIX = "|1|"


class KnownHosts:
    """The entries of known_hosts files."""

    def __init__(self, text: str) -> None:
        self._keys: dict[str, set[str]] = {}
        # The keys that are revoked for any host.
        self.revoked: set[str] = set()
        for line in text.splitlines():
            self._add_entry(line.split())
        # The hashed names and wildcards, which every lookup has to try.
        self.patterns = [name for name in self._keys if set(name) & set("|*?")]

    def is_named(self, host: str, port: int) -> bool:
        return format_known_name(host, port) in self._keys

    def find_keys(self, host: str, port: int) -> set[str]:
        """Return a host's keys, each as its type and its base64 form."""
        name = format_known_name(host, port)
        matching = [name, *(pattern for pattern in self.patterns if _matches(name, pattern))]
        return {key for each in matching for key in self._keys.get(each, ())}

    def _add_entry(self, fields: list[str]) -> None:
        if len(fields) < 3 or fields[0].startswith("#"):
            return
        hosts, *key = fields[1:4] if fields[0].startswith("@") else fields[:3]
        if fields[0] == REVOKED_MARKER:
            self.revoked.add(" ".join(key))
            return
        for host in hosts.split(","):
            self._keys.setdefault(host, set()).add(" ".join(key))


def read_known_hosts(paths: Iterable[str]) -> KnownHosts:
    """Read some files. Missing ones count as empty."""
    texts = []
    for path in paths:
        with suppress(OSError):
            texts.append(Path(path).read_text(errors="replace"))
    return _parse("\n".join(texts))


@lru_cache(maxsize=1)
def _parse(text: str) -> KnownHosts:
    """Cached, because a run reads the files for each connection, and they rarely change."""
    return KnownHosts(text)


def _matches(host: str, pattern: str) -> bool:
    if not pattern.startswith(HASHED_NAME_PREFIX):
        # Brackets enclose a host with a port. They are no character class.
        return fnmatchcase(host, pattern.replace("[", "[[]"))
    try:
        salt, digest = map(base64.b64decode, pattern.removeprefix(HASHED_NAME_PREFIX).split("|"))
    except ValueError:
        return False
    return hmac.digest(salt, host.encode(), "sha1") == digest
