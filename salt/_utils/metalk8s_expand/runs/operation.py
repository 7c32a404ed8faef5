"""Run each node's steps and collect the results for the report."""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.clock import Task
from metalk8s_expand.platform.errors import (
    INTERNAL_HINT,
    DeployError,
    ErrorData,
    ExpandError,
    LockedError,
    StoppedError,
)
from metalk8s_expand.platform.messages import Notice, Text, build_command, join_hints, to_notice
from metalk8s_expand.runs.context import RunContext, describe_failure
from metalk8s_expand.runs.output import lines
from metalk8s_expand.runs.output.events import StepState
from metalk8s_expand.runs.reports.report import NodeReport, Report, StepResult, build_skip_note
from metalk8s_expand.runs.steps import Step, StepName, StepOutcome

log = logging.getLogger(__name__)

T = TypeVar("T")

MASTER_LOG = "/var/log/salt/master on the master"
STOPPED_NOTE = "the run was stopped, so its final checks were skipped"


def build_node_error(node: str, error: Exception) -> ExpandError:
    """Return the error with which an exception ends a node's steps."""
    if isinstance(error, ExpandError):
        return error
    log.error("node %s: unexpected %s", node, type(error).__name__, exc_info=error)
    return ExpandError(tracebacks.record(error), hint=INTERNAL_HINT)


