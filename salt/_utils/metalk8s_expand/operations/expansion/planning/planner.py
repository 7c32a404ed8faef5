"""Compute the plan of an expansion, without changing anything."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.health import pod_network, verification
from metalk8s_expand.cluster.health.pod_network import ANY_CONDITION
from metalk8s_expand.cluster.hosts import duplicates
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_us
from metalk8s_expand.cluster.nodes.manifest import list_kept_annotations
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.cluster.workloads.loss_rules import Consent
from metalk8s_expand.deployments.interface.deployment import AdjustmentPlan
from metalk8s_expand.deployments.interface.traits import Adjustments, Traits
from metalk8s_expand.deployments.resolver import find_role_blockers, resolve_deployment
from metalk8s_expand.operations.expansion.installers import get_installer, group_by_installer
from metalk8s_expand.operations.expansion.planning import host_conflicts, refusals
from metalk8s_expand.operations.expansion.planning.builder import (
    build_plan,
    inspect_new_hosts,
    order_nodes,
)
from metalk8s_expand.operations.expansion.planning.node_diagnosis import (
    diagnose_nodes,
    find_interrupted_upgrades,
    read_unfinished_deployments,
)
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan
from metalk8s_expand.operations.expansion.planning.repair_rules import LastDeployment, NodeDiagnosis
from metalk8s_expand.operations.expansion.planning.warnings import (
    describe_dead_peers,
    find_dead_peers,
)
from metalk8s_expand.operations.expansion.request import PlanOptions
from metalk8s_expand.operations.expansion.roles import RolePlanner
from metalk8s_expand.operations.expansion.steps import plan_preparation
from metalk8s_expand.operations.preflight import cluster_checks
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.operations.registration.blockers import find_unlabeled_member
from metalk8s_expand.operations.registration.orphaned_pods import predict_remaining_pods
from metalk8s_expand.operations.registration.ownership_store import load_records
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import raise_if_error
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_name
from metalk8s_expand.platform.messages import Hint, Notice, Text, build_command, to_notice
from metalk8s_expand.platform.salt import capacity
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.journal.record import JournalRecord, Redeployment
from metalk8s_expand.runs.plans import compute_digest, hash_request
from metalk8s_expand.runs.steps import StepName

log = logging.getLogger(__name__)

DEFAULT_OPTIONS = PlanOptions()


def compute_plan(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    settings: Settings,
    names: Sequence[str] | None,
    clock: Clock,
    options: PlanOptions = DEFAULT_OPTIONS,
    undeclared: Collection[str] = (),
) -> Plan:
    """Return the plan for the named nodes, or for all declared nodes if ``names`` is None.

    ``undeclared`` names the nodes that the command's arguments describe, instead of the pillar.

    This blocks for a few seconds if a kubelet has missed a Lease renewal or a minion does not
    respond. It connects to the hosts of unhealthy nodes over SSH to check their deployed files.
    """
    selected = settings.select_nodes(names)
    selected_names = None if names is None else [node.name for node in selected]
    records = load_records(cluster.kube, selected_names)
    observed = node_registration.RegisteredNodes(snapshot.nodes, *records)
    active, deployed = _classify_nodes(selected, snapshot.nodes)
    journal = read_journal(cluster.kube)
    last_deployments = read_unfinished_deployments(cluster, journal, [n.name for n in deployed])
    stages = _Stages(cluster, snapshot, settings, clock, journal, last_deployments)

    conditions = stages.diagnose(deployed)
    redeployments = _hash_redeployments(settings, selected) if options.redeploy else {}
    redeployed = stages.list_redeployed(redeployments, conditions)
    for name in (conditions.keys() & redeployments).difference(redeployed):
        conditions[name] = replace(conditions[name], redeploy=True)

    blockers = stages.find_blockers(active, conditions)
    blockers |= {name: observed.describe_record_error(name) for name in observed.record_errors}
    # The preflight looks for copies, together with the other faults of a host.
    joining = {node.name for node in active}
    survey = duplicates.find_duplicates(
        cluster, node_objects=snapshot.nodes, joining=joining, removed=snapshot.removed
    )
    for node in active:
        if conflict := survey.find_conflict(node):
            blockers[node.name] = conflict.problem
    for name, blocker in blockers.items():
        conditions[name] = replace(conditions.get(name, NodeDiagnosis()), blocker=blocker)

    lookups = (stages.get_traits, cluster.kube.list_cached_pods)
    draft = build_plan(settings, snapshot.nodes, names, conditions, observed.owned, *lookups)
    nodes, warnings = stages.plan_deployments(draft.nodes, undeclared)
    warnings += [each for each in survey.problems if each != blockers.get(each.node or "")]
    warnings += _describe_redeployed(redeployed)
    warnings += survey.warnings + _describe_undeclared_logins(deployed, draft, snapshot.nodes)

    verified = {name: each.role_change.verified for name, each in conditions.items()}
    plan = replace(
        draft,
        nodes=nodes,
        late_failures=_find_late_failures(last_deployments, nodes, draft.unchanged),
        unrecorded_successes=tuple(n for n, last in last_deployments.items() if last.succeeded),
        verified_roles={name: roles for name, roles in verified.items() if roles},
        overlaps_working_nodes=options.max_parallel is not None,
        allows_canary=settings.canary,
        redeployments=redeployments,
        consent=Consent(options.accept_loss),
        drain_timeout_s=options.drain_timeout_s,
        warnings=tuple(warnings),
    )
    plan = refusals.add_losses(cluster.kube, plan, snapshot.nodes, clock)
    plan = stages.predict_effects(plan)
    plan = limit_to_master_capacity(cluster, plan, plan.deploying)
    _log_plan(plan)
    return plan


@dataclass(frozen=True)
class _Stages:
    """The stages of ``compute_plan``, in their order, and the data that they share."""

    cluster: ClusterContext
    snapshot: ClusterSnapshot
    settings: Settings
    clock: Clock
    journal: JournalRecord | None
    last_deployments: Mapping[str, LastDeployment]

    def diagnose(self, deployed: Sequence[NodeSpec]) -> dict[str, NodeDiagnosis]:
        """Return each deployed node's health problems, and how its roles change."""
        if any(node.is_etcd for node in deployed):
            raise_if_error(self.snapshot.etcd_error)
        role_planner = RolePlanner(self.cluster, self.journal, self.snapshot.nodes)
        nodes = [role_planner.omit_added_roles(node) for node in deployed]
        found = diagnose_nodes(
            self.cluster, self.snapshot, self.settings, nodes, self.last_deployments, self.clock
        )
        return {n.name: role_planner.add_role_change(n, found[n.name]) for n in deployed}

    def list_redeployed(
        self, requests: Mapping[str, str], conditions: Mapping[str, NodeDiagnosis]
    ) -> list[str]:
        """Return the nodes that an unfinished run of the same request has deployed again."""
        return [
            name
            for name, node in (self.journal.nodes if self.journal else {}).items()
            if (entry := node.redeployment)
            if name in conditions and entry.belongs_to(requests.get(name), self.clock.now())
            if _is_redeployed(entry, self.snapshot.nodes[name], conditions[name])
            if name not in self.last_deployments or self.last_deployments[name].succeeded
        ]

    def find_blockers(
        self, active: Sequence[NodeSpec], conditions: Mapping[str, NodeDiagnosis]
    ) -> dict[str, Notice]:
        """Return why nodes must be rejected. ``conditions`` has the deployed ones."""
        cluster, snapshot = self.cluster, self.snapshot
        deployed = [node for node in active if node.name in conditions]
        new = [node for node in active if node.name not in conditions]
        # Any node may have a member, whatever its entry and its Node say.
        members = snapshot.members or ()
        blockers = verification.find_broken_members(cluster, snapshot, active, self.settings.nodes)
        blockers |= find_interrupted_upgrades(cluster, snapshot, deployed, conditions)
        blockers |= {
            node.name: problem
            for node in active
            if (problem := find_unlabeled_member(node, snapshot.nodes.get(node.name), members))
        }
        blockers |= host_conflicts.find_unwiped_hosts(
            self.journal, [node for node in active if node.name != snapshot.removed]
        )
        blockers |= host_conflicts.find_voter_conflicts(cluster, new, members)
        blockers |= host_conflicts.find_address_conflicts(
            cluster, self.settings, new, snapshot.nodes.values()
        )
        return blockers

    def get_traits(self, node: NodeSpec) -> Traits:
        return get_installer(self.cluster, node).traits

    def plan_deployments(
        self, drafts: Sequence[NodePlan], undeclared: Collection[str]
    ) -> tuple[tuple[NodePlan, ...], list[Notice]]:
        """Decide whether and how each node can be deployed. Return their plans and warnings."""
        cluster, snapshot, settings = self.cluster, self.snapshot, self.settings
        changing = [each.node for each in drafts if each.changes_node]
        mismatched = cluster_checks.find_version_blockers(cluster, snapshot, settings, changing)
        deploying = [
            each.node
            for each in drafts
            if each.has_step(StepName.DEPLOY) and each.name not in mismatched
        ]
        misdeclared: dict[str, Text | Notice] = {
            **find_role_blockers(cluster.files, changing),
            **cluster_checks.find_saltenv_blockers(cluster.files, deploying),
        }
        supported = [node for node in deploying if node.name not in misdeclared]
        planned = self._plan_adjustments(supported)
        rejected = {*mismatched, *misdeclared, *planned.blockers}
        accepted = [each for each in drafts if each.name not in rejected]
        hosts = inspect_new_hosts(cluster, snapshot, accepted)

        def complete(draft: NodePlan) -> NodePlan:
            name = draft.name
            if name in mismatched:
                return draft.reject(mismatched[name])
            if name in misdeclared:
                return draft.reject(misdeclared[name], is_misdeclared=True)
            adjusted = replace(draft, adjustments=planned.adjustments.get(name, Adjustments()))
            if name in planned.blockers:
                return adjusted.reject(planned.blockers[name])
            return plan_preparation(adjusted, hosts.gaps, hosts.recorded, name not in undeclared)

        node_plans = order_nodes([complete(draft) for draft in drafts])
        warnings = [*planned.warnings, *hosts.list_warnings(node_plans)]
        return node_plans, warnings

    def _plan_adjustments(self, nodes: Sequence[NodeSpec]) -> AdjustmentPlan:
        adjustments: dict[str, Adjustments] = {}
        blockers: dict[str, Notice] = {}
        warnings: list[Notice] = []
        members = self.snapshot.members or ()
        for installer, group in group_by_installer(self.cluster, nodes).items():
            planned = installer.plan_adjustments(self.cluster, self.settings, group, members)
            adjustments.update(planned.adjustments)
            blockers.update(planned.blockers)
            warnings += planned.warnings
        return AdjustmentPlan(adjustments, blockers, warnings)

    def predict_effects(self, plan: Plan) -> Plan:
        """Add the state of the Pod network, and the warnings that depend on the whole plan."""
        kube, node_objects = self.cluster.kube, list(self.snapshot.nodes.values())
        starting = [each.node for each in plan.nodes if each.enters_service]
        is_monitored = any(self.get_traits(node).network_monitor for node in starting)
        monitored = node_objects if is_monitored else []
        dead_names = find_dead_peers(kube, monitored, plan.nodes)
        network = pod_network.observe(monitored, has_dead_peers=bool(dead_names))
        plan = replace(plan, pod_network=network, mine_sources=self._list_mine_sources(network))
        new_names = [each.name for each in plan.nodes if each.steps and not each.is_registered]
        warnings = predict_remaining_pods(kube, new_names, self.snapshot.removed, self.clock)
        warnings += describe_dead_peers(dead_names, network)
        warnings += _list_pod_network_warnings(self.cluster, plan)
        return replace(plan, warnings=(*plan.warnings, *warnings))

    def _list_mine_sources(self, network: pod_network.PodNetworkStatus | None) -> frozenset[str]:
        """Return the minions whose entries in the Salt mine a deployment reads.

        MetalK8s needs the CA minion's certificates, and the addresses of the control plane. The
        network monitor of 133.0.12 to 133.0.14 also takes all its peers from the mine.
        """
        sources = [*self.snapshot.control_plane, *self.snapshot.select_nodes(roles.ETCD)]
        if network and network.counts_unfinished:
            sources = list(self.snapshot.nodes.values())
        names = [get_name(node_obj) for node_obj in sources if health.is_deployed(node_obj)]
        return frozenset(filter(None, [*names, self.settings.ca_minion]))


