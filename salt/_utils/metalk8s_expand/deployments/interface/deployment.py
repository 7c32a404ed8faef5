"""What the rest of the library can ask of a deployment."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.cluster.certificates.expiry import Renewal
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.deployments.interface.host_profile import HostProfile, HostRequirements
from metalk8s_expand.deployments.interface.installer import Installer
from metalk8s_expand.runs.operation import Operation

# Returns the master's pillar. Compiling it is slow, so it is deferred and the caller caches it.
PillarReader = Callable[[], Mapping[str, Any]]


@dataclass(frozen=True)
class ProxyScope:
    """The nodes that an update of the API proxies concerns."""

    # No other node's proxy is touched.
    planned: frozenset[str]
    # These were up during planning, so it is a failure if they are down now.
    required: frozenset[str] = frozenset()
    # The plan has announced a restart for these, in case a reload cannot work.
    restartable: frozenset[str] = frozenset()
    # The masters that this run has added and verified. A proxy without them is outdated.
    new_masters: frozenset[str] = frozenset()
    # The nodes whose deployment has failed. A proxy need not list their API servers.
    failed: frozenset[str] = frozenset()
    # A master whose API server is about to stop. A proxy retries a refused connection, but not one
    # that a stopping server has just accepted. Proxies that cannot be reloaded wait until the end.
    stopping: str | None = None


class Deployment(ABC):
    """The data and operations of one deployment. It has no state of its own.

    A method without a version applies to all nodes of this deployment, and ignores the others.
    """

    host_profile: HostProfile
    installer: Installer

    @abstractmethod
    def ensure_supported(self, cluster: ClusterContext, settings: Settings) -> None:
        """Raise SettingsError if the declaration asks for something that it cannot deploy."""

    @abstractmethod
    def read_host_requirements(
        self, cluster: ClusterContext, version: str, read_pillar: PillarReader
    ) -> HostRequirements:
        """Return what this version adds to ``host_profile``. May raise UnreachableError."""

    @abstractmethod
    def monitors_pod_network(self, cluster: ClusterContext, version: str) -> bool:
        """Return whether Nodes of this version should report on their Pod network."""

    @abstractmethod
    def select_test_image(
        self, cluster: ClusterContext, version: str, node: str, read_pillar: PillarReader
    ) -> str:
        """Return an image with a shell and ``wget`` that the node can run without the internet."""

    @abstractmethod
    def describe_renewal(self, cluster: ClusterContext, version: str) -> Renewal:
        """Return how an operator renews the certificates of this version."""

    @abstractmethod
    def find_pending_proxies(self, cluster: ClusterContext) -> list[str]:
        """Return the nodes whose API proxy needs an update now."""

    @abstractmethod
    def update_proxies(self, operation: Operation, scope: ProxyScope) -> None:
        """Update the API proxies that need it, and pass the outcome to ``record_update``."""
