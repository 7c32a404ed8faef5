"""What a runner command works with: the master's options, the cluster, clock and output.

A command that changes the cluster gets lock, journal, signals and events from ``exclusive_run``.
"""

from __future__ import annotations

import platform
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from metalk8s_expand.boundary import is_called_by_operator, is_for_people
from metalk8s_expand.clients import signals, terminal
from metalk8s_expand.clients.clock import Clock, TickingClock
from metalk8s_expand.clients.kubernetes.leases import claim
from metalk8s_expand.clients.salt.minions import Minions
from metalk8s_expand.clients.salt.orchestrations import Bus
from metalk8s_expand.clients.signals import SignalFlag
from metalk8s_expand.clients.terminal import OperatorTerminal
from metalk8s_expand.cluster import health
from metalk8s_expand.cluster.context import (
    ClusterContext,
    complete_declaration,
    written_declaration,
)
from metalk8s_expand.commands.arguments import ExpandRequest
from metalk8s_expand.domain.declaration.settings import Settings
from metalk8s_expand.domain.runs import events
from metalk8s_expand.domain.runs.journal_record import JournalRecord
from metalk8s_expand.errors import SettingsError, StoppedError, visible_lines
from metalk8s_expand.preflight.cluster import ensure_families_supported
from metalk8s_expand.reports.text import Block
from metalk8s_expand.runs import orphaned_jobs
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal import JournalWriter
from metalk8s_expand.runs.lock import FOLLOW, Lock, acquire
from metalk8s_expand.runs.progress import Progress

Result = dict[str, Any]
Connect = Callable[[Mapping[str, Any]], ClusterContext]
# A declaration that was read longer ago than this is read again under the lock.
FRESH_S = 0.2
# Other nodes wait for a node with a job of an earlier run until this time after the job's start.
OTHERS_WAIT_S = 600.0
QUESTION = "Do you want to perform these actions? Only 'yes' is accepted: "
YES = "yes"


@dataclass(frozen=True)
class CommandContext:
    """What one call of a runner function uses. ``opts`` is the configuration of the master."""

    opts: Mapping[str, Any]
    clock: Clock
    progress: Progress
    bus: Bus
    minions: Minions
    connect: Connect
    operator: OperatorTerminal = field(default_factory=OperatorTerminal)

    @classmethod
    def from_opts(cls, opts: Mapping[str, Any]) -> CommandContext:
        progress = Progress(opts, Clock())
        return cls(
            opts,
            TickingClock(Clock(), progress.tick),
            progress,
            Bus(opts),
            Minions(opts),
            ClusterContext.from_opts,
        )

    @cached_property
    def cluster(self) -> ClusterContext:
        """Return the cluster. Connects on first use, so pillar errors need no API server."""
        return self.connect(self.opts)

    def declaration(self) -> Settings:
        """Return the declaration as the operator states it, without a request to the API."""
        return self.written_declaration()[0]

    def written_declaration(self) -> tuple[Settings, dict[str, Any]]:
        """Return the declaration, and what the operator has written about each node, by name."""
        return written_declaration(self.opts)

    def settings(self) -> Settings:
        """Return the declaration, completed with the cluster's values.

        Raises SettingsError with all its problems, and when it contradicts the cluster.
        """
        # The declaration's own mistakes come before a request to the API.
        declared = complete_declaration(self.opts, lambda: self.cluster.version())  # noqa: PLW0108
        ensure_families_supported(self._is_of_metalk8s, declared)
        return declared

    def resolve(self, request: ExpandRequest) -> tuple[Settings, tuple[str, ...] | None]:
        """Return the settings for a request and the node names; None means all of them."""
        settings, names = request.resolve(self.settings())
        ensure_families_supported(self._is_of_metalk8s, settings)
        return settings, names

    def _is_of_metalk8s(self, version: str) -> bool:
        return self.cluster.is_of_metalk8s(version)

    @property
    def for_people(self) -> bool:
        return is_for_people(self.opts)

    def ensure_can_ask(self, remedy: str) -> None:
        """Raise SettingsError with this remedy unless an operator at a terminal can answer.

        A reaction, an orchestration, the master's schedule and a job have no operator, even if
        their process has inherited a terminal.
        """
        obstacle = self.operator.missing()
        if not is_called_by_operator(self.opts):
            obstacle = "no operator has called this function with salt-run"
        if obstacle:
            raise SettingsError(
                f"confirm=True asks on the terminal, and {obstacle}, so nothing was changed",
                hint=f"{remedy}; or give the command a terminal, with kubectl exec --stdin --tty",
            )

    def ask(self, command: str, shown: Sequence[Block]) -> None:
        """Show what the command will do and ask. Raise StoppedError unless the answer is ``yes``.

        The run must not hold the lock yet: an operator may leave the terminal. The time until the
        answer is not part of the run.
        """
        width = min(self.operator.columns, terminal.WIDEST)
        text = terminal.with_colors(self.opts, shown, width)
        if self.operator.ask(text, QUESTION) != YES:
            raise StoppedError(
                f"{command} was not confirmed, so nothing was changed",
                hint=f"to perform it, run the same command again and answer {YES}",
            )
        self.progress.restart()

    def render(
        self,
        renderer: Callable[[Result], Sequence[Block] | str],
        data: Result,
        exit_code: bool = True,
    ) -> Result:
        """Return ``data`` for programs, or the rendered text with its exit code for people.

        A renderer returns a document, or the lines of a file as a text that keeps its width.
        """
        if not self.for_people:
            return data
        retcode = int(data.get("retcode", 0)) if exit_code else 0
        content = renderer(data)
        # Also a report that is read back from a file reaches the terminal here.
        content = visible_lines(content) if isinstance(content, str) else content
        shown = terminal.printed(self.opts, "text", content)
        return {"retcode": retcode, **shown} if retcode else shown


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
    health.ensure_no_alarm(ctx.cluster.access())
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
        progress.event(events.started(progress.run, command, journal.now.host))
        try:
            journal.keep()
            if changes_members:
                unfinished = orphaned_jobs.etcd_nodes_among(ctx.cluster.kube, journal.now.nodes)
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
                f" {FOLLOW}; a second signal ends this command alone, its jobs continue"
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
    busy = orphaned_jobs.wait(run, timeout_s, nodes, gives_up)
    run.journal.reset({*busy, *recorded.keys() - set(nodes)})
    return busy


def _publish_end(run: RunContext, command: str, outcome: str, error: BaseException | None) -> None:
    """Publish the end of the run. The exit code comes from the report, if there is one."""
    progress, retcode = run.progress, run.exit_code.get("retcode")
    if retcode is None:
        retcode = getattr(error, "retcode", 1) if error else 0
    elapsed = progress.elapsed()
    progress.event(events.ended(progress.run, command, outcome, elapsed, retcode, error))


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
        claim("", command),
        wait_s,
        clock=TickingClock(ctx.clock, ensure_no_signal),
        waiting=lambda holder: ctx.progress("", "lock", f"waiting for {holder}"),
    )
