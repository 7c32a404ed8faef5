"""What the preflight checks have in common: their registry, their result, and what they read.

A check reads the facts of its host, the cluster that the host joins, and an index of the identities
and clocks of all hosts and Nodes.
"""

from __future__ import annotations

import ipaddress
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from metalk8s_expand.clients.salt.fingerprint import compute_fingerprint
from metalk8s_expand.clients.salt.saltenv import SaltenvLists
from metalk8s_expand.config.thresholds import Thresholds
from metalk8s_expand.nodes.address_conflicts import Owner
from metalk8s_expand.nodes.spec import NodeSpec

MACHINE_ID = "machine-id"
PRODUCT_UUID = "product-uuid"
MAC = "mac"
ADDRESS = "address"

Identity = tuple[str, str]
HostFacts = Mapping[str, Any]
ERROR = "error"
WARNING = "warning"
UNKNOWN = "unknown"


@dataclass(frozen=True)
class Endpoint:
    """A TCP port that a new host must reach; ``check`` is the name of the check that tests it."""

    check: str
    title: str
    host: str
    port: int


@dataclass(frozen=True)
class ExistingNode:
    """An existing Node; unknown fields are empty. ``deployed``: a kubelet reported on it."""

    name: str
    addresses: tuple[str, ...] = ()
    machine_id: str = ""
    product_uuid: str = ""
    macs: tuple[str, ...] = ()
    version: str = ""
    deployed: bool = False
    # Whether it is Ready, declared or terminating; None if that is unknown.
    state: Owner | None = None
    # The address that MetalK8s has chosen for the node in the workload plane.
    workload_address: str = ""

    @property
    def owner(self) -> Owner:
        """The Node as the owner of its address. Unless its state is known, it counts as Ready."""
        return self.state or Owner(self.name)


@dataclass(frozen=True)
class ClusterFacts:
    """Existing Nodes by name, and the endpoints, keys and networks that concern new hosts.

    A Node can have the name of a new host. ``etcd_peers`` holds the addresses of current members by
    node name. ``keys`` holds the fingerprints of the minion keys that the master knows, by minion
    ID; ``master_key`` is the fingerprint of the master's own key. ``version`` is the version of the
    cluster. A network is None if it is unknown. ``control_plane`` and ``workload_plane`` hold the
    CIDRs of these networks; they are empty if they are unknown. ``pre_flight`` is the path of the
    master's script that installs a Python on hosts; it is empty if there is none. ``lists`` holds
    what MetalK8s's saltenv refuses on hosts, by version; a version whose saltenv is not MetalK8s's
    has no entry. ``accepts_swap`` is true if the cluster's kubelets start on a host with swap.
    """

    nodes: Mapping[str, ExistingNode] = field(default_factory=dict)
    endpoints: tuple[Endpoint, ...] = ()
    etcd_peers: Mapping[str, str] = field(default_factory=dict)
    keys: Mapping[str, str] = field(default_factory=dict)
    master_key: str = ""
    master_finger: str = ""
    version: str = ""
    pod_cidr: str | None = None
    service_cidr: str | None = None
    pre_flight: str = ""
    control_plane: tuple[str, ...] = ()
    workload_plane: tuple[str, ...] = ()
    lists: Mapping[str, SaltenvLists] = field(default_factory=dict)
    accepts_swap: bool = False
    # The versions whose saltenv could not be read, so it is unknown whether they are MetalK8s's.
    unreadable_versions: frozenset[str] = frozenset()
    # The bootstrap node's architecture in Go's notation, such as amd64; empty if it is unknown.
    architecture: str = ""
    workload_mtu: int | None = None
    # Whether bootstrap.yaml configures an HTTP or HTTPS proxy.
    has_proxy: bool = False


@dataclass(frozen=True)
class DuplicateIndex:
    """Names of hosts and Nodes by (kind, value) of an identity, and the median skew of all clocks.

    A skew is the number of seconds by which the host's clock is ahead of the master's.
    """

    holders: Mapping[Identity, AbstractSet[str]] = field(default_factory=dict)
    median_skew: float | None = None
    nodes_by_address: Mapping[str, Sequence[ExistingNode]] = field(default_factory=dict)

    def others(self, kind: str, values: Iterable[str], name: str) -> list[str]:
        """Return the names of other hosts and Nodes that have one of these values."""
        names: set[str] = set()
        for value in values:
            names.update(self.holders.get((kind, value.lower()), ()))
        return sorted(names - {name})

    @cached_property
    def kinds(self) -> frozenset[str]:
        """The kinds of identities that any host or Node has."""
        return frozenset(kind for kind, _ in self.holders)


def is_mac(mac: str) -> bool:
    """Return whether this is a real MAC address; the loopback interface reports all zeros."""
    return bool(mac.strip("0:"))


class UnknownFactError(Exception):
    """A fact that a check needs is unknown: the check neither passes nor fails.

    ``remedy`` tells the operator how to find the fact. ``explained_by`` is as in CheckFailure.
    """

    def __init__(self, what: str, remedy: str = "", explained_by: tuple[str, ...] = ()) -> None:
        super().__init__(what)
        self.what = what
        self.remedy = remedy
        self.explained_by = explained_by


