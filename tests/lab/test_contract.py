"""The runner's results and events still have every key that the newest release had."""

from __future__ import annotations

import pytest

from tests.lab import contracts
from tests.lab.snapshots import keeps
from tests.lab.standalone import expanded

pytestmark = keeps(expanded)


@pytest.mark.parametrize(("call", "released"), contracts.load_calls())
def test_result_keeps_its_keys(call, released):
    contracts.assert_result_keeps_its_keys(released, call)


def test_events_keep_their_tags_and_keys():
    contracts.assert_events_keep_their_keys()
