"""A rendered report does not repeat the plan's predictions as if they were still to come."""

from __future__ import annotations

import pytest

from metalk8s_expand.platform.console.text import render_text
from metalk8s_expand.runs.reports import current_notes
from metalk8s_expand.runs.reports.render import render_report
from tests.fakes import run_reports

PREDICTION = "what the plan said"


@pytest.fixture
def render():
    """Return a function that renders a report whose only note has a given code."""

    def render_with_note(report, code):
        report["notes"] = [PREDICTION]
        report["note_details"] = [{"code": code, "node": None, "message": PREDICTION}]
        return render_text(render_report(report), 200)

    return render_with_note


@pytest.mark.parametrize("code", current_notes.ANNOUNCEMENT_CODES)
def test_announcement_is_omitted(render, code):
    assert PREDICTION not in render(run_reports.expansion(), code)


def test_other_warning_stays(render):
    assert PREDICTION in render(run_reports.expansion(), "general")


def test_even_member_count_becomes_a_fact(render):
    output = render(run_reports.failed(), current_notes.EVEN_MEMBERS_CODE)

    assert "etcd has 2 members, which tolerate no more failures than 1 member;" in output
    assert PREDICTION not in output


@pytest.mark.parametrize("is_known", [True, False])
def test_even_member_count_that_is_not_reached_stays_a_prediction(render, is_known):
    report = run_reports.expansion()
    if not is_known:
        report["cluster"]["after"] = None

    assert PREDICTION in render(report, current_notes.EVEN_MEMBERS_CODE)


def test_warning_about_finalizers_applies_until_the_node_is_gone(render):
    code = current_notes.FINALIZERS_CODE
    assert PREDICTION not in render(run_reports.removal(), code)
    assert PREDICTION in render({**run_reports.removal(), "removed": None}, code)
