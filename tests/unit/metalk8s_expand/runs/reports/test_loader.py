"""Reports of earlier releases lack keys, and must still load."""

import json

import pytest

from metalk8s_expand.platform.console.text import render_text
from metalk8s_expand.runs.reports.html_report import render_html
from metalk8s_expand.runs.reports.loader import load_report
from metalk8s_expand.runs.reports.render import render_report
from metalk8s_expand.runs.reports.trace import build_trace
from tests.extension import ROOT
from tests.fakes import run_reports

STORED_REPORTS = sorted(ROOT.glob("tests/contract/*/stored/report-*.json"))


def test_minimal_report_renders_in_every_format():
    step = {"name": "deploy", "started": 100.0, "elapsed": 2.0, "ok": False}
    node = {"name": "w-1", "ok": False, "steps": [step], "error": {"text": "it broke"}}
    report = {"id": "r1", "ok": False, "retcode": 8, "elapsed": 3.0, "nodes": [node]}

    assert "w-1: it broke" in render_text(render_report(report))
    assert "it broke" in render_html(report)
    assert build_trace(load_report(report))["traceEvents"][-1]["ts"] == 0


@pytest.mark.parametrize("missing", ["command", "plan"])
def test_removal_is_identified_by_its_plan_or_its_command(missing):
    stored = run_reports.removal()
    del stored[missing]

    assert [node.outcome for node in load_report(stored).nodes] == ["removed"]
    assert "Removal: 1 node removed" in render_html(stored)


def test_argument_does_not_turn_a_reboot_into_a_removal():
    stored = run_reports.removal()
    del stored["plan"]
    stored["command"] = "salt-run metalk8s_expand.reboot_node cp-2 sls=remove_node_cache"
    stored["rebooted_nodes"] = ["cp-2"]

    assert [node.outcome for node in load_report(stored).nodes] == ["rebooted"]


@pytest.mark.parametrize("path", STORED_REPORTS, ids=lambda path: path.name)
def test_report_of_an_earlier_release_renders_in_every_format(path):
    report = json.loads(path.read_text())

    trace = str(build_trace(load_report(report)))
    outputs = [render_text(render_report(report)), render_html(report), trace]

    names = [report["id"], *(node["name"] for node in report["nodes"])]
    assert all(name in output for name in names for output in outputs)
    assert report == json.loads(path.read_text())
