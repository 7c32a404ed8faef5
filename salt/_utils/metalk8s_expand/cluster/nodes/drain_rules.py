"""Decide which Pods a drain evicts, and which of them need the operator's consent first.

The rules are those of ``kubectl drain``. Static Pods stop with their host, and a DaemonSet would
recreate its Pod, so a drain ignores both. The eviction of a Pod that has no controller, or that
keeps data on the Node's disk, loses the Pod or its data permanently.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from metalk8s_expand.cluster.nodes.cordon import CORDON_TAINT
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.platform.kubernetes.metadata import get_annotations, get_metadata
from metalk8s_expand.platform.kubernetes.types import OwnerReference, PodObject, PodVolume
from metalk8s_expand.platform.sanitize import sanitize

# A killed Pod test leaves its Pods in this namespace. They hold no data, so a drain may evict them.
POD_TEST_NAMESPACE = "metalk8s-expand-probe"

# The namespace and name of a PersistentVolumeClaim.
Claim = tuple[str, str]

MIRROR_ANNOTATION = "kubernetes.io/config.mirror"
FINISHED_PHASES = ("Succeeded", "Failed")


@dataclass(frozen=True)
class AllowedLosses:
    """The kinds of Pod and data loss that the operator accepts when removing a node.

    Each field is an argument of ``remove_node``.
    """

    # Evict Pods that have emptyDir volumes.
    delete_emptydir_data: bool = False
    # Evict Pods that no controller would recreate.
    delete_bare_pods: bool = False
    # Remove the node even though some PersistentVolumes are only available on it.
    delete_local_volumes: bool = False
    # Whether the operator agrees to remove the node even though it has Volumes of MetalK8s's
    # storage operator.
    volumes: bool = False


@dataclass(frozen=True)
class Obstacle:
    """A loss that evicting a Pod would cause, and to which the operator has not consented."""

    reason: str
    # The argument of remove_node that gives the consent.
    option: str

    def __str__(self) -> str:
        return f"{self.reason}: {self.option}=True"


def select_pods_to_evict(pods: Iterable[PodObject]) -> list[PodObject]:
    """Return the Pods that a drain must evict.

    Mirror Pods are left out, and so are DaemonSet Pods unless they have succeeded or failed.
    """
    return [pod for pod in pods if _must_be_evicted(pod)]


def select_daemon_set_pods(pods: Iterable[PodObject]) -> list[PodObject]:
    """Return the DaemonSet Pods that a drain leaves running."""
    return [pod for pod in pods if _is_active_daemon(pod)]


def will_be_replaced(pod: PodObject) -> bool:
    """Return whether a controller creates a new Pod for another node once this one is gone."""
    is_active = not has_finished(pod) and not is_terminating(pod)
    return is_active and _must_be_evicted(pod) and find_controller(pod) is not None


def _must_be_evicted(pod: PodObject) -> bool:
    annotations = get_annotations(pod)
    if MIRROR_ANNOTATION in annotations:
        return False
    return not _is_active_daemon(pod)


def _is_active_daemon(pod: PodObject) -> bool:
    return _get_controller_kind(pod) == "DaemonSet" and not has_finished(pod)


def find_obstacles(
    pods: Iterable[PodObject], allowed: AllowedLosses, local_claims: Collection[Claim] = ()
) -> list[Obstacle]:
    """Return one entry for each loss that evicting ``pods`` would cause and ``allowed`` forbids.

    The possible losses are a Pod without a controller, emptyDir data, and a volume on the node's
    disks. ``local_claims`` are the PersistentVolumeClaims of such volumes. Pods that are already
    terminating are skipped.
    """
    obstacles = []
    for pod in select_pods_to_evict(pods):
        if is_terminating(pod) or get_metadata(pod).get("namespace") == POD_TEST_NAMESPACE:
            continue
        pod_name = format_pod_name(pod)
        is_active = not has_finished(pod)

        if is_active and not _get_controller_kind(pod) and not allowed.delete_bare_pods:
            reason = f"Pod {pod_name} has no controller that would create it again"
            obstacles.append(Obstacle(reason, "delete_bare_pods"))

        empty_dirs = _list_empty_dirs(pod)
        if is_active and empty_dirs and not allowed.delete_emptydir_data:
            reason = f"Pod {pod_name} has data in emptyDir {', '.join(empty_dirs)}"
            obstacles.append(Obstacle(reason, "delete_emptydir_data"))

        claims = [name for namespace, name in list_claims(pod) if (namespace, name) in local_claims]
        if claims and not allowed.delete_local_volumes:
            reason = f"Pod {pod_name} uses the claim {', '.join(claims)} on a disk of this node"
            obstacles.append(Obstacle(reason, "delete_local_volumes"))
    return obstacles


def list_claims(pod: PodObject) -> list[Claim]:
    """Return the PersistentVolumeClaims of a Pod, including those of ephemeral volumes."""
    metadata = get_metadata(pod)
    namespace = metadata.get("namespace", "")
    claims = []
    for volume in _get_volumes(pod):
        if volume.get("persistentVolumeClaim"):
            claim_name = volume["persistentVolumeClaim"].get("claimName", "")
            claims.append((namespace, claim_name))
        elif volume.get("ephemeral"):
            # The claim of a generic ephemeral volume is named after the Pod and the volume.
            claim_name = f"{metadata.get('name', '')}-{volume.get('name', '')}"
            claims.append((namespace, claim_name))
    return claims


def format_pod_name(pod: PodObject) -> str:
    """Return ``namespace/name``."""
    metadata = get_metadata(pod)
    return f"{metadata.get('namespace', '')}/{metadata.get('name', '')}"


def get_pod_identity(pod: PodObject) -> str:
    """Return a Pod's UID, which a replacement does not reuse. Fall back to ``namespace/name``."""
    return get_metadata(pod).get("uid") or format_pod_name(pod)


def describe_owner(pod: PodObject) -> str:
    """Return the kind and name of the Pod's controller, or of the Pod if it has none."""
    controller = find_controller(pod)
    if controller is None:
        return f"Pod {format_pod_name(pod)}"
    namespace = get_metadata(pod)["namespace"]
    return sanitize(f"{controller['kind']} {namespace}/{controller['name']}")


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
    status = pod.get("status") or {}
    return status.get("phase") in FINISHED_PHASES


def _get_controller_kind(pod: PodObject) -> str | None:
    controller = find_controller(pod)
    return controller.get("kind") if controller else None


def find_controller(pod: PodObject) -> OwnerReference | None:
    """Return the owner that would recreate the Pod, if there is one."""
    for owner in get_metadata(pod).get("ownerReferences") or ():
        if owner.get("controller"):
            return owner
    return None


def _list_empty_dirs(pod: PodObject) -> list[str]:
    """Return the names of a Pod's emptyDir volumes."""
    volumes = _get_volumes(pod)
    return [volume.get("name", "") for volume in volumes if volume.get("emptyDir") is not None]


def _get_volumes(pod: PodObject) -> Sequence[PodVolume]:
    spec = pod.get("spec") or {}
    return spec.get("volumes") or ()
