"""Check that the host is the machine that the pillar describes, and not a clone of another.

The checks assume a new host. On one that already runs a Node, their hints would be destructive:
delete the machine ID, disable the kubelet, remove its files. So ``check_renamed`` runs first.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.nodes import presence
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    ExistingNode,
    HostFacts,
    IdentifierKind,
    MachineIndex,
    Severity,
    UnknownFactError,
    check,
    is_real_mac,
    require_fact,
    suggest_as_root,
)
from metalk8s_expand.platform.messages import Command, Hint
from metalk8s_expand.platform.parsing.addresses import parse_address

Identifiers = list[tuple[IdentifierKind, str | None]]
KUBELET_FILES = frozenset({"/etc/kubernetes/kubelet.conf", "/var/lib/kubelet/pki"})


@check(CheckName.HOSTNAME)
def check_hostname(host: CheckContext) -> CheckFailure | None:
    """Check that the hostname matches the node's name.

    A mismatch is only a warning, because the deployment sets the kubelet's node name. It is an
    error if the hostname is the name of another node.
    """
    hostname = str(require_fact(host.facts.get("hostname"), "hostname")).lower()
    short_hostname = hostname.partition(".")[0]
    short_node_name = host.name.partition(".")[0]
    if host.name in (hostname, short_hostname) or short_node_name == hostname:
        return None
    names = {hostname, short_hostname}
    if host.replaced_node:
        names.discard(host.replaced_node.name)
    if any(name in host.all_host_facts or name in host.cluster.nodes for name in names):
        return CheckFailure(
            f"{hostname}, which is another node",
            host.name,
            Hint(
                "correct the node's address or ssh:host in the declaration; if this is the right"
                " host and it is a clone, run as root on it: ",
                Command(f"hostnamectl set-hostname {host.name}"),
            ),
            code="hostname-duplicate",
        )
    return CheckFailure(
        hostname,
        host.name,
        suggest_as_root(f"hostnamectl set-hostname {host.name}"),
        Severity.WARNING,
        code="hostname-mismatch",
    )


@check(CheckName.MACHINE_ID)
def check_machine_id(host: CheckContext) -> CheckFailure | None:
    """Check that no other host or Node has the same machine ID."""
    machine_id = str(require_fact(host.facts.get("machine_id"), "machine_id"))
    # systemd-machine-id-setup would restore the same ID, from D-Bus's copy or from the VM's UUID.
    hint = Hint(
        "run as root on the host: ",
        Command(
            "rm -f /var/lib/dbus/machine-id && tr -d - < /proc/sys/kernel/random/uuid >"
            " /etc/machine-id"
        ),
        "; then reboot it",
    )
    if not machine_id:
        return CheckFailure("none", "a unique one", hint, code="machine-id-missing")
    duplicates = host.find_duplicates(IdentifierKind.MACHINE_ID, [machine_id])
    if not duplicates:
        return None
    return CheckFailure(
        f"{machine_id}, also on {', '.join(duplicates)}",
        "a unique one",
        hint,
        code="machine-id-duplicate",
    )


@check(CheckName.PRODUCT_UUID)
def check_product_uuid(host: CheckContext) -> CheckFailure | None:
    """Check that no other host or Node has the same product UUID.

    Containers have no product UUID. A missing UUID only matters if another machine has one.
    """
    reported = host.facts.get("product_uuid")
    if reported is None and IdentifierKind.PRODUCT_UUID not in host.index.kinds:
        return None
    uuid = str(require_fact(reported, "product_uuid"))
    duplicates = host.find_duplicates(IdentifierKind.PRODUCT_UUID, [uuid])
    if not duplicates:
        return None
    return CheckFailure(
        f"{uuid}, also on {', '.join(duplicates)}",
        "a unique one",
        "give the virtual machine a unique UUID in its hypervisor; if the firmware of these"
        " machines reports a constant, add product-uuid to preflight:skip in the declaration",
    )


@check(CheckName.MAC)
def check_mac(host: CheckContext) -> CheckFailure | None:
    """Check that the interface with the node's declared address has a unique MAC address.

    Other interfaces are ignored: a management controller, for example, can have the same MAC on
    many machines. An interface without a MAC, such as a tunnel, cannot be a duplicate.
    """
    declared = host.node.address
    mac_by_interface = {
        name: interface["mac"]
        for name, interface in host.require_interfaces().items()
        if declared in interface["addresses"]
    }
    macs = [mac for mac in mac_by_interface.values() if mac and is_real_mac(mac)]
    duplicates = host.find_duplicates(IdentifierKind.MAC, macs)
    if duplicates:
        return CheckFailure(
            f"{', '.join(macs)}, also on {', '.join(duplicates)}",
            "a unique one",
            "give the virtual machine's network card a unique MAC address",
        )
    if not mac_by_interface and declared in require_fact(host.facts.get("addresses"), "addresses"):
        raise UnknownFactError("could not determine which interface has the node's address")
    for name, mac in mac_by_interface.items():
        if mac is None:
            raise UnknownFactError(f"could not determine the MAC address of {name}")
    return None


@check(CheckName.ADDRESS)
def check_address(host: CheckContext) -> CheckFailure | None:
    """Check that the host, and no other machine, has the node's address on each plane.

    Limits: It knows the addresses of all Nodes. It finds other machines with ARP probes, so it
    misses one that is off or behind a router.
    """
    declared = host.node.address
    addresses = require_fact(host.facts.get("addresses"), "addresses")
    if declared not in addresses:
        usable = []
        for address in map(parse_address, addresses):
            if address and not address.is_loopback and not address.is_link_local:
                usable.append(str(address))
        return CheckFailure(
            ", ".join(usable) or "none",
            declared,
            "correct the node's address or ssh:host in the declaration",
            code="address-missing",
        )
    if replaced := host.replaced_node:
        return CheckFailure(
            f"{declared}, also on Node {replaced.name}, which is not installed on this host",
            "a unique one",
            presence.build_replacement_hint(host.node, replaced.status),
            code="address-of-dead-node",
        )
    return _check_known_machines(host) or _check_arp_replies(host)


def _list_used_addresses(host: CheckContext) -> list[str]:
    return [host.node.address, *host.find_plane_addresses(host.cluster.workload_plane)[:1]]


def _check_known_machines(host: CheckContext) -> CheckFailure | None:
    """Report a Node or another new host that has one of the host's addresses in either plane."""
    cluster = host.cluster
    used = _list_used_addresses(host)
    # Calico may detect any address in its plane. On a working node, the others can be virtual IPs.
    planes = () if host.keeps_installation else (*cluster.control_plane, *cluster.workload_plane)
    for address in dict.fromkeys([*used, *host.find_plane_addresses(planes)]):
        owner = host.find_other_owner(address)
        names = host.find_duplicates(IdentifierKind.ADDRESS, [address]) if address in used else []
        if owner and address != host.node.address and owner.status.may_be_replaced:
            return CheckFailure(
                f"{address}, also on Node {owner.name}, which is no longer in service",
                "a unique one",
                Hint(
                    "give this host another address, or ",
                    presence.build_replacement_hint(host.node, owner.status),
                ),
                code="address-of-dead-node",
            )
        if owner and owner.name not in names:
            names.append(owner.name)
        if names:
            return CheckFailure(
                f"{address}, also on {', '.join(names)}",
                "a unique one",
                "give one of these machines another address; if it is this host, update the"
                " declaration too",
                code="address-duplicate",
            )
    return None


