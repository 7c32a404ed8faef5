"""Collect the facts of the existing cluster once: from the API, the master's keys and its cache.

Roles never come from data that minions report; their MACs are only compared.

The endpoints that a new host connects to: API servers, the artifact store, the Salt master.

Test whether existing etcd members reach the new ones. Their minions connect while the probes
listen on the new hosts. A member whose minion gives no answer is left out: its result is unknown.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.clients.salt.fingerprint import compute_fingerprint
from metalk8s_expand.clients.salt.keys import Keys
from metalk8s_expand.clients.salt.master import (
    read_extension_options,
    read_master_finger,
    read_master_key,
)
from metalk8s_expand.clients.salt.minions import Minions
from metalk8s_expand.clients.salt.pillar import read_master_pillar
from metalk8s_expand.clients.salt.saltenv import (
    LISTS_FILE,
    SaltenvLists,
    format_saltenv,
    parse_lists,
)
from metalk8s_expand.cluster import roster
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config import cluster_values
from metalk8s_expand.config.cluster_values import ClusterConfiguration
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.config.sources import read_cluster_configuration
from metalk8s_expand.errors import SettingsError, UnreachableError
from metalk8s_expand.nodes import health, roles, termination
from metalk8s_expand.nodes.address_conflicts import Owner
from metalk8s_expand.nodes.manifest import VERSION_LABEL
from metalk8s_expand.nodes.node_addresses import get_internal_ip
from metalk8s_expand.parsing.addresses import canonicalize
from metalk8s_expand.preflight.checks.context import ClusterFacts, Endpoint, ExistingNode

log = logging.getLogger(__name__)


# The preflight checks that the endpoints belong to.
API = "api"
ARTIFACTS = "artifacts"
MASTER = "salt-master"
TITLES = {ARTIFACTS: "artifact store", MASTER: "Salt master"}
API_PORT = 6443
SCHEMES = {"http": 80, "https": 443}
# MetalK8s's minions take their endpoints from these Services.
NAMESPACE = "kube-system"
SERVICES = {ARTIFACTS: "repositories", MASTER: "salt-master"}
# The address kinds of a Node that hold IP addresses.
ADDRESSES = ("InternalIP", "ExternalIP")


def list_endpoints(
    world: ClusterContext,
    described: Mapping[str, Any],
    nodes: Sequence[NodeObject],
    lists: Iterable[SaltenvLists],
) -> tuple[Endpoint, ...]:
    """Return all endpoints that the cluster's description and its Nodes give.

    The description is the pillar ``metalk8s:cluster``. ``lists`` are those of MetalK8s's saltenvs.
    """
    # An API server that is down is no problem of a new host.
    ready = [item for item in nodes if not health.find_ready_problems(item)]
    api_servers = [
        Endpoint(API, f"API server of {name}", address, API_PORT)
        for name, address in _addresses(ready, roles.MASTER).items()
    ]
    # MetalK8s's package repository is on the bootstrap node, and its Service may be missing.
    ports = dict.fromkeys(one.repository_port for one in lists if one.repository_port)
    artifacts = list(_artifacts(world, described)) or [
        Endpoint(ARTIFACTS, "package repository", address, port)
        for address in _addresses(nodes, roles.BOOTSTRAP).values()
        for port in ports
    ]
    return (*api_servers, *artifacts, *_master(world, described, nodes))


def _addresses(nodes: Iterable[NodeObject], role: str) -> dict[str, str]:
    """Return the addresses of the Nodes that carry a role, by name."""
    return {
        get_name(item): address
        for item in nodes
        if roles.format_label_key(role) in get_labels(item) and (address := get_internal_ip(item))
    }


def _artifacts(world: ClusterContext, described: Mapping[str, Any]) -> Iterator[Endpoint]:
    """Return the store from the master's configuration, the description or MetalK8s's Service."""
    configured = read_extension_options(world.opts).get("artifacts")
    url = configured or (described.get("artifacts") or {}).get("url")
    if not url:
        yield from _service(world, ARTIFACTS)
        return
    try:
        parts = urlsplit(str(url))
        host, port = parts.hostname, parts.port or SCHEMES.get(parts.scheme)
    except ValueError:
        host = port = None
    if host and port:
        yield Endpoint(ARTIFACTS, TITLES[ARTIFACTS], canonicalize(host), port)
    else:
        log.warning(
            "the URL of the artifact store, %r, has no host or no known port, so it is not checked",
            url,
        )


def _master(
    world: ClusterContext, described: Mapping[str, Any], nodes: Sequence[NodeObject]
) -> Iterator[Endpoint]:
    """Return the address of the minion role, or of MetalK8s's Service, or of the bootstrap Node."""
    address = (described.get("bootstrap") or {}).get("address")
    # The Service has the port of salt-api too, which no minion uses.
    ports = [int(world.opts[key]) for key in ("publish_port", "ret_port")]
    behind = () if address else [one for one in _service(world, MASTER) if one.port in ports]
    address = address or next(iter(_addresses(nodes, roles.BOOTSTRAP).values()), "")
    if behind or not address:
        yield from behind
        return
    for port in ports:
        yield Endpoint(MASTER, TITLES[MASTER], canonicalize(str(address)), port)


