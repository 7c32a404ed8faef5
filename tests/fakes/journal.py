"""The journal of a run on a fake API server."""

from __future__ import annotations

import mock

from metalk8s_expand.runs.journal.record import JournalRecord
from metalk8s_expand.runs.journal.writer import JournalWriter
from tests.fakes.kube import FakeKube


def watch_writer():
    """Return a mock that wraps a real journal, to show how a run calls it."""
    journal = writer(FakeKube())
    spy = mock.Mock(wraps=journal)
    type(spy).record = property(lambda _: journal.record)
    return spy


def writer(kube: FakeKube, epoch: int = 7, run: str = "r1") -> JournalWriter:
    """Return the real journal of a run on a fake API server."""
    record = JournalRecord(run, "expand", "boot", epoch, kube.clock.now())
    return JournalWriter(kube, record, kube.clock)
