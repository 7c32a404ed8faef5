"""``health`` checks the cluster."""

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

from metalk8s_expand.clients.kubernetes import readiness
from metalk8s_expand.cluster.context import VERSION_ANNOTATION
from metalk8s_expand.runs.journal import JournalWriter
from metalk8s_expand.runs.journal_record import JournalRecord
from metalk8s_expand.runs.lock import acquire
from tests.fakes.leases import who
from tests.fakes.nodes import infra
from tests.fakes.runner import PILLAR, certificate, node
from tests.fakes.runner_scenarios import (
    MakeRunner,
    everyone,
)
from tests.timing import GENEROUS_S


class TestHealth:
    def test_healthy_cluster_has_no_warnings(self, make_runner: MakeRunner) -> None:
        found = make_runner(*everyone()).health(None)
        assert (found["healthy"], found["nodes"], found["warnings"]) == (True, 3, [])
        assert "retcode" not in found
        json.dumps(found)

    def test_overview_is_above_the_verdict(self, make_runner: MakeRunner) -> None:
        well = make_runner(*everyone(), __cli="salt-run")
        well.expand()
        text = well.health()["text"]
        assert text.startswith(
            "cluster      state\nnodes        3 of 3 ready: infra 1 of 1, node 2"
        )
        assert "w-1   kubelet-client  2027-01-01T00:00:00Z  300.0" in text
        assert "expand succeeded none" in " ".join(text.split())
        assert text.endswith("Healthy: no check found a problem; 3 declared nodes")
        assert "Not tested: whether the nodes start new Pods" in text
        ill = make_runner(node("w-1"), __cli="salt-run").health()
        assert ill["retcode"] == 8
        assert ill["text"].index("nodes        1 of 1 ready") < ill["text"].index("Error: ")
        assert "w-2, i-1 (2 nodes): is declared and not registered" in ill["text"]

    def test_problem_is_in_the_log(
        self, make_runner: MakeRunner, caplog: pytest.LogCaptureFixture
    ) -> None:
        make_runner(node("w-1")).health()
        assert "health: the cluster is not as declared" in caplog.text

    def test_etcd_is_asked_once(self, make_runner: MakeRunner) -> None:
        call = make_runner(*everyone())
        etcd, asked = call.cluster.etcd, []
        members = etcd.members
        with mock.patch.object(etcd, "members", lambda: asked.append(1) or members()):
            call.health()
            assert len(asked) == 1

    def test_expiring_certificates_are_warnings_or_errors(self, make_runner: MakeRunner) -> None:
        call = make_runner(*everyone())
        call.minions.every = certificate(20)
        assert len(call.health(None)["warnings"]) == 3
        assert len(call.health("w-1")["warnings"]) == 1
        call.minions.every = certificate(6)
        [problem] = call.health("w-1")["error"]["problems"]
        ends = "certificate kubelet-client of w-1 expires on 2027-01-01T00:00:00Z, in 6 days"
        assert ends in problem
        lax = make_runner(
            *everyone(), pillar={**PILLAR, "certificates": {"error_days": 1, "warning_days": 2}}
        )
        lax.minions.every = certificate(6)
        assert lax.health(None)["warnings"] == []

    @pytest.mark.parametrize("theirs", [True, False])
    def test_certificate_is_renewed_by_a_command_that_the_master_has(
        self, make_runner: MakeRunner, tmp_path: Path, theirs: bool
    ) -> None:
        """MetalK8s has no SLS of this project, and its own needs node and file."""
        call = make_runner(*everyone())
        annotations = {VERSION_ANNOTATION: "2.0"}
        namespace = {"metadata": {"name": "kube-system", "annotations": annotations}}
        call.cluster.kube.put("/api/v1/namespaces", namespace)
        call.minions.every = certificate(6)
        if not theirs:
            (tmp_path / "tree/metalk8s/orchestrate/renew_certificates.sls").touch()
        [problem] = call.health("w-1")["error"]["problems"]
        command = problem.partition("renew it: ")[2]
        if not theirs:
            sls = "metalk8s.orchestrate.renew_certificates"
            assert command == f"salt-run state.orchestrate {sls} saltenv=metalk8s-2.0"
            return
        *words, pillar = shlex.split(command)
        assert words[2:] == ["metalk8s.orchestrate.certs.renew", "saltenv=metalk8s-2.0"]
        path = "/etc/kubernetes/pki/kubelet-client.crt"
        chosen = yaml.safe_load(pillar.removeprefix("pillar="))
        assert chosen == {"orchestrate": {"target": "w-1", "certificates": [path]}}

    def test_silent_minion_is_not_healthy(self, make_runner: MakeRunner) -> None:
        call = make_runner(*everyone())
        call.minions.answers = {"w-2": False}
        call.minions.without_key = {"i-1"}
        call.minions.answers["i-1"] = None
        error = call.health(None)["error"]
        assert "the certificates of w-2 are unknown" in error["text"]
        assert "of i-1 are unknown: the master has no accepted key of its minion" in error["text"]
        assert "salt-run metalk8s_expand.expand w-2,i-1" in error["hint"]
        assert call.health("w-1")["healthy"] is True

    @pytest.mark.parametrize(
        "answer",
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
    def test_odd_answer_of_one_minion_is_its_own_problem(
        self, make_runner: MakeRunner, answer: Any
    ) -> None:
        call = make_runner(*everyone())
        call.minions.answers["w-1"] = answer
        [problem] = call.health()["error"]["problems"]
        assert problem.startswith("the certificates of w-1 are unknown: its minion")
        assert len(problem) < 5_000
        found = call.status()["certificates"]
        assert ("unknown" in found["w-1"], found["w-2"]["days_left"]) == (True, 300.0)

    def test_health_reports_all_problems_together(self, make_runner: MakeRunner) -> None:
        cordoned = node("w-2")
        cordoned["spec"] = {"unschedulable": True}
        call = make_runner(cordoned, node("i-1"), infra("other"))
        call.cluster.kube.coredns["status"] = {}
        found = call.health(None)
        assert (found["healthy"], found["retcode"], found["error"]["retcode"]) == (False, 8, 8)
        text = found["error"]["text"]
        assert "CoreDNS: 0 of 2" in text
        assert "Node w-2 is cordoned" in text
        assert "Node w-1 is declared and not registered" in text

    def test_node_needs_a_kubelet_that_the_api_server_reaches(
        self, make_runner: MakeRunner, patches: ExitStack
    ) -> None:
        """Its status comes from the kubelet itself, so the Node is Ready behind a firewall."""
        behind = node("w-1")
        behind["status"]["addresses"] = [{"type": "InternalIP", "address": "127.0.0.1"}]
        with socket.create_server(("127.0.0.1", 0)) as kubelet:
            port = kubelet.getsockname()[1]
            patches.enter_context(mock.patch.object(readiness, "KUBELET_PORT", port))
            assert make_runner(behind, infra("other")).health("w-1")["healthy"] is True
        [problem] = make_runner(behind, infra("other")).health("w-1")["error"]["problems"]
        assert (
            f"does not reach the kubelet of w-1 at 127.0.0.1:{port}: Connection refused" in problem
        )

    def test_address_that_is_none_is_a_problem_of_its_node(self, make_runner: MakeRunner) -> None:
        odd = node("w-1")
        odd["status"]["addresses"] = [{"type": "InternalIP", "address": "a..b"}]
        [problem] = make_runner(odd, infra("other")).health("w-1")["error"]["problems"]
        assert "does not reach the kubelet of w-1 at a..b: it is no IP address" in problem

    def test_kubelet_is_reached_although_first_packet_is_lost(self) -> None:
        assert readiness.KUBELETS_S > 1, "Linux repeats a lost first packet after one second"
        with socket.socket() as kubelet, socket.socket() as other:
            kubelet.bind(("127.0.0.1", 0))
            kubelet.listen(0)
            place = kubelet.getsockname()
            with mock.patch.multiple(readiness, KUBELET_PORT=place[1], KUBELETS_S=GENEROUS_S):
                # The kernel drops the first packet while the queue of the listener is full.
                other.connect(place)
                accept = threading.Timer(0.3, kubelet.accept)
                accept.start()
                assert readiness.find_unreachable_kubelets({"w-1": place[0]}) == {}
                accept.join()

    def test_health_covers_named_node_only(self, make_runner: MakeRunner) -> None:
        assert make_runner(node("w-1"), infra("other")).health("w-1")["healthy"] is True


def test_job_that_an_earlier_run_has_left_hides_no_problem(make_runner: MakeRunner) -> None:
    ill = node("w-1")
    ill["status"] = {**ill["status"], "conditions": [{"type": "Ready", "status": "False"}]}
    call = make_runner(ill, node("w-2"), node("i-1"))
    for number, name in enumerate(("w-1", "w-2")):
        run = f"run-of-{number}"
        with acquire(call.cluster.leases(), who(str(number)), clock=call.clock) as held:
            record = JournalRecord(run, "expand", "boot", held.epoch, call.clock.now())
            journal = JournalWriter(call.cluster.kube, record, call.clock)
            journal.step_started(name, "deploy")
            found = call.status()
        call.clock.sleep(60)
    assert found["now"]["nodes"]["w-1"]["earlier_run"] is True
    assert (found["nodes"]["w-1"]["state"], found["nodes"]["w-2"]["state"]) == (
        "not ready",
        "in progress",
    )
