"""The report of a run as JSON and as text."""

from __future__ import annotations

import json

from metalk8s_expand.platform.console.text import render_text
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.runs.reports.render import render_report
from metalk8s_expand.runs.reports.report import NodeReport, Report, StepResult
from tests.fakes import run_reports

ERROR = DeployError(
    "state etcd failed", node="cp-1", hint="mend it", job="2024", log="/var/log/salt/master"
).as_dict()
FULL = Report(
    "r1",
    (
        NodeReport(
            "cp-1",
            (StepResult("register", 1.0, 0.25, True), StepResult("deploy", 1.3, 61.04, False, "d")),
            False,
            ERROR,
        ),
        NodeReport("worker-1", skipped="cp-1 failed"),
        NodeReport("worker-2"),
        NodeReport("worker-3", ok=False, error={"message": "no answer"}),
    ),
    0.0,
    62.345678,
    False,
    8,
    ("etcd has two members",),
    {
        "path": "/s/etcd-1-r1.db",
        "bytes": 3039264,
        "member": "cp-2",
        "copied_to": "/mnt/etcd-1-r1.db",
    },
)


def test_report_text_has_failures_nodes_and_notes() -> None:
    data = json.loads(json.dumps({**FULL.as_dict(), "command": "salt-run metalk8s_expand.expand"}))
    assert render_text(render_report(data)).splitlines() == [
        "run r1 FAILED after 1 min 02 s: 1 node done, 2 failed, 1 skipped",
        "",
        "Failures:",
        "  cp-1: state etcd failed",
        "    do next: mend it",
        "    job: 2024",
        "    log: /var/log/salt/master",
        "  worker-3: no answer",
        "",
        "Continue with: salt-run metalk8s_expand.expand",
        "",
        "node      result            steps  duration    longest step",
        "cp-1      FAILED in deploy  1      1 min 01 s  deploy (1 min 01 s)",
        "worker-3  FAILED            0",
        "worker-2  ok                0",
        "",
        "etcd snapshot: /s/etcd-1-r1.db (2.9 MiB, from cp-2), copied to /mnt/etcd-1-r1.db",
        "",
        "Notes:",
        "- worker-1 was skipped: cp-1 failed",
        "- etcd has two members",
    ]


def render_rows(report) -> list[str]:
    return [" ".join(line.split()) for line in render_text(render_report(report), 200).splitlines()]


def test_steps_are_counted_as_in_the_plan_and_states_are_omitted() -> None:
    rows = render_rows(run_reports.failed())

    assert "cp-1 ok 7 of 7 30.7 s prepare (18.8 s)" in rows
    assert any(row.startswith("cp-2 FAILED in deploy 4 of 7 ") for row in rows)
    assert not any("Run the minion" in row for row in rows)


def test_steps_of_an_earlier_release_are_counted_without_its_plan() -> None:
    report = run_reports.expansion()
    del report["nodes"][0]["planned_steps"]

    assert "cp-1 ok 8 30.7 s prepare (18.8 s)" in render_rows(report)


def test_stopped_node_has_not_failed() -> None:
    rows = render_rows(run_reports.stopped())

    assert rows[0].endswith("2 nodes added, 1 stopped, 1 skipped")
    assert any(row.startswith("worker-1 stopped 5 of 7 ") for row in rows)


def test_fleet_has_a_row_for_each_result() -> None:
    rows = [row for row in render_rows(run_reports.fleet(90)) if " of 7 up to " in row]

    assert len(rows) == 2


def test_report_text_of_success_is_one_line() -> None:
    assert (
        render_text(render_report(Report("r", (), 0.0, 1.0, True).as_dict()))
        == "run r succeeded after 1.0 s"
    )
