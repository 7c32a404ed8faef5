"""The Kubernetes API as the Salt master reaches it: through the bootstrap node's proxy."""

from __future__ import annotations

from collections import Counter
from functools import partial

from metalk8s_expand.cluster.nodes import cordon, roles
from metalk8s_expand.operations.pod_test import pods as test_pods
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from tests.fakes.kube import PODS
from tests.fakes.kubelets import NAMESPACE, KubeWithKubelets
from tests.fakes.leases import LEASES
from tests.fakes.nodes import forget_cordon_manager
from tests.fakes.pod_network import FakePodNetwork
from tests.simulation.replica_sets import DNS
from tests.simulation.storage import is_out_of_service
from tests.simulation.workloads import BUDGET

TAINT_EVENT = "out-of-service changed"


class Api(KubeWithKubelets):
    """Records the changes to Nodes and Pods as events."""

    def __init__(self, cluster):
        super().__init__(clock=cluster.clock)
        self._cluster = cluster
        self._node_counts = Counter()
        self.pod_network = _PodNetwork(self.dead_kubelets, cluster.routing)

    def request(self, method, path, body=None, query=None, content_type="application/json"):
        if path == "/version":
            return self._send("GET /version", lambda: {"gitVersion": "v1.34.3"}, is_change=False)
        serve = partial(super().request, method, path, body, query, content_type)
        is_change = method != "GET" and "dryRun" not in (query or {})
        return self._send(f"{method} {path}", serve, is_change and not path.startswith(LEASES))

    def request_status(self, method, path, body, query=None, timeout=None):
        collection, _, name = path.removesuffix("/eviction").rpartition("/")
        pod = path.endswith("/eviction") and self.objects[collection].get(name)
        if pod and not self._cluster.replica_sets.allows_eviction(pod):
            return BUDGET
        return super().request_status(method, path, body, query, timeout)

    def get_text(self, path):
        return self._send(f"GET {path}", partial(super().get_text, path), is_change=False)

    def _send(self, request, serve, is_change):
        def serve_if_up():
            if not self._cluster.is_api_up:
                raise UnreachableError("the API does not answer", cause="connection-refused")
            return serve()

        return self._cluster.send(request, serve_if_up, is_change)

    def _listed(self, path, query):
        response = super()._listed(path, query)
        if path == "/api/v1/pods":
            node = query["fieldSelector"].partition("=")[2]
            response["items"] += self.pod_network.list_pods(node)
        return response

    def _create(self, collection, body):
        created = super()._create(collection, body)
        if collection == NODES_PATH:
            # Plans contain the UID, so it must not depend on the number of unrelated writes.
            name = created["metadata"]["name"]
            self._node_counts[name] += 1
            created["metadata"]["uid"] = f"uid-{name}-{self._node_counts[name]}"
            self._cluster.record("node created", name)
            self._cluster.minions.give_secrets(name)
            self._cluster.workloads.note_registration(name)
        return created

    def _write(self, method, path, body, content_type):
        collection, _, name = path.removesuffix("/eviction").rpartition("/")
        # Any other write to a Pod ends it.
        is_pod_update = method == "PATCH" and collection.endswith("/pods")
        stored = None if is_pod_update else self.objects[collection].get(name)
        is_node = stored is not None and collection == NODES_PATH
        before = _summarize(stored) if is_node else {}
        if stored and collection == PODS.format(NAMESPACE):
            self._cluster.workloads.note_eviction(name)
            self._note_deletion(stored["spec"]["nodeName"], method, body or {})
        if stored and "/pods" in collection:
            self._cluster.replica_sets.note_eviction(stored)
        if stored and "/pods" in collection and _has_no_grace_period(body or {}):
            self._cluster.judge("pods released", stored["spec"]["nodeName"])
        response = super()._write(method, path, body, content_type)
        if is_node and (method == "DELETE" or is_out_of_service(stored) > before[TAINT_EVENT]):
            self._cluster.workloads.note_release(name)
        if is_node and method == "DELETE":
            self._cluster.record("node deleted" if "status" in stored else "node withdrawn", name)
            if "status" in stored:
                self._cluster.workloads.note_deletion(name)
        elif is_node:
            self._note_update(name, stored, before)
        elif stored and collection.endswith("/pods"):
            self._record_eviction(stored)
        elif name == "coredns":
            self._cluster.record("dns restarted", "")
            self._cluster.replica_sets.roll_out(DNS)
        return response

    def _record_eviction(self, pod):
        name = pod["spec"]["nodeName"]
        is_dns = pod["metadata"].get("generateName") == f"{DNS}-"
        if (
            is_dns
            and name in self.nodes_by_name
            and not cordon.is_cordoned(self.nodes_by_name[name])
        ):
            self._cluster.record("dns replica moved", "")
        else:
            self._cluster.record("pod evicted", name)

    def _note_update(self, name, node, before):
        if not cordon.is_cordoned(node):
            forget_cordon_manager(node)
        for event, value in _summarize(node).items():
            if value != before[event]:
                self._cluster.record(event, name)

    def _note_deletion(self, node, method, body):
        """Only an eviction asks the budget, and only a grace period waits for the kubelet."""
        workloads = self._cluster.workloads
        # Once the taint is there, Kubernetes deletes the Pod whatever the runner does.
        is_tainted = is_out_of_service(self.nodes_by_name.get(node, {}))
        if _has_no_grace_period(body) and not is_tainted:
            workloads.note_release(node)
        if method == "DELETE":
            workloads.note_kill(self._cluster.machine(node))


def _has_no_grace_period(body):
    return body.get("deleteOptions", body).get("gracePeriodSeconds") == 0


def _summarize(node):
    return {
        "cordon changed": cordon.is_cordoned(node),
        TAINT_EVENT: is_out_of_service(node),
        "roles changed": roles.parse_roles(node["metadata"].get("labels") or {}),
    }


class _PodNetwork(FakePodNetwork):
    def __init__(self, dead_kubelets, routing):
        super().__init__()
        self._dead_kubelets = dead_kubelets
        self._routing = routing

    def list_pods(self, node):
        return [
            {**pod, "metadata": {"name": name, "uid": name, "namespace": test_pods.NAMESPACE}}
            for name, pod in self.pods.items()
            if pod["spec"]["nodeName"] == node
        ]

    def request(self, method, path, body, query):
        if not path.endswith("/eviction"):
            return super().request(method, path, body, query)
        if "dryRun" not in query:
            self.pods.pop(body["metadata"]["name"], None)
        return body

    def _carries_traffic(self, node, peer):
        return super()._carries_traffic(node, peer) and self._routing.connects(node, peer)

    def _get_fault(self, pod):
        is_dead = pod["spec"]["nodeName"] in self._dead_kubelets
        return "kubelet" if is_dead else super()._get_fault(pod)
