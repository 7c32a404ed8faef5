"""Add and promote etcd learners under the quorum guard, in MetalK8s and standalone clusters.

Each function makes one attempt, and returns ``Pending`` if the caller should retry. Every attempt
starts by reading the members: an earlier run may have been killed at any point, and etcd may have
applied a change whose response was lost.

``before_change`` is called immediately before the change is sent to etcd. It should raise if the
run is no longer allowed to make the change, for example because it has lost the lock.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from metalk8s_expand.clients.clock import Pending
from metalk8s_expand.errors import ConflictError, UnreachableError
from metalk8s_expand.etcd import quorum
from metalk8s_expand.etcd.client import Etcd
from metalk8s_expand.etcd.members import Member, find_by_peer_url

LOG_LOCATION = "/var/log/pods/kube-system_etcd-*/etcd/*.log on the node"
GUARD_HINT = "make every etcd member healthy, then run the same command again"


def try_add(
    etcd: Etcd, name: str, peer_url: str, before_change: Callable[[], object]
) -> bool | Pending:
    """Add a learner if it is safe. Return True once a member has this peer URL."""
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
        return Pending((error.message,))
    return True


def try_promote(
    etcd: Etcd,
    peer_url: str,
    before_change: Callable[[], object],
    max_lag: int = quorum.MAX_LAG,
    validate: Callable[[Sequence[Member], Member], object] = lambda members, member: None,
) -> bool | Pending:
    """Promote a learner if it is safe. Return True once etcd lists it as a started voter.

    ``validate`` is called with all members and the learner. It should raise if a retry is useless.
    """
    members = etcd.members()
    member = find_by_peer_url(members, peer_url)
    if member is None:
        return Pending(("it is not a member of the cluster",))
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
        return Pending((error.message,))
    return Pending(("the promotion was requested and is not visible yet",))
