"""Test the runner's functions without daemons: real Salt options and pillar, and a fake cluster."""

from __future__ import annotations

import copy
import errno
import json
import shlex
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial, reduce
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import mock
import pytest
import salt.config
import salt.pillar
import yaml

from metalk8s_expand.clients.etcd.api import Etcd, MemberList
from metalk8s_expand.clients.kubernetes import readiness
from metalk8s_expand.clients.kubernetes.api import FORBIDDEN
from metalk8s_expand.clients.kubernetes.leases import claim, stamp
from metalk8s_expand.clients.kubernetes.objects import NODES
from metalk8s_expand.clients.salt import cache, orchestrations, running_jobs
from metalk8s_expand.cluster import etcd_snapshot, minion_key
from metalk8s_expand.cluster.context import VERSION_ANNOTATION, ClusterContext
from metalk8s_expand.cluster.health import cluster_access
from metalk8s_expand.commands import expand as expand_command
from metalk8s_expand.commands.status import DEPLOYMENT
from metalk8s_expand.domain.checks.findings import PreflightResult
from metalk8s_expand.domain.declaration import settings
from metalk8s_expand.domain.declaration.settings import Settings
from metalk8s_expand.domain.node import manifest, ssh_annotations
from metalk8s_expand.domain.node.inventory import HostInventory, NodeInventory
from metalk8s_expand.domain.quorum import Alarm
from metalk8s_expand.domain.runs.journal_record import JournalRecord
from metalk8s_expand.domain.runs.lease_rules import STOP
from metalk8s_expand.domain.runs.queue_rules import ATTEMPTS, BEGUN, PAUSE_S
from metalk8s_expand.domain.salt import saltenv
from metalk8s_expand.errors import (
    ConflictError,
    ExpandError,
    LockedError,
    QuorumError,
    SettingsError,
    StoppedError,
    UnreachableError,
)
from metalk8s_expand.expansion import planner, workflow
from metalk8s_expand.expansion import steps as expansion_steps
from metalk8s_expand.preflight.cluster import minion_notes
from metalk8s_expand.removal import discovery, host_reset
from metalk8s_expand.reports.run import NodeReport, render_history
from metalk8s_expand.reports.text import text_of
from metalk8s_expand.runs import queue
from metalk8s_expand.runs.context import Operation
from metalk8s_expand.runs.journal import JournalWriter
from metalk8s_expand.runs.lock import acquire
from metalk8s_expand.runs.progress import Progress
from tests.fakes import journal
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster
from tests.fakes.etcd_members import voter
from tests.fakes.inventories import LIVES
from tests.fakes.kube import FakeKube, merge
from tests.fakes.leases import outlast_lease, who
from tests.fakes.nodes import infra
from tests.fakes.operator import FakeOperator
from tests.fakes.orchestrations import DEAD, FAILURE, FakeOrchestrations
from tests.fakes.runner import PILLAR, RunnerCalls, certificate, drifted, node
from tests.timing import GENEROUS_S
from tests.unit.metalk8s_expand.conftest import free_port
from tests.unit.metalk8s_expand.remote.failed_host import FailedHost

ROOT = Path(__file__).resolve().parents[4]
Make = Callable[..., RunnerCalls]
pytestmark = pytest.mark.usefixtures("rendered_pillars")


OPTIONS = salt.config.master_config(None)


# What an operator sees before the question.
SHOWN = """\
node          profile  address    action     steps
w-1           worker   192.0.2.3  ~ change   2
w-2, i-1 (2)                      unchanged  0

Order: workers 10 at a time: w-1

Steps, with their reasons:
  w-1:
    register: the Node differs from the declaration in 1 place
    verify: every change is verified

Differences:
  w-1:
    + metadata.labels[metalk8s.scality.com/version] = '2.0'

Plan: 0 to add, 1 worker to change, 2 unchanged"""


@pytest.fixture(autouse=True)
def idle() -> Iterator[None]:
    """Hide the ``salt-run`` of other tests on this machine."""
    with mock.patch.object(running_jobs, "running", return_value=[]):
        yield


@pytest.fixture(autouse=True)
def hosts() -> Iterator[dict[str, Any]]:
    """Return what the hosts say over SSH, by node name: their absent files, or the error.

    Every other host has all files of its deployment.
    """
    said: dict[str, Any] = {}

    def absent_files(world: Any, declared: Any, files: Any) -> dict[str, Any]:
        return {name: said.get(name, []) for name in files}

    with mock.patch.object(planner, "absent_files", absent_files):
        yield said


@pytest.fixture
def make(tmp_path: Path, clock: FakeClock) -> Make:
    """Return a call with this pillar, these Nodes and these additional options."""

    def made(
        *nodes: dict[str, Any], pillar: Any = PILLAR, connect: Any = None, **more: Any
    ) -> RunnerCalls:
        (tmp_path / "pillar").mkdir(exist_ok=True)
        top = {"base": {"lab_master": ["declared"]}}
        (tmp_path / "pillar" / "top.sls").write_text(json.dumps(top))
        declared = {} if pillar is None else {"metalk8s_expand": pillar}
        (tmp_path / "pillar" / "declared.sls").write_text(json.dumps(declared))
        deployment = tmp_path / "tree" / DEPLOYMENT
        deployment.parent.mkdir(parents=True, exist_ok=True)
        deployment.touch()
        opts = copy.deepcopy(OPTIONS)
        values = {"id": "lab_master", "cachedir": str(tmp_path / "cache"), "extension_modules": str(tmp_path / "ext"),
                  "file_roots": {"metalk8s-2.0": [str(tmp_path / "tree")]},
                  "pillar_roots": {"base": [str(tmp_path / "pillar")]}, **more}  # fmt: skip
        opts.update(values)
        kube = FakeKube(*nodes)
        kube.coredns = {
            "metadata": {"name": "coredns"},
            "spec": {"replicas": 2},
            "status": {"availableReplicas": 2},
        }
        cluster = FakeCluster(opts, kube)
        return RunnerCalls.on(opts, clock, connect or (lambda opts: cluster))

    return made


# No SSH server listens there, so the check of the host fails immediately. The connection to an
# address without a host would fail after ten seconds.
CLOSED = {"host": "127.0.0.1", "port": 1}
WITHOUT_SSH: dict[str, Any] = {
    **PILLAR,
    "nodes": {**PILLAR["nodes"], "w-1": {**PILLAR["nodes"]["w-1"], "ssh": CLOSED}},
}


def unreachable(opts: Any) -> ClusterContext:
    """Fail as a cluster that a mistake in the pillar must not ask."""
    raise AssertionError("the API was asked")


BOOTSTRAP = """\
apiVersion: metalk8s.scality.com/v1alpha3
kind: BootstrapConfiguration
networks: {controlPlane: {cidr: 192.0.2.0/24}, workloadPlane: {cidr: [10.3.0.0/24]}, pods: 10.244.0.0/16}
proxies: {http: "http://ops:s3cret@proxy:3128"}
ca: {minion: boot}
archives: [/srv/scality/metalk8s-2.0]
"""
NAMES_ONLY = {"nodes": {"w-1": {"profile": "worker", "address": "192.0.2.3"}}}


def on_metalk8s(
    make: Make, tmp_path: Path, pillar: Any, file: str = BOOTSTRAP, **more: Any
) -> RunnerCalls:
    """Return calls on a master with MetalK8s's file and its annotation of the version."""
    path = tmp_path / "bootstrap.yaml"
    path.write_text(file)
    call = make(pillar=pillar, ext_pillar=[{"metalk8s": str(path)}], **more)
    annotations = {VERSION_ANNOTATION: "2.0"}
    namespace = {"metadata": {"name": "kube-system", "annotations": annotations}}
    call.cluster.kube.put("/api/v1/namespaces", namespace)
    return call


@contextmanager
def operation_during_the_checks() -> Iterator[None]:
    """Let another operation begin while a run checks its hosts."""
    running: list[running_jobs.Runner] = []

    def check_hosts(*arguments: Any) -> PreflightResult:
        running.append(running_jobs.Runner(("fun=state.orchestrate",), 7, "20260101"))
        return PreflightResult()

    with (
        mock.patch.object(running_jobs, "running", return_value=running),
        mock.patch.object(workflow, "check_hosts", check_hosts),
    ):
        yield


def everyone() -> list[dict[str, Any]]:
    return [node("w-1"), node("w-2"), node("i-1")]


class TestLogs:
    PART: ClassVar[dict[str, Any]] = {
        "part": "minion", "source": "/var/log/salt/minion", "lines": ["up"], "times": [1],
        "left_out": 0, "cut": False, "problem": None, "state": [],
    }  # fmt: skip

    def test_logs_of_declared_node_need_no_api(self, make: Make) -> None:
        call = make(connect=unreachable)
        call.minions.answers["w-1"] = [self.PART]
        assert call.logs("w-1", 5) == {
            "node": "w-1", "lines": 5, "over": "salt", "notes": [], "parts": [self.PART],
        }  # fmt: skip

    def test_logs_for_people_are_text(self, make: Make) -> None:
        call = make(__cli="salt-run")
        call.minions.answers["w-1"] = [self.PART]
        assert "== minion: /var/log/salt/minion\nup" in call.logs("w-1", 5)["text"]

    def test_cause_of_failed_unit_comes_first_on_one_screen(
        self, make: Make, tmp_path: Path
    ) -> None:
        call = make(__cli="salt-run")
        (tmp_path / "host").mkdir()
        call.minions.answers["w-1"] = FailedHost(tmp_path / "host").parts()
        text = call.logs("w-1", 50)["text"]
        assert text.splitlines()[2:6] == [
            "== kubelet: journalctl --unit kubelet",
            "kubelet does not run: activating (auto-restart), result: exit-code, restarts: 6",
            "ExecStartPre=/usr/bin/test -e /srv/site/ready: exited, status 1",
            "drop-in of this site: /etc/systemd/system/kubelet.service.d/99-site.conf",
        ]
        assert len(text.splitlines()) < 40
        assert (
            "13 times: 2026-12-23T01:37:43+00:00 cp-2 systemd[1]: Failed to start kubelet" in text
        )
        assert "(76 lines that only inform are left out)" in text

    def test_secrets_of_failed_command_are_left_out(self, make: Make, tmp_path: Path) -> None:
        call = make()
        (tmp_path / "host").mkdir()
        host = FailedHost(tmp_path / "host")
        host.change("kubelet.show", "-e /srv/site/ready", "--token=abc")
        call.minions.answers["w-1"] = host.parts()
        [kubelet] = [item for item in call.logs("w-1", 50)["parts"] if item["state"]]
        assert kubelet["state"][1].startswith("ExecStartPre=/usr/bin/test --token=[left out]")

    def test_logs_of_undeclared_minion(self, make: Make) -> None:
        call = make(connect=unreachable)
        call.minions.answers["bootstrap"] = [self.PART]
        assert call.logs("bootstrap", 5)["parts"] == [self.PART]

    @pytest.mark.parametrize("name", ["w-9", "w-*"])
    def test_logs_of_unknown_node_name_key_and_value(self, make: Make, name: str) -> None:
        call = make()
        call.minions.without_key.add("w-9")
        with pytest.raises(SettingsError) as error:
            call.logs(name, 5)
        [problem] = error.value.as_dict()["problems"]
        assert (problem["path"], problem["value"]) == ("node", name)

    def test_logs_of_node_without_minion_and_address(self, make: Make) -> None:
        call = make()
        call.minions.answers.clear()
        call.minions.every = None
        with pytest.raises(UnreachableError) as error:
            call.logs("bootstrap", 5)
        assert "neither the pillar nor a Node has its address" in str(error.value)

    @pytest.mark.parametrize("lines", [0, 1001, True, "5", 1.5, None])
    def test_wrong_number_of_lines_is_named(self, make: Make, lines: Any) -> None:
        with pytest.raises(SettingsError) as error:
            make().logs("w-1", lines)
        [problem] = error.value.as_dict()["problems"]
        assert (problem["path"], problem["value"]) == ("lines", lines)


class TestPlan:
    def test_plan_of_empty_cluster_has_all_nodes(self, make: Make) -> None:
        found = make().plan(None)
        assert [item["node"] for item in found["workers"]] == ["w-1", "w-2", "i-1"]
        assert (found["control_plane"], found["unchanged"], found["warnings"]) == ([], [], [])
        json.dumps(found)

    @pytest.mark.parametrize(
        ("threads", "parallel", "warned"), [(3, 10, True), (4, 10, False), (3, 2, False)]
    )
    def test_plan_has_as_many_nodes_at_once_as_worker_threads_allow(
        self, make: Make, threads: int, parallel: int, warned: bool
    ) -> None:
        call = make(worker_threads=threads)
        found = call.plan(None, max_parallel=parallel)
        assert [
            item for item in found["warnings"] if "worker_threads to 4 or more" in item
        ] == found["warnings"]
        assert bool(found["warnings"]) == warned
        assert found["waves"][0]["at_once"] == (2 if warned else parallel)
        assert make(*everyone(), worker_threads=3).plan(None)["warnings"] == []

    def test_approved_plan_stays_the_same_when_the_master_gets_more_room(self, make: Make) -> None:
        """An operator follows the plan's own warning, and then runs the plan."""
        before, after = make(worker_threads=3).plan(), make(worker_threads=4).plan()
        assert [found["waves"][0]["at_once"] for found in (before, after)] == [2, 10]
        assert after["digest"] == before["digest"]

    def test_only_deployments_need_room_on_the_master(self, make: Make) -> None:
        drifted = [node(name) for name in PILLAR["nodes"]]
        for item in drifted:
            del item["metadata"]["labels"][manifest.VERSION_LABEL]
        found = make(*drifted, worker_threads=2).plan()
        assert (found["waves"][0]["at_once"], found["warnings"]) == (10, [])

    def test_names_profiles_and_addresses_suffice_on_metalk8s(
        self, make: Make, tmp_path: Path
    ) -> None:
        call = on_metalk8s(make, tmp_path, NAMES_ONLY)
        [found] = call.plan(None)["workers"]
        assert "version" in json.dumps(found)
        assert "metalk8s.scality.com/version: '2.0'" in call.manifest("w-1")
        assert "version: '2.0'" in call.manifest(
            "w-9", {"profile": "worker", "address": "192.0.2.9"}
        )

    def test_check_ssh_needs_no_version_and_no_api(self, make: Make) -> None:
        call = make(pillar=NAMES_ONLY, connect=unreachable)
        with pytest.raises(SettingsError, match="does not declare"):
            call.check_ssh("w-9")

    def test_healthy_nodes_are_unchanged(self, make: Make) -> None:
        found = make(*everyone()).plan(None)
        assert (found["workers"], found["unchanged"]) == ([], ["w-1", "w-2", "i-1"])

    def test_drift_of_node_object_alone_deploys_nothing(self, make: Make) -> None:
        drifted = node("w-1")
        del drifted["metadata"]["labels"][manifest.VERSION_LABEL]
        [found] = make(drifted, node("w-2"), node("i-1")).plan(None)["workers"]
        assert [step["name"] for step in found["steps"]] == ["register", "verify"]

    def test_plan_covers_named_nodes_only(self, make: Make) -> None:
        assert [item["node"] for item in make().plan("w-2")["workers"]] == ["w-2"]

    @pytest.mark.parametrize("names", ["w-9", "w-1,w-9", ",", "", ["W-1"], 12])
    def test_unknown_names_are_refused(self, make: Make, names: Any) -> None:
        with pytest.raises(SettingsError):
            make().plan(names)

    def test_undeclared_node_is_planned_from_arguments(self, make: Make) -> None:
        [found] = make().plan("w-9", {"profile": "worker", "address": "192.0.2.9"})["workers"]
        assert (found["node"], found["address"]) == ("w-9", "192.0.2.9")

    @pytest.mark.parametrize("names", [None, "w-8,w-9"])
    def test_arguments_for_several_nodes_are_refused(self, make: Make, names: Any) -> None:
        with pytest.raises(SettingsError, match="one node: profile"):
            make().plan(names, {"profile": "worker"})

    def test_plan_is_text_for_people_and_data_for_programs(self, make: Make) -> None:
        call = make(__cli="salt-run")
        shown = call.plan(None)
        assert (shown.get("retcode"), "w-1" in shown["text"]) == (None, True)
        assert set(shown) <= {"text", "styles", "outputter"}
        assert "workers" in make(__cli="salt-run", output="json").plan(None)
        assert "workers" in make().plan(None)

    def test_missing_declaration_is_an_error(self, make: Make) -> None:
        with pytest.raises(SettingsError, match="no key metalk8s_expand"):
            make(pillar=None).plan(None)

    def test_declaration_error_is_reported_without_api(self, make: Make) -> None:
        call = make(pillar={"nodes": {"w-1": {"profile": "wroker"}}}, connect=unreachable)
        with pytest.raises(SettingsError, match="did you mean worker"):
            call.plan(None)

    def test_api_is_reached_through_configured_kubeconfig(self, make: Make, tmp_path: Path) -> None:
        call = make(
            metalk8s_expand={"kubeconfig": str(tmp_path / "nowhere")},
            connect=ClusterContext.from_opts,
        )
        with pytest.raises(UnreachableError, match="nowhere"):
            call.plan(None)


