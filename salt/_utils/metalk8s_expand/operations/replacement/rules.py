"""Tell the old node from its replacement, and choose the order of a replacement.

Both may have the same name, address and machine ID, and no record of an earlier run is needed to
tell them apart. Under one name, a node counts as old only on evidence that cannot hold for a node
that was deployed from the current declaration. So repeating a command never removes its result.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from metalk8s_expand.cluster.etcd.members import Member, find_by_node
from metalk8s_expand.cluster.hosts.verdict import (
    NAMED,
    ExpectedHost,
    HostInventory,
    Identity,
    identify,
)
from metalk8s_expand.cluster.nodes import cordon, health, termination
from metalk8s_expand.cluster.nodes.node_addresses import list_internal_ips
from metalk8s_expand.cluster.nodes.presence import Presence
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.parsing.addresses import parse_address


class Order(StrEnum):
    """Which half of a replacement comes first. The values are part of the JSON output."""

    ADD_FIRST = "add-first"
    REMOVE_FIRST = "remove-first"
    # No old node is left. The new one is added or repaired if it needs that.
    ADD_ONLY = "add-only"

    @property
    def actions(self) -> tuple[str, ...]:
        halves = {Order.ADD_FIRST: ("add", "remove"), Order.REMOVE_FIRST: ("remove", "add")}
        return halves.get(self, ("add",))


@dataclass(frozen=True)
class Observation:
    """What exists under the old node's name, and what is on the new node's host."""

    # The old node's name.
    name: str
    new: NodeSpec
    new_host: HostInventory
    master_fingerprint: str
    # The Node of that name. If the name is kept, it may already be the replacement.
    node: NodeObject | None = None
    # All members of etcd.
    members: tuple[Member, ...] = ()
    # The result of ``collect_node_addresses``.
    addresses: Mapping[str, Sequence[str]] = field(default_factory=dict)
    has_minion_key: bool = False
    is_partly_removed: bool = False
    # Where the old node is still installed, if a removal has begun or has forgotten its host.
    unwiped_address: str | None = None
    # Whether the new node's host is prepared, so that it has a minion but is not a node yet.
    is_new_host_prepared: bool = False

    @property
    def keeps_name(self) -> bool:
        return self.name == self.new.name

    @property
    def old_addresses(self) -> list[str]:
        """Where the old node is, by its Node or else by what is left of it."""
        hosts = self.member.addresses if self.member else ()
        others = [host for host in (*hosts, self.unwiped_address) if host and parse_address(host)]
        return list_internal_ips(self.node or {}) or others

    @property
    def keeps_address(self) -> bool:
        return self.new.address in self.old_addresses

    @property
    def keeps_host(self) -> bool:
        """Whether the old node is installed on the new node's host."""
        return (self.keeps_address or not self.old_addresses) and self.is_installed(self.name)

    @property
    def has_reset_new_host(self) -> bool:
        """Whether an interrupted run has wiped the old node from the new node's host."""
        report = self.new_host.report
        if not (self.is_partly_removed and self.keeps_address and report and report.machine_id):
            return False
        # A blank host has no name, so only the Node can identify it.
        return self.machine_id == report.machine_id

    @property
    def is_leaving(self) -> bool:
        """Whether a removal has begun, and the operator has not put the node back to work."""
        node = self.node or {}
        return self.is_partly_removed and (cordon.is_cordoned(node) or not health.is_ready(node))

    @property
    def has_moved(self) -> bool:
        """Whether the new host has the old node's name, but not its address."""
        return self.is_installed(self.name) and not self.keeps_host

    @property
    def machine_id(self) -> str:
        return health.get_machine_id(self.node or {})

    @property
    def member(self) -> Member | None:
        """The etcd member that belongs to the old node's name."""
        addresses = dict(self.addresses)
        if self.is_new_host_prepared or not self.is_installed(self.new.name):
            # A member at the declared address cannot be that of a node that is not there yet.
            addresses[self.new.name] = ["", *addresses.get(self.new.name, ())[1:]]
        return find_by_node(self.members, self.name, addresses)

    @property
    def presence(self) -> Presence:
        report = self.new_host.report
        return Presence(
            self.node,
            self.member,
            has_minion_key=self.has_minion_key,
            has_api_server=self.keeps_host and report is not None and report.has_api_server,
            awaits_wipe=self.unwiped_address is not None,
        )

    @property
    def lost_roles(self) -> tuple[str, ...]:
        return self.presence.list_undeclared_roles(self.new)

    def is_installed(self, name: str) -> bool:
        """Return whether the new node's host has this name, and trusts no other Salt master."""
        return self.identify(self.new_host, name) in NAMED

    def identify(self, host: HostInventory, name: str) -> Identity:
        return identify(ExpectedHost(name, self.master_fingerprint), host)


def has_old_node(observed: Observation) -> bool:
    """Return whether anything is left of the node to replace."""
    presence, member = observed.presence, observed.member
    if not observed.keeps_name:
        return presence.exists or observed.keeps_host
    report = observed.new_host.report
    if report is None:
        return False
    loses_roles = observed.keeps_host and observed.lost_roles
    if loses_roles or (presence.awaits_wipe and not presence.has_role_labels):
        return True
    if not presence.is_deployed:
        # A deployment writes to its host before the key exists, and before the member starts.
        is_blank = not report.names and not report.cluster_paths
        return is_blank and (observed.has_minion_key or bool(member and member.name))
    if not observed.is_installed(observed.name):
        return True
    # A fresh image may come with a minion of the right name, but it has never met a master.
    is_same_machine = observed.keeps_address and observed.machine_id in ("", report.machine_id)
    return not report.master_key and not is_same_machine


def choose_order(observed: Observation, force: bool) -> tuple[Order, str]:
    """Return the safe order, and the reason for it.

    The old node's health is ignored, so that one failed request cannot get a working node wiped.
    """
    if not has_old_node(observed):
        if observed.keeps_name and observed.is_installed(observed.name):
            return Order.ADD_ONLY, f"the declared host already is {observed.name}"
        if observed.keeps_name and observed.new_host.report is None:
            failure = observed.new_host.failure
            return Order.ADD_ONLY, f"the node is healthy, but its host was not checked: {failure}"
        return Order.ADD_ONLY, "no old node is left"
    if observed.keeps_host:
        reason = "both nodes use the same host, which is wiped in between"
    elif observed.keeps_name or observed.keeps_address:
        reason = f"both nodes have the same {'name' if observed.keeps_name else 'address'}"
    elif observed.is_leaving or termination.is_terminating(observed.node):
        reason = "the removal of the old node has already begun"
    elif force:
        reason = "the old node is down, and would hold up the deployment"
    else:
        return Order.ADD_FIRST, "the old node can serve until the new one works"
    return Order.REMOVE_FIRST, reason
