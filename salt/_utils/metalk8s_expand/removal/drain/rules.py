"""Rules of a drain: which Pods to evict, and which only with the operator's consent.

The rules are those of ``kubectl drain``. Static Pods stop with their host, and a DaemonSet would
recreate its Pod, so a drain ignores both. The eviction of a Pod that has no controller, or that
keeps data on the Node's disk, loses the Pod or its data permanently.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from metalk8s_expand.clients.kubernetes.types import PodObject
from metalk8s_expand.sanitize import sanitize

Object = Mapping[str, Any]
Pod = TypeVar("Pod", bound=Object)

# Namespace and name of a claim.
Claim = tuple[str, str]

MIRROR = "kubernetes.io/config.mirror"
CORDON_TAINT = "node.kubernetes.io/unschedulable"
FINISHED_PHASES = ("Succeeded", "Failed")


@dataclass(frozen=True)
class AllowedLosses:
    """The losses that the operator allows, each by its own option.

    ``volumes`` allows the removal of a node that has Volumes of the storage operator.
    """

    delete_emptydir_data: bool = False
    delete_bare_pods: bool = False
    delete_local_volumes: bool = False
    volumes: bool = False


@dataclass(frozen=True)
class Obstacle:
    """Why a Pod may not be evicted without the operator's consent."""

    reason: str
    # The argument of remove_node that gives the consent.
    option: str

    def __str__(self) -> str:
        return f"{self.reason}: {self.option}=True"


def select_pods_to_evict(pods: Iterable[PodObject]) -> list[PodObject]:
    """Return the Pods that a drain must evict."""
    return [
        pod
        for pod in pods
        if MIRROR not in (_metadata(pod).get("annotations") or {})
        and (has_finished(pod) or get_controller_kind(pod) != "DaemonSet")
    ]


def find_obstacles(
    pods: Iterable[PodObject], allowed: AllowedLosses, local_claims: Collection[Claim] = ()
) -> list[Obstacle]:
    """Return why these Pods may not be evicted. A Pod that is already terminating is no obstacle.

    ``local_claims`` are the claims whose volumes are on disks of this node.
    """
    problems = []
    for pod in select_pods_to_evict(pods):
        if is_terminating(pod):
            continue
        if not (allowed.delete_bare_pods or has_finished(pod) or get_controller_kind(pod)):
            reason = f"Pod {format_pod_name(pod)} has no controller that would create it again"
            problems.append(Obstacle(reason, "delete_bare_pods"))
        volumes = [
            str(volume.get("name", ""))
            for volume in _volumes(pod)
            if volume.get("emptyDir") is not None
        ]
        if volumes and not (allowed.delete_emptydir_data or has_finished(pod)):
            reason = f"Pod {format_pod_name(pod)} has data in emptyDir {', '.join(volumes)}"
            problems.append(Obstacle(reason, "delete_emptydir_data"))
        local = [claim[1] for claim in list_claims(pod) if claim in local_claims]
        if local and not allowed.delete_local_volumes:
            reason = (
                f"Pod {format_pod_name(pod)} uses the claim {', '.join(local)} on a disk of this"
                " node"
            )
            problems.append(Obstacle(reason, "delete_local_volumes"))
    return problems


def list_claims(pod: PodObject) -> list[Claim]:
    """Return the PersistentVolumeClaims of a Pod.

    The claim of a generic ephemeral volume is named after the Pod and the volume.
    """
    namespace = str(_metadata(pod).get("namespace", ""))
    own = _metadata(pod).get("name", "")
    pod_claims = []
    for volume in _volumes(pod):
        if volume.get("persistentVolumeClaim"):
            name = str(volume["persistentVolumeClaim"].get("claimName", ""))
            pod_claims.append((namespace, name))
        elif volume.get("ephemeral"):
            pod_claims.append((namespace, f"{own}-{volume.get('name', '')}"))
    return pod_claims


def format_pod_name(pod: PodObject) -> str:
    return f"{_metadata(pod).get('namespace', '')}/{_metadata(pod).get('name', '')}"


def get_pod_identity(pod: PodObject) -> str:
    """Return the UID of a Pod (or its title), because a new Pod can have the name of an old one."""
    return str(_metadata(pod).get("uid") or format_pod_name(pod))


def is_terminating(pod: PodObject) -> bool:
    return bool(_metadata(pod).get("deletionTimestamp"))


def get_controller_kind(pod: PodObject) -> str:
    """Return the kind of the controller that would recreate the Pod; empty if there is none."""
    return str(_controller_reference(pod).get("kind", ""))


def describe_owner(pod: PodObject) -> str:
    """Return the kind and name of the Pod's controller, or of the Pod if it has none."""
    reference = _controller_reference(pod)
    if not reference:
        return f"Pod {format_pod_name(pod)}"
    return sanitize(f"{reference['kind']} {_metadata(pod)['namespace']}/{reference['name']}")


def tolerates_cordon(pod: PodObject) -> bool:
    """Return whether the scheduler may bind the Pod to a cordoned Node."""
    for toleration in (pod.get("spec") or {}).get("tolerations") or ():
        key = toleration.get("key")
        matches_key = key == CORDON_TAINT or (not key and toleration.get("operator") == "Exists")
        if matches_key and toleration.get("effect") in (None, "", "NoSchedule"):
            return True
    return False


def has_finished(pod: PodObject) -> bool:
    return (pod.get("status") or {}).get("phase") in FINISHED_PHASES


def _controller_reference(pod: PodObject) -> Object:
    owners: Sequence[Object] = _metadata(pod).get("ownerReferences") or ()
    return next((owner for owner in owners if owner.get("controller")), {})


def _volumes(pod: PodObject) -> Sequence[Object]:
    return (pod.get("spec") or {}).get("volumes") or ()


def _metadata(pod: PodObject) -> Object:
    return pod.get("metadata") or {}
