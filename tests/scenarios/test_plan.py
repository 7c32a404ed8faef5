"""``plan`` and ``dry_run`` show what an expansion would do, and ``confirm`` asks first."""

import json
from pathlib import Path

import mock
import pytest
import yaml

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN
from metalk8s_expand.platform.salt import cache
from tests.fakes.kube import merge
from tests.fakes.operator import FakeOperator
from tests.simulation import library
from tests.simulation.cluster import METALK8S, STANDALONE
from tests.simulation.examples import (
    NODES,
    ROLE_PREFIX,
    TERMINAL,
    TERMINAL_WITH_JSON,
    VERSION_LABEL,
    configure_bootstrap,
    create_cluster,
    drift,
    fail_requests,
    forbid_api,
    get_error,
    hold_lock,
    index_nodes,
    list_codes,
    list_problems,
    list_steps,
    listen,
    read_lock,
    run,
    show,
)
from tests.simulation.machines import ETCD, KUBELET


@pytest.fixture
def cluster(tmp_path):
    return create_cluster(tmp_path)


@pytest.fixture
def blank(tmp_path):
    """Return a cluster whose declared nodes are all still to be added."""
    cluster = create_cluster(tmp_path, nodes=())
    cluster.declare(*NODES)
    return cluster


def list_workers(plan):
    return [node["node"] for node in plan["workers"]]


class TestSelection:
    @pytest.mark.parametrize(
        ("arguments", "selected"),
        [
            ("", NODES),
            ("w-2", ["w-2"]),
            ("w-*", ["w-1", "w-2"]),
            ("*-1 profiles=worker", ["w-1"]),
            ("profiles=infra,worker", NODES),
            ("w-9 profile=worker address=192.0.2.250", ["w-9"]),
        ],
    )
    def test_plan_has_the_selected_nodes(self, blank, arguments, selected):
        plan = run(blank, f"plan {arguments}")

        assert (list_workers(plan), plan["control_plane"], plan["unchanged"]) == (selected, [], [])

    @pytest.mark.parametrize("function", ["plan", "expand", "check_ssh", "preflight", "health"])
    def test_selection_of_no_node_is_rejected(self, blank, function):
        for nodes in ("x-*", "w-9", "w-1,w-9", ",", "", [], ["W-1"], 12):
            assert blank.call(function, nodes)["retcode"] == 2, nodes
        for arguments in ("profiles=wroker", "w-1 profiles=infra"):
            assert blank.run(f"{function} {arguments}")["retcode"] == 2

    def test_approval_covers_the_nodes_that_matched_then(self, cluster):
        digest = cluster.plan("w-*", max_parallel=1)["digest"]
        cluster.declare("w-3")

        assert cluster.expand(plan=digest)["unchanged"] is True
        assert get_error(cluster.expand("w-*", plan=digest)) == (5, "plan-changed")


class TestDeclaration:
    def test_metalk8s_provides_the_version(self, blank):
        configure_bootstrap(blank)
        del blank.pillar["defaults"]

        assert list_workers(blank.plan()) == NODES
        assert f"version: {blank.version}" in blank.call("manifest", "w-1")
        assert blank.version in blank.call("manifest", "w-9", profile="worker", address="192.0.2.9")

    def test_check_ssh_needs_no_version_and_no_api(self, blank):
        del blank.pillar["defaults"]
        blank.power_off("w-1")
        blank.kube.down_until = float("inf")

        assert list(blank.run("check_ssh w-1")["unreachable"]) == ["w-1"]
        assert blank.run("check_ssh w-9")["retcode"] == 2

    def test_missing_declaration_is_an_error(self, blank):
        blank.pillar = None

        assert get_error(blank.plan()) == (2, "declaration-missing")

    def test_mistake_is_reported_without_the_api(self, blank):
        blank.pillar["nodes"]["w-1"]["profile"] = "wroker"
        forbid_api(blank)

        assert get_error(blank.plan()) == (2, "invalid-declaration")

    def test_pillar_file_of_all_minions_may_use_grains(self, blank, tmp_path):
        top = {"base": {"*": ["cluster", "common"], "boot_master": ["declared"]}}
        (tmp_path / "pillar/top.sls").write_text(json.dumps(top))
        (tmp_path / "pillar/common.sls").write_text("kernel: {{ grains['kernel'] }}\n")
        (tmp_path / "pillar/declared.sls").write_text(json.dumps({"metalk8s_expand": blank.pillar}))

        with library.restore("compile_pillar"):
            assert list(blank.call("status")["nodes"]) == NODES

    def test_misspelled_master_option_is_a_warning(self, blank):
        blank.opts["metalk8s_expand"] = {"kubeconfg": "/etc/salt/restricted"}
        warning = ("master-option-ignored", None)

        assert warning in list_codes(blank.plan()["warning_details"])
        assert warning in list_codes(blank.call("status")["configuration"]["problem_details"])


