"""Build the pillar of one minion: its roles and their secrets, the control plane's addresses.

Roles come from the declaration. For an undeclared node they come from the role labels of its Node
object, which NodeRestriction protects. They never come from grains or annotations, which a host
writes itself.

Collect the data that ``deploy_node`` and ``renew_certificates`` render with.
"""

from __future__ import annotations

import ipaddress
import json
import logging
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from metalk8s_expand.certificates import signing_policies, x509
from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.clients.salt import cache
from metalk8s_expand.clients.salt.master import get_configured_id
from metalk8s_expand.clients.salt.minions import Minions
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config.sources import read_valid_declaration
from metalk8s_expand.errors import SettingsError, UnreachableError
from metalk8s_expand.nodes import health, roles, ssh_annotations
from metalk8s_expand.nodes.heartbeats import read_renewal
from metalk8s_expand.nodes.node_addresses import get_internal_ip
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.parsing import addresses, scalars
from metalk8s_expand.parsing.addresses import Address, is_ipv6
from metalk8s_expand.standalone import secret_files

log = logging.getLogger(__name__)


# All API servers share them: otherwise one cannot read the tokens and stored Secrets of another.
# The container of MetalK8s's master sees nothing of /etc/kubernetes but pki.
SHARED_SECRETS = {"sa_key": "pki/sa.key", "encryption": "pki/encryption.conf"}
# Where masters outside of a container have it.
OLDER_SECRETS = {"encryption": "encryption.conf"}
AUTHORITIES = {
    "kubernetes": "pki/ca.crt",
    "etcd": "pki/etcd/ca.crt",
    "front_proxy": "pki/front-proxy-ca.crt",
}
API_PORT = signing_policies.PORTS["apiserver"]
# The parts that are unknown without the API.
OF_THE_API = ("api_servers", "etcd_members")
# Salt sets this key while it works for salt-ssh.
OVER_SSH = "_ssh_version"
MASTER_KEYS = "/etc/salt/pki/master"
DAY_S = 86_400
# The address at which the master has seen each undeclared Node, by the UID of the Node.
SEEN = "addresses.json"
CONTROL_PLANE = frozenset(roles.format_label_keys((roles.MASTER, roles.ETCD, roles.BOOTSTRAP)))


ARCHIVE = "salt-minion.tar"


@dataclass(frozen=True)
class PillarHost:
    """The data of a host of the cluster that pillars use."""

    name: str
    address: str
    roles: tuple[str, ...]
    taints: tuple[Mapping[str, object], ...] = field(default_factory=tuple)

    def as_dict(self) -> dict[str, Any]:
        return {
            "name": self.name,
            "address": self.address,
            "roles": list(self.roles),
            "taints": [dict(taint) for taint in self.taints],
        }


def compile_pillar(
    opts: Mapping[str, Any], minion: str, master_id: str | None, kubeconfig: str
) -> dict[str, Any]:
    """Return the pillar data of the minion; see the plugin for the arguments.

    A minion can override its own pillar, so the description of the cluster is that of the master's
    pillar. A mistake in the declaration of one node leaves the data of the others as they are.
    """
    master = master_id or get_configured_id(opts)
    if minion == master:
        return {}
    declared, own, mistake = read_valid_declaration(opts, master)
    cluster = (own.get("metalk8s") or {}).get("cluster")
    if not cluster:
        return {}
    observed, problem = _observed(minion, kubeconfig)
    before = _seen(opts)
    hosts = collect_hosts(cluster, declared.nodes.values(), observed, before)
    _remember(opts, before, observed, hosts)
    if mistake:
        log.error("the pillar of %s is made without the mistakes in it: %s", minion, mistake)
        if minion not in hosts and problem:
            raise SettingsError(
                f"its roles are unknown: {problem}, and the declaration has mistakes",
                node=minion,
                hint="salt-run metalk8s_expand.status shows them",
            )
    registered = [get_name(node_obj) for node_obj in observed]
    data = build_node_pillar(minion, cluster, hosts, registered)
    if data and problem:
        data = without_api(data, problem)
    if OVER_SSH in opts:
        # salt-ssh packs the whole pillar into a file that stays on the host, and the states that it
        # applies need no secret.
        data.get("metalk8s", {}).pop("secrets", None)
    if data:
        keys = secret_files.read_existing(MASTER_KEYS, {"master_public_key": "master.pub"})
        data["metalk8s"].update(keys)
    return data


