"""Decide which Pods a drain evicts, which workloads they belong to, and why one is not Ready.

The rules are those of ``kubectl drain``. Static Pods stop with their host, and a DaemonSet would
recreate its Pod, so a drain ignores both.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from metalk8s_expand.cluster.nodes.cordon import CORDON_TAINT
from metalk8s_expand.cluster.nodes.health import (
    MAX_REASON_LENGTH,
    explain_failure,
    is_ready,
    list_containers,
)
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.platform.kubernetes.objects import (
    Condition,
    OwnerReference,
    PodObject,
    get_annotations,
    get_labels,
    get_metadata,
)
from metalk8s_expand.platform.sanitize import sanitize

# A killed Pod test leaves its Pods in this namespace. They hold no data, so a drain may evict them.
POD_TEST_NAMESPACE = "metalk8s-expand-probe"

# The namespace and name of a PersistentVolumeClaim.
Claim = tuple[str, str]

MIRROR_ANNOTATION = "kubernetes.io/config.mirror"
FINISHED_PHASES = ("Succeeded", "Failed")
MAX_NAME_LENGTH = 253

# These events quote the output of a program, which may contain a secret.
_OUTPUT_EVENTS = ("Unhealthy", "ProbeWarning", "FailedPostStartHook")


class Owner(NamedTuple):
    """A workload. All ReplicaSets of a Deployment count as that Deployment."""

    namespace: str
    api_version: str
    kind: str
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.namespace}/{self.name}"

    @property
    def is_custom(self) -> bool:
        """Whether it is a custom resource. No built-in controller has a dot in its group."""
        return "." in self.api_version

    @property
    def is_job(self) -> bool:
        """Other controllers, such as Volcano's, also have a kind of that name."""
        return self.kind == "Job" and not self.is_custom


def select_pods_to_evict(pods: Iterable[PodObject]) -> list[PodObject]:
    return [pod for pod in pods if _must_be_evicted(pod)]


def select_daemon_set_pods(pods: Iterable[PodObject]) -> list[PodObject]:
    """Return the DaemonSet Pods that a drain leaves running."""
    return [pod for pod in pods if _is_active_daemon(pod)]


def will_be_replaced(pod: PodObject) -> bool:
    """Return whether a controller creates a new Pod for another node once this one is gone."""
    is_active = not has_finished(pod) and not is_terminating(pod)
    return is_active and _must_be_evicted(pod) and find_controller(pod) is not None


def _must_be_evicted(pod: PodObject) -> bool:
    return MIRROR_ANNOTATION not in get_annotations(pod) and not _is_active_daemon(pod)


def _is_active_daemon(pod: PodObject) -> bool:
    return (find_controller(pod) or {}).get("kind") == "DaemonSet" and not has_finished(pod)


def list_claims(pod: PodObject) -> list[Claim]:
    metadata = get_metadata(pod)
    namespace = metadata.get("namespace", "")
    claims = []
    for volume in (pod.get("spec") or {}).get("volumes") or ():
        if volume.get("persistentVolumeClaim"):
            claim_name = volume["persistentVolumeClaim"].get("claimName", "")
            claims.append((namespace, claim_name))
        elif volume.get("ephemeral"):
            # The claim of a generic ephemeral volume is named after the Pod and the volume.
            claim_name = f"{metadata.get('name', '')}-{volume.get('name', '')}"
            claims.append((namespace, claim_name))
    return claims


def format_pod_name(pod: PodObject) -> str:
    metadata = get_metadata(pod)
    return f"{metadata.get('namespace', '')}/{metadata.get('name', '')}"


def get_pod_identity(pod: PodObject) -> str:
    """Return a Pod's UID, which a replacement does not reuse. Fall back to ``namespace/name``."""
    return get_metadata(pod).get("uid") or format_pod_name(pod)


