"""Check that the host has no remains of another cluster, and that its node name is not taken."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from posixpath import dirname

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.hosts.verdict import Identity
from metalk8s_expand.cluster.nodes import health, roles
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    ExistingNode,
    UnknownFactError,
    check,
    require_fact,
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
# The minion options that the deployment sets. A file that is read later would override them.
DEPLOYED_OPTIONS = ("id", "master", "saltenv")
# Interfaces of other Pod networks. The host would treat their addresses as its own.
POD_NETWORK_INTERFACES = ("cni0", "flannel.1", "kube-ipvs0")
SYSFS_NET = "/sys/class/net/"
MANIFESTS = "/etc/kubernetes/manifests"
CNI_DIRECTORY = "/etc/cni/net.d"
# The container runtime ignores all other files there, such as Podman's cni.lock.
CNI_EXTENSIONS = (".conf", ".conflist", ".json")
ETCD_DATA = "/var/lib/etcd/member"
POD_DIRECTORIES = "/var/lib/kubelet/pods"
# Where the operator is advised to move leftovers. They may be the only copy of some data.
BACKUP_DIRECTORY = "/var/lib/old-cluster"
# Paths that reveal an earlier installation. Each entry is a file, a directory that must be empty,
# or a pattern for the files of a directory.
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
    *(SYSFS_NET + name for name in POD_NETWORK_INTERFACES),
)


@check(CheckName.LEFTOVERS)
def check_leftovers(host: CheckContext) -> CheckFailure | None:
    """Check that the host has no files or interfaces from a previous cluster."""
    leftovers = require_fact(host.facts.get("leftovers"), "leftovers")
    if host.is_already_deployed and _has_our_minion(host):
        return _find_undeclared_master(host, leftovers) or _find_role_leftovers(host, leftovers)
    interfaces = [path.removeprefix(SYSFS_NET) for path in leftovers if path.startswith(SYSFS_NET)]
    if interfaces and not host.profile.removes_old_interfaces:
        delete_commands = " && ".join(f"ip link delete {name}" for name in interfaces)
        return CheckFailure(
            f"the interfaces {', '.join(interfaces)} of another Pod network",
            "none",
            suggest_as_root(delete_commands),
            code="leftovers-interfaces",
        )
    paths = [
        path
        for path in leftovers
        if not _is_harmless_cni_file(path) and not path.startswith((SYSFS_NET, f"{MANIFESTS}/"))
    ]
    has_other_master = host.identify_as(host.name) is Identity.OTHER_CLUSTER
    # A failed attempt to add this node leaves a key, which may not have reached any master.
    is_unused = host.has_own_minion and not host.facts.get("master_key")
    if host.preparation or is_unused or (_has_known_key(host, host.name) and not has_other_master):
        paths = [path for path in paths if path != MINION_KEY]
    if not paths:
        return None
    key_owner = f" (of the minion {host.facts.get('minion_id') or 'without an ID'})"
    descriptions = [path + key_owner if path == MINION_KEY else path for path in paths]
    command = _format_move_command(paths)
    hint = Hint(
        "if the host no longer belongs to any cluster or Salt master, reinstall it, or run as root"
        " on it: ",
        Command(command),
    )
    if POD_DIRECTORIES in paths:
        # Moving a directory to another file system would empty the volumes mounted below it.
        hint = Hint(
            "if the host no longer belongs to any cluster, reinstall it; or disable its kubelet,"
            " reboot it to unmount all volumes, and only then run as root on it: ",
            Command(command),
        )
    minion_id = host.facts.get("minion_id") or ""
    is_our_node = host.identify_as(minion_id) is Identity.THIS_NODE
    earlier = host.cluster.preparations.get(minion_id)
    if minion_id != host.name and earlier and earlier.address == host.node.address:
        hint = Hint(
            f"the host was prepared as {minion_id}; to use it under this name, first run: ",
            build_command("remove_node", minion_id),
        )
    elif minion_id != host.name and is_our_node and not host.node.arguments:
        renaming = build_command("replace_node", minion_id, new=host.name)
        hint = Hint(hint, "; if it is a node of this cluster that you have renamed: ", renaming)
    elif minion_id == host.name and has_other_master and paths == [MINION_KEY]:
        # MetalK8s's restore does this to the hosts that have a Node, but not to prepared ones.
        hint = Hint(
            "its minion trusts another Salt master; if that was this cluster's, before the"
            " bootstrap node was restored, run as root on the host: ",
            Command("systemctl stop salt-minion && rm /etc/salt/pki/minion/minion_master.pub"),
            "; otherwise correct the node's address, or reinstall the host",
        )
    return CheckFailure(", ".join(descriptions), "none", hint, code="leftovers-files")


def _has_our_minion(host: CheckContext) -> bool:
    """Return whether a key ties the minion to this master. Another cluster may use its name."""
    name = host.facts.get("minion_id") or ""
    return host.identify_as(name) is Identity.THIS_NODE or _has_known_key(host, name)


def _has_known_key(host: CheckContext, name: str) -> bool:
    key = host.facts.get("minion_key")
    return bool(key) and compute_fingerprint(str(key)) == host.cluster.keys.get(name)


def _is_harmless_cni_file(path: str) -> bool:
    # The OS ships Podman's configuration, which sorts after the cluster's.
    is_unused = "podman" in path or not path.endswith(CNI_EXTENSIONS)
    return dirname(path) == CNI_DIRECTORY and is_unused


def _find_undeclared_master(host: CheckContext, leftovers: Sequence[str]) -> CheckFailure | None:
    """Fail if a host without a deployed Node has a master's manifests, but not the master role."""
    existing = host.cluster.nodes.get(host.name)
    is_labeled = existing is not None and existing.deployed and existing.version
    if host.node.is_master or host.cluster.wiped_node or is_labeled:
        return None
    paths = [path for path in health.list_static_pod_manifests([roles.MASTER]) if path in leftovers]
    if not paths:
        return None
    hint = Hint(
        "declare the role master again, or wipe the host first: ", host.node.replace_commands()
    )
    return CheckFailure(", ".join(paths), "none", hint, code="leftovers-roles")


