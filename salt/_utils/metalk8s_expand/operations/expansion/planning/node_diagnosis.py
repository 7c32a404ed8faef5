"""Examine the deployed nodes and the minions for a plan, and decide what would repair them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_deployment
from metalk8s_expand.cluster.nodes.heartbeats import find_unresponsive_kubelets
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.deployments.cluster_wide import versions
from metalk8s_expand.operations.expansion.installers import get_installer
from metalk8s_expand.operations.expansion.planning import repair_rules
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan, Warn
from metalk8s_expand.operations.expansion.planning.repair_rules import LastDeployment, NodeDiagnosis
from metalk8s_expand.operations.preflight.cluster_checks import format_minion_hints
from metalk8s_expand.operations.preflight.hosts import find_missing_files
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import ExpandError, UnreachableError
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.messages import Notice, Text, join_hints, label_with_node, to_notice
from metalk8s_expand.platform.salt import orchestration_result
from metalk8s_expand.platform.salt.blackout import BLACKOUT_CODE, advise_on_blackout
from metalk8s_expand.platform.salt.minions import Silence, find_unreachable_minions
from metalk8s_expand.runs.journal.record import JournalRecord
from metalk8s_expand.runs.steps import StepName


def read_unfinished_deployments(
    cluster: ClusterContext, journal: JournalRecord | None, names: Sequence[str]
) -> dict[str, LastDeployment]:
    """Return the last deployment of each of these nodes that no run has recorded as successful.

    An orchestration outlives a killed runner, so the master's job cache may have its result.
    """
    orchestrations = cluster.orchestrations()
    deployments = {}
    for name in names:
        if journal and (job := journal.get(name).unfinished) is not None:
            result = orchestrations.result(job) if job.isdigit() else None
            succeeded = None if result is None else not orchestration_result.find_problems(result)
            deployments[name] = LastDeployment(job, succeeded)
    return deployments


def find_unfinished_deployments(
    cluster: ClusterContext,
    nodes: Sequence[NodeSpec],
    node_objects: Mapping[str, NodeObject],
    last_deployments: Mapping[str, LastDeployment],
) -> dict[str, Text]:
    """Return the nodes whose last deployment did not finish, each with an explanation."""
    reasons = {}
    for node in nodes:
        installer, node_obj = get_installer(cluster, node), node_objects[node.name]
        last, mark = last_deployments.get(node.name), installer.explain_unfinished(node_obj)
        if reason := repair_rules.explain_unfinished(node_obj, last, installer.traits, mark):
            reasons[node.name] = reason
    return reasons


def diagnose_nodes(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    settings: Settings,
    nodes: Sequence[NodeSpec],
    last_deployments: Mapping[str, LastDeployment],
    clock: Clock,
) -> dict[str, NodeDiagnosis]:
    """Judge these deployed nodes, ping their minions, and inspect the unhealthy ones over SSH."""
    if not nodes:
        return {}
    ready = health.list_ready_names(snapshot.nodes[node.name] for node in nodes)
    silent_kubelets = find_unresponsive_kubelets(cluster.kube, ready, clock) if ready else {}
    view = verification.ClusterView(cluster, snapshot, verification.PLANNING, silent_kubelets)
    # A host without a running kubelet may have been reinstalled. Deploying it would install the
    # minion too, so its minion is not checked.
    running = [name for name in ready if name not in silent_kubelets]
    # Pinging the minions is the slowest part, so the other checks run concurrently.
    with ThreadPoolExecutor(1) as executor:
        future = executor.submit(view.judge, nodes)
        silent_minions = find_unreachable_minions(cluster.minions(), running)
        verdicts = future.result()

    unfinished = find_unfinished_deployments(cluster, nodes, snapshot.nodes, last_deployments)
    # A node with an unfinished deployment is deployed again, whatever its host contains.
    files = {
        node.name: repair_rules.list_deployed_files(node)
        for node in nodes
        if (verdicts[node.name] or node.name in silent_minions) and node.name not in unfinished
    }
    hosts = find_missing_files(cluster, settings, files) if files else {}

    def diagnose(node: NodeSpec) -> NodeDiagnosis:
        problems, host = verdicts[node.name], hosts.get(node.name)
        silence, reason = silent_minions.get(node.name), unfinished.get(node.name)
        hint: Text | None = None
        if isinstance(host, list):
            traits = get_installer(cluster, node).traits
            reason = repair_rules.find_redeploy_reason(node, host, snapshot.members, traits)
            if problems and not reason:
                hint = repair_rules.advise_on_repair(node, snapshot.members)
                if problems[0].code == "node-rejects-pods":
                    # A new deployment would not help.
                    hint = verification.CONDITION_HINT
        elif host is not None and problems:
            problems.append(to_notice(f"its host is unreachable over SSH: {host.message}"))
            hint = repair_rules.advise_on_unreachable_host(node, host.hint)
        if silence is Silence.BLACKOUT:
            # A restart would not end it, and it may be deliberate.
            problems.append(Notice(BLACKOUT_CODE, silence.value, node.name))
            silence, hint = None, hint or advise_on_blackout([node.name])
        return NodeDiagnosis(tuple(problems), silence, deploy_reason=reason, hint=hint)

    return {node.name: diagnose(node) for node in nodes}


def find_interrupted_upgrades(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    nodes: Sequence[NodeSpec],
    diagnoses: Mapping[str, NodeDiagnosis],
) -> dict[str, Notice]:
    """Reject each node to deploy, or that a deployment has cordoned, if its upgrade broke off."""
    control_plane = snapshot.control_plane
    blockers = {}
    for node in nodes:
        node_obj, condition = snapshot.nodes[node.name], diagnoses[node.name]
        if (
            (condition.deploy_reason or condition.redeploy or is_cordoned_by_deployment(node_obj))
            and get_installer(cluster, node).traits.runs_in_upgrades
            and (blocker := versions.explain_interrupted_upgrade(node, node_obj, control_plane))
        ):
            blockers[node.name] = blocker
    return blockers


def check_ca_minion(
    cluster: ClusterContext, settings: Settings, plan: Plan
) -> UnreachableError | None:
    name = settings.ca_minion
    if not name or not plan.deploying:
        return None
    silence = find_unreachable_minions(cluster.minions(), [name]).get(name)
    if not silence:
        return None
    restart = join_hints(format_minion_hints(settings.nodes, [name]))
    return UnreachableError(
        "cannot reach the CA minion, which signs the certificates of new nodes",
        code="ca-minion-unreachable",
        problems=[to_notice(f"minion {name}: {silence.value}")],
        hint=advise_on_blackout([name]) if silence is Silence.BLACKOUT else restart,
    )


def add_silent_minions(
    cluster: ClusterContext, snapshot: ClusterSnapshot, plan: Plan, warn: Warn
) -> Plan:
    """Record which minions outside the plan are down, if the run sends jobs to all of them."""
    if not any(map(_reaches_all_minions, plan.nodes)):
        return plan
    minions = cluster.minions()
    try:
        others = minions.accepted() - {each.name for each in plan.nodes} - {snapshot.removed}
        silent = find_unreachable_minions(minions, sorted(others))
    except ExpandError as error:
        warn([to_notice(f"cannot check whether all minions respond: {error.message}")])
        return plan
    # No command is suggested: ``expand`` would add a prepared host, or cancel a removal.
    down = [name for name in silent if silent[name] is not Silence.BLACKOUT]
    warn(
        label_with_node(BLACKOUT_CODE, name, silent[name]) for name in sorted(silent.keys() - down)
    )
    if down:
        names = format_first_names(down)
        warn([to_notice(f"these minions do not respond, which may cost time: {names}")])
    return replace(plan, silent_minions=silent)


def _reaches_all_minions(node_plan: NodePlan) -> bool:
    """A master enters every API proxy, and unadjusted states update every entry in the mine."""
    updates_mine = node_plan.traits.targets_all_minions and not node_plan.adjustments.mine_updates
    return node_plan.has_step(StepName.DEPLOY) and (node_plan.node.is_master or updates_mine)
