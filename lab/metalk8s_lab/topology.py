"""Define the names and addresses of the hosts.

The functions are pure: the result is the same on every machine.
"""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import TypeAlias

from metalk8s_lab.errors import LabError
from metalk8s_lab.settings import LAB_NAME

NAMESPACE = LAB_NAME
BRIDGE = "br-lab"
Address: TypeAlias = IPv4Address | IPv6Address
SUBNET = IPv4Network("10.200.0.0/24")
# The hosts of an imitation have a second interface on this bridge.
WORKLOAD_BRIDGE = "br-workload"
WORKLOAD_SUBNET = IPv4Network("10.201.0.0/24")
SUBNET_6 = IPv6Network("fd00:200::/64")
# The hosts' subnets for each address family. The first one is the cluster network.
SUBNETS: dict[str, tuple[IPv4Network | IPv6Network, ...]] = {
    "ipv4": (SUBNET,),
    "ipv6": (SUBNET_6,),
    "dual": (SUBNET_6, SUBNET),
}
BOOTSTRAP = "bootstrap"
DEFAULT_NODES = 5
MAX_NODES = 100
_FIRST_HOST_NUMBER = 10
_GATEWAY_NUMBER = 1
NON_WORKER_NODES = ("cp-1", "cp-2", "infra-1")


@dataclass(frozen=True)
class ClusterNetworks:
    """The networks of Pods and Services, and the address of the DNS Service."""

    pod: str
    service: str
    dns: str


# The networks for each IP version.
NETWORKS = {
    4: ClusterNetworks("10.233.0.0/16", "10.96.0.0/12", "10.96.0.10"),
    6: ClusterNetworks("fd00:233::/48", "fd00:96::/112", "fd00:96::a"),
}


@dataclass(frozen=True)
class Host:
    """A host of the lab."""

    name: str
    # The address in the cluster network.
    address: Address
    # The addresses in other subnets. Only dual-stack hosts have any.
    other_addresses: tuple[Address, ...] = ()

    @property
    def addresses(self) -> tuple[Address, ...]:
        """All addresses of the host, starting with the one in the cluster network."""
        return (self.address, *self.other_addresses)

    @property
    def workload_address(self) -> IPv4Address:
        """The address of the second interface, which ends like that of the first."""
        return WORKLOAD_SUBNET[self.address.packed[-1]]

    @property
    def is_bootstrap(self) -> bool:
        """Whether this is the bootstrap node of the cluster."""
        return self.name == BOOTSTRAP


def _list_node_names(count: int) -> list[str]:
    """Return the names of the ``count`` hosts that a lab has in addition to the bootstrap host.

    For example, 5 gives cp-1, cp-2, infra-1, worker-1 and worker-2.
    """
    if not 0 <= count <= MAX_NODES:
        raise LabError(f"invalid number of nodes {count}: expected 0 to {MAX_NODES}")
    workers = [f"worker-{number}" for number in range(1, count - len(NON_WORKER_NODES) + 1)]
    return [*NON_WORKER_NODES, *workers][:count]


def list_hosts(count: int, family: str = "ipv4") -> list[Host]:
    """Return the bootstrap host and ``count`` other hosts, with their names and addresses.

    ``family`` is "ipv4", "ipv6" or "dual". The addresses of a dual-stack host end with the same
    digits, such as 10.200.0.11 and fd00:200::11.
    """
    hosts = []
    for number, name in enumerate([BOOTSTRAP, *_list_node_names(count)], _FIRST_HOST_NUMBER):
        address, *others = (_make_address(subnet, number) for subnet in SUBNETS[family])
        hosts.append(Host(name, address, tuple(others)))
    return hosts


def _make_address(subnet: IPv4Network | IPv6Network, number: int) -> Address:
    """Return the address in ``subnet`` whose last part is written as ``number``.

    For example, 11 gives 10.200.0.11 or fd00:200::11.
    """
    if subnet.version == 6:
        return subnet[int(str(number), 16)]
    return subnet[number]


def list_gateways(family: str) -> list[tuple[Address, int]]:
    """Return the bridge's address and prefix length in each subnet of the address family."""
    return [
        (_make_address(subnet, _GATEWAY_NUMBER), subnet.prefixlen) for subnet in SUBNETS[family]
    ]


def is_host_name(name: str) -> bool:
    """Return whether this is a possible host name in a lab of any size."""
    if name in (BOOTSTRAP, *NON_WORKER_NODES):
        return True
    return name.startswith("worker-") and name.removeprefix("worker-").isdigit()


def find_host(hosts: list[Host], name: str) -> Host:
    """Return the host with this name, or raise a ``LabError`` that lists the valid names."""
    for host in hosts:
        if host.name == name:
            return host
    names = ", ".join(host.name for host in hosts)
    raise LabError(f"there is no host {name!r} in this lab; its hosts are: {names}")
