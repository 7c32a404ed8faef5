"""Decide from the status of etcd's members whether a membership change would risk quorum.

The rest of the project calls these checks "the quorum guard". A voter is a member that is not a
learner.

The rule is the one that Cluster API uses: healthy voters ≥ ⌊voters after the change / 2⌋ + 1, where
a new member counts as a voter that is not healthy yet. The only exception is growing from one voter
to two, because otherwise no cluster could ever grow. A member of unknown health counts as
unhealthy.

Each ``find_*_problems`` function returns messages for the operator, and none if the check passes.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from typing import TypedDict

from metalk8s_expand.cluster.etcd.members import CLIENT_PORT, PKI_DIRECTORY, Alarm, Member
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    build_command,
    chain_commands,
    join_hints,
    to_notice,
)

# The number of Raft log entries by which a learner may trail when it is promoted. etcd itself
# requires only 90% of the leader's index, which is far behind if the log is long.
MAX_LAG = 1000

# What each alarm means and how to fix it. etcd keeps an alarm until an operator disarms it. The
# commands are left to the manual: they take several steps, and hosts of MetalK8s have no etcdctl.
ALARM_HINTS = {
    "NOSPACE": (
        "a database has reached its quota, so etcd accepts no write; compact and defragment etcd,"
        " then disarm the alarm"
    ),
    # remove_node cannot come first, because it is rejected while an alarm is active.
    "CORRUPT": (
        "the data of this member differs from that of the others, so etcd serves no request;"
        " remove the member with etcdctl, disarm the alarm, and only then replace its node"
    ),
}
UNKNOWN_ALARM_HINT = "look up this alarm in etcd's documentation before you disarm it"


class FaultTolerance(TypedDict):
    """How close a cluster is to losing quorum, as it appears in JSON output."""

    voters: int
    # The number of healthy voters.
    healthy: int
    # The number of voters that make a quorum.
    needed: int
    # How many more voters can fail. It is negative if quorum is already lost.
    failures: int


def format_replace_commands(name: str, add_command: Command | None = None) -> Command:
    """Return the commands that remove and add a node. An undeclared one needs ``add_command``."""
    add_command = add_command or build_command("expand", name)
    return chain_commands(build_command("remove_node", name), add_command)


def format_repair_hint(
    members: Sequence[Member], unhealthy: Sequence[Member], needs_successor: bool = False
) -> Hint:
    """Return what to do about the unhealthy voters that stand in the way of a change."""
    names = ", ".join(voter.display_name for voter in unhealthy)
    hint = Hint(f"first repair the unhealthy etcd members: {names}")
    first = unhealthy[0]
    if advice := [voter.advice for voter in unhealthy if voter.advice]:
        return join_hints([hint, *advice])
    if not first.name or not can_remove_node(members, first):
        return hint
    if needs_successor:
        preview = build_command("replace_node", first.name, dry_run=True)
        return Hint(hint, f"; if that is impossible, declare a new host as {first.name}: ", preview)
    return Hint(hint, "; if that is impossible: ", build_command("remove_node", first.name))


def format_member_removal(members: Sequence[Member], member: Member) -> Command | None:
    """Return the kubectl command that removes a member, or None if that would be unsafe.

    Neither the Salt master's container nor the hosts of MetalK8s have etcdctl, so the command runs
    it in the Pod of another healthy voter.
    """
    others = [voter for voter in list_healthy_voters(members) if voter.id != member.id]
    if not others or find_remove_problems(members, member.id):
        return None
    pod = shlex.quote(f"etcd-{others[0].name}")
    return Command(
        f"kubectl -n kube-system exec {pod} -- etcdctl"
        f" --endpoints=https://127.0.0.1:{CLIENT_PORT}"
        f" --cacert={PKI_DIRECTORY}/ca.crt"
        f" --cert={PKI_DIRECTORY}/healthcheck-client.crt"
        f" --key={PKI_DIRECTORY}/healthcheck-client.key member remove {member.id:x}"
    )


def list_voters(members: Iterable[Member]) -> tuple[Member, ...]:
    return tuple(member for member in members if not member.learner)


def list_healthy_voters(members: Iterable[Member]) -> tuple[Member, ...]:
    return tuple(member for member in list_voters(members) if member.healthy is True)


def compute_quorum(voters: int) -> int:
    return voters // 2 + 1


def compute_tolerance(members: Sequence[Member]) -> FaultTolerance:
    """Count the voters and the failures that the cluster can survive. Learners do not count."""
    voters = len(list_voters(members))
    healthy = len(list_healthy_voters(members))
    needed = compute_quorum(voters)
    return {"voters": voters, "healthy": healthy, "needed": needed, "failures": healthy - needed}


def compute_lag(members: Iterable[Member], member: Member) -> int | None:
    """Return by how many Raft log entries a member trails the most advanced healthy voter.

    Return None if the member, or every healthy voter, has not reported its position in the log.
    """
    indexes = [
        voter.raft_index for voter in list_healthy_voters(members) if voter.raft_index is not None
    ]
    if not indexes or member.applied_index is None:
        return None
    return max(0, max(indexes) - member.applied_index)


def find_add_problems(members: Sequence[Member], name: str, peer_url: str) -> list[Notice]:
    """Return the reasons why adding an etcd member with this name and peer URL is unsafe, if any.

    An existing learner at the same peer URL is not a problem: an interrupted command added it.
    """
    others = [member for member in members if peer_url not in member.peer_urls]
    return [
        *find_cluster_problems(members),
        *_find_unfinished_additions(members, others),
        *_find_duplicates(members, name, peer_url),
        *_find_growth_problems(members, name),
    ]


def find_promote_problems(
    members: Sequence[Member], learner_id: int, max_lag: int = MAX_LAG
) -> list[Notice]:
    """Return the reasons why promoting this learner to a voter is unsafe, if any.

    ``max_lag`` is the number of Raft log entries by which the learner may trail. A member that is
    already a voter passes the check: the response to its promotion may have been lost.
    """
    learner = _find_by_id(members, learner_id)
    if learner is None:
        return [to_notice(f"etcd has no member {learner_id:x}: nothing to promote; add it again")]
    if not learner.learner:
        return []
    others = [member for member in members if member.id != learner_id]
    return [
        *find_cluster_problems(members),
        *_find_unfinished_additions(members, others),
        *find_readiness_problems(members, learner, max_lag),
        *_find_growth_problems(members, learner.display_name),
    ]


def find_remove_problems(members: Sequence[Member], member_id: int) -> list[Notice]:
    """Return the reasons why removing this etcd member is unsafe, if any.

    While another member is still joining, only a learner or an unstarted member may be removed,
    which allows a failed addition to be cleaned up. A member that reports a different cluster ID
    may be removed if the remaining members agree on theirs.
    """
    leaving = _find_by_id(members, member_id)
    if leaving is None:
        return [to_notice(f"etcd has no member {member_id:x}: nothing to remove")]
    remaining = [member for member in members if member.id != member_id]
    problems = find_alarm_problems(members)
    problems += find_identity_problems(remaining if list_voters(remaining) else members)
    problems += _find_shrink_problems(members, remaining, leaving)
    if not _is_joining(leaving):
        problems += _find_unfinished_additions(members, remaining)
    return problems


def can_remove_node(members: Sequence[Member], member: Member) -> bool:
    """Return whether ``remove_node``, which first cleans up learners, may remove this member."""
    counted = [each for each in members if each == member or not each.learner]
    return not find_remove_problems(counted, member.id)


def find_restart_problems(members: Sequence[Member], member: Member) -> list[Notice]:
    healthy_voters = list_healthy_voters(members)
    voters = len(list_voters(members))
    needed = compute_quorum(voters)
    remaining = len(healthy_voters) - 1
    if member not in healthy_voters or remaining >= needed:
        return []
    return [
        to_notice(
            f"etcd needs {needed} of its {format_count(voters, 'voter')}, and only {remaining}"
            f" would be left while {member.display_name} restarts"
            f" ({_summarize_unhealthy_voters(members)})"
        )
    ]


def find_cluster_problems(members: Sequence[Member]) -> list[Notice]:
    """Check for what makes any change to etcd's membership unsafe."""
    return find_alarm_problems(members) + find_identity_problems(members)


