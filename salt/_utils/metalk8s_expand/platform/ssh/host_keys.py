"""Compare the host keys that the master knows with those that a host offers.

The known_hosts files are taken from OpenSSH's effective configuration, not from fixed paths.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import lru_cache
from pathlib import Path

from metalk8s_expand.platform.ssh.failures import SSHFailure
from metalk8s_expand.platform.ssh.process import TimeBudget, run

# Base64-encoded public keys by key type.
KeysByType = dict[str, set[str]]
# The names that ``ssh-keyscan -t`` uses. All other types are ECDSA.
KEYSCAN_TYPES = {"ssh-ed25519": "ed25519", "ssh-rsa": "rsa", "ssh-dss": "dsa"}
# Each type takes a connection without a login, and sshd 9.8 blocks a client after about 15 of
# those: https://man.openbsd.org/sshd_config#PerSourcePenalties. The default adds two FIDO types.
SCANNED_TYPES = "ed25519,ecdsa,rsa"
PREFERRED_TYPE = "ssh-ed25519"
# A key from the pillar is stored under this prefix plus the node's name, a HostKeyAlias that
# appears in no other known_hosts file.
DECLARED_ALIAS_PREFIX = "metalk8s-expand."
KEY_TYPE_PATTERN = re.compile(r"[a-z0-9@.-]{1,64}")
KEY_PATTERN = re.compile(r"[A-Za-z0-9+/]{16,4096}={0,2}")
CERT_AUTHORITY_MARKER = "@cert-authority"
REVOKED_MARKER = "@revoked"
SERVER_HOST_KEY = re.compile(r"^debug1: Server host key: (\S+) (\S+)", re.MULTILINE)
HOST_KEY_CHANGED = "REMOTE HOST IDENTIFICATION HAS CHANGED"
HOST_KEY_REVOKED = "REVOKED HOST KEY"


# OpenSSH reads this file unless the roster names another GlobalKnownHostsFile.
SYSTEM_KNOWN_HOSTS = "/etc/ssh/ssh_known_hosts"
HASHED_NAME_PREFIX = "|1|"


@dataclass(frozen=True)
class HostKey:
    """A public host key: its type, and the key in base64."""

    kind: str
    key: str

    @property
    def line(self) -> str:
        """The key in the format of a ``.pub`` file, which the pillar also uses."""
        return f"{self.kind} {self.key}"

    @property
    def fingerprint(self) -> str:
        """The fingerprint in the format of ``ssh-keygen -l``."""
        return _compute_fingerprint(self.key)


def scan_keys(host: str, port: int, timeout: float, family: str = "any") -> list[HostKey]:
    """Return the keys that the host offers within ``timeout`` seconds, ed25519 first.

    The keys are not authenticated. The list is empty if no SSH server responds.
    """
    config = {"hostname": host, "port": str(port), "addressfamily": family}
    return select_valid_keys(_scan(config, SCANNED_TYPES, TimeBudget(timeout)))


def select_valid_keys(offered: KeysByType) -> list[HostKey]:
    """Return the well-formed keys, ed25519 first."""
    valid_keys = [
        HostKey(kind, key)
        for kind, keys in offered.items()
        for key in keys
        # This is untrusted input from the network.
        if KEY_TYPE_PATTERN.fullmatch(kind) and KEY_PATTERN.fullmatch(key)
    ]
    return sorted(
        valid_keys,
        key=lambda host_key: (host_key.kind != PREFERRED_TYPE, host_key.kind, host_key.key),
    )


def find_host_key_problem(config: Mapping[str, str], budget: TimeBudget) -> SSHFailure | None:
    """Return why OpenSSH with this configuration (``ssh -G``) would reject the host key.

    Return None when it would accept the key or the result is unknown.
    """
    strict = config.get("stricthostkeychecking", "ask")
    if strict in {"false", "no", "off"} or config.get("knownhostscommand", "none") != "none":
        return None
    known, revoked, is_complete = _read_known_keys(config, budget)
    if not is_complete:
        return None
    # Each key type needs a connection, so scan all types only if the host has no known one.
    kinds = ",".join(sorted({KEYSCAN_TYPES.get(kind, "ecdsa") for kind in known}))
    offered = _scan(config, kinds, budget) if kinds else {}
    offered = offered or _scan(config, SCANNED_TYPES, budget)
    offered_revoked = {key for keys in offered.values() for key in keys & revoked}
    if offered_revoked:
        return SSHFailure(
            "host-key-revoked",
            f"the host offers a revoked key: {_format_keys(offered, offered_revoked)}",
        )
    if not known:
        return (
            None
            if strict == "accept-new"
            else _describe_unknown_key(config, known, _format_keys(offered))
        )
    changed = {
        kind: keys for kind, keys in offered.items() if kind in known and not keys & known[kind]
    }
    if changed:
        expected = {kind: known[kind] for kind in changed}
        return _describe_changed_key(config, expected, _format_keys(changed))
    is_known = not offered or known.keys() & offered.keys()
    return None if is_known else _describe_unknown_key(config, known, _format_keys(offered))


def describe_rejection(config: Mapping[str, str], log: str, budget: TimeBudget) -> SSHFailure:
    """Explain why OpenSSH rejected a host key: it is revoked, has changed, or is unknown.

    This relies on OpenSSH's ``log``, because ``ssh-keyscan`` cannot reach a host behind a proxy.
    ``config`` is the output of ``ssh -G`` for the host.
    """
    # Only a debug log has the type and fingerprint of the host's key.
    match = SERVER_HOST_KEY.search(log)
    kind, fingerprint = match.groups() if match else ("", "")
    offered = f"{fingerprint} ({kind})" if kind else "another key"
    if HOST_KEY_REVOKED in log:
        return SSHFailure("host-key-revoked", f"the host offers a revoked key: {offered}")
    known, _, _ = _read_known_keys(config, budget)
    # As for a direct login, a known key of another type does not show that this key has changed.
    only_other_types = bool(known and kind) and kind not in known
    if HOST_KEY_CHANGED in log and not only_other_types:
        return _describe_changed_key(config, known, offered)
    return _describe_unknown_key(config, known, offered if kind else "")


def _describe_unknown_key(config: Mapping[str, str], known: KeysByType, offered: str) -> SSHFailure:
    contents = f"contain only {_format_keys(known)}" if known else "contain no key"
    suffix = f"; the host offers {offered}" if offered else ""
    files = [
        name if Path(name).exists() else f"{name} (missing)"
        for name in _list_known_hosts_files(config)
    ]
    listed = ", ".join(files) or "no file"
    return SSHFailure(
        "host-key-unknown",
        f"the host key of {_get_lookup_name(config)} is unknown: {listed} {contents}{suffix}",
    )


def _describe_changed_key(config: Mapping[str, str], known: KeysByType, offered: str) -> SSHFailure:
    name = _get_lookup_name(config)
    if name.startswith(DECLARED_ALIAS_PREFIX):
        pillar_path = (
            f"metalk8s_expand:nodes:{name.removeprefix(DECLARED_ALIAS_PREFIX)}:ssh:host_key"
        )
        summary = f"{pillar_path} is not the key of this host"
    else:
        summary = f"the host key of {name} has CHANGED"
    message = f"{summary}: expected {_format_keys(known)}, but the host offers {offered}"
    return SSHFailure("host-key-changed", message)


def _get_lookup_name(config: Mapping[str, str]) -> str:
    """Return the name that OpenSSH looks up in known_hosts. An alias never includes the port."""
    alias = config.get("hostkeyalias", "")
    if alias:
        return alias
    return format_known_name(config["hostname"], int(config["port"]))


def format_known_name(host: str, port: int) -> str:
    """Return the name under which known_hosts lists this host and port."""
    name = host.strip("[]").lower()
    return name if port == 22 else f"[{name}]:{port}"


def _list_known_hosts_files(config: Mapping[str, str]) -> list[str]:
    paths = config.get("userknownhostsfile", "").split()
    paths += config.get("globalknownhostsfile", "").split()
    return [path for path in dict.fromkeys(paths) if path not in {"/dev/null", "none"}]


def _read_known_keys(
    config: Mapping[str, str], budget: TimeBudget
) -> tuple[KeysByType, set[str], bool]:
    """Look a host up in known_hosts, and return (trusted keys, revoked keys, is complete).

    The last value is False if OpenSSH might also accept keys that are not listed: a certificate
    authority is trusted for the host, or the lookup timed out.
    """
    known: KeysByType = {}
    revoked: set[str] = set()
    is_complete = True
    for path in map(Path, _list_known_hosts_files(config)):
        if not path.exists():
            continue
        # ssh-keygen matches hashed names and patterns.
        result = run(["ssh-keygen", "-F", _get_lookup_name(config), "-f", str(path)], budget)
        is_complete = is_complete and result.returncode is not None
        for line in result.stdout.splitlines():
            fields = line.split()
            if not fields or fields[0].startswith("#"):
                continue
            marker = fields.pop(0) if fields[0].startswith("@") else ""
            is_complete = is_complete and marker != CERT_AUTHORITY_MARKER
            if marker == REVOKED_MARKER:
                revoked.add(fields[2])
            elif not marker:
                known.setdefault(fields[1], set()).add(fields[2])
    return known, revoked, is_complete


def _scan(config: Mapping[str, str], kinds: str, budget: TimeBudget) -> KeysByType:
    family = {"inet": ["-4"], "inet6": ["-6"]}.get(config.get("addressfamily", "any"), [])
    seconds = str(max(1, int(budget.left)))
    options = [*family, "-t", kinds, "-T", seconds, "-p", config["port"]]
    result = run(["ssh-keyscan", *options, config["hostname"]], budget)
    return parse_keys(result.stdout)


def parse_keys(text: str) -> KeysByType:
    """Return the keys by type from the output of ``ssh-keyscan`` or from a known_hosts file.

    Lines that start with ``@revoked`` or ``@cert-authority`` are not supported.
    """
    offered: KeysByType = {}
    for line in text.splitlines():
        fields = line.split()
        if len(fields) >= 3 and not fields[0].startswith("#"):
            offered.setdefault(fields[1], set()).add(fields[2])
    return offered


def _format_keys(keys: KeysByType, only: set[str] | None = None) -> str:
    """Format keys like ``ssh-keygen -l`` does, so that the operator can compare them."""
    return ", ".join(
        f"{_compute_fingerprint(key)} ({kind})"
        for kind in keys
        for key in sorted(keys[kind])
        if only is None or key in only
    )


def _compute_fingerprint(key: str) -> str:
    try:
        digest = hashlib.sha256(base64.b64decode(key)).digest()
    except (binascii.Error, ValueError):
        return "an unreadable key"
    return "SHA256:" + base64.b64encode(digest).decode().rstrip("=")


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
