"""Decide whether a node that is already deployed has to be deployed again."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from metalk8s_expand.cluster.etcd import members as etcd_members
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member, find_by_peer_url
from metalk8s_expand.cluster.nodes import health, manifest
from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_deployment, is_cordoned_by_us
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.traits import Traits
from metalk8s_expand.platform.hints import Command, Hint, Text, build_command
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.runs.journal.record import REMOVAL_STARTED

# Every deployment writes these files.
KUBELET_KUBECONFIG = "/etc/kubernetes/kubelet.conf"
# The parent directory proves nothing: etcd creates it even if it has no data to start from.
ETCD_WAL_DIRECTORY = "/var/lib/etcd/member/wal"


@dataclass(frozen=True)
class LastDeployment:
    """A node's most recent deployment, which a run has started but not recorded as successful."""

    # The Salt job ID. It is ``REMOVAL_STARTED`` if a removal has started, and empty if the record
    # comes from an older release.
    job: str
    # The result in the master's job cache, or None if the cache does not have it.
    succeeded: bool | None = None


@dataclass(frozen=True)
class HostState:
    """The result of checking a host's deployed files over SSH."""

    missing_files: Sequence[str] = ()
    # Why the host could not be checked, if it is unreachable.
    connection_error: str | None = None
    # How to fix that connection error.
    hint: Text | None = None


def list_deployed_files(node: NodeSpec) -> list[str]:
    """Return the files that every deployment of this node leaves on its host."""
    files = [KUBELET_KUBECONFIG, *health.list_static_pod_manifests(node.roles)]
    if node.is_etcd:
        files.append(ETCD_WAL_DIRECTORY)
    return files


def explain_unfinished_deployment(
    node_obj: NodeObject, last: LastDeployment | None, traits: Traits, marked_reason: str | None
) -> Text | None:
    """Return why the node's last deployment counts as unfinished, or None if it finished.

    ``marked_reason`` is the result of ``Installer.explain_unfinished``.
    """
    if manifest.is_self_registered(node_obj):
        return "its kubelet has registered it by itself, without a finished deployment"
    if marked_reason:
        return marked_reason
    if last is None or last.succeeded:
        return None
    return _explain_journal_entry(node_obj, last, traits)


def _explain_journal_entry(
    node_obj: NodeObject, last: LastDeployment, traits: Traits
) -> Text | None:
    """Return why a deployment that is not known to have succeeded must be repeated, or None.

    It must be repeated if a removal of the node has started, if it has a Salt job and its states do
    not cordon the node, or if it has left the Node cordoned. States that cordon a node do so
    before they change it, so an uncordoned node is untouched or got far enough to work. A cordon
    set by an operator does not count.
    """
    if last.job == REMOVAL_STARTED:
        return "its removal has begun and not ended"
    if last.job and not traits.cordons_node:
        return Hint(
            "its last deployment has not succeeded: ",
            Command(f"salt-run jobs.lookup_jid {last.job}"),
        )
    if not is_cordoned_by_deployment(node_obj):
        return None
    if not last.job and is_cordoned_by_us(node_obj):
        # This extension cordons each Node that it creates. Without a recorded job, nothing shows
        # that a deployment was started after that, so the cordon is no sign of a failure.
        return None
    return "its last deployment has not succeeded and left it cordoned"


def find_redeploy_reason(
    node: NodeSpec, host: HostState, members: Sequence[Member] | None, traits: Traits
) -> str | None:
    """Return what the node has lost that a new deployment would restore, or None.

    That is either files that the deployment wrote, as after a reinstallation of the host, or a
    working etcd member. The result is also None if the host could not be checked. ``members`` is
    None if etcd was not queried.
    """
    if host.connection_error:
        return None
    lost_files = [path for path in host.missing_files if path != ETCD_WAL_DIRECTORY]
    if lost_files:
        return f"its host is blank or was changed: it lacks {', '.join(lost_files)}"
    if not node.is_etcd or not members:
        return None
    member = find_by_peer_url(members, etcd_members.format_peer_url(node.address))
    return _explain_lost_member(member, host, traits)


def _explain_lost_member(member: Member | None, host: HostState, traits: Traits) -> str | None:
    """Return what is wrong with a node's etcd member if a new deployment can fix it, or None."""
    if member is not None and (member.learner or not member.name):
        return "the addition of its etcd member is unfinished"
    if not traits.manages_etcd_member:
        # These states cannot replace a member: they never remove one, nor its old data.
        return None
    if member is None:
        return "etcd has no member at its address"
    if ETCD_WAL_DIRECTORY in host.missing_files:
        return "the data directory of its etcd member is empty"
    return None


def advise_on_missing_member(node: NodeSpec, members: Sequence[Member] | None) -> Hint | None:
    """Return the repair if etcd lacks the node's member, which never returns by itself."""
    if not node.is_etcd or not members:
        return None
    if find_by_peer_url(members, etcd_members.format_peer_url(node.address)):
        return None
    return Hint("replace its etcd member: ", node.replace_commands())


def format_repair_hint(node: NodeSpec, host: HostState, members: Sequence[Member] | None) -> Hint:
    """Return what the operator should do if the node does not recover by itself."""
    if host.connection_error:
        # Only the SSH client's hint knows whether the host is off or rejects the login.
        reconnect = host.hint or "make its host reachable over SSH"
        remove = build_command("remove_node", node.name, force=True)
        return Hint(reconnect, "; if the host is permanently off, remove the node: ", remove)
    if hint := advise_on_missing_member(node, members):
        return hint
    find_cause = Hint("find the cause: ", build_command("logs", node.name))
    if node.is_etcd and members:
        member = find_by_peer_url(members, etcd_members.format_peer_url(node.address))
        if member and not member.healthy:
            if not quorum.can_remove_node(members, member):
                # remove_node would be rejected, so the member has to be repaired in place.
                return find_cause
            return Hint(
                find_cause,
                "; if its data is lost or damaged, replace its etcd member: ",
                node.replace_commands(),
            )
    return Hint(find_cause, "; to deploy it again: ", node.command(redeploy=True))
