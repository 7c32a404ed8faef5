"""Check the cluster before any host: health, other operations, minions, version and saltenv.

Unlike the health check after an expansion, this check accepts an etcd member that is down, unless
the guard refuses: this run may be the one that repairs it.

No node can be deployed without the minion of the CA's node, which signs certificates. Every other
silent minion only costs time: MetalK8s's deployment waits for it.

Salt itself reports a missing saltenv only in the return of the job, after the Node was registered.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.clients.kubernetes.readiness import find_api_problems
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.clients.salt.file_server import FileServer
from metalk8s_expand.clients.salt.saltenv import ORCHESTRATION, format_saltenv
from metalk8s_expand.cluster import running_operations, verification
from metalk8s_expand.cluster.access import list_members
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.errors import ConflictError, ExpandError, QuorumError
from metalk8s_expand.etcd import members as etcd_members
from metalk8s_expand.etcd import quorum
from metalk8s_expand.etcd.members import Member, find_by_node
from metalk8s_expand.hints import format_command
from metalk8s_expand.nodes import health, roles, termination, versions
from metalk8s_expand.nodes.manifest import VERSION_LABEL
from metalk8s_expand.nodes.node_addresses import collect_node_addresses
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.runs import journal_record

# Skipping this preflight check also skips the version.
VERSION = "version"
# The most minions that one command of a remedy names.
SHOWN = 20


def check_cluster(
    world: ClusterContext,
    settings: Settings,
    nodes: Sequence[NodeSpec],
    known: Collection[str] = (),
) -> ExpandError | None:
    """Return why these nodes may not be started, with all problems; the gravest selects the class.

    The caller must hold the lock: another run that waits for it is no obstacle, but its deployments
    are. ``known`` are jobs whose nodes the caller leaves alone. Raises UnreachableError when the
    API does not answer at all.
    """
    unhealthy = find_health_problems(world, settings, nodes)
    busy = running_operations.list_operations(world, known)
    mixed_versions = find_version_problems(world, nodes)
    problems = [*unhealthy, *busy, *mixed_versions]
    if unhealthy:
        return QuorumError(
            "the cluster is not healthy, so nothing was started",
            problems=problems,
            hint=_remedy(world, settings),
            log=verification.LOG,
        )
    if busy:
        return running_operations.build_error(problems)
    if mixed_versions:
        return ConflictError(
            "the versions do not match, so nothing was started",
            problems=problems,
            hint="finish the upgrade of the cluster first",
        )
    return None


def find_health_problems(
    world: ClusterContext, settings: Settings, nodes: Sequence[NodeSpec]
) -> list[str]:
    """Return the problems of the API, and those that block new etcd members of these nodes."""
    access = world.access()
    problems = find_api_problems(access.kube)
    if access.etcd is None:
        return [*problems, "no Node has the etcd role"]
    try:
        members = _steady_members(world, access.etcd.members(), settings, nodes)
    except ExpandError as exc:
        return [*problems, exc.message]
    etcd_nodes = world.kube.nodes(roles.format_label_key(roles.ETCD))
    addresses = collect_node_addresses(settings.nodes, etcd_nodes)
    terminating = {get_name(item) for item in etcd_nodes if termination.is_terminating(item)}
    # The plan refuses a terminating Node, and a node whose member is at another address.
    newcomers = [
        node
        for node in nodes
        if node.is_etcd
        and node.name not in terminating
        and find_by_node(members, node.name, addresses) is None
    ]
    if not newcomers:
        return problems + quorum.find_steady_state_problems(members)
    for node in newcomers:
        problems += quorum.find_add_problems(
            members, node.name, etcd_members.format_peer_url(node.address)
        )
    return list(dict.fromkeys(problems))


def find_version_blockers(
    world: ClusterContext, settings: Settings, nodes: Sequence[NodeSpec]
) -> dict[str, str]:
    """Return why a node cannot be changed, by node: its version is not the cluster's."""
    known = world.version(select_control_plane(world)) if nodes else None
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


def select_control_plane(world: ClusterContext) -> list[NodeObject]:
    return [
        *world.kube.nodes(roles.format_label_key(roles.BOOTSTRAP)),
        *world.kube.nodes(roles.format_label_key(roles.MASTER)),
    ]


