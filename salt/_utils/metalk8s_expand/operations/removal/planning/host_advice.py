"""Put the verdict on a node's host into words, together with the advice that follows from it."""

from __future__ import annotations

import shlex
from collections.abc import Mapping

from metalk8s_expand.cluster.hosts.verdict import NODE_PORTS, HostReport, Identity, Sign
from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.operations.removal.planning.inventory import NodeInventory
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.messages import Command, Hint, Text, build_command, join_hints
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.sanitize import sanitize

MAX_MACHINE_ID_LENGTH = 64
SIGN_PHRASES = {
    Sign.LEASE: "its kubelet renews its Lease",
    Sign.MEMBER: "its etcd member responds",
    Sign.MINION: "its minion responds",
    Sign.SSH: "SSH finds it at {}",
    Sign.CONTAINERS: "SSH finds containers at {}",
    Sign.KUBELET: "a kubelet listens on {}",
    Sign.KUBE_PROXY: "kube-proxy listens on {}",
    Sign.API_SERVER: "an API server listens on {}",
    Sign.ETCD: "etcd listens on {}",
}


def describe_signs(signs: Mapping[Sign, str]) -> str:
    return ", ".join(
        SIGN_PHRASES[sign].format(
            join_host_port(address, NODE_PORTS[sign]) if sign in NODE_PORTS else address
        )
        for sign, address in signs.items()
    )


def describe_other_master(report: HostReport) -> str:
    master = f" at {format_first_names(report.servers)}" if report.servers else ""
    return f"has another Salt master{master}, or an earlier key of this one"


def describe_mismatch(inventory: NodeInventory) -> str | None:
    """Return what tells the machine at the node's address from its host, if anything does."""
    name, report = inventory.name, inventory.host.report or HostReport()
    machine_ids = (
        f"the host at its address is the machine {report.machine_id}, but its kubelet reports the"
        f" machine {sanitize(inventory.expected_host.machine_id, MAX_MACHINE_ID_LENGTH)}"
    )
    other_names = ", ".join(each for each in report.names if each != name)
    contents = format_first_names(report.cluster_paths or report.services) or "containers"
    return {
        Identity.THIS_NODE_OR_COPY: machine_ids,
        Identity.NAMESAKE: (
            "only the name of the host at its address matches, and that host does not have this"
            " Salt master's public key"
        ),
        Identity.OTHER_NODE: f"the host at its address is {other_names or inventory.address_owner}",
        Identity.OTHER_CLUSTER: f"the host at its address {describe_other_master(report)}",
        Identity.OTHER_HOST_KEY: "the machine at its address has another SSH host key",
        Identity.OTHER_MACHINE_ID: machine_ids,
        Identity.OTHER_ADDRESS: (
            "the machine at its declared address is not a node, and"
            f" {'the Node' if inventory.node else 'its minion'} has another address"
        ),
        Identity.UNIDENTIFIED: (
            f"the host at its address does not report the name {name}, but it has {contents}"
        ),
    }.get(inventory.verdict.identity)


def explain_duplicates(inventory: NodeInventory) -> Hint:
    # The Node has the address of whichever kubelet has reported last.
    location = f" at {inventory.contact.ssh.host}" if inventory.contact else ""
    return Hint(
        f"its host{location} is not the only machine with the name {inventory.name}: ",
        join_hints(inventory.duplicates),
    )


def explain_live_node(inventory: NodeInventory) -> Hint:
    signs = describe_signs(inventory.verdict.signs)
    return Hint(
        f"the node is alive ({signs}), but the removal cannot reach its host: ",
        _explain_unreached_host(inventory),
        "; or switch the node's host off, and then use force=True",
        _suggest_how_to_ignore(inventory) if inventory.verdict.may_be_unrelated else "",
    )