def find_alarm_problems(members: Sequence[Member]) -> list[Notice]:
    """Return one message per etcd alarm, with its fix. Alarms affect the whole cluster."""
    names = {member.id: member.name for member in members}
    alarms = [alarm for member in members for alarm in member.alarms]
    problems = []
    for alarm in dict.fromkeys(alarms):
        name = names.get(alarm.member_id) or "unnamed"
        problems.append(
            to_notice(
                f"etcd has the alarm {alarm.kind} of member {name} ({alarm.member_id:x}):"
                f" {_format_alarm_hint(alarm)}"
            )
        )
    return problems


def find_identity_problems(members: Sequence[Member]) -> list[Notice]:
    """Check that the members include a voter and all report the same cluster ID."""
    if not list_voters(members):
        return [to_notice("no voting etcd member is known")]
    cluster_ids = {member.cluster_id for member in members if member.cluster_id is not None}
    if len(cluster_ids) < 2:
        return []
    reported_ids = ", ".join(
        f"{member.name or member.id}: {member.cluster_id:x}"
        for member in members
        if member.cluster_id is not None
    )
    return [
        to_notice(
            f"etcd members report different cluster IDs ({reported_ids}): they belong to"
            " different clusters"
        )
    ]


def find_health_problems(members: Sequence[Member]) -> list[Notice]:
    """Check that the cluster has no alarms, only healthy voters, and a single cluster ID."""
    problems = find_alarm_problems(members)
    for member in members:
        if member.learner:
            problems.append(to_notice(f"etcd member {member.display_name} is still a learner"))
    for member in members:
        if member.healthy is not True:
            problems.append(_describe_unhealthy(member))
    return problems + find_identity_problems(members)


