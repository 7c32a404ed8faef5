"""Read the metadata and timestamps of Kubernetes objects."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timezone
from typing import Any

from metalk8s_expand.platform.kubernetes.types import (
    ApiObject,
    ManagedFieldsEntry,
    NodeObject,
    ObjectMeta,
    TaintData,
)

JsonMapping = Mapping[str, Any]

FIELD_MANAGER = "metalk8s-expand"
SYSTEM_NAMESPACE = "kube-system"
# The Lease of the lock.
LEASE_NAMESPACE = SYSTEM_NAMESPACE
LEASE_NAME = "metalk8s-expand"


def get_name(obj: ApiObject | JsonMapping) -> str:
    return str(get_metadata(obj).get("name", ""))


def get_uid(obj: ApiObject | JsonMapping) -> str:
    return str(get_metadata(obj).get("uid") or "")


def get_labels(obj: ApiObject | JsonMapping) -> Mapping[str, str]:
    return get_metadata(obj).get("labels") or {}


def get_annotations(obj: ApiObject | JsonMapping) -> Mapping[str, str]:
    return get_metadata(obj).get("annotations") or {}


def get_taints(node_obj: NodeObject) -> Sequence[TaintData]:
    return (node_obj.get("spec") or {}).get("taints") or ()


def get_metadata(obj: ApiObject | JsonMapping) -> ObjectMeta:
    return obj.get("metadata") or {}


def is_cordon_manager(entry: ManagedFieldsEntry) -> bool:
    fields = entry.get("fieldsV1") or {}
    return "f:unschedulable" in (fields.get("f:spec") or {})


def format_micro_time(now: float) -> str:
    """Format a Unix time as a Kubernetes MicroTime, such as ``2024-05-01T12:00:00.000000Z``."""
    return datetime.fromtimestamp(now, timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def parse_timestamp(text: str) -> float:
    """Convert a Kubernetes timestamp to a Unix time. Raises ValueError if it is malformed."""
    # Python 3.10 does not accept the suffix Z.
    return datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp()
