"""Complete a run after the steps of all nodes: clean up, do deferred work and verify the result.

Deferred work replaces the disruptive states that the run skips in MetalK8s's deployment. For
example, CoreDNS is restarted once instead of once per node. The journal (the ConfigMap that records
a run's progress) lists that work, and any etcd learners that have not been promoted yet.

A run is one execution of the ``expand`` command, which adds nodes to the cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial

from metalk8s_expand.cluster import standalone_proxies, verification
from metalk8s_expand.errors import DeployError, ExpandError, LockedError, StoppedError
from metalk8s_expand.expansion.adjustments.deferred_work import find_deferred_work
from metalk8s_expand.expansion.adjustments.learners import Learner
from metalk8s_expand.expansion.adjustments.rules import RESTART_COREDNS, VERIFY_DAEMON_SETS
from metalk8s_expand.expansion.final_checks import FINAL_CHECKS_TIMEOUT_S
from metalk8s_expand.expansion.operation import Expansion
from metalk8s_expand.expansion.plan import Plan
from metalk8s_expand.expansion.recovery import wait_for_recovery
from metalk8s_expand.expansion.scheduler import run_task, skip_if_stopped
from metalk8s_expand.problems import label_with_node
from metalk8s_expand.runs.operation import build_node_error
from metalk8s_expand.runs.reports.phases import PhaseName
from metalk8s_expand.runs.reports.schema import ClusterStateData
from metalk8s_expand.runs.reports.storage import read_cluster_state


def finish_run(
    expansion: Expansion,
    plan: Plan,
    already_unready: Collection[str],
    check_cluster: Callable[[], list[str]],
) -> list[str]:
    """Clean up and check the cluster after all nodes' steps, and return cluster-wide problems.

    This promotes or removes remaining etcd learners, does postponed work such as restarting
    CoreDNS, updates the API proxies (the local load balancer through which each node reaches the
    API servers), waits for unhealthy nodes and Pods, and calls ``check_cluster``.

    ``already_unready`` names the Pods that were not Ready before the run. The cluster has been
    changed by now, so errors become notes in the report instead of being raised.
    """
    run = expansion.run
    notes = expansion.notes
    clean_up_learners(expansion)
    for name in run.journal.record.learners:
        message = (
            "its etcd member may still be a learner; run the same command again before you add"
            " another etcd node, even from MetalK8s's UI"
        )
        notes.append(label_with_node("learner-remains", name, message))

    deferred_work_problems = run.call_or_note_failure(
        "the DaemonSet check or the CoreDNS restart",
        partial(do_deferred_work, expansion),
        default=["the expansion is not complete; run the same command again to finish it"],
        notes=notes,
    )
    with expansion.phases.measure(PhaseName.PROXIES):
        notes += run.call_or_note_failure(
            "the update of the API proxies",
            partial(update_stale_proxies, expansion),
            default=[],
            notes=notes,
        )
    with expansion.phases.measure(PhaseName.FINAL_CHECKS):
        problems = _verify_result(expansion, plan, already_unready, check_cluster)
    return [*deferred_work_problems, *problems]


def _verify_result(
    expansion: Expansion,
    plan: Plan,
    already_unready: Collection[str],
    check_cluster: Callable[[], list[str]],
) -> list[str]:
    """Wait for unhealthy nodes and Pods, check the cluster, and return cluster-wide problems."""
    run = expansion.run
    notes = expansion.notes
    pod_problems = run.call_or_note_failure(
        "the wait for the nodes to recover",
        partial(wait_for_recovery, expansion, plan, already_unready),
        default=None,
        notes=notes,
    )
    if pod_problems is None:
        _fail_unverified_nodes(expansion, plan)
    cluster_problems = run.call_or_note_failure(
        "the final check of the cluster", check_cluster, default=None, notes=notes
    )
    run.call_or_note_failure(
        "the check for deleted Nodes",
        partial(expansion.fail_deleted_nodes, plan),
        default=None,
        notes=notes,
    )
    return [*(pod_problems or ()), *(cluster_problems or ())]


def _fail_unverified_nodes(expansion: Expansion, plan: Plan) -> None:
    """Record an error for each unhealthy node whose recovery the run was supposed to wait for.

    These are the nodes in ``plan.waiting``, which the run does not change. This is called if the
    wait itself failed, so that the state of these nodes is unknown.
    """
    for node_plan in plan.waiting:
        name = node_plan.name
        if name in expansion.errors or skip_if_stopped(expansion, name):
            continue
        error = DeployError(
            "the node was not healthy, and its recovery could not be verified; see the notes",
            code="recovery-unverified",
            problems=node_plan.problems,
            hint=node_plan.hint,
            log=verification.LOG_LOCATION,
        )
        expansion.errors[name] = build_node_error(name, error)


def clean_up_learners(expansion: Expansion) -> None:
    """Promote or remove the etcd learners that this run or an earlier one has left behind.

    etcd accepts no new member while it has a learner. A learner is left alone if its node's
    deployment is still running. Errors become notes in the report.
    """
    run = expansion.run

    def clean_up(name: str, peer_url: str) -> None:
        # The Salt job ID of the node's last deployment, if that is not known to have succeeded. The
        # journal may instead have an empty string, or a marker for a removal that has started.
        job = run.journal.record.unfinished.get(name)
        if job and expansion.orchestrations.is_running(job):
            return
        learner = Learner(run, name, peer_url)
        if outcome := run_task(run, learner.promote_or_remove()):
            expansion.notes.append(label_with_node("learner-cleaned-up", name, outcome))

    for name, peer_url in run.journal.record.learners.items():
        description = f"the cleanup of the etcd learner of {name}"
        run.call_or_note_failure(
            description, partial(clean_up, name, peer_url), default=None, notes=expansion.notes
        )


def do_deferred_work(expansion: Expansion) -> list[str]:
    """Do the work that replaces the states skipped in MetalK8s's deployment; return any problems.

    This verifies that new nodes have their DaemonSet Pods, and restarts CoreDNS once for all new
    infra nodes. It includes the work that earlier runs left unfinished.
    """
    run = expansion.run
    if not run.journal.record.deferred:
        return []
    run.ensure_not_stopped()
    nodes_by_kind = find_deferred_work(run.cluster.kube, run.journal.record)

    def list_nodes(kind: str) -> list[str]:
        return [name for name in nodes_by_kind.get(kind, ()) if name not in expansion.errors]

    work = expansion.deferred_work
    problems: list[str] = []
    for name in list_nodes(VERIFY_DAEMON_SETS):
        with _collect_failure(f"the verification of {name}", problems):
            run_task(run, work.verify_daemon_sets(name))
    with _collect_failure("the restart of CoreDNS", problems):
        work.restart_dns(list_nodes(RESTART_COREDNS))
    with _collect_failure("the update of the journal", problems):
        work.forget_deleted_nodes()
    return problems


@contextmanager
def _collect_failure(description: str, problems: list[str]) -> Iterator[None]:
    """Catch an ExpandError from the ``with`` block, and append its message to ``problems``.

    StoppedError and LockedError are not caught, because they have to end the run.
    """
    try:
        yield
    except (StoppedError, LockedError):
        raise
    except ExpandError as error:
        problems.append(f"{description} failed: {error.as_problem}")


def update_stale_proxies(expansion: Expansion) -> list[str]:
    """Add missing API servers to the nodes' API proxies, and return notes for the report.

    An API proxy is the local load balancer through which a node reaches the API servers. MetalK8s's
    proxies are restarted for the update. Without MetalK8s, the deployment updates the proxies
    itself, so only those that an earlier run could not reach are left. Among those, minions that
    did not respond in this run are skipped, to avoid another timeout.
    """
    run = expansion.run
    if run.stop_requested():
        return []
    run.lock.check()
    with run.lock.renewing(FINAL_CHECKS_TIMEOUT_S):
        # The second argument names the nodes to skip: this run has already failed to update their
        # proxies.
        notes = standalone_proxies.update_stale(run.cluster, expansion.failed_proxy_updates)
    return notes + run.update_metalk8s_proxies(failed=expansion.errors)


def read_final_state(expansion: Expansion) -> ClusterStateData | None:
    """Return the state of the cluster after the changes, or None if it cannot be read."""
    run = expansion.run
    return run.call_or_note_failure(
        "the collection of the cluster's final state",
        partial(read_cluster_state, run.cluster),
        default=None,
        notes=expansion.notes,
    )
