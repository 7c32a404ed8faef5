"""The input and the result of a preflight check.

A preflight check tests whether a host is fit to become a node. It reads the facts gathered on
that host over SSH, the facts of the cluster that the host will join, and an index of the
identifiers and clocks of all new hosts and existing Nodes.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple, TypedDict, TypeVar

from metalk8s_expand.cluster.config.preflight import CheckName, Thresholds
from metalk8s_expand.cluster.hosts.verdict import (
    NAMED,
    ExpectedHost,
    HostInventory,
    HostReport,
    Identity,
    identify,
)
from metalk8s_expand.cluster.nodes.presence import ConflictingNode, Preparation
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.cluster_wide.known_profiles import DEFAULT_PROFILE
from metalk8s_expand.deployments.interface.host_profile import HostProfile
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.messages import Command, Hint, Text
from metalk8s_expand.platform.parsing.schema import derive_schema

T = TypeVar("T")

# Distributions, by their ID in os-release, that share their administration tools.
RHEL_FAMILY = ("rhel", "rocky", "almalinux", "centos")
DEBIAN_FAMILY = ("debian", "ubuntu")
# What messages call the facts whose key does not speak for itself.
FACT_DESCRIPTIONS: Mapping[str, str] = {
    "address_conflicts": "address conflicts",
    "cgroups": "cgroup configuration",
    "connections": "connectivity to the cluster",
    "cpus": "number of CPUs",
    "directories": "file systems",
    "filters": "firewall rules",
    "fsync": "disk latency",
    "interfaces": "network interfaces",
    "leftovers": "files from earlier installations",
    "listen": "reachability on the etcd ports",
    "listeners": "listening processes",
    "machine_id": "machine ID",
    "memory_mb": "memory size",
    "minion_options": "Salt minion configuration",
    "missing_directories": "kubelet directories",
    "module_bans": "modprobe configuration",
    "modules": "kernel modules",
    "name_servers": "name servers",
    "packages": "installed packages",
    "paths": "routes to the API servers",
    "ports": "listening ports",
    "product_uuid": "product UUID",
    "python": "Python version",
    "resolve": "name resolution",
    "resolved_servers": "name servers in systemd-resolved",
    "route": "route to the Service network",
    "selinux": "SELinux mode",
    "sudo_commands": "sudo rules",
    "swap": "swap status",
    "swap_at_boot": "swap entries in /etc/fstab",
    "swap_units": "swap units",
    "sysctl_files": "sysctl configuration files",
    "system": "operating system",
    "systemd": "init system",
    "uid": "SSH user ID",
    "workload_paths": "connectivity in the workload plane",
}


class Severity(StrEnum):
    """How serious it is that a check did not pass. Only an error keeps a node from being added."""

    ERROR = "error"
    WARNING = "warning"
    # A fact is missing, so the check neither passed nor failed.
    UNKNOWN = "unknown"


class IdentifierKind(StrEnum):
    """An identifier that must be unique among the machines of a cluster."""

    MACHINE_ID = "machine-id"
    PRODUCT_UUID = "product-uuid"
    MAC = "mac"
    ADDRESS = "address"


@dataclass(frozen=True)
class CheckFailure:
    """The result of a failed check."""

    # The actual state of the host.
    found: str
    # The required state.
    wanted: str
    # How to fix the host.
    hint: Text
    severity: Severity = Severity.ERROR
    # Other checks that may report the root cause. If one of them does, this failure is left out of
    # the results. If they all pass or are skipped, this failure is reported.
    explained_by: tuple[CheckName, ...] = ()
    # The machine-readable cause, such as "swap-at-boot". A check with several distinct causes uses
    # its name plus a suffix; None stands for the name alone. Codes are part of the public
    # interface.
    code: str | None = None


class UnknownFactError(Exception):
    """A check lacks a fact that it needs, so it neither passes nor fails.

    ``hint`` tells the operator how to verify the requirement manually. ``explained_by`` names
    other checks that may report why the fact is missing; if one does, this result is not shown.
    """

    def __init__(
        self, message: str, hint: Text | None = None, explained_by: tuple[CheckName, ...] = ()
    ) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.explained_by = explained_by


def suggest_as_root(command: str) -> Hint:
    return Hint("run as root on the host: ", Command(command))


def require_fact(value: T | None, name: str) -> T:
    """Return the value of a host fact. Raise UnknownFactError if the host did not report it."""
    if value is None:
        raise UnknownFactError(
            f"could not determine the host's {FACT_DESCRIPTIONS.get(name, name)}"
        )
    return value


@dataclass(frozen=True)
class Endpoint:
    """A host and TCP port in the cluster, such as an API server, that new hosts must reach."""

    # The check that tests the connection.
    check: CheckName
    # For messages, such as "Salt master".
    description: str
    host: str
    port: int


@dataclass(frozen=True)
class ExistingNode:
    """A Node object that already exists in the cluster. Unknown values are empty."""

    name: str
    addresses: tuple[str, ...] = ()
    machine_id: str = ""
    product_uuid: str = ""
    macs: tuple[str, ...] = ()
    version: str = ""
    # Whether a kubelet has ever reported this Node's status.
    deployed: bool = False
    # Whether the Node is Ready, declared in the pillar or terminating. None if that is unknown.
    state: ConflictingNode | None = None
    # The address that the deployment selected for the node in the workload plane.
    workload_address: str = ""
    # The addresses that Calico has recorded on the Node. It rejects them on any other.
    calico_addresses: tuple[str, ...] = ()

    @property
    def status(self) -> ConflictingNode:
        """The state decides whether a host may take over the address. Unknown counts as Ready."""
        return self.state or ConflictingNode(self.name)


@dataclass(frozen=True)
class HostPort:
    """A TCP port that a NAT rule forwards to a Pod, so that no socket shows it as used."""

    # Empty for all addresses.
    address: str
    port: int
    pod: str


@dataclass(frozen=True)
class BgpConnections:
    """Connections to BGP ports. A result is an error, empty for success, or None if unknown."""

    # The host's own address and port.
    endpoint: str
    inbound: str | None
    # By the name and the endpoint of the peer.
    outbound: Mapping[str, str | None]


@dataclass(frozen=True)
class ClusterFacts:
    """What the checks need to know about the existing cluster. Unknown values are empty or None."""

    # The existing Nodes by name. One of them may have the same name as a new host.
    nodes: Mapping[str, ExistingNode] = field(default_factory=dict)
    endpoints: tuple[Endpoint, ...] = ()
    # The addresses of the current etcd members, by node name.
    etcd_peers: Mapping[str, str] = field(default_factory=dict)
    # The names of the members that the Salt master cannot reach either.
    down_members: frozenset[str] = frozenset()
    # The fingerprints of the minion keys that the master knows, by minion ID.
    keys: Mapping[str, str] = field(default_factory=dict)
    # The minion IDs in ``keys`` whose key the master has not accepted.
    unaccepted_minions: frozenset[str] = frozenset()
    # The fingerprint of the master's public key, in the format of the minion option master_finger.
    master_key: str = ""
    # The cluster's version.
    version: str = ""
    pod_cidr: str | None = None
    service_cidr: str | None = None
    # The path of the master's salt-ssh pre-flight script, which installs Python on hosts.
    pre_flight: str = ""
    # The major and minor version of the Python that the Salt master runs on.
    master_python: tuple[int, int] | None = None
    # The file names of the compiled modules that the master's salt-ssh sends to hosts.
    compiled_files: Sequence[str] | None = ()
    # The CIDRs of the control plane network.
    control_plane: tuple[str, ...] = ()
    # The CIDRs of the workload plane.
    workload_plane: tuple[str, ...] = ()
    # The profile of the deployment in each saltenv, by version.
    profiles: Mapping[str, HostProfile] = field(default_factory=dict)
    # Whether the cluster's kubelets are configured to start on hosts with swap.
    accepts_swap: bool = False
    # Whether they refuse cgroup v1, as far as their version and the pillar tell.
    refuses_cgroup_v1: bool = False
    # The options of their configuration that the pillar sets.
    kubelet_options: Mapping[str, object] = field(default_factory=dict)
    # Versions whose saltenv could not be read, so their profile lacks its requirements.
    unreadable_versions: frozenset[str] = frozenset()
    # The bootstrap node's architecture in Go's notation, such as amd64.
    architecture: str = ""
    workload_mtu: int | None = None
    # Whether the cluster's configuration sets an HTTP or HTTPS proxy.
    has_proxy: bool = False
    # Whether the bootstrap node's pillar gives CoreDNS no name server to forward to.
    lacks_dns_upstream: bool = False
    # The kubelet's option resolvConf, if that pillar sets it.
    resolv_conf: str | None = None
    # The declared roles that no deployment has brought to a node's running host, by node name.
    added_roles: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    # The host ports of the Pods on those nodes, by node name.
    host_ports: Mapping[str, Sequence[HostPort]] = field(default_factory=dict)
    # The node that still runs on the host being checked, and is wiped before the deployment.
    wiped_node: str | None = None
    # All fully or partly prepared hosts, by node name.
    preparations: Mapping[str, Preparation] = field(default_factory=dict)

    @cached_property
    def owners_by_address(self) -> Mapping[str, Sequence[ExistingNode]]:
        """The Nodes that have each address, on either plane."""
        owners: dict[str, list[ExistingNode]] = {}
        for node in self.nodes.values():
            for address in {*node.addresses, node.workload_address, *node.calico_addresses} - {""}:
                owners.setdefault(address, []).append(node)
        return owners

    @cached_property
    def bootstrap_workload_address(self) -> str:
        addresses = (node.workload_address for node in self.nodes.values() if node.status.bootstrap)
        return next(addresses, "")

    def get_profile(self, node: NodeSpec) -> HostProfile:
        return self.profiles.get(node.version, DEFAULT_PROFILE)

    def select_endpoints(self, check: CheckName) -> list[Endpoint]:
        return [endpoint for endpoint in self.endpoints if endpoint.check == check]


@dataclass(frozen=True)
class MachineIndex:
    """Look up the new hosts and existing Nodes by machine ID, product UUID, MAC or IP address.

    The index lets the checks find duplicates without comparing every pair of machines. It also
    holds the median clock skew of the new hosts.
    """

    # The names of the hosts and Nodes that have an identifier, by its kind and lowercase value.
    names_by_identifier: Mapping[tuple[IdentifierKind, str], AbstractSet[str]] = field(
        default_factory=dict
    )
    # The median of ``CheckContext.clock_skew`` over all new hosts.
    median_clock_skew: float | None = None
    nodes_by_address: Mapping[str, Sequence[ExistingNode]] = field(default_factory=dict)

    def find_names(self, kind: IdentifierKind, values: Iterable[str]) -> set[str]:
        names: set[str] = set()
        for value in values:
            names.update(self.names_by_identifier.get((kind, value.lower()), ()))
        return names

    @cached_property
    def kinds(self) -> frozenset[IdentifierKind]:
        """The kinds of identifier that at least one host or Node has."""
        return frozenset(kind for kind, _ in self.names_by_identifier)


def is_real_mac(mac: str) -> bool:
    """Return whether a MAC address is neither empty nor all zeros, as that of the loopback is."""
    return bool(mac.strip("0:"))


@dataclass(frozen=True)
class CheckContext:
    """The input of a preflight check: the facts of one host and of the cluster it will join."""

    # The node that is to be deployed on the host.
    node: NodeSpec
    facts: HostFacts
    # The facts of all hosts in this preflight, by node name. It need not include this host.
    all_host_facts: Mapping[str, HostFacts]
    # The master's clock when the facts arrived, in seconds since the epoch.
    now: float
    cluster: ClusterFacts = field(default_factory=ClusterFacts)
    # The results of connections from the current etcd members to this host, by member and port:
    # the error, or an empty string for success. Members that did not respond are missing.
    inbound: Mapping[str, Mapping[int, str]] = field(default_factory=dict)
    thresholds: Thresholds = field(default_factory=Thresholds)
    # Built once for all hosts by ``findings.run_checks``.
    index: MachineIndex = field(default_factory=MachineIndex)
    # The dead Node, if any, whose address this host has taken over; see ``find_replaced_node``. Set
    # by ``findings.run_checks``.
    replaced_node: ExistingNode | None = None
    # None if the BGP port is not tested on this host.
    bgp: BgpConnections | None = None
    # The results of ``preflight/trials.py``. None if a trial does not apply to this host.
    copy: CopyResult | None = None
    dnf: DnfResult | None = None

    @property
    def name(self) -> str:
        return self.node.name

    @property
    def profile(self) -> HostProfile:
        return self.cluster.get_profile(self.node)

    @property
    def distribution(self) -> str:
        """The ID in the host's os-release, such as "rocky". Empty if it is unknown."""
        release = self.facts.get("system")
        return release["id"] if release else ""

    @property
    def major_release(self) -> str:
        release = self.facts.get("system")
        return str(release["version"]).partition(".")[0] if release else ""

    @property
    def needs_salt_ssh(self) -> bool:
        return self.profile.uses_salt_ssh and not self.has_software

    @property
    def has_own_minion(self) -> bool:
        """Whether the host's minion has the node's name, and trusts no other Salt master."""
        return any(self.identify_as(name) in NAMED for name in self.minion_ids)

    def identify_as(self, name: str) -> Identity:
        """Return what the host is in relation to a node of this name, judging by its minion."""
        minion_id = self.facts.get("minion_id")
        report = HostReport(
            names=(minion_id,) if minion_id else (), master_key=self.facts.get("master_key") or ""
        )
        return identify(ExpectedHost(name, self.cluster.master_key), HostInventory(report))

    @property
    def preparation(self) -> Preparation | None:
        """What the host was prepared for. Only that software is excused in the checks."""
        # A host that is yet to be wiped and renamed is not the one that was prepared.
        if not self.has_own_minion or self.facts.get("minion_id") != self.name:
            return None
        return self.cluster.preparations.get(self.name)

    @property
    def is_already_deployed(self) -> bool:
        """Whether an earlier run has fully or partly deployed this node here.

        The checks then do not mistake the files, packages and ports of that deployment for the
        remains of another cluster.
        """
        return self.has_own_minion and self.preparation is None

    @property
    def has_software(self) -> bool:
        """Whether the node's software is already installed."""
        if self.preparation:
            return self.preparation.explain_gap(self.node) is None
        return self.keeps_installation

    @property
    def keeps_installation(self) -> bool:
        """Whether the deployment builds on an earlier one, which excuses some faults.

        A host that is wiped first must not be excused, or it would be rejected after the wipe.
        """
        return self.is_already_deployed and not self.cluster.wiped_node

    @property
    def kept_addresses(self) -> tuple[str, ...]:
        """The addresses that the node's earlier deployment has chosen, and the next one keeps."""
        existing = self.cluster.nodes.get(self.name)
        if not (self.keeps_installation and existing and existing.deployed):
            return ()
        return (existing.workload_address, *existing.addresses)

    @property
    def roles_to_install(self) -> tuple[str, ...]:
        """The roles that the deployment sets up from scratch."""
        return self.new_roles if self.keeps_installation else self.node.roles

    @property
    def minion_ids(self) -> set[str]:
        """The IDs that a minion on this host may have."""
        return {self.name, self.cluster.wiped_node or self.name}

    @property
    def new_roles(self) -> tuple[str, ...]:
        """The node's roles of which the host should have no trace yet."""
        if self.is_already_deployed:
            return self.cluster.added_roles.get(self.name, ())
        return self.node.roles

    @property
    def clock_skew(self) -> float:
        """How many seconds the host's clock is ahead of the master's."""
        return float(require_fact(self.facts.get("time"), "time")) - self.now

    def require_interfaces(self) -> dict[str, InterfaceFacts]:
        return require_fact(self.facts.get("interfaces"), "interfaces")

    def find_interfaces(self, address: str) -> dict[str, InterfaceFacts]:
        """Return the interfaces that are known to have this address, by name."""
        interfaces = self.facts.get("interfaces") or {}
        return {name: each for name, each in interfaces.items() if address in each["addresses"]}

    def find_duplicates(self, kind: IdentifierKind, values: Iterable[str]) -> list[str]:
        """Return the names of the other hosts and Nodes that have any of these identifiers.

        The dead Node that this host replaces (``replaced_node``) is excluded. A reinstalled host
        has the same hardware identifiers as its old Node. Only the ``address`` check reports that
        Node, because removing the Node resolves all the duplicates at once.
        """
        names = self.index.find_names(kind, values)
        names.discard(self.name)
        if self.replaced_node:
            names.discard(self.replaced_node.name)
        return sorted(names)

    def find_other_owner(self, address: str) -> ExistingNode | None:
        """Return a Node of another name that has this address on either plane."""
        owners = self.cluster.owners_by_address.get(address, ())
        return next((owner for owner in owners if owner.name != self.name), None)

    def find_plane_addresses(self, cidrs: Iterable[str]) -> list[str]:
        """Return the host's IP addresses in a plane, the one that the deployment uses first.

        They follow the order of ``cidrs``, and the lowest address of each network comes first.
        But a deployed node keeps its address when it gains a lower one, such as a virtual IP.
        """
        host_addresses: set[ipaddress.IPv4Address | ipaddress.IPv6Address] = set()
        for interface in (self.facts.get("interfaces") or {}).values():
            host_addresses.update(map(ipaddress.ip_address, interface["addresses"]))
        ordered: list[str] = []
        for network in map(ipaddress.ip_network, cidrs):
            matching = [address for address in host_addresses if address in network]
            ordered.extend(str(address) for address in sorted(matching, key=int))
        kept = [address for address in self.kept_addresses if address in ordered]
        return list(dict.fromkeys([*kept, *ordered]))


