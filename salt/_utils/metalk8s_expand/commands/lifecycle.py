"""The life of a command that changes the cluster: dry run, prompt, lock, journal, work, report.

A command describes itself as an ``Action``. ``perform`` and ``run_and_report`` have the order.
"""

from __future__ import annotations

import platform
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.hosts import prepared_hosts
from metalk8s_expand.cluster.workloads.drain_rules import Owner
from metalk8s_expand.cluster.workloads.recovery_rules import describe_shortage
from metalk8s_expand.commands.boundary import convert_exception, is_called_by_operator
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.operations.expansion import waiting_hosts
from metalk8s_expand.platform import signals, tracebacks
from metalk8s_expand.platform.console.salt_output import render_with_colors
from metalk8s_expand.platform.console.terminal import MAX_WIDTH
from metalk8s_expand.platform.console.text import Block, render_text
from metalk8s_expand.platform.errors import INTERNAL_HINT, ExpandError, SettingsError, StoppedError
from metalk8s_expand.platform.messages import Command, Hint
from metalk8s_expand.runs import approvals, orphaned_jobs, slow_master, unfinished
from metalk8s_expand.runs.context import RunContext, describe_failure
from metalk8s_expand.runs.journal.record import JournalRecord
from metalk8s_expand.runs.journal.writer import JournalWriter
from metalk8s_expand.runs.locking.holder import describe_this_process
from metalk8s_expand.runs.locking.lock import FOLLOW_HINT, Lock, acquire
from metalk8s_expand.runs.options import RunOptions
from metalk8s_expand.runs.output import events
from metalk8s_expand.runs.output.progress import WaitNotice
from metalk8s_expand.runs.plans import SHORT_DIGEST_LENGTH
from metalk8s_expand.runs.reports import storage
from metalk8s_expand.runs.reports.render import render_report
from metalk8s_expand.runs.reports.report import (
    OperationResult,
    PhaseLog,
    PhaseName,
    describe_shrunk_etcd,
)

RUN_FUNCTIONS = (
    "add_node",
    "expand",
    "prepare",
    "reboot_node",
    "remove_node",
    "replace_node",
    "work",
)
CONFIRMATION_PROMPT = "Do you want to perform these actions? Only 'yes' is accepted: "
# If a run takes longer than this to start, the operator may have edited the pillar meanwhile.
MAX_DECLARATION_AGE_S = 0.2
# How long a job left by an earlier run may hold up the other nodes, counted from the job's start.
BUSY_NODE_TIMEOUT_S = 600.0
# The wait for the lock is announced at once, so its first reminder can come late.
LOCK_REMINDER_S = 60.0


@dataclass(frozen=True)
class Preview:
    """What an action would do now, for a dry run or for the prompt."""

    # The plan in its JSON form.
    data: Mapping[str, Any]
    # Receives the command that applies the plan, or None for the prompt.
    render: Callable[[Command | None], Sequence[Block]]
    # The first error that would stop the run from starting.
    error: ExpandError | None
    has_work: bool

    @property
    def digest(self) -> str:
        return str(self.data["digest"])[:SHORT_DIGEST_LENGTH]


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


class Action(Protocol):
    """One call of a command that changes the cluster, with its parsed arguments."""

    @property
    def options(self) -> RunOptions: ...

    @property
    def title(self) -> str:
        """What the lock, the journal and events call the run, such as "remove_node w-1"."""

    def build_command(self, **overrides: object) -> Command:
        """Return the command that repeats this call. ``overrides`` add or replace options."""

    def approve(self, digest: str) -> Action:
        """Return the same call with ``plan=DIGEST``."""

    def read_settings(self, ctx: CommandContext) -> Settings: ...

    def preview(self, ctx: CommandContext, settings: Settings) -> Preview: ...

    def build_scope(self, ctx: CommandContext, settings: Settings) -> RunScope: ...

    def execute(self, run: RunContext, settings: Settings) -> Iterator[OperationResult]:
        """Plan again under the lock, run one or more operations, and yield each one's result."""


