"""Plan the work that follows the nodes' steps. ``completion`` does only what is planned here."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.deployments.cluster_wide import proxy_update
from metalk8s_expand.deployments.interface.traits import CLEAN_UP_LEARNER, UNLIST_MASTER
from metalk8s_expand.operations import learners
from metalk8s_expand.operations.expansion.deferred import find_deferred_work
from metalk8s_expand.operations.expansion.planning.plan import Plan, Warn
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
    cluster: ClusterContext, snapshot: ClusterSnapshot, settings: Settings, plan: Plan, warn: Warn
) -> Plan:
    """Return the plan with what earlier runs left undone, and with the API proxies to update."""
    if record := read_journal(cluster.kube):
        plan = _add_recorded_work(snapshot, settings, record, plan)
        warn(_describe_unfinished(snapshot, record, plan))
    return _add_proxies(cluster, snapshot, plan, warn)


def _add_recorded_work(
    snapshot: ClusterSnapshot, settings: Settings, record: JournalRecord, plan: Plan
) -> Plan:
    uncordoning = {each.name for each in plan.nodes if each.has_step(StepName.UNCORDON)}
    work = find_deferred_work(snapshot.nodes.get, record, uncordoning - plan.deploying)
    blocking = _find_blocking_learners(snapshot, settings, record, plan)
    if names := list(record.learners | blocking):
        work = {CLEAN_UP_LEARNER: names, **work}
    if reverted := {each.name for each in plan.nodes if each.reverts_master}:
        work[UNLIST_MASTER] = sorted(reverted.union(work.get(UNLIST_MASTER, ())))
    return replace(
        plan,
        deferred_work=work,
        learners=blocking,
        pending_checks=record.pending_checks,
        unfinished=unfinished.select_open(record, snapshot.nodes, settings.nodes),
    )


def _find_blocking_learners(
    snapshot: ClusterSnapshot, settings: Settings, record: JournalRecord, plan: Plan
) -> dict[str, str]:
    """Return the leftover learners that are undeclared, or in the way of the plan's etcd nodes.

    The learner of the first etcd node is not in its way, because its deployment reuses it.
    """
    first = next((each.name for each in plan.nodes if each.deploys_etcd), None)
    if not first and not any(node.host_learner for node in record.nodes.values()):
        return {}
    return {
        name: url
        for name, url in learners.find_leftovers(settings, record, snapshot.members or ()).items()
        if (first and name != first) or not learners.is_declared(settings, name, url)
    }


def _describe_unfinished(
    snapshot: ClusterSnapshot, record: JournalRecord, plan: Plan
) -> Iterator[Notice]:
    kept, owners = plan.kept - {snapshot.removed}, plan.unfinished
    for name, owner in owners.items():
        is_replacement = owner.successor == name and owner.node_obj is None
        if name in kept and not is_replacement:
            message = f"this run cancels its unfinished {owner.noun}, and keeps it in the cluster"
            yield label_with_node("removal-undone", name, message)
    # Deployments trust the labels of half-added roles.
    for name in sorted(record.nodes.keys() - {each.name for each in plan.nodes} - owners.keys()):
        addition = record.get_role_addition(snapshot.nodes.get(name) or {})
        if addition and not addition.is_verified:
            hint = Hint(
                f"the addition of {', '.join(addition.roles)} is unfinished, so it may be labeled"
                " with roles that it does not serve; finish it: ",
                build_command("expand", name, redeploy=True),
            )
            yield label_with_node("roles-unfinished", name, hint)


def _add_proxies(
    cluster: ClusterContext, snapshot: ClusterSnapshot, plan: Plan, warn: Warn
) -> Plan:
    """Add the proxies to update, and those of them that cannot be reloaded. No other restarts."""
    work = dict(plan.deferred_work)
    labeled = {name for name, obj in snapshot.nodes.items() if STALE_PROXY_LABEL in get_labels(obj)}
    deploying = plan.deploying
    adds_master = any(each.node.is_master and each.enters_service for each in plan.nodes)
    if adds_master or any(each.reverts_master for each in plan.nodes):
        proxies = deploying.union(proxy_update.list_proxies(snapshot.nodes.values()))
    else:
        # The steps may make these reachable again.
        proxies = labeled.intersection(each.name for each in plan.nodes if each.changes_node)

    try:
        if outdated := _find_outdated(cluster, snapshot, plan, labeled) - {snapshot.removed}:
            work[UPDATE_PROXIES] = sorted(outdated)
            proxies |= outdated
    except UnreachableError as error:
        message = Hint("cannot read the API proxies: ", error.as_notice)
        warn([Notice("api-proxies-unknown", message)])
    versions = {each.name: each.node.version for each in plan.nodes if each.name in deploying}
    # The plan already warns if the proxies cannot be read.
    with suppress(UnreachableError):
        if restarts := proxy_update.find_restarts(
            cluster, sorted(proxies), versions, snapshot.removed, plan.unreachable_minions
        ):
            work[RESTART_PROXIES] = list(restarts)
            warn(_describe_restarts(restarts))
    return replace(plan, deferred_work=work, api_proxies=tuple(sorted(proxies)))


def _find_outdated(
    cluster: ClusterContext, snapshot: ClusterSnapshot, plan: Plan, labeled: set[str]
) -> set[str]:
    """Return the nodes whose API proxy needs an update already.

    Adding a worker must not cost a job on every node, so such a plan first reads only the proxies
    of the masters and of labeled nodes. That finds both causes: a master that was added by hand
    leaves the other masters' proxies outdated, and a run labels each one that it fails to update.
    """
    reachable = snapshot.nodes.keys() - plan.unreachable_minions
    if not plan.deploying or any(each.node.is_master for each in plan.nodes):
        return set(proxy_update.find_pending(cluster, reachable))
    control_plane = reachable.intersection(map(get_name, snapshot.control_plane))
    outdated = set(proxy_update.find_pending(cluster, control_plane | (reachable & labeled)))
    if outdated:
        # Without the control plane, a few dead minions would look like a failure of Salt itself.
        outdated.update(proxy_update.find_pending(cluster, control_plane | (reachable - labeled)))
    return outdated


def _describe_restarts(reasons: Mapping[str, str]) -> Iterator[Notice]:
    names_by_reason: dict[str, list[str]] = {}
    for name, reason in reasons.items():
        names_by_reason.setdefault(reason, []).append(name)
    for reason, names in names_by_reason.items():
        message = (
            f"the API proxy on {format_first_names(names)} cannot be reloaded: {reason}. It"
            " restarts instead, so its node briefly loses API access"
        )
        yield Notice(PROXY_RESTART_CODE, message)