def find_steady_state_problems(members: Sequence[Member]) -> list[Notice]:
    """Check that etcd is healthy enough for a command that neither adds nor removes members.

    Return a message for each alarm and each member that has not finished joining, and for mixed
    cluster IDs or lost quorum. A minority of voters may be down, because the command may be about
    to repair them.
    """
    problems = find_cluster_problems(members)
    for member in members:
        if _is_joining(member):
            problems.append(
                to_notice(
                    f"etcd member {member.display_name} is a learner or has never started:"
                    " finish its addition or remove it first"
                )
            )
    voters = len(list_voters(members))
    healthy = len(list_healthy_voters(members))
    if voters and healthy < compute_quorum(voters):
        errors = "; ".join(
            f"{member.display_name}: {member.error or 'no answer'}"
            for member in list_voters(members)
            if not member.healthy
        )
        problems.append(
            to_notice(
                f"etcd has no quorum: {healthy} of {format_count(voters, 'voter')} healthy"
                f" ({errors})"
            )
        )
    return problems


def find_readiness_problems(
    members: Sequence[Member], member: Member, max_lag: int = MAX_LAG
) -> list[Notice]:
    """Check that a learner or voter has started, is healthy and has caught up."""
    if not member.name:
        return [to_notice(f"etcd member {member.display_name} has never started")]
    if member.healthy is not True:
        return [_describe_unhealthy(member)]
    lag = compute_lag(members, member)
    if lag is None:
        return [to_notice(f"the lag of etcd member {member.display_name} is unknown")]
    if lag <= max_lag:
        return []
    return [
        to_notice(
            f"etcd member {member.display_name} lags {lag} entries behind, at most {max_lag}"
            " are allowed"
        )
    ]


