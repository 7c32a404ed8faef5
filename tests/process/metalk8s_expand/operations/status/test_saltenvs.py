"""``status`` tells which release each saltenv has, and which adjustments apply to it."""

from __future__ import annotations

import shutil

import mock
import pytest

from metalk8s_expand.cluster import coredns
from metalk8s_expand.deployments.metalk8s.adjustments import inspection
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN
from tests.simulation.cluster import VERSION, Cluster

SALTENV = f"metalk8s-{VERSION}"


def all_are(state):
    return dict.fromkeys(("controller_manager", "coredns", "etcd_learner", "uncordon"), state)


@pytest.fixture
def metalk8s(tmp_path, simulation):
    return Cluster(tmp_path)


def add_saltenv(metalk8s, name):
    """Serve a copy of the tree, and return its directory of orchestrations."""
    tree = shutil.copytree(metalk8s.master.tree, metalk8s.master.tree.with_name(name))
    metalk8s.opts["file_roots"][name] = [str(tree)]
    return tree / "metalk8s/orchestrate"


def read_saltenvs(metalk8s, verbose=True):
    result = metalk8s.call("status", certificates=False, verbose=verbose)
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


def test_absent_disruption_needs_no_adjustment(metalk8s):
    metalk8s.master.write_sls("metalk8s.orchestrate.deploy_node", "Deploy: test.nop")

    found = read_saltenvs(metalk8s)[SALTENV]

    assert found["adjustments"] == {**all_are("not needed"), "etcd_learner": "unavailable"}


def test_fault_of_the_master_leaves_the_adjustments_unknown(metalk8s):
    with mock.patch.object(inspection, "open_renderer", side_effect=UnreachableError("no pillar")):
        found = read_saltenvs(metalk8s)[SALTENV]

    assert (found["adjustments"], found["reason"]) == (all_are("unknown"), "no pillar")


@mock.patch.object(inspection, "open_renderer", mock.Mock(side_effect=AssertionError))
def test_metalk8s_saltenvs_are_listed_but_not_rendered_without_verbose(metalk8s):
    expected = dict.fromkeys(("128.0.1", "133.0.18", "134.0.7", "134.0.99"), True)
    expected |= dict.fromkeys(("127.0.1", "134.1.0", "134.0.0-dev", "next"), False)
    for version in expected:
        add_saltenv(metalk8s, f"metalk8s-{version}")
    add_saltenv(metalk8s, "solution-1.0")
    (add_saltenv(metalk8s, "metalk8s-standalone") / "renew_certificates.sls").touch()

    found = read_saltenvs(metalk8s, verbose=False).values()

    assert {each["version"]: each["known"] for each in found} == {**expected, VERSION: True}
    assert all(each["adjustments"] == all_are("unknown") for each in found)


def test_text_has_a_line_for_each_saltenv(metalk8s):
    (add_saltenv(metalk8s, "metalk8s-99.0.0") / "deploy_node.sls").write_text("etcd {% endif %}")
    metalk8s.opts["__cli"] = "salt-run"

    text = metalk8s.call("status", certificates=False, verbose=True)["text"]

    _, working, failed = text.partition("\nKubeconfig")[0].split("\nSaltenv metalk8s-")
    assert ("applies" in working, "endif" in failed) == (True, True)


def test_unreadable_file_server_does_not_hide_the_cluster(metalk8s):
    with mock.patch.object(metalk8s.master, "envs", side_effect=OSError("I/O error")):
        assert read_saltenvs(metalk8s) == {}
