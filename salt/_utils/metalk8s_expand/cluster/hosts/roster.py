"""Build the salt-ssh roster from the nodes in the pillar and the annotations of all other Nodes.

A Node with unusable SSH settings is left out of the roster, and the remaining Nodes can still be
reached. If it is targeted by its exact name, however, that is an error: given an empty roster,
salt-ssh would connect to any host of that name with default credentials.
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
from typing import Any, TypedDict

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.config.settings import Settings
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
from metalk8s_expand.platform.ssh.host_keys import (
    DECLARED_ALIAS_PREFIX,
    SYSTEM_KNOWN_HOSTS,
    KnownHosts,
    read_known_hosts,
)
from metalk8s_expand.platform.ssh.target import Target, unquote_option

log = logging.getLogger(__name__)

KNOWN_HOSTS = "known_hosts"
PRE_FLIGHT_SCRIPT = "ssh-preflight.sh"
# Salt's default for ``ssh_timeout``.
CONNECT_TIMEOUT_S = 60
# The value of OpenSSH's StrictHostKeyChecking for each host key policy in the pillar.
STRICT_HOST_KEY_CHECKING = {
    settings.HOST_KEYS_KNOWN: "yes",
    settings.HOST_KEYS_ACCEPT_NEW: "accept-new",
}


class _OptionalEntryFields(TypedDict, total=False):
    ssh_pre_flight: str
    ssh_pre_flight_args: str
    minion_opts: dict[str, Any]
    thin_dir: str


class RosterEntry(_OptionalEntryFields):
    """The connection settings of one host, in salt-ssh's roster format."""

    host: str
    port: int
    user: str
    priv: str
    passwd: str
    sudo: bool
    ssh_options: list[str]


@dataclass(frozen=True)
class RosterSettings:
    """The settings that all salt-ssh roster entries share, such as where SSH keys are stored."""

    # The directory of the master's private SSH keys.
    key_directory: str = DEFAULT_KEY_DIRECTORY
    known_hosts: str = f"{DEFAULT_KEY_DIRECTORY}/{KNOWN_HOSTS}"
    # The host key policy: whether to accept the key of a host that is not in ``known_hosts``.
    host_keys: str = settings.HOST_KEYS_KNOWN
    # The directory to which host keys from the pillar are written, for OpenSSH to read.
    declared_keys: str = ""
    # The file that receives host keys accepted on first contact. If empty, ``known_hosts`` does.
    accepted_keys: str = ""
    # The path of the script that salt-ssh runs first on each host, or "" if there is none.
    pre_flight: str = ""
    # The nodegroups in the master's configuration.
    nodegroups: Mapping[str, Any] = field(default_factory=dict)
    # The master's ``ssh_options``. Salt only uses them for an entry that has none of its own.
    ssh_options: tuple[str, ...] = ()

    @cached_property
    def known_keys(self) -> KnownHosts:
        return read_known_hosts([self.known_hosts, self.accepted_keys or SYSTEM_KNOWN_HOSTS])


def resolve_entries(
    opts: Mapping[str, Any], tgt: str | Iterable[str], tgt_type: str = "glob"
) -> dict[str, RosterEntry]:
    targets = resolve_targets(opts, tgt, tgt_type)
    return {name: _build_entry(opts, target) for name, target in targets.items()}


def resolve_targets(
    opts: Mapping[str, Any], tgt: str | Iterable[str], tgt_type: str = "glob"
) -> dict[str, Target]:
    """Return the hosts that a Salt target matches, using the master's pillar and kubeconfig."""
    declared, problems = settings.parse_valid_nodes(read_declared_pillar(opts))
    for problem in problems:
        log.warning("%s", problem)
    names = salt_targets.list_literal_names(tgt, tgt_type)
    # Their paths have the form metalk8s_expand:nodes:NAME:KEY.
    target_problems = [each for each in problems if set(each.path.split(":")[2:3]) & set(names)]
    settings.raise_problems(
        "the declaration of this node is invalid", target_problems, ", ".join(names)
    )
    shared = build_settings(opts, declared)
    return match_targets(lambda: find_kubeconfig(opts).connect(), declared, tgt, tgt_type, shared)