def _classify_nodes(
    selected: Sequence[NodeSpec], node_objects: Mapping[str, NodeObject]
) -> tuple[list[NodeSpec], list[NodeSpec]]:
    """Return the nodes that are not terminating, and those of them that are deployed."""
    # A terminating Node is rejected anyway, so neither its host nor its minion is queried.
    active = [n for n in selected if not termination.is_terminating(node_objects.get(n.name))]
    deployed = [node for node in active if health.is_deployed(node_objects.get(node.name, {}))]
    log.debug(
        "planning %d nodes: %d deployed, %d new, %d terminating",
        len(selected),
        len(deployed),
        len(active) - len(deployed),
        len(selected) - len(active),
    )
    return active, deployed


def _hash_redeployments(settings: Settings, nodes: Sequence[NodeSpec]) -> dict[str, str]:
    request = compute_digest({"nodes": sorted(node.name for node in nodes)})
    return {node.name: hash_request(settings, [node.name], request) for node in nodes}


def _is_redeployed(entry: Redeployment, node_obj: NodeObject, condition: NodeDiagnosis) -> bool:
    """Return whether a successful deployment is verified, or still held for this run to verify."""
    is_intact = not condition.problems and not condition.role_change.added
    return is_intact and entry.is_started and (entry.is_verified or is_cordoned_by_us(node_obj))


