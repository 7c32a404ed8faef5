"""Workloads whose Pods can run on any node, with their controller and scheduler.

Unlike the Pods of ``workloads.py``, these should come back after a drain, unless they have a fault.
"""

from __future__ import annotations

import copy
from collections import Counter
from dataclasses import dataclass, field

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.manifest import HOSTNAME_LABEL
from metalk8s_expand.platform.kubernetes.objects import format_micro_time
from tests.fakes.kube import PODS
from tests.fakes.kubelets import NAMESPACE
from tests.simulation.workloads import KILLED, Incident

DNS = "coredns"
NO_DNS = "has lost its last Ready replica of CoreDNS"
DATA_LOST = "has lost its emptyDir"
EMPTY_MOUNT = "has started on an empty mount point"
LEFT_DOWN = "lacks a Pod, but its node is dismantled"
QUORUM_RISKED = "has lost a second member of its StatefulSet"
SUCCESSOR_DOWN = "although its successor is down"
QUOTA = 'pods "x" is forbidden: failed quota: memory: must specify requests.memory'
NO_ROOM = "0/4 nodes are available: 4 Insufficient cpu"
NO_IMAGE = "Back-off pulling image"
# What keeps the new Pods of a workload from running.
FAULTS = ("rejected", "controller down", "no room", "no image", "slow", "crashes")
EVENTS = "/api/v1/namespaces/{}/events"
START_S = 2
# How long a Pod that crashes is Ready, and how long it then takes to be Ready again.
CRASH_AFTER_S, RESTART_S = 15, 12
# How long a new Pod has to stay Ready.
STEADY_S = 20


@dataclass
class ReplicaSet:
    obj: dict
    fault: str = ""
    # The workload whose Pod has to give way to its next one, and then finds no room.
    preempts: str = ""
    # When each Pod was bound, by name.
    bound_at: dict = field(default_factory=dict)
    # The node and the path of its local volume.
    volume: tuple = ()
    min_available: int = 0


