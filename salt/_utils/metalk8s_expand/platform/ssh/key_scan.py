"""Fetch a host's public SSH keys over the same network route that a login would take.

Normally this uses ``ssh-keyscan``, but that ignores OpenSSH's configuration. If the configuration
sets a proxy or a source address, ``ssh`` itself connects instead and saves the key to a temporary
file, without offering any credentials.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from metalk8s_expand.platform.ssh import host_keys, known_messages, process
from metalk8s_expand.platform.ssh.diagnosis import (
    build_error,
    describe_proxy,
    parse_config,
    require_openssh,
)
from metalk8s_expand.platform.ssh.failures import SSHFailure
from metalk8s_expand.platform.ssh.host_keys import HostKey
from metalk8s_expand.platform.ssh.port_probe import probe_port
from metalk8s_expand.platform.ssh.process import TimeBudget
from metalk8s_expand.platform.ssh.target import Target

# How long to probe the port of a host that offered no key.
PROBE_TIMEOUT_S = 2.0
# A connection negotiates one key, so each family needs a separate connection.
KEY_FAMILIES = (
    "ssh-ed25519",
    "ecdsa-sha2-nistp256,ecdsa-sha2-nistp384,ecdsa-sha2-nistp521",
    "rsa-sha2-512,rsa-sha2-256",
)
# OpenSSH does not pass these on to a jump host's ssh, which verifies its host key as usual.
SCAN_OPTIONS = (
    "StrictHostKeyChecking=accept-new",
    "GlobalKnownHostsFile=/dev/null",
    "VerifyHostKeyDNS=no",
    "PreferredAuthentications=none",
    "ClearAllForwardings=yes",
    "ForwardAgent=no",
    "PermitLocalCommand=no",
)


@dataclass(frozen=True)
class Scan:
    """The unverified SSH host keys that a host offered, ed25519 first, and its address and port."""

    host: str
    port: int
    # The option that names the proxy, with its value; empty for a direct connection.
    proxy: str
    keys: list[HostKey]
    # What ssh and the proxy reported if there is no key.
    output: str = ""
    # Why there is no key, if that is known.
    failure: SSHFailure | None = None


def scan(target: Target, timeout: float) -> Scan:
    """Raises UnreachableError if OpenSSH is missing or rejects its configuration."""
    with require_openssh(target):
        return _scan_target(target, TimeBudget(timeout))


def _scan_target(target: Target, budget: TimeBudget) -> Scan:
    result = process.run([*target.build_ssh_command(), "-G", "--", target.host], budget)
    if result.returncode != 0:
        rejection = SSHFailure("options-refused", "OpenSSH cannot evaluate its configuration")
        raise build_error(target, rejection, output=result.stderr)
    config = parse_config(result.stdout)
    host = config["hostname"]
    port = int(config["port"])
    proxy = describe_proxy(config)
    if proxy or "bindaddress" in config or "bindinterface" in config:
        keys, output = _scan_with_ssh(target, config, budget)
        failure: SSHFailure | None = None
        if proxy and not keys:
            failure = known_messages.add_jump_host_hint(SSHFailure("ssh-failed", ""), output)
        return Scan(host, port, proxy, keys, output, failure if failure and failure.hint else None)
    family = config.get("addressfamily", "any")
    keys = host_keys.scan_keys(host, port, budget.left, family)
    failure = None if keys else probe_port(host, port, family, PROBE_TIMEOUT_S)
    return Scan(host, port, proxy, keys, failure=failure)


def _scan_with_ssh(
    target: Target, config: Mapping[str, str], budget: TimeBudget
) -> tuple[list[HostKey], str]:
    """Return a host's keys and, if there are none, the error output of the first attempt."""
    options = list(SCAN_OPTIONS)
    # OpenSSH does not save a key that this command returns. Before 8.5, it rejects the option.
    if "knownhostscommand" in config:
        options.append("KnownHostsCommand=none")
    keys: list[HostKey] = []
    outputs = []
    with TemporaryDirectory(prefix="metalk8s-expand-ssh-") as directory:
        for number, algorithms in enumerate(KEY_FAMILIES):
            known_hosts = Path(directory) / str(number)
            known_hosts.touch()
            own = (f"UserKnownHostsFile={known_hosts}", f"HostKeyAlgorithms={algorithms}")
            openssh = target.build_ssh_command(*own, *options, connect_timeout=budget.left)
            result = process.run([*openssh, "-N", "--", target.host], budget)
            outputs.append(result.stderr)
            offered = host_keys.parse_keys(known_hosts.read_text(errors="replace"))
            keys += host_keys.select_valid_keys(offered)
            if result.returncode is None:
                break
    return keys, "" if keys else outputs[0]