def get_workload(pod: PodObject) -> Owner:
    """Return the Pod's controller, or the Pod itself if it has none."""
    namespace = pod["metadata"]["namespace"]
    if not (controller := find_controller(pod)):
        return Owner(namespace, "v1", "Pod", pod["metadata"]["name"])
    api_version, kind, name = (
        sanitize(controller.get(key, ""), MAX_NAME_LENGTH) for key in ("apiVersion", "kind", "name")
    )
    revision = f"-{get_labels(pod).get('pod-template-hash')}"
    if kind == "ReplicaSet" and name.endswith(revision):
        kind, name = "Deployment", name.removesuffix(revision)
    return Owner(namespace, api_version, kind, name)


def group_by_owner(pods: Iterable[PodObject]) -> dict[Owner, list[PodObject]]:
    """Group those of the Pods that a controller should replace on another node."""
    groups: dict[Owner, list[PodObject]] = {}
    for pod in select_pods_to_evict(pods):
        if not has_finished(pod) and find_controller(pod):
            groups.setdefault(get_workload(pod), []).append(pod)
    return groups


def tolerates_cordon(pod: PodObject) -> bool:
    """Return whether the scheduler may bind the Pod to a cordoned Node."""
    spec = pod.get("spec") or {}
    for toleration in spec.get("tolerations") or ():
        key = toleration.get("key")
        matches_key = key == CORDON_TAINT or (not key and toleration.get("operator") == "Exists")
        if matches_key and toleration.get("effect") in (None, "", "NoSchedule"):
            return True
    return False


def has_finished(pod: PodObject) -> bool:
    return (pod.get("status") or {}).get("phase") in FINISHED_PHASES


def find_controller(pod: PodObject) -> OwnerReference | None:
    """Return the owner that would recreate the Pod, if there is one."""
    references = get_metadata(pod).get("ownerReferences") or ()
    return next((owner for owner in references if owner.get("controller")), None)


def is_up(pod: PodObject) -> bool:
    return is_ready(pod) and not is_terminating(pod)


def explain_pod(pod: PodObject, warning: Mapping[str, Any] | None = None) -> str:
    """Return why a Pod is not Ready. ``warning`` is its latest Warning event."""
    return f"Pod {format_pod_name(pod)} {_describe(pod, warning or {})}"


def quote(source: Mapping[str, Any]) -> str:
    """Return the reason and the message of a condition, an event or a status."""
    parts = [" ".join(str(source[key]).split()) for key in ("reason", "message") if source.get(key)]
    return sanitize(": ".join(parts).rstrip("."), MAX_REASON_LENGTH)


def _describe(pod: PodObject, warning: Mapping[str, Any]) -> str:
    status = pod.get("status") or {}
    if status.get("phase") == "Failed":
        return f"has failed: {quote(status) or explain_failure(pod)}"
    if not (pod.get("spec") or {}).get("nodeName"):
        verdict = quote(get_condition(pod, "PodScheduled")) or "no scheduler has handled it"
        return f"is Pending: {verdict}"
    if failure := explain_failure(pod) or _explain_restart(pod):
        return f"is failing: {failure}"
    if is_ready(pod):
        return "has only just become Ready"
    event = "" if warning.get("reason") == "FailedScheduling" else quote(warning)
    if warning.get("reason") in _OUTPUT_EVENTS:
        event = ":".join(event.split(":")[:2])
    detail = event or quote(get_condition(pod, "Ready")) or "its kubelet has not reported it"
    return f"is not Ready: {detail}"


def _explain_restart(pod: PodObject) -> str:
    """Describe a container that crashes, but is running at the moment."""
    for container in list_containers(pod):
        ended = (container.get("lastState") or {}).get("terminated") or {}
        if ended.get("exitCode") and not container.get("ready"):
            name = sanitize(container.get("name"))
            return f"container {name} has restarted after exiting with code {ended['exitCode']}"
    return ""


def get_condition(pod: PodObject, kind: str) -> Condition:
    conditions = (pod.get("status") or {}).get("conditions") or ()
    return next((each for each in conditions if each.get("type") == kind), Condition())
