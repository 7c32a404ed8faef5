"""Run a node's orchestrations, report what they do, and repeat those that need no repair."""

from __future__ import annotations

import itertools
import logging
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache

from metalk8s_expand.cluster.etcd.members import format_peer_url
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.hosts import minion_key, prepared_hosts, unverified_hosts
from metalk8s_expand.cluster.nodes import health, termination
from metalk8s_expand.cluster.nodes.health import explain_containers
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.cluster_wide.stale_proxies import mark_stale
from metalk8s_expand.deployments.interface.traits import Traits
from metalk8s_expand.operations.expansion import deferred, failure_hints
from metalk8s_expand.operations.expansion.failure_hints import explain_failure
from metalk8s_expand.operations.expansion.host_watch import HOST_DOWN_CODE, UNRESPONSIVE_MINION
from metalk8s_expand.operations.expansion.operation import (
    MINION_LOG,
    Expansion,
    ensure_not_terminating,
)
from metalk8s_expand.operations.learners import PROGRESS_LABEL, Learner
from metalk8s_expand.platform.clock import Task, Wait, poll_problems
from metalk8s_expand.platform.errors import (
    DeadlineError,
    DeployError,
    ExpandError,
    LockedError,
    UnreachableError,
)
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    Text,
    join_hints,
    label_with_node,
    to_notice,
)
from metalk8s_expand.platform.salt import minions, orchestration_result
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.runs import orphaned_jobs, slow_master
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.orphaned_jobs import JobWatch, kill_orchestration
from metalk8s_expand.runs.output.events import StepState
from metalk8s_expand.runs.output.progress import WaitNotice, describe_problems
from metalk8s_expand.runs.reports.report import StepResult

log = logging.getLogger(__name__)


# An orchestration normally takes a while, so its first progress line comes later than usual.
FIRST_LINE_S = 60.0
# How often a node that is slow to join is checked for the reason.
CHECK_INTERVAL_S = 30.0
# A deployment that does not manage its etcd member waits for it in one of these.
NESTED_ORCHESTRATION = "state.orchestrate"
LEARNER_ACTIVITY = "waiting for its etcd learner to start, copy the database and catch up"
# For a state that calls a function or a runner, Salt's event has that name instead of the state ID.
FUNCTION_ACTIVITIES: Mapping[str, str] = {
    "mine.update": "updating the Salt mine",
    "saltutil.refresh_pillar": "refreshing pillar data",
    "saltutil.sync_all": "syncing Salt modules to the node",
    NESTED_ORCHESTRATION: "running a nested orchestration",
}

POLL_INTERVAL_S = 2.0
NOT_READY_CODE = "service-not-ready"
# How a state fails if a request or a return was queued to a stalled worker of the master.
TIMEOUT_PATTERN = "|".join(
    [
        failure_hints.NO_RESPONSE_PATTERN,
        minions.REQUEST_TIMEOUT,
        "SaltReqTimeoutError",
        "(Message|Pillar|File client) timed out",
        # Salt 3002 reports any failed request for the pillar like this.
        "Exception getting pillar",
        "ca_server did not respond",
    ]
)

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
    " metalk8s_expand:learner_timeout in the declaration, and keep deploy_timeout above it"
)


