"""What a deployment needs from a host and does to it, as data for the preflight checks."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from metalk8s_expand.cluster.config.preflight import CheckName

# The ports of this role apply to every node.
EVERY_NODE = "node"
# These placeholders stand for the node's own addresses.
CONTROL_PLANE_IP = "control_plane_ip"
WORKLOAD_PLANE_IP = "workload_plane_ip"


class DiskUsage(NamedTuple):
    """An amount of disk space and inodes."""

    megabytes: int
    inodes: int


@dataclass(frozen=True)
class RequiredPort:
    """A TCP port that a node needs, and the processes that may already be listening on it."""

    # An IP address, a placeholder such as ``CONTROL_PLANE_IP``, or empty for all addresses.
    address: str
    port: int
    # Regular expressions for the names of the processes that may listen.
    expected: tuple[str, ...] = ()

    def permits(self, process: str) -> bool:
        """Return whether a process of this name may listen on the port. False for an empty name."""
        return bool(process) and any(re.match(pattern, process) for pattern in self.expected)


@dataclass(frozen=True)
class PackageSet:
    """The RPM packages that a saltenv installs on one major release of the operating system."""

    # The directory of their repositories on the cluster's HTTP server.
    path: str
    # By name. An empty string stands for any version.
    versions: Mapping[str, str]


@dataclass(frozen=True)
class HostRequirements:
    """What a saltenv requires of a host: no conflicting packages or services, free ports, sysctls.

    ``packages``, ``services`` and ``sysctls`` are None if the saltenv does not list them.
    """

    # The conflicting versions of each package. An empty tuple means all versions.
    packages: Mapping[str, tuple[str, ...]] | None = None
    # The conflicting services.
    services: tuple[str, ...] | None = None
    # The required ports by role.
    ports: Mapping[str, tuple[RequiredPort, ...]] = field(default_factory=dict)
    # The port of the package repository on the bootstrap node, or 0 if unknown.
    repository_port: int = 0
    # The values that the deployment sets.
    sysctls: Mapping[str, str] | None = None
    # The major releases that it has packages for, by ID in os-release. Empty if unknown.
    systems: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    # By major release. Empty if unknown.
    package_sets: Mapping[str, PackageSet] = field(default_factory=dict)
    # The options of the kubelet's configuration that the defaults or the pillar set.
    kubelet_options: Mapping[str, object] = field(default_factory=dict)

    def get_ports(self, roles: Sequence[str]) -> tuple[RequiredPort, ...]:
        """Return the ports that a node with these roles needs."""
        ports = {}
        # A later role replaces the rule for the same address and port.
        for role in dict.fromkeys((EVERY_NODE, *roles)):
            for rule in self.ports.get(role, ()):
                ports[rule.address, rule.port] = rule
        return tuple(ports.values())


@dataclass(frozen=True)
class NetworkPlugin:
    """How the Pod network uses a host."""

    # The overhead of its tunnels between subnets. None if it needs all nodes in one subnet.
    tunnel_header_bytes: int | None
    # Whether it appends a rule that accepts Pod traffic to the FORWARD chain.
    accepts_forwarding: bool
    uses_bgp: bool = False


@dataclass(frozen=True)
class HostProfile:
    """Everything in which the preflight checks differ between deployments."""

    # The oldest supported major version of each distribution, by its ID in os-release. Empty if
    # they depend on the saltenv.
    systems: Mapping[str, int]
    # As the kernel names it. None if every node gets the binaries of the bootstrap node.
    architecture: str | None
    # The space needed outside the data directories, by directory.
    footprint: Mapping[str, DiskUsage]
    # Whether it installs its software with dnf.
    installs_packages: bool
    # The Services in kube-system from which minions take their endpoints.
    endpoint_services: Mapping[CheckName, str]

    # The files that the deployment writes.
    minion_config: str
    sysctl_file: str
    # Sysctl files whose mere existence makes the deployment fail.
    forbidden_sysctl_files: tuple[str, ...]
    # What it sets in addition for an IPv6 Pod network.
    ipv6_sysctls: Mapping[str, str]

    # Whether it turns swap off and disables the entries of /etc/fstab.
    disables_swap: bool
    has_selinux_policy: bool
    creates_kubelet_directories: bool
    # Whether it deletes the interfaces of an earlier Pod network.
    removes_old_interfaces: bool

    network_plugin: NetworkPlugin
    # The grain, and the key in it, with a node's address in the workload plane, which carries the
    # traffic of Pods. The deployment then uses the host's first address in each plane, whichever
    # is declared. None if all traffic uses the declared address.
    workload_address_grain: tuple[str, str] | None
    # How to give CoreDNS an upstream name server. None if it uses those of its host.
    dns_upstream_hint: str | None
    # Whether it sets the kubelet's resolvConf, by default to bypass the stub of systemd-resolved.
    sets_resolv_conf: bool

    # Whether it installs Python with yum, and then the minion over salt-ssh.
    uses_salt_ssh: bool = False

    requirements: HostRequirements = field(default_factory=HostRequirements)
