"""Guard etcd's quorum: decide whether a membership change is safe from the members' own status.

The rule is Cluster API's: healthy voters ≥ ⌊projected voters / 2⌋ + 1, where the new member counts
as a voter that is not healthy yet. The only exception is growth from one voter to two, since
otherwise no cluster could grow. A member of unknown health is not healthy.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from metalk8s_expand.domain.parsing import addresses
from metalk8s_expand.errors import command_line, manual

CLIENT_PORT, PEER_PORT = 2379, 2380
# etcd promotes a learner at 90 % of the leader's index. On a long log that is far behind, so this
# limits the number of entries as well.
MAX_LAG = 1000
PAGE = "docs/troubleshooting.md"

# What an alarm means, and its remedy. etcd keeps an alarm until an operator disarms it.
ALARMS = {
    "NOSPACE": (
        "a store has reached its quota, so etcd accepts no write; run etcdctl compact REVISION,"
        f" etcdctl defrag --cluster and etcdctl alarm disarm, see {manual(PAGE)}"
    ),
    "CORRUPT": (
        "the data of this member differs from that of the others, so etcd serves no request;"
        f" replace the member, then run etcdctl alarm disarm, see {manual(PAGE)}"
    ),
}
UNKNOWN_ALARM = "read etcd's documentation of this alarm, then run etcdctl alarm disarm"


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


def peer_url(address: str) -> str:
    return addresses.url("https", address, PEER_PORT)


def client_url(address: str) -> str:
    return addresses.url("https", address, CLIENT_PORT)


def member_at(members: Iterable[Member], url: str) -> Member | None:
    """Return the member with this peer URL, which is unique; None without such a member."""
    return next((member for member in members if url in member.peer_urls), None)


def member_of(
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
    if declared and (member := member_at(members, peer_url(declared))):
        return member
    if member := next((item for item in members if _confirmed_owner(item, addresses)), None):
        return member
    urls = [peer_url(address) for address in reported]
    if not any(item.name == name or set(urls).intersection(item.peer_urls) for item in members):
        # Most nodes of a fleet have no member, and to compare all addresses for each takes minutes.
        return None
    free = unclaimed_members(members, {**addresses, name: ()})
    for url in urls:
        if member := member_at(free, url):
            return member
    return next((member for member in free if member.name == name), None)


def _confirmed_owner(member: Member, addresses: Mapping[str, Sequence[str]]) -> str | None:
    """Return the node that has the member's name and reports its address, if there is one."""
    reported = addresses.get(member.name, ())[1:]
    is_confirmed = any(peer_url(address) in member.peer_urls for address in reported)
    return member.name if is_confirmed else None


def unclaimed_members(
    members: Iterable[Member], addresses: Mapping[str, Sequence[str]]
) -> list[Member]:
    """Return the members whose peer URL is that of no node; ``addresses`` as in ``member_of``."""
    taken = {peer_url(address) for known in addresses.values() for address in known if address}
    return [member for member in members if not taken.intersection(member.peer_urls)]


def replace_commands(name: str, add: str = "") -> str:
    """Return the commands that replace a member. ``add`` adds a node that the pillar lacks."""
    return f"{command_line('remove_node', name)}, then {add or command_line('expand', name)}"


def voters(members: Iterable[Member]) -> tuple[Member, ...]:
    return tuple(member for member in members if not member.learner)


def healthy_voters(members: Iterable[Member]) -> tuple[Member, ...]:
    return tuple(member for member in voters(members) if member.healthy is True)


def quorum(count: int) -> int:
    return count // 2 + 1


def tolerance(members: Sequence[Member]) -> dict[str, int]:
    """Return the voters, and how many more ``failures`` they survive, negative without quorum.

    Learners have no vote and count nowhere.
    """
    count, healthy = len(voters(members)), len(healthy_voters(members))
    needed = quorum(count)
    return {"voters": count, "healthy": healthy, "needed": needed, "failures": healthy - needed}


def lag(members: Iterable[Member], member: Member) -> int | None:
    """Return how many log entries a member is behind the most advanced healthy voter.

    Return None if either index is unknown.
    """
    indexes = [
        voter.raft_index for voter in healthy_voters(members) if voter.raft_index is not None
    ]
    if not indexes or member.applied_index is None:
        return None
    return max(0, max(indexes) - member.applied_index)


