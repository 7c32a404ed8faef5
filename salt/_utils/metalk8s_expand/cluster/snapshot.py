"""The state of the cluster at one moment, as plain data from which an expansion is planned."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_name


@dataclass(frozen=True)
class ClusterSnapshot:
    """The cluster's Nodes and etcd members."""

    nodes: Mapping[str, NodeObject]
    # None if no Node has the etcd role, or if the query has failed with ``etcd_error``.
    members: Sequence[Member] | None
    etcd_error: ExpandError | None = None
    # The node that ``without`` has left out. Its Pods and its minion key count as gone too.
    removed: str = ""
    # Its Node, if a new node takes over the host, which is wiped before that deployment.
    wiped_node: NodeObject | None = None

    def select_nodes(self, role: str) -> list[NodeObject]:
        return [node_obj for node_obj in self.nodes.values() if roles.has_role(node_obj, role)]

    @property
    def control_plane(self) -> list[NodeObject]:
        """The bootstrap Nodes, then the master Nodes. A Node with both roles appears twice."""
        return self.select_nodes(roles.BOOTSTRAP) + self.select_nodes(roles.MASTER)

    def without(self, name: str, member: Member | None, keeps_host: bool) -> ClusterSnapshot:
        """Return the cluster as it will be once a node and its etcd member have been removed."""
        nodes = dict(self.nodes)
        node_obj = nodes.pop(name, {"metadata": {"name": name}})
        members = [each for each in self.members or () if each != member]
        wiped_node = node_obj if keeps_host else None
        return replace(self, nodes=nodes, members=members, removed=name, wiped_node=wiped_node)


def read_snapshot(
    cluster: ClusterContext, members: Sequence[Member] | None = None
) -> ClusterSnapshot:
    """Read the cluster. Pass ``members`` to skip the query of etcd, which waits for dead ones."""
    nodes = {get_name(node_obj): node_obj for node_obj in cluster.kube.nodes()}
    etcd = cluster.connect_etcd() if members is None else None
    try:
        return ClusterSnapshot(nodes, etcd.members() if etcd else members)
    except ExpandError as error:
        return ClusterSnapshot(nodes, None, error)
