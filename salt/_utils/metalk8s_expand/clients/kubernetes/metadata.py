"""Read the metadata of Kubernetes objects."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

Object = Mapping[str, Any]

FIELD_MANAGER = "metalk8s-expand"
# The Lease that serves as the lock of a run.
LEASE_NAMESPACE = "kube-system"
LEASE_NAME = "metalk8s-expand"


def get_uid(observed: Object) -> str:
    return str(get_mapping(observed, "metadata").get("uid") or "")


def get_mapping(parent: Object, key: str) -> Object:
    """Return a section of an API object; {} if it is absent or null."""
    return parent.get(key) or {}


def get_name(node_obj: Mapping[str, Any]) -> str:
    return str((node_obj.get("metadata") or {}).get("name", ""))


def get_labels(node_obj: Mapping[str, Any]) -> Mapping[str, Any]:
    labels: Mapping[str, Any] = (node_obj.get("metadata") or {}).get("labels") or {}
    return labels
