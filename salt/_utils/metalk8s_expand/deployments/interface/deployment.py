"""What the rest of the library can ask of a deployment."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.cluster.certificates.expiry import Renewal
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.host_profile import HostProfile, HostRequirements
from metalk8s_expand.deployments.interface.traits import Adjustments, PreparationStates, Traits
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.messages import Notice
from metalk8s_expand.platform.salt.minions import Minions
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.operation import Operation
from metalk8s_expand.runs.reports.report import FollowUpData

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
    # Their minions did not respond during planning, so their proxies wait for a later run.
    silent: frozenset[str] = frozenset()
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
    def find_pending_proxies(
        self, cluster: ClusterContext, only: Container[str] | None
    ) -> list[str]:
        """Return the nodes whose proxy needs an update. Those outside ``only`` may be missed."""

    @abstractmethod
    def update_proxies(self, operation: Operation, scope: ProxyScope) -> None:
        """Update the API proxies that need it, and pass the outcome to ``record_update``."""


@dataclass(frozen=True)
class AdjustmentPlan:
    """How to deploy some nodes without disrupting the cluster. The keys are node names."""

    adjustments: Mapping[str, Adjustments] = field(default_factory=dict)
    blockers: Mapping[str, Notice] = field(default_factory=dict)
    # The disruptions that cannot be avoided.
    warnings: Sequence[Notice] = ()


class Installer:
    """The part of a deployment that adds nodes. The defaults suit states that need no help."""

    def __init__(self, traits: Traits) -> None:
        self.traits = traits

    def plan_adjustments(
        self,
        cluster: ClusterContext,
        settings: Settings,
        nodes: Sequence[NodeSpec],
        members: Sequence[Member],
    ) -> AdjustmentPlan:
        """Decide which states to skip or postpone for these nodes, and how they join etcd."""
        return AdjustmentPlan()

    def set_up_preparation(
        self, run: RunContext, node: NodeSpec, states: PreparationStates
    ) -> Mapping[str, object]:
        """Provide the SLS that prepares this host, and return its ``orchestrate`` pillar."""
        return {}

    def check_prepared_hosts(
        self, cluster: ClusterContext, nodes: Sequence[NodeSpec]
    ) -> dict[str, str]:
        """Run the checks that the states skip on a prepared host. Return the failures by name."""
        return {}

    def check_new_host(
        self, run: RunContext, settings: Settings, node: NodeSpec, states: PreparationStates
    ) -> list[Notice]:
        """Run the deployment's host check over SSH, which may install Python on the host."""
        return []

    def read_kubelet_version(self, cluster: ClusterContext, version: str) -> str | None:
        """Return the version of the kubelet that this saltenv installs, if it states one."""
        return None

    def explain_unfinished(self, node_obj: NodeObject) -> str | None:
        """Return why the states' own marks on a Node show that they have not finished, or None."""
        return None

    def clear_salt_leftovers(self, run: RunContext, settings: Settings, node: NodeSpec) -> None:
        """Clear what Salt has left on the host, if it would break the states."""

    def clear_stale_etcd(
        self, run: RunContext, settings: Settings, node: NodeSpec, leftovers: Sequence[str] | None
    ) -> None:
        """Clear what would keep a new etcd member from starting on the host, which has none now.

        ``leftovers`` has the paths that the preflight found, or is None if it could not check.
        """

    def read_chosen_address(self, minions: Minions, name: str) -> str | None:
        """Return the node's control-plane address, if the states have chosen one themselves."""
        return None

    def find_follow_up(
        self,
        cluster: ClusterContext,
        nodes_by_role: Mapping[str, Sequence[NodeSpec]],
        keeps_disks: bool,
    ) -> list[FollowUpData]:
        """Return what is left to the operator now that these nodes have taken on these roles."""
        return []
