"""Complete a run after the steps of all nodes: clean up, do deferred work and verify the result."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.nodes.roles import MASTER
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.cluster_wide import proxy_update
from metalk8s_expand.deployments.cluster_wide.removal import plan_list_updates, update_node_lists
from metalk8s_expand.deployments.interface.deployment import ProxyScope
from metalk8s_expand.deployments.interface.traits import (
    RECHECK_DAEMON_SETS,
    RESTART_COREDNS,
    UNLIST_MASTER,
    VERIFY_DAEMON_SETS,
)
from metalk8s_expand.operations import learners
from metalk8s_expand.operations.expansion.deferred import find_deferred_work
from metalk8s_expand.operations.expansion.installers import group_by_installer
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.expansion.scheduling import skip_if_stopped
from metalk8s_expand.operations.expansion.verify.final_checks import (
    fail_lost_nodes,
    wait_for_recovery,
)
from metalk8s_expand.platform.clock import run_task
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.messages import Notice, label_with_node
from metalk8s_expand.runs.plans import RESTART_PROXIES, UPDATE_PROXIES
from metalk8s_expand.runs.reports.report import FollowUpData, PhaseName


def finish_run(
    expansion: Expansion,
    plan: Plan,
    already_unready: Collection[str],
    check_cluster: Callable[[], list[Notice]],
) -> None:
    """Clean up and check the cluster after all nodes' steps.

    This promotes or removes remaining etcd learners, does postponed work such as restarting
    CoreDNS, updates the API proxies, waits for unhealthy nodes and Pods, and calls
    ``check_cluster``.

    ``already_unready`` names the Pods that were not Ready before the run. The cluster has been
    changed by now, so errors are recorded in ``expansion`` instead of being raised.
    """
    clean_up_learners(expansion)
    for name in _collect_learners(expansion):
        message = (
            "its etcd member may still be a learner; run the same command again before you add"
            " another etcd node, even from MetalK8s's UI"
        )
        with expansion.require(f"the check of the etcd learner of {name}"):
            # A deployment that is still running needs its learner, so no cleanup is due.
            messages = expansion.notes if _is_deploying(expansion, name) else expansion.problems
            messages.append(label_with_node("learner-remains", name, message))

    with expansion.require("the DaemonSet check or the CoreDNS restart"):
        do_deferred_work(expansion, plan)
    with expansion.require("the update of the lists of masters"):
        _unlist_masters(expansion)
    with expansion.phases.measure(PhaseName.PROXIES):
        proxy_update.update_proxies(expansion, _build_proxy_scope(expansion, plan))
    with expansion.phases.measure(PhaseName.FINAL_CHECKS):
        with expansion.require("the wait for the nodes to recover", is_check=True):
            try:
                expansion.problems += wait_for_recovery(expansion, plan, already_unready)
            except Exception:
                _fail_unverified_nodes(expansion, plan)
                raise
        with expansion.require("the final check of the cluster", is_check=True):
            expansion.problems += check_cluster()
        with expansion.require("the final check of the nodes", is_check=True):
            fail_lost_nodes(expansion, plan)
        with expansion.require("the check for other operations"):
            expansion.run.ensure_alone()


def _build_proxy_scope(expansion: Expansion, plan: Plan) -> ProxyScope:
    new_roles = _find_new_roles(expansion, plan)
    return ProxyScope(
        planned=frozenset(plan.api_proxies),
        required=frozenset(plan.deferred_work.get(UPDATE_PROXIES, ())),
        restartable=frozenset(plan.deferred_work.get(RESTART_PROXIES, ())),
        failed=frozenset(expansion.errors),
        silent=frozenset(plan.silent_minions) | plan.reconnecting.intersection(expansion.errors),
        new_masters=frozenset(name for name, roles in new_roles.items() if MASTER in roles),
    )


def _fail_unverified_nodes(expansion: Expansion, plan: Plan) -> None:
    """Record an error for each unhealthy node whose recovery the run was supposed to wait for.

    These are the nodes in ``plan.waiting``, which the run does not change. This is called if the
    wait itself failed, so that the state of these nodes is unknown.
    """
    for node_plan in plan.waiting:
        name = node_plan.name
        if name in expansion.errors or skip_if_stopped(expansion, name):
            continue
        expansion.errors[name] = DeployError(
            "the node was not healthy, and its recovery could not be verified; see the notes",
            code="recovery-unverified",
            problems=node_plan.problems,
            hint=node_plan.hint,
            log=verification.LOG_LOCATION,
        )


def clean_up_learners(expansion: Expansion) -> None:
    """Clean up the recorded and leftover learners, unless their deployment is still running."""
    peer_urls = _collect_learners(expansion)
    with expansion.attempt("the cleanup of the etcd learners"):
        idle = {name: url for name, url in peer_urls.items() if not _is_deploying(expansion, name)}
        for name in learners.clean_up(expansion, idle):
            expansion.leftover_learners.pop(name, None)


def _collect_learners(expansion: Expansion) -> dict[str, str]:
    """Return the peer URL of each recorded or leftover learner, by node name."""
    return {**expansion.run.journal.record.learners, **expansion.leftover_learners}


def _is_deploying(expansion: Expansion, name: str) -> bool:
    # Instead of a job ID, the journal may have an empty string or the marker of a removal.
    job = expansion.run.journal.record.get(name).unfinished
    return bool(job and expansion.orchestrations.is_running(job))


def do_deferred_work(expansion: Expansion, plan: Plan) -> None:
    """Do the work that replaces the states skipped in the deployments.

    This verifies that new nodes have their DaemonSet Pods, and restarts CoreDNS once for all new
    infra nodes. It includes the work that earlier runs left unfinished.
    """
    run = expansion.run
    if not any(node.deferred for node in run.journal.record.nodes.values()):
        return
    run.ensure_not_stopped()
    nodes_by_kind = find_deferred_work(run.cluster.kube.node, run.journal.record)

    def list_nodes(kind: str) -> list[str]:
        planned = plan.deploying.union(plan.deferred_work.get(kind, ())) - expansion.errors.keys()
        return [name for name in nodes_by_kind.get(kind, ()) if name in planned]

    work = expansion.deferred_work
    for kind in (VERIFY_DAEMON_SETS, RECHECK_DAEMON_SETS):
        for name in list_nodes(kind):
            run.ensure_can_continue(f"verifying {name}")
            with expansion.require(f"the verification of {name}"):
                run_task(work.check_daemon_sets(name), run.clock)
    with expansion.require("the restart of CoreDNS"):
        work.spread_dns(list_nodes(RESTART_COREDNS))
    work.forget_deleted_nodes()


def _unlist_masters(expansion: Expansion) -> None:
    """Take the nodes whose master role was taken back out of the add-ons' lists."""
    run = expansion.run
    recorded = run.journal.record.nodes
    names = [name for name, node in recorded.items() if UNLIST_MASTER in node.deferred]
    if not names:
        return
    problem_count = len(expansion.problems)
    update_node_lists(expansion, [], plan_list_updates(run.cluster, expansion.settings, {}))
    if len(expansion.problems) == problem_count:
        run.journal.clear_deferred_work(UNLIST_MASTER, names)


def collect_follow_up(expansion: Expansion, plan: Plan) -> list[FollowUpData]:
    """Return what the deployments leave to the operator for the nodes that have new roles.

    Later runs no longer count these nodes as new.
    """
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
    new_roles = {node_plan.name: node_plan.new_roles for node_plan in plan.nodes}
    # The runs that began to add these roles and nodes could not report their follow-up.
    for name, verified in plan.verified_roles.items():
        new_roles[name] = new_roles.get(name) or verified
    for name in sorted(expansion.resumed.intersection([*new_roles, *plan.unchanged])):
        new_roles[name] = expansion.settings.nodes[name].roles
    unsuccessful = expansion.errors.keys() | expansion.skipped.keys()
    return {name: roles for name, roles in new_roles.items() if roles and name not in unsuccessful}
