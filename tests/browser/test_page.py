"""Test the HTML report in Chromium: console errors, network requests, accessibility, overflow.

Set ``PICTURES=DIRECTORY`` to save a screenshot of each report, and its printed version as a PDF.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from metalk8s_expand.runs.reports.html_report import render_html
from tests.browser import axe, chromium
from tests.browser.chromium import Tab
from tests.fakes import run_reports

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(chromium.program() is None, reason="Chromium is absent: make browser"),
]

DESKTOP, PHONE, A4 = 1200, 390, 700
OPEN = "document.querySelectorAll('details').forEach(part => { part.open = true })"
CHECK = """axe.run(document, {resultTypes: ['violations']}).then(result => result.violations.map(
    item => [item.id, item.help, item.nodes.slice(0, 3).map(node => node.html.slice(0, 200))]))"""
# How far the page overflows horizontally. Tables do not count, because they scroll on their own.
OVERFLOW = "document.documentElement.scrollWidth - document.documentElement.clientWidth"


def hostile() -> dict[str, Any]:
    """Return a report with HTML markup injected into its names and messages."""
    stored = json.dumps(run_reports.failed())
    for name in ("worker-1", "cp-2", "SIGTERM", "/snapshots/etcd-1.db"):
        stored = stored.replace(name, "<script>document.title = 1</script><img src=x onerror=x()>")
    report: dict[str, Any] = json.loads(stored)
    return report


REPORTS = {
    "four": run_reports.expansion,
    "phases": run_reports.with_phases,
    "failed": run_reports.failed,
    "stopped": run_reports.stopped,
    "removal": run_reports.removal,
    "fleet": run_reports.fleet,
    "hostile": hostile,
}


@pytest.fixture(scope="module")
def tab() -> Iterator[Tab]:
    with chromium.browser() as opened:
        yield opened


@pytest.fixture(scope="module")
def checker() -> str:
    return axe.script()


@pytest.fixture(scope="module")
def pages(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Render each report as HTML, and return the paths by name."""
    folder = tmp_path_factory.mktemp("pages")
    paths = {}
    for name, build_report in REPORTS.items():
        paths[name] = folder / f"{name}.html"
        paths[name].write_text(render_html(build_report()), encoding="utf-8")
    return paths


def keep(tab: Tab, name: str) -> None:
    """Save a screenshot if ``PICTURES`` is set."""
    folder = os.environ.get("PICTURES")
    if folder:
        Path(folder).mkdir(parents=True, exist_ok=True)
        tab.screenshot(Path(folder) / f"{name}.png")


@pytest.mark.parametrize(
    ("width", "dark"), [(DESKTOP, False), (DESKTOP, True), (PHONE, False), (PHONE, True)],
    ids=["desktop light", "desktop dark", "phone light", "phone dark"],
)  # fmt: skip
@pytest.mark.parametrize("name", REPORTS)
def test_report_has_no_errors_or_accessibility_violations(
    tab: Tab, pages: dict[str, Path], checker: str, name: str, width: int, dark: bool
) -> None:
    tab.messages.clear()
    tab.requested.clear()
    tab.show(pages[name], width, dark)
    keep(tab, f"{name}-{width}{'-dark' if dark else ''}")
    assert tab.messages == []
    assert tab.requested == [pages[name].as_uri()]
    assert tab.evaluate(OVERFLOW) <= 0
    # A fleet's tables have thousands of similar cells, which axe would check one by one.
    if name != "fleet":
        tab.evaluate(OPEN)
        assert tab.evaluate(OVERFLOW) <= 0
    tab.evaluate(f"{checker}; 0")
    assert tab.evaluate(CHECK) == []


def test_report_of_a_large_fleet_loads_quickly(tab: Tab, pages: dict[str, Path]) -> None:
    tab.show(pages["fleet"], DESKTOP)
    load_time_ms = tab.evaluate("performance.getEntriesByType('navigation')[0].domComplete")
    # The limit is generous because the machine may be busy.
    assert load_time_ms < 15_000


def test_markup_in_host_names_is_not_executed(tab: Tab, pages: dict[str, Path]) -> None:
    tab.show(pages["hostile"], DESKTOP)
    assert tab.evaluate("document.querySelectorAll('script, img').length") == 0
    assert "Expansion" in tab.evaluate("document.title")
    assert "<script>document.title = 1</script>" in tab.evaluate("document.body.innerText")


def test_keyboard_reaches_the_folded_table(tab: Tab, pages: dict[str, Path]) -> None:
    tab.show(pages["failed"], DESKTOP)
    focused = []
    for _ in range(2):
        for kind in ("rawKeyDown", "keyUp"):
            tab.call("Input.dispatchKeyEvent", type=kind, key="Tab", code="Tab",
                     windowsVirtualKeyCode=9)  # fmt: skip
        focused.append(tab.evaluate("document.activeElement.tagName"))
    assert focused == ["DIV", "SUMMARY"]


@pytest.mark.parametrize("name", ["failed", "fleet"])
def test_printed_report_fits_a4(
    tab: Tab, pages: dict[str, Path], tmp_path: Path, name: str
) -> None:
    tab.show(pages[name], A4, dark=True, media="print")
    assert tab.evaluate(OVERFLOW) <= 0
    # The printed report has a white background even in dark mode.
    assert tab.evaluate("getComputedStyle(document.body).backgroundColor") == "rgb(255, 255, 255)"
    folder = Path(os.environ.get("PICTURES") or tmp_path)
    tab.pdf(folder / f"{name}.pdf")
    printed = (folder / f"{name}.pdf").read_bytes()
    assert b"/MediaBox [0 0 594.95996 841.91998]" in printed or b"/MediaBox [0 0 595" in printed
