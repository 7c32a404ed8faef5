"""Test what the lab's client of the API proxy counts as a disruption."""

import json

import mock
import pytest

from tests.lab import disruption, proxy_client


@pytest.fixture
def run_client(capsys):
    """Return a function that plays steps of ten seconds: a connection's error, and the processes."""

    def run(*steps):
        position = 0

        def wait(*_):
            nonlocal position
            if position == len(steps) - 1:
                return [["stdin"]]
            position += 1
            return [[]]

        with mock.patch.multiple(
            proxy_client,
            select=mock.Mock(select=wait),
            time=mock.Mock(monotonic=lambda: 10 * position),
            read_proxy_log=lambda _: [],
            connect=lambda _: steps[position][0],
            list_controllers=lambda: steps[position][1],
        ):
            proxy_client.main(0)
        return json.loads(capsys.readouterr().out.splitlines()[-1])

    return run


def test_failures_count_once_the_proxy_has_worked(run_client):
    counts = run_client(*((error, []) for error in ("blank", "blank", None, "refused", None)))

    assert (counts["successes"], counts["failures"]) == (2, ["refused"])


@pytest.mark.parametrize(
    ("processes", "exits"),
    [
        pytest.param(["a", "a", "a"], 0, id="undisturbed"),
        pytest.param(["a", "b"], 1, id="restarted"),
        pytest.param(["", "a", "b"], 0, id="new master starts up"),
        pytest.param(["", "a", "a", "a", ""], 1, id="master that joined earlier"),
    ],
)
def test_exits_of_established_controllers_count(run_client, processes, exits):
    counts = run_client(*((None, names.split()) for names in processes))

    assert len(counts["exits"]) == exits


@pytest.mark.parametrize(
    ("successes", "failures", "restarts"),
    [
        (1, [f"a: {TimeoutError()!r}"], []),
        (1, [f"a: {ConnectionResetError()!r}"], []),
        (1, [], ["a: kube-scheduler[1]"]),
        (0, [], []),
    ],
)
def test_no_disruption_is_excused(successes, failures, restarts):
    with pytest.raises(AssertionError):
        disruption.assert_unnoticed(disruption.Disruption(successes, failures, restarts))
