"""Collect the returns of every machine that has a minion ID."""

import mock
import pytest

from metalk8s_expand.platform.salt import minions
from tests.fakes.clock import FakeClock


@pytest.mark.parametrize(
    ("arrivals", "expected"),
    [
        ([(0.1, "a"), (0.2, "b"), (1.9, "a")], {"a": [0.1, 1.9], "b": [0.2]}),
        ([(8.0, "a"), (16.0, "b"), (17.0, "b")], {"a": [8.0], "b": [16.0, 17.0]}),
        ([(0.1, "a"), (0.2, "stranger"), (30.0, "b")], {"a": [0.1]}),
    ],
)
def test_job_outlasts_the_first_return_of_each_minion(arrivals, expected):
    clock = FakeClock()
    start, pending = clock.monotonic(), list(arrivals)

    def read():
        if pending and clock.monotonic() - start >= pending[0][0]:
            seconds, name = pending.pop(0)
            yield name, seconds

    with mock.patch.object(minions, "time", clock), mock.patch.object(minions, "JobReturns") as job:
        job.return_value.read = read
        client = minions.Minions({"conf_file": "master"})
        assert client.collect_all_returns(["a", "b"], "test.ping", timeout_s=10) == expected
