"""Check that the cluster is ready for new nodes: its health, other operations and versions.

Unlike ``health``, this tolerates an etcd member that is down if ``etcd/quorum.py`` does, because
the run may be the one that repairs it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import add_deleted_nodes, find_by_node, format_peer_url
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.cluster.nodes.node_addresses import collect_node_addresses
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.deployments.cluster_wide import running_operations, versions
from metalk8s_expand.operations.learners import find_leftovers
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import (
    ConflictError,
    ExpandError,
    QuorumError,
    UnreachableError,
)
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE, get_labels, get_name
from metalk8s_expand.platform.kubernetes.readiness import find_api_problems
from metalk8s_expand.platform.messages import Hint, Notice, Text, build_command, to_notice
from metalk8s_expand.platform.salt.file_server import FileServer
from metalk8s_expand.platform.salt.master import get_master_node
from metalk8s_expand.platform.salt.saltenv import DEPLOY_NODE_SLS, format_saltenv
from metalk8s_expand.runs.down_nodes import discount, read_down
from metalk8s_expand.runs.journal.reader import read_journal, read_unfinished
from metalk8s_expand.runs.unfinished import UnfinishedByNode

MAX_MINIONS_PER_HINT = 20


def check_cluster(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    settings: Settings,
    nodes: Sequence[NodeSpec],
    ignored_jobs: Collection[str] = (),
) -> ExpandError | None:
    """Return one error with all problems. The most serious one determines its class.

    A caller that will change the cluster must hold the lock, and must not touch the nodes of the
    ``ignored_jobs``.
    """
    health_problems = find_health_problems(cluster, snapshot, settings, nodes)
    operations = running_operations.list_operations(cluster, ignored_jobs)
    problems = [*health_problems, *operations, *find_version_problems(cluster, snapshot, nodes)]
    if health_problems:
        return QuorumError(
            "the cluster is not healthy, so nothing was started",
            code="cluster-unhealthy",
            problems=problems,
            hint=Hint("solve these problems first", next(_suggest_repairs(cluster, settings), "")),
            log=verification.LOG_LOCATION,
        )
    if operations:
        return running_operations.build_error(problems)
    if problems:
        return ConflictError(
            "the control-plane nodes have different versions, so nothing was started",
            code="upgrade-incomplete",
            problems=problems,
            hint="finish the upgrade or downgrade of the cluster first",
        )
    return None


def find_health_problems(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    settings: Settings,
    nodes: Sequence[NodeSpec],
) -> list[Notice]:
    problems = find_api_problems(cluster.kube)
    if snapshot.etcd_error:
        return [*problems, snapshot.etcd_error.as_notice]
    if snapshot.members is None:
        return [*problems, to_notice("no Node has the etcd role")]
    try:
        has_learner = any(member.learner for member in snapshot.members)
        record = read_journal(cluster.kube) if has_learner else None
    except ExpandError as error:
        return [*problems, error.as_notice]
    # Unfinished additions do not count as unhealthy. This run promotes or removes the learners of
    # an interrupted one, and deploys the node of a selected member that has never started.
    learner_urls = set(find_leftovers(settings, record, snapshot.members).values())
    peer_urls = {node.name: format_peer_url(node.address) for node in nodes if node.is_etcd}
    members = [
        member
        for member in snapshot.members
        if learner_urls.isdisjoint(member.peer_urls)
        and (member.name or set(peer_urls.values()).isdisjoint(member.peer_urls))
    ]
    # The plan rejects a terminating Node, and a node whose member has another address.
    etcd_nodes = snapshot.select_nodes(roles.ETCD)
    addresses = collect_node_addresses(settings.nodes, etcd_nodes)
    terminating = {get_name(node) for node in etcd_nodes if termination.is_terminating(node)}
    joining = [
        name
        for name in peer_urls
        if name not in terminating and find_by_node(members, name, addresses) is None
    ]
    if not joining:
        return problems + quorum.find_steady_state_problems(members)
    members = discount(members, read_down(cluster.kube))
    for name in joining:
        problems += quorum.find_add_problems(members, name, peer_urls[name])
    return list(dict.fromkeys(problems))


def _suggest_repairs(cluster: ClusterContext, settings: Settings) -> Iterator[Hint]:
    """Yield the way out for each etcd member that is leaving, or is down and can be spared."""
    members = cluster.list_members() or []
    names = [member.name for member in members if member.name]
    etcd_nodes = cluster.kube.nodes(roles.format_label_key(roles.ETCD))
    addresses = collect_node_addresses(settings.nodes, etcd_nodes)
    owners = add_deleted_nodes(addresses, members, cluster.keys().public_keys(names))
    leaving: UnfinishedByNode = {}
    # The problem with etcd may be the very reason why the journal cannot be read.
    with suppress(UnreachableError):
        leaving = read_unfinished(cluster.kube, settings.nodes)
    for name in dict.fromkeys([*owners, *names]):
        member = find_by_node(members, name, owners)
        if member and name in leaving:
            yield Hint(
                f"; the {leaving[name].noun} of {name} is unfinished; ", leaving[name].advice
            )
        elif member and (member.learner or not member.healthy):
            if not quorum.can_remove_node(members, member):
                continue
            lead_in = f"; if etcd on {name} is beyond repair, "
            if node := settings.nodes.get(name):
                yield Hint(lead_in, "replace its member: ", node.replace_commands())
            elif name != get_master_node(cluster.opts):
                yield Hint(lead_in, "remove the node: ", build_command("remove_node", name))


def find_version_problems(
    cluster: ClusterContext, snapshot: ClusterSnapshot, nodes: Sequence[NodeSpec]
) -> list[Notice]:
    """Return a problem if the control plane has several versions, as in an unfinished upgrade."""
    version = cluster.version(snapshot.control_plane)
    if version is None:
        return []
    expected = target = version.items[0]
    # This run corrects the version label of those that are not deployed yet.
    selected = {node.name for node in nodes}
    found = {
        get_name(node): get_labels(node).get(VERSION_LABEL) or expected
        for node in snapshot.control_plane
        if health.is_deployed(node) or get_name(node) not in selected
    }
    pod = cluster.kube.pod(SYSTEM_NAMESPACE, f"salt-master-{get_master_node(cluster.opts)}")
    if master_version := get_labels(pod or {}).get(VERSION_LABEL):
        # An upgrade begins with the Salt master, before it changes the cluster's version.
        if set(found.values()) == {expected}:
            target = max(expected, master_version, key=versions.rank)
        found["the Salt master"] = master_version
    others = ", ".join(f"{name}: {each}" for name, each in found.items() if each != expected)
    if not others:
        return []
    message = f"the control plane has several versions, {expected} and {others}; "
    return [to_notice(Hint(message, versions.build_resume_hint(target, found.values())))]


def find_version_blockers(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    settings: Settings,
    nodes: Sequence[NodeSpec],
) -> dict[str, Notice]:
    """Return a problem for each node whose declared version is not the cluster's."""
    version = cluster.version(snapshot.control_plane) if nodes else None
    return {
        node.name: to_notice(
            f"{node.name} is declared with the version {node.version}, but the cluster's version"
            f" is {version}: {versions.UNPIN_HINT}"
        )
        for node in nodes
        if version is not None
        and node.version != version.items[0]
        and CheckName.VERSION not in settings.get_skipped_checks(node.name)
    }


