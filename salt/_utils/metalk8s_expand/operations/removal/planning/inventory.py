"""The inventory of a node to remove: everything that was found out about it.

It covers the node's roles, Node object, etcd member, minion key, Pods, volumes and host.
``discovery.py`` collects it, and the removal is planned from it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from metalk8s_expand.cluster.etcd.members import (
    Member,
    add_deleted_nodes,
    find_by_node,
    find_unclaimed,
)
from metalk8s_expand.cluster.nodes import manifest, roles
from metalk8s_expand.cluster.nodes.drain_rules import Claim
from metalk8s_expand.cluster.nodes.node_addresses import list_host_addresses, list_internal_ips
from metalk8s_expand.cluster.nodes.preparation import Preparation
from metalk8s_expand.cluster.nodes.presence import Presence
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.departure import AddOnInventory, DepartingNode, HostFiles
from metalk8s_expand.operations.removal.drain.placement import UnschedulablePod
from metalk8s_expand.operations.removal.drain.volumes import PinnedVolume
from metalk8s_expand.platform.hints import Hint
from metalk8s_expand.platform.kubernetes.metadata import get_labels
from metalk8s_expand.platform.kubernetes.types import NodeObject, PodObject
from metalk8s_expand.platform.problems import Problem
from metalk8s_expand.platform.sanitize import sanitize

MAX_MACHINE_ID_LENGTH = 64
MINION_RESPONDS = "its minion responds"


@dataclass(frozen=True)
class HostReport:
    """What ``remote/reset_host.py`` reports when it inspects a machine."""

    # The content of /etc/machine-id.
    machine_id: str = ""
    # The node name and the minion ID that are configured on the machine.
    names: tuple[str, ...] = ()
    # The public key of the Salt master that the machine's minion trusts.
    master_key: str = ""
    # Whether the private key of the Kubernetes CA is on the machine.
    has_ca_key: bool = False
    # Whether the API server's manifest exists, or a process listens on its port.
    has_api_server: bool = False
    # The cluster's systemd services that are running or enabled.
    services: tuple[str, ...] = ()
    # The paths that contain cluster files, which a reset would wipe.
    cluster_paths: tuple[str, ...] = ()
    # The number of containers in containerd's Kubernetes namespace.
    container_count: int = 0
    # The address of the minion's master, or else the addresses of MetalK8s's package repositories.
    servers: tuple[str, ...] = ()
    # A hash of the facts that identify the machine, which it compares again before any change.
    identity: str = ""
    # The directories of salt-ssh, which may hold a copy of the pillar.
    salt_ssh_paths: tuple[str, ...] = ()
    # Descriptions of the data that a reset would leave in place.
    kept: tuple[str, ...] = ()
    # The data directories that are links, whose targets a reset does not wipe.
    kept_links: tuple[str, ...] = ()
    # Its IP addresses. Empty if it could not list them.
    addresses: tuple[str, ...] = ()
    # The user that ran the inspection. Only root can see everything, and reset the host.
    uid: int = 0
    # The directories that a reset must change, but that are on a read-only filesystem.
    read_only_paths: tuple[str, ...] = ()


@dataclass(frozen=True)
class HostInventory:
    """The result of inspecting the machine at the node's address over SSH."""

    # None if the inspection failed.
    report: HostReport | None = None
    # Why the inspection failed.
    failure: str | None = None
    # How the operator can fix that failure.
    hint: Hint | None = None
    # Whether a machine responds at the address even though the login fails.
    responds: bool = False
    # Whether that machine's SSH host key differs from the one known for the node.
    has_new_host_key: bool = False
    # The cause of the failed login, as in ``UnreachableError``.
    cause: str | None = None

    def has_address(self, address: str) -> bool:
        """Return whether the inspected machine has this address, as far as it can tell."""
        return self.report is not None and address in (self.report.addresses or [address])


