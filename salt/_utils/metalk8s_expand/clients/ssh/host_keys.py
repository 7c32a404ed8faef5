"""Comparison of the host keys that the master knows with those that the host shows.

The files come from OpenSSH's options, not from fixed names.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from metalk8s_expand.clients.ssh.failures import SSHFailure
from metalk8s_expand.clients.ssh.process import TimeBudget, run

Keys = dict[str, set[str]]
SCANNED = {"ssh-ed25519": "ed25519", "ssh-rsa": "rsa", "ssh-dss": "dsa"}
PREFERRED = "ssh-ed25519"
# OpenSSH looks up a declared key under this prefix and the node's name, which no other known_hosts
# file holds.
DECLARED = "metalk8s-expand."
KIND = re.compile(r"[a-z0-9@.-]{1,64}")
KEY = re.compile(r"[A-Za-z0-9+/]{16,4096}={0,2}")
CERTIFICATES = "@cert-authority"
REVOKED = "@revoked"


@dataclass(frozen=True)
class HostKey:
    """A public host key: its type, and the key in base64."""

    kind: str
    key: str

    @property
    def line(self) -> str:
        """Return the key as a host's ``.pub`` file and the pillar write it."""
        return f"{self.kind} {self.key}"

    @property
    def fingerprint(self) -> str:
        """Return the fingerprint as ``ssh-keygen -l`` shows it."""
        return _fingerprint(self.key)


def scan_keys(host: str, port: int, timeout: float, family: str = "any") -> list[HostKey]:
    """Return the keys that the host shows within ``timeout`` seconds, ed25519 first.

    Nothing proves that they are the host's keys. The list is empty if no SSH server answers.
    """
    config = {"hostname": host, "port": str(port), "addressfamily": family}
    return select_valid_keys(_scan(config, [], TimeBudget(timeout)))


def select_valid_keys(offered: Keys) -> list[HostKey]:
    """Return the well-formed keys, ed25519 first."""
    shown = [
        HostKey(kind, key)
        for kind, keys in offered.items()
        for key in keys
        # The text comes from the network.
        if KIND.fullmatch(kind) and KEY.fullmatch(key)
    ]
    return sorted(shown, key=lambda item: (item.kind != PREFERRED, item.kind, item.key))


def find_host_key_problem(config: Mapping[str, str], allowance: TimeBudget) -> SSHFailure | None:
    """Return why OpenSSH with this configuration (``ssh -G``) would reject the host key.

    Return None when it would accept the key or the result is unknown.
    """
    strict = config.get("stricthostkeychecking", "ask")
    if strict in {"false", "no", "off"} or config.get("knownhostscommand", "none") != "none":
        return None
    known, revoked, complete = _known(config, allowance)
    if not complete:
        return None
    # Each kind costs a connection, so all are asked for only if the host shows none of the known.
    kinds = ",".join(sorted({SCANNED.get(kind, "ecdsa") for kind in known}))
    offered = _scan(config, ["-t", kinds], allowance) if kinds else {}
    offered = offered or _scan(config, [], allowance)
    stolen = {key for keys in offered.values() for key in keys & revoked}
    if stolen:
        return SSHFailure(
            "host-key-revoked", f"the host shows a revoked key: {_shown(offered, stolen)}"
        )
    if not known:
        return None if strict == "accept-new" else _unknown(config, known, _shown(offered))
    changed = {
        kind: keys for kind, keys in offered.items() if kind in known and not keys & known[kind]
    }
    if changed:
        wanted = {kind: known[kind] for kind in changed}
        problem = f"{_title(config)}: known is {_shown(wanted)}, the host shows {_shown(changed)}"
        return SSHFailure("host-key-changed", problem)
    is_known = not offered or known.keys() & offered.keys()
    return None if is_known else _unknown(config, known, _shown(offered))


@dataclass(frozen=True)
class Rejection:
    """What OpenSSH logged about a host key that it rejected."""

    # The type and fingerprint of the host's key; empty without a debug log.
    kind: str
    fingerprint: str
    changed: bool
    revoked: bool