def _find_role_leftovers(host: CheckContext, leftovers: Sequence[str]) -> CheckFailure | None:
    """Look for the static Pods and the data of the roles that a deployed node is about to get."""
    role_paths = health.list_static_pod_manifests(host.new_roles)
    if roles.ETCD in host.new_roles:
        role_paths.append(ETCD_DATA)
    paths = [path for path in role_paths if path in leftovers]
    if not paths:
        return None
    hint = Hint(
        "if the node already serves these roles, restore their labels on its Node; if no cluster"
        " uses these files, run as root on the host: ",
        Command(_format_move_command(paths)),
    )
    return CheckFailure(", ".join(paths), "none", hint, code="leftovers-roles")


def _format_move_command(paths: Sequence[str]) -> str:
    # The minion's directory also has the old master's key, with which it would reject this master.
    sources = [dirname(path) if path == MINION_KEY else path for path in paths]
    commands = [
        f"mkdir -p -m 700 {BACKUP_DIRECTORY}",
        f"mv --backup=numbered {shlex.join(sources)} {BACKUP_DIRECTORY}",
    ]
    if MANIFESTS in paths:
        # The deployment may not create it again if the kubelet package is already installed.
        commands.append(f"mkdir {MANIFESTS}")
    return " && ".join(commands)


@check(CheckName.MINION_OPTIONS)
def check_minion_options(host: CheckContext) -> CheckFailure | None:
    """Check that no file from a previous minion or a VM template overrides the new minion's
    configuration.
    """
    options = require_fact(host.facts.get("minion_options"), "minion_options")
    overrides_by_file: dict[str, list[str]] = {}
    for path, option, value in options:
        if not _is_harmless_option(host, path, option, value):
            overrides_by_file.setdefault(path, []).append(f"{option}: {value}")
    if overrides_by_file:
        descriptions = [
            f"{path} sets {', '.join(overrides)}" for path, overrides in overrides_by_file.items()
        ]
        files = shlex.join(overrides_by_file)
        return CheckFailure(
            "; ".join(descriptions),
            "a minion that the deployment configures",
            Hint(
                "remove these lines on the host; if the files contain nothing else that you need,"
                " run as root there: ",
                Command(f"rm {files}"),
            ),
        )
    for path, option, value in options:
        if option == "master_finger" and value and not host.cluster.master_key:
            raise UnknownFactError(
                f"{path} sets master_finger, and the fingerprint of this master is unknown",
                Hint(
                    "compare it with master.pub, on the Salt master: ",
                    Command("salt-key --finger-all"),
                ),
            )
    return None


