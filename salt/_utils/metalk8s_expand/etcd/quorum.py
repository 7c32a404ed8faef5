"""Guard etcd's quorum: decide whether a membership change is safe from the members' own status.

The rule is Cluster API's: healthy voters ≥ ⌊projected voters / 2⌋ + 1, where the new member counts
as a voter that is not healthy yet. The only exception is growth from one voter to two, since
otherwise no cluster could grow. A member of unknown health is not healthy.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from metalk8s_expand.documentation import locate_document
from metalk8s_expand.etcd.members import Member
from metalk8s_expand.hints import format_command

# etcd promotes a learner at 90 % of the leader's index. On a long log that is far behind, so this
# limits the number of entries as well.
MAX_LAG = 1000
MANUAL_PAGE = "docs/troubleshooting.md"

# What an alarm means, and its remedy. etcd keeps an alarm until an operator disarms it.
ALARMS = {
    "NOSPACE": (
        "a store has reached its quota, so etcd accepts no write; run etcdctl compact REVISION,"
        f" etcdctl defrag --cluster and etcdctl alarm disarm, see {locate_document(MANUAL_PAGE)}"
    ),
    "CORRUPT": (
        "the data of this member differs from that of the others, so etcd serves no request;"
        f" replace the member, then run etcdctl alarm disarm, see {locate_document(MANUAL_PAGE)}"
    ),
}
UNKNOWN_ALARM = "read etcd's documentation of this alarm, then run etcdctl alarm disarm"


def format_replace_commands(name: str, add: str = "") -> str:
    """Return the commands that replace a member. ``add`` adds a node that the pillar lacks."""
    return f"{format_command('remove_node', name)}, then {add or format_command('expand', name)}"


def list_voters(members: Iterable[Member]) -> tuple[Member, ...]:
    return tuple(member for member in members if not member.learner)


def list_healthy_voters(members: Iterable[Member]) -> tuple[Member, ...]:
    return tuple(member for member in list_voters(members) if member.healthy is True)


def compute_quorum(count: int) -> int:
    return count // 2 + 1


def compute_tolerance(members: Sequence[Member]) -> dict[str, int]:
    """Return the voters, and how many more ``failures`` they survive, negative without quorum.

    Learners have no vote and count nowhere.
    """
    count, healthy = len(list_voters(members)), len(list_healthy_voters(members))
    needed = compute_quorum(count)
    return {"voters": count, "healthy": healthy, "needed": needed, "failures": healthy - needed}


def compute_lag(members: Iterable[Member], member: Member) -> int | None:
    """Return how many log entries a member is behind the most advanced healthy voter.

    Return None if either index is unknown.
    """
    indexes = [
        voter.raft_index for voter in list_healthy_voters(members) if voter.raft_index is not None
    ]
    if not indexes or member.applied_index is None:
        return None
    return max(0, max(indexes) - member.applied_index)


def find_add_problems(
    members: Sequence[Member], newcomer_name: str, newcomer_peer_url: str
) -> list[str]:
    """Return the reasons why this new member may not be added; empty if it may.

    A learner with the new member's own peer URL is no obstacle: an interrupted run added it.
    """
    others = [member for member in members if newcomer_peer_url not in member.peer_urls]
    return [
        *find_cluster_problems(members),
        *_foreign_problems(others),
        *_taken_problems(members, newcomer_name, newcomer_peer_url),
        *_growth_problems(members, newcomer_name),
    ]


def find_promote_problems(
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
        *find_cluster_problems(members),
        *_foreign_problems(others),
        *find_readiness_problems(members, learner, max_lag),
        *_growth_problems(members, learner.title),
    ]


def find_remove_problems(members: Sequence[Member], member_id: int) -> list[str]:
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
        *find_alarm_problems(members),
        *find_identity_problems(staying if list_voters(staying) else members),
        *_shrink_problems(members, staying, leaving),
        *([] if _unfinished(leaving) else _foreign_problems(staying)),
    ]


def find_restart_problems(members: Sequence[Member], member: Member) -> list[str]:
    """Return why this member may not be restarted: the quorum needs its vote."""
    healthy = list_healthy_voters(members)
    count = len(list_voters(members))
    if member not in healthy or len(healthy) - 1 >= compute_quorum(count):
        return []
    return [
        f"etcd needs {compute_quorum(count)} of its {count} voters, and only"
        f" {len(healthy) - 1} would be"
        f" left while {member.title} restarts ({_blame(members)})"
    ]


def find_cluster_problems(members: Sequence[Member]) -> list[str]:
    """Return why no member may be added, promoted or removed: an alarm, no voter, two clusters."""
    return find_alarm_problems(members) + find_identity_problems(members)


def find_alarm_problems(members: Sequence[Member]) -> list[str]:
    """Return each alarm of the cluster once, with its remedy. An alarm is no fault of one node."""
    names = {member.id: member.name for member in members}
    alarms = dict.fromkeys(alarm for member in members for alarm in member.alarms)
    return [
        f"etcd has the alarm {alarm.kind} of member {names.get(alarm.member_id) or 'unnamed'}"
        f" ({alarm.member_id:x}): {ALARMS.get(alarm.kind, UNKNOWN_ALARM)}"
        for alarm in alarms
    ]


def find_identity_problems(members: Sequence[Member]) -> list[str]:
    """Return why the member list is no basis for a decision: no voter, or several clusters."""
    if not list_voters(members):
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


def find_health_problems(members: Sequence[Member]) -> list[str]:
    """Return the problems of a finished cluster: an alarm, a learner, an unhealthy voter, two
    cluster IDs.
    """
    return [
        *find_alarm_problems(members),
        *(f"etcd member {member.title} is still a learner" for member in members if member.learner),
        *(_unhealthy(member) for member in members if member.healthy is not True),
        *find_identity_problems(members),
    ]


def find_steady_state_problems(members: Sequence[Member]) -> list[str]:
    """Return the problems of a cluster whose membership stays the same during a run.

    A voter may be down, since the run may be the one that repairs it.
    """
    problems = find_cluster_problems(members) + [
        f"etcd member {member.title} is a learner or has never started: finish its addition or"
        " remove it first"
        for member in members
        if _unfinished(member)
    ]
    count, healthy = len(list_voters(members)), len(list_healthy_voters(members))
    if count and healthy < compute_quorum(count):
        ill = "; ".join(
            f"{member.title}: {member.error or 'no answer'}"
            for member in list_voters(members)
            if not member.healthy
        )
        problems.append(f"etcd has no quorum: {healthy} of {count} voters are healthy ({ill})")
    return problems


def find_readiness_problems(
    members: Sequence[Member], member: Member, max_lag: int = MAX_LAG
) -> list[str]:
    """Return the reasons why this member, learner or voter, is not started, healthy and current."""
    if not member.name:
        return [f"etcd member {member.title} has never started"]
    if member.healthy is not True:
        return [_unhealthy(member)]
    behind = compute_lag(members, member)
    if behind is None:
        return [f"the lag of etcd member {member.title} is unknown"]
    if behind <= max_lag:
        return []
    return [
        f"etcd member {member.title} lags {behind} entries behind, at most {max_lag} are allowed"
    ]


def _growth_problems(members: Sequence[Member], newcomer: str) -> list[str]:
    count, healthy = len(list_voters(members)), len(list_healthy_voters(members))
    if healthy >= compute_quorum(count + 1) or count == healthy == 1:
        return []
    return [
        f"etcd would have {count + 1} voters with {newcomer} and need"
        f" {compute_quorum(count + 1)} of the"
        f" current {count} healthy: {healthy} are ({_blame(members)}); repair the other members"
        " first"
    ]


def _shrink_problems(
    members: Sequence[Member], staying: Sequence[Member], leaving: Member
) -> Iterator[str]:
    count, healthy = len(list_voters(members)), len(list_healthy_voters(members))
    if healthy < compute_quorum(count):
        yield (
            f"etcd has no quorum: {healthy} of {count} voters healthy ({_blame(members)}); repair a"
            " member first"
        )
    count, healthy = len(list_voters(staying)), len(list_healthy_voters(staying))
    if not leaving.learner and (not count or healthy < compute_quorum(count)):
        yield (
            f"without {leaving.title} etcd would have {count} voters and need"
            f" {compute_quorum(count)}"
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
                f" replace it: {format_replace_commands(name)}"
            )
        elif member.name == name and not own_url:
            problems.append(
                f"etcd member {member.title} has the name {name} at another peer URL: replace"
                f" it: {format_replace_commands(name)}"
            )
    return problems


def _unhealthy(member: Member) -> str:
    state = "unhealthy" if member.healthy is False else "of unknown health"
    return f"etcd member {member.title} is {state}: {member.error or 'no answer'}"


def _blame(members: Iterable[Member]) -> str:
    unhealthy = [
        f"{member.name or member.id}: {member.error or 'not healthy'}"
        for member in list_voters(members)
        if member.healthy is not True
    ]
    return ", ".join(unhealthy) or "all healthy"


def _by_id(members: Iterable[Member], member_id: int) -> Member | None:
    return next((member for member in members if member.id == member_id), None)
