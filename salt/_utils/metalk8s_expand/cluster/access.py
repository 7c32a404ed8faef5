"""Build the Kubernetes and etcd clients that verification uses."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.metadata import get_labels
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.errors import ExpandError
from metalk8s_expand.etcd.client import Credentials, Etcd
from metalk8s_expand.etcd.members import Member, format_client_url
from metalk8s_expand.nodes import roles
from metalk8s_expand.nodes.node_addresses import get_internal_ip


@dataclass(frozen=True)
class ClusterAccess:
    """The clients that verification uses, and the path of the cluster's CA certificate."""

    kube: Kube
    etcd: Etcd | None
    authority: str = "/etc/kubernetes/pki/ca.crt"


def build_access(
    kube: Kube, nodes: Sequence[NodeObject], credentials: Credentials | None = None
) -> ClusterAccess:
    """Return access to a cluster with these Node objects.

    The etcd client uses every Node of the role etcd that has an address.
    """
    etcd_nodes = [item for item in nodes if roles.format_label_key(roles.ETCD) in get_labels(item)]
    urls = [format_client_url(ip) for item in etcd_nodes if (ip := get_internal_ip(item))]
    return ClusterAccess(kube, Etcd(urls, credentials) if urls else None)


def list_members(access: ClusterAccess) -> list[Member] | None:
    """Return the members of etcd, or None if it does not answer."""
    try:
        return access.etcd.members() if access.etcd else None
    except ExpandError:
        return None
