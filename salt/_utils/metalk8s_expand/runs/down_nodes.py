"""Count a node as down from the moment it is told to shut down until it is verified.

Its etcd member and its API server may respond for minutes after that moment.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.heartbeats import read_renewal
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import NodeObject, parse_timestamp
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.journal.record import JournalRecord, RebootRecord
from metalk8s_expand.runs.unfinished import (
    Unfinished,
    UnfinishedByNode,
    UnfinishedReboot,
    owns_node,
    select_open,
)

# A host that has not begun to shut down after this time is not going to.
SHUTDOWN_TIMEOUT_S = 120.0


def read_down(kube: Kube) -> UnfinishedByNode:
    return find_down(kube, read_journal(kube))


def find_down(kube: Kube, record: JournalRecord | None) -> UnfinishedByNode:
    """Return the owner of each such node. That may be a removal that has taken it over."""
    if record is None:
        return {}
    down: dict[str, Unfinished] = {}
    for name, each in record.reboots.items():
        node_obj = kube.node(name) if each.ending_boot_id and not each.is_done else None
        if node_obj and (owns_node(each, node_obj) or _may_be_stopping(kube, name, each, node_obj)):
            intent = record.get(name).removal
            own = replace(record, nodes={name: record.get(name)})
            owners = select_open(own, {name: node_obj}, [intent.new]) if intent else {}
            down[name] = owners.get(name) or UnfinishedReboot(name, each, node_obj)
    return down


def _may_be_stopping(kube: Kube, name: str, reboot: RebootRecord, node_obj: NodeObject) -> bool:
    """An uncordon does not take a shutdown back. A kubelet that keeps running shows that."""
    if health.get_boot_id(node_obj) != reboot.ending_boot_id:
        return False
    renewal = read_renewal(kube, name)
    return not renewal or parse_timestamp(renewal) < reboot.since + SHUTDOWN_TIMEOUT_S


def discount(members: Sequence[Member], down: UnfinishedByNode) -> list[Member]:
    """Return the members as a guard has to see them, even if those of these nodes still respond."""
    by_address = {get_internal_ip(each.node_obj or {}): each for each in down.values()}

    def mark(member: Member) -> Member:
        owner = next((by_address[each] for each in member.addresses if each in by_address), None)
        if owner is None:
            return member
        return replace(
            member,
            healthy=False,
            responder_id=member.id if member.responds else member.responder_id,
            error=f"its {owner.noun} is unfinished",
            advice=owner.advice,
        )

    return list(map(mark, members))
