"""Give a ``RemovalCluster`` the API proxies of MetalK8s."""

import math

from metalk8s_expand.cluster.nodes import health, manifest, roles
from metalk8s_expand.deployments.metalk8s import proxies, proxy_reload
from metalk8s_expand.platform.salt import saltenv
from tests.fakes.kube import PODS
from tests.fakes.nginx_proxies import NEEDS_RESTART, RELOADED, describe_proxy

# The kubelet retries a failed status update after this many seconds.
REPORT_DELAY_S = 10.0


class Proxies:
    """MetalK8s's API proxies, which list cp-1 until they are reloaded or restarted."""

    def __init__(self, cluster, can_reload=True):
        self.cluster = cluster
        self.can_reload = can_reload
        self.reloaded = []
        self.restarted_at = {}
        self.pods = cluster.kube.objects[PODS.format("kube-system")]
        cluster.sls = {saltenv.ORCHESTRATION}
        for node in cluster.kube.nodes_by_name.values():
            node["metadata"]["labels"][manifest.VERSION_LABEL] = "2.0"
        for name in ("boot", "cp-2", "w-1"):
            labels = {health.NODE_DAEMON_LABEL: "apiserver-proxy"}
            metadata = {"name": f"apiserver-proxy-{name}", "namespace": "kube-system"}
            cluster.kube.put_pod({"metadata": {**metadata, "labels": labels}}, name)
            self.set_ready(metadata["name"], True)
        for name in ("boot", "cp-2"):
            cluster.kube.put_static_pods(name, *health.STATIC_PODS[roles.MASTER], "etcd")
        endpoints = [{"addresses": ["192.0.2.2", "192.0.2.3"]}]
        cluster.kube.put_slice("default", "kubernetes", {"endpoints": endpoints})
        cluster.minions.every = self._run_job

    def set_ready(self, pod, is_ready):
        condition = {"type": "Ready", "status": str(is_ready)}
        self.pods[pod]["status"] = {"conditions": [condition]}

    def disrupt(self, node, pod, for_s):
        """Let the restart of a proxy take a Pod down, which the API shows only after a delay."""

        def update_status(request):
            elapsed = self.cluster.clock.time - self.restarted_at.get(node, math.inf)
            self.set_ready(pod, not REPORT_DELAY_S <= elapsed < for_s)

        self.cluster.kube.fail = update_status

    @property
    def seconds_since_last_restart(self):
        return self.cluster.clock.time - max(self.restarted_at.values())

    def _run_job(self, name):
        _, function, _ = self.cluster.minions.asked[-1]
        if function == proxies.READ_FUNCTION:
            numbers = (2, 3) if name in (*self.restarted_at, *self.reloaded) else (1, 2, 3)
            return describe_proxy((f"192.0.2.{number}" for number in numbers), self.can_reload)
        if function == proxy_reload.RELOAD_FUNCTION:
            if not self.can_reload:
                return NEEDS_RESTART
            self.reloaded.append(name)
            return RELOADED
        self.restarted_at[name] = self.cluster.clock.time
        return {"state": {"result": True}}
