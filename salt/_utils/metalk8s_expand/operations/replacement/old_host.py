"""Find out how to reach the old host, which the declaration may no longer describe."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import roster, undeclared_nodes
from metalk8s_expand.cluster.hosts.verdict import NAMED
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.removal import host_reset
from metalk8s_expand.operations.removal.planning import contacts
from metalk8s_expand.operations.replacement.rules import Observation
from metalk8s_expand.platform.errors import SettingsError


def find_contact(
    cluster: ClusterContext, settings: Settings, observed: Observation
) -> NodeSpec | None:
    """Return the old host's address and SSH settings, or None if no host may be contacted."""
    name, new = observed.name, observed.new
    if not observed.keeps_name and name in settings.nodes:
        if observed.node or not (address := observed.unwiped_address):
            return contacts.complete_login(settings, name, observed.node)
        return contacts.redirect_contact(cluster, settings, name, settings.nodes[name], address)
    old = None
    # Without a Node, a saved manifest of a reused name may describe either host.
    if observed.node or not observed.keeps_name:
        with suppress(SettingsError):
            old = undeclared_nodes.find_nodes(cluster, settings, [name]).get(name)
    old = old or _guess_contact(observed)
    if old is None:
        return None
    has_same_endpoint = (old.ssh.host, old.ssh.port) == (new.ssh.host, new.ssh.port)
    if observed.keeps_address or (has_same_endpoint and not observed.old_addresses):
        is_taken_over = not observed.keeps_name and observed.is_installed(new.name)
        return None if is_taken_over else replace(old, ssh=new.ssh)
    return _choose_endpoint(cluster, settings, observed, old, has_same_endpoint)


def _choose_endpoint(
    cluster: ClusterContext,
    settings: Settings,
    observed: Observation,
    old: NodeSpec,
    has_same_endpoint: bool,
) -> NodeSpec:
    """Return the contact with the recorded SSH host, or with the address of the old kubelet."""
    # ``register`` may have written this new host, or an earlier one, into the Node's annotations.
    reported = replace(old, ssh=replace(old.ssh, host=old.address))
    if has_same_endpoint:
        return _add_host_key(cluster, settings, reported)
    # Each attempt to reach a dead host would take a timeout.
    if old != reported and observed.node and not health.find_ready_problems(observed.node):
        for candidate in (old, reported):
            contact = _add_host_key(cluster, settings, candidate)
            host = host_reset.inspect_hosts(cluster, settings, {old.name: contact})[old.name]
            if observed.identify(host, old.name) in NAMED:
                return contact
    return _add_host_key(cluster, settings, old)


def _guess_contact(observed: Observation) -> NodeSpec | None:
    """Return the new node's SSH settings at the old node's address, if that is known."""
    old = replace(observed.new, name=observed.name)
    if observed.keeps_address or observed.keeps_host:
        return old
    if not observed.old_addresses:
        return None
    address = observed.old_addresses[0]
    return replace(old, address=address, ssh=replace(old.ssh, host=address, host_key=None))


def _add_host_key(cluster: ClusterContext, settings: Settings, old: NodeSpec) -> NodeSpec:
    """Return the contact with the SSH host key that has left the pillar, if the cache has it."""
    key = roster.recall_host_key(old.name, old.ssh, roster.build_settings(cluster.opts, settings))
    return replace(old, ssh=replace(old.ssh, host_key=key)) if key else old