CONTROL_PLANE: dict[str, Any] = {
    **PILLAR,
    "profiles": {"member": {"roles": ["etcd"]}},
    "nodes": {**PILLAR["nodes"], "e-1": {"profile": "member", "address": "192.0.2.9"}},
}


class TestAlarm:
    """An alarm of etcd is a problem of the cluster, not of its nodes."""

    @pytest.fixture
    def call(self, make: Make) -> RunnerCalls:
        return self.with_alarm(make)

    def with_alarm(self, make: Make, **more: Any) -> RunnerCalls:
        member = manifest.manifest(settings.parse(CONTROL_PLANE).node("e-1"))
        member["status"] = node("w-1")["status"]
        call = make(*everyone(), member, pillar=CONTROL_PLANE, **more)
        call.cluster.kube.put_static_pods("e-1", "etcd")
        for number, name in ((1, "boot"), (9, "e-1")):
            call.cluster.etcd.put(voter(number, name=name, alarms=(Alarm(9, "NOSPACE"),)))
        return call

    def test_plan_reports_the_refusal_and_deploys_no_healthy_node(self, call: RunnerCalls) -> None:
        found = call.plan()
        assert found["unchanged"] == [*PILLAR["nodes"], "e-1"]
        assert (found["retcode"], found["refusal"]["type"]) == (6, "QuorumError")
        [problem] = found["refusal"]["problems"]
        assert "etcd has the alarm NOSPACE of member e-1 (9)" in problem

    def test_plan_shows_the_problems_of_a_node_itself(self, call: RunnerCalls) -> None:
        call.cluster.etcd.put(voter(9, False, name="e-1", error="it has no leader"))
        call.cluster.kube.request("DELETE", "/api/v1/namespaces/kube-system/pods/etcd-e-1")
        [found] = call.plan()["control_plane"]
        assert found["problems"][0] == "Pod kube-system/etcd-e-1 does not exist"
        assert found["problems"][1].endswith("is unhealthy: it has no leader")
        assert not any("NOSPACE" in problem for problem in found["problems"])

    def test_refusal_is_the_first_part_of_the_text(self, make: Make) -> None:
        found = self.with_alarm(make, __cli="salt-run").plan()
        assert found["retcode"] == 6
        assert found["text"].startswith("expand would be refused (exit code 6): ")

    def test_health_reports_alarm_and_members_once(self, call: RunnerCalls) -> None:
        call.cluster.etcd.put(voter(9, False, name="e-1", alarms=(Alarm(9, "NOSPACE"),)))
        first, *others = call.health()["error"]["problems"]
        assert first.startswith("etcd has the alarm NOSPACE of member e-1 (9)")
        assert len([item for item in others if "etcd" in item]) == 1

    def test_alarm_refuses_a_run_before_its_lease_is_written(self, call: RunnerCalls) -> None:
        with pytest.raises(QuorumError, match="alarm NOSPACE"):
            call.expand()
        assert call.cluster.leases().stored is None


class TestStaleReady:
    """The API shows the last status of a kubelet for a while after its host has died."""

    @pytest.fixture
    def call(self, make: Make) -> RunnerCalls:
        """Return a call on a cluster whose node w-1 still shows Ready, 20 seconds too late."""
        call = make(*everyone())
        kube = call.cluster.kube
        kube.dead_kubelets.add("w-1")
        kube.put_lease("w-1", stamp(kube.clock.now() - 20))
        return call

    def test_plan_waits_for_a_ready_node_whose_kubelet_is_silent(self, call: RunnerCalls) -> None:
        [found] = call.plan()["workers"]
        assert (found["node"], steps_of(found)) == ("w-1", ["verify"])
        assert "w-1 is not Ready: its kubelet does not renew its Lease" in found["problems"][0]

    def test_plan_waits_for_a_kubelet_that_is_late(
        self, call: RunnerCalls, clock: FakeClock
    ) -> None:
        begun = clock.now()

        def revive(request: str) -> None:
            if clock.now() > begun + 5:
                call.cluster.kube.dead_kubelets.clear()

        call.cluster.kube.fail = revive
        assert call.plan()["workers"] == []
        assert clock.now() <= begun + 7

    def test_plan_of_renewed_leases_does_not_wait(self, make: Make, clock: FakeClock) -> None:
        assert make(*everyone()).plan()["unchanged"] == list(PILLAR["nodes"])
        assert clock.now() == FakeClock().now()

    def test_health_needs_a_renewal_of_each_kubelet(self, call: RunnerCalls) -> None:
        call.cluster.kube.put_lease("w-1", stamp(call.cluster.kube.clock.now()))
        [problem] = call.health()["error"]["problems"]
        assert "w-1 is not Ready: its kubelet does not renew its Lease" in problem

    def test_missing_right_names_the_role(self, call: RunnerCalls) -> None:
        def refuse(request: str) -> None:
            if "kube-node-lease" in request:
                raise UnreachableError("was answered 403: leases is forbidden", cause=FORBIDDEN)

        call.cluster.kube.fail = refuse
        for function in (call.plan, call.health, call.expand):
            with pytest.raises(UnreachableError, match="may not read the Leases") as error:
                function()
            assert "expand-rbac.yaml.j2" in str(error.value.hint)


def steps_of(planned: dict[str, Any]) -> list[str]:
    return [step["name"] for step in planned["steps"]]


DEPLOYED_AGAIN = ["check_ssh", "preflight", "deploy", "verify"]


class TestRecovery:
    """A deployment drains a node, so it is no remedy for what recovers without it."""

    def ill(self, make: Make, **more: Any) -> RunnerCalls:
        """Return calls on a cluster whose node w-1 is not Ready."""
        call = make(*everyone(), **more)
        conditions = [{"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"}]
        call.cluster.kube.nodes_by_name["w-1"]["status"]["conditions"] = conditions
        return call

    def heal(self, call: RunnerCalls, after: float) -> None:
        """Let the kubelet of w-1 report again after some seconds."""
        at = call.ctx.clock.now() + after

        def revive(request: str) -> None:
            if call.ctx.clock.now() >= at:
                call.cluster.kube.nodes_by_name["w-1"]["status"] = node("w-1")["status"]

        call.cluster.kube.fail = revive

    def test_plan_waits_for_a_node_that_is_not_ready(self, make: Make) -> None:
        call = self.ill(make)
        found = call.plan()
        [item] = found["workers"]
        assert (steps_of(item), found["waves"], found["retcode"]) == (["verify"], [], 0)
        assert "w-1 is not Ready: Unknown, NodeStatusUnknown" in item["problems"][0]
        assert "expand w-1 redeploy=True" in item["remedy"]
        text = self.ill(make, __cli="salt-run").plan()["text"]
        assert "? wait" in text
        assert "0 to change, 2 unchanged, 1 worker to wait for" in " ".join(text.split())

    def test_expand_waits_longer_than_a_kubelet_does(self, make: Make, clock: FakeClock) -> None:
        call, begun = self.ill(make), clock.now()
        self.heal(call, 330.0)
        report = call.expand()
        [found] = report["nodes"]
        assert (report["ok"], steps_of(found)) == (True, ["verify"])
        assert 330 <= clock.now() - begun < 400

    def test_clock_of_another_host_ends_no_wait(self, make: Make, clock: FakeClock) -> None:
        call = self.ill(make)
        call.cluster.kube.put_lease("w-1", stamp(clock.now() - 30))
        call.cluster.kube.put_lease("ahead", stamp(clock.now() + 3600))
        self.heal(call, 60.0)
        assert call.expand()["ok"]

    def test_expand_reports_what_does_not_recover_with_its_remedy(
        self, make: Make, clock: FakeClock
    ) -> None:
        call, begun = self.ill(make), clock.now()
        call.cluster.kube.put_lease("w-1", stamp(clock.now() - 30))
        report = call.expand()
        [found] = report["nodes"]
        assert (report["retcode"], found["error"]["type"]) == (8, "DeployError")
        assert "NodeStatusUnknown" in found["error"]["text"]
        assert "salt-run metalk8s_expand.logs w-1" in found["error"]["hint"]
        assert clock.now() - begun < 500
        assert "unschedulable" not in (call.cluster.kube.nodes_by_name["w-1"].get("spec") or {})

    def test_remedy_is_told_although_the_node_is_changed(self, make: Make) -> None:
        call = self.ill(make)
        labels = call.cluster.kube.nodes_by_name["w-1"]["metadata"]["labels"]
        del labels[manifest.VERSION_LABEL]
        call.cluster.kube.nodes_by_name["w-1"]["metadata"]["uid"] = "uid-w-1"
        [found] = call.expand()["nodes"]
        assert found["error"]["retcode"] == 8
        assert "salt-run metalk8s_expand.logs w-1" in found["error"]["hint"]

    def test_wait_outlasts_a_restart_of_the_api(self, make: Make, clock: FakeClock) -> None:
        call = self.ill(make)
        begun = clock.now()

        def fail(request: str) -> None:
            if begun + 20 < clock.now() < begun + 200:
                raise UnreachableError("the API restarts")
            if clock.now() > begun + 220:
                call.cluster.kube.nodes_by_name["w-1"]["status"] = node("w-1")["status"]

        call.cluster.kube.fail = fail
        report = call.expand()
        assert (report["ok"], clock.now() - begun > 220) == (True, True)

    @pytest.mark.parametrize(
        "error", [UnreachableError("was answered 403", retry=False), KeyError("status")]
    )
    def test_wait_that_fails_is_no_success(
        self, make: Make, clock: FakeClock, error: Exception
    ) -> None:
        call, begun = self.ill(make), clock.now()

        def refuse(request: str) -> None:
            if clock.now() > begun + 15 and request.endswith(NODES):
                raise error

        call.cluster.kube.fail = refuse
        report = call.expand()
        [found] = report["nodes"]
        assert (report["ok"], report["retcode"], found["ok"]) == (False, 8, False)
        assert "NodeStatusUnknown" in found["error"]["text"]
        assert "salt-run metalk8s_expand.logs w-1" in found["error"]["hint"]

    def test_host_that_is_off_for_long_delays_nothing(
        self, make: Make, hosts: dict[str, Any], clock: FakeClock
    ) -> None:
        call, begun = self.ill(make), clock.now()
        call.cluster.kube.put_lease("w-1", stamp(clock.now() - 3600))
        hosts["w-1"] = UnreachableError("no route to 192.0.2.3", hint="check the cable")
        [item] = call.plan()["workers"]
        assert item["problems"][-1] == "its host does not answer over SSH: no route to 192.0.2.3"
        report = call.expand()
        [found] = report["nodes"]
        assert found["error"]["retcode"] == 8
        assert "salt-run metalk8s_expand.remove_node w-1 force=True" in found["error"]["hint"]
        assert clock.now() - begun < 30

    def test_moved_member_gets_its_commands_while_its_node_is_ready(self, make: Make) -> None:
        member = manifest.manifest(settings.parse(CONTROL_PLANE).node("e-1"))
        former = [{"type": "InternalIP", "address": "192.0.2.8"}]
        member["status"] = {**node("w-1")["status"], "addresses": former}
        call = make(*everyone(), member, pillar=CONTROL_PLANE)
        for each in (voter(1, name="boot"), voter(2, name="cp-1"), voter(8, None, name="e-1")):
            call.cluster.etcd.put(each)
        [problem] = call.plan("e-1")["refusal"]["problems"]
        assert "remove_node e-1, then salt-run metalk8s_expand.expand e-1" in problem

    def test_wait_ends_when_etcd_panics_at_each_start(self, make: Make, clock: FakeClock) -> None:
        """No wait helps a member whose data is damaged; the report names what does."""
        member = manifest.manifest(settings.parse(CONTROL_PLANE).node("e-1"))
        member["status"] = node("w-1")["status"]
        call = make(*everyone(), member, pillar=CONTROL_PLANE)
        kube, begun = call.cluster.kube, clock.now()
        for each in (voter(1, name="boot"), voter(2, name="cp-1"), voter(9, None, name="e-1")):
            call.cluster.etcd.put(each)
        pod: dict[str, Any] = {"metadata": {"name": "etcd-e-1", "namespace": "kube-system"}}
        kube.put_pod(pod, "e-1")

        def panic(request: str) -> None:
            if clock.now() > begun + 15:
                ended = {"terminated": {"exitCode": 2}}
                waiting = {"waiting": {"reason": "CrashLoopBackOff"}}
                container = {"restartCount": 2, "state": waiting, "lastState": ended}
                pod["status"] = {"containerStatuses": [container]}
                kube.put_pod(pod, "e-1")

        kube.fail = panic
        [found] = call.expand()["nodes"]
        [problem] = found["error"]["problems"]
        assert "panics at each start" in problem
        assert "remove_node e-1, then salt-run metalk8s_expand.expand e-1" in problem
        assert 15 < clock.now() - begun < 60

    @pytest.mark.parametrize("silent", [True, False])
    def test_blank_host_is_deployed_again(
        self, make: Make, hosts: dict[str, Any], silent: bool
    ) -> None:
        """Its Node may be Ready for a while, and its minion's key may be lost with it."""
        call = self.ill(make) if silent else make(*everyone())
        call.cluster.salt.without_key = {"w-1"}
        hosts["w-1"] = ["/etc/kubernetes/kubelet.conf"]
        [item] = call.plan()["workers"]
        assert [name for name in steps_of(item) if name != "reconnect"] == DEPLOYED_AGAIN
        assert "lacks /etc/kubernetes/kubelet.conf" in item["steps"][-2]["reason"]

    def test_plan_stays_the_same_while_pods_restart(self, make: Make) -> None:
        """An operator approves the plan while a node is well, and runs it while it recovers."""
        drifted = node("w-2")
        del drifted["metadata"]["labels"][manifest.VERSION_LABEL]
        well, ill = make(node("w-1"), drifted, node("i-1")), self.ill(make)
        ill.cluster.kube.put("/api/v1/nodes", drifted)
        digest = well.plan()["digest"]
        assert ill.plan()["digest"] == digest
        assert ill.expand(plan=digest, dry_run=True)["refusal"] is None

    def test_waiting_ends_with_a_request_to_stop(self, make: Make, clock: FakeClock) -> None:
        call, begun = self.ill(make), clock.now()

        asked: list[Any] = []

        def ask(request: str) -> None:
            if clock.now() > begun + 60 and not asked:
                asked.append(request)
                asked.append(call.stop())

        call.cluster.kube.fail = ask
        report = call.expand()
        assert (report["retcode"], clock.now() - begun < 120) == (10, True)
        assert "was stopped" in report["nodes"][0]["skipped"]