class JobActivity:
    """Reports the running state of one orchestration job, or why its node has not joined yet."""

    def __init__(self, run: RunContext, node: NodeSpec, step: str, traits: Traits) -> None:
        self._traits = traits
        self._run = run
        self._node = node
        self._notice = WaitNotice(run.progress, run.clock, node.name, step, FIRST_LINE_S)
        self._state = ""
        self._activity: Text = "starting the orchestration"
        self._awaits_learner = False
        self._checked_at = run.clock.monotonic()

    def update(self, started_states: Sequence[str], is_minion_unresponsive: bool) -> None:
        """Take the states that have started since the last call. Call this on every poll."""
        now = self._run.clock.monotonic()
        for state in started_states:
            log.debug("node %s: state started: %s", self._node.name, state)
            self._state = state
            self._awaits_learner = False
            self._activity = _describe_state(state, self._node.name, self._traits)
            self._checked_at = now
        if self._state and now - self._checked_at >= CHECK_INTERVAL_S:
            self._activity = self._explain_delay()
            self._checked_at = self._run.clock.monotonic()
        # The copy can saturate the link, which also delays the minion.
        is_explained = self._awaits_learner or not is_minion_unresponsive
        self._notice.update(self._activity if is_explained else UNRESPONSIVE_MINION)

    def _explain_delay(self) -> Text:
        name = self._node.name
        is_joining = self._state == self._traits.join_state.format(node=name)
        self._awaits_learner = False
        try:
            if (is_joining or self._state == NESTED_ORCHESTRATION) and self._has_learner():
                self._awaits_learner = True
                return LEARNER_ACTIVITY
            problems = self._find_join_problems() if is_joining else []
        except ExpandError as error:
            # Only the job decides whether the step fails.
            problems = [to_notice(error.summary)]
        if problems:
            return describe_problems(problems)
        return _describe_state(self._state, name, self._traits)

    def _has_learner(self) -> bool:
        if not self._node.is_etcd:
            return False
        peer_url = format_peer_url(self._node.address)
        member = Learner(self._run, self._node.name, peer_url).find_member()
        return member is not None and member.learner

    def _find_join_problems(self) -> list[Notice]:
        """Return what the node still lacks, using only requests about this one node."""
        cluster = self._run.cluster
        node_obj = cluster.kube.node(self._node.name)
        if node_obj is None or not health.is_deployed(node_obj):
            return [to_notice("the kubelet has not registered with the API server yet")]
        problems = health.find_ready_problems(node_obj)
        return problems or verification.find_node_problems(cluster, self._node)


def _describe_state(name: str, node: str, traits: Traits) -> str:
    for state_id, activity in traits.activities.items():
        if name == state_id.format(node=node):
            return activity
    return FUNCTION_ACTIVITIES.get(name) or f'running "{name}"'


# Wait for an unready or slow Salt master, and recognize the failures that it causes.
#
# MetalK8s's pillar lists only the ready addresses of a Service:
# https://github.com/scality/metalk8s/blob/128.0.1/salt/_modules/metalk8s_kubernetes_utils.py#L169


def wait_for_services(run: RunContext, node: NodeSpec, step: str, traits: Traits) -> Task[bool]:
    """Wait for the endpoints that the node's states need. Return whether any were missing."""
    was_unready = False

    def find_problems() -> list[Notice]:
        nonlocal was_unready
        if was_unready:
            run.ensure_step_can_start(step)
        problems = _find_unready_services(run.cluster.kube, traits)
        if not problems:
            run.shared_waits.pop(NOT_READY_CODE, None)
            return []
        was_unready = True
        reason = describe_problems(problems)
        if NOT_READY_CODE not in run.shared_waits:
            run.shared_waits[NOT_READY_CODE] = WaitNotice(run.progress, run.clock, "", step)
            run.progress("", step, reason)
        run.shared_waits[NOT_READY_CODE].update(reason)
        run.progress.set_detail(node.name, step, reason)
        return problems

    wait = Wait(
        "the endpoints of the Salt master and the repositories",
        slow_master.TIMEOUT_S,
        POLL_INTERVAL_S,
        node=node.name,
        code=NOT_READY_CODE,
        hint="run the same command again once the Pod is Ready",
    )
    yield from poll_problems(wait, find_problems, run.clock)
    return was_unready


def _find_unready_services(kube: Kube, traits: Traits) -> list[Notice]:
    problems = []
    for service in traits.required_services:
        try:
            slices = kube.endpoint_slices(SYSTEM_NAMESPACE, service)
        except UnreachableError:
            # That is no evidence against the Pod. A step that then fails for it is repeated.
            continue
        if slices and not any(health.list_ready_addresses({"items": slices})):
            message = Hint(
                f"the {service} Pod is not Ready{_explain_service(kube, service)}, and the states"
                " need its endpoint; for details, on the bootstrap node: ",
                Command(
                    f"kubectl describe pods --namespace={SYSTEM_NAMESPACE} --selector=app={service}"
                ),
            )
            problems.append(Notice(NOT_READY_CODE, message))
    return problems


def _explain_service(kube: Kube, service: str) -> str:
    """Return the state of the Service's unready container in parentheses, or ""."""
    with suppress(UnreachableError):
        for pod in kube.pods(SYSTEM_NAMESPACE, {"labelSelector": f"app={service}"}):
            if reason := explain_containers(pod):
                return f" ({reason})"
    return ""


