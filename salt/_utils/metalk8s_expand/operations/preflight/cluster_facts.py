"""Collect the facts about the existing cluster that the preflight checks need.

They come from the API server and from the Salt master's keys, pillar and grains cache. Minions are
not trusted: node roles are never taken from data that they report, and the MAC addresses in their
grains are only used to detect duplicates.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from itertools import filterfalse
from typing import Any, Literal
from urllib.parse import urlsplit

from metalk8s_expand.cluster.config import cluster_values
from metalk8s_expand.cluster.config.cluster_values import ClusterConfiguration
from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.config.sources import read_cluster_configuration
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member, find_by_node, find_unclaimed
from metalk8s_expand.cluster.hosts import prepared_hosts, roster
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.cluster.nodes.node_addresses import (
    collect_node_addresses,
    get_internal_ip,
    list_calico_addresses,
)
from metalk8s_expand.cluster.nodes.presence import ConflictingNode
from metalk8s_expand.cluster.snapshot import ClusterSnapshot, read_snapshot
from metalk8s_expand.cluster.workloads import drain_rules
from metalk8s_expand.deployments.cluster_wide.known_profiles import ALL_PROFILES
from metalk8s_expand.deployments.interface.host_profile import HostProfile
from metalk8s_expand.deployments.resolver import resolve_deployment
from metalk8s_expand.operations.preflight.checks.context import (
    ClusterFacts,
    Endpoint,
    ExistingNode,
    HostPort,
)
from metalk8s_expand.platform.errors import SettingsError, UnreachableError
from metalk8s_expand.platform.kubernetes.objects import (
    API_PORT,
    SYSTEM_NAMESPACE,
    NodeObject,
    get_labels,
    get_name,
)
from metalk8s_expand.platform.parsing.addresses import canonicalize
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
from metalk8s_expand.platform.salt.master import read_extension_options, read_master_fingerprint
from metalk8s_expand.platform.salt.pillar import read_master_pillar
from metalk8s_expand.platform.salt_calls.master import get_python_version
from metalk8s_expand.platform.salt_calls.ssh import list_compiled_files
from metalk8s_expand.runs.journal.reader import read_journal

log = logging.getLogger(__name__)

# The types of Node address that are IP addresses.
IP_ADDRESS_TYPES = ("InternalIP", "ExternalIP")
# From this version of Kubernetes on, the kubelet's option failCgroupV1 is true by default.
FAIL_CGROUP_V1_SINCE = (1, 35)
DEFAULT_PORT_BY_SCHEME = {"http": 80, "https": 443}
DESCRIPTIONS = {CheckName.ARTIFACTS: "artifact store", CheckName.SALT_MASTER: "Salt master"}


def collect_cluster_facts(
    cluster: ClusterContext,
    settings: Settings,
    names: Iterable[str] | None = None,
    snapshot: ClusterSnapshot | None = None,
) -> ClusterFacts:
    """Collect the facts for the nodes in ``names``, or for all. Unknown ones stay empty."""
    names = list(settings.nodes if names is None else names)
    needs_etcd = any(
        settings.nodes[name].is_control_plane for name in names if name in settings.nodes
    )
    snapshot = snapshot or read_snapshot(cluster, None if needs_etcd else ())
    nodes = list(snapshot.nodes.values())
    bootstrap_node = next(iter(snapshot.select_nodes(roles.BOOTSTRAP)), None)
    cluster_pillar = _read_cluster_pillar(cluster, bootstrap_node)
    config = _read_configuration(cluster, settings, cluster_pillar)
    version = cluster.version(nodes)
    if version:
        config = config.with_value(cluster_values.VERSION, version)
    minion_keys = cluster.keys().public_keys(name for name in names if name != snapshot.removed)
    profiles, unreadable_versions = _read_profiles(cluster, settings, names)
    # The host of a terminating Node may already be reset, so new hosts need not reach it.
    active_nodes = [node for node in nodes if not termination.is_terminating(node)]
    members = snapshot.members if needs_etcd else None
    kubelet_options = cluster_pillar.get("kubelet") or {}
    added_roles = _find_added_roles(cluster, snapshot, settings, names)
    facts = ClusterFacts(
        nodes=_describe_nodes(cluster, nodes, settings.nodes),
        endpoints=_list_endpoints(cluster, cluster_pillar, active_nodes, profiles.values()),
        etcd_peers=_find_etcd_peers(active_nodes, members),
        down_members=frozenset(member.name for member in members or () if member.healthy is None),
        keys={name: compute_fingerprint(key) for name, key in minion_keys.items()},
        unaccepted_minions=frozenset(filterfalse(cluster.keys().is_verified, minion_keys)),
        master_key=read_master_fingerprint(cluster.opts),
        master_python=get_python_version(),
        compiled_files=list_compiled_files(str(cluster.opts.get("thin_extra_mods") or "")),
        pre_flight=roster.locate_pre_flight_script(cluster.opts),
        version=config.single(cluster_values.VERSION),
        pod_cidr=settings.pod_cidr or config.single(cluster_values.POD) or None,
        service_cidr=settings.service_cidr or config.single(cluster_values.SERVICE) or None,
        control_plane=config.items(cluster_values.CONTROL_PLANE),
        workload_plane=config.items(cluster_values.WORKLOAD_PLANE),
        profiles=profiles,
        accepts_swap=kubelet_options.get("failSwapOn") is False,
        refuses_cgroup_v1=_refuses_cgroup_v1(kubelet_options, bootstrap_node),
        kubelet_options=kubelet_options,
        unreadable_versions=unreadable_versions,
        architecture=_get_node_info(bootstrap_node or {}, "architecture"),
        workload_mtu=int(config.single(cluster_values.WORKLOAD_MTU) or 0) or None,
        lacks_dns_upstream=bool(cluster_pillar) and not cluster_pillar.get("dns_upstream"),
        resolv_conf=kubelet_options.get("resolvConf"),
        has_proxy=any(config.items(cluster_values.PROXIES[key]) for key in ("http", "https")),
        added_roles=added_roles,
        host_ports={
            name: _list_host_ports(cluster, name) for name in added_roles.keys() & snapshot.nodes
        },
        wiped_node=snapshot.removed if snapshot.wiped_node else None,
        preparations=prepared_hosts.read(cluster, snapshot.nodes, removed=snapshot.removed),
    )
    log.debug(
        "cluster facts: version %r, %d Nodes, %d etcd members, %d endpoints",
        facts.version,
        len(facts.nodes),
        len(facts.etcd_peers),
        len(facts.endpoints),
    )
    return facts


def _find_etcd_peers(
    nodes: Sequence[NodeObject], members: Sequence[Member] | None
) -> dict[str, str]:
    """Return the addresses of the members that a new one must reach, by node name."""
    labeled = _collect_role_addresses(nodes, roles.ETCD)
    if not members:
        return labeled
    voters = quorum.list_voters(members)
    addresses = collect_node_addresses({}, [node for node in nodes if get_name(node) in labeled])
    # A partly removed or partly added node has the label, but no member to reach.
    peers = {
        name: address for name, address in labeled.items() if find_by_node(voters, name, addresses)
    }
    # A voter outlives its Node and its label.
    for voter in find_unclaimed(voters, addresses):
        if voter.name and voter.addresses:
            peers.setdefault(voter.name, voter.addresses[0])
    return peers


def _find_added_roles(
    cluster: ClusterContext, snapshot: ClusterSnapshot, settings: Settings, names: Sequence[str]
) -> dict[str, tuple[str, ...]]:
    """Return the roles that are new to the running host of each of the named nodes."""
    read_record = cache(lambda: read_journal(cluster.kube))
    added_roles = {}
    for name in settings.nodes.keys() & names:
        node_obj = snapshot.nodes.get(name, snapshot.wiped_node)
        if node_obj and (added := health.list_added_roles(settings.nodes[name], node_obj)):
            # An unfinished rollback has removed the labels, but not yet the files.
            record = read_record()
            addition = record.get_role_addition(node_obj) if record else None
            added_roles[name] = roles.subtract_core_roles(added, addition.roles if addition else ())
    return added_roles


def _list_host_ports(cluster: ClusterContext, name: str) -> list[HostPort]:
    pods = cluster.kube.list_cached_pods(name)
    return [
        HostPort(port.get("hostIP", ""), port["hostPort"], drain_rules.format_pod_name(pod))
        for pod in pods
        # A Pod in the host's network has real sockets.
        if not drain_rules.has_finished(pod) and not pod["spec"].get("hostNetwork")
        for container in pod["spec"].get("containers") or ()
        for port in container.get("ports") or ()
        if port.get("hostPort") and port.get("protocol", "TCP") == "TCP"
    ]


def _get_node_info(
    node: NodeObject, key: Literal["architecture", "machineID", "systemUUID"]
) -> str:
    return str(((node.get("status") or {}).get("nodeInfo") or {}).get(key) or "")


def _refuses_cgroup_v1(kubelet_options: Mapping[str, Any], bootstrap: NodeObject | None) -> bool:
    """Return whether a kubelet of the bootstrap node's version, with these options, needs v2."""
    if "failCgroupV1" in kubelet_options:
        return bool(kubelet_options["failCgroupV1"])
    if bootstrap is None or not health.is_deployed(bootstrap):
        return False
    version = re.match(r"v(\d{1,4})\.(\d{1,4})", bootstrap["status"]["nodeInfo"]["kubeletVersion"])
    return version is not None and (int(version[1]), int(version[2])) >= FAIL_CGROUP_V1_SINCE


