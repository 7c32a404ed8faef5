"""Run one of a node's orchestrations, and repeat it after the failures that need no repair.

Salt's states can be applied again, so a retry simply starts the whole orchestration anew.
``RetryLoop.run`` is the only place that does so, and lists the reasons.

A reboot is one of them. Every 15 seconds, the minion is asked for its uptime. If the host has
started since the job has, the job is killed and repeated, up to three times. A job that fails
sooner, for lack of a response, is repeated like one that a slow master has delayed. A host that
responds to neither Salt nor SSH for about a minute fails as ``host-down``, without a retry: the
operator repeats the command. A failed node stays cordoned, or loses its Node if that is unused.
"""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache

from metalk8s_expand.cluster.hosts import prepared_hosts, unverified_hosts
from metalk8s_expand.cluster.nodes import health, termination
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.cluster_wide.stale_proxies import mark_stale
from metalk8s_expand.operations.expansion import deferred, failure_hints
from metalk8s_expand.operations.expansion.host_watch import HOST_DOWN_CODE
from metalk8s_expand.operations.expansion.job_activity import JobActivity
from metalk8s_expand.operations.expansion.operation import (
    MINION_LOG,
    Expansion,
    ensure_not_terminating,
)
from metalk8s_expand.operations.learners import PROGRESS_LABEL
from metalk8s_expand.platform.clock import Pending, Task, Wait, retry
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
    Notice,
    join_hints,
    label_with_node,
    to_notice,
)
from metalk8s_expand.platform.salt import orchestration_result
from metalk8s_expand.platform.salt.orchestration_result import StateOutcome
from metalk8s_expand.platform.salt.orchestrations import Orchestrations
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.runs import orphaned_jobs, slow_master
from metalk8s_expand.runs.output.events import StepState
from metalk8s_expand.runs.output.progress import WaitNotice, describe_problems
from metalk8s_expand.runs.reports.report import StepResult

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.2
# How a state fails if a request or a return was queued to a stalled worker of the master.
TIMEOUT_PATTERN = re.compile(
    rf"{failure_hints.NO_RESPONSE_PATTERN}|{slow_master.TIMEOUT_PATTERN}|ca_server did not respond"
)
# A minion applies one state job at a time, and rejects a second one before making any change.
OTHER_JOB_PATTERN = re.compile(
    r'The function "state\.\w+" is running as PID \d+ and was started at .*? with jid (?P<job>\d+)'
)
SLOW_LEARNER_HINT = (
    "if etcd's log on the node shows that it was still receiving the database, raise"
    " metalk8s_expand:learner_timeout in the declaration, and keep deploy_timeout above it"
)


@dataclass
class Job:
    """One attempt of an orchestration."""

    id: str
    started_at: float
    # By the monotonic clock.
    deadline: float
    result: object = None
    # If so, the job was killed, and has no result.
    has_host_rebooted: bool = False


