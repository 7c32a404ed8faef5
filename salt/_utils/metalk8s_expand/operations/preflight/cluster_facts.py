"""Collect what the checks need to know about the existing cluster. Unknown facts stay empty.

The sources are the API server, and the Salt master's keys, pillar and cache of grains. Minions are
not trusted: their grains only serve to find duplicate addresses and peers, and never give a role.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import Any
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
from metalk8s_expand.cluster.nodes import health, node_addresses, roles, termination
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.cluster.nodes.presence import ConflictingNode
from metalk8s_expand.cluster.nodes.spec import NodeSpec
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
from metalk8s_expand.platform.salt.in_process.master import get_python_version
from metalk8s_expand.platform.salt.in_process.ssh import list_compiled_files
from metalk8s_expand.platform.salt.master import read_extension_options, read_master_fingerprint
from metalk8s_expand.platform.salt.minions import Minions
from metalk8s_expand.platform.salt.pillar import read_master_pillar
from metalk8s_expand.runs.journal.reader import read_journal

log = logging.getLogger(__name__)

# From this version of Kubernetes on, the kubelet's option failCgroupV1 is true by default.
FAIL_CGROUP_V1_SINCE = (1, 35)
DEFAULT_PORTS = {"http": 80, "https": 443}


def collect_cluster_facts(
    cluster: ClusterContext,
    settings: Settings,
    names: Iterable[str] | None = None,
    snapshot: ClusterSnapshot | None = None,
) -> ClusterFacts:
    """Collect the facts for the nodes in ``names``, or for all declared ones."""
    names = list(settings.nodes if names is None else names)
    selected = [settings.nodes[name] for name in names if name in settings.nodes]
    # A query of etcd waits for dead members, so workers do without it.
    needs_etcd = any(node.is_control_plane for node in selected)
    snapshot = snapshot or read_snapshot(cluster, None if needs_etcd else ())
    members = (snapshot.members or ()) if needs_etcd else ()
    nodes = list(snapshot.nodes.values())
    # The host of a terminating Node may already be reset, so new hosts need not reach it.
    active = [node for node in nodes if not termination.is_terminating(node)]
    bootstrap = next(iter(snapshot.select_nodes(roles.BOOTSTRAP)), None)
    bootstrap_info = _get_mapping(bootstrap, "status", "nodeInfo")
    pillar = _read_pillar(cluster, get_name(bootstrap)) if bootstrap else {}
    description = _get_mapping(pillar, "metalk8s", "cluster")
    kubelet = _get_mapping(description, "kubelet")
    config = _read_configuration(cluster, settings, description)
    if version := cluster.version(nodes):
        config = config.with_value(cluster_values.VERSION, version)
    keys = cluster.keys().public_keys(name for name in names if name != snapshot.removed)
    profiles, unreadable_versions = _read_profiles(cluster, selected)
    added_roles = _find_added_roles(cluster, snapshot, selected)
    minions = cluster.minions()
    return ClusterFacts(
        nodes={get_name(node): _describe_node(node, minions, settings) for node in nodes},
        endpoints=(
            *_list_api_servers(active),
            *_list_artifact_stores(cluster, description, active, profiles.values()),
            *_list_salt_masters(cluster, description, active),
        ),
        etcd_peers=_find_etcd_peers(active, members),
        down_members=frozenset(member.name for member in members if member.healthy is None),
        keys={name: compute_fingerprint(key) for name, key in keys.items()},
        unaccepted_minions=frozenset(name for name in keys if not cluster.keys().is_verified(name)),
        master_key=read_master_fingerprint(cluster.opts),
        master_python=get_python_version(),
        compiled_files=list_compiled_files(str(cluster.opts.get("thin_extra_mods") or "")),
        pre_flight=roster.locate_pre_flight_script(cluster.opts),
        version=config.single(cluster_values.VERSION),
        pod_cidr=settings.pod_cidr or config.single(cluster_values.POD) or None,
        service_cidr=settings.service_cidr or config.single(cluster_values.SERVICE) or None,
        control_plane=config.items(cluster_values.CONTROL_PLANE),
        workload_plane=config.items(cluster_values.WORKLOAD_PLANE),
        workload_mtu=int(config.single(cluster_values.WORKLOAD_MTU) or 0) or None,
        has_proxy=any(config.items(cluster_values.PROXIES[key]) for key in ("http", "https")),
        profiles=profiles,
        unreadable_versions=unreadable_versions,
        architecture=bootstrap_info.get("architecture") or "",
        kubelet_options=kubelet,
        accepts_swap=kubelet.get("failSwapOn") is False,
        refuses_cgroup_v1=bool(kubelet.get("failCgroupV1", _needs_cgroup_v2(bootstrap_info))),
        resolv_conf=kubelet.get("resolvConf"),
        lacks_dns_upstream=bool(description) and not description.get("dns_upstream"),
        added_roles=added_roles,
        host_ports={
            name: _list_host_ports(cluster, name) for name in added_roles if name in snapshot.nodes
        },
        wiped_node=snapshot.removed if snapshot.wiped_node else None,
        preparations=prepared_hosts.read(cluster, snapshot.nodes, removed=snapshot.removed),
    )


def _get_mapping(data: object, *keys: str) -> Mapping[str, Any]:
    """Return a nested mapping, or an empty one: pillars and grains can have any shape."""
    for key in keys:
        data = data.get(key) if isinstance(data, Mapping) else None
    return data if isinstance(data, Mapping) else {}


def _read_pillar(cluster: ClusterContext, minion_id: str | None = None) -> Mapping[str, Any]:
    try:
        return read_master_pillar(cluster.opts, minion_id)
    except SettingsError as error:
        log.warning("the facts of the cluster are unknown: %s", error)
        return {}


def _read_configuration(
    cluster: ClusterContext, settings: Settings, description: Mapping[str, Any]
) -> ClusterConfiguration:
    fallback = cluster_values.parse_description(description, "the bootstrap node")
    try:
        # Rendering the pillar again takes seconds with many nodes.
        config = settings.cluster or read_cluster_configuration(cluster.opts)
    except SettingsError as error:
        log.warning("the configuration of the cluster is unknown: %s", error)
        return fallback
    return config.with_fallback(fallback)


def _read_profiles(
    cluster: ClusterContext, nodes: Sequence[NodeSpec]
) -> tuple[dict[str, HostProfile], frozenset[str]]:
    """Return the profile of each of the nodes' versions, and the versions that are unreadable."""
    read_pillar = cache(lambda: _read_pillar(cluster))
    profiles, unreadable = {}, set()
    for version in sorted({node.version for node in nodes}):
        try:
            deployment = resolve_deployment(cluster, version)
            # The rest of the profile applies even if the requirements cannot be read.
            profiles[version] = deployment.host_profile
            requirements = deployment.read_host_requirements(cluster, version, read_pillar)
            profiles[version] = replace(deployment.host_profile, requirements=requirements)
        except UnreachableError as error:
            log.warning("the host requirements of %s are unknown: %s", version, error.message)
            unreadable.add(version)
    return profiles, frozenset(unreadable)


