"""The input and the result of a preflight check.

A check reads the facts of one host, those of the cluster that it will join, and an index of the
identifiers and clocks of all new hosts and existing Nodes.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from functools import cached_property, wraps
from typing import NamedTuple, TypedDict, TypeVar

from metalk8s_expand.cluster.config.preflight import CheckName, Thresholds
from metalk8s_expand.cluster.hosts import verdict
from metalk8s_expand.cluster.nodes.presence import ConflictingNode, Preparation
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.cluster_wide.known_profiles import DEFAULT_PROFILE
from metalk8s_expand.deployments.interface.host_profile import HostProfile
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.messages import Command, Hint, Text
from metalk8s_expand.platform.parsing.schema import derive_schema

T = TypeVar("T")

# The distributions, by their ID in os-release, that have dnf and chrony.
RHEL_FAMILY = ("rhel", "rocky", "almalinux", "centos")


class Severity(StrEnum):
    """Only an error keeps a node from being added."""

    ERROR = "error"
    WARNING = "warning"
    # A fact is missing, so the check neither passed nor failed.
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class CheckFailure:
    found: str
    wanted: str
    hint: Text
    severity: Severity = Severity.ERROR
    # Other checks that may report the root cause. If one of them does, this failure is left out.
    explained_by: tuple[CheckName, ...] = ()
    # The check's name plus a suffix, or None for the name alone. Codes are a public interface.
    code: str | None = None


class UnknownFactError(Exception):
    """A check lacks a fact that it needs. ``hint`` says how to verify the requirement by hand."""

    def __init__(
        self, message: str, hint: Text | None = None, explained_by: tuple[CheckName, ...] = ()
    ) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.explained_by = explained_by


def require(fact: T | None, description: str) -> T:
    if fact is None:
        raise UnknownFactError(f"could not determine the host's {description}")
    return fact


def suggest_as_root(command: str, advice: str = "") -> Hint:
    """``advice`` is the start of the sentence, such as "to list them"."""
    return Hint(f"{advice}, " if advice else "", "run as root on the host: ", Command(command))


Failures = Iterator[CheckFailure]
Check = Callable[["CheckContext"], CheckFailure | None]
REGISTERED: dict[CheckName, Check] = {}


def check(name: CheckName) -> Callable[[Callable[[CheckContext], Failures]], Check]:
    """Register a function that yields what is wrong with a host.

    The check's result is the first error, or else the first warning. The function is not resumed
    after an error. If it raises UnknownFactError before either, the result is unknown.
    """

    def register(find_failures: Callable[[CheckContext], Failures]) -> Check:
        @wraps(find_failures)
        def run(host: CheckContext) -> CheckFailure | None:
            warning = None
            try:
                for failure in find_failures(host):
                    if failure.severity is Severity.ERROR:
                        return failure
                    warning = warning or failure
            except UnknownFactError:
                if warning is None:
                    raise
            return warning

        if name in REGISTERED:
            raise ValueError(f"two preflight checks are called {name}")
        REGISTERED[name] = run
        return run

    return register


@dataclass(frozen=True)
class Endpoint:
    """A server in the cluster that new hosts must reach."""

    check: CheckName
    # For messages, such as "Salt master".
    description: str
    host: str
    port: int


@dataclass(frozen=True)
class ExistingNode:
    """A Node object in the cluster. Unknown values are empty."""

    name: str
    addresses: tuple[str, ...] = ()
    machine_id: str = ""
    product_uuid: str = ""
    macs: tuple[str, ...] = ()
    version: str = ""
    # Whether a kubelet has ever reported this Node's status.
    deployed: bool = False
    state: ConflictingNode | None = None
    workload_address: str = ""
    # The addresses that Calico has recorded on the Node. It rejects them on any other.
    calico_addresses: tuple[str, ...] = ()

    @property
    def status(self) -> ConflictingNode:
        """An unknown state counts as Ready, so that no host takes over the Node's address."""
        return self.state or ConflictingNode(self.name)


@dataclass(frozen=True)
class HostPort:
    """A TCP port that a NAT rule forwards to a Pod, so that no socket shows it as used."""

    # Empty for all addresses.
    address: str
    port: int
    pod: str


