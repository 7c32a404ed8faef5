"""Refuse a deployment that may restart an etcd voter which the quorum needs.

MetalK8s lists the current members in the flags of each etcd Pod. A second deployment therefore
restarts the member if the cluster has changed since the first.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from metalk8s_expand.cluster import verification
from metalk8s_expand.cluster.access import list_members
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.errors import QuorumError
from metalk8s_expand.etcd import members as etcd_members
from metalk8s_expand.etcd import quorum
from metalk8s_expand.etcd.members import Member, find_by_peer_url
from metalk8s_expand.expansion.plan import NodePlan
from metalk8s_expand.runs.steps import StepName

INITIAL_CLUSTER = "--initial-cluster="


def find_error(cluster: ClusterContext, items: Iterable[NodePlan]) -> QuorumError | None:
    """Return the error of a plan that would redeploy a voter which the quorum needs."""
    problems = find_problems(cluster, items)
    if not problems:
        return None
    return QuorumError(
        "a deployment may restart an etcd voter that the quorum needs, so nothing was started",
        problems=problems,
        hint=(
            "repair the other etcd members first. A cluster of two needs a third member; or remove"
            " the node and add it again"
        ),
        log=verification.LOG,
    )


def find_problems(cluster: ClusterContext, items: Iterable[NodePlan]) -> list[str]:
    """Return why the voters of these nodes may not be deployed now, one at a time."""
    deploying = [item for item in items if item.node.is_etcd and item.has(StepName.DEPLOY)]
    # The check of the cluster reports an etcd that does not respond.
    members = (list_members(cluster.access()) if deploying else None) or []
    problems = []
    for item in deploying:
        member = find_by_peer_url(members, etcd_members.format_peer_url(item.node.address))
        obstacles = quorum.find_restart_problems(members, member) if member else []
        if obstacles and _may_restart(cluster, item, members):
            problems += [f"{item.node.name}: {obstacle}" for obstacle in obstacles]
    return problems


def _may_restart(cluster: ClusterContext, item: NodePlan, members: Sequence[Member]) -> bool:
    """Return whether the deployment of this node has to be counted as a restart of its member.

    A deployment that only finishes an earlier one writes the same Pod again, unless the members
    have changed. It must be allowed then, or no run could resume the addition of a second voter.
    """
    if item.is_requested_redeploy:
        return True
    if not cluster.is_of_metalk8s(item.node.version):
        return False
    listed = _read_initial_cluster(cluster, item.node.name)
    if listed is None:
        # Three voters can first get their third back. Two cannot, and only the deployment can
        # repair the kubelet that would report the Pod.
        return len(quorum.list_voters(members)) > 2
    return listed != {member.name for member in members if member.name}


def _read_initial_cluster(cluster: ClusterContext, name: str) -> set[str] | None:
    """Return the member names in the flags of a node's etcd Pod, or None if they are unknown."""
    pod = cluster.kube.pod(verification.NAMESPACE, f"etcd-{name}") or {}
    for container in (pod.get("spec") or {}).get("containers") or ():
        for flag in container.get("command") or ():
            if flag.startswith(INITIAL_CLUSTER):
                entries = flag.removeprefix(INITIAL_CLUSTER).split(",")
                return {entry.partition("=")[0] for entry in entries}
    return None
