"""A change to a deployed node stops Pods only through our own drain."""

from functools import partial
from unittest import mock

import pytest

from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.nodes.cordon import is_cordoned
from metalk8s_expand.cluster.workloads.recovery_rules import DISTURBANCE_ANNOTATION
from metalk8s_expand.deployments.metalk8s import deployment
from tests.fakes.pods import EMPTY, pod
from tests.simulation import situations
from tests.simulation.cluster import METALK8S, STANDALONE, parse_command
from tests.simulation.outcomes import select_ours
from tests.simulation.situations import STARTUP_TAINT

pytestmark = pytest.mark.heavy


SSD = {"disk": "ssd"}
INFRA = {"node-role.kubernetes.io/infra": ""}
on_both = pytest.mark.parametrize("operator", [METALK8S, STANDALONE], indirect=True)


@pytest.fixture
def operator(tmp_path, request):
    return situations.create_operator(tmp_path, getattr(request, "param", METALK8S))


def start_fragile_pods(cluster, node="w-1"):
    """Start a bare Pod and one with an emptyDir. Return a function that lists those still there."""
    pods = [pod("bare", ""), pod("cache", "ReplicaSet", EMPTY)]
    for each in pods:
        cluster.kube.put_pod(each, node)
    return lambda: [name for name in ("bare", "cache") if is_running(cluster, name)]


def is_running(cluster, name):
    found = cluster.kube.pods_by_name.get(name)
    return bool(found) and "deletionTimestamp" not in found["metadata"]


def watch_peak(cluster, count):
    """Return a list whose only item is the highest result of ``count`` so far."""
    peak = [0]
    cluster.on_tick = lambda: peak.__setitem__(0, max(peak[0], count()))
    return peak


def list_waves(plan):
    return [(wave["at_once"], wave["nodes"]) for wave in plan["waves"]]


def taint(cluster, *names):
    for name in names:
        cluster.declare_like(name, name, profile="tainted-worker")


def is_tainted(cluster, name="w-1"):
    return STARTUP_TAINT in (cluster.node(name)["spec"].get("taints") or ())


def label(cluster, name, labels):
    cluster.declare_like(name, name, labels=labels)


def start_picky_workload(cluster, name="shop", node="w-1", labels=SSD):
    label(cluster, node, labels)
    assert cluster.expand(node)["retcode"] == 0
    cluster.replica_sets.start(name, node, nodeSelector=labels)
    cluster.forget_events()


def list_steps(plan, name="w-1"):
    nodes = [*plan["control_plane"], *plan["workers"]]
    return [step["name"] for node in nodes if node["node"] == name for step in node["steps"]]


def list_losses(result):
    return sorted(loss["name"] for loss in result["accepted_losses"])


def read_node(report, name="w-1"):
    return next(node for node in report["nodes"] if node["name"] == name)