@dataclass(frozen=True)
class NodeInventory:
    """Everything that the cluster, the Salt master and the host know about a node to be removed."""

    name: str
    # The node's entry in the pillar.
    declared: NodeSpec | None = None
    # Whether the pillar's entry of this name describes a replacement. ``declared`` is then None.
    is_name_reused: bool = False
    # The Node object in the Kubernetes API.
    node: NodeObject | None = None
    # All members of the etcd cluster, including this node's.
    members: tuple[Member, ...] = ()
    # The names of the members that are also minions. A minion's key outlives its Node.
    member_minions: frozenset[str] = frozenset()
    # For every other node, by name: its address in the pillar (or ""), followed by the addresses
    # that its kubelet reports.
    other_addresses: Mapping[str, Sequence[str]] = field(default_factory=dict)
    # The member ID of the etcd leader, or 0 if there is none.
    leader_id: int = 0
    # The directory of the master's PKI that contains the minion's key, or None without a key.
    key_directory: str | None = None
    # The addresses in the minion's cached grains. Only read if the node's Node is gone.
    minion_addresses: tuple[str, ...] = ()
    # The address and SSH settings that were used to contact the host.
    contact: NodeSpec | None = None
    # The file in which an earlier run saved those settings, if there is one.
    contact_file: str | None = None
    host: HostInventory = field(default_factory=HostInventory)
    # Whether the kubelet renewed its Lease while this inventory was collected. Only checked if SSH
    # did not confirm that the host is this node (see ``is_host_confirmed``).
    kubelet_is_alive: bool = False
    # The last Lease renewal seen during that check.
    last_renewal: str = ""
    # Whether the minion responds, unless it does so from the machine that would be wiped.
    minion_is_elsewhere: bool = False
    # The ``recorded_addresses`` that no other node has taken.
    host_addresses: tuple[str, ...] = ()
    # The programs of a node that listen at those addresses, as phrases.
    listeners: tuple[str, ...] = ()
    # The addresses at which SSH has found the node, apart from the machine that would be wiped.
    found_addresses: tuple[str, ...] = ()
    # An address at which a machine responds that SSH has not identified.
    unidentified_address: str | None = None
    # The addresses of earlier hosts of this name, which were removed with ``force``.
    former_addresses: tuple[str, ...] = ()
    # The other running machines that use the node's name, each with what to do about it.
    duplicates: tuple[Hint, ...] = ()
    # The Pods that are bound to the node.
    pods: tuple[PodObject, ...] = ()
    # Those of them whose replacements no other node can take.
    unschedulable_pods: tuple[UnschedulablePod, ...] = ()
    # The PersistentVolumeClaims of those Pods whose volumes are on the node's disks.
    local_claims: Collection[Claim] = frozenset()
    # The bound PersistentVolumes that no other node can mount.
    pinned_volumes: tuple[PinnedVolume, ...] = ()
    add_ons: AddOnInventory = field(default_factory=AddOnInventory)
    host_files: HostFiles = field(default_factory=HostFiles)
    # The names of the Ready masters that remain. If a master leaves, only those whose API server
    # has itself responded that it is ready.
    other_masters: tuple[str, ...] = ()
    # Why the API servers of the remaining Ready masters do not count.
    api_server_problems: tuple[Problem, ...] = ()
    has_ownership_record: bool = False
    preparation: Preparation | None = None
    # Whether an earlier removal has begun, and did not get to wipe the host.
    awaits_wipe: bool = False
    # Whether the queue has a request to add the node.
    is_queued: bool = False
    # Whether an earlier run removed a node with this name.
    was_removed: bool = False
    is_salt_master: bool = False
    # Whether the node's minion signs the cluster's certificates.
    is_ca: bool = False
    # The public key of this Salt master.
    master_key: str = ""
    # The addresses of the node that runs this Salt master.
    master_addresses: tuple[str, ...] = ()
    # Whether the operator has confirmed, with ``force``, that the host is permanently off.
    host_abandoned: bool = False
    # Why no snapshot can be saved before the node's etcd member is removed.
    snapshot_problem: Hint | None = None
    # Warnings from collecting this inventory, such as checks that had to be skipped.
    warnings: tuple[Problem, ...] = ()

    @cached_property
    def presence(self) -> Presence:
        return Presence(
            self.node,
            self.member,
            has_minion_key=self.key_directory is not None,
            has_api_server=self.host_report is not None and self.host_report.has_api_server,
            awaits_wipe=self.awaits_wipe and not self.is_blank,
            has_preparation=self.preparation is not None,
        )

    @property
    def exists(self) -> bool:
        return self.presence.exists or self.has_ownership_record

    @property
    def is_known(self) -> bool:
        """Whether the name belongs to a current or former node, rather than being a typo."""
        is_described = bool(self.declared or self.contact or self.preparation)
        return self.exists or self.was_removed or self.is_queued or is_described

    @property
    def roles(self) -> tuple[str, ...]:
        """All roles that the node may have, by its labels, the pillar and what it runs."""
        node_roles = set(roles.parse_roles(get_labels(self.node or {})))
        for spec in (self.declared, self.contact):
            if spec:
                node_roles.update(spec.roles)
        node_roles.update(self.presence.roles)
        return tuple(role for role in roles.KNOWN if role in node_roles)

    @property
    def may_serve_api(self) -> bool:
        """Whether the node is a master, or its host has an API server despite its roles."""
        if self.presence.has_api_server:
            return True
        return roles.MASTER in self.roles and bool(self.node or self.member)

    @property
    def is_control_plane(self) -> bool:
        return roles.MASTER in self.roles or roles.ETCD in self.roles

    @property
    def has_registry_label(self) -> bool:
        return roles.format_label_key(roles.REGISTRY) in get_labels(self.node or {})

    @property
    def finalizers(self) -> list[str]:
        """The finalizers of the Node."""
        if self.node is None:
            return []
        metadata = self.node.get("metadata") or {}
        return list(metadata.get("finalizers") or ())

    @property
    def addresses(self) -> dict[str, Sequence[str]]:
        """The IP addresses of all nodes of the cluster, including this one, by node name.

        Each list starts with the node's address in the pillar (or ""), followed by the addresses
        that its kubelet reports.
        """
        declared = self.declared.address if self.declared else ""
        reported = list_internal_ips(self.node or {})
        if self.contact and not self.declared:
            reported.append(self.contact.address)
        member_names = {member.name for member in self.members}
        own_addresses = set(reported)
        for member in self.members:
            if member.name == self.name:
                own_addresses.update(member.addresses)
        addresses_by_node = {}
        for name, addresses in self.other_addresses.items():
            other_declared, *other_reported = addresses
            is_only_declared = not other_reported and name not in member_names
            # A node that exists only in the pillar, at this node's address, is this host under a
            # new name. Leave it out, or this node's etcd member would seem to belong to it.
            is_rename = is_only_declared and other_declared in own_addresses
            if not is_rename:
                addresses_by_node[name] = addresses
        addresses_by_node[self.name] = [declared, *reported]
        return add_deleted_nodes(addresses_by_node, self.members, self.member_minions - {self.name})

    @property
    def recorded_addresses(self) -> list[str]:
        """Every address at which the node's host may be, the most reliable one first."""
        declared = [self.contact.address] if self.contact else []
        candidates = [
            *list_host_addresses(self.node or {}),
            *(self.member.addresses if self.member else ()),
            *([self.preparation.address] if self.preparation else ()),
            *declared,
        ]
        return list(filter(None, candidates))

    @property
    def last_address(self) -> str | None:
        """Where the node's host last ran, which the declaration may no longer say."""
        return next(iter(self.recorded_addresses), None)

    def as_departing_node(self, force: bool) -> DepartingNode:
        released = {address for address in self.addresses[self.name] if address}
        for _declared, *reported in self.other_addresses.values():
            released.difference_update(reported)
        host_is_gone = force or self.is_blank
        return DepartingNode(self.name, self.node, frozenset(released), host_is_gone)

    # etcd

    @cached_property
    def member(self) -> Member | None:
        """The node's etcd member, if it has one."""
        return find_by_node(self.members, self.name, self.addresses)

    @property
    def unclaimed_members(self) -> list[Member]:
        """The etcd members whose address and name match none of the cluster's other nodes."""
        unclaimed = find_unclaimed(self.members, self.other_addresses)
        other_names = self.other_addresses.keys() | self.member_minions
        return [member for member in unclaimed if member.name not in other_names]

    @property
    def is_leader(self) -> bool:
        """Whether the node's etcd member is the leader."""
        return self.member is not None and self.member.id == self.leader_id

    def without_members(self, member_ids: Collection[int]) -> NodeInventory:
        """Return the inventory as it will be once these members have left."""
        if not member_ids:
            return self
        members = tuple(member for member in self.members if member.id not in member_ids)
        return replace(self, members=members)

    # The host

    @property
    def host_report(self) -> HostReport | None:
        """What the SSH inspection found on the node's host.

        None if the inspection failed, or if the machine at the node's address is a different one.
        """
        return None if self.host_mismatch else self.host.report

    @property
    def is_host_confirmed(self) -> bool:
        """Whether the machine at the node's address is certainly the one that runs the node.

        That is the case if the machine was inspected over SSH, has a node name or minion ID
        configured, and neither that inspection nor its machine ID suggests a different machine.
        """
        report = self.host_report
        return report is not None and bool(report.names) and not self.machine_id_conflict

    @property
    def is_tainted_by_operator(self) -> bool:
        """Whether the operator has stated that any machine at the node's addresses is another."""
        return manifest.is_tainted_by_operator(self.node or {})

    def is_on_host(self, address: str) -> bool:
        """Return whether an address belongs to the machine that the removal would wipe."""
        return self.is_installed_on(self.host) and self.host.has_address(address)

    def is_installed_on(self, host: HostInventory) -> bool:
        """Return whether an inspected machine has this node's name, and belongs to this cluster."""
        report = host.report
        return bool(report and report.names and not self._find_mismatch_in_report(report))

    def is_other_node(self, host: HostInventory) -> bool:
        """Return whether an inspected machine has another name, or another Salt master."""
        report = host.report
        if report is None or not report.names:
            return False
        return self.name not in report.names or self._has_other_master(report)

    def _has_other_master(self, report: HostReport) -> bool:
        keys = {_remove_whitespace(self.master_key), _remove_whitespace(report.master_key)}
        return len(keys - {""}) > 1

    @property
    def is_blank(self) -> bool:
        """Whether the host was inspected and has no cluster services, files or containers.

        In that case its Pods are gone, even if the API still lists them.
        """
        return self.host_report is not None and self.host_contents is None

    @property
    def host_contents(self) -> str | None:
        """A summary of the cluster's services, paths and containers on the host, if it has any."""
        report = self.host_report
        if report is None:
            return None
        counts = {
            "services": len(report.services),
            "paths": len(report.cluster_paths),
            "containers": report.container_count,
        }
        parts = [f"{count} {noun}" for noun, count in counts.items() if count]
        if not parts:
            return None
        return f"its host has {', '.join(parts)} of the cluster"

    @property
    def signs_of_life(self) -> list[str]:
        """Phrases that describe why the node is known to run where the removal cannot stop it."""
        signs = []
        if self.kubelet_is_alive:
            signs.append("its kubelet renews its Lease")
        member = None if self.is_host_confirmed else self.member
        if member and member.healthy:
            signs.append("its etcd member is healthy")
        elif member and member.responder_id == member.id:
            signs.append("its etcd member responds")
        if self.minion_is_elsewhere and not self.presence.is_only_prepared:
            signs.append(MINION_RESPONDS)
        signs += [f"SSH finds it at {address}" for address in self.found_addresses]
        return [*signs, *self.listeners]

    @property
    def _node_machine_id(self) -> str | None:
        status = (self.node or {}).get("status") or {}
        return (status.get("nodeInfo") or {}).get("machineID")

    @property
    def machine_id_conflict(self) -> str | None:
        """A message if /etc/machine-id on the host differs from the Node's machineID, else None."""
        if self.node is None or self.host.report is None:
            return None
        expected = self._node_machine_id
        actual = self.host.report.machine_id
        if not expected or not actual or expected == actual:
            return None
        return (
            f"the host at its address is the machine {actual}, but its kubelet reports the machine"
            f" {sanitize(expected, MAX_MACHINE_ID_LENGTH)}"
        )

    @property
    def host_mismatch(self) -> str | None:
        """Why the machine at the node's address does not count as its host, or None."""
        if self.host.report is None:
            return self._find_mismatch_without_login()
        return self._find_mismatch_in_report(self.host.report)

    def _find_mismatch_in_report(self, report: HostReport) -> str | None:
        """Return why the machine inspected over SSH must not be changed, or None."""
        other_names = [name for name in report.names if name != self.name]
        if other_names:
            return f"the host at its address is {', '.join(other_names)}"

        if self._has_other_master(report):
            return "the minion of the host at its address has another Salt master"

        if not report.names:
            return self._find_mismatch_of_unnamed_host(report)
        # A host that has the node's name and trusts this master may just have a new machine ID.
        has_our_key = self.master_key.strip() and report.master_key.strip()
        if has_our_key or self._is_ours_without_key(report):
            return None
        reason = self.machine_id_conflict or "only the name of the host at its address matches"
        return f"{reason}, and that host does not have this Salt master's public key"

    def _is_ours_without_key(self, report: HostReport) -> bool:
        """Return whether a machine belongs to this cluster although it lacks the master's key.

        MetalK8s's minion only receives that key once it has been accepted.
        """
        if self.machine_id_conflict:
            return False
        if report.servers:
            # A clone may have the Node's machine ID and address, but belong to another cluster.
            return self._uses_our_servers(report)
        return report.machine_id == self._node_machine_id != "" and not self._has_other_address

    def _uses_our_servers(self, report: HostReport) -> bool:
        return bool(report.servers) and set(report.servers) <= set(self.master_addresses)

    @property
    def _has_other_address(self) -> bool:
        """Whether the node is declared at an address that its kubelet or minion does not report.

        Clones of a template share their machine ID, so only the address tells them apart.
        """
        reported = list_internal_ips(self.node or {}) or self.minion_addresses
        declared = self.declared.address if self.declared else None
        return bool(declared and reported and declared not in reported)

    def _find_mismatch_of_unnamed_host(self, report: HostReport) -> str | None:
        """Return why a machine with no configured node name cannot be this node, or None.

        A reset removes the name, so such a machine may be this node's host after an earlier reset.
        Its deployment may also have failed before the minion was configured.
        """
        if self.machine_id_conflict:
            return self.machine_id_conflict
        paths = list(report.cluster_paths)
        if self._uses_our_servers(report):
            paths = [path for path in paths if not path.startswith(self.host_files.early_paths)]
        unnamed = f"the host at its address does not report the name {self.name}"
        if paths:
            return f"{unnamed}, but it holds {paths[0]}"
        if self.declared and self._has_other_address:
            address = self.declared.address
            source = "the Node" if self.node else "its minion"
            return f"the machine at {address} is not a node, and {source} has another address"
        if (report.services or report.container_count) and not self._uses_our_servers(report):
            return f"{unnamed}, but it runs {', '.join(report.services) or 'containers'}"
        return None

    def _find_mismatch_without_login(self) -> str | None:
        """Return why a machine that SSH could not inspect cannot be this node, or None."""
        if self.host.has_new_host_key:
            return "the machine at its address has another SSH host key"
        if not self.host.responds or self.contact is None:
            return None
        # Only addresses that a kubelet reports count. Another name at this address in the pillar
        # proves nothing, because the operator may have renamed the node.
        for name, (_declared, *reported) in self.other_addresses.items():
            if self.contact.address in reported:
                return f"its address now belongs to Node {name}"
        return None


def _remove_whitespace(text: str) -> str:
    return "".join(text.split())