def match_targets(
    connect: Callable[[], Kube],
    declared: Settings,
    tgt: str | Iterable[str],
    tgt_type: str,
    shared: RosterSettings,
) -> dict[str, Target]:
    """Return the hosts that a Salt target matches. ``connect`` is called only to read Nodes."""
    literal_names = salt_targets.list_literal_names(tgt, tgt_type)
    nodes = {get_name(obj): obj for obj in _fetch_nodes(connect, declared, literal_names)}
    roles_by_node = {name: roles.parse_roles(get_labels(obj)) for name, obj in nodes.items()}
    for name, node in declared.nodes.items():
        roles_by_node[name] = node.roles

    targets = {}
    for name in salt_targets.match_target(tgt, tgt_type, roles_by_node, shared.nodegroups):
        try:
            ssh = _resolve_ssh(name, nodes, declared.nodes, shared.key_directory)
        except SettingsError as error:
            if name in literal_names:
                raise
            log.warning("left out of the roster: %s", error)
        else:
            targets[name] = _build_target(name, ssh, shared)
    log.debug("roster: the target matches %s hosts", len(targets))
    return targets


def _fetch_nodes(
    connect: Callable[[], Kube], declared: Settings, literal_names: Sequence[str]
) -> list[NodeObject]:
    """Make at most one request. ``literal_names`` is empty for a pattern."""
    undeclared = [name for name in literal_names if name not in declared.nodes]
    if literal_names and not undeclared:
        return []
    if len(undeclared) == 1:
        node_obj = connect().node(undeclared[0])
        return [] if node_obj is None else [node_obj]
    return connect().nodes()


def _resolve_ssh(
    name: str,
    nodes: Mapping[str, NodeObject],
    declared: Mapping[str, NodeSpec],
    key_directory: str,
) -> SshSpec:
    """Return a node's SSH settings from the pillar, or else from its Node's annotations."""
    if name in declared:
        return declared[name].ssh
    if name not in nodes:
        raise SettingsError(
            "no Node of this name exists, and the declaration does not list it",
            code="node-not-found",
            node=name,
            hint=Hint("list the known nodes on the master: ", build_command("status")),
        )
    annotations = nodes[name]["metadata"].get("annotations")
    return ssh_annotations.parse_annotations(name, annotations, key_directory)


def build_settings(opts: Mapping[str, Any], declared: Settings) -> RosterSettings:
    known_hosts = opts.get("known_hosts_file") or f"{declared.key_directory}/{KNOWN_HOSTS}"
    nodegroups = dict(opts.get("nodegroups") or {})
    nodegroups.update(opts.get("ssh_list_nodegroups") or {})
    accepted_keys = ""
    if declared.host_keys == settings.HOST_KEYS_ACCEPT_NEW and not opts.get("known_hosts_file"):
        # MetalK8s mounts the key directory read-only into its Salt master.
        accepted_keys = str(cache.ensure_configuration_directory(opts) / KNOWN_HOSTS)
    return RosterSettings(
        key_directory=declared.key_directory,
        known_hosts=str(known_hosts),
        host_keys=declared.host_keys,
        declared_keys=str(cache.locate_directory(opts) / "host_keys"),
        accepted_keys=accepted_keys,
        pre_flight=locate_pre_flight_script(opts),
        nodegroups=nodegroups,
        ssh_options=read_ssh_options(opts),
    )


