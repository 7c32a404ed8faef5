"""The state of the cluster that a report records before and after a run."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, cast

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.cordon import CORDON_TAINT, is_cordoned
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels, get_name, get_taints
from metalk8s_expand.platform.sanitize import sanitize_json
from metalk8s_expand.runs.reports.schema import ClusterStateData, MemberData, NodeStateData

READY = "ready"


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
    return {
        "name": member.name or "(never started)",
        "learner": member.learner,
        "healthy": member.healthy,
        "leads": member.is_leader,
        "db_size": member.db_size,
    }


def count_voters(state: ClusterStateData | None) -> int:
    members = state["etcd"] if state else None
    return sum(not member["learner"] for member in members or ())


def measure_tolerance(state: ClusterStateData) -> dict[str, int]:
    """Return the figures of ``quorum.compute_tolerance`` for the members in a report."""
    voters = count_voters(state)
    healthy = sum(bool(each["healthy"]) and not each["learner"] for each in state["etcd"] or ())
    needed = quorum.compute_quorum(max(voters, 1))
    return {"voters": voters, "healthy": healthy, "needed": needed, "failures": healthy - needed}


def format_tolerance(etcd: Mapping[str, Any]) -> str:
    """For example: "3 voters, 3 healthy, 2 needed: tolerates 1 further failure"."""
    voters, margin = format_count(etcd["voters"], "voter"), format_margin(etcd["failures"])
    return f"{voters}, {etcd['healthy']} healthy, {etcd['needed']} needed: {margin}"


def format_margin(failures: int) -> str:
    if failures < 0:
        return "has no quorum"
    if failures == 0:
        return "tolerates no further failure"
    return f"tolerates {format_count(failures, 'further failure')}"


def _describe_node(node: NodeObject) -> NodeStateData:
    # The field ``cordoned`` says the same as its taint.
    taints = [taint for taint in get_taints(node) if taint.get("key") != CORDON_TAINT]
    return {
        "name": get_name(node),
        "roles": list(roles.parse_roles(get_labels(node))),
        "taints": [f"{taint.get('key')}:{taint.get('effect')}" for taint in taints],
        "state": _classify_node(node),
        "cordoned": is_cordoned(node),
    }


def _classify_node(node: NodeObject) -> str:
    if termination.is_terminating(node):
        return termination.STATE
    if not health.is_deployed(node):
        return "not deployed"
    return "not ready" if health.find_ready_problems(node) else READY
