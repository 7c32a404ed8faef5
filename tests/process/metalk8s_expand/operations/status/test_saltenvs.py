"""``status`` tells which release each saltenv has, and which adjustments apply to it."""

from __future__ import annotations

import multiprocessing
import os
import shutil
import signal

import mock
import psutil
import pytest

from metalk8s_expand.cluster import coredns
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.deployments.cluster_wide import saltenv_inspector
from metalk8s_expand.deployments.metalk8s.adjustments.inspection import Inspection
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN
from tests.simulation.cluster import VERSION, Cluster
from tests.timing import GENEROUS_S

SALTENV = f"metalk8s-{VERSION}"
ADJUSTED = Inspection(
    skipped=("kill",), deferred=("restart",), skipped_uncordon=("uncordon",), accepts_learner=True
)


def all_are(state):
    return dict.fromkeys(("controller_manager", "coredns", "etcd_learner", "uncordon"), state)


@pytest.fixture
def metalk8s(tmp_path, patches, simulation):
    """Return a cluster with no declared node."""
    patches.enter_context(mock.patch.object(saltenv_inspector, "TIMEOUT_S", GENEROUS_S))
    cluster = Cluster(tmp_path)
    patches.enter_context(mock.patch.object(ClusterContext, "from_opts", lambda _: cluster.context))
    return cluster


def add_saltenv(metalk8s, name):
    """Serve a copy of the tree, and return its directory of orchestrations."""
    tree = shutil.copytree(metalk8s.master.tree, metalk8s.master.tree.with_name(name))
    metalk8s.opts["file_roots"][name] = [str(tree)]
    return tree / "metalk8s/orchestrate"


def read_saltenvs(metalk8s, **arguments):
    result = metalk8s.call("status", certificates=False, **arguments)
    assert "retcode" not in result
    return result["saltenvs"]


def test_broken_saltenv_does_not_affect_the_others(metalk8s):
    deployment = add_saltenv(metalk8s, "metalk8s-133.0.1") / "deploy_node.sls"
    deployment.write_text(deployment.read_text() + "{% endif %}")

    found = read_saltenvs(metalk8s)

    assert found[SALTENV] == {
        "version": VERSION,
        "known": True,
        "adjustments": all_are("applies"),
        "reason": None,
    }
    assert found["metalk8s-133.0.1"]["adjustments"] == all_are("unavailable")
    assert "endif" in found["metalk8s-133.0.1"]["reason"]
    assert metalk8s.kube.writes == []


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (
            UnreachableError("403", cause=FORBIDDEN),
            {**all_are("applies"), "coredns": "unavailable"},
        ),
        (UnreachableError("connection refused"), all_are("unknown")),
    ],
)
def test_api_error_becomes_the_reason(metalk8s, error, expected):
    def fail(request):
        if request.startswith(f"PATCH {coredns.DEPLOYMENT}"):
            raise error

    metalk8s.kube.fail = fail

    found = read_saltenvs(metalk8s)[SALTENV]

    assert found["adjustments"] == expected
    assert found["reason"]


def test_setting_turns_all_adjustments_off(metalk8s):
    metalk8s.pillar["adjust_deployment"] = False

    found = read_saltenvs(metalk8s)[SALTENV]

    assert found["adjustments"] == all_are("unavailable")
    assert "adjust_deployment" in found["reason"]


@mock.patch.object(
    saltenv_inspector, "inspect_deployment", lambda *_: Inspection(accepts_learner=True)
)
def test_absent_disruption_needs_no_adjustment(metalk8s):
    found = read_saltenvs(metalk8s)[SALTENV]

    assert found["adjustments"] == {**all_are("not needed"), "etcd_learner": "applies"}
    assert found["reason"] is None


@mock.patch.object(saltenv_inspector, "inspect_deployment", lambda *_: ADJUSTED)
def test_only_metalk8s_saltenvs_are_listed_and_other_series_are_unknown(metalk8s):
    expected = dict.fromkeys(("128.0.1", "133.0.18", "134.0.7", "134.0.99"), True)
    expected |= dict.fromkeys(("127.0.1", "134.1.0", "134.0.0-dev", "next"), False)
    for version in expected:
        add_saltenv(metalk8s, f"metalk8s-{version}")
    add_saltenv(metalk8s, "solution-1.0")
    (add_saltenv(metalk8s, "metalk8s-standalone") / "renew_certificates.sls").touch()

    found = read_saltenvs(metalk8s).values()

    assert {each["version"]: each["known"] for each in found} == {**expected, VERSION: True}
    assert all(each["adjustments"] == all_are("applies") for each in found)


@mock.patch.object(saltenv_inspector, "inspect_deployment", lambda *_: signal.pause())
def test_rendering_that_hangs_is_abandoned(metalk8s):
    children = set(psutil.Process().children())

    with mock.patch.object(saltenv_inspector, "TIMEOUT_S", 0.1):
        assert read_saltenvs(metalk8s)[SALTENV]["adjustments"] == all_are("unknown")

    assert set(psutil.Process().children()) <= children


def test_text_has_a_line_for_each_saltenv_even_if_a_process_dies(metalk8s):
    def inspect(cluster, settings, node):
        return ADJUSTED if node.version == VERSION else os._exit(1)

    add_saltenv(metalk8s, "metalk8s-99.0.0")
    metalk8s.opts["__cli"] = "salt-run"

    with mock.patch.object(saltenv_inspector, "inspect_deployment", inspect):
        text = metalk8s.call("status", certificates=False, verbose=True)["text"]

    _, working, failed = text.partition("\nKubeconfig")[0].split("\nSaltenv metalk8s-")
    assert "unknown" not in working
    assert "learner" in working
    assert "killed" in failed


def test_following_a_run_inspects_once(metalk8s):
    calls = multiprocessing.Value("i", 0)

    def inspect(*arguments):
        calls.value += 1
        return ADJUSTED

    with mock.patch.object(saltenv_inspector, "inspect_deployment", inspect):
        read_saltenvs(metalk8s, follow=True)

    assert calls.value == 1


def test_unreadable_file_server_does_not_hide_the_cluster(metalk8s):
    with mock.patch.object(metalk8s.master, "envs", side_effect=OSError("I/O error")):
        assert read_saltenvs(metalk8s) == {}
