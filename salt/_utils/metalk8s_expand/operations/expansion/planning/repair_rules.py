"""What is wrong with a deployed node, and whether it has to be deployed again."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import health, manifest
from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_deployment, is_cordoned_by_us
from metalk8s_expand.cluster.nodes.health import find_member
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.traits import Traits
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.messages import Command, Hint, Notice, Text, build_command
from metalk8s_expand.runs.journal.record import REMOVAL_STARTED

# Every deployment writes these files.
KUBELET_KUBECONFIG = "/etc/kubernetes/kubelet.conf"
# The parent directory proves nothing: etcd creates it even if it has no data to start from.
ETCD_WAL_DIRECTORY = "/var/lib/etcd/member/wal"


@dataclass(frozen=True)
class RoleChange:
    """How a run changes the roles of a deployed node. The defaults change nothing."""

    # The declared roles that are not deployed yet. An interrupted run may have set their labels.
    added: tuple[str, ...] = ()
    # The roles of an unfinished addition that are neither declared any longer nor served.
    reverted: tuple[str, ...] = ()
    # The roles that an earlier run has added and verified before it failed or was interrupted.
    verified: tuple[str, ...] = ()
    # Whether the node needed a deployment before any role was added.
    needed_repair: bool = False

    @property
    def new_roles(self) -> tuple[str, ...]:
        """The roles that a deployment of the node would add or finish."""
        return self.added or self.verified


@dataclass(frozen=True)
class NodeDiagnosis:
    """What is wrong with a node, and what would repair it. The defaults describe a healthy node."""

    problems: tuple[Notice, ...] = ()
    # Why the master cannot reach the minion, although the host is up.
    reconnect_reason: Text | None = None
    # Whether the operator passed ``redeploy=True``.
    redeploy: bool = False
    # Why only a new deployment can repair the node.
    deploy_reason: Text | None = None
    # What the operator should do if the problems persist.
    hint: Text | None = None
    # Why the run must reject the node, with the commands that can fix it instead.
    blocker: Notice | None = None
    role_change: RoleChange = RoleChange()


@dataclass(frozen=True)
class LastDeployment:
    """A node's most recent deployment, which a run has started but not recorded as successful."""

    # The Salt job ID. It is ``REMOVAL_STARTED`` if a removal has started, and empty if the record
    # comes from an older release.
    job: str
    # The result in the master's job cache, or None if the cache does not have it.
    succeeded: bool | None = None


def list_deployed_files(node: NodeSpec) -> list[str]:
    data = [ETCD_WAL_DIRECTORY] if node.is_etcd else []
    return [KUBELET_KUBECONFIG, *health.list_static_pod_manifests(node.roles), *data]


def explain_unfinished(
    node_obj: NodeObject, last: LastDeployment | None, traits: Traits, mark: str | None
) -> Text | None:
    """Return why the last deployment counts as unfinished. ``mark`` is its installer's own view."""
    if manifest.is_self_registered(node_obj):
        return "its kubelet has registered it by itself, without a finished deployment"
    if mark or last is None or last.succeeded:
        return mark or None
    if last.job == REMOVAL_STARTED:
        return "its removal has begun and not ended"
    if last.job and not traits.cordons_node:
        lookup = Command(f"salt-run jobs.lookup_jid {last.job}")
        return Hint("its last deployment has not succeeded: ", lookup)
    # States that cordon a node do so before they change it, so an uncordoned node is untouched or
    # got far enough to work. An operator's cordon does not count.
    # Nor does ours without a recorded job, because every Node that we create is cordoned.
    if not is_cordoned_by_deployment(node_obj) or (not last.job and is_cordoned_by_us(node_obj)):
        return None
    return "its last deployment has not succeeded and left it cordoned"


def find_redeploy_reason(
    node: NodeSpec, missing_files: Sequence[str], members: Sequence[Member] | None, traits: Traits
) -> str | None:
    """Return what the node has lost that a new deployment would restore: files, or its member."""
    if lost_files := [path for path in missing_files if path != ETCD_WAL_DIRECTORY]:
        return f"its host is blank or was changed: it lacks {', '.join(lost_files)}"
    if not node.is_etcd or not members:
        return None
    member = find_member(node, members)
    if member is not None and (member.learner or not member.name):
        return "the addition of its etcd member is unfinished"
    # Other states cannot replace a member: they never remove one, nor its old data.
    if traits.manages_etcd_member and member is None:
        return "etcd has no member at its address"
    if traits.manages_etcd_member and ETCD_WAL_DIRECTORY in missing_files:
        return "the data directory of its etcd member is empty"
    return None


def advise_on_missing_member(node: NodeSpec, members: Sequence[Member] | None) -> Hint | None:
    """Return the repair if etcd lacks the node's member, which never returns by itself."""
    if not node.is_etcd or not members or find_member(node, members):
        return None
    return Hint("replace its etcd member: ", node.replace_commands())


def advise_on_unreachable_host(node: NodeSpec, ssh_hint: Text | None) -> Hint:
    """Only the SSH client's hint knows whether the host is off or rejects the login."""
    return Hint(
        ssh_hint or "make its host reachable over SSH",
        "; if the host is permanently off, remove the node: ",
        build_command("remove_node", node.name, force=True),
    )


def advise_on_repair(node: NodeSpec, members: Sequence[Member] | None) -> Hint:
    """Return what the operator should do if a reachable node does not recover by itself."""
    if hint := advise_on_missing_member(node, members):
        return hint
    find_cause = Hint("find the cause: ", build_command("logs", node.name))
    member = find_member(node, members) if node.is_etcd else None
    if member is None or member.healthy:
        return Hint(find_cause, "; to deploy it again: ", node.command(redeploy=True))
    if not quorum.can_remove_node(members or (), member):
        # remove_node would be rejected, so the member has to be repaired in place.
        return find_cause
    condition = "; if its data is lost or damaged, replace its etcd member: "
    return Hint(find_cause, condition, node.replace_commands())
