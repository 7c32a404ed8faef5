"""Test how reports are stored, and how ``report`` finds and formats them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.commands import report as report_command
from metalk8s_expand.commands.context import CommandContext
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.runs.reports.html_report import render_html
from metalk8s_expand.runs.reports.storage import save_report
from tests.fakes import run_reports


def build_context(tmp_path: Path, **opts: Any) -> CommandContext:
    """Return the context of a command that only reads files on the master."""
    unused: Any = None
    options = {"cachedir": str(tmp_path), **opts}
    return CommandContext(options, unused, unused, unused, unused)


def save(ctx: CommandContext, report: dict[str, Any]) -> dict[str, Any]:
    """Save a report as the active run does."""
    return save_report(ctx.opts, report)


def test_run_saves_html_next_to_its_json_report(tmp_path: Path) -> None:
    ctx = build_context(tmp_path)
    saved = save(ctx, run_reports.expansion())
    page, log = Path(saved["page"]), Path(saved["log"])
    assert (page.parent, page.name) == (log.parent, "report-20261129090824.html")
    assert page.stat().st_mode & 0o777 == 0o600
    assert page.read_text(encoding="utf-8") == render_html(run_reports.expansion())
    assert json.loads(log.read_text(encoding="utf-8"))["page"] == str(page)
    assert list(cache.index_reports(ctx.opts)) == ["20261129090824"]


def test_failure_to_write_html_becomes_a_note(tmp_path: Path) -> None:
    def fail(*arguments: object) -> Path:
        raise OSError(28, "No space left on device")

    with mock.patch.object(cache, "save_html_report", fail):
        ctx = build_context(tmp_path)
        saved = save(ctx, run_reports.expansion())
        assert "page" not in saved
        [note] = [note for note in saved["notes"] if "HTML report was not written" in note]
        assert "No space left on device" in note
        assert note in report_command.report(ctx, None)["notes"]  # type: ignore[index]


def test_only_the_newest_html_reports_are_kept(tmp_path: Path) -> None:
    with mock.patch.object(cache, "MAX_STORED_HTML_REPORTS", 2):
        for run in ("3", "1", "2", "4"):
            cache.save_html_report({"cachedir": str(tmp_path)}, run, "page")
        kept = sorted(
            path.name for path in cache.ensure_directory({"cachedir": str(tmp_path)}).iterdir()
        )
        assert kept == ["report-3.html", "report-4.html"]


@pytest.mark.parametrize("opts", [{}, {"__cli": "salt-run"}])
def test_report_returns_path_and_content_of_the_html_file(
    tmp_path: Path, opts: dict[str, Any]
) -> None:
    ctx = build_context(tmp_path, **opts)
    cache.save_report(ctx.opts, run_reports.removal())
    path = str(cache.locate_html_report(ctx.opts, "20261130010000"))
    key = "text" if opts else "page"
    result = dict(report_command.report(ctx, None, "html"))
    # The result selects our outputter if Salt finds it, as it does with the wheel installed.
    result.pop("outputter", None)
    assert result == {key: path}
    assert report_command.report(ctx, None, "html", content=True) == render_html(
        run_reports.removal()
    )
    assert Path(path).is_file()


def test_trace_is_json_on_a_terminal_and_for_programs(tmp_path: Path) -> None:
    cache.save_report({"cachedir": str(tmp_path)}, run_reports.failed())
    data = report_command.report(build_context(tmp_path), None, "trace")
    text = report_command.report(build_context(tmp_path, __cli="salt-run"), None, "trace")
    assert json.loads(str(text)) == data
    assert data["displayTimeUnit"] == "ms"  # type: ignore[index]


@pytest.mark.parametrize(
    ("format_name", "content", "problem"),
    [("pdf", False, "format is 'pdf': use text, html or trace"),
     ("trace", True, "content=True needs format=html"), ("html", "no", "content: is not a boolean")],
)  # fmt: skip
def test_wrong_format_is_rejected(
    tmp_path: Path, format_name: str, content: Any, problem: str
) -> None:
    with pytest.raises(SettingsError) as caught:
        report_command.report(build_context(tmp_path), None, format_name, content)
    assert problem in str(caught.value)


def test_copy_of_snapshot_on_the_same_host_warns_in_text_and_html(tmp_path: Path) -> None:
    report = run_reports.expansion()
    report["snapshot"] |= {"copied_to": "/mnt/etcd-1.db", "warning": "its mount is missing"}
    ctx = build_context(tmp_path, __cli="salt-run")
    cache.save_report(ctx.opts, report)
    assert "Warning: its mount is missing" in str(report_command.report(ctx, None))
    assert "its mount is missing" in str(report_command.report(ctx, None, "html", content=True))
