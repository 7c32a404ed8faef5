"""What a step can use during a run: the cluster, the lock, the journal and the progress output."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, TypeVar

from metalk8s_expand.clients.clock import Clock, TickingClock
from metalk8s_expand.clients.signals import SignalFlag
from metalk8s_expand.cluster import etcd_snapshot, metalk8s_proxies
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.errors import ExpandError, StoppedError
from metalk8s_expand.etcd.snapshots.backup import COPY_TIMEOUT_S
from metalk8s_expand.runs.journal import JournalWriter
from metalk8s_expand.runs.lock import Lock
from metalk8s_expand.runs.progress import Progress
from metalk8s_expand.sanitize import escape_control_chars

log = logging.getLogger(__name__)
Result = TypeVar("Result")


@dataclass(frozen=True)
class RunContext:
    """The active run. It holds the lock until the run ends.

    ``stop_requested`` returns the source of a stop request, or an empty string. ``exit_code`` has
    the key ``retcode`` when the run has its result, for the processes that follow the run. ``busy``
    are nodes on which a job of an earlier run still works, with that job. ``earlier_jobs`` are the
    IDs of all jobs of earlier runs that may still run. ``waited`` says that the run has waited for
    others before it began, so that what was read before may have changed.
    """

    cluster: ClusterContext
    clock: Clock
    progress: Progress
    lock: Lock
    journal: JournalWriter
    stop_requested: Callable[[], str]
    exit_code: dict[str, int] = field(default_factory=dict)
    signal: SignalFlag = field(default_factory=SignalFlag)
    busy: Mapping[str, str] = field(default_factory=dict)
    earlier_jobs: Collection[str] = ()
    waited: bool = False

    def ensure_may_begin(self, step: str) -> None:
        """Raise LockLostError without the lock, or StoppedError after a request to stop."""
        self.lock.check()
        self.ensure_not_stopped(f"before the step {step}")

    def ensure_not_stopped(self, when: str = "between two steps") -> None:
        """Renew the lock between steps. Raise StoppedError if a stop was requested."""
        self.lock.tick()
        requested_by = self.stop_requested()
        if requested_by:
            raise StoppedError(
                f"the run was stopped {when} ({requested_by})",
                hint="run the same command again to continue",
            )

    @property
    def patient_clock(self) -> Clock:
        """The clock for waits outside of steps: it renews the lock, and ends them after a stop."""
        return TickingClock(self.clock, self.ensure_not_stopped)

    def after_changes(
        self, what: str, work: Callable[[], Result], default: Result, notes: list[str]
    ) -> Result:
        """Return the result of work that follows the changes of the run.

        The report must list the changes in any case, so an error becomes one of its notes.
        """
        try:
            return work()
        except StoppedError as error:
            notes.append(f"{what} was left out: {error.message}")
        except ExpandError as error:
            notes.append(f"{what} failed: {error.as_problem}")
        except Exception as error:
            log.exception("%s failed with an unexpected error", what)
            notes.append(
                escape_control_chars(f"{what} failed: unexpected {type(error).__name__}: {error}")
            )
        return default

    @contextmanager
    def interruptible(self, at_most: float) -> Iterator[None]:
        """Renew the lock from a thread during a long call, and let a signal end the call at once.

        The call changes nothing, or undoes its changes, and starts no Salt job. ``at_most`` is in
        seconds.
        """
        with self.lock.renewing(at_most), self.signal.ends_block():
            yield

    def save_etcd(self, settings: Settings) -> dict[str, Any] | None:
        """Take an etcd snapshot while a thread renews the lock; return its data for the report."""
        with self.interruptible(settings.etcd_snapshot.timeout_s + COPY_TIMEOUT_S):
            return etcd_snapshot.take_etcd_snapshot(
                self.cluster, settings, self.progress.run, self.clock, self.progress
            )

    def update_proxies_of_metalk8s(self, failed: Collection[str] = ()) -> list[str]:
        """Let MetalK8s's API proxies list every API server, while a thread renews the lock.

        No proxy restarts for the sake of a ``failed`` node. Return notes for the report.
        """
        with self.lock.renewing(metalk8s_proxies.LIMIT_S):
            return metalk8s_proxies.update_stale(
                self.cluster, self.clock, self._may_restart_proxy, failed
            )

    def _may_restart_proxy(self, node: str) -> bool:
        self.lock.check()
        if self.stop_requested():
            return False
        self.progress("", "proxies", f"restarting the API proxy of {node}")
        return True
