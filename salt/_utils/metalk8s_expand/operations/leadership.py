"""Move etcd's leadership away from a member that is about to stop, which avoids an election."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.etcd.learner import GUARD_HINT
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.platform.clock import Pending, Task, Wait, retry
from metalk8s_expand.platform.errors import QuorumError
from metalk8s_expand.platform.messages import to_notice
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.lines import NOTHING_TO_DO

log = logging.getLogger(__name__)

TIMEOUT_S = 30.0
POLL_INTERVAL_S = 0.3
ETCD_LOG = "/var/log/pods/kube-system_etcd-*/etcd/*.log on the control-plane nodes"


def hand_over(
    run: RunContext,
    node: str,
    etcd: Etcd,
    find_member: Callable[[Sequence[Member]], Member | None],
    departing_ids: Collection[int] = (),
) -> Task[str]:
    """Return a summary for the report. Raises QuorumError if no other voter can lead."""
    was_requested = False

    def attempt() -> bool | Pending:
        nonlocal was_requested
        members = etcd.members()
        member = find_member(members)
        leader_id = etcd.leader()
        if member is None:
            return True
        if not leader_id:
            return Pending([to_notice("etcd has no leader at the moment")])
        if leader_id != member.id:
            return True
        was_requested = True
        return request_transfer(run, etcd, members, member, departing_ids)

    wait = build_wait(node, "another etcd member to lead", TIMEOUT_S, "leader-transfer-failed")
    yield from retry(wait, attempt, run.clock)
    return "another member leads" if was_requested else NOTHING_TO_DO


def request_transfer(
    run: RunContext,
    etcd: Etcd,
    members: Sequence[Member],
    leader: Member,
    departing_ids: Collection[int],
) -> Pending:
    """Ask the leader to step down, and return what to wait for next."""
    voters = quorum.list_healthy_voters(members)
    departing = {leader.id, *departing_ids}
    candidates = [voter for voter in voters if voter.id not in departing and voter.name]
    if not candidates:
        return Pending([to_notice("no remaining voter is healthy")])
    successor = max(candidates, key=lambda voter: voter.raft_index or 0)
    run.lock.check()
    log.debug("transferring etcd leadership from %x to %x", leader.id, successor.id)
    etcd.move_leader(leader.id, successor.id)
    return Pending([to_notice("etcd does not report another leader yet")])


def build_wait(node: str, description: str, timeout_s: float, code: str) -> Wait:
    return Wait(
        description,
        timeout_s,
        interval=POLL_INTERVAL_S,
        node=node,
        hint=GUARD_HINT,
        log=ETCD_LOG,
        error=QuorumError,
        code=code,
    )
