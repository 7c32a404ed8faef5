"""Run a Salt orchestration for one node, and record its states as step results."""

from __future__ import annotations

import itertools
import logging
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache

from metalk8s_expand.cluster.hosts import prepared_hosts, unverified_hosts
from metalk8s_expand.cluster.nodes import health, termination
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.cluster_wide.stale_proxies import mark_stale
from metalk8s_expand.operations.expansion.deferred import rejected_pods
from metalk8s_expand.operations.expansion.deploy import master_delays
from metalk8s_expand.operations.expansion.deploy.failure_hints import explain_failure
from metalk8s_expand.operations.expansion.deploy.job_activity import JobActivity
from metalk8s_expand.operations.expansion.host_watch import HOST_DOWN_CODE
from metalk8s_expand.operations.expansion.operation import (
    MINION_LOG,
    Expansion,
    ensure_not_terminating,
)
from metalk8s_expand.operations.learners import PROGRESS_LABEL
from metalk8s_expand.platform.clock import Task
from metalk8s_expand.platform.errors import (
    DeadlineError,
    DeployError,
    ExpandError,
    LockedError,
    UnreachableError,
)
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Problem,
    join_hints,
    label_with_node,
    to_problem,
)
from metalk8s_expand.platform.salt import orchestration_result
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.runs.orphaned_jobs import JobWatch, kill_orchestration
from metalk8s_expand.runs.output.events import StepState
from metalk8s_expand.runs.output.progress import WaitNotice
from metalk8s_expand.runs.reports.report import StepResult

log = logging.getLogger(__name__)

JOB_POLL_INTERVAL_S = 0.2
MAX_MASTER_RETRIES = 3
MAX_REBOOT_RETRIES = 3
HOST_REBOOTED_CODE = "host-rebooted"
# Salt's error for a minion that is already applying states for another job.
CONFLICTING_JOB_PATTERN = re.compile(
    r'The function "(?P<function>state\.\w+)" is running as PID \d+ and was'
    r" started at .*? with jid (?P<job>\d+)"
)
SLOW_LEARNER_HINT = (
    "if etcd's log on the node shows that it was still receiving the database, raise"
    " metalk8s_expand:learner_timeout in the pillar, and keep deploy_timeout above it"
)


def run_orchestration(
    expansion: Expansion,
    node: NodeSpec,
    step: str,
    sls: str,
    build_options: Callable[[], Mapping[str, object]],
    no_ops: Sequence[str] = (),
    wait_until_safe: Callable[[], Iterable[float]] = tuple,
) -> Task[None]:
    """Run an orchestration as one of a node's steps. Raise DeployError if a state fails.

    ``build_options`` returns the ``orchestrate`` pillar for an attempt. ``no_ops`` has the IDs of
    the states to skip. If the host reboots, the orchestration is killed and starts again.

    Minutes may pass between two attempts, so ``wait_until_safe`` precedes each one.
    """
    for retries in itertools.count():
        try:
            return (
                yield from _run_on_same_boot(
                    expansion, node, step, sls, build_options, no_ops, wait_until_safe
                )
            )
        except DeployError as error:
            if error.code != HOST_REBOOTED_CODE or retries >= MAX_REBOOT_RETRIES:
                raise
        yield from _recover_from_reboot(expansion, node, step)


