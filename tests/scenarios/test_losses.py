"""A loss needs the operator's consent, and the plan and the report name it."""

import mock
import pytest

from metalk8s_expand.cluster.nodes.manifest import HOSTNAME_LABEL
from metalk8s_expand.cluster.workloads.loss_rules import INDEX_FAILURES, SAFE_TO_EVICT, SAFE_VOLUMES
from metalk8s_expand.cluster.workloads.prediction import PERSISTENT_VOLUMES
from metalk8s_expand.deployments.metalk8s import dependents
from metalk8s_expand.runs.reports.html_report import render_html
from tests.fakes.pods import EMPTY, pod
from tests.simulation import situations
from tests.simulation.cluster import METALK8S, SPARE_ADDRESS, parse_command

pytestmark = pytest.mark.heavy

MEMORY = {"name": "scratch", "emptyDir": {"medium": "Memory"}}
HOST_PATH = {"name": "scratch", "hostPath": {"path": "/srv"}}
SOCKET = {"name": "scratch", "hostPath": {"path": "/run/a.sock", "type": "Socket"}}
MONITORING = "metalk8s-monitoring"


@pytest.fixture
def operator(tmp_path):
    return situations.create_operator(tmp_path, METALK8S)


def add_pod(cluster, scope, kind, *volumes, node="w-1", annotations=None, is_read_only=False):
    """Add a Pod whose workload has this NAMESPACE/NAME."""
    namespace, _, name = scope.partition("/")
    metadata = {"namespace": namespace, "annotations": annotations or {}}
    added = pod(f"{name}-{node}" if kind else name, kind, *volumes, metadata=metadata)
    for reference in added["metadata"]["ownerReferences"]:
        reference["name"] = name
    mounts = [{"name": volume["name"], "readOnly": is_read_only} for volume in volumes]
    added["spec"]["containers"] = [{"name": "main", "volumeMounts": mounts}]
    cluster.kube.put_pod(added, node)
    return added


def read_suggestion(plan):
    return plan["next_command"] and parse_command(plan["next_command"])[2]["accept_loss"]


def list_accepted(result):
    return [loss["name"] for loss in result["accepted_losses"]]


def show(cluster, command):
    with mock.patch.dict(cluster.opts, {"__cli": "salt-run", "output": None}):
        result = cluster.run(command)
    return "\n".join(each for each in result.values() if isinstance(each, str) and "\n" in each)


@pytest.mark.parametrize(
    ("kind", "volume", "more", "consent"),
    [
        ("", MEMORY, {}, "ns/a"),
        ("", EMPTY, {}, "ns/a"),
        ("ReplicaSet", EMPTY, {}, "ns/a:data"),
        ("ReplicaSet", HOST_PATH, {}, "ns/a:data"),
        ("ReplicaSet", HOST_PATH, {"is_read_only": True}, None),
        ("ReplicaSet", SOCKET, {}, None),
        ("ReplicaSet", MEMORY, {}, None),
        ("DaemonSet", HOST_PATH, {}, None),
        ("", EMPTY, {"annotations": {SAFE_TO_EVICT: "true"}}, None),
        ("ReplicaSet", EMPTY, {"annotations": {SAFE_TO_EVICT: "false"}}, "ns/a:data"),
        ("ReplicaSet", HOST_PATH, {"annotations": {SAFE_VOLUMES: "x, scratch"}}, None),
        ("ReplicaSet", EMPTY, {"annotations": {SAFE_VOLUMES: "x"}}, "ns/a:data"),
        ("", EMPTY, {"annotations": {SAFE_VOLUMES: "scratch"}}, "ns/a"),
    ],
)
def test_refusal_suggests_the_narrowest_consent(cluster, kind, volume, more, consent):
    add_pod(cluster, "ns/a", kind, volume, **more)

    plan = cluster.remove("w-1", dry_run=True)

    assert (plan["refusal_codes"], read_suggestion(plan)) == (["pods"] * bool(consent), consent)


@pytest.mark.parametrize("phase", ["Succeeded", "Failed"])
def test_finished_pod_has_nothing_to_lose(cluster, phase):
    add_pod(cluster, "ns/a", "", EMPTY)["status"]["phase"] = phase

    assert cluster.remove("w-1")["retcode"] == 0


