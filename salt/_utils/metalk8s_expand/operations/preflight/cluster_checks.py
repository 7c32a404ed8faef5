"""Check that the cluster is ready for new nodes: health, other operations, versions and saltenvs.

These checks run before those of the hosts. Unlike the health check after nodes have been added,
they tolerate an etcd member that is down if the quorum rules in ``etcd/quorum.py`` allow it,
because this run may be the one that repairs that member.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from contextlib import suppress

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import members as etcd_members
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member, add_deleted_nodes, find_by_node
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.cluster.nodes.node_addresses import collect_node_addresses
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.deployments.cluster_wide import running_operations
from metalk8s_expand.deployments.health import verification, versions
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
from metalk8s_expand.platform.messages import (
    Hint,
    Problem,
    Text,
    build_command,
    join_hints,
    to_problem,
)
from metalk8s_expand.platform.salt.file_server import FileServer
from metalk8s_expand.platform.salt.master import get_master_node
from metalk8s_expand.platform.salt.saltenv import ORCHESTRATION, format_saltenv
from metalk8s_expand.runs.down_nodes import discount, read_down
from metalk8s_expand.runs.journal.reader import read_journal, read_unfinished
from metalk8s_expand.runs.unfinished import UnfinishedByNode

log = logging.getLogger(__name__)

# The maximum number of minions that one hint names.
MAX_MINIONS_PER_HINT = 20


def check_cluster(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    settings: Settings,
    nodes: Sequence[NodeSpec],
    ignored_jobs: Collection[str] = (),
) -> ExpandError | None:
    """Return an error that lists all problems. The most serious one determines its class.

    A caller that will change the cluster must hold the lock. A run that merely waits for it is not
    reported, but its running deployments are. ``ignored_jobs`` are Salt jobs whose nodes the caller
    will not touch.
    """
    health_problems = find_health_problems(cluster, snapshot, settings, nodes)
    operations = running_operations.list_operations(cluster, ignored_jobs)
    version_problems = find_version_problems(cluster, snapshot, nodes)
    log.debug(
        "cluster preflight: %d health problems, %d other operations, %d version problems",
        len(health_problems),
        len(operations),
        len(version_problems),
    )
    problems = [*health_problems, *operations, *version_problems]
    if health_problems:
        return QuorumError(
            "the cluster is not healthy, so nothing was started",
            code="cluster-unhealthy",
            problems=problems,
            hint=_build_health_hint(cluster, settings),
            log=verification.LOG_LOCATION,
        )
    if operations:
        return running_operations.build_error(problems)
    if version_problems:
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
) -> list[Problem]:
    problems = find_api_problems(cluster.kube)
    if snapshot.etcd_error:
        return [*problems, snapshot.etcd_error.as_problem]
    if snapshot.members is None:
        return [*problems, to_problem("no Node has the etcd role")]
    try:
        members = _exclude_pending_members(cluster, snapshot.members, settings, nodes)
    except ExpandError as error:
        return [*problems, error.as_problem]
    etcd_nodes = snapshot.select_nodes(roles.ETCD)
    addresses = collect_node_addresses(settings.nodes, etcd_nodes)
    terminating = {get_name(node) for node in etcd_nodes if termination.is_terminating(node)}
    # Terminating Nodes, and nodes whose etcd member has a different address, are left out here
    # because they are rejected when the run is planned.
    new_etcd_nodes = [
        node
        for node in nodes
        if node.is_etcd
        and node.name not in terminating
        and find_by_node(members, node.name, addresses) is None
    ]
    if not new_etcd_nodes:
        return problems + quorum.find_steady_state_problems(members)
    members = discount(members, read_down(cluster.kube))
    for node in new_etcd_nodes:
        peer_url = etcd_members.format_peer_url(node.address)
        problems += quorum.find_add_problems(members, node.name, peer_url)
    return list(dict.fromkeys(problems))


def find_version_blockers(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    settings: Settings,
    nodes: Sequence[NodeSpec],
) -> dict[str, Problem]:
    """Return a message for each node whose declared version is not the cluster's, by name."""
    version = cluster.version(snapshot.control_plane) if nodes else None
    if version is None:
        return {}
    blockers = {}
    for node in nodes:
        if node.version == version.items[0] or CheckName.VERSION in settings.get_skipped_checks(
            node.name
        ):
            continue
        blockers[node.name] = to_problem(
            Hint(
                f"{node.name} is declared with the version {node.version}, but the cluster's"
                f" version is {version}: ",
                versions.UNPIN_HINT,
            )
        )
    return blockers


def find_version_problems(
    cluster: ClusterContext, snapshot: ClusterSnapshot, nodes: Sequence[NodeSpec]
) -> list[Problem]:
    """Return one message if the control-plane Nodes have different versions, else none.

    That indicates an unfinished upgrade. A Node that is among ``nodes`` (those being added) and is
    not deployed yet is ignored, because this run corrects its version label.
    """
    control_plane = snapshot.control_plane
    version = cluster.version(control_plane)
    if version is None:
        return []
    expected = version.items[0]
    selected_names = {node.name for node in nodes}
    version_by_node = {}
    for node_object in control_plane:
        name = get_name(node_object)
        if health.is_deployed(node_object) or name not in selected_names:
            version_by_node[name] = get_labels(node_object).get(VERSION_LABEL) or expected
    target = expected
    if master_version := _read_salt_master_version(cluster):
        # An upgrade begins with the Salt master, before it changes the cluster's version.
        if set(version_by_node.values()) == {expected}:
            target = max(expected, master_version, key=versions.rank)
        version_by_node["the Salt master"] = master_version
    others = [f"{name}: {actual}" for name, actual in version_by_node.items() if actual != expected]
    if not others:
        return []
    message = Hint(
        f"the control plane has several versions, {expected} and {', '.join(others)}; ",
        versions.build_resume_hint(target, version_by_node.values()),
    )
    return [to_problem(message)]


