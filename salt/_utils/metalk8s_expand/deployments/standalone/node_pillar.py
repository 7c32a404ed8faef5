"""Build the external pillar of a minion: its roles, its secrets and the control plane's addresses.

The pillar of the CA minion also contains the signing policies for all nodes.
"""

from __future__ import annotations

import ipaddress
import json
import logging
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypedDict

from metalk8s_expand.cluster.certificates import signing_policies, x509
from metalk8s_expand.cluster.certificates.expiry import DAY_S
from metalk8s_expand.cluster.certificates.signing_policies import CertificateContents
from metalk8s_expand.cluster.config.sources import read_valid_declaration
from metalk8s_expand.cluster.nodes import health, roles, ssh_annotations, termination
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip, list_internal_ips
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.standalone.cluster_description import (
    ClusterDescription,
    get_master_address,
    list_no_proxy_hosts,
)
from metalk8s_expand.deployments.standalone.host import secret_files
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import SettingsError, UnreachableError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import (
    NodeObject,
    get_annotations,
    get_labels,
    get_name,
    get_taints,
    get_uid,
)
from metalk8s_expand.platform.messages import Hint, build_command
from metalk8s_expand.platform.parsing import addresses, scalars
from metalk8s_expand.platform.parsing.addresses import Address
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.platform.salt.master import get_configured_id

log = logging.getLogger(__name__)


# All API servers need the same secrets, or one could not read the tokens and Secrets written by
# another. They are read from pki/, the only part of /etc/kubernetes that MetalK8s mounts into the
# Salt master's container.
SHARED_SECRETS = {"sa_key": "pki/sa.key", "encryption": "pki/encryption.conf"}
# Where a Salt master that does not run in a container may find them instead.
_FALLBACK_SECRETS = {"encryption": "encryption.conf"}
CA_CERTIFICATE_PATHS = {
    "kubernetes": "pki/ca.crt",
    "etcd": "pki/etcd/ca.crt",
    "front_proxy": "pki/front-proxy-ca.crt",
}
_API_SERVER_PORT = signing_policies.PORTS["apiserver"]
_MASTER_PKI_DIRECTORY = "/etc/salt/pki/master"
# Salt adds this key to its options when it compiles a pillar for salt-ssh.
_SALT_SSH_OPTION = "_ssh_version"

# A file in the master's cache with the last accepted address of each Node, by UID.
_KNOWN_ADDRESSES_FILE = "addresses.json"


class NodeAddressData(TypedDict):
    name: str
    address: str


class ApiServerData(NodeAddressData):
    # ``host:port``, for the configuration of each node's API proxy.
    endpoint: str


class NodePillarData(TypedDict, total=False):
    node: HostData
    # The path of each certificate without the file extension, by purpose.
    certificates: dict[str, str]
    certificate_contents: dict[str, CertificateContents]
    # The minion that signs certificates.
    ca_server: str
    api_servers: list[ApiServerData]
    # The hosts that the minion must reach without an HTTP proxy.
    no_proxy: list[str]
    # The etcd nodes that have a Node object.
    etcd_members: list[NodeAddressData]
    # The CA certificates in PEM format.
    authorities: dict[str, str]
    # The content of SHARED_SECRETS. Only for masters with a Node, other than the bootstrap node.
    secrets: dict[str, str]
    master_public_key: str
    # Why the API could not be queried. If set, ``api_servers`` and ``etcd_members`` are absent.
    api_error: str


class NodePillar(TypedDict, total=False):
    """What this project's external pillar gives one minion, for the states that set up its host."""

    metalk8s: NodePillarData
    # Only for the CA minion.
    x509_signing_policies: dict[str, dict[str, object]]


