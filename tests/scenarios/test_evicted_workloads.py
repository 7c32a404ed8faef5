"""What worked before a drain works again before the host is wiped."""

from collections import Counter

import pytest

from metalk8s_expand.cluster.workloads.recovery_rules import DISTURBANCE_ANNOTATION
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.objects import format_micro_time
from metalk8s_expand.runs.journal.reader import read_journal
from tests.fakes.pods import EMPTY, pod
from tests.simulation import situations
from tests.simulation.cluster import METALK8S
from tests.simulation.events import select_destructive
from tests.simulation.machines import KUBELET
from tests.simulation.outcomes import select_ours
from tests.simulation.replica_sets import DNS, FAULTS, NO_IMAGE, NO_ROOM, QUOTA, STEADY_S

pytestmark = pytest.mark.heavy

REASONS = {"rejected": QUOTA, "no room": NO_ROOM, "no image": NO_IMAGE}
KINDS = {
    "ReplicaSet": {},
    "Deployment": {"plural": "deployments"},
    "StatefulSet": {"plural": "statefulsets"},
    "Proxy": {"group": "example.com", "plural": "proxies"},
}
OVER_QUOTA = "exceeded quota: q, requested: {0}={1}, used: {0}={2}, limited: {0}=2Gi"


@pytest.fixture
def operator(tmp_path):
    operator = situations.create_operator(tmp_path, METALK8S)
    operator.cluster.clock.min_pause_s = 0
    return operator


def list_unrecovered(report):
    return [each["name"] for each in report["unrecovered_workloads"]]


def read_error(report):
    [error] = [node["error"] for node in report["nodes"] if node["error"]]
    return error


def assert_stopped_intact(cluster, report, name="w-1"):
    assert (report["retcode"], read_error(report)["code"]) == (7, "workload-not-recovered")
    assert cluster.node(name)["spec"]["unschedulable"]
    assert not [event for event in select_destructive(cluster.events) if event.node == name]


def list_codes(result):
    details = result.get("warning_details") or result.get("note_details", ())
    return [each["code"] for each in details]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("fault", [fault for fault in FAULTS if fault != "rejected"])
def test_removal_stops_before_the_wipe_and_quotes_the_cause(operator, cluster, kind, fault):
    cluster.replica_sets.start("shop", "w-1", "cp-1", fault=fault, kind=kind, **KINDS[kind])
    cluster.replica_sets.start("healthy", "w-1")
    cluster.wait(STEADY_S)

    report = operator.execute("remove_node w-1 drain_timeout_s=20").report

    assert_stopped_intact(cluster, report)
    [entry] = report["unrecovered_workloads"]
    assert (entry["name"], entry["kind"], entry["nodes"]) == ("shop", kind, ["w-1"])
    [problem] = read_error(report)["problems"]
    assert REASONS.get(fault, "") in problem


@pytest.mark.parametrize("kind", KINDS)
def test_rejected_pod_is_predicted_or_else_observed(operator, cluster, kind):
    cluster.replica_sets.start("shop", "w-1", fault="rejected", kind=kind, **KINDS[kind])

    outcome = operator.run("remove_node w-1 drain_timeout_s=20")

    assert outcome.exit_code == (7 if kind == "Proxy" else 5)
    assert QUOTA in outcome.errors[0]["problems"][0]


class TestWaysOn:
    @pytest.fixture
    def report(self, operator, cluster):
        cluster.replica_sets.start("shop", "w-1", fault="no image")
        return operator.execute("remove_node w-1 drain_timeout_s=20").report

    @pytest.mark.usefixtures("report")
    def test_repetition_waits_again_until_the_workload_is_repaired(self, operator, cluster):
        [blocked] = cluster.remove("w-1", dry_run=True)["blocked_pods"]
        assert blocked["cause"] == "replica-not-ready"
        assert_stopped_intact(cluster, cluster.remove("w-1", drain_timeout_s=20))

        cluster.after(30, cluster.replica_sets.repair)

        assert operator.run("remove_node w-1").exit_code == 0

    def test_node_can_be_kept(self, operator, cluster, report):
        keep, _accept = select_ours(read_error(report)["commands"])[:2]

        assert operator.run(keep).exit_code == 0
        assert not cluster.node("w-1")["spec"].get("unschedulable")

    def test_loss_can_be_accepted(self, operator, report):
        _keep, accept = select_ours(read_error(report)["commands"])[:2]

        outcome = operator.run(accept)

        assert (outcome.exit_code, list_unrecovered(outcome.report)) == (0, ["shop"])
        for result in (outcome.preview.result, outcome.report):
            assert [loss["name"] for loss in result["accepted_losses"]] == ["ns/shop"]

    @pytest.mark.usefixtures("report")
    @pytest.mark.parametrize("is_cordoned_again", [False, True])
    def test_uncordon_ends_the_wait(self, operator, cluster, is_cordoned_again):
        cluster.uncordon("w-1")
        if is_cordoned_again:
            cluster.cordon("w-1")

        assert operator.run("remove_node w-1").exit_code == 0


