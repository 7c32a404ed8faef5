"""``status``, ``report`` and ``logs`` show the cluster and its runs."""

from pathlib import Path

import mock
import pytest

from metalk8s_expand.cluster.certificates import collection
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.runs.locking import rules
from tests.fakes import journal
from tests.fakes.minions import certificate
from tests.fakes.nodes import READY
from tests.simulation.cluster import PREFIX, STANDALONE
from tests.simulation.examples import (
    NODES,
    TERMINAL,
    configure_bootstrap,
    create_cluster,
    forbid_api,
    get_error,
    hold_lock,
    run,
    show,
)

FAILED = {"ok": False, "retcode": 8, "elapsed": 61.2, "nodes": [], "notes": []}


@pytest.fixture
def cluster(tmp_path):
    return create_cluster(tmp_path)


def read_status(cluster, arguments=""):
    return run(cluster, f"status {arguments}")


def read_states(cluster):
    return {name: node["state"] for name, node in read_status(cluster)["nodes"].items()}


def locate_cache(cluster):
    return Path(cluster.opts["cachedir"], "metalk8s_expand")


class TestNodes:
    def test_each_has_its_state_problems_and_certificates(self, cluster):
        cluster.declare("w-3", "w-4")
        cluster.run("register w-3")
        cluster.cordon("w-2")
        cluster.power_off("infra-1")

        result = read_status(cluster)

        assert read_states(cluster) == {
            "w-1": "ready",
            "w-2": "cordoned",
            "infra-1": "not ready",
            "w-3": "registered, not deployed",
            "w-4": "not registered",
        }
        nodes = result["nodes"]
        assert (nodes["w-1"]["problems"], bool(nodes["infra-1"]["problems"])) == ([], True)
        assert "kubectl uncordon w-2" in nodes["w-2"]["problems"][0]
        expiry = {"first": "kubelet-client", "not_after": "2027-01-01T00:00:00Z", "days_left": 300}
        assert nodes["w-1"]["certificates"] == result["certificates"]["boot"] == expiry
        assert (nodes["w-3"]["certificates"], "w-3" in result["certificates"]) == (None, False)
        assert nodes["infra-1"]["certificates"]["unknown"]
        text = show(cluster, "status verbose=True")
        assert text.index("3 of 5 ready") < text.index("w-4 node not registered")
        assert "kubelet-client 2027-01-01T00:00:00Z 300" in text

    def test_undeclared_node_with_our_cordon_has_a_command_that_works(self, cluster):
        """``expand`` rejects its name, and the cordon may be that of an abandoned replacement."""
        cluster.declare("w-3")
        cluster.run("register w-3")
        del cluster.pillar["nodes"]["w-3"]
        cluster.node("w-3")["status"] = cluster.node("w-1")["status"]

        result = read_status(cluster)

        row = result["undeclared"]["w-3"]
        [problem] = row["problems"]
        assert (row["roles"], "w-3" in result["nodes"]) == (["node"], False)
        assert "kubectl uncordon w-3" in problem
        assert ("remove_node" in problem, "expand w-3" in problem) == (False, False)
        assert "not declared" in show(cluster, "status")

    def test_what_cannot_be_read_is_unknown(self, cluster):
        def reject(request):
            if "endpointslices" in request or "deployments" in request:
                raise UnreachableError("GET returned 403: forbidden", cause=FORBIDDEN)

        known = read_status(cluster)["overview"]
        cluster.kube.fail = reject
        cluster.etcd.set_reachable(False)

        overview = read_status(cluster)["overview"]

        unknown = [
            key for key in ("api_servers", "dns", "etcd", "lock") if overview[key]["unknown"]
        ]
        assert (unknown, overview["nodes"]["total"]) == (["api_servers", "dns", "etcd"], 4)
        assert [set(overview[key]) for key in unknown] == [set(known[key]) for key in unknown]
        assert (overview["etcd"]["failures"], "403" in show(cluster, "status")) == (None, True)

    def test_only_ready_dns_pods_that_stay_are_counted(self, cluster):
        cluster.kube.coredns["spec"]["selector"] = {"matchLabels": {"k8s-app": "kube-dns"}}
        for name, status, more in (("w-1", READY, {}), ("w-2", {}, {}), ("boot", READY, {"deletionTimestamp": "now"})):  # fmt: skip
            metadata = {"name": f"dns-{name}", "labels": {"k8s-app": "kube-dns"}, **more}
            pod = {"metadata": metadata, "spec": {"nodeName": name}, "status": status}
            cluster.kube.put("/api/v1/namespaces/kube-system/pods", pod)

        dns = read_status(cluster)["overview"]["dns"]

        assert (dns["ready"], dns["nodes"], dns["unknown"]) == (1, ["w-1"], None)

    def test_requests_do_not_grow_with_the_cluster(self, cluster):
        few, many = [], []
        cluster.kube.fail = few.append
        read_status(cluster)
        for number in range(20):
            cluster.install(f"other-{number}", "node")
        cluster.kube.fail = many.append
        read_status(cluster)

        assert len(few) == len(many)