class TestUnfinishedDeployment:
    """A failed or killed deployment is finished by the next run, even if the node looks healthy."""

    THEIRS: ClassVar[dict[str, Any]] = {
        "manager": "OpenAPI-Generator",
        "time": "2026-01-01T10:00:00Z",
        "fieldsV1": {"f:spec": {"f:unschedulable": {}}},
    }

    def call(self, make: Make, manager: str = "OpenAPI-Generator", **more: Any) -> RunnerCalls:
        """Return calls on a cluster whose node w-1 is Ready and cordoned by this client."""
        cordoned = node("w-1")
        cordoned["spec"] = {**(cordoned.get("spec") or {}), "unschedulable": True}
        cordoned["metadata"]["managedFields"] = [{**self.THEIRS, "manager": manager}]
        return make(cordoned, node("w-2"), node("i-1"), **more)

    def record(self, call: RunnerCalls, name: str = "w-1") -> None:
        """Write the journal of a run whose deployment of the node has failed."""
        written = journal.writer(call.cluster.kube)
        written.step_started(name, "deploy")
        written.job_started(name, "20260101000000000000")
        written.node_finished(name, "the drain failed")
        written.close("ended")

    def test_node_that_its_kubelet_has_registered_alone_is_deployed(self, make: Make) -> None:
        """The kubelet of a failed deployment may start when the operator has mended its cause."""
        alone = {"metadata": {"name": "w-1", "labels": {"kubernetes.io/hostname": "w-1"}}}
        call = make({**alone, "status": node("w-1")["status"]}, node("w-2"), node("i-1"))
        [item] = call.plan()["workers"]
        assert item["refused"] is None
        assert {"register", "deploy", "verify"} <= set(steps_of(item))
        [problem] = [text for text in call.health()["error"]["problems"] if "by itself" in text]
        assert "finish it: salt-run metalk8s_expand.expand w-1" in problem

    def test_next_run_finishes_a_deployment_that_left_its_cordon(self, make: Make) -> None:
        call = self.call(make)
        self.record(call)
        [item] = call.plan()["workers"]
        assert (item["node"], steps_of(item)) == ("w-1", DEPLOYED_AGAIN)
        assert "has not succeeded and left it cordoned" in item["steps"][2]["reason"]
        [problem] = call.health()["error"]["problems"]
        assert "salt-run metalk8s_expand.expand w-1" in problem

    def test_failure_after_the_cordon_is_a_warning(self, make: Make) -> None:
        """The node works, but the second run must not look as if the first had succeeded."""
        call = make(*everyone())
        self.record(call)
        assert call.plan()["warnings"] == []
        failed = {"data": {"m": {"x_|-a_|-a_|-b": {"result": False, "comment": "no ingress"}}}}
        with mock.patch.object(orchestrations.Orchestrations, "result", return_value=failed):
            found = call.plan()
            assert found["workers"] == []
            [warning] = found["warnings"]
            assert "jobs.lookup_jid 20260101000000000000" in warning
            assert "expand w-1 redeploy=True" in warning

    def test_deployment_that_outlived_its_runner_stays_known_as_finished(
        self, make: Make, tmp_path: Path
    ) -> None:
        """The master forgets the results of jobs after a day."""
        call = make(*everyone())
        (tmp_path / "tree/metalk8s/orchestrate/renew_certificates.sls").touch()
        written = journal.writer(call.cluster.kube)
        written.step_started("w-1", "deploy")
        written.job_started("w-1", "20260101000000000000")
        succeeded = {"data": {"m": {"x_|-a_|-a_|-b": {"result": True}}}}
        with mock.patch.object(orchestrations.Orchestrations, "result", return_value=succeeded):
            assert call.expand()["unchanged"] is True
        assert call.plan()["workers"] == []

    def test_record_of_older_release_is_understood(self, make: Make) -> None:
        """It has named the failed node, and not its deployment."""
        call = self.call(make)
        self.record(call)
        stored = call.cluster.kube.config_map("kube-system", "metalk8s-expand-run")
        assert stored is not None
        run = json.loads(stored["data"]["run"])
        del run["unfinished"]
        stored["data"]["run"] = json.dumps(run)
        call.cluster.kube.put("/api/v1/namespaces/kube-system/configmaps", stored)
        assert [item["node"] for item in call.plan()["workers"]] == ["w-1"]

    def test_node_of_an_interrupted_removal_is_deployed_again(self, make: Make) -> None:
        """Before its host was changed, the node has only lost its Pods."""
        call = make(*everyone())
        written = journal.writer(call.cluster.kube)
        written.step_started("w-1", "drain")
        written.step_started("w-2", "drain")
        written.step_started("w-2", "retire")
        [item] = call.plan()["workers"]
        assert (item["node"], steps_of(item)) == ("w-2", DEPLOYED_AGAIN)

    def test_cordon_of_an_operator_stays(self, make: Make) -> None:
        call = self.call(make, "kubectl-cordon")
        self.record(call)
        found = call.plan()
        assert found["workers"] == []
        [warning] = found["warnings"]
        assert warning == (
            "Node w-1 is cordoned by kubectl cordon at 2026-01-01T10:00:00Z: kubectl uncordon w-1;"
            " expand keeps it"
        )

    def test_cordon_of_a_deployment_by_others_is_a_warning(self, make: Make) -> None:
        found = self.call(make).plan()
        assert found["workers"] == []
        [warning] = found["warnings"]
        assert "by MetalK8s's deployment at 2026-01-01T10:00:00Z" in warning
        assert "expand w-1 redeploy=True" in warning

    def test_mark_of_metalk8s_says_that_its_deployment_has_not_ended(self, make: Make) -> None:
        call = make(*everyone())
        annotations = call.cluster.kube.nodes_by_name["w-2"]["metadata"]["annotations"]
        annotations["metalk8s.scality.com/version-in-progress"] = "2.0"
        [item] = call.plan()["workers"]
        assert (item["node"], steps_of(item)) == ("w-2", DEPLOYED_AGAIN)
        [problem] = call.health()["error"]["problems"]
        assert "w-2" in problem
        assert "version 2.0 has begun and not ended" in problem


class TestSavedPlan:
    """A plan that an older release has saved is accepted while the cluster is unchanged."""

    SAVED = Path(__file__).with_name("saved") / "first_release_plan.json"

    def call(self, make: Make, label: str | None = None) -> tuple[RunnerCalls, str]:
        """Return a runner and the digest of a plan that replaces this version label of w-2."""
        saved = json.loads(self.SAVED.read_text().replace('"1.0"', json.dumps(label)))
        nodes = {
            name: {
                "profile": "infra" if name == "i-1" else "worker",
                "address": f"192.0.2.10{port}",
                "ssh": {"host": "127.0.0.1", "port": port},
            }
            for port, name in enumerate(("w-1", "w-2", "i-1"), 1)
        }
        pillar = {**PILLAR, "nodes": nodes}
        found = {}
        for name in ("w-2", "i-1"):
            body = manifest.manifest(settings.parse(pillar).node(name))
            found[name] = {**body, "status": node("w-1")["status"]}
        merge(found["w-2"]["metadata"]["labels"], {manifest.VERSION_LABEL: label})
        call = make(*found.values(), pillar=pillar)
        cache.save_plan(call.opts, saved)
        return call, saved["digest"]

    @pytest.mark.parametrize("length", [12, 64])
    def test_plan_of_the_first_release_is_accepted(self, make: Make, length: int) -> None:
        call, digest = self.call(make)
        assert call.expand(plan=digest[:length], skip_failed=True, dry_run=True)["refusal"] is None

    def test_plan_of_the_first_release_does_not_relabel_a_node(self, make: Make) -> None:
        call, digest = self.call(make, label="1.0")
        assert call.expand(plan=digest, skip_failed=True, dry_run=True)["retcode"] == 5

    def test_plan_of_the_first_release_is_refused_after_a_change(self, make: Make) -> None:
        call, digest = self.call(make)
        call.cluster.kube.nodes_by_name["i-1"]["metadata"]["labels"].pop(
            "metalk8s.scality.com/version"
        )
        found = call.expand(plan=digest, skip_failed=True, dry_run=True)["refusal"]
        assert found["problems"] == ["node i-1: was not in the plan, and now needs steps"]


class TestMinionContact:
    """A node whose minion the master does not reach is not as declared."""

    @pytest.mark.parametrize(
        ("change", "reason"),
        [
            ({"without_key": {"w-1"}}, "the master has no accepted key of its minion"),
            ({"answers": {"w-1": None}}, "its minion does not answer the master"),
        ],
    )
    def test_plan_reconnects_the_minion(
        self, make: Make, change: dict[str, Any], reason: str
    ) -> None:
        call = make(*everyone())
        for name, value in change.items():
            setattr(call.cluster.salt, name, value)
        found = call.plan()
        [item] = found["workers"]
        assert item["node"] == "w-1"
        assert item["steps"] == [
            {"name": "reconnect", "reason": reason},
            {"name": "verify", "reason": "every change is verified"},
        ]
        assert found["retcode"] == 0

    def test_all_minions_are_asked_in_one_job(self, make: Make) -> None:
        call = make(*everyone())
        assert call.plan()["unchanged"] == list(PILLAR["nodes"])
        assert call.cluster.salt.asked == [(list(PILLAR["nodes"]), "test.ping", [])]

    def test_minion_of_a_dead_host_is_not_asked(self, make: Make) -> None:
        call = make(node("w-1"))
        call.cluster.kube.dead_kubelets.add("w-1")
        [found] = call.plan("w-1")["workers"]
        assert steps_of(found) == ["verify"]

    def test_expand_reconnects_and_verifies(self, make: Make) -> None:
        call = make(*everyone())
        call.cluster.salt.answers = {"w-1": None}
        reached: list[str] = []

        def reconnect(keys: Any, minions: Any, target: Any, clock: Any) -> Any:
            reached.append(target.name)
            call.cluster.salt.answers = {}
            yield 1.0

        prepared: list[Any] = []
        with (
            mock.patch.object(minion_key, "reconnect", reconnect),
            mock.patch.object(orchestrations, "prepare_ssh", prepared.append),
        ):
            report = call.expand()
            [found] = report["nodes"]
            assert [step["name"] for step in found["steps"]] == ["reconnect", "verify"]
            assert (report["ok"], reached, prepared) == (True, ["w-1"], [])
            assert call.expand()["unchanged"] is True


class TestSilentMinions:
    """A minion that is down costs time. Only that of the CA's node stops a deployment."""

    def test_silent_minion_is_warning_with_its_price(self, make: Make) -> None:
        call = make(*everyone()[1:], timeout=20)
        call.cluster.salt.others = ["boot", "gone", "w-2"]
        call.cluster.salt.answers = {"gone": None}
        found = call.plan("w-1")
        assert found["refusal"] is None
        [warning] = [text for text in found["warnings"] if "do not answer" in text]
        assert "MetalK8s waits 30 s or more for them with each node" in warning
        assert ": gone;" in warning
        assert "start salt-minion on the hosts of gone" in warning
        assert "salt-key --delete" in warning

    def test_remedy_for_a_declared_node_is_the_command_of_this_project(self, make: Make) -> None:
        call = make(*everyone()[1:])
        call.cluster.salt.others = ["w-2"]
        call.cluster.salt.answers = {"w-2": None}
        assert "salt-run metalk8s_expand.expand w-2" in str(call.plan("w-1")["warnings"])
        assert "do not answer" not in str(call.plan("w-1,w-2")["warnings"])

    def test_silent_minion_of_ca_is_refused_before_anything_starts(
        self, make: Make, tmp_path: Path
    ) -> None:
        call = on_metalk8s(make, tmp_path, NAMES_ONLY)
        call.cluster.salt.others = ["boot"]
        call.cluster.salt.answers = {"boot": None}
        found = call.plan("w-1")
        assert found["retcode"] == 4
        assert found["refusal"]["problems"] == [
            "minion boot: its minion does not answer the master"
        ]
        with pytest.raises(UnreachableError, match="from the minion of the CA's node") as error:
            call.expand("w-1")
        assert "start salt-minion on the hosts of boot" in str(error.value.hint)
        assert call.cluster.kube.nodes_by_name == {}
        call.cluster.salt.answers = {}
        assert call.plan("w-1")["refusal"] is None

    def test_own_deployment_has_note_without_price(self, make: Make) -> None:
        with mock.patch.object(saltenv, "is_of_metalk8s", return_value=False):
            call = make(*everyone()[1:])
            call.cluster.salt.others = ["gone"]
            call.cluster.salt.answers = {"gone": None}
            assert call.plan("w-1")["refusal"] is None
            settings = call.settings()
            planned = planner.current_plan(call.cluster, settings, ["w-1"], call.clock)
            [note] = minion_notes(call.cluster, settings, planned)
            assert "do not answer, which does not stop the run: gone" in note
            call.cluster.salt.limit = 0
            [note] = minion_notes(call.cluster, settings, planned)
            assert note == "whether all minions answer is unknown: no master"

    def test_plan_without_deployment_asks_no_other_minion(self, make: Make) -> None:
        call = make(*everyone())
        call.cluster.salt.others = ["gone"]
        call.cluster.salt.answers = {"gone": None}
        assert call.plan()["refusal"] is None
        assert all("gone" not in names for names, _, _ in call.cluster.salt.asked)


def test_plan_of_api_server_warns_of_restarts_of_proxies(make: Make) -> None:
    """MetalK8s's proxies learn a new API server by a restart on each other node."""
    members = {"cp-1": {"profile": "control-plane", "address": "192.0.2.1"}}
    call = make(*everyone(), pillar={**PILLAR, "nodes": {**PILLAR["nodes"], **members}})
    [warning] = [text for text in call.plan("cp-1")["warnings"] if "API proxy" in text]
    assert "restarts on each other node at the end, one after another, to list cp-1" in warning
    assert not [text for text in call.plan("w-1", redeploy=True)["warnings"] if "API proxy" in text]


class TestRedeploy:
    def test_named_node_is_deployed_again(self, make: Make) -> None:
        call = make(*everyone())
        found = call.plan("w-1", redeploy=True)
        [item] = found["workers"]
        assert item["steps"][2] == {"name": "deploy", "reason": "redeploy=True requests it"}
        assert found["digest"] != call.plan("w-1")["digest"]
        assert found["warnings"] == [
            "MetalK8s's deployment drains these nodes, which run Pods now: w-1"
        ]

    def test_digest_alone_keeps_the_request(self, make: Make) -> None:
        call = make(*everyone(), pillar=WITHOUT_SSH)
        digest = call.plan("w-1", redeploy=True)["digest"]
        assert call.expand(plan=digest, skip_failed=True, dry_run=True)["digest"] == digest

    def test_report_names_the_flag(self, make: Make) -> None:
        call = make(node("w-1"), pillar=WITHOUT_SSH)
        call.cluster.kube.nodes_by_name.clear()
        found = call.expand("w-1", redeploy=True, skip_failed=True)
        assert (
            found["command"]
            == "salt-run metalk8s_expand.expand nodes=w-1 skip_failed=True redeploy=True"
        )

    @pytest.mark.parametrize("function", ["plan", "expand"])
    def test_request_without_names_is_refused(self, make: Make, function: str) -> None:
        with pytest.raises(SettingsError, match="needs their names"):
            getattr(make(*everyone()), function)(redeploy=True)
        with pytest.raises(SettingsError, match="write True or False"):
            getattr(make(*everyone()), function)("w-1", redeploy="yes")


class TestSelection:
    """The selection of nodes is the same for all functions that take several nodes."""

    @pytest.mark.parametrize(
        ("nodes", "profiles", "wanted"),
        [
            ("w-*", None, ["w-1", "w-2"]),
            ("*-1", "worker", ["w-1"]),
            (None, "infra,worker", ["w-1", "w-2", "i-1"]),
        ],
    )
    def test_plan_covers_matching_nodes(
        self, make: Make, nodes: Any, profiles: Any, wanted: list[str]
    ) -> None:
        assert [item["node"] for item in make().plan(nodes, profiles=profiles)["workers"]] == wanted

    @pytest.mark.parametrize("function", ["plan", "expand", "check_ssh", "preflight", "health"])
    def test_selection_of_no_node_is_an_error(self, make: Make, function: str) -> None:
        for wrong in (
            {"nodes": "x-*"},
            {"profiles": "wroker"},
            {"nodes": "w-1", "profiles": "infra"},
            {"nodes": []},
        ):
            with pytest.raises(SettingsError):
                getattr(make(), function)(**wrong)

    def test_health_covers_the_controllers_of_the_bootstrap_node(self, make: Make) -> None:
        boot = {"node-role.kubernetes.io/bootstrap": "", "node-role.kubernetes.io/master": ""}
        bootstrap = {"metadata": {"name": "boot", "labels": boot}, "status": node("w-1")["status"]}
        call = make(*everyone(), bootstrap)
        call.cluster.kube.put_static_pods("boot", "kube-apiserver", "kube-scheduler")
        [problem] = call.health()["error"]["problems"]
        assert problem == "Pod kube-system/kube-controller-manager-boot does not exist"

    def test_health_asks_once_for_the_pods_of_each_control_plane_node(self, make: Make) -> None:
        declared = {
            **PILLAR,
            "nodes": {"boot": {"profile": "control-plane", "address": "192.0.2.1"}},
        }
        roles_of = {"node-role.kubernetes.io/master": "", "node-role.kubernetes.io/etcd": ""}
        masters = [
            {"metadata": {"name": name, "labels": roles_of}, "status": node("w-1")["status"]}
            for name in ("boot", "other")
        ]
        call = make(*masters, pillar=declared)
        with mock.patch.object(
            call.cluster.kube, "pods_of", wraps=call.cluster.kube.pods_of
        ) as asked:
            call.health()
        assert sorted(name for (name,), _ in asked.call_args_list) == ["boot", "other"]

    def test_health_covers_selected_nodes(self, make: Make) -> None:
        call = make(node("w-1"), infra("other"))
        assert call.health("w-1", "worker")["healthy"] is True
        [problem] = call.health(None, "worker")["error"]["problems"]
        assert problem == "Node w-2 is declared and not registered"
        assert "salt-run metalk8s_expand.expand" in call.health()["error"]["hint"]

    def test_approved_plan_covers_nodes_that_matched_then(self, make: Make) -> None:
        call = make(node("w-1"), node("w-2"))
        found = call.plan("w-*", max_parallel=1)
        assert found["asked"] == ("w-1", "w-2")
        later = make(*call.cluster.kube.nodes_by_name.values(), pillar=with_one_more())
        assert later.expand(plan=found["digest"])["unchanged"] is True
        with pytest.raises(ConflictError, match="plan has changed"):
            later.expand("w-*", plan=found["digest"])

    def test_report_and_event_show_given_arguments(self, make: Make) -> None:
        call = make(*everyone())
        report = call.expand("w-*", profiles="worker", max_parallel=2)
        assert (
            report["command"]
            == "salt-run metalk8s_expand.expand 'nodes=w-*' profiles=worker max_parallel=2"
        )
        assert call.bus.events[0][1]["doing"] == "expand w-*, profile worker"


