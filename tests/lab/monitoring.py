"""Stand-ins for MetalK8s's Prometheus and its storage operator, with their real names and labels."""

import yaml

from tests import manifests
from tests.lab import drain_workloads
from tests.lab.hosts import get, kubectl, names

NAMESPACE = "--namespace=metalk8s-monitoring"
PROMETHEUS = "prometheus-prometheus-operator-prometheus"
LABELS = {"app.kubernetes.io/name": "prometheus-operator-prometheus"}
STORAGE = {"accessModes": ["ReadWriteOnce"], "storageClassName": "metalk8s"}
STORAGE_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {"name": "metalk8s"},
    "provisioner": "kubernetes.io/no-provisioner",
    "volumeBindingMode": "WaitForFirstConsumer",
}


def apply(*objects):
    kubectl(NAMESPACE, "apply", "--filename=-", stdin=yaml.safe_dump_all(objects))


def build_persistent_volume(volume):
    spec = volume["spec"]
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [spec["nodeName"]]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": volume["metadata"]["name"], **spec["template"]["metadata"]},
        "spec": {
            **STORAGE,
            "capacity": {"storage": spec["sparseLoopDevice"]["size"]},
            "local": {"path": "/srv"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        },
    }


def reconcile_volumes():
    """Keep one PersistentVolume for each Volume, as the storage operator does."""
    volumes = get("volumes")["items"]
    apply(*map(build_persistent_volume, volumes))
    for name in set(names(get("pv"))) - set(names(volumes)):
        kubectl("delete", "pv", name, "--timeout=1m")


def start_prometheus(node):
    volume = manifests.operator_volume(f"{node}-prometheus", node)
    volume["spec"].update(
        sparseLoopDevice={"size": "10Gi"}, template={"metadata": {"labels": LABELS}}
    )
    stateful_set = drain_workloads.workload(
        PROMETHEUS,
        "StatefulSet",
        nodeSelector={"node-role.kubernetes.io/infra": ""},
        tolerations=[{"key": "node-role.kubernetes.io/infra", "operator": "Exists"}],
    )
    claim = {
        **STORAGE,
        "resources": {"requests": {"storage": "10Gi"}},
        "selector": {"matchLabels": LABELS},
    }
    stateful_set["spec"]["volumeClaimTemplates"] = [
        {"metadata": {"name": f"{PROMETHEUS}-db"}, "spec": claim}
    ]
    namespace = {"name": NAMESPACE.partition("=")[2]}
    apply({"apiVersion": "v1", "kind": "Namespace", "metadata": namespace}, STORAGE_CLASS)
    apply(manifests.VOLUME_DEFINITION)
    kubectl("wait", "--for=condition=Established", "crd/volumes.storage.metalk8s.scality.com")
    apply(volume)
    reconcile_volumes()
    apply(stateful_set)
    kubectl(NAMESPACE, "rollout", "status", f"statefulset/{PROMETHEUS}", "--timeout=3m")


def locate_prometheus():
    return get("pod", f"{PROMETHEUS}-0", NAMESPACE)["spec"]["nodeName"]
