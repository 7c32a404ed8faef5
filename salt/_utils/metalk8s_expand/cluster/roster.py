"""The hosts that salt-ssh may reach: declared nodes by the pillar, other Nodes by their
annotations.

A Node that cannot be used does not affect the others, but it is an error if it is named exactly:
for an empty set of targets salt-ssh would connect to any host that has that name, with default
credentials.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.kubeconfig import find_kubeconfig
from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.clients.salt import cache
from metalk8s_expand.clients.salt.pillar import read_declared_pillar
from metalk8s_expand.clients.ssh.host_keys import DECLARED
from metalk8s_expand.clients.ssh.target import Target
from metalk8s_expand.cluster import salt_targets
from metalk8s_expand.config import settings
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.errors import SettingsError
from metalk8s_expand.nodes import roles, ssh_annotations
from metalk8s_expand.nodes.spec import DEFAULT_KEY_DIRECTORY, NodeSpec, SshSpec

log = logging.getLogger(__name__)


KNOWN_HOSTS = "known_hosts"
PRE_FLIGHT = "ssh-preflight.sh"
STRICT = {settings.KNOWN: "yes", settings.ACCEPT_NEW: "accept-new"}

Entries = dict[str, dict[str, Any]]


@dataclass(frozen=True)
class RosterAccess:
    """The common settings of all roster entries.

    ``declared_keys`` is the directory for the declared host keys. ``accepted_keys`` is the file for
    the keys of first contacts; if it is empty, they are written to ``known_hosts``. ``pre_flight``
    is the path of the script that salt-ssh runs first on each host.
    """

    key_directory: str = DEFAULT_KEY_DIRECTORY
    known_hosts: str = f"{DEFAULT_KEY_DIRECTORY}/{KNOWN_HOSTS}"
    host_keys: str = settings.KNOWN
    declared_keys: str = ""
    accepted_keys: str = ""
    pre_flight: str = ""
    nodegroups: Mapping[str, Any] = field(default_factory=dict)


def build_entries(
    kube: Callable[[], Kube],
    declared: Settings,
    tgt: str | Iterable[str],
    tgt_type: str,
    access: RosterAccess,
) -> Entries:
    """Return the roster entries of these targets.

    The function requests only what it needs from the API: nothing when all are declared, one Node
    when one is missing. Raises SettingsError when an exactly named one cannot be reached.
    """
    exact = salt_targets.list_literal_names(tgt, tgt_type)
    missing = [name for name in exact if name not in declared.nodes]
    nodes: list[NodeObject] = []
    if len(missing) == 1:
        found = kube().node(missing[0])
        nodes = [] if found is None else [found]
    elif missing or not exact:
        nodes = kube().nodes()
    observed = {get_name(item): item for item in nodes}
    known = {name: roles.parse_roles(get_labels(item)) for name, item in observed.items()}
    known.update({name: node.roles for name, node in declared.nodes.items()})
    chosen = {}
    for name in salt_targets.match_target(tgt, tgt_type, known, access.nodegroups):
        try:
            ssh = _ssh(name, observed, declared.nodes, access.key_directory)
        except SettingsError as error:
            if name in exact:
                raise
            log.warning("left out of the roster: %s", error)
        else:
            chosen[name] = build_entry(name, ssh, access)
    return chosen


def _ssh(
    name: str,
    observed: Mapping[str, NodeObject],
    declared: Mapping[str, NodeSpec],
    key_directory: str,
) -> SshSpec:
    if name in declared:
        return declared[name].ssh
    if name not in observed:
        raise SettingsError(
            "no Node of this name exists, and the pillar does not declare it",
            node=name,
            hint="check the name with: kubectl get nodes",
        )
    annotations = observed[name]["metadata"].get("annotations")
    return ssh_annotations.parse_annotations(name, annotations, key_directory)


def resolve_entries(
    opts: Mapping[str, Any], tgt: str | Iterable[str], tgt_type: str = "glob"
) -> Entries:
    """Return the entries, with the master's pillar and the API that its configuration names."""
    for warning in find_host_key_warnings(opts):
        log.warning("%s", warning)
    declared, problems = settings.parse_valid(read_declared_pillar(opts))
    for problem in problems:
        log.warning("%s", problem)
    wanted = salt_targets.list_literal_names(tgt, tgt_type)
    # The path of such a problem is metalk8s_expand:nodes:NAME and the key.
    own = [problem for problem in problems if "".join(problem.path.split(":")[2:3]) in wanted]
    settings.raise_problems("the declaration of this node is invalid", own, ", ".join(wanted))
    access = build_access(opts, declared)
    return build_entries(lambda: find_kubeconfig(opts).connect(), declared, tgt, tgt_type, access)


