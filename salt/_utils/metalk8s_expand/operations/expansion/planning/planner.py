"""Compute the plan of an expansion, without changing anything."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeVar

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.health import pod_network, verification
from metalk8s_expand.cluster.hosts import duplicates, prepared_hosts
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_us
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.cluster.workloads.loss_rules import Consent
from metalk8s_expand.deployments.resolver import find_role_blockers
from metalk8s_expand.operations.expansion.installers import get_installer, group_by_installer
from metalk8s_expand.operations.expansion.planning import (
    host_conflicts,
    node_diagnosis,
    refusals,
    warnings,
)
from metalk8s_expand.operations.expansion.planning.builder import build_plan, choose_steps
from metalk8s_expand.operations.expansion.planning.plan import NEVER_DEPLOYED, NodePlan, Plan
from metalk8s_expand.operations.expansion.planning.repair_rules import LastDeployment, NodeDiagnosis
from metalk8s_expand.operations.expansion.request import PlanOptions
from metalk8s_expand.operations.expansion.roles import RolePlanner
from metalk8s_expand.operations.preflight import cluster_checks
from metalk8s_expand.operations.registration.blockers import find_unlabeled_member
from metalk8s_expand.operations.registration.ownership_store import load_records
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import raise_if_error
from metalk8s_expand.platform.kubernetes.objects import get_name
from metalk8s_expand.platform.messages import Hint, Notice, Text, join_hints, to_notice
from metalk8s_expand.platform.salt import capacity
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.journal.record import JournalRecord
from metalk8s_expand.runs.plans import compute_digest, hash_request
from metalk8s_expand.runs.steps import StepName

log = logging.getLogger(__name__)

AnyPlan = TypeVar("AnyPlan", bound=Plan)


@dataclass
class Planner:
    cluster: ClusterContext
    snapshot: ClusterSnapshot
    settings: Settings
    clock: Clock
    # The risks that planning has come across.
    risks: list[Notice] = field(default_factory=list)

    def compute(
        self, names: Sequence[str] | None, options: PlanOptions, undeclared: Collection[str] = ()
    ) -> Plan:
        """Return the plan for the named nodes, or for all declared nodes if ``names`` is None.

        ``undeclared`` names the nodes that the command's arguments describe, instead of the pillar.

        This blocks for a few seconds if a kubelet or a minion does not respond, and logs in to the
        hosts of unhealthy nodes.
        """
        cluster, settings, node_objects = self.cluster, self.settings, self.snapshot.nodes
        selected = settings.select_nodes(names)
        owned, corrupt = load_records(cluster.kube, names and [node.name for node in selected])
        # A terminating Node is rejected anyway, so neither its host nor its minion is queried.
        active = [n for n in selected if not termination.is_terminating(node_objects.get(n.name))]
        deployed = [node for node in active if health.is_deployed(node_objects.get(node.name, {}))]
        journal = read_journal(cluster.kube)
        last = node_diagnosis.read_unfinished_deployments(
            cluster, journal, [node.name for node in deployed]
        )

        diagnoses = self._diagnose(deployed, journal, last)
        redeployments = _hash_redeployments(settings, selected) if options.redeploy else {}
        for name in self._select_redeployments(redeployments, diagnoses, journal, last):
            diagnoses[name] = replace(diagnoses[name], redeploy=True)
        blockers = self._find_blockers(active, diagnoses, journal)
        blockers |= {
            name: to_notice(join_hints([e.message, e.hint])) for name, e in corrupt.items()
        }
        blockers |= self._find_duplicates(active)
        for name, blocker in blockers.items():
            diagnoses[name] = replace(diagnoses.get(name, NodeDiagnosis()), blocker=blocker)

        list_pods = cluster.kube.list_cached_pods
        plan = build_plan(settings, node_objects, names, diagnoses, owned, list_pods)
        nodes = self._plan_preparations(self._plan_deployments(plan.nodes), undeclared)
        verified = {name: each.role_change.verified for name, each in diagnoses.items()}
        plan = replace(
            plan,
            nodes=tuple(sorted(nodes, key=_rank)),
            consent=Consent(options.accept_loss),
            drain_timeout_s=options.drain_timeout_s,
            redeployments=redeployments,
            overlaps_working_nodes=options.max_parallel is not None,
            allows_canary=settings.canary,
            unrecorded_successes=tuple(name for name, each in last.items() if each.succeeded),
            verified_roles={name: added for name, added in verified.items() if added},
        )
        self.risks += warnings.describe_late_failures(settings, plan, last)
        plan = refusals.add_losses(cluster.kube, plan, node_objects, self.clock)
        plan = self._observe_pod_network(plan)
        deploying = plan.only(plan.deploying)
        # Only one control-plane node joins at a time, but their hosts are prepared together.
        parallel = len(deploying.workers) - len(deploying.serial_workers)
        parallel += sum(each.prepares_ahead for each in deploying.control_plane)
        beside = bool(deploying.control_plane)
        log.debug("planned %d nodes, of which %d to deploy", len(selected), len(deploying.nodes))
        return self.fit_to_master(plan, min(parallel, len(deploying.nodes) - beside), beside)

    def fit_to_master(self, plan: AnyPlan, parallel: int, beside: int = 0) -> AnyPlan:
        """Lower ``max_parallel`` if the Salt master cannot run that many orchestrations.

        It applies to ``parallel`` nodes, and others run ``beside`` them.
        """
        desired = min(plan.max_parallel, parallel) + beside
        limit = capacity.find_deployment_limit(self.cluster.opts, desired)
        if not limit or plan.max_parallel == 1:
            return plan
        message = f"the master deploys {limit.maximum} of these nodes at a time, not {desired}"
        self.risks.append(
            to_notice(Hint(f"{message}: {limit.reason}; for {desired}, ", limit.hint))
        )
        lowered = max(1, limit.maximum - beside)
        return replace(plan, max_parallel=lowered, requested_parallel=plan.max_parallel)

    def _diagnose(
        self,
        deployed: Sequence[NodeSpec],
        journal: JournalRecord | None,
        last: Mapping[str, LastDeployment],
    ) -> dict[str, NodeDiagnosis]:
        if any(node.is_etcd for node in deployed):
            raise_if_error(self.snapshot.etcd_error)
        role_planner = RolePlanner(self.cluster, journal, self.snapshot.nodes)
        nodes = [role_planner.omit_added_roles(node) for node in deployed]
        found = node_diagnosis.diagnose_nodes(
            self.cluster, self.snapshot, self.settings, nodes, last, self.clock
        )
        return {n.name: role_planner.add_role_change(n, found[n.name]) for n in deployed}

    def _select_redeployments(
        self,
        requests: Mapping[str, str],
        diagnoses: Mapping[str, NodeDiagnosis],
        journal: JournalRecord | None,
        last: Mapping[str, LastDeployment],
    ) -> set[str]:
        """Omit the nodes that an unfinished run of the same request has already deployed again."""

        def is_done(name: str) -> bool:
            entry = journal.get(name).redeployment if journal else None
            return bool(
                entry
                and entry.is_started
                and entry.belongs_to(requests[name], self.clock.now())
                and (name not in last or last[name].succeeded)
                # If it is still held, this run verifies it.
                and (entry.is_verified or is_cordoned_by_us(self.snapshot.nodes[name]))
                and not (diagnoses[name].problems or diagnoses[name].role_change.added)
            )

        names = diagnoses.keys() & requests
        done = sorted(filter(is_done, names))
        self.risks += warnings.describe_redeployed(done)
        return names.difference(done)

    def _find_blockers(
        self,
        active: Sequence[NodeSpec],
        diagnoses: Mapping[str, NodeDiagnosis],
        journal: JournalRecord | None,
    ) -> dict[str, Notice]:
        """Of several reasons to reject a node, the last counts."""
        cluster, snapshot, settings = self.cluster, self.snapshot, self.settings
        deployed = [node for node in active if node.name in diagnoses]
        new = [node for node in active if node.name not in diagnoses]
        staying = [node for node in active if node.name != snapshot.removed]
        # Any node may have a member, whatever its entry and its Node say.
        members = snapshot.members or ()
        return {
            **verification.find_broken_members(cluster, snapshot, active, settings.nodes),
            **node_diagnosis.find_interrupted_upgrades(cluster, snapshot, deployed, diagnoses),
            **{
                node.name: problem
                for node in active
                if (problem := find_unlabeled_member(node, snapshot.nodes.get(node.name), members))
            },
            **host_conflicts.find_unwiped_hosts(journal, staying),
            **host_conflicts.find_voter_conflicts(cluster, new, members),
            **host_conflicts.find_address_conflicts(
                cluster, settings, new, snapshot.nodes.values()
            ),
        }

    def _find_duplicates(self, active: Sequence[NodeSpec]) -> dict[str, Notice]:
        """The preflight looks for copies of a host, together with its other faults."""
        survey = duplicates.find_duplicates(
            self.cluster,
            node_objects=self.snapshot.nodes,
            joining={node.name for node in active},
            removed=self.snapshot.removed,
        )
        blockers = {n.name: found.problem for n in active if (found := survey.find_conflict(n))}
        self.risks += [each for each in survey.problems if each != blockers.get(each.node or "")]
        self.risks += survey.warnings
        return blockers

    def _plan_deployments(self, drafts: Sequence[NodePlan]) -> list[NodePlan]:
        """Reject the nodes that their saltenv cannot deploy, and say how it deploys the others."""
        cluster, snapshot, settings = self.cluster, self.snapshot, self.settings
        plans = {each.name: each for each in drafts}

        def list_deploying() -> list[NodeSpec]:
            return [each.node for each in plans.values() if each.has_step(StepName.DEPLOY)]

        changing = [each.node for each in drafts if each.changes_node]
        mismatched = cluster_checks.find_version_blockers(cluster, snapshot, settings, changing)
        plans |= {name: plans[name].reject(blocker) for name, blocker in mismatched.items()}
        misdeclared: dict[str, Text | Notice] = {
            **find_role_blockers(cluster.files, changing),
            **cluster_checks.find_saltenv_blockers(cluster.files, list_deploying()),
        }
        for name, mistake in misdeclared.items():
            plans[name] = plans[name].reject(mistake, is_misdeclared=True)
        for installer, nodes in group_by_installer(cluster, list_deploying()).items():
            planned = installer.plan_adjustments(cluster, settings, nodes, snapshot.members or ())
            self.risks += planned.warnings
            for node in nodes:
                each = replace(plans[node.name], traits=installer.traits)
                each = replace(
                    each, adjustments=planned.adjustments.get(node.name, each.adjustments)
                )
                plans[node.name] = each.reject(planned.blockers.get(node.name))
        return list(plans.values())

    def _plan_preparations(
        self, drafts: Sequence[NodePlan], undeclared: Collection[str]
    ) -> Sequence[NodePlan]:
        """Find out which new hosts are prepared, and which can be before their turn."""
        cluster, snapshot = self.cluster, self.snapshot
        new = {e.name for e in drafts if e.has_step(StepName.DEPLOY) and not e.is_deployed}
        if not new:
            return drafts
        records = prepared_hosts.read(cluster, snapshot.nodes, sorted(new), snapshot.removed)
        keys = cluster.keys()

        def complete(draft: NodePlan) -> NodePlan:
            name = draft.name
            gap: str | None = NEVER_DEPLOYED
            if name in records:
                gap = records[name].explain_gap(draft.node)
                if gap is None:
                    return replace(draft, is_prepared=True)
            # With both a Node and a minion, a waiting master would enter the other nodes' API
            # proxies. An accepted minion may be a former node, with a kubelet and certificates.
            elif draft.node_obj or (name != snapshot.removed and keys.is_verified(name)):
                return draft
            # Until it has a Node, the states cannot find a host that is not in the pillar.
            if draft.adjustments.preparation and name not in undeclared:
                return choose_steps(replace(draft, preparation_gap=gap))
            if name in records and draft.traits.uses_salt_ssh:
                self.risks.append(warnings.describe_outdated_preparation(name))
            return draft

        return [complete(each) if each.name in new else each for each in drafts]

    def _observe_pod_network(self, plan: Plan) -> Plan:
        cluster, snapshot = self.cluster, self.snapshot
        entering = [each.node for each in plan.nodes if each.enters_service]
        is_monitored = any(get_installer(cluster, n).traits.network_monitor for n in entering)
        monitored = list(snapshot.nodes.values()) if is_monitored else []
        dead = warnings.find_dead_peers(cluster.kube, monitored, {n.name for n in entering})
        network = pod_network.observe(monitored, has_dead_peers=bool(dead))
        self.risks += warnings.describe_dead_peers(dead, network)
        # MetalK8s reads the CA minion's certificates and the control plane's addresses from the
        # mine. The monitor of 133.0.12 to 133.0.14 also takes all its peers from there.
        sources = [*snapshot.control_plane, *snapshot.select_nodes(roles.ETCD)]
        if network and network.counts_unfinished:
            sources = monitored
        names = [get_name(node_obj) for node_obj in sources if health.is_deployed(node_obj)]
        mine_sources = frozenset(filter(None, [*names, self.settings.ca_minion]))
        return replace(plan, pod_network=network, mine_sources=mine_sources)


def _rank(node_plan: NodePlan) -> tuple[bool, ...]:
    """Order the control plane. The workers follow it, as they are declared.

    Masters without etcd go last: an API server only lists the members that exist when it is
    deployed, and workers may be waiting for the first new member. And no host that is ready should
    wait for the preparation of another.
    """
    if not node_plan.node.is_control_plane:
        return (True,)
    return False, not node_plan.node.is_etcd, node_plan.prepares_ahead


def _hash_redeployments(settings: Settings, nodes: Sequence[NodeSpec]) -> dict[str, str]:
    request = compute_digest({"nodes": sorted(node.name for node in nodes)})
    return {node.name: hash_request(settings, [node.name], request) for node in nodes}