def _read_salt_master_version(cluster: ClusterContext) -> str | None:
    pod = cluster.kube.pod(SYSTEM_NAMESPACE, f"salt-master-{get_master_node(cluster.opts)}")
    return get_labels(pod or {}).get(VERSION_LABEL)


def _build_health_hint(cluster: ClusterContext, settings: Settings) -> Hint:
    members = cluster.list_members() or []
    etcd_nodes = cluster.kube.nodes(roles.format_label_key(roles.ETCD))
    addresses = collect_node_addresses(settings.nodes, etcd_nodes)
    member_names = [member.name for member in members if member.name]
    owners = add_deleted_nodes(addresses, members, cluster.keys().public_keys(member_names))
    leaving: UnfinishedByNode = {}
    # The problem with etcd may be the very reason why the journal cannot be read.
    with suppress(UnreachableError):
        leaving = read_unfinished(cluster.kube, settings.nodes)
    hints: list[Text] = ["solve these problems first"]
    for name in dict.fromkeys([*owners, *member_names]):
        member = find_by_node(members, name, owners)
        if member is None or (member.healthy and not member.learner and name not in leaving):
            continue
        hint = Hint(f"check that etcd runs on {name} and that the master can reach its port 2379")
        can_leave = quorum.can_remove_node(members, member)
        if name in leaving:
            hint = Hint(hint, f"; its {leaving[name].noun} is unfinished; ", leaving[name].advice)
        elif can_leave and name in settings.nodes:
            hint = Hint(hint, ", or replace its member: ", settings.nodes[name].replace_commands())
        elif can_leave and name != get_master_node(cluster.opts):
            hint = Hint(
                hint,
                "; if it is beyond repair, remove the node: ",
                build_command("remove_node", name),
            )
        hints.append(hint)
    return join_hints(hints)


def _exclude_pending_members(
    cluster: ClusterContext,
    members: Sequence[Member],
    settings: Settings,
    nodes: Sequence[NodeSpec],
) -> list[Member]:
    """Leave out the members whose addition is unfinished. They must not count as unhealthy."""
    # This run promotes or removes the learners that an interrupted run added.
    record = read_journal(cluster.kube) if any(member.learner for member in members) else None
    managed_urls = set(find_leftovers(settings, record, members).values())
    # A deployment may add a member as a voter. If such a member has never started, this run
    # completes the deployment of its node.
    selected_urls = {etcd_members.format_peer_url(node.address) for node in nodes if node.is_etcd}
    remaining = []
    for member in members:
        is_managed_learner = not managed_urls.isdisjoint(member.peer_urls)
        is_unstarted = not member.name and not selected_urls.isdisjoint(member.peer_urls)
        if not is_managed_learner and not is_unstarted:
            remaining.append(member)
    return remaining


def format_minion_hints(declared: Collection[str], unresponsive: Sequence[str]) -> list[Text]:
    """Return hints on how to reconnect the Salt minions named in ``unresponsive``.

    Only the minion that signs the cluster's certificates is essential for a deployment. Any other
    unresponsive minion just slows the deployment down, because it may wait for it.
    """
    declared_names = [name for name in unresponsive if name in declared][:MAX_MINIONS_PER_HINT]
    other_names = [name for name in unresponsive if name not in declared][:MAX_MINIONS_PER_HINT]
    hints: list[Text] = []
    if declared_names:
        command = build_command("expand", ",".join(declared_names))
        hints.append(Hint("use replace_node for a dead host, and reconnect the others: ", command))
    if other_names:
        hints.append(f"start salt-minion on the hosts of {', '.join(other_names)}")
    return hints


def find_saltenv_blockers(files: FileServer, nodes: Sequence[NodeSpec]) -> dict[str, Problem]:
    """Return a message for each node whose saltenv is missing or incomplete, by node name.

    A node is deployed by an orchestration SLS in the saltenv ``metalk8s-VERSION``. Without this
    check, a missing SLS would only show when the Salt job returns, after the Node has been created.
    """
    names_by_saltenv: dict[str, list[str]] = {}
    for node in nodes:
        names_by_saltenv.setdefault(format_saltenv(node.version), []).append(node.name)
    blockers = {}
    for saltenv, names in names_by_saltenv.items():
        if files.has_sls(ORCHESTRATION, saltenv):
            continue
        available = files.saltenvs()
        if saltenv in available:
            problem = f"has no {ORCHESTRATION}"
        else:
            problem = "does not exist on this master"
        usable = ", ".join(other for other in available if files.has_sls(ORCHESTRATION, other))
        options = f"these saltenvs provide it: {usable}" if usable else "no saltenv provides it"
        message = (
            f"the saltenv {saltenv}, needed to deploy {format_first_names(names)}, {problem}:"
            f" correct the version in the declaration, or serve its tree under file_roots;"
            f" {options}"
        )
        blockers.update(dict.fromkeys(names, to_problem(message)))
    return blockers
