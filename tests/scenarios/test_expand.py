"""``expand`` runs a plan under the lock, and reports what has happened even if something fails."""

import errno
import json
import signal
from pathlib import Path

import mock
import pytest

from metalk8s_expand.cluster.etcd import snapshot_files as snapshot_directory
from metalk8s_expand.cluster.etcd import snapshots
from metalk8s_expand.cluster.etcd.snapshot_files import SnapshotDirectory
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from tests.fakes.leases import LEASES
from tests.simulation import library, world
from tests.simulation.cluster import STANDALONE
from tests.simulation.examples import (
    NODES,
    TERMINAL_WITH_JSON,
    create_cluster,
    drift,
    fail_requests,
    get_error,
    hold_lock,
    index_nodes,
    list_codes,
    listen,
    read_lock,
    run,
)
from tests.simulation.machines import ETCD, MINION

JOB = {"jid": "44", "fun": "state.sls"}
DNS = "deployments/coredns"


@pytest.fixture
def cluster(tmp_path):
    return create_cluster(tmp_path)


def list_deployed(cluster):
    return cluster.nodes_with("deployment started")


def summarize(events):
    return [(tag, data.get("state", data.get("retcode"))) for tag, data in events]


def interrupt_at(cluster, part):
    """Send SIGTERM to this process when the run, which holds the lock, makes such a request."""
    requests = iter([part])

    def interrupt(request):
        if part in request and read_lock(cluster) and next(requests, None):
            signal.raise_signal(signal.SIGTERM)

    cluster.kube.fail = interrupt


class TestResult:
    def test_run_without_work_says_so(self, cluster):
        with library.restore("save_html_report"), listen() as events:
            report = run(cluster, "expand")

        assert (report["ok"], report["retcode"], report["unchanged"]) == (True, 0, True)
        assert (report["nodes"], report["changes"], report["unchanged_nodes"]) == ([], [], NODES)
        assert list_codes(report["note_details"]) == [("node-unchanged", name) for name in NODES]
        assert Path(report["log"]).is_file()
        assert Path(report["page"]).is_file()
        assert report["cluster"]["before"] == report["cluster"]["after"]
        assert list(index_nodes(report["cluster"]["after"])) == sorted(["boot", *NODES])
        stored = cluster.call("report")
        assert (stored["id"], stored["note_details"]) == (report["id"], report["note_details"])
        assert summarize(events) == [("started", None), ("ended", 0)]

    def test_report_and_event_have_the_arguments(self, cluster):
        with listen() as events:
            report = cluster.run("expand w-* profiles=worker max_parallel=2 redeploy=True")

        assert report["command"] == (
            "salt-run metalk8s_expand.expand 'nodes=w-*' profiles=worker max_parallel=2"
            " redeploy=True"
        )
        assert "expand w-*" in events[0][1]["doing"]

    @pytest.mark.parametrize("caller", ["salt-run", "salt-master"])
    def test_only_salt_run_prints_progress(self, cluster, capsys, caller):
        cluster.opts.update({"__cli": caller, "output": "json"})

        cluster.expand()

        output, progress = capsys.readouterr()
        assert (output, bool(progress)) == ("", caller == "salt-run")

    def test_durations_survive_a_clock_that_is_set_back(self, cluster):
        cluster.declare("w-3")
        clock, begun = cluster.clock, cluster.clock.time

        with mock.patch.object(clock, "now", lambda: clock.time - 900 * (clock.time > begun + 9)):
            report = cluster.expand("w-3")

        [job] = cluster.deployments
        [step] = [step for step in report["nodes"][0]["steps"] if step["name"] == "deploy"]
        assert step["elapsed"] == pytest.approx(job.ended - job.started, abs=5)
        assert report["elapsed"] == pytest.approx(clock.time - cluster.called_at, abs=1)

    def test_failed_probe_fails_its_node(self, cluster):
        cluster.cordon("w-2")
        cluster.kube.pod_network.faults["*"] = "kubelet"

        report = cluster.expand(probe=True)

        codes = {node["name"]: node["error"]["code"] for node in report["nodes"]}
        assert (report["retcode"], codes) == (8, {"w-1": "probe-failed", "infra-1": "probe-failed"})
        assert any("w-2" in note and "probe=True" in note for note in report["notes"])


