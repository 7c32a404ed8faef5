"""Add and promote etcd learners, but only when ``etcd.quorum`` finds the change safe.

Each ``try_`` function makes one attempt, and returns ``Pending`` if the caller should retry. Every
attempt starts by reading the members: an earlier command may have been killed at any point, and
etcd may have applied a change whose response was lost.

``before_change`` is called immediately before the change is sent to etcd. It should raise if the
caller is no longer allowed to make the change, for example because it has lost the lock.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.etcd.members import Member, find_by_peer_url
from metalk8s_expand.platform.clock import Clock, Pending, Wait, retry_until
from metalk8s_expand.platform.errors import ConflictError, UnreachableError
from metalk8s_expand.platform.messages import to_notice

REMOVAL_TIMEOUT_S = 30.0
LOG_LOCATION = "/var/log/pods/kube-system_etcd-*/etcd/*.log on the node"
# The problems name their own fixes: an alarm or a leftover learner is not a matter of health.
GUARD_HINT = "fix these problems with etcd, then run the same command again"


def try_add(
    etcd: Etcd, name: str, peer_url: str, before_change: Callable[[], object]
) -> bool | Pending:
    """Return True once a member has this peer URL, or ``Pending`` if it cannot be added yet."""
    members = etcd.members()
    if find_by_peer_url(members, peer_url) is not None:
        return True
    problems = quorum.find_add_problems(members, name, peer_url)
    if problems:
        return Pending(problems)
    before_change()
    try:
        etcd.add_learner(peer_url)
    except ConflictError as error:
        return Pending((to_notice(error.message),))
    return True


def try_promote(
    etcd: Etcd,
    peer_url: str,
    before_change: Callable[[], object],
    max_lag: int = quorum.MAX_LAG,
    validate: Callable[[Sequence[Member], Member], object] = lambda members, member: None,
) -> bool | Pending:
    """Make one attempt to promote the etcd learner at this peer URL to a voter.

    Return True once etcd reports the member as a started voter. Otherwise return ``Pending`` with
    the reasons, even if the promotion has just been requested; the caller should retry.

    ``validate`` is called on each attempt with all members and the member to promote. It should
    raise if retrying cannot succeed.
    """
    members = etcd.members()
    member = find_by_peer_url(members, peer_url)
    if member is None:
        return Pending((to_notice("it is not a member of the cluster"),))
    validate(members, member)
    if not member.learner and member.name:
        return True
    problems = quorum.find_promote_problems(members, member.id, max_lag=max_lag)
    if problems:
        return Pending(problems)
    before_change()
    try:
        etcd.promote(member.id)
    except (ConflictError, UnreachableError) as error:
        return Pending((to_notice(error.message),))
    return Pending((to_notice("the promotion was requested and is not visible yet"),))


def remove_and_confirm(etcd: Etcd, member_id: int, clock: Clock) -> None:
    """Remove a member. If the request times out, block until the removal has taken effect.

    etcd responds only once it has closed its connections to the member, which a slow link delays.
    """
    try:
        etcd.remove(member_id)
    except (UnreachableError, ConflictError) as error:
        # After a timeout, the next endpoint rejects the request if the member is already gone.
        timeout_s = REMOVAL_TIMEOUT_S if isinstance(error, UnreachableError) else 0.0
        still_listed = Pending((), error)

        def check() -> Pending | None:
            is_listed = any(member.id == member_id for member in etcd.list_members())
            return still_listed if is_listed else None

        retry_until(Wait("etcd to remove the member", timeout_s), check, clock)
