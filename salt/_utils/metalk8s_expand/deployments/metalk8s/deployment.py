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
from metalk8s_expand.deployments.interface.host_profile import HostRequirements, PackageSet
from metalk8s_expand.deployments.interface.traits import Traits
from metalk8s_expand.deployments.metalk8s import (
    dependents,
    host_profile,
    leftovers,
    preparation,
    proxies,
    proxy_reload,
    releases,
)
from metalk8s_expand.deployments.metalk8s.address_families import ensure_families_supported
from metalk8s_expand.deployments.metalk8s.adjustments import inspection
from metalk8s_expand.deployments.metalk8s.host_profile import (
    DEFAULTS_FILE,
    PROFILE,
    parse_host_requirements,
)
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.failure_rules import FailureRule
from metalk8s_expand.platform.kubernetes.objects import (
    SYSTEM_NAMESPACE,
    NodeObject,
    get_annotations,
)
from metalk8s_expand.platform.messages import Command, Notice
from metalk8s_expand.platform.parsing.schema import as_mapping, get_nested_string
from metalk8s_expand.platform.salt.minions import Minions
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.operation import Operation

log = logging.getLogger(__name__)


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
    slow_learner_hint=(
        "a copy that takes over four minutes needs a faster link or a smaller database, because"
        " MetalK8s's startup probe restarts it"
    ),
)

VERSIONS_FILE = "metalk8s/versions.json"
FIRST_ROCKY_RELEASE = 8

# MetalK8s configures containerd to pull images with this prefix from the bootstrap node.
REGISTRY = "metalk8s-registry-from-config.invalid"


class MetalK8sInstaller(Installer):
    """Protects the running cluster from the disruptive states of MetalK8s's deployment."""

    set_up_preparation = staticmethod(preparation.set_up)
    check_prepared_hosts = staticmethod(preparation.check_hosts)
    check_new_host = staticmethod(preparation.check_new_host)
    clear_salt_leftovers = staticmethod(leftovers.clear_salt)
    clear_stale_etcd = staticmethod(leftovers.clear_stale_etcd)
    find_follow_up = staticmethod(dependents.find_follow_up)

    def read_kubelet_version(self, cluster: ClusterContext, version: str) -> str | None:
        document = read_versions(cluster, version)
        return get_nested_string(document, "kubernetes", "version")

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

    def predict_side_effects(
        self, cluster: ClusterContext, nodes: Sequence[NodeSpec], current: Mapping[str, NodeObject]
    ) -> list[Notice]:
        return dependents.warn_about_arrivals(cluster.kube, nodes, current)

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


def read_requirements(cluster: ClusterContext, version: str) -> HostRequirements:
    """Return the supported systems and their packages. Both are empty if they are unknown."""
    packages = as_mapping(read_versions(cluster, version).get("packages"))
    package_sets = {}
    # The lists are the same for all systems of the family, and so are the repositories.
    for release, listed in as_mapping(packages.get("redhat")).items():
        versions = {
            str(name): _get_exact_version(each) for name, each in as_mapping(listed).items()
        }
        path = f"{format_saltenv(version)}/redhat/{release}"
        package_sets[str(release)] = PackageSet(path, versions)
    return HostRequirements(systems=_list_systems(packages), package_sets=package_sets)


def _get_exact_version(package: object) -> str:
    version = str(as_mapping(package).get("version") or "")
    return version if version[:1].isdigit() else ""


def _list_systems(packages: Mapping[str, Any]) -> dict[str, tuple[str, ...]]:
    """Return the major releases of each system, by its ID in os-release."""
    systems = {}
    for name, by_release in packages.items():
        keys = map(str, by_release) if isinstance(by_release, Mapping) else ()
        releases = tuple(filter(str.isdecimal, keys))
        if name == "centos":
            # The later entries are for Rocky Linux with the grain ``os: CentOS``. MetalK8s does not
            # support CentOS Stream.
            releases = tuple(each for each in releases if int(each) < FIRST_ROCKY_RELEASE)
        if releases:
            systems["rhel" if name == "redhat" else str(name)] = releases
    # Rocky Linux gets RHEL's packages. Before 134, it has no entry of its own.
    if "rhel" in systems:
        releases = tuple(each for each in systems["rhel"] if int(each) >= FIRST_ROCKY_RELEASE)
        systems.setdefault("rocky", releases)
    return systems


def read_versions(cluster: ClusterContext, version: str) -> Mapping[str, Any]:
    try:
        document = cluster.files.read_yaml(VERSIONS_FILE, format_saltenv(version))
    except UnreachableError as error:
        log.warning("cannot read %s of %s: %s", VERSIONS_FILE, version, error.message)
        return {}
    return document if isinstance(document, Mapping) else {}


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
        sls = releases.RENEW_CERTS.name
        command = Command(f"salt-run state.orchestrate {sls} saltenv={format_saltenv(version)}")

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
