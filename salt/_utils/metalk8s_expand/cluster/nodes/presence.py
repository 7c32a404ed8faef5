"""What the cluster already has of a node: its parts, its preparation, or a conflicting Node.

The Node object is not enough: an operator can delete it, and a kubelet can register it again
without its labels.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import health, manifest, roles, termination
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels, get_name
from metalk8s_expand.platform.messages import Hint, Text, build_command, chain_commands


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


@dataclass(frozen=True)
class ConflictingNode:
    """The existing Node that already has the host or the address intended for a new node.

    Either the node was renamed in the pillar, or a new host has taken over a dead node's address.
    """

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
    """Say what to do if the new node's host is ``existing``, perhaps at another address by now."""
    if existing.bootstrap:
        return f"{existing.name} is the bootstrap node: correct the address of {node.name}"
    rule, removal = "a node cannot be renamed in place", build_command("remove_node", existing.name)
    if has_moved:
        # remove_node would look for the host at its old address, and not reset it.
        first = f"{rule}, so declare this host as {existing.name} again and remove it: "
        return Hint(
            first, removal, f"; then declare it as {node.name} and add it: ", node.command()
        )
    if existing.terminating:
        return build_replacement_hint(node, existing)
    condition = f"{rule}; unless the address of {node.name} is wrong, remove {existing.name}: "
    return Hint(condition, chain_commands(removal, node.command()))


def build_replacement_hint(node: NodeSpec, existing: ConflictingNode) -> Hint:
    """Say how to remove the dead Node ``existing``, whose address ``node`` reuses."""
    if existing.terminating:
        return Hint(termination.explain(existing.terminating), "; then run: ", node.command())
    return Hint(
        f"if the host of {existing.name} was reinstalled or is gone for good, remove it first: ",
        chain_commands(build_command("remove_node", existing.name, force=True), node.command()),
    )


def explain_conflict(node: NodeSpec, existing: ConflictingNode, is_blank: bool | None) -> Hint:
    """``is_blank`` says whether the host lacks the cluster's software. None means unknown."""
    name = existing.name
    conflict = f"the address {node.address} of {node.name} belongs to Node {name}"
    if existing.declared and not existing.terminating:
        advice = "which is declared elsewhere: correct the addresses; if it has moved, first run: "
        return Hint(f"{conflict}, {advice}", build_command("expand", name))
    if not existing.may_be_replaced or is_blank is False:
        return Hint(f"{conflict}, so this host is node {name}: ", build_rename_hint(node, existing))
    replacement = build_replacement_hint(node, existing)
    if is_blank or existing.terminating:
        return Hint(f"{conflict}: ", replacement)
    advice = f"{conflict}, which is not Ready and has to be removed first: "
    return Hint(advice, build_command("remove_node", name), "; ", replacement)