class TestCost:
    """A cluster may have thousands of nodes."""

    @pytest.mark.parametrize(
        "command", ["plan", "plan preflight=True", "expand dry_run=True", "expand", "status"]
    )
    def test_decision_lists_all_nodes_once_and_seldom_compiles_the_pillar(self, cluster, command):
        cluster.declare("w-3")
        cluster.power_off("w-3")

        with (
            mock.patch.object(cluster, "compile_pillar", wraps=cluster.compile_pillar) as compiled,
            mock.patch.object(cluster.kube, "_listed", wraps=cluster.kube._listed) as listed,
        ):
            cluster.run(command)

        queries = [call.args[1] for call in listed.call_args_list if call.args[0] == NODES_PATH]
        assert sum(not {"labelSelector", "fieldSelector"} & set(each) for each in queries) == 1
        # The preflight compiles it again, for the cluster's own settings.
        assert compiled.call_count <= (1 if command == "plan" else 2)

    @pytest.mark.parametrize("function", ["plan", "health"])
    def test_etcd_is_asked_once(self, cluster, function):
        cluster.declare("cp-1")

        with mock.patch.object(cluster.etcd, "post", wraps=cluster.etcd.post) as post:
            cluster.call(function)

        assert sum(call.args[1].endswith("/status") for call in post.call_args_list) == 1


class TestRefusal:
    @pytest.fixture(autouse=True)
    def _new_worker(self, cluster):
        cluster.declare("w-3")

    def test_unhealthy_cluster(self, cluster):
        cluster.kube.readyz = (500, "etcd failed")

        with listen() as events:
            assert (cluster.expand()["retcode"], cluster.changes) == (6, [])

        assert summarize(events) == [("started", None), ("ended", 6)]
        assert events[-1][1]["error"]["type"] == "QuorumError"

    def test_unreachable_host(self, cluster):
        cluster.power_off("w-3")

        with listen() as events:
            assert (cluster.expand()["retcode"], cluster.changes) == (4, [])

        assert summarize(events) == [
            ("started", None),
            ("w-3/check_ssh", "started"),
            ("w-3/check_ssh", "failed"),
            ("ended", 4),
        ]

    def test_version_without_a_saltenv_only_stops_its_node(self, cluster):
        # Otherwise the version of the bootstrap node would reject it.
        drift(cluster, "boot")
        cluster.pillar["nodes"]["w-3"]["version"] = "9"
        cluster.declare("w-4")

        error = cluster.expand("w-3")["error"]
        assert (error["retcode"], "metalk8s-9" in error["text"], cluster.changes) == (2, True, [])
        assert get_error(cluster.plan()) == (5, None)
        assert (cluster.expand()["retcode"], list_deployed(cluster)) == (5, ["w-4"])

    def test_operation_that_starts_during_the_checks(self, cluster):
        """MetalK8s's user interface does not know the lock."""
        cluster.when(
            lambda: cluster.process and cluster.process.last_request.startswith("ssh "),
            lambda: cluster.master.other_runners.append(world.UPGRADE),
        )

        assert (get_error(cluster.expand()), cluster.changes) == ((9, "orchestration-running"), [])

    def test_job_cache_that_cannot_be_written(self, cluster):
        Path(cluster.opts["cachedir"], "jobs").touch()

        with library.restore("ensure_space"):
            assert get_error(cluster.expand()) == (2, "job-cache-unwritable")
        assert cluster.changes == []

    def test_copy_of_the_snapshot_without_its_mount(self, cluster, tmp_path):
        (tmp_path / "mount").mkdir()
        cluster.pillar["etcd_snapshot"]["copy_to"] = str(tmp_path / "mount")
        cluster.declare("cp-1")

        with (
            library.restore("take_etcd_snapshot"),
            # The run finds its snapshot, on a file system of its own, and downloads none.
            mock.patch.object(snapshots, "_verify_existing"),
            mock.patch.object(SnapshotDirectory, "is_on_same_filesystem", return_value=False),
            mock.patch.object(snapshot_directory, "ROOT_FILESYSTEM_PATHS", (str(tmp_path),)),
        ):
            result = cluster.expand("cp-1")

        assert get_error(result) == (3, "snapshot-copy-not-mounted")
        assert (cluster.changes, list((tmp_path / "mount").iterdir())) == ([], [])

    def test_member_that_fails_after_the_decision(self, cluster):
        cluster.declare("cp-1")
        cluster.when(
            lambda: cluster.nodes_with("snapshot"), lambda: cluster.etcd.set_reachable(False)
        )

        [node] = cluster.expand("cp-1")["nodes"]

        assert (node["error"]["retcode"], list_deployed(cluster)) == (6, [])