def _read_profiles(
    cluster: ClusterContext, settings: Settings, names: Sequence[str]
) -> tuple[dict[str, HostProfile], frozenset[str]]:
    """Return the host profile of each version that the named nodes use.

    The second result has the versions whose saltenv could not be read completely.
    """
    read_pillar = cache(lambda: _read_pillar(cluster))
    profiles = {}
    unreadable = set()
    versions = {settings.nodes[name].version for name in names if name in settings.nodes}
    for version in sorted(versions):
        try:
            deployment = resolve_deployment(cluster, version)
            # The rest of the profile applies even if the requirements cannot be read.
            profiles[version] = deployment.host_profile
            requirements = deployment.read_host_requirements(cluster, version, read_pillar)
        except UnreachableError as error:
            log.warning("the host requirements of %s are unknown: %s", version, error.message)
            unreadable.add(version)
        else:
            profiles[version] = replace(deployment.host_profile, requirements=requirements)
    return profiles, frozenset(unreadable)


def _read_pillar(cluster: ClusterContext, minion_id: str | None = None) -> Mapping[str, Any]:
    """Return the pillar of a minion, by default the master's own. It is empty if it has errors."""
    try:
        return read_master_pillar(cluster.opts, minion_id)
    except SettingsError as error:
        log.warning("the facts of the cluster are unknown: %s", error)
        return {}


