"""What an expansion asks of a deployment."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.traits import Adjustments, PreparationStates, Traits
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.problems import Problem
from metalk8s_expand.platform.salt.minions import Minions
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.reports.schema import FollowUpData


@dataclass(frozen=True)
class AdjustmentPlan:
    """How to deploy some nodes without disrupting the cluster. The keys are node names."""

    adjustments: Mapping[str, Adjustments] = field(default_factory=dict)
    blockers: Mapping[str, Problem] = field(default_factory=dict)
    # The disruptions that cannot be avoided.
    warnings: Sequence[Problem] = ()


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

    def predict_side_effects(
        self, cluster: ClusterContext, nodes: Sequence[NodeSpec], current: Mapping[str, NodeObject]
    ) -> list[Problem]:
        """Return how add-ons react once these nodes are registered as they are declared."""
        return []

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
    ) -> list[Problem]:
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
        self, cluster: ClusterContext, nodes_by_role: Mapping[str, Sequence[NodeSpec]]
    ) -> list[FollowUpData]:
        """Return what is left to the operator now that these nodes have taken on these roles."""
        return []