class TestText:
    def test_details_need_verbose(self, cluster):
        brief, verbose = show(cluster, "status"), show(cluster, "status verbose=True")

        for detail in (cluster.saltenv, "kubelet-client", "API proxies", "Kubeconfig"):
            assert (detail in brief, detail in verbose) == (False, True), detail

    def test_problems_come_first(self, cluster):
        cluster.cordon("w-2")
        cluster.minions.answers["w-1", collection.FUNCTION] = certificate(20)("w-1")

        text = show(cluster, "status")

        assert text.index("kubectl uncordon w-2") < text.index("4 of 4 ready")
        assert text.count("kubelet-client") == 1

    def test_lock_has_its_run_and_no_microseconds(self, cluster):
        hold_lock(cluster, "w-1")
        lease = rules.parse_lease(cluster.context.leases().get())

        text = show(cluster, "status")

        assert (lease.run in text, lease.renewed in text) == (True, False)


class TestConfiguration:
    def read_problems(self, cluster):
        return read_status(cluster)["configuration"]["problems"]

    def test_mistake_in_the_declaration_does_not_hide_the_cluster(self, cluster):
        cluster.pillar["nodes"]["w-9"] = {"profil": "worker"}

        result, text = read_status(cluster), show(cluster, "status")

        assert (result["retcode"], result["overview"]["nodes"]["total"]) == (2, 4)
        assert read_states(cluster) == dict.fromkeys(NODES, "ready")
        assert "nodes:w-9:address" in result["error"]["text"]
        assert ("nodes:w-9:profil" in text, "4 of 4 ready" in text) == (True, True)

    @pytest.mark.parametrize("empty", [{}, {"nodes": None}, {"nodes": {}}])
    def test_empty_declaration_is_valid(self, cluster, empty):
        """Deleting the last node from the pillar leaves an empty ``nodes:`` key."""
        cluster.pillar = empty

        assert "retcode" not in read_status(cluster)
        assert (cluster.call("health")["healthy"], cluster.plan()["refusal"]) == (True, None)

    def test_sources_are_printed_on_request_and_without_secrets(self, cluster):
        path = configure_bootstrap(cluster)
        del cluster.pillar["defaults"]

        brief, text = show(cluster, "status"), show(cluster, "status verbose=True").replace(" ", "")

        assert "/etc/kubernetes/admin.conf" not in brief
        for part in ("/etc/kubernetes/admin.conf", "10.244.0.0/16", str(path), "cluster-version"):
            assert part in text
        assert ("@proxy:3128" in text, "s3cret" in text) == (True, False)

    def test_contradiction_that_plan_rejects_is_shown(self, cluster):
        configure_bootstrap(cluster)
        cluster.pillar["networks"] = {"pod_cidr": "10.1.0.0/16"}

        configuration = read_status(cluster)["configuration"]
        result = cluster.plan()

        assert configuration["cluster"]["networks.pod"]["value"] == ["10.1.0.0/16"]
        [problem] = configuration["problems"]
        assert "10.244.0.0/16" in problem
        assert get_error(result) == (2, "network-mismatch")
        assert problem in result["error"]["text"]

    def test_vulnerable_salt_is_a_problem(self, cluster):
        with mock.patch("salt.version.__version_info__", (3006, 9)):
            [problem] = self.read_problems(cluster)

        assert "3006.9" in problem

    def test_unreadable_file_is_a_problem(self, cluster):
        path = configure_bootstrap(cluster, "a: {")

        [problem] = self.read_problems(cluster)

        assert str(path) in problem


