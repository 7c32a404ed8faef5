"""The context of a run: one execution of a command that changes the cluster."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field

from metalk8s_expand.cluster import etcd_snapshot
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.snapshots import SnapshotReport
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.workloads.recovery import WorkloadWatch
from metalk8s_expand.cluster.workloads.replica_guard import ReplicaGuard
from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.child_process import forbid_forks
from metalk8s_expand.platform.clock import Clock, TickingClock
from metalk8s_expand.platform.errors import ExpandError, StoppedError
from metalk8s_expand.platform.messages import Command, Hint, Notice, Text
from metalk8s_expand.platform.sanitize import escape_control_chars
from metalk8s_expand.platform.signals import SignalFlag
from metalk8s_expand.runs.journal.writer import JournalWriter
from metalk8s_expand.runs.locking.lock import Lock
from metalk8s_expand.runs.output.progress import Progress, WaitNotice
from metalk8s_expand.runs.steps import StepName

log = logging.getLogger(__name__)
# How long a blocking call keeps the lock alive.
MAX_BLOCKED_S = 900.0
# The same for work that the operator can interrupt, such as checking thousands of hosts.
MAX_INTERRUPTIBLE_S = 3600.0


@dataclass(frozen=True)
class RunContext:
    """The clients and state of the active run, which holds ``lock`` from start to finish."""

    cluster: ClusterContext
    # The command's clock. Wait on ``clock`` or ``stoppable_clock`` instead.
    base_clock: Clock
    progress: Progress
    lock: Lock
    journal: JournalWriter
    # Returns the signal or user that requested a stop, or an empty string if there is no request.
    stop_requested: Callable[[], str]
    # Returns the command that repeats this run's request. Keywords override its options.
    build_command: Callable[..., Command]
    signal: SignalFlag = field(default_factory=SignalFlag)
    # The nodes on which a job of an earlier run is still running, with a description of that job.
    # ``kill_jobs`` updates it, for all later operations of the run.
    busy: dict[str, str] = field(default_factory=dict)
    # The IDs of all jobs of earlier runs that may still be running.
    earlier_jobs: Collection[str] = ()
    # Raises LockedError if an operation that does not take our lock, such as an upgrade, has begun.
    ensure_alone: Callable[[], None] = lambda: None
    # What all drains of the run share, whichever operation they belong to.
    workloads: WorkloadWatch = field(default_factory=WorkloadWatch)
    replicas: ReplicaGuard = field(default_factory=ReplicaGuard)
    # The waits that hold up many nodes for one cause, and are reported once, by its code.
    shared_waits: dict[str, WaitNotice] = field(default_factory=dict)
    # The hosts that the run has prepared or brought back. Unless it deploys them, they wait again.
    trusted_hosts: dict[str, NodeSpec] = field(default_factory=dict)

    def ensure_step_can_start(self, step: str) -> None:
        """Like ``ensure_can_continue``, but a verification need not be alone."""
        self.ensure_can_continue(f"the step {step}", is_change=step != StepName.VERIFY)

    def ensure_can_continue(self, next_action: str, is_change: bool = True) -> None:
        """Raise an error if the lock is lost, a stop was requested, or the run is not alone."""
        self.lock.check()
        self.ensure_not_stopped(f"before {next_action}")
        if is_change:
            self.ensure_alone()

    def ensure_not_stopped(self, when: str = "between two steps") -> None:
        """Renew the lock if that is due, and raise StoppedError if a stop was requested."""
        self.lock.tick()
        requested_by = self.stop_requested()
        if requested_by:
            raise StoppedError(
                f"the run was stopped {when} ({requested_by})",
                hint="run the same command again to continue",
            )

    @property
    def clock(self) -> Clock:
        """A clock that renews the lock and writes the journal while it sleeps."""
        return TickingClock(self.base_clock, self._tick)

    @property
    def stoppable_clock(self) -> Clock:
        """Like ``clock``, but it raises StoppedError on a stop request. Use it between steps."""
        return TickingClock(self.clock, self.ensure_not_stopped)

    @contextmanager
    def keep_alive(self, interruptible: bool = False) -> Iterator[None]:
        """Keep the lock alive during blocking calls, by renewing it from a thread.

        Starting an orchestration in the block raises RuntimeError, because Salt would fork. A task
        must not yield in it, since another task may start one.

        With ``interruptible``, a signal such as Ctrl-C aborts the block with StoppedError. The
        block must then either change nothing or undo its changes.
        """
        interruption = self.signal.interruptible() if interruptible else nullcontext()
        max_blocked_s = MAX_INTERRUPTIBLE_S if interruptible else MAX_BLOCKED_S
        with forbid_forks(), self.lock.renewing(max_blocked_s), interruption:
            yield

    def take_etcd_snapshot(self, settings: Settings) -> SnapshotReport | None:
        """Return the report's entry, or None if snapshots are disabled or there is no etcd yet."""
        with self.keep_alive(interruptible=True):
            return etcd_snapshot.take_etcd_snapshot(
                self.cluster, settings, self.progress.run, self.clock, self._report_snapshot
            )

    def _report_snapshot(self, node: str, step: str, message: Text) -> None:
        self.progress(node, step, message)
        # A download never sleeps, so the clock neither redraws the display nor writes the journal.
        self.clock.tick()

    def _tick(self) -> None:
        # Any wait may outlast the Lease, and other processes should see what it is waiting for.
        self.lock.tick()
        self.journal.flush_if_due()


def describe_failure(what: str, error: Exception) -> Notice:
    """Describe why some work failed. Call this in the ``except`` block, to log the traceback."""
    if isinstance(error, StoppedError):
        return Notice(error.code, f"{what} was left out: {error.message}")
    if isinstance(error, ExpandError):
        return Notice(error.code, Hint(f"{what} failed: ", error.as_notice), error.node)
    log.exception("%s failed with an unexpected error", what)
    message = f"{what} failed: {tracebacks.record(error)}"
    return Notice(ExpandError.code, escape_control_chars(message))
