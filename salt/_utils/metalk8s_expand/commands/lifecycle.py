"""The lifecycle of every command that changes the cluster.

A command describes itself as an ``Action``. ``perform`` does the rest: the preview, confirmation,
lock, journal, report and exit code.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.hosts import prepared_hosts
from metalk8s_expand.cluster.workloads.drain_rules import Owner
from metalk8s_expand.cluster.workloads.recovery_rules import describe_shortage
from metalk8s_expand.commands.boundary import convert_exception, is_called_by_operator
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.commands.exclusive_run import RunScope, run_exclusively
from metalk8s_expand.operations.expansion import waiting_hosts
from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.console.text import Block, render_text
from metalk8s_expand.platform.errors import (
    INTERNAL_HINT,
    ExpandError,
    SettingsError,
    raise_if_error,
)
from metalk8s_expand.platform.messages import Command, Hint
from metalk8s_expand.runs import approvals, unfinished
from metalk8s_expand.runs.context import RunContext, describe_failure
from metalk8s_expand.runs.options import RunOptions
from metalk8s_expand.runs.plans import SHORT_DIGEST_LENGTH
from metalk8s_expand.runs.reports.render import render_report
from metalk8s_expand.runs.reports.report import (
    OperationResult,
    PhaseLog,
    PhaseName,
    describe_shrunk_etcd,
)
from metalk8s_expand.runs.reports.storage import (
    Attempt,
    is_saved,
    read_cluster_state,
    read_versions,
    save_report,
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


@dataclass(frozen=True)
class Preview:
    """What an action would do now, for a dry run or for the confirmation prompt."""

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

    def read_settings(self, ctx: CommandContext) -> Settings:
        """Read the declaration, and apply the arguments that override it."""

    def preview(self, ctx: CommandContext, settings: Settings) -> Preview:
        """Plan without taking the lock."""

    def build_scope(self, ctx: CommandContext, settings: Settings) -> RunScope: ...

    def execute(self, run: RunContext, settings: Settings) -> Iterator[OperationResult]:
        """Run one or more operations, and yield the result of each."""


def perform(ctx: CommandContext, action: Action) -> Result:
    """Preview, confirm or run an action, as its options say, and render the result."""
    options = action.options
    if options.dry_run:
        preview = action.preview(ctx, action.read_settings(ctx))
        retcode = preview.error.retcode if preview.error else preview.data.get("retcode", 0)
        data = {**preview.data, "dry_run": True, "retcode": retcode}
        command = action.build_command(plan=preview.digest)
        if not is_called_by_operator(ctx.opts):
            # A state only gets this result, and shows the plan as its comment.
            data["text"] = render_text(preview.render(command))
        return ctx.render(lambda _: preview.render(command), data)
    if options.confirm:
        action = _confirm(ctx, action)
    return ctx.render(partial(render_report, confirm=options.confirm), run_and_report(ctx, action))


def run_and_report(ctx: CommandContext, action: Action) -> Result:
    """Run an action under the lock, and save and return its report.

    An error before the first change is saved and raised. Later errors are listed in the report.
    """
    settings = action.read_settings(ctx)
    scope = action.build_scope(ctx, settings)
    # ``confirm`` is up to whoever resumes the run.
    resume = partial(action.build_command, confirm=False)
    attempt = Attempt(ctx.opts, action.title, ctx.progress.started, resume().text)

    def begin(run: RunContext) -> None:
        with run.keep_alive():
            attempt.begin(run.progress.run, read_versions(run.cluster))
            prepared_hosts.forget_deployed(run.cluster)
            _release_nodes(run)

    def work(run: RunContext) -> Result:
        data = _execute(ctx, action, settings, run)
        report = save_report(ctx.opts, {**data, "versions": attempt.versions})
        if report["log"]:
            attempt.discard()
        return report

    try:
        report = run_exclusively(
            ctx, action.title, resume, action.options.wait_s, scope, begin, work
        )
    except Exception as exception:
        error = convert_exception(ctx.opts, exception, action.title)
        _save_failure(ctx, attempt, error)
    else:
        if not report["retcode"]:
            approvals.finish(ctx.opts, action.options.plan, report)
        return report
    raise error


def _release_nodes(run: RunContext) -> None:
    """A cordon by this run must not revive a reboot that the operator has ended by hand."""
    for name, reboot in run.journal.record.reboots.items():
        if reboot.baseline and not unfinished.owns_node(reboot, run.cluster.kube.node(name) or {}):
            run.journal.update(name, reboot=replace(reboot, baseline=None))


def report_failure(
    ctx: CommandContext, function: str, arguments: Mapping[str, object], error: ExpandError
) -> None:
    """Save a report for a run that has failed before it could start, and for any internal error."""
    is_run = function in RUN_FUNCTIONS and not (arguments.get("dry_run") or arguments.get("test"))
    if (is_run or tracebacks.has_any()) and not is_saved(error):
        _save_failure(ctx, Attempt(ctx.opts, function, ctx.clock.now()), error)


def _save_failure(ctx: CommandContext, attempt: Attempt, error: ExpandError) -> None:
    # Invalid input is rejected at once, and an API that is down would time out again.
    is_offline = isinstance(error, SettingsError) or error.code == "api-unreachable"
    attempt.versions = attempt.versions or read_versions(None if is_offline else ctx.cluster)
    attempt.fail(error, ctx.clock.now())


def _confirm(ctx: CommandContext, action: Action) -> Action:
    """Prompt the operator, unless there is nothing to do, and return the approved action.

    Raises SettingsError if there is no terminal, StoppedError if the operator declines, and any
    error that would stop the plan from running.
    """
    review = action.build_command(dry_run=True, confirm=False)
    ctx.ensure_can_prompt(
        Hint("replace confirm=True with plan=DIGEST, after reviewing the plan: ", review)
    )
    preview = action.preview(ctx, action.read_settings(ctx))
    raise_if_error(preview.error)
    if preview.has_work:
        ctx.confirm_plan(action.title, preview.render(None))
    return action.approve(preview.digest)


def _execute(ctx: CommandContext, action: Action, settings: Settings, run: RunContext) -> Result:
    phases = PhaseLog(run.clock.now)
    phases.record(PhaseName.WAITING, run.progress.started)
    if run.waited:
        # The operator may have edited the declaration while this run was waiting.
        with run.keep_alive(interruptible=True):
            settings = action.read_settings(ctx)

    run.workloads.is_approved = bool(action.options.plan)
    try:
        result = _collect_results(action.execute(run, settings))
    except Exception:
        # This error matters more, and ``health`` reports a host that is still trusted.
        with suppress(ExpandError):
            waiting_hosts.suspend(run, settings)
        raise
    try:
        result = result.with_notes(*waiting_hosts.suspend(run, settings))
    except ExpandError as error:
        result = result.with_notes(error.as_notice).with_failure(error)
    result = _add_losses(run, result)

    cluster = {"before": result.cluster_before, "after": None}
    if result.is_unchanged:
        cluster["after"] = cluster["before"]
    else:
        try:
            with run.keep_alive():
                cluster["after"] = read_cluster_state(run.cluster)
        except Exception as error:
            note = describe_failure("the collection of the cluster's final state", error)
            result = result.with_notes(note)

    result = result.with_notes(*describe_shrunk_etcd(result.report, cluster))
    report = replace(result.report, elapsed=run.progress.elapsed())
    data = {
        **report.as_dict(),
        "unchanged": result.is_unchanged,
        # An approval ends with the success of its plan.
        "command": (run.build_command(plan=None) if report.ok else run.build_command()).text,
        "cluster": cluster,
        "phases": [*phases.as_list(), *result.phases],
        **result.details,
    }
    if report.error:
        data["error"] = report.error.as_dict()
    return data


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


def _collect_results(operations: Iterator[OperationResult]) -> OperationResult:
    """Run the operations, and combine their results."""
    result = next(operations)
    try:
        for later in operations:
            result = result.combine(later)
    except Exception as error:
        # The report must list the changes of the earlier operations.
        note = describe_failure("the rest of the run", error)
        failure = (
            error if isinstance(error, ExpandError) else ExpandError(note.text, hint=INTERNAL_HINT)
        )
        return result.with_notes(note).with_failure(failure)
    return result
