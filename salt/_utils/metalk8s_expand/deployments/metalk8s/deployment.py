"""The deployment by MetalK8s's own states, and how its ``deploy_node`` adds a node."""

from __future__ import annotations

import json
import logging
import shlex
from collections.abc import Container, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from metalk8s_expand.cluster.certificates.expiry import Renewal
from metalk8s_expand.cluster.certificates.signing_policies import METALK8S_KUBECONFIGS
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.health.pod_network import NETWORK_MONITOR
from metalk8s_expand.cluster.nodes.manifest import IN_PROGRESS_ANNOTATION
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.interface.deployment import (
    AdjustmentPlan,
    Deployment,
    Installer,
    PillarReader,
    ProxyScope,
)
from metalk8s_expand.deployments.interface.host_profile import HostRequirements
from metalk8s_expand.deployments.interface.traits import Traits
from metalk8s_expand.deployments.metalk8s import (
    dependents,
    host_check,
    host_profile,
    leftovers,
    preparation,
    proxies,
    proxy_reload,
    releases,
)
from metalk8s_expand.deployments.metalk8s.address_families import ensure_families_supported
from metalk8s_expand.deployments.metalk8s.adjustments import inspection
from metalk8s_expand.deployments.metalk8s.host_profile import DEFAULTS_FILE, VERSIONS_FILE
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.failure_rules import FailureRule
from metalk8s_expand.platform.kubernetes.objects import (
    SYSTEM_NAMESPACE,
    NodeObject,
    get_annotations,
)
from metalk8s_expand.platform.messages import Command
from metalk8s_expand.platform.parsing.schema import as_mapping, get_nested_string
from metalk8s_expand.platform.salt.minions import Minions
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.operation import Operation

log = logging.getLogger(__name__)

# MetalK8s configures containerd to pull images with this prefix from the bootstrap node.
REGISTRY = "metalk8s-registry-from-config.invalid"

# Jinja's error when a state takes the first address of a Service that has none. Since 133.0.17,
# MetalK8s has an error of its own for the repositories.
_NO_ENDPOINT_PATTERN = "list object has no element 0|No Ready repositories endpoint"
_FAILURE_RULES = (
    FailureRule(
        _NO_ENDPOINT_PATTERN,
        "the salt-master or the repositories Pod is not Ready",
        "see why the salt-master or the repositories Pod is not Ready, on the bootstrap node",
        "kubectl get events --namespace=kube-system --field-selector=reason=Unhealthy",
    ),
    FailureRule(
        r"metadata for repo(?:sitory)? ['\"]metalk8s-|Failed to pull image|ErrImagePull"
        r"|ImagePullBackOff",
        "MetalK8s's packages or images are unavailable",
        "check that {host} reaches TCP 8080 on the bootstrap node, and that the repositories Pod is"
        " running; on the bootstrap node",
        "kubectl get pods --namespace=kube-system --selector=app=repositories",
    ),
    FailureRule(
        r"Package (?P<package>\w[\w.+:~-]*) conflicts with MetalK8s",
        "a package conflicts with MetalK8s",
        "if nothing on {host} needs this package, run as root there",
        "dnf remove {package}",
    ),
    FailureRule(
        r"Service (?P<service>\w[\w.@-]*) conflicts with MetalK8s",
        "a service conflicts with MetalK8s",
        "run as root on {host}",
        "systemctl disable --now {service}",
    ),
    FailureRule(
        r"should be listening on .{1,200}? \(PID: (?P<pid>\d+)\)",
        "a port is in use",
        "stop and disable the service that uses this port; to find it, run on {host}",
        "systemctl status {pid}",
    ),
    FailureRule(
        r"has ftype=0",
        "containerd cannot use its file system",
        "mount a new XFS or ext4 file system at /var/lib/containerd on {host}, and add it to"
        " /etc/fstab",
    ),
    FailureRule(
        r"Invalid networks:service CIDR",
        "the host has no route to the Service network",
        "add a default route to the network configuration of {host}",
    ),
)
TRAITS = Traits(
    cordons_node=True,
    # That drain always forces: it deletes emptyDir data, and Pods that nothing recreates.
    options={"skip_draining": True},
    progress_annotations=(IN_PROGRESS_ANNOTATION,),
    rewrites_etcd_peers=True,
    uses_salt_ssh=True,
    runs_in_upgrades=True,
    network_monitor=NETWORK_MONITOR,
    targets_all_minions=True,
    activities={
        "metalk8s.check_pillar_keys": "waiting for the minion to respond with its pillar",
        "metalk8s_saltutil.accept_minion": "accepting the minion's key",
        "metalk8s_saltutil.wait_minions": "waiting for the minion to respond",
        preparation.INSTALL_STATE_ID: "installing the container runtime and the kubelet",
        "state.high": "pulling the images",
        "ps.pkill": "restarting the controller managers",
    },
    failure_rules=_FAILURE_RULES,
    required_services=tuple(host_profile.PROFILE.endpoint_services.values()),
    no_endpoint_pattern=_NO_ENDPOINT_PATTERN,
)


