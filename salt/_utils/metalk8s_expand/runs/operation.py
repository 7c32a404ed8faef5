"""Run the steps of nodes and record their results. Expansions and removals both build on this."""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from metalk8s_expand.config.settings import Settings
from metalk8s_expand.errors import INTERNAL_HINT, DeployError, ExpandError, StoppedError
from metalk8s_expand.hints import format_command
from metalk8s_expand.runs import events
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.reports.report import NodeReport, Report, StepResult
from metalk8s_expand.runs.steps import Step, StepOutcome

log = logging.getLogger(__name__)


MASTER_LOG = "/var/log/salt/master on the master"
STOPPED_NOTE = "the run was stopped, so its last checks were left out"
Task = Generator[object, None, None]


def build_node_error(node: str, error: Exception) -> ExpandError:
    """Return the error of a node's step for the report. Log one that no code expects.

    Call it inside of the ``except`` block, whose traceback the log gets.
    """
    if not isinstance(error, ExpandError):
        log.exception("node %s: unexpected %s", node, type(error).__name__)
        error = ExpandError(f"unexpected {type(error).__name__}: {error}", hint=INTERNAL_HINT)
    error.node = error.node or node
    # The command shows the logs that an operator would otherwise look for on the node.
    error.log = f"{format_command('logs', node)}; {error.log or MASTER_LOG}"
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

    def run_steps(self, node: str, steps: Iterable[Step], *args: object) -> Task:
        """Run steps for a node until one fails, and record the error. Yield while a step waits.

        ``args`` are passed to each step's function.
        """
        try:
            for step in steps:
                self.run.ensure_may_begin(step.name)
                assert step.run is not None, "host checks run before the steps of a node"
                yield from self._run_step(node, step.name.value, partial(step.run, *args))
        except Exception as error:
            self.errors[node] = build_node_error(node, error)

    def _run_step(self, node: str, step: str, work: Callable[[], StepOutcome]) -> Task:
        """Do one step; record, show and publish its beginning and its end."""
        run, progress = self.run, self.run.progress
        started, began = run.clock.now(), run.clock.monotonic()
        progress(node, step, "started")
        progress.step(node, step, events.STARTED)
        try:
            run.journal.step_started(node, step)
            outcome = work()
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
            (*self.notes, *([STOPPED_NOTE] if stopped else []), *skipped, *problems),
            self.snapshot,
        )
