"""Compute the current plan from the declaration and the cluster, without changing anything."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.clients.kubernetes.leases import silent_kubelets
from metalk8s_expand.clients.kubernetes.objects import JsonObject
from metalk8s_expand.clients.salt import master_room
from metalk8s_expand.clients.salt.minions import unreached_minions
from metalk8s_expand.clients.salt.orchestrations import Orchestrations
from metalk8s_expand.cluster import health as verify
from metalk8s_expand.cluster import node_registration, roster
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.domain import plan, quorum
from metalk8s_expand.domain.declaration import settings
from metalk8s_expand.domain.declaration.settings import Settings
from metalk8s_expand.domain.node import address_conflicts, health, manifest, roles, termination
from metalk8s_expand.domain.node.spec import Node, name_of
from metalk8s_expand.domain.plan import HostState, LastDeployment, Plan
from metalk8s_expand.domain.quorum import Member
from metalk8s_expand.domain.salt import orchestration_result, saltenv
from metalk8s_expand.domain.steps import DEPLOY, Condition
from metalk8s_expand.errors import UnreachableError
from metalk8s_expand.expansion import adjustment_planner, deferred_work
from metalk8s_expand.preflight import cluster as cluster_preflight
from metalk8s_expand.preflight.cluster import foreign_deployments, saltenv_refusals
from metalk8s_expand.preflight.hosts import absent_files
from metalk8s_expand.preflight.optional_roles import role_refusals
from metalk8s_expand.runs import journal

# Skipping this preflight check also lets the plan accept the address of an existing Node.
ADDRESS_CHECK = "address"


def current_plan(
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
    last = last_deployments(cluster, [node.name for node in deployed])
    access = cluster.access()
    members = etcd_members(access, deployed)
    conditions = _conditions(cluster, declared, deployed, seen.nodes, members, last, clock)
    if redeploy:
        conditions = {name: replace(each, redeploy=True) for name, each in conditions.items()}
    refused = verify.broken_members(access, active, declared.nodes, members)
    refused |= cluster_preflight.find_interrupted_upgrades(
        cluster, deployed, seen.nodes, conditions
    )
    if new := [node for node in active if node.name not in there]:
        # For a single node, only its own Node was read.
        existing = cluster.kube.nodes() if len(chosen) == 1 and names else seen.nodes.values()
        refused |= _find_address_conflicts(cluster, declared, new, existing)
    refused |= {name: seen.damage(name) for name in seen.damaged}
    for name, problem in refused.items():
        conditions[name] = replace(conditions.get(name, Condition()), refused=problem)
    files = cluster.files
    built = plan.build_plan(
        declared,
        seen.nodes,
        names,
        conditions,
        seen.owned,
        lambda node: files.has(saltenv.PREPARATION, saltenv.of_version(node.version)),
    )
    changing = [item.node for item in built.nodes if item.changes_node]
    built = built.refusing(cluster_preflight.version_refusals(cluster, declared, changing))
    deploying = [item.node for item in built.nodes if item.has(DEPLOY)]
    built = built.refusing(saltenv_refusals(files, deploying), misdeclared=True)
    built = built.refusing(role_refusals(files, changing), misdeclared=True)
    built = adjustment_planner.add_adjustments(cluster, declared, built)
    built = _add_pod_network(cluster, declared, built)
    if any(cluster.is_of_metalk8s(version) for version in {node.version for node in chosen}):
        pending_work = deferred_work.find_pending(cluster.kube, journal.read(cluster.kube))
        built = replace(built, pending_work=pending_work)
    wanted, room = built.only(built.deploying).at_once, ""
    if limit := master_room.deployments(cluster.opts, wanted):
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
        cluster.files.has(saltenv.PROBLEM_DETECTOR_PEERS, saltenv.of_version(version))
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
    new: Sequence[Node],
    existing: Iterable[JsonObject],
) -> dict[str, str]:
    """Return the refusal of each new node whose address belongs to an existing Node."""
    by_address = {address: item for item in existing for address in health.internal_ips(item)}
    owners = {}
    for node in new:
        node_obj = by_address.get(node.address)
        if node_obj is None or name_of(node_obj) == node.name:
            continue
        if ADDRESS_CHECK not in declared.skipped(node.name):
            owners[node.name] = address_conflicts.Owner.from_node(node_obj, declared.nodes)
    # Only the host can tell a reinstallation from a node whose kubelet has stopped.
    files = {name: [plan.KUBELET] for name, owner in owners.items() if owner.may_be_replaced}
    responses = absent_files(cluster, declared, files) if files else {}
    refusals = {}
    for name, owner in owners.items():
        absent = responses.get(name)
        is_blank = bool(absent) if isinstance(absent, list) else None
        refusals[name] = address_conflicts.explain_refusal(declared.nodes[name], owner, is_blank)
    return refusals


def warnings(world: ClusterContext, declared: Settings, current: Plan) -> list[str]:
    """Return warnings about allowed conditions that the operator must know before the start."""
    # A renamed node is not declared under its old name, but it is no additional member.
    addresses = {node.address for node in declared.nodes.values() if node.is_etcd}
    others = [
        item
        for item in world.kube.nodes(roles.label_key(roles.ETCD))
        if name_of(item) not in declared.nodes and health.internal_ip(item) not in addresses
    ]
    found = [settings.even_members_warning(len(others), declared)]
    # An operator cordoned the Node on purpose, or a deployment that this project did not start
    # failed half-way.
    refused = {item.node.name for item in current.refused}
    kept = declared.nodes.keys() - current.deploying - refused
    for item in world.kube.cordoned_nodes():
        if termination.is_terminating(item):
            continue
        if name_of(item) in kept and manifest.foreign_cordon(item):
            found += [f"{text}; expand keeps it" for text in health.cordon_problems(item)]
    # MetalK8s's deployment uncordons the node before its last states. The node works then, so it is
    # not drained again by itself.
    found += [
        f"{name}: its last deployment has failed, but not left it cordoned: see what is missing"
        f" with salt-run jobs.lookup_jid {job}; to repeat it, which drains the node:"
        f" {declared.nodes[name].command(redeploy=True)}"
        for name, job in current.late_failures.items()
    ]
    foreign = foreign_deployments(world, current)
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
    found += roster.host_key_warnings(world.opts, declared.nodes.values())
    found += [*current.warnings, current.room]
    if current.deploying:
        found += master_room.file_problems(world.opts, len(declared.nodes))
    return [text for text in found if text]


def unfinished_deployments(
    world: ClusterContext,
    nodes: Sequence[Node],
    observed: Mapping[str, JsonObject],
    last: Mapping[str, LastDeployment],
) -> dict[str, str]:
    """Return by node why its last deployment is unfinished, without the finished ones."""
    reasons = {
        node.name: plan.unfinished_deployment(
            observed[node.name], last.get(node.name), world.is_of_metalk8s(node.version)
        )
        for node in nodes
    }
    return {name: reason for name, reason in reasons.items() if reason}


def last_deployments(world: ClusterContext, names: Sequence[str]) -> dict[str, LastDeployment]:
    """Return the last deployment of each of these nodes that the journal does not show as finished.

    The journal says which deployments have begun, and the master's job cache how they ended, if
    that is known: an orchestration outlives a killed runner.
    """
    record = journal.read(world.kube) if names else None
    begun = record.unfinished if record else {}
    jobs, last = Orchestrations(world.opts), {}
    for name in (name for name in names if name in begun):
        answer = jobs.result(begun[name]) if begun[name].isdigit() else None
        succeeded = None if answer is None else not orchestration_result.problems(answer)
        last[name] = LastDeployment(begun[name], succeeded)
    return last


def _conditions(
    world: ClusterContext,
    declared: Settings,
    deployed: Sequence[Node],
    observed: Mapping[str, JsonObject],
    members: Sequence[Member] | None,
    last: Mapping[str, LastDeployment],
    clock: Clock,
) -> dict[str, Condition]:
    """Return what was found on each deployed node, and what helps."""
    if not deployed:
        return {}
    ready = [node.name for node in deployed if not health.ready_problems(observed[node.name])]
    silent = silent_kubelets(world.kube, ready, clock) if ready else {}
    # A host without a live kubelet may be blank: its deployment brings the minion, too.
    alive = [name for name in ready if name not in silent]
    with ThreadPoolExecutor(1) as beside:
        # The minions take most of the time to answer.
        asked = beside.submit(problems_of_life, world.access(), deployed, observed, members)
        unreached = unreached_minions(world.minions(), alive)
        problems_of = asked.result()
    for name, problem in silent.items():
        problems_of[name].insert(0, problem)
    unfinished = unfinished_deployments(world, deployed, observed, last)
    suspects = [
        node
        for node in deployed
        if node.name not in unfinished and (problems_of[node.name] or node.name in unreached)
    ]
    files = {node.name: plan.deployed_files(node) for node in suspects}
    hosts = absent_files(world, declared, files) if files else {}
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
            deploy = plan.lost_deployment(node, host, members, of_metalk8s)
            remedy = plan.node_remedy(node, host, members) if problems and not deploy else ""
            if problems and host.silence:
                problems = [*problems, f"its host does not answer over SSH: {host.silence}"]
        minion = unreached.get(name, "")
        conditions[name] = Condition(tuple(problems), minion, deploy=deploy, remedy=remedy)
    return conditions


def etcd_members(access: verify.ClusterAccess, nodes: Iterable[Node]) -> list[Member] | None:
    """Return the members of etcd, or None if none of these nodes has one."""
    return access.etcd.members() if access.etcd and any(node.is_etcd for node in nodes) else None


def problems_of_life(
    access: verify.ClusterAccess,
    nodes: Sequence[Node],
    observed: Mapping[str, JsonObject],
    members: Sequence[Member] | None,
) -> dict[str, list[str]]:
    """Return what is wrong on each of these nodes itself, by node.

    Registration corrects drift of the Node object. The check of the cluster reports the problems of
    etcd as a whole.
    """
    common = set(quorum.cluster_problems(members or ()))
    problems = {}
    for node in nodes:
        node_obj = observed[node.name]
        if termination.is_terminating(node_obj):
            problems[node.name] = [termination.explain(node_obj, node)]
            continue
        others = set(health.node_problems(node, node_obj)) - set(health.ready_problems(node_obj))
        found = verify.node_health_problems(access, node, members, node_obj)
        problems[node.name] = [item for item in found if item not in others | common]
    well = [observed[node.name] for node in nodes if not problems[node.name]]
    return problems | verify.kubelet_problems(well)
