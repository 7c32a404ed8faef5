"""The types of the facts that the script ``remote/host_facts.py`` gathers on a host.

A fact that the script could not determine is None. Where the script reports the result of an
attempt, such as a connection, an empty string means success and any other string is the error.
"""

from __future__ import annotations

from typing import NamedTuple, TypedDict

from metalk8s_expand.platform.parsing.schema import derive_schema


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