def recover(
    expansion: Expansion, node: NodeSpec, step: str, result: object, deadline: float
) -> Task[str | None]:
    """If the master may have caused an orchestration's failure, wait until a retry can work.

    Return the reason for the retry, or None if the failure stands. Only the first failure counts,
    because states without requisites go on to fail in other ways.
    """
    run = expansion.run
    failure = orchestration_result.find_first_failure(result)
    text = failure.text if failure else orchestration_result.find_problems(result)[0].text
    traits = expansion.plans[node.name].traits
    if traits.no_endpoint_pattern and re.search(traits.no_endpoint_pattern, text):
        yield from wait_for_services(run, node, step, traits)
        return "the salt-master or the repositories Pod was not Ready"
    if not (failure and failure.is_silent) and not re.search(TIMEOUT_PATTERN, text):
        return None
    # A check of the pillar returns False, which looks like a minion that does not respond.
    was_unready = yield from wait_for_services(run, node, step, traits)
    involved = {node.name, expansion.settings.ca_minion, failure.minion if failure else None}
    with suppress(DeadlineError):
        yield from wait_for_minions(run, node, step, set(filter(None, involved)), deadline)
        return "the Salt master was not Ready" if was_unready else "Salt was slow to respond"
    return None


def wait_for_minions(
    run: RunContext, node: NodeSpec, step: str, names: set[str], deadline: float
) -> Task[None]:
    """Wait until each of these minions that has a key confirms that it runs no state job."""
    watch = orphaned_jobs.JobWatch(run)

    def find_problems() -> list[Notice]:
        run.ensure_step_can_start(step)
        jobs = [job for each in watch.query(names).values() for job in each.values()]
        reasons = [f"{job} is still running" for job in jobs]
        reasons += [f"the minion {name} does not respond" for name in sorted(watch.unresponsive)]
        return list(map(to_notice, reasons))

    wait = Wait(
        "the minions to finish their jobs",
        minion_key.RECONNECT_TIMEOUT_S,
        orphaned_jobs.MINION_POLL_INTERVAL_S,
        has_progressed=lambda: bool(watch.jobs) and run.clock.monotonic() < deadline,
    )
    notice = WaitNotice(run.progress, run.clock, node.name, step)
    yield from poll_problems(wait, notice.watch(find_problems), run.clock)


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
            hint = join_hints([SLOW_LEARNER_HINT, Hint("otherwise, ", hint)])
        key_error = _find_rejected_key(expansion, node)
        if key_error:
            problems = [to_notice(key_error.message), *problems]
            hint = key_error.hint or hint
        rejections = _find_rejected_pods(expansion, node, result)
        raise DeployError(
            f"{sls} failed",
            code="orchestration-failed",
            node=node.name,
            problems=[*problems, *rejections],
            hint=deferred.build_hint(run.clock.now()) if rejections else hint,
            cause=key_error.cause if key_error else None,
            job=job,
        )


def _find_rejected_key(expansion: Expansion, node: NodeSpec) -> UnreachableError | None:
    if not expansion.plans[node.name].traits.uses_salt_ssh:
        return None
    with expansion.run.keep_alive():
        return unverified_hosts.find_rejected_key(expansion.run.cluster, expansion.settings, node)


def _find_rejected_pods(expansion: Expansion, node: NodeSpec, result: object) -> list[Notice]:
    """If the job has waited in vain for a running node, return its Pods that the API rejects."""
    run = expansion.run
    waiting_state = expansion.plans[node.name].traits.verify_state.format(node=node.name)
    states = orchestration_result.parse_states(result)
    if not any(state.name == waiting_state and state.ran and not state.ok for state in states):
        return []
    try:
        if health.is_deployed(run.cluster.kube.node(node.name) or {}):
            return deferred.find_rejections(run.cluster.kube, node.name, run.clock.now())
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
    idle = wait_for_minions(run, node, step, {node.name}, deadline)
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
                " metalk8s_expand:deploy_timeout in the declaration",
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
    recovery = recover(expansion, node, step, result, deadline)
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
                problems=[to_notice(description)],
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
            return not (has_waited and node_plan.traits.targets_all_minions)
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
    expansion: Expansion, node: NodeSpec, step: str, problems: Sequence[Notice]
) -> None:
    """Raise ConflictError if the Node of a failed job is terminating, since no retry can work."""
    try:
        node_obj = expansion.run.cluster.kube.node(node.name)
    except UnreachableError:
        # The failed deployment may have taken the API down. Its own error is more useful then.
        return
    if node_obj is not None and termination.is_terminating(node_obj):
        raise termination.build_error(node_obj, step, node, problems)