@dataclass(frozen=True)
class ClusterFacts:
    """What the checks need to know about the cluster. Unknown values are empty or None.

    Unless noted otherwise, the keys of the mappings are node names.
    """

    # One of them may have the same name as a new host.
    nodes: Mapping[str, ExistingNode] = field(default_factory=dict)
    endpoints: tuple[Endpoint, ...] = ()
    # The addresses of the current etcd members.
    etcd_peers: Mapping[str, str] = field(default_factory=dict)
    # The members that the Salt master cannot reach either.
    down_members: frozenset[str] = frozenset()
    # The fingerprints of the minion keys that the master knows, accepted or not.
    keys: Mapping[str, str] = field(default_factory=dict)
    unaccepted_minions: frozenset[str] = frozenset()
    # The fingerprint of the master's public key, in the format of the minion option master_finger.
    master_key: str = ""
    version: str = ""
    pod_cidr: str | None = None
    service_cidr: str | None = None
    # The path of the master's salt-ssh pre-flight script, which installs Python on hosts.
    pre_flight: str = ""
    master_python: tuple[int, int] | None = None
    # The file names of the compiled modules that the master's salt-ssh sends to hosts.
    compiled_files: Sequence[str] | None = ()
    # The CIDRs of both planes.
    control_plane: tuple[str, ...] = ()
    workload_plane: tuple[str, ...] = ()
    # By version.
    profiles: Mapping[str, HostProfile] = field(default_factory=dict)
    # What the cluster's kubelets tolerate, as far as their version and the pillar tell.
    accepts_swap: bool = False
    refuses_cgroup_v1: bool = False
    kubelet_options: Mapping[str, object] = field(default_factory=dict)
    # Versions whose saltenv could not be read, so their profile lacks its requirements.
    unreadable_versions: frozenset[str] = frozenset()
    # The bootstrap node's architecture in Go's notation, such as amd64.
    architecture: str = ""
    workload_mtu: int | None = None
    has_proxy: bool = False
    # Whether the bootstrap node's pillar gives CoreDNS no name server to forward to.
    lacks_dns_upstream: bool = False
    # The kubelet's option resolvConf, if that pillar sets it.
    resolv_conf: str | None = None
    # The declared roles that a running node does not have yet, and the host ports of its Pods.
    added_roles: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    host_ports: Mapping[str, Sequence[HostPort]] = field(default_factory=dict)
    # The node that still runs on the host being checked, and is wiped before the deployment.
    wiped_node: str | None = None
    # All fully or partly prepared hosts.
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
    def bootstrap_node(self) -> ExistingNode | None:
        return next((node for node in self.nodes.values() if node.status.bootstrap), None)

    def get_profile(self, node: NodeSpec) -> HostProfile:
        return self.profiles.get(node.version, DEFAULT_PROFILE)

    def select_endpoints(self, check: CheckName) -> list[Endpoint]:
        return [endpoint for endpoint in self.endpoints if endpoint.check == check]


@dataclass(frozen=True)
class MachineIndex:
    """Lets the checks compare the new hosts and the Nodes without a loop over all pairs."""

    # The machines that have an identifier, by the check for it and by its lowercase value.
    names: Mapping[CheckName, Mapping[str, AbstractSet[str]]] = field(default_factory=dict)
    median_clock_skew: float | None = None


@dataclass(frozen=True)
class BgpConnections:
    # The host's own address and port.
    endpoint: str
    inbound: str | None
    # By the name and the endpoint of the peer.
    outbound: Mapping[str, str | None]


