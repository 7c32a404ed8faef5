"""Implement ``report``: show the stored report of a run."""

from __future__ import annotations

import json
from contextlib import suppress
from functools import partial

from metalk8s_expand.cluster.config import arguments
from metalk8s_expand.cluster.config.settings import INVALID_ARGUMENTS_MESSAGE
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.platform.errors import ExpandError, SettingsError, UnreachableError
from metalk8s_expand.platform.messages import Hint, build_command, to_notice
from metalk8s_expand.platform.parsing import scalars
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.reports import storage
from metalk8s_expand.runs.reports.loader import load_report
from metalk8s_expand.runs.reports.render import render_report
from metalk8s_expand.runs.reports.trace import build_trace

FORMATS = ("text", "html", "trace")


def report(
    ctx: CommandContext, run: str | None, format_name: object = None, content: bool = False
) -> Result | str:
    arguments.validate_flags(content=content)
    report_format = scalars.find_word(format_name or "text", FORMATS)
    if report_format is None or (content and report_format != "html"):
        unknown = f"format is {format_name!r}: use text, html or trace"
        problem = to_notice("content=True needs format=html" if report_format else unknown)
        raise SettingsError(INVALID_ARGUMENTS_MESSAGE, problems=[problem])

    run_id, data = _read_report(ctx, run)
    if content:
        return storage.build_page(data)
    if report_format == "html":
        path = cache.locate_html_report(ctx.opts, run_id)
        if not path.is_file():
            path = storage.save_html_report(ctx.opts, run_id, data)
        return ctx.render(lambda _: str(path), {"page": str(path)})
    if report_format == "trace":
        trace = build_trace(load_report(data))
        # Perfetto needs JSON, even if the operator did not pass --out=json.
        return json.dumps(trace) if ctx.renders_text else trace
    return ctx.render(partial(render_report, with_evidence=True), data, exit_code=False)


def _read_report(ctx: CommandContext, run: str | None) -> tuple[str, Result]:
    paths = storage.index_all(ctx.opts) if run else storage.index_latest(ctx.opts, 1)
    # Salt's command line turns a run ID into an integer.
    run_id = str(run) if run else next(reversed(paths), "")
    hint = Hint("list the recent runs: ", build_command("status"))
    if run_id not in paths:
        message = f"there is no report {run_id!r}" if run else "there is no report yet"
        raise SettingsError(message, code="report-not-found", hint=hint)
    data = cache.load_report(paths[run_id])
    if data is None:
        message = f"the report {paths[run_id]} cannot be read"
        raise ExpandError(message, code="report-unreadable", hint=hint)
    if data.pop("process", None) is not None:
        data["progress"] = _read_progress(ctx, run_id)
    return run_id, data


def _read_progress(ctx: CommandContext, run_id: str) -> list[str]:
    """Return the last lines that a killed run has printed, if the journal still has them."""
    with suppress(UnreachableError):
        journal = read_journal(ctx.cluster.kube)
        if journal and journal.run == run_id:
            return [line.text for line in journal.get_lines_after(0) if line.text]
    return []
