"""Select the image of the probe's Pods. The default must not need the internet.

On MetalK8s, every node runs its API proxy from the Alpine build of nginx, which also has a shell
and ``wget``. That image is already on the node, and its Pod has the exact name, whatever the
version calls its registry. The standalone deployment imports busybox on every node.
"""

from __future__ import annotations

from functools import cached_property

from metalk8s_expand.clients.salt import saltenv
from metalk8s_expand.clients.salt.pillar import read_master_pillar
from metalk8s_expand.cluster.context import ClusterContext

# What the standalone deployment imports if the master's pillar does not say.
BUSYBOX = "docker.io/library/busybox:1.37"
PROXY_POD = "/api/v1/namespaces/kube-system/pods/apiserver-proxy-{node}"
# MetalK8s configures containerd to pull this name from the bootstrap node.
METALK8S_REGISTRY = "metalk8s-registry-from-config.invalid"


class ProbeImages:
    """The images of one probe. ``declared`` is the setting ``probe_image``."""

    def __init__(self, cluster: ClusterContext, declared: str | None) -> None:
        self._cluster = cluster
        self._declared = declared

    def select(self, node: str, version: str) -> str:
        """Return the image for a Pod on this node of a cluster with this version."""
        if self._declared:
            return self._declared
        if not self._cluster.is_of_metalk8s(version):
            return self._standalone_image
        return self._read_proxy_image(node) or self._name_utils_image(version)

    @cached_property
    def _standalone_image(self) -> str:
        pillar = read_master_pillar(self._cluster.opts)
        return _look_up(pillar, "metalk8s", "cluster", "images", "busybox") or BUSYBOX

    def _read_proxy_image(self, node: str) -> str | None:
        pod = self._cluster.kube.get(PROXY_POD.format(node=node)) or {}
        containers = (pod.get("spec") or {}).get("containers") or ()
        images = [item.get("image") for item in containers if item.get("name") == "nginx"]
        return images[0] if images else None

    def _name_utils_image(self, version: str) -> str:
        """Return MetalK8s's toolbox: it is large, but its tag is simply the version."""
        name = saltenv.format_saltenv(version)
        defaults = self._cluster.files.document(saltenv.LISTS_FILE, name)
        registry = _look_up(defaults, "repo", "registry_endpoint") or METALK8S_REGISTRY
        return f"{registry}/{name}/metalk8s-utils:{version}"


def _look_up(value: object, *keys: str) -> str | None:
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value if isinstance(value, str) else None