def compile_pillar(
    opts: Mapping[str, Any], minion: str, master_id: str | None, kubeconfig: str
) -> NodePillar:
    """Return the external pillar of a minion, or {} if it is not a node of the cluster.

    ``master_id`` is the ID of the master's pillar, by default from the master's configuration.
    ``kubeconfig`` is used to list the Nodes, whose addresses are saved in the master's cache.

    ``metalk8s:cluster`` is read from the master's pillar, because a minion can override its own.
    An error in one node's entry there does not affect the pillars of the other nodes.
    """
    master = master_id or get_configured_id(opts)
    if minion == master:
        return {}
    settings, master_pillar, declaration_error = read_valid_declaration(opts, master)
    cluster = (master_pillar.get("metalk8s") or {}).get("cluster")
    if not cluster:
        return {}

    registered, api_error = _list_nodes(minion, kubeconfig)
    known_addresses = load_known_addresses(opts)
    hosts = collect_hosts(cluster, settings.nodes.values(), registered, known_addresses)
    save_known_addresses(opts, known_addresses, registered, hosts)
    if declaration_error:
        log.error("the pillar of %s omits invalid declarations: %s", minion, declaration_error)
        if minion not in hosts and api_error:
            raise SettingsError(
                f"its roles are unknown: {api_error}, and the declaration has errors",
                code="node-roles-unknown",
                node=minion,
                hint=Hint("to list the errors: ", build_command("status")),
            )

    pillar = build_node_pillar(minion, cluster, hosts, map(get_name, registered))
    if not pillar:
        log.debug("Minion %r is not among the %d known hosts", minion, len(hosts))
        return {}
    if api_error:
        pillar = omit_api_data(pillar, api_error)
    if _SALT_SSH_OPTION in opts:
        # salt-ssh packs the whole pillar into a file that stays on the host, and the states that it
        # applies need no secrets.
        pillar["metalk8s"].pop("secrets", None)
    keys = secret_files.read_existing(_MASTER_PKI_DIRECTORY, {"master_public_key": "master.pub"})
    if "master_public_key" in keys:
        pillar["metalk8s"]["master_public_key"] = keys["master_public_key"]
    return pillar


def build_node_pillar(
    minion: str,
    cluster: ClusterDescription,
    hosts: Mapping[str, PillarHost],
    registered: Iterable[str],
    kubernetes_directory: str = "/etc/kubernetes",
) -> NodePillar:
    """Build a minion's pillar: its roles, certificates, secrets and control-plane addresses."""
    host = hosts.get(minion)
    if host is None:
        return {}
    registered_names = set(registered)
    subject = _build_subject(cluster, host)
    data: NodePillarData = {
        "node": host.as_dict(),
        "certificates": signing_policies.list_paths(host.roles),
        "certificate_contents": signing_policies.build_expected_contents(subject),
        "ca_server": str(cluster["bootstrap"]["name"]),
        "api_servers": list_api_servers(hosts.values()),
        "no_proxy": list_no_proxy_hosts(cluster),
        "etcd_members": [
            {"name": member.name, "address": member.address}
            for _, member in sorted(hosts.items())
            if roles.ETCD in member.roles and member.address and member.name in registered_names
        ],
        "authorities": secret_files.read_existing(kubernetes_directory, CA_CERTIFICATE_PATHS),
    }

    # The name is not enough: the pillar may list another host under the bootstrap node's name.
    if host == parse_bootstrap_host(cluster):
        return {"metalk8s": data, "x509_signing_policies": _build_policies(cluster, hosts.values())}
    # A prepared host has a minion long before it joins.
    if roles.MASTER in host.roles and minion in registered_names:
        data["secrets"] = {
            **secret_files.read_existing(kubernetes_directory, _FALLBACK_SECRETS),
            **secret_files.read_existing(kubernetes_directory, SHARED_SECRETS),
        }
    return {"metalk8s": data}


def list_api_servers(hosts: Iterable[PillarHost]) -> list[ApiServerData]:
    """Return the deployed and the declared masters, sorted by name."""
    servers: list[ApiServerData] = []
    for host in hosts:
        declared = host.address if roles.MASTER in host.roles else ""
        if address := host.api_server_address or declared:
            endpoint = addresses.join_host_port(address, _API_SERVER_PORT)
            servers.append({"name": host.name, "address": address, "endpoint": endpoint})
    return sorted(servers, key=lambda server: server["name"])


def omit_api_data(pillar: NodePillar, api_error: str) -> NodePillar:
    """Return a copy of a minion's pillar for use while the Kubernetes API is unreachable.

    The lists of API servers and etcd members, which depend on the Nodes, are left out, and
    ``api_error`` is added.

    The rest is enough to renew certificates, which matters because an expired certificate may be
    why the API is down. States that need the other nodes fail to render.
    """
    data = pillar["metalk8s"].copy()
    data.pop("api_servers", None)
    data.pop("etcd_members", None)
    data["api_error"] = api_error
    reduced = pillar.copy()
    reduced["metalk8s"] = data
    return reduced


def _list_nodes(minion: str, kubeconfig: str) -> tuple[list[NodeObject], str | None]:
    """Return the Node objects and None, or no Nodes and an error message if the API is down.

    A missing kubeconfig gives no Nodes and no error. ``minion`` is used only for logging.
    """
    if not Path(kubeconfig).exists():
        return [], None
    try:
        return Kube.from_kubeconfig(kubeconfig).nodes(), None
    except UnreachableError as error:
        log.error("the pillar of %s is compiled without data from the API: %s", minion, error)
        return [], error.message


