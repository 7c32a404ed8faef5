"""Remove a worker from a real API server. Its host and Salt are fakes, and no controller runs."""

import json
import os
import re
import shlex
import subprocess
import time

import mock
import pytest

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.nodes.cordon import is_cordoned, is_cordoned_by_us
from metalk8s_expand.cluster.workloads import eviction
from metalk8s_expand.deployments.metalk8s import dependents
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.operations.removal.kube_requests import PERSISTENT_VOLUMES
from metalk8s_expand.platform.errors import ConflictError
from metalk8s_expand.platform.kubernetes.client import Kube, LeaseClient
from tests import manifests
from tests.results import error_of
from tests.simulation.removal import create_cluster
from tests.timing import GENEROUS_S, eventually

PODS = "/api/v1/namespaces/default/pods"
BUDGETS = "/apis/policy/v1/namespaces/default/poddisruptionbudgets"
WEBHOOKS = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
OTHER_UID = "00000000-0000-0000-0000-000000000000"


@pytest.fixture(scope="module")
def kube(server):
    client = Kube.from_kubeconfig(str(server.admin))
    for namespace in ("default", "kube-system"):
        eventually(namespace, lambda name=namespace: client.namespace(name))
    client.create("/api/v1/namespaces/default/serviceaccounts", {"metadata": {"name": "default"}})
    # The API server delays each creation for a resource that it has only just started to serve.
    for definition in (manifests.VOLUME_DEFINITION, manifests.disk_definition(is_selectable=True)):
        client.create(DEFINITIONS, definition)
    return client


@pytest.fixture
def cluster(kube, tmp_path, patches, simulation):
    """Return a cluster whose worker w-1 is a Ready Node of the real API server."""
    cluster = create_cluster(tmp_path)
    cluster.clock.time = time.time()
    patches.enter_context(mock.patch.object(ClusterContext, "kube", kube))
    # The fake clock runs ahead, so the lock stays in the fake API.
    leases = LeaseClient(cluster.kube)
    patches.enter_context(mock.patch.object(ClusterContext, "leases", return_value=leases))
    copy_node(cluster, kube, "w-1")
    yield cluster
    for pod in kube.list_all(PODS):
        kube.merge_patch(f"{PODS}/{pod['metadata']['name']}", {"metadata": {"finalizers": None}})
    for path in (PODS, BUDGETS, WEBHOOKS, "/api/v1/nodes/w-1", "/api/v1/nodes/w-2"):
        kube.request("DELETE", path, {"gracePeriodSeconds": 0})


def copy_node(cluster, kube, name):
    node = cluster.kube.node(name)
    del node["metadata"]["uid"], node["metadata"]["resourceVersion"]
    kube.create_node(node)


def create_pod(kube, name, owner="ReplicaSet", grace_s=0, finalizers=(), node="w-1"):
    """Create a running Pod. Without a grace period, deleting it needs no kubelet."""
    reference = {
        "apiVersion": "apps/v1",
        "kind": owner,
        "name": name,
        "uid": "u",
        "controller": True,
    }
    metadata = {"name": name, "labels": {"app": name}, "finalizers": list(finalizers)}
    spec = {
        "nodeName": node,
        "terminationGracePeriodSeconds": grace_s,
        "containers": [{"name": "c", "image": "x"}],
    }
    kube.create(PODS, {"metadata": {**metadata, "ownerReferences": [reference]}, "spec": spec})
    running = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
    return kube.merge_patch(f"{PODS}/{name}/status", {"status": running})


def create_budget(kube, name, app, allowed):
    spec = {"minAvailable": 1, "selector": {"matchLabels": {"app": app}}}
    kube.create(BUDGETS, {"metadata": {"name": name}, "spec": spec})
    allow_disruptions(kube, name, allowed)


def allow_disruptions(kube, name, allowed):
    """Write the status that the disruption controller would."""
    status = {"disruptionsAllowed": allowed, "currentHealthy": 1, "desiredHealthy": 1}
    status.update(expectedPods=1, observedGeneration=1)
    kube.merge_patch(f"{BUDGETS}/{name}/status", {"status": status})


def causes(result):
    return {
        blocked["pod"].partition("/")[2]: blocked["cause"] for blocked in result["blocked_pods"]
    }


