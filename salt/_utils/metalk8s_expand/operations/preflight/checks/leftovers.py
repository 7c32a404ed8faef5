"""Check that the host has no remains of another cluster, and that its node name is not taken."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from posixpath import dirname

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.hosts.verdict import Identity
from metalk8s_expand.cluster.nodes import health, roles
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    ExistingNode,
    Failures,
    UnknownFactError,
    check,
    require,
    suggest_as_root,
)
from metalk8s_expand.platform.messages import Command, Hint, build_command
from metalk8s_expand.platform.salt import saltenv
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint

MINION_KEY = "/etc/salt/pki/minion/minion.pem"
MAIN_MINION_CONFIG = "/etc/salt/minion"
# Spelling out one of Salt's defaults changes nothing.
DEFAULT_OPTIONS = {
    "file_client": "remote",
    "master_port": "4506",
    "master_type": "str",
    "pki_dir": "/etc/salt/pki/minion",
    "publish_port": "4505",
    "root_dir": "/",
    "user": "root",
}
DEPLOYED_OPTIONS = ("id", "master", "saltenv")
SYSFS_NET = "/sys/class/net/"
MANIFESTS = "/etc/kubernetes/manifests"
CNI_DIRECTORY = "/etc/cni/net.d"
ETCD_DATA = "/var/lib/etcd/member"
POD_DIRECTORIES = "/var/lib/kubelet/pods"
# Leftovers may be the only copy of some data, so the hints move them here.
BACKUP_DIRECTORY = "/var/lib/old-cluster"
LEFTOVERS = (
    MANIFESTS,
    "/etc/kubernetes/static-pods",
    "/etc/kubernetes/pki",
    "/etc/kubernetes/admin.conf",
    "/etc/kubernetes/metalk8s-expand.conf",
    "/etc/kubernetes/kubelet.conf",
    "/etc/kubernetes/bootstrap-kubelet.conf",
    "/etc/kubernetes/controller-manager.conf",
    "/etc/kubernetes/scheduler.conf",
    f"{CNI_DIRECTORY}/*",
    ETCD_DATA,
    "/var/lib/kubelet/config.yaml",
    "/var/lib/kubelet/pki",
    POD_DIRECTORIES,
    MINION_KEY,
    # The host would treat the addresses of these interfaces of other Pod networks as its own.
    *(SYSFS_NET + name for name in ("cni0", "flannel.1", "kube-ipvs0")),
)


@check(CheckName.LEFTOVERS)
def check_leftovers(host: CheckContext) -> Failures:
    """Check that the host has no files or interfaces from a previous cluster."""
    leftovers = require(host.facts.get("leftovers"), "files from earlier installations")
    # Another cluster may use the same name, so a key must tie the minion to this master.
    minion_id = host.facts.get("minion_id") or ""
    is_ours = host.identify_as(minion_id) is Identity.THIS_NODE or _has_known_key(host, minion_id)
    if host.is_already_deployed and is_ours:
        yield from _find_role_leftovers(host, leftovers)
        return
    interfaces = [path.removeprefix(SYSFS_NET) for path in leftovers if path.startswith(SYSFS_NET)]
    if interfaces and not host.profile.removes_old_interfaces:
        found = f"the interfaces {', '.join(interfaces)} of another Pod network"
        command = " && ".join(f"ip link delete {shlex.quote(name)}" for name in interfaces)
        yield CheckFailure(found, "none", suggest_as_root(command), code="leftovers-interfaces")
    if paths := [path for path in leftovers if _is_foreign_file(host, path)]:
        key = f"{MINION_KEY} (of the minion {minion_id or 'without an ID'})"
        found = ", ".join(key if path == MINION_KEY else path for path in paths)
        yield CheckFailure(found, "none", _suggest_cleanup(host, paths), code="leftovers-files")


def _has_known_key(host: CheckContext, name: str) -> bool:
    key = host.facts.get("minion_key")
    return bool(key and compute_fingerprint(key) == host.cluster.keys.get(name))


def _trusts_other_master(host: CheckContext) -> bool:
    return host.identify_as(host.name) is Identity.OTHER_CLUSTER


def _is_foreign_file(host: CheckContext, path: str) -> bool:
    if path == MINION_KEY:
        # A failed attempt to add this node leaves a key, which may not have reached any master.
        is_unused = host.has_own_minion and not host.facts.get("master_key")
        is_known = _has_known_key(host, host.name) and not _trusts_other_master(host)
        return not (host.preparation or is_unused or is_known)
    if dirname(path) == CNI_DIRECTORY:
        # The runtime reads no other files. The OS ships Podman's, which sorts after the cluster's.
        return path.endswith((".conf", ".conflist", ".json")) and "podman" not in path
    # Single manifests are covered by their directory.
    return not path.startswith((SYSFS_NET, f"{MANIFESTS}/"))


def _suggest_cleanup(host: CheckContext, paths: Sequence[str]) -> Hint:
    minion_id = host.facts.get("minion_id") or ""
    if minion_id != host.name:
        earlier = host.cluster.preparations.get(minion_id)
        if earlier and earlier.address == host.node.address:
            advice = f"the host was prepared as {minion_id}; to use it under this name, first run: "
            return Hint(advice, build_command("remove_node", minion_id))
        is_our_node = host.identify_as(minion_id) is Identity.THIS_NODE
        if is_our_node and minion_id in host.cluster.nodes and not host.node.arguments:
            advice = f"reinstall the host if it is a clone; if you have renamed {minion_id}: "
            return Hint(advice, build_command("replace_node", minion_id, new=host.name))
    elif _trusts_other_master(host) and paths == [MINION_KEY]:
        # MetalK8s's restore does this to the hosts that have a Node, but not to prepared ones.
        return suggest_as_root(
            "systemctl stop salt-minion && rm /etc/salt/pki/minion/minion_master.pub",
            "its minion trusts another Salt master; if that was this cluster's before a restore",
        )
    advice = "if the host no longer belongs to any cluster or Salt master"
    if POD_DIRECTORIES in paths:
        # Moving a directory to another file system would empty the volumes mounted below it.
        advice += ", disable its kubelet and reboot it to unmount all volumes; only after that"
    return _suggest_moving(paths, advice)


def _find_role_leftovers(host: CheckContext, leftovers: Sequence[str]) -> Failures:
    """Look on a deployed node for the files of roles that it is not known to have."""
    existing = host.cluster.nodes.get(host.name)
    is_labeled = existing and existing.deployed and existing.version
    if not (host.node.is_master or host.cluster.wiped_node or is_labeled):
        manifests = health.list_static_pod_manifests([roles.MASTER])
        if paths := [path for path in manifests if path in leftovers]:
            advice = "declare the role master again, or wipe the host first: "
            hint = Hint(advice, host.node.replace_commands())
            yield CheckFailure(", ".join(paths), "none", hint, code="leftovers-roles")
    role_paths = health.list_static_pod_manifests(host.new_roles)
    if roles.ETCD in host.new_roles:
        role_paths.append(ETCD_DATA)
    if paths := [path for path in role_paths if path in leftovers]:
        advice = (
            "if the node already serves these roles, restore their labels on its Node; if no"
            " cluster uses these files"
        )
        hint = _suggest_moving(paths, advice)
        yield CheckFailure(", ".join(paths), "none", hint, code="leftovers-roles")


def _suggest_moving(paths: Sequence[str], advice: str) -> Hint:
    # The minion's directory also has the old master's key, with which it would reject this master.
    sources = shlex.join(dirname(path) if path == MINION_KEY else path for path in paths)
    command = (
        f"mkdir -p -m 700 {BACKUP_DIRECTORY} && mv --backup=numbered {sources} {BACKUP_DIRECTORY}"
    )
    if MANIFESTS in paths:
        # The deployment may not create it again if the kubelet package is already installed.
        command += f" && mkdir {MANIFESTS}"
    return suggest_as_root(command, advice)


@check(CheckName.MINION_OPTIONS)
def check_minion_options(host: CheckContext) -> Failures:
    """Check that no file from a previous minion or a VM template overrides the new minion's
    configuration.
    """
    options = require(host.facts.get("minion_options"), "Salt minion configuration")
    lines_by_file: dict[str, list[str]] = {}
    for path, option, value in options:
        if not _is_replaced(host, path, option) and not _is_suitable(host, option, value):
            lines_by_file.setdefault(path, []).append(f"{option}: {value}")
    if lines_by_file:
        advice = "remove these lines; if the files have nothing else that you need"
        yield CheckFailure(
            "; ".join(f"{path} sets {', '.join(lines)}" for path, lines in lines_by_file.items()),
            "a minion that the deployment configures",
            suggest_as_root(f"rm {shlex.join(lines_by_file)}", advice),
        )
    for path, option, value in options:
        if option == "master_finger" and value and not host.cluster.master_key:
            raise UnknownFactError(
                f"{path} sets master_finger, and the fingerprint of this master is unknown",
                Hint("compare it, on the Salt master: ", Command("salt-key --finger-all")),
            )


def _is_replaced(host: CheckContext, path: str, option: str) -> bool:
    """Return whether the deployment's own file overwrites or overrides this line."""
    deployed_file = host.profile.minion_config
    if path == deployed_file or (path == MAIN_MINION_CONFIG and host.has_own_minion):
        return True
    # The minion reads its main file, then the others in alphabetical order. The last value wins.
    is_read_earlier = deployed_file != MAIN_MINION_CONFIG and path < deployed_file
    return is_read_earlier and option in DEPLOYED_OPTIONS