@dataclass(frozen=True)
class CheckContext:
    """The input of a check. The result of a connection is its error, "" or None for unknown."""

    node: NodeSpec
    facts: HostFacts
    # The facts of all hosts in this preflight, by node name. It need not include this host.
    all_host_facts: Mapping[str, HostFacts]
    # The master's clock when the facts arrived, in seconds since the epoch.
    now: float
    cluster: ClusterFacts = field(default_factory=ClusterFacts)
    # The connections from the etcd members that have responded, by member and port.
    inbound: Mapping[str, Mapping[int, str]] = field(default_factory=dict)
    thresholds: Thresholds = field(default_factory=Thresholds)
    # ``findings.run_checks`` sets these two, with ``build_index`` and ``find_replaced_node``.
    index: MachineIndex = field(default_factory=MachineIndex)
    replaced_node: ExistingNode | None = None
    # The results of real attempts. They are empty or None if one does not apply to this host.
    bgp: BgpConnections | None = None
    copy: CopyResult | None = None
    dnf: DnfResult | None = None
    # The connections from the Salt master to the kubelet's and the API server's port.
    server_ports: Mapping[int, str | None] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return self.node.name

    @property
    def profile(self) -> HostProfile:
        return self.cluster.get_profile(self.node)

    @property
    def distribution(self) -> str:
        release = self.facts.get("system")
        return release["id"] if release else ""

    @property
    def major_release(self) -> str:
        release = self.facts.get("system")
        return str(release["version"]).partition(".")[0] if release else ""

    @property
    def minion_ids(self) -> set[str]:
        """The IDs that a minion on this host may have."""
        return {self.name, self.cluster.wiped_node or self.name}

    def identify_as(self, name: str) -> verdict.Identity:
        """Return what the host is in relation to a node of this name, judging by its minion."""
        minion_id = self.facts.get("minion_id")
        report = verdict.HostReport(
            names=(minion_id,) if minion_id else (), master_key=self.facts.get("master_key") or ""
        )
        expected = verdict.ExpectedHost(name, self.cluster.master_key)
        return verdict.identify(expected, verdict.HostInventory(report))

    @property
    def has_own_minion(self) -> bool:
        """Whether the host's minion has the node's name, and trusts no other Salt master."""
        return any(self.identify_as(name) in verdict.NAMED for name in self.minion_ids)

    @property
    def preparation(self) -> Preparation | None:
        """What the host was prepared for. The checks excuse only that software."""
        # A host that is yet to be wiped and renamed is not the one that was prepared.
        is_prepared_host = self.has_own_minion and self.facts.get("minion_id") == self.name
        return self.cluster.preparations.get(self.name) if is_prepared_host else None

    @property
    def is_already_deployed(self) -> bool:
        """Whether the host's files, packages and ports come from an earlier run for this node."""
        return self.has_own_minion and self.preparation is None

    @property
    def keeps_installation(self) -> bool:
        """Whether the deployment builds on an earlier one, which excuses some faults.

        A host that is wiped first must not be excused, or it would be rejected after the wipe.
        """
        return self.is_already_deployed and not self.cluster.wiped_node

    @property
    def has_software(self) -> bool:
        if self.preparation:
            return self.preparation.explain_gap(self.node) is None
        return self.keeps_installation

    @property
    def needs_salt_ssh(self) -> bool:
        return self.profile.uses_salt_ssh and not self.has_software

    @property
    def new_roles(self) -> tuple[str, ...]:
        """The node's roles of which the host should have no trace yet."""
        if self.is_already_deployed:
            return self.cluster.added_roles.get(self.name, ())
        return self.node.roles

    @property
    def roles_to_install(self) -> tuple[str, ...]:
        return self.new_roles if self.keeps_installation else self.node.roles

    @property
    def kept_addresses(self) -> tuple[str, ...]:
        """The addresses that the node's earlier deployment has chosen, and the next one keeps."""
        existing = self.cluster.nodes.get(self.name)
        if self.keeps_installation and existing and existing.deployed:
            return (existing.workload_address, *existing.addresses)
        return ()

    def find_plane_addresses(self, cidrs: Iterable[str]) -> list[str]:
        """Return the host's addresses in a plane, the one that the deployment uses first.

        That is the lowest one in the first network that has any. But a deployed node keeps its
        address when it gains a lower one, such as a virtual IP.
        """
        interfaces = (self.facts.get("interfaces") or {}).values()
        own = {ipaddress.ip_address(each) for link in interfaces for each in link["addresses"]}
        ordered = [
            str(address)
            for network in map(ipaddress.ip_network, cidrs)
            for address in sorted(own, key=int)
            if address in network
        ]
        kept = [address for address in self.kept_addresses if address in ordered]
        return list(dict.fromkeys([*kept, *ordered]))

    @property
    def workload_addresses(self) -> list[str]:
        return self.find_plane_addresses(self.cluster.workload_plane)

    def find_interfaces(self, address: str) -> dict[str, InterfaceFacts]:
        interfaces = self.facts.get("interfaces") or {}
        return {name: each for name, each in interfaces.items() if address in each["addresses"]}

    def find_other_owner(self, address: str) -> ExistingNode | None:
        owners = self.cluster.owners_by_address.get(address, ())
        return next((owner for owner in owners if owner.name != self.name), None)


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


# What the script ``remote/host_facts.py`` reports. A fact that it could not determine is None. The
# result of an attempt, such as a connection, is the error, or an empty string for success.


class OsRelease(TypedDict):
    id: str
    version: str


class InterfaceFacts(TypedDict):
    mac: str | None
    addresses: list[str]
    up: bool
    carrier: bool
    mtu: int


class CgroupFacts(TypedDict):
    version: int
    controllers: list[str]


class SysctlFileFacts(TypedDict):
    # Why an INI parser rejects the file, or an empty string.
    problem: str
    values: dict[str, str]


class SelinuxFacts(TypedDict):
    mode: str
    # The mode after the next boot.
    configured: str


class _LocalFileSystem(TypedDict, total=False):
    # These are missing for network file systems.
    free_mb: int
    size_mb: int
    inodes: int
    noexec: bool
    # None if the file system creates inodes on demand.
    free_inodes: int | None
    # Only for XFS.
    ftype: bool | None


