"""What an operator can set for the preflight: the names of checks to skip, and the thresholds."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.cluster.nodes.roles import DECLARABLE, ETCD, MASTER
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.parsing.reader import (
    Key,
    ListOf,
    OneOf,
    ParsedMapping,
    list_keys,
    setting,
)
from metalk8s_expand.platform.parsing.scalars import Integer

_SIZE = Integer(0, 1_000_000_000)


class CheckName(StrEnum):
    """Checks run, and their results are reported, in this order."""

    OS = "os"
    ARCHITECTURE = "architecture"
    PYTHON = "python"
    PRIVILEGE = "privilege"
    SYSTEMD = "systemd"
    CLOCK = "clock"
    HOSTNAME = "hostname"
    MACHINE_ID = "machine-id"
    PRODUCT_UUID = "product-uuid"
    MAC = "mac"
    ADDRESS = "address"
    SWAP = "swap"
    CGROUPS = "cgroups"
    KERNEL_MODULES = "kernel-modules"
    SYSCTLS = "sysctls"
    CPU = "cpu"
    MEMORY = "memory"
    DISK = "disk"
    FILESYSTEM = "filesystem"
    FSYNC = "fsync"
    PORTS = "ports"
    PACKAGES = "packages"
    SERVICES = "services"
    SELINUX = "selinux"
    REPOSITORIES = "repositories"
    NETWORK = "network"
    # The host has addresses in MetalK8s's control-plane and workload-plane networks.
    PLANES = "planes"
    ROUTE = "route"
    SUBNET = "subnet"
    MTU = "mtu"
    DNS = "dns"
    API = "api"
    # The host reaches the server from which it downloads the cluster's software.
    ARTIFACTS = "artifacts"
    SALT_MASTER = "salt-master"
    ETCD_PEERS = "etcd-peers"
    ETCD_INBOUND = "etcd-inbound"
    # The network interfaces are up, and carry packets of the configured MTU.
    LINKS = "links"
    BGP = "bgp"
    FIREWALL = "firewall"
    # The host has no files or network interfaces from a previous cluster.
    LEFTOVERS = "leftovers"
    MINION_OPTIONS = "minion-options"
    # Neither the cluster nor the Salt master knows another machine by this name, the host is not
    # in the cluster under another name, and its Node is not being deleted.
    STALE_NODE = "stale-node"
    VERSION = "version"


CHECK_NAMES = tuple(name.value for name in CheckName)
CHECK_LIST = ListOf(OneOf(CHECK_NAMES))


def _set_by_role(default: int, higher: Mapping[str, int], limits: Integer, description: str) -> Any:
    defaults = {role: higher.get(role, default) for role in DECLARABLE}
    keys = {role: Key(limits, default=number) for role, number in defaults.items()}
    return field(default_factory=defaults.copy, metadata={Key: Key(keys, description)})


@dataclass(frozen=True)
class Thresholds:
    """The limits for the preflight checks of a host. Each name ends with its unit."""

    clock_skew_s: int = setting(
        5,
        Integer(1, 3_600),
        "Maximum seconds by which a host's clock may differ from the master's, and from the median"
        " of all hosts.",
    )
    cpus: Mapping[str, int] = _set_by_role(
        1, {MASTER: 2, ETCD: 2}, Integer(1, 4_096), "Minimum CPUs, by role."
    )
    memory_mb: Mapping[str, int] = _set_by_role(
        900, {MASTER: 1_700}, _SIZE, "Minimum memory in megabytes, by role."
    )
    disk_mb: Mapping[str, int] = _set_by_role(
        5_000, {}, _SIZE, "Minimum free space in megabytes for images, Pods and etcd data, by role."
    )
    disk_inodes: int = setting(
        50_000, _SIZE, "Minimum free inodes, on file systems that report them."
    )
    fsync_warning_ms: int = setting(
        10,
        Integer(1, 60_000),
        "99th percentile of fsync latency, in milliseconds, above which preflight warns."
        " etcd recommends 10.",
    )
    fsync_error_ms: int = setting(
        100,
        Integer(1, 60_000),
        "The same latency above which preflight fails. 100 is etcd's heartbeat interval."
        " Must be at least `fsync_warning_ms`.",
    )
    connect_timeout_s: int = setting(
        3,
        Integer(1, 60),
        "Timeout in seconds for each connection of the checks `dns`, `api`, `artifacts`,"
        " `salt-master` and `etcd-peers`.",
    )
    etcd_window_s: int = setting(
        10,
        Integer(1, 60),
        "Seconds that a new etcd host listens for the other members in the check `etcd-inbound`.",
    )
    probe_timeout_s: int = setting(
        20,
        Integer(5, 120),
        "Timeout in seconds for the facts of one host. Must exceed `connect_timeout_s` and"
        " `etcd_window_s`.",
    )


THRESHOLD_KEYS = list_keys(Thresholds)


def build_thresholds(section: ParsedMapping) -> Thresholds:
    values: dict[str, Any] = {
        name: value.values if isinstance(value, ParsedMapping) else value
        for name, value in section.values.items()
    }
    limits = Thresholds(**values)
    if limits.fsync_error_ms < limits.fsync_warning_ms:
        hint = f"write at least {limits.fsync_warning_ms}"
        section.reject("fsync_error_ms", "is smaller than fsync_warning_ms", hint)
    # The facts script must stop waiting for connections early enough to send its response.
    for name in ("connect_timeout_s", "etcd_window_s"):
        if section[name] >= limits.probe_timeout_s:
            hint = f"write less than {limits.probe_timeout_s}"
            section.reject(name, "is not shorter than probe_timeout_s", hint)
    return limits


def get_largest(by_role: Mapping[str, int], roles: Iterable[str]) -> int:
    """Return the largest value among these roles. A role without a value counts as 0."""
    return max((by_role.get(role, 0) for role in roles), default=0)