class TestPlan:
    def test_healthy_nodes_cost_one_job_and_no_wait(self, cluster):
        cluster.minions.asked.clear()

        plan = cluster.plan()

        assert (plan["workers"], plan["unchanged"], plan["warnings"]) == ([], NODES, [])
        assert cluster.minions.functions.count("test.ping") == 1
        assert cluster.clock.time - cluster.called_at < 1

    def test_terminal_gets_only_text(self, blank):
        with mock.patch.dict(blank.opts, TERMINAL):
            shown = blank.plan()
        with mock.patch.dict(blank.opts, TERMINAL_WITH_JSON):
            assert "workers" in blank.plan()

        assert "w-1" in shown["text"]
        assert set(shown) <= {"text", "styles", "outputter"}

    def test_standalone_host_is_prepared_before_its_registration(self, tmp_path):
        cluster = create_cluster(tmp_path, STANDALONE, ())
        cluster.declare("cp-1", "w-1")

        plan = cluster.plan()

        for steps in map(list_steps, plan["control_plane"] + plan["workers"]):
            assert steps.index("prepare") < steps.index("register")

    def test_missing_space_for_the_snapshot_is_predicted(self, blank):
        blank.declare("cp-1")
        blank.member("boot").db_size = 2**60

        assert (blank.plan("cp-1")["retcode"], blank.plan("w-1")["retcode"]) == (3, 0)

    @pytest.mark.parametrize("name", ["cp-1.example.com", "restored"])
    def test_member_of_another_name_is_found(self, tmp_path, name):
        cluster = create_cluster(tmp_path, METALK8S, ["cp-1"])
        cluster.member("cp-1").name = name

        assert cluster.plan()["unchanged"] == ["cp-1"]
        assert cluster.call("health")["healthy"]

    def test_missing_permission_for_leases_is_an_error(self, cluster):
        fail_requests(cluster, "kube-node-lease", UnreachableError("403", cause=FORBIDDEN))

        for function in ("plan", "health", "expand"):
            error = cluster.call(function)["error"]
            assert (error["retcode"], error["code"]) == (4, "api-forbidden")


class TestParallelism:
    @pytest.fixture(autouse=True)
    def _real_limits(self):
        memory = mock.Mock(total=2**40)
        with (
            library.restore("find_deployment_limit"),
            mock.patch.multiple("psutil", virtual_memory=lambda: memory, cpu_count=lambda: 64),
        ):
            yield

    @pytest.mark.parametrize(
        ("threads", "wanted", "at_once"), [(3, 10, 2), (4, 10, 10), (3, 2, 2), (3, 1, 1)]
    )
    def test_worker_threads_limit_the_deployments(self, blank, threads, wanted, at_once):
        blank.opts["worker_threads"] = threads

        plan = blank.plan(max_parallel=wanted)

        assert plan["waves"][-1]["at_once"] == at_once
        assert ("worker_threads to 4" in str(plan["warnings"])) == (at_once < wanted)

    def test_more_capacity_keeps_the_digest(self, blank):
        """An operator follows the plan's own warning, and then runs the plan."""
        blank.opts["worker_threads"] = 3
        digest = blank.plan()["digest"]
        blank.opts["worker_threads"] = 4

        assert blank.plan()["digest"] == digest

    def test_only_deployments_need_capacity(self, cluster):
        cluster.opts["worker_threads"] = 2
        drift(cluster, *NODES)

        plan = cluster.plan()

        assert (plan["waves"][0]["at_once"], plan["warnings"]) == (10, [])

    def test_digest_covers_max_parallel(self, blank):
        digest = blank.plan(max_parallel=3)["digest"]

        assert digest != blank.plan()["digest"] == blank.plan(max_parallel=10)["digest"]
        assert blank.expand(plan=digest, dry_run=True)["digest"] == digest
        refused = blank.expand(plan=digest, dry_run=True, max_parallel=4)
        assert get_error(refused) == (5, "plan-changed")


