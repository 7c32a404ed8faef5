"""Find the address and the SSH settings with which a removal contacts a host."""

from __future__ import annotations

from dataclasses import replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import roster, undeclared_nodes
from metalk8s_expand.cluster.nodes.manifest import is_created_by_us
from metalk8s_expand.cluster.nodes.node_addresses import list_internal_ips
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.kubernetes.objects import NodeObject


def find_contact(
    cluster: ClusterContext, settings: Settings, name: str, node: NodeObject | None
) -> NodeSpec | None:
    """Return the node's address and SSH settings, or None if they are unknown.

    They come from the node's entry in the pillar, else from the Node object, else from the file
    that an earlier run saved when it prepared the host, or deleted the Node without a reset.
    """
    if name in settings.nodes:
        return complete_login(settings, name, node)
    contact = _parse_contact(settings, node) or _parse_contact(
        settings, undeclared_nodes.load_manifest(cluster.opts, name)
    )
    if contact is None:
        # A Node that has registered itself has no SSH settings, but a renamed entry may.
        addresses = list_internal_ips(node or {})
        for declared in settings.nodes.values():
            if declared.address in addresses:
                return NodeSpec(name, "", (), (), ssh=declared.ssh, address=declared.address)
        return None
    # After a rename or a reinstallation, the pillar lists the same host under another node name.
    # That entry has the current SSH settings.
    for declared in settings.nodes.values():
        if (declared.ssh.host, declared.ssh.port) == (contact.ssh.host, contact.ssh.port):
            return replace(contact, ssh=declared.ssh)
    if node is None:
        # The saved file lacks the host key, which has left the pillar with the node's entry.
        key = roster.recall_host_key(
            name, contact.ssh, roster.build_settings(cluster.opts, settings)
        )
        return replace(contact, ssh=replace(contact.ssh, host_key=key))
    return contact


def complete_login(settings: Settings, name: str, node: NodeObject | None) -> NodeSpec:
    """Take the SSH settings that an entry omits from a Node that was added in another way.

    The host is left out, because a kubelet can rewrite its Node's annotations.
    """
    declared = settings.nodes[name]
    recorded = _parse_contact(settings, node) if node and not is_created_by_us(node) else None
    if recorded is None:
        return declared
    inherited = {field: getattr(recorded.ssh, field) for field in declared.omitted_ssh - {"host"}}
    return replace(declared, ssh=replace(declared.ssh, **inherited))


def redirect_contact(
    cluster: ClusterContext, settings: Settings, name: str, contact: NodeSpec | None, address: str
) -> NodeSpec:
    """Return how to reach the host of an unfinished removal, whatever is declared by now."""
    if contact and contact.address == address:
        return contact
    return build_contact_at(cluster, settings, name, contact, address)


def build_contact_at(
    cluster: ClusterContext, settings: Settings, name: str, contact: NodeSpec | None, address: str
) -> NodeSpec:
    """Return the node's SSH settings for another address, with the host key last pinned there."""
    ssh = replace(contact.ssh if contact else settings.defaults.ssh, host=address, host_key=None)
    key = roster.recall_host_key(name, ssh, roster.build_settings(cluster.opts, settings))
    return NodeSpec(name, "", (), (), ssh=replace(ssh, host_key=key), address=address)


def _parse_contact(settings: Settings, node: NodeObject | None) -> NodeSpec | None:
    """Return the address and SSH settings recorded in a Node object, or None if it is unusable."""
    try:
        return undeclared_nodes.describe_node(node, settings) if node else None
    except SettingsError:
        return None
