"""Complete a run after the steps of all nodes: clean up, do deferred work and verify the result."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.nodes.roles import MASTER
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.cluster_wide import proxy_update
from metalk8s_expand.deployments.cluster_wide.removal import plan_list_updates, update_node_lists
from metalk8s_expand.deployments.interface import traits
from metalk8s_expand.deployments.interface.deployment import ProxyScope
from metalk8s_expand.operations import learners
from metalk8s_expand.operations.expansion.deferred import find_deferred_work
from metalk8s_expand.operations.expansion.installers import group_by_installer
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.expansion.verify import final_checks
from metalk8s_expand.platform.clock import run_task
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.messages import Notice, label_with_node
from metalk8s_expand.runs.plans import RESTART_PROXIES, UPDATE_PROXIES
from metalk8s_expand.runs.reports.report import FollowUpData, PhaseName
from metalk8s_expand.runs.steps import StepName


def finish_run(
    expansion: Expansion,
    plan: Plan,
    already_unready: Collection[str],
    check_cluster: Callable[[], list[Notice]],
) -> None:
    """The cluster has changed by now, so an error is recorded, and the other work goes on.

    ``already_unready`` names the Pods that were not Ready before the run.
    """
    clean_up_learners(expansion)
    with expansion.require("the check of the etcd learners"):
        _report_remaining_learners(expansion)
    with expansion.require("the DaemonSet check or the CoreDNS restart"):
        _do_deferred_work(expansion, plan)
    with expansion.require("the update of the lists of masters"):
        _unlist_masters(expansion)
    with expansion.phases.measure(PhaseName.PROXIES):
        _update_proxies(expansion, plan)
    with expansion.phases.measure(PhaseName.FINAL_CHECKS):
        with expansion.require("the wait for the nodes to recover", is_check=True):
            _wait_for_recovery(expansion, plan, already_unready)
        with expansion.require("the final check of the cluster", is_check=True):
            expansion.problems += check_cluster()
        with expansion.require("the final check of the nodes", is_check=True):
            final_checks.fail_lost_nodes(expansion, plan)
        with expansion.require("the check for other operations"):
            expansion.run.ensure_alone()


def clean_up_learners(expansion: Expansion) -> None:
    """Promote or remove the recorded and leftover learners, unless a deployment needs them."""
    with expansion.attempt("the cleanup of the etcd learners"):
        peer_urls = expansion.run.journal.record.learners | expansion.leftover_learners
        idle = {name: url for name, url in peer_urls.items() if not _is_deploying(expansion, name)}
        for name in learners.clean_up(expansion, idle):
            expansion.leftover_learners.pop(name, None)


def _report_remaining_learners(expansion: Expansion) -> None:
    message = (
        "its etcd member may still be a learner; run the same command again before you add"
        " another etcd node, even from MetalK8s's UI"
    )
    for name in expansion.run.journal.record.learners | expansion.leftover_learners:
        # A deployment that is still running needs its learner, so no cleanup is due.
        messages = expansion.notes if _is_deploying(expansion, name) else expansion.problems
        messages.append(label_with_node("learner-remains", name, message))


def _is_deploying(expansion: Expansion, name: str) -> bool:
    # Instead of a job ID, the journal may have an empty string or the marker of a removal.
    job = expansion.run.journal.record.get(name).unfinished
    return bool(job and expansion.orchestrations.is_running(job))


def _do_deferred_work(expansion: Expansion, plan: Plan) -> None:
    """Do what is due for this run's deployments, and what the plan lists for earlier ones."""
    run = expansion.run
    recorded = [name for name, node in run.journal.record.nodes.items() if node.deferred]
    if not recorded:
        return
    run.ensure_not_stopped()
    due = find_deferred_work(run.cluster.kube.node, run.journal.record)

    def list_nodes(kind: str) -> list[str]:
        planned = plan.deploying.union(plan.deferred_work.get(kind, ())) - expansion.errors.keys()
        return [name for name in due.get(kind, ()) if name in planned]

    for name in list_nodes(traits.VERIFY_DAEMON_SETS) + list_nodes(traits.RECHECK_DAEMON_SETS):
        run.ensure_can_continue(f"verifying {name}")
        with expansion.require(f"the verification of {name}"):
            run_task(expansion.deferred_work.check_daemon_sets(name), run.clock)
    if names := list_nodes(traits.RESTART_COREDNS):
        with expansion.require("the restart of CoreDNS"):
            expansion.deferred_work.spread_dns(names)
    for name in recorded:
        if run.journal.record.get(name).deferred and run.cluster.kube.node(name) is None:
            run.journal.update(name, deferred=())