def _run_on_same_boot(
    expansion: Expansion,
    node: NodeSpec,
    step: str,
    sls: str,
    build_options: Callable[[], Mapping[str, object]],
    no_ops: Sequence[str],
    wait_until_safe: Callable[[], Iterable[float]],
) -> Task[None]:
    """Run an orchestration, and repeat it after the failures that need no repair, except a reboot.

    A minion applies one state job at a time, and rejects a second one before making any change. If
    that happens, for example because of a scheduled highstate, the step waits for the other job and
    starts again. The orchestration is also retried once if it failed only because the node's etcd
    member was still a learner, and a few times if the Salt master was unready or slow.
    """
    run = expansion.run
    deadline = run.clock.monotonic() + expansion.settings.deploy_timeout
    has_retried_for_learner = False
    master_retries = 0
    while True:
        paused_at = run.clock.monotonic()
        yield from wait_until_safe()
        deadline += run.clock.monotonic() - paused_at
        ensure_not_terminating(expansion, node, step)
        options = build_options()
        run.ensure_alone()
        started_at = run.clock.now()
        job = _start_job(expansion, node, step, sls, options, no_ops)
        result = yield from _wait_for_result(expansion, node, step, sls, deadline)
        if not has_retried_for_learner and (
            yield from _recover_from_learner_race(expansion, node, result, deadline)
        ):
            has_retried_for_learner = True
            run.ensure_step_can_start(step)
            run.progress(node.name, step, "retrying, because the etcd member was still a learner")
            continue
        problems = orchestration_result.find_problems(result)
        log.debug("node %s: job %s returned with %d problems", node.name, job, len(problems))
        if not problems:
            break
        try:
            was_delayed = master_retries < MAX_MASTER_RETRIES and (
                yield from _recover_from_master_delay(expansion, node, step, result, deadline)
            )
        except ExpandError:
            _record_states(expansion, node, step, result, started_at, no_ops)
            raise
        if was_delayed:
            master_retries += 1
            deadline = run.clock.monotonic() + expansion.settings.deploy_timeout
        elif not (yield from _wait_for_conflicting_job(expansion, node, step, result, deadline)):
            break
        yield from expansion.hosts.ensure_only_host(node, step, must_respond=False)

    _record_states(expansion, node, step, result, started_at, no_ops)
    if problems:
        _raise_if_terminating(expansion, node, step, problems)
        traits = expansion.plans[node.name].traits
        problems, hint = explain_failure(result, node.name, job, traits.failure_rules)
        if not has_retried_for_learner and _find_failed_registration(expansion, node, result):
            hint = join_hints(
                [SLOW_LEARNER_HINT, traits.slow_learner_hint, Hint("otherwise, ", hint)]
            )
        key_error = _find_rejected_key(expansion, node)
        if key_error:
            problems = [to_problem(key_error.message), *problems]
            hint = key_error.hint or hint
        rejections = _find_rejected_pods(expansion, node, result)
        raise DeployError(
            f"{sls} failed",
            code="orchestration-failed",
            node=node.name,
            problems=[*problems, *rejections],
            hint=rejected_pods.build_hint(run.clock.now()) if rejections else hint,
            cause=key_error.cause if key_error else None,
            job=job,
        )


def _find_rejected_key(expansion: Expansion, node: NodeSpec) -> UnreachableError | None:
    if not expansion.plans[node.name].traits.uses_salt_ssh:
        return None
    with expansion.run.keep_alive():
        return unverified_hosts.find_rejected_key(expansion.run.cluster, expansion.settings, node)


def _find_rejected_pods(expansion: Expansion, node: NodeSpec, result: object) -> list[Problem]:
    """If the job has waited in vain for a running node, return its Pods that the API rejects."""
    run = expansion.run
    waiting_state = expansion.plans[node.name].traits.verify_state.format(node=node.name)
    states = orchestration_result.parse_states(result)
    if not any(state.name == waiting_state and state.ran and not state.ok for state in states):
        return []
    try:
        if health.is_deployed(run.cluster.kube.node(node.name) or {}):
            return rejected_pods.find_rejections(run.cluster.kube, node.name, run.clock.now())
    except UnreachableError as error:
        log.debug("node %s: cannot check for rejected Pods: %s", node.name, error.message)
    return []


def _start_job(
    expansion: Expansion,
    node: NodeSpec,
    step: str,
    sls: str,
    options: Mapping[str, object],
    no_ops: Sequence[str],
) -> str:
    """Start the orchestration as a Salt job, and return the job ID.

    The ID is first recorded in the report and in the journal, so that a later run can find the job.
    """
    run = expansion.run
    start_time = run.clock.monotonic()
    job = expansion.orchestrations.generate_job_id()
    run.progress.log_job(node.name, step, job)
    # Record the job first, because it may be running even if starting it raises an error.
    run.journal.job_started(node.name, job)
    expansion.jobs[node.name, step] = job
    pillar = {"orchestrate": {"node_name": node.name, "epoch": run.lock.epoch, **options}}
    log.debug("node %s: starting %s as job %s, skipping %s", node.name, sls, job, list(no_ops))
    expansion.orchestrations.start(job, sls, format_saltenv(node.version), pillar, no_ops)
    run.progress.step(node.name, step, StepState.STARTED, run.clock.monotonic() - start_time, job)
    return job