Check = Callable[[CheckContext], CheckFailure | None]
REGISTERED: dict[CheckName, Check] = {}


def check(name: CheckName) -> Callable[[Check], Check]:
    """Register a check. It returns None or a CheckFailure, or raises UnknownFactError."""

    def register(function: Check) -> Check:
        if name in REGISTERED:
            raise ValueError(f"two preflight checks are called {name}")
        REGISTERED[name] = function
        return function

    return register


# The types of the facts that the script ``remote/host_facts.py`` gathers on a host.
#
# A fact that the script could not determine is None. Where the script reports the result of an
# attempt, such as a connection, an empty string means success and any other string is the error.


class OsRelease(TypedDict):
    """ID and VERSION_ID from /etc/os-release."""

    id: str
    version: str


class _LinkState(TypedDict, total=False):
    # Whether the interface is administratively up.
    up: bool
    carrier: bool
    mtu: int


class InterfaceFacts(_LinkState):
    """A network interface. The link state is missing if it could not be read."""

    mac: str | None
    addresses: list[str]


class CgroupFacts(TypedDict):
    """The cgroup version and the enabled controllers."""

    version: int
    controllers: list[str]


class SysctlFileFacts(TypedDict):
    """A sysctl configuration file, parsed as an INI file."""

    # Why it cannot be parsed, or an empty string.
    problem: str
    # The requested sysctls that it sets.
    values: dict[str, str]


