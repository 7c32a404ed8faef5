"""Test that ``health`` and ``status`` neither count nor pass what they have not checked."""

from __future__ import annotations

from typing import Any

import mock
import pytest

from metalk8s_expand.deployments.health import verification
from metalk8s_expand.platform.errors import UnreachableError
from tests.fakes.nodes import ready_node
from tests.fakes.runner import RunnerCalls, node
from tests.fakes.runner_scenarios import MakeRunner

pytestmark = pytest.mark.usefixtures("rendered_pillars")

DAY = 86_400
CA = {"path": "/etc/kubernetes/pki/ca.crt", "not_after": "2036", "seconds_left": 3650 * DAY}
KUBECONFIG = "/etc/kubernetes/kubelet.conf"


def declared_nodes() -> list[dict[str, Any]]:
    return [node(name) for name in ("w-1", "w-2", "i-1")]


def report_certificates(runner: RunnerCalls, response: dict[str, Any]) -> None:
    runner.minions.certificates = lambda name: response  # type: ignore[attr-defined]


def test_selection_counts_only_the_checked_nodes(make_runner: MakeRunner) -> None:
    runner = make_runner(*declared_nodes())

    everything = runner.health()
    one = runner.health("w-1")

    assert (everything["nodes"], everything["checked"]) == (3, 3)
    assert (one["healthy"], one["nodes"], one["checked"]) == (True, 3, 1)
    pod_test, skipped = one["untested"]
    assert pod_test.endswith("health w-1 probe=True")
    assert "i-1, w-2" in skipped
    assert "1 of 3" in make_runner(*declared_nodes(), __cli="salt-run").health("w-1")["text"][-40:]


def test_undeclared_node_that_is_not_ready_is_a_problem(make_runner: MakeRunner) -> None:
    broken = ready_node("other", "node", address="192.0.2.9")
    broken["status"]["conditions"] = [{"type": "Ready", "status": "False"}]

    [problem] = make_runner(*declared_nodes(), broken).health()["error"]["problems"]

    assert "other" in problem


def test_undeclared_node_without_a_kubelet_is_named_as_untested(make_runner: MakeRunner) -> None:
    registered = {"metadata": {"name": "other"}}

    result = make_runner(*declared_nodes(), registered).health()

    assert result["healthy"]
    assert "other" in result["untested"][-1]


def test_undeclared_api_server_that_serves_no_clients_is_a_problem(make_runner: MakeRunner) -> None:
    runner = make_runner(
        *declared_nodes(), ready_node("boot", "bootstrap", "master", address="192.0.2.2")
    )
    runner.cluster.kube.put_static_pods(
        "boot", "kube-apiserver", "kube-controller-manager", "kube-scheduler"
    )

    with mock.patch.object(verification, "find_unreachable_kubelets", return_value={}):
        result = runner.health()

    assert result["overview"]["api_servers"]["missing"] == ["boot"]
    assert ["boot" in problem for problem in result["error"]["problems"]] == [True]


def test_api_server_may_serve_at_any_address_of_its_node(make_runner: MakeRunner) -> None:
    boot = ready_node("boot", "bootstrap", "master", address="192.0.2.2")
    boot["status"]["addresses"].append({"type": "InternalIP", "address": "2001:db8::2"})
    runner = make_runner(*declared_nodes(), boot)
    endpoints = {"endpoints": [{"addresses": ["2001:db8::2"]}]}
    runner.cluster.kube.put_slice("default", "kubernetes", endpoints)

    assert runner.status()["overview"]["api_servers"]["answering"] == ["boot"]


def test_unknown_api_servers_do_not_pass(make_runner: MakeRunner) -> None:
    def reject_endpoints(request: str) -> None:
        if "endpointslices" in request:
            raise UnreachableError("forbidden")

    runner = make_runner(*declared_nodes())
    runner.cluster.kube.fail = reject_endpoints

    result = runner.health()

    assert result["overview"]["api_servers"]["unknown"]
    assert (result["healthy"], result["retcode"]) == (False, 8)


def test_certificate_in_the_kubelets_kubeconfig_expires_first(make_runner: MakeRunner) -> None:
    runner = make_runner(*declared_nodes())
    embedded = {"path": KUBECONFIG, "not_after": "2027", "seconds_left": 3 * DAY}
    report_certificates(runner, {"ca": CA, "kubelet.conf": embedded})

    result = runner.health("w-1")

    assert result["certificates"]["w-1"] == {
        "first": "kubelet.conf",
        "not_after": "2027",
        "days_left": 3,
    }
    [problem] = result["error"]["problems"]
    assert "kubelet.conf" in problem


@pytest.mark.parametrize(
    "response",
    [{}, {"ca": CA}, {"ca": CA, "kubelet.conf": {"path": KUBECONFIG, "error": "damaged"}}],
    ids=["nothing", "older-library", "unreadable"],
)
def test_unread_certificate_of_the_kubelet_is_unknown(
    make_runner: MakeRunner, response: dict[str, Any]
) -> None:
    runner = make_runner(*declared_nodes())
    report_certificates(runner, response)

    assert runner.health("w-1")["healthy"] is False
    assert runner.status()["nodes"]["w-1"]["certificates"]["unknown"]
