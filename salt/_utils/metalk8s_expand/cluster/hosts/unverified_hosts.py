"""Find the hosts whose SSH key nothing verifies, and let their minions vouch for it."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from metalk8s_expand.cluster.config.settings import HOST_KEYS_ACCEPT_NEW, Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.console.formatting import MAX_FIRST_NAMES, format_names
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Hint, Notice, build_command, to_notice
from metalk8s_expand.platform.parsing import scalars
from metalk8s_expand.platform.ssh.host_keys import KEYSCAN_TYPES, HostKey
from metalk8s_expand.platform.ssh.process import run_on_all
from metalk8s_expand.platform.ssh.target import Target

log = logging.getLogger(__name__)


# If known_hosts has hashed names or wildcards, each lookup takes a process. A warning is only worth
# this many.
MAX_LOOKUPS = 100
# ``host_keys`` only accepts declared nodes.
UNDECLARED_ADVICE = (
    "Pass ssh='{host_key: KEY}', where KEY is the line in one of its /etc/ssh/ssh_host_*_key.pub"
)

MINION_TIMEOUT_S = 15.0


def find_warnings(
    opts: Mapping[str, Any], settings: Settings, nodes: Iterable[NodeSpec]
) -> list[Notice]:
    """Return a warning that names the ``nodes`` for which any host key would be accepted."""
    if settings.host_keys != HOST_KEYS_ACCEPT_NEW:
        return []
    shared = roster.build_settings(opts, settings)
    names = _list_unknown(nodes, shared)
    if not names:
        return []
    message = Hint(
        f"nothing verifies the SSH host key of {format_names(names)}: it is not in"
        f" {shared.known_hosts}, and the declaration has host_keys: {HOST_KEYS_ACCEPT_NEW}. ",
        _advise_declaring(names),
    )
    return [to_notice(message)]


def predict_rejections(
    opts: Mapping[str, Any], settings: Settings, nodes: Iterable[NodeSpec], is_declared: bool
) -> list[Notice]:
    """Return a warning that names the ``nodes`` whose login would fail for lack of a host key.

    The login can still succeed if the master's SSH configuration gives the host an alias.
    """
    if settings.host_keys == HOST_KEYS_ACCEPT_NEW:
        return []
    shared = roster.build_settings(opts, settings)
    names = _list_unknown(nodes, shared)
    if not names:
        return []
    message = Hint(
        f"the SSH host key of {format_names(names)} is neither declared nor in"
        f" {shared.known_hosts}, and a run rejects an unknown host. ",
        _advise_declaring(names) if is_declared else UNDECLARED_ADVICE,
    )
    return [Notice("host-key-unknown", message)]


def find_rejected_key(
    cluster: ClusterContext, settings: Settings, node: NodeSpec
) -> UnreachableError | None:
    """Ask OpenSSH again, because salt-ssh drops its error if that comes in the middle of a state.

    An unknown key does not count: the node's minion may have made SSH unnecessary.
    """
    [target] = roster.build_ssh_targets([node], roster.build_settings(cluster.opts, settings))
    try:
        cluster.ssh().run(target, ["true"])
    except UnreachableError as error:
        if error.cause in ("host-key-changed", "host-key-revoked"):
            return error
    return None


def _advise_declaring(names: Sequence[str]) -> Hint:
    selection = [",".join(names)] if len(names) <= MAX_FIRST_NAMES else []
    return Hint(
        "Check the fingerprints, and declare ssh:host_key as shown by: ",
        build_command("host_keys", *selection),
    )


def _list_unknown(nodes: Iterable[NodeSpec], shared: roster.RosterSettings) -> list[str]:
    """Return the names of the nodes whose key is neither declared, known nor vouched for."""
    known = shared.known_keys
    unlisted = [
        node
        for node in nodes
        if not node.ssh.host_key and not known.is_named(node.ssh.host, node.ssh.port)
    ]
    return [
        node.name
        for node in (unlisted[:MAX_LOOKUPS] if known.patterns else unlisted)
        if not known.find_keys(node.ssh.host, node.ssh.port)
        and not roster.find_vouched_key(node.name, node.ssh, shared)
    ]


# Let an accepted minion vouch for the SSH host key of its host.
#
# MetalK8s records no host keys, but the Salt master has authenticated its minions. A key is vouched
# for if the host presents it, and the minion finds it in /etc/ssh.


def build_scan_target(node: NodeSpec, options: tuple[str, ...]) -> Target:
    # The user is needed because ssh_config may choose a proxy or jump host based on the user.
    ssh = node.ssh
    return Target(
        node.name, ssh.host.strip("[]"), ssh.port, ssh.user, ssh.key_path, options=options
    )


def confirm(cluster: ClusterContext, presented: Mapping[str, HostKey]) -> set[str]:
    """Return the minions that vouch for the key under their name. This takes one job per type."""
    names_by_path: dict[str, list[str]] = {}
    for name, key in presented.items():
        path = f"/etc/ssh/ssh_host_{KEYSCAN_TYPES.get(key.kind, 'ecdsa')}_key.pub"
        names_by_path.setdefault(path, []).append(name)
    confirmed: set[str] = set()
    for path, names in names_by_path.items():
        try:
            returns = cluster.minions().run_job(
                names, "file.read", [path], MINION_TIMEOUT_S, parse=_read_fingerprint
            )
        except UnreachableError as error:
            log.warning("cannot ask the minions for their SSH host keys: %s", error.summary)
            break
        confirmed.update(name for name in returns if returns[name] == presented[name].fingerprint)
    return confirmed


def learn(
    cluster: ClusterContext, settings: Settings, logins: Mapping[str, tuple[NodeSpec, str | None]]
) -> set[str]:
    """Save the keys that minions vouch for, for later logins, and return those minions.

    ``logins`` has, by minion, a host and the cause with which a login there has failed.
    """
    shared = roster.build_settings(cluster.opts, settings)
    hosts = {
        minion: node for minion, (node, cause) in logins.items() if _may_vouch(node, cause, shared)
    }
    minions = cluster.minions().accepted(hosts) if hosts else set()

    def scan(target: Target) -> Sequence[HostKey]:
        return cluster.ssh().scan_keys(target, settings.ssh_timeout).keys

    targets = [build_scan_target(hosts[minion], shared.ssh_options) for minion in sorted(minions)]
    scans = run_on_all(targets, scan, settings.ssh_parallel)
    presented = {}
    for minion in sorted(minions):
        keys = scans[hosts[minion].name]
        if keys and not isinstance(keys, UnreachableError):
            presented[minion] = keys[0]
    confirmed = confirm(cluster, presented)
    for minion in confirmed:
        host = hosts[minion]
        # A replacement logs in under both names, and a second scan could get the master blocked.
        for name in {minion, host.name}:
            roster.save_vouched_key(replace(host, name=name), presented[minion].line, shared)
    return confirmed


def _may_vouch(node: NodeSpec, cause: str | None, shared: roster.RosterSettings) -> bool:
    """A minion can replace a key that a minion has vouched for, but no declared or known one."""
    if node.ssh.host_key:
        return False
    if cause == "host-key-changed":
        return bool(roster.find_vouched_key(node.name, node.ssh, shared))
    return cause == "host-key-unknown"


def _read_fingerprint(content: object) -> str:
    """A whole RSA key would be truncated, like any long text from a minion."""
    try:
        return HostKey(*scalars.host_key(str(content).strip()).split()).fingerprint
    except scalars.InvalidValueError:
        return ""
