"""Wait for the Pods of a deleted Node to disappear, before a new Node takes its name.

Pods are bound to a name. Kubernetes deletes them about a minute after their Node, but only if no
Node has that name by then. Otherwise MetalK8s's deployment would drain them before any kubelet
could terminate them, or the new kubelet would start them without their local data.

See ``gcOrphaned`` in
https://github.com/kubernetes/kubernetes/blob/003e86297d18/pkg/controller/podgc/gc_controller.go
"""

from __future__ import annotations

from metalk8s_expand.cluster.nodes.drain_rules import (
    format_pod_name,
    get_pod_identity,
    select_pods_to_evict,
)
from metalk8s_expand.platform.clock import Task, Wait, poll_problems
from metalk8s_expand.platform.console.names import format_first_names
from metalk8s_expand.platform.hints import Command, Hint
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.types import PodObject
from metalk8s_expand.platform.problems import Problem, to_problem
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.wait_notice import WaitNotice
from metalk8s_expand.runs.steps import StepName

# This leaves time for the election of another controller manager.
TIMEOUT_S = 300.0
POLL_INTERVAL_S = 2.0


def wait_for_orphaned_pods(run: RunContext, name: str) -> Task[None]:
    """Wait until the workloads that are bound to this name are gone. No Node may have the name."""
    kube = run.cluster.kube
    # A controller may keep binding new Pods to the name. Those never ran on the old node.
    orphans = {get_pod_identity(pod) for pod in _list_workloads(kube, name)}
    if not orphans:
        return

    def find_problems() -> list[Problem]:
        run.ensure_not_stopped()
        pods = [pod for pod in _list_workloads(kube, name) if get_pod_identity(pod) in orphans]
        if not pods or kube.node(name):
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
    yield from poll_problems(wait, notice.watch(find_problems), run.clock)


def _list_workloads(kube: Kube, name: str) -> list[PodObject]:
    pods = select_pods_to_evict(kube.list_cached_pods(name))
    return [pod for pod in pods if _has_started(pod)]


def _has_started(pod: PodObject) -> bool:
    """A Pod that was bound after the old node died has no data, and MetalK8s does not drain it."""
    status = pod.get("status") or {}
    return status.get("phase") != "Pending" or "startTime" in status