@dataclass
class Operation:
    run: RunContext
    settings: Settings
    steps: dict[str, list[StepResult]] = field(default_factory=dict)
    errors: dict[str, ExpandError] = field(default_factory=dict)
    skipped: dict[str, Text] = field(default_factory=dict)
    # The changes that were rolled back on each failed node.
    rolled_back: dict[str, list[Text]] = field(default_factory=dict)
    # The state in which each failed node was left.
    states: dict[str, Text] = field(default_factory=dict)
    # The Salt job ID of each orchestration, by node and step.
    jobs: dict[tuple[str, str], str] = field(default_factory=dict)
    # Anything else that the operator should know, such as effects on other nodes.
    notes: list[Notice] = field(default_factory=list)
    # Planned work that is not done, and damage to the cluster. Any entry fails the run.
    problems: list[Notice] = field(default_factory=list)
    # What the run could not check.
    untested: list[Notice] = field(default_factory=list)
    # The report's entry for the etcd snapshot taken before the first membership change.
    snapshot: Mapping[str, Any] | None = None
    # When each node started its first step, by the monotonic clock.
    _start_times: dict[str, float] = field(default_factory=dict, init=False)
    # The kind of error that ``problems`` cause.
    _problem_class: type[ExpandError] = field(default=DeployError, init=False)

    @contextmanager
    def require(self, what: str, is_check: bool = False) -> Iterator[None]:
        """Run cluster-wide work in a ``with`` block, and fail the run if it raises.

        The exception is recorded and not propagated, so that the remaining work is attempted and
        the report lists the changes. A check that raises is also listed as untested.
        """
        try:
            yield
        except Exception as error:
            self.problems.append(describe_failure(what, error))
            if is_check:
                self.untested.append(to_notice(f"{what} was not completed"))
            if isinstance(error, (StoppedError, LockedError)):
                self._problem_class = type(error)

    @contextmanager
    def attempt(self, what: str) -> Iterator[None]:
        """Like ``require``, but for work whose failure leaves nothing undone: it adds a note."""
        try:
            yield
        except Exception as error:
            self.notes.append(describe_failure(what, error))

    def run_steps(
        self,
        node: str,
        steps: Iterable[Step],
        *args: object,
        is_planned: Callable[[StepName], bool] = lambda name: True,
    ) -> Task[None]:
        """Run a node's steps in order. If one fails, record the error and skip the rest.

        ``args`` are passed to each step's functions. A step that is not planned runs only if it
        has become necessary by the time its turn comes.
        """
        try:
            for step in steps:
                is_needed = is_planned(step.name)
                if not is_needed and step.is_needed_now:
                    is_needed = yield from _finish(step.is_needed_now(*args))
                if not is_needed:
                    continue
                self.run.ensure_step_can_start(step.name)
                assert step.run is not None, "host checks run before the steps of a node"
                yield from self._run_step(node, step, partial(step.run, *args))
        except Exception as error:
            self.errors[node] = build_node_error(node, error)

    def _run_step(self, node: str, definition: Step, work: Callable[[], StepOutcome]) -> Task[None]:
        """Record the step in the journal, on the terminal, as events and for the report."""
        step, clock, progress = definition.name.value, self.run.clock, self.run.progress
        started_at, started_monotonic = clock.now(), clock.monotonic()
        self._start_times.setdefault(node, started_monotonic)
        if message := lines.START_MESSAGES.get(step):
            progress(node, step, message, is_step_boundary=True)
        progress.step(node, step, StepState.STARTED)
        try:
            self.run.journal.step_started(node, step)
            detail = (yield from _finish(work())) or ""
        except Exception as error:
            elapsed = clock.monotonic() - started_monotonic
            self.record(node, StepResult(step, started_at, elapsed, ok=False))
            progress(node, step, lines.describe_failure(error, elapsed))
            progress.step(node, step, StepState.FAILED, elapsed, self.jobs.get((node, step)), error)
            raise

        elapsed = clock.monotonic() - started_monotonic
        self.record(node, StepResult(step, started_at, elapsed, ok=True, detail=detail))
        if message := lines.describe_success(step, detail, elapsed):
            progress(node, step, message)
        progress.step(node, step, StepState.DONE, elapsed, self.jobs.get((node, step)))

    def announce_success(self, node: str, message: str) -> None:
        """Print the last line about a node, with the time since its first step."""
        now = self.run.clock.monotonic()
        elapsed = now - self._start_times.pop(node, now)
        message = lines.append_duration(message, elapsed)
        self.run.progress(node, "", message, is_step_boundary=True)

    def record(self, node: str, step: StepResult) -> None:
        self.steps.setdefault(node, []).append(step)

    def build_node_report(self, name: str) -> NodeReport:
        error = self.errors.get(name)
        return NodeReport(
            name=name,
            steps=tuple(self.steps.get(name, ())),
            ok=error is None and name not in self.skipped,
            error=None if error is None else self._serialize_error(name, error),
            skipped=self.skipped.get(name),
            undone=tuple(self.rolled_back.get(name, ())),
            state=self.states.get(name),
        )

    def _serialize_error(self, name: str, error: ExpandError) -> ErrorData:
        failed = [step.name for step in self.steps.get(name, ()) if not step.ok]
        job = self.jobs.get((name, failed[-1])) if failed else None
        # The ``logs`` command saves the operator from searching the logs on the node.
        logs = join_hints([build_command("logs", name), error.log or MASTER_LOG])
        return error.as_dict(name, job, logs)

    def build_report(self, nodes: Sequence[NodeReport], stopped: bool = False) -> Report:
        """``stopped`` means that the operator ended the run early, which is never a success."""
        notes = list(self.notes)
        if stopped:
            notes.append(Notice("run-stopped", STOPPED_NOTE))
        notes += [build_skip_note(node.name, node.skipped) for node in nodes if node.skipped]
        notes += self.problems

        retcode = _choose_exit_code(nodes)
        error = None
        if retcode == 0 and (stopped or self.problems):
            error_class = StoppedError if stopped else self._problem_class
            error = error_class(
                STOPPED_NOTE if stopped else "the run has not completed its work on the cluster",
                problems=self.problems,
                hint="fix any problems, and run the same command again",
            )
            retcode = error.retcode
        progress = self.run.progress
        return Report(
            id=progress.run,
            nodes=tuple(nodes),
            started=progress.started,
            elapsed=progress.elapsed(),
            ok=retcode == 0,
            retcode=retcode,
            notes=tuple(notes),
            snapshot=self.snapshot,
            error=error,
        )


def _finish(outcome: Task[T] | T) -> Task[T]:
    """Only a function that waits is a generator."""
    return (yield from outcome) if isinstance(outcome, Generator) else outcome


def _choose_exit_code(nodes: Sequence[NodeReport]) -> int:
    """Return the exit code of the first failed node, or else that of a stopped one, or else 0."""
    retcodes = [int(node.error["retcode"]) for node in nodes if node.error]
    return min(retcodes, key=lambda retcode: retcode == StoppedError.retcode, default=0)