def pod_names(kube):
    return sorted(pod["metadata"]["name"] for pod in kube.list_all(PODS))


def run_kubectl_commands(server, text, verb):
    """Run the kubectl commands of a message that start with one of these verbs, as printed."""
    commands = re.findall(rf"kubectl ((?:--namespace \S+ )?(?:{verb}) [^;&]*)", text)
    assert commands, text
    for command in commands:
        result = server.kubectl(*shlex.split(command))
        assert result.returncode == 0, result.stderr


def test_dry_run_changes_no_pod_and_no_budget(cluster, kube):
    create_pod(kube, "web")
    create_budget(kube, "generous", "web", 1)
    before = kube.list_all(PODS), kube.list_all(BUDGETS), kube.node("w-1")

    assert cluster.remove("w-1", dry_run=True)["blocked_pods"] == []
    assert (kube.list_all(PODS), kube.list_all(BUDGETS), kube.node("w-1")) == before


def test_parallel_drains_share_a_budget(cluster, kube):
    cluster.install("w-2", "node")
    copy_node(cluster, kube, "w-2")
    create_pod(kube, "web")
    create_pod(kube, "twin", node="w-2")
    kube.merge_patch(f"{PODS}/twin", {"metadata": {"labels": {"app": "web"}}})
    create_budget(kube, "shared", "web", 1)

    report = cluster.remove("w-1,w-2", drain_timeout_s=6)

    assert (report["removed_nodes"], causes(report)) == (["w-1"], {"twin": "disruption-budget"})
    allow_disruptions(kube, "shared", 1)
    assert cluster.run(report["command"])["removed_nodes"] == ["w-1", "w-2"]


def test_blocking_budget_is_named(cluster, kube):
    create_pod(kube, "web")
    create_pod(kube, "other")
    create_pod(kube, "agent", "DaemonSet", grace_s=30)
    create_budget(kube, "strict", "web", 0)

    plan = cluster.remove("w-1", dry_run=True)
    report = cluster.remove("w-1", drain_timeout_s=6)

    assert causes(plan) == causes(report) == {"web": "disruption-budget"}
    assert "budget strict " in plan["blocked_pods"][0]["detail"]
    assert "budget strict " in error_of(report)["problems"][0]
    assert (report["retcode"], pod_names(kube)) == (7, ["agent", "web"])
    assert is_cordoned_by_us(kube.node("w-1"))

    allow_disruptions(kube, "strict", 1)
    assert cluster.remove("w-1")["retcode"] == 0
    assert (kube.node("w-1"), pod_names(kube)) == (None, [])


def test_overlapping_budgets_are_named(cluster, kube):
    create_pod(kube, "web")
    for name in ("a", "b"):
        create_budget(kube, name, "web", 1)

    plan = cluster.remove("w-1", dry_run=True)
    report = cluster.remove("w-1")

    assert causes(plan) == causes(report) == {"web": "overlapping-budgets"}
    assert report["retcode"] == 8


def test_webhook_that_is_down_is_named(cluster, kube):
    pod = create_pod(kube, "web")
    kube.create(WEBHOOKS, manifests.eviction_webhook("down", "https://127.0.0.1:1/"))
    eventually("the webhook", lambda: not eviction.evict(kube, pod, dry_run=True).accepted)

    report = cluster.remove("w-1", drain_timeout_s=6)

    assert (report["retcode"], causes(report)) == (7, {"web": "webhook-unavailable"})
    kube.request("DELETE", WEBHOOKS)
    eventually("no webhook", lambda: eviction.evict(kube, pod, dry_run=True).accepted)


def test_pod_with_a_finalizer_leaves_after_the_suggested_command(cluster, kube, server):
    create_pod(kube, "held", finalizers=["example.com/hold"])

    report = cluster.remove("w-1", drain_timeout_s=6)

    assert causes(report) == {"held": "finalizer"}
    run_kubectl_commands(server, error_of(report)["problems"][0], "patch")
    assert pod_names(kube) == []


def test_pod_of_a_dead_kubelet_is_left_to_the_reset(cluster, kube):
    create_pod(kube, "slow", grace_s=3600)

    assert causes(cluster.remove("w-1", drain_timeout_s=6)) == {"slow": "grace-period"}
    assert cluster.remove("w-1")["retcode"] == 0
    assert cluster.machine("w-1").is_wiped


