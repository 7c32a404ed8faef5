"""Test that ``remove_node`` names the Pods that no other node can take."""

import pytest

from metalk8s_expand.cluster.nodes.manifest import HOSTNAME_LABEL
from metalk8s_expand.cluster.workloads import placement
from tests.fakes.pods import pod

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
ONLY_W_1 = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["w-1"]}]}


def put(cluster, name, node, spec, **status):
    replica = pod(name, metadata={"labels": {"app": "a"}}, **status)
    replica["spec"].update(spec)
    cluster.kube.put_pod(replica, node)


def container(**requests):
    return {"resources": {"requests": requests}}


def avoid(app, **more):
    term = {"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": HOSTNAME_LABEL, **more}
    return {"affinity": {"podAntiAffinity": {REQUIRED: [term]}}}


@pytest.fixture(autouse=True)
def _only_cp_2_has_room(cluster):
    """Leave 1.5 CPUs and 1 GiB."""
    cluster.node("boot")["spec"]["taints"] = [{"key": "a", "effect": "NoSchedule"}]
    cluster.node("cp-1")["spec"]["unschedulable"] = True
    cluster.node("cp-2")["status"]["allocatable"] = {"cpu": "2", "memory": "1Gi", "pods": "9"}
    put(cluster, "resident", "cp-2", {"containers": [container(cpu="500m")]})
    put(cluster, "done", "cp-2", {"containers": [container(cpu="2")]}, phase="Succeeded")


@pytest.mark.parametrize(
    ("spec", "causes"),
    [
        ({"nodeSelector": {HOSTNAME_LABEL: "w-1"}}, ["node-selector"] * 2),
        ({"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [ONLY_W_1]}}}}, ["node-selector"] * 2),
        ({"nodeSelector": {HOSTNAME_LABEL: "boot"}}, ["taints"] * 2),
        ({"nodeSelector": {HOSTNAME_LABEL: "cp-1"}}, ["taints"] * 2),
        ({"nodeSelector": {HOSTNAME_LABEL: "boot"}, "tolerations": [{"key": "a"}]}, []),
        (avoid("a"), ["anti-affinity"] * 2),
        (avoid("a", namespaces=["other"]), []),
        (avoid("b"), []),
        ({"containers": [container(cpu="750m", memory="512Mi")]}, []),
        ({"containers": [container(cpu="751m")]}, ["resources"]),
        ({"containers": [container(gpu="1")]}, ["resources"] * 2),
        ({"initContainers": [container(memory="2e9")]}, ["resources"] * 2),
        ({"initContainers": [container(cpu="500m")] * 2}, []),
        ({"initContainers": [{**container(cpu="500m"), "restartPolicy": "Always"}] * 2}, ["resources"]),
    ],
)  # fmt: skip
@pytest.mark.heavy
def test_plan_names_the_pods_and_is_refused(cluster, spec, causes):
    for name in ("a-1", "a-2"):
        put(cluster, name, "w-1", spec)

    cluster.kube.put("/apis/apps/v1/namespaces/ns/replicasets", {"metadata": {"name": "o"}})

    plan = cluster.remove("w-1", dry_run=True)

    assert [entry["cause"] for entry in plan["unschedulable_pods"]] == causes
    assert plan["refusal_codes"] == ["workload-will-not-return"] * bool(causes)


def test_node_beyond_the_limit_counts_as_empty(cluster, monkeypatch):
    monkeypatch.setattr(placement, "MAX_NODES_TO_READ", 0)
    put(cluster, "large", "w-1", {"containers": [container(cpu="2")]})

    assert cluster.remove("w-1", dry_run=True)["unschedulable_pods"] == []