class TestLock:
    @pytest.mark.parametrize("command", ["expand", "remove_node w-1"])
    def test_run_is_refused_while_another_holds_it(self, cluster, command):
        cluster.minions.asked.clear()
        with hold_lock(cluster):
            result = cluster.run(command)

        assert (get_error(result), cluster.minions.asked) == ((9, "locked"), [])
        assert "run-of-a" in result["error"]["text"]
        assert cluster.run(command)["ok"]

    def test_declaration_is_read_again_after_the_wait(self, cluster):
        cluster.declare("w-3")
        cluster.after(8, hold_lock(cluster).release)
        cluster.after(4, lambda: cluster.pillar["nodes"].pop("w-3"))

        assert cluster.expand(wait_s=60)["unchanged_nodes"] == NODES
        assert cluster.changes == []

    def test_removal_reads_the_declaration_again(self, cluster):
        cluster.after(8, hold_lock(cluster).release)
        cluster.after(4, lambda: cluster.pillar.update(defaults={"version": 7}))

        assert cluster.remove("w-1", wait_s=60)["retcode"] == 2

    def test_forbidden_request_is_not_repeated(self, cluster):
        fail_requests(cluster, LEASES, UnreachableError("leases is forbidden", retry=False))

        assert cluster.expand(wait_s=3600)["retcode"] == 4
        assert cluster.clock.time - cluster.called_at < 1

    @pytest.mark.parametrize("command", ["expand", "remove_node w-1"])
    def test_long_decision_keeps_it(self, cluster, command):
        """A request to an unresponsive minion takes longer than the Lease lasts."""
        renewals = []

        def block():
            cluster.kube.writes.clear()
            cluster.wait(2 * read_lock(cluster)["spec"]["leaseDurationSeconds"])
            renewals.extend(cluster.kube.writes)

        cluster.when(lambda: cluster.process.last_request.startswith("salt "), block)

        assert cluster.run(command)["ok"]
        assert len(renewals) > 2

    def test_removal_keeps_it_while_it_waits_for_a_member(self, tmp_path):
        cluster = create_cluster(tmp_path / "masters", nodes=["cp-1", "cp-2"])
        member = cluster.member("cp-2")

        def fail():
            member.is_reachable = False
            cluster.after(57, lambda: setattr(member, "is_reachable", True))

        cluster.when(lambda: cluster.nodes_with("api server stopped"), fail)

        assert cluster.remove("cp-1")["ok"]
        assert (cluster.is_removed("cp-1"), member.is_reachable) == (True, True)