def _is_suitable(host: CheckContext, option: str, value: str) -> bool:
    if option == "master_finger":
        return not host.cluster.master_key or value in ("", host.cluster.master_key)
    if option == "master":
        return any(
            value == each.host for each in host.cluster.select_endpoints(CheckName.SALT_MASTER)
        )
    return value in host.minion_ids if option == "id" else value == DEFAULT_OPTIONS.get(option)


@check(CheckName.STALE_NODE)
def check_stale_node(host: CheckContext) -> Failures:
    """Check that the node's name does not already belong to a different machine.

    The module ``findings`` reports more conflicts under this name, which cannot be skipped.
    """
    node = host.cluster.nodes.get(host.name, ExistingNode(host.name))
    machine_id = host.facts.get("machine_id")
    if node.deployed and node.machine_id and machine_id and node.machine_id != machine_id:
        found = (
            f"the Node of this name is the machine {node.machine_id}, but this host is {machine_id}"
        )
        yield _describe_taken_name(host, node, found)
    if _has_known_key(host, host.name):
        return
    if expected := host.cluster.keys.get(host.name):
        if key := host.facts.get("minion_key"):
            actual = compute_fingerprint(key)
            found = f"the master's key of this name is {expected}, but this host's key is {actual}"
        elif host.facts.get("uid") == 0 and host.facts.get("leftovers") is not None:
            found = "the master has a key of this name, but this host has no key"
        else:
            raise UnknownFactError("could not read the host's minion key")
        yield _describe_taken_name(host, node, found)
    if node.deployed and not (node.machine_id and machine_id):
        command = Command(f"kubectl get node {host.name} --output wide")
        raise UnknownFactError(
            "the machine ID of the host, or of the existing Node of this name, is unknown",
            Hint("make sure that they are the same machine, on the bootstrap node: ", command),
        )


