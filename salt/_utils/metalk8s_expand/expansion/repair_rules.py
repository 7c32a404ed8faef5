"""Decide whether a deployed node needs another deployment."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.etcd import members as etcd_members
from metalk8s_expand.etcd.members import Member, find_by_peer_url
from metalk8s_expand.hints import format_command
from metalk8s_expand.nodes import health, manifest
from metalk8s_expand.nodes.cordon import is_cordoned_by_deployment, is_cordoned_by_us
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.runs.journal_record import UNDONE
from metalk8s_expand.sanitize import sanitize

# This project's deployment and MetalK8s's write these files.
KUBELET = "/etc/kubernetes/kubelet.conf"
STATIC_POD = "/etc/kubernetes/manifests/{}.yaml"
# etcd makes the directory above its log even if it has no data to start with.
ETCD_DATA = "/var/lib/etcd/member/wal"


@dataclass(frozen=True)
class LastDeployment:
    """The last deployment of a node by this project, if it is not known to have succeeded.

    ``succeeded`` is None if its result is lost. An older release has recorded no ``job``.
    """

    job: str
    succeeded: bool | None = None


@dataclass(frozen=True)
class HostState:
    """What a host says over SSH: the absent ones of the files that it was asked for.

    If it gives no answer, ``silence`` is the reason, and ``hint`` what helps.
    """

    absent: Sequence[str] = ()
    silence: str = ""
    hint: str = ""


def list_deployed_files(node: NodeSpec) -> tuple[str, ...]:
    """Return the files that each deployment of this node leaves on its host."""
    pods = [STATIC_POD.format(name) for name in health.list_static_pod_components(node)]
    return (KUBELET, *pods, *((ETCD_DATA,) if node.is_etcd else ()))


def explain_unfinished_deployment(
    observed: NodeObject, last: LastDeployment | None, of_metalk8s: bool
) -> str:
    """Return why the last deployment of this Node is unfinished, or an empty text.

    ``of_metalk8s`` says that MetalK8s's own states deploy the node. They cordon it first, and
    uncordon it at their end. A cordon of an operator does not count.
    """
    if manifest.is_self_registered(observed):
        return "its kubelet has registered it by itself, without a finished deployment"
    annotations = (observed.get("metadata") or {}).get("annotations") or {}
    if of_metalk8s and annotations.get(manifest.IN_PROGRESS_ANNOTATION):
        version = sanitize(annotations[manifest.IN_PROGRESS_ANNOTATION])
        return f"MetalK8s's deployment of version {version} has begun and not ended"
    if last is None or last.succeeded:
        return ""
    if last.job == UNDONE:
        return "its removal has begun and not ended"
    if last.job and not of_metalk8s:
        return f"its last deployment has not succeeded: salt-run jobs.lookup_jid {last.job}"
    is_left = is_cordoned_by_deployment(observed)
    is_theirs = last.job or not is_cordoned_by_us(observed)
    left = "its last deployment has not succeeded and left it cordoned"
    return left if is_left and is_theirs else ""


def explain_lost_deployment(
    node: NodeSpec, host: HostState, members: Sequence[Member] | None, of_metalk8s: bool
) -> str:
    """Return what a deployment has to bring to the host again, or an empty text.

    ``members`` are etcd's, None if no node is asked for its member.
    """
    if host.silence:
        return ""
    lost = [path for path in host.absent if path != ETCD_DATA]
    if lost:
        return f"its host is blank or was changed: it lacks {', '.join(lost)}"
    if not node.is_etcd or not members:
        return ""
    member = find_by_peer_url(members, etcd_members.format_peer_url(node.address))
    if member is not None and (member.learner or not member.name):
        return "the addition of its etcd member is unfinished"
    lost_member = "etcd has no member at its address" if member is None else ""
    if ETCD_DATA in host.absent:
        lost_member = lost_member or "the data directory of its etcd member is empty"
    # MetalK8s's states do not remove a member, and keep the data of a removed one.
    return "" if of_metalk8s else lost_member


def format_repair_hint(node: NodeSpec, host: HostState, members: Sequence[Member] | None) -> str:
    """Return what the operator does if the node does not recover by itself."""
    name = node.name
    if host.silence:
        return (
            f"power on its host, or make it reachable ({host.hint or host.silence}); if it is gone"
            f" for good: {format_command('remove_node', name, force=True)}"
        )
    if node.is_etcd and members:
        member = find_by_peer_url(members, etcd_members.format_peer_url(node.address))
        if member is None or not member.healthy:
            return f"replace its etcd member: {node.replace_commands()}"
    return (
        f"find the cause: {format_command('logs', name)}; to deploy it again, which may drain it:"
        f" {node.command(redeploy=True)}"
    )