class SelinuxFacts(TypedDict):
    """The current SELinux mode, and the mode that is configured for the next boot."""

    mode: str
    configured: str


class _LocalFileSystem(TypedDict, total=False):
    # Missing for network file systems.
    free_mb: int
    size_mb: int
    inodes: int
    noexec: bool
    # None if the file system creates inodes on demand.
    free_inodes: int | None
    # XFS only: whether it was created with ftype=1.
    ftype: bool | None


class DirectoryFacts(_LocalFileSystem):
    """The file system that contains a directory, or would contain it once it is created."""

    mount: str
    type: str
    read_only: bool


class ListenResult(TypedDict):
    """The result of briefly listening on an etcd port to see which other etcd nodes can connect."""

    # Why the host cannot listen, such as EADDRINUSE.
    problem: str
    # The addresses that connected.
    heard: list[str]


class _FsyncLatency(TypedDict, total=False):
    writes: int
    p99_ms: float


class FsyncResult(_FsyncLatency):
    """The result of measuring the fdatasync latency of the disk that will hold etcd's data."""

    path: str
    # Why no file could be written, such as ENOSPC. The latency is then missing.
    problem: str


class _MaskedService(TypedDict, total=False):
    # Present only if systemd refuses to start the service.
    masked: bool


class ServiceState(_MaskedService):
    """Whether a systemd service is running, and whether it starts at boot."""

    active: bool
    enabled: bool


