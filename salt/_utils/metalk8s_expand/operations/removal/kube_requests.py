"""Kubernetes API calls about a departing Node's volumes."""

from __future__ import annotations

from typing import cast

from metalk8s_expand.cluster.workloads.loss_rules import PersistentVolumeObject
from metalk8s_expand.cluster.workloads.prediction import PERSISTENT_VOLUMES
from metalk8s_expand.platform.kubernetes.client import Kube, drop_managed_fields, explain_forbidden

ATTACHMENTS = "/apis/storage.k8s.io/v1/volumeattachments"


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