class TestAlarm:
    """An alarm of etcd is a problem of the cluster, not of its nodes."""

    @pytest.fixture
    def cluster(self, tmp_path):
        cluster = create_cluster(tmp_path, nodes=["cp-1", "cp-2"])
        for member in cluster.etcd.listed.values():
            member.errors = (f"memberID:{cluster.member('cp-1').id} alarm:NOSPACE ",)
        return cluster

    def test_plan_is_refused_and_deploys_no_healthy_node(self, cluster):
        plan = cluster.plan()

        assert (plan["retcode"], plan["unchanged"]) == (6, ["cp-1", "cp-2"])
        [problem] = plan["refusal"]["problems"]
        assert "NOSPACE" in problem
        assert "exit code 6" in show(cluster, "plan")

    def test_node_has_only_its_own_problems(self, cluster):
        cluster.stop("cp-1", ETCD)

        [node] = cluster.plan()["control_plane"]
        first, *others = cluster.call("health")["error"]["problems"]

        assert "etcd-cp-1" in node["problems"][0]
        assert "NOSPACE" not in str(node["problems"])
        assert "NOSPACE" in first
        assert sum("member cp-1" in problem for problem in others) == 1

    def test_run_is_refused_before_it_writes_its_lease(self, cluster):
        assert get_error(cluster.expand()) == (6, "etcd-alarm")
        assert cluster.kube.writes == []

    def test_status_shows_it(self, cluster):
        assert "NOSPACE" in show(cluster, "status")


class TestStaleReady:
    """The API shows the last status of a kubelet for a while after its host has died."""

    @pytest.fixture(autouse=True)
    def _stopped_kubelet(self, cluster):
        cluster.plan()
        cluster.stop("w-1", KUBELET)
        cluster.wait(16)

    def test_plan_waits_for_the_node_and_leaves_its_minion_alone(self, cluster):
        cluster.machine("w-1").is_on = False

        [node] = cluster.plan()["workers"]

        assert (node["node"], list_steps(node)) == ("w-1", ["verify"])
        assert "Lease" in node["problems"][0]

    def test_plan_gives_a_late_kubelet_time(self, cluster):
        cluster.after(3, lambda: cluster.start("w-1", KUBELET))

        assert cluster.plan()["workers"] == []
        assert cluster.clock.time - cluster.called_at < 10

    def test_health_needs_a_renewal(self, cluster):
        assert ("kubelet-lease-stale", "w-1") in list_problems(cluster.call("health"))


class TestDigest:
    def test_prefix_of_the_digest_runs_the_plan(self, cluster):
        drift(cluster, "w-1", "w-2")

        report = cluster.expand(plan=cluster.plan("w-1")["digest"][:12])

        assert (report["ok"], list(index_nodes(report))) == (True, ["w-1"])
        assert list_steps(report["nodes"][0]) == ["register", "verify"]

    @pytest.mark.parametrize("dry_run", [False, True])
    def test_changed_plan_is_refused(self, cluster, dry_run):
        digest = cluster.plan("w-1")["digest"]
        drift(cluster, "w-1")

        result = cluster.expand(plan=digest, dry_run=dry_run)

        assert get_error(result) == (5, "plan-changed")
        assert (list_problems(result), cluster.changes) == ([("node-plan-changed", "w-1")], [])

    def test_unknown_or_malformed_digest_is_refused(self, cluster):
        for digest in ("0" * 64, "0" * 8, 12345678):
            assert cluster.expand("w-1", plan=digest)["retcode"] == 5
        # Every digest begins with the empty one.
        for digest in ("", "0", "../../etc/passwd", 12, True, ["0" * 64], "A" * 64, "0" * 65):
            for dry_run in (False, True):
                assert cluster.expand("w-1", plan=digest, dry_run=dry_run)["retcode"] == 2

    def test_digest_stays_while_a_node_recovers(self, cluster):
        drift(cluster, "w-2")
        digest = cluster.plan()["digest"]
        cluster.stop_kubelet("w-1")

        assert cluster.plan()["digest"] == digest
        assert cluster.expand(plan=digest, dry_run=True)["refusal"] is None

    @pytest.mark.parametrize(
        "command",
        ["plan w-1 redeploy=True", "add_node w-9 profile=worker address=192.0.2.250 dry_run=True"],
    )
    def test_digest_alone_keeps_the_request(self, cluster, command):
        plan = cluster.run(command)

        again = cluster.expand(plan=plan["digest"], dry_run=True)

        assert (again["digest"], list_workers(again)) == (plan["digest"], [command.split()[1]])
        assert plan["digest"] != cluster.plan("w-1")["digest"]


