"""Tests of a missing or failing event bus, which does not delay a run.

The functional tests use a real bus.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import mock
import pytest

from metalk8s_expand.platform.salt.event_bus import EventBus

OPTS = {"sock_dir": "/run/salt"}


@pytest.fixture
def fire() -> Iterator[mock.Mock]:
    """Return what Salt's event client does with an event."""
    with mock.patch("salt.utils.event.get_master_event") as connect:
        yield connect.return_value.fire_event
    assert connect.return_value.destroy.call_count == connect.call_count


@pytest.mark.parametrize(
    "outcome", [OSError("no socket"), RuntimeError("this event loop is already running"), False]
)
def test_failed_bus_gets_no_events_for_a_while(fire: mock.Mock, outcome: Any) -> None:
    fire.side_effect = [outcome, outcome]
    bus = EventBus(OPTS)
    assert [bus.fire(tag, {}) for tag in "abc"] == [False] * 3
    assert [call.args[1] for call in fire.call_args_list] == ["a"]
    bus._suspended_until = 0.0
    assert bus.fire("d", {}) is False
    assert [call.args[1] for call in fire.call_args_list] == ["a", "d"]


def test_working_bus_gets_all_events(fire: mock.Mock) -> None:
    fire.return_value = True
    assert all(EventBus(OPTS).fire(tag, {}) for tag in "abc")
    assert [call.args[1] for call in fire.call_args_list] == ["a", "b", "c"]