def describe_rejection(
    config: Mapping[str, str], rejection: Rejection, allowance: TimeBudget
) -> SSHFailure:
    """Return the failure for a host whose keys cannot be scanned because it is behind a proxy."""
    offered = f"{rejection.fingerprint} ({rejection.kind})" if rejection.kind else "another key"
    if rejection.revoked:
        return SSHFailure("host-key-revoked", f"the host shows a revoked key: {offered}")
    known, _, _ = _known(config, allowance)
    # As for a direct login, a known key of another type does not show that this key has changed.
    only_other_types = bool(known and rejection.kind) and rejection.kind not in known
    if rejection.changed and not only_other_types:
        problem = f"{_title(config)}: known is {_shown(known)}, the host shows {offered}"
        return SSHFailure("host-key-changed", problem)
    return _unknown(config, known, offered if rejection.kind else "")


def _unknown(config: Mapping[str, str], known: Keys, offered: str) -> SSHFailure:
    held = f"contain only {_shown(known)}" if known else "contain no key"
    shown = f"; the host shows {offered}" if offered else ""
    files = [name if Path(name).exists() else f"{name} (missing)" for name in _files(config)]
    listed = ", ".join(files) or "no file"
    return SSHFailure(
        "host-key-unknown",
        f"the host key of {_name(config)} is unknown: {listed} {held}{shown}",
    )


def _title(config: Mapping[str, str]) -> str:
    """Return what is wrong with the known key: a declared one has a place in the pillar."""
    name = _name(config)
    if name.startswith(DECLARED):
        place = f"metalk8s_expand:nodes:{name.removeprefix(DECLARED)}:ssh:host_key"
        return f"{place} is not the key of this host"
    return f"the host key of {name} has CHANGED"


def _name(config: Mapping[str, str]) -> str:
    """Return the name that OpenSSH looks up; an alias has no port."""
    alias = config.get("hostkeyalias", "")
    host, port = config["hostname"].lower(), config["port"]
    return alias or (host if port == "22" else f"[{host}]:{port}")


def _files(config: Mapping[str, str]) -> list[str]:
    named = (
        f"{config.get('userknownhostsfile', '')} {config.get('globalknownhostsfile', '')}".split()
    )
    return [name for name in dict.fromkeys(named) if name not in {"/dev/null", "none"}]


def _known(config: Mapping[str, str], allowance: TimeBudget) -> tuple[Keys, set[str], bool]:
    """Return the keys by kind, the revoked keys, and whether the keys are complete.

    They are not complete when a certificate authority vouches for the host.
    """
    known: Keys = {}
    revoked: set[str] = set()
    complete = True
    for name in filter(Path.exists, map(Path, _files(config))):
        # ssh-keygen matches hashed names and patterns.
        ended = run(["ssh-keygen", "-F", _name(config), "-f", str(name)], allowance)
        complete = complete and ended.returncode is not None
        for line in ended.stdout.splitlines():
            words = line.split()
            if not words or words[0].startswith("#"):
                continue
            marker = words.pop(0) if words[0].startswith("@") else ""
            complete = complete and marker != CERTIFICATES
            if marker == REVOKED:
                revoked.add(words[2])
            elif not marker:
                known.setdefault(words[1], set()).add(words[2])
    return known, revoked, complete


def _scan(config: Mapping[str, str], kinds: list[str], allowance: TimeBudget) -> Keys:
    family = {"inet": ["-4"], "inet6": ["-6"]}.get(config.get("addressfamily", "any"), [])
    seconds = str(max(1, int(allowance.left)))
    ended = run(
        ["ssh-keyscan", *family, *kinds, "-T", seconds, "-p", config["port"], config["hostname"]],
        allowance,
    )
    return parse_keys(ended.stdout)


def parse_keys(text: str) -> Keys:
    """Return the keys in the output of ``ssh-keyscan`` or a known_hosts file without markers."""
    offered: Keys = {}
    for line in text.splitlines():
        words = line.split()
        if len(words) >= 3 and not words[0].startswith("#"):
            offered.setdefault(words[1], set()).add(words[2])
    return offered


def _shown(keys: Keys, chosen: set[str] | None = None) -> str:
    """Return the keys as ``ssh-keygen -l`` shows them, so that the operator can compare them."""
    return ", ".join(
        f"{_fingerprint(key)} ({kind})"
        for kind in keys
        for key in sorted(keys[kind])
        if chosen is None or key in chosen
    )


def _fingerprint(key: str) -> str:
    try:
        digest = hashlib.sha256(base64.b64decode(key)).digest()
    except (binascii.Error, ValueError):
        return "an unreadable key"
    return "SHA256:" + base64.b64encode(digest).decode().rstrip("=")