class RetryLoop:
    """Runs an orchestration as a node's step. ``no_ops`` has the IDs of the states to skip."""

    def __init__(
        self, expansion: Expansion, node: NodeSpec, step: str, sls: str, no_ops: Sequence[str] = ()
    ) -> None:
        self._expansion = expansion
        self._run = expansion.run
        self._node = node
        self._step = step
        self._sls = sls
        self._no_ops = no_ops
        self._traits = expansion.plans[node.name].traits
        self._salt: Orchestrations = expansion.orchestrations

    def run(
        self,
        build_options: Callable[[], Mapping[str, object]],
        wait_until_safe: Callable[[], Iterable[float]] = tuple,
    ) -> Task[None]:
        """Return once an attempt has succeeded, or raise the error of the last one.

        ``build_options`` returns the ``orchestrate`` pillar. Minutes may pass between two attempts,
        so ``wait_until_safe`` precedes each one.
        """
        expansion, run, node, step = self._expansion, self._run, self._node, self._step
        # Each reason has a limit, and a task. If the reason applies, that task waits until a retry
        # can work, and returns True.
        reasons = {
            "its host has rebooted": (3, self._recover_from_reboot),
            "the etcd member was still a learner": (1, self._recover_from_learner),
            "the Salt master was slow or not Ready": (3, self._recover_from_slow_master),
            "a minion was busy with another job": (3, self._recover_from_other_job),
        }
        retries: Counter[str] = Counter()

        def find_reason_to_retry(job: Job) -> Task[str | None]:
            for reason, (limit, recover) in reasons.items():
                if retries[reason] < limit and (yield from recover(job)):
                    return reason
            return None

        while True:
            is_late = bool(retries) or expansion.master_load.is_full
            with (yield from expansion.master_load.take_turn(node.name)):
                if is_late:
                    yield from expansion.hosts.ensure_only_host(node, step, must_respond=False)
                    run.ensure_step_can_start(step)
                yield from wait_until_safe()
                run.lock.check()
                ensure_not_terminating(expansion, node, step)
                options = build_options()
                run.ensure_alone()
                job = self._start(options)
                yield from self._wait_for_result(job)
            if not (job.has_host_rebooted or orchestration_result.find_problems(job.result)):
                expansion.master_load.record_success()
                self._record_states(job)
                return
            try:
                reason = yield from find_reason_to_retry(job)
                if reason is None:
                    raise self._build_error(job)
            except ExpandError:
                self._record_states(job)
                raise
            retries[reason] += 1
            run.progress(node.name, step, f"retrying, because {reason}")

    def _start(self, options: Mapping[str, object]) -> Job:
        run, name = self._run, self._node.name
        began = run.clock.monotonic()
        deadline = began + self._expansion.settings.deploy_timeout
        job = Job(self._salt.generate_job_id(), run.clock.now(), deadline)
        run.progress.log_job(name, self._step, job.id)
        # A later run must find the job, which may be running even if starting it raises an error.
        run.journal.job_started(name, job.id)
        self._expansion.jobs[name, self._step] = job.id
        pillar = {"orchestrate": {"node_name": name, "epoch": run.lock.epoch, **options}}
        log.debug("node %s: starting %s as job %s", name, self._sls, job.id)
        saltenv = format_saltenv(self._node.version)
        self._salt.start(job.id, self._sls, saltenv, pillar, self._no_ops)
        elapsed = run.clock.monotonic() - began
        run.progress.step(name, self._step, StepState.STARTED, elapsed, job.id)
        return job

    def _wait_for_result(self, job: Job) -> Task[None]:
        """Kill the job if its host reboots or goes down, which ``host_watch`` notices.

        It would otherwise wait minutes for a job that the minion has lost.
        """
        run, name, hosts = self._run, self._node.name, self._expansion.hosts
        began = run.clock.monotonic()
        activity = JobActivity(run, self._node, self._step, self._traits)

        def poll() -> Task[object]:
            while (result := self._salt.result(job.id)) is None:
                self._ensure_running(job)
                if hosts.has_rebooted_since(name, began):
                    orphaned_jobs.kill_orchestration(run, name, job.id)
                    job.has_host_rebooted = True
                    break
                states = self._salt.pop_started_states(job.id)
                activity.update(states, hosts.is_minion_unresponsive(name))
                yield POLL_INTERVAL_S
            return result

        try:
            job.result = yield from hosts.run_while_up(name, self._step, poll())
        except DeployError as error:
            if error.code == HOST_DOWN_CODE:
                orphaned_jobs.kill_orchestration(run, name, job.id)
            raise
        finally:
            self._salt.forget_states(job.id)

    def _ensure_running(self, job: Job) -> None:
        if self._run.clock.monotonic() > job.deadline:
            timeout = self._expansion.settings.deploy_timeout
            raise DeadlineError(
                f"{self._sls} has not returned after {timeout:.0f} s",
                code="orchestration-timeout",
                node=self._node.name,
                hint=Hint(
                    "if the host or its network is just slow, raise metalk8s_expand:deploy_timeout"
                    " in the declaration; the job may still end, and then has a result: ",
                    Command(f"salt-run jobs.lookup_jid {job.id}"),
                ),
                job=job.id,
            )
        if self._salt.is_dead(job.id):
            raise DeployError(
                f"the process of {self._sls} exited without a result; it may have been killed, or"
                " the master may be out of memory",
                code="orchestration-died",
                node=self._node.name,
                hint="run the same command again: it waits for any job on the node, and continues",
                job=job.id,
            )

    def _recover_from_reboot(self, job: Job) -> Task[bool]:
        if not job.has_host_rebooted:
            return False
        # The orchestration may have sent the minion another job since the reboot. If the minion is
        # down again, the next one repairs it or reports that.
        yield from self._wait_for_idle_minions({self._node.name})
        return True

    def _recover_from_learner(self, job: Job) -> Task[bool]:
        """The states may ask the new node for the member list, which fails until its promotion."""
        registration = self._find_failed_registration(job)
        if registration is None:
            return False
        run, name = self._run, self._node.name
        learner = self._expansion.learners[name]
        remaining_s = min(
            self._expansion.settings.learner_timeout - registration.elapsed,
            job.deadline - run.clock.monotonic(),
        )
        notice = WaitNotice(run.progress, run.clock, name, PROGRESS_LABEL)
        for pause in learner.wait_for_promotion(remaining_s):
            notice.update("waiting for the learner to start and catch up")
            yield pause
        return learner.is_voter

    def _recover_from_slow_master(self, job: Job) -> Task[bool]:
        """Only the first failure counts, because states without requisites fail in other ways."""
        if job.has_host_rebooted:
            return False
        expansion, name = self._expansion, self._node.name
        failure = orchestration_result.find_first_failure(job.result)
        text = failure.text if failure else orchestration_result.find_problems(job.result)[0].text
        pattern = self._traits.no_endpoint_pattern
        was_unready = pattern and re.search(pattern, text)
        # A failed check of the pillar returns False, which looks like a minion that is silent.
        if not (was_unready or (failure and failure.is_silent) or TIMEOUT_PATTERN.search(text)):
            return False
        services = self._traits.required_services
        waiting = slow_master.wait_for_services(self._run, name, self._step, services)
        yield from expansion.hosts.run_while_up(name, self._step, waiting)
        involved = {name, expansion.settings.ca_minion, failure.minion if failure else None}
        if not was_unready and not (yield from self._wait_for_idle_minions(filter(None, involved))):
            return False
        if limit := expansion.master_load.record_delay(name):
            message = f"the Salt master cannot keep up, so it now runs {limit} at a time"
            self._run.progress("", self._step, message)
        return True

    def _recover_from_other_job(self, job: Job) -> Task[bool]:
        """Wait for a job such as a scheduled highstate. Raise LockedError if it does not end."""
        if (found := _find_other_job(job)) is None:
            return False
        run, (minion, other) = self._run, found
        watch = orphaned_jobs.JobWatch(run)
        notice = WaitNotice(run.progress, run.clock, self._node.name, self._step)

        def check() -> bool | Pending:
            run.ensure_step_can_start(self._step)
            running = watch.query([minion]).get(minion, {}).get(other)
            if not running and not watch.list_possibly_busy():
                return True
            problems = [to_notice(running or f"the minion {minion} does not respond")]
            notice.update(describe_problems(problems))
            return Pending(problems, _build_busy_error(minion, other, problems))

        timeout = self._expansion.settings.deploy_timeout
        wait = Wait(f"job {other} on {minion}", timeout, orphaned_jobs.MINION_POLL_INTERVAL_S)
        return (yield from retry(wait, check, run.clock))

    def _wait_for_idle_minions(self, minions: Iterable[str]) -> Task[bool]:
        """Return whether they all confirm in time that they run no state job."""
        expansion, name = self._expansion, self._node.name
        timeout = expansion.settings.deploy_timeout
        waiting = slow_master.wait_for_minions(self._run, name, self._step, {*minions}, timeout)
        with suppress(DeadlineError):
            yield from expansion.hosts.run_while_up(name, self._step, waiting)
            return True
        return False

    def _find_failed_registration(self, job: Job) -> StateOutcome | None:
        """Return the failed state that waited for the node's learner, unless others failed too."""
        if job.has_host_rebooted or self._node.name not in self._expansion.learners:
            return None
        registration = self._expansion.plans[self._node.name].adjustments.registration
        failed = [s for s in orchestration_result.parse_states(job.result) if s.ran and not s.ok]
        return failed[0] if failed and all(s.name in registration for s in failed) else None

    def _find_rejected_pods(self, job: Job) -> list[Notice]:
        """A node never gets Ready if the API rejects the Pods of its network."""
        name = self._node.name
        failed = {
            s.name for s in orchestration_result.parse_states(job.result) if s.ran and not s.ok
        }
        if self._traits.verify_state.format(node=name) not in failed:
            return []
        return deferred.find_rejections(self._run.cluster.kube, name, self._run.clock.now())

    def _build_error(self, job: Job) -> ExpandError:
        run, node = self._run, self._node
        if job.has_host_rebooted:
            return DeployError(
                f"its host keeps rebooting during {self._sls}",
                code="host-rebooted",
                node=node.name,
                hint=Hint(
                    "fix the cause, and run the same command again; to read the log of the"
                    " previous boot, run as root on the host: ",
                    Command("journalctl --boot=-1"),
                ),
            )
        if other := _find_other_job(job):
            return _build_busy_error(*other)
        rules = self._traits.failure_rules
        problems, hint = failure_hints.explain_failure(job.result, node.name, job.id, rules)
        # The failed deployment may have taken the API down. Its own error is more useful then.
        with suppress(UnreachableError):
            node_obj = run.cluster.kube.node(node.name)
            if node_obj is not None and termination.is_terminating(node_obj):
                return termination.build_error(node_obj, self._step, node, problems)
            if health.is_deployed(node_obj or {}) and (rejections := self._find_rejected_pods(job)):
                problems, hint = [*problems, *rejections], deferred.build_hint(run.clock.now())
        if self._find_failed_registration(job) and not self._expansion.learners[node.name].is_voter:
            hint = join_hints([SLOW_LEARNER_HINT, Hint("otherwise, ", hint)])
        key_error = None
        if self._traits.uses_salt_ssh:
            with run.keep_alive():
                settings = self._expansion.settings
                key_error = unverified_hosts.find_rejected_key(run.cluster, settings, node)
        return DeployError(
            f"{self._sls} failed",
            code="orchestration-failed",
            node=node.name,
            problems=[to_notice(key_error.message), *problems] if key_error else problems,
            hint=(key_error and key_error.hint) or hint,
            cause=key_error.cause if key_error else None,
            job=job.id,
        )

    def _record_states(self, job: Job) -> None:
        """Add the job's states to the report, with notes on how they affected other nodes."""
        if job.has_host_rebooted:
            return
        expansion = self._expansion
        list_prepared = cache(lambda: prepared_hosts.list_names(self._run.cluster))

        def is_node(name: str) -> bool:
            # Jobs for all minions also reach the hosts that were waiting to join at that time.
            if node_plan := expansion.plans.get(name):
                has_waited = node_plan.is_prepared or node_plan.prepares_ahead
                return not (has_waited and node_plan.traits.targets_all_minions)
            return name not in list_prepared()

        for state in orchestration_result.parse_states(job.result, is_node):
            if state.ran and state.name not in self._no_ops:
                label = f"{self._step}: {state.name}"
                result = StepResult(label, job.started_at, state.elapsed, state.ok, state.job or "")
                expansion.record(self._node.name, result)
            if state.ok and state.failures:
                self._record_tolerated_failures(state)
        expansion.notes += orchestration_result.find_replaced_members(job.result)

    def _record_tolerated_failures(self, state: StateOutcome) -> None:
        expansion, name = self._expansion, self._node.name
        failures = join_hints(orchestration_result.truncate_failures(state.failures))
        note = Hint(f"{state.name!r} failed on other nodes: ", failures)
        expansion.notes.append(label_with_node("state-failed-on-other-nodes", name, note))
        if state.name == self._traits.proxy_state.format(node=name):
            with expansion.require("labeling the Nodes whose API proxy is outdated"):
                mark_stale(self._run.cluster.kube, state.failed_minions)


def _find_other_job(job: Job) -> tuple[str, str] | None:
    """Return the minion that has rejected the states, and the ID of the job that it was running."""
    failure = not job.has_host_rebooted and orchestration_result.find_first_failure(job.result)
    if failure and failure.minion and (found := OTHER_JOB_PATTERN.search(failure.text)):
        return failure.minion, found["job"]
    return None


def _build_busy_error(minion: str, job: str, problems: Sequence[Notice] = ()) -> LockedError:
    return LockedError(
        f"other state jobs keep {minion} busy; nothing was changed there, and nothing is broken",
        code="minion-busy",
        problems=problems,
        hint=Hint(
            "run the same command again once they have finished; to kill the last one: ",
            Command(f"salt {minion} saltutil.kill_job {job}"),
        ),
        log=MINION_LOG,
    )
