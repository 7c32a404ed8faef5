"""Find the nodes whose name or address another host still has in the cluster."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.members import Member, find_by_peer_url, format_peer_url
from metalk8s_expand.cluster.nodes import presence
from metalk8s_expand.cluster.nodes.node_addresses import list_internal_ips
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.expansion.installers import get_installer
from metalk8s_expand.operations.expansion.planning.repair_rules import KUBELET_KUBECONFIG
from metalk8s_expand.operations.preflight.hosts import find_missing_files
from metalk8s_expand.operations.registration.blockers import format_replacement
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_name
from metalk8s_expand.platform.messages import Hint, Notice, build_command, to_notice
from metalk8s_expand.runs.journal.record import JournalRecord

# Skipping this preflight check also lets the plan accept the address of an existing Node.
ADDRESS_CHECK = "address"


def find_unwiped_hosts(
    record: JournalRecord | None, nodes: Sequence[NodeSpec]
) -> dict[str, Notice]:
    """Reject each node whose previous host can still run a kubelet under its name."""
    blockers = {}
    for node in nodes:
        address = record.get_unwiped_address(node.name) if record else None
        if address and address != node.address:
            cause = f"the removal of {node.name} has not wiped its previous host, {address}"
            message = Hint(cause, "; finish it first: ", format_replacement(node))
            blockers[node.name] = to_notice(message)
    return blockers


def find_voter_conflicts(
    cluster: ClusterContext, new_nodes: Sequence[NodeSpec], members: Sequence[Member]
) -> dict[str, Notice]:
    """Reject each node that would seem to own the voter of another node, or of an earlier host."""
    voters = [member for member in members if member.name and not member.learner]
    blockers = {}
    for node in new_nodes:
        voter = find_by_peer_url(voters, format_peer_url(node.address))
        if voter and voter.name != node.name and not node.is_etcd:
            message = Hint(
                f"the etcd member {voter.display_name} has the address of {node.name}; correct the"
                " address, or remove that node first: ",
                build_command("remove_node", voter.name),
            )
            if not node.arguments:
                # Without the old Node, only the new entry tells how to reach the host.
                replacement = build_command("replace_node", voter.name, new=node.name)
                message = Hint(message, "; or replace it: ", replacement)
            blockers[node.name] = to_notice(message)
        elif voter and not voter.responds and not _can_adopt_voter(cluster, node):
            cause = f"etcd still has the dead member {voter.display_name}; remove it first: "
            blockers[node.name] = to_notice(Hint(cause, node.replace_commands()))
    return blockers


def _can_adopt_voter(cluster: ClusterContext, node: NodeSpec) -> bool:
    """A host that the master does not know is new, so it lacks the voter's data."""
    is_known = cluster.keys().is_accepted(node.name)
    return is_known or get_installer(cluster, node).traits.manages_etcd_member


def find_address_conflicts(
    cluster: ClusterContext,
    settings: Settings,
    new_nodes: Sequence[NodeSpec],
    existing_nodes: Iterable[NodeObject],
) -> dict[str, Notice]:
    """Reject each new node whose IP another Node already has."""
    by_address = {ip: each for each in existing_nodes for ip in list_internal_ips(each)}
    owners = {
        node.name: presence.ConflictingNode.from_node(owner, settings.nodes)
        for node in new_nodes
        if (owner := by_address.get(node.address)) and get_name(owner) != node.name
        if ADDRESS_CHECK not in settings.get_skipped_checks(node.name)
    }
    # A reinstalled host and a stopped kubelet look the same in the API, so check the host.
    files = {name: [KUBELET_KUBECONFIG] for name, each in owners.items() if each.may_be_replaced}
    hosts = find_missing_files(cluster, settings, files) if files else {}
    is_blank = {name: bool(each) for name, each in hosts.items() if isinstance(each, list)}
    return {
        name: to_notice(presence.explain_conflict(settings.nodes[name], each, is_blank.get(name)))
        for name, each in owners.items()
    }
