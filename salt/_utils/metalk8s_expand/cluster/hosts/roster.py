"""Build the salt-ssh roster from the declaration, and from the annotations of undeclared Nodes.

A Node with unusable SSH settings is left out, unless it is targeted by its exact name. That is an
error: given an empty roster, salt-ssh would connect to any host of that name.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.config.settings import HOST_KEYS_ACCEPT_NEW, HOST_KEYS_KNOWN, Settings
from metalk8s_expand.cluster.hosts import salt_targets
from metalk8s_expand.cluster.nodes import roles, ssh_annotations
from metalk8s_expand.cluster.nodes.spec import DEFAULT_KEY_DIRECTORY, NodeSpec, SshSpec
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.kubernetes.client import Kube, find_kubeconfig
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels, get_name
from metalk8s_expand.platform.messages import Command, Hint, build_command
from metalk8s_expand.platform.parsing import scalars
from metalk8s_expand.platform.remote.reset_host import THIN_DIRECTORY
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.platform.salt.pillar import read_declared_pillar
from metalk8s_expand.platform.ssh.host_keys import KnownHosts, read_known_hosts
from metalk8s_expand.platform.ssh.target import Target

log = logging.getLogger(__name__)

# OpenSSH reads this file unless we name another GlobalKnownHostsFile.
SYSTEM_KNOWN_HOSTS = "/etc/ssh/ssh_known_hosts"
# Salt's default for ``ssh_timeout``.
CONNECT_TIMEOUT_S = 60


@dataclass(frozen=True)
class RosterSettings:
    """What all hosts share."""

    key_directory: str = DEFAULT_KEY_DIRECTORY
    known_hosts: str = f"{DEFAULT_KEY_DIRECTORY}/known_hosts"
    # The policy for a host that is not in ``known_hosts``.
    host_keys: str = HOST_KEYS_KNOWN
    # The directory in which OpenSSH finds declared and vouched keys.
    declared_keys: str = ""
    # The file that receives keys accepted on first contact, if that is not ``known_hosts``.
    accepted_keys: str = ""
    pre_flight: str = ""
    nodegroups: Mapping[str, Any] = field(default_factory=dict)
    # The master's ``ssh_options``, which Salt ignores for an entry that has its own.
    ssh_options: tuple[str, ...] = ()

    @cached_property
    def known_keys(self) -> KnownHosts:
        return read_known_hosts([self.known_hosts, self.accepted_keys or SYSTEM_KNOWN_HOSTS])


def build_settings(opts: Mapping[str, Any], declared: Settings) -> RosterSettings:
    configured = opts.get("known_hosts_file")
    accepted_keys = ""
    if declared.host_keys == HOST_KEYS_ACCEPT_NEW and not configured:
        # MetalK8s mounts the key directory read-only into its Salt master.
        accepted_keys = str(cache.ensure_configuration_directory(opts) / "known_hosts")
    return RosterSettings(
        key_directory=declared.key_directory,
        known_hosts=str(configured or f"{declared.key_directory}/known_hosts"),
        host_keys=declared.host_keys,
        declared_keys=str(cache.locate_directory(opts) / "host_keys"),
        accepted_keys=accepted_keys,
        pre_flight=locate_pre_flight_script(opts),
        nodegroups={**(opts.get("nodegroups") or {}), **(opts.get("ssh_list_nodegroups") or {})},
        ssh_options=read_ssh_options(opts),
    )


def read_ssh_options(opts: Mapping[str, Any]) -> tuple[str, ...]:
    """Parse the master's ``ssh_options`` as salt-ssh does: each must be one shell word."""
    options = opts.get("ssh_options") or []
    if isinstance(options, list) and all(isinstance(option, str) for option in options):
        with suppress(ValueError):
            return tuple(word for [word] in map(shlex.split, options))
    raise SettingsError(
        "ssh_options in the master's configuration is not a list of options that salt-ssh can"
        " pass on, so nothing was changed",
        code="invalid-master-config",
        hint=Hint(
            'write each one as - NAME="VALUE"; find the file: ',
            Command("grep -r ^ssh_options /etc/salt/master*"),
        ),
    )


