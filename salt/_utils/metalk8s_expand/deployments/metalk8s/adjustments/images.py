"""Choose the images that a preparation pulls."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from metalk8s_expand.cluster import coredns
from metalk8s_expand.cluster.health.pod_network import MONITOR_APP
from metalk8s_expand.cluster.nodes import health, roles
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE, get_name

# The container runtime needs this image, so no Pod lists it.
SANDBOX_IMAGE = "pause"
PROXY_POD = "apiserver-proxy"


class ClusterImages:
    """The images of kube-system's DaemonSets, the network monitor, CoreDNS and the static Pods.

    Only their names are used, such as ``etcd``. The node's saltenv supplies the registry and the
    tag, and images that it does not have are left to the kubelet.
    """

    def __init__(self, kube: Kube) -> None:
        daemon_sets = kube.daemon_sets(SYSTEM_NAMESPACE)
        dns = kube.get(coredns.DEPLOYMENT) or {}
        self._common = {SANDBOX_IMAGE, MONITOR_APP}.union(*map(_list_images, daemon_sets))
        self._dns = _list_images(dns)
        # The bootstrap node has every role, and so every static Pod.
        self._by_static_pod = {
            get_name(pod).removesuffix(f"-{node}"): _list_images(pod)
            for node in map(get_name, kube.nodes(roles.format_label_key(roles.BOOTSTRAP)))
            for pod in kube.list_cached_pods(node)
        }

    def select(self, node_roles: Iterable[str]) -> tuple[str, ...]:
        names = self._common.union(self._by_static_pod.get(PROXY_POD, ()))
        for role in node_roles:
            for pod in health.STATIC_PODS.get(role, ()):
                names.update(self._by_static_pod.get(pod, ()))
            if role == roles.INFRA:
                names |= self._dns
        return tuple(sorted(names))


def _list_images(workload: Mapping[str, Any]) -> set[str]:
    """Return the names of the images of a Pod, or of a controller's Pod template."""
    spec = workload.get("spec") or {}
    spec = (spec.get("template") or {}).get("spec") or spec
    containers = [*(spec.get("initContainers") or ()), *(spec.get("containers") or ())]
    references = [each["image"] for each in containers if each.get("image")]
    return {re.split("[:@]", reference.rpartition("/")[2])[0] for reference in references}