def _describe_nodes(
    cluster: ClusterContext, nodes: Sequence[NodeObject], declared_names: Collection[str]
) -> dict[str, ExistingNode]:
    macs = {}
    workload_addresses = {}
    for name, grains in cluster.minions().grains(map(get_name, nodes)):
        interfaces = grains.get("hwaddr_interfaces")
        if isinstance(interfaces, Mapping):
            macs[name] = tuple(str(mac).lower() for mac in interfaces.values())
        workload_addresses[name] = _get_workload_address(grains)
    existing_nodes = {}
    for node in nodes:
        name = get_name(node)
        status = node.get("status") or {}
        addresses = tuple(
            canonicalize(str(entry["address"]))
            for entry in status.get("addresses") or ()
            if entry.get("type") in IP_ADDRESS_TYPES
        )
        calico_addresses = tuple(list_calico_addresses(node))
        existing_nodes[name] = ExistingNode(
            name=name,
            addresses=addresses,
            machine_id=_get_node_info(node, "machineID"),
            product_uuid=_get_node_info(node, "systemUUID"),
            macs=macs.get(name, ()),
            version=get_labels(node).get(VERSION_LABEL, ""),
            deployed=health.is_deployed(node),
            state=ConflictingNode.from_node(node, declared_names),
            workload_address=workload_addresses.get(name) or next(iter(calico_addresses), ""),
            calico_addresses=calico_addresses,
        )
    return existing_nodes


def _get_workload_address(grains: Mapping[str, Any]) -> str:
    """Return the workload-plane address that a node's deployment recorded, or an empty string."""
    for profile in ALL_PROFILES:
        if profile.planes:
            grain, key = profile.planes.workload_address_grain
            if isinstance(grains.get(grain), Mapping):
                return str(grains[grain].get(key) or "")
    return ""


def _read_configuration(
    cluster: ClusterContext, settings: Settings, cluster_pillar: Mapping[str, Any]
) -> ClusterConfiguration:
    """Prefer the copy in ``settings``: rendering the pillar takes seconds with many nodes."""
    try:
        config = settings.cluster or read_cluster_configuration(cluster.opts)
    except SettingsError as error:
        log.warning("the configuration of the cluster is unknown: %s", error)
        config = ClusterConfiguration()
    fallback = cluster_values.parse_description(cluster_pillar, "the bootstrap node")
    return config.with_fallback(fallback)