def add_problems(
    members: Sequence[Member], newcomer_name: str, newcomer_peer_url: str
) -> list[str]:
    """Return the reasons why this new member may not be added; empty if it may.

    A learner with the new member's own peer URL is no obstacle: an interrupted run added it.
    """
    others = [member for member in members if newcomer_peer_url not in member.peer_urls]
    return [
        *cluster_problems(members),
        *_foreign_problems(others),
        *_taken_problems(members, newcomer_name, newcomer_peer_url),
        *_growth_problems(members, newcomer_name),
    ]


def promote_problems(
    members: Sequence[Member], learner_id: int, max_lag: int = MAX_LAG
) -> list[str]:
    """Return the reasons why this learner may not become a voter; empty if it may.

    A member that is already a voter is no problem: the reply to an earlier promote may be lost.
    """
    learner = _by_id(members, learner_id)
    if learner is None:
        return [f"etcd has no member {learner_id:x}: nothing to promote; add it again"]
    if not learner.learner:
        return []
    others = [member for member in members if member.id != learner_id]
    return [
        *cluster_problems(members),
        *_foreign_problems(others),
        *readiness_problems(members, learner, max_lag),
        *_growth_problems(members, learner.title),
    ]


def remove_problems(members: Sequence[Member], member_id: int) -> list[str]:
    """Return the reasons why this member may not be removed; empty if it may.

    While the addition of another member is unfinished, only an unfinished member may be removed.
    This allows cleaning up an unfinished addition. A member that answers for another cluster may
    be removed if the others are one cluster.
    """
    leaving = _by_id(members, member_id)
    if leaving is None:
        return [f"etcd has no member {member_id:x}: nothing to remove"]
    staying = [member for member in members if member.id != member_id]
    return [
        *alarm_problems(members),
        *identity_problems(staying if voters(staying) else members),
        *_shrink_problems(members, staying, leaving),
        *([] if _unfinished(leaving) else _foreign_problems(staying)),
    ]


def restart_problems(members: Sequence[Member], member: Member) -> list[str]:
    """Return why this member may not be restarted: the quorum needs its vote."""
    healthy = healthy_voters(members)
    count = len(voters(members))
    if member not in healthy or len(healthy) - 1 >= quorum(count):
        return []
    return [
        f"etcd needs {quorum(count)} of its {count} voters, and only {len(healthy) - 1} would be"
        f" left while {member.title} restarts ({_blame(members)})"
    ]


def cluster_problems(members: Sequence[Member]) -> list[str]:
    """Return why no member may be added, promoted or removed: an alarm, no voter, two clusters."""
    return alarm_problems(members) + identity_problems(members)


def alarm_problems(members: Sequence[Member]) -> list[str]:
    """Return each alarm of the cluster once, with its remedy. An alarm is no fault of one node."""
    names = {member.id: member.name for member in members}
    alarms = dict.fromkeys(alarm for member in members for alarm in member.alarms)
    return [
        f"etcd has the alarm {alarm.kind} of member {names.get(alarm.member_id) or 'unnamed'}"
        f" ({alarm.member_id:x}): {ALARMS.get(alarm.kind, UNKNOWN_ALARM)}"
        for alarm in alarms
    ]


def identity_problems(members: Sequence[Member]) -> list[str]:
    """Return why the member list is no basis for a decision: no voter, or several clusters."""
    if not voters(members):
        return [
            "no voting etcd member is known: read the member list of the existing members first"
        ]
    ids = sorted({member.cluster_id for member in members if member.cluster_id is not None})
    if len(ids) < 2:
        return []
    answers = [
        f"{member.name or member.id}: {member.cluster_id:x}"
        for member in members
        if member.cluster_id is not None
    ]
    return [
        f"etcd members answer with different cluster IDs ({', '.join(answers)}): they belong to"
        " different clusters"
    ]


def health_problems(members: Sequence[Member]) -> list[str]:
    """Return the problems of a finished cluster: an alarm, a learner, an unhealthy voter, two
    cluster IDs.
    """
    return [
        *alarm_problems(members),
        *(f"etcd member {member.title} is still a learner" for member in members if member.learner),
        *(_unhealthy(member) for member in members if member.healthy is not True),
        *identity_problems(members),
    ]


