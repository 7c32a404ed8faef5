"""Warn about the dead Nodes that Calico will wait for on each new node."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from metalk8s_expand.cluster import calico
from metalk8s_expand.cluster.nodes.pod_routes import BGP_STARTUP_WAIT_S, Peer, list_dead_bgp_peers
from metalk8s_expand.deployments.health.pod_network import PodNetworkStatus
from metalk8s_expand.operations.expansion.planning.plan import NodePlan
from metalk8s_expand.platform.console.formatting import format_names
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.messages import Problem
from metalk8s_expand.runs.reports.current_notes import DEAD_PEERS_CODE


def find(kube: Kube, nodes: Iterable[NodeObject], node_plans: Iterable[NodePlan]) -> list[str]:
    """Return the names of the dead BGP peers that delay routes, unless the plan repairs them."""
    entering = {node_plan.name for node_plan in node_plans if node_plan.enters_service}
    peers = [Peer.from_node(node_obj) for node_obj in nodes]
    dead = [name for name in list_dead_bgp_peers(peers) if name not in entering]
    return dead if dead and calico.routes_need_bgp(kube, peers) else []


def list_warnings(names: Sequence[str], network: PodNetworkStatus | None) -> list[Problem]:
    if not names:
        return []
    message = (
        f"each new node stays cordoned for up to {BGP_STARTUP_WAIT_S:.0f} s more, because Calico"
        f" waits for the Nodes that are not Ready: {format_names(names)}."
    )
    if network and not network.tolerates_unfinished(1):
        message += (
            " So few nodes work that MetalK8s may taint them meanwhile, and evict their Pods."
        )
    message += " To avoid that, first repair those Nodes, or remove them with remove_node"
    return [Problem(DEAD_PEERS_CODE, message)]
