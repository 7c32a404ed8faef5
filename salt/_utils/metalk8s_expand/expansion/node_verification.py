"""The ``verify`` step: wait until a node works as declared."""

from __future__ import annotations

from metalk8s_expand.clients.clock import Wait, poll_problems
from metalk8s_expand.cluster import verification
from metalk8s_expand.errors import DeployError
from metalk8s_expand.expansion.adjustments.rules import VERIFY_DAEMON_SETS
from metalk8s_expand.expansion.operation import RETRY_HINT, Expansion
from metalk8s_expand.nodes import pod_network, termination
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.runs.operation import Task
from metalk8s_expand.runs.steps import StepName

# Seconds to wait for a node to be as declared: a kubelet starts a Pod that has ended several times
# again after up to five minutes.
VERIFY_TIMEOUT_S = 420.0
# The components that MetalK8s's deployment kills on all masters, unless that state is skipped.
KILLED_COMPONENTS = ("kube-controller-manager",)
# node-problem-detector checks the Pod network every 30 seconds.
POD_NETWORK_TIMEOUT_S = 120.0


def verify_node(expansion: Expansion, node: NodeSpec) -> Task:
    """Wait until the node is as declared, and its kubelet renews its Lease during the run.

    The next node need not wait for a controller that an unadjusted deployment has killed: the run
    waits for all of them at its end.
    """
    item = expansion.plans[node.name]
    if VERIFY_DAEMON_SETS in item.adjustments.follow_up:
        yield from expansion.deferred_work.verify_daemon_sets(node.name)
    checks_pod_network = expansion.monitors_pod_network and item.has(StepName.DEPLOY)
    if checks_pod_network:
        yield from _wait_for_pod_network(expansion, node)

    def problems() -> list[str]:
        access = expansion.run.cluster.access()
        found = verification.find_node_problems(access, node, later=KILLED_COMPONENTS)
        return [*found, *expansion.heartbeats.problems(node.name)]

    what, hint = "the node to be as declared", item.remedy or RETRY_HINT
    wait = Wait(what, VERIFY_TIMEOUT_S, hint=hint, log=verification.LOG, error=DeployError)
    yield from poll_problems(wait, problems, expansion.run.clock)
    if checks_pod_network and not _has_pod_network_report(expansion, node):
        expansion.notes.append(
            f"{node.name}: whether it reaches the Pods of the other nodes is unknown, because"
            f" node-problem-detector has not reported {pod_network.CONDITION} for it"
        )


def _wait_for_pod_network(expansion: Expansion, node: NodeSpec) -> Task:
    """Wait for the first checks of the node's Pod network. Raise DeployError if they all fail."""

    def find_problems() -> list[str]:
        node_obj = expansion.run.cluster.kube.node(node.name)
        termination.ensure_not_terminating(node_obj, "verify", node)
        if node_obj is None or not pod_network.has_report(node_obj):
            return [f"Node {node.name} has not reported {pod_network.CONDITION} yet"]
        return pod_network.find_problems(node_obj)

    what = "the node to reach the Pods of the other nodes"
    wait = Wait(
        what, POD_NETWORK_TIMEOUT_S, hint=RETRY_HINT, log=verification.LOG, error=DeployError
    )
    try:
        yield from poll_problems(wait, find_problems, expansion.run.clock)
    except DeployError:
        # Without a report, the rest of the verification may find out why.
        if _has_pod_network_report(expansion, node):
            raise


def _has_pod_network_report(expansion: Expansion, node: NodeSpec) -> bool:
    return pod_network.has_report(expansion.run.cluster.kube.node(node.name) or {})