def parse_observed_host(item: NodeObject) -> PillarHost:
    """Return the host of an undeclared Node object."""
    metadata = item.get("metadata") or {}
    node_roles = roles.parse_roles(metadata.get("labels") or {})
    taints = (item.get("spec") or {}).get("taints") or ()
    own = tuple(taint for taint in taints if roles.is_role_key(taint.get("key")))
    name = str(metadata.get("name", ""))
    declared = (metadata.get("annotations") or {}).get(ssh_annotations.HOST)
    address = get_internal_ip(item) or str(declared or "")
    return PillarHost(name, address, node_roles, own)


def parse_bootstrap_host(bootstrap: Mapping[str, Any]) -> PillarHost:
    """Return the bootstrap node, as the cluster's static pillar describes it."""
    taints = tuple(taint.as_dict() for taint in roles.build_taints(bootstrap.get("taints") or ()))
    address = addresses.canonicalize(str(bootstrap["address"]))
    return PillarHost(str(bootstrap["name"]), address, tuple(bootstrap["roles"]), taints)


def collect_hosts(
    cluster: Mapping[str, Any],
    declared: Iterable[NodeSpec],
    observed: Sequence[NodeObject],
    seen: Mapping[str, str] | None = None,
) -> dict[str, PillarHost]:
    """Return every known host by name.

    The declaration overrides the API, and the description of the bootstrap node too, unless both
    are at the same address. ``seen`` are the addresses of undeclared Nodes before, by UID: if two
    claim one address, the node that had it keeps it.
    """
    bootstrap = parse_bootstrap_host(cluster["bootstrap"])
    trusted = {}
    for node in declared:
        taints = tuple(taint.as_dict() for taint in node.taints)
        trusted[node.name] = PillarHost(node.name, node.address, node.roles, taints)
    namesake = trusted.get(bootstrap.name)
    if namesake is None or namesake.address == bootstrap.address:
        trusted[bootstrap.name] = bootstrap
    others = [host for host in map(parse_observed_host, observed) if host.name not in trusted]
    places = {host.name: _ip(host.address) for host in others}
    before = {get_name(item): (seen or {}).get(_uid(item)) for item in observed}
    holders = {name for name, place in places.items() if before[name] == str(place)}
    claimed, held = Counter(places.values()), Counter(places[name] for name in holders)
    trusted_places = {_ip(host.address) for host in trusted.values()}
    networks = [ipaddress.ip_network(cluster["networks"][key]) for key in ("pod", "service")]
    hosts = {}
    for host in others:
        # A kubelet writes its address itself, and certificates carry it. So it is dropped if it
        # belongs to another host, or to a network of the cluster.
        place = places[host.name]
        is_own = claimed[place] == 1 or (host.name in holders and held[place] == 1)
        is_free = place is not None and not any(place in network for network in networks)
        keeps = is_own and is_free and place not in trusted_places
        hosts[host.name] = replace(host, address=str(place) if keeps else "")
    hosts.update(trusted)
    return hosts


def _uid(node_obj: NodeObject) -> str:
    return str((node_obj.get("metadata") or {}).get("uid", ""))


def _seen(opts: Mapping[str, Any]) -> dict[str, str]:
    """Return the addresses of undeclared Nodes when the master made its last pillar."""
    try:
        seen = json.loads((cache.locate_directory(opts) / SEEN).read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}
    return seen if isinstance(seen, dict) else {}


def _remember(
    opts: Mapping[str, Any],
    before: Mapping[str, str],
    observed: Sequence[NodeObject],
    hosts: Mapping[str, PillarHost],
) -> None:
    """Store the address of each registered Node. A Node without one keeps that of before."""
    if not observed:
        return
    now = {}
    for item in observed:
        uid, host = _uid(item), hosts.get(get_name(item))
        address = (host.address if host else "") or before.get(uid)
        if uid and address:
            now[uid] = address
    if now == before:
        return
    try:
        cache.store_file(str(cache.locate_directory(opts)), SEEN, json.dumps(now, sort_keys=True))
    except OSError as error:
        log.warning("the addresses of the Nodes were not stored: %s", error)