class TestStop:
    @pytest.fixture(autouse=True)
    def _at_the_terminal(self, cluster):
        cluster.opts.update(TERMINAL_WITH_JSON)

    @pytest.mark.parametrize("path", ["/nodes", "configmaps"])
    def test_signal_ends_the_decision(self, cluster, capsys, path):
        cluster.declare("w-3")
        interrupt_at(cluster, path)

        assert (cluster.expand()["retcode"], cluster.changes) == (10, [])
        assert "SIGTERM" in capsys.readouterr().err

    def test_request_ends_the_decision(self, cluster):
        cluster.declare("w-3")
        cluster.when(lambda: read_lock(cluster), cluster.request_stop)

        assert (get_error(cluster.expand()), cluster.changes) == ((10, "stopped"), [])

    def test_signal_ends_the_wait_for_the_lock(self, cluster, capsys):
        hold_lock(cluster)
        cluster.after(1, lambda: signal.raise_signal(signal.SIGINT))

        assert cluster.expand(wait_s=3600)["retcode"] == 10
        assert cluster.clock.time - cluster.called_at < 10
        assert "SIGINT" in capsys.readouterr().err

    def test_signal_ends_the_last_wait(self, cluster, capsys):
        drift(cluster, "w-1")
        cluster.kube.coredns["status"] = {}
        interrupt_at(cluster, DNS)

        report = cluster.expand()

        assert (report["retcode"], [node["ok"] for node in report["nodes"]]) == (10, [True])
        assert cluster.clock.time - cluster.called_at < 10
        assert capsys.readouterr().err.count("SIGTERM: the run ends now") == 1

    def test_request_during_the_first_member_is_no_failure(self, cluster):
        cluster.declare("cp-1", "cp-2")
        cluster.when(lambda: cluster.nodes_with("learner promoted"), cluster.request_stop)

        report = cluster.expand()

        assert (report["retcode"], list_deployed(cluster)) == (10, ["cp-1"])
        assert "stopped" in index_nodes(report)["cp-2"]["skipped"]

    def test_stop_reaches_only_a_live_run(self, cluster):
        idle = {"run": None, "holder": None, "ended": True}
        assert cluster.call("stop") == idle

        hold_lock(cluster)
        result = cluster.call("stop")
        assert (result["run"], result["ended"]) == ("run-of-a", False)

        cluster.clock.time += 2 * 86400
        assert cluster.call("stop") == idle


class TestErrorAfterTheChanges:
    """A run that has changed something returns its report."""

    @pytest.fixture(autouse=True)
    def _drifted(self, cluster):
        drift(cluster, "w-1")

    def test_full_disk_is_a_note(self, cluster):
        full = mock.patch("os.fsync", side_effect=OSError(errno.ENOSPC, "No space left on device"))
        cluster.when(lambda: "metadata" in cluster.kube.writes, full.start)

        with listen() as events:
            report = cluster.expand()
        full.stop()

        assert (report["ok"], report["log"], list(index_nodes(report))) == (True, None, ["w-1"])
        assert "No space left on device" in report["notes"][-1]
        assert summarize(events)[-1] == ("ended", 0)

    @pytest.mark.parametrize("error", [UnreachableError("the API is down"), ValueError("no JSON")])
    def test_failing_api_is_a_note(self, cluster, error):
        fail_requests(cluster, DNS, error)

        report = cluster.expand()

        assert index_nodes(report)["w-1"]["ok"]
        assert getattr(error, "message", "ValueError") in str(report["notes"])
        assert Path(report["log"]).is_file()

    @pytest.mark.parametrize("probe", [False, True])
    def test_lost_lock_only_fails_a_requested_probe(self, cluster, probe):
        cluster.when(lambda: DNS in cluster.process.last_request, cluster.lose_lock)

        report = cluster.expand(probe=probe)

        assert (report["retcode"], Path(report["log"]).is_file()) == (9 if probe else 0, True)


