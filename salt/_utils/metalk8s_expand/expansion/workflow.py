"""The phases of an expansion before and after the steps of its nodes."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from metalk8s_expand.clients.clock import Wait, wait_until
from metalk8s_expand.clients.salt import orchestrations
from metalk8s_expand.cluster import apiserver_proxies, etcd_snapshot, health, running_operations
from metalk8s_expand.domain.checks import findings
from metalk8s_expand.domain.checks.findings import PreflightResult
from metalk8s_expand.domain.node import termination
from metalk8s_expand.domain.node.health import silent_longer
from metalk8s_expand.domain.node.spec import name_of
from metalk8s_expand.domain.plan import NodePlan, Plan
from metalk8s_expand.domain.runs import events
from metalk8s_expand.domain.salt.adjustments import VERIFY_DAEMON_SETS
from metalk8s_expand.domain.steps import CHECK_SSH, DEPLOY, PREPARE, VERIFY
from metalk8s_expand.errors import (
    ConflictError,
    DeadlineError,
    DeployError,
    ExpandError,
    LockedError,
    StoppedError,
    command_line,
)
from metalk8s_expand.expansion import background_snapshot, deferred_work, planner, smoke_test
from metalk8s_expand.expansion.learners import Learner
from metalk8s_expand.expansion.probe_image import ProbeImages
from metalk8s_expand.expansion.scheduler import TICK_S, skip_if_stopped
from metalk8s_expand.expansion.steps import VERIFY_TIMEOUT_S, Expansion
from metalk8s_expand.preflight import hosts as host_preflight
from metalk8s_expand.reports.plan import unknown_lines
from metalk8s_expand.reports.run import StepResult
from metalk8s_expand.runs import orphaned_jobs
from metalk8s_expand.runs.context import Advance, RunContext, failure_of
from metalk8s_expand.runs.report import read_state

log = logging.getLogger(__name__)

# Seconds that the preflight of all hosts, and the final checks, may block while a thread renews
# the lock.
HOST_PREFLIGHT_S, FINAL_CHECKS_S = 1800.0, 900.0
# The same for all that a run reads before its first change, in a cluster of thousands of nodes.
DECISION_S = 3600.0
# Seconds between two looks at nodes and Pods that recover, and the key of the Pods.
RECOVERY_POLL_S, PODS = 2.0, "Pods"


def without_busy(expansion: Expansion, plan: Plan) -> Plan:
    """Return the plan without the nodes on which a job of an earlier run still works.

    Their error names the job. The other nodes do not wait for them, except new etcd members if the
    job may add one, too.
    """
    busy = [item.node.name for item in plan.nodes if item.node.name in expansion.run.busy]
    for name in busy:
        expansion.errors[name] = LockedError(
            "a job of an interrupted run still works on this node, so it was left alone",
            node=name,
            problems=[expansion.run.busy[name]],
            hint=(
                "wait for its end and run the same command again. To end the job: salt"
                f" {name} saltutil.kill_job JOB; to give the node up:"
                f" {command_line('remove_node', name)}"
            ),
            log="/var/log/salt/minion on the node",
        )
    for item in plan.without(busy).nodes:
        name = item.node.name
        adds_member = item.node.is_etcd and item.has(DEPLOY)
        if adds_member and (conflict := orphaned_jobs.membership_conflict(expansion.run, name)):
            expansion.errors[name] = conflict
            busy.append(name)
    return plan.without(busy)


def check_hosts(expansion: Expansion, plan: Plan) -> PreflightResult:
    """Check all hosts of the plan over SSH. Nothing is changed yet."""
    if plan.empty:
        return PreflightResult()
    run = expansion.run
    with run.lock.renewing(HOST_PREFLIGHT_S):
        for node in plan.touched:
            run.progress.step(node.name, CHECK_SSH, events.STARTED)
        hosts = host_preflight.run_host_preflight(
            run.cluster, plan.touched, expansion.settings, run.clock, run.progress
        )
    expansion.record_host_checks(plan, hosts)
    run.ensure_not_stopped()
    run.journal.try_to_keep()
    return hosts


def usable_part(plan: Plan, hosts: PreflightResult, skip_failed: bool) -> Plan:
    """Return the plan without the hosts that failed.

    Raises UnreachableError or PreflightError for them unless ``skip_failed`` is set.
    """
    error = hosts.error()
    if error and not skip_failed:
        raise error
    return plan.without(hosts.failed)


def ensure_still_alone(run: RunContext, plan: Plan) -> None:
    """Raise LockedError if another operation has begun since the check of the cluster.

    MetalK8s's user interface does not know the lock, and the checks of many hosts take minutes.
    """
    if plan.deploying:
        running_operations.ensure_none(run.cluster, run.earlier_jobs)


@contextmanager
def saving_etcd(expansion: Expansion, plan: Plan) -> Iterator[None]:
    """Take an etcd snapshot if the plan adds a member.

    A large one is taken during the block if the block has other work; see ``background_snapshot``.
    """
    run = expansion.run
    if etcd_snapshot.adds_member(plan):
        run.lock.check()
        expansion.background_snapshot = background_snapshot.start(run, expansion.settings, plan)
        if expansion.background_snapshot is None:
            expansion.snapshot = run.save_etcd(expansion.settings)
            run.lock.check()
    try:
        yield
    finally:
        if expansion.background_snapshot:
            expansion.background_snapshot.cancel()


def ensure_results_are_kept(run: RunContext, plan: Plan) -> None:
    """Raise SettingsError if the master has no room for the results of the deployments."""
    if plan.deploying:
        orchestrations.ensure_results_are_kept(run.cluster.opts)


def prepare_salt_ssh(run: RunContext, plan: Plan) -> None:
    """Prepare the files that the deployments of several nodes would write at once.

    Only MetalK8s's own deployment uses salt-ssh.
    """
    if any(item.has(DEPLOY) and not item.has(PREPARE) for item in plan.nodes):
        orchestrations.prepare_ssh(run.cluster.opts)


def changing_part(expansion: Expansion, plan: Plan) -> Plan:
    """Return the plan of the nodes that the run changes. Record refused nodes as failed."""
    for item in plan.refused:
        error = ConflictError(item.refused or "", hint="see: salt-run metalk8s_expand.plan")
        expansion.errors[item.node.name] = failure_of(item.node.name, error)
    return plan.only([item.node.name for item in plan.nodes if item.changes_node])


def pods_down(run: RunContext, plan: Plan) -> Mapping[str, Sequence[str]]:
    """Return the static Pods of the control plane that are not Ready before the plan deploys."""
    return health.restarting_pods(run.cluster.kube) if plan.deploying else {}


def await_recovery(
    expansion: Expansion, plan: Plan, down: Mapping[str, Sequence[str]]
) -> list[str]:
    """Wait until the plan's unhealthy nodes recover, and the Pods that its deployments restarted.

    An unadjusted deployment kills a controller on all masters. ``down`` are the static Pods that
    were not Ready before. Records the nodes that do not recover as failed, and returns the
    problems of the Pods.
    """
    run = expansion.run
    waiting = [item for item in plan.waiting if not skip_if_stopped(expansion, item.node.name)]
    if run.stop_requested() or not (waiting or plan.deploying):
        return []
    started, began = run.clock.now(), run.clock.monotonic()
    names = [item.node.name for item in waiting]
    # A host that has been off for longer than this wait will hardly start during it.
    lost = silent_longer(expansion.heartbeats.first, names, VERIFY_TIMEOUT_S, started)
    broken: dict[str, str] = {}
    # A look that fails leaves the result of the last one.
    found = {name: ["its state is unknown: the API gave no whole answer"] for name in names}
    shown: set[str] = set()

    def look() -> list[str]:
        # The renewal of the lock also brings a request to stop.
        run.lock.tick()
        problems, beyond_repair = _unrecovered(expansion, waiting)
        found.update(problems)
        broken.update(beyond_repair)
        if plan.deploying:
            # A failed deployment may have written no Pods, and its node has its error already.
            pods = health.restarting_pods(run.cluster.kube, besides=expansion.errors)
            found[PODS] = [text for pod, texts in pods.items() if pod not in down for text in texts]
        hopeless = {*lost, *broken}
        left = [text for name, texts in found.items() if name not in hopeless for text in texts]
        if left and not shown:
            shown.update(left)
            run.progress("", VERIFY, f"waiting until this recovers: {'; '.join(left)}")
        return [] if run.stop_requested() else left

    with run.lock.renewing(VERIFY_TIMEOUT_S + FINAL_CHECKS_S), suppress(DeadlineError):
        wait_until(
            Wait("the cluster to recover", VERIFY_TIMEOUT_S, RECOVERY_POLL_S), look, run.clock
        )
    elapsed = run.clock.monotonic() - began
    for item in waiting:
        name, problems = item.node.name, found[item.node.name]
        expansion.record(name, StepResult(VERIFY, started, elapsed, not problems))
        if problems and not skip_if_stopped(expansion, name):
            error = DeployError(
                f"the node is deployed, and not healthy after a wait of {elapsed:.0f} s",
                problems=[broken[name]] if name in broken else problems,
                hint=None if name in broken else item.remedy or None,
                log=health.LOG,
            )
            expansion.errors[name] = failure_of(name, error)
    return found.get(PODS, [])


def _unrecovered(
    expansion: Expansion, waiting: Sequence[NodePlan]
) -> tuple[dict[str, list[str]], dict[str, str]]:
    """Return the problems that each of these nodes has now, and why no wait helps some of them."""
    if not waiting:
        return {}, {}
    access, nodes = expansion.run.cluster.access(), [item.node for item in waiting]
    observed = {name_of(item): item for item in access.kube.nodes()}
    there = [node for node in nodes if node.name in observed]
    problems = {node.name: [f"Node {node.name} is not registered"] for node in nodes}
    members = planner.etcd_members(access, there)
    problems.update(planner.problems_of_life(access, there, observed, members))
    for name, problem in expansion.heartbeats.silent([node.name for node in there]).items():
        problems[name].append(problem)
    ill = [node for node in nodes if problems[node.name]]
    broken = health.broken_members(access, ill, expansion.settings.nodes, members)
    for node in there:
        if termination.is_terminating(observed[node.name]):
            broken[node.name] = termination.explain(observed[node.name], node)
    return problems, broken


def complete(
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
    notes += run.after_changes(what, lambda: update_proxies_behind(expansion), [], notes)
    what = "the wait for the recovery of nodes"
    problems = run.after_changes(what, lambda: await_recovery(expansion, usable, down), None, notes)
    for item in usable.waiting if problems is None else ():
        name = item.node.name
        if name not in expansion.errors and not skip_if_stopped(expansion, name):
            error = DeployError(
                "the node was not healthy, and whether it has recovered is unknown: see the notes",
                problems=item.problems,
                hint=item.remedy or None,
                log=health.LOG,
            )
            expansion.errors[name] = failure_of(name, error)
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


def _run_to_end(run: RunContext, task: Advance) -> object:
    """Run a task that yields while it waits, outside the scheduler, and return its result."""
    while True:
        try:
            next(task)
        except StopIteration as stop:
            return stop.value
        run.clock.sleep(TICK_S)


def state_afterwards(expansion: Expansion) -> dict[str, Any] | None:
    """Return the state of the cluster after the changes, or None if it is unknown."""
    run, what = expansion.run, "the report of the cluster's state"
    return run.after_changes(what, lambda: read_state(run.cluster), None, expansion.notes)


def update_proxies_behind(expansion: Expansion) -> list[str]:
    """Update the API proxies that do not list every API server; return notes on them.

    This project's deployment has updated its own proxies but those that an earlier run could not
    reach. A minion that has not answered this run would only be waited for once more.
    """
    run = expansion.run
    if run.stop_requested():
        return []
    run.lock.check()
    with run.lock.renewing(FINAL_CHECKS_S):
        notes = apiserver_proxies.catch_up(run.cluster, expansion.behind)
    return notes + run.update_proxies_of_metalk8s(failed=expansion.errors)


def final_checks(
    expansion: Expansion, plan: Plan, names: Sequence[str] | None, probe: bool
) -> list[str]:
    """Return the problems of the whole cluster; run the smoke tests if ``probe`` is set.

    A stopped run checks nothing, and a request to stop ends the checks with StoppedError.
    """
    run = expansion.run
    if run.stop_requested():
        return []
    with run.interruptible(FINAL_CHECKS_S):
        try:
            problems = [] if plan.empty else addon_problems(run)
            if probe:
                run_smoke_test(expansion, plan, names)
        except (LockedError, StoppedError) as error:
            # Neither says anything about the cluster, but a probe that did not run is no success.
            if probe and isinstance(error, LockedError):
                return [f"probe=True was not completed: {error.as_problem}"]
            raise
        except ExpandError as error:
            return [error.as_problem]
    return problems


def addon_problems(run: RunContext) -> list[str]:
    """Return problems that only the whole cluster shows: DNS must have its replicas."""
    access = run.cluster.access()
    wait = Wait("the addons to be available", VERIFY_TIMEOUT_S)
    try:
        wait_until(wait, lambda: health.addon_problems(access), run.patient_clock)
    except DeadlineError as error:
        return [str(problem) for problem in error.problems]
    return []


def run_smoke_test(expansion: Expansion, plan: Plan, names: Sequence[str] | None) -> None:
    """Run a Pod on each selected worker, connect to it through a Service, and remove both.

    The workers are unchanged or were deployed by this run. One without such a Pod has failed. A
    cordoned one takes no Pods and is left out.
    """
    run = expansion.run
    done = [item.node.name for item in plan.nodes if expansion.report(item.node.name).ok]
    ready = {*plan.unchanged, *done}
    workers = [
        node
        for node in expansion.settings.chosen(names)
        if node.name in ready and not node.is_control_plane
    ]
    cordoned = {name_of(item) for item in run.cluster.kube.cordoned_nodes()}
    free = [node for node in workers if node.name not in cordoned]
    expansion.notes += [
        f"{node.name} is cordoned, so probe=True runs no Pod there"
        for node in workers
        if node.name in cordoned
    ]
    if not free:
        return
    titles = ", ".join(node.name for node in free)
    run.progress("", "probe", f"a Pod on each of {titles}, reached through a Service")
    run.lock.check()
    failed = smoke_test.probe(
        run.cluster.kube,
        free,
        run.progress.run,
        image=ProbeImages(run.cluster, expansion.settings.probe_image).select,
        timeout=smoke_test.TIMEOUT_S,
        clock=run.patient_clock,
    )
    expansion.errors.update(failed)


def warnings_of(hosts: PreflightResult) -> list[str]:
    """Return the findings of the hosts that do not fail the preflight.

    What is unknown is one line for each check.
    """
    notes = [str(item) for item in hosts.findings if item.severity == findings.WARNING]
    return notes + unknown_lines([item.as_dict() for item in hosts.findings])