class TestRuns:
    def start_deployment(self, cluster, name):
        """Leave what a run on another host does once it deploys a node, and return its lock."""
        lock = hold_lock(cluster, name)
        journal.writer(cluster.kube, lock.epoch, f"run-of-{name}").step_started(name, "deploy")
        return lock

    def test_run_that_was_killed_two_days_ago_is_not_in_progress(self, cluster):
        cluster.stop_kubelet("w-1")
        self.start_deployment(cluster, "w-1")
        assert read_status(cluster)["now"]["alive"] is True
        assert read_states(cluster)["w-1"] == "in progress"

        cluster.clock.time += 2 * 86400

        result = read_status(cluster)
        lock, node = result["overview"]["lock"], result["nodes"]["w-1"]
        assert (result["now"]["alive"], lock["held"], lock["alive"]) == (False, True, False)
        assert (node["state"], bool(node["problems"])) == ("not ready", True)

    def test_job_of_an_earlier_run_hides_no_problem(self, cluster):
        cluster.stop_kubelet("w-1")
        self.start_deployment(cluster, "w-1").release()
        cluster.wait(60)
        self.start_deployment(cluster, "w-2")

        states = read_states(cluster)

        assert read_status(cluster)["now"]["nodes"]["w-1"]["earlier_run"] is True
        assert (states["w-1"], states["w-2"]) == ("not ready", "in progress")

    def test_history_has_command_outcome_nodes_and_duration(self, tmp_path):
        cluster = create_cluster(tmp_path, nodes=())
        cluster.declare("w-1")
        assert "Earlier runs: none" in show(cluster, "status")
        report = cluster.expand("w-1")

        [row] = read_status(cluster)["history"]

        assert row == {
            **{key: report[key] for key in ("id", "ok", "retcode", "elapsed")},
            "command": f"{PREFIX}expand w-1",
            "interrupted": False,
            "nodes": 1,
            "failed": 0,
        }
        nodes = [{"ok": True}, {"ok": False}]
        failed = {**FAILED, "id": "30000101000000", "command": f"{PREFIX}expand", "nodes": nodes}
        cache.save_report(cluster.opts, failed)
        (locate_cache(cluster) / "report-40000101000000.json").write_text("no JSON")
        text = show(cluster, "status")
        assert "30000101000000 expand FAILED (8) 1 of 2 61" in text
        assert "40000101000000 (no readable report)" in text
        cache.save_report(cluster.opts, {**failed, "retcode": 10})
        assert "STOPPED" in show(cluster, "status")


class TestReport:
    @pytest.fixture
    def cluster(self, tmp_path):
        return create_cluster(tmp_path, STANDALONE, ())

    def test_it_is_that_of_the_last_or_the_named_run(self, cluster):
        first, last = runs = ["20250101000000", "20250102000000"]
        for run_id in runs:
            cache.save_report(cluster.opts, {**FAILED, "id": run_id})

        assert (cluster.call("report")["id"], read_status(cluster)["runs"]) == (last, runs)
        assert [cluster.call("report", each)["id"] for each in (first, int(first))] == [first] * 2
        assert locate_cache(cluster).stat().st_mode & 0o077 == 0

    @pytest.mark.parametrize("arguments", ["", "1", "../../etc/passwd"])
    def test_missing_one_is_an_error(self, cluster, arguments):
        assert get_error(cluster.run(f"report {arguments}")) == (2, "report-not-found")

    def test_failed_run_without_details_is_printed_merged_and_exits_with_0(self, cluster):
        error = {"message": "it failed", "problems": ["Node w-3 is gone", "Node w-4 is gone"]}
        stored = {
            **FAILED,
            "id": "20250101000000",
            "nodes": [{"name": "i-1", "ok": False, "error": error}],
            "notes": ["w-1: nothing to change", "w-2: nothing to change"],
        }
        cache.save_report(cluster.opts, stored)

        assert cluster.call("report") == stored
        cluster.opts.update(TERMINAL)
        result = cluster.call("report")
        assert "retcode" not in result
        for part in ("FAILED", "w-1, w-2 (2 nodes): nothing to", "w-3, w-4 (2 nodes): is gone"):
            assert part in result["text"]

    def test_runs_in_the_same_second_have_one_each(self, cluster):
        cluster.add("w-1")
        with mock.patch.object(cluster.clock, "now", return_value=cluster.clock.time + 1):
            ids = [cluster.expand()["id"] for _ in range(3)]

        assert read_status(cluster)["runs"][1:] == ids == sorted(set(ids))


