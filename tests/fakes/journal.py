"""The journal of a run in memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from metalk8s_expand.runs.journal.record import JournalRecord
from metalk8s_expand.runs.journal.writer import JournalWriter
from tests.fakes.kube import FakeKube


@dataclass
class FakeJournal:
    """Records calls in order. ``fail`` is called before each step and may raise to reject it."""

    written: list[tuple[str, ...]] = field(default_factory=list)
    fail: Callable[[str, str], None] = lambda node, step: None
    record = JournalRecord("r1", "expand", "boot", 1, 0.0)

    @contextmanager
    def batch_writes(self) -> Iterator[None]:
        yield

    def flush_if_due(self) -> None:
        """Every entry is written at once."""

    def step_started(self, node: str, step: str, disables_node: bool = False) -> None:
        self.fail(node, step)
        self.written.append(("step_started", node, step))

    def job_started(self, node: str, job: str) -> None:
        self.written.append(("job_started", node, job))

    def work_deferred(self, node: str, kinds) -> None:
        assert not kinds, "these tests deploy without adjustments"

    def update_checks(self, due=(), passed=()) -> None:
        """No later run reads this journal."""

    def node_created(self, node: str) -> None:
        self.written.append(("node_created", node))

    def forget_created_node(self, node: str) -> None:
        self.written.append(("forget_created_node", node))

    def clear_unfinished(self, node: str) -> None:
        self.written.append(("clear_unfinished", node))

    def node_stopped(self, node: str) -> None:
        self.written.append(("node_stopped", node))

    def node_finished(self, node: str, failure: str = "") -> None:
        self.written.append(("node_finished", node, failure))


def writer(kube: FakeKube, epoch: int = 7, run: str = "r1") -> JournalWriter:
    """Return the real journal of a run on a fake API server."""
    record = JournalRecord(run, "expand", "boot", epoch, kube.clock.now())
    return JournalWriter(kube, record, kube.clock)