@pytest.mark.parametrize("value", ["", "[]", '[0, null, [["../x", "v1", "a", "b", "", 1, true]]]'])
def test_annotation_that_a_kubelet_has_made_up_is_ignored(cluster, value):
    cluster.workloads.protect("w-1")
    cluster.remove("w-1", drain_timeout_s=1)
    cluster.repair()
    cluster.node("w-1")["metadata"]["annotations"][DISTURBANCE_ANNOTATION] = value

    assert cluster.remove("w-1")["retcode"] == 0


def test_slow_workload_is_waited_for(operator, cluster):
    cluster.replica_sets.start("shop", "w-1", fault="slow")
    cluster.after(120, cluster.replica_sets.repair)

    report = operator.execute("remove_node w-1").report

    assert (report["retcode"], list_unrecovered(report), report["accepted_losses"]) == (0, [], [])


@pytest.mark.parametrize("consent", ["accept_loss=ns/shop:data", "delete_emptydir_data=True"])
def test_consent_to_its_files_does_not_give_a_workload_up(operator, cluster, consent):
    cluster.replica_sets.start("shop", "w-1", fault="no image", volumes=[EMPTY])

    report = operator.execute(f"remove_node w-1 drain_timeout_s=20 {consent}").report

    assert_stopped_intact(cluster, report)


def test_forced_removal_names_the_released_workloads_and_waits_for_none(operator, cluster):
    cluster.replica_sets.start("shop", "w-1", fault="no room", volumes=[EMPTY])
    cluster.power_off("w-1")

    report = operator.run("remove_node w-1 force=True").report

    assert (report["retcode"], list_unrecovered(report)) == (0, ["shop"])
    assert [loss["name"] for loss in report["accepted_losses"]] == ["ns/shop:data"]


def test_workload_that_fails_after_the_drain_keeps_the_host(cluster):
    cluster.replica_sets.start("shop", "cp-1")

    def crash():
        cluster.replica_sets.sets["shop"].fault = "no image"
        cluster.replica_sets.list_pods("shop")[0]["status"]["conditions"] = []
        cluster.clock.time += 10

    cluster.when(lambda: cluster.nodes_with("voter removed"), crash)

    assert cluster.remove("cp-1", drain_timeout_s=20)["retcode"] == 7
    assert not cluster.machine("cp-1").is_wiped


def test_workload_that_fails_while_another_is_waited_for_keeps_the_host(cluster):
    sets = cluster.replica_sets
    sets.start("shop", "w-1")
    sets.start("slow", "w-1", fault="slow")

    def crash():
        sets.sets["shop"].fault = "no image"
        sets.list_pods("shop")[0]["status"]["conditions"] = []

    cluster.after(15, crash)
    cluster.after(30, lambda: setattr(sets.sets["slow"], "fault", ""))

    assert_stopped_intact(cluster, cluster.remove("w-1", drain_timeout_s=40))


def test_repeated_replacement_waits_under_a_cordon_from_after_its_plan(cluster):
    cluster.replica_sets.start("shop", "w-1", fault="no image")
    cluster.declare("w-9")
    cluster.when(lambda: "w-9" in cluster.kube.nodes_by_name, lambda: cluster.cordon("w-1"))

    for _ in range(2):
        assert_stopped_intact(cluster, cluster.run("replace_node w-1 new=w-9 drain_timeout_s=20"))