def _check_arp_replies(host: CheckContext) -> CheckFailure | None:
    """Report a machine on the host's link that claims the node's address in either plane."""
    conflicts = require_fact(host.facts.get("address_conflicts"), "address_conflicts")
    used = _list_used_addresses(host)
    probed = {address: conflicts[address] for address in used if address in conflicts}
    duplicates = [
        f"{address}, also on the machine with the MAC {', '.join(macs)}"
        for address, macs in probed.items()
        if macs
    ]
    if duplicates:
        return CheckFailure(
            "; ".join(duplicates),
            "a unique one",
            "give one of these machines another address; if it is this host, update the declaration"
            " too. If that MAC is a router with proxy ARP, add address to preflight:skip in the"
            " declaration",
            code="address-duplicate",
        )
    if untested := [address for address, macs in probed.items() if macs is None]:
        raise UnknownFactError(
            f"the ARP probe for {', '.join(untested)} failed or was answered by a proxy",
            "make sure that no other machine has that address",
            (CheckName.PRIVILEGE,),
        )
    return None


def build_index(hosts: Sequence[CheckContext]) -> MachineIndex:
    """Index the identifiers of these hosts and of the existing Nodes."""
    # All hosts normally share the same ``all_host_facts`` and ``cluster`` objects. Read each object
    # once, because reading them for every host would take quadratic time.
    shared_facts = {id(host.all_host_facts): host.all_host_facts for host in hosts}
    clusters = {id(host.cluster): host.cluster for host in hosts}
    facts_by_name: dict[str, HostFacts] = {}
    for all_host_facts in shared_facts.values():
        facts_by_name.update(all_host_facts)
    for host in hosts:
        facts_by_name[host.name] = host.facts
    nodes: dict[str, ExistingNode] = {}
    for cluster in clusters.values():
        nodes.update(cluster.nodes)

    names_by_identifier: defaultdict[tuple[IdentifierKind, str], set[str]] = defaultdict(set)

    def add(name: str, identifiers: Identifiers) -> None:
        for kind, value in identifiers:
            if value and (kind != IdentifierKind.MAC or is_real_mac(str(value))):
                names_by_identifier[kind, str(value).lower()].add(name)

    for name, facts in facts_by_name.items():
        # Malformed facts are reported by that host's checks.
        with suppress(AttributeError, TypeError):
            add(name, _list_host_identifiers(facts))
    nodes_by_address: defaultdict[str, list[ExistingNode]] = defaultdict(list)
    for name, node in nodes.items():
        add(name, _list_node_identifiers(node))
        for address in node.addresses:
            nodes_by_address[address].append(node)
    return MachineIndex(names_by_identifier, _compute_median_skew(hosts), nodes_by_address)


