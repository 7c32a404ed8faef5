"""Test the ``status`` and ``stop`` commands."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.context import VERSION_ANNOTATION
from metalk8s_expand.cluster.etcd.members import Alarm
from metalk8s_expand.cluster.nodes.cordon import CORDON_ANNOTATION
from metalk8s_expand.platform.console.text import render_text
from metalk8s_expand.platform.errors import SettingsError, StoppedError, UnreachableError
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.runs.journal.record import JournalRecord
from metalk8s_expand.runs.journal.writer import JournalWriter
from metalk8s_expand.runs.locking.holder import describe_this_process
from metalk8s_expand.runs.locking.lock import acquire
from metalk8s_expand.runs.locking.rules import STOP_ANNOTATION
from metalk8s_expand.runs.reports.render import render_history
from tests.fakes.clock import FakeClock
from tests.fakes.etcd_members import voter
from tests.fakes.leases import who
from tests.fakes.nodes import infra
from tests.fakes.runner import PILLAR, node
from tests.fakes.runner_scenarios import (
    NAMES_ONLY,
    WITHOUT_SSH,
    MakeRunner,
    everyone,
    on_metalk8s,
    with_one_more,
)

pytestmark = pytest.mark.heavy


class TestStatus:
    def test_status_shows_every_node_state(self, make_runner: MakeRunner) -> None:
        not_ready = node("i-1")
        not_ready["status"]["conditions"] = []
        result = make_runner(
            node("w-1"), node("w-2", deployed=False), not_ready, pillar=with_one_more()
        ).status()["nodes"]
        states = {name: entry["state"] for name, entry in result.items()}
        assert states == {
            "w-1": "ready", "w-2": "registered, not deployed", "i-1": "not ready", "w-3": "not registered",
        }  # fmt: skip
        assert result["i-1"]["problems"]
        assert result["w-1"]["problems"] == []

    def test_error_in_the_declaration_does_not_hide_the_cluster(
        self, make_runner: MakeRunner
    ) -> None:
        invalid_pillar = {**PILLAR, "nodes": {**PILLAR["nodes"], "w-9": {"profil": "worker"}}}
        result = make_runner(*everyone(), pillar=invalid_pillar).status()
        assert {name: entry["state"] for name, entry in result["nodes"].items()} == {
            "w-1": "ready", "w-2": "ready", "i-1": "ready",
        }  # fmt: skip
        assert (result["retcode"], result["overview"]["nodes"]["total"]) == (2, 3)
        assert "nodes:w-9:address: is missing" in result["error"]["text"]
        text = make_runner(*everyone(), pillar=invalid_pillar, __cli="salt-run").status()["text"]
        assert "nodes:w-9:profil: is an unknown key" in text
        assert "nodes        3 of 3 ready" in text
        json.dumps(result)

    @pytest.mark.parametrize("empty", [{}, {"nodes": None}, {"nodes": {}}])
    def test_empty_declaration_is_valid(self, make_runner: MakeRunner, empty: Any) -> None:
        """Deleting the last node from the pillar leaves an empty ``nodes:`` key."""
        runner = make_runner(node("w-1"), pillar=empty)
        assert "retcode" not in runner.status()
        assert runner.health()["healthy"]
        assert runner.plan()["refusal"] is None

    def test_cordoned_node_is_not_called_unready(self, make_runner: MakeRunner) -> None:
        cordoned = node("w-1")
        cordoned["spec"] = {"unschedulable": True}
        result = make_runner(cordoned).status()["nodes"]["w-1"]
        assert result["state"] == "cordoned"
        assert "cordoned" in result["problems"][0]
        assert "kubectl uncordon w-1" in result["problems"][0]

    def test_status_begins_with_the_overview(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone(), __cli="salt-run")
        runner.cluster.etcd.put(voter(1, name="boot", alarms=(Alarm(1, "NOSPACE"),)))
        text = runner.status()["text"]
        assert text.startswith("cluster      state\nnodes        3 of 3 ready")
        assert "alarm: NOSPACE" in text.split("\n\n")[0]
        assert "- etcd has the alarm NOSPACE of member boot (1): a database" in text

    def test_status_shows_what_cannot_be_read_as_unknown(self, make_runner: MakeRunner) -> None:
        def reject(request: str) -> None:
            if "endpointslices" in request or "deployments" in request:
                raise UnreachableError("GET returned 403: forbidden", cause=FORBIDDEN)

        runner = make_runner(*everyone(), infra("other"))
        runner.cluster.kube.fail = reject
        runner.cluster.etcd.urls = ()
        overview = runner.status()["overview"]
        assert {key: overview[key]["unknown"] for key in ("api_servers", "dns", "etcd", "lock")} == {
            "api_servers": "GET returned 403: forbidden", "dns": "GET returned 403: forbidden",
            "etcd": "no etcd member answers", "lock": None,
        }  # fmt: skip
        assert overview["nodes"]["total"] == 4

    def test_requests_of_status_do_not_grow_with_the_fleet(self, make_runner: MakeRunner) -> None:
        counts = []
        for size in (1, 20):
            runner = make_runner(*everyone(), *(infra(f"other-{number}") for number in range(size)))
            requests: list[str] = []
            runner.cluster.kube.fail = requests.append
            runner.status()
            counts.append(len(requests))
        assert counts[0] == counts[1]

    def test_status_text_shows_nodes_runs_and_certificates(self, make_runner: MakeRunner) -> None:
        text = make_runner(node("w-1"), __cli="salt-run").status()["text"]
        assert "not registered" in text
        assert "Earlier runs: none" in text
        assert "w-1 kubelet-client 2027-01-01T00:00:00Z 300" in " ".join(text.split())

    def test_status_shows_configuration_of_cluster_with_sources(
        self, make_runner: MakeRunner, tmp_path: Path
    ) -> None:
        runner = on_metalk8s(make_runner, tmp_path, NAMES_ONLY, __cli="salt-run")
        output = "".join(runner.status(verbose=True)["text"].split())
        file = tmp_path / "bootstrap.yaml"
        assert f"networks.control_plane:192.0.2.0/24,from{file}" in output
        assert f"networks.pod:10.244.0.0/16,from{file}" in output
        assert f"version:2.0,fromannotation{VERSION_ANNOTATION}ofNamespacekube-system" in output
        assert "proxies.http:http://ops:[leftout]@proxy:3128,from" in output

    def test_status_shows_contradiction_that_plan_rejects(
        self, make_runner: MakeRunner, tmp_path: Path
    ) -> None:
        pillar = {**NAMES_ONLY, "networks": {"pod_cidr": "10.1.0.0/16"}}
        runner = on_metalk8s(make_runner, tmp_path, pillar)
        result = runner.status()["configuration"]
        assert result["cluster"]["networks.pod"] == {
            "value": ["10.1.0.0/16"], "source": "metalk8s_expand:networks:pod_cidr",
        }  # fmt: skip
        [problem] = result["problems"]
        assert "is not the Pod network of the cluster, which is 10.244.0.0/16" in problem
        with pytest.raises(SettingsError, match="contradicts the cluster") as error:
            runner.plan(None)
        assert [str(entry) for entry in error.value.problems] == [problem]
        assert runner.cluster.kube.writes == []

    def test_status_warns_about_a_vulnerable_salt_version(self, make_runner: MakeRunner) -> None:
        with mock.patch("salt.version.__version_info__", (3006, 9)):
            [problem] = make_runner().status()["configuration"]["problems"]
        assert "Salt 3006.9 lets a minion impersonate another" in problem

    def test_status_shows_file_that_is_not_readable(
        self, make_runner: MakeRunner, tmp_path: Path
    ) -> None:
        runner = on_metalk8s(make_runner, tmp_path, PILLAR, file="a: {")
        assert runner.status()["configuration"]["problems"] == [
            f"{tmp_path}/bootstrap.yaml cannot be read: it is not YAML at line 1"
        ]

    def test_status_shows_certificates_of_deployed_nodes(self, make_runner: MakeRunner) -> None:
        runner = make_runner(node("w-1"), node("w-2", deployed=False), infra("boot"), node("i-1"))
        runner.cluster.kube.nodes_by_name["boot"]["status"] = node("w-1")["status"]
        runner.minions.answers = {"i-1": False}
        result = runner.status()
        expiry = {
            "first": "kubelet-client",
            "not_after": "2027-01-01T00:00:00Z",
            "days_left": 300.0,
        }
        unknown = {"unknown": "its minion does not answer the master"}
        assert result["certificates"] == {"w-1": expiry, "boot": expiry, "i-1": unknown}
        assert {name: row["certificates"] for name, row in result["nodes"].items()} == {
            "w-1": expiry, "w-2": None, "i-1": unknown,
        }  # fmt: skip

    def test_status_without_certificates_queries_no_minion(self, make_runner: MakeRunner) -> None:
        runner = make_runner(node("w-1"))
        assert runner.status(certificates=False)["certificates"] == {}
        assert runner.minions.asked == []

    def test_undeclared_node_with_our_cordon_has_command_that_works(
        self, make_runner: MakeRunner
    ) -> None:
        """``expand`` rejects a name that the pillar does not declare."""
        half_removed = infra("i-9", cordoned=True)
        half_removed["metadata"]["annotations"] = {CORDON_ANNOTATION: "true"}
        [problem] = make_runner(half_removed).status()["undeclared"]["i-9"]["problems"]
        # Without a record of its removal, the cordon may be that of an abandoned replacement.
        assert "remove_node" not in problem
        assert "kubectl uncordon i-9" in problem
        assert "expand i-9" not in problem

    def test_undeclared_node_is_shown(self, make_runner: MakeRunner) -> None:
        runner = make_runner(node("w-1"), infra("other"))
        assert runner.status()["undeclared"]["other"]["roles"] == ["infra"]
        assert "other" not in runner.status()["nodes"]
        text = make_runner(node("w-1"), infra("other"), __cli="salt-run").status()["text"]
        rows = {line.split()[0]: line for line in text.split("\n\n")[1].splitlines()}
        assert rows["other"].index("registered, not deployed, not declared") == rows["node"].index(
            "state"
        )

    def test_past_runs_have_command_outcome_nodes_and_duration(
        self, make_runner: MakeRunner
    ) -> None:
        runner = make_runner(node("w-1"), node("w-2"), node("i-1"))
        report = runner.expand("w-1")
        [row] = runner.status()["history"]
        assert row == {
            "id": report["id"], "command": "salt-run metalk8s_expand.expand w-1", "ok": True,
            "retcode": 0, "nodes": 0, "failed": 0, "elapsed": report["elapsed"],
        }  # fmt: skip
        failed = {"id": "30000101000000", "ok": False, "retcode": 8, "elapsed": 61.2, "notes": [],
                  "command": "salt-run metalk8s_expand.expand", "nodes": [{"ok": True}, {"ok": False}]}  # fmt: skip
        cache.save_report(runner.opts, failed)
        (cache.ensure_directory(runner.opts) / "report-40000101000000.json").write_text("no JSON")
        output = render_text([render_history(runner.status()["history"])]).splitlines()
        assert output[2].split() == [
            "30000101000000",
            "expand",
            "FAILED",
            "(8)",
            "1",
            "of",
            "2",
            "61",
        ]
        assert output[1] == "40000101000000  (no readable report)"
        cache.save_report(runner.opts, {**failed, "retcode": 10})
        output = render_text([render_history(runner.status()["history"])]).splitlines()
        assert "was STOPPED" in output[2], "a run that an operator stopped did not fail"


class TestStop:
    def test_stop_without_a_run_ends_immediately(self, make_runner: MakeRunner) -> None:
        assert make_runner(*everyone()).stop() == {"run": None, "holder": None, "ended": True}

    def test_stop_ignores_a_dead_run(self, make_runner: MakeRunner) -> None:
        """The run's process was in a previous container of the master."""
        runner = make_runner(*everyone())
        acquire(runner.cluster.leases(), who("a"), clock=runner.clock)
        runner.clock.sleep(2 * 86400)
        assert runner.stop() == {"run": None, "holder": None, "ended": True}

    def test_stop_with_an_active_run(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone())
        with acquire(
            runner.cluster.leases(),
            describe_this_process("20260101000000", "expand w-1"),
            clock=FakeClock(),
        ):
            result = runner.stop()
            assert (result["run"], result["ended"]) == ("20260101000000", False)
            assert runner.status()["now"] is None

    @pytest.mark.parametrize("wait_s", ["soon", -1, True])
    def test_invalid_wait_is_rejected(self, make_runner: MakeRunner, wait_s: Any) -> None:
        with pytest.raises(SettingsError, match="wait_s"):
            make_runner().stop(wait_s)

    def test_stop_request_during_checks_ends_run(self, make_runner: MakeRunner) -> None:
        runner = make_runner(pillar=WITHOUT_SSH)
        leases = runner.cluster.leases()
        leases.after = lambda: leases.stored["metadata"]["annotations"].update(
            {STOP_ANNOTATION: "asked by me"}
        )
        with pytest.raises(StoppedError, match="asked by me") as error:
            runner.expand("w-1")
        assert error.value.retcode == 10
        assert runner.cluster.kube.nodes() == []


