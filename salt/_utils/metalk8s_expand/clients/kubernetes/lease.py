"""Read and write the Lease that serves as the lock of a run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from metalk8s_expand.clients.kubernetes.api import JsonObject, KubeApi
from metalk8s_expand.clients.kubernetes.metadata import LEASE_NAME, LEASE_NAMESPACE


class LeaseClient:
    """The Lease that one run holds at a time.

    Every write is a compare-and-swap. It raises ConflictError when another process wrote first.
    """

    def __init__(self, kube: KubeApi) -> None:
        self._kube = kube
        self._all = f"/apis/coordination.k8s.io/v1/namespaces/{LEASE_NAMESPACE}/leases"
        self._one = f"{self._all}/{LEASE_NAME}"

    def get(self) -> JsonObject | None:
        """Return the current Lease: without a resourceVersion the API reads from etcd's quorum."""
        return self._kube.request("GET", self._one)

    def create(self, body: Mapping[str, Any]) -> JsonObject | None:
        """Create the Lease if it does not exist."""
        return self._kube.request("POST", self._all, body)

    def update(self, body: Mapping[str, Any]) -> JsonObject | None:
        """Replace only the version that ``body`` names. Return None when the Lease was deleted."""
        return self._kube.request("PUT", self._one, body)
