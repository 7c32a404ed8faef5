"""Select the image for the pod test."""

from __future__ import annotations

from functools import cache, partial

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.deployments.resolver import resolve_deployment
from metalk8s_expand.platform.kubernetes.objects import get_labels
from metalk8s_expand.platform.salt.pillar import read_master_pillar


class PodTestImages:
    """Selects the image of the test Pods on each node."""

    def __init__(self, cluster: ClusterContext, settings: Settings) -> None:
        self._cluster = cluster
        self._settings = settings
        self._read_pillar = cache(partial(read_master_pillar, cluster.opts))

    def select(self, node: str) -> str:
        if self._settings.probe_image:
            return self._settings.probe_image
        version = self._find_version(node)
        deployment = resolve_deployment(self._cluster, version)
        return deployment.select_test_image(self._cluster, version, node, self._read_pillar)

    def _find_version(self, node: str) -> str:
        if declared := self._settings.nodes.get(node):
            return declared.version
        return get_labels(self._cluster.kube.node(node) or {}).get(VERSION_LABEL, "")
