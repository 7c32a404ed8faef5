"""Find out everything about a node that is to be removed.

This module queries the Kubernetes API, etcd, the Salt master and the node's host, and changes
nothing. The result is the node's inventory (``NodeInventory``), from which the removal is planned.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from functools import partial

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.etcd.snapshots.backup import predict_failure
from metalk8s_expand.cluster.hosts import undeclared_nodes
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.manifest import infer_spec
from metalk8s_expand.cluster.nodes.node_addresses import (
    collect_node_addresses,
    get_internal_ip,
    list_internal_ips,
)
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.cluster_wide.removal import HOST_FILES, inspect_add_ons
from metalk8s_expand.operations.queue import store as queue_store
from metalk8s_expand.operations.registration.ownership_store import has_record
from metalk8s_expand.operations.removal import host_reset
from metalk8s_expand.operations.removal.drain.api import (
    get_bound_volumes,
    list_persistent_volumes,
    list_pods,
)
from metalk8s_expand.operations.removal.drain.placement import find_unschedulable
from metalk8s_expand.operations.removal.drain.rules import Claim, list_claims, select_pods_to_evict
from metalk8s_expand.operations.removal.drain.volumes import (
    PersistentVolumeObject,
    PinnedVolume,
    find_pinned,
    infer_deleted_node,
    is_on_local_disk,
)
from metalk8s_expand.operations.removal.kubelet_monitor import KubeletMonitor
from metalk8s_expand.operations.removal.planning.inventory import NodeInventory
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import SettingsError, UnreachableError
from metalk8s_expand.platform.hints import (
    Hint,
    join_hints,
)
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.platform.kubernetes.readiness import find_api_server_problems
from metalk8s_expand.platform.kubernetes.types import NodeObject, PodObject
from metalk8s_expand.platform.problems import Problem, to_problem
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.platform.salt.master import get_master_node, read_master_key
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.journal.record import REMOVAL_STARTED

log = logging.getLogger(__name__)

# The report of a successful removal has the name of the node under this key.
REMOVED_NODE_KEY = "removed"


def discover_node(
    cluster: ClusterContext, settings: Settings, name: str, force: bool, clock: Clock
) -> NodeInventory:
    """Collect what Kubernetes, etcd, the Salt master and the host know about a node.

    If SSH does not confirm that the machine at the node's address is this node, the call also waits
    to see whether the kubelet still renews its Lease. Raises UnreachableError if the Kubernetes API
    or etcd does not respond.
    """
    kube = cluster.kube
    nodes = kube.nodes()
    node = _find_node(nodes, name)
    contact = _find_contact(cluster, settings, name, node)
    contact_file = undeclared_nodes.locate_manifest(cluster.opts, name)
    host = host_reset.inspect_host(cluster, settings, contact)
    pods = list_pods(kube, name)
    etcd = connect_to_remaining_members(cluster, name, nodes)
    other_addresses = collect_node_addresses(settings.nodes, nodes)
    other_addresses.pop(name, None)
    other_nodes = [other for other in nodes if other is not node]
    inventory = NodeInventory(
        name=name,
        declared=settings.nodes.get(name),
        node=node,
        members=tuple(etcd.members()) if etcd else (),
        other_addresses=other_addresses,
        leader_id=etcd.leader() if etcd else 0,
        key_directory=_find_key_directory(cluster, name),
        contact=contact,
        contact_file=str(contact_file) if contact_file.exists() else None,
        host=host,
        pods=tuple(pods),
        unschedulable_pods=find_unschedulable(pods, other_nodes, partial(list_pods, kube)),
        local_claims=find_local_claims(kube, name, pods, nodes),
        host_files=HOST_FILES,
        has_ownership_record=has_record(kube, name),
        is_queued=queue_store.has_request(kube, name),
        is_salt_master=get_master_node(cluster.opts) == name,
        is_ca=settings.ca_minion == name,
        master_key=read_master_key(cluster.opts),
        master_addresses=_list_master_addresses(cluster, nodes),
    )
    if not inventory.is_known:
        return replace(inventory, was_removed=_was_removed(cluster, name))
    inventory = _add_api_servers(inventory, nodes)
    inventory = _add_pinned_volumes(kube, inventory, nodes)
    add_ons = inspect_add_ons(cluster, inventory.as_departing_node(force), nodes)
    inventory = replace(inventory, add_ons=add_ons)
    if inventory.member:
        error = predict_failure(settings.etcd_snapshot, inventory.members)
        if error:
            problem = join_hints([error.message, error.hint])
            inventory = replace(inventory, snapshot_problem=problem)
    # Waiting for a Lease renewal takes time, so skip it if SSH has confirmed that the machine is
    # this node. Such a host is reset whether or not its kubelet is alive.
    if not inventory.is_host_confirmed:
        kubelet = KubeletMonitor(kube, name, clock)
        log.debug("the host of %s is not identified: watching its kubelet's Lease", sanitize(name))
        is_alive = kubelet.wait_for_renewal()
        log.debug("the kubelet of %s is %s", sanitize(name), "alive" if is_alive else "dead")
        inventory = replace(inventory, kubelet_is_alive=is_alive, last_renewal=kubelet.last_renewal)
    return inventory


def refresh_control_plane(cluster: ClusterContext, inventory: NodeInventory) -> NodeInventory:
    """Return a copy of ``inventory`` with the etcd members and other API servers read again."""
    name = inventory.name
    etcd = connect_to_remaining_members(cluster, name)
    masters = cluster.kube.nodes(roles.format_label_key(roles.MASTER))
    members = tuple(etcd.members()) if etcd else ()
    return _add_api_servers(replace(inventory, members=members), masters)


def connect_to_remaining_members(
    cluster: ClusterContext, name: str, nodes: Sequence[NodeObject] | None = None
) -> Etcd | None:
    """Return an etcd client whose endpoints exclude the member of the node that is being removed.

    That member's responses cannot be trusted once it has left the cluster. If no other Node runs
    etcd, fall back to the cluster's regular client. Return None if no etcd endpoint is known at
    all.
    """
    if nodes is None:
        nodes = cluster.kube.nodes(roles.format_label_key(roles.ETCD))
    other_nodes = [node for node in nodes if get_name(node) != name]
    return cluster.connect_etcd(other_nodes) or cluster.connect_etcd()


def _add_api_servers(inventory: NodeInventory, nodes: Sequence[NodeObject]) -> NodeInventory:
    """Return ``inventory`` with the masters that can serve the API without this node."""
    masters = [
        node
        for node in nodes
        if get_name(node) != inventory.name
        and roles.format_label_key(roles.MASTER) in get_labels(node)
        and not health.find_ready_problems(node)
        and not termination.is_terminating(node)
    ]
    working = []
    all_problems: list[Problem] = []
    for master in masters:
        # A Node stays Ready while its API server is down.
        problems = _check_api_server(master) if inventory.may_serve_api else []
        for problem in problems:
            all_problems.append(problem.prepend(f"{get_name(master)}: ").transform(sanitize))
        if not problems:
            working.append(get_name(master))
    return replace(inventory, other_masters=tuple(working), api_server_problems=tuple(all_problems))


def _check_api_server(master: NodeObject) -> list[Problem]:
    address = get_internal_ip(master)
    if not address:
        return [to_problem("its Node reports no address")]
    return find_api_server_problems(address, ClusterContext.ca_path)


def _list_master_addresses(cluster: ClusterContext, nodes: Sequence[NodeObject]) -> tuple[str, ...]:
    """Return the addresses of the node that runs the Salt master and the package repositories."""
    master = get_master_node(cluster.opts)
    label = roles.format_label_key(roles.BOOTSTRAP)
    hosts = [node for node in nodes if get_name(node) == master or label in get_labels(node)]
    return tuple(address for node in hosts for address in list_internal_ips(node))


def find_local_claims(
    kube: Kube,
    name: str,
    pods: Iterable[PodObject],
    nodes: Sequence[NodeObject] | None = None,
) -> frozenset[Claim]:
    """Return the PersistentVolumeClaims of ``pods`` whose data cannot leave the node ``name``.

    Their volumes are local or hostPath volumes, or have a node affinity that matches no other Node.
    Pods that a drain does not evict are ignored.
    """
    claims: set[Claim] = set()
    for pod in select_pods_to_evict(pods):
        claims.update(list_claims(pod))
    volumes = get_bound_volumes(kube, claims)
    if not volumes:
        return frozenset()
    local_claims = {claim for claim, volume in volumes.items() if is_on_local_disk(volume)}
    pinned = _find_pinned(volumes.values(), name, nodes or kube.nodes())
    return frozenset(local_claims | {volume.claim for volume in pinned})


def _add_pinned_volumes(
    kube: Kube, inventory: NodeInventory, nodes: Sequence[NodeObject]
) -> NodeInventory:
    """Return ``inventory`` with the bound PersistentVolumes that only this node can mount.

    This includes volumes that no Pod is using. If RBAC forbids listing PersistentVolumes, a warning
    is added instead.
    """
    try:
        volumes = list_persistent_volumes(kube)
    except UnreachableError as error:
        # The RBAC role of an earlier release lacks this permission, and removals must keep working.
        if error.cause != FORBIDDEN:
            raise
        reason = join_hints([error.message, error.hint])
        warning = to_problem(Hint("only volumes in use by its Pods were checked: ", reason))
        return replace(inventory, warnings=(warning,))
    return replace(inventory, pinned_volumes=tuple(_find_pinned(volumes, inventory.name, nodes)))


def _find_node(nodes: Iterable[NodeObject], name: str) -> NodeObject | None:
    return next((node for node in nodes if get_name(node) == name), None)


def _find_key_directory(cluster: ClusterContext, name: str) -> str | None:
    """Return the directory of the master's PKI that has this minion's key, or None without a key.

    Salt has one directory for each state of a key, such as accepted, pending or rejected.
    """
    key = cluster.keys().public_key(name)
    return key[0] if key else None


def _find_pinned(
    volumes: Collection[PersistentVolumeObject], name: str, nodes: Sequence[NodeObject]
) -> list[PinnedVolume]:
    """Return the bound volumes that only the node ``name`` can mount, even if its Node is gone."""
    node = _find_node(nodes, name)
    other_nodes = [other for other in nodes if other is not node]
    return find_pinned(volumes, node or infer_deleted_node(name, volumes), other_nodes)


def _find_contact(
    cluster: ClusterContext, settings: Settings, name: str, node: NodeObject | None
) -> NodeSpec | None:
    """Return the node's address and SSH settings, or None if they are unknown.

    They come from the node's entry in the pillar, else from the Node object, else from the file
    that an earlier run saved when it deleted the Node without resetting the host.
    """
    if name in settings.nodes:
        return settings.nodes[name]
    contact = _parse_contact(node) or _parse_contact(
        undeclared_nodes.load_manifest(cluster.opts, name)
    )
    if contact is None:
        return None
    # After a rename or a reinstallation, the pillar lists the same host under another node name.
    # That entry has the current SSH settings.
    for declared in settings.nodes.values():
        if (declared.ssh.host, declared.ssh.port) == (contact.ssh.host, contact.ssh.port):
            return replace(contact, ssh=declared.ssh)
    return contact


def _parse_contact(node: NodeObject | None) -> NodeSpec | None:
    """Return the address and SSH settings recorded in a Node object, or None if it is unusable."""
    try:
        return infer_spec(node) if node else None
    except SettingsError:
        return None


def _was_removed(cluster: ClusterContext, name: str) -> bool:
    """Return whether an earlier run has removed this node, or at least started to."""
    # A run that was killed, or that timed out on a finalizer, may still have deleted the Node.
    record = read_journal(cluster.kube)
    if record and record.unfinished.get(name) == REMOVAL_STARTED:
        return True
    for path in reversed(cache.list_reports(cluster.opts)):
        report = cache.load_report(path)
        if not report or report.get(REMOVED_NODE_KEY) != name:
            continue
        # The run as a whole may have failed in its cleanup.
        if report.get("ok") or any(node.get("ok") for node in report.get("nodes", ())):
            return True
    return False