class TestDryRun:
    def test_it_returns_the_plan_without_the_lock_a_change_or_an_event(self, blank):
        hold_lock(blank)
        blank.forget_events()

        with listen() as events:
            plan, preview = blank.plan(), blank.expand(dry_run=True)
            assert blank.call("status")["runs"] == []

        assert (preview["digest"], get_error(preview)) == (plan["digest"], (0, None))
        assert set(plan) <= set(preview)
        assert (events, blank.kube.writes, blank.changes) == ([], [], [])
        assert "Dry run" in show(blank, "expand dry_run=True")

    def test_unreachable_host_is_reported(self, blank):
        blank.power_off("w-1")

        preview = blank.expand(dry_run=True)

        assert get_error(preview) == (4, "hosts-unreachable")
        assert list(preview["preflight"]["unreachable"]) == ["w-1"]
        assert "exit code 4" in show(blank, "expand dry_run=True")
        assert blank.expand(skip_failed=True, dry_run=True)["retcode"] == 0
        assert (blank.expand(plan=preview["digest"])["retcode"], blank.changes) == (4, [])

    def test_refusal_of_the_cluster_hides_no_host(self, blank):
        blank.power_off("w-1")
        blank.kube.readyz = (500, "etcd failed")

        preview = blank.run("add_node w-1 dry_run=True")

        assert (preview["retcode"], list(preview["preflight"]["unreachable"])) == (6, ["w-1"])

    @pytest.mark.parametrize("dry_run", [False, True])
    def test_plan_that_rejects_its_only_node_is_refused(self, cluster, dry_run):
        cluster.node("w-1")["metadata"]["labels"][ROLE_PREFIX + "infra"] = ""

        assert get_error(cluster.expand("w-1", dry_run=dry_run)) == (5, "plan-rejected")
        assert cluster.changes == []

    @pytest.mark.parametrize("option", ["skip_failed=True", "confirm=True"])
    def test_suggested_command_keeps_the_options(self, blank, option):
        [plain] = blank.list_approvals("expand dry_run=True")
        [command] = blank.list_approvals(f"expand dry_run=True {option}")

        assert option not in plain
        assert option in show(blank, f"expand dry_run=True {option}")
        assert command.startswith("expand ")


