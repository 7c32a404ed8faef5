"""Read and write the Lease of the lock."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from metalk8s_expand.platform.kubernetes.api import JsonObject, KubeApi
from metalk8s_expand.platform.kubernetes.metadata import LEASE_NAME, LEASE_NAMESPACE


class LeaseClient:
    """A client for the Lease of the lock.

    Every write is a compare-and-swap, and raises ConflictError if another process wrote first.
    """

    def __init__(self, kube: KubeApi) -> None:
        self._kube = kube
        self._collection_path = f"/apis/coordination.k8s.io/v1/namespaces/{LEASE_NAMESPACE}/leases"
        self._lease_path = f"{self._collection_path}/{LEASE_NAME}"

    def get(self) -> JsonObject | None:
        """Return the Lease, or None if it does not exist.

        The request has no resourceVersion, so the API server returns the latest state from etcd and
        never a stale one from its cache.
        """
        return self._kube.request("GET", self._lease_path)

    def create(self, body: Mapping[str, Any]) -> JsonObject | None:
        """Create the Lease and return it. Raises ConflictError if it already exists."""
        return self._kube.request("POST", self._collection_path, body)

    def update(self, body: Mapping[str, Any]) -> JsonObject | None:
        """Replace the Lease and return it, or return None if it has been deleted.

        Raises ConflictError if the resourceVersion in ``body`` is out of date.
        """
        return self._kube.request("PUT", self._lease_path, body)