def _describe_redeployed(names: Sequence[str]) -> list[Notice]:
    message = (
        f"an unfinished run of this request has already deployed {format_first_names(names)}"
        " again, so that is not repeated"
    )
    return [to_notice(message)] if names else []


def _describe_undeclared_logins(
    nodes: Iterable[NodeSpec], plan: Plan, node_objects: Mapping[str, NodeObject]
) -> list[Notice]:
    deploying = plan.deploying
    names = [
        node.name
        for node in nodes
        if node.name not in deploying and list_kept_annotations(node, node_objects[node.name])
    ]
    if not names:
        return []
    message = Hint(
        f"the declaration omits SSH settings of {format_first_names(names)}. Their annotations"
        " stay for MetalK8s, but expand logs in without them; copy them from: ",
        build_command("declare"),
    )
    return [Notice("ssh-settings-undeclared", message)]


def _list_pod_network_warnings(cluster: ClusterContext, plan: Plan) -> list[Notice]:
    """Warn if the Pod network's monitor slows the run down, or should be reporting but is not."""
    monitored = [node_plan for node_plan in plan.nodes if node_plan.traits.network_monitor]
    versions = {node_plan.node.version for node_plan in monitored}
    network = plan.pod_network
    has_monitor = any(
        resolve_deployment(cluster, version).monitors_pod_network(cluster, version)
        for version in versions
    )
    starting = plan.only(plan.new_nodes).concurrency
    if network and starting > 1 and not network.tolerates_unfinished(starting):
        warning = (
            "fewer nodes are deployed at once until the cluster has grown, because MetalK8s would"
            " count the unfinished nodes as unreachable"
        )
        return [to_notice(warning)]
    if network is None and has_monitor:
        warning = (
            "cannot verify that the new nodes reach the existing Pods: no Node reports"
            f" {ANY_CONDITION}; check {monitored[0].traits.network_monitor}"
        )
        return [to_notice(warning)]
    return []