def build_access(opts: Mapping[str, Any], declared: Settings) -> RosterAccess:
    """Return the common roster settings from the master's configuration and the declaration."""
    known_hosts = opts.get("known_hosts_file") or f"{declared.key_directory}/{KNOWN_HOSTS}"
    groups = {**(opts.get("nodegroups") or {}), **(opts.get("ssh_list_nodegroups") or {})}
    accepted = ""
    if declared.host_keys == settings.ACCEPT_NEW and not opts.get("known_hosts_file"):
        # MetalK8s mounts the key directory read-only into its Salt master.
        accepted = str(cache.locate_configuration_directory(opts) / KNOWN_HOSTS)
    return RosterAccess(
        declared.key_directory,
        str(known_hosts),
        declared.host_keys,
        str(cache.locate_directory(opts) / "host_keys"),
        accepted,
        locate_pre_flight_script(opts),
        groups,
    )


def locate_pre_flight_script(opts: Mapping[str, Any]) -> str:
    """Return the path of MetalK8s's script that installs a Python for salt-ssh, or "".

    MetalK8s 134 and newer put it beside the configuration of their Salt master.
    """
    script = Path(opts.get("conf_file") or "/etc/salt/master").parent / PRE_FLIGHT
    return str(script) if script.is_file() else ""


def build_ssh_targets(nodes: Iterable[NodeSpec], access: RosterAccess) -> list[Target]:
    """Return the SSH targets of declared nodes, from their roster entries."""
    return [
        Target.from_roster(node.name, build_entry(node.name, node.ssh, access)) for node in nodes
    ]


def build_entry(name: str, ssh: SshSpec, access: RosterAccess) -> dict[str, Any]:
    """Return the salt-ssh roster entry of one host.

    A changed host key is refused, and an unknown one unless the declaration accepts it.
    """
    fields: dict[str, Any] = {
        "host": ssh.host,
        "port": ssh.port,
        "user": ssh.user,
        "priv": ssh.key_path,
        "sudo": ssh.sudo,
        "ssh_options": _host_key_options(name, ssh, access),
    }
    if access.pre_flight:
        # The script calls sudo itself, if its argument says so.
        fields["ssh_pre_flight"] = access.pre_flight
        fields["ssh_pre_flight_args"] = "sudo" if ssh.sudo else ""
    return fields


def _host_key_options(name: str, ssh: SshSpec, access: RosterAccess) -> list[str]:
    """Return the options that verify the host key, first in order.

    OpenSSH uses the first value of an option, and Salt may have named its own UserKnownHostsFile
    before.
    """
    if not ssh.host_key:
        strict = f"StrictHostKeyChecking={STRICT[access.host_keys]}"
        if not access.accepted_keys:
            return [strict, f"UserKnownHostsFile={access.known_hosts}"]
        return [
            strict,
            f"UserKnownHostsFile={access.accepted_keys}",
            f"GlobalKnownHostsFile={access.known_hosts}",
        ]
    alias = DECLARED + name
    expected = cache.store_file(access.declared_keys, name, f"{alias} {ssh.host_key}\n")
    return [
        "StrictHostKeyChecking=yes",
        "UserKnownHostsFile=/dev/null",
        f"GlobalKnownHostsFile={expected}",
        f"HostKeyAlias={alias}",
    ]


def find_host_key_warnings(opts: Mapping[str, Any], nodes: Iterable[NodeSpec] = ()) -> list[str]:
    """Return the master options that prevent salt-ssh from verifying host keys.

    Their values precede those of the roster. The preflight verifies the keys of these nodes before
    salt-ssh connects, so there is no warning if each of them declares its key.
    """
    declared = list(nodes)
    if declared and all(node.ssh.host_key for node in declared):
        return []
    return [
        f"{option} is set for the master, so salt-ssh verifies no host key: declare ssh:host_key,"
        " which the preflight verifies"
        for option in ("no_host_keys", "ignore_host_keys", "ssh_no_host_keys")
        if opts.get(option)
    ]