def test_replica_set_without_its_deployment_is_waited_for(cluster):
    sets = cluster.replica_sets
    template = sets.start("shop-abc", "w-1", fault="no image")["spec"]["template"]
    for each in (template, *sets.list_pods("shop-abc")):
        each["metadata"]["labels"]["pod-template-hash"] = "abc"

    assert_stopped_intact(cluster, cluster.remove("w-1", drain_timeout_s=20))


def test_victim_of_a_pod_that_was_not_ready_is_waited_for(cluster):
    sets = cluster.replica_sets
    sets.start("batch", "cp-1")
    sets.start("shop", "w-1", fault="slow")
    sets.list_pods("shop")[0]["status"]["conditions"] = []
    cluster.when(
        lambda: cluster.nodes_with("pod evicted"),
        lambda: setattr(sets.sets["shop"], "preempts", "batch"),
    )

    report = cluster.remove("w-1", drain_timeout_s=20)

    assert_stopped_intact(cluster, report)
    assert list_unrecovered(report) == ["batch"]


def test_data_of_an_unforeseen_victim_is_named(cluster):
    sets = cluster.replica_sets
    sets.start("batch", "cp-1", volumes=[EMPTY])
    sets.start("shop", "w-1")
    sets.sets["shop"].preempts = "batch"
    cluster.after(30, sets.repair)

    report = cluster.remove("w-1")

    assert [loss["name"] for loss in report["accepted_losses"]] == ["ns/batch:data"]


def test_eviction_that_a_job_has_counted_is_not_counted_again(cluster):
    cluster.add("w-2")
    job = cluster.replica_sets.start("job", "w-1", "w-2", kind="Job", group="batch", plural="jobs")
    job["spec"].update(backoffLimit=2, parallelism=2)
    status = job["status"] = Counter()
    cluster.kube.on_eviction = lambda name: status.update(failed=name.startswith("job"))

    assert cluster.remove("w-1,w-2", max_parallel=1, drain_timeout_s=20)["retcode"] == 0
    assert status["failed"] == 2


def test_replica_that_a_budget_has_waited_for_counts(cluster):
    cluster.replica_sets.start("shop", "w-1", "cp-1", fault="no room")
    sibling = cluster.kube.pods_by_name["shop-2"]
    ready, sibling["status"] = sibling["status"], {}
    cluster.kube.rejections["shop-1"] = (429, "disruption budget")
    cluster.after(12, lambda: (sibling.update(status=ready), cluster.kube.rejections.clear()))

    assert_stopped_intact(cluster, cluster.remove("w-1", drain_timeout_s=30))


def test_later_node_keeps_its_replica_of_a_workload_that_does_not_recover(operator, cluster):
    cluster.add("w-2")
    cluster.replica_sets.start("shop", "w-1", "w-2", fault="no image")

    report = operator.execute("remove_node w-1,w-2 max_parallel=1 drain_timeout_s=20").report

    assert [node["error"]["code"] for node in report["nodes"]] == ["workload-not-recovered"] * 2
    assert cluster.replica_sets.count_ready("shop") == 1


def test_pod_that_returns_to_the_departing_node_has_not_recovered(cluster):
    cluster.replica_sets.start("shop", "w-1", tolerations=[{"operator": "Exists"}])
    cluster.replica_sets._find_node = lambda name: "w-1"

    assert_stopped_intact(cluster, cluster.remove("w-1", drain_timeout_s=20))


def test_pods_of_a_deleted_node_are_drained_too(operator, cluster):
    cluster.replica_sets.start("shop", "w-1", fault="no image")
    cluster.delete_node("w-1")

    assert cluster.remove("w-1", drain_timeout_s=20)["retcode"] == 7
    assert not cluster.machine("w-1").is_wiped


