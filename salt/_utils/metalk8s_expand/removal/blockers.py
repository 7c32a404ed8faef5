"""The reasons to refuse the removal of a node. All are reported together, before any change."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum

from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.errors import (
    ConflictError,
    ExpandError,
    PreflightError,
    QuorumError,
    SettingsError,
    UnreachableError,
)
from metalk8s_expand.etcd import quorum
from metalk8s_expand.nodes import roles, ssh_annotations
from metalk8s_expand.nodes.node_addresses import get_internal_ip
from metalk8s_expand.nodes.termination import CLEAR_FINALIZERS
from metalk8s_expand.removal.drain.rules import AllowedLosses, find_obstacles
from metalk8s_expand.removal.inventory import NodeInventory

VOLUME_RESOURCE = "volumes.storage.metalk8s.scality.com"


class BlockerCode(str, Enum):
    """Why a removal is refused, the most serious first. The values are part of the JSON output."""

    OTHER_OPERATION = "other-operation"
    QUORUM = "quorum"
    INDISPENSABLE = "indispensable"
    UNKNOWN_NODE = "unknown-node"
    HOST_IS_ON = "host-is-on"
    NODE_IS_ALIVE = "node-is-alive"
    LOGIN_FAILED = "login-failed"
    HOST_IS_MISSING = "host-is-missing"
    PODS = "pods"
    LOCAL_VOLUMES = "local-volumes"
    OPERATOR_VOLUMES = "operator-volumes"
    SNAPSHOT = "snapshot"


@dataclass(frozen=True)
class Blocker:
    """A reason to refuse the removal."""

    code: BlockerCode
    text: str
    # The error, and so the exit code, if this is the most serious blocker.
    error: type[ExpandError] = ConflictError
    # The arguments of remove_node that lift this blocker; empty if the operator must fix something.
    lifted_by: Mapping[str, bool] = field(default_factory=dict)


def find_blockers(
    inventory: NodeInventory, force: bool, allowed: AllowedLosses
) -> Iterator[Blocker]:
    """Yield every reason why this node may not be removed with these options."""
    if not inventory.is_known:
        yield Blocker(
            BlockerCode.UNKNOWN_NODE,
            f"{inventory.name} is unknown: it is not declared, and it has no Node, no etcd member"
            " and no key on the master. Check the name; to wipe a host that the cluster has"
            " forgotten, declare it first",
            SettingsError,
        )
        return
    yield from _indispensable_blockers(inventory)
    yield from find_guard_blockers(inventory)
    yield from _host_blockers(inventory, force)
    # force is rejected for a host that responds, so report what the retry without it will meet.
    will_drain = not inventory.is_blank and (inventory.said or not force)
    if inventory.node and will_drain:
        for obstacle in find_obstacles(inventory.pods, allowed, inventory.local_claims):
            yield Blocker(BlockerCode.PODS, str(obstacle), lifted_by={obstacle.option: True})
    if inventory.exists:
        yield from _volume_blockers(inventory, allowed)
    if inventory.snapshot_problem:
        yield Blocker(BlockerCode.SNAPSHOT, inventory.snapshot_problem, PreflightError)


def _indispensable_blockers(inventory: NodeInventory) -> Iterator[Blocker]:
    """Refuse the Salt master's node and the CA's node."""
    name = inventory.name
    holds_ca_key = (inventory.host.said or {}).get("authority") and not inventory.mistaken
    if roles.BOOTSTRAP in inventory.roles or inventory.is_salt_master or holds_ca_key:
        text = f"{name} is the bootstrap node: it runs the Salt master and holds the CA"
        yield Blocker(BlockerCode.INDISPENSABLE, text)
    elif inventory.is_ca:
        text = f"{name} holds the CA: its minion signs the cluster's certificates"
        yield Blocker(BlockerCode.INDISPENSABLE, text)


def find_guard_blockers(inventory: NodeInventory) -> Iterator[Blocker]:
    """Yield why the cluster would not work without this node."""
    is_master = roles.MASTER in inventory.roles and (inventory.node or inventory.member)
    if is_master and not inventory.masters:
        text = f"no other Node with an API server is Ready: {inventory.name} is the last one"
        yield Blocker(BlockerCode.INDISPENSABLE, text)
    for problem in _etcd_problems(inventory):
        yield Blocker(BlockerCode.QUORUM, problem, QuorumError)


def _etcd_problems(inventory: NodeInventory) -> list[str]:
    if inventory.member:
        return quorum.find_remove_problems(inventory.members, inventory.member.id)
    # With an alarm, etcd accepts none of the removal's writes.
    problems = quorum.find_alarm_problems(inventory.members)
    if roles.ETCD in inventory.roles and not inventory.is_blank:
        problems += [
            f"etcd has no member at the address of {inventory.name}, and the member"
            f" {member.title} is at the address of no known node: if it is the one of"
            f" {inventory.name}, etcd would count it after the removal. Declare that address"
            f" for its node, or remove the member: etcdctl member remove {member.id:x}"
            for member in inventory.unclaimed
        ]
    return problems


def _host_blockers(inventory: NodeInventory, force: bool) -> Iterator[Blocker]:
    """Require that the node's own host can be reset, or that it is certainly off.

    The state of the host selects the advice, and ``force`` does not. So the advice never sends the
    operator back and forth between a removal with and without it.
    """
    host = inventory.host
    # Exit code 4 tells programs that the host was needed and could not be reached.
    error = UnreachableError if host.said is None and not force else ConflictError
    if inventory.signs_of_life and not inventory.is_identified:
        yield Blocker(BlockerCode.NODE_IS_ALIVE, _describe_live_node(inventory), error)
    elif inventory.said:
        if force and not inventory.is_blank:
            text = "force is for a host that is off, but its host answers over SSH"
            yield Blocker(BlockerCode.HOST_IS_ON, text, lifted_by={"force": False})
    elif not inventory.exists:
        return
    elif host.answers and not inventory.mistaken:
        yield Blocker(BlockerCode.LOGIN_FAILED, _describe_failed_login(inventory), error)
    elif not force:
        text = (
            f"the removal cannot reset its host: {_describe_host(inventory)}."
            f" {_how_to_reach(inventory)}; or use force=True if you know that the node's own host"
            " is permanently off"
        )
        yield Blocker(BlockerCode.HOST_IS_MISSING, text, error, {"force": True})


def _describe_live_node(inventory: NodeInventory) -> str:
    return (
        f"the node is alive ({', '.join(inventory.signs_of_life)}), but the removal cannot reach"
        f" its host: {_describe_host(inventory)}. {_how_to_reach(inventory)}; or switch the"
        " node's host off, and then use force=True"
    )


def _describe_failed_login(inventory: NodeInventory) -> str:
    name = inventory.name
    forget_address = ["delete the node from the declaration"] if inventory.declared else []
    if inventory.node:
        forget_address.append(f"run kubectl annotate node {name} {ssh_annotations.HOST}-")
    if inventory.contact_file:
        forget_address.append(f"run rm {shlex.quote(inventory.contact_file)}")
    text = (
        f"a machine answers at its address, and may be its host: {inventory.host.silence}."
        f" {_how_to_reach(inventory)}; or switch it off, and then use force=True"
    )
    if forget_address:
        text += (
            f". If it is an unrelated machine, {' and '.join(forget_address)}, and then use"
            " force=True"
        )
    return text


def _describe_host(inventory: NodeInventory) -> str:
    if inventory.host.said is None:
        return "; ".join(filter(None, (inventory.mistaken, inventory.host.silence)))
    mismatch = inventory.mistaken or inventory.machine_id_conflict
    return mismatch or "the machine at its address is not a node of this cluster"


def _how_to_reach(inventory: NodeInventory) -> str:
    address = get_internal_ip(inventory.node or {})
    if inventory.said.get("names"):
        return "If you have changed the machine ID, restart the kubelet"
    if inventory.contact and address == inventory.contact.address:
        if inventory.host.hint:
            return f"If that is its host, make it reachable: {inventory.host.hint}"
        return "If its host has moved, declare the node with its new address"
    reported = f" (its kubelet last reported {address})" if address else ""
    advice = f"Declare the node with the address of its own host{reported}"
    return f"{advice}, or fix SSH: {inventory.host.hint}" if inventory.host.hint else advice


def _volume_blockers(inventory: NodeInventory, allowed: AllowedLosses) -> Iterator[Blocker]:
    # The PersistentVolume of a Volume has its name, and the option volumes covers both.
    pinned = [item for item in inventory.pinned_volumes if item.name not in inventory.volumes]
    if pinned and not allowed.delete_local_volumes:
        titles = [f"{item.name} (claim {'/'.join(item.claim)})" for item in pinned]
        yield Blocker(
            BlockerCode.LOCAL_VOLUMES,
            f"no other node can serve the PersistentVolumes {format_first_names(titles)}:"
            " move their data"
            " and delete their claims, or use delete_local_volumes=True",
            lifted_by={"delete_local_volumes": True},
        )
    if inventory.volumes and not allowed.volumes:
        yield Blocker(
            BlockerCode.OPERATOR_VOLUMES,
            f"the storage operator has the Volumes {format_first_names(inventory.volumes)} on"
            " its disks:"
            f" move their data and delete them with kubectl delete {VOLUME_RESOURCE}"
            f" {' '.join(inventory.volumes)}, or use volumes=True, which keeps the Volumes and"
            f" their disks as they are. {describe_orphaned_volumes(inventory.volumes)}",
            lifted_by={"volumes": True},
        )


def describe_orphaned_volumes(volumes: Sequence[str]) -> str:
    """Explain how to delete Volumes of MetalK8s's storage operator once their Node is gone."""
    names = " ".join(volumes)
    return (
        "The storage operator cannot delete a Volume without its Node. After the removal, delete"
        " the claims, and then run:"
        f" kubectl delete --wait=false {VOLUME_RESOURCE},persistentvolumes {names};"
        f" kubectl patch {VOLUME_RESOURCE},persistentvolumes {names} {CLEAR_FINALIZERS}"
    )