class TestDeployment:
    def test_drain_of_metalk8s_would_lose_the_pods(self, cluster):
        list_running = start_fragile_pods(cluster)

        with mock.patch.dict(deployment.TRAITS.options, clear=True):
            cluster.expand("w-1", redeploy=True)

        assert list_running() == []

    @pytest.mark.parametrize("adjusts", [True, False])
    def test_redeployment_stops_no_pod(self, operator, cluster, adjusts):
        cluster.pillar["adjust_deployment"] = adjusts
        list_running = start_fragile_pods(cluster)

        assert operator.run("expand w-1 redeploy=True").exit_code == 0

        assert (list_running(), cluster.nodes_with("pod evicted")) == (["bare", "cache"], [])

    def test_repeated_role_addition_stops_no_pod(self, operator, cluster):
        list_running = start_fragile_pods(cluster)
        cluster.declare_like("w-1", "w-1", roles=["node", "infra"], profile=None)

        assert [operator.run("expand w-1 redeploy=True").exit_code for _ in range(2)] == [0, 0]

        assert list_running() == ["bare", "cache"]

    @on_both
    def test_retry_of_a_failed_deployment_stops_no_pod(self, cluster):
        list_running = start_fragile_pods(cluster)
        cluster.behaviors["w-1"].fails_in_highstate = "no space left"
        assert cluster.expand("w-1", redeploy=True)["retcode"] != 0
        cluster.behaviors["w-1"].fails_in_highstate = ""
        count = len(cluster.deployments)

        assert cluster.expand()["retcode"] == 0

        assert (len(cluster.deployments), list_running()) == (count + 1, ["bare", "cache"])
        assert not is_cordoned(cluster.node("w-1"))

    @on_both
    @pytest.mark.parametrize(
        ("arguments", "waves", "peak"),
        [
            ({}, [(1, ["cp-1"]), (1, ["w-1", "w-2", "w-3"])], 1),
            ({"max_parallel": 2}, [(1, ["cp-1"]), (2, ["w-1", "w-2", "w-3"])], 2),
        ],
    )
    def test_working_nodes_take_turns(self, cluster, arguments, waves, peak):
        cluster.add("w-2", "w-3")
        plan = cluster.plan("cp-1,w-*", redeploy=True, **arguments)
        jobs = watch_peak(cluster, lambda: len(cluster.master.running_jobs))

        assert cluster.expand(plan=plan["digest"])["retcode"] == 0

        assert list_waves(plan) == waves
        assert jobs[0] >= peak if arguments else jobs[0] == peak

    def test_new_nodes_do_not_take_turns(self, cluster):
        cluster.add("w-2")
        cluster.declare("w-3", "w-4")
        plan = cluster.plan("w-*", redeploy=True)
        jobs = watch_peak(cluster, lambda: len(cluster.master.running_jobs))

        assert cluster.expand(plan=plan["digest"])["retcode"] == 0

        assert (list_waves(plan), jobs) == ([(10, ["w-3", "w-4"]), (1, ["w-1", "w-2"])], [2])