def explain_failed_login(inventory: NodeInventory) -> Hint:
    address = inventory.verdict.unidentified_address or "its address"
    return Hint(
        f"a machine answers at {address}, and may be its host: ",
        _explain_unreached_host(inventory),
        "; or switch it off, and then use force=True",
        _suggest_how_to_ignore(inventory),
    )


def explain_missing_host(inventory: NodeInventory) -> Hint:
    return Hint(
        "the removal cannot reset its host: ",
        _explain_unreached_host(inventory),
        "; or use force=True if you know that the node's own host is permanently off",
    )


def _explain_unreached_host(inventory: NodeInventory) -> Hint:
    """Say why SSH has not confirmed the node's host, and how to fix that."""
    host, address = inventory.host, inventory.last_address or ""
    cause = join_hints([describe_mismatch(inventory), host.failure]).text
    if not cause and not host.has_address(address):
        cause = f"the machine that SSH reaches does not have the address {address}"
    cause = cause or "the machine at its address is not a node of this cluster"
    return Hint(f"{cause}. ", _suggest_how_to_reach(inventory))


def _suggest_how_to_ignore(inventory: NodeInventory) -> Text:
    """Return a sentence on how to get past an unrelated machine at the node's address."""
    actions: list[Text] = []
    if inventory.node:
        taint = f"{manifest.OUT_OF_SERVICE_TAINT.key}=nodeshutdown:NoExecute"
        command = Command(f"kubectl taint --overwrite node {inventory.name} {taint}")
        actions.append(Hint("release the node's Pods on the bootstrap node: ", command))
    else:
        # The operator has to delete the address from every place where a removal looks it up.
        if inventory.declared:
            actions.append("delete the node from the declaration")
        if inventory.contact_file:
            command = Command(f"rm {shlex.quote(inventory.contact_file)}")
            actions.append(Hint("on the Salt master, run: ", command))
    if not actions:
        return ""
    condition = ". If it is an unrelated machine, and the node's own host is off, "
    return Hint(condition, join_hints([*actions, "then use force=True"]))


def suggest_proof(inventory: NodeInventory) -> str | None:
    """Return how to vouch for a host that has the node's name but not our key, if it is one."""
    report = inventory.host.report
    is_unproven = inventory.verdict.identity in (Identity.NAMESAKE, Identity.OTHER_CLUSTER)
    if not (is_unproven and report and report.names):
        return None
    return (
        "If you are sure that it is the node's host, copy the Salt master's master.pub to"
        " /etc/salt/pki/minion/minion_master.pub on it, and run the same command again"
    )


def _suggest_how_to_reach(inventory: NodeInventory) -> Text:
    """Return a hint on what to fix so that the removal can log in to the right host over SSH."""
    if inventory.verdict.identity is Identity.THIS_NODE_OR_COPY:
        return "If you have changed the machine ID, restart the kubelet"
    if proof := suggest_proof(inventory):
        return proof
    if inventory.is_name_reused:
        return _suggest_how_to_reach_replaced_host(inventory)

    ssh_hint = inventory.host.hint
    address = get_internal_ip(inventory.node or {})
    if inventory.contact and address == inventory.contact.address:
        if ssh_hint:
            return Hint("If that is its host, make it reachable: ", ssh_hint)
        return "If its host has moved, or ssh:host leads elsewhere, correct the declaration"

    hint = "Declare the node with the address of its own host"
    if address:
        hint += f" (its kubelet last reported {address})"
    return Hint(hint, ", or fix SSH: ", ssh_hint) if ssh_hint else hint


def _suggest_how_to_reach_replaced_host(inventory: NodeInventory) -> Hint:
    """Suggest a separate removal, because the declaration can only describe one of the hosts."""
    hint = Hint(
        "If the old host needs another address or other SSH settings, declare those, run ",
        build_command("remove_node", inventory.name),
        ", and then declare the new host again",
    )
    if inventory.host.hint:
        return Hint(hint, "; otherwise make it reachable: ", inventory.host.hint)
    return hint
