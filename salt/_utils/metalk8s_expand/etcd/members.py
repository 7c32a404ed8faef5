"""etcd members and their URLs, and which node each belongs to."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from metalk8s_expand.parsing.addresses import format_url

CLIENT_PORT = 2379
PEER_PORT = 2380


@dataclass(frozen=True)
class Alarm:
    """An alarm of the cluster, raised by one member; ``kind`` is a name such as NOSPACE."""

    member_id: int
    kind: str


@dataclass(frozen=True)
class Member:
    """An etcd member from the voters' member list and its own Status; None means unknown.

    A member without a name was added and has never started. ``db_size`` is the size of its store
    on disk in bytes. ``answered_by`` is the ID of the member whose data the process at its address
    has. ``alarms`` are those of the cluster, which every member reports; they do not
    make the member unhealthy.
    """

    id: int
    name: str
    peer_urls: tuple[str, ...] = ()
    learner: bool = False
    healthy: bool | None = None
    cluster_id: int | None = None
    raft_index: int | None = None
    applied_index: int | None = None
    error: str | None = None
    client_url: str = ""
    leads: bool = False
    db_size: int | None = None
    alarms: tuple[Alarm, ...] = ()
    answered_by: int | None = None

    @property
    def title(self) -> str:
        return (
            f"{self.name or 'unnamed'} ({self.id:x}, {', '.join(self.peer_urls) or 'no peer URL'})"
        )


def format_peer_url(address: str) -> str:
    return format_url("https", address, PEER_PORT)


def format_client_url(address: str) -> str:
    return format_url("https", address, CLIENT_PORT)


def find_by_peer_url(members: Iterable[Member], url: str) -> Member | None:
    """Return the member with this peer URL, which is unique; None without such a member."""
    return next((member for member in members if url in member.peer_urls), None)


def find_by_node(
    members: Sequence[Member], name: str, addresses: Mapping[str, Sequence[str]]
) -> Member | None:
    """Return the member of the node ``name``: the one with the peer URL of the node.

    A member may have any name, and has none before it starts. ``addresses`` has all known nodes:
    the declared address of each, empty without one, then those that its kubelet reports.

    Either kind of address may be wrong: an operator may mistype a declaration or rename a node in
    it, and a kubelet may report the address of another node. A member whose name and reported
    address both belong to one node is therefore that node's, whatever is declared. Otherwise the
    declared address decides, then a reported one that no other node has. The name alone decides
    last, and only for a member at an address that no other node has: the member that a node has
    left behind when it got another address.
    """
    members = [item for item in members if _confirmed_owner(item, addresses) in (None, name)]
    declared, *reported = addresses.get(name) or ("",)
    if declared and (member := find_by_peer_url(members, format_peer_url(declared))):
        return member
    if member := next((item for item in members if _confirmed_owner(item, addresses)), None):
        return member
    urls = [format_peer_url(address) for address in reported]
    if not any(item.name == name or set(urls).intersection(item.peer_urls) for item in members):
        # Most nodes of a fleet have no member, and to compare all addresses for each takes minutes.
        return None
    free = find_unclaimed(members, {**addresses, name: ()})
    for url in urls:
        if member := find_by_peer_url(free, url):
            return member
    return next((member for member in free if member.name == name), None)


def _confirmed_owner(member: Member, addresses: Mapping[str, Sequence[str]]) -> str | None:
    """Return the node that has the member's name and reports its address, if there is one."""
    reported = addresses.get(member.name, ())[1:]
    is_confirmed = any(format_peer_url(address) in member.peer_urls for address in reported)
    return member.name if is_confirmed else None


def find_unclaimed(
    members: Iterable[Member], addresses: Mapping[str, Sequence[str]]
) -> list[Member]:
    """Return the members whose peer URL is that of no node; ``addresses`` as in ``member_of``."""
    taken = {
        format_peer_url(address) for known in addresses.values() for address in known if address
    }
    return [member for member in members if not taken.intersection(member.peer_urls)]