class TestDrain:
    @on_both
    def test_taint_is_set_once_the_displaced_pods_work_elsewhere(self, operator, cluster):
        cluster.replica_sets.start("shop", "w-1")
        cluster.replica_sets.start("tolerant", "w-1", tolerations=[STARTUP_TAINT])
        for_a_while = [{**STARTUP_TAINT, "tolerationSeconds": 60}]
        cluster.replica_sets.start("patient", "w-1", tolerations=for_a_while)
        cluster.kube.put_pod(pod("agent", "DaemonSet"), "w-1")
        taint(cluster, "w-1")
        seen = []
        count_ready = cluster.replica_sets.count_ready
        cluster.when(lambda: is_tainted(cluster), lambda: seen.append(count_ready("shop")))

        outcome = operator.run("expand")

        assert list_steps(outcome.preview.result) == ["drain", "register", "verify", "uncordon"]
        assert (outcome.exit_code, cluster.replica_sets.evicted) == (0, {"shop", "patient"})
        assert (set(seen), is_cordoned(cluster.node("w-1"))) == ({1}, False)
        assert DISTURBANCE_ANNOTATION not in cluster.node("w-1")["metadata"]["annotations"]
        assert cluster.expand()["unchanged"]

    def test_budget_holds_the_taint_back(self, operator, cluster):
        cluster.workloads.protect("w-1")
        taint(cluster, "w-1")

        outcome = operator.run("expand drain_timeout_s=30")

        assert ("drain-timeout" in outcome.codes, is_tainted(cluster)) == (True, False)
        assert is_running(cluster, "web-w-1")

    def test_cordon_of_the_operator_stays(self, operator, cluster):
        cluster.cordon("w-1")
        taint(cluster, "w-1")

        assert operator.run("expand").exit_code == 0

        assert (is_tainted(cluster), is_cordoned(cluster.node("w-1"))) == (True, True)

    def test_label_that_no_pod_selects_needs_no_drain(self, cluster):
        start_picky_workload(cluster)
        label(cluster, "w-1", {**SSD, "rack": "a"})

        assert list_steps(cluster.plan()) == ["register", "verify"]

    def test_new_label_displaces_a_pod_that_avoids_it(self, cluster):
        term = {"matchExpressions": [{"key": "disk", "operator": "DoesNotExist"}]}
        required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}
        cluster.replica_sets.start("shop", "w-1", affinity={"nodeAffinity": required})
        label(cluster, "w-1", SSD)

        assert (cluster.expand()["retcode"], cluster.replica_sets.evicted) == (0, {"shop"})

    @pytest.mark.parametrize(("is_new", "rest"), [(True, {}), (False, {"disk": "hdd"})])
    def test_label_moves_in_one_command(self, operator, cluster, is_new, rest):
        start_picky_workload(cluster)
        (cluster.declare if is_new else cluster.add)("w-2")
        label(cluster, "w-1", rest)
        label(cluster, "w-2", SSD)
        seen = []

        def look(name):
            receiver = cluster.node("w-2")
            seen.append((name, receiver["metadata"]["labels"]["disk"], is_cordoned(receiver)))

        cluster.kube.on_eviction = look

        outcome = operator.run("expand")

        assert [nodes for _, nodes in list_waves(outcome.preview.result)] == [["w-2"], ["w-1"]]
        assert (outcome.exit_code, seen) == (0, [("shop-1", "ssd", False)])

    def test_no_pod_leaves_for_a_node_that_has_failed(self, cluster):
        start_picky_workload(cluster)
        cluster.declare("w-2", fails_in_highstate="no space left")
        label(cluster, "w-1", {})
        label(cluster, "w-2", SSD)

        report = cluster.expand()

        assert read_node(report)["skipped"]
        assert is_running(cluster, "shop-1")
        assert not is_cordoned(cluster.node("w-1"))

    def test_swap_of_labels_is_refused(self, cluster):
        cluster.add("w-2")
        start_picky_workload(cluster)
        start_picky_workload(cluster, "mail", "w-2", {"disk": "hdd"})
        label(cluster, "w-1", {"disk": "hdd"})
        label(cluster, "w-2", SSD)

        rows = cluster.plan()["refusal"]["problem_details"]

        assert [row["code"] for row in rows] == ["workload-will-not-return"] * 2

    @pytest.mark.parametrize(("arguments", "peak"), [({}, 1), ({"max_parallel": 2}, 2)])
    def test_nodes_are_drained_in_turn(self, cluster, arguments, peak):
        names = ["w-1", "w-2", "w-3"]
        cluster.add(*names[1:])
        taint(cluster, *names)
        plan = cluster.plan(**arguments)
        cordons = watch_peak(cluster, lambda: sum(is_cordoned(cluster.node(n)) for n in names))

        assert cluster.expand(plan=plan["digest"])["retcode"] == 0

        assert (list_waves(plan), cordons) == ([(peak, names)], [peak])

    def test_workload_that_does_not_recover_holds_all_changes_back(self, operator, cluster):
        cluster.add("w-2")
        cluster.replica_sets.start("shop", "w-1", "w-2", fault="no image")
        taint(cluster, "w-1", "w-2")

        outcome = operator.run("expand drain_timeout_s=30")

        assert read_node(outcome.report)["error"]["code"] == "workload-not-recovered"
        assert (is_tainted(cluster), cluster.replica_sets.count_ready("shop")) == (False, 1)
        assert cluster.expand(drain_timeout_s=30)["retcode"] == 7
        assert not is_tainted(cluster)
        [accept] = [line for line in outcome.error_advice if "accept_loss" in line]
        assert operator.run(accept).exit_code == 0

    def test_restored_entry_puts_the_node_back(self, operator, cluster):
        cluster.replica_sets.start("shop", "w-1", fault="no image")
        taint(cluster, "w-1")
        way_back = operator.run("expand drain_timeout_s=30").error_advice[0]
        cluster.declare_like("w-1", "w-1", profile="worker")

        assert operator.run(way_back).exit_code == 0

        assert not is_cordoned(cluster.node("w-1"))
        assert DISTURBANCE_ANNOTATION not in cluster.node("w-1")["metadata"]["annotations"]

    @pytest.mark.parametrize("moment", ["cordoned", "evicted", "tainted"])
    def test_killed_run_is_resumed_with_its_digest(self, cluster, moment):
        cluster.replica_sets.start("shop", "w-1", volumes=[EMPTY])
        taint(cluster, "w-1")
        digest = cluster.plan(accept_loss="ns")["digest"]
        command = f"expand plan={digest} wait_s=120"
        conditions = {
            "cordoned": lambda: is_cordoned(cluster.node("w-1")),
            "evicted": lambda: not is_running(cluster, "shop-1"),
            "tainted": lambda: is_tainted(cluster),
        }
        cluster.run_until_killed(command, conditions[moment])

        assert cluster.run(command)["retcode"] == 0

        assert (is_tainted(cluster), is_cordoned(cluster.node("w-1"))) == (True, False)

    def test_pod_that_arrives_after_the_plan_is_not_stopped(self, cluster):
        label(cluster, "w-1", SSD)
        cluster.expand()
        label(cluster, "w-1", {})
        label(cluster, "cp-1", {"rack": "a"})
        start = partial(cluster.replica_sets.start, "shop", "w-1", nodeSelector=SSD)
        cluster.when(lambda: "rack" in cluster.node("cp-1")["metadata"]["labels"], start)

        error = read_node(cluster.expand())["error"]

        assert error["code"] == "node-change-blocked"

    @on_both
    def test_role_addition_drains_for_its_taint(self, operator, cluster):
        cluster.pillar["profiles"]["gated"] = {
            "roles": ["node", "infra"],
            "taints": [STARTUP_TAINT],
        }
        cluster.declare_like("w-1", "w-1", profile="gated")

        outcome = operator.run("expand w-1 redeploy=True")

        assert list_steps(outcome.preview.result)[2:] == ["drain", "deploy", "verify", "uncordon"]
        assert (outcome.exit_code, is_tainted(cluster)) == (0, True)

    @on_both
    def test_rollback_leaves_the_label_that_a_pod_needs(self, cluster):
        cluster.declare_like("w-1", "w-1", roles=["node", "infra"], profile=None)
        cluster.behaviors["w-1"].fails_in_highstate = "no space left"
        start = partial(cluster.replica_sets.start, "shop", "w-1", nodeSelector=INFRA)
        cluster.when(lambda: cluster.master.running_jobs, start)

        assert cluster.expand("w-1", redeploy=True)["retcode"] == 8

        labels = cluster.node("w-1")["metadata"]["labels"]
        assert INFRA.items() <= labels.items()
        cluster.declare_like("w-1", "w-1", roles=["node"])
        assert cluster.plan()["refusal"]["code"] == "plan-rejected"
        assert cluster.expand(accept_loss="ns/shop")["retcode"] == 0
        assert INFRA.keys().isdisjoint(cluster.node("w-1")["metadata"]["labels"])