class _LossyPath(TypedDict, total=False):
    # Whether the largest packets that TCP sends to this server arrive.
    tcp_passes: bool


class PathFacts(_LossyPath):
    """The gateway and MTU of the host's route to an API server, and whether large pings arrive."""

    # Empty if the API server is on the same subnet.
    gateway: str
    # The MTU of the outgoing interface.
    mtu: int
    # Whether packets of that size arrive. None if small pings get no response either.
    passes: bool | None


class WorkloadPathFacts(TypedDict):
    """The result of pinging another node over the workload plane (the network for Pods)."""

    # Whether packets of that network's MTU arrive. None if small pings get no response either.
    passes: bool | None
    # The result of a TCP connection, which is only attempted if pings get no response.
    problem: str


class FirewallRules(TypedDict):
    """The rule listing of each firewall backend, or None where it could not be read."""

    nftables: str | None
    iptables: str | None
    iptables_legacy: str | None


class CopyResult(NamedTuple):
    """The result of copying a file to the host as salt-ssh does."""

    problem: str
    # False if SSH itself failed.
    is_conclusive: bool


class DnfResult(TypedDict):
    """The response of the script ``remote/resolve_packages.py``."""

    # One of "resolved", "failed" and "unknown", or "no-repositories" for a failure on a host that
    # has no repositories of its own, or "locked" for one that only its version locks cause.
    outcome: str
    # dnf's reason, or why the outcome is unknown.
    output: str


