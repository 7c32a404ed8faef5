"""Workloads whose Pods can run on any node, with their controller and scheduler.

Unlike the Pods of ``workloads.py``, these should come back after a drain, unless they have a fault.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from metalk8s_expand.platform.kubernetes.metadata import format_micro_time
from tests.fakes.kube import PODS
from tests.fakes.kubelets import NAMESPACE
from tests.simulation.workloads import Incident

DNS = "coredns"
NO_DNS = "has lost its last Ready replica of CoreDNS"
QUOTA = 'pods "x" is forbidden: failed quota: memory: must specify requests.memory'
NO_ROOM = "0/4 nodes are available: 4 Insufficient cpu"
NO_IMAGE = "Back-off pulling image"
# What keeps the new Pods of a workload from running, and the state that a report must then have.
FAULTS = {
    "rejected": "not-created",
    "controller down": "not-created",
    "no room": "unschedulable",
    "no image": "failing",
    "slow": "starting",
}
START_S = 2


@dataclass
class ReplicaSet:
    obj: dict
    fault: str = ""
    # When each Pod was bound, by name.
    bound_at: dict = field(default_factory=dict)


class ReplicaSets:
    def __init__(self, cluster):
        self._cluster = cluster
        self._kube = cluster.kube
        self.sets = {}
        self._generations = Counter()
        # The workloads that have lost a Pod to the current command.
        self.evicted = set()

    def start(self, name, *nodes, fault="", kind="ReplicaSet", group="apps", plural="replicasets"):
        """Run one Ready Pod on each of these nodes. ``fault`` only hits their replacements."""
        namespace, labels = (
            ("kube-system", {"k8s-app": "kube-dns"}) if name == DNS else (NAMESPACE, {"app": name})
        )
        template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main"}]}}
        spec = {"replicas": len(nodes), "selector": {"matchLabels": labels}, "template": template}
        metadata = {"name": name, "namespace": namespace, "uid": f"uid-{name}"}
        obj = {"apiVersion": f"{group}/v1", "kind": kind, "metadata": metadata, "spec": spec}
        self._kube.put(f"/apis/{group}/v1/namespaces/{namespace}/{plural}", obj)
        resources = [{"name": plural, "kind": kind, "namespaced": True}]
        self._kube.put(f"/apis/{group}", {"metadata": {"name": "v1"}, "resources": resources})
        self.sets[name] = ReplicaSet(obj, fault)
        for node in nodes:
            self._create_pod(name, node)["status"] = _build_status(is_ready=True)
        if fault == "rejected":
            self._kube.creation_rejections[name] = (403, QUOTA)
        return obj

    def list_pods(self, name):
        """Return the Pods of a workload that are not terminating."""
        pods = self._kube.objects[PODS.format(self.sets[name].obj["metadata"]["namespace"])]
        return [
            pod
            for pod in pods.values()
            if pod["metadata"].get("generateName") == f"{name}-"
            if "deletionTimestamp" not in pod["metadata"]
        ]

    def count_ready(self, name):
        return sum(map(_is_ready, self.list_pods(name)))

    def is_short(self, name):
        return self.count_ready(name) < self.sets[name].obj["spec"]["replicas"]

    def note_eviction(self, pod):
        """Call this while the Pod still counts as Ready."""
        name = pod["metadata"].get("generateName", "").removesuffix("-")
        if name not in self.sets:
            return
        if not self.is_short(name):
            self.evicted.add(name)
        others = self.sets[name].obj["spec"]["replicas"] > 1 and not self.sets[name].fault
        node = pod["spec"]["nodeName"]
        is_last = _is_ready(pod) and self.count_ready(name) == 1
        has_kubelet = node not in self._kube.dead_kubelets
        if name == DNS and others and is_last and has_kubelet and self._find_node(name, node):
            self._cluster.workloads.incidents.append(Incident(NO_DNS, node, "drained, and"))

    def drain(self, node, started):
        """Do what the drain in MetalK8s's deployment does, whose job has ``started`` at this time."""
        evicted = set(self.evicted)
        for name in self.sets:
            for pod in self.list_pods(name):
                if pod["spec"]["nodeName"] == node:
                    self.note_eviction(pod)
                    metadata = pod["metadata"]
                    self._kube._delete(
                        f"{PODS.format(metadata['namespace'])}/{metadata['name']}", {}
                    )
        # No run answers for the job of a killed one.
        if started < self._cluster.called_at:
            self.evicted = evicted

    def settle(self):
        for name, each in self.sets.items():
            missing = each.obj["spec"]["replicas"] - len(self.list_pods(name))
            if each.fault == "rejected" and missing:
                self._report_failure(each.obj)
            elif each.fault != "controller down":
                for _ in range(missing):
                    self._create_pod(name, "")
            for pod in self.list_pods(name):
                if not _is_ready(pod):
                    self._advance(name, pod)

    def _report_failure(self, obj):
        """Only these two kinds have a condition for this. Other controllers send an event."""
        failure = {"reason": "FailedCreate", "message": QUOTA}
        if obj["kind"] in ("ReplicaSet", "Deployment"):
            obj["status"] = {
                "conditions": [{"type": "ReplicaFailure", "status": "True", **failure}]
            }
            return
        metadata = obj["metadata"]
        timestamp = format_micro_time(self._cluster.clock.now())
        event = {"metadata": metadata, "involvedObject": metadata, "lastTimestamp": timestamp}
        path = f"/api/v1/namespaces/{metadata['namespace']}/events"
        self._kube.put(path, {**event, "type": "Warning", **failure})

    def _advance(self, name, pod):
        each, now = self.sets[name], self._cluster.clock.time
        if not pod["spec"]["nodeName"]:
            pod["spec"]["nodeName"] = "" if each.fault == "no room" else self._find_node(name)
            each.bound_at[pod["metadata"]["name"]] = now
        has_started = now >= each.bound_at.get(pod["metadata"]["name"], 0) + START_S
        pod["status"] = _build_status(
            has_started and not each.fault and bool(pod["spec"]["nodeName"])
        )
        if not pod["spec"]["nodeName"]:
            condition = {"type": "PodScheduled", "status": "False", "message": NO_ROOM}
            pod["status"] = {"phase": "Pending", "conditions": [condition]}
        elif each.fault == "no image":
            waiting = {"reason": "ImagePullBackOff", "message": NO_IMAGE}
            pod["status"]["containerStatuses"] = [{"name": "main", "state": {"waiting": waiting}}]

    def _find_node(self, name, besides=""):
        """Return the schedulable node with the fewest replicas, or an empty string."""
        load = Counter(pod["spec"]["nodeName"] for pod in self.list_pods(name))
        nodes = [
            node
            for node, obj in self._kube.nodes_by_name.items()
            if node != besides and "status" in obj and node not in self._kube.dead_kubelets
            if not obj["spec"].get("unschedulable")
        ]
        return min(nodes, key=lambda node: (load[node], node), default="")

    def _create_pod(self, name, node):
        obj = self.sets[name].obj
        self._generations[name] += 1
        pod_name = f"{name}-{self._generations[name]}"
        owner = {key: obj[key] for key in ("apiVersion", "kind")}
        labels = dict(obj["spec"]["template"]["metadata"]["labels"])
        owner["name"] = name
        if obj["kind"] == "Deployment":
            # Each Pod has another revision, as in a rollout.
            labels["pod-template-hash"] = revision = f"r{self._generations[name]}"
            owner.update(kind="ReplicaSet", name=f"{name}-{revision}")
        metadata = {
            "name": pod_name,
            "generateName": f"{name}-",
            "namespace": obj["metadata"]["namespace"],
            "uid": f"uid-{pod_name}",
            "labels": labels,
            "ownerReferences": [{**owner, "uid": f"uid-{name}", "controller": True}],
        }
        pod = {"metadata": metadata, "status": {"phase": "Pending"}}
        self._kube.put_pod(pod, node)
        return pod


def _build_status(is_ready):
    return {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}


def _is_ready(pod):
    return {"type": "Ready", "status": "True"} in pod["status"].get("conditions", ())