def _list_host_identifiers(facts: HostFacts) -> Identifiers:
    identifiers: Identifiers = [
        (IdentifierKind.MACHINE_ID, facts.get("machine_id")),
        (IdentifierKind.PRODUCT_UUID, facts.get("product_uuid")),
    ]
    for address in facts.get("addresses") or ():
        identifiers.append((IdentifierKind.ADDRESS, address))
    for interface in (facts.get("interfaces") or {}).values():
        identifiers.append((IdentifierKind.MAC, interface.get("mac")))
    return identifiers


def _list_node_identifiers(node: ExistingNode) -> Identifiers:
    identifiers: Identifiers = [(IdentifierKind.MACHINE_ID, node.machine_id)]
    # If the firmware has no UUID, the kubelet reports the machine ID as the system UUID.
    if node.product_uuid.replace("-", "").lower() != node.machine_id.lower():
        identifiers.append((IdentifierKind.PRODUCT_UUID, node.product_uuid))
    identifiers.extend((IdentifierKind.ADDRESS, address) for address in node.addresses)
    identifiers.extend((IdentifierKind.MAC, mac) for mac in node.macs)
    return identifiers


def _compute_median_skew(hosts: Sequence[CheckContext]) -> float | None:
    """Of two middle values, take the one that is closer to zero."""
    skews = []
    for host in hosts:
        with suppress(UnknownFactError, TypeError, ValueError):
            skews.append(host.clock_skew)
    if not skews:
        return None
    skews.sort()
    lower_median = skews[(len(skews) - 1) // 2]
    upper_median = skews[len(skews) // 2]
    return min(lower_median, upper_median, key=abs)


def check_renamed(host: CheckContext) -> CheckFailure | None:
    """Return a failure if the host is already in the cluster under a different node name."""
    existing = _find_node_on_host(host)
    if existing is None:
        return None
    has_same_address = any(
        existing in host.index.nodes_by_address.get(address, ())
        for address in host.facts.get("addresses") or ()
    )
    return CheckFailure(
        f"this host is node {existing.name}",
        "a host that is not in the cluster",
        presence.build_rename_hint(host.node, existing.status, not has_same_address),
        code="stale-node-renamed",
    )


def find_replaced_node(host: CheckContext) -> ExistingNode | None:
    """Return the dead Node whose IP address this freshly installed host has taken over."""
    if host.facts.get("leftovers") is None or has_kubelet(host):
        return None
    for existing in host.index.nodes_by_address.get(host.node.address, ()):
        if existing.name != host.name and existing.status.may_be_replaced:
            return existing
    return None


def _find_node_on_host(host: CheckContext) -> ExistingNode | None:
    """Return the existing Node that runs on this host under a different name, or None.

    Finding the Node's minion or kubelet on the host is not enough, because a cloned VM has them
    too. The host must also have the Node's address or, if the Node is not Ready, its product UUID.
    """
    for address in host.facts.get("addresses") or ():
        for existing in host.index.nodes_by_address.get(address, ()):
            if _has_installation_of(host, existing):
                return existing
    # A host that got a new address along with its new name still has the same hardware.
    minion_node = host.cluster.nodes.get(host.facts.get("minion_id") or "")
    if minion_node is None or minion_node.status.ready:
        return None
    uuid = str(host.facts.get("product_uuid") or "").lower()
    has_same_hardware = bool(uuid) and uuid == minion_node.product_uuid.lower()
    if has_same_hardware and _has_installation_of(host, minion_node):
        return minion_node
    return None


def _has_installation_of(host: CheckContext, existing: ExistingNode) -> bool:
    """Return whether the host has the minion or the kubelet of a Node of another name."""
    if existing.name == host.name or host.has_own_minion:
        return False
    if host.facts.get("minion_id") == existing.name:
        return True
    # The machine ID alone proves nothing: all VMs created from a template may share it.
    machine_id = str(host.facts.get("machine_id") or "").lower()
    return bool(machine_id) and machine_id == existing.machine_id.lower() and has_kubelet(host)


def has_kubelet(host: CheckContext) -> bool:
    service = (host.facts.get("services") or {}).get("kubelet")
    has_files = not KUBELET_FILES.isdisjoint(host.facts.get("leftovers") or ())
    return has_files or bool(service and service.get("active"))