def steady_problems(members: Sequence[Member]) -> list[str]:
    """Return the problems of a cluster whose membership stays the same during a run.

    A voter may be down, since the run may be the one that repairs it.
    """
    problems = cluster_problems(members) + [
        f"etcd member {member.title} is a learner or has never started: finish its addition or"
        " remove it first"
        for member in members
        if _unfinished(member)
    ]
    count, healthy = len(voters(members)), len(healthy_voters(members))
    if count and healthy < quorum(count):
        ill = "; ".join(
            f"{member.title}: {member.error or 'no answer'}"
            for member in voters(members)
            if not member.healthy
        )
        problems.append(f"etcd has no quorum: {healthy} of {count} voters are healthy ({ill})")
    return problems


def readiness_problems(
    members: Sequence[Member], member: Member, max_lag: int = MAX_LAG
) -> list[str]:
    """Return the reasons why this member, learner or voter, is not started, healthy and current."""
    if not member.name:
        return [f"etcd member {member.title} has never started"]
    if member.healthy is not True:
        return [_unhealthy(member)]
    behind = lag(members, member)
    if behind is None:
        return [f"the lag of etcd member {member.title} is unknown"]
    if behind <= max_lag:
        return []
    return [
        f"etcd member {member.title} lags {behind} entries behind, at most {max_lag} are allowed"
    ]


def _growth_problems(members: Sequence[Member], newcomer: str) -> list[str]:
    count, healthy = len(voters(members)), len(healthy_voters(members))
    if healthy >= quorum(count + 1) or count == healthy == 1:
        return []
    return [
        f"etcd would have {count + 1} voters with {newcomer} and need {quorum(count + 1)} of the"
        f" current {count} healthy: {healthy} are ({_blame(members)}); repair the other members"
        " first"
    ]


def _shrink_problems(
    members: Sequence[Member], staying: Sequence[Member], leaving: Member
) -> Iterator[str]:
    count, healthy = len(voters(members)), len(healthy_voters(members))
    if healthy < quorum(count):
        yield (
            f"etcd has no quorum: {healthy} of {count} voters healthy ({_blame(members)}); repair a"
            " member first"
        )
    count, healthy = len(voters(staying)), len(healthy_voters(staying))
    if not leaving.learner and (not count or healthy < quorum(count)):
        yield (
            f"without {leaving.title} etcd would have {count} voters and need {quorum(count)}"
            f" healthy: {healthy} are ({_blame(staying)})"
        )


def _foreign_problems(others: Iterable[Member]) -> list[str]:
    return [
        f"etcd has {'a learner' if member.learner else 'an unstarted member'} from another run,"
        f" {member.title}: finish or remove it first"
        for member in others
        if _unfinished(member)
    ]


def _unfinished(member: Member) -> bool:
    """Return whether the member is a learner or has never started."""
    return member.learner or not member.name


def _taken_problems(members: Sequence[Member], name: str, peer_url: str) -> list[str]:
    problems = []
    for member in members:
        own_url = peer_url in member.peer_urls
        if own_url and not member.learner:
            problems.append(
                f"etcd member {member.title} is already a voter at {peer_url}: if its data is lost,"
                f" replace it: {replace_commands(name)}"
            )
        elif member.name == name and not own_url:
            problems.append(
                f"etcd member {member.title} has the name {name} at another peer URL: replace"
                f" it: {replace_commands(name)}"
            )
    return problems


def _unhealthy(member: Member) -> str:
    state = "unhealthy" if member.healthy is False else "of unknown health"
    return f"etcd member {member.title} is {state}: {member.error or 'no answer'}"


def _blame(members: Iterable[Member]) -> str:
    unhealthy = [
        f"{member.name or member.id}: {member.error or 'not healthy'}"
        for member in voters(members)
        if member.healthy is not True
    ]
    return ", ".join(unhealthy) or "all healthy"


def _by_id(members: Iterable[Member], member_id: int) -> Member | None:
    return next((member for member in members if member.id == member_id), None)
