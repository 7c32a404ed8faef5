"""Reports of earlier releases lack keys, and must still load."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from metalk8s_expand.platform.console.text import render_text
from metalk8s_expand.runs.reports.html_report import render_html
from metalk8s_expand.runs.reports.node_outcomes import NodeOutcome, classify_nodes
from metalk8s_expand.runs.reports.render import render_report
from metalk8s_expand.runs.reports.schema import load_report
from metalk8s_expand.runs.reports.timeline import build_trace
from tests.extension import ROOT
from tests.fakes import run_reports

STORED_REPORTS = sorted(ROOT.glob("tests/contract/*/stored/report-*.json"))


def test_minimal_report_renders_in_every_format() -> None:
    step = {"name": "deploy", "started": 100.0, "elapsed": 2.0, "ok": False}
    node = {"name": "w-1", "ok": False, "steps": [step], "error": {"text": "it broke"}}
    report = {"id": "r1", "ok": False, "retcode": 8, "elapsed": 3.0, "nodes": [node]}

    assert "w-1: it broke" in render_text(render_report(report))
    assert "it broke" in render_html(report)
    assert build_trace(report)["traceEvents"][-1]["ts"] == 0


def test_unchanged_nodes_do_not_depend_on_the_wording_of_notes() -> None:
    report = load_report({"unchanged_nodes": ["w-1"], "notes": ["w-2: nothing to change"]})

    assert report["unchanged_nodes"] == ["w-1"]


def test_unchanged_nodes_of_older_report_come_from_its_notes() -> None:
    report = load_report({"notes": ["w-1: nothing to change", "etcd has two members"]})

    assert report["unchanged_nodes"] == ["w-1"]


def test_removal_is_identified_by_its_plan() -> None:
    report = load_report({**run_reports.removal(), "command": "any command"})

    assert classify_nodes(report) == {"cp-2": NodeOutcome.REMOVED}


def test_removal_without_a_plan_is_identified_by_its_command() -> None:
    stored = run_reports.removal()
    del stored["plan"]

    assert classify_nodes(load_report(stored)) == {"cp-2": NodeOutcome.REMOVED}


@pytest.mark.parametrize("path", STORED_REPORTS, ids=lambda path: path.name)
def test_report_of_an_earlier_release_renders_in_every_format(path: Path) -> None:
    report = json.loads(path.read_text())

    outputs = [render_text(render_report(report)), render_html(report), str(build_trace(report))]

    names = [report["id"], *(node["name"] for node in report["nodes"])]
    assert all(name in output for name in names for output in outputs)
