"""Derive a node's state and roles from everything that the cluster knows about it.

The Node object is not enough: an operator can delete it, and a kubelet can register it again
without its labels.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import health, manifest, roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels


@dataclass(frozen=True)
class Presence:
    """The parts of one node. A caller leaves out those that it has not looked for."""

    node: NodeObject | None = None
    member: Member | None = None
    has_minion_key: bool = False
    # Whether its host has an API server.
    has_api_server: bool = False
    # Whether a removal has begun, and has yet to wipe its host.
    awaits_wipe: bool = False
    has_preparation: bool = False

    @classmethod
    def in_cluster(cls, name: str, node: NodeObject | None, members: Iterable[Member]) -> Presence:
        """Describe a node by its Node and by the etcd voter of its name."""
        voters = (member for member in members if member.name == name and not member.learner)
        return cls(node, next(voters, None))

    @property
    def exists(self) -> bool:
        """Whether a removal has something left to do."""
        return bool(self.node or self.member or self.has_minion_key or self.awaits_wipe)

    @property
    def is_only_prepared(self) -> bool:
        """Whether its host was prepared, and nothing in the cluster can refer to it yet."""
        return self.has_preparation and not (self.node or self.member or self.has_api_server)

    @property
    def is_deployed(self) -> bool:
        return self.node is not None and health.is_deployed(self.node)

    @property
    def has_role_labels(self) -> bool:
        """Whether its Node tells which roles it was deployed with."""
        return self.is_deployed and not manifest.is_self_registered(self.node or {})

    @property
    def roles(self) -> tuple[str, ...]:
        """The roles that it is known to serve, whatever its declaration says."""
        served = set(roles.parse_roles(get_labels(self.node or {})) if self.is_deployed else ())
        if self.member:
            served.add(roles.ETCD)
        if self.has_api_server:
            served.add(roles.MASTER)
        return tuple(role for role in roles.KNOWN if role in served)

    def list_undeclared_roles(self, declared: NodeSpec) -> tuple[str, ...]:
        """Return the core roles that only a replacement can take away."""
        return roles.subtract_core_roles(self.roles, declared.roles)