def _service(world: ClusterContext, check: str) -> Iterator[Endpoint]:
    """Return the endpoints of a MetalK8s Service, if it exists."""
    query = {"labelSelector": f"kubernetes.io/service-name={SERVICES[check]}"}
    for item in world.kube.listed(
        f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices", query
    ):
        ports = [int(entry["port"]) for entry in item.get("ports") or () if entry.get("port")]
        for address in health.list_ready_addresses(item):
            for port in ports:
                yield Endpoint(check, TITLES[check], address, port)


def collect_cluster_facts(
    world: ClusterContext, settings: Settings, names: Iterable[str] | None = None
) -> ClusterFacts:
    """Return all cluster facts, from one list of the Nodes.

    Facts that cannot be determined stay empty, and their checks report it. The function looks up
    minion keys for these names, by default for all declared nodes.
    """
    items = world.kube.nodes()
    described = _described(world, items)
    known = _configuration(world, settings, described)
    version = world.version(items)
    if version:
        known = known.with_value(cluster_values.VERSION, version)
    key = read_master_key(world.opts)
    names = list(settings.nodes if names is None else names)
    minion_keys = Keys(world.opts).public_keys(names)
    lists, unreadable_versions = _lists(world, settings, names)
    # The host of a terminating Node may be reset already, which is no problem of a new host.
    remaining = [item for item in items if not termination.is_terminating(item)]
    return ClusterFacts(
        nodes=_neighbours(world, items, settings.nodes),
        endpoints=list_endpoints(world, described, remaining, lists.values()),
        etcd_peers=_addresses(remaining, roles.ETCD),
        keys={name: compute_fingerprint(known_key) for name, known_key in minion_keys.items()},
        master_key=compute_fingerprint(key) if key else "",
        master_finger=read_master_finger(world.opts) if key else "",
        pre_flight=roster.locate_pre_flight_script(world.opts),
        version=known.single(cluster_values.VERSION),
        pod_cidr=settings.pod_cidr or known.single(cluster_values.POD) or None,
        service_cidr=settings.service_cidr or known.single(cluster_values.SERVICE) or None,
        control_plane=known.items(cluster_values.CONTROL_PLANE),
        workload_plane=known.items(cluster_values.WORKLOAD_PLANE),
        lists=lists,
        accepts_swap=(described.get("kubelet") or {}).get("failSwapOn") is False,
        unreadable_versions=unreadable_versions,
        architecture=_get_architecture(items),
        workload_mtu=int(known.single(cluster_values.WORKLOAD_MTU) or 0) or None,
        has_proxy=any(known.items(cluster_values.PROXIES[key]) for key in ("http", "https")),
    )


