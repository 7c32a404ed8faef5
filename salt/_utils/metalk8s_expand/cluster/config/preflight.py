"""What an operator can set for the preflight: the names of checks to skip, and the thresholds."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from metalk8s_expand.cluster.nodes.roles import DECLARABLE, ETCD, INFRA, MASTER, NODE, REGISTRY
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.parsing import scalars
from metalk8s_expand.platform.parsing.reader import Reader

MAX_SIZE = 1_000_000_000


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


def _define_threshold(default: int, minimum: int, maximum: int, description: str) -> int:
    """Return a field with a range, and a description for the generated documentation."""
    return field(
        default=default, metadata={"range": (minimum, maximum), "description": description}
    )


def _define_role_threshold(
    defaults: Mapping[str, int], minimum: int, maximum: int, description: str
) -> Mapping[str, int]:
    """A node with several roles must meet the largest of their numbers."""
    return field(
        default_factory=lambda: dict(defaults),
        metadata={"range": (minimum, maximum), "description": description},
    )


@dataclass(frozen=True)
class Thresholds:
    """The limits for the preflight checks of a host, from ``preflight:thresholds`` in the pillar.

    Each name ends with its unit. ``docs/generate.py`` copies the fields into the JSON schema, the
    example pillar and the reference documentation.
    """

    clock_skew_s: int = _define_threshold(
        5,
        1,
        3_600,
        "Maximum seconds by which a host's clock may differ from the master's, and from the median"
        " of all hosts.",
    )
    cpus: Mapping[str, int] = _define_role_threshold(
        {MASTER: 2, ETCD: 2, INFRA: 1, NODE: 1, REGISTRY: 1}, 1, 4_096, "Minimum CPUs, by role."
    )
    memory_mb: Mapping[str, int] = _define_role_threshold(
        {MASTER: 1_700, ETCD: 900, INFRA: 900, NODE: 900, REGISTRY: 900},
        0,
        MAX_SIZE,
        "Minimum memory in megabytes, by role.",
    )
    disk_mb: Mapping[str, int] = _define_role_threshold(
        dict.fromkeys(DECLARABLE, 5_000),
        0,
        MAX_SIZE,
        "Minimum free space in megabytes for images, Pods and etcd data, by role.",
    )
    disk_inodes: int = _define_threshold(
        50_000, 0, MAX_SIZE, "Minimum free inodes, on file systems that report them."
    )
    fsync_warning_ms: int = _define_threshold(
        10,
        1,
        60_000,
        "99th percentile of fsync latency, in milliseconds, above which preflight warns."
        " etcd recommends 10.",
    )
    fsync_error_ms: int = _define_threshold(
        100,
        1,
        60_000,
        "The same latency above which preflight fails. 100 is etcd's heartbeat interval."
        " Must be at least `fsync_warning_ms`.",
    )
    connect_timeout_s: int = _define_threshold(
        3,
        1,
        60,
        "Timeout in seconds for each connection of the checks `dns`, `api`, `artifacts`,"
        " `salt-master` and `etcd-peers`.",
    )
    etcd_window_s: int = _define_threshold(
        10,
        1,
        60,
        "Seconds that a new etcd host listens for the other members in the check `etcd-inbound`.",
    )
    probe_timeout_s: int = _define_threshold(
        20,
        5,
        120,
        "Timeout in seconds for the facts of one host. Must exceed `connect_timeout_s` and"
        " `etcd_window_s`.",
    )


# The smallest and the largest value that the pillar may set for each number.
RANGES: Mapping[str, tuple[int, int]] = {
    threshold.name: threshold.metadata["range"] for threshold in fields(Thresholds)
}
DESCRIPTIONS: Mapping[str, str] = {
    threshold.name: threshold.metadata["description"] for threshold in fields(Thresholds)
}


def parse_thresholds(reader: Reader) -> Thresholds:
    """Parse ``preflight:thresholds``, using the defaults for missing keys."""
    defaults = Thresholds()
    values: dict[str, Any] = {}
    for key, limits in RANGES.items():
        default = getattr(defaults, key)
        if isinstance(default, Mapping):
            section = reader.section(key)
            values[key] = {
                role: section.take(role, scalars.integer(*limits), number)
                for role, number in default.items()
            }
            section.finish()
        else:
            values[key] = reader.take(key, scalars.integer(*limits), default)
    reader.finish()
    thresholds = Thresholds(**values)
    _validate_consistency(thresholds, reader)
    return thresholds


def _validate_consistency(limits: Thresholds, reader: Reader) -> None:
    def reject(key: str, message: str, hint: str) -> None:
        reader.add_problem(reader.get_path(key), getattr(limits, key), message, hint)

    if limits.fsync_error_ms < limits.fsync_warning_ms:
        hint = f"write at least {limits.fsync_warning_ms}, the value of fsync_warning_ms"
        reject("fsync_error_ms", "is smaller than fsync_warning_ms", hint)
    # The facts script on the host must stop waiting for connections early enough to send
    # its response within ``probe_timeout_s``.
    for key in ("connect_timeout_s", "etcd_window_s"):
        if getattr(limits, key) >= limits.probe_timeout_s:
            hint = f"write less than {limits.probe_timeout_s}, the value of probe_timeout_s"
            reject(key, "is not shorter than probe_timeout_s", hint)


def get_largest(by_role: Mapping[str, int], roles: Iterable[str]) -> int:
    """Return the largest value among these roles. A role without a value counts as 0."""
    return max((by_role.get(role, 0) for role in roles), default=0)