def _build_policies(
    cluster: ClusterDescription, hosts: Iterable[PillarHost]
) -> dict[str, dict[str, object]]:
    """Return Salt's x509 signing policies, by name, for all hosts that have an address."""
    # Fractions of a day are allowed, for certificates that are valid for minutes in tests.
    days_valid = float(cluster.get("certificate_days", 365))
    # Backdate certificates, in case a host's clock is set back after signing. Rounding down to
    # midnight keeps the pillar from changing with every request.
    yesterday = x509.format_utc(Clock().now() - DAY_S).partition("T")[0]
    not_before = f"{yesterday} 00:00:00"
    policies = {}
    for host in hosts:
        if host.address:
            subject = _build_subject(cluster, host)
            policies.update(signing_policies.build_policies(subject, days_valid, not_before))
    return policies


def _build_subject(cluster: ClusterDescription, host: PillarHost) -> signing_policies.Subject:
    networks = cluster["networks"]
    # The ``kubernetes`` Service has the first address of the Service network.
    service_address = str(next(ipaddress.ip_network(networks["service"]).hosts()))
    domain = networks.get("domain", "cluster.local")
    service_names = (
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        f"kubernetes.default.svc.{domain}",
    )
    return signing_policies.Subject(
        host.name, host.address, host.roles, service_names, (service_address,)
    )


class HostData(TypedDict):
    """A node's own name, address, roles and taints: ``metalk8s:node`` in its minion's pillar."""

    name: str
    address: str
    roles: list[str]
    taints: list[dict[str, object]]


@dataclass(frozen=True)
class PillarHost:
    """A host of the cluster, known from the master's pillar or only from its Node object."""

    name: str
    # The IP address. Empty if it is unknown or cannot be trusted.
    address: str
    roles: tuple[str, ...]
    taints: tuple[Mapping[str, object], ...] = ()
    # Where its Node shows an API server. The declaration may already describe its replacement.
    api_server_address: str = ""

    def as_dict(self) -> HostData:
        return {
            "name": self.name,
            "address": self.address,
            "roles": list(self.roles),
            "taints": [dict(taint) for taint in self.taints],
        }


def collect_hosts(
    cluster: ClusterDescription,
    declared: Iterable[NodeSpec],
    registered: Sequence[NodeObject],
    known_addresses: Mapping[str, str] | None = None,
) -> dict[str, PillarHost]:
    """Merge the bootstrap node, the pillar's node list and the Node objects into hosts by name.

    ``declared`` are the nodes in the pillar, and ``registered`` the Node objects in the API. A
    declared node takes precedence over the Node object of the same name. It also takes precedence
    over a bootstrap node of the same name, unless both have the same address.

    ``known_addresses`` is the result of ``load_known_addresses``. If two undeclared Nodes claim the
    same address, the one that already had it keeps it.

    The roles of an undeclared node come from the labels of its Node, which the NodeRestriction
    admission plugin protects. They never come from grains or annotations, which a host can write.
    """
    bootstrap = parse_bootstrap_host(cluster)
    api_servers = {
        get_name(node_obj): node_obj for node_obj in registered if _is_deployed_master(node_obj)
    }
    trusted_hosts = {}
    for node in declared:
        taints = tuple(taint.as_dict() for taint in node.taints)
        api_server_address = _locate_api_server(node, api_servers.get(node.name))
        trusted_hosts[node.name] = PillarHost(
            node.name, node.address, node.roles, taints, api_server_address
        )
    declared_bootstrap = trusted_hosts.get(bootstrap.name)
    if declared_bootstrap is None or declared_bootstrap.address == bootstrap.address:
        trusted_hosts[bootstrap.name] = bootstrap

    undeclared = [node_obj for node_obj in registered if get_name(node_obj) not in trusted_hosts]
    undeclared_hosts = _collect_undeclared_hosts(
        cluster, undeclared, trusted_hosts.values(), known_addresses or {}
    )
    # A master that is yet to be renamed has lost its address to the new entry, but still serves.
    worker_addresses = {
        host.address for host in trusted_hosts.values() if roles.MASTER not in host.roles
    }
    for name in undeclared_hosts.keys() & api_servers.keys():
        address = get_internal_ip(api_servers[name])
        if address in worker_addresses:
            undeclared_hosts[name] = replace(undeclared_hosts[name], api_server_address=address)
    return {**undeclared_hosts, **trusted_hosts}


