"""Compute the current plan from the declaration and the cluster, without changing anything."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.clients.salt import capacity, saltenv
from metalk8s_expand.cluster import roster, verification
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config.settings import Settings, warn_about_even_members
from metalk8s_expand.expansion.adjustments import deferred_work
from metalk8s_expand.expansion.adjustments.inspection import add_adjustments
from metalk8s_expand.expansion.minion_checks import list_metalk8s_deployments
from metalk8s_expand.expansion.node_conditions import (
    find_interrupted_upgrades,
    list_etcd_members,
    observe_conditions,
    read_last_deployments,
)
from metalk8s_expand.expansion.plan import Plan
from metalk8s_expand.expansion.plan_builder import build_plan
from metalk8s_expand.expansion.repair_rules import KUBELET
from metalk8s_expand.expansion.step_reasons import NodeCondition
from metalk8s_expand.nodes import address_conflicts, health, roles, termination
from metalk8s_expand.nodes.cordon import describe_external_cordon
from metalk8s_expand.nodes.node_addresses import get_internal_ip, list_internal_ips
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.preflight import cluster_checks
from metalk8s_expand.preflight.cluster_checks import find_saltenv_blockers
from metalk8s_expand.preflight.hosts import find_missing_files
from metalk8s_expand.preflight.optional_roles import find_role_blockers
from metalk8s_expand.registration import node_registration
from metalk8s_expand.runs.journal_reader import read_journal
from metalk8s_expand.runs.steps import StepName

# Skipping this preflight check also lets the plan accept the address of an existing Node.
ADDRESS_CHECK = "address"


def compute_plan(
    cluster: ClusterContext,
    declared: Settings,
    names: Sequence[str] | None,
    clock: Clock,
    redeploy: bool = False,
) -> Plan:
    """Return the plan for these nodes, or for all declared nodes if names is None.

    Waits some seconds if a kubelet has missed a renewal of its Lease, or a minion does not answer.
    Asks the hosts of unhealthy nodes over SSH whether they still have what a deployment writes.
    With ``redeploy`` each deployed node is deployed again.
    """
    chosen = declared.chosen(names)
    seen = node_registration.observe(
        cluster.kube, None if names is None else [node.name for node in chosen]
    )
    there = {name for name, item in seen.nodes.items() if health.is_deployed(item)}
    # The plan refuses a terminating Node, so neither its host nor its minion is queried.
    active = [node for node in chosen if not termination.is_terminating(seen.nodes.get(node.name))]
    deployed = [node for node in active if node.name in there]
    last = read_last_deployments(cluster, [node.name for node in deployed])
    access = cluster.access()
    members = list_etcd_members(access, deployed)
    conditions = observe_conditions(cluster, declared, deployed, seen.nodes, members, last, clock)
    if redeploy:
        conditions = {name: replace(each, redeploy=True) for name, each in conditions.items()}
    refused = verification.find_broken_members(access, active, declared.nodes, members)
    refused |= find_interrupted_upgrades(cluster, deployed, seen.nodes, conditions)
    if new := [node for node in active if node.name not in there]:
        # For a single node, only its own Node was read.
        existing = cluster.kube.nodes() if len(chosen) == 1 and names else seen.nodes.values()
        refused |= _find_address_conflicts(cluster, declared, new, existing)
    refused |= {name: seen.damage(name) for name in seen.damaged}
    for name, problem in refused.items():
        conditions[name] = replace(conditions.get(name, NodeCondition()), refused=problem)
    files = cluster.files
    built = build_plan(
        declared,
        seen.nodes,
        names,
        conditions,
        seen.owned,
        lambda node: files.has(saltenv.PREPARATION, saltenv.format_saltenv(node.version)),
    )
    changing = [item.node for item in built.nodes if item.changes_node]
    built = built.refusing(cluster_checks.find_version_blockers(cluster, declared, changing))
    deploying = [item.node for item in built.nodes if item.has(StepName.DEPLOY)]
    built = built.refusing(find_saltenv_blockers(files, deploying), misdeclared=True)
    built = built.refusing(find_role_blockers(files, changing), misdeclared=True)
    built = add_adjustments(cluster, declared, built)
    built = _add_pod_network(cluster, declared, built)
    if any(cluster.is_of_metalk8s(version) for version in {node.version for node in chosen}):
        pending_work = deferred_work.find_pending(cluster.kube, read_journal(cluster.kube))
        built = replace(built, pending_work=pending_work)
    wanted, room = built.only(built.deploying).at_once, ""
    if limit := capacity.find_deployment_limit(cluster.opts, wanted):
        built = built.at_most(limit.most)
        room = (
            f"the master deploys {built.only(built.deploying).at_once} of these nodes at a time,"
            f" not {wanted}: {limit.reason}; for {wanted}, {limit.remedy}"
        )
    failed = {name: each.job for name, each in last.items() if each.succeeded is False}
    late = {name: job for name, job in failed.items() if name in built.unchanged}
    outlived = tuple(name for name, each in last.items() if each.succeeded)
    return replace(built, late_failures=late, outlived=outlived, room=room)


def _add_pod_network(cluster: ClusterContext, settings: Settings, current: Plan) -> Plan:
    """Return the plan with the state of the Pod network, from which it chooses its canary."""
    versions = {settings.nodes[name].version for name in current.deploying}
    if not any(map(cluster.is_of_metalk8s, versions)):
        return current
    network = health.observe_pod_network(cluster.kube.nodes())
    current = replace(current, pod_network=network, allows_canary=settings.canary)
    has_monitor = any(
        cluster.files.has(saltenv.PROBLEM_DETECTOR_PEERS, saltenv.format_saltenv(version))
        for version in versions
    )
    if network is None and has_monitor:
        warning = (
            "whether the new nodes reach the existing Pods will be unknown: no Node reports"
            " PodNetworkUnavailable; check node-problem-detector in metalk8s-monitoring"
        )
        return replace(current, warnings=(*current.warnings, warning))
    return current


def _find_address_conflicts(
    cluster: ClusterContext,
    declared: Settings,
    new: Sequence[NodeSpec],
    existing: Iterable[NodeObject],
) -> dict[str, str]:
    """Return the refusal of each new node whose address belongs to an existing Node."""
    by_address = {address: item for item in existing for address in list_internal_ips(item)}
    owners = {}
    for node in new:
        node_obj = by_address.get(node.address)
        if node_obj is None or get_name(node_obj) == node.name:
            continue
        if ADDRESS_CHECK not in declared.skipped(node.name):
            owners[node.name] = address_conflicts.Owner.from_node(node_obj, declared.nodes)
    # Only the host can tell a reinstallation from a node whose kubelet has stopped.
    files = {name: [KUBELET] for name, owner in owners.items() if owner.may_be_replaced}
    responses = find_missing_files(cluster, declared, files) if files else {}
    refusals = {}
    for name, owner in owners.items():
        absent = responses.get(name)
        is_blank = bool(absent) if isinstance(absent, list) else None
        refusals[name] = address_conflicts.explain_refusal(declared.nodes[name], owner, is_blank)
    return refusals


def find_warnings(world: ClusterContext, declared: Settings, current: Plan) -> list[str]:
    """Return warnings about allowed conditions that the operator must know before the start."""
    # A renamed node is not declared under its old name, but it is no additional member.
    addresses = {node.address for node in declared.nodes.values() if node.is_etcd}
    others = [
        item
        for item in world.kube.nodes(roles.format_label_key(roles.ETCD))
        if get_name(item) not in declared.nodes and get_internal_ip(item) not in addresses
    ]
    found = [warn_about_even_members(len(others), declared)]
    # An operator cordoned the Node on purpose, or a deployment that this project did not start
    # failed half-way.
    refused = {item.node.name for item in current.refused}
    kept = declared.nodes.keys() - current.deploying - refused
    for item in world.kube.cordoned_nodes():
        if termination.is_terminating(item):
            continue
        if get_name(item) in kept and describe_external_cordon(item):
            found += [f"{text}; expand keeps it" for text in health.find_cordon_problems(item)]
    # MetalK8s's deployment uncordons the node before its last states. The node works then, so it is
    # not drained again by itself.
    found += [
        f"{name}: its last deployment has failed, but not left it cordoned: see what is missing"
        f" with salt-run jobs.lookup_jid {job}; to repeat it, which drains the node:"
        f" {declared.nodes[name].command(redeploy=True)}"
        for name, job in current.late_failures.items()
    ]
    foreign = list_metalk8s_deployments(world, current)
    drained = [item.node.name for item in current.nodes if item.deployed]
    if names := ", ".join(name for name in foreign if name in drained):
        found.append(f"MetalK8s's deployment drains these nodes, which run Pods now: {names}")
    masters = [item.node.name for item in current.nodes if roles.MASTER in item.node.roles]
    if names := ", ".join(name for name in foreign if name in masters and name not in drained):
        found.append(
            "MetalK8s's API proxy restarts on each other node at the end, one after another, to"
            f" list {names}: a node has no API for some seconds, so the controllers of a master"
            " may restart and elect another leader"
        )
    found += roster.find_host_key_warnings(world.opts, declared.nodes.values())
    found += [*current.warnings, current.room]
    if current.deploying:
        found += capacity.find_open_file_problems(world.opts, len(declared.nodes))
    return [text for text in found if text]
