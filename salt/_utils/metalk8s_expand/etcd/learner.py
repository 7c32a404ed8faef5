"""Add and promote an etcd learner under the quorum guard, for both kinds of deployment.

Each function is one attempt, and reads the members first. A run may have been killed between any
two lines, and the response to a change may have been lost although etcd applied it.
``before_change`` is called right before the change, and raises if the run may no longer make it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from metalk8s_expand.clients.clock import Pending
from metalk8s_expand.errors import ConflictError, UnreachableError
from metalk8s_expand.etcd import quorum
from metalk8s_expand.etcd.client import Etcd
from metalk8s_expand.etcd.members import Member, find_by_peer_url

LOG = "/var/log/pods/kube-system_etcd-*/etcd/*.log on the node"
GUARD_HINT = "make every etcd member healthy, then run the same command again"


def try_add(
    etcd: Etcd, name: str, peer_url: str, before_change: Callable[[], object]
) -> bool | Pending:
    """Add the learner unless it is a member already or the guard refuses."""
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
    """Promote the learner unless the guard refuses. Return True when etcd lists it as a voter.

    ``validate`` gets all members and this one, and raises if waiting cannot help.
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
