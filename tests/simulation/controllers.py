"""The kubelets and Kubernetes's controllers, which turn the state of the machines into objects.

They write an object only when its machine changes, so a test may edit the API directly.
"""

from __future__ import annotations

from metalk8s_expand.cluster.health import pod_network
from metalk8s_expand.cluster.nodes import cordon, health, manifest
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from tests.fakes.kube import PODS, SLICES
from tests.simulation.machines import API_SERVER, ETCD, KUBELET

DAEMON_SETS = "/apis/apps/v1/namespaces/kube-system/daemonsets"
SYSTEM_PODS = PODS.format("kube-system")
NODE_GRACE_PERIOD_S = 40
POD_GC_DELAY_S = 60
CONTROLLER_RESTART_S = 20


class Controllers:
    def __init__(self, cluster):
        self._cluster = cluster
        self._kube = cluster.kube
        self.monitors_pod_network = False
        self.creates_daemon_set_pods = True
        # Whether a restart of a controller manager repairs that.
        self.restart_helps = True
        # What each live kubelet has last reported, by node name.
        self._reports = {}
        # The machines whose kubelet reaches the API.
        self.kubelets = set()
        self._endpoints = None
        self._nodes = set()
        # When to mark a Node as not Ready, delete its Pods, or start its controller manager.
        self._unready_at = {}
        self._collect_at = {}
        self._restart_at = {}

        self._kube.coredns = {"metadata": {"name": "coredns"}, "status": {"availableReplicas": 1}}
        daemon_set = {
            "metadata": {"name": "kube-proxy"},
            "spec": {"template": {"spec": {"tolerations": [{"operator": "Exists"}]}}},
            "status": {"currentNumberScheduled": 1},
        }
        self._kube.put(DAEMON_SETS, daemon_set)

    @property
    def is_idle(self):
        is_booting = any(each.boots_at or each.stops_at for each in self._cluster.machines.values())
        return not (self._unready_at or self._collect_at or self._restart_at or is_booting)

    def settle(self):
        servers = self._cluster.api_servers
        self.kubelets = set()
        if not servers:
            return
        if servers != self._endpoints:
            self._endpoints = servers
            self._kube.objects[SLICES.format("default")].clear()
            endpoints = [{"addresses": [address]} for address in sorted(servers)]
            self._kube.put_slice("default", "kubernetes", {"endpoints": endpoints})
        self._run_kubelets(servers)
        for name in self._cluster.routing.settle():
            if name in self._reports:
                self._run_monitor(name)

        nodes = self._kube.nodes_by_name
        for name in sorted(self._nodes.difference(nodes)):
            self._collect_at[name] = self._cluster.clock.time + POD_GC_DELAY_S
        self._nodes = set(nodes)
        for name in self._pop_due(self._unready_at):
            self.set_ready(name, "Unknown")
        for name in self._pop_due(self._collect_at):
            if name not in nodes:
                self._collect_pods(name)
        for name in self._pop_due(self._restart_at):
            self._start_controller_manager(name)

    def set_ready(self, name, value):
        status = self._kube.nodes_by_name.get(name, {}).get("status")
        if status:
            status["conditions"][0] = {"type": "Ready", "status": str(value)}
        self._unready_at.pop(name, None)

    def report_pod_network(self, name, status):
        conditions = self._kube.nodes_by_name[name]["status"]["conditions"]
        condition = {"type": pod_network.NETWORK_CONDITIONS[0], "status": status}
        conditions[1:] = [condition] if status else []

    def restart_kubelet(self, name):
        self._reports.pop(name, None)

    def stop_controller_manager(self, name):
        self._cluster.record("controller manager stopped", name)
        self._put_static_pod(name, "kube-controller-manager", is_ready=False)
        self._restart_at[name] = self._cluster.clock.time + CONTROLLER_RESTART_S

    def _start_controller_manager(self, name):
        self._cluster.record("controller manager back", name)
        self._put_static_pod(name, "kube-controller-manager", is_ready=True)
        self.creates_daemon_set_pods = self.restart_helps
        self._create_daemon_set_pods()

    def _pop_due(self, times):
        due = [name for name, time in times.items() if time <= self._cluster.clock.time]
        for name in due:
            del times[name]
        return due

    def _run_kubelets(self, servers):
        reports = {}
        nodes = self._kube.nodes_by_name
        for machine in self._cluster.machines.values():
            if machine.starts_when_cordoned and cordon.is_cordoned(nodes.get(machine.name, {})):
                machine.stopped.discard(machine.starts_when_cordoned)
                machine.starts_when_cordoned = ""
            if not machine.runs(KUBELET) or servers.isdisjoint(machine.proxy):
                continue
            self.kubelets.add(machine)
            # Of two kubelets with one name, the first has the last word.
            if machine.name not in reports and (node := self._register(machine)):
                programs = self._check_static_pods(machine)
                uid = node["metadata"]["uid"]
                reports[machine.name] = (uid, machine.address, machine.boots, programs)
                if reports[machine.name] != self._reports.get(machine.name):
                    self._report(machine, node, programs)
        for name in sorted(self._reports.keys() - reports.keys()):
            self._kube.dead_kubelets.add(name)
            self._unready_at[name] = self._cluster.clock.time + NODE_GRACE_PERIOD_S
        has_changed = reports != self._reports
        self._reports = reports
        if has_changed:
            self._create_daemon_set_pods()

    def _register(self, machine):
        name = machine.name
        if not machine.has_registered and name not in self._kube.nodes_by_name:
            uid = f"uid-{name}-at-{self._cluster.clock.time}"
            metadata = {"name": name, "uid": uid, "labels": {}, "annotations": {}}
            self._kube.put(NODES_PATH, self._kube.changed({"metadata": metadata, "spec": {}}))
        machine.has_registered = True
        return self._kube.nodes_by_name.get(name)

    def _check_static_pods(self, machine):
        """Return whether the Pods of each installed role are Ready."""
        ready = {}
        if API_SERVER in machine.installed:
            ready[API_SERVER] = machine.runs(API_SERVER)
        if ETCD in machine.installed:
            ready[ETCD] = machine.runs(ETCD) and machine.member_id in self._cluster.etcd.listed
        return ready

    def _report(self, machine, node, programs):
        name = machine.name
        self._kube.dead_kubelets.discard(name)
        self._unready_at.pop(name, None)
        node["metadata"]["labels"][manifest.HOSTNAME_LABEL] = name
        node["status"] = {
            "conditions": [{"type": "Ready", "status": "True"}],
            "nodeInfo": {
                "bootID": machine.boot_id,
                "machineID": machine.machine_id,
                "kubeletVersion": machine.kubelet_version,
            },
            "addresses": [{"type": "InternalIP", "address": machine.address}],
        }
        self._cluster.routing.start(machine, node)
        self._kube.changed(node)
        self._run_monitor(name)
        if self._cluster.is_metalk8s:
            self._put_static_pod(name, "apiserver-proxy", is_ready=True)
        for role, components in health.STATIC_PODS.items():
            for component in components:
                if role in programs:
                    self._put_static_pod(name, component, programs[role])
                else:
                    self._kube.objects[SYSTEM_PODS].pop(f"{component}-{name}", None)

    def _run_monitor(self, name):
        if self.monitors_pod_network:
            status = self._cluster.behaviors[name].pod_network
            self.report_pod_network(
                name, "True" if name in self._cluster.routing.waiting else status
            )

    def _put_static_pod(self, node, component, is_ready):
        pod = _build_system_pod(node, component, is_ready)
        pod["metadata"]["annotations"] = {"kubernetes.io/config.mirror": "hash"}
        if component == "kube-controller-manager":
            restarts = self._cluster.nodes_with("controller manager back").count(node)
            pod["status"]["containerStatuses"] = [{"restartCount": restarts}]
        if component == "etcd":
            members = self._cluster.etcd.listed.values()
            peers = ",".join(f"{each.name}=https://{each.address}:2380" for each in members)
            pod["spec"] = {"containers": [{"command": ["etcd", f"--initial-cluster={peers}"]}]}
        self._kube.put_pod(pod, node)

    def _create_daemon_set_pods(self):
        for node in self._reports if self.creates_daemon_set_pods else ():
            pod = _build_system_pod(node, "kube-proxy", is_ready=True)
            owner = {"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "kube-proxy"}
            pod["metadata"]["ownerReferences"] = [{**owner, "controller": True}]
            self._kube.put_pod(pod, node)

    def _collect_pods(self, node):
        kube = self._kube
        for pods in (kube.pods_by_name, kube.objects[SYSTEM_PODS], kube.pod_network.pods):
            for name, pod in list(pods.items()):
                if pod["spec"]["nodeName"] != node:
                    continue
                if pod["metadata"].get("finalizers"):
                    self._collect_at[node] = self._cluster.clock.time + POD_GC_DELAY_S
                else:
                    del pods[name]


def _build_system_pod(node, component, is_ready):
    name = f"{component}-{node}"
    labels = {health.NODE_DAEMON_LABEL: component}
    return {
        "metadata": {"name": name, "namespace": "kube-system", "uid": name, "labels": labels},
        "status": {"conditions": [{"type": "Ready", "status": str(is_ready)}]},
    }
