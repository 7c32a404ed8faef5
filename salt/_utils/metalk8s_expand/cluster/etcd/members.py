"""etcd members, their URLs, and how to match members with nodes."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from metalk8s_expand.platform.messages import Text
from metalk8s_expand.platform.parsing.addresses import format_url, parse_address

CLIENT_PORT = 2379
PEER_PORT = 2380
PKI_DIRECTORY = "/etc/kubernetes/pki/etcd"
# The page of the documentation that explains how to recover from an alarm.
ALARM_GUIDE = "docs/repair-etcd.md"

# The addresses of all known nodes, by node name. The first entry is the address declared in the
# pillar, or "" for a node that is not in the pillar. The remaining entries are the addresses that
# the node's kubelet reports.
NodeAddresses = Mapping[str, Sequence[str]]


@dataclass(frozen=True)
class Alarm:
    """A cluster-wide etcd alarm."""

    # The member that raised the alarm.
    member_id: int
    # The alarm type, such as NOSPACE.
    kind: str
    # The documentation page about recovery. For an alarm that was read from etcd, this is the path
    # of the copy that is installed on this master, if there is one.
    guide: str = field(default=ALARM_GUIDE, compare=False)


@dataclass(frozen=True)
class Member:
    """An entry of etcd's member list, combined with the member's own status response.

    Fields that come from the status are None if the member was not queried or did not respond.
    """

    id: int
    # Empty if the member was added but has never started.
    name: str
    peer_urls: tuple[str, ...] = ()
    learner: bool = False
    healthy: bool | None = None
    cluster_id: int | None = None
    # The last Raft log entry that the member knows to be committed.
    raft_index: int | None = None
    # The last Raft log entry that the member has applied.
    applied_index: int | None = None
    # Why the member is unhealthy, or why its health is unknown.
    error: str | None = None
    # Empty if the member has never started.
    client_url: str = ""
    is_leader: bool = False
    # The size of the database on disk, in bytes.
    db_size: int | None = None
    # The cluster's alarms. Every member reports them, and they do not make it unhealthy.
    alarms: tuple[Alarm, ...] = ()
    # The member ID in the status response. It differs from ``id`` if the process at this address
    # runs with another member's data.
    responder_id: int | None = None
    # How to make it healthy, if an operation of ours has taken it down.
    advice: Text = ""

    @property
    def responds(self) -> bool:
        """Whether the member itself has responded, if only to report an error."""
        return bool(self.healthy) or self.responder_id == self.id

    @property
    def addresses(self) -> list[str]:
        """The IP addresses in its peer URLs."""
        hosts = [url.partition("//")[2].rpartition(":")[0].strip("[]") for url in self.peer_urls]
        return [host for host in hosts if parse_address(host)]

    @property
    def display_name(self) -> str:
        name = self.name or "unnamed"
        peer_urls = ", ".join(self.peer_urls) or "no peer URL"
        return f"{name} ({self.id:x}, {peer_urls})"


def format_peer_url(address: str) -> str:
    return format_url("https", address, PEER_PORT)


def format_client_url(address: str) -> str:
    return format_url("https", address, CLIENT_PORT)


def find_by_peer_url(members: Iterable[Member], url: str) -> Member | None:
    """Return the member with this peer URL, or None. Peer URLs are unique within a cluster."""
    return next((member for member in members if url in member.peer_urls), None)


def find_by_node(members: Sequence[Member], name: str, addresses: NodeAddresses) -> Member | None:
    """Return the etcd member that belongs to the node ``name``, or None.

    Members are matched mainly by peer URL, because a member can have any name and has none until it
    starts. Addresses can be wrong too: an operator may mistype one or rename a node in the pillar,
    and a kubelet may report another node's address. The rules are, in order:

    1. A member whose name and address both match what another node reports is never returned.
    2. The member at the node's declared address.
    3. The member that has the node's name and one of its reported addresses.
    4. The member at one of the node's reported addresses, if no other node has that address.
    5. The member with the node's name, if no other node has that member's address. This finds the
       member that a node left behind when its address changed.
    """
    # Rule 1.
    candidates = [
        member for member in members if _find_confirmed_owner(member, addresses) in (None, name)
    ]
    declared_address, *reported_addresses = addresses.get(name) or ("",)
    # Rule 2.
    if declared_address:
        member = find_by_peer_url(candidates, format_peer_url(declared_address))
        if member:
            return member
    # Rule 3. After rule 1, a candidate's confirmed owner can only be this node, or None.
    for member in candidates:
        if _find_confirmed_owner(member, addresses):
            return member

    reported_urls = [format_peer_url(address) for address in reported_addresses]
    has_name_match = any(member.name == name for member in candidates)
    has_url_match = any(find_by_peer_url(candidates, url) for url in reported_urls)
    if not has_name_match and not has_url_match:
        # Most nodes have no member. In a large cluster, comparing each of them with the addresses
        # of all other nodes would take minutes.
        return None
    # Rules 4 and 5 consider only the members whose address no other node has.
    unclaimed = find_unclaimed(candidates, {**addresses, name: ()})
    # Rule 4.
    for url in reported_urls:
        member = find_by_peer_url(unclaimed, url)
        if member:
            return member
    # Rule 5.
    return next((member for member in unclaimed if member.name == name), None)


def add_deleted_nodes(
    addresses: NodeAddresses, members: Iterable[Member], minions: Container[str]
) -> dict[str, Sequence[str]]:
    """Return ``addresses`` with the nodes that have a member and a minion key, but no Node.

    Such a node keeps its member, even if another name is declared at that address.
    """
    completed = dict(addresses)
    for member in members:
        declared, *reported = addresses.get(member.name) or ("",)
        if member.name not in minions or reported:
            continue
        member_addresses = set(member.addresses)
        if all(member_addresses.isdisjoint(each[1:]) for each in addresses.values()):
            completed[member.name] = [declared, *member.addresses]
    return completed


def drop_reused_addresses(
    addresses: NodeAddresses, members: Iterable[Member], etcd_nodes: Container[str]
) -> NodeAddresses:
    """Return ``addresses`` without those that a node has merely taken over from a dead member.

    Only one of the ``etcd_nodes`` can own a silent member that has started under another name.
    """
    dead = [member for member in members if member.name and not member.responds]
    owners = {address: member.name for member in dead for address in member.addresses}
    if not owners:
        return addresses
    return {
        name: own
        if name in etcd_nodes
        else [address if owners.get(address, name) == name else "" for address in own]
        for name, own in addresses.items()
    }


def find_unclaimed(members: Iterable[Member], addresses: NodeAddresses) -> list[Member]:
    """Return the members whose peer URLs match no address of any node."""
    claimed_urls: set[str] = set()
    for node_addresses in addresses.values():
        claimed_urls.update(format_peer_url(address) for address in node_addresses if address)
    return [member for member in members if claimed_urls.isdisjoint(member.peer_urls)]


def _find_confirmed_owner(member: Member, addresses: NodeAddresses) -> str | None:
    """Return the node with the member's name, if its kubelet reports the member's address."""
    # Skip the first entry, which comes from the pillar and not from the kubelet.
    reported_addresses = addresses.get(member.name, ())[1:]
    if any(format_peer_url(address) in member.peer_urls for address in reported_addresses):
        return member.name
    return None
