"""The exit code of a run follows from its nodes' results."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.runs.operation import Operation
from metalk8s_expand.runs.output.progress import Progress
from metalk8s_expand.runs.reports.report import NodeReport
from tests.fakes.clock import FakeClock


def reported(name: str, retcode: int = 0, skipped: str | None = None) -> NodeReport:
    error = {"retcode": retcode, "message": "m"} if retcode else None
    return NodeReport(name, (), error is None and skipped is None, error, skipped)


def operation(*notes: str) -> Operation:
    run: Any = SimpleNamespace(progress=Progress({}, FakeClock()))  # type: ignore[arg-type]
    return Operation(run, Settings({}), notes=[*notes])


@pytest.mark.parametrize(
    ("nodes", "closing", "retcode"),
    [
        ((), (), 0),
        ((reported("a"), reported("b")), (), 0),
        ((reported("a"), reported("b", 7), reported("c", 6)), (), 7),
        ((reported("a"),), ("CoreDNS: 0 of 2",), 8),
        ((reported("a", 4),), ("CoreDNS: 0 of 2",), 4),
        ((reported("a", skipped="unreachable"),), (), 0),
        ((reported("a", 10), reported("b", 8)), (), 8),
    ],
)
def test_retcode_of_run_follows_from_its_nodes(
    nodes: tuple[NodeReport, ...], closing: tuple[str, ...], retcode: int
) -> None:
    finished = operation("a note")
    finished.problems += closing
    found = finished.build_report(nodes)
    assert (found.retcode, found.ok) == (retcode, retcode == 0)
    assert found.notes[0] == "a note"
    assert set(closing) <= set(found.notes)
    assert any("unreachable" in str(note) for note in found.notes) is any(
        item.skipped for item in nodes
    )


@pytest.mark.parametrize(
    ("nodes", "retcode"),
    [
        ((reported("a"),), 10),
        ((reported("a"), reported("b", skipped="the run was stopped")), 10),
        ((reported("a", 10),), 10),
        ((reported("a", 10), reported("b", 6)), 6),
    ],
)
def test_retcode_of_stopped_run_is_10_unless_node_failed(
    nodes: tuple[NodeReport, ...], retcode: int
) -> None:
    assert operation().build_report(nodes, stopped=True).retcode == retcode