class TestOneOddNode:
    """What one node reports is no obstacle for the others."""

    @pytest.mark.parametrize("function", ["plan", "status", "health", "expand"])
    def test_long_texts_of_a_kubelet_are_cut(self, cluster, function):
        long = "x" * 100_000
        cluster.node("w-1")["status"].update(
            addresses=[{"type": "InternalIP", "address": long}],
            nodeInfo={"kubeletVersion": long, "machineID": long},
        )
        drift(cluster, "w-2")

        assert len(json.dumps(cluster.call(function))) < len(long)

    def test_kubelet_at_another_address_is_refused_alone(self, cluster):
        cluster.node("w-1")["status"]["addresses"][0]["address"] = "192.0.2.99"
        drift(cluster, "w-2")

        refused, done = cluster.expand()["nodes"]

        assert (refused["error"]["retcode"], done["ok"]) == (5, True)

    @pytest.mark.parametrize("address", ["127.0.0.1:1", "[", "a..b"])
    def test_etcd_node_with_an_invalid_address_is_passed_over(self, cluster, address):
        cluster.install("a-1", ETCD)
        cluster.node("a-1")["status"]["addresses"][0]["address"] = address

        assert cluster.call("status")["overview"]["etcd"]["unknown"] is None

    def test_long_error_of_one_host_stops_no_other(self, cluster):
        cluster.declare("w-3", fails_early="x" * 4_000_000)
        cluster.declare("w-4")

        report = cluster.expand(max_parallel=1)

        assert [node["ok"] for node in report["nodes"]] == [False, True]
        journal = cluster.kube.config_map("kube-system", "metalk8s-expand-run")
        assert len(json.dumps([report, journal])) < 100_000

    def test_run_waits_for_no_pod_of_a_failed_deployment(self, cluster):
        """The kubelet is Ready, and the deployment has ended before the API server's Pod."""
        cluster.declare("cp-1", fails_in_highstate="it broke")

        [node] = cluster.expand()["nodes"]

        assert "it broke" in node["error"]["text"]
        assert cluster.clock.time - cluster.deployments[0].ended < 60


class TestJobOfAKilledRun:
    """The orchestration is gone, but the minion still runs a job that it has started."""

    def leave_job(self, cluster, name, count=1):
        cluster.declare(name)
        cluster.run_until_killed(
            f"expand {name}",
            lambda: cluster.deployments and cluster.machine(name).runs(MINION),
            with_jobs=True,
        )
        jobs = [{**JOB, "jid": str(44 + number)} for number in range(count)]
        cluster.minions.answers[name, "saltutil.running"] = jobs
        cluster.forget_events()

    @pytest.mark.parametrize("count", [1, 1000])
    def test_it_blocks_neither_other_nodes_nor_the_removal(self, cluster, count):
        self.leave_job(cluster, "w-3", count)
        drift(cluster, "w-2")

        nodes = index_nodes(cluster.expand())
        removal = cluster.remove("w-3")

        error = nodes["w-3"]["error"]
        assert (error["retcode"], nodes["w-2"]["ok"]) == (9, True)
        assert "job 44" in error["text"]
        assert "salt w-3 saltutil.kill_job" in error["hint"]
        assert (removal["ok"], cluster.is_removed("w-3")) == (True, True)
        assert max(map(len, removal["notes"])) < 3000

    def test_it_has_not_ended_when_its_minion_misses_one_question(self, cluster):
        self.leave_job(cluster, "w-3")
        cluster.after(60, lambda: cluster.stop("w-3", MINION))
        cluster.after(70, lambda: cluster.start("w-3", MINION))
        cluster.after(120, cluster.minions.answers.clear)

        assert cluster.expand("w-3")["ok"]
        assert cluster.deployments[0].started - cluster.called_at >= 120

    @pytest.mark.parametrize("selection", ["cp-2,w-3", "cp-1,cp-2,w-3"])
    def test_no_other_member_is_added_while_it_runs(self, cluster, selection):
        self.leave_job(cluster, "cp-1")
        cluster.declare("cp-2", "w-3")

        nodes = index_nodes(cluster.expand(selection))

        assert (nodes["cp-2"]["error"]["retcode"], list_deployed(cluster)) == (9, ["w-3"])
        # That could leave a voter that never starts.
        assert "kill_job" not in str(nodes.get("cp-1"))

    def test_other_member_waits_for_its_end(self, cluster):
        self.leave_job(cluster, "cp-1")
        cluster.declare("cp-2")
        cluster.after(100, cluster.minions.answers.clear)

        cluster.expand("cp-2")

        [job] = cluster.deployments
        assert (job.node, job.started - cluster.called_at >= 100) == ("cp-2", True)