def build_node_pillar(
    minion: str,
    cluster: Mapping[str, Any],
    hosts: Mapping[str, PillarHost],
    registered: Iterable[str],
    kubernetes_directory: str = "/etc/kubernetes",
) -> dict[str, Any]:
    """Return the pillar of one minion; it is empty for a minion that is no node.

    ``registered`` holds the names that the API knows.
    """
    host = hosts.get(minion)
    if host is None:
        return {}
    names = set(registered)
    members = _addresses(hosts.values(), roles.ETCD)
    data: dict[str, Any] = {
        "node": host.as_dict(),
        "certificates": signing_policies.list_paths(host.roles),
        "certificate_contents": signing_policies.describe_certificates(_subject(cluster, host)),
        "ca_server": str(cluster["bootstrap"]["name"]),
        # The endpoint is for the configuration of a proxy.
        "api_servers": [
            {**server, "endpoint": addresses.join_host_port(server["address"], API_PORT)}
            for server in _addresses(hosts.values(), roles.MASTER)
        ],
        "no_proxy": own_hosts(cluster),
        "etcd_members": [item for item in members if item["name"] in names],
        "authorities": secret_files.read_existing(kubernetes_directory, AUTHORITIES),
    }
    # A declared node that only has the name of the bootstrap node is another host.
    is_authority = host == parse_bootstrap_host(cluster["bootstrap"])
    if roles.MASTER in host.roles and not is_authority:
        data["secrets"] = {
            **secret_files.read_existing(kubernetes_directory, OLDER_SECRETS),
            **secret_files.read_existing(kubernetes_directory, SHARED_SECRETS),
        }
    pillar: dict[str, Any] = {"metalk8s": data}
    if is_authority:
        pillar["x509_signing_policies"] = _policies(cluster, hosts.values())
    return pillar


def without_api(data: Mapping[str, Any], reason: str) -> dict[str, Any]:
    """Return the part of a pillar that does not depend on the Nodes.

    It is enough to renew certificates, as those of the API may be the expired ones. States that
    need the other nodes do not render with it.
    """
    limited = {key: value for key, value in data["metalk8s"].items() if key not in OF_THE_API}
    return {**data, "metalk8s": {**limited, "api_error": reason}}


def _ip(text: str) -> Address | None:
    """Return an address that other nodes can reach."""
    try:
        return addresses.parse_address(scalars.address(text))
    except scalars.InvalidValueError:
        return None


def _addresses(hosts: Iterable[PillarHost], role: str) -> list[dict[str, str]]:
    return [
        {"name": host.name, "address": host.address}
        for host in sorted(hosts, key=lambda host: host.name)
        if role in host.roles and host.address
    ]


def own_hosts(cluster: Mapping[str, Any]) -> list[str]:
    """Return the hosts that a node's minion reaches without a proxy: the master and the store.

    Salt compares them with the host of a URL, where an IPv6 address has no brackets.
    """
    store = urlsplit(str((cluster.get("artifacts") or {}).get("url", ""))).hostname
    hosts = [addresses.canonicalize(str(cluster["bootstrap"]["address"])), store]
    return [host for host in dict.fromkeys(hosts) if host]


def _policies(cluster: Mapping[str, Any], hosts: Iterable[PillarHost]) -> dict[str, Any]:
    # Tests use certificates that last minutes.
    days = float(cluster.get("certificate_days", 365))
    # The clock of a host may be set back after the signature. The day stays the same, so that the
    # pillar does not change with each request.
    yesterday = x509.format_utc(Clock().now() - DAY_S).partition("T")[0]
    begin = f"{yesterday} 00:00:00"
    policies: dict[str, Any] = {}
    for host in hosts:
        if host.address:
            policies.update(signing_policies.build_policies(_subject(cluster, host), days, begin))
    return policies


def _subject(cluster: Mapping[str, Any], host: PillarHost) -> signing_policies.Subject:
    """Return the node and the names and addresses of the API for its certificates."""
    networks = cluster["networks"]
    service = str(next(ipaddress.ip_network(networks["service"]).hosts()))
    domain = networks.get("domain", "cluster.local")
    names = tuple(
        f"kubernetes{tail}" for tail in ("", ".default", ".default.svc", f".default.svc.{domain}")
    )
    return signing_policies.Subject(host.name, host.address, host.roles, names, (service,))


