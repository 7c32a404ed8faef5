"""Interpret what MetalK8s's node-problem-detector reports about the Pod network.

The detector sets a condition on each node that can reach Pods on fewer than half of the other
nodes, and a minute later the node gets a NoExecute taint. This makes adding many nodes at once
risky: if the new nodes cannot reach the existing ones and outnumber them, it is the existing nodes
that are tainted, and their workloads are evicted.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.clients.kubernetes.types import Condition, NodeObject
from metalk8s_expand.problems import Problem, describe_node, to_problem
from metalk8s_expand.sanitize import sanitize

CONDITION = "PodNetworkUnavailable"
TAINT = "node.scality.com/workload-plane-unreachable"


@dataclass(frozen=True)
class PodNetworkStatus:
    """Which Ready nodes have a working Pod network, according to node-problem-detector."""

    # The names of the nodes that report a working Pod network.
    connected: frozenset[str]
    # For each remaining Ready node, by name: what is wrong, or that it has not reported yet.
    problems: Mapping[str, str]

    def includes(self, name: str) -> bool:
        """Return whether this node was Ready when the status was read, and so is covered by it."""
        return name in self.connected or name in self.problems

    def is_outnumbered_by(self, new_nodes: int) -> bool:
        """Return whether adding this many nodes could leave the working nodes in the minority.

        This assumes the worst case, in which no new node can reach the existing Pod network.
        node-problem-detector would then taint the working nodes, and their Pods would be evicted.
        """
        return new_nodes + len(self.problems) > len(self.connected)


def observe(ready_nodes: Iterable[NodeObject]) -> PodNetworkStatus | None:
    """Return which of these Nodes report a working Pod network in their conditions.

    Return None if no Node has the PodNetworkUnavailable condition, so nothing monitors the network.
    """
    nodes = list(ready_nodes)
    if not any(map(has_network_condition, nodes)):
        return None
    connected = set()
    problems: dict[str, str] = {}
    for node in nodes:
        name = get_name(node)
        if not has_network_condition(node):
            problems[name] = describe_missing_report(name)
        elif node_problems := find_problems(node):
            first, *others = node_problems
            problems[name] = to_problem(first).extend("".join(f"; {other}" for other in others))
        else:
            connected.add(name)
    return PodNetworkStatus(frozenset(connected), problems)


def has_network_condition(node: NodeObject) -> bool:
    """Return whether the Node has a PodNetworkUnavailable condition, whatever its status.

    node-problem-detector adds the condition after its first network check.
    """
    return _find_condition(node) is not None


def describe_missing_report(name: str) -> Problem:
    """Return a message that node-problem-detector has not reported on this Node's Pod network."""
    return describe_node("pod-network-unreported", name, f"has not reported {CONDITION} yet")


def find_problems(node: NodeObject) -> list[str]:
    """Check the Node for the condition and the taint that indicate a broken Pod network."""
    name = get_name(node)
    problems: list[str] = []
    condition = _find_condition(node)
    if condition is not None and condition.get("status") != "False":
        # An isolated node often reports Unknown, because it needs DNS to find the other nodes.
        message = (
            f"has {CONDITION}={sanitize(condition.get('status'))}:"
            f" {sanitize(condition.get('message') or 'no reason given')}; check its workload-plane"
            " network and firewall"
        )
        problems.append(describe_node("pod-network-unavailable", name, message))
    spec = node.get("spec") or {}
    taints = spec.get("taints") or ()
    if any(taint.get("key") == TAINT for taint in taints):
        message = f"has the taint {TAINT}, which evicts its Pods"
        problems.append(describe_node("pod-network-taint", name, message))
    return problems


def _find_condition(node: NodeObject) -> Condition | None:
    status = node.get("status") or {}
    for condition in status.get("conditions") or ():
        if condition.get("type") == CONDITION:
            return condition
    return None