class TestConsent:
    @pytest.fixture(autouse=True)
    def _fragile(self, cluster):
        cluster.kube.put_pod(pod("bare", ""), "w-1")
        cluster.replica_sets.start("cache", "w-1", "w-1", volumes=[EMPTY])
        taint(cluster, "w-1")
        cluster.forget_events()

    @pytest.mark.parametrize(
        ("command", "is_preview"),
        [
            ("plan", True),
            ("expand dry_run=True", True),
            ("add_node w-1 dry_run=True", True),
            ("expand", False),
            ("add_node w-1", False),
        ],
    )
    def test_refusal_suggests_the_narrowest_consent(self, cluster, command, is_preview):
        result = cluster.run(command)

        error = result.get("refusal") or result["error"]
        assert (result["retcode"], len(error["problem_details"]), cluster.changes) == (5, 2, [])
        [advice] = select_ours(error["commands"])
        keywords = parse_command(advice)[2]
        assert set(keywords["accept_loss"].split(",")) == {"ns/bare", "ns/cache:data"}
        accepted = cluster.run(advice)
        assert (accepted["retcode"], list_losses(accepted)) == (0, ["ns/bare", "ns/cache:data"])
        assert is_tainted(cluster) != is_preview

    def test_text_of_the_plan_names_the_losses(self, cluster):
        with mock.patch.dict(cluster.opts, {"__cli": "salt-run", "output": None}):
            text = str(cluster.plan(accept_loss="ns"))

        assert all(name in text for name in ("ns/cache", "emptyDir"))

    def test_approval_covers_only_the_losses_that_it_showed(self, cluster):
        digest = cluster.plan(accept_loss="ns")["digest"]
        cluster.replica_sets.start("late", "w-1", volumes=[EMPTY])

        assert cluster.expand(plan=digest)["error"]["code"] == "plan-changed"

    def test_loss_that_appears_during_an_approved_run_stops_it(self, cluster):
        digest = cluster.plan(accept_loss="ns")["digest"]
        start = partial(cluster.replica_sets.start, "late", "w-1", volumes=[EMPTY])
        cluster.when(lambda: is_cordoned(cluster.node("w-1")), start)

        error = read_node(cluster.expand(plan=digest))["error"]

        assert (error["code"], is_running(cluster, "late-1")) == ("eviction-not-allowed", True)
        preview = cluster.run(select_ours(error["commands"])[0])
        assert (preview["dry_run"], preview["retcode"]) == (True, 0)

    def test_approved_workload_may_move_twice(self, cluster):
        cluster.add_by_hand("w-2", "node")
        cluster.declare("w-2")
        taint(cluster, "w-2")
        for name in ("boot", "cp-1"):
            cluster.cordon(name)
        digest = cluster.plan(accept_loss="ns")["digest"]

        report = cluster.expand(plan=digest)

        assert report["retcode"] == 0
        assert {loss["node"] for loss in report["accepted_losses"]} == {"w-1", "w-2"}

    @pytest.mark.parametrize("command", ["register w-1", "register w-1 dry_run=True"])
    def test_register_cannot_drain(self, cluster, command):
        error = cluster.run(command)["error"]

        assert (error["code"], is_tainted(cluster)) == ("node-change-blocked", False)
        assert select_ours(error["commands"]) == ["expand w-1"]

    @on_both
    def test_node_that_has_registered_itself_again_keeps_its_pods(self, cluster):
        cluster.delete_node("w-1")
        cluster.machine("w-1").has_registered = False
        cluster.settle()
        assert manifest.is_self_registered(cluster.node("w-1"))

        assert cluster.expand()["error"]["code"] == "plan-rejected"
        cluster.declare_like("w-1", "w-1", profile="worker")
        assert cluster.expand()["retcode"] == 0

        assert all(is_running(cluster, name) for name in ("bare", "cache-1"))

    def test_event_has_no_consent_and_holds_no_other_node_up(self, cluster):
        cluster.declare("w-2")

        result = cluster.run("request w-1 && request w-2 && work")

        assert [each["node"] for each in result["skipped"]] == ["w-1"]
        assert (is_tainted(cluster), is_running(cluster, "bare")) == (False, True)

    def test_new_node_of_a_replacement_needs_consent_too(self, cluster):
        cluster.install("w-0", "node")

        error = cluster.replace("w-0", new="w-1")["error"]

        [advice] = select_ours(error["commands"])
        report = cluster.run(advice)
        assert (report["retcode"], list_losses(report)) == (0, ["ns/bare", "ns/cache:data"])
        assert cluster.is_removed("w-0")
