"""The Pod test's namespace, with kubelets and a network that run its Pods at once."""

from __future__ import annotations

from metalk8s_expand.operations.pod_test.pods import (
    EVENTS_PATH,
    NAMESPACE,
    PODS_PATH,
    SERVICES_PATH,
)

SANDBOX_ERROR = '"cni0" already has an IP address'


class FakePodNetwork:
    """``faults`` maps a node name, or "*" for all nodes, to what does not work there.

    The faults are "kubelet", "full", "image", "slow-pull", "tools", "sandbox", "forwarding",
    "runtime", "inbound", "policy" and "dns".
    """

    def __init__(self) -> None:
        self.faults = {}
        # Sets of two nodes that drop each other's packets, although they have routes.
        self.broken_pairs = []
        self.namespace = None
        self.pods = {}
        self.services = {}
        self.created_pods = []

    def serves(self, path, body):
        if path == "/api/v1/namespaces" and body:
            return body["metadata"]["name"] == NAMESPACE
        return path.startswith(f"/api/v1/namespaces/{NAMESPACE}")

    def request(self, method, path, body, query):
        if method == "GET":
            return self._read(path, query)
        objects = {PODS_PATH: self.pods, SERVICES_PATH: self.services}.get(path)
        if objects is None:
            self.namespace = body
        elif method == "DELETE":
            label, _, value = query.get("labelSelector", "").partition("=")
            for name, obj in list(objects.items()):
                if not label or obj["metadata"]["labels"].get(label) == value:
                    del objects[name]
        else:
            objects[body["metadata"]["name"]] = body
            if path == PODS_PATH:
                self.created_pods.append(body)
        return body or {}

    def _read(self, path, query):
        if path == EVENTS_PATH:
            pod = self.pods[query["fieldSelector"].partition("=")[2]]
            events = [{"type": "Warning", "message": f"{'x' * 999} {SANDBOX_ERROR}"}]
            if self._get_fault(pod) == "slow-pull":
                events.append({"type": "Normal", "reason": "Pulling"})
            events.append({"type": "Normal", "reason": "SandboxChanged"})
            return {"items": [] if self._get_fault(pod) == "runtime" else events}
        if not path.startswith(PODS_PATH):
            return self.namespace
        pod = self.pods.get(path.rpartition("/")[2])
        return pod and {**pod, "status": self._build_status(pod)}

    def _get_fault(self, pod):
        return self.faults.get(pod["spec"]["nodeName"], self.faults.get("*"))

    def _build_status(self, pod):
        fault = self._get_fault(pod)
        if fault == "kubelet":
            return {"phase": "Pending"}
        if fault == "full":
            return {"phase": "Failed", "reason": "OutOfpods"}
        state = {
            "image": {"waiting": {"reason": "ErrImagePull"}},
            "sandbox": {"waiting": {"reason": "ContainerCreating"}},
            "slow-pull": {"waiting": {"reason": "ContainerCreating"}},
            "runtime": {"terminated": {"exitCode": 128, "reason": "StartError"}},
            "tools": {"terminated": {"exitCode": 127}},
        }.get(fault)
        statuses = []
        for container in pod["spec"]["containers"]:
            has_passed = container["name"] != "server" and self._connects(pod, container)
            result = {"terminated": {"exitCode": 0}} if has_passed else {"running": {}}
            statuses.append({"name": container["name"], "state": state or result})
        return {"containerStatuses": statuses}

    def _connects(self, pod, container):
        fault = self._get_fault(pod)
        # Services get no address here, so each check has the name of its target.
        target = self.pods.get(container["command"][-1].rpartition(":")[0])
        if fault == "policy" or container["name"] == fault == "dns":
            return False
        if target is None:
            return container["name"] == "external" and fault != "forwarding"
        if target["spec"]["nodeName"] == pod["spec"]["nodeName"]:
            return True
        if not self._carries_traffic(pod["spec"]["nodeName"], target["spec"]["nodeName"]):
            return False
        return fault != "forwarding" and self._get_fault(target) in (None, "dns")

    def _carries_traffic(self, node, peer):
        return {node, peer} not in self.broken_pairs
