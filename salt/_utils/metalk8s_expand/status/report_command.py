"""Implement ``report``, and the history of past runs."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from metalk8s_expand.clients.salt import cache
from metalk8s_expand.commands import arguments
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.config.settings import WRONG_ARGUMENTS
from metalk8s_expand.errors import ExpandError, SettingsError
from metalk8s_expand.parsing import scalars
from metalk8s_expand.runs.reports.history import summarize_run
from metalk8s_expand.runs.reports.render import render_report
from metalk8s_expand.runs.reports.storage import save_html_report
from metalk8s_expand.runs.reports.timeline import build_trace

TEXT = "text"
HTML = "html"
TRACE = "trace"
FORMATS = (TEXT, HTML, TRACE)


def report(
    ctx: CommandContext, run: str | None, form: object = None, content: bool = False
) -> Result | str:
    """Return the report of a run, by default of the last one, in one of ``FORMATS``.

    With ``html``, return the path of the page or its ``content``. Raises SettingsError without a
    report, or if an argument is wrong.
    """
    arguments.validate_flags(content=content)
    wanted = scalars.find_word(form or TEXT, FORMATS)
    if wanted not in FORMATS or (content and wanted != HTML):
        problem = "content=True needs format=html"
        if wanted not in FORMATS:
            problem = f"format is {form!r}: write {', '.join(FORMATS[:-1])} or {FORMATS[-1]}"
        raise SettingsError(WRONG_ARGUMENTS, problems=[problem])
    saved = cache.index_reports(ctx.opts)
    name = str(run) if run else next(reversed(saved), "")
    if name not in saved:
        raise SettingsError(
            f"there is no report {name!r}", hint="the runs are in: salt-run metalk8s_expand.status"
        )
    data = cache.load_report(saved[name])
    if data is None:
        raise ExpandError(
            f"the report {saved[name]} cannot be read",
            hint="show another one; the runs are in: salt-run metalk8s_expand.status",
        )
    if wanted == HTML:
        return _page(ctx, name, data, content)
    if wanted == TRACE:
        # A file for Perfetto must be JSON also without --out=json.
        return json.dumps(build_trace(data)) if ctx.for_people else build_trace(data)
    return ctx.render(render_report, data, exit_code=False)


def list_recent_runs(runs: Mapping[str, Path], newest: int) -> list[Result]:
    """Return the ``newest`` of these past runs with command, outcome and duration.

    ``runs`` are the files of the reports by run, the newest run last.
    """
    return [summarize_run(run, cache.load_report(runs[run])) for run in list(runs)[-newest:]]


def _page(ctx: CommandContext, name: str, data: Result, content: bool) -> Result | str:
    """Return the path or the content of a page. Make the page of a run that has none."""
    path = cache.locate_html_report(ctx.opts, name)
    if not path.is_file():
        path = save_html_report(ctx.opts, name, data)
    if content:
        return path.read_text(encoding="utf-8")
    return ctx.render(lambda page: str(page["page"]), {"page": str(path)})