def _describe_taken_name(host: CheckContext, node: ExistingNode, found: str) -> CheckFailure:
    if host.name in host.cluster.unaccepted_minions and not node.deployed:
        # There is no node to remove. A removed host that starts again leaves such a key.
        hint = Hint(
            "power off the machine that sent the unaccepted key, then run on the Salt master: ",
            Command(f"salt-key --delete {host.name}"),
        )
    else:
        hint = Hint(
            "correct this node's name or address, unless the machine that has the name is"
            " permanently gone or was reinstalled; in that case: ",
            build_command("remove_node", host.name, force=True),
        )
        if not host.node.arguments:
            # That removal is no way out while the other machine runs.
            replacement = build_command("replace_node", host.name)
            hint = Hint(hint, "; or to replace it with this host: ", replacement)
    wanted = "a new name, or the name of this host"
    return CheckFailure(found, wanted, hint, code="stale-node-name-taken")


@check(CheckName.VERSION)
def check_version(host: CheckContext) -> Failures:
    """Check that the node's declared version matches the cluster's version."""
    version = host.cluster.version
    if not version:
        raise UnknownFactError("the cluster's version is unknown")
    if host.node.version != version:
        hint = "correct the node's version in the declaration, or upgrade the cluster first"
        yield CheckFailure(host.node.version, version, hint)
    if version in host.cluster.unreadable_versions:
        name = saltenv.format_saltenv(version)
        command = Command(f"salt-run fileserver.file_list saltenv={name}")
        raise UnknownFactError(
            f"the host requirements in the saltenv {name} cannot be read, so they were not checked",
            Hint("check that the Salt master serves it: ", command),
        )
