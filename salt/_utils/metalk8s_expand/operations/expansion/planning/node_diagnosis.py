"""Check the health of nodes that are already deployed, and decide what would repair them."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import health, termination
from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_deployment
from metalk8s_expand.cluster.nodes.heartbeats import find_unresponsive_kubelets
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.deployments.health import verification, versions
from metalk8s_expand.operations.expansion.installers import get_installer
from metalk8s_expand.operations.expansion.planning.repair_rules import (
    HostState,
    LastDeployment,
    explain_unfinished_deployment,
    find_redeploy_reason,
    format_repair_hint,
    list_deployed_files,
)
from metalk8s_expand.operations.expansion.step_reasons import NodeDiagnosis
from metalk8s_expand.operations.preflight.hosts import find_missing_files
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.hints import Text
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.platform.problems import Problem, to_problem
from metalk8s_expand.platform.salt.blackout import BLACKOUT_CODE, advise_on_blackout
from metalk8s_expand.platform.salt.minions import Silence, find_unreachable_minions
from metalk8s_expand.platform.salt.states import orchestration_result
from metalk8s_expand.runs.journal.record import JournalRecord

log = logging.getLogger(__name__)


def read_unfinished_deployments(
    cluster: ClusterContext, journal: JournalRecord | None, names: Sequence[str]
) -> dict[str, LastDeployment]:
    """Return the last deployment of each of these nodes that no run has recorded as successful.

    The journal lists these deployments. An orchestration keeps running if its runner is killed, so
    it may have finished since. Its result is therefore looked up in the master's job cache.
    """
    unfinished_jobs = journal.unfinished if journal else {}
    orchestrations = cluster.orchestrations()
    deployments = {}
    for name in names:
        if name not in unfinished_jobs:
            continue
        job = unfinished_jobs[name]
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
    node_objects, members = snapshot.nodes, snapshot.members
    ready = [node.name for node in nodes if not health.find_ready_problems(node_objects[node.name])]
    unresponsive_kubelets = find_unresponsive_kubelets(cluster.kube, ready, clock) if ready else {}
    # A host without a running kubelet may have been reinstalled. Deploying it would install the
    # minion too, so its minion is not checked.
    running = [name for name in ready if name not in unresponsive_kubelets]
    # Pinging the minions is the slowest part, so the other checks run concurrently.
    with ThreadPoolExecutor(1) as executor:
        future = executor.submit(find_component_problems, cluster, nodes, node_objects, members)
        unreachable_minions = find_unreachable_minions(cluster.minions(), running)
        problems = future.result()
    for name, problem in unresponsive_kubelets.items():
        problems[name].insert(0, problem)

    unfinished = find_unfinished_deployments(cluster, nodes, node_objects, last_deployments)
    unhealthy = [node for node in nodes if problems[node.name] or node.name in unreachable_minions]
    log.debug(
        "of %d deployed nodes, %d are unhealthy and %d have an unfinished deployment",
        len(nodes),
        len(unhealthy),
        len(unfinished),
    )
    # A node with an unfinished deployment is deployed again, whatever its host contains.
    hosts = _inspect_hosts(
        cluster, settings, [node for node in unhealthy if node.name not in unfinished]
    )

    conditions = {}
    for node in nodes:
        condition = NodeDiagnosis(
            problems=tuple(problems[node.name]),
            reconnect_reason=unreachable_minions.get(node.name),
            deploy_reason=unfinished.get(node.name),
        )
        if node.name in hosts:
            condition = _add_host_diagnosis(cluster, node, condition, hosts[node.name], members)
        if condition.reconnect_reason is Silence.BLACKOUT:
            # A restart would not end it, and it may be deliberate.
            blackout = Problem(BLACKOUT_CODE, Silence.BLACKOUT.value, node.name)
            condition = replace(
                condition,
                problems=(*condition.problems, blackout),
                reconnect_reason=None,
                hint=condition.hint or advise_on_blackout([node.name]),
            )
        conditions[node.name] = condition
    return conditions


def _inspect_hosts(
    cluster: ClusterContext, settings: Settings, nodes: Sequence[NodeSpec]
) -> dict[str, HostState]:
    """Check over SSH whether these hosts still have the files that their deployment wrote."""
    if not nodes:
        return {}
    expected_files = {node.name: list_deployed_files(node) for node in nodes}
    hosts = {}
    for name, response in find_missing_files(cluster, settings, expected_files).items():
        if isinstance(response, UnreachableError):
            hosts[name] = HostState(connection_error=response.message, hint=response.hint)
        else:
            hosts[name] = HostState(missing_files=response)
    return hosts


def _add_host_diagnosis(
    cluster: ClusterContext,
    node: NodeSpec,
    condition: NodeDiagnosis,
    host: HostState,
    members: Sequence[Member] | None,
) -> NodeDiagnosis:
    """Return ``condition``, extended with what the SSH check of an unhealthy node's host has found.

    If a new deployment would restore what the node has lost, ``deploy_reason`` is set. Otherwise, a
    node that has problems gets a hint that tells the operator how to repair it.
    """
    traits = get_installer(cluster, node).traits
    if deploy_reason := find_redeploy_reason(node, host, members, traits):
        return replace(condition, deploy_reason=deploy_reason)
    if not condition.problems:
        return condition
    problems = condition.problems
    if host.connection_error:
        problems += (to_problem(f"its host is unreachable over SSH: {host.connection_error}"),)
    elif problems[0].code == "node-rejects-pods":
        # A new deployment would not help.
        return replace(condition, hint=verification.CONDITION_HINT)
    return replace(condition, problems=problems, hint=format_repair_hint(node, host, members))


def find_component_problems(
    cluster: ClusterContext,
    nodes: Sequence[NodeSpec],
    node_objects: Mapping[str, NodeObject],
    members: Sequence[Member] | None,
) -> dict[str, list[Problem]]:
    """Return the problems of the components that run on each node, by node name.

    Labels and taints that differ from the pillar are left out, because the ``register`` step
    corrects them. So are problems of the etcd cluster as a whole, which the cluster checks report.
    """
    problems = {}
    for node in nodes:
        node_obj = node_objects[node.name]
        if termination.is_terminating(node_obj):
            problems[node.name] = [termination.explain(node_obj, node)]
            continue
        problems[node.name] = verification.find_local_problems(cluster, node, node_obj, members)
    otherwise_healthy = [node_objects[node.name] for node in nodes if not problems[node.name]]
    return problems | verification.find_kubelet_problems(otherwise_healthy)


def find_interrupted_upgrades(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    nodes: Sequence[NodeSpec],
    conditions: Mapping[str, NodeDiagnosis],
) -> dict[str, Problem]:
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
