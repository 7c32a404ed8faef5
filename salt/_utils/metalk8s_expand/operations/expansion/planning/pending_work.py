"""Plan the work that follows the nodes' steps. ``completion`` does only what is planned here."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.deployments.cluster_wide import proxy_update
from metalk8s_expand.deployments.interface.traits import CLEAN_UP_LEARNER, UNLIST_MASTER
from metalk8s_expand.operations import learners
from metalk8s_expand.operations.expansion.deferred import find_deferred_work
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.objects import get_labels, get_name
from metalk8s_expand.platform.messages import Hint, Notice, build_command, label_with_node
from metalk8s_expand.runs import unfinished
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.journal.record import JournalRecord
from metalk8s_expand.runs.plans import RESTART_PROXIES, UPDATE_PROXIES
from metalk8s_expand.runs.reports.report import PROXY_RESTART_CODE
from metalk8s_expand.runs.steps import StepName


def add_pending_work(
    cluster: ClusterContext, snapshot: ClusterSnapshot, settings: Settings, plan: Plan
) -> Plan:
    """Return the plan with what earlier runs left undone, and with the API proxies to update."""
    record = read_journal(cluster.kube)
    blocking = _find_blocking_learners(snapshot, settings, record, plan) if record else {}
    work = _find_recorded_work(snapshot, record, plan, blocking) if record else {}
    warnings = list(plan.warnings)
    removals = unfinished.select_open(record, snapshot.nodes, settings.nodes)
    if record:
        warnings += _describe_undone_removals(plan.kept - {snapshot.removed}, removals)
        warnings += _describe_abandoned_learners(settings, {**record.learners, **blocking})
        warnings += _describe_unfinished_roles(snapshot, record, plan, removals)

    try:
        if outdated := _find_outdated_proxies(cluster, snapshot, plan) - {snapshot.removed}:
            work[UPDATE_PROXIES] = sorted(outdated)
    except UnreachableError as error:
        message = Hint("cannot read the API proxies: ", error.as_notice)
        warnings.append(Notice("api-proxies-unknown", message))
    proxies = sorted(_find_affected_proxies(snapshot, plan).union(work.get(UPDATE_PROXIES, ())))
    warnings += _describe_redeployed_proxies(cluster, plan)
    if restarts := _find_proxy_restarts(cluster, snapshot, plan, proxies):
        work[RESTART_PROXIES] = list(restarts)
        warnings += _describe_proxy_restarts(restarts)

    return replace(
        plan,
        deferred_work=work,
        learners=blocking,
        api_proxies=tuple(proxies),
        pending_checks=record.pending_checks if record else (),
        unfinished=removals,
        warnings=tuple(warnings),
    )


def _find_recorded_work(
    snapshot: ClusterSnapshot,
    record: JournalRecord,
    plan: Plan,
    blocking_learners: Mapping[str, str],
) -> dict[str, list[str]]:
    uncordoning = {node.name for node in plan.nodes if node.has_step(StepName.UNCORDON)}
    work = find_deferred_work(snapshot.nodes.get, record, uncordoning - plan.deploying)
    if blocking_learners:
        work[CLEAN_UP_LEARNER] = list({**record.learners, **blocking_learners})
    if reverted := {node.name for node in plan.nodes if node.reverts_master}:
        work[UNLIST_MASTER] = sorted(reverted.union(work.get(UNLIST_MASTER, ())))
    return work


def _describe_undone_removals(
    kept: Collection[str], removals: unfinished.UnfinishedByNode
) -> Iterator[Notice]:
    for name, removal in removals.items():
        is_replacement = removal.successor == name and removal.node_obj is None
        if name in kept and not is_replacement:
            message = f"this run cancels its unfinished {removal.noun}, and keeps it in the cluster"
            yield label_with_node("removal-undone", name, message)


def _describe_abandoned_learners(settings: Settings, peer_urls: Mapping[str, str]) -> list[Notice]:
    message = "its etcd learner is no longer declared, so it must not become a voter"
    return [
        label_with_node("learner-abandoned", name, message)
        for name, peer_url in peer_urls.items()
        if not learners.is_declared(settings, name, peer_url)
    ]


def _find_blocking_learners(
    snapshot: ClusterSnapshot, settings: Settings, record: JournalRecord, plan: Plan
) -> dict[str, str]:
    """Return the leftover learners that are undeclared, or in the way of the plan's etcd nodes.

    The learner of the first etcd node is not in its way, because its deployment reuses it.
    """
    first = next((node.name for node in plan.nodes if node.deploys_etcd), None)
    has_host_learners = any(node.host_learner for node in record.nodes.values())
    members = snapshot.members if first or has_host_learners else None
    leftovers = learners.find_leftovers(settings, record, members or ())
    return {
        name: peer_url
        for name, peer_url in leftovers.items()
        if (first and name != first) or not learners.is_declared(settings, name, peer_url)
    }


def _describe_unfinished_roles(
    snapshot: ClusterSnapshot, record: JournalRecord, plan: Plan, leaving: Collection[str]
) -> list[Notice]:
    """Warn about half-added roles outside the plan, because deployments trust their labels."""
    warnings = []
    for name in sorted(record.nodes.keys() - {node.name for node in plan.nodes}):
        addition = record.get_role_addition(snapshot.nodes.get(name) or {})
        if addition and not addition.is_verified and name not in leaving:
            message = Hint(
                f"the addition of {', '.join(addition.roles)} is unfinished, so it may be labeled"
                " with roles that it does not serve; finish it: ",
                build_command("expand", name, redeploy=True),
                "; or declare its previous roles, and run: ",
                build_command("expand", name),
            )
            warnings.append(label_with_node("roles-unfinished", name, message))
    return warnings


def _find_outdated_proxies(
    cluster: ClusterContext, snapshot: ClusterSnapshot, plan: Plan
) -> set[str]:
    """Return the nodes whose API proxy needs an update.

    Adding a worker must not cost a job on every node, so such a plan first reads only the proxies
    of the masters and of labeled nodes. That finds both causes: a master that was added by hand
    leaves the other masters' proxies outdated, and a run labels each one that it fails to update.
    """
    reachable = snapshot.nodes.keys() - plan.unreachable_minions
    if not plan.deploying or any(each.node.is_master for each in plan.nodes):
        return set(proxy_update.find_pending(cluster, reachable))
    control_plane = reachable.intersection(map(get_name, snapshot.control_plane))
    labeled = {name for name in reachable if STALE_PROXY_LABEL in get_labels(snapshot.nodes[name])}
    outdated = set(proxy_update.find_pending(cluster, control_plane | labeled))
    if outdated:
        # Without the control plane, a few dead minions would look like a failure of Salt itself.
        outdated.update(proxy_update.find_pending(cluster, control_plane | (reachable - labeled)))
    return outdated


def _find_affected_proxies(snapshot: ClusterSnapshot, plan: Plan) -> set[str]:
    """Return the proxies that the nodes' steps may make outdated, or make reachable again."""
    changing = {node.name for node in plan.nodes if node.changes_node}
    masters = [
        node_plan
        for node_plan in plan.nodes
        if node_plan.node.is_master and node_plan.enters_service
    ]
    masters += [node_plan for node_plan in plan.nodes if node_plan.reverts_master]
    if masters:
        return plan.deploying.union(proxy_update.list_proxies(snapshot.nodes.values()))
    return {
        name for name in changing if STALE_PROXY_LABEL in get_labels(snapshot.nodes.get(name, {}))
    }


