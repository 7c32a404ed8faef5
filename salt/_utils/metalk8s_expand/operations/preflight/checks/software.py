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
    DEBIAN_FAMILY,
    RHEL_FAMILY,
    CheckContext,
    CheckFailure,
    ServiceState,
    Severity,
    UnknownFactError,
    check,
    require_fact,
    suggest_as_root,
)
from metalk8s_expand.platform import dnf_messages
from metalk8s_expand.platform.messages import Command, Hint

# Every node runs the API proxy, even if the saltenv lists its port only for masters.
API_PROXY_PORT = 7443
# These apply only if the saltenv lists no ports.
COMMON_PORTS = (10248, 10249, 10250, 10256)
PORTS_BY_ROLE: Mapping[str, Sequence[int]] = {
    roles.MASTER: (6443, 10257, 10259),
    roles.ETCD: (2379, 2380, 2381),
}
DOCKER_PACKAGES = ("docker", "docker.io", "docker-ce", "docker-engine", "moby-engine")
CONTAINERD_PACKAGES = ("containerd", "containerd.io")
KUBELET_PACKAGES = ("kubelet", "kubeadm")
CRIO_PACKAGES = ("cri-o", "crio")
PACKAGES = (*DOCKER_PACKAGES, *CONTAINERD_PACKAGES, *KUBELET_PACKAGES, *CRIO_PACKAGES)
# What the preparation installs in one release or another.
PREPARED_PACKAGES = (*CONTAINERD_PACKAGES, "runc", "kubelet")
# Conflicting services, and the packages that install them. If such a package is installed, only
# the ``packages`` check reports the conflict.
SERVICES: Mapping[str, Sequence[str]] = {
    "firewalld": (),
    "ufw": (),
    "docker": DOCKER_PACKAGES,
    "containerd": CONTAINERD_PACKAGES,
    "crio": CRIO_PACKAGES,
    "kubelet": KUBELET_PACKAGES,
    "k3s": (),
    "k3s-agent": (),
    "rke2-server": (),
    "rke2-agent": (),
    "k0scontroller": (),
    "k0sworker": (),
    "snap.docker.dockerd": (),
    "snap.microk8s.daemon-kubelite": (),
}
# The deployment itself installs services with these names.
DEPLOYED_SERVICES = ("containerd", "kubelet")
# The deployment starts these. A minion is no conflict, so ``SERVICES`` lacks it.
REQUIRED_SERVICES = (*DEPLOYED_SERVICES, "salt-minion")
# These ask for confirmation, so that the operator sees what else they would remove.
UNINSTALL_COMMANDS = {
    **dict.fromkeys(RHEL_FAMILY, ("dnf", "remove")),
    **dict.fromkeys(DEBIAN_FAMILY, ("apt-get", "purge")),
}
WILDCARD_ADDRESSES = ("", "0.0.0.0", "::")
# The IDs of the cluster's own repositories start with this.
CLUSTER_PREFIX = "metalk8s-"
# These checks report why dnf could not be tried.
DNF_PREREQUISITES = (
    CheckName.OS,
    CheckName.PRIVILEGE,
    CheckName.DISK,
    CheckName.FILESYSTEM,
    CheckName.ARTIFACTS,
)


def list_packages_to_query(requirements: HostRequirements) -> tuple[str, ...]:
    if requirements.packages is None:
        return PACKAGES
    return tuple(requirements.packages)


def list_services_to_query(requirements: HostRequirements) -> tuple[str, ...]:
    return tuple(dict.fromkeys([*(requirements.services or ()), *SERVICES, *REQUIRED_SERVICES]))


def list_ports_to_query(
    requirements: HostRequirements, node_roles: Sequence[str]
) -> tuple[int, ...]:
    port_rules = requirements.get_ports(node_roles)
    return tuple(dict.fromkeys(rule.port for rule in port_rules))


