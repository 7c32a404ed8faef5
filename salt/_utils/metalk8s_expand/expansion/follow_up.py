"""The work that follows the steps of all nodes: cleanup, deferred work and verification."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from metalk8s_expand.cluster import standalone_proxies, verification
from metalk8s_expand.errors import DeployError, ExpandError, LockedError, StoppedError
from metalk8s_expand.expansion.adjustments import deferred_work
from metalk8s_expand.expansion.adjustments.learners import Learner
from metalk8s_expand.expansion.adjustments.rules import VERIFY_DAEMON_SETS
from metalk8s_expand.expansion.final_checks import FINAL_CHECKS_TIMEOUT_S
from metalk8s_expand.expansion.operation import Expansion
from metalk8s_expand.expansion.plan import Plan
from metalk8s_expand.expansion.recovery import wait_for_recovery
from metalk8s_expand.expansion.scheduler import TICK_S, skip_if_stopped
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.operation import build_node_error
from metalk8s_expand.runs.reports.storage import read_cluster_state


def finish_run(
    expansion: Expansion,
    usable: Plan,
    down: Mapping[str, Sequence[str]],
    check: Callable[[], list[str]],
) -> list[str]:
    """Do what follows the steps of all nodes; return the problems of the whole cluster.

    ``down`` is as in ``await_recovery``, ``check`` are the final checks. The changes are made, so
    an error is a note of the report.
    """
    run, notes = expansion.run, expansion.notes
    clean_up_learners(expansion)
    notes += [
        f"{name}: its etcd member may still be a learner. Run the same command again before"
        " anything else, such as MetalK8s's UI, adds a member"
        for name in run.journal.now.learners
    ]
    what = "the deferred work"
    left_undone = [f"{what} is not done; run the same command again"]
    deferred = run.after_changes(what, lambda: do_deferred_work(expansion), left_undone, notes)
    what = "the update of API proxies"
    notes += run.after_changes(what, lambda: update_stale_proxies(expansion), [], notes)
    what = "the wait for the recovery of nodes"
    problems = run.after_changes(
        what, lambda: wait_for_recovery(expansion, usable, down), None, notes
    )
    for item in usable.waiting if problems is None else ():
        name = item.node.name
        if name not in expansion.errors and not skip_if_stopped(expansion, name):
            error = DeployError(
                "the node was not healthy, and whether it has recovered is unknown: see the notes",
                problems=item.problems,
                hint=item.remedy or None,
                log=verification.LOG,
            )
            expansion.errors[name] = build_node_error(name, error)
    what = "the final check of the cluster"
    cluster_problems = run.after_changes(what, check, None, notes)
    what = "the check for deleted Nodes"
    run.after_changes(what, lambda: expansion.fail_deleted_nodes(usable), None, notes)
    return [*deferred, *(problems or ()), *(cluster_problems or ())]


def clean_up_learners(expansion: Expansion) -> None:
    """Promote or remove the learners that this run or an earlier one has left without a job.

    etcd accepts no other member while it has one. An error becomes a note of the report.
    """
    run = expansion.run

    def clean_up(name: str, peer_url: str) -> None:
        job = run.journal.now.unfinished.get(name)
        if job and expansion.orchestrations.is_running(job):
            return
        if outcome := _run_to_end(run, Learner(run, name, peer_url).promote_or_remove()):
            expansion.notes.append(f"{name}: {outcome}")

    for name, peer_url in run.journal.now.learners.items():
        what = f"the cleanup of the etcd learner of {name}"
        run.after_changes(what, partial(clean_up, name, peer_url), None, expansion.notes)


def do_deferred_work(expansion: Expansion) -> list[str]:
    """Do the deferred work of this run and of earlier ones. Return the problems that it finds."""
    run, work = expansion.run, expansion.deferred_work
    if not run.journal.now.deferred:
        return []
    run.ensure_not_stopped()
    problems: list[str] = []

    def attempt(what: str, action: Callable[[], object]) -> None:
        try:
            action()
        except (StoppedError, LockedError):
            raise
        except ExpandError as error:
            problems.append(f"{what} failed: {error.as_problem}")

    def verify(name: str) -> None:
        _run_to_end(run, work.verify_daemon_sets(name))

    pending = deferred_work.find_pending(run.cluster.kube, run.journal.now)
    for name in pending.get(VERIFY_DAEMON_SETS, ()):
        if name not in expansion.errors:
            attempt(f"the verification of {name}", partial(verify, name))
    attempt("the restart of CoreDNS", lambda: work.restart_dns(failed=expansion.errors))
    attempt("the update of the journal", work.forget_deleted_nodes)
    return problems


def _run_to_end(run: RunContext, task: Iterator[object]) -> object:
    """Run a task that yields while it waits, outside the scheduler, and return its result."""
    while True:
        try:
            next(task)
        except StopIteration as stop:
            return stop.value
        run.clock.sleep(TICK_S)


def read_final_state(expansion: Expansion) -> dict[str, Any] | None:
    """Return the state of the cluster after the changes, or None if it is unknown."""
    run, what = expansion.run, "the report of the cluster's state"
    return run.after_changes(what, lambda: read_cluster_state(run.cluster), None, expansion.notes)


def update_stale_proxies(expansion: Expansion) -> list[str]:
    """Update the API proxies that do not list every API server; return notes on them.

    This project's deployment has updated its own proxies but those that an earlier run could not
    reach. A minion that has not answered this run would only be waited for once more.
    """
    run = expansion.run
    if run.stop_requested():
        return []
    run.lock.check()
    with run.lock.renewing(FINAL_CHECKS_TIMEOUT_S):
        notes = standalone_proxies.update_stale(run.cluster, expansion.behind)
    return notes + run.update_proxies_of_metalk8s(failed=expansion.errors)
