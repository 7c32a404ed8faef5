"""Open and close a run for ``lifecycle``: the lock, the journal, signals and events."""

from __future__ import annotations

import logging
import platform
import sys
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace

from metalk8s_expand.cluster.health import verification
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.platform import signals
from metalk8s_expand.platform.errors import ExpandError, StoppedError
from metalk8s_expand.platform.messages import Command, Hint
from metalk8s_expand.platform.signals import SignalFlag
from metalk8s_expand.runs import orphaned_jobs, slow_master
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal.record import JournalRecord
from metalk8s_expand.runs.journal.writer import JournalWriter
from metalk8s_expand.runs.locking.holder import describe_this_process
from metalk8s_expand.runs.locking.lock import FOLLOW_HINT, Lock, acquire
from metalk8s_expand.runs.output import events
from metalk8s_expand.runs.output.progress import Progress, WaitNotice

log = logging.getLogger(__name__)

# If starting the run takes longer than this, the pillar may have changed in the meantime, so the
# command reads it again while it holds the lock.
MAX_DECLARATION_AGE_S = 0.2
# How long a job left by an earlier run may hold up the other nodes, counted from the job's start.
BUSY_NODE_TIMEOUT_S = 600.0
# The wait for the lock is announced at once, so its first reminder can come late.
LOCK_REMINDER_S = 60.0


@dataclass(frozen=True)
class RunScope:
    """The nodes that a run will change, and how it waits for the jobs of earlier runs on them."""

    nodes: Collection[str]
    jobs_timeout_s: float
    # Whether the run starts even if all its nodes are still busy after that time.
    skip_busy_nodes: bool = False
    # A run that changes etcd's members also waits for the jobs on other etcd nodes.
    changes_members: bool = False
    # Called twice a second during the wait.
    while_waiting: Callable[[RunContext], None] = lambda run: None


def run_exclusively(
    ctx: CommandContext,
    command: str,
    build_command: Callable[..., Command],
    wait_s: float,
    scope: RunScope,
    begin: Callable[[RunContext], None],
    work: Callable[[RunContext], Result],
) -> Result:
    """Wait up to ``wait_s`` for the lock, call ``work`` with the open run, and return its report.

    ``begin`` is called as soon as the run has the lock, and ``work`` once earlier jobs have ended.
    Raises LockedError if a wait times out, StoppedError if a signal interrupts it, and QuorumError
    if etcd has an active alarm, in which case not even the lock's Lease could be written.
    """
    verification.ensure_no_alarm(ctx.cluster)
    progress = ctx.progress
    progress.align_names(scope.nodes)
    started_at = ctx.clock.monotonic()
    stop_notice = _StopNotice(progress)
    with (
        signals.handle_signals(stop_notice.announce) as signal,
        _acquire_lock(ctx, command, wait_s, signal) as lock,
    ):
        progress.run = lock.run
        log.debug("Run %s holds the lock (epoch %s)", lock.run, lock.epoch)
        record = JournalRecord(lock.run, command, platform.node(), lock.epoch, ctx.clock.now())
        journal = JournalWriter(ctx.cluster.kube, record, ctx.clock)
        progress.listener = journal.log_line
        progress.bus = ctx.bus.fire
        stop_notice.list_active_steps = lambda: [
            f"{step.step} of {name}" for name, step in journal.record.current_steps.items()
        ]

        run = RunContext(
            ctx.cluster,
            ctx.clock,
            progress,
            lock,
            journal,
            lambda: signal.name or stop_notice.announce_once(lock.stop_requested_by),
            build_command,
            signal=signal,
        )
        outcome = "failed"
        retcode = ExpandError.retcode
        progress.start_display(lambda: journal.record)
        progress.event(events.build_start_event(progress.run, command, journal.record.host))
        ctx.cluster.salt_retries = slow_master.WaitForMaster(run)
        try:
            begin(run)
            journal.save()
            busy = _wait_for_earlier_jobs(run, scope)
            lock.check()
            waited = ctx.clock.monotonic() - started_at > MAX_DECLARATION_AGE_S
            jobs = frozenset(journal.record.jobs)
            report = work(replace(run, busy=busy, earlier_jobs=jobs, waited=waited))
            outcome = "ended"
            retcode = report["retcode"]
        except ExpandError as error:
            retcode = error.retcode
            raise
        except KeyboardInterrupt:
            outcome = "been interrupted"
            raise
        finally:
            ctx.cluster.salt_retries = None
            log.debug("Run %s has %s", lock.run, outcome)
            progress.close()
            journal.close(outcome)
            elapsed, cause = progress.elapsed(), sys.exc_info()[1]
            progress.event(
                events.build_end_event(lock.run, command, outcome, elapsed, retcode, cause)
            )
    return report