def find_version_problems(world: ClusterContext, nodes: Sequence[NodeSpec]) -> list[str]:
    """Return the problem of a control plane that is only partly upgraded.

    Those of ``nodes`` that are registered but not deployed do not count: the run corrects them.
    """
    items = select_control_plane(world)
    known = world.version(items)
    if known is None:
        return []
    cluster, selected = known.items[0], {node.name for node in nodes}
    labels = {
        get_name(item): get_labels(item).get(VERSION_LABEL) or cluster
        for item in items
        if health.is_deployed(item) or get_name(item) not in selected
    }
    mixed = [f"{name}: {version}" for name, version in labels.items() if version != cluster]
    if not mixed:
        return []
    return [
        f"the control plane has several versions, {cluster} and {', '.join(mixed)}; to resume an"
        f" upgrade, run {versions.format_upgrade_command(cluster)} on the bootstrap node"
    ]


def _addresses(world: ClusterContext, settings: Settings) -> dict[str, list[str]]:
    """Return the addresses of every node that may have an etcd member."""
    return collect_node_addresses(
        settings.nodes, world.kube.nodes(roles.format_label_key(roles.ETCD))
    )


def _remedy(world: ClusterContext, settings: Settings) -> str:
    """Return how to make the control plane healthy, with the commands for members that are down."""
    first = "make the control plane healthy first"
    members = list_members(world.access()) or []
    remedies = []
    for name in (addresses := _addresses(world, settings)):
        member = find_by_node(members, name, addresses)
        if member is None or member.healthy is True:
            continue
        remedy = f"start etcd on {name}"
        if name in settings.nodes and not quorum.find_remove_problems(members, member.id):
            remedy += f", or replace its member: {settings.nodes[name].replace_commands()}"
        remedies.append(remedy)
    return "; ".join([first, *remedies])


def _steady_members(
    cluster: ClusterContext, listed: Sequence[Member], settings: Settings, nodes: Sequence[NodeSpec]
) -> list[Member]:
    """Return the members without those whose addition this run finishes or rolls back."""
    # The next run promotes or removes the members that an interrupted run added.
    declared = {etcd_members.format_peer_url(node.address) for node in settings.nodes.values()}
    if any(member.learner for member in listed):
        # The declaration may have changed since, or never had the node.
        declared.update(_read_recorded_learners(cluster))
    # MetalK8s adds voters. This run finishes the addition of one that never started.
    pending = {etcd_members.format_peer_url(node.address) for node in nodes if node.is_etcd}
    return [
        member
        for member in listed
        if not (member.learner and declared.intersection(member.peer_urls))
        and (member.name or pending.isdisjoint(member.peer_urls))
    ]


def _read_recorded_learners(cluster: ClusterContext) -> Collection[str]:
    """Return the peer URLs of the learners that earlier runs have added."""
    stored = cluster.kube.config_map(journal_record.NAMESPACE, journal_record.NAME)
    record = journal_record.parse_config_map(stored)
    return record.learners.values() if record else ()


def format_minion_hints(declared: Collection[str], unreached: Sequence[str]) -> list[str]:
    """Return the commands that make these minions answer."""
    ours = [name for name in unreached if name in declared][:SHOWN]
    others = [name for name in unreached if name not in declared][:SHOWN]
    commands = []
    if ours:
        commands.append(f"reconnect declared nodes: {format_command('expand', ','.join(ours))}")
    if others:
        commands.append(f"start salt-minion on the hosts of {', '.join(others)}")
    return commands


def find_saltenv_blockers(files: FileServer, nodes: Sequence[NodeSpec]) -> dict[str, str]:
    """Return why a node cannot be deployed, by node: its saltenv is missing or incomplete."""
    needed: dict[str, list[str]] = {}
    for node in nodes:
        needed.setdefault(format_saltenv(node.version), []).append(node.name)
    reasons = {}
    for name, who in needed.items():
        if files.has(ORCHESTRATION, name):
            continue
        there = files.saltenvs()
        missing = f"has no {ORCHESTRATION}" if name in there else "does not exist on this master"
        usable = ", ".join(other for other in there if files.has(ORCHESTRATION, other))
        reason = (
            f"the saltenv {name}, needed to deploy {format_first_names(who)}, {missing}:"
            " correct the"
            " version in the pillar, or serve its tree under file_roots;"
            f" {f'these saltenvs provide it: {usable}' if usable else 'no saltenv provides it'}"
        )
        reasons.update(dict.fromkeys(who, reason))
    return reasons