@check(CheckName.PORTS)
def check_ports(host: CheckContext) -> CheckFailure | None:
    """Check that no other process or Pod uses the ports that the node's roles need.

    Limits: For a node that gains the role ``master`` or ``etcd``, it includes the host ports of the
    current Pods, but not of Pods that arrive later, such as a DaemonSet's.
    """
    # The saltenv's rules permit a specific process on each port. All other ports must be free.
    requirements = host.profile.requirements
    required = _list_required_ports(requirements, host.node.roles)
    if host.is_already_deployed:
        deployed_roles = [role for role in host.node.roles if role not in host.new_roles]
        required -= _list_required_ports(requirements, deployed_roles)
    port_rules = [rule for rule in requirements.get_ports(host.node.roles) if rule.port in required]
    required.difference_update(rule.port for rule in port_rules)
    listening_ports = require_fact(host.facts.get("ports"), "ports")
    ports = sorted(required.intersection(listening_ports))
    in_use = [str(port) for port in ports]
    if port_rules:
        for address, port, process in require_fact(host.facts.get("listeners"), "listeners"):
            for rule in port_rules:
                expected = _resolve_address(host, rule)
                overlaps = not expected or address in (*WILDCARD_ADDRESSES, expected)
                if port == rule.port and overlaps and not rule.permits(process):
                    in_use.append(f"{port} ({process or 'an unknown process'})")
                    ports.append(rule.port)
    if not in_use:
        return _check_host_ports(host)
    port_filter = " or ".join(f"sport = :{port}" for port in dict.fromkeys(ports))
    return CheckFailure(
        f"in use: {', '.join(dict.fromkeys(in_use))}",
        "free",
        Hint(
            "stop and disable the service that listens there; to find it, run as root on the"
            " host: ",
            Command(f"ss -ltnp '{port_filter}'"),
        ),
    )


def _check_host_ports(host: CheckContext) -> CheckFailure | None:
    # The saltenv's list is not used, because its add-ons have host ports of their own.
    required = {port for role in host.new_roles for port in PORTS_BY_ROLE.get(role, ())}
    addresses = ("", *WILDCARD_ADDRESSES, "127.0.0.1", host.node.address)
    in_use = [
        f"{each.port} (a host port of the Pod {each.pod})"
        for each in host.cluster.host_ports.get(host.name, ())
        if each.port in required and each.address in addresses
    ]
    if not in_use:
        return None
    return CheckFailure(
        f"in use: {', '.join(in_use)}",
        "free",
        "move that workload to another node, or change its hostPort",
        code="ports-host-port",
    )


def _list_required_ports(requirements: HostRequirements, node_roles: Sequence[str]) -> set[int]:
    ports = {API_PROXY_PORT, *list_ports_to_query(requirements, node_roles)}
    if not requirements.ports:
        ports.update(COMMON_PORTS)
        for role in node_roles:
            ports.update(PORTS_BY_ROLE.get(role, ()))
    return ports


def _resolve_address(host: CheckContext, rule: RequiredPort) -> str:
    """Return the address of this host that the rule applies to, or "" for all addresses."""
    if rule.address == WORKLOAD_PLANE_IP:
        addresses = host.find_plane_addresses(host.cluster.workload_plane)
        return addresses[0] if addresses else host.node.address
    return host.node.address if rule.address == CONTROL_PLANE_IP else rule.address


@check(CheckName.PACKAGES)
def check_packages(host: CheckContext) -> CheckFailure | None:
    """Check that no other container runtime or kubelet is installed, a kubelet
    package still has its directory for static Pods, and salt-ssh can copy a file.

    If the saltenv rejects only some versions of a package, finding that package is a warning.

    Limits: On MetalK8s, it copies a file to ``/var/tmp`` as salt-ssh would, and deletes it. That
    needs sshd's ``sftp`` subsystem since MetalK8s 134, and ``scp`` on the host before. A prepared
    host skips the copy.
    """
    conflict = None if host.keeps_installation else _find_conflicting_packages(host)
    if conflict and conflict.severity == Severity.ERROR:
        return conflict
    return _find_missing_directories(host) or _check_copy(host) or conflict


def _check_copy(host: CheckContext) -> CheckFailure | None:
    if host.copy is None or not host.copy.problem:
        return None
    problem = host.copy.problem
    if not host.copy.is_conclusive:
        raise UnknownFactError(f"could not try to copy a file: {problem}")
    found = f"the master cannot copy a file to the host: {problem}"
    wanted = "a working scp, with which salt-ssh copies files"
    if re.search(r"scp: (command )?not found", problem):
        hint = suggest_as_root("dnf install openssh-clients")
        return CheckFailure(found, wanted, hint, code="packages-no-scp")
    # scp names the file only if the transfer has begun.
    advice = "give sshd a working sftp subsystem, such as internal-sftp, and reload it"
    if "/var/tmp/" in problem:
        advice = "let the SSH user write to /var/tmp, also over SFTP"
    hint = Hint(
        f"{advice}; to see sshd's current subsystem, run as root on the host: ",
        Command("sshd -T | grep -i ^subsystem"),
    )
    return CheckFailure(found, wanted, hint, code="packages-copy-failed")


