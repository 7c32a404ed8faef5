"""Check the cluster before any host: health, other operations, minions, version and saltenv.

Unlike the health check after an expansion, this check accepts an etcd member that is down, unless
the guard refuses: this run may be the one that repairs it.

No node can be deployed without the minion of the CA's node, which signs certificates. Every other
silent minion only costs time: MetalK8s's deployment waits for it.

Salt itself reports a missing saltenv only in the return of the job, after the Node was registered.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence

from metalk8s_expand.clients.kubernetes.objects import JsonObject
from metalk8s_expand.clients.kubernetes.readiness import api_problems
from metalk8s_expand.clients.salt.file_server import FileServer
from metalk8s_expand.clients.salt.minions import silent_minions, unreached_minions
from metalk8s_expand.cluster import health as verify
from metalk8s_expand.cluster import running_operations
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.domain import quorum
from metalk8s_expand.domain.declaration.settings import PILLAR, Settings
from metalk8s_expand.domain.node import health, roles, termination, versions
from metalk8s_expand.domain.node.manifest import VERSION_LABEL, is_cordoned_by_deployment
from metalk8s_expand.domain.node.spec import Node, first_names, labels_of, name_of
from metalk8s_expand.domain.parsing.addresses import IPV6, family, is_ipv6
from metalk8s_expand.domain.plan import Plan
from metalk8s_expand.domain.quorum import Member
from metalk8s_expand.domain.runs import journal_record
from metalk8s_expand.domain.salt.saltenv import ORCHESTRATION, of_version
from metalk8s_expand.domain.steps import Condition
from metalk8s_expand.errors import (
    ConflictError,
    ExpandError,
    Problem,
    QuorumError,
    SettingsError,
    UnreachableError,
    command_line,
)

# Skipping this preflight check also skips the version.
VERSION = "version"
# The most minions that one command of a remedy names.
SHOWN = 20
log = logging.getLogger(__name__)


def cluster_error(
    world: ClusterContext, settings: Settings, nodes: Sequence[Node], known: Collection[str] = ()
) -> ExpandError | None:
    """Return why these nodes may not be started, with all problems; the gravest selects the class.

    The caller must hold the lock: another run that waits for it is no obstacle, but its deployments
    are. ``known`` are jobs whose nodes the caller leaves alone. Raises UnreachableError when the
    API does not answer at all.
    """
    unhealthy = health_problems(world, settings, nodes)
    busy = running_operations.operations(world, known)
    mixed_versions = version_problems(world, nodes)
    problems = [*unhealthy, *busy, *mixed_versions]
    if unhealthy:
        return QuorumError(
            "the cluster is not healthy, so nothing was started",
            problems=problems,
            hint=_remedy(world, settings),
            log=verify.LOG,
        )
    if busy:
        return running_operations.refusal_of(problems)
    if mixed_versions:
        return ConflictError(
            "the versions do not match, so nothing was started",
            problems=problems,
            hint="finish the upgrade of the cluster first",
        )
    return None


def health_problems(world: ClusterContext, settings: Settings, nodes: Sequence[Node]) -> list[str]:
    """Return the problems of the API, and those that block new etcd members of these nodes."""
    access = world.access()
    problems = api_problems(access.kube)
    if access.etcd is None:
        return [*problems, "no Node has the etcd role"]
    try:
        members = _steady_members(world, access.etcd.members(), settings, nodes)
    except ExpandError as exc:
        return [*problems, exc.message]
    etcd_nodes = world.kube.nodes(roles.label_key(roles.ETCD))
    addresses = health.node_addresses(settings.nodes, etcd_nodes)
    terminating = {name_of(item) for item in etcd_nodes if termination.is_terminating(item)}
    # The plan refuses a terminating Node, and a node whose member is at another address.
    newcomers = [
        node
        for node in nodes
        if node.is_etcd
        and node.name not in terminating
        and quorum.member_of(members, node.name, addresses) is None
    ]
    if not newcomers:
        return problems + quorum.steady_problems(members)
    for node in newcomers:
        problems += quorum.add_problems(members, node.name, quorum.peer_url(node.address))
    return list(dict.fromkeys(problems))


def version_refusals(
    world: ClusterContext, settings: Settings, nodes: Sequence[Node]
) -> dict[str, str]:
    """Return why a node cannot be changed, by node: its version is not the cluster's."""
    known = world.version(_control_plane(world)) if nodes else None
    if known is None:
        return {}
    return {
        node.name: (
            f"{node.name} is declared with the version {node.version}, but the cluster's version is"
            f" {known}: correct the version in the pillar, or finish the upgrade of the cluster"
            " first"
        )
        for node in nodes
        if node.version != known.items[0] and VERSION not in settings.skipped(node.name)
    }