@pytest.mark.parametrize(
    ("consent", "missing"),
    [
        ({"accept_loss": "shop-dev"}, "prod/api-dev:data,prod/tool"),
        ({"accept_loss": "*-dev"}, "prod/api-dev:data,prod/tool"),
        ({"accept_loss": "prod/*"}, "shop-dev/cache:data"),
        ({"accept_loss": "*:data"}, "prod/tool"),
        ({"accept_loss": "prod/*a"}, "prod/api-dev:data,prod/tool,shop-dev/cache:data"),
        ({"accept_loss": ["prod", "shop-dev/cache"]}, ""),
        ({"accept_loss": " prod, shop-dev,"}, ""),
        ({"accept_loss": "*"}, ""),
        ({"delete_emptydir_data": True}, "prod/api-dev:data,prod/tool"),
        ({"delete_bare_pods": True}, "prod/api-dev:data,shop-dev/cache:data"),
    ],
)
def test_consent_covers_only_what_it_names(cluster, consent, missing):
    add_pod(cluster, "prod/api-dev", "ReplicaSet", HOST_PATH)
    add_pod(cluster, "prod/tool", "")
    add_pod(cluster, "shop-dev/cache", "ReplicaSet", EMPTY)

    plan = cluster.remove("w-1", dry_run=True, **consent)

    given = f"{consent.get('accept_loss')},"
    assert (read_suggestion(plan) or "").removeprefix(given) == missing
    assert len(plan["refused"]) + len(plan["accepted_losses"]) == 3


@pytest.mark.parametrize("value", [True, "", [], 12, {"a": "b"}])
def test_consent_that_names_nothing_is_rejected(cluster, value):
    assert cluster.remove("w-1", accept_loss=value)["retcode"] == 2


def test_name_of_an_owner_cannot_widen_the_suggested_consent(cluster):
    add_pod(cluster, "ns/a", "ReplicaSet", EMPTY)["metadata"]["ownerReferences"][0]["name"] = "a,*"
    preview = cluster.remove("w-1", dry_run=True)["next_command"]
    assert cluster.run(preview)["retcode"] == 0

    add_pod(cluster, "shop/cache", "ReplicaSet", EMPTY)

    assert cluster.run(preview)["refusal_codes"] == ["pods"]


def test_workload_on_several_nodes_has_one_row(cluster):
    for node in ("w-1", "cp-1"):
        add_pod(cluster, "ns/a", "ReplicaSet", EMPTY, node=node)

    plan = cluster.remove("w-1,cp-1", dry_run=True)

    assert (plan["refusal_codes"], read_suggestion(plan)) == (["pods"], "ns/a:data")


@pytest.mark.parametrize("function", ["remove_node", "replace_node"])
def test_preview_leads_to_a_preview_and_every_result_names_the_loss(operator, cluster, function):
    cluster.replica_sets.start("shop", "w-1", volumes=[EMPTY])
    cluster.declare_like(
        "w-1",
        "w-1",
        address=SPARE_ADDRESS if function != "remove_node" else cluster.addresses["w-1"],
    )
    preview = cluster.run(f"{function} w-1 dry_run=True")["next_command"]
    assert "ns/shop" in show(cluster, preview)
    assert cluster.changes == []

    report = operator.run(cluster.list_approvals(preview)[-1]).report

    assert (report["retcode"], list_accepted(report)) == (0, ["ns/shop:data"])
    assert "ns/shop" in show(cluster, "report")
    assert "ns/shop" in render_html(report)


class TestApproval:
    @pytest.fixture(params=["accept_loss=ns", "delete_emptydir_data=True"])
    def approved(self, request, cluster):
        add_pod(cluster, "ns/shown", "ReplicaSet", EMPTY)
        return cluster.list_approvals(f"remove_node w-1 {request.param} dry_run=True")[-1]

    def test_new_loss_changes_the_plan(self, cluster, approved):
        add_pod(cluster, "ns/late", "ReplicaSet", EMPTY)

        assert cluster.run(approved)["error"]["code"] == "plan-changed"
        assert cluster.changes == []

    def test_loss_that_arrives_during_the_run_stops_it(self, cluster, approved):
        cluster.when(
            lambda: cluster.nodes_with("cordon changed"),
            lambda: add_pod(cluster, "ns/late", "ReplicaSet", EMPTY),
        )

        error = cluster.run(approved)["nodes"][0]["error"]

        assert (error["code"], cluster.kube.evicted) == ("eviction-not-allowed", [])
        assert cluster.run(approved)["error"]["code"] == "plan-changed"
        [preview] = [each for each in error["commands"] if "remove_node" in each]
        assert list_accepted(cluster.follow_preview(preview)) == ["ns/shown:data", "ns/late:data"]

    def test_fewer_losses_are_still_approved(self, cluster, approved):
        del cluster.kube.pods_by_name["shown-w-1"]

        assert cluster.run(approved)["retcode"] == 0

    def test_workload_that_it_did_not_give_up_is_waited_for(self, cluster):
        cluster.replica_sets.start("shop", "w-1", fault="no image")
        preview = "remove_node w-1 accept_loss=ns drain_timeout_s=20 dry_run=True"

        assert cluster.follow_preview(preview)["retcode"] == 7
        assert list_accepted(cluster.follow_preview(preview)) == ["ns/shop"]


