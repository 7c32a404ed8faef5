"""Kubernetes API calls that drain a Node: its Pods, its volumes and its cordon."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from typing import cast

from metalk8s_expand.cluster.nodes.drain_rules import Claim
from metalk8s_expand.cluster.workloads import owners
from metalk8s_expand.operations.registration.node_registration import ensure_node_exists
from metalk8s_expand.operations.removal.drain.volumes import PersistentVolumeObject
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.client import Kube, drop_managed_fields, explain_forbidden
from metalk8s_expand.platform.kubernetes.types import PodObject

log = logging.getLogger(__name__)

PODS = "/api/v1/pods"
PERSISTENT_VOLUMES = "/api/v1/persistentvolumes"
ATTACHMENTS = "/apis/storage.k8s.io/v1/volumeattachments"


def list_pods(kube: Kube, node: str) -> list[PodObject]:
    """Return the Pods of all namespaces that are bound to a Node."""
    pods = kube.list_all(PODS, {"fieldSelector": f"spec.nodeName={node}"})
    return cast("list[PodObject]", pods)


def list_replicas(kube: Kube, namespace: str, selector: str) -> list[PodObject]:
    """Return the selected Pods. They only add detail, so an error yields none."""
    try:
        return owners.list_pods(kube, namespace, selector)
    except UnreachableError as error:
        log.debug("cannot list the replicas of a Pod: %s", error.message)
        return []


def list_attachments(kube: Kube) -> dict[str, list[str]]:
    """Return the names of the attached PersistentVolumes, by node. The API cannot select one."""
    volumes: dict[str, list[str]] = {}
    for attachment in kube.list_all(ATTACHMENTS):
        spec = attachment.get("spec") or {}
        source = spec.get("source") or {}
        volume = str(source.get("persistentVolumeName") or "a volume without a name")
        volumes.setdefault(spec.get("nodeName", ""), []).append(volume)
    return volumes


def list_persistent_volumes(kube: Kube) -> list[PersistentVolumeObject]:
    """Return all PersistentVolumes. The API cannot select them by node."""
    volumes = explain_forbidden(
        "list PersistentVolumes",
        lambda: kube.list_all(PERSISTENT_VOLUMES, slim=drop_managed_fields),
    )
    return cast("list[PersistentVolumeObject]", volumes)


def get_bound_volumes(kube: Kube, claims: Collection[Claim]) -> dict[Claim, PersistentVolumeObject]:
    """Return the PersistentVolume of each of these claims that has one."""
    volumes = {}
    for namespace, name in claims:
        claim = kube.get(f"/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}") or {}
        spec = claim.get("spec") or {}
        volume_name = spec.get("volumeName")
        if not volume_name:
            continue
        volume = kube.get(f"{PERSISTENT_VOLUMES}/{volume_name}")
        if volume:
            volumes[namespace, name] = cast("PersistentVolumeObject", volume)
    return volumes


def cordon(kube: Kube, name: str, uid: str, annotations: Mapping[str, str]) -> None:
    """Cordon and annotate the Node with this UID. Raises ConflictError if the Node is gone."""
    patch = {
        "metadata": {"uid": uid, "annotations": dict(annotations)},
        "spec": {"unschedulable": True},
    }
    ensure_node_exists(kube.merge_patch_node(name, patch), name)