class TestMaxParallel:
    def test_max_parallel_changes_the_waves_and_the_digest(self, make: Make) -> None:
        one, two = make().plan(max_parallel=1), make().plan(max_parallel=2)
        assert [wave["at_once"] for wave in one["waves"] + two["waves"]] == [1, 2]
        assert one["digest"] != two["digest"]
        assert make().plan()["digest"] == make().plan(max_parallel=10)["digest"]

    def test_approved_plan_includes_max_parallel(self, make: Make) -> None:
        """The next call recognizes the plan by its digest, without the same argument."""
        call = make(pillar=WITHOUT_SSH)
        found = call.plan("w-1", max_parallel=3)
        assert call.expand(plan=found["digest"], dry_run=True)["digest"] == found["digest"]
        refused = call.expand(plan=found["digest"], dry_run=True, max_parallel=4)["refusal"]
        assert refused["problems"] == ["the waves changed"]

    @pytest.mark.parametrize("wrong", [0, "2", True])
    @pytest.mark.parametrize("function", ["plan", "expand"])
    def test_invalid_max_parallel_is_refused(self, make: Make, function: str, wrong: Any) -> None:
        with pytest.raises(SettingsError, match="max_parallel: "):
            getattr(make(), function)(max_parallel=wrong)


class TestConfirmation:
    def drifted(self, make: Make) -> RunnerCalls:
        """Return calls on a cluster where one Node differs in a way that needs no host."""
        return make(drifted("w-1"), *everyone()[1:])

    def untouched(self, call: RunnerCalls) -> bool:
        reports = cache.reports(call.opts)
        return (call.cluster.kube.writes, call.cluster.shared.stored, reports) == ([], None, [])

    def test_confirmed_plan_runs(self, make: Make) -> None:
        call, operator = self.drifted(make), FakeOperator("yes")
        report = call.asking(operator).expand(confirm=True)
        assert (report["ok"], [item["name"] for item in report["nodes"]]) == (True, ["w-1"])
        [shown] = operator.asked
        assert shown == SHOWN
        assert "confirm" not in report["command"]

    def test_time_of_the_question_is_not_part_of_the_run(
        self, make: Make, clock: FakeClock
    ) -> None:
        call = self.drifted(make)
        call.ctx.progress._clock = clock
        operator = FakeOperator(meddle=lambda: clock.sleep(3600.0))
        assert call.asking(operator).expand(confirm=True)["elapsed"] < 3600.0

    @pytest.mark.parametrize("answer", ["", "no", "y", "YES", "yes please"])
    def test_plan_without_yes_changes_nothing(self, make: Make, answer: str) -> None:
        call = self.drifted(make)
        with pytest.raises(StoppedError, match="expand w-1 was not confirmed") as error:
            call.asking(FakeOperator(answer)).add_node("w-1", confirm=True)
        assert (error.value.retcode, self.untouched(call)) == (10, True)

    def test_lock_is_free_while_the_question_is_open(self, make: Make) -> None:
        call = self.drifted(make)
        held: list[Any] = []
        operator = FakeOperator("no", meddle=lambda: held.append(call.cluster.shared.stored))
        with pytest.raises(StoppedError):
            call.asking(operator).expand(confirm=True)
        assert held == [None]

    def test_plan_that_changes_after_it_was_shown_is_refused(self, make: Make) -> None:
        call = self.drifted(make)
        labels = call.cluster.kube.nodes_by_name["w-2"]["metadata"]["labels"]
        drifts = FakeOperator(meddle=lambda: labels.pop(manifest.VERSION_LABEL))
        with pytest.raises(ConflictError, match="plan has changed") as error:
            call.asking(drifts).expand(confirm=True)
        assert error.value.problems == ("node w-2: was not in the plan, and now needs steps",)
        assert "metadata" not in call.cluster.kube.writes

    @pytest.mark.parametrize("dry_run", [True, False])
    def test_operator_is_not_asked_without_changes(self, make: Make, dry_run: bool) -> None:
        operator = FakeOperator("no")
        call = (self.drifted(make) if dry_run else make(*everyone())).asking(operator)
        assert call.expand(confirm=True, dry_run=dry_run)["retcode"] == 0
        assert operator.asked == []

    def test_dry_run_needs_no_terminal(self, make: Make) -> None:
        assert make(*everyone()).expand(confirm=True, dry_run=True)["retcode"] == 0

    def test_refusal_comes_before_the_question(self, make: Make) -> None:
        operator = FakeOperator()
        call = self.drifted(make).asking(operator)
        call.cluster.kube.readyz = (500, "etcd failed")
        with pytest.raises(QuorumError):
            call.expand(confirm=True)
        assert operator.asked == []

    def test_caller_without_terminal_is_refused_before_the_api_is_asked(self, make: Make) -> None:
        call = make(connect=unreachable).asking(
            FakeOperator(absent="standard input is no terminal")
        )
        for ask in (call.expand, partial(call.add_node, "w-1"), partial(call.remove_node, "w-1")):
            with pytest.raises(SettingsError, match="input is no terminal") as error:
                ask(confirm=True)
            assert error.value.retcode == 2
        with pytest.raises(SettingsError, match="plan=DIGEST"):
            call.expand(confirm=True)

    @pytest.mark.parametrize(
        "caller",
        [
            {},
            {"__cli": "salt-master"},
            {"__cli": "salt-call", "fun": "metalk8s_expand.expand"},
            {"__cli": "salt-run", "fun": "state.orchestrate"},
        ],
        ids=["library", "reaction or schedule", "minion", "orchestration"],
    )
    def test_program_cannot_ask_although_it_has_a_terminal(
        self, make: Make, caller: dict[str, Any]
    ) -> None:
        operator = FakeOperator()
        call = make(connect=unreachable, **caller)
        call.ctx = replace(call.ctx, operator=operator)
        with pytest.raises(SettingsError, match="no operator has called"):
            call.expand(confirm=True)
        assert operator.asked == []

    def test_queue_asks_nothing(self, make: Make) -> None:
        operator = FakeOperator("no")
        call = self.drifted(make)
        call.request("w-1")
        assert call.asking(operator).work()["report"]["ok"] is True
        assert operator.asked == []

    @pytest.mark.parametrize("function", ["expand", "remove_node"])
    def test_quoted_flag_is_refused(self, make: Make, function: str) -> None:
        with pytest.raises(SettingsError, match="confirm is 'no'"):
            getattr(make(connect=unreachable), function)("w-1", confirm="no")


class TestDryRun:
    @pytest.fixture
    def declared(self) -> dict[str, Any]:
        entry = {**PILLAR["nodes"]["w-1"], "ssh": {"host": "127.0.0.1", "port": free_port()}}
        return {**PILLAR, "nodes": {"w-1": entry}}

    def test_dry_run_returns_the_plan_and_changes_nothing(self, make: Make) -> None:
        call = make(*everyone())
        found = call.expand(dry_run=True)
        assert (found["digest"], found["refusal"], found["retcode"]) == (
            call.plan()["digest"],
            None,
            0,
        )
        assert set(call.plan()) <= set(found)
        assert (call.cluster.leases().stored, heard(call)) == (None, [])
        assert call.cluster.kube.writes == []
        assert cache.reports(call.opts) == []

    def test_dry_run_needs_no_lock(self, make: Make) -> None:
        call = make(*everyone())
        with acquire(
            call.cluster.leases(), claim("20260101000000", "expand w-1"), clock=FakeClock()
        ):
            assert call.expand(dry_run=True)["retcode"] == 0

    def test_dry_run_reports_unreachable_host(self, make: Make, declared: dict[str, Any]) -> None:
        call = make(pillar=declared)
        found = call.expand(dry_run=True)
        assert (found["retcode"], found["refusal"]["type"]) == (4, "UnreachableError")
        assert list(found["preflight"]["unreachable"]) == ["w-1"]
        assert call.expand(None, skip_failed=True, dry_run=True)["retcode"] == 0
        with pytest.raises(UnreachableError):
            call.expand(plan=found["digest"])
        assert call.cluster.kube.nodes() == []

    def test_dry_run_reports_cluster_refusal_and_host_findings(
        self, make: Make, declared: dict[str, Any]
    ) -> None:
        call = make(pillar=declared)
        call.cluster.kube.readyz = (500, "etcd failed")
        found = call.add_node("w-1", dry_run=True)
        assert (found["retcode"], found["refusal"]["type"]) == (6, "QuorumError")
        assert list(found["preflight"]["unreachable"]) == ["w-1"]

    def test_dry_run_reports_refused_plan(self, make: Make) -> None:
        wrong = node("w-1")
        wrong["metadata"]["labels"] = {"node-role.kubernetes.io/etcd": ""}
        found = make(wrong).expand("w-1", dry_run=True)
        assert (found["retcode"], found["refusal"]["message"]) == (
            5,
            "the plan is refused, so nothing was started",
        )

    def test_dry_run_reports_changed_plan(self, make: Make) -> None:
        call = make(node("w-1"))
        digest = call.plan("w-1")["digest"]
        call.cluster.kube.nodes_by_name["w-1"]["metadata"]["labels"] = {}
        found = call.expand(plan=digest, dry_run=True)
        assert found["refusal"]["problems"] == [
            "node w-1: was not in the plan, and now needs steps"
        ]

    def test_dry_run_is_text_for_people(self, make: Make, declared: dict[str, Any]) -> None:
        well = make(*everyone(), __cli="salt-run").expand(dry_run=True)
        assert "this was a dry run. The run itself would start" in well["text"]
        ill = make(pillar=declared, __cli="salt-run").expand(dry_run=True)
        assert (
            ill["retcode"],
            "would be refused (exit code 4): not every host can be reached" in ill["text"],
        ) == (4, True)

    def test_approved_plan_stores_undeclared_node(self, make: Make) -> None:
        """The plan stores the description, so the next call needs only the digest."""
        call = make()
        given = {
            "profile": "worker",
            "address": "192.0.2.9",
            "ssh": {"host": "127.0.0.1", "port": free_port()},
        }
        found = call.add_node("w-9", given, dry_run=True)
        assert [item["node"] for item in found["workers"]] == ["w-9"]
        assert call.expand(plan=found["digest"], dry_run=True)["digest"] == found["digest"]

    def test_add_node_refuses_a_glob(self, make: Make) -> None:
        with pytest.raises(SettingsError, match="node: is not one name"):
            make().add_node("w-*")

    def test_removal_names_all_wrong_arguments(self, make: Make) -> None:
        """``remove_node 0012`` reaches the function as 12, which is the name of another node."""
        pillar = {**PILLAR, "nodes": {"12": PILLAR["nodes"]["w-1"]}}
        call = make(pillar=pillar, connect=unreachable)
        with pytest.raises(SettingsError) as error:
            call.remove_node(12, wait_s="soon", force="no")
        text = str(error.value)
        assert "node: is a number or a truth value to Salt" in text
        assert "wait_s is 'soon'" in text
        assert "force is 'no'" in text

    def test_register_under_dry_run_changes_nothing(self, make: Make) -> None:
        call = make()
        shown = call.register("w-1", dry_run=True)
        assert call.cluster.kube.nodes() == []
        assert shown == {**call.register("w-1"), "dry_run": True}
        assert call.register("w-1", dry_run=True)["changes"] == []


@pytest.mark.parametrize(
    ("function", "argument"),
    [
        ("plan", {"preflight": "yes"}), ("expand", {"dry_run": "no"}), ("expand", {"probe": "x"}),
        ("expand", {"skip_failed": "w-2"}), ("status", {"follow": 1}),
        ("status", {"with_certificates": "no"}), ("register", {"name": "w-1", "dry_run": None}),
    ],
)  # fmt: skip
def test_flag_that_is_not_a_boolean_is_refused(
    make: Make, function: str, argument: dict[str, Any]
) -> None:
    with pytest.raises(SettingsError, match="write True or False"):
        getattr(make(*everyone()), function)(**argument)


class TestManifest:
    def test_manifest_of_declared_node_has_its_taints(self, make: Make) -> None:
        found = yaml.safe_load(make().manifest("i-1"))
        assert found["metadata"]["name"] == "i-1"
        assert found["spec"]["taints"] == [
            {"key": "node-role.kubernetes.io/infra", "effect": "NoSchedule"}
        ]

    def test_manifest_of_undeclared_node_uses_arguments(self, make: Make) -> None:
        found = yaml.safe_load(
            make().manifest("w-9", {"profile": "worker", "address": "192.0.2.9"})
        )
        assert found["metadata"]["annotations"]["metalk8s.scality.com/ssh-host"] == "192.0.2.9"

    def test_manifest_of_unknown_node_is_refused(self, make: Make) -> None:
        with pytest.raises(SettingsError):
            make().manifest("w-9")


class TestDeclare:
    def adopted(self, name: str = "w-1", deployed: bool = True) -> dict[str, Any]:
        """Return a Node as MetalK8s's UI registers it: with each default of SSH as annotation."""
        found = node(name, deployed)
        annotations = found["metadata"]["annotations"]
        annotations |= {ssh_annotations.PORT: "22", ssh_annotations.USER: "root"}
        found["metadata"]["labels"]["example.com/disk"] = "010"
        return found

    def test_plan_of_printed_declaration_has_nothing_to_do(self, make: Make) -> None:
        nodes = [self.adopted("w-1"), node("w-2"), self.adopted("i-1")]
        text = make(*nodes, pillar=None, __cli="salt-run").declare()
        declared = yaml.safe_load(text)["metalk8s_expand"]
        found = make(*nodes, pillar=declared).plan(None)
        assert (found["unchanged"], found["workers"]) == (["w-1", "w-2", "i-1"], [])
        assert declared["nodes"]["i-1"]["profile"] == "infra"

    def test_registered_node_is_deployed_as_it_is(self, make: Make) -> None:
        nodes = [self.adopted(deployed=False)]
        found = make(*nodes, pillar=None).declare()
        [planned] = make(*nodes, pillar=found["declaration"]["metalk8s_expand"]).plan(None)[
            "workers"
        ]
        steps = [step["name"] for step in planned["steps"]]
        assert (steps, planned["changes"]) == (["check_ssh", "preflight", "deploy", "verify"], [])

    def test_result_names_nodes_that_are_not_described(self, make: Make) -> None:
        boot = infra("boot")
        boot["metadata"]["labels"]["node-role.kubernetes.io/bootstrap"] = ""
        found = make(self.adopted(), boot, pillar=None).declare()
        json.dumps(found)
        assert list(found["undescribed"]) == ["boot"]
        assert "# boot is not described: it is the bootstrap node" in found["yaml"]
        assert list(found["declaration"]["metalk8s_expand"]["nodes"]) == ["w-1"]
        assert yaml.safe_load(found["yaml"]) == found["declaration"]

    def test_named_node_that_cannot_be_described_is_an_error(self, make: Make) -> None:
        call = make(self.adopted(), infra("i-2"), pillar=None)
        with pytest.raises(ConflictError) as caught:
            call.declare("i-2,w-1")
        assert "metalk8s.scality.com/version" in str(caught.value.problems[0])
        assert list(call.declare("*")["undescribed"]) == ["i-2"]

    def test_name_of_no_node_is_an_error(self, make: Make) -> None:
        with pytest.raises(SettingsError, match="arguments"):
            make(self.adopted(), pillar=None).declare("w-9")

    def test_profile_and_key_directory_of_pillar_are_used(self, make: Make) -> None:
        found = self.adopted()
        found["metadata"]["annotations"][ssh_annotations.KEY_PATH] = "/srv/keys/salt-bootstrap"
        fast = {"roles": ["node"], "labels": {"example.com/disk": "010"}}
        own = {"key_directory": "/srv/keys", "profiles": {"fast": fast}, "nodes": {}}
        declared = make(found, pillar=own).declare()["declaration"]["metalk8s_expand"]
        assert declared["nodes"] == {"w-1": {"profile": "fast", "address": "192.0.2.3"}}
        assert (declared["key_directory"], declared["profiles"]) == ("/srv/keys", {"fast": fast})

    def test_declare_writes_nothing(self, make: Make) -> None:
        call = make(self.adopted(), pillar=None)
        call.declare()
        assert call.cluster.kube.writes == []


def test_register_creates_cordoned_node_once(make: Make) -> None:
    call = make()
    assert call.register("w-1")["changes"]
    found = call.cluster.kube.node("w-1")
    assert found is not None
    assert found["spec"]["unschedulable"] is True
    assert call.register("w-1") == {"node": "w-1", "changes": []}