def _find_missing_directories(host: CheckContext) -> CheckFailure | None:
    """A host that release 0.1.0 has reset has the kubelet package without its directories."""
    if host.profile.creates_kubelet_directories:
        return None
    missing = require_fact(host.facts.get("missing_directories"), "missing_directories")
    if not missing:
        return None
    return CheckFailure(
        f"the kubelet package is installed, but {', '.join(missing)} is missing",
        "the directories of the package, because the deployment does not create them",
        suggest_as_root(f"mkdir -p -Z {shlex.join(missing)}"),
        code="packages-missing-directory",
    )


def _find_conflicting_packages(host: CheckContext) -> CheckFailure | None:
    requirements = host.profile.requirements
    queried = list_packages_to_query(requirements)
    packages = require_fact(host.facts.get("packages"), "packages")
    installed = [name for name in packages if name in queried]
    if host.preparation and host.profile.installs_packages:
        # A release may list the packages of an earlier one, which preparing the host again
        # replaces. The deployment's own checks judge the result.
        installed = [name for name in installed if name not in PREPARED_PACKAGES]
    rejected_versions = requirements.packages or {}
    version_dependent = [name for name in installed if rejected_versions.get(name)]
    conflicting = [name for name in installed if name not in version_dependent]
    if conflicting:
        hint = Hint("uninstall them from the host")
        if program := UNINSTALL_COMMANDS.get(host.distribution):
            command = Command(shlex.join([*program, *conflicting]))
            hint = Hint("if nothing on the host needs them, run as root there: ", command)
        return CheckFailure(", ".join(conflicting), "none of them", hint, code="packages-conflict")
    if not version_dependent:
        return None
    names = " ".join(version_dependent)
    allowed_versions = [
        f"{name} not {' or '.join(rejected_versions[name])}" for name in version_dependent
    ]
    return CheckFailure(
        "; ".join(f"{name} is installed" for name in version_dependent),
        "; ".join(allowed_versions),
        Hint(
            "uninstall it if it has such a version; to find out, run on the host: ",
            Command(f"rpm --query {names}"),
        ),
        Severity.WARNING,
        code="packages-possible-conflict",
    )


@check(CheckName.SERVICES)
def check_services(host: CheckContext) -> CheckFailure | None:
    """Check that no firewall service, other container runtime or other Kubernetes distribution is
    active or enabled, and that containerd, the kubelet and the minion are not masked.

    If the saltenv lists conflicting services, those are an error, whether active or only enabled,
    and any other is a warning. Without such a list, an active service is an error, and one that is
    only enabled is a warning.
    """
    states = require_fact(host.facts.get("services"), "services")
    conflict = _find_conflicting_services(host, states)
    if conflict and conflict.severity == Severity.ERROR:
        return conflict
    masked = [name for name in states if name in REQUIRED_SERVICES and states[name].get("masked")]
    if not masked:
        return conflict
    names = shlex.join(masked)
    command = Command(f"systemctl unmask {names} && systemctl unmask --runtime {names}")
    return CheckFailure(
        f"masked: {', '.join(masked)}",
        "not masked, because the deployment starts them",
        Hint("run as root on the host: ", command),
        code="services-masked",
    )


def _find_conflicting_services(
    host: CheckContext, states: Mapping[str, ServiceState]
) -> CheckFailure | None:
    conflicting = [name for name in states if _is_conflicting_service(host, name)]
    active = [name for name in conflicting if states[name]["active"]]
    enabled = [name for name in conflicting if states[name]["enabled"] and name not in active]
    names = [*active, *enabled]
    if not names:
        return None
    descriptions = [f"{name} runs" for name in active]
    descriptions += [f"{name} is enabled" for name in enabled]
    rejected = host.profile.requirements.services
    is_fatal = bool(active) if rejected is None else any(name in rejected for name in names)
    return CheckFailure(
        ", ".join(descriptions),
        "neither running nor enabled",
        suggest_as_root(f"systemctl disable --now {shlex.join(names)}"),
        Severity.ERROR if is_fatal else Severity.WARNING,
    )


def _is_conflicting_service(host: CheckContext, name: str) -> bool:
    """Exempt the deployment's own services, and those that ``packages`` already reports."""
    rejected = host.profile.requirements.services
    if rejected is not None and name in rejected:
        return True
    if name not in SERVICES:
        return False
    if name in DEPLOYED_SERVICES and (host.is_already_deployed or rejected is not None):
        return False
    if name == "containerd" and host.preparation:
        return False
    installed = host.facts.get("packages") or ()
    return not any(package in installed for package in SERVICES[name])


