"""The names with which operators skip preflight checks."""

from __future__ import annotations

from metalk8s_expand.platform.enums import StrEnum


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