@dataclass
class _StopNotice:
    """Tells the operator that a request to stop the run has been received."""

    progress: Progress
    # Returns a description of each step in progress.
    list_active_steps: Callable[[], list[str]] = list
    is_announced: bool = field(default=False, init=False)

    def announce_once(self, requester: str) -> str:
        """Tell the operator that the run will stop, unless that has already been announced.

        ``requester`` is whoever requested the stop through the lock's Lease, or "" if nobody did,
        in which case nothing is printed. It is returned unchanged.
        """
        if requester and not self.is_announced:
            self.announce(requester)
        return requester

    def announce(self, requester: str) -> None:
        """Print who requested the stop, and which steps will finish before the run ends."""
        self.is_announced = True
        active_steps = ", ".join(self.list_active_steps())
        message = Hint(f"{requester}: the run ends now")
        if active_steps:
            message = Hint(
                f"{requester}: the run ends after the work in progress ({active_steps});"
                " follow it: ",
                FOLLOW_HINT,
                "; a second signal exits this command, but its jobs continue",
            )
        self.progress("", "stop", message)


def _wait_for_earlier_jobs(run: RunContext, scope: RunScope) -> dict[str, str]:
    """Wait for Salt jobs that interrupted earlier commands left running on the run's nodes.

    Return a description of each job that is still running, by node name. If only some of the nodes
    have such a job, they must not hold up the rest for long: the wait is shortened, and the run
    then continues without them. Otherwise a timeout raises LockedError, unless ``skip_busy_nodes``
    is set.

    Afterward, the unfinished steps of the nodes that are now idle are deleted from the journal.
    """
    unfinished_steps = run.journal.record.steps
    nodes = scope.nodes
    if scope.changes_members:
        etcd_nodes = orphaned_jobs.select_etcd_nodes(
            run.cluster.kube, run.journal.record, unfinished_steps
        )
        nodes = {*nodes, *etcd_nodes}
    timeout_s = scope.jobs_timeout_s
    skip_busy_nodes = scope.skip_busy_nodes
    start_times = [step.since for name, step in unfinished_steps.items() if name in nodes]
    has_idle_nodes = any(name not in unfinished_steps for name in nodes)
    if start_times and has_idle_nodes and not skip_busy_nodes:
        now = run.clock.now()
        # Another host's clock may have recorded a start in the future.
        latest_start = min(max(start_times), now)
        remaining_s = max(0.0, latest_start + BUSY_NODE_TIMEOUT_S - now)
        timeout_s = min(timeout_s, remaining_s)
        skip_busy_nodes = True
    log.debug(
        "%d nodes have unfinished steps from earlier runs; waiting up to %.0f s for their jobs",
        len(start_times),
        timeout_s,
    )
    busy = orphaned_jobs.wait_for_jobs(run, timeout_s, nodes, skip_busy_nodes, scope.while_waiting)
    unselected_nodes = unfinished_steps.keys() - set(nodes)
    run.journal.reset({*busy, *unselected_nodes})
    return busy


def _acquire_lock(ctx: CommandContext, command: str, wait_s: float, signal: SignalFlag) -> Lock:
    """Acquire the lock, waiting up to ``wait_s`` seconds for it.

    Raises StoppedError if a signal arrives during the wait.
    """
    notice = WaitNotice(ctx.progress, ctx.clock, "", "lock", LOCK_REMINDER_S)
    reason = ""

    def announce_holder(holder: str) -> None:
        nonlocal reason
        reason = f"waiting for {holder}"
        ctx.progress("", "lock", reason)

    def tick() -> None:
        if reason:
            notice.update(reason)
        if signal.name:
            raise StoppedError(
                f"the run was stopped while it waited for the lock ({signal.name}), so nothing was"
                " changed",
                code="stopped-before-start",
                hint="run the same command again",
            )

    return acquire(
        ctx.cluster.leases(),
        describe_this_process("", command),
        wait_s,
        clock=ctx.clock,
        on_poll=tick,
        waiting=announce_holder,
    )