class HostFacts(TypedDict):
    """All facts about one host."""

    python: list[int] | None
    architecture: str | None
    system: OsRelease | None
    hostname: str | None
    # The effective user ID of the script.
    uid: int | None
    # What sudo runs for the SSH user without a password: "ALL", paths or patterns.
    sudo_commands: list[str] | None
    machine_id: str | None
    product_uuid: str | None
    interfaces: dict[str, InterfaceFacts] | None
    addresses: list[str] | None
    # The MACs of other machines that reply to an ARP probe, by address of this host.
    address_conflicts: dict[str, list[str] | None] | None
    # The result of a route lookup for the Service network: empty, or the error.
    route: str | None
    cpus: int | None
    memory_mb: int | None
    swap: bool | None
    swap_at_boot: bool | None
    # The systemd units that turn swap on at boot without /etc/fstab.
    swap_units: list[str] | None
    systemd: bool | None
    cgroups: CgroupFacts | None
    # The state of each kernel module: loaded, builtin, loadable or missing.
    modules: dict[str, str | None] | None
    # (source, directive, module) of the settings that keep a module from loading.
    module_bans: list[tuple[str, str, str]] | None
    sysctls: dict[str, str | None] | None
    # (file, key, value) of the sysctls that are set at boot.
    sysctl_files: list[tuple[str, str, str]] | None
    # The sysctl files as the deployment reads them, by path.
    sysctl_ini: dict[str, SysctlFileFacts] | None
    selinux: SelinuxFacts | None
    directories: dict[str, DirectoryFacts | None] | None
    # Which of the requested paths exist. They are usually signs of an earlier installation.
    leftovers: list[str] | None
    # The files of Salt that a run may have to clear first.
    salt_paths: list[str] | None
    minion_id: str | None
    # (file, option, value) of the options in /etc/salt/minion and minion.d.
    minion_options: list[tuple[str, str, str]] | None
    # The minion's public key.
    minion_key: str | None
    # The public key of the master that the minion trusts.
    master_key: str | None
    # All listening TCP ports.
    ports: list[int] | None
    # (address, port, process) of the sockets that listen on a requested port.
    listeners: list[tuple[str, int, str]] | None
    # The result of each outgoing connection, by "host:port".
    connections: dict[str, str | None] | None
    # The result of listening on each etcd port, by port number.
    listen: dict[str, ListenResult] | None
    # The result of each DNS lookup, by name.
    resolve: dict[str, str | None] | None
    # Whether each name server responds.
    name_servers: dict[str, bool | None] | None
    # The name servers to which systemd-resolved forwards.
    resolved_servers: list[str] | None
    fsync: FsyncResult | None
    # The requested packages that are installed.
    packages: list[str] | None
    # Directories that belong to an installed package but do not exist.
    missing_directories: list[str] | None
    services: dict[str, ServiceState] | None
    paths: dict[str, PathFacts | None] | None
    workload_paths: dict[str, WorkloadPathFacts | None] | None
    filters: FirewallRules | None
    # How long the script ran, in seconds.
    elapsed: float | None
    # The host's clock when the script finished, in seconds since the epoch.
    time: float | None


# The master validates the facts, because any program on the host could have written them.
FACTS_SCHEMA = derive_schema(HostFacts)
DNF_SCHEMA = derive_schema(DnfResult)
