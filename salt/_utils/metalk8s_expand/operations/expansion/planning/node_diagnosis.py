"""Examine the deployed nodes and their minions for a plan, and decide what would repair them."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.hosts import prepared_hosts
from metalk8s_expand.cluster.nodes import health, termination
from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_deployment
from metalk8s_expand.cluster.nodes.heartbeats import find_unresponsive_kubelets
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.deployments.cluster_wide import versions
from metalk8s_expand.operations.expansion.installers import get_installer
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan
from metalk8s_expand.operations.expansion.planning.repair_rules import (
    LastDeployment,
    NodeDiagnosis,
    advise_on_repair,
    advise_on_unreachable_host,
    explain_unfinished_deployment,
    find_redeploy_reason,
    list_deployed_files,
)
from metalk8s_expand.operations.preflight.cluster_checks import (
    MAX_MINIONS_PER_HINT,
    format_minion_hints,
)
from metalk8s_expand.operations.preflight.hosts import find_missing_files
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import ExpandError, UnreachableError
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    Text,
    build_command,
    join_hints,
    label_with_node,
    to_notice,
)
from metalk8s_expand.platform.salt import orchestration_result
from metalk8s_expand.platform.salt.blackout import BLACKOUT_CODE, advise_on_blackout
from metalk8s_expand.platform.salt.minions import Silence, find_unreachable_minions
from metalk8s_expand.runs.journal.record import JournalRecord

log = logging.getLogger(__name__)


def read_unfinished_deployments(
    cluster: ClusterContext, journal: JournalRecord | None, names: Sequence[str]
) -> dict[str, LastDeployment]:
    """Return the last deployment of each of these nodes that no run has recorded as successful.

    The journal lists these deployments. An orchestration keeps running if its runner is killed, so
    it may have finished since. Its result is therefore looked up in the master's job cache.
    """
    orchestrations = cluster.orchestrations()
    deployments = {}
    for name in names:
        job = journal.get(name).unfinished if journal else None
        if job is None:
            continue
        # Instead of a job ID, the journal may record that a removal has started.
        result = orchestrations.result(job) if job.isdigit() else None
        succeeded = None
        if result is not None:
            succeeded = not orchestration_result.find_problems(result)
        log.debug("node %s: unfinished job %r in the journal, succeeded=%s", name, job, succeeded)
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
        installer = get_installer(cluster, node)
        node_obj = node_objects[node.name]
        reason = explain_unfinished_deployment(
            node_obj,
            last_deployments.get(node.name),
            installer.traits,
            installer.explain_unfinished(node_obj),
        )
        if reason:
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
    """Return each deployed node's health problems and what would repair it, by node name.

    A repair is a reconnection of the minion, a new deployment, or a hint for the operator. This
    pings the minions, and connects to unhealthy hosts over SSH. ``last_deployments`` has the
    deployments that were started but never recorded as successful.
    """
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
    unhealthy = [node for node in nodes if verdicts[node.name] or node.name in silent_minions]
    log.debug("%d nodes: %d unhealthy, %d unfinished", len(nodes), len(unhealthy), len(unfinished))
    # A node with an unfinished deployment is deployed again, whatever its host contains.
    files = {
        each.name: list_deployed_files(each) for each in unhealthy if each.name not in unfinished
    }
    hosts = find_missing_files(cluster, settings, files) if files else {}

    def diagnose(node: NodeSpec) -> NodeDiagnosis:
        problems, host = verdicts[node.name], hosts.get(node.name)
        deploy_reason = unfinished.get(node.name)
        hint: Text | None = None
        if isinstance(host, UnreachableError):
            if problems:
                problems.append(to_notice(f"its host is unreachable over SSH: {host.message}"))
                hint = advise_on_unreachable_host(node, host.hint)
        elif host is not None:
            traits = get_installer(cluster, node).traits
            deploy_reason = find_redeploy_reason(node, host, snapshot.members, traits)
            if problems and not deploy_reason:
                hint = advise_on_repair(node, snapshot.members)
                if problems[0].code == "node-rejects-pods":
                    # A new deployment would not help.
                    hint = verification.CONDITION_HINT
        reconnect_reason = silent_minions.get(node.name)
        if reconnect_reason is Silence.BLACKOUT:
            # A restart would not end it, and it may be deliberate.
            problems.append(Notice(BLACKOUT_CODE, Silence.BLACKOUT.value, node.name))
            reconnect_reason, hint = None, hint or advise_on_blackout([node.name])
        return NodeDiagnosis(
            problems=tuple(problems),
            reconnect_reason=reconnect_reason,
            deploy_reason=deploy_reason,
            hint=hint,
        )

    return {node.name: diagnose(node) for node in nodes}


def find_interrupted_upgrades(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    nodes: Sequence[NodeSpec],
    conditions: Mapping[str, NodeDiagnosis],
) -> dict[str, Notice]:
    """Return an error message, by node name, for each node whose upgrade was interrupted.

    Only nodes that the run would deploy, or that a deployment has left cordoned, are examined.
    """
    control_plane = snapshot.control_plane
    blockers = {}
    for node in nodes:
        node_obj = snapshot.nodes[node.name]
        condition = conditions[node.name]
        would_deploy = condition.deploy_reason or condition.redeploy
        is_candidate = would_deploy or is_cordoned_by_deployment(node_obj)
        if not is_candidate or not get_installer(cluster, node).traits.runs_in_upgrades:
            continue
        if blocker := versions.explain_interrupted_upgrade(node, node_obj, control_plane):
            blockers[node.name] = blocker
    return blockers


def check_ca_minion(
    cluster: ClusterContext, settings: Settings, plan: Plan
) -> UnreachableError | None:
    """Return an error if the plan deploys nodes, but the CA minion is unreachable."""
    ca_minion = settings.ca_minion
    if not ca_minion or not plan.deploying:
        return None
    reasons = find_unreachable_minions(cluster.minions(), [ca_minion])
    if not reasons:
        return None
    hint: Text = join_hints(format_minion_hints(settings.nodes, [ca_minion]))
    if reasons[ca_minion] is Silence.BLACKOUT:
        hint = advise_on_blackout([ca_minion])
    return UnreachableError(
        "cannot reach the CA minion, which signs the certificates of new nodes, so nothing was"
        " started",
        code="ca-minion-unreachable",
        problems=[to_notice(Hint(f"minion {ca_minion}: ", reason)) for reason in reasons.values()],
        hint=hint,
    )


def add_silent_minions(cluster: ClusterContext, snapshot: ClusterSnapshot, plan: Plan) -> Plan:
    """Record which minions outside the plan are down, if the run sends jobs to all of them."""
    if not _reaches_all_minions(plan):
        return plan
    minions = cluster.minions()
    try:
        others = sorted(
            minions.accepted() - {each.name for each in plan.nodes} - {snapshot.removed}
        )
        return replace(plan, silent_minions=find_unreachable_minions(minions, others))
    except ExpandError as error:
        warning = to_notice(f"cannot check whether all minions respond: {error.message}")
        return replace(plan, warnings=(*plan.warnings, warning))


def _reaches_all_minions(plan: Plan) -> bool:
    """Return whether the run updates every API proxy for a master, or every entry in the mine."""
    deploying = plan.only(plan.deploying).nodes
    return any(each.node.is_master or _waits_for_all_minions(each) for each in deploying)


def _waits_for_all_minions(node_plan: NodePlan) -> bool:
    return node_plan.traits.targets_all_minions and not node_plan.adjustments.mine_updates


def describe_unresponsive_minions(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    settings: Settings,
    plan: Plan,
    replaced: str,
) -> list[Notice]:
    if not _reaches_all_minions(plan):
        return []
    reasons = plan.silent_minions
    unresponsive = [name for name in reasons if reasons[name] is not Silence.BLACKOUT]
    blacked_out = [name for name in reasons if reasons[name] is Silence.BLACKOUT]
    blacked_out += [
        node_plan.name
        for node_plan in plan.nodes
        if any(problem.code == BLACKOUT_CODE for problem in node_plan.problems)
    ]
    notice = "its minion is in blackout mode, so it rejects the run's jobs"
    warnings = [label_with_node(BLACKOUT_CODE, name, notice) for name in blacked_out]
    if not unresponsive:
        return warnings

    impact = "which does not stop the run"
    if any(map(_waits_for_all_minions, plan.only(plan.deploying).nodes)):
        # Salt first waits for a response, and then for a sign that the job is still running.
        delay_s = sum(int(cluster.opts.get(key) or 0) for key in ("timeout", "gather_job_timeout"))
        impact += f", but the deployment of each node waits {delay_s} s or more for them"
    prepared = prepared_hosts.read(cluster, snapshot.nodes, settings.nodes.keys() & unresponsive)
    # The usual advice, to run expand, would add a prepared host, or cancel a removal.
    others = [name for name in unresponsive if name not in {*prepared, *plan.unfinished, replaced}]
    advice = _list_hints(settings, others, snapshot.nodes) if others else []
    if prepared:
        hosts = ",".join(list(prepared)[:MAX_MINIONS_PER_HINT])
        advice.append(Hint("stop trusting the prepared hosts: ", build_command("prepare", hosts)))
    names = format_first_names(unresponsive)
    message = join_hints([f"these minions do not respond, {impact}: {names}", *advice])
    return [*warnings, to_notice(message)]


def _list_hints(
    settings: Settings, unresponsive: Sequence[str], observed: Mapping[str, NodeObject]
) -> list[Text | Notice]:
    """Return hints for the operator on how to reconnect or remove each unresponsive minion."""
    terminating = {name for name in unresponsive if termination.is_terminating(observed.get(name))}
    active = [name for name in unresponsive if name not in terminating]
    hints: list[Text | Notice] = list(format_minion_hints(settings.nodes, active))
    for name in unresponsive[:MAX_MINIONS_PER_HINT]:
        if name in terminating:
            hints.append(termination.explain(observed[name], settings.nodes.get(name)))
    hints.append(Hint("delete the key of a host that is gone: ", Command("salt-key --delete NAME")))
    return hints