def _wait_for_result(
    expansion: Expansion, node: NodeSpec, step: str, sls: str, deadline: float
) -> Task[object]:
    """Wait for the step's job to return, and report what it is doing meanwhile."""
    job = expansion.jobs[node.name, step]
    hosts = expansion.hosts
    started_at = expansion.run.clock.monotonic()
    activity = JobActivity(expansion.run, node, step, expansion.plans[node.name].traits)

    def wait() -> Task[object]:
        while (result := expansion.orchestrations.result(job)) is None:
            _ensure_job_is_running(expansion, node, sls, job, deadline)
            if hosts.has_rebooted_since(node.name, started_at):
                raise _build_reboot_error(node, sls)
            states = expansion.orchestrations.pop_started_states(job)
            activity.update(states, hosts.is_minion_unresponsive(node.name))
            yield JOB_POLL_INTERVAL_S
        return result

    try:
        return (yield from hosts.run_while_up(node.name, step, wait()))
    except DeployError as error:
        if error.code in (HOST_DOWN_CODE, HOST_REBOOTED_CODE):
            # It would wait minutes for a job that the minion has lost, and hold up what follows.
            kill_orchestration(expansion.run, node.name, job)
        raise
    finally:
        expansion.orchestrations.forget_states(job)


def _build_reboot_error(node: NodeSpec, sls: str) -> DeployError:
    return DeployError(
        f"its host keeps rebooting during {sls}",
        code=HOST_REBOOTED_CODE,
        node=node.name,
        hint=Hint(
            "fix the cause, and run the same command again; to read the log of the previous boot,"
            " run as root on the host: ",
            Command("journalctl --boot=-1"),
        ),
    )


def _recover_from_reboot(expansion: Expansion, node: NodeSpec, step: str) -> Task[None]:
    """Wait until the orchestration that was killed after a reboot can start again."""
    run = expansion.run
    run.progress(node.name, step, "retrying, because its host has rebooted")
    deadline = run.clock.monotonic() + expansion.settings.deploy_timeout
    # The orchestration may have sent the minion another job since the reboot.
    idle = master_delays.wait_for_minions(run, node, step, {node.name}, deadline)
    # If the minion is down again, the orchestration repairs it or reports that.
    with suppress(DeadlineError):
        yield from expansion.hosts.run_while_up(node.name, step, idle)
    yield from expansion.hosts.ensure_only_host(node, step, must_respond=False)
    run.ensure_step_can_start(step)


def _ensure_job_is_running(
    expansion: Expansion, node: NodeSpec, sls: str, job: str, deadline: float
) -> None:
    """Raise an error if the job has timed out, or its process has died without a result."""
    if expansion.run.clock.monotonic() > deadline:
        raise DeadlineError(
            f"{sls} has not returned after {expansion.settings.deploy_timeout:.0f} s",
            code="orchestration-timeout",
            node=node.name,
            hint=Hint(
                "check whether it is still running: ",
                Command("salt-run jobs.active"),
                "; if not, read its result: ",
                Command(f"salt-run jobs.lookup_jid {job}"),
                "; if the host or its network is just slow, raise"
                " metalk8s_expand:deploy_timeout in the pillar",
            ),
            job=job,
        )
    if expansion.orchestrations.is_dead(job):
        raise DeployError(
            f"the process of {sls} exited without a result; it may have been killed, or the master"
            " may be out of memory",
            code="orchestration-died",
            node=node.name,
            hint=(
                "run the same command again: it waits for any jobs that are still running on the"
                " node, and then continues"
            ),
            job=job,
        )


def _recover_from_master_delay(
    expansion: Expansion, node: NodeSpec, step: str, result: object, deadline: float
) -> Task[bool]:
    """Return whether the job should be retried, after waiting for the master and the minion."""
    run = expansion.run
    recovery = master_delays.recover(expansion, node, step, result, deadline)
    reason = yield from expansion.hosts.run_while_up(node.name, step, recovery)
    if reason:
        run.ensure_step_can_start(step)
        run.progress(node.name, step, f"retrying, because {reason}")
    return reason is not None


def _recover_from_learner_race(
    expansion: Expansion, node: NodeSpec, result: object, deadline: float
) -> Task[bool]:
    """If the job failed only because of the node's etcd learner, wait for its promotion.

    Return whether the job should be retried. The states may request the member list from the first
    etcd node that responds, without retrying. If that is the new node, the request fails between
    the learner's start and its promotion.
    """
    registration = _find_failed_registration(expansion, node, result)
    if registration is None:
        return False
    run = expansion.run
    remaining_s = min(
        expansion.settings.learner_timeout - registration.elapsed, deadline - run.clock.monotonic()
    )
    learner = expansion.learners[node.name]
    notice = WaitNotice(run.progress, run.clock, node.name, PROGRESS_LABEL)
    for pause in learner.wait_for_promotion(remaining_s):
        notice.update("waiting for the learner to start and catch up")
        yield pause
    return learner.is_voter