def find_saltenv_blockers(files: FileServer, nodes: Sequence[NodeSpec]) -> dict[str, Notice]:
    """Otherwise a missing orchestration would only show after the Node has been created."""
    blockers = {}
    for version in dict.fromkeys(node.version for node in nodes):
        saltenv = format_saltenv(version)
        if not files.has_sls(DEPLOY_NODE_SLS, saltenv):
            names = [node.name for node in nodes if node.version == version]
            message = (
                f"the saltenv {saltenv}, needed to deploy {format_first_names(names)}, has no"
                f" {DEPLOY_NODE_SLS} on this master: correct the version in the declaration, or"
                " serve its tree under file_roots"
            )
            blockers.update(dict.fromkeys(names, to_notice(message)))
    return blockers


def format_minion_hints(declared: Collection[str], unresponsive: Sequence[str]) -> list[Text]:
    """Say how to reconnect these minions. ``expand`` can only do that for declared nodes."""
    ours = [name for name in unresponsive if name in declared][:MAX_MINIONS_PER_HINT]
    others = [name for name in unresponsive if name not in declared][:MAX_MINIONS_PER_HINT]
    hints: list[Text] = []
    if ours:
        command = build_command("expand", ",".join(ours))
        hints.append(Hint("use replace_node for a dead host, and reconnect the others: ", command))
    if others:
        hints.append(f"start salt-minion on the hosts of {', '.join(others)}")
    return hints
