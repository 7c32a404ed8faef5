"""Build the external pillar of a minion: its roles, its secrets and the control plane's addresses.

The pillar of the CA minion also contains the signing policies for all nodes.
"""

from __future__ import annotations

import ipaddress
import logging
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, TypedDict

from metalk8s_expand.cluster.certificates import signing_policies, x509
from metalk8s_expand.cluster.certificates.expiry import DAY_S
from metalk8s_expand.cluster.certificates.signing_policies import CertificateContents
from metalk8s_expand.cluster.config.sources import read_valid_declaration
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.deployments.standalone import pillar_hosts
from metalk8s_expand.deployments.standalone.cluster_description import (
    ClusterDescription,
    list_no_proxy_hosts,
)
from metalk8s_expand.deployments.standalone.host import secret_files
from metalk8s_expand.deployments.standalone.pillar_hosts import HostData, PillarHost
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import SettingsError, UnreachableError
from metalk8s_expand.platform.hints import Hint, build_command
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_name
from metalk8s_expand.platform.parsing import addresses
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
    known_addresses = pillar_hosts.load_known_addresses(opts)
    hosts = pillar_hosts.collect_hosts(
        cluster, settings.nodes.values(), registered, known_addresses
    )
    pillar_hosts.save_known_addresses(opts, known_addresses, registered, hosts)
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
    if host == pillar_hosts.parse_bootstrap_host(cluster):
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
