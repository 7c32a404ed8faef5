"""Checks for software on the host that conflicts with the software of the deployment.

MetalK8s lists in its saltenv what it refuses, and these lists precede those below.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence

from metalk8s_expand.clients.salt.saltenv import ADDRESS_OF_NODE, SaltenvLists
from metalk8s_expand.config.check_names import CheckName
from metalk8s_expand.nodes import roles
from metalk8s_expand.preflight.checks.context import ERROR, WARNING, CheckContext, CheckFailure
from metalk8s_expand.preflight.checks.registry import check

PORTS: Mapping[str, Sequence[int]] = {
    "": (7443, 10248, 10249, 10250, 10256),
    roles.MASTER: (6443, 10257, 10259),
    roles.ETCD: (2379, 2380, 2381),
}
DOCKER = ("docker", "docker.io", "docker-ce", "docker-engine", "moby-engine")
CONTAINERD = ("containerd", "containerd.io")
KUBELET = ("kubelet", "kubeadm")
CRIO = ("cri-o", "crio")
PACKAGES = (*DOCKER, *CONTAINERD, *KUBELET, *CRIO)
# Conflicting services and the packages that install them, so that only one check reports a cause.
SERVICES: Mapping[str, Sequence[str]] = {
    "firewalld": (),
    "ufw": (),
    "docker": DOCKER,
    "containerd": CONTAINERD,
    "crio": CRIO,
    "kubelet": KUBELET,
    "k3s": (),
    "k3s-agent": (),
    "rke2-server": (),
    "rke2-agent": (),
}
# The deployment installs services of these names, too.
OWN_SERVICES = ("containerd", "kubelet")
ALL_ADDRESSES = ("", "0.0.0.0", "::")


def list_packages_to_query(lists: SaltenvLists | None) -> tuple[str, ...]:
    """Return the packages that the probe looks for."""
    if lists is None or lists.packages is None:
        return PACKAGES
    return tuple(lists.packages)


def list_services_to_query(lists: SaltenvLists | None) -> tuple[str, ...]:
    """Return the services that the probe looks for."""
    listed = lists.services if lists else None
    return tuple(dict.fromkeys((*(listed or ()), *SERVICES)))


def list_ports_to_query(lists: SaltenvLists | None, node_roles: Sequence[str]) -> tuple[int, ...]:
    """Return the ports whose processes the probe names."""
    listed = lists.ports_of(node_roles) if lists else ()
    return tuple(dict.fromkeys(one.port for one in listed))


@check(CheckName.PORTS)
def check_ports(host: CheckContext) -> CheckFailure | None:
    """Check that no other process listens on the ports of the node's roles."""
    listed = host.lists.ports_of(host.node.roles) if host.lists else ()
    wanted = {port for role in ("", *host.node.roles) for port in PORTS.get(role, ())}
    wanted.difference_update(one.port for one in listed)
    taken = [str(port) for port in sorted(wanted.intersection(host.fact("ports")))]
    for address, port, process in host.fact("listeners") if listed else ():
        for one in listed:
            expected = host.node.address if one.address in ADDRESS_OF_NODE else one.address
            meets = not expected or address in (*ALL_ADDRESSES, expected)
            if port == one.port and meets and not one.permits(process):
                taken.append(f"{port} ({process or 'an unknown process'})")
    if not taken or host.is_resumed:
        return None
    return CheckFailure(
        f"in use: {', '.join(dict.fromkeys(taken))}",
        "free",
        "ss --listening --tcp --numeric --processes",
    )


@check(CheckName.PACKAGES)
def check_packages(host: CheckContext) -> CheckFailure | None:
    """Check that no other container runtime or kubelet is installed, and MetalK8s's kubelet package
    still has its directory for static Pods.

    Of MetalK8s's list, a package that conflicts in some versions only is a warning.
    """
    conflict = None if host.is_resumed else _find_conflicting_packages(host)
    if conflict and conflict.severity == ERROR:
        return conflict
    return _find_missing_directories(host) or conflict


def _find_missing_directories(host: CheckContext) -> CheckFailure | None:
    """Report package directories that MetalK8s needs but does not create.

    The reset of release 0.1.0 deleted them. This project's own deployment creates them.
    """
    if host.lists is None:
        return None
    missing = host.fact("missing_directories")
    if not missing:
        return None
    return CheckFailure(
        f"the kubelet package is installed, but {', '.join(missing)} is missing",
        "the directories of the package, because MetalK8s does not create them",
        f"mkdir -p -Z {shlex.join(missing)}",
    )


def _find_conflicting_packages(host: CheckContext) -> CheckFailure | None:
    asked = list_packages_to_query(host.lists)
    installed = [name for name in host.fact("packages") if name in asked]
    versions = (host.lists.packages or {}) if host.lists else {}
    partly = [name for name in installed if versions.get(name)]
    always = ", ".join(name for name in installed if name not in partly)
    if always:
        return CheckFailure(always, "none of them", f"remove them: {always}")
    if not partly:
        return None
    named = "; ".join(f"{name} is installed" for name in partly)
    wanted = "; ".join(f"{name} not {' or '.join(versions[name])}" for name in partly)
    return CheckFailure(
        named, wanted, f"compare the version: rpm --query {' '.join(partly)}", WARNING
    )


@check(CheckName.SERVICES)
def check_services(host: CheckContext) -> CheckFailure | None:
    """Check that no firewall service, other runtime or other Kubernetes is active or enabled.

    An active service is an error, one that starts only at the next boot a warning. MetalK8s
    refuses the services of its list in both cases, and no others.
    """
    states = host.fact("services")
    names = [name for name in states if _is_in_the_way(host, name)]
    active = [name for name in names if states[name]["active"]]
    enabled = [name for name in names if states[name]["enabled"] and name not in active]
    if not active and not enabled:
        return None
    found = [f"{name} runs" for name in active] + [f"{name} is enabled" for name in enabled]
    remedy = f"systemctl disable --now {' '.join([*active, *enabled])}"
    listed = host.lists.services if host.lists else None
    is_refused = bool(active) if listed is None else not {*active, *enabled}.isdisjoint(listed)
    return CheckFailure(
        ", ".join(found), "neither running nor enabled", remedy, ERROR if is_refused else WARNING
    )


def _is_in_the_way(host: CheckContext, name: str) -> bool:
    packaged = host.facts.get("packages") or ()
    listed = host.lists.services if host.lists else None
    if listed is not None and name in listed:
        return True
    if name in OWN_SERVICES and (host.is_resumed or listed is not None):
        return False
    return not any(package in packaged for package in SERVICES.get(name, ()))


@check(CheckName.SELINUX)
def check_selinux(host: CheckContext) -> CheckFailure | None:
    """Check that SELinux lets static Pods read the deployment's files, which no policy covers.

    MetalK8s installs the policy of its container runtime and runs with SELinux in any mode.
    """
    settings = host.fact("selinux")
    if host.lists is not None:
        return None
    remedy = (
        "setenforce 0, and SELINUX=permissive in /etc/selinux/config; or skip this check if a"
        " policy is installed"
    )
    if settings["mode"] == "enforcing":
        return CheckFailure("enforcing", "permissive or disabled", remedy)
    if settings["mode"] == "permissive" and settings["configured"] == "enforcing":
        return CheckFailure(
            "permissive until the next boot", "permissive or disabled permanently", remedy, WARNING
        )
    return None