def _observed(minion: str, kubeconfig: str) -> tuple[list[NodeObject], str]:
    """Return the registered Nodes, and why they are unknown if the API does not answer."""
    if not Path(kubeconfig).exists():
        return [], ""
    try:
        return Kube.from_kubeconfig(kubeconfig).nodes(), ""
    except UnreachableError as error:
        log.error("the pillar of %s is made without the API: %s", minion, error)
        return [], error.message


def build_deployment_data(
    cluster: ClusterContext, name: str, described: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the data that renders the deployment of one node; see the execution module.

    ``described`` is the description of the cluster in the master's pillar.
    """
    node = cluster.node(name)
    nodes = cluster.kube.nodes()
    last_renewal = read_renewal(cluster.kube, name)
    node_roles = [role for role in (roles.ETCD, roles.MASTER) if role in node.roles]
    return {
        "ca_server": _ca_server(nodes),
        "roles": [f"metalk8s.roles.{role}" for role in node_roles],
        "minion": _minion(name, described),
        "heartbeat": last_renewal,
        # The SLS of earlier versions updates the API proxies of these nodes by itself.
        "proxies": [
            get_name(node_obj)
            for node_obj in nodes
            if roles.MASTER in node.roles and not health.find_ready_problems(node_obj)
        ],
    }


def _minion(name: str, described: Mapping[str, Any]) -> dict[str, Any]:
    """Return Salt's archive and the options of the node's minion, without its saltenv."""
    artifacts = described.get("artifacts")
    if not artifacts:
        return {}
    master = addresses.canonicalize(str(described["bootstrap"]["address"]))
    configuration = {
        "id": name,
        "master": master,
        # The runner accepts the key before the minion's first connection. After that of a
        # reinstalled master, the minion asks again this often, in seconds.
        "acceptance_wait_time": 1,
        "acceptance_wait_time_max": 0,
        # Overrides proxy_host of minion.d for the hosts of the cluster.
        "no_proxy": own_hosts(described),
        # Roles come from the pillar, and grains are read once for each job.
        "grains_cache": False,
        "features": {"x509_v2": True},
        "log_level": "error",
        "log_level_logfile": "info",
    }
    if is_ipv6(master):
        # The minion looks for an IPv4 address otherwise.
        configuration["ipv6"] = True
    archive = {"url": f"{artifacts['url']}/{ARCHIVE}", "sha256": artifacts["sha256"][ARCHIVE]}
    return {"archive": archive, "configuration": configuration}


def build_renewal_data(cluster: ClusterContext, name: str | None = None) -> dict[str, Any]:
    """Return the nodes whose certificates are renewed, in order; see the execution module.

    One job finds the minions that do not answer, so that no batch waits for them.

    Raises SettingsError if ``name`` is not the name of a deployed Node.
    """
    nodes = cluster.kube.nodes()
    authority = _ca_server(nodes)
    deployed = [
        node_obj
        for node_obj in nodes
        if health.is_deployed(node_obj) and name in (None, get_name(node_obj))
    ]
    if name is not None and not deployed:
        raise SettingsError(
            "there is no deployed Node of this name", node=name, hint="check the name"
        )
    answers = Minions(cluster.opts).ask(map(get_name, deployed), "test.ping", [])
    names = sorted(map(get_name, deployed), key=lambda name: (name != authority, name))
    there = [name for name in names if answers.get(name) is True]
    members = {get_name(item) for item in deployed if CONTROL_PLANE.intersection(get_labels(item))}
    return {
        "ca_server": authority,
        "control_plane": [name for name in there if name in members],
        "others": [name for name in there if name not in members],
        "absent": sorted(set(names).difference(there)),
    }


def _ca_server(nodes: Sequence[NodeObject]) -> str:
    """Return the minion that signs certificates."""
    authorities = [
        get_name(item)
        for item in nodes
        if roles.format_label_key(roles.BOOTSTRAP) in get_labels(item)
    ]
    if not authorities:
        raise SettingsError(
            "no Node has the bootstrap role, so no CA can sign certificates",
            hint=f"label the Node of the CA with {roles.format_label_key(roles.BOOTSTRAP)}",
        )
    return authorities[0]
