"""Count a node as down from the moment it is told to shut down until it is verified.

Its etcd member and its API server may respond for minutes after that moment.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.heartbeats import read_renewal
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import NodeObject, parse_timestamp
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.journal.record import JournalRecord, RebootRecord
from metalk8s_expand.runs.unfinished import UnfinishedReboot, owns_node

# A host that has not begun to shut down after this time is not going to.
SHUTDOWN_TIMEOUT_S = 120.0


def read_down(kube: Kube) -> dict[str, UnfinishedReboot]:
    return find_down(kube, read_journal(kube))


def find_down(kube: Kube, record: JournalRecord | None) -> dict[str, UnfinishedReboot]:
    down = {}
    for name, each in (record.reboots if record else {}).items():
        node_obj = kube.node(name) if each.ending_boot_id and not each.is_done else None
        if node_obj and (owns_node(each, node_obj) or _may_be_stopping(kube, name, each, node_obj)):
            down[name] = UnfinishedReboot(name, each, node_obj)
    return down


def _may_be_stopping(kube: Kube, name: str, reboot: RebootRecord, node_obj: NodeObject) -> bool:
    """An uncordon does not take a shutdown back. A kubelet that keeps running shows that."""
    if health.get_boot_id(node_obj) != reboot.ending_boot_id:
        return False
    renewal = read_renewal(kube, name)
    return not renewal or parse_timestamp(renewal) < reboot.since + SHUTDOWN_TIMEOUT_S


def discount(members: Sequence[Member], down: Mapping[str, UnfinishedReboot]) -> list[Member]:
    """Return the members as a guard has to see them, even if those of these nodes still respond."""
    by_address = {get_internal_ip(each.node_obj): each for each in down.values()}

    def mark(member: Member) -> Member:
        reboot = next((by_address[each] for each in member.addresses if each in by_address), None)
        if reboot is None:
            return member
        return replace(
            member,
            healthy=False,
            responder_id=member.id if member.responds else member.responder_id,
            error="its reboot is unfinished",
            advice=reboot.advice,
        )

    return list(map(mark, members))
