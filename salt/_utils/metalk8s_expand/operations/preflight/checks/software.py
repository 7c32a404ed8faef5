"""Check for software on the host that conflicts with the deployment, or that it cannot install.

A saltenv's lists of packages, services and ports take precedence over those in this module.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.deployments.interface.host_profile import (
    CONTROL_PLANE_IP,
    WORKLOAD_PLANE_IP,
    HostRequirements,
    RequiredPort,
)
from metalk8s_expand.operations.preflight.checks.context import (
    RHEL_FAMILY,
    CheckContext,
    CheckFailure,
    Failures,
    Severity,
    UnknownFactError,
    check,
    require,
    suggest_as_root,
)
from metalk8s_expand.platform import dnf_messages
from metalk8s_expand.platform.messages import Hint, Text

# Every node runs the API proxy, even if the saltenv lists its port only for masters.
API_PROXY_PORT = 7443
COMMON_PORTS = (10248, 10249, 10250, 10256)
PORTS_BY_ROLE: Mapping[str, Sequence[int]] = {
    roles.MASTER: (6443, 10257, 10259),
    roles.ETCD: (2379, 2380, 2381),
}
WILDCARD_ADDRESSES = ("", "0.0.0.0", "::")
# Conflicting services, and the packages that install them.
PACKAGES_BY_SERVICE: Mapping[str, Sequence[str]] = {
    "docker": ("docker", "docker.io", "docker-ce", "docker-engine", "moby-engine"),
    "containerd": ("containerd", "containerd.io"),
    "kubelet": ("kubelet", "kubeadm"),
    "crio": ("cri-o", "crio"),
}
PACKAGES = tuple(name for names in PACKAGES_BY_SERVICE.values() for name in names)
SERVICES = (
    "firewalld", "ufw", *PACKAGES_BY_SERVICE, "k3s", "k3s-agent", "rke2-server", "rke2-agent",
    "k0scontroller", "k0sworker", "snap.docker.dockerd", "snap.microk8s.daemon-kubelite",
)  # fmt: skip
DEPLOYED_SERVICES = ("containerd", "kubelet", "salt-minion")
# What the preparation installs in one release or another.
PREPARED_PACKAGES = ("containerd", "containerd.io", "runc", "kubelet")
# These checks report why dnf could not be tried.
DNF_PREREQUISITES = (
    CheckName.OS,
    CheckName.PRIVILEGE,
    CheckName.DISK,
    CheckName.FILESYSTEM,
    CheckName.ARTIFACTS,
)


def list_packages_to_query(requirements: HostRequirements) -> tuple[str, ...]:
    return PACKAGES if requirements.packages is None else tuple(requirements.packages)


def list_services_to_query(requirements: HostRequirements) -> tuple[str, ...]:
    return tuple(dict.fromkeys([*(requirements.services or ()), *SERVICES, *DEPLOYED_SERVICES]))


@check(CheckName.PORTS)
def check_ports(host: CheckContext) -> Failures:
    """Check that no other process or Pod uses the ports that the node's roles need.

    Limits: For a node that gains the role `master` or `etcd`, it includes the host ports of the
    current Pods, but not of Pods that arrive later, such as a DaemonSet's.
    """
    if used := _find_used_ports(host):
        query = " or ".join(f"sport = :{port}" for port in used)
        advice = "stop and disable the service that listens there; to find it"
        hint = suggest_as_root(f"ss -ltnp '{query}'", advice)
        yield CheckFailure(f"in use: {', '.join(used.values())}", "free", hint)
    # The saltenv's list is not used here, because its add-ons have host ports of their own.
    required = {port for role in host.new_roles for port in PORTS_BY_ROLE.get(role, ())}
    addresses = (*WILDCARD_ADDRESSES, "127.0.0.1", host.node.address)
    forwarded = [
        f"{each.port} (a host port of the Pod {each.pod})"
        for each in host.cluster.host_ports.get(host.name, ())
        if each.port in required and each.address in addresses
    ]
    if forwarded:
        advice = "move that workload to another node, or change its hostPort"
        yield CheckFailure(
            f"in use: {', '.join(forwarded)}", "free", advice, code="ports-host-port"
        )


def _find_used_ports(host: CheckContext) -> dict[int, str]:
    requirements = host.profile.requirements
    required = _list_required_ports(requirements, host.node.roles)
    if host.is_already_deployed:
        deployed_roles = [role for role in host.node.roles if role not in host.new_roles]
        required -= _list_required_ports(requirements, deployed_roles)
    # The saltenv's rules permit a specific process on each port. All other ports must be free.
    rules = [rule for rule in requirements.get_ports(host.node.roles) if rule.port in required]
    required -= {rule.port for rule in rules}
    listening = require(host.facts.get("ports"), "listening ports")
    used = {port: str(port) for port in sorted(required.intersection(listening))}
    for rule in rules:
        for address, port, process in require(host.facts.get("listeners"), "listening processes"):
            if port == rule.port and _overlaps(host, rule, address) and not rule.permits(process):
                used[port] = f"{port} ({process or 'an unknown process'})"
    return used


def _list_required_ports(requirements: HostRequirements, node_roles: Sequence[str]) -> set[int]:
    if requirements.ports:
        return {API_PROXY_PORT, *(rule.port for rule in requirements.get_ports(node_roles))}
    role_ports = [port for role in node_roles for port in PORTS_BY_ROLE.get(role, ())]
    return {API_PROXY_PORT, *COMMON_PORTS, *role_ports}


def _overlaps(host: CheckContext, rule: RequiredPort, address: str) -> bool:
    placeholders = {
        CONTROL_PLANE_IP: host.node.address,
        WORKLOAD_PLANE_IP: next(iter(host.workload_addresses), host.node.address),
    }
    needed = placeholders.get(rule.address, rule.address)
    return not needed or address in (*WILDCARD_ADDRESSES, needed)


@check(CheckName.PACKAGES)
def check_packages(host: CheckContext) -> Failures:
    """Check that no other container runtime or kubelet is installed, a kubelet
    package still has its directory for static Pods, and salt-ssh can copy a file.

    Limits: On MetalK8s, it copies a file to `/var/tmp` as salt-ssh would, and deletes it. That
    needs sshd's `sftp` subsystem since MetalK8s 134, and `scp` on the host before. A prepared
    host skips the copy.
    """
    if not host.keeps_installation:
        yield from _find_conflicting_packages(host)
    # A host that release 0.1.0 has reset has the kubelet package without its directories.
    if not host.profile.creates_kubelet_directories and (
        missing := require(host.facts.get("missing_directories"), "kubelet directories")
    ):
        yield CheckFailure(
            f"the kubelet package is installed, but {', '.join(missing)} is missing",
            "the directories of the package",
            suggest_as_root(f"mkdir -p -Z {shlex.join(missing)}"),
            code="packages-missing-directory",
        )
    if host.copy and host.copy.problem:
        if not host.copy.is_conclusive:
            raise UnknownFactError(f"could not try to copy a file: {host.copy.problem}")
        found = f"the master cannot copy a file to the host: {host.copy.problem}"
        wanted = "a working scp, with which salt-ssh copies files"
        if re.search(r"scp: (command )?not found", found):
            hint = suggest_as_root("dnf install openssh-clients")
            yield CheckFailure(found, wanted, hint, code="packages-no-scp")
        advice = "let the SSH user write to /var/tmp over SFTP; to see sshd's subsystem"
        hint = suggest_as_root("sshd -T | grep -i ^subsystem", advice)
        yield CheckFailure(found, wanted, hint, code="packages-copy-failed")


def _find_conflicting_packages(host: CheckContext) -> Failures:
    queried = list_packages_to_query(host.profile.requirements)
    packages = require(host.facts.get("packages"), "installed packages")
    # A release may list the packages of an earlier one, which preparing the host again replaces.
    excused = PREPARED_PACKAGES if host.preparation and host.profile.installs_packages else ()
    installed = [name for name in packages if name in queried and name not in excused]
    versions = host.profile.requirements.packages or {}
    if conflicting := [name for name in installed if not versions.get(name)]:
        # Both ask for confirmation, so that the operator sees what else they would remove.
        program = "dnf remove" if host.distribution in RHEL_FAMILY else "apt-get purge"
        hint = suggest_as_root(f"{program} {shlex.join(conflicting)}", "if nothing needs them")
        yield CheckFailure(", ".join(conflicting), "none of them", hint, code="packages-conflict")
    if installed:
        yield CheckFailure(
            "; ".join(f"{name} is installed" for name in installed),
            "; ".join(f"{name} not {' or '.join(versions[name])}" for name in installed),
            "uninstall it if it has such a version",
            Severity.WARNING,
            code="packages-possible-conflict",
        )


@check(CheckName.SERVICES)
def check_services(host: CheckContext) -> Failures:
    """Check that no firewall service, other container runtime or other Kubernetes distribution is
    active or enabled, and that containerd, the kubelet and the minion are not masked.
    """
    states = require(host.facts.get("services"), "services")
    conflicts = {
        name: "runs" if state["active"] else "is enabled"
        for name, state in states.items()
        if (state["active"] or state["enabled"]) and _is_conflicting_service(host, name)
    }
    if conflicts:
        # A saltenv that has a list fails on exactly those services, even if they are only enabled.
        listed = host.profile.requirements.services
        is_fatal = any(
            states[name]["active"] if listed is None else name in listed for name in conflicts
        )
        yield CheckFailure(
            ", ".join(f"{name} {state}" for name, state in conflicts.items()),
            "neither running nor enabled",
            suggest_as_root(f"systemctl disable --now {shlex.join(conflicts)}"),
            Severity.ERROR if is_fatal else Severity.WARNING,
        )
    if masked := " ".join(name for name in DEPLOYED_SERVICES if states.get(name, {}).get("masked")):
        hint = suggest_as_root(f"systemctl unmask {masked} && systemctl unmask --runtime {masked}")
        yield CheckFailure(f"masked: {masked}", "not masked", hint, code="services-masked")


def _is_conflicting_service(host: CheckContext, name: str) -> bool:
    listed = host.profile.requirements.services
    if listed and name in listed:
        return True
    is_ours = name in DEPLOYED_SERVICES and (host.is_already_deployed or listed is not None)
    if name not in SERVICES or is_ours or (name == "containerd" and host.preparation):
        return False
    # If its package is installed, the check ``packages`` reports the conflict.
    return set(PACKAGES_BY_SERVICE.get(name, ())).isdisjoint(host.facts.get("packages") or ())


@check(CheckName.SELINUX)
def check_selinux(host: CheckContext) -> Failures:
    """Check that SELinux is not enforcing, in the standalone deployment. MetalK8s has a policy.

    Limits: Skip it if you have installed a policy for Kubernetes.
    """
    selinux = require(host.facts.get("selinux"), "SELinux mode")
    if host.profile.has_selinux_policy:
        return
    wanted = "permissive or disabled"
    hint = suggest_as_root(
        "setenforce 0 && sed -i 's/^ *SELINUX=.*/SELINUX=permissive/' /etc/selinux/config",
        "remove any enforcing=1 from the kernel command line; then",
    )
    if selinux["mode"] == "enforcing":
        yield CheckFailure("enforcing", wanted, hint, code="selinux-enforcing")
    if selinux["mode"] == "permissive" and selinux["configured"] == "enforcing":
        found = "permissive until the next boot"
        yield CheckFailure(found, wanted, hint, Severity.WARNING, code="selinux-enforcing-at-boot")


@check(CheckName.REPOSITORIES)
def check_repositories(host: CheckContext) -> Failures:
    """Check that the host's dnf can resolve the deployment's packages, without installing them.

    Limits: It runs only on MetalK8s, and not on a prepared host. It misses a wrong signature or
    a conflict between files. dnf downloads the metadata of all enabled repositories, and modular
    packages that may lack theirs, to a temporary directory in `/var/cache`; after three minutes,
    the result is unknown. Its plugins run as usual, so subscription-manager may refresh its list of
    repositories.
    """
    if host.dnf is None or host.dnf["outcome"] == "resolved":
        return
    outcome, output = host.dnf["outcome"], host.dnf["output"]
    unknown = UnknownFactError(f"could not resolve the packages: {output}", None, DNF_PREREQUISITES)
    if outcome == "unknown":
        raise unknown
    is_missing = re.search(dnf_messages.MISSING_PACKAGE, output)
    # A repository that dnf may skip only explains a missing package.
    is_needed = is_missing or dnf_messages.SKIPPED_REPOSITORIES not in output
    unavailable = re.search(dnf_messages.UNAVAILABLE_REPOSITORY, output) if is_needed else None
    is_fatal = not host.has_software
    hint: Text
    if unavailable and not unavailable["subject"].startswith("metalk8s-"):
        code = "repositories-unavailable"
        setting = "proxy in /etc/dnf/dnf.conf" if host.cluster.has_proxy else "its URL"
        command = f"dnf makecache --repo={unavailable['subject']}"
        hint = suggest_as_root(command, f"check {setting}, or disable that repository; to test it")
    elif unavailable:
        # The deployment need not use every repository that the cluster serves.
        if "GPG" not in output:
            raise unknown
        code = "repositories-signature-required"
        hint = "move repo_gpgcheck=1 from /etc/dnf/dnf.conf to each section in /etc/yum.repos.d"
    elif is_missing and outcome == "no-repositories":
        code = "repositories-none-enabled"
        advice = "enable the OS repositories, on RHEL by a registration or a mirror; to list them"
        hint = suggest_as_root("dnf repolist --all", advice)
    else:
        code = "repositories-dnf-failed"
        general = Hint("fix what dnf reports on the host, and then run: ", host.node.command())
        hint = dnf_messages.find_hint(output, "the host") or general
        if outcome == "locked":
            advice = "delete the version lock that hides this package; to find it"
            hint = suggest_as_root("cat /etc/dnf/plugins/versionlock.list", advice)
        # The deployment has its own ways to replace the packages of another release.
        if host.preparation and host.preparation.version != host.node.version:
            is_fatal = False
    wanted = f"dnf can install the packages of version {host.node.version}"
    severity = Severity.ERROR if is_fatal else Severity.WARNING
    yield CheckFailure(f"dnf reports: {output}", wanted, hint, severity, code=code)
