"""Test the spellings of arguments that the runner accepts, and its advice for the others."""

import pytest

from tests.fakes.runner import load_runner
from tests.simulation.removal import create_cluster

DRY_RUNS = [
    {"test": True},
    {"test": "yes"},
    {"dry_run": "True"},
    {"test": True, "dry_run": False},
    {"test": False, "dry_run": True},
]


@pytest.fixture
def calls(make_runner, jobs_of):
    runner = make_runner()
    jobs_of(runner)
    return runner


@pytest.fixture
def plugin(calls):
    return load_runner(calls.opts, lambda: calls.ctx)


def list_problems(result):
    assert (result["retcode"], result["error"]["code"]) == (2, "invalid-argument")
    return {problem["path"]: problem["remedy"] for problem in result["error"]["problems"]}


@pytest.mark.parametrize("function", ["expand", "add_node", "register"])
def test_dry_run_in_any_spelling_adds_nothing(plugin, calls, function):
    for arguments in DRY_RUNS:
        assert getattr(plugin, function)("w-1", **arguments)["dry_run"] is True
    assert not calls.cluster.kube.writes


def test_dry_run_in_any_spelling_removes_nothing(tmp_path, simulation):
    cluster = create_cluster(tmp_path)
    for arguments in DRY_RUNS:
        assert cluster.remove("w-1", **arguments)["dry_run"] is True
    assert cluster.kube.node("w-1")

    result = cluster.remove("w-1", test="false", force="no", wait_s="0.5", drain_timeout_s="60")

    assert (result["retcode"], cluster.kube.node("w-1")) == (0, None)


@pytest.mark.parametrize(
    ("function", "args", "test"),
    [
        ("request", ["w-1"], True),
        ("work", [], True),
        ("stop", [], "true"),
        ("expand", [], "ture"),
        ("expand", [], ""),
    ],
)
def test_dry_run_that_cannot_be_honored_is_rejected(plugin, calls, function, args, test):
    assert list(list_problems(getattr(plugin, function)(*args, test=test))) == ["test"]
    assert not calls.cluster.kube.writes


def test_spelling_does_not_change_the_plan(plugin):
    node = {"nodes": "i-9", "address": "192.0.2.9"}
    plain = plugin.plan(**node, roles=["infra"], ssh={"port": 2222}, max_parallel=1)
    quoted = plugin.plan(**node, roles="infra", ssh={"port": "2222"}, max_parallel="1", test=True)
    assert quoted["digest"] == plain["digest"]


@pytest.mark.parametrize(
    ("function", "word", "advice"),
    [
        ("add_node", "192.0.2.9", "address=192.0.2.9"),
        ("manifest", "192.0.2.9", "address=192.0.2.9"),
        ("expand", "192.0.2.9", "add_node"),
        ("expand", "w-2", "commas"),
        ("remove_node", "w-2", "commas"),
        ("logs", "yes", "one node"),
        ("stop", "now", "NAME=VALUE"),
    ],
)
def test_advice_fits_a_word_without_a_name(plugin, function, word, advice):
    assert advice in list_problems(getattr(plugin, function)("w-9", word))["argument 2"]


@pytest.mark.parametrize(
    ("function", "arguments"),
    [("plan", {}), ("plan", {"profile": "worker"}), ("add_node", {"node": "w-1"}), ("expand", {})],
)
def test_unknown_argument_is_named(plugin, function, arguments):
    result = getattr(plugin, function)(inventory="hosts.yaml", **arguments)
    assert list(list_problems(result)) == ["inventory"]
