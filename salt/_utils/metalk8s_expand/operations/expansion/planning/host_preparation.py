"""Decide which hosts of an expansion are prepared already, and which the run prepares."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import prepared_hosts
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.operations.expansion.planning.builder import add_prepare_step
from metalk8s_expand.operations.expansion.planning.plan import NodePlan
from metalk8s_expand.operations.expansion.step_table import NEVER_DEPLOYED, PREPARE_STEP
from metalk8s_expand.platform.messages import Hint, Problem, build_command, label_with_node
from metalk8s_expand.platform.salt.minions import find_unreachable_minions
from metalk8s_expand.runs.steps import PlannedStep, StepName


@dataclass(frozen=True)
class NewHosts:
    """The state of the hosts that have never been deployed."""

    # What each host lacks, or None if it is prepared. Hosts that cannot be prepared are absent.
    gaps: Mapping[str, str | None]
    # The hosts that an earlier run has begun to prepare.
    recorded: Collection[str]

    def add_preparation(self, node_plan: NodePlan, is_in_pillar: bool) -> NodePlan:
        """Return the node's plan with its prepare step, or marked as prepared."""
        if node_plan.name not in self.gaps:
            return _prepare_in_turn(node_plan)
        gap = self.gaps[node_plan.name]
        if gap is None:
            return replace(node_plan, is_prepared=True)
        # Until it has a Node, the states cannot find a host that is not in the pillar.
        if node_plan.adjustments.preparation is None or not is_in_pillar:
            return _prepare_in_turn(node_plan)
        was_prepared = node_plan.name in self.recorded
        return add_prepare_step(replace(node_plan, was_prepared=was_prepared), gap)

    def list_warnings(self, node_plans: Iterable[NodePlan]) -> list[Problem]:
        return [
            _describe_unchecked_host(each.name)
            for each in node_plans
            if each.name in self.recorded and each.traits.uses_salt_ssh
            if not each.is_prepared and not each.prepares_ahead
        ]


def inspect_new_hosts(
    cluster: ClusterContext, snapshot: ClusterSnapshot, node_plans: Iterable[NodePlan]
) -> NewHosts:
    new = {
        each.name: each.node
        for each in node_plans
        if each.has_step(StepName.DEPLOY) and not each.is_deployed
    }
    if not new:
        return NewHosts({}, ())
    records = prepared_hosts.read(cluster, snapshot.nodes, list(new), snapshot.removed)
    gaps = {name: record.explain_gap(new[name]) for name, record in records.items()}
    minions = cluster.minions()
    if prepared := [name for name, gap in gaps.items() if gap is None]:
        gaps.update(find_unreachable_minions(minions, prepared))
    # With both a Node and a minion, a waiting master would enter the other nodes' API proxies.
    unrecorded = new.keys() - records.keys() - snapshot.nodes.keys()
    # An accepted minion may be a former or half-deployed node, with a kubelet and certificates.
    blank = unrecorded - minions.accepted(
        cluster.keys().public_keys(unrecorded - {snapshot.removed})
    )
    gaps.update(dict.fromkeys(blank, NEVER_DEPLOYED))

    return NewHosts(gaps, records.keys())


def _prepare_in_turn(node_plan: NodePlan) -> NodePlan:
    """Put the prepare step right before the deployment, if it cannot run ahead.

    The deployment could do the same work, but programs rely on the step and its events.
    """
    # The software depends on the roles, and only the deploy step labels the Node with new ones.
    if not node_plan.adjustments.has_preparation_sls or node_plan.role_change.added:
        return node_plan
    steps = []
    for planned in node_plan.steps:
        if planned.name == StepName.DEPLOY:
            steps.append(PlannedStep(PREPARE_STEP, planned.reason))
        steps.append(planned)
    return replace(node_plan, steps=tuple(steps))


def _describe_unchecked_host(name: str) -> Problem:
    message = Hint(
        "this run cannot prepare it again, and deploy_node skips its own checks of a host that has"
        " a minion; to get those checks, first run: ",
        build_command("remove_node", name),
    )
    return label_with_node("preparation-outdated", name, message)