def locate_pre_flight_script(opts: Mapping[str, Any]) -> str:
    """Return the script with which MetalK8s 134 and newer install Python for salt-ssh, or ""."""
    script = Path(opts.get("conf_file") or "/etc/salt/master").parent / "ssh-preflight.sh"
    return str(script) if script.is_file() else ""


def resolve_entries(
    opts: Mapping[str, Any], tgt: str | Iterable[str], tgt_type: str = "glob"
) -> dict[str, dict[str, Any]]:
    targets = resolve_targets(opts, tgt, tgt_type)
    return {name: _build_entry(opts, target) for name, target in targets.items()}


def resolve_targets(
    opts: Mapping[str, Any], tgt: str | Iterable[str], tgt_type: str = "glob"
) -> dict[str, Target]:
    declared, problems = settings.parse_valid_nodes(read_declared_pillar(opts))
    for problem in problems:
        log.warning("%s", problem)
    names = salt_targets.list_literal_names(tgt, tgt_type)
    # Their paths have the form metalk8s_expand:nodes:NAME:KEY.
    own = [each for each in problems if set(each.path.split(":")[2:3]) & set(names)]
    settings.raise_problems("the declaration of this node is invalid", own, ", ".join(names))
    shared = build_settings(opts, declared)
    return match_targets(lambda: find_kubeconfig(opts).connect(), declared, tgt, tgt_type, shared)


def match_targets(
    connect: Callable[[], Kube],
    declared: Settings,
    tgt: str | Iterable[str],
    tgt_type: str,
    shared: RosterSettings,
) -> dict[str, Target]:
    """Return the hosts that a Salt target matches. Declared names work without the API."""
    names = salt_targets.list_literal_names(tgt, tgt_type)
    nodes = {get_name(node): node for node in _fetch_nodes(connect, declared, names)}
    roles_by_node = {name: roles.parse_roles(get_labels(node)) for name, node in nodes.items()}
    roles_by_node.update({name: node.roles for name, node in declared.nodes.items()})
    targets = {}
    for name in salt_targets.match_target(tgt, tgt_type, roles_by_node, shared.nodegroups):
        try:
            spec = declared.nodes.get(name)
            ssh = spec.ssh if spec else _parse_annotations(name, nodes.get(name), shared)
        except SettingsError as error:
            if name in names:
                raise
            log.warning("left out of the roster: %s", error)
        else:
            targets[name] = _build_target(name, ssh, shared)
    log.debug("roster: the target matches %s hosts", len(targets))
    return targets


def _fetch_nodes(
    connect: Callable[[], Kube], declared: Settings, names: Sequence[str]
) -> list[NodeObject]:
    """Make at most one request. ``names`` is empty for a pattern."""
    undeclared = [name for name in names if name not in declared.nodes]
    if not names or len(undeclared) > 1:
        return connect().nodes()
    return [node for name in undeclared if (node := connect().node(name)) is not None]


def _parse_annotations(name: str, node: NodeObject | None, shared: RosterSettings) -> SshSpec:
    if node is None:
        raise SettingsError(
            "no Node of this name exists, and the declaration does not list it",
            code="node-not-found",
            node=name,
            hint=Hint("list the known nodes on the master: ", build_command("status")),
        )
    annotations = node["metadata"].get("annotations")
    return ssh_annotations.parse_annotations(name, annotations, shared.key_directory)


def build_ssh_targets(nodes: Iterable[NodeSpec], shared: RosterSettings) -> list[Target]:
    return [_build_target(node.name, node.ssh, shared) for node in nodes]


def _build_target(name: str, ssh: SshSpec, shared: RosterSettings) -> Target:
    # OpenSSH uses the first value of an option, so the master's cannot override ours.
    options = (*_build_host_key_options(name, ssh, shared), *shared.ssh_options)
    host = ssh.host.strip("[]")
    return Target(
        name, host, ssh.port, ssh.user, ssh.key_path, ssh.sudo, options, shared.pre_flight
    )


