"""A minion is reachable if its key is accepted and it responds to one of two pings."""

from __future__ import annotations

from typing import Any

import mock

from metalk8s_expand.platform.salt import minions as salt_minions
from metalk8s_expand.platform.salt.minions import Silence, find_unreachable_minions
from tests.fakes.minions import FakeMinions, live_minions


def unreached(minions: FakeMinions, *names: str) -> dict[str, str]:
    return find_unreachable_minions(minions, names)  # type: ignore[arg-type]


def test_unreachable_minion_is_reported_with_reason() -> None:
    minions = live_minions()
    minions.without_key = {"a"}
    minions.answers = {"b": "Minion did not return.", "c": False}
    assert unreached(minions, "a", "b", "c", "d") == {
        "a": Silence.NO_KEY,
        "b": Silence.NO_RESPONSE,
        "c": Silence.NO_RESPONSE,
    }
    assert [names for names, _, _ in minions.asked] == [["b", "c", "d"], ["b", "c"]]


def test_minion_may_miss_first_ping() -> None:
    minions = FakeMinions()
    minions.every = lambda name: len(minions.asked) == 2
    assert unreached(minions, "a") == {}


def test_reached_minions_get_one_job() -> None:
    minions = live_minions()
    assert unreached(minions, "a", "b") == {}
    assert minions.asked == [(["a", "b"], "test.ping", [])]
    assert unreached(minions) == {}
    assert len(minions.asked) == 1
    with mock.patch.object(salt_minions, "BATCH_SIZE", 2):
        asked: Any = minions.asked
        asked.clear()
        unreached(minions, "a", "b", "c")
        assert [names for names, _, _ in asked] == [["a", "b"], ["c"]]