class TestPreemption:
    @pytest.fixture(autouse=True, params=["events.k8s.io", "core"])
    def _workloads(self, cluster, request):
        cluster.replica_sets.sends_core_events = request.param == "core"
        cluster.replica_sets.start("batch", "cp-1", "cp-2")
        cluster.replica_sets.start("shop", "w-1")
        cluster.replica_sets.sets["shop"].preempts = "batch"

    def test_victim_is_named_also_by_a_repetition(self, operator, cluster):
        for _ in range(2):
            report = operator.execute("remove_node w-1 drain_timeout_s=20").report

            assert_stopped_intact(cluster, report)
            assert list_unrecovered(report) == ["batch"]

    def test_one_consent_covers_the_victim_and_another_workload(self, operator, cluster):
        cluster.replica_sets.start("local", "w-1", fault="no image")

        outcome = operator.execute("remove_node w-1 drain_timeout_s=20")

        [accept] = [line for line in outcome.error_advice if "accept_loss" in line]
        report = operator.execute(accept).report
        assert report["retcode"] == 0
        assert {loss["name"] for loss in report["accepted_losses"]} == {"ns/batch", "ns/local"}

    def test_victim_that_finds_room_blocks_nothing(self, operator, cluster):
        cluster.after(30, cluster.replica_sets.repair)

        assert operator.execute("remove_node w-1").exit_code == 0

    def test_victim_without_a_controller_is_named(self, cluster):
        metadata = cluster.kube.pods_by_name["batch-1"]["metadata"]
        cluster.kube.pods_by_name["lone"] = cluster.kube.pods_by_name.pop("batch-1")
        metadata["name"] = "lone"
        del cluster.kube.pods_by_name["batch-2"]
        cluster.replica_sets.sets["batch"].obj["spec"]["replicas"] = 0

        report = cluster.remove("w-1", drain_timeout_s=20)

        assert_stopped_intact(cluster, report)
        assert list_unrecovered(report) == ["lone"]

    def test_preemption_by_another_workload_is_not_ours(self, cluster):
        cluster.replica_sets.sets["shop"].preempts = ""
        cluster.replica_sets.start("other", "cp-1")
        [other] = cluster.replica_sets.list_pods("other")
        cluster.replica_sets.sets["other"].preempts = "batch"
        cluster.after(3, lambda: cluster.replica_sets._preempt("other", other))

        assert cluster.remove("w-1")["retcode"] == 0


def test_repeated_replacement_wipes_no_host_while_its_successor_is_down(cluster):
    cluster.declare("cp-9")
    command = "replace_node cp-1 new=cp-9 drain_timeout_s=20"
    cluster.run_until_killed(command, lambda: cluster.nodes_with("voter removed"))
    cluster.stop_kubelet("cp-9")

    assert read_error(cluster.run(command))["code"] == "replacement-not-ready"
    assert not cluster.nodes_with("wiped")

    cluster.start("cp-9", KUBELET)
    assert (cluster.run(command)["retcode"], cluster.nodes_with("wiped")) == (0, ["cp-1"])


@pytest.mark.parametrize("old", ["w-1", "cp-1"])
def test_old_node_stays_intact_if_its_successor_dies_during_the_drain(operator, cluster, old):
    new = old.replace("1", "9")
    cluster.declare(new)
    cluster.when(
        lambda: old in cluster.nodes_with("pod evicted"),
        lambda: setattr(cluster.machine(new), "is_on", False),
    )

    report = operator.execute(f"replace_node {old} new={new} drain_timeout_s=20").report

    assert read_error(report)["code"] == "replacement-not-ready"
    assert not select_destructive(cluster.events)


def test_etcd_node_keeps_its_member_if_its_successor_dies_during_the_drain(cluster):
    for name in ("w-5", "w-9"):
        cluster.declare(name)
        cluster.declare_like(name, name, roles=["etcd"], profile=None)
    cluster.expand("w-5")
    cluster.replica_sets.start("shop", "w-5")
    cluster.when(lambda: cluster.nodes_with("pod evicted"), lambda: cluster.power_off("w-9"))

    report = cluster.run("replace_node w-5 new=w-9 drain_timeout_s=20")

    assert read_error(report)["code"] == "replacement-not-ready"
    assert not select_destructive(cluster.events)


def running(**status):
    return {"containerStatuses": [{"name": "main", "state": {"running": {}}, **status}]}


