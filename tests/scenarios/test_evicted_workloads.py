"""Evicted workloads come back, or the plan and the report say which do not."""

from collections import Counter

import pytest

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.metadata import format_micro_time
from metalk8s_expand.runs.journal.reader import read_journal
from tests.fakes.pods import pod
from tests.simulation import situations
from tests.simulation.cluster import METALK8S, SPARE_ADDRESS
from tests.simulation.replica_sets import DNS, FAULTS, NO_IMAGE, NO_ROOM, QUOTA

pytestmark = pytest.mark.heavy

REASONS = {"rejected": QUOTA, "no room": NO_ROOM, "no image": NO_IMAGE}
KINDS = {
    "ReplicaSet": {},
    "Deployment": {"plural": "deployments"},
    "StatefulSet": {"plural": "statefulsets"},
    "Proxy": {"group": "example.com", "plural": "proxies"},
}
DRAINS = ("remove_node w-1", "expand w-1 redeploy=True", "replace_node w-1")
OVER_QUOTA = "exceeded quota: q, requested: {0}={1}, used: {0}={2}, limited: {0}=2Gi"


@pytest.fixture
def operator(tmp_path):
    operator = situations.create_operator(tmp_path, METALK8S)
    operator.cluster.clock.min_pause_s = 0
    return operator


def read_states(report):
    return {each["name"]: each["state"] for each in report["unrecovered_workloads"]}


def list_codes(result):
    details = result.get("warning_details") or result.get("note_details", ())
    return [each["code"] for each in details]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("fault", FAULTS)
def test_report_names_the_workload_with_its_cause(operator, cluster, kind, fault):
    cluster.replica_sets.start("shop", "w-1", "cp-1", fault=fault, kind=kind, **KINDS[kind])
    cluster.replica_sets.start("healthy", "w-1")

    report = operator.execute("remove_node w-1").report

    [entry] = report["unrecovered_workloads"]
    assert (report["retcode"], entry["kind"], entry["nodes"]) == (0, kind, ["w-1"])
    assert read_states(report) == {"shop": FAULTS[fault]}
    assert REASONS.get(fault, "") in entry["reason"]
    code = "workload-starting" if fault == "slow" else "workload-not-recovered"
    assert list_codes(report)[0] == code
    assert cluster.read_latest_report()["unrecovered_workloads"] == [entry]


@pytest.mark.parametrize("command", DRAINS)
def test_every_drain_is_predicted_and_checked(operator, cluster, command):
    if command.startswith("replace"):
        cluster.declare_like("w-1", "w-1", address=SPARE_ADDRESS)
    cluster.replica_sets.start("shop", "w-1", fault="rejected")

    outcome = operator.run(command)

    assert "workload-will-not-return" in [each["code"] for each in outcome.preview.remarks]
    [entry] = outcome.report["unrecovered_workloads"]
    assert (outcome.exit_code, entry["name"]) == (0, "shop")


def test_forced_removal_checks_the_released_workloads(operator, cluster):
    cluster.replica_sets.start("shop", "w-1", fault="no room")
    cluster.power_off("w-1")

    report = operator.run("remove_node w-1 force=True").report

    assert read_states(report) == {"shop": "unschedulable"}


def test_warning_is_printed_before_the_host_is_wiped(cluster):
    cluster.replica_sets.start("shop", "w-1", fault="no image")

    cluster.remove("w-1")

    lines = [line.text for line in read_journal(cluster.kube).lines]
    first = [
        next(i for i, line in enumerate(lines) if text in line) for text in (NO_IMAGE, "retire")
    ]
    assert first == sorted(first)


def test_failed_drain_names_what_it_has_evicted_and_so_does_the_next(cluster):
    cluster.replica_sets.start("shop", "w-1", fault="no room")
    cluster.replica_sets.start("guarded", "w-1", fault="no image")
    cluster.kube.pods_by_name["guarded-1"]["status"]["conditions"] = []
    cluster.kube.rejections["guarded-1"] = (429, "disruption budget")

    report = cluster.remove("w-1", drain_timeout_s=20)

    cluster.kube.rejections.clear()
    repeated = cluster.remove("w-1")

    assert (report["retcode"], read_states(report)) == (7, {"shop": "unschedulable"})
    assert read_states(repeated) == {"shop": "unschedulable", "guarded": "failing"}


def test_sibling_that_becomes_ready_replaces_no_pod(cluster):
    cluster.replica_sets.start("shop", "w-1", "cp-1", fault="no room")
    sibling = cluster.kube.pods_by_name["shop-2"]
    ready, sibling["status"] = sibling["status"], {}
    cluster.kube.on_eviction = lambda name: sibling.update(status=ready)

    assert read_states(cluster.remove("w-1")) == {"shop": "unschedulable"}


def test_pod_that_returns_to_the_departing_node_has_not_recovered(cluster):
    cluster.replica_sets.start("shop", "w-1")
    cluster.replica_sets._find_node = lambda name: "w-1"

    assert read_states(cluster.remove("w-1")) == {"shop": "unschedulable"}


def running(**status):
    return {"containerStatuses": [{"name": "main", "state": {"running": {}}, **status}]}


@pytest.mark.parametrize(
    ("node", "status", "event", "state"),
    [
        ("cp-1", running(), ("Unhealthy", "Readiness probe failed: hunter2"), "starting"),
        ("cp-1", running(lastState={"terminated": {"exitCode": 1}}), None, "failing"),
        ("cp-1", {}, ("FailedMount", "secret not found"), "failing"),
        ("cp-1", {}, ("FailedAttachVolume", "Multi-Attach error for volume"), "starting"),
        ("cp-1", {}, ("FailedScheduling", "no room"), "starting"),
        ("cp-1", {"phase": "Failed", "reason": "OutOfcpu"}, None, "failing"),
        ("", {"nominatedNodeName": "cp-1"}, None, "starting"),
        ("", {}, None, "unschedulable"),
    ],
)
def test_state_follows_from_the_new_pod_and_its_events(cluster, node, status, event, state):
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

    report = cluster.remove("w-1")

    assert read_states(report) == {"shop": state}
    assert "hunter2" not in str(report)


