"""A fake API server whose Pods and Nodes terminate as they do with kubelets and finalizers."""

from __future__ import annotations

from metalk8s_expand.cluster.nodes.heartbeats import LEASES_PATH
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from metalk8s_expand.platform.kubernetes.objects import format_micro_time
from tests.fakes.kube import PODS, FakeKube

NAMESPACE = "ns"


class KubeWithKubelets(FakeKube):
    """An API server that rejects evictions on request, and keeps terminating objects."""

    def __init__(self, *nodes, clock):
        super().__init__(*nodes, clock=clock)
        # The status and message with which to reject the eviction of a Pod, by its name.
        self.rejections = {}
        # The same for its deletion, and for the creation of a Pod, by the name of its owner.
        self.deletion_rejections = {}
        self.creation_rejections = {}
        # The seconds that a Pod takes to shut down, by its name. Others disappear at once.
        self.shutdown_s = {}
        # The Nodes whose kubelet renews its Lease although they are not Ready.
        self.unready_kubelets = set()
        self.eviction_requests = []
        self.on_eviction = lambda name: None
        self._stops_at = {}

    @property
    def pods_by_name(self):
        return self.objects[PODS.format(NAMESPACE)]

    @property
    def evicted(self):
        """The names of the evicted Pods, sorted."""
        prefix = "evict "
        return sorted(
            write.removeprefix(prefix) for write in self.writes if write.startswith(prefix)
        )

    def request_status(self, method, path, body, query=None, timeout=None):
        if not path.endswith("/eviction"):
            response = super().request_status(method, path, body, query)
            return self.admit(method, path, body) or response
        name = body["metadata"]["name"]
        if not query:
            self.eviction_requests.append(name)
        metadata = self.pods_by_name.get(name, {}).get("metadata", {})
        # A budget does not protect a Pod that is already terminating.
        is_exempt = "deletionTimestamp" in metadata and self.rejections.get(name, [0])[0] == 429
        if name in self.rejections and not is_exempt:
            return self.rejections[name]
        response = super().request_status(method, path, body, query)
        if not query:
            self.on_eviction(name)
        return response

    def admit(self, method, path, body):
        """Return the status and message with which admission rejects a Pod's dry run, if any."""
        if method == "DELETE":
            return self.deletion_rejections.get(path.rpartition("/")[2])
        return self.creation_rejections.get(body["metadata"]["generateName"].removesuffix("-"))

    def request(self, *arguments, **options):
        with self._lock:
            self.finish_terminations()
            return super().request(*arguments, **options)

    def terminate(self, pod):
        """Start the graceful deletion of a Pod."""
        metadata = pod["metadata"]
        grace_s = pod["spec"].get("terminationGracePeriodSeconds", 30)
        metadata["deletionTimestamp"] = format_micro_time(self.clock.now() + grace_s)
        metadata["deletionGracePeriodSeconds"] = grace_s
        shutdown_s = self.shutdown_s.get(metadata["name"], 0)
        self._stops_at[metadata["uid"]] = self.clock.now() + shutdown_s

    def _renew_leases(self):
        super()._renew_leases()
        for name in self.unready_kubelets:
            self.put_lease(name, format_micro_time(self.clock.now()))

    def _delete(self, path, options):
        collection, _, name = path.rpartition("/")
        stored = self.objects[collection].get(name)
        is_graceful = (options or {}).get("gracePeriodSeconds") != 0
        if stored is not None and collection == PODS.format(NAMESPACE) and is_graceful:
            self.terminate(stored)
            self.finish_terminations()
            return stored
        if stored is not None and stored["metadata"].get("finalizers"):
            stored["metadata"]["deletionTimestamp"] = format_micro_time(self.clock.now())
            return stored
        if collection == NODES_PATH:
            self.objects[LEASES_PATH].pop(name, None)
        return super()._delete(path, options)

    def finish_terminations(self):
        for name, pod in list(self.pods_by_name.items()):
            metadata = pod["metadata"]
            has_kubelet = pod["spec"]["nodeName"] not in self.dead_kubelets
            if has_kubelet and self._stops_at.get(metadata["uid"], 1e99) <= self.clock.now():
                metadata["deletionGracePeriodSeconds"] = 0
                if not metadata.get("finalizers"):
                    del self.pods_by_name[name]
        for name, node in list(self.nodes_by_name.items()):
            if node["metadata"].get("deletionTimestamp") and not node["metadata"].get("finalizers"):
                del self.nodes_by_name[name]
