"""Evaluate the health of a node's etcd member, and explain when it has to be replaced."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from metalk8s_expand.cluster.etcd import members as etcd_members
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member, find_by_peer_url
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.hints import Hint, Text, build_command
from metalk8s_expand.platform.kubernetes.objects import ContainerStatus, PodObject, get_name
from metalk8s_expand.platform.problems import Problem, to_problem

# The exit code of a Go program that panics. etcd exits with 1 if its configuration is invalid.
PANIC_EXIT_CODE = 2


def find_member(node: NodeSpec, members: Sequence[Member] | None) -> Member | None:
    """Return the etcd member at the node's address."""
    return find_by_peer_url(members or (), etcd_members.format_peer_url(node.address))


def explain_broken_member(
    member: Member, node: NodeSpec, list_pods: Callable[[str], Iterable[PodObject]]
) -> Problem | None:
    """Return why a node's member cannot recover, with the commands that replace it, or None."""
    if member.healthy is True:
        return None
    subject = f"the etcd member of {node.name}, {member.display_name},"
    alternative: Text = ""
    if etcd_members.format_peer_url(node.address) not in member.peer_urls:
        cause = (
            f"{subject} is not at {node.address}, the declared address: if the host has moved to"
            " that address, replace the member: "
        )
        # ``replace_node`` takes no node settings as arguments.
        if not node.arguments:
            preview = build_command("replace_node", node.name, dry_run=True)
            alternative = Hint("; if that is a new host, plan the replacement: ", preview)
    elif member.responder_id not in (None, member.id):
        cause = (
            f"the etcd at the address of {node.name} has the data of another etcd member"
            f" ({member.responder_id or 0:x}), not that of {member.display_name}. Correct the"
            " address or the disk of the host, or replace the member: "
        )
    elif any(
        _has_panicked(container)
        for pod in list_pods(node.name)
        if get_name(pod) == f"etcd-{node.name}"
        for container in (pod.get("status") or {}).get("containerStatuses") or ()
    ):
        cause = (
            f"{subject} panics at each start: its data is damaged, or older than what it has"
            " acknowledged, as after the rollback of a VM to a snapshot. Replace the member: "
        )
    else:
        return None
    return to_problem(Hint(cause, node.replace_commands(), alternative))


def _has_panicked(container: ContainerStatus) -> bool:
    """The Pod of a host that is off keeps its last reported state, usually ``running``."""
    state = container.get("state") or {}
    if "running" in state or not container.get("restartCount"):
        return False
    last_state = container.get("lastState") or {}
    terminated = state.get("terminated") or last_state.get("terminated") or {}
    return terminated.get("exitCode") == PANIC_EXIT_CODE


def find_member_problems(
    node: NodeSpec, members: Sequence[Member], check_cluster_id: bool = True
) -> list[Problem]:
    """Check that an etcd node's member is a healthy, up-to-date voter in the same cluster."""
    if not node.is_etcd:
        return []
    if not node.address:
        return [to_problem(f"the address of {node.name} is unknown, and with it its etcd member")]
    member = find_member(node, members)
    if member is None:
        url = etcd_members.format_peer_url(node.address)
        return [to_problem(f"etcd has no member at {url}, the address of {node.name}")]
    problems = quorum.find_identity_problems(members) if check_cluster_id else []
    if member.learner:
        problems.append(to_problem(f"etcd member {member.display_name} is still a learner"))
    return problems + quorum.find_readiness_problems(members, member)