def perform(ctx: CommandContext, action: Action) -> Result:
    if action.options.dry_run:
        return _show_preview(ctx, action)
    if action.options.confirm:
        # Before the lock, because the operator may walk away.
        action = _prompt(ctx, action)
    report = run_and_report(ctx, action)
    return ctx.render(partial(render_report, confirm=action.options.confirm), report)


def run_and_report(ctx: CommandContext, action: Action) -> Result:
    """An error before the first change is saved and raised. Later ones are listed in the report."""
    settings = action.read_settings(ctx)
    scope = action.build_scope(ctx, settings)
    # ``confirm`` is up to whoever resumes the run.
    command = action.build_command(confirm=False)
    attempt = storage.Attempt(ctx.opts, action.title, ctx.progress.started, command.text)
    report: Result = {}
    try:
        # During an alarm of etcd, not even the lock could be written.
        verification.ensure_no_alarm(ctx.cluster)
        ctx.progress.align_names(scope.nodes)
        stale_at = ctx.clock.monotonic() + MAX_DECLARATION_AGE_S
        with _lock_and_open_journal(ctx, action, lambda: report.get("retcode")) as opened:
            _begin(opened, attempt)
            busy = _wait_for_earlier_jobs(opened, scope)
            run = replace(opened, busy=busy, earlier_jobs=opened.journal.record.jobs)
            run.lock.check()
            phases = PhaseLog(run.clock.now)
            phases.record(PhaseName.WAITING, run.progress.started)
            if ctx.clock.monotonic() > stale_at:
                with run.keep_alive(interruptible=True):
                    settings = action.read_settings(ctx)

            result = _execute(run, action, settings)

            data = _build_report(run, _add_losses(run, result), phases)
            report = storage.save_report(ctx.opts, {**data, "versions": attempt.versions})
            if report["log"]:
                attempt.discard()
    except Exception as exception:
        error = convert_exception(ctx.opts, exception, action.title)
        _save_failure(ctx, attempt, error)
    else:
        if not report["retcode"]:
            approvals.finish(ctx.opts, action.options.plan, report)
        return report
    raise error


def _show_preview(ctx: CommandContext, action: Action) -> Result:
    preview = action.preview(ctx, action.read_settings(ctx))
    retcode = preview.error.retcode if preview.error else preview.data.get("retcode", 0)
    data = {**preview.data, "dry_run": True, "retcode": retcode}
    command = action.build_command(plan=preview.digest)
    if not is_called_by_operator(ctx.opts):
        # A state only gets this result, and shows the plan as its comment.
        data["text"] = render_text(preview.render(command))
    return ctx.render(lambda _: preview.render(command), data)


def _prompt(ctx: CommandContext, action: Action) -> Action:
    obstacle = ctx.operator.find_prompt_blocker()
    if not is_called_by_operator(ctx.opts):
        # A reactor, an orchestration or a scheduled job may have inherited a terminal.
        obstacle = "this function was not called directly with salt-run"
    if obstacle:
        review = action.build_command(dry_run=True, confirm=False)
        raise SettingsError(
            f"confirm=True asks on the terminal, and {obstacle}, so nothing was changed",
            code="no-terminal",
            hint=Hint("replace confirm=True with plan=DIGEST, after reviewing the plan: ", review),
        )
    preview = action.preview(ctx, action.read_settings(ctx))
    if preview.error:
        raise preview.error
    if preview.has_work:
        width = min(ctx.operator.columns, MAX_WIDTH)
        text = render_with_colors(ctx.opts, preview.render(None), width)
        if ctx.operator.ask(text, CONFIRMATION_PROMPT) != "yes":
            raise StoppedError(
                f"{action.title} was not confirmed, so nothing was changed",
                code="not-confirmed",
                hint="to perform it, run the same command again and answer yes",
            )
        # The time at the prompt is no part of the run.
        ctx.progress.restart()
    return action.approve(preview.digest)


