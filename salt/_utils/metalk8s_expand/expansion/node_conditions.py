"""Find out what is wrong with nodes that are already deployed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.clients.salt import orchestration_result
from metalk8s_expand.clients.salt.minions import find_unreachable_minions
from metalk8s_expand.clients.salt.orchestrations import Orchestrations
from metalk8s_expand.cluster import verification
from metalk8s_expand.cluster.access import ClusterAccess
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.errors import UnreachableError
from metalk8s_expand.etcd import quorum
from metalk8s_expand.etcd.members import Member
from metalk8s_expand.expansion.repair_rules import (
    HostState,
    LastDeployment,
    explain_lost_deployment,
    explain_unfinished_deployment,
    format_repair_hint,
    list_deployed_files,
)
from metalk8s_expand.expansion.step_reasons import NodeCondition
from metalk8s_expand.nodes import health, termination, versions
from metalk8s_expand.nodes.cordon import is_cordoned_by_deployment
from metalk8s_expand.nodes.heartbeats import find_unresponsive_kubelets
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.preflight.cluster_checks import select_control_plane
from metalk8s_expand.preflight.hosts import find_missing_files
from metalk8s_expand.runs.journal_reader import read_journal


def find_unfinished_deployments(
    world: ClusterContext,
    nodes: Sequence[NodeSpec],
    observed: Mapping[str, NodeObject],
    last: Mapping[str, LastDeployment],
) -> dict[str, str]:
    """Return by node why its last deployment is unfinished, without the finished ones."""
    reasons = {
        node.name: explain_unfinished_deployment(
            observed[node.name], last.get(node.name), world.is_of_metalk8s(node.version)
        )
        for node in nodes
    }
    return {name: reason for name, reason in reasons.items() if reason}


def read_last_deployments(world: ClusterContext, names: Sequence[str]) -> dict[str, LastDeployment]:
    """Return the last deployment of each of these nodes that the journal does not show as finished.

    The journal says which deployments have begun, and the master's job cache how they ended, if
    that is known: an orchestration outlives a killed runner.
    """
    record = read_journal(world.kube) if names else None
    begun = record.unfinished if record else {}
    jobs, last = Orchestrations(world.opts), {}
    for name in (name for name in names if name in begun):
        answer = jobs.result(begun[name]) if begun[name].isdigit() else None
        succeeded = None if answer is None else not orchestration_result.find_problems(answer)
        last[name] = LastDeployment(begun[name], succeeded)
    return last


def observe_conditions(
    world: ClusterContext,
    declared: Settings,
    deployed: Sequence[NodeSpec],
    observed: Mapping[str, NodeObject],
    members: Sequence[Member] | None,
    last: Mapping[str, LastDeployment],
    clock: Clock,
) -> dict[str, NodeCondition]:
    """Return what was found on each deployed node, and what helps."""
    if not deployed:
        return {}
    ready = [node.name for node in deployed if not health.find_ready_problems(observed[node.name])]
    silent = find_unresponsive_kubelets(world.kube, ready, clock) if ready else {}
    # A host without a live kubelet may be blank: its deployment brings the minion, too.
    alive = [name for name in ready if name not in silent]
    with ThreadPoolExecutor(1) as beside:
        # The minions take most of the time to answer.
        asked = beside.submit(find_runtime_problems, world.access(), deployed, observed, members)
        unreached = find_unreachable_minions(world.minions(), alive)
        problems_of = asked.result()
    for name, problem in silent.items():
        problems_of[name].insert(0, problem)
    unfinished = find_unfinished_deployments(world, deployed, observed, last)
    suspects = [
        node
        for node in deployed
        if node.name not in unfinished and (problems_of[node.name] or node.name in unreached)
    ]
    files = {node.name: list_deployed_files(node) for node in suspects}
    hosts = find_missing_files(world, declared, files) if files else {}
    conditions = {}
    for node in deployed:
        name = node.name
        problems, deploy, remedy = problems_of[name], unfinished.get(name, ""), ""
        if name in hosts:
            answer = hosts[name]
            host = (
                HostState(silence=answer.message, hint=answer.hint or "")
                if isinstance(answer, UnreachableError)
                else HostState(answer)
            )
            of_metalk8s = world.is_of_metalk8s(node.version)
            deploy = explain_lost_deployment(node, host, members, of_metalk8s)
            remedy = format_repair_hint(node, host, members) if problems and not deploy else ""
            if problems and host.silence:
                problems = [*problems, f"its host does not answer over SSH: {host.silence}"]
        minion = unreached.get(name, "")
        conditions[name] = NodeCondition(tuple(problems), minion, deploy=deploy, remedy=remedy)
    return conditions


def list_etcd_members(access: ClusterAccess, nodes: Iterable[NodeSpec]) -> list[Member] | None:
    """Return the members of etcd, or None if none of these nodes has one."""
    return access.etcd.members() if access.etcd and any(node.is_etcd for node in nodes) else None


def find_runtime_problems(
    access: ClusterAccess,
    nodes: Sequence[NodeSpec],
    observed: Mapping[str, NodeObject],
    members: Sequence[Member] | None,
) -> dict[str, list[str]]:
    """Return what is wrong on each of these nodes itself, by node.

    Registration corrects drift of the Node object. The check of the cluster reports the problems of
    etcd as a whole.
    """
    common = set(quorum.find_cluster_problems(members or ()))
    problems = {}
    for node in nodes:
        node_obj = observed[node.name]
        if termination.is_terminating(node_obj):
            problems[node.name] = [termination.explain(node_obj, node)]
            continue
        others = set(health.find_node_problems(node, node_obj)) - set(
            health.find_ready_problems(node_obj)
        )
        found = verification.find_node_problems(access, node, members, node_obj)
        problems[node.name] = [item for item in found if item not in others | common]
    well = [observed[node.name] for node in nodes if not problems[node.name]]
    return problems | verification.find_kubelet_problems(well)


def find_interrupted_upgrades(
    cluster: ClusterContext,
    nodes: Sequence[NodeSpec],
    observed: Mapping[str, NodeObject],
    conditions: Mapping[str, NodeCondition],
) -> dict[str, str]:
    """Return the refusal of each of these deployed nodes at which an upgrade has stopped.

    Only nodes that the run would deploy, or that MetalK8s has left cordoned, are examined.
    """
    refusals = {}
    for node in nodes:
        node_obj, condition = observed[node.name], conditions[node.name]
        would_deploy = condition.deploy or condition.redeploy
        is_suspect = would_deploy or is_cordoned_by_deployment(node_obj)
        if not is_suspect or not cluster.is_of_metalk8s(node.version):
            continue
        refusal = versions.explain_interrupted_upgrade(
            node, node_obj, select_control_plane(cluster)
        )
        if refusal:
            refusals[node.name] = refusal
    return refusals