class TestStatus:
    def test_status_shows_every_node_state(self, make: Make) -> None:
        ill = node("i-1")
        ill["status"]["conditions"] = []
        found = make(
            node("w-1"), node("w-2", deployed=False), ill, pillar=with_one_more()
        ).status()["nodes"]
        states = {name: item["state"] for name, item in found.items()}
        assert states == {
            "w-1": "ready", "w-2": "registered, not deployed", "i-1": "not ready", "w-3": "not registered",
        }  # fmt: skip
        assert found["i-1"]["problems"]
        assert found["w-1"]["problems"] == []

    def test_mistake_in_the_declaration_does_not_hide_the_cluster(self, make: Make) -> None:
        wrong = {**PILLAR, "nodes": {**PILLAR["nodes"], "w-9": {"profil": "worker"}}}
        found = make(*everyone(), pillar=wrong).status()
        assert {name: item["state"] for name, item in found["nodes"].items()} == {
            "w-1": "ready", "w-2": "ready", "i-1": "ready",
        }  # fmt: skip
        assert (found["retcode"], found["overview"]["nodes"]["total"]) == (2, 3)
        assert "nodes:w-9:address: is missing" in found["error"]["text"]
        text = make(*everyone(), pillar=wrong, __cli="salt-run").status()["text"]
        assert "nodes:w-9:profil: is an unknown key" in text
        assert "nodes        3 of 3 ready" in text
        json.dumps(found)

    @pytest.mark.parametrize("empty", [{}, {"nodes": None}, {"nodes": {}}])
    def test_empty_declaration_is_no_mistake(self, make: Make, empty: Any) -> None:
        """An editor leaves ``nodes:`` after the removal of the last node."""
        call = make(node("w-1"), pillar=empty)
        assert "retcode" not in call.status()
        assert call.health()["healthy"]
        assert call.plan()["refusal"] is None

    def test_cordoned_node_is_not_called_unready(self, make: Make) -> None:
        cordoned = node("w-1")
        cordoned["spec"] = {"unschedulable": True}
        found = make(cordoned).status()["nodes"]["w-1"]
        assert found["state"] == "cordoned"
        assert "kubectl uncordon w-1" in found["problems"][0]

    def test_status_begins_with_the_overview(self, make: Make) -> None:
        call = make(*everyone(), __cli="salt-run")
        call.cluster.etcd.put(voter(1, name="boot", alarms=(Alarm(1, "NOSPACE"),)))
        text = call.status()["text"]
        assert text.startswith("cluster      state\nnodes        3 of 3 ready")
        assert "alarm: NOSPACE" in text.split("\n\n")[0]
        assert "- etcd has the alarm NOSPACE of member boot (1): a store has" in text

    def test_status_shows_what_cannot_be_read_as_unknown(self, make: Make) -> None:
        def refuse(request: str) -> None:
            if "endpointslices" in request or "deployments" in request:
                raise UnreachableError("GET was answered 403: forbidden", cause=FORBIDDEN)

        call = make(*everyone(), infra("other"))
        call.cluster.kube.fail = refuse
        call.cluster.etcd.urls = ()
        overview = call.status()["overview"]
        assert {key: overview[key]["unknown"] for key in ("api_servers", "dns", "etcd", "lock")} == {
            "api_servers": "GET was answered 403: forbidden", "dns": "GET was answered 403: forbidden",
            "etcd": "no etcd member answers", "lock": None,
        }  # fmt: skip
        assert overview["nodes"]["total"] == 4

    def test_requests_of_status_do_not_grow_with_the_fleet(self, make: Make) -> None:
        counts = []
        for extra in ([], [infra(f"other-{number}") for number in range(20)]):
            call = make(*everyone(), *extra)
            requests: list[str] = []
            call.cluster.kube.fail = requests.append
            call.status()
            counts.append(len(requests))
        assert counts[0] == counts[1]

    def test_status_reports_cordoned_node(self, make: Make) -> None:
        cordoned = node("w-1")
        cordoned["spec"] = {"unschedulable": True}
        assert "cordoned" in make(cordoned).status()["nodes"]["w-1"]["problems"][0]

    def test_status_text_shows_nodes_runs_and_certificates(self, make: Make) -> None:
        text = make(node("w-1"), __cli="salt-run").status()["text"]
        assert "not registered" in text
        assert "Earlier runs: none" in text
        assert "Kubeconfig: /etc/kubernetes/admin.conf, from the default" in text
        assert "w-1 kubelet-client 2027-01-01T00:00:00Z 300.0" in " ".join(text.split())

    def test_status_shows_configuration_of_cluster_with_sources(
        self, make: Make, tmp_path: Path
    ) -> None:
        call = on_metalk8s(make, tmp_path, NAMES_ONLY, __cli="salt-run")
        shown = "".join(call.status()["text"].split())
        file = tmp_path / "bootstrap.yaml"
        assert f"networks.control_plane:192.0.2.0/24,from{file}" in shown
        assert f"networks.pod:10.244.0.0/16,from{file}" in shown
        assert f"version:2.0,fromannotation{VERSION_ANNOTATION}ofNamespacekube-system" in shown
        assert "proxies.http:http://***@proxy:3128,from" in shown

    def test_status_shows_contradiction_that_plan_refuses(self, make: Make, tmp_path: Path) -> None:
        pillar = {**NAMES_ONLY, "networks": {"pod_cidr": "10.1.0.0/16"}}
        call = on_metalk8s(make, tmp_path, pillar)
        found = call.status()["configuration"]
        assert found["cluster"]["networks.pod"] == {
            "value": ["10.1.0.0/16"], "source": "metalk8s_expand:networks:pod_cidr",
        }  # fmt: skip
        [problem] = found["problems"]
        assert "is not the Pod network of the cluster, which is 10.244.0.0/16" in problem
        with pytest.raises(SettingsError, match="contradicts the cluster") as error:
            call.plan(None)
        assert [str(item) for item in error.value.problems] == [problem]
        assert call.cluster.kube.writes == []

    def test_status_names_salt_that_lets_a_minion_pass_as_another(self, make: Make) -> None:
        with mock.patch("salt.version.__version_info__", (3006, 9)):
            [problem] = make().status()["configuration"]["problems"]
        assert "Salt 3006.9 lets a minion pass as another" in problem

    def test_status_shows_file_that_is_not_readable(self, make: Make, tmp_path: Path) -> None:
        call = on_metalk8s(make, tmp_path, PILLAR, file="a: {")
        assert call.status()["configuration"]["problems"] == [
            f"{tmp_path}/bootstrap.yaml cannot be read: it is not YAML at line 1"
        ]

    def test_status_shows_certificates_of_deployed_nodes(self, make: Make) -> None:
        call = make(node("w-1"), node("w-2", deployed=False), infra("boot"), node("i-1"))
        call.cluster.kube.nodes_by_name["boot"]["status"] = node("w-1")["status"]
        call.minions.answers = {"i-1": False}
        found = call.status()
        ends = {"first": "kubelet-client", "not_after": "2027-01-01T00:00:00Z", "days_left": 300.0}
        unknown = {"unknown": "its minion does not answer the master"}
        assert found["certificates"] == {"w-1": ends, "boot": ends, "i-1": unknown}
        assert {name: row["certificates"] for name, row in found["nodes"].items()} == {
            "w-1": ends, "w-2": None, "i-1": unknown,
        }  # fmt: skip

    def test_status_without_certificates_asks_no_minion(self, make: Make) -> None:
        call = make(node("w-1"))
        assert call.status(with_certificates=False)["certificates"] == {}
        assert call.minions.asked == []

    def test_undeclared_node_of_unfinished_removal_has_command_that_works(self, make: Make) -> None:
        """``expand`` refuses a name that the pillar does not declare."""
        left = infra("i-9", cordoned=True)
        left["metadata"]["annotations"] = {manifest.CORDONED: "true"}
        [problem] = make(left).status()["undeclared"]["i-9"]["problems"]
        assert "salt-run metalk8s_expand.remove_node i-9" in problem
        assert "kubectl uncordon i-9" in problem
        assert "expand i-9" not in problem

    def test_undeclared_node_is_shown(self, make: Make) -> None:
        call = make(node("w-1"), infra("other"))
        assert call.status()["undeclared"]["other"]["roles"] == ["infra"]
        assert "other" not in call.status()["nodes"]
        text = make(node("w-1"), infra("other"), __cli="salt-run").status()["text"]
        rows = {line.split()[0]: line for line in text.split("\n\n")[1].splitlines()}
        assert rows["other"].index("registered, not deployed, not declared") == rows["node"].index(
            "state"
        )

    def test_past_runs_have_command_outcome_nodes_and_duration(self, make: Make) -> None:
        call = make(node("w-1"), node("w-2"), node("i-1"))
        report = call.expand("w-1")
        [row] = call.status()["history"]
        assert row == {
            "id": report["id"], "command": "salt-run metalk8s_expand.add_node w-1", "ok": True,
            "retcode": 0, "nodes": 0, "failed": 0, "elapsed": report["elapsed"],
        }  # fmt: skip
        failed = {"id": "30000101000000", "ok": False, "retcode": 8, "elapsed": 61.2, "notes": [],
                  "command": "salt-run metalk8s_expand.expand", "nodes": [{"ok": True}, {"ok": False}]}  # fmt: skip
        cache.save_report(call.opts, failed)
        (cache.directory(call.opts) / "report-40000101000000.json").write_text("no JSON")
        shown = text_of([render_history(call.status()["history"])]).splitlines()
        assert shown[2].split() == [
            "30000101000000",
            "expand",
            "FAILED",
            "(8)",
            "1",
            "of",
            "2",
            "61",
        ]
        assert shown[1] == "40000101000000  (no readable report)"
        cache.save_report(call.opts, {**failed, "retcode": 10})
        shown = text_of([render_history(call.status()["history"])]).splitlines()
        assert "was STOPPED" in shown[2], "no run that an operator stops has failed"


def with_one_more() -> dict[str, Any]:
    return {
        **PILLAR,
        "nodes": {**PILLAR["nodes"], "w-3": {"profile": "worker", "address": "192.0.2.6"}},
    }


class TestHealth:
    def test_healthy_cluster_has_no_warnings(self, make: Make) -> None:
        found = make(*everyone()).health(None)
        assert (found["healthy"], found["nodes"], found["warnings"]) == (True, 3, [])
        assert "retcode" not in found
        json.dumps(found)

    def test_overview_is_above_the_verdict(self, make: Make) -> None:
        well = make(*everyone(), __cli="salt-run")
        well.expand()
        text = well.health()["text"]
        assert text.startswith(
            "cluster      state\nnodes        3 of 3 ready: infra 1 of 1, node 2"
        )
        assert "w-1   kubelet-client  2027-01-01T00:00:00Z  300.0" in text
        assert "expand succeeded none" in " ".join(text.split())
        assert text.endswith("Healthy: no check found a problem; 3 declared nodes")
        assert "Not tested: whether the nodes start new Pods" in text
        ill = make(node("w-1"), __cli="salt-run").health()
        assert ill["retcode"] == 8
        assert ill["text"].index("nodes        1 of 1 ready") < ill["text"].index("Error: ")
        assert "w-2, i-1 (2 nodes): is declared and not registered" in ill["text"]

    def test_problem_is_in_the_log(self, make: Make, caplog: pytest.LogCaptureFixture) -> None:
        make(node("w-1")).health()
        assert "health: the cluster is not as declared" in caplog.text

    def test_etcd_is_asked_once(self, make: Make) -> None:
        call = make(*everyone())
        etcd, asked = call.cluster.etcd, []
        members = etcd.members
        with mock.patch.object(etcd, "members", lambda: asked.append(1) or members()):
            call.health()
            assert len(asked) == 1

    def test_expiring_certificates_are_warnings_or_errors(self, make: Make) -> None:
        call = make(*everyone())
        call.minions.every = certificate(20)
        assert len(call.health(None)["warnings"]) == 3
        assert len(call.health("w-1")["warnings"]) == 1
        call.minions.every = certificate(6)
        [problem] = call.health("w-1")["error"]["problems"]
        ends = "certificate kubelet-client of w-1 expires on 2027-01-01T00:00:00Z, in 6 days"
        assert ends in problem
        lax = make(
            *everyone(), pillar={**PILLAR, "certificates": {"error_days": 1, "warning_days": 2}}
        )
        lax.minions.every = certificate(6)
        assert lax.health(None)["warnings"] == []

    @pytest.mark.parametrize("theirs", [True, False])
    def test_certificate_is_renewed_by_a_command_that_the_master_has(
        self, make: Make, tmp_path: Path, theirs: bool
    ) -> None:
        """MetalK8s has no SLS of this project, and its own needs node and file."""
        call = make(*everyone())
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

    def test_silent_minion_is_not_healthy(self, make: Make) -> None:
        call = make(*everyone())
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
    def test_odd_answer_of_one_minion_is_its_own_problem(self, make: Make, answer: Any) -> None:
        call = make(*everyone())
        call.minions.answers["w-1"] = answer
        [problem] = call.health()["error"]["problems"]
        assert problem.startswith("the certificates of w-1 are unknown: its minion")
        assert len(problem) < 5_000
        found = call.status()["certificates"]
        assert ("unknown" in found["w-1"], found["w-2"]["days_left"]) == (True, 300.0)

    def test_health_reports_all_problems_together(self, make: Make) -> None:
        cordoned = node("w-2")
        cordoned["spec"] = {"unschedulable": True}
        call = make(cordoned, node("i-1"), infra("other"))
        call.cluster.kube.coredns["status"] = {}
        found = call.health(None)
        assert (found["healthy"], found["retcode"], found["error"]["retcode"]) == (False, 8, 8)
        text = found["error"]["text"]
        assert "CoreDNS: 0 of 2" in text
        assert "Node w-2 is cordoned" in text
        assert "Node w-1 is declared and not registered" in text

    def test_node_needs_a_kubelet_that_the_api_server_reaches(
        self, make: Make, patches: ExitStack
    ) -> None:
        """Its status comes from the kubelet itself, so the Node is Ready behind a firewall."""
        behind = node("w-1")
        behind["status"]["addresses"] = [{"type": "InternalIP", "address": "127.0.0.1"}]
        with socket.create_server(("127.0.0.1", 0)) as kubelet:
            port = kubelet.getsockname()[1]
            patches.enter_context(mock.patch.object(readiness, "KUBELET_PORT", port))
            assert make(behind, infra("other")).health("w-1")["healthy"] is True
        [problem] = make(behind, infra("other")).health("w-1")["error"]["problems"]
        assert (
            f"does not reach the kubelet of w-1 at 127.0.0.1:{port}: Connection refused" in problem
        )

    def test_address_that_is_none_is_a_problem_of_its_node(self, make: Make) -> None:
        odd = node("w-1")
        odd["status"]["addresses"] = [{"type": "InternalIP", "address": "a..b"}]
        [problem] = make(odd, infra("other")).health("w-1")["error"]["problems"]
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
                assert readiness.unreached_kubelets({"w-1": place[0]}) == {}
                accept.join()

    def test_health_covers_named_node_only(self, make: Make) -> None:
        assert make(node("w-1"), infra("other")).health("w-1")["healthy"] is True


class TestReport:
    def test_report_returns_last_or_named_run(self, make: Make) -> None:
        call = make()
        for number in (1, 2):
            data = {
                "id": f"2025010{number}000000",
                "ok": False,
                "retcode": 8,
                "elapsed": 1.0,
                "nodes": [],
                "notes": [],
            }
            cache.save_report(call.opts, data)
        assert call.report(None)["id"] == "20250102000000"
        assert call.report("20250101000000")["id"] == "20250101000000"
        assert call.report(20250101000000)["id"] == "20250101000000"  # type: ignore[arg-type]
        assert call.status()["runs"] == ["20250101000000", "20250102000000"]

    def test_report_of_a_failed_run_is_text_without_a_retcode(self, make: Make) -> None:
        call = make(__cli="salt-run")
        cache.save_report(
            call.opts,
            {"id": "1", "ok": False, "retcode": 8, "elapsed": 1.0, "nodes": [], "notes": []},
        )
        found = call.report(None)
        assert "retcode" not in found
        assert "run 1 FAILED" in found["text"]

    @pytest.mark.parametrize("run", [None, "1", "../../etc/passwd"])
    def test_missing_report_is_refused(self, make: Make, run: str | None) -> None:
        with pytest.raises(SettingsError, match="there is no report"):
            make().report(run)

    def test_report_is_readable_by_its_user_only(self, make: Make) -> None:
        path = cache.save_report(make().opts, {"id": "1"})
        assert path.parent.stat().st_mode & 0o077 == 0