@contextmanager
def _lock_and_open_journal(
    ctx: CommandContext, action: Action, get_retcode: Callable[[], int | None]
) -> Iterator[RunContext]:
    """``get_retcode`` returns the exit code for the last event, or None without a report."""
    progress, title = ctx.progress, action.title
    journal: JournalWriter | None = None
    announced = {""}

    def announce_stop(requester: str) -> str:
        if requester not in announced:
            announced.add(requester)
            progress("", "stop", _describe_stop(requester, journal))
        return requester

    with (
        signals.handle_signals(announce_stop) as signal,
        _acquire_lock(ctx, action, signal) as lock,
    ):
        progress.run = lock.run
        record = JournalRecord(lock.run, title, platform.node(), lock.epoch, ctx.clock.now())
        journal = JournalWriter(ctx.cluster.kube, record, ctx.clock)
        run = RunContext(
            ctx.cluster,
            ctx.clock,
            progress,
            lock,
            journal,
            lambda: signal.name or announce_stop(lock.stop_requested_by),
            partial(action.build_command, confirm=False),
            signal,
        )
        progress.listener, progress.bus = journal.log_line, ctx.bus.fire
        progress.start_display(lambda: run.journal.record)
        progress.event(events.build_start_event(lock.run, title, record.host))
        ctx.cluster.salt_retries = slow_master.WaitForMaster(run)
        try:
            yield run
        finally:
            outcome, retcode, cause = "ended", get_retcode(), sys.exc_info()[1]
            if retcode is None:
                outcome = "been interrupted" if isinstance(cause, KeyboardInterrupt) else "failed"
                retcode = cause.retcode if isinstance(cause, ExpandError) else ExpandError.retcode
            ctx.cluster.salt_retries = None
            progress.close()
            journal.close(outcome)
            progress.event(
                events.build_end_event(lock.run, title, outcome, progress.elapsed(), retcode, cause)
            )


def _acquire_lock(ctx: CommandContext, action: Action, signal: signals.SignalFlag) -> Lock:
    reminder = WaitNotice(ctx.progress, ctx.clock, "", "lock", LOCK_REMINDER_S)
    reason = ""

    def announce(holder: str) -> None:
        nonlocal reason
        reason = f"waiting for {holder}"
        ctx.progress("", "lock", reason)

    def tick() -> None:
        if reason:
            reminder.update(reason)
        if signal.name:
            raise StoppedError(
                f"the run was stopped while it waited for the lock ({signal.name}), so nothing was"
                " changed",
                code="stopped-before-start",
                hint="run the same command again",
            )

    claim, wait_s = describe_this_process("", action.title), action.options.wait_s
    leases = ctx.cluster.leases()
    return acquire(leases, claim, wait_s, clock=ctx.clock, waiting=announce, on_poll=tick)


def _describe_stop(requester: str, journal: JournalWriter | None) -> Hint:
    steps = journal.record.current_steps if journal else {}
    if not steps:
        return Hint(f"{requester}: the run ends now")
    work = ", ".join(f"{each.step} of {name}" for name, each in steps.items())
    return Hint(
        f"{requester}: the run ends after the work in progress ({work}); follow it: ",
        FOLLOW_HINT,
        "; a second signal exits this command, but its jobs continue",
    )


def _begin(run: RunContext, attempt: storage.Attempt) -> None:
    with run.keep_alive():
        attempt.begin(run.lock.run, storage.read_versions(run.cluster))
        prepared_hosts.forget_deployed(run.cluster)
        # A cordon by this run must not revive a reboot that the operator has ended by hand.
        for name, each in run.journal.record.reboots.items():
            if each.baseline and not unfinished.owns_node(each, run.cluster.kube.node(name) or {}):
                run.journal.update(name, reboot=replace(each, baseline=None))
    run.journal.save()


def _wait_for_earlier_jobs(run: RunContext, scope: RunScope) -> dict[str, str]:
    """Return the Salt jobs that are still running, by node. Forget the steps of the idle nodes."""
    record, steps, nodes = run.journal.record, run.journal.record.steps, set(scope.nodes)
    if scope.changes_members:
        nodes.update(orphaned_jobs.select_etcd_nodes(run.cluster.kube, record, steps))
    timeout_s, may_skip = scope.jobs_timeout_s, scope.skip_busy_nodes
    starts = [steps[name].since for name in nodes.intersection(steps)]
    # If only some nodes are busy, the run soon goes on without them.
    if not may_skip and 0 < len(starts) < len(nodes):
        # Another host's clock may have recorded a start in the future.
        age_s = max(0.0, run.clock.now() - max(starts))
        timeout_s, may_skip = min(timeout_s, max(0.0, BUSY_NODE_TIMEOUT_S - age_s)), True
    busy = orphaned_jobs.wait_for_jobs(run, timeout_s, nodes, may_skip, scope.while_waiting)
    run.journal.reset({*busy, *(steps.keys() - nodes)})
    return busy