@pytest.mark.parametrize(
    ("node", "status", "event", "reason"),
    [
        ("cp-1", running(), ("Unhealthy", "Readiness probe failed: hunter2"), "probe failed"),
        ("cp-1", running(lastState={"terminated": {"exitCode": 1}}), None, "code 1"),
        ("cp-1", {}, ("FailedMount", "secret not found"), "secret not found"),
        ("cp-1", {"phase": "Failed", "reason": "OutOfcpu"}, None, "OutOfcpu"),
        ("", {}, None, "Pending"),
    ],
)
def test_reason_comes_from_the_new_pod_and_its_events(cluster, node, status, event, reason):
    cluster.replica_sets.start("shop", "w-1", fault="controller down")
    cluster.replica_sets._advance = lambda name, pod: None
    cluster.kube.on_eviction = lambda name: name == "shop-1" and create()

    def create():
        cluster.replica_sets._create_pod("shop", node)["status"] = status

    if event:
        now = format_micro_time(cluster.clock.now())
        body = {"type": "Warning", "reason": event[0], "message": event[1], "lastTimestamp": now}
        subject = {"metadata": {"name": "e"}, "involvedObject": {"uid": "uid-shop-2"}}
        cluster.kube.put("/api/v1/namespaces/ns/events", {**body, **subject})

    report = cluster.remove("w-1", drain_timeout_s=20)

    assert reason in read_error(report)["problems"][0]
    assert "hunter2" not in str(report)


def test_workload_that_was_already_down_blocks_nothing(operator, cluster):
    cluster.replica_sets.start("shop", "w-1", fault="rejected")
    cluster.kube.pods_by_name["shop-1"]["status"]["conditions"] = []

    assert operator.run("remove_node w-1").exit_code == 0


def test_replica_that_was_already_broken_is_not_blamed_on_the_drain(cluster):
    cluster.replica_sets.start("shop", "w-1")
    broken = pod("broken", conditions=[], metadata={"labels": {"app": "shop"}})
    broken["metadata"]["ownerReferences"][0].update(name="shop", uid="uid-shop")
    cluster.kube.put_pod(broken, "cp-1")

    report = cluster.remove("w-1")

    assert (report["retcode"], list_unrecovered(report)) == (0, [])


@pytest.mark.parametrize(
    "change",
    [
        {"spec": {"replicas": 0}},
        {"spec": {"replicas": 1, "suspend": True}},
        {"status": {"conditions": [{"type": "Complete", "status": "True"}]}},
        {"metadata": {"name": "shop", "namespace": "ns", "deletionTimestamp": "now"}},
    ],
)
def test_owner_that_wants_no_more_pods_is_not_waited_for(cluster, change):
    owner = cluster.replica_sets.start("shop", "w-1", fault="controller down")
    cluster.kube.on_eviction = lambda name: owner.update(change)

    report = cluster.remove("w-1")

    assert (report["retcode"], list_unrecovered(report)) == (0, [])


@pytest.mark.parametrize("is_after_eviction", [False, True])
def test_workload_that_cannot_be_counted_holds_the_node_back(cluster, is_after_eviction):
    def fail(request):
        is_due = not is_after_eviction or "shop-1" in cluster.kube.evicted
        if is_due and request == "GET /api/v1/namespaces/ns/pods":
            raise UnreachableError("down")

    cluster.replica_sets.start("shop", "w-1")
    cluster.kube.fail = fail

    assert cluster.remove("w-1", drain_timeout_s=20)["retcode"] == 7
    assert ("shop-1" in cluster.kube.evicted) == is_after_eviction
    assert not cluster.machine("w-1").is_wiped


def test_stuck_rollout_is_no_reason_to_refuse(cluster):
    owner = cluster.replica_sets.start("shop", "w-1", kind="Deployment", plural="deployments")
    owner["spec"]["template"]["spec"]["serviceAccountName"] = "missing"
    cluster.kube.admit = lambda method, path, body: (
        (403, "no such service account") if "serviceAccountName" in body["spec"] else None
    )

    assert cluster.remove("w-1", dry_run=True)["retcode"] == 0