def limit_to_master_capacity(cluster: ClusterContext, plan: Plan, names: Collection[str]) -> Plan:
    """Lower ``max_parallel`` if the master cannot work on that many of these nodes at once."""
    desired = plan.only(names).concurrency
    limit = capacity.find_deployment_limit(cluster.opts, desired)
    if not limit:
        return plan
    plan = plan.limit_concurrency(limit.maximum)
    actual = plan.only(names).concurrency
    warning = Hint(
        f"the master deploys {actual} of these nodes at a time, not {desired}: {limit.reason};"
        f" for {desired}, ",
        limit.hint,
    )
    log.debug("%s", warning)
    return replace(plan, capacity_warning=to_notice(warning))


def _find_late_failures(
    last_deployments: Mapping[str, LastDeployment],
    node_plans: Iterable[NodePlan],
    unchanged: Iterable[str],
) -> dict[str, str]:
    """Return the job of each node that works although its last deployment has failed."""
    working = set(unchanged)
    for node_plan in node_plans:
        if node_plan.has_step(StepName.DEPLOY):
            continue
        if node_plan.changes_node and not node_plan.problems and not node_plan.role_change.reverted:
            working.add(node_plan.name)
    return {
        name: last.job
        for name, last in last_deployments.items()
        if last.succeeded is False and name in working
    }


def _log_plan(plan: Plan) -> None:
    """Log the planning decisions, with one line for all nodes that have the same steps."""
    names_by_steps: dict[str, list[str]] = {}
    for node_plan in plan.nodes:
        steps = ", ".join(step.name for step in node_plan.steps) or "rejected"
        names_by_steps.setdefault(steps, []).append(node_plan.name)
    for steps, names in names_by_steps.items():
        log.debug("plan for %s: %s", format_first_names(names), steps)
    log.debug(
        "plan: %d unchanged, max_parallel=%d, workers_wait=%s, canary=%s",
        len(plan.unchanged),
        plan.max_parallel,
        plan.workers_wait,
        plan.canary,
    )
