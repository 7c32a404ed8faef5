"""Start a run that changes the cluster: acquire the lock, open the journal, and close both."""

from __future__ import annotations

import platform
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from metalk8s_expand.clients import signals
from metalk8s_expand.clients.clock import TickingClock
from metalk8s_expand.clients.signals import SignalFlag
from metalk8s_expand.cluster import verification
from metalk8s_expand.commands.context import CommandContext
from metalk8s_expand.errors import StoppedError
from metalk8s_expand.runs import events, orphaned_jobs
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal import JournalWriter
from metalk8s_expand.runs.journal_record import JournalRecord
from metalk8s_expand.runs.lock import FOLLOW_HINT, Lock, acquire
from metalk8s_expand.runs.lock_holder import describe_this_process
from metalk8s_expand.runs.progress import Progress

# A declaration that was read longer ago than this is read again under the lock.
FRESH_S = 0.2
# Other nodes wait for a node with a job of an earlier run until this time after the job's start.
OTHERS_WAIT_S = 600.0


@contextmanager
def exclusive_run(
    ctx: CommandContext,
    command: str,
    wait_s: float,
    nodes: Collection[str],
    jobs_timeout_s: float,
    gives_up: bool = False,
    changes_members: bool = False,
    while_waiting: Callable[[RunContext], None] = lambda run: None,
) -> Iterator[RunContext]:
    """Hold the lock for one run, and yield after jobs of earlier runs on its nodes have ended.

    No other run changes the cluster while this one holds the lock. ``wait_s`` limits the wait for
    the lock, ``jobs_timeout_s`` that for the jobs. With ``gives_up`` the run then begins without
    the busy nodes. A run that ``changes_members`` of etcd also waits for jobs on other etcd nodes.
    ``while_waiting`` is called twice a second during the wait for jobs.

    Raises LockedError if a wait expires, StoppedError if a signal ends it, and QuorumError if etcd
    has an alarm: the run could not even write its Lease.
    """
    verification.ensure_no_alarm(ctx.cluster.access())
    progress, began = ctx.progress, ctx.clock.monotonic()
    request = _StopRequest(progress)
    with (
        signals.handle_signals(request.acknowledge) as signal,
        _lock(ctx, command, wait_s, signal) as lock,
    ):
        progress.run = lock.run
        new = JournalRecord(lock.run, command, platform.node(), lock.epoch, ctx.clock.now())
        journal = JournalWriter(ctx.cluster.kube, new, ctx.clock)
        progress.listener, progress.bus = journal.log_line, ctx.bus.fire
        request.doing = lambda: [
            f"{step.step} of {name}" for name, step in journal.now.doing_now.items()
        ]
        run = RunContext(
            ctx.cluster,
            # Any wait of a step may last longer than the lock.
            TickingClock(ctx.clock, lock.tick),
            progress,
            lock,
            journal,
            lambda: signal.name or request.noticed(lock.stop),
            signal=signal,
        )
        outcome = "failed"
        progress.show(lambda: journal.now)
        progress.event(events.build_start_event(progress.run, command, journal.now.host))
        try:
            journal.keep()
            if changes_members:
                unfinished = orphaned_jobs.select_etcd_nodes(ctx.cluster.kube, journal.now.nodes)
                nodes = {*nodes, *unfinished}
            waiting = replace(run, clock=TickingClock(run.clock, lambda: while_waiting(run)))
            busy = _wait_for_earlier_jobs(waiting, nodes, jobs_timeout_s, gives_up)
            lock.check()
            waited = ctx.clock.monotonic() - began > FRESH_S
            jobs = frozenset(journal.now.jobs)
            yield replace(run, busy=busy, earlier_jobs=jobs, waited=waited)
            outcome = "ended"
        except KeyboardInterrupt:
            outcome = "been interrupted"
            raise
        finally:
            progress.close()
            journal.close(outcome)
            _publish_end(run, command, outcome, sys.exc_info()[1])


@dataclass
class _StopRequest:
    """The one line that acknowledges a request to stop, as soon as the run knows of it."""

    progress: Progress
    doing: Callable[[], list[str]] = list
    shown: bool = field(default=False, init=False)

    def noticed(self, source: str) -> str:
        """Return who requested the stop through the Lease, and acknowledge it once."""
        if source and not self.shown:
            self.acknowledge(source)
        return source

    def acknowledge(self, source: str) -> None:
        """Show what ends now, what is finished first, and how to follow it."""
        self.shown = True
        doing = ", ".join(self.doing())
        text = f"{source}: the run ends now"
        if doing:
            text = (
                f"{source}: no further step starts, and the run ends after {doing}; follow it:"
                f" {FOLLOW_HINT}; a second signal ends this command alone, its jobs continue"
            )
        self.progress("", "stop", text)


def _wait_for_earlier_jobs(
    run: RunContext, nodes: Collection[str], timeout_s: float, gives_up: bool
) -> dict[str, str]:
    """Wait for the jobs of earlier runs on these nodes; return those that still run, by node.

    The wait is shorter, and gives up, if other nodes of the run have no such job.
    """
    recorded = run.journal.now.nodes
    begun = [step.since for name, step in recorded.items() if name in nodes]
    if begun and not gives_up and not recorded.keys() >= set(nodes):
        now = run.clock.now()
        left = max(min(since, now) for since in begun) + OTHERS_WAIT_S - now
        timeout_s, gives_up = min(timeout_s, max(0.0, left)), True
    busy = orphaned_jobs.wait_for_jobs(run, timeout_s, nodes, gives_up)
    run.journal.reset({*busy, *recorded.keys() - set(nodes)})
    return busy


def _publish_end(run: RunContext, command: str, outcome: str, error: BaseException | None) -> None:
    """Publish the end of the run. The exit code comes from the report, if there is one."""
    progress, retcode = run.progress, run.exit_code.get("retcode")
    if retcode is None:
        retcode = getattr(error, "retcode", 1) if error else 0
    elapsed = progress.elapsed()
    progress.event(events.build_end_event(progress.run, command, outcome, elapsed, retcode, error))


def _lock(ctx: CommandContext, command: str, wait_s: float, signal: SignalFlag) -> Lock:
    """Acquire the Lease, which only one run holds at a time."""

    def ensure_no_signal() -> None:
        if signal.name:
            raise StoppedError(
                f"the run was stopped while it waited for the lock ({signal.name}), so nothing was"
                " changed",
                hint="run the same command again",
            )

    return acquire(
        ctx.cluster.leases(),
        describe_this_process("", command),
        wait_s,
        clock=TickingClock(ctx.clock, ensure_no_signal),
        waiting=lambda holder: ctx.progress("", "lock", f"waiting for {holder}"),
    )