def read_ssh_options(opts: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the master's ``ssh_options``, without the quotes that salt-ssh would remove."""
    options = opts.get("ssh_options") or []
    if isinstance(options, list) and all(isinstance(option, str) for option in options):
        with suppress(ValueError):
            return tuple(map(unquote_option, options))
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
    """Return the path of MetalK8s's script that installs Python for salt-ssh, or "" if absent.

    MetalK8s 134 and newer put it next to the Salt master's configuration file.
    """
    script = Path(opts.get("conf_file") or "/etc/salt/master").parent / PRE_FLIGHT_SCRIPT
    return str(script) if script.is_file() else ""


def build_ssh_targets(nodes: Iterable[NodeSpec], shared: RosterSettings) -> list[Target]:
    return [_build_target(node.name, node.ssh, shared) for node in nodes]


def _build_target(name: str, ssh: SshSpec, shared: RosterSettings) -> Target:
    # OpenSSH uses the first value of an option, so the master's cannot override ours.
    options = (*_build_host_key_options(name, ssh, shared), *shared.ssh_options)
    host = ssh.host.strip("[]")
    return Target(
        name, host, ssh.port, ssh.user, ssh.key_path, ssh.sudo, options, shared.pre_flight
    )


def _build_entry(opts: Mapping[str, Any], target: Target) -> RosterEntry:
    """Return a roster entry with which salt-ssh passes our options to OpenSSH, and no others.

    For an entry with a key or a password, Salt puts its own options first, and those disable the
    host key check if the master has ``no_host_keys``, as MetalK8s's does. See ``_cmd_str`` in
    https://github.com/saltstack/salt/blob/00464f8d043d/salt/client/ssh/shell.py
    """
    arguments = target.build_options(connect_timeout=CONNECT_TIMEOUT_S)
    entry: RosterEntry = {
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
    entry["thin_dir"] = THIN_DIRECTORY
    path = _locate_entry(opts, target)
    cache.store_file(str(path.parent), path.name, json.dumps(entry))


def delete_entry(opts: Mapping[str, Any], name: str) -> None:
    _locate_entry(opts, name).unlink(missing_ok=True)


def _locate_entry(opts: Mapping[str, Any], name: str) -> Path:
    return cache.locate_directory(opts) / "roster" / f"{name}.json"


def _build_host_key_options(name: str, ssh: SshSpec, shared: RosterSettings) -> list[str]:
    """Return the OpenSSH options that verify the host's key.

    If the pillar gives the key (``ssh.host_key``), it is written to a file in the master's cache,
    and no other key counts.
    """
    if not ssh.host_key:
        strict = f"StrictHostKeyChecking={STRICT_HOST_KEY_CHECKING[shared.host_keys]}"
        if vouched := find_vouched_key(name, ssh, shared):
            return [
                strict,
                f"UserKnownHostsFile={shared.known_hosts}",
                f"GlobalKnownHostsFile={vouched}",
            ]
        if not shared.accepted_keys:
            return [strict, f"UserKnownHostsFile={shared.known_hosts}"]
        return [
            strict,
            f"UserKnownHostsFile={shared.accepted_keys}",
            f"GlobalKnownHostsFile={shared.known_hosts}",
        ]
    alias = DECLARED_ALIAS_PREFIX + name
    file_name = _locate_host_key(name, ssh, shared).name
    key_file = cache.store_file(shared.declared_keys, file_name, f"{alias} {ssh.host_key}\n")
    return [
        "StrictHostKeyChecking=yes",
        "UserKnownHostsFile=/dev/null",
        f"GlobalKnownHostsFile={key_file}",
        f"HostKeyAlias={alias}",
    ]


def recall_host_key(name: str, ssh: SshSpec, shared: RosterSettings) -> str | None:
    """Return the host key that was last pinned for this node at this SSH address, if any."""
    try:
        return scalars.host_key(_locate_host_key(name, ssh, shared).read_text(encoding="utf-8"))
    except (OSError, UnicodeError, scalars.InvalidValueError):
        return None


def save_vouched_key(node: NodeSpec, key: str, shared: RosterSettings) -> None:
    """Keep a key that a minion vouched for. A resumed removal needs it without the minion."""
    path = _locate_vouched_key(node.name, node.ssh, shared)
    # The file only serves this host, whatever ssh_config calls it.
    cache.store_file(shared.declared_keys, path.name, f"* {key}\n")


def find_vouched_key(name: str, ssh: SshSpec, shared: RosterSettings) -> Path | None:
    """Return the file with a host's vouched key, unless known_hosts decides about that host."""
    path = _locate_vouched_key(name, ssh, shared)
    if shared.host_keys != settings.HOST_KEYS_KNOWN or not os.path.isfile(path):
        return None
    key = path.read_text(errors="replace").removeprefix("* ").strip()
    is_revoked = key in shared.known_keys.revoked
    return None if is_revoked or shared.known_keys.find_keys(ssh.host, ssh.port) else path


def _locate_vouched_key(name: str, ssh: SshSpec, shared: RosterSettings) -> Path:
    return Path(f"{_locate_host_key(name, ssh, shared)}.vouched")


def _locate_host_key(name: str, ssh: SshSpec, shared: RosterSettings) -> Path:
    # During a replacement, one name has two hosts. Their addresses are not safe in a file name.
    endpoint = hashlib.sha256(f"{ssh.host} {ssh.port}".encode()).hexdigest()[:16]
    return Path(shared.declared_keys) / f"{name}.{endpoint}"
