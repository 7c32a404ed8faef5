"""What an operator can still see after a command has failed."""

import errno
import json

import mock
import pytest
from salt.exceptions import SaltClientError, SaltRenderError

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.salt import capacity, minions
from metalk8s_expand.platform.salt.capacity import ensure_space
from metalk8s_expand.platform.salt.running_jobs import RunnerProcess
from metalk8s_expand.runs.locking import holder
from metalk8s_expand.runs.reports import storage
from metalk8s_expand.runs.reports.html_report import render_html
from tests.simulation import situations
from tests.simulation.cluster import METALK8S

pytestmark = pytest.mark.heavy

SECRET = "hunter2"


@pytest.fixture
def operator(tmp_path):
    return situations.create_operator(tmp_path, METALK8S)


def list_exit_codes(cluster):
    return [entry["retcode"] for entry in cluster.call("status")["history"]]


def render_report(cluster):
    """Return the latest report as JSON, HTML and text."""
    with mock.patch.dict(cluster.opts, {"__cli": "salt-run"}):
        text = cluster.call("report")["text"]
    report = cluster.call("report")
    return json.dumps(report), render_html(report), text


@pytest.mark.parametrize(
    "command",
    ["expand w-2", "expand w-9", "remove_node boot", "remove_node w-1 forse=True", "prepare w-2"],
)
def test_refused_run_is_the_latest_until_another_finishes(cluster, command):
    cluster.declare("w-2")
    cluster.machine("w-2").is_on = False

    refusal = cluster.run(command)

    report = cluster.call("report")
    assert (report["ok"], report["error"]) == (False, refusal["error"])
    assert list_exit_codes(cluster) == [0, refusal["retcode"]]
    assert all(command.split()[0] in form for form in render_report(cluster))
    assert cluster.expand("w-1")["ok"]
    assert list_exit_codes(cluster) == [0, 0]
    assert cluster.call("report", int(report["id"])) == report


@pytest.mark.parametrize("command", ["plan w-9", "expand w-9 dry_run=True", "expand w-9 test=True"])
def test_preview_is_no_run(cluster, command):
    assert cluster.run(command)["retcode"] == 2
    assert list_exit_codes(cluster) == [0]


def test_refused_reactor_pushes_nothing_out(cluster):
    cluster.opts["metalk8s_expand"] = {"keep_reports": 1}
    cluster.declare("w-2")
    cluster.call("request", "w-2")
    cluster.remove("boot")
    cluster.pillar["max_parallel"] = "many"

    for _ in range(storage.MAX_STORED_ATTEMPTS + 1):
        cluster.call("work")

    assert list_exit_codes(cluster) == [0, 5, 2]


def test_killed_run_has_a_report(cluster):
    cluster.declare("w-2")
    cluster.run_until_killed("expand w-2", lambda: cluster.deployments)

    report = cluster.call("report")

    assert report["error"]["code"] == "run-interrupted"
    assert "deploy" in report["progress"][-1]
    assert cluster.run(report["command"])["ok"]


def test_full_disk_does_not_bring_back_the_earlier_success(cluster):
    with mock.patch.object(storage, "replace_file", side_effect=OSError(errno.ENOSPC, "full")):
        assert cluster.remove("boot")["retcode"] == 5

    assert list_exit_codes(cluster) == [0, None]


@pytest.mark.parametrize(
    ("command", "part", "method"),
    [
        ("plan", "kube", "config_maps"),
        ("expand", "kube", "config_maps"),
        ("expand", "master", "start"),
        ("preflight w-2", "ssh", "run_script"),
    ],
)
@pytest.mark.parametrize("kind", [KeyError, SaltRenderError])
def test_internal_error_leaves_its_traceback_without_values(cluster, command, part, method, kind):
    def faulty_function(*arguments, **keywords):
        raise kind(SECRET)

    cluster.declare("w-2")
    with mock.patch.object(getattr(cluster, part), method, faulty_function):
        assert cluster.run(command)["retcode"] != 0

    versions = cluster.call("report")["versions"]
    assert set(versions) == {"metalk8s_expand", "metalk8s", "salt", "kubernetes", "etcd"}
    for form in render_report(cluster):
        assert all(word in form for word in ("faulty_function", kind.__name__, *versions.values()))
        assert SECRET not in form


@pytest.mark.parametrize("command", ["plan", "expand dry_run=True", "prepare dry_run=True"])
@pytest.mark.parametrize("is_alive", [False, True])
def test_preview_says_to_follow_an_active_run(cluster, command, is_alive):
    cluster.declare("w-2", "w-3")
    cluster.run_until_killed("expand w-2", lambda: cluster.deployments)
    runner = RunnerProcess(("metalk8s_expand.expand", "fun=state.orchestrate"), 7)
    cluster.master.other_runners.append(runner)

    with mock.patch.object(holder, "is_running", return_value=is_alive):
        commands = cluster.run(command)["refusal"]["commands"]
        assert cluster.call("report")["ok"] == is_alive

    assert (commands == ["salt-run metalk8s_expand.status follow=True"]) == is_alive


def test_active_run_does_not_hide_an_upgrade(cluster):
    cluster.declare("w-2", "w-3")
    cluster.run_until_killed("expand w-2", lambda: cluster.deployments)
    cluster.master.other_runners += [
        RunnerProcess(("metalk8s_expand.expand", "fun=state.orchestrate"), 7),
        RunnerProcess(("state.orchestrate", "metalk8s.orchestrate.upgrade"), 8),
    ]

    with mock.patch.object(holder, "is_running", return_value=True):
        assert "metalk8s.orchestrate.upgrade" in str(cluster.plan()["refusal"]["problems"])


def test_full_job_cache_is_named(cluster):
    with (
        mock.patch.object(minions, "JobReturns", side_effect=SaltClientError("failed")),
        mock.patch("tempfile.TemporaryFile", side_effect=OSError(errno.ENOSPC, "full")),
        mock.patch.object(capacity, "ensure_space", ensure_space),
        pytest.raises(UnreachableError) as caught,
    ):
        minions.Minions(cluster.opts).send_job(["w-1"], "test.ping", [], 0)

    assert caught.value.as_dict()["commands"][0].startswith("df ")