def _needs_cgroup_v2(node_info: Mapping[str, Any]) -> bool:
    match = re.match(r"v(\d{1,4})\.(\d{1,4})", node_info.get("kubeletVersion") or "")
    return match is not None and (int(match[1]), int(match[2])) >= FAIL_CGROUP_V1_SINCE


def _describe_node(node: NodeObject, minions: Minions, settings: Settings) -> ExistingNode:
    name = get_name(node)
    grains = dict(minions.grains([name])).get(name)
    info = _get_mapping(node, "status", "nodeInfo")
    calico_addresses = tuple(node_addresses.list_calico_addresses(node))
    paths = filter(None, (profile.workload_address_grain for profile in ALL_PROFILES))
    recorded = [_get_mapping(grains, grain).get(key) for grain, key in paths]
    return ExistingNode(
        name=name,
        addresses=tuple(
            canonicalize(str(entry["address"]))
            for entry in _get_mapping(node, "status").get("addresses") or ()
            if entry.get("type") in ("InternalIP", "ExternalIP")
        ),
        machine_id=info.get("machineID") or "",
        product_uuid=info.get("systemUUID") or "",
        macs=tuple(str(mac).lower() for mac in _get_mapping(grains, "hwaddr_interfaces").values()),
        version=get_labels(node).get(VERSION_LABEL, ""),
        deployed=health.is_deployed(node),
        state=ConflictingNode.from_node(node, settings.nodes),
        workload_address=str(next(filter(None, [*recorded, *calico_addresses]), "")),
        calico_addresses=calico_addresses,
    )


def _find_added_roles(
    cluster: ClusterContext, snapshot: ClusterSnapshot, nodes: Sequence[NodeSpec]
) -> dict[str, tuple[str, ...]]:
    """Return the roles that are new to the running host of each node."""
    read_record = cache(lambda: read_journal(cluster.kube))
    added_roles = {}
    for node in nodes:
        node_obj = snapshot.nodes.get(node.name, snapshot.wiped_node)
        if node_obj and (added := health.list_added_roles(node, node_obj)):
            # An unfinished rollback has removed the labels, but not yet the files.
            record = read_record()
            begun = record.get_role_addition(node_obj) if record else None
            added_roles[node.name] = roles.subtract_core_roles(added, begun.roles if begun else ())
    return added_roles