def _execute(run: RunContext, action: Action, settings: Settings) -> OperationResult:
    """However the operations end, the master stops trusting the hosts that have not joined."""
    run.workloads.is_approved = bool(action.options.plan)
    result = None
    try:
        for each in action.execute(run, settings):
            result = result.combine(each) if result else each
    except Exception as error:
        if result is None:
            # This error matters more, and ``health`` reports a host that is still trusted.
            with suppress(ExpandError):
                waiting_hosts.suspend(run, settings)
            raise
        # The report must list the changes of the earlier operations.
        note = describe_failure("the rest of the run", error)
        internal = ExpandError(note.text, hint=INTERNAL_HINT)
        result = result.with_notes(note)
        result = result.with_failure(error if isinstance(error, ExpandError) else internal)
    assert result is not None
    try:
        return result.with_notes(*waiting_hosts.suspend(run, settings))
    except ExpandError as error:
        return result.with_notes(error.as_notice).with_failure(error)


def _add_losses(run: RunContext, result: OperationResult) -> OperationResult:
    """Check the evicted workloads last, because a later operation may have made room for them."""
    entries = []
    try:
        with run.keep_alive():
            entries = run.workloads.list_unrecovered(run.cluster.kube, run.base_clock)
    except Exception as error:
        result = result.with_notes(describe_failure("the check of the evicted workloads", error))
    for entry in entries:
        owner = Owner(entry["namespace"], entry["api_version"], entry["kind"], entry["name"])
        result = result.with_notes(describe_shortage(owner, entry["reason"]))
    accepted = [loss.as_dict() for loss in run.workloads.accepted.values()]
    return result.with_details({"accepted_losses": accepted, "unrecovered_workloads": entries})


def _build_report(run: RunContext, result: OperationResult, phases: PhaseLog) -> Result:
    after = result.cluster_before
    if not result.is_unchanged:
        try:
            with run.keep_alive():
                after = storage.read_cluster_state(run.cluster)
        except Exception as error:
            after = None
            result = result.with_notes(describe_failure("the last look at the cluster", error))
    cluster = {"before": result.cluster_before, "after": after}
    result = result.with_notes(*describe_shrunk_etcd(result.report, cluster))
    report = replace(result.report, elapsed=run.progress.elapsed())
    return {
        **report.as_dict(),
        "unchanged": result.is_unchanged,
        # An approval ends with the success of its plan.
        "command": (run.build_command(plan=None) if report.ok else run.build_command()).text,
        "cluster": cluster,
        "phases": [*phases.as_list(), *result.phases],
        **result.details,
        **({"error": report.error.as_dict()} if report.error else {}),
    }


def report_failure(
    ctx: CommandContext, function: str, arguments: Mapping[str, object], error: ExpandError
) -> None:
    """Save a report for a run that has failed before it could start, and for any internal error."""
    is_run = function in RUN_FUNCTIONS and not (arguments.get("dry_run") or arguments.get("test"))
    if (is_run or tracebacks.has_any()) and not storage.is_saved(error):
        _save_failure(ctx, storage.Attempt(ctx.opts, function, ctx.clock.now()), error)


def _save_failure(ctx: CommandContext, attempt: storage.Attempt, error: ExpandError) -> None:
    # Invalid input is rejected at once, and an API that is down would time out again.
    is_offline = isinstance(error, SettingsError) or error.code == "api-unreachable"
    cluster = None if is_offline else ctx.cluster
    attempt.versions = attempt.versions or storage.read_versions(cluster)
    attempt.fail(error, ctx.clock.now())