class TestExpand:
    def test_expand_with_nothing_to_do_succeeds_and_reports_it(self, make: Make) -> None:
        call = make(*everyone())
        found = call.expand(None)
        assert (found["ok"], found["retcode"], found["unchanged"], found["nodes"]) == (
            True,
            0,
            True,
            [],
        )
        assert [note for note in found["notes"] if "nothing to change" in note] == [
            "w-1: nothing to change", "w-2: nothing to change", "i-1: nothing to change",
        ]  # fmt: skip
        assert Path(found["log"]).is_file()
        assert Path(found["page"]).is_file()
        assert (found["unchanged_nodes"], found["changes"]) == (["w-1", "w-2", "i-1"], [])
        names = [item["name"] for item in found["cluster"]["after"]["nodes"]]
        assert (names, found["cluster"]["before"]) == (
            ["i-1", "w-1", "w-2"],
            found["cluster"]["after"],
        )
        assert call.report(None)["id"] == found["id"]

    def test_a_decision_compiles_the_pillar_once(self, make: Make) -> None:
        """The pillar of thousands of nodes takes seconds."""
        real = salt.pillar.Pillar.compile_pillar
        with mock.patch.object(
            salt.pillar.Pillar, "compile_pillar", autospec=True, side_effect=real
        ) as compiled:
            call = make(node("w-1"), node("w-2", deployed=False), pillar=WITHOUT_SSH)
            for work in (partial(call.plan, preflight=True), call.expand):
                compiled.reset_mock()
                with suppress(ExpandError):
                    work()
                [asked] = compiled.call_args_list
                assert asked.args[0].arguments[2] == "lab_master"

    def test_a_decision_lists_all_nodes_once(self, make: Make) -> None:
        """A cluster may have thousands of Nodes."""
        call = make(node("w-1"), node("w-2", deployed=False), pillar=WITHOUT_SSH)
        kube = call.cluster.kube
        lists: list[str] = []
        answer = kube.request

        def counted(method: str, path: str, *more: Any, **options: Any) -> Any:
            if (method, path) == ("GET", NODES) and not {*(options.get("query") or {})} & {
                "labelSelector",
                "fieldSelector",
            }:
                lists.append(path)
            return answer(method, path, *more, **options)

        kube.request = counted
        found = {}
        for work in (
            partial(call.plan, preflight=True),
            partial(call.expand, dry_run=True),
            call.expand,
            call.status,
        ):
            lists.clear()
            with suppress(ExpandError):
                work()
            found[len(found)] = len(lists)
        assert found == dict.fromkeys(range(4), 1)

    def test_failed_probe_is_the_failure_of_its_node(self, make: Make) -> None:
        """No Pod of the fake cluster ever runs. A cordoned worker would take none."""
        cordoned = node("w-2")
        cordoned["spec"] = {**(cordoned.get("spec") or {}), "unschedulable": True}
        found = make(node("w-1"), cordoned, node("i-1")).expand(None, probe=True)
        failed = {item["name"]: item["error"]["message"] for item in found["nodes"]}
        assert (found["ok"], found["retcode"], list(failed)) == (False, 8, ["w-1", "i-1"])
        assert "a Pod on this node could not be reached" in failed["w-1"]
        assert [note for note in found["notes"] if "w-2 is cordoned, so probe=True" in note]

    def test_unhealthy_cluster_is_not_changed(self, make: Make) -> None:
        call = make()
        call.cluster.kube.readyz = (500, "etcd failed")
        with pytest.raises(QuorumError, match="nothing was started"):
            call.expand(None)
        assert call.cluster.kube.nodes() == []

    def test_digest_alone_runs_approved_plan(self, make: Make) -> None:
        call = make(node("w-1"))
        digest = call.plan("w-1")["digest"]
        assert call.expand(None, plan=digest[:12])["ok"] is True

    def test_plan_of_changed_cluster_is_refused(self, make: Make) -> None:
        call = make(node("w-1"))
        digest = call.plan("w-1")["digest"]
        call.cluster.kube.nodes_by_name["w-1"]["metadata"]["labels"] = {}
        with pytest.raises(ConflictError, match="the plan has changed") as error:
            call.expand(None, plan=digest)
        assert error.value.problems == ("node w-1: was not in the plan, and now needs steps",)

    @pytest.mark.parametrize("digest", ["0" * 64, "0" * 8, 12345678])
    def test_unknown_digest_is_refused(self, make: Make, digest: Any) -> None:
        with pytest.raises(ConflictError, match="differences are unknown"):
            make(node("w-1")).expand("w-1", plan=digest)

    @pytest.mark.parametrize(
        "digest", ["", "0", "../../etc/passwd", 12, True, ["0" * 64], "A" * 64, "0" * 65]
    )
    @pytest.mark.parametrize("dry_run", [False, True])
    def test_malformed_digest_is_refused(self, make: Make, digest: Any, dry_run: bool) -> None:
        """An empty digest is refused too: every digest begins with it."""
        with pytest.raises(SettingsError, match="plan: is not the digest of a plan"):
            make(node("w-1")).expand("w-1", plan=digest, dry_run=dry_run)

    def test_expand_is_refused_while_a_different_run_holds_the_lock(self, make: Make) -> None:
        call = make(*everyone())
        with acquire(
            call.cluster.leases(), claim("20260101000000", "expand w-1"), clock=FakeClock()
        ):
            with pytest.raises(LockedError, match="20260101000000") as error:
                call.expand(None)
            assert error.value.retcode == 9
        assert call.expand(None)["ok"] is True

    @pytest.mark.parametrize("wait_s", ["soon", -1, None, True])
    def test_invalid_wait_is_refused(self, make: Make, wait_s: Any) -> None:
        with pytest.raises(SettingsError, match="wait_s"):
            make(*everyone()).expand(None, wait_s=wait_s)

    def test_version_without_saltenv_is_refused_before_first_change(self, make: Make) -> None:
        call = make(file_roots={"metalk8s-1.9": []})
        with pytest.raises(
            SettingsError,
            match=r"the saltenv metalk8s-2\.0, needed to deploy w-1, does not exist",
        ):
            call.expand("w-1")
        assert call.cluster.kube.nodes() == []

    def test_node_without_saltenv_does_not_stop_the_others(self, make: Make) -> None:
        nodes = {**WITHOUT_SSH["nodes"], "w-2": {**PILLAR["nodes"]["w-2"], "version": "9"}}
        pillar = {**PILLAR, "nodes": nodes}
        found = make(node("i-1"), pillar=pillar).plan()
        assert (found["refusal"], found["retcode"]) == (None, 0)
        assert {item["node"]: bool(item["refused"]) for item in found["workers"]} == {
            "w-1": False, "w-2": True,
        }  # fmt: skip
        report = make(node("i-1"), pillar=pillar).expand(skip_failed=True)
        [refused] = [item["error"] for item in report["nodes"] if item["error"]]
        assert "the saltenv metalk8s-9, needed to deploy w-2" in refused["message"]
        # w-1 has come as far as its host, where no SSH server listens.
        [skipped] = [item["name"] for item in report["nodes"] if item["skipped"]]
        assert (skipped, report["retcode"]) == ("w-1", 5)

    def test_foreign_cordon_is_a_warning_although_plan_is_empty(self, make: Make) -> None:
        """An interrupted MetalK8s deployment leaves such a cordon."""
        cordoned = node("w-1")
        cordoned["spec"] = {**(cordoned.get("spec") or {}), "unschedulable": True}
        found = make(cordoned, node("w-2"), node("i-1")).plan(None)
        assert [item for item in found["warnings"] if "kubectl uncordon w-1" in item]

    def test_refused_plan_is_not_started(self, make: Make) -> None:
        wrong = node("w-1")
        wrong["metadata"]["labels"] = {"node-role.kubernetes.io/etcd": ""}
        with pytest.raises(ConflictError, match="the plan is refused") as error:
            make(wrong).expand("w-1")
        assert "w-1" in str(error.value.node)

    def test_deployment_that_others_begin_during_the_checks_is_refused(self, make: Make) -> None:
        """MetalK8s's user interface does not know the lock."""
        call = make()
        with (
            operation_during_the_checks(),
            mock.patch.object(expand_command, "schedule", return_value=None),
        ):
            with pytest.raises(LockedError, match="another operation") as error:
                call.expand("w-1")
            assert "MetalK8s's user interface" in str(error.value.problems[0])
            assert call.cluster.kube.nodes() == []

    def test_unreachable_host_stops_run_before_first_change(self, make: Make) -> None:
        port = free_port()
        nodes = {
            name: {**entry, "ssh": {"host": "127.0.0.1", "port": port}}
            for name, entry in PILLAR["nodes"].items()
        }
        call = make(pillar={**PILLAR, "nodes": {"w-1": nodes["w-1"]}})
        with pytest.raises(UnreachableError, match="w-1"):
            call.expand(None)
        assert call.cluster.kube.nodes() == []

    def test_progress_goes_to_standard_error(
        self, make: Make, capsys: pytest.CaptureFixture[str]
    ) -> None:
        make(*everyone(), __cli="salt-run", output="json").expand(None)
        seen = capsys.readouterr()
        assert seen.out == ""
        assert "checking it" in seen.err

    def test_job_on_master_prints_nothing(
        self, make: Make, capsys: pytest.CaptureFixture[str]
    ) -> None:
        make(*everyone(), __cli="salt-master").expand(None)
        assert capsys.readouterr() == ("", "")


def heard(call: RunnerCalls) -> list[tuple[str, ...]]:
    """Return the bus events: the tag without the run, the state or retcode, the error class."""
    return [
        (tag.replace(f"metalk8s_expand/{call.progress.run}/", ""), str(found.get("state", found.get("retcode", ""))),
         (found.get("error") or {}).get("type", ""))
        for tag, found in call.bus.events
    ]  # fmt: skip


class TestEvents:
    def test_run_publishes_start_and_result(self, make: Make) -> None:
        call = make(*everyone())
        call.expand(None)
        assert heard(call) == [("started", "", ""), ("ended", "0", "")]

    def test_failed_run_publishes_its_error(self, make: Make) -> None:
        call = make()
        call.cluster.kube.readyz = (500, "etcd failed")
        with pytest.raises(QuorumError):
            call.expand(None)
        assert heard(call) == [("started", "", ""), ("ended", "6", "QuorumError")]

    def test_failed_ssh_check_is_published(self, make: Make) -> None:
        entry = {**PILLAR["nodes"]["w-1"], "ssh": {"host": "127.0.0.1", "port": free_port()}}
        call = make(pillar={**PILLAR, "nodes": {"w-1": entry}})
        with pytest.raises(UnreachableError):
            call.expand(None)
        assert heard(call) == [
            ("started", "", ""), ("w-1/check_ssh", "started", ""), ("w-1/check_ssh", "failed", "UnreachableError"),
            ("ended", "4", "UnreachableError"),
        ]  # fmt: skip

    def test_plan_and_status_publish_no_events(self, make: Make) -> None:
        call = make(*everyone())
        call.plan(None)
        call.status()
        assert heard(call) == []


class Killed(BaseException):
    """The end of a process that does nothing afterwards."""


class TestRequests:
    def test_request_is_listed_and_processed(self, make: Make) -> None:
        entry = {**PILLAR["nodes"]["w-1"], "ssh": {"host": "127.0.0.1", "port": free_port()}}
        call = make(pillar={**PILLAR, "nodes": {"w-1": entry}})
        assert [call.request("w-1") for _ in range(3)] == [
            {"node": "w-1", "changed": changed} for changed in (True, False, False)
        ]
        assert [row["node"] for row in call.status()["queue"]] == ["w-1"]
        found = call.work()
        assert found["report"]["nodes"][0]["ok"] is False
        [row] = call.status()["queue"]
        assert (row["node"], row["attempts"], row["parked"]) == ("w-1", 1, False)
        assert "does not answer" in row["error"] or "refused" in row["error"], row

    def test_node_of_another_version_does_not_block_the_queue(
        self, make: Make, clock: FakeClock
    ) -> None:
        nodes = {**WITHOUT_SSH["nodes"], "w-2": {**PILLAR["nodes"]["w-2"], "version": "9"}}
        call = make(pillar={**PILLAR, "nodes": nodes})
        call.request("w-2")
        for _ in range(6):
            call.work()
            clock.sleep(3600.0)
        [stored] = call.status()["queue"]
        assert (stored["node"], stored["parked"]) == ("w-2", True)
        assert "the saltenv metalk8s-9" in stored["error"]
        call.request("w-1")
        assert [item["name"] for item in call.work()["report"]["nodes"]] == ["w-1"]

    def test_request_of_a_deployed_node_is_done_immediately(self, make: Make) -> None:
        call = make(*everyone())
        call.request("w-1")
        assert (call.work()["done"], call.status()["queue"], heard(call)) == (["w-1"], [], [])

    def test_work_reports_the_holder_of_the_lock(self, make: Make) -> None:
        call = make()
        call.request("w-1")
        with acquire(
            call.cluster.leases(), claim("20260101000000", "expand w-1"), clock=call.clock
        ):
            found = call.work()
        assert "20260101000000" in found["locked"]
        assert ([row["attempts"] for row in found["queue"]], found["retcode"]) == ([0], 0)

    def test_killed_worker_keeps_the_request_and_counts_its_attempt(self, make: Make) -> None:
        call = make(drifted("w-1"))
        call.request("w-1")
        kube, lease = call.cluster.kube, call.cluster.leases().kube
        answers = kube.fail, lease.fail

        def kill(request: str) -> None:
            """End the process at its first change of the Node: it writes nothing afterwards."""
            if request.startswith(f"PATCH {NODES}/"):
                kube.fail = lease.fail = dead
                dead(request)

        def dead(request: str) -> None:
            raise Killed

        kube.fail = kill
        with pytest.raises(Killed):
            call.work()
        kube.fail, lease.fail = answers
        [row] = call.status()["queue"]
        assert (row["node"], row["attempts"], row["error"]) == ("w-1", 1, BEGUN)
        assert call.work()["report"] is None, "a minute has not passed"
        call.clock.sleep(PAUSE_S)
        found = call.work()
        assert "another run holds the lock" in found["locked"], (
            "the dead one does not look dead yet"
        )
        assert found["queue"] == [row]
        call.clock.sleep(3 * PAUSE_S)
        found = call.work()
        assert (found["locked"], found["report"]["ok"], found["queue"]) == (None, True, [])

    def test_wait_for_the_lock_of_a_dead_run_is_no_attempt(self, make: Make) -> None:
        call = make(pillar=WITHOUT_SSH)
        call.request("w-1")
        leases, attempts = call.cluster.leases(), []
        acquire(leases, claim("20260101000000", "expand w-1"), clock=call.clock)
        call.clock.sleep(3600)
        began = call.clock.now()
        # The first write of the Lease ends the wait.
        leases.before = lambda: attempts.append(queue.rows(call.cluster.kube)[0]["attempts"])
        [row] = call.work()["queue"]
        assert (attempts[0], row["attempts"], row["last"] - began >= 60) == (0, 1, True)
        assert call.work()["report"] is None, "the pause follows the attempt, not the wait"

    def test_node_that_others_add_before_the_lock_is_done(self, make: Make) -> None:
        call = self.changed_at_the_lock(make, lambda kube: kube.put(NODES, node("w-1")))
        found = call.work()
        assert [item["name"] for item in found["report"]["nodes"]] == ["w-2"]
        assert (found["report"]["ok"], found["queue"]) == (True, [])

    def test_node_that_is_refused_since_the_lock_is_left_alone(self, make: Make) -> None:
        other = node("w-1")
        other["metadata"]["labels"] = {"node-role.kubernetes.io/etcd": ""}
        call = self.changed_at_the_lock(make, lambda kube: kube.put(NODES, copy.deepcopy(other)))
        found = call.work()
        assert [item["name"] for item in found["report"]["nodes"]] == ["w-2"]
        assert call.cluster.kube.nodes_by_name["w-1"] == other
        [row] = found["queue"]
        assert (row["node"], row["attempts"], found["retcode"]) == ("w-1", 1, 0)
        assert "deployed with the roles etcd" in row["error"]
        call.clock.sleep(PAUSE_S)
        found = call.work()
        assert (found["report"]["nodes"], found["queue"][0]["attempts"]) == ([], 2)

    def test_cluster_that_is_unhealthy_since_the_lock_costs_no_attempt(self, make: Make) -> None:
        call = self.changed_at_the_lock(
            make, lambda kube: setattr(kube, "readyz", (500, "etcd failed"))
        )
        before = copy.deepcopy(call.cluster.kube.nodes_by_name)
        for _ in range(2 * ATTEMPTS):
            with pytest.raises(QuorumError):
                call.work()
        assert call.cluster.kube.nodes_by_name == before
        assert [row["attempts"] for row in call.status()["queue"]] == [0, 0]

    def changed_at_the_lock(self, make: Make, change: Callable[[FakeKube], None]) -> RunnerCalls:
        """Return calls with two requests. The cluster changes when a worker has planned them."""
        call = make(drifted("w-1"), drifted("w-2"))
        call.request("w-1")
        call.request("w-2")
        leases = call.cluster.leases()

        def acquired() -> None:
            leases.after = lambda: None
            change(call.cluster.kube)

        leases.after = acquired
        return call

    def test_attempt_that_another_operation_ends_counts(self, make: Make) -> None:
        call = make()
        call.request("w-1")
        with (
            operation_during_the_checks(),
            pytest.raises(LockedError, match="another operation"),
        ):
            call.work()
        assert call.cluster.kube.nodes() == []
        [row] = call.status()["queue"]
        assert (row["attempts"], "another operation" in row["error"]) == (1, True)
        assert call.work()["report"] is None, "a minute has not passed"

    def test_status_names_request_that_no_worker_tries(self, make: Make) -> None:
        call = make()
        call.request("w-1")
        assert call.status()["configuration"]["problems"] == []
        call.clock.sleep(3600)
        [problem] = call.status()["configuration"]["problems"]
        assert problem.startswith("w-1 wait in the queue, and metalk8s_expand.work has not run")

    def test_status_names_reaction_that_salt_does_not_find(
        self, make: Make, tmp_path: Path
    ) -> None:
        path = "metalk8s/reactor/metalk8s_expand_add.sls"
        (tmp_path / path).parent.mkdir(parents=True)
        (tmp_path / path).touch()
        opts = {
            "file_roots": {"metalk8s-2.0": [str(tmp_path)]},
            "reactor": [{"metalk8s/expand/add": [f"salt://{path}"]}, {"other": ["salt://a.sls"]}],
        }
        [problem] = make(**opts).status()["configuration"]["problems"]
        assert f"salt://{path} is not in the saltenv base" in problem
        opts["reactor"] = [{"metalk8s/expand/add": f"salt://{path}?saltenv=metalk8s-2.0"}]
        assert make(**opts).status()["configuration"]["problems"] == []

    def test_queue_is_text_for_people(self, make: Make) -> None:
        call = make(*everyone(), __cli="salt-run")
        assert call.work()["text"] == "No request is pending."
        call.request("w-1")
        assert "w-1: waiting" in call.status()["text"]

    def test_request_of_an_undeclared_name_is_refused(self, make: Make) -> None:
        call = make()
        for wrong in ("w-9", "{{ 1 }}", None, ["w-1"]):
            with pytest.raises(SettingsError, match="is refused"):
                call.request(wrong)
        assert call.status()["queue"] == []


