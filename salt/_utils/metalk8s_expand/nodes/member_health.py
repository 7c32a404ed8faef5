"""Check the etcd member of a node."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.clients.kubernetes.types import PodObject
from metalk8s_expand.etcd import members as etcd_members
from metalk8s_expand.etcd import quorum
from metalk8s_expand.etcd.members import Member, find_by_peer_url
from metalk8s_expand.nodes.spec import NodeSpec

Object = Mapping[str, Any]


# The exit code of a Go program that panics. etcd ends with 1 if its configuration is wrong.
PANIC = 2


def find_address_change(member: Member, node: NodeSpec) -> str:
    """Return why a node with another address needs a new member, and the commands for that."""
    return (
        f"the etcd member of {node.name}, {member.title}, is not at {node.address}, the declared"
        " address: if the host has got this address, replace the member:"
        f" {node.replace_commands()}"
    )


def find_data_mismatch(member: Member, node: NodeSpec) -> str:
    """Return why a member whose process has the data of another one needs a replacement."""
    return (
        f"the etcd at the address of {node.name} has the data of another etcd member"
        f" ({member.answered_by or 0:x}), not that of {member.title}. Correct the address or the"
        f" disk of the host, or replace the member: {node.replace_commands()}"
    )


def describe_panic(member: Member, node: NodeSpec) -> str:
    """Return why a member that panics at its start needs a replacement, and the commands for it."""
    return (
        f"the etcd member of {node.name}, {member.title}, panics at each start: its data is"
        " damaged, or older than what it has acknowledged, as after the rollback of a VM to a"
        f" snapshot. Replace the member: {node.replace_commands()}"
    )


def has_panicked(pods: Iterable[PodObject], name: str) -> bool:
    """Return whether the etcd of a node panicked when it ran last, and does not run now.

    The Pod of a host that is off shows the state of its last report, which is mostly ``running``.
    """
    for pod in pods:
        if get_name(pod) != f"etcd-{name}":
            continue
        for container in (pod.get("status") or {}).get("containerStatuses") or ():
            now, before = container.get("state") or {}, container.get("lastState") or {}
            end = now.get("terminated") or before.get("terminated") or {}
            if (
                "running" not in now
                and container.get("restartCount")
                and end.get("exitCode") == PANIC
            ):
                return True
    return False


def find_member_problems(node: NodeSpec, members: Sequence[Member]) -> list[str]:
    """Return problems unless the etcd member of an etcd node is ready.

    It must be a started, healthy and up-to-date voter of the one cluster. Alarms concern the
    cluster as a whole: see ``quorum.alarm_problems``.
    """
    if not node.is_etcd:
        return []
    if not node.address:
        return [f"the address of {node.name} is unknown, and with it its etcd member"]
    url = etcd_members.format_peer_url(node.address)
    member = find_by_peer_url(members, url)
    if member is None:
        return [f"etcd has no member at {url}, the address of {node.name}"]
    learner = [f"etcd member {member.title} is still a learner"] if member.learner else []
    return [
        *quorum.find_identity_problems(members),
        *learner,
        *quorum.find_readiness_problems(members, member),
    ]