class ReplicaSets:
    def __init__(self, cluster):
        self._cluster = cluster
        self._kube = cluster.kube
        self.sets = {}
        self._generations = Counter()
        # The workloads that have lost a Pod to the current command.
        self.evicted = set()
        # Those whose Pod was on a node without a kubelet.
        self.released = set()
        # By cordoned node, how many Ready Pods each workload had before it lost one to the drain.
        self.disturbed = {}
        # The names of the Pods whose status a test has set.
        self.frozen = set()
        # The scheduler falls back to these if it starts before its API server.
        self.sends_core_events = False

    def start(
        self, name, *nodes, fault="", kind="ReplicaSet", group="apps", plural="replicasets", **spec
    ):
        """Run one Ready Pod on each of these nodes. ``fault`` only hits their replacements.

        ``spec`` has further fields of the Pods.
        """
        namespace, labels = (
            ("kube-system", {"k8s-app": "kube-dns"}) if name == DNS else (NAMESPACE, {"app": name})
        )
        tolerations = [
            {"key": roles.format_label_key(role), "operator": "Exists"} for role in roles.CORE
        ]
        spec = {"containers": [{"name": "main"}], "tolerations": tolerations, **spec}
        template = {"metadata": {"labels": labels}, "spec": spec}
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

    def roll_out(self, name):
        """Replace all Pods. The scheduler still counts the old ones while it places the new."""
        old = self.list_pods(name) if name in self.sets else []
        for _ in old:
            self._create_pod(name, self._find_node(name))["status"] = _build_status(is_ready=True)
        for pod in old:
            metadata = pod["metadata"]
            del self._kube.objects[PODS.format(metadata["namespace"])][metadata["name"]]

    def format_scope(self, name):
        return f"{self.sets[name].obj['metadata']['namespace']}/{name}"

    def repair(self):
        self._kube.creation_rejections.clear()
        for each in self.sets.values():
            each.fault = each.preempts = ""
            each.obj.pop("status", None)

    def judge(self, action, node):
        """Record what speaks against rebooting or dismantling this node now."""
        incidents = self._cluster.workloads.incidents
        for name in self.sets if action == "rebooted" else ():
            if any(pod["spec"]["nodeName"] == node for pod in self.list_pods(name)):
                incidents.append(Incident(KILLED, node, self.format_scope(name)))
        if action not in ("api server stopped", "wiped"):
            return
        for name, count in self.disturbed.get(node, {}).items():
            staying = [pod for pod in self.list_pods(name) if pod["spec"]["nodeName"] != node]
            if sum(self._works(name, pod, STEADY_S) for pod in staying) < min(
                count, self.sets[name].obj["spec"]["replicas"]
            ):
                incidents.append(Incident(LEFT_DOWN, node, self.format_scope(name)))
        new = self._cluster.process.keywords.get("new", node)
        is_joined = new != node and "status" in self._kube.nodes_by_name.get(new, {})
        if is_joined and new in self._kube.dead_kubelets:
            incidents.append(Incident(SUCCESSOR_DOWN, node, action))

    def give_volume(self, name, node, path="/srv/data"):
        """Give a workload of one Pod a local volume, on a disk of its own."""
        term = {"key": HOSTNAME_LABEL, "operator": "In", "values": [node]}
        spec = {
            "local": {"path": path},
            "claimRef": {"namespace": NAMESPACE, "name": name},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [term]}]}},
        }
        self._kube.put("/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": spec})
        claim = {"metadata": {"name": name}, "spec": {"volumeName": name}}
        self._kube.put(f"/api/v1/namespaces/{NAMESPACE}/persistentvolumeclaims", claim)
        volume = {"name": "data", "persistentVolumeClaim": {"claimName": name}}
        for pod in [self.sets[name].obj["spec"]["template"], *self.list_pods(name)]:
            pod["spec"]["volumes"] = [*pod["spec"].get("volumes", ()), volume]
        self.sets[name].volume = node, path
        self._cluster.machine(node).mounts[path] = f"{path} ext4 / uuid-of-{name}"

    def protect(self, name, min_available):
        """Give a workload a disruption budget."""
        self.sets[name].min_available = min_available
        spec = self.sets[name].obj["spec"]
        budget = {
            "metadata": {"name": name, "namespace": NAMESPACE},
            "spec": {"selector": spec["selector"]},
            "status": {"expectedPods": spec["replicas"], "desiredHealthy": min_available},
        }
        self._kube.put(f"/apis/policy/v1/namespaces/{NAMESPACE}/poddisruptionbudgets", budget)
        return budget

    def allows_eviction(self, pod):
        name = pod["metadata"].get("generateName", "").removesuffix("-")
        if name not in self.sets or "deletionTimestamp" in pod["metadata"]:
            return True
        return self.count_ready(name) - _is_ready(pod) >= self.sets[name].min_available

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
        return sum(self._works(name, pod) for pod in self.list_pods(name))

    def _works(self, name, pod, for_s=0):
        each = self.sets[name]
        bound_at = each.bound_at.get(pod["metadata"]["name"])
        if bound_at is None or not _is_ready(pod):
            return _is_ready(pod)
        return each.fault != "crashes" and self._cluster.clock.time >= bound_at + for_s

    def restart(self, pod, ran_s, count=1, is_ready=False):
        """Report that a Pod's container has just ended after this time, and has started again."""
        now = self._cluster.clock.now()
        ended = {"startedAt": format_micro_time(now - ran_s), "finishedAt": format_micro_time(now)}
        container = {
            "name": "main",
            "restartCount": count,
            "state": {"running": {"startedAt": format_micro_time(now)}},
            "lastState": {"terminated": {"exitCode": 1, **ended}},
        }
        pod["status"] = {**_build_status(is_ready, now), "containerStatuses": [container]}

    def _crash(self, pod, elapsed_s):
        count, phase = divmod(elapsed_s - CRASH_AFTER_S, CRASH_AFTER_S + RESTART_S)
        [container] = pod["status"].get("containerStatuses", [{"restartCount": 0}])
        if count >= container["restartCount"]:
            self.restart(pod, CRASH_AFTER_S, int(count) + 1)
        if phase >= RESTART_S and not _is_ready(pod):
            pod["status"] |= _build_status(True, self._cluster.clock.now())

    def is_short(self, name):
        return self.count_ready(name) < self.sets[name].obj["spec"]["replicas"]

    def is_visibly_short(self, name):
        """Nothing shows that a Pod is going to crash."""
        pods = [pod for pod in self.list_pods(name) if "containerStatuses" not in pod["status"]]
        return sum(map(_is_ready, pods)) < self.sets[name].obj["spec"]["replicas"]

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
        if not has_kubelet:
            self.released.add(name)
        elif "deletionTimestamp" not in pod["metadata"]:
            self._note_disturbance(name, pod, node)
        if name == DNS and others and is_last and has_kubelet and self._find_node(name, node):
            self._cluster.workloads.incidents.append(Incident(NO_DNS, node, "drained, and"))

    def _note_disturbance(self, name, pod, node):
        each, volumes = self.sets[name], pod["spec"].get("volumes", ())
        if self._works(name, pod):
            self.disturbed.setdefault(node, {}).setdefault(name, self.count_ready(name))
            is_short = sum(map(_is_ready, self.list_pods(name))) < each.obj["spec"]["replicas"]
            if each.obj["kind"] == "StatefulSet" and not each.min_available and is_short:
                incident = Incident(QUORUM_RISKED, node, self.format_scope(name))
                self._cluster.workloads.incidents.append(incident)
        if any(volume.get("emptyDir") == {} or "ephemeral" in volume for volume in volumes):
            incident = Incident(DATA_LOST, node, self.format_scope(name))
            self._cluster.workloads.incidents.append(incident)

    def _preempt(self, name, preemptor):
        """Do what the scheduler does, which ignores disruption budgets."""
        each = self.sets[name]
        victim_name, each.preempts = each.preempts, ""
        victim = self.list_pods(victim_name)[0]
        for counts in self.disturbed.values():
            if name in counts:
                counts.setdefault(victim_name, self.count_ready(victim_name))
        self.evicted.add(victim_name)
        self.sets[victim_name].fault = "no room"
        namespace = victim["metadata"]["namespace"]
        del self._kube.objects[PODS.format(namespace)][victim["metadata"]["name"]]
        references = [
            {key: pod["metadata"][key] for key in ("namespace", "name", "uid")}
            for pod in (victim, preemptor)
        ]
        event = {
            "metadata": references[0],
            "involvedObject": references[0],
            "reason": "Preempted",
            "message": f"Preempted by pod {preemptor['metadata']['uid']} on node NODE",
        }
        time = format_micro_time(self._cluster.clock.now())
        if self.sends_core_events:
            event["lastTimestamp"] = f"{time.partition('.')[0]}Z"
        else:
            event |= {"related": references[1], "eventTime": time}
        self._kube.put(EVENTS.format(namespace), event)

    def settle(self):
        # An uncordon ends a drain, and whatever is down by then counts as broken.
        nodes = self._kube.nodes_by_name
        for node in list(self.disturbed):
            if not nodes.get(node, {"spec": {}})["spec"].get("unschedulable"):
                del self.disturbed[node]
        for name, each in self.sets.items():
            missing = each.obj["spec"]["replicas"] - len(self.list_pods(name))
            if each.fault == "rejected" and missing:
                self._report_failure(each.obj)
            elif each.fault != "controller down":
                for _ in range(missing):
                    self._create_pod(name, "")
            for pod in self.list_pods(name):
                bound_at = each.bound_at.get(pod["metadata"]["name"])
                if each.fault == "crashes" and bound_at and pod["spec"]["nodeName"]:
                    self._crash(pod, self._cluster.clock.time - bound_at)
                elif not _is_ready(pod) and pod["metadata"]["name"] not in self.frozen:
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
        path = EVENTS.format(metadata["namespace"])
        self._kube.put(path, {**event, "type": "Warning", **failure})

    def _advance(self, name, pod):
        each, now = self.sets[name], self._cluster.clock.time
        if each.preempts:
            self._preempt(name, pod)
        if not pod["spec"]["nodeName"]:
            pod["spec"]["nodeName"] = "" if each.fault == "no room" else self._find_node(name)
            each.bound_at[pod["metadata"]["name"]] = now
            self._judge_start(name, pod["spec"]["nodeName"])
        has_started = now >= each.bound_at.get(pod["metadata"]["name"], 0) + START_S
        is_ready = has_started and not each.fault and bool(pod["spec"]["nodeName"])
        pod["status"] = _build_status(is_ready, self._cluster.clock.now() if is_ready else None)
        if not pod["spec"]["nodeName"]:
            condition = {"type": "PodScheduled", "status": "False", "message": NO_ROOM}
            pod["status"] = {"phase": "Pending", "conditions": [condition]}
        elif each.fault == "no image":
            waiting = {"reason": "ImagePullBackOff", "message": NO_IMAGE}
            pod["status"]["containerStatuses"] = [{"name": "main", "state": {"waiting": waiting}}]

    def _judge_start(self, name, node):
        incidents, volume = self._cluster.workloads.incidents, self.sets[name].volume
        if node and volume and volume[1] not in self._cluster.machine(node).mounts:
            incidents.append(Incident(EMPTY_MOUNT, node, self.format_scope(name)))

    def _find_node(self, name, besides=""):
        """Return the schedulable node with the fewest replicas, or an empty string."""
        load = Counter(pod["spec"]["nodeName"] for pod in self.list_pods(name))
        each = self.sets[name]
        selector = each.obj["spec"]["template"]["spec"].get("nodeSelector", {})
        nodes = [
            node
            for node, obj in self._kube.nodes_by_name.items()
            if node != besides and "status" in obj and node not in self._kube.dead_kubelets
            if not obj["spec"].get("unschedulable")
            if selector.items() <= obj["metadata"]["labels"].items()
            if node in each.volume or not each.volume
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
            metadata = {**obj["metadata"], "name": owner["name"]}
            path = f"/apis/apps/v1/namespaces/{metadata['namespace']}/replicasets"
            self._kube.put(path, copy.deepcopy({**obj, "kind": "ReplicaSet", "metadata": metadata}))
        metadata = {
            "name": pod_name,
            "generateName": f"{name}-",
            "namespace": obj["metadata"]["namespace"],
            "uid": f"uid-{pod_name}",
            "creationTimestamp": format_micro_time(self._cluster.clock.now()),
            "labels": labels,
            "ownerReferences": [{**owner, "uid": f"uid-{name}", "controller": True}],
        }
        spec = copy.deepcopy(obj["spec"]["template"]["spec"])
        pod = {"metadata": metadata, "spec": spec, "status": {"phase": "Pending"}}
        self._kube.put_pod(pod, node)
        return pod


def _build_status(is_ready, since=None):
    condition = {"type": "Ready", "status": str(is_ready)}
    condition |= {"lastTransitionTime": format_micro_time(since)} if since else {}
    return {"phase": "Running", "conditions": [condition]}


def _is_ready(pod):
    conditions = pod["status"].get("conditions", ())
    return any((each["type"], each["status"]) == ("Ready", "True") for each in conditions)
