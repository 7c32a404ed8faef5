"""Read and write the Lease that serves as the lock of a run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from metalk8s_expand.clients.kubernetes.api import JsonObject, KubeApi
from metalk8s_expand.clients.kubernetes.metadata import LEASE_NAME, LEASE_NAMESPACE


class LeaseClient:
    """A client for the Lease that only one run can hold at a time.

    Every write is a compare-and-swap, and raises ConflictError if another process wrote first.
    """

    def __init__(self, kube: KubeApi) -> None:
        self._kube = kube
        self._collection_path = f"/apis/coordination.k8s.io/v1/namespaces/{LEASE_NAMESPACE}/leases"
        self._lease_path = f"{self._collection_path}/{LEASE_NAME}"

    def get(self) -> JsonObject | None:
        """Return the current Lease. Omitting the resourceVersion makes this a quorum read."""
        return self._kube.request("GET", self._lease_path)

    def create(self, body: Mapping[str, Any]) -> JsonObject | None:
        """Create the Lease if it does not exist."""
        return self._kube.request("POST", self._collection_path, body)

    def update(self, body: Mapping[str, Any]) -> JsonObject | None:
        """Replace the Lease at the resourceVersion in ``body``. Return None if it was deleted."""
        return self._kube.request("PUT", self._lease_path, body)