def _unlist_masters(expansion: Expansion) -> None:
    """Take the nodes whose master role was taken back out of the add-ons' lists."""
    run = expansion.run
    recorded = run.journal.record.nodes
    if names := [name for name, node in recorded.items() if traits.UNLIST_MASTER in node.deferred]:
        problem_count = len(expansion.problems)
        update_node_lists(expansion, [], plan_list_updates(run.cluster, expansion.settings, {}))
        if len(expansion.problems) == problem_count:
            run.journal.clear_deferred_work(traits.UNLIST_MASTER, names)


def _update_proxies(expansion: Expansion, plan: Plan) -> None:
    new_roles = _find_new_roles(expansion, plan)
    scope = ProxyScope(
        planned=frozenset(plan.api_proxies),
        required=frozenset(plan.deferred_work.get(UPDATE_PROXIES, ())),
        restartable=frozenset(plan.deferred_work.get(RESTART_PROXIES, ())),
        failed=frozenset(expansion.errors),
        silent=frozenset(plan.silent_minions)
        | (plan.select(StepName.RECONNECT) & expansion.errors.keys()),
        new_masters=frozenset(name for name, roles in new_roles.items() if MASTER in roles),
    )
    proxy_update.update_proxies(expansion, scope)


def _wait_for_recovery(expansion: Expansion, plan: Plan, already_unready: Collection[str]) -> None:
    """If the wait itself fails, the unhealthy nodes must not pass for recovered."""
    try:
        expansion.problems += final_checks.wait_for_recovery(expansion, plan, already_unready)
    except Exception:
        for each in plan.waiting:
            if each.name not in expansion.errors and not expansion.skip_if_stopped(each.name):
                expansion.errors[each.name] = DeployError(
                    "the node was not healthy, and its recovery could not be verified",
                    code="recovery-unverified",
                    problems=each.diagnosis.problems,
                    hint=each.diagnosis.hint,
                    log=verification.LOG_LOCATION,
                )
        raise


def collect_follow_up(expansion: Expansion, plan: Plan) -> list[FollowUpData]:
    """Return what the new roles leave to the operator. Later runs no longer count them as new."""
    cluster = expansion.run.cluster
    new_roles = _find_new_roles(expansion, plan)
    changed = [expansion.settings.nodes[name] for name in new_roles]
    tasks = []
    for installer, nodes in group_by_installer(cluster, changed).items():
        nodes_by_role: dict[str, list[NodeSpec]] = {}
        for node in nodes:
            for role in new_roles[node.name]:
                nodes_by_role.setdefault(role, []).append(node)
        tasks += installer.find_follow_up(cluster, nodes_by_role, expansion.keeps_disks)
    for name in new_roles:
        expansion.run.journal.update(name, is_joining=False)
    return tasks


def _find_new_roles(expansion: Expansion, plan: Plan) -> dict[str, Sequence[str]]:
    """Return the roles that nodes have successfully taken on, by node name."""
    new_roles = {each.name: each.new_roles for each in plan.nodes}
    # The runs that began to add these roles and nodes could not report their follow-up.
    for name, verified in plan.verified_roles.items():
        new_roles[name] = new_roles.get(name) or verified
    for name in sorted(expansion.resumed.intersection([*new_roles, *plan.unchanged])):
        new_roles[name] = expansion.settings.nodes[name].roles
    unsuccessful = expansion.errors.keys() | expansion.skipped.keys()
    return {name: roles for name, roles in new_roles.items() if roles and name not in unsuccessful}
