"""Test the ``health`` command."""

from __future__ import annotations

import json
import shlex
import socket
import threading
from contextlib import ExitStack
from functools import reduce
from pathlib import Path
from typing import Any

import mock
import pytest
import yaml

from metalk8s_expand.cluster.context import VERSION_ANNOTATION
from metalk8s_expand.platform.kubernetes import readiness
from metalk8s_expand.runs.journal.record import JournalRecord
from metalk8s_expand.runs.journal.writer import JournalWriter
from metalk8s_expand.runs.locking.lock import acquire
from tests.fakes.leases import who
from tests.fakes.minions import certificate
from tests.fakes.nodes import infra
from tests.fakes.runner import PILLAR, node
from tests.fakes.runner_scenarios import MakeRunner, everyone
from tests.timing import GENEROUS_S


def list_addresses(first: str) -> list[dict[str, str]]:
    """Return the status addresses of w-1: the one at which it is checked, and the declared one."""
    declared = PILLAR["nodes"]["w-1"]["address"]
    return [{"type": "InternalIP", "address": address} for address in (first, declared)]


class TestHealth:
    def test_healthy_cluster_has_no_warnings(self, make_runner: MakeRunner) -> None:
        result = make_runner(*everyone()).health(None)
        assert (result["healthy"], result["nodes"], result["warnings"]) == (True, 3, [])
        assert "retcode" not in result
        json.dumps(result)

    def test_overview_is_above_the_outcome(self, make_runner: MakeRunner) -> None:
        healthy = make_runner(*everyone(), __cli="salt-run")
        healthy.expand()
        text = healthy.health()["text"]
        assert text.startswith("cluster      state\nnodes        3 of 3 ready (infra 1/1, node 2")
        assert "w-1   kubelet-client  2027-01-01T00:00:00Z  300" in text
        assert "expand succeeded none" in " ".join(text.split())
        assert text.endswith("Healthy: all checks passed; 3 declared nodes")
        assert "Not tested: whether the nodes start new Pods" in text
        unhealthy = make_runner(node("w-1"), __cli="salt-run").health()
        assert unhealthy["retcode"] == 8
        assert unhealthy["text"].index("nodes        1 of 1 ready") < unhealthy["text"].index(
            "Error: "
        )
        assert "w-2, i-1 (2 nodes): is declared and not registered" in unhealthy["text"]

    def test_problem_is_in_the_log(
        self, make_runner: MakeRunner, caplog: pytest.LogCaptureFixture
    ) -> None:
        make_runner(node("w-1")).health()
        assert "health: the cluster is unhealthy" in caplog.text

    def test_etcd_is_queried_once(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone())
        etcd = runner.cluster.etcd
        with mock.patch.object(etcd, "members", wraps=etcd.members) as members:
            runner.health()
        members.assert_called_once()

    def test_expiring_certificates_are_warnings_or_errors(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone())
        runner.minions.certificates = certificate(20)
        assert len(runner.health(None)["warnings"]) == 3
        assert len(runner.health("w-1")["warnings"]) == 1
        runner.minions.certificates = certificate(6)
        [problem] = runner.health("w-1")["error"]["problems"]
        message = "certificate kubelet-client of w-1 expires on 2027-01-01T00:00:00Z, in 6 days"
        assert message in problem
        lenient = make_runner(
            *everyone(), pillar={**PILLAR, "certificates": {"error_days": 1, "warning_days": 2}}
        )
        lenient.minions.every = certificate(6)
        assert lenient.health(None)["warnings"] == []

    @pytest.mark.parametrize("uses_metalk8s", [True, False])
    def test_certificate_is_renewed_by_a_command_that_the_master_has(
        self, make_runner: MakeRunner, tmp_path: Path, uses_metalk8s: bool
    ) -> None:
        """On MetalK8s, the hint uses MetalK8s's own SLS, which needs the node and the file."""
        runner = make_runner(*everyone())
        annotations = {VERSION_ANNOTATION: "2.0"}
        namespace = {"metadata": {"name": "kube-system", "annotations": annotations}}
        runner.cluster.kube.put("/api/v1/namespaces", namespace)
        runner.minions.certificates = certificate(6)
        if not uses_metalk8s:
            (tmp_path / "tree/metalk8s/orchestrate/renew_certificates.sls").touch()
        [problem] = runner.health("w-1")["error"]["problems"]
        command = problem.partition("renew it: ")[2]
        if not uses_metalk8s:
            sls = "metalk8s.orchestrate.renew_certificates"
            assert command == f"salt-run state.orchestrate {sls} saltenv=metalk8s-2.0"
            return
        *words, pillar = shlex.split(command)
        assert words[2:] == ["metalk8s.orchestrate.certs.renew", "saltenv=metalk8s-2.0"]
        path = "/etc/kubernetes/pki/kubelet-client.crt"
        renewal_pillar = yaml.safe_load(pillar.removeprefix("pillar="))
        assert renewal_pillar == {"orchestrate": {"target": "w-1", "certificates": [path]}}

    def test_sync_advice_has_the_saltenv_of_the_node(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone())
        runner.minions.answers = {"w-1": "'metalk8s_expand_host.certificates' is not available."}
        command = "salt w-1 saltutil.sync_all saltenv=metalk8s-2.0"

        error = runner.health("w-1")["error"]

        assert error["problems"][0].endswith(f": {command}")
        assert error["hint"] == "fix these problems, then run the same command again"
        assert command in json.dumps(runner.status())

    def test_advice_adds_only_the_selected_nodes(self, make_runner: MakeRunner) -> None:
        hint = make_runner().health("w-2")["error"]["hint"]

        assert hint.endswith("add the unregistered node: salt-run metalk8s_expand.expand w-2")

    def test_unresponsive_minion_is_not_healthy(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone())
        runner.minions.answers = {"w-2": False}
        runner.minions.without_key = {"i-1"}
        runner.minions.answers["i-1"] = None
        error = runner.health(None)["error"]
        assert "the certificates of w-2 are unknown" in error["text"]
        assert "of i-1 are unknown: the master has no accepted key of its minion" in error["text"]
        assert "salt-run metalk8s_expand.expand w-2,i-1" in error["hint"]
        assert runner.health("w-1")["healthy"] is True

    @pytest.mark.parametrize(
        "response",
        [
            {"kubelet-client": {"path": "/x", "not_after": "soon", "seconds_left": "text"}},
            {"kubelet-client": {"path": "/x", "not_after": "soon", "seconds_left": 10**400}},
            {"kubelet-client": {"path": "/x", "seconds_left": 5}},
            {"kubelet-client": {"path": "", "error": "", "seconds_left": False}},
            {"kubelet-client": None},
            {"kubelet-client": reduce(lambda inner, _: [inner], range(500), 0)},
            [1],
            "x" * 5_000_000,
        ],
        ids=["text", "400 digits", "no date", "error and end", "nothing", "deep", "a list", "5 MB"],
    )
    def test_malformed_response_affects_only_its_node(
        self, make_runner: MakeRunner, response: Any
    ) -> None:
        runner = make_runner(*everyone())
        runner.minions.answers["w-1"] = response
        [problem] = runner.health()["error"]["problems"]
        assert problem.startswith("the certificates of w-1 are unknown: its minion")
        assert len(problem) < 5_000
        result = runner.status()["certificates"]
        assert ("unknown" in result["w-1"], result["w-2"]["days_left"]) == (True, 300.0)

    def test_health_reports_all_problems_together(self, make_runner: MakeRunner) -> None:
        cordoned = node("w-2")
        cordoned["spec"] = {"unschedulable": True}
        runner = make_runner(cordoned, node("i-1"), infra("other"))
        runner.cluster.kube.coredns["status"] = {}
        result = runner.health(None)
        assert (result["healthy"], result["retcode"], result["error"]["retcode"]) == (False, 8, 8)
        assert result["error"]["code"] == "cluster-unhealthy"
        text = result["error"]["text"]
        assert "CoreDNS: 0 of 2" in text
        assert "Node w-2 is cordoned" in text
        assert "Node w-1 is declared and not registered" in text

    def test_node_needs_a_kubelet_that_the_api_server_reaches(
        self, make_runner: MakeRunner, patches: ExitStack
    ) -> None:
        """The kubelet reports its own status, so a firewalled Node is still Ready."""
        firewalled = node("w-1")
        firewalled["status"]["addresses"] = list_addresses("127.0.0.1")
        with socket.create_server(("127.0.0.1", 0)) as kubelet:
            port = kubelet.getsockname()[1]
            patches.enter_context(mock.patch.object(readiness, "KUBELET_PORT", port))
            assert make_runner(firewalled, infra("other")).health("w-1")["healthy"] is True
        [problem] = make_runner(firewalled, infra("other")).health("w-1")["error"]["problems"]
        assert (
            f"does not reach the kubelet of w-1 at 127.0.0.1:{port}: Connection refused" in problem
        )

    def test_invalid_address_is_a_problem_of_its_node(self, make_runner: MakeRunner) -> None:
        invalid = node("w-1")
        invalid["status"]["addresses"] = list_addresses("a..b")
        [problem] = make_runner(invalid, infra("other")).health("w-1")["error"]["problems"]
        assert "does not reach the kubelet of w-1 at a..b: not an IP address" in problem

    @pytest.mark.heavy
    def test_kubelet_is_reached_although_first_packet_is_lost(self) -> None:
        assert readiness.KUBELET_TIMEOUT_S > 1, "Linux repeats a lost first packet after one second"
        with socket.socket() as kubelet, socket.socket() as other:
            kubelet.bind(("127.0.0.1", 0))
            kubelet.listen(0)
            address = kubelet.getsockname()
            with mock.patch.multiple(
                readiness, KUBELET_PORT=address[1], KUBELET_TIMEOUT_S=GENEROUS_S
            ):
                # The kernel drops the first packet while the queue of the listener is full.
                other.connect(address)
                accept = threading.Timer(0.3, kubelet.accept)
                accept.start()
                assert readiness.find_unreachable_kubelets({"w-1": address[0]}) == {}
                accept.join()

    def test_health_covers_named_node_only(self, make_runner: MakeRunner) -> None:
        assert make_runner(node("w-1"), infra("other")).health("w-1")["healthy"] is True


def test_job_left_by_an_earlier_run_hides_no_problem(make_runner: MakeRunner) -> None:
    unhealthy = node("w-1")
    unhealthy["status"] = {
        **unhealthy["status"],
        "conditions": [{"type": "Ready", "status": "False"}],
    }
    runner = make_runner(unhealthy, node("w-2"), node("i-1"))
    for number, name in enumerate(("w-1", "w-2")):
        run = f"run-of-{number}"
        with acquire(runner.cluster.leases(), who(str(number)), clock=runner.clock) as lock:
            record = JournalRecord(run, "expand", "boot", lock.epoch, runner.clock.now())
            journal = JournalWriter(runner.cluster.kube, record, runner.clock)
            journal.step_started(name, "deploy")
            result = runner.status()
        runner.clock.sleep(60)
    assert result["now"]["nodes"]["w-1"]["earlier_run"] is True
    assert (result["nodes"]["w-1"]["state"], result["nodes"]["w-2"]["state"]) == (
        "not ready",
        "in progress",
    )
