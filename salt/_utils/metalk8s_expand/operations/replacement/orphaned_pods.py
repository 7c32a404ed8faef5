"""Wait for the Pods of a deleted Node to disappear, before a new Node takes its name.

Pods are bound to a name. Kubernetes deletes them about a minute after their Node, but only if no
Node has that name by then. Otherwise MetalK8s's deployment would drain them before any kubelet
could terminate them, or the new kubelet would start them without their local data.
"""

from __future__ import annotations

from metalk8s_expand.operations.removal.drain.api import list_pods
from metalk8s_expand.operations.removal.drain.rules import format_pod_name, select_pods_to_evict
from metalk8s_expand.platform.clock import Wait, wait_until
from metalk8s_expand.platform.console.names import format_first_names
from metalk8s_expand.platform.hints import Command, Hint
from metalk8s_expand.platform.problems import Problem, to_problem
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.wait_notice import WaitNotice
from metalk8s_expand.runs.steps import StepName

# This leaves time for the election of another controller manager.
TIMEOUT_S = 300.0
POLL_INTERVAL_S = 2.0


def wait_for_orphaned_pods(run: RunContext, name: str) -> None:
    """Wait until no workload is bound to this name, unless a Node has it."""
    kube = run.cluster.kube

    def find_problems() -> list[Problem]:
        pods = [] if kube.node(name) else select_pods_to_evict(list_pods(kube, name))
        if not pods:
            return []
        names = format_first_names([format_pod_name(pod) for pod in pods])
        return [to_problem(f"Kubernetes has yet to delete these Pods of the old node: {names}")]

    wait = Wait(
        "the Pods of the old node to be deleted",
        TIMEOUT_S,
        interval=POLL_INTERVAL_S,
        node=name,
        code="old-pods-remain",
        hint=Hint(
            "check kube-controller-manager and the finalizers of these Pods, and run the same"
            " command again; to list them, on the bootstrap node: ",
            Command(f"kubectl get pods --all-namespaces --field-selector spec.nodeName={name}"),
        ),
    )
    notice = WaitNotice(run.progress, run.clock, name, StepName.REGISTER)
    wait_until(wait, notice.watch(find_problems), run.stoppable_clock)
