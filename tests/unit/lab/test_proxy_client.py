"""Test what the lab's client of the API proxy counts as a disruption."""

import json
from contextlib import nullcontext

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


@pytest.mark.parametrize("is_starved", [False, True])
@pytest.mark.parametrize(
    ("failures", "restarts", "may_be_starvation"),
    [
        ([f"a: {TimeoutError()!r}"], [], True),
        ([f"a: {ConnectionResetError()!r}"], [], False),
        ([f"slow: {ConnectionResetError()!r}"], [], True),
        ([f"slow: {ConnectionRefusedError()!r}"], [], False),
        ([f"slow-etcd: {ConnectionResetError()!r}"], [], True),
        ([f"stopping: {ConnectionResetError()!r}"], [], False),
        ([], ["a: kube-scheduler[1]"], True),
    ],
)
def test_only_effects_of_starvation_are_excused(is_starved, failures, restarts, may_be_starvation):
    load = disruption.STARVING_LOAD if is_starved else 0
    reasons = {
        "slow": "Layer7 timeout",
        "slow-etcd": "Layer7 wrong status, code: 500, check duration: 2006ms",
        "stopping": "Layer7 wrong status, code: 500, check duration: 8ms",
    }
    logs = {host: [f"Server apiserver/a is DOWN, reason: {text}"] for host, text in reasons.items()}
    observed = disruption.Disruption(1, failures, restarts, load, logs)

    with nullcontext() if is_starved and may_be_starvation else pytest.raises(AssertionError):
        disruption.assert_unnoticed(observed)
