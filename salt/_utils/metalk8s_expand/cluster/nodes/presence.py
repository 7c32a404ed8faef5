"""What the cluster already has of a node: its parts, its preparation, or a conflicting Node."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import health, manifest, roles, termination
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels, get_name
from metalk8s_expand.platform.messages import Hint, Text, build_command, chain_commands

# Derive a node's state and roles from everything that the cluster knows about it.
#
# The Node object is not enough: an operator can delete it, and a kubelet can register it again
# without its labels.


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


@dataclass(frozen=True)
class Preparation:
    """What a host was prepared for. Its deployment has not started."""

    version: str
    roles: tuple[str, ...]
    address: str
    # Whether it has finished, and the master still has the minion key from that time.
    is_complete: bool
    # The host's /etc/machine-id. Empty if it was not recorded, or the master's key was deleted.
    machine_id: str = ""

    def has_other_machine_id(self, machine_id: str | None) -> bool:
        return bool(self.machine_id and machine_id) and machine_id != self.machine_id

    def explain_gap(self, node: NodeSpec) -> str | None:
        """Return why the host has to be prepared again for this declaration, or None."""
        if not self.is_complete:
            return "it is only partly prepared"
        if self.version != node.version:
            return f"it was prepared for version {self.version}"
        if self.address != node.address:
            return f"it was prepared at the address {self.address}"
        if missing := roles.subtract_core_roles(node.roles, self.roles):
            return f"it was not prepared for {', '.join(missing)}"
        return None


# Hints for the operator when a new node's host or address belongs to a differently named Node.
#
# There are two common causes: the node was renamed in the pillar, or a freshly installed host has
# taken over the address of a dead node. Planning and the preflight checks of hosts can both detect
# the conflict, and use this module to give the same hints.


@dataclass(frozen=True)
class ConflictingNode:
    """The existing Node that already has the host or the address intended for a new node."""

    name: str
    ready: bool = True
    declared: bool = False
    bootstrap: bool = False
    # The Node object, if it is being deleted.
    terminating: NodeObject | None = None

    @classmethod
    def from_node(cls, node_obj: NodeObject, declared_names: Collection[str]) -> ConflictingNode:
        return cls(
            name=get_name(node_obj),
            ready=health.is_ready(node_obj),
            declared=get_name(node_obj) in declared_names,
            bootstrap=roles.has_role(node_obj, roles.BOOTSTRAP),
            terminating=node_obj if termination.is_terminating(node_obj) else None,
        )

    @property
    def may_be_replaced(self) -> bool:
        """Whether this Node may be a dead one whose address a new host has taken over."""
        if self.bootstrap or self.declared:
            return False
        return not self.ready or self.terminating is not None


def build_rename_hint(node: NodeSpec, existing: ConflictingNode, has_moved: bool = False) -> Text:
    """Say what to do if the new node's host is already in the cluster as ``existing``.

    ``has_moved`` means that the host's address has changed since it joined.
    """
    if existing.bootstrap:
        return f"{existing.name} is the bootstrap node: correct the address of {node.name}"
    if has_moved:
        # remove_node would look for the host at its old address, and not reset it.
        return Hint(
            f"a node cannot be renamed in place, so declare this host as {existing.name}"
            " again and remove it: ",
            build_command("remove_node", existing.name),
            f"; then declare it as {node.name} and add it: ",
            node.command(),
        )
    if existing.terminating:
        return build_replacement_hint(node, existing)
    return Hint(
        f"a node cannot be renamed in place, so remove {existing.name} first: ",
        chain_commands(build_command("remove_node", existing.name), node.command()),
        f"; if {node.name} is meant to be another host, correct its address",
    )


def build_replacement_hint(node: NodeSpec, existing: ConflictingNode) -> Hint:
    """Tell the operator how to remove the dead Node ``existing``, whose address ``node`` reuses."""
    if existing.terminating:
        return Hint(termination.explain(existing.terminating), "; then run: ", node.command())
    return Hint(
        f"if the host of {existing.name} was reinstalled or is gone for good, remove that"
        " node first: ",
        chain_commands(build_command("remove_node", existing.name, force=True), node.command()),
    )


def explain_conflict(node: NodeSpec, existing: ConflictingNode, is_blank: bool | None) -> Hint:
    """Return a message saying that ``node`` has the address of ``existing``, and how to fix that.

    ``is_blank`` is True if the host at that address has none of the cluster's software installed,
    False if it has some, and None if the host was not inspected.
    """
    conflict = f"the address {node.address} of {node.name} belongs to Node {existing.name}"
    if existing.declared and not existing.terminating:
        return Hint(
            f"{conflict}, which is declared at another address: correct the addresses; if"
            f" {existing.name} has moved, first run: ",
            build_command("expand", existing.name),
        )
    if not existing.may_be_replaced or is_blank is False:
        return Hint(
            f"{conflict}, so this host is node {existing.name}: ", build_rename_hint(node, existing)
        )
    if is_blank or existing.terminating:
        return Hint(f"{conflict}: ", build_replacement_hint(node, existing))
    return Hint(
        f"{conflict}, which is not Ready and has to be removed first: ",
        build_command("remove_node", existing.name),
        "; ",
        build_replacement_hint(node, existing),
    )
