"""The deployment by MetalK8s's own states."""

from __future__ import annotations

import json
import shlex
from dataclasses import replace
from functools import partial

from metalk8s_expand.cluster.certificates.expiry import Renewal
from metalk8s_expand.cluster.certificates.signing_policies import METALK8S_KUBECONFIGS
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.interface.deployment import Deployment, PillarReader, ProxyScope
from metalk8s_expand.deployments.interface.host_profile import HostRequirements
from metalk8s_expand.deployments.metalk8s import proxies, proxy_reload, releases
from metalk8s_expand.deployments.metalk8s.address_families import ensure_families_supported
from metalk8s_expand.deployments.metalk8s.host_profile import (
    DEFAULTS_FILE,
    PROFILE,
    parse_host_requirements,
)
from metalk8s_expand.deployments.metalk8s.installer import INSTALLER, read_requirements
from metalk8s_expand.platform.hints import Command
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE
from metalk8s_expand.platform.parsing.schema import get_nested_string
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.runs.operation import Operation

# MetalK8s configures containerd to pull images with this prefix from the bootstrap node.
REGISTRY = "metalk8s-registry-from-config.invalid"


class MetalK8s(Deployment):
    """Every supported release of MetalK8s. Their differences are in ``releases``."""

    host_profile = PROFILE
    installer = INSTALLER

    def ensure_supported(self, cluster: ClusterContext, settings: Settings) -> None:
        ensure_families_supported(partial(detection.is_metalk8s, cluster), settings)

    def read_host_requirements(
        self, cluster: ClusterContext, version: str, read_pillar: PillarReader
    ) -> HostRequirements:
        defaults = cluster.files.read_yaml(DEFAULTS_FILE, format_saltenv(version))
        supported = read_requirements(cluster, version)
        if defaults is None:
            return supported
        return replace(
            parse_host_requirements(defaults, read_pillar()),
            systems=supported.systems,
            package_sets=supported.package_sets,
        )

    def monitors_pod_network(self, cluster: ClusterContext, version: str) -> bool:
        return releases.NETWORK_PEERS.exists(cluster.files.has_sls, version)

    def select_test_image(
        self, cluster: ClusterContext, version: str, node: str, read_pillar: PillarReader
    ) -> str:
        # The proxy's Alpine build of nginx is already on the node, whichever its registry.
        pod = cluster.kube.pod(SYSTEM_NAMESPACE, f"apiserver-proxy-{node}") or {}
        for each in (pod.get("spec") or {}).get("containers") or ():
            if each.get("name") == "nginx" and (image := get_nested_string(each, "image")):
                return image
        # This image is large, but its name follows from the version.
        saltenv = format_saltenv(version)
        defaults = cluster.files.read_yaml(DEFAULTS_FILE, saltenv)
        registry = get_nested_string(defaults, "repo", "registry_endpoint") or REGISTRY
        return f"{registry}/{saltenv}/metalk8s-utils:{version}"

    def describe_renewal(self, cluster: ClusterContext, version: str) -> Renewal:
        sls = releases.RENEW_CERTS.resolve(cluster.files.has_sls, version)
        command = f"salt-run state.orchestrate {sls} saltenv={format_saltenv(version)}"

        def build_command(node: str, path: str) -> Command:
            pillar = json.dumps({"orchestrate": {"target": node, "certificates": [path]}})
            return Command(f"{command} pillar={shlex.quote(pillar)}")

        return Renewal(
            build_command,
            kubeconfigs={f"/etc/{name}" for name in METALK8S_KUBECONFIGS.values()},
            authority_guide="MetalK8s's documentation",
        )

    def find_pending_proxies(self, cluster: ClusterContext) -> list[str]:
        return proxies.inspect(cluster).pending

    def update_proxies(self, operation: Operation, scope: ProxyScope) -> None:
        proxy_reload.update_planned(operation, scope)