def _control_plane(world: ClusterContext) -> list[JsonObject]:
    return [
        *world.kube.nodes(roles.label_key(roles.BOOTSTRAP)),
        *world.kube.nodes(roles.label_key(roles.MASTER)),
    ]


def find_interrupted_upgrades(
    cluster: ClusterContext,
    nodes: Sequence[Node],
    observed: Mapping[str, JsonObject],
    conditions: Mapping[str, Condition],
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
        refusal = versions.explain_interrupted_upgrade(node, node_obj, _control_plane(cluster))
        if refusal:
            refusals[node.name] = refusal
    return refusals


def version_problems(world: ClusterContext, nodes: Sequence[Node]) -> list[str]:
    """Return the problem of a control plane that is only partly upgraded.

    Those of ``nodes`` that are registered but not deployed do not count: the run corrects them.
    """
    items = _control_plane(world)
    known = world.version(items)
    if known is None:
        return []
    cluster, selected = known.items[0], {node.name for node in nodes}
    labels = {
        name_of(item): labels_of(item).get(VERSION_LABEL) or cluster
        for item in items
        if health.is_deployed(item) or name_of(item) not in selected
    }
    mixed = [f"{name}: {version}" for name, version in labels.items() if version != cluster]
    if not mixed:
        return []
    return [
        f"the control plane has several versions, {cluster} and {', '.join(mixed)}; to resume an"
        f" upgrade, run {versions.upgrade_command(cluster)} on the bootstrap node"
    ]


def _addresses(world: ClusterContext, settings: Settings) -> dict[str, list[str]]:
    """Return the addresses of every node that may have an etcd member."""
    return health.node_addresses(settings.nodes, world.kube.nodes(roles.label_key(roles.ETCD)))


def _remedy(world: ClusterContext, settings: Settings) -> str:
    """Return how to make the control plane healthy, with the commands for members that are down."""
    first = "make the control plane healthy first"
    members = verify.members_of(world.access()) or []
    remedies = []
    for name in (addresses := _addresses(world, settings)):
        member = quorum.member_of(members, name, addresses)
        if member is None or member.healthy is True:
            continue
        remedy = f"start etcd on {name}"
        if name in settings.nodes and not quorum.remove_problems(members, member.id):
            remedy += f", or replace its member: {settings.nodes[name].replace_commands()}"
        remedies.append(remedy)
    return "; ".join([first, *remedies])


def _steady_members(
    cluster: ClusterContext, listed: Sequence[Member], settings: Settings, nodes: Sequence[Node]
) -> list[Member]:
    """Return the members without those whose addition this run finishes or rolls back."""
    # The next run promotes or removes the members that an interrupted run added.
    declared = {quorum.peer_url(node.address) for node in settings.nodes.values()}
    if any(member.learner for member in listed):
        # The declaration may have changed since, or never had the node.
        declared.update(_read_recorded_learners(cluster))
    # MetalK8s adds voters. This run finishes the addition of one that never started.
    pending = {quorum.peer_url(node.address) for node in nodes if node.is_etcd}
    return [
        member
        for member in listed
        if not (member.learner and declared.intersection(member.peer_urls))
        and (member.name or pending.isdisjoint(member.peer_urls))
    ]


def _read_recorded_learners(cluster: ClusterContext) -> Collection[str]:
    """Return the peer URLs of the learners that earlier runs have added."""
    stored = cluster.kube.config_map(journal_record.NAMESPACE, journal_record.NAME)
    record = journal_record.from_config_map(stored)
    return record.learners.values() if record else ()


def silent_minions_error(
    world: ClusterContext, declared: Settings, plan: Plan
) -> UnreachableError | None:
    """Return the error of a plan that deploys nodes while the CA's minion does not answer."""
    signer = declared.ca_minion
    if not signer or not plan.deploying:
        return None
    reasons = unreached_minions(world.minions(), [signer])
    if not reasons:
        return None
    return UnreachableError(
        "a new node gets its certificates from the minion of the CA's node, which is not reached,"
        " so nothing was started",
        problems=[f"minion {signer}: {reason}" for reason in reasons.values()],
        hint="; ".join(minion_remedies(declared.nodes, [signer])),
    )


def minion_notes(world: ClusterContext, declared: Settings, plan: Plan) -> list[str]:
    """Return a note that names the silent minions, with the time that they cost.

    The minions of the plan's own nodes do not count.
    """
    if not plan.deploying:
        return []
    minions, planned = world.minions(), {item.node.name for item in plan.nodes}
    try:
        silent = silent_minions(minions, sorted(minions.accepted() - planned))
        existing = world.kube.nodes() if silent else []
    except ExpandError as error:
        return [f"whether all minions answer is unknown: {error.message}"]
    if not silent:
        return []
    price = ""
    if foreign_deployments(world, plan):
        # The time that Salt waits for an answer, and then for a sign that the job still runs.
        waited = sum(int(world.opts.get(key) or 0) for key in ("timeout", "gather_job_timeout"))
        price = f", but MetalK8s waits {waited} s or more for them with each node that it deploys"
    terminating = {name_of(item): item for item in existing if termination.is_terminating(item)}
    remedies = [
        *minion_remedies(declared.nodes, [name for name in silent if name not in terminating]),
        *(
            termination.explain(terminating[name], declared.nodes.get(name))
            for name in silent[:SHOWN]
            if name in terminating
        ),
        "delete the key of a host that is gone: salt-key --delete NAME",
    ]
    return [
        f"these minions do not answer, which does not stop the run{price}: {first_names(silent)};"
        f" {'; '.join(remedies)}"
    ]


def foreign_deployments(world: ClusterContext, plan: Plan) -> list[str]:
    """Return the nodes that the plan deploys with MetalK8s's own tree."""
    names = plan.deploying
    return [
        item.node.name
        for item in plan.nodes
        if item.node.name in names and world.is_of_metalk8s(item.node.version)
    ]


def minion_remedies(declared: Collection[str], unreached: Sequence[str]) -> list[str]:
    """Return the commands that make these minions answer."""
    ours = [name for name in unreached if name in declared][:SHOWN]
    others = [name for name in unreached if name not in declared][:SHOWN]
    commands = []
    if ours:
        commands.append(f"reconnect declared nodes: {command_line('expand', ','.join(ours))}")
    if others:
        commands.append(f"start salt-minion on the hosts of {', '.join(others)}")
    return commands


def saltenv_refusals(files: FileServer, nodes: Sequence[Node]) -> dict[str, str]:
    """Return why a node cannot be deployed, by node: its saltenv is missing or incomplete."""
    needed: dict[str, list[str]] = {}
    for node in nodes:
        needed.setdefault(of_version(node.version), []).append(node.name)
    reasons = {}
    for name, who in needed.items():
        if files.has(ORCHESTRATION, name):
            continue
        there = files.saltenvs()
        missing = f"has no {ORCHESTRATION}" if name in there else "does not exist on this master"
        usable = ", ".join(other for other in there if files.has(ORCHESTRATION, other))
        reason = (
            f"the saltenv {name}, needed to deploy {first_names(who)}, {missing}: correct the"
            " version in the pillar, or serve its tree under file_roots;"
            f" {f'these saltenvs provide it: {usable}' if usable else 'no saltenv provides it'}"
        )
        reasons.update(dict.fromkeys(who, reason))
    return reasons


def ensure_families_supported(is_of_metalk8s: Callable[[str], bool], declared: Settings) -> None:
    """Raise SettingsError with the IPv6 addresses and networks that MetalK8s cannot deploy.

    Its grains list IPv4 addresses only, its Service addresses come from an IPv4 network, and its
    URLs of etcd and of the API servers have no brackets. ``is_of_metalk8s`` says who deploys a
    version; it is asked only if the declaration has an IPv6 address or network.
    """
    problems = []
    for node in declared.nodes.values():
        if is_ipv6(node.address) and is_of_metalk8s(node.version):
            path = f"{PILLAR}:nodes:{node.name}:address"
            remedy = "write the host's IPv4 address in the control-plane network"
            text = f"is IPv6, which the deployment of {of_version(node.version)} cannot use"
            problems.append(Problem(path, node.address, text, remedy))
    networks = {"pod_cidr": declared.pod_cidr, "service_cidr": declared.service_cidr}
    for key, network in networks.items():
        if not network or family(network) != IPV6:
            continue
        used = sorted({node.version for node in declared.nodes.values()})
        theirs = [of_version(version) for version in used if is_of_metalk8s(version)]
        if theirs:
            text = f"is IPv6, which the deployment of {', '.join(theirs)} cannot use"
            remedy = "write the cluster's IPv4 network"
            problems.append(Problem(f"{PILLAR}:networks:{key}", network, text, remedy))
    if problems:
        raise SettingsError(
            "MetalK8s deploys IPv4 clusters only; nothing was changed",
            problems=problems,
            hint="fix these problems, then run the same command again",
        )