@check(CheckName.SELINUX)
def check_selinux(host: CheckContext) -> CheckFailure | None:
    """Check that SELinux is not enforcing, in the standalone deployment. MetalK8s has a policy.

    Without one, SELinux would keep static Pods from reading the files that the deployment writes.
    """
    selinux = require_fact(host.facts.get("selinux"), "selinux")
    if host.profile.has_selinux_policy:
        return None
    hint = Hint(
        "run as root on the host: ",
        Command("setenforce 0 && sed -i 's/^ *SELINUX=.*/SELINUX=permissive/' /etc/selinux/config"),
        "; also remove any enforcing=1 from the kernel command line; if you have installed a"
        " policy for Kubernetes, add selinux to preflight:skip instead",
    )
    if selinux["mode"] == "enforcing":
        return CheckFailure("enforcing", "permissive or disabled", hint, code="selinux-enforcing")
    if selinux["mode"] == "permissive" and selinux["configured"] == "enforcing":
        return CheckFailure(
            "permissive until the next boot",
            "permissive or disabled permanently",
            hint,
            Severity.WARNING,
            code="selinux-enforcing-at-boot",
        )
    return None


@check(CheckName.REPOSITORIES)
def check_repositories(host: CheckContext) -> CheckFailure | None:
    """Check that the host's dnf can resolve the deployment's packages, without installing them.

    Limits: It runs only on MetalK8s, and not on a prepared host. It misses a wrong signature or
    a conflict between files. dnf downloads the metadata of all enabled repositories, and modular
    packages that may lack theirs, to a temporary directory in ``/var/cache``; after three minutes,
    the result is unknown. Its plugins run as usual, so subscription-manager may refresh its list of
    repositories.
    """
    if host.dnf is None or host.dnf["outcome"] == "resolved":
        return None
    output = host.dnf["output"]
    if host.dnf["outcome"] == "unknown":
        raise _build_unknown(output)
    found = f"dnf reports: {output}"
    wanted = f"dnf can install the packages of version {host.node.version}"
    severity = Severity.WARNING if host.has_software else Severity.ERROR
    is_missing = re.search(dnf_messages.MISSING_PACKAGE, output)
    unavailable = re.search(dnf_messages.UNAVAILABLE_REPOSITORY, output)
    # A repository that dnf may skip only explains a missing package.
    if unavailable and (is_missing or dnf_messages.SKIPPED_REPOSITORIES not in output):
        return _report_repository(host, unavailable["subject"], found, wanted)
    if is_missing and host.dnf["outcome"] == "no-repositories":
        hint = Hint(
            "enable the host's OS repositories, which on RHEL takes a registration or a mirror; to"
            " list them, run as root on the host: ",
            Command("dnf repolist --all"),
        )
        return CheckFailure(found, wanted, hint, severity, code="repositories-none-enabled")
    # The deployment has its own ways to replace the packages of another release.
    if host.preparation and host.preparation.version != host.node.version:
        severity = Severity.WARNING
    general = Hint("fix what dnf reports on the host, and then run: ", host.node.command())
    advice = dnf_messages.find_hint(output, "the host") or general
    if host.dnf["outcome"] == "locked":
        advice = Hint(
            "delete the version lock that hides this package; to find it, run as root on the"
            " host: ",
            Command("cat /etc/dnf/plugins/versionlock.list"),
        )
    return CheckFailure(found, wanted, advice, severity, code="repositories-dnf-failed")


def _build_unknown(reason: str) -> UnknownFactError:
    return UnknownFactError(f"could not resolve the packages: {reason}", None, DNF_PREREQUISITES)


def _report_repository(host: CheckContext, name: str, found: str, wanted: str) -> CheckFailure:
    severity = Severity.WARNING if host.has_software else Severity.ERROR
    if not name.startswith(CLUSTER_PREFIX):
        advice = (
            f"correct the URL of {name} or the network path to it, or disable that repository if it"
            " is not needed"
        )
        if host.cluster.has_proxy:
            advice = (
                "check proxy in /etc/dnf/dnf.conf, since dnf does not use the proxies of"
                " bootstrap.yaml"
            )
        hint = Hint(f"{advice}; to test it, ", suggest_as_root(f"dnf makecache --repo={name}"))
        return CheckFailure(found, wanted, hint, severity, code="repositories-unavailable")
    if "GPG" not in found:
        # The deployment need not use every repository that the cluster serves.
        raise _build_unknown(found)
    return CheckFailure(
        found,
        wanted,
        "the cluster's metadata is not signed; on the host, move repo_gpgcheck=1 from"
        " /etc/dnf/dnf.conf to each section in /etc/yum.repos.d",
        severity,
        code="repositories-signature-required",
    )