@pytest.mark.parametrize("limit", [0, 1])
def test_plan_warns_about_a_job_without_retries(cluster, limit):
    job = cluster.replica_sets.start("job", "w-1", kind="Job", group="batch", plural="jobs")
    job["spec"]["backoffLimit"] = limit

    plan = cluster.remove("w-1", dry_run=True)

    assert ("workload-will-not-return" in list_codes(plan)) == (limit == 0)


def test_replica_that_was_already_broken_is_not_blamed_on_the_drain(cluster):
    cluster.replica_sets.start("shop", "w-1")
    broken = pod("broken", conditions=[], metadata={"labels": {"app": "shop"}})
    broken["metadata"]["ownerReferences"][0].update(name="shop", uid="uid-shop")
    cluster.kube.put_pod(broken, "cp-1")

    assert read_states(cluster.remove("w-1")) == {}


@pytest.mark.parametrize(
    "change",
    [
        {"spec": {"replicas": 0}},
        {"spec": {"suspend": True}},
        {"status": {"conditions": [{"type": "Complete", "status": "True"}]}},
        {"metadata": {"name": "shop", "namespace": "ns", "deletionTimestamp": "now"}},
    ],
)
def test_owner_that_wants_no_more_pods_is_not_named(cluster, change):
    owner = cluster.replica_sets.start("shop", "w-1", fault="controller down")
    cluster.kube.on_eviction = lambda name: owner.update(change)

    assert read_states(cluster.remove("w-1")) == {}


def test_check_that_cannot_read_says_so_and_keeps_the_exit_code(cluster):
    def fail(request):
        if request == "GET /api/v1/namespaces/ns/pods":
            raise UnreachableError("down")

    cluster.replica_sets.start("shop", "w-1")
    cluster.kube.fail = fail

    report = cluster.remove("w-1")

    assert (report["retcode"], read_states(report)) == (0, {"shop": "unknown"})


def test_slow_start_holds_nothing_up_and_a_stuck_workload_only_seconds(operator):
    elapsed = {}
    for fault in ("", "slow", "no room"):
        cluster = operator.copy(fault or "healthy").cluster
        cluster.replica_sets.start("shop", "w-1", fault=fault)
        elapsed[fault] = cluster.remove("w-1")["elapsed"]

    assert elapsed["slow"] == pytest.approx(elapsed[""], abs=0.1)
    assert elapsed["no room"] <= elapsed[""] + 3.1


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

    assert (plan["retcode"], "workload-will-not-return" in list_codes(plan)) == (0, is_predicted)


@pytest.mark.parametrize("fault", ["", "no room"])
def test_requests_for_each_of_100_owners_are_bounded(cluster, fault):
    for number in range(100):
        cluster.replica_sets.start(f"shop-{number}", "w-1", fault=fault)
    requests = Counter()
    cluster.kube.fail = lambda request: requests.update(["/namespaces/ns/" in request])
    cluster.replica_sets.settle, settle = lambda: None, cluster.replica_sets.settle
    cluster.on_tick = settle

    report = cluster.remove("w-1")

    assert len(report["unrecovered_workloads"]) == (100 if fault else 0)
    assert requests[True] <= 100 * (11 if fault else 7) + 20


class TestDns:
    @pytest.mark.parametrize(
        ("command", "hosts"),
        [
            ("remove_node w-1", ("w-1", "w-1")),
            ("remove_node w-1,w-2", ("w-1", "w-2")),
            ("expand w-1 redeploy=True", ("w-1", "w-1", "w-1")),
            ("expand w-1,w-2 redeploy=True", ("w-1", "w-2")),
        ],
    )
    def test_a_replica_is_always_ready(self, operator, cluster, command, hosts):
        cluster.add("w-2")
        cluster.replica_sets.start(DNS, *hosts)
        counts = set()
        cluster.on_tick = lambda: counts.add(cluster.replica_sets.count_ready(DNS))

        report = operator.execute(command).report

        assert (report["retcode"], min(counts)) == (0, 1)

    @pytest.mark.parametrize(
        ("replicas", "fault", "limit_s"), [(1, "", 0), (2, "no room", 12), (2, "slow", 32)]
    )
    def test_last_replica_leaves_if_no_other_becomes_ready(
        self, operator, replicas, fault, limit_s
    ):
        usual = operator.copy().cluster.remove("w-1")["elapsed"]
        operator.cluster.replica_sets.start(DNS, *["w-1"] * replicas, fault=fault)

        report = operator.cluster.remove("w-1", drain_timeout_s=60)

        assert report["retcode"] == 0
        assert report["elapsed"] <= usual + limit_s + 3.1

    @pytest.mark.parametrize("others", [(), ("infra-2",)])
    def test_restart_that_leaves_all_replicas_on_one_node_is_reported(self, cluster, others):
        cluster.replica_sets.start(DNS, "w-1", "w-1")
        cluster.declare("infra-1", *others)

        def move_replicas():
            for replica in cluster.replica_sets.list_pods(DNS):
                replica["spec"].update(nodeName="infra-1", tolerations=[{"operator": "Exists"}])

        cluster.when(lambda: cluster.nodes_with("dns restarted"), move_replicas)

        assert ("coredns-on-one-node" in list_codes(cluster.expand())) == bool(others)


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