@pytest.mark.parametrize(
    ("rejection", "is_predicted"),
    [
        ((403, OVER_QUOTA.format("requests.memory", "1Gi", "2Gi")), False),
        ((403, OVER_QUOTA.format("memory", "1Gi", "2Gi")), False),
        ((403, OVER_QUOTA.format("requests.memory", "1Gi", "3Gi")), True),
        ((403, OVER_QUOTA.format("limits.memory", "1Gi", "2Gi")), True),
        ((403, "exceeded quota: q, requested: pods=1, used: pods=2, limited: pods=2"), False),
        ((403, 'User "m" cannot create resource "pods" in API group ""'), False),
        ((404, 'pods "cert-manager-webhook-x" not found'), False),
        ((500, "etcdserver: leader changed"), False),
        ((500, 'failed calling webhook "a.b"'), True),
    ],
)
def test_prediction_counts_what_the_eviction_frees(cluster, rejection, is_predicted):
    cluster.replica_sets.start("shop", "w-1")
    containers = [{"name": "main", "resources": {"requests": {"memory": "1Gi"}}}]
    cluster.kube.pods_by_name["shop-1"]["spec"]["containers"] = containers
    cluster.kube.creation_rejections["shop"] = rejection

    plan = cluster.remove("w-1", dry_run=True)

    assert plan["refusal_codes"] == ["workload-will-not-return"] * is_predicted


def test_requests_for_each_of_100_owners_are_bounded(cluster):
    for number in range(100):
        cluster.replica_sets.start(f"shop-{number}", "w-1")
    requests = Counter()
    cluster.kube.fail = lambda request: requests.update(["/namespaces/ns/" in request])
    cluster.replica_sets.settle, settle = lambda: None, cluster.replica_sets.settle
    cluster.on_tick = settle

    report = cluster.remove("w-1")

    assert (report["retcode"], report["unrecovered_workloads"]) == (0, [])
    assert requests[True] <= 100 * 10 + 20


class TestDns:
    @pytest.mark.parametrize(
        ("command", "hosts"),
        [
            ("remove_node w-1", ("w-1", "w-1")),
            ("remove_node w-1,w-2", ("w-1", "w-2")),
            ("remove_node w-1", ("w-1", "w-1", "w-1")),
        ],
    )
    def test_a_replica_is_always_ready(self, operator, cluster, command, hosts):
        cluster.add("w-2")
        cluster.replica_sets.start(DNS, *hosts)
        counts = set()
        cluster.on_tick = lambda: counts.add(cluster.replica_sets.count_ready(DNS))

        report = operator.execute(command).report

        assert (report["retcode"], min(counts)) == (0, 1)

    def test_only_replica_leaves(self, operator, cluster):
        cluster.replica_sets.start(DNS, "w-1")

        assert operator.execute("remove_node w-1").exit_code == 0

    @pytest.mark.parametrize("fault", ["no room", "slow"])
    def test_last_replica_stays_until_its_loss_is_accepted(self, operator, cluster, fault):
        cluster.replica_sets.start(DNS, "w-1", "w-1", fault=fault)

        for _ in range(2):
            report = operator.execute("remove_node w-1 drain_timeout_s=20").report
            assert (report["retcode"], cluster.replica_sets.count_ready(DNS)) == (7, 1)

        _keep, accept = select_ours(read_error(report)["commands"])[:2]
        assert operator.execute(accept).exit_code == 0