def _find_growth_problems(members: Sequence[Member], new_member: str) -> list[Notice]:
    """Check that the healthy voters alone would be a quorum after one more voter is added."""
    voters = len(list_voters(members))
    healthy = len(list_healthy_voters(members))
    needed = compute_quorum(voters + 1)
    is_single_healthy_voter = voters == healthy == 1
    if healthy >= needed or is_single_healthy_voter:
        return []
    return [
        to_notice(
            f"etcd would have {voters + 1} voters with {new_member} and need {needed} of the"
            f" current {voters} healthy, but has {healthy}"
            f" ({_summarize_unhealthy_voters(members)}); repair the other members first"
        )
    ]


def _find_shrink_problems(
    members: Sequence[Member], remaining: Sequence[Member], leaving: Member
) -> list[Notice]:
    """Check that the cluster has quorum both before and after the removal."""
    problems = []
    before = compute_tolerance(members)
    if before["healthy"] < before["needed"]:
        problems.append(
            to_notice(
                f"etcd has no quorum: {before['healthy']} of"
                f" {format_count(before['voters'], 'voter')} healthy"
                f" ({_summarize_unhealthy_voters(members)}); repair a member first"
            )
        )
    after = compute_tolerance(remaining)
    if leaving.learner:
        return problems
    if not after["voters"]:
        problems.append(to_notice(f"{leaving.display_name} is the last voter of etcd"))
    elif after["healthy"] < after["needed"]:
        problems.append(
            to_notice(
                f"without {leaving.display_name} etcd would have"
                f" {format_count(after['voters'], 'voter')} and need {after['needed']}"
                f" healthy, but has {after['healthy']}"
                f" ({_summarize_unhealthy_voters(remaining)})"
            )
        )
    return problems


def _find_unfinished_additions(
    members: Sequence[Member], candidates: Iterable[Member]
) -> list[Notice]:
    problems = []
    for member in filter(_is_joining, candidates):
        kind = "a learner" if member.learner else "an unstarted member"
        problem = to_notice(
            f"etcd has {kind} from another run, {member.display_name}: finish or remove it first"
        )
        if command := format_member_removal(members, member):
            problem = problem.extend(
                "; if no deployment is adding it any more, run on the bootstrap node: ", command
            )
        problems.append(problem)
    return problems


def _find_duplicates(members: Sequence[Member], name: str, peer_url: str) -> list[Notice]:
    """Check that no voter has the new member's peer URL, and no other member has its name."""
    problems = []
    for member in members:
        has_same_url = peer_url in member.peer_urls
        if has_same_url and not member.learner and member.name not in ("", name):
            message = Hint(
                f"etcd member {member.display_name} is already a voter at {peer_url}: correct the"
                f" address of {name}; if it is to take over that host: ",
                build_command("replace_node", member.name, new=name),
            )
        elif has_same_url and not member.learner:
            message = Hint(
                f"etcd member {member.display_name} is already a voter at {peer_url}: if its data"
                " is lost, replace it: ",
                format_replace_commands(name),
            )
        elif member.name == name and not has_same_url:
            message = Hint(
                f"etcd member {member.display_name} has the name {name} at another peer URL:"
                " replace it: ",
                format_replace_commands(name),
            )
        else:
            continue
        problems.append(to_notice(message))
    return problems


def _is_joining(member: Member) -> bool:
    return member.learner or not member.name


def _format_alarm_hint(alarm: Alarm) -> str:
    if alarm.kind not in ALARM_HINTS:
        return UNKNOWN_ALARM_HINT
    return f"{ALARM_HINTS[alarm.kind]}; the commands are in {alarm.guide}"


def _describe_unhealthy(member: Member) -> Notice:
    state = "unhealthy" if member.healthy is False else "of unknown health"
    return to_notice(f"etcd member {member.display_name} is {state}: {member.error or 'no answer'}")


def _summarize_unhealthy_voters(members: Iterable[Member]) -> str:
    errors = [
        f"{member.name or member.id}: {member.error or 'not healthy'}"
        for member in list_voters(members)
        if member.healthy is not True
    ]
    return ", ".join(errors) or "all healthy"


def _find_by_id(members: Iterable[Member], member_id: int) -> Member | None:
    return next((member for member in members if member.id == member_id), None)
