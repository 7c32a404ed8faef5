"""Pods and Pod volumes, as the Kubernetes API returns them."""

from __future__ import annotations

from typing import Any


def pod(
    name: str = "p", owner: str = "ReplicaSet", *volumes: dict[str, Any], **changes: Any
) -> dict[str, Any]:
    """Return a running Pod. ``owner`` is the kind of its controller, or empty for a bare Pod.

    ``changes`` are added to its status, except for ``metadata``, which is added to its metadata.
    """
    reference = {"apiVersion": "apps/v1", "kind": owner, "name": "o", "uid": "uid-o"}
    owners = [{**reference, "controller": True}] if owner else []
    metadata = {
        "name": name,
        "namespace": "ns",
        "uid": f"uid-{name}",
        "ownerReferences": owners,
        **changes.pop("metadata", {}),
    }
    return {
        "metadata": metadata,
        "spec": {"volumes": list(volumes)},
        "status": {
            "phase": "Running",
            "conditions": [{"type": "Ready", "status": "True"}],
            **changes,
        },
    }


EMPTY = {"name": "scratch", "emptyDir": {}}

CLAIM = {"name": "data", "persistentVolumeClaim": {"claimName": "data"}}