def _build_entry(opts: Mapping[str, Any], target: Target) -> dict[str, Any]:
    """Return a roster entry with which salt-ssh passes our options to OpenSSH, and no others.

    For an entry with a key or a password, Salt puts its own options first, and those disable the
    host key check if the master has ``no_host_keys``, as MetalK8s's does. See ``_cmd_str`` in
    https://github.com/saltstack/salt/blob/00464f8d043d/salt/client/ssh/shell.py
    """
    arguments = target.build_options(connect_timeout=CONNECT_TIMEOUT_S)
    entry: dict[str, Any] = {
        "host": target.host,
        "port": target.port,
        "user": target.user,
        # If these were absent, Salt would take them from the master's configuration.
        "priv": "",
        "passwd": "",
        "sudo": target.sudo,
        "ssh_options": [shlex.quote(word) for word in arguments if word != "-o"],
    }
    # MetalK8s's states rely on these.
    if minion_options := (opts.get("roster_defaults") or {}).get("minion_opts"):
        entry["minion_opts"] = dict(minion_options)
    if target.pre_flight:
        entry["ssh_pre_flight"] = target.pre_flight
        # The script calls sudo itself if it gets this argument.
        entry["ssh_pre_flight_args"] = "sudo" if target.sudo else ""
    return entry


def store_entry(opts: Mapping[str, Any], declared: Settings, node: NodeSpec, target: str) -> None:
    """Add a host to the roster ``metalk8s_expand_preparing``, under the ID ``target``."""
    entry = _build_entry(opts, _build_target(node.name, node.ssh, build_settings(opts, declared)))
    content = json.dumps({**entry, "thin_dir": THIN_DIRECTORY})
    cache.store_file(str(cache.locate_directory(opts) / "roster"), f"{target}.json", content)


def delete_entry(opts: Mapping[str, Any], name: str) -> None:
    (cache.locate_directory(opts) / "roster" / f"{name}.json").unlink(missing_ok=True)


def _build_host_key_options(name: str, ssh: SshSpec, shared: RosterSettings) -> list[str]:
    """Trust only the declared key if there is one, else known_hosts, else a vouched key."""
    if ssh.host_key:
        # No other known_hosts file has this alias.
        alias = f"metalk8s-expand.{name}"
        line = f"{alias} {ssh.host_key}\n"
        pinned = cache.store_file(shared.declared_keys, _name_key_file(name, ssh), line)
        return [
            "StrictHostKeyChecking=yes",
            "UserKnownHostsFile=/dev/null",
            f"GlobalKnownHostsFile={pinned}",
            f"HostKeyAlias={alias}",
        ]
    strict = "accept-new" if shared.host_keys == HOST_KEYS_ACCEPT_NEW else "yes"
    # OpenSSH writes a new key to the user's file.
    options = [
        f"StrictHostKeyChecking={strict}",
        f"UserKnownHostsFile={shared.accepted_keys or shared.known_hosts}",
    ]
    other = shared.known_hosts if shared.accepted_keys else find_vouched_key(name, ssh, shared)
    return [*options, f"GlobalKnownHostsFile={other}"] if other else options


def recall_host_key(name: str, ssh: SshSpec, shared: RosterSettings) -> str | None:
    """Return the key that was last declared for this node at this SSH address, if any."""
    path = Path(shared.declared_keys, _name_key_file(name, ssh))
    try:
        return scalars.host_key(path.read_text(encoding="utf-8"))
    except (OSError, UnicodeError, scalars.InvalidValueError):
        return None


def save_vouched_key(node: NodeSpec, key: str, shared: RosterSettings) -> None:
    """Keep a key that a minion vouched for. A resumed removal needs it without the minion."""
    file_name = f"{_name_key_file(node.name, node.ssh)}.vouched"
    # The file only serves this host, whatever ssh_config calls it.
    cache.store_file(shared.declared_keys, file_name, f"* {key}\n")


def find_vouched_key(name: str, ssh: SshSpec, shared: RosterSettings) -> Path | None:
    """Return the file with a host's vouched key, unless known_hosts decides about that host."""
    path = Path(shared.declared_keys, f"{_name_key_file(name, ssh)}.vouched")
    if shared.host_keys != HOST_KEYS_KNOWN or not os.path.isfile(path):
        return None
    key = path.read_text(errors="replace").removeprefix("* ").strip()
    known = shared.known_keys
    return None if key in known.revoked or known.find_keys(ssh.host, ssh.port) else path


def _name_key_file(name: str, ssh: SshSpec) -> str:
    # During a replacement, one name has two hosts. Their addresses are not safe in a file name.
    return f"{name}.{hashlib.sha256(f'{ssh.host} {ssh.port}'.encode()).hexdigest()[:16]}"