class TestKilledOrchestration:
    def test_node_is_left_to_the_job_of_its_minion(self, cluster):
        cluster.declare("w-3")
        cluster.minions.answers["w-3", "saltutil.running"] = [JOB]
        cluster.when(
            lambda: cluster.deployments and cluster.machine("w-3").runs(MINION),
            cluster.master.kill_jobs,
        )

        [node] = cluster.expand("w-3")["nodes"]

        assert (node["error"]["code"], "job 44" in node["undone"][0]) == (
            "orchestration-died",
            True,
        )
        assert node["error"]["job"] == list(cluster.master.jobs)[-1]
        assert cluster.kube.node("w-3")
        assert cluster.expand("w-3")["retcode"] == 9
        cluster.minions.answers.clear()
        assert cluster.expand("w-3")["ok"]

    def test_unresponsive_learner_is_removed_and_its_node_stays(self, cluster):
        def restart_master():
            cluster.master.kill_jobs()
            cluster.stop("cp-1", MINION)

        cluster.declare("cp-1", etcd_starts=False)
        cluster.when(lambda: cluster.nodes_with("etcd started"), restart_master)

        [node] = cluster.expand()["nodes"]

        assert (node["error"]["code"], cluster.member("cp-1")) == ("orchestration-died", None)
        assert "may still be running" in node["undone"][-1]
        assert cluster.kube.node("cp-1")


class TestProbeImage:
    """``probe=True`` uses an image that the cluster has without the internet."""

    def probe(self, cluster):
        """Return the images of the Pods on w-1 and on its peer."""
        pods = cluster.kube.pod_network.created_pods
        pods.clear()
        assert cluster.expand("w-1", probe=True)["ok"]
        return {pod["spec"]["nodeName"]: pod["spec"]["containers"][0]["image"] for pod in pods}

    def test_it_is_that_of_each_nodes_proxy_unless_declared(self, cluster):
        for name, pod in cluster.kube.objects["/api/v1/namespaces/kube-system/pods"].items():
            if name.startswith("apiserver-proxy-"):
                pod["spec"]["containers"] = [{"name": "nginx", "image": pod["spec"]["nodeName"]}]

        images = self.probe(cluster)
        cluster.pillar["probe_image"] = "own:1"

        assert (list(images.values()), len(images)) == (list(images), 2)
        assert set(self.probe(cluster).values()) == {"own:1"}

    @pytest.mark.parametrize("registry", [None, "renamed.invalid"])
    def test_metalk8s_without_a_proxy_pod_has_its_toolbox(self, cluster, registry):
        defaults = {"repo": {"registry_endpoint": registry}}
        (cluster.master.tree / "metalk8s/defaults.yaml").write_text(json.dumps(defaults))

        host = registry or "metalk8s-registry-from-config.invalid"
        toolbox = f"{host}/{cluster.saltenv}/metalk8s-utils:{cluster.version}"
        assert set(self.probe(cluster).values()) == {toolbox}

    @pytest.mark.parametrize("image", [None, "mirror.invalid/busybox:2"])
    def test_standalone_cluster_has_the_busybox_that_it_imports(self, tmp_path, image):
        cluster = create_cluster(tmp_path, STANDALONE)
        cluster.master.pillar["metalk8s"]["cluster"] = {"images": {"busybox": image}}

        assert set(self.probe(cluster).values()) == {image or "docker.io/library/busybox:1.37"}
