"""Select the image for the smoke test's Pods. The default must work without internet access.

On MetalK8s, every node runs its API proxy from the Alpine build of nginx, which also has a shell
and ``wget``. That image is already on the node, and the proxy's Pod has its exact name, whichever
registry the version uses. The standalone deployment (this extension's own states, for clusters
without MetalK8s) imports busybox on every node.
"""

from __future__ import annotations

from functools import cached_property

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.platform.kubernetes.metadata import get_labels
from metalk8s_expand.platform.salt import saltenv
from metalk8s_expand.platform.salt.pillar.compilation import read_master_pillar

# The image that the standalone deployment imports unless the master's pillar names another.
BUSYBOX = "docker.io/library/busybox:1.37"
PROXY_POD_PATH = "/api/v1/namespaces/kube-system/pods/apiserver-proxy-{node}"
# MetalK8s configures containerd to pull images with this prefix from the bootstrap node.
METALK8S_REGISTRY = "metalk8s-registry-from-config.invalid"


class PodTestImages:
    """Selects the container image for the smoke test's Pods on each node.

    If the ``probe_image`` setting is given, every node uses it.
    """

    def __init__(self, cluster: ClusterContext, settings: Settings) -> None:
        self._cluster = cluster
        self._settings = settings

    def select(self, node: str) -> str:
        """Return the image for a Pod on this node."""
        if self._settings.probe_image:
            return self._settings.probe_image
        version = self._find_version(node)
        if not self._cluster.uses_metalk8s(version):
            return self._standalone_image
        return self._read_proxy_image(node) or self._format_utils_image(version)

    def _find_version(self, node: str) -> str:
        if declared := self._settings.nodes.get(node):
            return declared.version
        return get_labels(self._cluster.kube.node(node) or {}).get(VERSION_LABEL, "")

    @cached_property
    def _standalone_image(self) -> str:
        pillar = read_master_pillar(self._cluster.opts)
        return _get_nested_string(pillar, "metalk8s", "cluster", "images", "busybox") or BUSYBOX

    def _read_proxy_image(self, node: str) -> str | None:
        pod = self._cluster.kube.get(PROXY_POD_PATH.format(node=node)) or {}
        for container in (pod.get("spec") or {}).get("containers") or ():
            if container.get("name") == "nginx":
                return _get_nested_string(container, "image")
        return None

    def _format_utils_image(self, version: str) -> str:
        """Return the full name of the metalk8s-utils image, the fallback for the smoke test.

        The image is large, but its name can be derived from the MetalK8s version alone.
        """
        environment = saltenv.format_saltenv(version)
        defaults = self._cluster.files.read_yaml(saltenv.DEFAULTS_FILE, environment)
        registry = _get_nested_string(defaults, "repo", "registry_endpoint") or METALK8S_REGISTRY
        return f"{registry}/{environment}/metalk8s-utils:{version}"


def _get_nested_string(value: object, *keys: str) -> str | None:
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value if isinstance(value, str) else None


SmokeTestImages = PodTestImages