class MetalK8sInstaller(Installer):
    """Protects the running cluster from the disruptive states of MetalK8s's deployment."""

    set_up_preparation = staticmethod(preparation.set_up)
    check_prepared_hosts = staticmethod(host_check.check_minions)
    check_new_host = staticmethod(host_check.check_over_ssh)
    clear_salt_leftovers = staticmethod(leftovers.clear_salt)
    clear_stale_etcd = staticmethod(leftovers.clear_stale_etcd)
    find_follow_up = staticmethod(dependents.find_follow_up)

    def read_kubelet_version(self, cluster: ClusterContext, version: str) -> str | None:
        return get_nested_string(_read_versions(cluster, version), "kubernetes", "version")

    def plan_adjustments(
        self,
        cluster: ClusterContext,
        settings: Settings,
        nodes: Sequence[NodeSpec],
        members: Sequence[Member],
    ) -> AdjustmentPlan:
        # Rendering takes seconds, in which the minions can answer what the plan will ask next.
        proxies.prefetch_jobs(cluster, of_workers=any(node.is_master for node in nodes))
        return inspection.plan_adjustments(cluster, settings, nodes, members)

    def explain_unfinished(self, node_obj: NodeObject) -> str | None:
        version = get_annotations(node_obj).get(IN_PROGRESS_ANNOTATION)
        if not version:
            return None
        return f"MetalK8s's deployment of version {sanitize(version)} has begun and not ended"

    def read_chosen_address(self, minions: Minions, name: str) -> str | None:
        # The deployment sets this grain well before it installs etcd.
        for _, grains in minions.grains([name]):
            address = as_mapping(grains.get("metalk8s")).get("control_plane_ip")
            if isinstance(address, str):
                return address
        return None


INSTALLER = MetalK8sInstaller(TRAITS)


def _read_versions(cluster: ClusterContext, version: str) -> Mapping[str, Any]:
    try:
        return as_mapping(cluster.files.read_yaml(VERSIONS_FILE, format_saltenv(version)))
    except UnreachableError as error:
        log.warning("cannot read %s of %s: %s", VERSIONS_FILE, version, error.message)
        return {}


class MetalK8s(Deployment):
    """Every supported release of MetalK8s. Their differences are in ``releases``."""

    host_profile = host_profile.PROFILE
    installer = INSTALLER

    def ensure_supported(self, cluster: ClusterContext, settings: Settings) -> None:
        ensure_families_supported(partial(detection.is_metalk8s, cluster), settings)

    def read_host_requirements(
        self, cluster: ClusterContext, version: str, read_pillar: PillarReader
    ) -> HostRequirements:
        defaults = cluster.files.read_yaml(DEFAULTS_FILE, format_saltenv(version))
        pillar = {} if defaults is None else read_pillar()
        versions = _read_versions(cluster, version)
        return replace(
            host_profile.parse_host_requirements(defaults, pillar),
            systems=host_profile.parse_systems(versions),
            package_sets=host_profile.parse_package_sets(versions, version),
        )

    def monitors_pod_network(self, cluster: ClusterContext, version: str) -> bool:
        return releases.NETWORK_PEERS.exists(cluster.files.has_sls, version)

    def select_test_image(
        self, cluster: ClusterContext, version: str, node: str, read_pillar: PillarReader
    ) -> str:
        # The proxy's Alpine build of nginx is already on the node, whichever its registry.
        pod = cluster.kube.pod(SYSTEM_NAMESPACE, f"{releases.PROXY_POD}-{node}") or {}
        for each in (pod.get("spec") or {}).get("containers") or ():
            if each.get("name") == "nginx" and (image := get_nested_string(each, "image")):
                return image
        # This image is large, but its name follows from the version.
        saltenv = format_saltenv(version)
        defaults = cluster.files.read_yaml(DEFAULTS_FILE, saltenv)
        registry = get_nested_string(defaults, "repo", "registry_endpoint") or REGISTRY
        return f"{registry}/{saltenv}/metalk8s-utils:{version}"

    def describe_renewal(self, cluster: ClusterContext, version: str) -> Renewal:
        command = releases.RENEW_CERTS.build_command(version)

        def build_command(node: str, path: str) -> Command:
            pillar = json.dumps({"orchestrate": {"target": node, "certificates": [path]}})
            return Command(f"{command.text} pillar={shlex.quote(pillar)}")

        return Renewal(
            build_command,
            kubeconfigs={f"/etc/{name}" for name in METALK8S_KUBECONFIGS.values()},
            authority_guide="MetalK8s's documentation",
        )

    def find_pending_proxies(
        self, cluster: ClusterContext, only: Container[str] | None
    ) -> list[str]:
        return proxies.inspect(cluster, only=only).pending

    def update_proxies(self, operation: Operation, scope: ProxyScope) -> None:
        proxy_reload.update_planned(operation, scope)
