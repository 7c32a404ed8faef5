"""The engine of expansions and removals: it runs the planned steps of nodes, and reports them.

Each step gets cluster, lock, journal and output from ``RunContext``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, TypeVar

from metalk8s_expand.clients.clock import Clock, TickingClock
from metalk8s_expand.clients.signals import SignalFlag
from metalk8s_expand.cluster import etcd_snapshot, metalk8s_proxies
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.domain.declaration.settings import Settings
from metalk8s_expand.domain.runs import events
from metalk8s_expand.errors import (
    INTERNAL_HINT,
    DeployError,
    ExpandError,
    StoppedError,
    command_line,
    visible,
)
from metalk8s_expand.reports.run import NodeReport, Report, StepResult
from metalk8s_expand.runs.journal import JournalWriter
from metalk8s_expand.runs.lock import Lock
from metalk8s_expand.runs.progress import Progress

log = logging.getLogger(__name__)

Result = TypeVar("Result")

MASTER_LOG = "/var/log/salt/master on the master"
LEFT_OUT = "the run was stopped, so its last checks were left out"
Advance = Iterator[object]
# Does the step of this name, and yields while it waits. Returns a detail for the report, or None.
Work = Callable[[str], "Generator[object, None, str | None] | str | None"]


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
            notes.append(visible(f"{what} failed: unexpected {type(error).__name__}: {error}"))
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
        with self.interruptible(settings.etcd_snapshot.timeout_s + etcd_snapshot.COPY_S):
            return etcd_snapshot.take_etcd_snapshot(
                self.cluster, settings, self.progress.run, self.clock, self.progress
            )

    def update_proxies_of_metalk8s(self, failed: Collection[str] = ()) -> list[str]:
        """Let MetalK8s's API proxies list every API server, while a thread renews the lock.

        No proxy restarts for the sake of a ``failed`` node. Return notes for the report.
        """
        with self.lock.renewing(metalk8s_proxies.LIMIT_S):
            return metalk8s_proxies.catch_up(
                self.cluster, self.clock, self._may_restart_proxy, failed
            )

    def _may_restart_proxy(self, node: str) -> bool:
        self.lock.check()
        if self.stop_requested():
            return False
        self.progress("", "proxies", f"restarting the API proxy of {node}")
        return True


def failure_of(node: str, error: Exception) -> ExpandError:
    """Return the error of a node's step for the report. Log one that no code expects.

    Call it inside of the ``except`` block, whose traceback the log gets.
    """
    if not isinstance(error, ExpandError):
        log.exception("node %s: unexpected %s", node, type(error).__name__)
        error = ExpandError(f"unexpected {type(error).__name__}: {error}", hint=INTERNAL_HINT)
    error.node = error.node or node
    # The command shows the logs that an operator would otherwise look for on the node.
    error.log = f"{command_line('logs', node)}; {error.log or MASTER_LOG}"
    return error


@dataclass
class Operation:
    """One expansion or removal, and its results so far. All mappings are by node name.

    ``rolled_back`` are changes of failed nodes, and ``states`` how they were left. ``jobs`` are the
    Salt jobs of the orchestrations, by the node's name and the step.
    """

    run: RunContext
    settings: Settings
    steps: dict[str, list[StepResult]] = field(default_factory=dict)
    errors: dict[str, ExpandError] = field(default_factory=dict)
    skipped: dict[str, str] = field(default_factory=dict)
    rolled_back: dict[str, list[str]] = field(default_factory=dict)
    states: dict[str, str] = field(default_factory=dict)
    jobs: dict[tuple[str, str], str] = field(default_factory=dict)
    # What the operator should know of nodes other than the one that a step works on.
    notes: list[str] = field(default_factory=list)
    # The etcd snapshot from before the first membership change, as data for the report.
    snapshot: dict[str, Any] | None = None

    def run_steps(self, node: str, steps: Iterable[str], work: Work) -> Advance:
        """Run these steps of a node until an error, which is recorded; yield while one waits."""
        try:
            for step in steps:
                self.run.ensure_may_begin(step)
                yield from self._run_step(node, step, work)
        except Exception as error:
            self.errors[node] = failure_of(node, error)

    def _run_step(self, node: str, step: str, work: Work) -> Advance:
        """Do one step; record, show and publish its beginning and its end."""
        run, progress = self.run, self.run.progress
        started, began = run.clock.now(), run.clock.monotonic()
        progress(node, step, "started")
        progress.step(node, step, events.STARTED)
        try:
            run.journal.step_started(node, step)
            outcome = work(step)
            detail = (yield from outcome) if isinstance(outcome, Generator) else outcome
        except Exception as error:
            elapsed = run.clock.monotonic() - began
            self.record(node, StepResult(step, started, elapsed, False))
            what = "stopped" if isinstance(error, StoppedError) else "FAILED"
            progress(node, step, f"{what} after {elapsed:.1f} s")
            progress.step(node, step, events.FAILED, elapsed, self.jobs.get((node, step)), error)
            raise
        elapsed = run.clock.monotonic() - began
        self.record(node, StepResult(step, started, elapsed, True, detail or ""))
        progress(node, step, f"done in {elapsed:.1f} s{f': {detail}' if detail else ''}")
        progress.step(node, step, events.DONE, elapsed, self.jobs.get((node, step)))

    def record(self, node: str, step: StepResult) -> None:
        self.steps.setdefault(node, []).append(step)

    def report(self, name: str) -> NodeReport:
        error = self.errors.get(name)
        return NodeReport(
            name,
            tuple(self.steps.get(name, ())),
            error is None and name not in self.skipped,
            None if error is None else error.as_dict(),
            self.skipped.get(name),
            tuple(self.rolled_back.get(name, ())),
            self.states.get(name),
        )

    def build_report(
        self, nodes: Sequence[NodeReport], problems: Sequence[str] = (), stopped: bool = False
    ) -> Report:
        """Return the report of the run from those of its nodes.

        ``problems`` are those of the whole cluster after the changes. A run that was stopped has
        left out its last checks at least, so it is no success.
        """
        errors = [int(node.error["retcode"]) for node in nodes if node.error]
        failed = [code for code in errors if code != StoppedError.retcode]
        skipped = [f"{node.name} was skipped: {node.skipped}" for node in nodes if node.skipped]
        retcode = DeployError.retcode if problems else 0
        if errors or stopped:
            retcode = StoppedError.retcode
        if failed:
            retcode = failed[0]
        progress = self.run.progress
        return Report(
            progress.run,
            tuple(nodes),
            progress.started,
            progress.elapsed(),
            not retcode,
            retcode,
            (*self.notes, *([LEFT_OUT] if stopped else []), *skipped, *problems),
            self.snapshot,
        )