def _list_host_ports(cluster: ClusterContext, name: str) -> list[HostPort]:
    return [
        HostPort(port.get("hostIP", ""), port["hostPort"], drain_rules.format_pod_name(pod))
        for pod in cluster.kube.list_cached_pods(name)
        # A Pod in the host's network has real sockets.
        if not drain_rules.has_finished(pod) and not pod["spec"].get("hostNetwork")
        for container in pod["spec"].get("containers") or ()
        for port in container.get("ports") or ()
        if port.get("hostPort") and port.get("protocol", "TCP") == "TCP"
    ]


def _find_addresses(nodes: Iterable[NodeObject], role: str) -> dict[str, str]:
    return {
        get_name(node): address
        for node in nodes
        if roles.has_role(node, role) and (address := node_addresses.get_internal_ip(node))
    }


def _find_etcd_peers(nodes: Sequence[NodeObject], members: Sequence[Member]) -> dict[str, str]:
    """Return the addresses of the members that a new one must reach, by node name."""
    peers = _find_addresses(nodes, roles.ETCD)
    if not members:
        return peers
    voters = quorum.list_voters(members)
    owners = node_addresses.collect_node_addresses({}, [n for n in nodes if get_name(n) in peers])
    # A partly removed or added node has the label but no voter, and a voter outlives its Node.
    peers = {name: each for name, each in peers.items() if find_by_node(voters, name, owners)}
    for voter in find_unclaimed(voters, owners):
        if voter.name and voter.addresses:
            peers.setdefault(voter.name, voter.addresses[0])
    return peers


def _list_api_servers(nodes: Sequence[NodeObject]) -> list[Endpoint]:
    # A new host is not to blame for an API server that is down.
    ready = [node for node in nodes if not health.find_ready_problems(node)]
    return [
        Endpoint(CheckName.API, f"API server of {name}", address, API_PORT)
        for name, address in _find_addresses(ready, roles.MASTER).items()
    ]


def _list_artifact_stores(
    cluster: ClusterContext,
    description: Mapping[str, Any],
    nodes: Sequence[NodeObject],
    profiles: Iterable[HostProfile],
) -> list[Endpoint]:
    """Locate the HTTP server from which hosts download the cluster's software."""
    url = read_extension_options(cluster.opts).get("artifacts")
    url = url or _get_mapping(description, "artifacts").get("url")
    found = _parse_url(str(url)) if url else list(_query_service(cluster, CheckName.ARTIFACTS))
    if not found:
        # The package repository runs on the bootstrap node, even if its Service is missing.
        ports = dict.fromkeys(profile.requirements.repository_port for profile in profiles)
        hosts = _find_addresses(nodes, roles.BOOTSTRAP).values()
        found = [(host, port) for host in hosts for port in ports if port]
    return [Endpoint(CheckName.ARTIFACTS, "artifact store", host, port) for host, port in found]


def _parse_url(url: str) -> list[tuple[str, int]]:
    with suppress(ValueError):
        parts = urlsplit(url)
        if parts.hostname and (port := parts.port or DEFAULT_PORTS.get(parts.scheme)):
            return [(canonicalize(parts.hostname), port)]
    log.warning("the URL of the artifact store has no host or no known port, so it is not checked")
    return []


def _list_salt_masters(
    cluster: ClusterContext, description: Mapping[str, Any], nodes: Sequence[NodeObject]
) -> list[Endpoint]:
    ports = [int(cluster.opts[key]) for key in ("publish_port", "ret_port")]
    address = _get_mapping(description, "bootstrap").get("address")
    served = () if address else _query_service(cluster, CheckName.SALT_MASTER)
    # The Service also exposes salt-api, which minions do not use.
    found = [(host, port) for host, port in served if port in ports]
    address = address or next(iter(_find_addresses(nodes, roles.BOOTSTRAP).values()), None)
    if address and not found:
        found = [(canonicalize(str(address)), port) for port in ports]
    return [Endpoint(CheckName.SALT_MASTER, "Salt master", host, port) for host, port in found]


def _query_service(cluster: ClusterContext, check: CheckName) -> Iterator[tuple[str, int]]:
    # The cluster's Services do not depend on the version that a new node is declared with.
    for service in filter(None, (profile.endpoint_services.get(check) for profile in ALL_PROFILES)):
        for each in cluster.kube.endpoint_slices(SYSTEM_NAMESPACE, service):
            ports = [int(entry["port"]) for entry in each.get("ports") or () if entry.get("port")]
            yield from (
                (host, port) for host in health.list_ready_addresses(each) for port in ports
            )
