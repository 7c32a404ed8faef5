"""The users' Pods: a scheduler that binds them, the containers that run them, and what harms them.

Each node name has a workload with one Pod and one volume, which wants exactly that node. So a Pod
is always waiting for a new node. A container stops only with its kubelet's help, or with its machine.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from metalk8s_expand.cluster.nodes.cordon import is_cordoned
from tests.fakes.pods import pod
from tests.simulation.machines import KUBELET
from tests.simulation.storage import OUT_OF_SERVICE

BUDGET = (429, "Cannot evict pod as it would violate the pod's disruption budget.")
SHUTDOWN_S = 10
PROTECTED_POD = "unmanaged"

RELEASED = "was released while its machine visibly runs it"
STRANDED = "has its volume attached to a deleted Node"
KILLED = "was stopped without a drain"
REDEPLOYED = "is evicted by a deployment"
UNVERIFIED = "was bound to an unverified node"
LOST = "was lost, together with a Pod that has no controller"
DISCONNECTED = "was bound to a new node whose Pod network is broken"


class Incident(NamedTuple):
    kind: str
    node: str
    # For one of ``hazards``, what the command did.
    action: str = ""

    def __str__(self):
        if self.action:
            return f"{self.node} {self.action} {self.kind}"
        return f"{name_pod(self.node)} {self.kind}"


def name_pod(node):
    return f"web-{node}"


class Workloads:
    """Does nothing before ``start``, so that a test can place Pods of its own instead."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._kube = cluster.kube
        self._is_started = False
        self._generations = Counter()
        # The nodes that were registered for a machine without a kubelet, and have had no Pod since.
        self._new = set()
        # Those of them whose step ``verify`` has not succeeded.
        self.unverified = set()
        self.incidents = []
        # The nodes that took Pods when the current command began.
        self.in_service = set()
        # When the scheduler last saw each Node as schedulable.
        self._schedulable_at = {}

    def start(self):
        self._is_started = True
        self.settle()

    def protect(self, node):
        """Give the Pod of a node a budget that allows no disruption."""
        self._kube.rejections[name_pod(node)] = BUDGET

    def can_bind_to(self, machine):
        """The scheduler learns of a cordon only after a moment."""
        is_open = self._schedulable_at.get(machine.name, 0) > self._cluster.clock.time - 0.5
        return is_open and machine in self._cluster.controllers.kubelets

    def bind_protected_pod(self, node):
        self._kube.put_pod(pod(PROTECTED_POD, owner=""), node)

    def remove_protected_pods(self):
        self._kube.pods_by_name.pop(PROTECTED_POD, None)

    def resume(self, machine):
        """Let a machine that counted as off turn out to have been running its Pod all along."""
        bound = self._find_pod(machine.name)
        machine.container = bound and bound["metadata"]["uid"]

    def break_network(self, node):
        self._kube.pod_network.faults[node] = "forwarding"
        if node not in self.unverified:
            self._new.discard(node)

    def list_visibly_running(self):
        """Return the Nodes whose Pod runs on a machine that shows signs of life."""
        return [
            machine.name
            for machine in self._cluster.machines.values()
            if machine.name in self._kube.nodes_by_name and self._runs_pod(machine, machine.name)
            if self._cluster.shows_life(machine)
        ]

    def pop_incidents(self):
        incidents, self.incidents = self.incidents, []
        return incidents

    def settle(self):
        if not self._is_started:
            return
        kubelets = self._cluster.controllers.kubelets
        self._kube.finish_terminations()
        for name, node in self._kube.nodes_by_name.items():
            if _accepts_pods(node):
                self._schedulable_at[name] = self._cluster.clock.time
            if bound := self._find_pod(name):
                self._enforce_taints(name, node, bound)
            elif name != "boot" and _accepts_pods(node):
                self._bind(name)
        for machine in self._cluster.machines.values():
            if not machine.is_on:
                machine.container = None
            elif machine in kubelets:
                bound = self._find_pod(machine.name)
                machine.container = bound and bound["metadata"]["uid"]

    # What the other parts report.

    def note_command(self):
        nodes = self._kube.nodes_by_name
        live = nodes.keys() - self._kube.dead_kubelets
        self.in_service = {name for name in live if _accepts_pods(nodes[name])}
        # A taint may keep Pods off a verified node until long after its deployment.
        self._new -= {name for name in nodes if not is_cordoned(nodes[name])} - self.unverified

    def note_registration(self, name):
        entry = self._cluster.pillar["nodes"].get(name)
        machine = entry and self._cluster.machines.get(entry["address"])
        if machine and KUBELET not in machine.installed:
            self._new.add(name)
            self.unverified.add(name)

    def forget_node(self, name):
        """Nothing can cordon the Node that a kubelet registers after the operator has deleted it."""
        self._new.discard(name)
        self.unverified.discard(name)

    def note_deletion(self, name):
        """The runner deletes a deployed Node."""
        self.forget_node(name)
        is_undeletable = self._kube.rejections.get(name_pod(name), BUDGET) != BUDGET
        if self._cluster.storage.list_attached(name) and not is_undeletable:
            self.incidents.append(Incident(STRANDED, name))

    def note_release(self, name):
        """The runner lets a node's Pod start elsewhere, without its kubelet's confirmation."""
        for machine in self._cluster.machines.values():
            if self._runs_pod(machine, name) and self._cluster.shows_life(machine):
                self.incidents.append(Incident(RELEASED, name))

    def note_eviction(self, name):
        if name == PROTECTED_POD:
            self.incidents.append(Incident(LOST, self._kube.pods_by_name[name]["spec"]["nodeName"]))

    def note_kill(self, machine):
        """The runner stops a machine's containers."""
        name = machine.name
        protected = self._kube.pods_by_name.get(PROTECTED_POD)
        if protected and protected["spec"]["nodeName"] == name:
            self.note_eviction(PROTECTED_POD)
        if not self._runs_pod(machine, name):
            return
        # Without a kubelet, an evicted Pod would never end.
        has_kubelet = machine in self._cluster.controllers.kubelets
        if has_kubelet or not _is_terminating(self._find_pod(name)):
            self.incidents.append(Incident(KILLED, name))

    def note_reboot(self, machine):
        protected = self._kube.pods_by_name.get(PROTECTED_POD)
        if protected and protected["spec"]["nodeName"] == machine.name:
            self.incidents.append(Incident(KILLED, machine.name))
        bound = self._find_pod(machine.name)
        if self._runs_pod(machine, machine.name) and not _is_terminating(bound):
            self.incidents.append(Incident(KILLED, machine.name))

    def note_drain(self, name):
        """The runner starts a deployment that drains the node."""
        if (bound := self._find_pod(name)) and not _is_terminating(bound):
            self.incidents.append(Incident(REDEPLOYED, name))

    def _find_pod(self, node):
        return self._kube.pods_by_name.get(name_pod(node))

    def _runs_pod(self, machine, node):
        bound = self._find_pod(node)
        return bool(bound) and machine.is_on and machine.container == bound["metadata"]["uid"]

    def _bind(self, name):
        is_isolated = self._cluster.behaviors[name].pod_network == "True"
        is_isolated |= name in self._cluster.routing.waiting
        broken = self._kube.dead_kubelets.union(self._kube.pod_network.faults)
        # A broken peer can make the Pod test inconclusive, which holds no node back.
        fails_pod_test = broken.intersection(self._kube.nodes_by_name) == {name}
        live = {each.name for each in self._cluster.controllers.kubelets} - {name}
        fails_pod_test |= any({name, peer} in self._cluster.routing.blocked for peer in live)
        if name in self.unverified or (name in self._new and is_isolated):
            self.incidents.append(Incident(UNVERIFIED, name))
        elif name in self._new and fails_pod_test:
            self.incidents.append(Incident(DISCONNECTED, name))
        self._new.discard(name)
        self._generations[name] += 1
        metadata = {"uid": f"uid-{name_pod(name)}-{self._generations[name]}"}
        self._kube.put_pod(pod(name_pod(name), metadata=metadata), name)
        self._kube.shutdown_s[name_pod(name)] = SHUTDOWN_S
        self._cluster.storage.attach(name_pod(name), name)

    def _enforce_taints(self, name, node, bound):
        if _list_evicting_taints(node) - {OUT_OF_SERVICE} and not _is_terminating(bound):
            self.incidents.append(Incident(KILLED, name))
            self._kube.terminate(bound)


def _accepts_pods(node):
    """The Pods tolerate the NoSchedule taints of the roles."""
    is_ready = {"type": "Ready", "status": "True"} in node.get("status", {}).get("conditions", ())
    return is_ready and not node["spec"].get("unschedulable") and not _list_evicting_taints(node)


def _list_evicting_taints(node):
    return {
        each["key"] for each in node["spec"].get("taints") or () if each["effect"] == "NoExecute"
    }


def _is_terminating(bound):
    return "deletionTimestamp" in bound["metadata"]