class TestStop:
    def test_stop_without_a_run_ends_immediately(self, make: Make) -> None:
        assert make(*everyone()).stop() == {"run": None, "holder": None, "ended": True}

    def test_run_that_status_calls_dead_is_not_active(self, make: Make) -> None:
        """Its process was in an earlier container of the master."""
        call = make(*everyone())
        acquire(call.cluster.leases(), who("a"), clock=call.clock)
        call.clock.sleep(2 * 86400)
        assert call.stop() == {"run": None, "holder": None, "ended": True}

    def test_stop_with_an_active_run(self, make: Make) -> None:
        call = make(*everyone())
        with acquire(
            call.cluster.leases(), claim("20260101000000", "expand w-1"), clock=FakeClock()
        ):
            found = call.stop()
            assert (found["run"], found["ended"]) == ("20260101000000", False)
            assert call.status()["now"] is None

    @pytest.mark.parametrize("wait_s", ["soon", -1, True])
    def test_invalid_wait_is_refused(self, make: Make, wait_s: Any) -> None:
        with pytest.raises(SettingsError, match="wait_s"):
            make().stop(wait_s)

    def test_stop_request_during_checks_ends_run(self, make: Make) -> None:
        call = make(pillar=WITHOUT_SSH)
        leases = call.cluster.leases()
        leases.after = lambda: leases.stored["metadata"]["annotations"].update(
            {STOP: "asked by me"}
        )
        with pytest.raises(StoppedError, match="asked by me") as error:
            call.expand("w-1")
        assert error.value.retcode == 10
        assert call.cluster.kube.nodes() == []


def reported(name: str, retcode: int = 0, skipped: str | None = None) -> NodeReport:
    error = {"retcode": retcode, "message": "m"} if retcode else None
    return NodeReport(name, (), error is None and skipped is None, error, skipped)


def operation(*notes: str) -> Operation:
    run: Any = SimpleNamespace(progress=Progress({}, FakeClock()))  # type: ignore[arg-type]
    return Operation(run, Settings({}), notes=[*notes])


@pytest.mark.parametrize(
    ("nodes", "closing", "retcode"),
    [
        ((), (), 0),
        ((reported("a"), reported("b")), (), 0),
        ((reported("a"), reported("b", 7), reported("c", 6)), (), 7),
        ((reported("a"),), ("CoreDNS: 0 of 2",), 8),
        ((reported("a", 4),), ("CoreDNS: 0 of 2",), 4),
        ((reported("a", skipped="unreachable"),), (), 0),
        ((reported("a", 10), reported("b", 8)), (), 8),
    ],
)
def test_retcode_of_run_follows_from_its_nodes(
    nodes: tuple[NodeReport, ...], closing: tuple[str, ...], retcode: int
) -> None:
    found = operation("a note").build_report(nodes, closing)
    assert (found.retcode, found.ok) == (retcode, retcode == 0)
    assert found.notes[0] == "a note"
    assert set(closing) <= set(found.notes)
    assert any("unreachable" in note for note in found.notes) is any(item.skipped for item in nodes)


@pytest.mark.parametrize(
    ("nodes", "retcode"),
    [
        ((reported("a"),), 10),
        ((reported("a"), reported("b", skipped="the run was stopped")), 10),
        ((reported("a", 10),), 10),
        ((reported("a", 10), reported("b", 6)), 6),
    ],
)
def test_retcode_of_stopped_run_is_10_unless_node_failed(
    nodes: tuple[NodeReport, ...], retcode: int
) -> None:
    assert operation().build_report(nodes, stopped=True).retcode == retcode


def test_run_that_was_killed_two_days_ago_is_the_past(make: Make) -> None:
    ill = node("w-1")
    ill["status"]["conditions"] = [{"type": "Ready", "status": "False"}]
    call = make(ill, node("w-2"), node("i-1"))
    lock = acquire(call.cluster.leases(), who("a"), clock=call.clock)
    record = JournalRecord("run-of-a", "expand", "boot", lock.epoch, call.clock.now())
    journal = JournalWriter(call.cluster.kube, record, call.clock)
    journal.step_started("w-1", "deploy")
    found = call.status()
    assert (found["now"]["alive"], found["nodes"]["w-1"]["state"]) == (True, "in progress")
    call.clock.sleep(2 * 86400)
    found = call.status()
    assert found["now"]["alive"] is False
    assert found["nodes"]["w-1"]["state"] == "not ready"
    assert found["nodes"]["w-1"]["problems"]
    assert (found["overview"]["lock"]["held"], found["overview"]["lock"]["alive"]) == (True, False)


def test_job_that_an_earlier_run_has_left_hides_no_problem(make: Make) -> None:
    ill = node("w-1")
    ill["status"] = {**ill["status"], "conditions": [{"type": "Ready", "status": "False"}]}
    call = make(ill, node("w-2"), node("i-1"))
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


def test_runs_of_one_second_have_reports_of_their_own(make: Make) -> None:
    call = make(*everyone())
    ids = [call.expand()["id"] for _ in range(3)]
    assert ids == sorted(set(ids))
    assert list(cache.reports_by_run(call.opts)) == ids


class TestErrorAfterTheChanges:
    """A run that has changed something returns its report."""

    @pytest.fixture
    def drifted(self, make: Make) -> RunnerCalls:
        """Return calls on a cluster in which only the label of one Node is to be changed."""
        nodes = everyone()
        del nodes[0]["metadata"]["labels"][manifest.VERSION_LABEL]
        nodes[0]["metadata"]["uid"] = "uid-w-1"
        return make(*nodes, __cli="salt-run", output="json")

    def test_queue_that_cannot_be_updated_is_a_note(self, drifted: RunnerCalls) -> None:
        def down(request: str) -> None:
            if cache.reports(drifted.opts):
                raise UnreachableError("the API is down")

        drifted.request("w-1")
        drifted.cluster.kube.fail = down
        found = drifted.work()
        assert [(item["name"], item["ok"]) for item in found["report"]["nodes"]] == [("w-1", True)]
        assert "the API is down" in found["report"]["notes"][-1]
        assert [row["node"] for row in found["queue"]] == ["w-1"]
        drifted.cluster.kube.fail = lambda request: None
        assert drifted.work()["done"] == ["w-1"]

    def test_full_disk_is_a_note(self, drifted: RunnerCalls) -> None:
        def full(*arguments: Any) -> Path:
            raise OSError(errno.ENOSPC, "No space left on device")

        with mock.patch.object(cache, "_write", full):
            found = drifted.expand()
            assert (found["ok"], found["retcode"], found["log"]) == (True, 0, None)
            assert [item["name"] for item in found["nodes"]] == ["w-1"]
            assert "No space left on device" in found["notes"][-1]
            assert heard(drifted)[-1] == ("ended", "0", "")

    @pytest.mark.parametrize(
        "error", [UnreachableError("the API is down"), ValueError("Expecting value: line 1")]
    )
    def test_failing_api_is_a_note(self, drifted: RunnerCalls, error: Exception) -> None:
        kube = drifted.cluster.kube

        def down(request: str) -> None:
            if "deployments/coredns" in request:
                raise error

        kube.fail = down
        found = drifted.expand()
        assert [(item["name"], item["ok"]) for item in found["nodes"]] == [("w-1", True)]
        assert any(str(error) in note for note in found["notes"])
        assert Path(found["log"]).is_file()

    @pytest.mark.parametrize("probe", [False, True])
    def test_lost_lock_is_a_note(self, drifted: RunnerCalls, probe: bool) -> None:
        """A requested probe that did not run is no success."""
        leases = drifted.cluster.leases()

        def taken(request: str) -> None:
            if "deployments/coredns" in request:
                leases.stored["spec"]["holderIdentity"] = "b"
                leases.note()
                drifted.clock.sleep(2)

        drifted.cluster.kube.fail = taken
        found = drifted.expand(probe=probe)
        assert (found["ok"], Path(found["log"]).is_file()) == (not probe, True)
        assert any("probe=True was not completed" in note for note in found["notes"]) is probe

    def test_signal_ends_the_last_wait_and_is_acknowledged(
        self, drifted: RunnerCalls, capsys: pytest.CaptureFixture[str]
    ) -> None:
        drifted.cluster.kube.coredns["status"] = {"availableReplicas": 1}
        drifted.cluster.kube.put(NODES, infra("i-2"))
        interrupt_at(drifted, "deployments/coredns")
        found = drifted.expand()
        assert (found["retcode"], [item["ok"] for item in found["nodes"]]) == (10, [True])
        assert drifted.clock.time < 1010
        assert any("was stopped" in note for note in found["notes"])
        assert capsys.readouterr().err.count("SIGTERM: the run ends now") == 1


def interrupt_at(call: RunnerCalls, path: str) -> None:
    """Send SIGTERM to this process when the run, which holds the lock, asks for this path."""
    requests = iter([path])

    def interrupt(request: str) -> None:
        if path in request and call.cluster.leases().holder and next(requests, None):
            signal.raise_signal(signal.SIGTERM)

    call.cluster.kube.fail = interrupt


class TestSignal:
    @pytest.mark.parametrize("path", ["/nodes", "configmaps"])
    def test_signal_ends_a_run_that_decides(
        self, make: Make, capsys: pytest.CaptureFixture[str], path: str
    ) -> None:
        call = make(__cli="salt-run", output="json")
        with pytest.raises(StoppedError, match="SIGTERM"):
            interrupt_at(call, path)
            call.expand()
        assert call.cluster.kube.nodes() == []
        assert "SIGTERM: the run ends now" in capsys.readouterr().err

    def test_signal_ends_the_wait_for_the_lock(
        self, make: Make, capsys: pytest.CaptureFixture[str]
    ) -> None:
        call = make(*everyone(), __cli="salt-run", output="json")
        acquire(call.cluster.leases(), who("a"), clock=call.clock)
        sleep = call.clock.sleep

        def interrupt(seconds: float) -> None:
            sleep(seconds)
            signal.raise_signal(signal.SIGINT)

        call.clock.sleep = interrupt
        with pytest.raises(StoppedError, match="waited for the lock"):
            call.expand(wait_s=3600)
        assert call.clock.time < 1001
        assert "SIGINT: the run ends now" in capsys.readouterr().err


class TestWaitForTheLock:
    def test_declaration_is_read_again_after_the_wait(self, make: Make) -> None:
        """The operator deletes two nodes from the pillar while another run holds the lock."""
        call = make(node("w-1"))
        holder = acquire(call.cluster.leases(), who("a"), clock=call.clock)
        sleep = call.clock.sleep

        def edit(seconds: float) -> None:
            sleep(seconds)
            make(node("w-1"), pillar={**PILLAR, "nodes": {"w-1": PILLAR["nodes"]["w-1"]}})
            holder.release()

        call.clock.sleep = edit
        found = call.expand(wait_s=60)
        assert (found["ok"], found["unchanged"], found["unchanged_nodes"]) == (True, True, ["w-1"])

    def test_removal_reads_the_declaration_again(self, make: Make) -> None:
        call = make(*everyone())
        holder = acquire(call.cluster.leases(), who("a"), clock=call.clock)
        sleep = call.clock.sleep

        def edit(seconds: float) -> None:
            sleep(seconds)
            make(pillar={**PILLAR, "defaults": {"version": 7}})
            holder.release()

        call.clock.sleep = edit
        with pytest.raises(SettingsError):
            call.remove_node("w-1", wait_s=60)

    def test_refusal_of_the_api_is_not_repeated(self, make: Make) -> None:
        call, requests = make(*everyone()), []

        def refuse(request: str) -> None:
            requests.append(request)
            raise UnreachableError("was answered 403: leases is forbidden", retry=False)

        call.cluster.leases().kube.fail = refuse
        with pytest.raises(UnreachableError, match="leases is forbidden"):
            call.expand(wait_s=3600)
        assert (len(requests), call.clock.time) == (1, 1000.0)

    @pytest.fixture
    def short_lease(self, patches: ExitStack) -> None:
        """Let the Lease last one second: its renewal thread pauses for a fraction of that."""
        defaults = {**acquire.__kwdefaults__, "duration": 1}
        patches.enter_context(mock.patch.object(acquire, "__kwdefaults__", defaults))

    @pytest.mark.usefixtures("short_lease")
    def test_long_decision_keeps_the_lock(self, make: Make) -> None:
        """A question to a silent minion takes longer than the lock lasts without a renewal."""
        call = make(*everyone())
        call.cluster.salt.every = lambda name: (
            outlast_lease(call.cluster.shared, call.clock) or True
        )
        found = call.expand()
        assert found["ok"]
        assert found["elapsed"] > 1

    @pytest.mark.usefixtures("short_lease")
    def test_long_decision_of_a_removal_keeps_the_lock(self, make: Make) -> None:
        call = make(*everyone(), pillar=WITHOUT_SSH)

        def slow(request: str) -> None:
            if request == "GET /api/v1/pods":
                outlast_lease(call.cluster.shared, call.clock)

        call.cluster.kube.fail = slow
        with pytest.raises(UnreachableError, match="the plan is refused"):
            call.remove_node("w-1")
        # Between the acquisition and the release.
        assert call.cluster.shared.writes - 2 >= 2


def test_remove_node_dry_run_returns_steps(make: Make) -> None:
    state = NodeInventory(
        "w-1", key="minions", host=HostInventory({"names": ["w-1"], "traces": ["/etc/salt/minion"]})
    )
    with mock.patch.object(discovery, "discover_node", return_value=state):
        call = make(node("w-1"))
        assert [step["name"] for step in call.remove_node("w-1", dry_run=True)["steps"]] == [
            "guard",
            "retire",
            "key",
        ]
        assert (
            "retire" in make(node("w-1"), __cli="salt-run").remove_node("w-1", dry_run=True)["text"]
        )


def test_refused_removal_has_the_same_exit_code_as_dry_run(make: Make) -> None:
    with mock.patch.object(discovery, "discover_node", return_value=NodeInventory("w-9")):
        call = make(node("w-1"))
        shown = call.remove_node("w-9", dry_run=True)
        assert shown["refused"]
        with pytest.raises(ExpandError) as refused:
            call.remove_node("w-9")
    assert shown["retcode"] == refused.value.retcode != 0


@pytest.mark.parametrize(
    "arguments", [{"dry_run": "yes"}, {"force": "no"}, {"wait_s": -1}, {"drain_timeout_s": "soon"}]
)
def test_remove_node_with_invalid_arguments_is_refused(
    make: Make, arguments: dict[str, Any]
) -> None:
    with pytest.raises(SettingsError):
        make(node("w-1")).remove_node("w-1", **arguments)


def test_remove_node_holds_the_lock(make: Make) -> None:
    call = make(node("w-1"))
    acquire(call.cluster.leases(), claim("other", "expand"), clock=call.clock)
    with (
        mock.patch.object(
            discovery, "discover_node", lambda *_: pytest.fail("it must not even look")
        ),
        pytest.raises(LockedError),
    ):
        call.remove_node("w-1")


