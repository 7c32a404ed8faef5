"""The objects that steps use during a run (one execution of a command that adds or removes nodes).

They include the cluster's clients, the progress output, the lock (a Lease that allows one run at a
time) and the journal (the ConfigMap that records the run's progress).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from metalk8s_expand.clients.clock import Clock, TickingClock
from metalk8s_expand.clients.signals import SignalFlag
from metalk8s_expand.cluster import etcd_snapshot, metalk8s_proxies, proxy_recovery
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.errors import ExpandError, StoppedError
from metalk8s_expand.etcd.snapshots.backup import COPY_TIMEOUT_S, SnapshotReport
from metalk8s_expand.runs.journal import JournalWriter
from metalk8s_expand.runs.lock import Lock
from metalk8s_expand.runs.progress import Progress
from metalk8s_expand.sanitize import escape_control_chars

log = logging.getLogger(__name__)

T = TypeVar("T")


@dataclass(frozen=True)
class RunContext:
    """The clients and state of the active run, which is adding or removing nodes.

    The run holds ``lock``, the Lease that keeps other runs out, from start to finish. It records
    its progress in ``journal``, a ConfigMap from which a later run can resume.
    """

    cluster: ClusterContext
    clock: Clock
    progress: Progress
    lock: Lock
    journal: JournalWriter
    # Returns the signal or user that requested a stop, or an empty string if there is no request.
    stop_requested: Callable[[], str]
    # Saving the report stores the run's exit code here, under the key "retcode". The Salt event
    # that announces the end of the run includes that code.
    exit_code: dict[str, int] = field(default_factory=dict)
    signal: SignalFlag = field(default_factory=SignalFlag)
    # The nodes on which a job of an earlier run is still running, with a description of that job.
    busy: Mapping[str, str] = field(default_factory=dict)
    # The IDs of all jobs of earlier runs that may still be running.
    earlier_jobs: Collection[str] = ()
    # Whether the run had to wait before it started, such as for the lock. If so, anything that was
    # read before the wait may be stale.
    waited: bool = False

    def ensure_step_can_start(self, step: str) -> None:
        """Raise LockLostError if the lock is lost, or StoppedError if a stop was requested."""
        self.ensure_can_continue(f"the step {step}")

    def ensure_can_continue(self, next_action: str) -> None:
        """Raise LockLostError if the lock is lost, or StoppedError if a stop was requested.

        ``next_action`` names what the run was about to do, for the message of the StoppedError.
        """
        self.lock.check()
        self.ensure_not_stopped(f"before {next_action}")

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
    def stoppable_clock(self) -> Clock:
        """A clock whose ``sleep`` renews the lock and raises StoppedError on a stop request.

        Use it for waits between steps, where the run can safely stop.
        """
        return TickingClock(self.clock, self.ensure_not_stopped)

    def call_or_note_failure(
        self, what: str, work: Callable[[], T], *, default: T, notes: list[str]
    ) -> T:
        """Call ``work``. If it fails, add the error to ``notes`` and return ``default``.

        Use this once the run has changed the cluster: the report must list those changes whatever
        fails afterwards. ``what`` names the work in the note.
        """
        try:
            return work()
        except StoppedError as error:
            notes.append(f"{what} was left out: {error.message}")
        except ExpandError as error:
            notes.append(f"{what} failed: {error.as_problem}")
        except Exception as error:
            log.exception("%s failed with an unexpected error", what)
            note = f"{what} failed: unexpected {type(error).__name__}: {error}"
            notes.append(escape_control_chars(note))
        return default

    @contextmanager
    def interruptible(self, timeout_s: float) -> Iterator[None]:
        """Run a ``with`` block that a signal such as Ctrl-C may abort immediately.

        Meanwhile, a thread renews the lock for up to ``timeout_s`` seconds. The block must not
        start Salt jobs, and must either change nothing or undo its changes.
        """
        with self.lock.renewing(timeout_s), self.signal.interruptible():
            yield

    def take_etcd_snapshot(self, settings: Settings) -> SnapshotReport | None:
        """Save an etcd snapshot, and return a description of it for the run's report.

        Return None if snapshots are disabled or the cluster has no etcd yet. Meanwhile, a thread
        renews the lock, and a signal aborts the snapshot.
        """
        with self.interruptible(settings.etcd_snapshot.timeout_s + COPY_TIMEOUT_S):
            return etcd_snapshot.take_etcd_snapshot(
                self.cluster, settings, self.progress.run, self.clock, self._report_snapshot
            )

    def _report_snapshot(self, node: str, step: str, message: str) -> None:
        self.progress(node, step, message)
        # A download never sleeps, so the clock neither redraws the display nor writes the journal.
        self.progress.tick()
        self.journal.flush_if_due()

    def update_metalk8s_proxies(self, failed: Collection[str] = ()) -> list[str]:
        """Update the API proxy on each MetalK8s node so that it lists every API server.

        The proxy forwards the node's requests to the API servers, and an update restarts it.
        ``failed`` names the nodes that failed in this run: no proxy is restarted just to add one of
        their API servers. Wait for the nodes to recover, and return notes for the run's report.
        """
        restarted: list[str] = []

        def may_restart(node: str) -> bool:
            is_confirmed = self._confirm_proxy_restart(node)
            if is_confirmed:
                restarted.append(node)
            return is_confirmed

        with self.lock.renewing(metalk8s_proxies.UPDATE_TIMEOUT_S):
            notes = metalk8s_proxies.update_stale(self.cluster, self.clock, may_restart, failed)
        if restarted:
            notes += self.call_or_note_failure(
                "the check that the nodes recovered from the restart of their API proxies",
                partial(self._wait_after_proxy_restarts, restarted),
                default=[],
                notes=notes,
            )
        return notes

    def _wait_after_proxy_restarts(self, nodes: Sequence[str]) -> list[str]:
        message = f"waiting for the system Pods on {format_first_names(nodes)} to be Ready"
        self.progress("", "proxies", message)
        return proxy_recovery.wait_for_nodes(self.cluster.kube, nodes, self.stoppable_clock)

    def _confirm_proxy_restart(self, node: str) -> bool:
        """Return whether a node's API proxy may be restarted, and print a progress line if so.

        Return False if the run was asked to stop. Raises LockLostError if the lock is lost.
        """
        self.lock.check()
        if self.stop_requested():
            return False
        self.progress("", "proxies", f"restarting the API proxy of {node}")
        return True