def _find_failed_registration(
    expansion: Expansion, node: NodeSpec, result: object
) -> orchestration_result.StateOutcome | None:
    """Return the failed state that waited for the node's learner, unless others failed too."""
    states = orchestration_result.parse_states(result)
    failed_states = [state for state in states if state.ran and not state.ok]
    if node.name not in expansion.learners or not failed_states:
        return None
    registration = expansion.plans[node.name].adjustments.registration
    return failed_states[0] if all(state.name in registration for state in failed_states) else None


def _wait_for_conflicting_job(
    expansion: Expansion, node: NodeSpec, step: str, result: object, deadline: float
) -> Task[bool]:
    """If an unrelated state job has made a minion reject the states, name it and wait for it.

    Return whether there was one. Raises LockedError if it is still running at ``deadline``.
    """
    failure = orchestration_result.find_first_failure(result)
    conflict = failure and CONFLICTING_JOB_PATTERN.search(failure.text)
    if not (failure and failure.minion and conflict):
        return False
    run = expansion.run
    minion, job = failure.minion, conflict["job"]
    description = f"job {job} ({conflict['function']}) on {minion}"
    printed_description = None
    watch = JobWatch(run)
    while True:
        running_jobs = watch.query([minion]).get(minion, {})
        # Go through the loop at least once, so that every retry is announced and checks the time.
        if printed_description and job not in running_jobs and not watch.list_possibly_busy():
            return True
        description = running_jobs.get(job, description)
        if description != printed_description:
            printed_description = description
            run.progress(node.name, step, f"waiting for {description}; this run did not start it")
        run.ensure_step_can_start(step)
        if run.clock.monotonic() > deadline:
            raise LockedError(
                f"another state job kept {minion} busy until the {step} step timed out; nothing was"
                " changed there, and nothing is broken",
                code="minion-busy",
                node=node.name,
                problems=[to_problem(description)],
                hint=Hint(
                    "wait for the job to finish, or kill it: ",
                    Command(f"salt {minion} saltutil.kill_job {job}"),
                    "; then run the same command again",
                ),
                log=MINION_LOG,
            )
        yield from watch.pause()


def _record_states(
    expansion: Expansion,
    node: NodeSpec,
    step: str,
    result: object,
    started_at: float,
    no_ops: Sequence[str],
) -> None:
    """Add the job's states to the report, with notes on how they affected other nodes."""
    list_prepared = cache(lambda: prepared_hosts.list_names(expansion.run.cluster))

    def is_node(name: str) -> bool:
        # Jobs for all minions also reach the hosts that were waiting to join at that time.
        if node_plan := expansion.plans.get(name):
            has_waited = node_plan.is_prepared or node_plan.prepares_ahead
            return not (has_waited and node_plan.traits.waits_for_all_minions)
        return name not in list_prepared()

    for state in orchestration_result.parse_states(result, is_node):
        if state.ran and state.name not in no_ops:
            label = f"{step}: {state.name}"
            step_result = StepResult(label, started_at, state.elapsed, state.ok, state.job or "")
            expansion.record(node.name, step_result)
        if state.ok and state.failures:
            _record_tolerated_failures(expansion, node, state)
    expansion.notes += orchestration_result.find_replaced_members(result)


def _record_tolerated_failures(
    expansion: Expansion, node: NodeSpec, state: orchestration_result.StateOutcome
) -> None:
    """Add a note to the report about a Salt state that succeeded despite failing on other nodes.

    If that state updates the API proxies, the nodes on which it failed are also marked as outdated,
    so that their proxies are updated at the end of the run.
    """
    failures = join_hints(orchestration_result.truncate_failures(state.failures))
    note = Hint(f"{state.name!r} failed on other nodes: ", failures)
    if state.name == expansion.plans[node.name].traits.proxy_state.format(node=node.name):
        try:
            mark_stale(expansion.run.cluster.kube, state.failed_minions)
        except ExpandError as error:
            message = f"cannot label the Nodes whose API proxy is outdated: {error.message}"
            expansion.problems.append(label_with_node("api-proxies-outdated", node.name, message))
        else:
            note = Hint(
                note, "; their API proxies use the other API servers until an expand updates them"
            )
    expansion.notes.append(label_with_node("state-failed-on-other-nodes", node.name, note))


def _raise_if_terminating(
    expansion: Expansion, node: NodeSpec, step: str, problems: Sequence[Problem]
) -> None:
    """Raise ConflictError if the Node of a failed job is terminating, since no retry can work."""
    try:
        node_obj = expansion.run.cluster.kube.node(node.name)
    except UnreachableError:
        # The failed deployment may have taken the API down. Its own error is more useful then.
        return
    if node_obj is not None and termination.is_terminating(node_obj):
        raise termination.build_error(node_obj, step, node, problems)