def build_policy(action, **rule):
    return {"backoffLimit": 0, "podFailurePolicy": {"rules": [{"action": action, **rule}]}}


DISRUPTION = {"onPodConditions": [{"type": "DisruptionTarget"}]}


class TestJobs:
    @staticmethod
    def start_job(cluster, *nodes, **spec):
        job = cluster.replica_sets.start(
            "job", *nodes, kind="Job", group="batch", plural="jobs", volumes=[MEMORY]
        )
        job["spec"].update(spec)
        return job

    @pytest.mark.parametrize(
        ("spec", "fails"),
        [
            ({"backoffLimit": 0}, True),
            ({"backoffLimit": 1}, False),
            ({"backoffLimit": 2**31 - 1, "backoffLimitPerIndex": 0}, True),
            ({"backoffLimit": 2**31 - 1, "backoffLimitPerIndex": 1}, False),
            (build_policy("Ignore", **DISRUPTION), False),
            (build_policy("Count", **DISRUPTION), True),
            ({**build_policy("FailJob", **DISRUPTION), "backoffLimit": 6}, True),
            (build_policy("Ignore", onExitCodes={"operator": "In", "values": [42]}), True),
            (build_policy("Ignore", onExitCodes={"operator": "In", "values": [137, 143]}), False),
            (
                {
                    **build_policy("FailJob", onExitCodes={"operator": "NotIn", "values": [1]}),
                    "backoffLimit": 6,
                },
                True,
            ),
        ],
    )
    def test_drain_waits_only_for_a_job_that_an_eviction_would_fail(self, cluster, spec, fails):
        self.start_job(cluster, "w-1", **spec)

        plan = cluster.remove("w-1", dry_run=True)

        assert plan["retcode"] == 0
        assert [each["cause"] for each in plan["blocked_pods"]] == ["job-running"] * fails

    def test_index_that_has_used_up_its_retries_is_waited_for(self, cluster):
        self.start_job(cluster, "w-1", backoffLimitPerIndex=1)
        cluster.kube.pods_by_name["job-1"]["metadata"]["annotations"] = {INDEX_FAILURES: "1"}

        assert cluster.remove("w-1", dry_run=True)["blocked_pods"]

    def test_job_may_finish_and_then_loses_nothing(self, cluster):
        job = self.start_job(cluster, "w-1", backoffLimit=0)
        running = cluster.kube.pods_by_name["job-1"]
        running["spec"]["volumes"] = [EMPTY]

        def finish():
            assert "job-1" not in cluster.kube.evicted
            running["status"]["phase"] = "Succeeded"
            job["spec"]["replicas"] = 0

        cluster.after(100, finish)
        report = cluster.remove("w-1")

        assert (report["retcode"], list_accepted(report)) == (0, [])
        assert report["elapsed"] > 100

    def test_job_that_outlasts_the_drain_is_only_evicted_with_consent(self, cluster):
        self.start_job(cluster, "w-1", backoffLimit=0)

        error = cluster.remove("w-1", drain_timeout_s=20)["nodes"][0]["error"]

        assert (error["code"], "job-1" in cluster.kube.evicted) == ("drain-timeout", False)
        [accept] = [each for each in error["commands"] if "accept_loss" in each]
        assert list_accepted(cluster.run(accept)) == ["ns/job"]

    def test_evictions_on_several_nodes_add_up(self, cluster):
        cluster.add("w-2")
        self.start_job(cluster, "w-1", "w-2", backoffLimit=1)

        assert cluster.remove("w-1,w-2", drain_timeout_s=20)["retcode"] == 7
        assert len({"job-1", "job-2"}.intersection(cluster.kube.evicted)) == 1