def parse_bootstrap_host(cluster: ClusterDescription) -> PillarHost:
    bootstrap = cluster["bootstrap"]
    taints = roles.build_taints(bootstrap.get("taints") or ())
    return PillarHost(
        name=str(bootstrap["name"]),
        address=get_master_address(cluster),
        roles=tuple(bootstrap["roles"]),
        taints=tuple(taint.as_dict() for taint in taints),
    )


def load_known_addresses(opts: Mapping[str, Any]) -> dict[str, str]:
    """Return the IP address of each Node by UID, as last saved in the Salt master's cache."""
    try:
        path = cache.locate_directory(opts) / _KNOWN_ADDRESSES_FILE
        known_addresses = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}
    return known_addresses if isinstance(known_addresses, dict) else {}


def save_known_addresses(
    opts: Mapping[str, Any],
    previous: Mapping[str, str],
    registered: Sequence[NodeObject],
    hosts: Mapping[str, PillarHost],
) -> None:
    """Save the IP address of each Node by UID in the Salt master's cache, if any has changed.

    If two Nodes later claim the same address, this tells which one had it first. A Node without an
    address in ``hosts`` keeps the one in ``previous``. A write error is only logged.
    """
    if not registered:
        return
    current = {}
    for node_obj in registered:
        uid = get_uid(node_obj)
        host = hosts.get(get_name(node_obj))
        address = host.address if host and host.address else previous.get(uid)
        if uid and address:
            current[uid] = address
    if current == previous:
        return
    try:
        content = json.dumps(current, sort_keys=True)
        cache.store_file(str(cache.locate_directory(opts)), _KNOWN_ADDRESSES_FILE, content)
    except OSError as error:
        log.warning("the addresses of the Nodes were not stored: %s", error)


def _collect_undeclared_hosts(
    cluster: ClusterDescription,
    nodes: Sequence[NodeObject],
    trusted_hosts: Iterable[PillarHost],
    known_addresses: Mapping[str, str],
) -> dict[str, PillarHost]:
    """Return a host for each Node object that the pillar does not list, by name.

    A kubelet reports its own address, which ends up in its certificates. The address is therefore
    left empty if it belongs to another host, or to the Pod or Service network.
    """
    hosts = [_parse_node(node_obj) for node_obj in nodes]
    claims = {host.name: _parse_routable_address(host.address) for host in hosts}
    # The Nodes that claim the same address as last time.
    incumbents = set()
    for node_obj in nodes:
        name = get_name(node_obj)
        if known_addresses.get(get_uid(node_obj)) == str(claims[name]):
            incumbents.add(name)
    claim_counts = Counter(claims.values())
    incumbent_counts = Counter(claims[name] for name in incumbents)

    trusted_addresses = {_parse_routable_address(host.address) for host in trusted_hosts}
    cluster_networks = [
        ipaddress.ip_network(cluster["networks"]["pod"]),
        ipaddress.ip_network(cluster["networks"]["service"]),
    ]

    def can_keep(name: str) -> bool:
        address = claims[name]
        if address is None or address in trusted_addresses:
            return False
        if any(address in network for network in cluster_networks):
            return False
        if claim_counts[address] == 1:
            return True
        return name in incumbents and incumbent_counts[address] == 1

    return {
        host.name: replace(host, address=str(claims[host.name]) if can_keep(host.name) else "")
        for host in hosts
    }


def _is_deployed_master(node_obj: NodeObject) -> bool:
    is_master = roles.has_role(node_obj, roles.MASTER)
    return is_master and health.is_deployed(node_obj) and not termination.is_terminating(node_obj)


def _locate_api_server(node: NodeSpec, master: NodeObject | None) -> str:
    if master is None:
        return ""
    # The host of a Node that is not Ready may have moved to the declared address.
    if node.address in list_internal_ips(master) or health.find_ready_problems(master):
        return node.address
    return str(_parse_routable_address(get_internal_ip(master)) or node.address)


def _parse_node(node_obj: NodeObject) -> PillarHost:
    ssh_host = get_annotations(node_obj).get(ssh_annotations.HOST)
    taints = get_taints(node_obj)
    return PillarHost(
        name=get_name(node_obj),
        address=get_internal_ip(node_obj) or str(ssh_host or ""),
        roles=roles.parse_roles(get_labels(node_obj)),
        taints=tuple(taint for taint in taints if roles.is_core_role_key(taint.get("key"))),
    )


def _parse_routable_address(text: str) -> Address | None:
    """Parse an IP address. Return None unless it is one that other nodes could connect to."""
    try:
        return addresses.parse_address(scalars.address(text))
    except scalars.InvalidValueError:
        return None