@dataclass(frozen=True)
class CheckContext:
    """A declared node, the facts of its host, and the facts of all hosts by name.

    The hosts of one preflight share ``everybody``, which may lack the host itself.
    ``now`` is the master's clock in seconds since the epoch. ``inbound`` holds the results of
    connections from current etcd members to the host, by member name and port: the reason of a
    failure, or an empty string. A member that did not answer is missing from it. ``findings``
    fills in ``census`` for all hosts together.
    """

    node: NodeSpec
    facts: HostFacts
    everybody: Mapping[str, HostFacts]
    now: float
    surroundings: ClusterFacts = field(default_factory=ClusterFacts)
    inbound: Mapping[str, Mapping[int, str]] = field(default_factory=dict)
    thresholds: Thresholds = field(default_factory=Thresholds)
    census: DuplicateIndex = field(default_factory=DuplicateIndex)
    # The dead Node whose address this blank host has taken over; ``findings`` fills it in.
    replaces: ExistingNode | None = None

    @property
    def name(self) -> str:
        return self.node.name

    def find_duplicates(self, kind: str, values: Iterable[str]) -> list[str]:
        """Return the other hosts and Nodes that have one of these values.

        A reinstalled host shares its hardware with the Node that it replaces. The check ``address``
        reports that Node once, and its removal resolves all of these duplicates.
        """
        others = self.census.others(kind, values, self.name)
        return [name for name in others if not self.replaces or name != self.replaces.name]

    def fact(self, name: str) -> Any:
        """Return a fact of the host. Raise FactUnknown if the host does not report it."""
        value = self.facts.get(name)
        if value is None:
            raise UnknownFactError(f"the host does not report its {name}")
        return value

    def find_plane_addresses(self, cidrs: Iterable[str]) -> list[str]:
        """Return the host's addresses in these networks, in MetalK8s's order of preference."""
        own: set[ipaddress.IPv4Address | ipaddress.IPv6Address] = set()
        for interface in (self.facts.get("interfaces") or {}).values():
            own.update(map(ipaddress.ip_address, interface["addresses"]))
        addresses: list[str] = []
        for network in map(ipaddress.ip_network, cidrs):
            addresses += map(str, sorted((item for item in own if item in network), key=int))
        return list(dict.fromkeys(addresses))

    @property
    def lists(self) -> SaltenvLists | None:
        """What MetalK8s refuses on the host, or None if the saltenv is not MetalK8s's."""
        return self.surroundings.lists.get(self.node.version)

    @property
    def is_resumed(self) -> bool:
        """Whether an earlier run already deployed this node on this host.

        The files of that run are not leftovers. The host's minion then trusts this master.
        """
        key, known = self.facts.get("master_key"), self.surroundings.master_key
        has_another_master = bool(key and known) and compute_fingerprint(str(key)) != known
        return self.facts.get("minion_id") == self.name and not has_another_master

    @property
    def skew(self) -> float:
        """The seconds by which the host's clock is ahead of the master's."""
        return float(self.fact("time")) - self.now

    @property
    def macs(self) -> list[str]:
        """The MAC addresses of the interfaces that have the node's address.

        Other interfaces, such as the one of a management controller, can have the same MAC on many
        machines.
        """
        interfaces = self.fact("interfaces").values()
        own = [one["mac"] for one in interfaces if self.node.address in one["addresses"]]
        return [mac for mac in own if mac and is_mac(mac)]


def index_duplicates(hosts: Sequence[CheckContext]) -> DuplicateIndex:
    """Return the index of all hosts, of the Nodes that they join, and of the clocks."""
    all_facts: dict[str, HostFacts] = {}
    nodes: dict[str, ExistingNode] = {}
    # The hosts share these mappings: one read for each host would be quadratic.
    for everybody in {id(host.everybody): host.everybody for host in hosts}.values():
        all_facts.update(everybody)
    for surroundings in {id(host.surroundings): host.surroundings for host in hosts}.values():
        nodes.update(surroundings.nodes)
    skews = []
    for host in hosts:
        all_facts[host.name] = host.facts
        with suppress(UnknownFactError, TypeError, ValueError):
            skews.append(host.skew)
    identities: list[tuple[str, str, Any]] = []
    for name, facts in all_facts.items():
        # The checks of a host with malformed facts report it.
        with suppress(AttributeError, TypeError):
            interfaces = (facts.get("interfaces") or {}).values()
            identities += [
                (name, MACHINE_ID, facts.get("machine_id")),
                (name, PRODUCT_UUID, facts.get("product_uuid")),
                *((name, ADDRESS, address) for address in facts.get("addresses") or ()),
                *((name, MAC, interface.get("mac")) for interface in interfaces),
            ]
    for name, node in nodes.items():
        # A kubelet reports the machine ID as system UUID if the firmware has none.
        has_uuid = node.product_uuid.replace("-", "").lower() != node.machine_id.lower()
        identities += [
            (name, MACHINE_ID, node.machine_id),
            (name, PRODUCT_UUID, node.product_uuid if has_uuid else ""),
            *((name, ADDRESS, address) for address in node.addresses),
            *((name, MAC, mac) for mac in node.macs),
        ]
    holders: defaultdict[Identity, set[str]] = defaultdict(set)
    for name, kind, value in identities:
        if value and (kind != MAC or is_mac(str(value))):
            holders[kind, str(value).lower()].add(name)
    # Of two middle values, the one nearer to the master's clock.
    middle = sorted(skews)[(len(skews) - 1) // 2 : len(skews) // 2 + 1]
    nodes_by_address: defaultdict[str, list[ExistingNode]] = defaultdict(list)
    for node in nodes.values():
        for address in node.addresses:
            nodes_by_address[address].append(node)
    return DuplicateIndex(holders, min(middle, key=abs, default=None), nodes_by_address)


@dataclass(frozen=True)
class CheckFailure:
    """The result of a failed check: what was found, what was wanted, and the remedy."""

    found: str
    wanted: str
    remedy: str
    severity: str = ERROR
    # Checks that may report the cause. If one does, this result is left out; if they pass or are
    # skipped, it is shown.
    explained_by: tuple[str, ...] = ()
