"""Read everything that exists of one node: Node, etcd member, key, Pods, volumes and host."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.clients.etcd.api import Etcd
from metalk8s_expand.clients.kubernetes import evictions, registry_archives
from metalk8s_expand.clients.kubernetes.api import FORBIDDEN
from metalk8s_expand.clients.kubernetes.objects import JsonObject, Kube
from metalk8s_expand.clients.salt import cache
from metalk8s_expand.clients.salt import pillar as master
from metalk8s_expand.cluster import etcd_snapshot, former_hosts, node_registration
from metalk8s_expand.cluster import health as verify
from metalk8s_expand.cluster.context import ClusterContext, from_observed
from metalk8s_expand.domain.declaration.settings import Settings
from metalk8s_expand.domain.node import (
    drain_rules,
    health,
    roles,
    termination,
    volume_rules,
)
from metalk8s_expand.domain.node.drain_rules import Claim
from metalk8s_expand.domain.node.inventory import NodeInventory
from metalk8s_expand.domain.node.spec import Node, labels_of, name_of
from metalk8s_expand.domain.node.volume_rules import PinnedVolume
from metalk8s_expand.domain.runs.journal_record import UNDONE
from metalk8s_expand.errors import SettingsError, UnreachableError
from metalk8s_expand.removal import host_reset, metalk8s_references
from metalk8s_expand.removal.kubelet_monitor import KubeletMonitor
from metalk8s_expand.runs import journal

# A report names the removed node under this key.
REMOVED = "removed"


def discover_node(
    cluster: ClusterContext, settings: Settings, name: str, clock: Clock
) -> NodeInventory:
    """Return the inventory. Raises UnreachableError when the API or etcd does not answer."""
    kube = cluster.kube
    nodes = kube.nodes()
    node = next((item for item in nodes if name_of(item) == name), None)
    contact = _find_contact(cluster, settings, name, node)
    contact_file = former_hosts.locate(cluster.opts, name)
    host = host_reset.look(cluster, settings, contact)
    pods = evictions.pods_on(kube, name)
    etcd = etcd_of_others(cluster, name, nodes)
    other_addresses = health.node_addresses(settings.nodes, nodes)
    other_addresses.pop(name, None)
    inventory = NodeInventory(
        name=name,
        declared=settings.nodes.get(name),
        node=node,
        members=tuple(etcd.members()) if etcd else (),
        others=other_addresses,
        leader=etcd.leader() if etcd else 0,
        key=(cluster.keys().public_key(name) or ("",))[0],
        contact=contact,
        contact_file=str(contact_file) if contact_file.exists() else None,
        host=host,
        pods=tuple(pods),
        local_claims=find_local_claims(kube, name, pods, nodes),
        masters=other_masters(nodes, name),
        volumes=tuple(evictions.volumes_on(kube, name)),
        recorded=node_registration.has_record(kube, name),
        is_salt_master=master.master_node(cluster.opts) == name,
        is_ca=settings.ca_minion == name,
        master_key=master.master_key(cluster.opts),
    )
    if not inventory.is_known:
        return replace(inventory, removed=_was_removed(cluster, name))
    inventory = _add_pinned_volumes(kube, inventory, nodes)
    inventory = _add_registry(kube, inventory, nodes)
    warnings = metalk8s_references.warn_about_ingress_address(cluster, inventory)
    inventory = replace(inventory, warnings=(*inventory.warnings, *warnings))
    if inventory.member and (
        error := etcd_snapshot.predict_failure(settings.etcd_snapshot, inventory.members)
    ):
        inventory = replace(inventory, snapshot_problem=f"{error.message}: {error.hint}")
    # Watching the kubelet takes time, and a host that identifies itself is reset either way.
    if not inventory.is_identified:
        kubelet = KubeletMonitor(kube, name, clock)
        is_alive = kubelet.wait_for_renewal()
        inventory = replace(inventory, kubelet_is_alive=is_alive, last_renewal=kubelet.last_renewal)
    return inventory


def refresh_control_plane(cluster: ClusterContext, inventory: NodeInventory) -> NodeInventory:
    """Return the inventory with the current API servers and etcd members."""
    name = inventory.name
    etcd = etcd_of_others(cluster, name)
    masters = cluster.kube.nodes(roles.label_key(roles.MASTER))
    members = tuple(etcd.members()) if etcd else ()
    return replace(inventory, members=members, masters=other_masters(masters, name))


def etcd_of_others(
    cluster: ClusterContext, name: str, nodes: Sequence[JsonObject] | None = None
) -> Etcd | None:
    """Return a client of etcd without the leaving member.

    Its answers do not count once it is no part of the cluster.
    """
    members = cluster.kube.nodes(roles.label_key(roles.ETCD)) if nodes is None else nodes
    others = [item for item in members if name_of(item) != name]
    return verify.cluster_access(cluster.kube, others).etcd or cluster.access().etcd


def other_masters(nodes: Sequence[Mapping[str, Any]], name: str) -> tuple[str, ...]:
    """Return the other Nodes with an API server that are Ready and not being deleted."""
    return tuple(
        name_of(node)
        for node in nodes
        if name_of(node) != name
        and roles.label_key(roles.MASTER) in labels_of(node)
        and not health.ready_problems(node)
        and not termination.is_terminating(node)
    )


def find_local_claims(
    kube: Kube,
    name: str,
    pods: Iterable[JsonObject],
    nodes: Sequence[JsonObject] | None = None,
) -> frozenset[Claim]:
    """Return the claims of these Pods whose data cannot follow them to another node."""
    claims = {claim for pod in drain_rules.leaving(pods) for claim in drain_rules.claims(pod)}
    volumes = evictions.bound_volumes(kube, claims)
    if not volumes:
        return frozenset()
    local = {claim for claim, volume in volumes.items() if volume_rules.is_on_local_disk(volume)}
    pinned = _find_pinned(volumes.values(), name, nodes or kube.nodes())
    return frozenset(local | {volume.claim for volume in pinned})


def _add_pinned_volumes(
    kube: Kube, inventory: NodeInventory, nodes: Sequence[JsonObject]
) -> NodeInventory:
    """Add the volumes that only this node can serve, including those that no Pod is using."""
    try:
        volumes = evictions.persistent_volumes(kube)
    except UnreachableError as error:
        # The role of an earlier release lacks this permission, and removals must keep working.
        if error.cause != FORBIDDEN:
            raise
        warning = f"only volumes in use by its Pods were checked: {error.message}; {error.hint}"
        return replace(inventory, warnings=(warning,))
    return replace(inventory, pinned_volumes=tuple(_find_pinned(volumes, inventory.name, nodes)))


def _add_registry(
    kube: Kube, inventory: NodeInventory, nodes: Sequence[JsonObject]
) -> NodeInventory:
    """Add the node's part in MetalK8s's registry. Its archives may outlive its label."""
    label = roles.label_key(roles.REGISTRY)
    registry_nodes = [name_of(item) for item in nodes if label in labels_of(item)]
    return replace(
        inventory,
        archives=registry_archives.list_on_node(kube, inventory.name),
        is_last_registry=registry_nodes == [inventory.name],
    )


def _find_pinned(
    volumes: Collection[JsonObject], name: str, nodes: Sequence[JsonObject]
) -> list[PinnedVolume]:
    node = next((item for item in nodes if name_of(item) == name), None)
    other_nodes = [item for item in nodes if item is not node]
    return volume_rules.find_pinned(
        volumes, node or volume_rules.infer_deleted_node(name, volumes), other_nodes
    )


def _find_contact(
    cluster: ClusterContext, settings: Settings, name: str, node: JsonObject | None
) -> Node | None:
    """Return the node's address and SSH settings, or None if they are unknown."""
    if name in settings.nodes:
        return settings.nodes[name]
    contact = _parse_contact(node) or _parse_contact(former_hosts.recall(cluster.opts, name))
    if contact is None:
        return None
    # After a rename or a reinstallation, another declaration has the current SSH settings.
    for declared in settings.nodes.values():
        if (declared.ssh.host, declared.ssh.port) == (contact.ssh.host, contact.ssh.port):
            return replace(contact, ssh=declared.ssh)
    return contact


def _parse_contact(node: JsonObject | None) -> Node | None:
    try:
        return from_observed(node) if node else None
    except SettingsError:
        return None


def _was_removed(cluster: ClusterContext, name: str) -> bool:
    """Return whether an earlier run has removed this node, even if it could not report so."""
    # A run that was killed, or that gave up on a finalizer, may still have deleted the Node.
    record = journal.read(cluster.kube)
    if record and record.unfinished.get(name) == UNDONE:
        return True
    reports = filter(None, map(cache.load_report, reversed(cache.reports(cluster.opts))))
    return any(report.get(REMOVED) == name and report.get("ok") for report in reports)