class TestPreparedHosts:
    @pytest.fixture(autouse=True)
    def _prepared(self, cluster):
        cluster.declare("w-3", "w-4")
        assert cluster.prepare("w-3")["ok"]

    def list_prepared(self, cluster):
        nodes = read_status(cluster, "certificates=False")["nodes"]
        return [name for name in nodes if nodes[name]["prepared"]]

    def test_status_needs_no_minion(self, cluster):
        cluster.keys.add("w-4", "the key of a former node")
        cluster.minions.asked.clear()

        result = read_status(cluster, "certificates=False")

        host = {"version": cluster.version, "roles": ["node"], "address": cluster.addresses["w-3"]}
        assert result["prepared_hosts"] == {"w-3": {**host, "complete": True, "outdated": None}}
        assert (result["nodes"]["w-3"]["state"], result["certificates"]) == ("not registered", {})
        assert (self.list_prepared(cluster), cluster.minions.asked) == (["w-3"], [])

    @pytest.mark.parametrize(
        "change", [{"version": "1.0"}, {"address": "192.0.2.99"}, {"profile": "infra"}]
    )
    def test_another_declaration_is_not_prepared(self, cluster, change):
        cluster.declare_like("w-3", "w-3", **change)

        assert read_status(cluster)["prepared_hosts"]["w-3"]["outdated"]
        assert self.list_prepared(cluster) == []

    def test_deleted_or_other_key_ends_the_preparation(self, cluster):
        del cluster.keys.known["w-3"]
        assert self.list_prepared(cluster) == []
        cluster.keys.add("w-3", "other")
        assert self.list_prepared(cluster) == []

    @pytest.mark.parametrize("content", ["", '{"key": "", "roles": 1}'])
    def test_damaged_record_is_an_unfinished_preparation(self, cluster, content):
        (locate_cache(cluster) / "prepared-hosts/w-3.json").write_text(content)

        assert read_status(cluster)["prepared_hosts"]["w-3"]["complete"] is False

    def test_host_that_was_deployed_by_hand_is_never_prepared_again(self, cluster):
        cluster.install("w-3", "node")
        assert self.list_prepared(cluster) == []
        assert (locate_cache(cluster) / "prepared-hosts/w-3.json").exists(), "only a run deletes it"

        cluster.prepare("w-3")
        cluster.delete_node("w-3")

        assert self.list_prepared(cluster) == []

    def test_table_has_unfinished_and_undeclared_hosts(self, cluster):
        cluster.declare("w-4", fails_in_preparation="no space")
        cluster.prepare("w-4")
        del cluster.pillar["nodes"]["w-3"]
        cluster.opts.update(TERMINAL)

        lines = cluster.call("status")["text"].splitlines()

        assert {"w-3", "w-4"} <= {line.split()[0] for line in lines if "prepared" in line}

    def test_host_that_is_off_is_neither_to_be_added_nor_unhealthy(self, cluster):
        cluster.power_off("w-3")
        cluster.declare("cp-3")

        warnings = cluster.plan("cp-3")["warning_details"]
        for name in ("cp-3", "w-3", "w-4"):
            del cluster.pillar["nodes"][name]

        commands = [line for each in warnings for line in each["commands"] if "w-3" in line]
        assert not commands
        assert cluster.call("health")["healthy"]


class TestLogs:
    LINE = f"started by {PREFIX}expand"

    @pytest.fixture
    def part(self, cluster):
        part = {"part": "minion", "source": "/var/log/salt/minion", "lines": [self.LINE]}
        part |= {"times": [1], "left_out": 0, "cut": False, "problem": None, "state": []}
        for name in ("w-1", "boot"):
            cluster.minions.answers[name, "metalk8s_expand_host.logs"] = [part]
        return part

    @pytest.mark.parametrize("name", ["w-1", "boot"], ids=["declared", "undeclared"])
    def test_they_need_no_api(self, cluster, part, name):
        forbid_api(cluster)

        result = run(cluster, f"logs {name} lines=5")

        assert result == {"node": name, "lines": 5, "over": "salt", "notes": [], "parts": [part]}

    def test_launcher_does_not_rewrite_their_lines(self, cluster, part, monkeypatch):
        monkeypatch.setenv("METALK8S_EXPAND_LAUNCHER", "1")

        assert f"/var/log/salt/minion {self.LINE}" in show(cluster, "logs w-1")
        cluster.opts.update(TERMINAL, output="json")
        assert self.LINE in str(cluster.run("logs w-1"))

    def test_minion_that_is_down_needs_an_address(self, cluster):
        cluster.keys.add("gone", "key")

        assert get_error(cluster.run("logs gone")) == (4, "logs-unavailable")
