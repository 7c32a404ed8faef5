"""Attached volumes, and the controllers that act on the taint ``out-of-service``."""

from metalk8s_expand.operations.removal.kube_requests import ATTACHMENTS

OUT_OF_SERVICE = "node.kubernetes.io/out-of-service"
DETACH_S = 2
# How long Kubernetes waits for a dead kubelet to unmount a volume.
FORCED_DETACH_S = 360


class Storage:
    def __init__(self, cluster):
        self._cluster = cluster
        # The node of each volume, and since when it has had no Pod. It has the name of its Pod.
        self._nodes = {}
        self._unused_since = {}

    def attach(self, pod, node):
        self._nodes[pod] = node
        self._unused_since.pop(pod, None)
        spec = {"nodeName": node, "source": {"persistentVolumeName": pod}}
        self._cluster.kube.put(ATTACHMENTS, {"metadata": {"name": pod}, "spec": spec})

    def list_attached(self, node):
        return [name for name, owner in self._nodes.items() if owner == node]

    def settle(self):
        kube, now = self._cluster.kube, self._cluster.clock.time
        tainted = {name for name, node in kube.nodes_by_name.items() if is_out_of_service(node)}
        for pod in kube.pods_by_name.values() if tainted else ():
            keys = {each.get("key") for each in pod["spec"].get("tolerations") or ()}
            stays = keys & {None, OUT_OF_SERVICE} or "deletionTimestamp" in pod["metadata"]
            if pod["spec"]["nodeName"] in tainted and not stays:
                kube.terminate(pod)
        for name, node in list(self._nodes.items()):
            if name in kube.pods_by_name:
                continue
            is_mounted = node in kube.dead_kubelets and node not in tainted
            unused_s = now - self._unused_since.setdefault(name, now)
            if unused_s >= (FORCED_DETACH_S if is_mounted else DETACH_S):
                del kube.objects[ATTACHMENTS][name], self._nodes[name]


def is_out_of_service(node):
    taints = (node.get("spec") or {}).get("taints") or ()
    return any(taint["key"] == OUT_OF_SERVICE for taint in taints)