def _read_cluster_pillar(
    cluster: ClusterContext, bootstrap_node: NodeObject | None
) -> Mapping[str, Any]:
    if bootstrap_node is None:
        return {}
    pillar = _read_pillar(cluster, get_name(bootstrap_node))
    cluster_pillar = (pillar.get("metalk8s") or {}).get("cluster")
    return cluster_pillar if isinstance(cluster_pillar, Mapping) else {}


def _list_endpoints(
    cluster: ClusterContext,
    cluster_pillar: Mapping[str, Any],
    nodes: Sequence[NodeObject],
    profiles: Iterable[HostProfile],
) -> tuple[Endpoint, ...]:
    # A new host is not to blame for an API server that is down.
    ready_nodes = [node for node in nodes if not health.find_ready_problems(node)]
    api_servers = [
        Endpoint(CheckName.API, f"API server of {name}", address, API_PORT)
        for name, address in _collect_role_addresses(ready_nodes, roles.MASTER).items()
    ]
    artifacts = _list_artifact_endpoints(cluster, cluster_pillar)
    if not artifacts:
        # The package repository runs on the bootstrap node, even if the Service is missing.
        ports = [
            profile.requirements.repository_port
            for profile in profiles
            if profile.requirements.repository_port
        ]
        for address in _collect_role_addresses(nodes, roles.BOOTSTRAP).values():
            for port in dict.fromkeys(ports):
                artifacts.append(Endpoint(CheckName.ARTIFACTS, "package repository", address, port))
    return (*api_servers, *artifacts, *_list_master_endpoints(cluster, cluster_pillar, nodes))


def _collect_role_addresses(nodes: Iterable[NodeObject], role: str) -> dict[str, str]:
    """Return the internal IP addresses of the Nodes that have a role, by name."""
    addresses = {}
    for node in nodes:
        if roles.has_role(node, role) and (address := get_internal_ip(node)):
            addresses[get_name(node)] = address
    return addresses


def _list_artifact_endpoints(
    cluster: ClusterContext, cluster_pillar: Mapping[str, Any]
) -> list[Endpoint]:
    """Locate the HTTP server from which hosts download the cluster's software."""
    url = read_extension_options(cluster.opts).get("artifacts")
    if not url:
        url = (cluster_pillar.get("artifacts") or {}).get("url")
    if not url:
        return _list_service_endpoints(cluster, CheckName.ARTIFACTS)
    try:
        parts = urlsplit(str(url))
        host = parts.hostname
        port = parts.port or DEFAULT_PORT_BY_SCHEME.get(parts.scheme)
    except ValueError:
        host = port = None
    if not host or not port:
        log.warning(
            "the URL of the artifact store, %r, has no host or no known port, so it is not checked",
            url,
        )
        return []
    return [
        Endpoint(CheckName.ARTIFACTS, DESCRIPTIONS[CheckName.ARTIFACTS], canonicalize(host), port)
    ]


def _list_master_endpoints(
    cluster: ClusterContext, cluster_pillar: Mapping[str, Any], nodes: Sequence[NodeObject]
) -> list[Endpoint]:
    """Return where a new minion will connect to the Salt master."""
    ports = [int(cluster.opts[key]) for key in ("publish_port", "ret_port")]
    address = (cluster_pillar.get("bootstrap") or {}).get("address")
    if not address:
        service_endpoints = _list_service_endpoints(cluster, CheckName.SALT_MASTER)
        # The Service also exposes salt-api, which minions do not use.
        minion_endpoints = [endpoint for endpoint in service_endpoints if endpoint.port in ports]
        if minion_endpoints:
            return minion_endpoints
        address = next(iter(_collect_role_addresses(nodes, roles.BOOTSTRAP).values()), None)
    if not address:
        return []
    host = canonicalize(str(address))
    return [
        Endpoint(CheckName.SALT_MASTER, DESCRIPTIONS[CheckName.SALT_MASTER], host, port)
        for port in ports
    ]


def _list_service_endpoints(cluster: ClusterContext, check: CheckName) -> list[Endpoint]:
    endpoints = []
    # The cluster's Services do not depend on the version that a new node is declared with.
    for profile in ALL_PROFILES:
        service = profile.endpoint_services.get(check)
        for each in cluster.kube.endpoint_slices(SYSTEM_NAMESPACE, service) if service else ():
            ports = [int(entry["port"]) for entry in each.get("ports") or () if entry.get("port")]
            for address in health.list_ready_addresses(each):
                endpoints += [Endpoint(check, DESCRIPTIONS[check], address, port) for port in ports]
    return endpoints
