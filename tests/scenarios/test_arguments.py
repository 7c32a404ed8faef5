"""The spellings of arguments that the runner accepts, and its advice for the others."""

import pytest

from metalk8s_expand.commands.context import CommandContext
from tests.fakes.runner import load_runner
from tests.simulation.cluster import STANDALONE
from tests.simulation.examples import create_cluster, get_error

DRY_RUNS = [
    {"test": True},
    {"test": "yes"},
    {"dry_run": "True"},
    {"test": True, "dry_run": False},
    {"test": False, "dry_run": True},
]


@pytest.fixture
def cluster(tmp_path):
    cluster = create_cluster(tmp_path, STANDALONE, ())
    cluster.declare("w-1")
    return cluster


def index_remedies(result):
    assert get_error(result) == (2, "invalid-argument")
    return {problem["path"]: problem["remedy"] for problem in result["error"]["problems"]}


@pytest.mark.parametrize("function", ["expand", "add_node", "register"])
def test_dry_run_in_any_spelling_adds_nothing(cluster, function):
    for arguments in DRY_RUNS:
        assert cluster.call(function, "w-1", **arguments)["dry_run"] is True
    assert not cluster.kube.writes


def test_dry_run_in_any_spelling_removes_nothing(cluster):
    cluster.add()
    for arguments in DRY_RUNS:
        assert cluster.remove("w-1", **arguments)["dry_run"] is True
    assert not cluster.kube.writes

    result = cluster.remove("w-1", test="false", force="no", wait_s="0.5", drain_timeout_s="60")

    assert (result["retcode"], cluster.kube.node("w-1")) == (0, None)


def test_spelling_does_not_change_the_plan(cluster):
    node = {"nodes": "i-9", "address": "192.0.2.9"}
    plain = cluster.plan(**node, roles=["infra"], ssh={"port": 2222}, max_parallel=1)
    quoted = cluster.plan(**node, roles="infra", ssh={"port": "2222"}, max_parallel="1", test=True)
    assert quoted["digest"] == plain["digest"]


@pytest.mark.parametrize(
    ("command", "name", "values"),
    [
        ("request w-1", "test", [True]),
        ("work", "test", [True]),
        ("stop", "test", ["true"]),
        ("expand", "test", ["ture", ""]),
        ("plan", "preflight", ["x"]),
        ("expand", "dry_run", ["x"]),
        ("expand", "probe", ["x"]),
        ("expand", "confirm", ["x"]),
        ("expand", "skip_failed", ["w-2"]),
        ("plan w-1", "redeploy", ["x"]),
        ("expand w-1", "redeploy", ["x"]),
        ("status", "follow", ["x"]),
        ("status", "certificates", ["x"]),
        ("register w-1", "dry_run", ["None"]),
        ("remove_node w-1", "confirm", ["x"]),
        ("remove_node w-1", "dry_run", ["x"]),
        ("remove_node w-1", "force", ["x"]),
        ("remove_node w-1", "drain_timeout_s", ["soon"]),
        ("remove_node w-1", "wait_s", [-1]),
        ("expand", "wait_s", ["soon", -1, None, True]),
        ("stop", "wait_s", ["soon", -1, True]),
        ("plan", "max_parallel", [0, "two", True]),
        ("expand", "max_parallel", [0, "two", True]),
        ("logs w-1", "lines", [0, 1001, True, 1.5, None]),
        ("plan", "inventory", ["hosts.yaml"]),
        ("plan profile=worker", "inventory", ["hosts.yaml"]),
        ("add_node w-1", "inventory", ["hosts.yaml"]),
        ("expand", "inventory", ["hosts.yaml"]),
    ],
)
def test_invalid_argument_is_named(cluster, command, name, values):
    for value in values:
        error = cluster.run(f"{command} {name}={value}")["error"]

        assert (error["retcode"], name in error["text"]) == (2, True), value
    assert not cluster.kube.writes


@pytest.mark.parametrize(
    "command",
    [
        "plan profile=worker",
        "plan w-8,w-9 profile=worker",
        "plan redeploy=True",
        "expand redeploy=True",
        "add_node w-*",
        "manifest w-9",
        "logs w-9",
        "logs w-*",
    ],
)
def test_command_needs_the_name_of_its_node(cluster, command):
    assert (cluster.run(command)["retcode"], cluster.kube.writes) == (2, [])


def test_removal_names_all_wrong_arguments(cluster):
    """``remove_node 0012`` reaches the function as 12, which is the name of another node."""
    cluster.declare_like("w-1", "12")

    text = cluster.remove(node=12, wait_s="soon", force="x")["error"]["text"]

    assert all(part in text for part in ("node: ", "wait_s", "force"))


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
def test_advice_fits_a_word_without_a_name(cluster, function, word, advice):
    assert advice in index_remedies(cluster.call(function, "w-9", word))["argument 2"]


@pytest.mark.parametrize(
    ("options", "retcode"),
    [
        ({"output_file": "dry_run=True"}, 2),
        ({"log_file": "/var/log/salt/test=True"}, 2),
        ({"output": "confirm=True"}, 2),
        ({"profiling_path": "worker"}, 2),
        ({"output_file": "date=today.json", "profiling_path": "/tmp/stats"}, 0),
    ],
)
def test_argument_that_an_option_of_salt_run_has_taken_is_rejected(cluster, options, retcode):
    cluster.add()
    cluster.opts.update({"__cli": "salt-run", "fun": "metalk8s_expand.remove_node"})
    cluster.opts.update({"output": "json", **options})

    assert cluster.remove("w-1")["retcode"] == retcode
    assert cluster.is_removed("w-1") == (retcode == 0)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"kubeconfig": "/nonexistent"}, (4, "kubeconfig-unreadable")),
        ("keep_reports:20", (2, "invalid-master-config")),
        ([{"keep_reports": 20}], (2, "invalid-master-config")),
    ],
)
def test_real_context_uses_the_options_of_the_master(cluster, options, error):
    opts = {**cluster.opts, "metalk8s_expand": options}
    runner = load_runner(opts, lambda: CommandContext.from_opts(opts))

    assert get_error(runner.plan()) == error