class TestConfirmation:
    @pytest.fixture(autouse=True)
    def _at_the_terminal(self, cluster):
        drift(cluster, "w-1")
        cluster.opts.update(TERMINAL_WITH_JSON)

    def test_confirmed_plan_runs(self, cluster):
        cluster.operator.meddle = lambda: cluster.clock.sleep(3600)

        report = cluster.expand(confirm=True)

        assert (report["ok"], list(index_nodes(report))) == (True, ["w-1"])
        [shown] = cluster.operator.asked
        assert all(part in shown for part in ("w-1", "metalk8s.scality.com/version", "register"))
        assert "confirm" not in report["command"]
        assert report["elapsed"] < 3600

    def test_verbose_prompt_has_the_reasons(self, cluster):
        [node] = cluster.plan()["workers"]

        cluster.expand(confirm=True, verbose=True)

        assert node["steps"][0]["reason"] in cluster.operator.asked[0]

    def test_only_yes_confirms_and_the_lock_is_free_meanwhile(self, cluster):
        holders = []
        for answer in ("", "no", "y", "YES", "yes please"):
            cluster.operator = FakeOperator(
                answer, meddle=lambda: holders.append(read_lock(cluster))
            )

            assert get_error(cluster.run("add_node w-1 confirm=True")) == (10, "not-confirmed")
        assert (cluster.kube.writes, holders) == ([], [None] * 5)

    def test_plan_that_changes_after_it_was_shown_is_refused(self, cluster):
        cluster.operator.meddle = lambda: drift(cluster, "w-2")

        result = cluster.expand(confirm=True)

        assert (list_problems(result), cluster.changes) == ([("node-plan-changed", "w-2")], [])

    @pytest.mark.parametrize("command", ["expand w-2", "expand dry_run=True"])
    def test_nothing_is_asked_without_a_change(self, cluster, command):
        assert cluster.run(f"{command} confirm=True")["retcode"] == 0
        assert cluster.operator.asked == []

    def test_dry_run_needs_no_terminal(self, cluster):
        del cluster.opts["__cli"]

        assert cluster.expand(confirm=True, dry_run=True)["retcode"] == 0

    def test_refusal_comes_before_the_question(self, cluster):
        cluster.kube.readyz = (500, "etcd failed")

        assert (cluster.expand(confirm=True)["retcode"], cluster.operator.asked) == (6, [])

    def test_queue_asks_nothing(self, cluster):
        cluster.declare("w-3")
        cluster.run("request w-3")

        assert (cluster.call("work")["report"]["ok"], cluster.operator.asked) == (True, [])

    @pytest.mark.parametrize(
        ("caller", "obstacle"),
        [
            ({}, "standard input is no terminal"),
            ({"__cli": None}, ""),
            ({"__cli": "salt-master"}, ""),
            ({"__cli": "salt-call", "fun": "metalk8s_expand.expand"}, ""),
            ({"fun": "state.orchestrate"}, ""),
        ],
        ids=["pipe", "library", "reaction or schedule", "minion", "orchestration"],
    )
    def test_caller_without_an_operator_is_refused_first(self, cluster, caller, obstacle):
        cluster.opts.update(caller)
        cluster.operator.absent = obstacle
        forbid_api(cluster)

        for command in ("remove_node w-1", "add_node w-1", "expand"):
            result = cluster.run(f"{command} confirm=True")
            assert get_error(result) == (2, "no-terminal")
        assert ("plan=DIGEST" in result["error"]["hint"], cluster.operator.asked) == (True, [])

    @pytest.mark.parametrize("confirm", [True, False])
    def test_command_after_a_failure_asks_too(self, cluster, confirm):
        cluster.kube.pod_network.faults["w-2"] = "dns"

        text = show(cluster, f"expand w-2 probe=True confirm={confirm}")

        assert ("confirm=True" in text) == confirm


class TestPlanOfTheFirstRelease:
    """It adds w-1, and gives w-2 its version label."""

    SAVED = Path(__file__).with_name("first_release_plan.json")

    def prepare(self, tmp_path, label=None):
        """Return the cluster of the plan, in which w-2 has this version label, and its digest."""
        cluster = create_cluster(tmp_path, nodes=())
        cluster.node("boot")["metadata"]["labels"][VERSION_LABEL] = "2.0"
        cluster.opts["file_roots"]["metalk8s-2.0"] = [str(cluster.master.tree)]
        cluster.pillar.update(defaults={"version": "2.0"}, adjust_deployment=False)
        for port, name in enumerate(("w-1", "w-2", "i-1"), 1):
            address = cluster.addresses[name] = f"192.0.2.10{port}"
            cluster.pillar["nodes"][name] = {
                "profile": "infra" if name == "i-1" else "worker",
                "address": address,
                "ssh": {"host": "127.0.0.1", "port": port},
            }
        for name, role in (("w-2", "node"), ("i-1", "infra")):
            cluster.install(name, role)
            manifest = yaml.safe_load(cluster.call("manifest", name))
            cluster.node(name)["metadata"].update(manifest["metadata"])
            cluster.node(name)["spec"]["taints"] = manifest.get("spec", {}).get("taints", [])
        merge(cluster.node("w-2")["metadata"]["labels"], {VERSION_LABEL: label})
        saved = json.loads(self.SAVED.read_text().replace('"1.0"', json.dumps(label)))
        cache.save_plan(cluster.opts, saved)
        return cluster, saved["digest"]

    @pytest.mark.parametrize("length", [12, 64])
    def test_it_is_accepted_until_the_cluster_changes(self, tmp_path, length):
        cluster, digest = self.prepare(tmp_path)
        arguments = {"plan": digest[:length], "skip_failed": True, "dry_run": True}

        assert cluster.expand(**arguments)["refusal"] is None
        drift(cluster, "i-1")
        assert list_problems(cluster.expand(**arguments)) == [("node-plan-changed", "i-1")]

    def test_it_does_not_relabel_a_node(self, tmp_path):
        cluster, digest = self.prepare(tmp_path, label="1.0")

        assert cluster.expand(plan=digest, skip_failed=True, dry_run=True)["retcode"] == 5
