"""Why the cluster cannot do without a node for the time of a reboot."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import find_by_node
from metalk8s_expand.cluster.health import monitor_peers, verification
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.health import is_ready
from metalk8s_expand.cluster.nodes.node_addresses import collect_node_addresses
from metalk8s_expand.operations import leadership
from metalk8s_expand.platform.errors import QuorumError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_name
from metalk8s_expand.platform.messages import Hint, Notice, label_with_node, to_notice
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.down_nodes import discount
from metalk8s_expand.runs.unfinished import UnfinishedByNode, describe


def find_cluster_problems(
    cluster: ClusterContext,
    etcd_nodes: Sequence[NodeObject],
    node: NodeObject,
    down: UnfinishedByNode,
    going_down: Collection[str] = (),
    run: RunContext | None = None,
) -> list[Notice]:
    """With a ``run``, an etcd leader is also asked to step down, and is a problem until it has."""
    name = get_name(node)
    down = {other: each for other, each in down.items() if other != name}
    if (etcd := cluster.connect_etcd(etcd_nodes)) is None:
        raise QuorumError("no reachable etcd member is known", code="etcd-unreachable")
    members = discount(etcd.members(), down)
    problems = quorum.find_steady_state_problems(members)
    if member := find_by_node(members, name, collect_node_addresses({}, [*etcd_nodes, node])):
        problems += quorum.find_restart_problems(members, member)
    if bool(member) != roles.has_role(node, roles.ETCD):
        mismatch = "an etcd member, but not that role" if member else "the etcd role, but no member"
        problems.append(to_notice(f"it has {mismatch}"))
    if roles.has_role(node, roles.MASTER):
        masters = cluster.kube.nodes(roles.format_label_key(roles.MASTER))
        others = (each for each in masters if get_name(each) not in {name, *down})
        if not any(map(partial(verification.serves_as_master, cluster), filter(is_ready, others))):
            problems.append(to_notice("no other API server is ready"))
    if monitor_peers.would_isolate_others(cluster.kube, {name, *down, *going_down}):
        message = "with so many nodes down, MetalK8s's network monitor would taint the others"
        problems.append(to_notice(message))
    if run and member and member.is_leader and not problems:
        problems += leadership.request_transfer(run, etcd, members, member, ()).reasons
    problems += map(describe, down.values() if problems else ())
    return [label_with_node("reboot-unsafe", name, Hint(problem)) for problem in problems]