def test_run_that_was_killed_two_days_ago_is_not_in_progress(make_runner: MakeRunner) -> None:
    not_ready = node("w-1")
    not_ready["status"]["conditions"] = [{"type": "Ready", "status": "False"}]
    runner = make_runner(not_ready, node("w-2"), node("i-1"))
    lock = acquire(runner.cluster.leases(), who("a"), clock=runner.clock)
    record = JournalRecord("run-of-a", "expand", "boot", lock.epoch, runner.clock.now())
    journal = JournalWriter(runner.cluster.kube, record, runner.clock)
    journal.step_started("w-1", "deploy")
    result = runner.status()
    assert (result["now"]["alive"], result["nodes"]["w-1"]["state"]) == (True, "in progress")
    runner.clock.sleep(2 * 86400)
    result = runner.status()
    assert result["now"]["alive"] is False
    assert result["nodes"]["w-1"]["state"] == "not ready"
    assert result["nodes"]["w-1"]["problems"]
    assert (result["overview"]["lock"]["held"], result["overview"]["lock"]["alive"]) == (
        True,
        False,
    )


def test_sources_are_printed_only_on_request(make_runner):
    line = "Kubeconfig: /etc/kubernetes/admin.conf, from the default"
    runner = make_runner(__cli="salt-run")

    assert line not in runner.status()["text"]
    assert line in runner.status(verbose=True)["text"]
