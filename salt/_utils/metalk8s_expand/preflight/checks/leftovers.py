"""Checks that the host is new: no earlier cluster on its disk, no earlier host of its name here."""

from __future__ import annotations

import shlex

from metalk8s_expand.clients.salt import saltenv
from metalk8s_expand.clients.salt.fingerprint import compute_fingerprint
from metalk8s_expand.config.check_names import CheckName
from metalk8s_expand.hints import format_command
from metalk8s_expand.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    ExistingNode,
    UnknownFactError,
)
from metalk8s_expand.preflight.checks.registry import check

MINION_KEY = "/etc/salt/pki/minion/minion.pem"
# The deployment of a minion writes this file, and MetalK8s's the other one.
MINION = "/etc/salt/minion"
METALK8S_MINION = "/etc/salt/minion.d/99-metalk8s.conf"
# Options of a minion that the deployment sets, and a later file would override.
DEPLOYED_OPTIONS = ("id", "master", "saltenv")
# Interfaces of other Pod networks. The host takes their addresses for its own.
INTERFACES = ("cni0", "flannel.1", "kube-ipvs0")
SYSFS = "/sys/class/net/"
# Each entry is a file, a directory that must be empty, or a pattern for the files of a directory.
LEFTOVERS = (
    "/etc/kubernetes/manifests",
    "/etc/kubernetes/static-pods",
    "/etc/kubernetes/pki",
    "/etc/kubernetes/admin.conf",
    "/etc/kubernetes/metalk8s-expand.conf",
    "/etc/kubernetes/kubelet.conf",
    "/etc/kubernetes/bootstrap-kubelet.conf",
    "/etc/kubernetes/controller-manager.conf",
    "/etc/kubernetes/scheduler.conf",
    "/etc/cni/net.d/*",
    "/var/lib/etcd/member",
    "/var/lib/kubelet/config.yaml",
    "/var/lib/kubelet/pki",
    "/var/lib/kubelet/pods",
    MINION_KEY,
    *(SYSFS + name for name in INTERFACES),
)


@check(CheckName.LEFTOVERS)
def check_leftovers(host: CheckContext) -> CheckFailure | None:
    """Check that no files or interfaces of an earlier cluster are on the host."""
    found = host.fact("leftovers")
    if host.is_resumed:
        return None
    interfaces = [path.removeprefix(SYSFS) for path in found if path.startswith(SYSFS)]
    # This project's deployment removes them.
    if interfaces and host.lists is not None:
        remove = "; ".join(f"ip link delete {name}" for name in interfaces)
        return CheckFailure(
            f"the interfaces {', '.join(interfaces)} of another Pod network", "none", remove
        )
    # The system ships Podman's network, and its file sorts after the one of the cluster.
    paths = [path for path in found if "podman" not in path and not path.startswith(SYSFS)]
    # A run that failed has left the minion, and its key on this master.
    shown, known = host.facts.get("minion_key"), host.surroundings.keys.get(host.name)
    if shown and compute_fingerprint(str(shown)) == known:
        paths = [path for path in paths if path != MINION_KEY]
    if not paths:
        return None
    minion = f" (of the minion {host.facts.get('minion_id') or 'without an ID'})"
    named = [path + minion if path == MINION_KEY else path for path in paths]
    return CheckFailure(
        ", ".join(named), "none", "reset the host, or remove the remains of the earlier cluster"
    )


@check(CheckName.MINION_OPTIONS)
def check_minion_options(host: CheckContext) -> CheckFailure | None:
    """Check that no file of an earlier minion, or of a VM template, overrides the new minion's
    configuration.
    """
    files: dict[str, list[str]] = {}
    for path, option, value in host.fact("minion_options"):
        if not _is_harmless(host, path, option, value):
            files.setdefault(path, []).append(f"{option}: {value}")
    if not files:
        _require_master_finger(host)
        return None
    named = "; ".join(f"{path} sets {', '.join(options)}" for path, options in files.items())
    return CheckFailure(
        named,
        "a minion that the deployment configures",
        f"remove these lines, or the files: rm {shlex.join(files)}",
    )


def _require_master_finger(host: CheckContext) -> None:
    """Raise FactUnknown if a file pins a master key that cannot be compared with this master's."""
    for path, option, value in host.fact("minion_options"):
        if option == "master_finger" and value and not host.surroundings.master_finger:
            raise UnknownFactError(
                f"{path} sets master_finger, and the fingerprint of this master is unknown",
                "compare it with master.pub in the output of: salt-key --finger-all",
            )


def _is_harmless(host: CheckContext, path: str, option: str, value: str) -> bool:
    """Return whether an option says what the deployment says, or is overridden by it."""
    if host.lists is not None:
        # The minion reads the files in the order of their names, and the last value counts.
        is_earlier = path < METALK8S_MINION and option in DEPLOYED_OPTIONS
        if path == METALK8S_MINION or is_earlier:
            return True
    if option == "master_finger":
        known = host.surroundings.master_finger
        return not known or value in ("", known)
    if option == "id":
        return value == host.name
    masters = [one.host for one in host.surroundings.endpoints if one.check == "salt-master"]
    return option == "master" and value in masters


@check(CheckName.STALE_NODE)
def check_stale_node(host: CheckContext) -> CheckFailure | None:
    """Check that neither the cluster nor the master knows another machine by the node's name. The
    host is no existing node of another name, and its Node is not terminating; these two findings
    cannot be skipped.

    ``findings`` reports those two instead of running any check on the host.
    """
    node = host.surroundings.nodes.get(host.name, ExistingNode(host.name))
    own = host.facts.get("machine_id")
    conflicts = []
    if node.deployed and node.machine_id and own and node.machine_id != own:
        conflicts.append(
            f"the Node of this name is the machine {node.machine_id}, but this host is {own}"
        )
    known, shown = host.surroundings.keys.get(host.name), host.facts.get("minion_key")
    if known and not shown and host.facts.get("uid") != 0:
        raise UnknownFactError("only root can read the host's minion key")
    if known and not shown:
        conflicts.append("the master has a key of this name, but this host has no key")
    elif known and compute_fingerprint(str(shown)) != known:
        conflicts.append(
            f"the master's key of this name is {known}, but this host's key is"
            f" {compute_fingerprint(str(shown))}"
        )
    if conflicts:
        remedy = (
            "if that node lives, correct the name or the address of this one; if its host is off"
            f" for good: {format_command('remove_node', host.name, force=True)}"
        )
        return CheckFailure("; ".join(conflicts), "a new name, or the name of this host", remedy)
    if node.deployed and not (node.machine_id and host.fact("machine_id")):
        raise UnknownFactError(
            "the Node of this name does not report its machine-id",
            f"kubectl get node {host.name} --output yaml",
        )
    return None


@check(CheckName.VERSION)
def check_version(host: CheckContext) -> CheckFailure | None:
    """Check that the node's declared version is the version of the cluster."""
    cluster = host.surroundings.version
    if not cluster:
        raise UnknownFactError(
            "the cluster's version is unknown",
            "kubectl get nodes --label-columns metalk8s.scality.com/version",
        )
    if host.node.version == cluster:
        if cluster in host.surroundings.unreadable_versions:
            name = saltenv.format_saltenv(cluster)
            raise UnknownFactError(
                f"{saltenv.LISTS_FILE} of {name} cannot be read, so MetalK8s's own requirements"
                " were not checked",
                f"salt-run fileserver.file_list saltenv={name}",
            )
        return None
    return CheckFailure(
        host.node.version,
        cluster,
        "correct the node's version in the pillar, or upgrade the cluster first",
    )
