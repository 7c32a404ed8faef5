"""The state of the cluster that a report records before and after a run."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, cast

from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.cordon import CORDON_TAINT, is_cordoned
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.kubernetes.metadata import get_labels, get_name, get_taints
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.platform.sanitize import sanitize_json
from metalk8s_expand.runs.reports.schema import ClusterStateData, MemberData, NodeStateData

READY = "ready"
NOT_READY = "not ready"
NOT_DEPLOYED = "not deployed"


def describe_cluster(
    nodes: Iterable[NodeObject], members: Sequence[Member] | None
) -> ClusterStateData:
    """Summarize the cluster for a report. ``members`` is None if etcd did not respond."""
    state: ClusterStateData = {
        "nodes": [_describe_node(node) for node in sorted(nodes, key=get_name)],
        "etcd": None if members is None else [describe_member(member) for member in members],
    }
    return cast(ClusterStateData, sanitize_json(state))


def describe_member(member: Member) -> MemberData:
    """Summarize an etcd member for a report."""
    return {
        "name": member.name or "(never started)",
        "learner": member.learner,
        "healthy": member.healthy,
        "leads": member.is_leader,
        "db_size": member.db_size,
    }


def format_tolerance(etcd: Mapping[str, Any]) -> str:
    """Describe how many voters etcd has, needs for a quorum, and can afford to lose.

    For example: "3 voters, 3 healthy, 2 needed: tolerates 1 further failure".
    """
    failures = etcd["failures"]
    if failures < 0:
        tolerance = "has no quorum"
    elif failures == 0:
        tolerance = "tolerates no further failure"
    else:
        tolerance = f"tolerates {format_count(failures, 'further failure')}"
    voters = format_count(etcd["voters"], "voter")
    return f"{voters}, {etcd['healthy']} healthy, {etcd['needed']} needed: {tolerance}"


def _describe_node(node: NodeObject) -> NodeStateData:
    taints = []
    for taint in get_taints(node):
        # The ``cordoned`` field already says the same.
        if taint.get("key") != CORDON_TAINT:
            taints.append(f"{taint.get('key')}:{taint.get('effect')}")
    return {
        "name": get_name(node),
        "roles": list(roles.parse_roles(get_labels(node))),
        "taints": taints,
        "state": _classify_node(node),
        "cordoned": is_cordoned(node),
    }


def _classify_node(node: NodeObject) -> str:
    if termination.is_terminating(node):
        return termination.STATE
    if not health.is_deployed(node):
        return NOT_DEPLOYED
    if health.find_ready_problems(node):
        return NOT_READY
    return READY