class TestPreemption:
    @pytest.fixture(autouse=True)
    def _only_cp_1_is_left(self, cluster):
        for name in ("boot", "cp-1", "cp-2"):
            cpu = "2" if name == "cp-1" else "500m"
            cluster.node(name)["status"]["allocatable"] = {"cpu": cpu, "pods": "99"}

    @staticmethod
    def start(cluster, name, node, cpu, **spec):
        containers = [{"name": "main", "resources": {"requests": {"cpu": cpu}}}]
        cluster.replica_sets.start(name, node, containers=containers, **spec)

    @pytest.mark.parametrize(
        ("victim", "preemptor", "consent"),
        [
            ({"cpu": "1"}, {"priority": 1000}, "ns/batch"),
            ({"cpu": "1", "priority": -1}, {}, "ns/batch"),
            ({"cpu": "500m"}, {"priority": 1000}, None),
            ({"cpu": "500m", "volumes": [EMPTY]}, {"priority": 1000}, "ns/batch:data"),
            ({"cpu": "1"}, {}, "ns/shop"),
            ({"cpu": "1"}, {"priority": 1000, "preemptionPolicy": "Never"}, "ns/shop"),
        ],
    )
    def test_plan_names_whoever_would_suffer(self, cluster, victim, preemptor, consent):
        self.start(cluster, "batch", "cp-1", **victim)
        self.start(cluster, "shop", "w-1", "2", **preemptor)

        assert read_suggestion(cluster.remove("w-1", dry_run=True)) == consent


def test_pod_that_only_runs_under_the_old_name_is_down_during_its_replacement(cluster):
    cluster.replica_sets.start("shop", "w-1", nodeSelector={HOSTNAME_LABEL: "w-1"})
    cluster.declare_like("w-1", "w-1", address=SPARE_ADDRESS)

    assert read_suggestion(cluster.replace("w-1", dry_run=True)) == "ns/shop"


class TestInfraNode:
    """The workloads of MetalK8s's charts that keep something on an infra node."""

    @pytest.fixture(autouse=True)
    def _workloads(self, cluster):
        cluster.add("infra-1")
        stateful = {
            "prometheus": f"{MONITORING}/prometheus-prometheus-operator-prometheus",
            "alertmanager": f"{MONITORING}/alertmanager-prometheus-operator-alertmanager",
            "loki": "metalk8s-logging/loki",
        }
        for short, scope in stateful.items():
            namespace, _, name = scope.partition("/")
            claim, volume = f"{name}-db-{name}-0", f"infra-1-{short}"
            self.add_volume(cluster, volume, namespace, claim)
            source = {"name": "db", "persistentVolumeClaim": {"claimName": claim}}
            scratch = {"name": "config-out", "emptyDir": {}}
            add_pod(cluster, scope, "StatefulSet", source, scratch, node="infra-1")
        names = ("storage", "sc-dashboard-volume", "sc-datasources-volume")
        grafana = [{"name": name, "emptyDir": {}} for name in names]
        add_pod(
            cluster,
            f"{MONITORING}/prometheus-operator-grafana",
            "Deployment",
            *grafana,
            node="infra-1",
        )
        tmp = {"name": "tmp", "emptyDir": {}}
        add_pod(cluster, f"{MONITORING}/prometheus-adapter", "Deployment", tmp, node="infra-1")

    @staticmethod
    def add_volume(cluster, name, namespace, claim):
        metadata = {"name": name}
        term = {"key": HOSTNAME_LABEL, "operator": "In", "values": ["infra-1"]}
        spec = {
            "local": {"path": "/dev/disk"},
            "claimRef": {"namespace": namespace, "name": claim},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [term]}]}},
        }
        put = cluster.kube.put
        put(PERSISTENT_VOLUMES, {"metadata": metadata, "spec": spec})
        put(dependents.VOLUMES.path, {"metadata": metadata, "spec": {"nodeName": "infra-1"}})
        claims = f"/api/v1/namespaces/{namespace}/persistentvolumeclaims"
        put(claims, {"metadata": {"name": claim}, "spec": {"volumeName": name}})

    @pytest.mark.parametrize("arguments", ["", "dry_run=True"])
    def test_refusal_fits_on_a_screen_and_leads_to_the_guide(self, cluster, arguments):
        text = show(cluster, f"remove_node infra-1 {arguments}")

        # A preview has its plan above the refusal.
        refusal = text.rpartition("Plan: ")[2]
        assert sum(-(-len(line) // 80) or 1 for line in refusal.splitlines()) <= 24
        assert "docs/move-volume.md" in text

    def test_following_it_touches_no_tenant(self, cluster):
        plan = cluster.remove("infra-1", dry_run=True)
        assert len(plan["refused"]) == 4
        add_pod(cluster, "shop/cache", "ReplicaSet", EMPTY, node="infra-1")

        assert cluster.run(plan["next_command"])["refusal_codes"] == ["pods"]

    def test_dead_host_only_needs_consent_for_its_volumes(self, cluster):
        cluster.power_off("infra-1")

        plan = cluster.remove("infra-1", force=True, dry_run=True)

        names = read_suggestion(plan).split(",")
        assert names == [
            f"volume:infra-1-{each}" for each in ("alertmanager", "loki", "prometheus")
        ]
        assert "move-volume" not in show(cluster, "remove_node infra-1 force=True")