class TestDnsAfterAnExpansion:
    @staticmethod
    def start_dns(cluster, *hosts):
        """MetalK8s's has two replicas on infra nodes, which only prefer not to share one."""
        cluster.add(*dict.fromkeys(hosts))
        cluster.replica_sets.start(DNS, *hosts, nodeSelector={"node-role.kubernetes.io/infra": ""})

    @staticmethod
    def list_hosts(cluster):
        return sorted(each["spec"]["nodeName"] for each in cluster.replica_sets.list_pods(DNS))

    @pytest.mark.parametrize(
        ("before", "added", "effects", "after"),
        [
            ("11", "2", ["dns replica moved"], "12"),
            ("111", "2", ["dns replica moved"], "112"),
            ("11", "23", ["dns restarted"], "23"),
            ("23", "1", [], "23"),
            ("1", "2", ["dns restarted"], "2"),
        ],
    )
    def test_replicas_do_not_end_up_on_one_node(
        self, operator, cluster, before, added, effects, after
    ):
        self.start_dns(cluster, *(f"infra-{number}" for number in before))
        cluster.declare(*(f"infra-{number}" for number in added))

        report = operator.execute("expand").report

        assert self.list_hosts(cluster) == [f"infra-{number}" for number in after]
        assert [kind for kind, _ in cluster.side_effects] == effects
        assert (report["retcode"], cluster.replica_sets.is_short(DNS)) == (0, False)
        assert "coredns-on-one-node" not in list_codes(report)
        assert cluster.plan()["pending_work"] == {}

    def test_node_that_repels_it_causes_no_restart(self, cluster):
        self.start_dns(cluster, "infra-1", "infra-1")
        cluster.declare("infra-2")
        cluster.pillar["profiles"] = {"gpu": {"roles": ["infra"], "taints": [{"key": "gpu"}]}}
        cluster.pillar["nodes"]["infra-2"]["profile"] = "gpu"

        assert (cluster.expand()["retcode"], cluster.side_effects) == (0, [])

    def test_last_ready_replica_stays(self, cluster):
        self.start_dns(cluster, "infra-1", "infra-1")
        ready, broken = cluster.replica_sets.list_pods(DNS)
        broken["status"]["conditions"] = []
        cluster.replica_sets.frozen.add(broken["metadata"]["name"])
        cluster.declare("infra-2")

        assert cluster.expand()["retcode"] == 0

        assert self.list_hosts(cluster) == ["infra-1", "infra-2"]
        assert ready in cluster.replica_sets.list_pods(DNS)

    def test_disruption_budget_is_respected(self, cluster):
        self.start_dns(cluster, "infra-1", "infra-1")
        cluster.replica_sets.sets[DNS].min_available = 2
        cluster.declare("infra-2")

        report = cluster.expand()

        assert (report["retcode"], cluster.side_effects) == (0, [])
        assert "coredns-on-one-node" in list_codes(report)


class TestWaits:
    def test_budget_of_an_unready_pod_gets_the_eviction_policy(self, cluster):
        message = "would violate the pod's disruption budget. The disruption budget b needs 0"
        cluster.kube.rejections["web-w-1"] = (429, message)
        cluster.kube.pods_by_name["web-w-1"]["status"]["conditions"] = []

        [blocked] = cluster.remove("w-1", dry_run=True)["blocked_pods"]

        [command] = blocked["commands"]
        assert "poddisruptionbudget b " in command
        assert "AlwaysAllow" in command

    def test_hook_is_named_by_the_plan_the_first_line_and_the_error(self, cluster):
        containers = [{"name": "main", "lifecycle": {"preStop": {}}}]
        spec = cluster.kube.pods_by_name["web-w-1"]["spec"]
        spec.update(containers=containers, terminationGracePeriodSeconds=3600)
        cluster.kube.shutdown_s["web-w-1"] = 3600

        [predicted] = cluster.remove("w-1", dry_run=True)["blocked_pods"]
        [blocked] = cluster.remove("w-1", drain_timeout_s=30)["blocked_pods"]

        lines = [line.text for line in read_journal(cluster.kube).lines if "waiting" in line.text]
        assert all("preStop" in text for text in (predicted["detail"], blocked["detail"], lines[0]))
        assert not any("--grace-period=1" in command for command in blocked["commands"])

    @pytest.mark.parametrize("cause", ["example.com/hold", "webhook"])
    def test_old_pod_that_cannot_be_deleted_is_explained(self, cluster, cause):
        finalizers = [] if cause == "webhook" else [cause]
        cluster.kube.put_pod(pod("old", metadata={"finalizers": finalizers}), "w-2")
        if cause == "webhook":
            cluster.kube.deletion_rejections["old"] = (500, 'failed calling webhook "a.b"')
        cluster.clock.min_pause_s = 20
        cluster.declare("w-2")

        [warning] = [w for w in cluster.plan()["warning_details"] if w["code"] == "old-pods-remain"]
        error = cluster.expand()["nodes"][0]["error"]

        lines = [line.text for line in read_journal(cluster.kube).lines if "ns/old" in line.text]
        assert error["code"] == "old-pods-remain"
        assert all(cause in text for text in (warning["message"], error["problems"][0], *lines))
