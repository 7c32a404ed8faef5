"""Plan the work that follows the nodes' steps. ``completion`` does only what is planned here."""

from __future__ import annotations

from dataclasses import replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from metalk8s_expand.deployments.cluster_wide import proxy_update
from metalk8s_expand.deployments.interface.traits import CLEAN_UP_LEARNER, UNLIST_MASTER
from metalk8s_expand.operations import learners
from metalk8s_expand.operations.expansion.deferred.work import find_deferred_work
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.platform.console.names import format_first_names
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.hints import Hint, build_command
from metalk8s_expand.platform.kubernetes.metadata import get_name
from metalk8s_expand.platform.problems import Problem, label_with_node
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.journal.record import JournalRecord
from metalk8s_expand.runs.plans import RESTART_PROXIES, UPDATE_PROXIES
from metalk8s_expand.runs.reports.current_notes import PROXY_RESTART_CODE
from metalk8s_expand.runs.steps import StepName


def add_pending_work(cluster: ClusterContext, settings: Settings, plan: Plan) -> Plan:
    """Return the plan with what earlier runs left undone, and with the API proxies to update."""
    plan = _add_recorded_work(cluster, settings, plan)
    plan = _add_outdated_proxies(cluster, plan)
    plan = _add_affected_proxies(cluster, plan)
    plan = _warn_about_redeployed_proxies(cluster, plan)
    return _add_proxy_restarts(cluster, plan)


def _add_recorded_work(cluster: ClusterContext, settings: Settings, plan: Plan) -> Plan:
    record = read_journal(cluster.kube)
    if record is None:
        return plan
    uncordoning = {node.name for node in plan.nodes if node.has_step(StepName.UNCORDON)}
    message = "its etcd learner is no longer declared, so it must not become a voter"
    warnings = [
        label_with_node("learner-abandoned", name, message)
        for name, peer_url in record.learners.items()
        if not learners.is_declared(settings, name, peer_url)
    ]
    warnings += _describe_unfinished_roles(cluster, record, plan)
    work = find_deferred_work(cluster.kube, record, uncordoning - plan.deploying)
    blocking = _find_blocking_learners(cluster, settings, record, plan)
    if blocking:
        work[CLEAN_UP_LEARNER] = list({**record.learners, **blocking})
    if reverted := {node.name for node in plan.nodes if node.reverts_master}:
        work[UNLIST_MASTER] = sorted(reverted.union(work.get(UNLIST_MASTER, ())))
    return replace(
        plan,
        deferred_work=work,
        learners=blocking,
        pending_checks=record.pending_checks,
        warnings=(*plan.warnings, *warnings),
    )


def _find_blocking_learners(
    cluster: ClusterContext, settings: Settings, record: JournalRecord, plan: Plan
) -> dict[str, str]:
    """Return the leftover learners that would keep the plan's first etcd node from joining.

    That node's own learner is excluded, because its deployment reuses it.
    """
    first = next((node.name for node in plan.nodes if node.deploys_etcd), None)
    members = cluster.list_members() if first else None
    leftovers = learners.find_leftovers(settings, record, members or ())
    return {name: peer_url for name, peer_url in leftovers.items() if name != first}


def _describe_unfinished_roles(
    cluster: ClusterContext, record: JournalRecord, plan: Plan
) -> list[Problem]:
    """Warn about half-added roles outside the plan, because deployments trust their labels."""
    warnings = []
    for name in sorted(record.role_additions.keys() - {node.name for node in plan.nodes}):
        if record.role_additions[name].is_verified:
            continue
        if addition := record.get_role_addition(cluster.kube.node(name) or {}):
            message = Hint(
                f"the addition of {', '.join(addition.roles)} is unfinished, so it may be labeled"
                " with roles that it does not serve; finish it: ",
                build_command("expand", name, redeploy=True),
                "; or declare its previous roles, and run: ",
                build_command("expand", name),
            )
            warnings.append(label_with_node("roles-unfinished", name, message))
    return warnings


def _add_outdated_proxies(cluster: ClusterContext, plan: Plan) -> Plan:
    try:
        pending = proxy_update.find_pending(cluster)
    except UnreachableError as error:
        warning = Problem(
            "api-proxies-unknown", Hint("cannot read the API proxies: ", error.as_problem)
        )
        return plan.add_warnings(warning)
    if not pending:
        return plan
    work = {**plan.deferred_work, UPDATE_PROXIES: pending}
    return replace(plan, deferred_work=work, api_proxies=tuple(pending))


def _add_affected_proxies(cluster: ClusterContext, plan: Plan) -> Plan:
    """Add the proxies that the nodes' steps may make outdated, or make reachable again."""
    changing = {node.name for node in plan.nodes if node.changes_node}
    masters = [
        node_plan
        for node_plan in plan.nodes
        if node_plan.node.is_master
        and (node_plan.has_step(StepName.DEPLOY) or node_plan.has_step(StepName.UNCORDON))
    ]
    masters += [node_plan for node_plan in plan.nodes if node_plan.reverts_master]
    if masters:
        affected = plan.deploying.union(proxy_update.list_proxies(cluster))
    else:
        affected = changing.intersection(map(get_name, cluster.kube.nodes(STALE_PROXY_LABEL)))
    return replace(plan, api_proxies=tuple(sorted(affected.union(plan.api_proxies))))


def _warn_about_redeployed_proxies(cluster: ClusterContext, plan: Plan) -> Plan:
    names = [
        each.name
        for each in plan.nodes
        if each.is_deployed
        and each.has_step(StepName.DEPLOY)
        and proxy_update.may_restart_in_deployment(cluster, each.node.version)
    ]
    if not names:
        return plan
    message = (
        f"the deployment restarts the API proxy on {format_first_names(names)} if the list of"
        " masters differs from that of the node's last deployment. The node then briefly loses API"
        " access"
    )
    return plan.add_warnings(Problem(PROXY_RESTART_CODE, message))


def _add_proxy_restarts(cluster: ClusterContext, plan: Plan) -> Plan:
    """Announce the proxies that cannot be reloaded. The run restarts no others."""
    deploying = plan.deploying
    versions = {each.name: each.node.version for each in plan.nodes if each.name in deploying}
    try:
        reasons = proxy_update.find_restarts(cluster, plan.api_proxies, versions)
    except UnreachableError:
        # ``_add_outdated_proxies`` has the warning for this.
        return plan
    if not reasons:
        return plan
    names_by_reason: dict[str, list[str]] = {}
    for name, reason in reasons.items():
        names_by_reason.setdefault(reason, []).append(name)
    for reason, names in names_by_reason.items():
        message = (
            f"the API proxy on {format_first_names(names)} cannot be reloaded: {reason}. It"
            " restarts instead, so its node briefly loses API access, and controllers may elect a"
            " new leader"
        )
        plan = plan.add_warnings(Problem(PROXY_RESTART_CODE, message))
    return replace(plan, deferred_work={**plan.deferred_work, RESTART_PROXIES: list(reasons)})