class DirectoryFacts(_LocalFileSystem):
    """The file system that contains a directory, or would contain it once it is created."""

    mount: str
    type: str
    read_only: bool


class ListenResult(TypedDict):
    # Why the host cannot listen, such as EADDRINUSE.
    problem: str
    # The addresses that connected.
    heard: list[str]


class FsyncResult(TypedDict, total=False):
    path: str
    # Why no file could be written, such as ENOSPC. The other two are then missing.
    problem: str
    writes: int
    p99_ms: float


class ServiceState(TypedDict, total=False):
    active: bool
    enabled: bool
    masked: bool


class PathFacts(TypedDict, total=False):
    """The way to an API server, or to another node on the workload plane."""

    # Whether pings of the full size arrive. None if small ones get no response either.
    passes: bool | None
    # To an API server: the gateway, which is empty within a subnet, and the interface's MTU.
    gateway: str
    mtu: int
    # If large pings to it are lost: whether the largest packets that TCP sends arrive.
    tcp_passes: bool
    # On the workload plane: the result of a TCP connection, if pings get no response.
    problem: str


class DroppingChain(TypedDict):
    """A firewall chain that drops the forwarded packets that none of its rules accepts."""

    # The family, the table and the chain, such as "ip filter FORWARD".
    name: str
    # Whether it belongs to iptables-legacy instead of nftables.
    legacy: bool
    # False if it has a rule that drops everything.
    by_policy: bool
    # Whether other rules come first.
    has_exceptions: bool


class HostFacts(TypedDict):
    python: list[int] | None
    architecture: str | None
    system: OsRelease | None
    hostname: str | None
    uid: int | None
    # What sudo runs for the SSH user without a password: "ALL", paths or patterns.
    sudo_commands: list[str] | None
    machine_id: str | None
    product_uuid: str | None
    # Only the interfaces that have an address.
    interfaces: dict[str, InterfaceFacts] | None
    addresses: list[str] | None
    # The MACs of other machines that reply to an ARP request, by address of this host.
    address_conflicts: dict[str, list[str] | None] | None
    # The result of looking up a route to the Service network.
    route: str | None
    cpus: int | None
    memory_mb: int | None
    swap: bool | None
    # Whether /etc/fstab turns swap on, and the systemd units that do so without it.
    swap_at_boot: bool | None
    swap_units: list[str] | None
    systemd: bool | None
    cgroups: CgroupFacts | None
    # "loaded", "builtin", "loadable" or "missing".
    modules: dict[str, str | None] | None
    # (source, directive, module) of the settings that keep a module from loading.
    module_bans: list[tuple[str, str, str]] | None
    sysctls: dict[str, str | None] | None
    # (file, key, value), as systemd reads the files at boot.
    sysctl_files: list[tuple[str, str, str]] | None
    # By path, as MetalK8s reads them.
    sysctl_ini: dict[str, SysctlFileFacts] | None
    selinux: SelinuxFacts | None
    directories: dict[str, DirectoryFacts | None] | None
    # Which of the requested paths exist.
    leftovers: list[str] | None
    # The files of Salt that a run may have to clear first.
    salt_paths: list[str] | None
    minion_id: str | None
    # (file, option, value)
    minion_options: list[tuple[str, str, str]] | None
    # The public keys of the minion, and of the master that it trusts.
    minion_key: str | None
    master_key: str | None
    # All listening TCP ports, and (address, port, process) for the requested ones.
    ports: list[int] | None
    listeners: list[tuple[str, int, str]] | None
    # By "host:port".
    connections: dict[str, str | None] | None
    # By port.
    listen: dict[str, ListenResult] | None
    # The result of each lookup, by name.
    resolve: dict[str, str | None] | None
    # Those of /etc/resolv.conf, and those to which systemd-resolved forwards.
    name_servers: list[str] | None
    resolved_servers: list[str] | None
    fsync: FsyncResult | None
    # The requested packages and services that are installed.
    packages: list[str] | None
    services: dict[str, ServiceState] | None
    # Directories that belong to an installed package but do not exist.
    missing_directories: list[str] | None
    # By address.
    paths: dict[str, PathFacts | None] | None
    workload_paths: dict[str, PathFacts | None] | None
    dropping_chains: list[DroppingChain] | None
    # How many seconds the script ran, and the host's clock at its end.
    elapsed: float | None
    time: float | None


# The master validates the responses, because any program on the host could have written them.
FACTS_SCHEMA = derive_schema(HostFacts)
DNF_SCHEMA = derive_schema(DnfResult)