def test_plan_prepares_hosts_if_the_tree_has_the_orchestration(make: Make, tmp_path: Path) -> None:
    def steps() -> set[str]:
        found = make().plan()
        return {
            step["name"]
            for item in (*found["control_plane"], *found["workers"])
            for step in item["steps"]
        }

    assert "deploy" in steps()
    assert "prepare" not in steps()
    sls = tmp_path / "tree" / "metalk8s" / "orchestrate" / "prepare_node.sls"
    sls.parent.mkdir(parents=True, exist_ok=True)
    sls.touch()
    assert "prepare" in steps()
    call = make()
    for item in (*call.plan()["control_plane"], *call.plan()["workers"]):
        names = [step["name"] for step in item["steps"]]
        assert names.index("prepare") + 1 == names.index("deploy")


def identify_host(cluster, declared, contact, mode):
    """Return what the host of a deployed node without an API server reports to a removal."""
    return {**LIVES, "names": [contact.name], "api_server": False}


@pytest.fixture
def jobs_of(patches: ExitStack) -> Callable[[RunnerCalls], FakeOrchestrations]:
    """Return a function after which the hosts of calls pass all checks, and jobs deploy them."""

    def made(call: RunnerCalls) -> FakeOrchestrations:
        jobs = FakeOrchestrations(call.clock, call.cluster.deployed)
        for owner, name, value in (
            (expansion_steps, "Orchestrations", jobs),
            (orchestrations, "prepare_ssh", None),
            (workflow.host_preflight, "run_host_preflight", PreflightResult()),
            (host_reset, "change", ([], [])),
            (discovery, "etcd_of_others", call.cluster.etcd),
        ):
            patches.enter_context(mock.patch.object(owner, name, return_value=value))
        patches.enter_context(mock.patch.object(host_reset, "ask", identify_host))
        return jobs

    return made


NO_SNAPSHOT = {**CONTROL_PLANE, "etcd_snapshot": {"enabled": False}}


class TestOneOddNode:
    """What one node reports is no obstacle for the others."""

    def busy(self, make: Make, jobs: int = 1) -> RunnerCalls:
        """Return calls after a killed run, whose jobs on w-1 never end."""
        call = make(drifted("w-1"), drifted("w-2"), node("i-1"))
        journal.writer(call.cluster.kube, epoch=0).step_started("w-1", "deploy")
        running = [{"jid": str(44 + number), "fun": "state.sls"} for number in range(jobs)]
        call.cluster.salt.answers["w-1"] = running
        return call

    def test_job_that_never_ends_leaves_other_nodes_and_the_removal(
        self, make: Make, jobs_of: Any
    ) -> None:
        call = self.busy(make)
        jobs_of(call)
        left, done = call.expand()["nodes"]
        assert (left["error"]["retcode"], done["ok"]) == (9, True)
        assert "job 44 (state.sls) on w-1" in left["error"]["text"]
        assert "remove_node w-1" in left["error"]["hint"]
        assert call.remove_node("w-1")["ok"]
        assert "w-1" not in call.cluster.kube.nodes_by_name

    def test_minion_that_names_many_jobs_fills_no_report(self, make: Make, jobs_of: Any) -> None:
        call = self.busy(make, jobs=1000)
        jobs_of(call)
        assert max(map(len, call.remove_node("w-1")["notes"])) < 3000

    @pytest.mark.parametrize("function", ["plan", "status", "health", "expand"])
    def test_long_texts_of_a_kubelet_are_cut(self, make: Make, function: str) -> None:
        odd, long = node("w-1"), "x" * 100_000
        odd["status"]["addresses"] = [{"type": "InternalIP", "address": long}]
        odd["status"]["nodeInfo"] = {"kubeletVersion": long, "machineID": long}
        found = getattr(make(odd, drifted("w-2"), node("i-1")), function)()
        assert len(json.dumps(found)) < len(long)

    def test_kubelet_at_another_address_is_refused_alone(self, make: Make) -> None:
        odd = node("w-1")
        odd["status"]["addresses"] = [{"type": "InternalIP", "address": "127.0.0.9"}]
        refused, done = make(odd, drifted("w-2"), node("i-1")).expand()["nodes"]
        assert (refused["error"]["retcode"], done["ok"]) == (5, True)

    @pytest.mark.parametrize("address", ["127.0.0.1:1", "[", "a..b"])
    def test_etcd_node_with_an_address_that_is_none_is_passed_over(
        self, make: Make, address: str
    ) -> None:
        nodes = [manifest.manifest(settings.parse(CONTROL_PLANE).node("e-1")) for _ in range(2)]
        for item, reported in zip(nodes, (address, "127.0.0.9"), strict=True):
            item["status"] = {"addresses": [{"type": "InternalIP", "address": reported}]}
        call = make(*everyone())
        access = cluster_access(call.cluster.kube, nodes)
        with (
            mock.patch.object(FakeCluster, "access", return_value=access),
            mock.patch.object(Etcd, "tls"),
        ):
            assert "127.0.0.9:2379 does not answer" in json.dumps(call.status()["overview"])


class TestOrphanedMember:
    """A killed run has left a job on e-1, which may add its etcd member at any time."""

    def call(self, make, running):
        nodes = {**CONTROL_PLANE["nodes"], "e-2": {"profile": "member", "address": "192.0.2.10"}}
        registered = manifest.registration(settings.parse(CONTROL_PLANE).node("e-1"))
        call = make(registered, pillar={**NO_SNAPSHOT, "nodes": nodes})
        journal.writer(call.cluster.kube, epoch=0).step_started("e-1", "deploy")
        job = {"jid": "44", "fun": "state.sls"}
        call.cluster.salt.every = lambda name: [job] if name == "e-1" and running() else True
        return call

    @pytest.mark.parametrize("selection", ["e-2,w-1", "e-1,e-2,w-1"])
    def test_no_other_member_is_added_while_it_runs(self, make, jobs_of, selection):
        call = self.call(make, lambda: True)
        jobs = jobs_of(call)

        results = {node["name"]: node for node in call.expand(selection)["nodes"]}

        assert results["e-2"]["error"]["retcode"] == 9
        assert jobs.names == ["w-1"]

    def test_other_member_waits_until_it_has_ended(self, make, jobs_of, clock):
        ends_at = clock.now() + 100
        call = self.call(make, lambda: clock.now() < ends_at)
        jobs = jobs_of(call)

        call.expand("e-2")

        [(started_at, name)] = jobs.started
        assert (name, started_at >= ends_at) == ("e-2", True)


def test_rolled_back_node_can_be_removed_without_its_declaration(make, jobs_of):
    call = make()
    jobs_of(call).returns["w-9"] = FAILURE
    call.add_node("w-9", {"profile": "worker", "address": "192.0.2.99"})
    assert "w-9" not in call.cluster.kube.nodes_by_name

    [result] = call.remove_node("w-9")["nodes"]

    assert [step["name"] for step in result["steps"]] == ["guard", "retire"]
    assert host_reset.change.call_args.args[2].ssh.host == "192.0.2.99"


def test_plan_predicts_missing_space_for_the_snapshot(make, tmp_path):
    snapshots = {"directory": str(tmp_path / "snapshots")}
    call = make(pillar={**CONTROL_PLANE, "etcd_snapshot": snapshots})
    call.cluster.etcd.put(voter(1, name="boot", db_size=2**60))

    assert (call.plan("e-1")["retcode"], call.plan("w-1")["retcode"]) == (3, 0)


def test_member_that_is_ill_for_a_while_costs_a_removal_no_lock(make: Make, jobs_of: Any) -> None:
    """The member of cp-1 falls ill after the guard, for longer than the lock lasts."""
    member = manifest.manifest(settings.parse(CONTROL_PLANE).node("e-1"))
    member["metadata"]["uid"] = "uid-e-1"
    call = make(member, pillar=NO_SNAPSHOT)
    jobs_of(call)
    etcd, until = call.cluster.etcd, call.clock.now() + 57
    etcd.put(voter(9, name="e-1"))
    listed = etcd.members

    def members() -> Any:
        begun = manifest.is_cordoned(call.cluster.kube.node("e-1") or {})
        etcd.put(voter(2, not begun or call.clock.now() > until, name="cp-1"))
        return listed()

    etcd.members = members
    [found] = call.remove_node("e-1")["nodes"]
    assert (found["error"], etcd.changed) == (None, ["remove 9"])
    assert call.clock.now() > until


@pytest.mark.parametrize("name", ["e-1.example.com", "restored"])
def test_member_of_another_name_is_found_by_plan_and_health(make: Make, name: str) -> None:
    call = make(manifest.manifest(settings.parse(CONTROL_PLANE).node("e-1")), pillar=NO_SNAPSHOT)
    call.cluster.deployed("e-1")
    call.cluster.etcd.put(replace(call.cluster.etcd.listed[2], name=name))
    assert call.plan("e-1")["unchanged"] == ["e-1"]
    assert "error" not in call.health("e-1")


def test_stop_during_the_first_member_is_no_failure(make: Make, jobs_of: Any) -> None:
    second = {"profile": "member", "address": "192.0.2.10"}
    call = make(pillar={**NO_SNAPSHOT, "nodes": {**CONTROL_PLANE["nodes"], "e-2": second}})
    jobs = jobs_of(call)
    jobs.deployed = lambda name: (call.cluster.deployed(name), call.stop())
    report = call.expand("e-1,e-2")
    assert (report["retcode"], jobs.names) == (10, ["e-1"])
    assert "was stopped" in report["nodes"][1]["skipped"]


def test_master_without_room_for_results_changes_nothing(make: Make, jobs_of: Any) -> None:
    call = make()
    jobs = jobs_of(call)
    directory = cache.directory(call.opts).with_name("jobs")
    directory.touch()
    with pytest.raises(SettingsError, match=f"cannot store results of jobs in {directory}"):
        call.expand()
    assert (jobs.names, call.cluster.kube.nodes_by_name) == ([], {})


def test_long_error_of_one_host_stops_no_other_node(make: Make, jobs_of: Any) -> None:
    call = make()
    jobs_of(call).returns = {"w-1": UnreachableError("x" * 4_000_000)}
    report = call.expand(max_parallel=1)
    assert [item["ok"] for item in report["nodes"]] == [False, True, True]
    stored = call.cluster.kube.config_map("kube-system", "metalk8s-expand-run")
    assert len(json.dumps([report, stored])) < 100_000


def test_pillar_file_of_all_minions_may_use_grains(make: Make, tmp_path: Path) -> None:
    call = make(*everyone())
    top = {"base": {"*": ["common"], "lab_master": ["declared"]}}
    (tmp_path / "pillar" / "top.sls").write_text(json.dumps(top))
    (tmp_path / "pillar" / "common.sls").write_text("kernel: {{ grains['kernel'] }}\n")
    assert call.plan()["unchanged"] == list(PILLAR["nodes"])


def test_copy_of_snapshot_without_its_mount_adds_no_member(
    make: Make, jobs_of: Any, tmp_path: Path
) -> None:
    (tmp_path / "mount").mkdir()
    places = {"directory": str(tmp_path / "snapshots"), "copy_to": str(tmp_path / "mount")}
    call = make(pillar={**CONTROL_PLANE, "etcd_snapshot": places})
    jobs = jobs_of(call)
    call.cluster.etcd.put(voter(1, name="boot", client_url="https://127.0.0.1:1"))
    with (
        # The snapshot of this run is on a file system of its own.
        mock.patch.object(etcd_snapshot, "_kept"),
        mock.patch.object(etcd_snapshot.SnapshotFiles, "is_beside", return_value=False),
        mock.patch.object(etcd_snapshot.snapshots, "ROOT", (str(tmp_path),)),
        pytest.raises(ExpandError, match="its mount is missing"),
    ):
        call.expand("e-1")
    assert (jobs.names, list((tmp_path / "mount").iterdir())) == ([], [])


def test_killed_orchestration_leaves_its_node_to_the_job_of_the_minion(
    make: Make, jobs_of: Any
) -> None:
    call = make()
    jobs = jobs_of(call)
    jobs.returns = {"w-1": DEAD}
    call.cluster.salt.answers["w-1"] = [{"jid": "44", "fun": "state.sls"}]
    [found] = call.expand("w-1")["nodes"]
    assert "its host still works on it: job 44" in found["undone"][0]
    assert "w-1" in call.cluster.kube.nodes_by_name
    with pytest.raises(LockedError, match="job 44"):
        call.expand("w-1")
    jobs.returns, call.cluster.salt.answers = {}, {}
    assert call.expand("w-1")["ok"]


def test_job_has_not_ended_when_its_busy_minion_misses_one_question(
    make: Make, jobs_of: Any, clock: FakeClock
) -> None:
    call, begun = make(), clock.time
    jobs = jobs_of(call)
    journal.writer(call.cluster.kube, epoch=0).step_started("w-1", "deploy")

    def running(minions: Any, function: str, *more: Any, **options: Any) -> dict[str, Any]:
        if function != "saltutil.running":
            return dict.fromkeys(minions, True)
        if 60 < clock.time - begun < 70:
            return {}
        return {"w-1": [{"jid": "44", "fun": "state.sls"}] if clock.time - begun < 120 else []}

    with mock.patch.object(call.cluster.salt, "ask", running):
        assert call.expand("w-1")["ok"]
    [(started, _)] = jobs.started
    assert started - begun >= 120


def test_decision_asks_etcd_once_and_the_guard_asks_again(make: Make, jobs_of: Any) -> None:
    nodes = {"cp-1": {"profile": "control-plane", "address": "192.0.2.9"}}
    other = infra("other")
    other["metadata"]["labels"]["node-role.kubernetes.io/etcd"] = ""
    other["status"] = {
        **other["status"],
        "addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
    }
    call = make(other, pillar={**NO_SNAPSHOT, "nodes": nodes})
    jobs, etcd = jobs_of(call), call.cluster.etcd
    listed = mock.Mock(side_effect=lambda: MemberList(0, tuple(etcd.members())))
    with (
        mock.patch.object(FakeCluster, "access", ClusterContext.access),
        mock.patch.object(Etcd, "_listed", listed),
        mock.patch.object(Etcd, "_with_status", lambda self, member, listed: member),
    ):
        assert call.plan()["refusal"] is None
        assert listed.call_count == 1
        # The member fails between the decision and the turn of the node.
        with mock.patch.object(
            etcd_snapshot,
            "take_etcd_snapshot",
            lambda *_: etcd.put(voter(1, name="boot", healthy=None)),
        ):
            [refused] = call.expand()["nodes"]
    assert refused["error"]["type"] == "QuorumError"
    assert jobs.started == []


def test_restart_of_the_master_removes_the_silent_learner_and_keeps_the_node(
    make: Make, jobs_of: Any
) -> None:
    nodes = {"cp-1": {"profile": "control-plane", "address": "192.0.2.9"}}
    call = make(infra("other"), pillar={**NO_SNAPSHOT, "nodes": nodes})
    jobs, etcd = jobs_of(call), call.cluster.etcd
    jobs.returns["cp-1"] = DEAD
    start = jobs.start

    def restarts(*arguments: Any) -> None:
        start(*arguments)
        etcd.put(voter(2, learner=True, healthy=None, peer_urls=("https://192.0.2.9:2380",)))
        call.cluster.salt.every = None

    with mock.patch.object(jobs, "start", restarts):
        [failed] = call.expand()["nodes"]
    assert [member.name for member in etcd.members()] == ["boot"]
    assert "a job may work on its host: its minion does not answer" in failed["undone"][-1]
    assert "cp-1" in call.cluster.kube.nodes_by_name


def test_durations_survive_a_clock_that_is_set_back(
    make: Make, jobs_of: Any, clock: FakeClock
) -> None:
    call, begun = make(), clock.time
    jobs_of(call)
    with mock.patch.object(clock, "now", lambda: clock.time - 900 * (clock.time > begun + 3)):
        report = call.expand("w-1")
    [deploy] = [step for step in report["nodes"][0]["steps"] if step["name"] == "deploy"]
    assert deploy["elapsed"] == pytest.approx(10, abs=1)
    assert report["elapsed"] == pytest.approx(clock.time - begun, abs=1)


@pytest.mark.parametrize("options", ["keep_reports:20", [{"keep_reports": 20}]])
def test_options_of_the_master_without_keys_are_refused(make: Make, options: Any) -> None:
    call = make(connect=ClusterContext.from_opts, metalk8s_expand=options)
    with pytest.raises(SettingsError, match=r"master's configuration is .*keep_reports"):
        call.expand()


def test_run_waits_for_no_pod_of_a_failed_deployment(
    make: Make, jobs_of: Any, clock: FakeClock
) -> None:
    """Its kubelet is Ready, and the deployment has ended before it wrote the API server's Pod."""
    nodes = {"cp-1": {"profile": "control-plane", "address": "192.0.2.9"}}
    call = make(infra("other"), pillar={**PILLAR, "nodes": nodes})
    jobs, begun = jobs_of(call), clock.now()
    jobs.returns["cp-1"] = FAILURE
    jobs.also_deployed.add("cp-1")
    with mock.patch.object(etcd_snapshot, "take_etcd_snapshot", return_value=None):
        [failed] = call.expand()["nodes"]
    assert "it broke" in failed["error"]["text"]
    assert clock.now() - begun < 60
