"""Find what ``status`` says about each node, from its Node and the journal alone."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import prepared_hosts
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.status.overview import Nodes
from metalk8s_expand.operations.status.results import NodeState, NodeSummary, PreparedHost
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels
from metalk8s_expand.platform.messages import Notice, Text
from metalk8s_expand.runs import unfinished
from metalk8s_expand.runs.journal.reader import describe_unfinished
from metalk8s_expand.runs.journal.record import JournalRecord


def judge_nodes(
    cluster: ClusterContext,
    declared: Mapping[str, NodeSpec],
    observed: Nodes,
    journal: JournalRecord | None,
    in_progress: Collection[str],
    now: float,
) -> tuple[dict[str, NodeSummary], list[Notice]]:
    """Return each node's status, and the unfinished work on nodes that no longer have one."""
    works = unfinished.select_open(journal, observed, declared)
    advice = unfinished.index_advice(works)
    nodes = {}
    for name in {**declared, **observed}:
        node, node_obj = declared.get(name), observed.get(name)
        state, problems = _judge(node, node_obj, name in in_progress, advice.get(name))
        node_roles = node.roles if node else roles.parse_roles(get_labels(observed[name]))
        nodes[name] = NodeSummary(state, node_roles, node is not None, problems)

    others: list[Notice] = []
    for message in describe_unfinished(cluster, works, now):
        if (name := str(message.node)) not in in_progress:
            (nodes[name].problems if name in nodes else others).append(message)
    for name, reason in unfinished.find_left_out(journal, observed, declared).items():
        if name not in works:
            nodes[name].problems.append(reason)
    return nodes, others


def _judge(
    node: NodeSpec | None, node_obj: NodeObject | None, in_progress: bool, advice: Text | None
) -> tuple[NodeState, list[Notice]]:
    if node_obj is not None and termination.is_terminating(node_obj):
        return NodeState.TERMINATING, [termination.explain(node_obj, None if advice else node)]
    if node and in_progress:
        # It is too early to call anything a problem.
        return NodeState.IN_PROGRESS, []
    if node_obj is None:
        return NodeState.NOT_REGISTERED, []
    faults = (
        health.find_node_problems(node, node_obj) if node else health.find_ready_problems(node_obj)
    )
    problems = faults + health.find_cordon_problems(node_obj, node is not None, advice)
    if not health.is_deployed(node_obj):
        return NodeState.NOT_DEPLOYED, problems
    if faults:
        return NodeState.NOT_READY, problems
    return NodeState.CORDONED if problems else NodeState.READY, problems


def read_prepared_hosts(
    cluster: ClusterContext, declared: Mapping[str, NodeSpec], observed: Nodes
) -> dict[str, PreparedHost]:
    return {
        name: PreparedHost(
            version=each.version,
            roles=list(each.roles),
            address=each.address,
            complete=each.is_complete,
            outdated=each.explain_gap(declared[name]) if name in declared else None,
        )
        for name, each in prepared_hosts.read(cluster, observed).items()
    }