def _is_harmless_option(host: CheckContext, path: str, option: str, value: str) -> bool:
    """Return whether an option in an existing minion configuration file can stay.

    It can if it has the value that the new minion needs, or if the deployment's own file will
    overwrite or override it. A ``master_finger`` also passes if the right value is unknown.
    """
    if DEFAULT_OPTIONS.get(option) == value:
        return True
    deployed_file = host.profile.minion_config
    if path == deployed_file or (path == MAIN_MINION_CONFIG and host.has_own_minion):
        return True
    # The minion reads its main file, then the others in alphabetical order. The last value wins.
    is_read_earlier = deployed_file != MAIN_MINION_CONFIG and path < deployed_file
    if is_read_earlier and option in DEPLOYED_OPTIONS:
        return True
    if option == "master_finger":
        fingerprint = host.cluster.master_key
        return not fingerprint or value in ("", fingerprint)
    if option == "id":
        return value in host.minion_ids
    masters = [endpoint.host for endpoint in host.cluster.select_endpoints(CheckName.SALT_MASTER)]
    return option == "master" and value in masters


@check(CheckName.STALE_NODE)
def check_stale_node(host: CheckContext) -> CheckFailure | None:
    """Check that the node's name does not already belong to a different machine.

    The check fails if the Node of that name has another machine ID, or if the Salt master has
    another minion key for that name.

    Two more conflicts are reported under this check's name: the host is already in the cluster
    under another name, or its Node is terminating. The module ``findings`` tests these first. They
    cannot be skipped, and if either applies, no other check runs on the host.
    """
    node = host.cluster.nodes.get(host.name, ExistingNode(host.name))
    machine_id = host.facts.get("machine_id")
    conflicts = []
    if node.deployed and node.machine_id and machine_id and node.machine_id != machine_id:
        conflicts.append(
            f"the Node of this name is the machine {node.machine_id}, but this host is {machine_id}"
        )
    if key_conflict := _find_key_conflict(host):
        conflicts.append(key_conflict)
    if conflicts:
        return CheckFailure(
            "; ".join(conflicts),
            "a new name, or the name of this host",
            _explain_how_to_free_name(host, node),
            code="stale-node-name-taken",
        )
    if not node.deployed or _has_known_key(host, host.name):
        return None
    if not (node.machine_id and require_fact(machine_id, "machine_id")):
        raise UnknownFactError(
            "the existing Node of this name has no machine ID in its status",
            Hint(
                "make sure that it is this host, on the bootstrap node: ",
                Command(f"kubectl get node {host.name} --output wide"),
            ),
        )
    return None


def _explain_how_to_free_name(host: CheckContext, node: ExistingNode) -> Hint:
    if host.name in host.cluster.unaccepted_minions and not node.deployed:
        # There is no node to remove or replace. A removed host that starts again leaves such a key.
        return Hint(
            "the master has not accepted that key; power off the machine that sent it, then delete"
            " the key on the Salt master: ",
            Command(f"salt-key --delete {host.name}"),
        )
    condition = "that node is still in use"
    if preparation := host.cluster.preparations.get(host.name):
        condition = f"the host that was prepared at {preparation.address} is another machine"
    hint = Hint(
        f"if {condition}, correct this node's name or address; if its host is permanently"
        " gone or was reinstalled: ",
        build_command("remove_node", host.name, force=True),
    )
    if host.node.arguments:
        return hint
    return Hint(hint, "; to replace it with this host: ", build_command("replace_node", host.name))


def _find_key_conflict(host: CheckContext) -> str | None:
    """Describe how the host's minion key differs from the one that the master has for its name."""
    expected = host.cluster.keys.get(host.name)
    if not expected:
        return None
    minion_key = host.facts.get("minion_key")
    if not minion_key:
        if host.facts.get("uid") != 0:
            raise UnknownFactError("only root can read the host's minion key")
        require_fact(host.facts.get("leftovers"), "leftovers")
        return "the master has a key of this name, but this host has no key"
    actual = compute_fingerprint(str(minion_key))
    if actual != expected:
        return f"the master's key of this name is {expected}, but this host's key is {actual}"
    return None


@check(CheckName.VERSION)
def check_version(host: CheckContext) -> CheckFailure | None:
    """Check that the node's declared version matches the cluster's version."""
    cluster_version = host.cluster.version
    if not cluster_version:
        raise UnknownFactError(
            "the cluster's version is unknown",
            Hint(
                "look it up on the bootstrap node: ",
                Command(f"kubectl get nodes --label-columns {VERSION_LABEL}"),
            ),
        )
    if host.node.version != cluster_version:
        return CheckFailure(
            host.node.version,
            cluster_version,
            "correct the node's version in the declaration, or upgrade the cluster first",
        )
    if cluster_version in host.cluster.unreadable_versions:
        name = saltenv.format_saltenv(cluster_version)
        raise UnknownFactError(
            f"the host requirements in the saltenv {name} cannot be read, so they were not checked",
            Hint(
                "check that the Salt master serves it: ",
                Command(f"salt-run fileserver.file_list saltenv={name}"),
            ),
        )
    return None
