"""``make compare`` is only of use if a recording changes with the product, and with nothing else."""

import mock
import pytest

from metalk8s_expand.runs.output.progress import Progress
from tests.simulation.cluster import METALK8S
from tests.simulation.recording import record_case

pytestmark = [pytest.mark.heavy, pytest.mark.no_cover]


def test_recording_is_repeatable_and_shows_a_dropped_event():
    first, second = (record_case(METALK8S, "remove_worker") for _ in range(2))
    with mock.patch.object(Progress, "event"):
        changed = record_case(METALK8S, "remove_worker")

    assert first == second
    assert [name for name in first if changed[name] != first[name]] == [
        "remove_worker.metalk8s.json"
    ]