def _describe_redeployed_proxies(cluster: ClusterContext, plan: Plan) -> list[Notice]:
    names = [
        each.name
        for each in plan.nodes
        if each.is_deployed
        and each.has_step(StepName.DEPLOY)
        and proxy_update.may_restart_in_deployment(cluster, each.node.version)
    ]
    if not names:
        return []
    message = (
        f"the deployment restarts the API proxy on {format_first_names(names)} if the list of"
        " masters differs from that of the node's last deployment. The node then briefly loses API"
        " access"
    )
    return [Notice(PROXY_RESTART_CODE, message)]


def _find_proxy_restarts(
    cluster: ClusterContext, snapshot: ClusterSnapshot, plan: Plan, proxies: Sequence[str]
) -> dict[str, str]:
    """Return why some of these proxies cannot be reloaded. The run restarts no others."""
    deploying = plan.deploying
    versions = {each.name: each.node.version for each in plan.nodes if each.name in deploying}
    try:
        return proxy_update.find_restarts(
            cluster, proxies, versions, snapshot.removed, plan.unreachable_minions
        )
    except UnreachableError:
        # The plan already warns that the proxies cannot be read.
        return {}


def _describe_proxy_restarts(reasons: Mapping[str, str]) -> Iterator[Notice]:
    names_by_reason: dict[str, list[str]] = {}
    for name, reason in reasons.items():
        names_by_reason.setdefault(reason, []).append(name)
    for reason, names in names_by_reason.items():
        message = (
            f"the API proxy on {format_first_names(names)} cannot be reloaded: {reason}. It"
            " restarts instead, so its node briefly loses API access, and controllers may elect a"
            " new leader"
        )
        yield Notice(PROXY_RESTART_CODE, message)
