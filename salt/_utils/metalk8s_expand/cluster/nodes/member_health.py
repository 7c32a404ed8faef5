"""Evaluate the health of a node's etcd member, and explain when it has to be replaced."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from metalk8s_expand.cluster.etcd import members as etcd_members
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member, find_by_peer_url
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.hints import Hint, build_command
from metalk8s_expand.platform.kubernetes.metadata import get_name
from metalk8s_expand.platform.kubernetes.types import ContainerStatus, PodObject
from metalk8s_expand.platform.problems import Problem, to_problem

# The exit code of a Go program that panics. etcd exits with 1 if its configuration is invalid.
PANIC_EXIT_CODE = 2


def describe_address_change(member: Member, node: NodeSpec) -> Problem:
    """Explain that a node's etcd member is not at the node's address in the pillar, and the fix."""
    message = Hint(
        f"the etcd member of {node.name}, {member.display_name}, is not at {node.address},"
        " the declared address: if the host has moved to that address, replace the member: ",
        node.replace_commands(),
    )
    # ``replace_node`` takes no node settings as arguments.
    if not node.arguments:
        preview = build_command("replace_node", node.name, dry_run=True)
        message = Hint(message, "; if that is a new host, plan the replacement: ", preview)
    return to_problem(message)


def describe_data_mismatch(member: Member, node: NodeSpec) -> Problem:
    """Explain that the node's etcd runs with another member's data, and how to fix that."""
    return to_problem(
        Hint(
            f"the etcd at the address of {node.name} has the data of another etcd member"
            f" ({member.responder_id or 0:x}), not that of {member.display_name}. Correct the"
            " address or the disk of the host, or replace the member: ",
            node.replace_commands(),
        )
    )


def describe_panic(member: Member, node: NodeSpec) -> Problem:
    """Explain that the member panics on startup, and how to replace it."""
    return to_problem(
        Hint(
            f"the etcd member of {node.name}, {member.display_name}, panics at each start: its"
            " data is damaged, or older than what it has acknowledged, as after the rollback"
            " of a VM to a snapshot. Replace the member: ",
            node.replace_commands(),
        )
    )


def has_panicked(pods: Iterable[PodObject], node_name: str) -> bool:
    """Return whether the node's etcd container is stopped and its last run ended in a panic.

    If the host is powered off, its Pod keeps the last reported state, which is usually ``running``.
    """
    for pod in pods:
        if get_name(pod) != f"etcd-{node_name}":
            continue
        status = pod.get("status") or {}
        if any(map(_has_container_panicked, status.get("containerStatuses") or ())):
            return True
    return False


def _has_container_panicked(container: ContainerStatus) -> bool:
    state = container.get("state") or {}
    if "running" in state or not container.get("restartCount"):
        return False
    last_state = container.get("lastState") or {}
    terminated = state.get("terminated") or last_state.get("terminated") or {}
    return terminated.get("exitCode") == PANIC_EXIT_CODE


def find_member_problems(
    node: NodeSpec, members: Sequence[Member], check_cluster_id: bool = True
) -> list[Problem]:
    """Check that an etcd node's member is a healthy, up-to-date voter in the same cluster.

    Alarms are not checked here, because they affect the whole cluster. See
    ``quorum.find_alarm_problems``.
    """
    if not node.is_etcd:
        return []
    if not node.address:
        return [to_problem(f"the address of {node.name} is unknown, and with it its etcd member")]
    url = etcd_members.format_peer_url(node.address)
    member = find_by_peer_url(members, url)
    if member is None:
        return [to_problem(f"etcd has no member at {url}, the address of {node.name}")]
    problems = quorum.find_identity_problems(members) if check_cluster_id else []
    if member.learner:
        problems.append(to_problem(f"etcd member {member.display_name} is still a learner"))
    return problems + quorum.find_readiness_problems(members, member)
