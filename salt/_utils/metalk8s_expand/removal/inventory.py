"""Inventory of a node to remove: its roles, Node, etcd member, minion key, Pods and host."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.clients.kubernetes.metadata import get_labels
from metalk8s_expand.clients.kubernetes.types import NodeObject, PodObject
from metalk8s_expand.etcd.members import Member, find_by_node, find_unclaimed
from metalk8s_expand.nodes import roles
from metalk8s_expand.nodes.node_addresses import list_internal_ips
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.removal.drain.rules import Claim
from metalk8s_expand.removal.drain.volumes import PinnedVolume
from metalk8s_expand.sanitize import sanitize

Object = Mapping[str, Any]

MAX_MACHINE_ID_LENGTH = 64


@dataclass(frozen=True)
class HostInventory:
    """What the machine at the node's address reported over SSH, or why it did not."""

    said: Mapping[str, Any] | None = None
    # Why there is no report, and how to get one.
    silence: str = ""
    hint: str = ""
    # Whether a machine responds at the address, even though the login fails.
    answers: bool = False
    # Whether that machine has another SSH host key than the node had.
    has_new_host_key: bool = False


@dataclass(frozen=True)
class NodeInventory:
    """Everything that exists of one node."""

    name: str
    declared: NodeSpec | None = None
    node: NodeObject | None = None
    members: tuple[Member, ...] = ()
    # The addresses of the other nodes, as ``health.node_addresses`` returns them.
    others: Mapping[str, Sequence[str]] = field(default_factory=dict)
    leader: int = 0
    # The directory in which the master has the minion's key; empty without a key.
    key: str = ""
    # The address and SSH settings with which the host was contacted.
    contact: NodeSpec | None = None
    # The file in which an earlier run has saved these settings; None without one.
    contact_file: str | None = None
    host: HostInventory = field(default_factory=HostInventory)
    # Whether the kubelet renewed its Lease during the discovery, and the last renewal that was
    # seen. Both are read only if the host has not identified itself as this node.
    kubelet_is_alive: bool = False
    last_renewal: str = ""
    pods: tuple[PodObject, ...] = ()
    # The claims of these Pods whose volumes are on the node's disks.
    local_claims: Collection[Claim] = frozenset()
    pinned_volumes: tuple[PinnedVolume, ...] = ()
    # The names of the storage operator's Volumes on its disks.
    volumes: tuple[str, ...] = ()
    # The names of its copies of the registry's archives; None if the master may not list them.
    archives: tuple[str, ...] | None = ()
    # Whether no other Node has the role registry.
    is_last_registry: bool = False
    # The other Ready Nodes with an API server.
    masters: tuple[str, ...] = ()
    # Whether the node has an ownership record.
    recorded: bool = False
    # Whether an earlier run removed a node of this name.
    removed: bool = False
    is_salt_master: bool = False
    # Whether its minion signs the cluster's certificates.
    is_ca: bool = False
    master_key: str = ""
    # Whether the operator has confirmed that the host is permanently off.
    given_up: bool = False
    # Why no snapshot can be saved before the node's etcd member is removed.
    snapshot_problem: str | None = None
    # What the discovery could not check.
    warnings: tuple[str, ...] = ()

    @property
    def member(self) -> Member | None:
        """The node's etcd member; see ``quorum.member_of``."""
        return find_by_node(self.members, self.name, self.addresses)

    @property
    def unclaimed(self) -> list[Member]:
        """The etcd members with the address and the name of no other node."""
        free = find_unclaimed(self.members, self.others)
        return [member for member in free if member.name not in self.others]

    @property
    def leads(self) -> bool:
        return self.member is not None and self.member.id == self.leader

    @property
    def roles(self) -> tuple[str, ...]:
        """The union of the roles from the Node's labels, the declaration and the etcd member."""
        known = set(roles.parse_roles(get_labels(self.node or {})))
        for described in filter(None, (self.declared, self.contact)):
            known.update(described.roles)
        if self.member:
            known.add(roles.ETCD)
        return tuple(role for role in roles.KNOWN if role in known)

    @property
    def has_registry_label(self) -> bool:
        return roles.format_label_key(roles.REGISTRY) in get_labels(self.node or {})

    @property
    def said(self) -> Mapping[str, Any]:
        """What the host reported; empty if the host at the address is not this node's."""
        return self.host.said if self.host.said is not None and not self.mistaken else {}

    @property
    def mistaken(self) -> str:
        """Why the machine that answered is not this node's host; empty if it may be."""
        if self.host.said is None:
            return self._describe_successor()
        return self._describe_mismatch(self.host.said)

    def _describe_mismatch(self, answer: Mapping[str, Any]) -> str:
        """Return how a machine's report contradicts what the cluster knows of this node."""
        others = [name for name in answer.get("names") or () if name != self.name]
        ours = _without_spaces(self.master_key)
        theirs = _without_spaces(answer.get("master_key") or "")
        if others:
            return f"the host at its address is {', '.join(others)}"
        if ours and theirs and ours != theirs:
            return "the minion of the host at its address has another Salt master"
        # A host that has the node's name and trusts this master may just have a new machine ID.
        if not answer.get("names") and self.machine_id_conflict:
            return self.machine_id_conflict
        if not answer.get("names") and answer.get("traces"):
            return (
                f"the host at its address does not report the name {self.name}, "
                f"but it holds {answer['traces'][0]}"
            )
        reported = list_internal_ips(self.node or {})
        declared = self.declared.address if self.declared else ""
        # Clones of a template share their machine ID, so only the address tells them apart.
        if not answer.get("names") and declared and reported and declared not in reported:
            return f"the machine at {declared} is not a node, and the Node has another address"
        return ""

    def _describe_successor(self) -> str:
        """Return why a machine that rejects the login is not this node's host, if that is known."""
        if self.host.has_new_host_key:
            return "the machine at its address has another SSH host key"
        if not self.host.answers or self.contact is None:
            return ""
        # A declaration alone proves nothing, because the operator may have renamed the node.
        for name, (_declared, *reported) in self.others.items():
            if self.contact.address in reported:
                return f"its address now belongs to Node {name}"
        return ""

    @property
    def machine_id_conflict(self) -> str:
        """How the ID of the machine that answered differs from the Node's; empty if it does not."""
        node_info = ((self.node or {}).get("status") or {}).get("nodeInfo") or {}
        expected = node_info.get("machineID")
        actual = (self.host.said or {}).get("machine_id")
        if not expected or not actual or expected == actual:
            return ""
        return (
            f"the host at its address is the machine {actual}, but its kubelet reports the machine"
            f" {sanitize(expected, MAX_MACHINE_ID_LENGTH)}"
        )

    @property
    def is_identified(self) -> bool:
        """Whether the machine at the node's address is beyond doubt the one that runs the node."""
        return bool(self.said.get("names")) and not self.machine_id_conflict

    @property
    def signs_of_life(self) -> list[str]:
        """What shows that the node is running, whichever machine has its address."""
        signs = []
        if self.kubelet_is_alive:
            signs.append("its kubelet renews its Lease")
        if self.member and self.member.healthy:
            signs.append("its etcd member is healthy")
        return signs

    @property
    def finalizers(self) -> list[str]:
        """The finalizers of its Node."""
        return list(((self.node or {}).get("metadata") or {}).get("finalizers") or ())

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
    def is_known(self) -> bool:
        """Whether the name belongs to a node now or did so before, rather than being a typo."""
        return self.exists or self.removed or bool(self.declared or self.contact)

    @property
    def addresses(self) -> dict[str, Sequence[str]]:
        """The addresses of every known node, as ``health.node_addresses`` returns them."""
        declared = self.declared.address if self.declared else ""
        reported = list_internal_ips(self.node or {})
        if self.contact and not self.declared:
            reported.append(self.contact.address)
        member_names = {member.name for member in self.members}
        others = {}
        for name, addresses in self.others.items():
            other_declared, *other_reported = addresses
            is_only_declared = not other_reported and name not in member_names
            # A declaration at this node's address is a rename, which must not hide the member.
            if not (is_only_declared and other_declared in reported):
                others[name] = addresses
        return {**others, self.name: [declared, *reported]}


def _without_spaces(text: object) -> str:
    return "".join(str(text).split())
