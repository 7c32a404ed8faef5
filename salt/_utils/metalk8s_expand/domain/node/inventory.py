"""Inventory of a node to remove: its roles, Node, etcd member, minion key, Pods and host."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.domain import quorum
from metalk8s_expand.domain.node import health, roles
from metalk8s_expand.domain.node.drain_rules import Claim
from metalk8s_expand.domain.node.spec import Node, labels_of
from metalk8s_expand.domain.quorum import Member

Object = Mapping[str, Any]


@dataclass(frozen=True)
class HostInventory:
    """What the node's host reported over SSH, or why it did not.

    ``answers`` is true if something answers at the host's address, even without a login.
    """

    said: Mapping[str, Any] | None = None
    silence: str = ""
    answers: bool = False


@dataclass(frozen=True)
class NodeInventory:
    """Everything that exists of one node.

    ``others`` are the addresses of the other nodes, as ``health.node_addresses`` returns them.
    ``masters`` are the other Ready Nodes with an API server. ``volumes`` are the names of the
    storage operator's Volumes on its disks. ``removed`` is true if an earlier run removed a node of
    this name, ``is_salt_master`` if the Salt master has the node's name, ``is_ca`` if its minion
    signs the cluster's certificates. ``given_up`` is true if the operator says that the host is off
    for good.
    """

    name: str
    declared: Node | None = None
    node: Object | None = None
    members: tuple[Member, ...] = ()
    others: Mapping[str, Sequence[str]] = field(default_factory=dict)
    leader: int = 0
    key: str = ""
    host: HostInventory = field(default_factory=HostInventory)
    pods: tuple[Object, ...] = ()
    local_claims: Collection[Claim] = frozenset()
    masters: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    recorded: bool = False
    removed: bool = False
    is_salt_master: bool = False
    is_ca: bool = False
    master_key: str = ""
    given_up: bool = False

    @property
    def member(self) -> Member | None:
        """The node's etcd member; see ``quorum.member_of``."""
        return quorum.member_of(self.members, self.name, self.addresses)

    @property
    def unclaimed(self) -> list[Member]:
        """The etcd members with the address and the name of no other node."""
        free = quorum.unclaimed_members(self.members, self.others)
        return [member for member in free if member.name not in self.others]

    @property
    def leads(self) -> bool:
        return self.member is not None and self.member.id == self.leader

    @property
    def roles(self) -> tuple[str, ...]:
        """The union of the roles from the Node's labels, the declaration and the etcd member."""
        known = set(roles.observed_roles(labels_of(self.node or {})))
        if self.declared:
            known.update(self.declared.roles)
        if self.member:
            known.add(roles.ETCD)
        return tuple(role for role in roles.KNOWN if role in known)

    @property
    def said(self) -> Mapping[str, Any]:
        """What the host reported; empty if the host at the address is not this node's."""
        return self.host.said if self.host.said is not None and not self.mistaken else {}

    @property
    def mistaken(self) -> str:
        """Why the host that answered is not this node's; empty if it is."""
        answer = self.host.said
        if answer is None:
            return ""
        others = [name for name in answer.get("names") or () if name != self.name]
        ours = _without_spaces(self.master_key)
        theirs = _without_spaces(answer.get("master_key") or "")
        node_info = ((self.node or {}).get("status") or {}).get("nodeInfo") or {}
        machine = str(node_info.get("machineID") or "")
        if others:
            return f"the host at its address is {', '.join(others)}"
        if ours and theirs and ours != theirs:
            return "the minion of the host at its address has another Salt master"
        if machine and answer.get("machine_id") and answer["machine_id"] != machine:
            return (
                f"the host at its address is the machine {answer['machine_id']}, "
                f"but the Node's machine is {machine}"
            )
        if not answer.get("names") and answer.get("traces"):
            return (
                f"the host at its address does not report the name {self.name}, "
                f"but it holds {answer['traces'][0]}"
            )
        return ""

    @property
    def traces(self) -> str | None:
        """The counts of services, paths and containers of the cluster on the host, or None."""
        counted = [
            (len(self.said.get("services") or ()), "services"),
            (len(self.said.get("traces") or ()), "paths"),
            (int(self.said.get("containers") or 0), "containers"),
        ]
        words = [f"{count} {what}" for count, what in counted if count]
        return f"its host has {', '.join(words)} of the cluster" if words else None

    @property
    def is_blank(self) -> bool:
        """Whether the host reports that nothing of the cluster is there.

        Its Pods are gone then, even if the API still lists them.
        """
        return bool(self.said) and self.traces is None

    @property
    def exists(self) -> bool:
        """Whether the cluster, the master or the records still know the node."""
        return bool(self.node or self.member or self.key or self.recorded)

    @property
    def addresses(self) -> dict[str, Sequence[str]]:
        """The addresses of every known node, as ``health.node_addresses`` returns them."""
        declared = self.declared.address if self.declared else ""
        return {**self.others, self.name: [declared, *health.internal_ips(self.node or {})]}


def _without_spaces(text: object) -> str:
    return "".join(str(text).split())
