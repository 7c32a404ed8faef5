"""Interpret what MetalK8s's node-problem-detector reports about the Pod network.

The detector sets a condition on each node that can reach Pods on fewer than half of the other
nodes, and a minute later the node gets a NoExecute taint. This makes adding many nodes at once
risky: if the new nodes cannot reach the existing ones and outnumber them, it is the existing nodes
that are tainted, and their workloads are evicted.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.manifest import IN_PROGRESS_ANNOTATION
from metalk8s_expand.platform.kubernetes.objects import (
    Condition,
    NodeObject,
    PodObject,
    get_annotations,
    get_labels,
    get_metadata,
    get_name,
    get_taints,
)
from metalk8s_expand.platform.messages import Notice, describe_node
from metalk8s_expand.platform.sanitize import sanitize

# node-problem-detector's condition for a broken Pod network. It was renamed in 133.0.15.
NETWORK_CONDITIONS = ("PodNetworkUnavailable", "WorkloadPlaneNetworkUnavailable")
# These detectors take their peers from the Salt mine, which has a node long before its Pod network
# runs.
CONDITIONS_COUNTING_UNFINISHED = ("WorkloadPlaneNetworkUnavailable",)
NETWORK_TAINT = "node.scality.com/workload-plane-unreachable"
MONITOR_NAMESPACE = "metalk8s-monitoring"
MONITOR_APP = "node-problem-detector"
NETWORK_MONITOR = f"{MONITOR_APP} in {MONITOR_NAMESPACE}"
ANY_CONDITION = " or ".join(NETWORK_CONDITIONS)


@dataclass(frozen=True)
class PodNetworkStatus:
    """Which Ready nodes have a working Pod network, according to node-problem-detector."""

    # The names of the nodes that report a working Pod network.
    connected: frozenset[str]
    # For each remaining Ready node, by name: what is wrong, or that it has not reported yet.
    problems: Mapping[str, Notice]
    # Whether the detector counts nodes that are still being deployed as unreachable peers.
    counts_unfinished: bool = False
    # The nodes that are not Ready, although their deployment has at least begun.
    not_ready: frozenset[str] = frozenset()

    def includes(self, name: str) -> bool:
        """Return whether this node was Ready when the status was read, and so is covered by it."""
        return name in self.connected or name in self.problems

    def is_outnumbered_by(self, new_nodes: int) -> bool:
        """Return whether adding this many nodes could leave the working nodes in the minority.

        This assumes the worst case, in which no new node can reach the existing Pod network.
        node-problem-detector would then taint the working nodes, and their Pods would be evicted.
        """
        return new_nodes + len(self.problems) > len(self.connected)

    def tolerates_unfinished(self, count: int) -> bool:
        """Return whether this many more nodes can be unfinished without causing any taint."""
        unreachable = count + len(self.problems) + len(self.not_ready)
        return not self.counts_unfinished or unreachable < len(self.connected)


def observe(nodes: Iterable[NodeObject], has_dead_peers: bool = False) -> PodNetworkStatus | None:
    """Return the state of the Pod network among the Ready Nodes, or None if it is not monitored.

    ``has_dead_peers`` says that new nodes will wait for a dead BGP peer.
    """
    connected, not_ready, condition_types = set(), set(), set()
    problems: dict[str, Notice] = {}
    for node in nodes:
        name = get_name(node)
        if not health.is_ready(node):
            if health.is_deployed(node) or IN_PROGRESS_ANNOTATION in get_annotations(node):
                not_ready.add(name)
        elif condition := _find_condition(node):
            condition_types.add(condition["type"])
            if found := find_problems(node):
                problems[name] = found[0]
            else:
                connected.add(name)
        else:
            problems[name] = describe_missing_report(name)
    if not condition_types:
        return None
    counts_unfinished = not condition_types.isdisjoint(CONDITIONS_COUNTING_UNFINISHED)
    if has_dead_peers and not counts_unfinished:
        # This detector ignores the dead nodes, but counts the new ones while they have no routes.
        counts_unfinished, not_ready = True, set()
    return PodNetworkStatus(frozenset(connected), problems, counts_unfinished, frozenset(not_ready))


def has_network_condition(node: NodeObject) -> bool:
    """Return whether the detector has finished its first check, whatever the result."""
    return _find_condition(node) is not None


def describe_missing_report(name: str) -> Notice:
    return describe_node("pod-network-unreported", name, f"has not reported {ANY_CONDITION} yet")


def find_problems(node: NodeObject) -> list[Notice]:
    """Check the Node for the condition and the taint that indicate a broken Pod network."""
    name = get_name(node)
    problems: list[Notice] = []
    condition = _find_condition(node)
    if condition is not None and condition.get("status") != "False":
        # An isolated node often reports Unknown, because it needs DNS to find the other nodes.
        message = (
            f"has {condition['type']}={sanitize(condition.get('status'))}:"
            f" {sanitize(condition.get('message') or 'no reason given')}"
        )
        problems.append(describe_node("pod-network-unavailable", name, message))
    if any(taint.get("key") == NETWORK_TAINT for taint in get_taints(node)):
        message = f"has the taint {NETWORK_TAINT}, which evicts its Pods"
        problems.append(describe_node("pod-network-taint", name, message))
    return problems


def find_scheduling_problems(node: NodeObject) -> list[Notice]:
    """Check for conditions that keep new Pods off the Node or disconnect them from the network."""
    return find_problems(node) + health.find_blocking_conditions(node)


def _find_condition(node: NodeObject) -> Condition | None:
    """Return the condition that the detector has updated last.

    After an upgrade or a downgrade, a stale condition of the other name can remain on the Node.
    """
    by_type = health.get_conditions(node)
    found = [by_type[name] for name in NETWORK_CONDITIONS if name in by_type]
    return max(found, key=lambda each: str(each.get("lastHeartbeatTime") or ""), default=None)


def is_monitor(pod: PodObject) -> bool:
    is_in_namespace = get_metadata(pod).get("namespace") == MONITOR_NAMESPACE
    return is_in_namespace and get_labels(pod).get("app") == MONITOR_APP


def is_pending_monitor(pod: PodObject) -> bool:
    """Return whether this is a Pod of node-problem-detector that has not started yet."""
    return is_monitor(pod) and (pod.get("status") or {}).get("phase") == "Pending"