def _get_architecture(nodes: Iterable[NodeObject]) -> str:
    """Return the architecture that the bootstrap node's kubelet reports, or an empty string."""
    for item in nodes:
        if roles.format_label_key(roles.BOOTSTRAP) in get_labels(item):
            info = (item.get("status") or {}).get("nodeInfo") or {}
            return str(info.get("architecture") or "")
    return ""


def _lists(
    world: ClusterContext, settings: Settings, names: Sequence[str]
) -> tuple[dict[str, SaltenvLists], frozenset[str]]:
    """Return what MetalK8s refuses on these nodes, by version, and the unreadable versions."""
    by_version = {}
    unreadable = set()
    versions = {settings.nodes[name].version for name in names if name in settings.nodes}
    for version in sorted(versions):
        try:
            document = world.files.document(LISTS_FILE, format_saltenv(version))
        except UnreachableError as error:
            log.warning("the lists of MetalK8s %s are unknown: %s", version, error.message)
            unreadable.add(version)
            continue
        if document is not None:
            by_version[version] = parse_lists(document)
    return by_version, frozenset(unreadable)


def _neighbours(
    world: ClusterContext, items: Sequence[NodeObject], declared: Collection[str]
) -> dict[str, ExistingNode]:
    macs = {}
    workload_addresses = {}
    for name, grains in Minions(world.opts).grains(map(get_name, items)):
        interfaces = grains.get("hwaddr_interfaces")
        if isinstance(interfaces, Mapping):
            macs[name] = tuple(str(mac).lower() for mac in interfaces.values())
        own_grains = grains.get("metalk8s")
        if isinstance(own_grains, Mapping):
            workload_addresses[name] = str(own_grains.get("workload_plane_ip") or "")
    neighbours = {}
    for item in items:
        name, status = get_name(item), item.get("status") or {}
        info = status.get("nodeInfo") or {}
        listed = status.get("addresses") or ()
        neighbours[name] = ExistingNode(
            name=name,
            addresses=tuple(
                canonicalize(str(entry["address"]))
                for entry in listed
                if entry.get("type") in ADDRESSES
            ),
            machine_id=str(info.get("machineID") or ""),
            product_uuid=str(info.get("systemUUID") or ""),
            macs=macs.get(name, ()),
            version=get_labels(item).get(VERSION_LABEL, ""),
            deployed=health.is_deployed(item),
            state=Owner.from_node(item, declared),
            workload_address=workload_addresses.get(name, ""),
        )
    return neighbours


def _configuration(
    world: ClusterContext, settings: Settings, described: Mapping[str, Any]
) -> ClusterConfiguration:
    """Return the cluster's configuration, as far as its sources are readable.

    A declaration that was completed has it: the pillar of thousands of nodes takes seconds.
    """
    try:
        known = settings.cluster or read_cluster_configuration(world.opts)
    except SettingsError as error:
        log.warning("the configuration of the cluster is unknown: %s", error)
        known = ClusterConfiguration()
    return known.with_fallback(cluster_values.parse_description(described, "the bootstrap node"))


def _described(world: ClusterContext, items: Sequence[NodeObject]) -> Mapping[str, Any]:
    """Return the cluster's description in the pillar of the bootstrap node's minion, if any."""
    label = roles.format_label_key(roles.BOOTSTRAP)
    bootstrap = next((get_name(item) for item in items if label in get_labels(item)), None)
    if bootstrap is None:
        return {}
    try:
        pillar = read_master_pillar(world.opts, bootstrap)
    except SettingsError as error:
        log.warning("the facts of the cluster are unknown: %s", error)
        return {}
    description = (pillar.get("metalk8s") or {}).get("cluster")
    return description if isinstance(description, Mapping) else {}