def test_node_with_a_finalizer_is_gone_after_the_suggested_command(cluster, kube, server):
    del cluster.pillar["nodes"]["w-1"]
    kube.merge_patch_node("w-1", {"metadata": {"finalizers": ["example.com/hold"]}})

    error = error_of(cluster.remove("w-1"))

    assert "example.com/hold" in error["problems"][0]
    run_kubectl_commands(server, error["hint"], "patch")
    assert (kube.node("w-1"), cluster.remove("w-1")["retcode"]) == (None, 0)


def test_volume_is_deleted_after_the_removal_by_the_suggested_commands(cluster, kube, server):
    finalizers = ["storage.metalk8s.scality.com/volume-protection"]
    eventually("the Volume resource", lambda: kube.get(dependents.VOLUMES.path))
    volume = manifests.operator_volume("logs", "w-1")
    volume["metadata"]["finalizers"] = finalizers
    kube.create(dependents.VOLUMES.path, volume)
    on_node = {"key": manifest.HOSTNAME_LABEL, "operator": "In", "values": ["w-1"]}
    spec = {
        "capacity": {"storage": "1Gi"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": "/dev/loop0"},
        "claimRef": {"namespace": "default", "name": "logs"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
    }
    metadata = {"name": "logs", "finalizers": finalizers}
    kube.create(PERSISTENT_VOLUMES, {"metadata": metadata, "spec": spec})

    plan = cluster.remove("w-1", dry_run=True)
    report = cluster.follow_preview(plan["next_command"])

    assert (plan["refusal_codes"], report["retcode"]) == (["operator-volumes"], 0)
    run_kubectl_commands(server, ";".join(report["notes"]), "delete|patch")
    assert kube.list_all(dependents.VOLUMES.path) == kube.list_all(PERSISTENT_VOLUMES) == []


@pytest.fixture
def disks(kube, request):
    """Give w-1 two disks and w-2 one. Return a function that lists the names of those left."""
    path = manifests.DISKS_PATH
    definition = manifests.disk_definition(is_selectable=request.param)
    kube.merge_patch(f"{DEFINITIONS}/{definition['metadata']['name']}", definition)
    query = {"fieldSelector": "spec.nodeName=w-1"}
    status = 200 if request.param else 400
    eventually("the disks", lambda: kube.request_status("GET", path, None, query)[0] == status)
    for node, slot in (("w-1", 0), ("w-1", 1), ("w-2", 0)):
        kube.create(path, manifests.discovered_disk(node, slot))
    yield lambda: [disk["metadata"]["name"] for disk in kube.list_all(path)]
    kube.request("DELETE", path)


def run_disk_command(server, details):
    """Run the command for the disks in a shell, as printed."""
    [task] = [each for each in details if each["code"] == "discovered-disks-orphaned"]
    environment = {
        "PATH": f"{os.path.dirname(server.programs['kubectl'])}:{os.defpath}",
        "KUBECONFIG": str(server.admin),
        "KUBECACHEDIR": str(server.root / "cache"),
    }
    [command] = task["commands"]
    argv = ["bash", "-o", "pipefail", "-c", command]
    subprocess.run(argv, env=environment, timeout=GENEROUS_S, check=True)


@pytest.mark.parametrize(
    "disks", [True, False], indirect=True, ids=["selectable", "not-selectable"]
)
def test_disks_are_deleted_after_the_removal_by_the_suggested_command(cluster, server, disks):
    run_disk_command(server, cluster.remove("w-1")["follow_up"])

    assert disks() == ["w-2-megaraid-0-0"]


def test_objects_with_another_uid_are_left_alone(cluster, kube):
    pod = create_pod(kube, "web")
    successor = json.loads(json.dumps(pod).replace(pod["metadata"]["uid"], OTHER_UID))

    assert eviction.evict(kube, successor).status == 409
    other = {"metadata": {"name": "w-1", "uid": OTHER_UID}}
    with mock.patch.object(kube, "node", return_value=other), pytest.raises(ConflictError):
        node_registration.cordon(kube, "w-1")
    with pytest.raises(ConflictError):
        kube.delete_node("w-1", OTHER_UID)
    assert pod_names(kube) == ["web"]
    assert not is_cordoned(kube.node("w-1"))
