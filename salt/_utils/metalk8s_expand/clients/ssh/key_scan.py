"""Fetch a host's keys over the route that a login takes, as OpenSSH's configuration sets it.

``ssh-keyscan`` reads no configuration. Where the route is more than an address and a port, ``ssh``
itself connects and saves the key in a temporary file, without offering any credential.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from metalk8s_expand.clients.ssh import host_keys, process
from metalk8s_expand.clients.ssh.diagnosis import build_error, describe_proxy, parse_config
from metalk8s_expand.clients.ssh.failures import SSHFailure
from metalk8s_expand.clients.ssh.host_keys import HostKey
from metalk8s_expand.clients.ssh.process import TimeBudget
from metalk8s_expand.clients.ssh.target import Target

# A connection negotiates one key, so each family needs its own.
KEY_FAMILIES = (
    "ssh-ed25519",
    "ecdsa-sha2-nistp256,ecdsa-sha2-nistp384,ecdsa-sha2-nistp521",
    "rsa-sha2-512,rsa-sha2-256",
)
# OpenSSH does not pass these on to a jump host's ssh, which verifies its host key as usual.
SCAN_OPTIONS = (
    "StrictHostKeyChecking=accept-new",
    "GlobalKnownHostsFile=/dev/null",
    "CheckHostIP=no",
    "VerifyHostKeyDNS=no",
    "PreferredAuthentications=none",
    "ClearAllForwardings=yes",
    "ForwardAgent=no",
    "PermitLocalCommand=no",
)


@dataclass(frozen=True)
class Scan:
    """The unverified keys of a host, ed25519 first, and where they were fetched."""

    host: str
    port: int
    # The option that names the proxy, with its value; empty for a direct connection.
    proxy: str
    keys: list[HostKey]
    # What ssh and the proxy reported if there is no key.
    output: str = ""


def scan(target: Target, timeout: float) -> Scan:
    """Return the keys that the host shows within ``timeout`` seconds.

    Raises UnreachableError if OpenSSH is missing or rejects its configuration.
    """
    try:
        return _scan(target, TimeBudget(timeout))
    except FileNotFoundError as exc:
        failure = SSHFailure("openssh-missing", f"{exc.filename} does not exist on the master")
        raise build_error(target, failure) from exc


def _scan(target: Target, allowance: TimeBudget) -> Scan:
    result = process.run([*target.openssh(), "-G", "--", target.host], allowance)
    if result.returncode != 0:
        failure = SSHFailure("options-refused", "OpenSSH cannot evaluate its configuration")
        raise build_error(target, failure, output=result.stderr)
    config = parse_config(result.stdout)
    host = config["hostname"]
    port = int(config["port"])
    proxy = describe_proxy(config)
    if proxy or "bindaddress" in config or "bindinterface" in config:
        keys, output = _scan_with_ssh(target, config, allowance)
        return Scan(host, port, proxy, keys, output)
    family = config.get("addressfamily", "any")
    return Scan(host, port, proxy, host_keys.scan_keys(host, port, allowance.left, family))


def _scan_with_ssh(
    target: Target, config: Mapping[str, str], allowance: TimeBudget
) -> tuple[list[HostKey], str]:
    """Return the host's keys, or else the output of the first connection."""
    options = list(SCAN_OPTIONS)
    # OpenSSH saves no key that this command knows. Versions before 8.5 reject the option.
    if "knownhostscommand" in config:
        options.append("KnownHostsCommand=none")
    keys: list[HostKey] = []
    outputs = []
    with TemporaryDirectory(prefix="metalk8s-expand-ssh-") as directory:
        for number, algorithms in enumerate(KEY_FAMILIES):
            saved = Path(directory) / str(number)
            saved.touch()
            own = (f"UserKnownHostsFile={saved}", f"HostKeyAlgorithms={algorithms}")
            openssh = target.openssh(*own, *options, connect_timeout=allowance.left)
            result = process.run([*openssh, "-N", "--", target.host], allowance)
            outputs.append(result.stderr)
            keys += host_keys.select_valid_keys(
                host_keys.parse_keys(saved.read_text(errors="replace"))
            )
            if result.returncode is None:
                break
    return keys, "" if keys else outputs[0]
