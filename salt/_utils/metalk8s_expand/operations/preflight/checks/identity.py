"""Check that the host is the machine that the pillar describes, and not a clone of another.

The checks assume a new host. On one that already runs a Node, their hints would be destructive:
delete the machine ID, disable the kubelet, remove its files. So ``check_renamed`` runs first.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.nodes import presence
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    ExistingNode,
    Failures,
    HostFacts,
    MachineIndex,
    Severity,
    UnknownFactError,
    check,
    require,
    suggest_as_root,
)
from metalk8s_expand.platform.messages import Hint
from metalk8s_expand.platform.parsing.addresses import parse_address

KUBELET_FILES = frozenset({"/etc/kubernetes/kubelet.conf", "/var/lib/kubelet/pki"})
# systemd-machine-id-setup would restore the same ID, from D-Bus's copy or from the VM's UUID.
RENEW_MACHINE_ID = (
    "rm -f /var/lib/dbus/machine-id && tr -d - < /proc/sys/kernel/random/uuid > /etc/machine-id"
)
UNIQUE = "a unique one"


@check(CheckName.HOSTNAME)
def check_hostname(host: CheckContext) -> Failures:
    """Check that the hostname matches the node's name.

    The deployment sets the kubelet's node name, so only another node's hostname is an error.
    """
    hostname = require(host.facts.get("hostname"), "hostname").lower()
    names = {hostname, hostname.partition(".")[0]}
    if host.name in names or host.name.partition(".")[0] == hostname:
        return
    if host.replaced_node:
        names.discard(host.replaced_node.name)
    command = f"hostnamectl set-hostname {host.name}"
    if any(name in host.all_host_facts or name in host.cluster.nodes for name in names):
        found = f"{hostname}, which is another node"
        hint = suggest_as_root(command, "if the declared address is right and this is a clone")
        yield CheckFailure(found, host.name, hint, code="hostname-duplicate")
    hint = suggest_as_root(command)
    yield CheckFailure(hostname, host.name, hint, Severity.WARNING, code="hostname-mismatch")


@check(CheckName.MACHINE_ID)
def check_machine_id(host: CheckContext) -> Failures:
    """Check that no other host or Node has the same machine ID."""
    machine_id = require(host.facts.get("machine_id"), "machine ID")
    hint = Hint(suggest_as_root(RENEW_MACHINE_ID), "; then reboot it")
    if not machine_id:
        yield CheckFailure("none", UNIQUE, hint, code="machine-id-missing")
    if others := _find_duplicates(host, CheckName.MACHINE_ID, machine_id):
        yield CheckFailure(_describe(machine_id, others), UNIQUE, hint, code="machine-id-duplicate")


@check(CheckName.PRODUCT_UUID)
def check_product_uuid(host: CheckContext) -> Failures:
    """Check that no other host or Node has the same product UUID.

    Limits: Skip it if the firmware of your machines reports a constant.
    """
    # Containers have none. A missing UUID only matters if another machine has one.
    if CheckName.PRODUCT_UUID not in host.index.names:
        return
    uuid = require(host.facts.get("product_uuid"), "product UUID")
    if others := _find_duplicates(host, CheckName.PRODUCT_UUID, uuid):
        hint = "give the virtual machine a unique UUID in its hypervisor"
        yield CheckFailure(_describe(uuid, others), UNIQUE, hint)


@check(CheckName.MAC)
def check_mac(host: CheckContext) -> Failures:
    """Check that the interface with the node's declared address has a unique MAC address.

    Other interfaces, such as that of a management controller, can have one MAC on many machines.
    """
    require(host.facts.get("interfaces"), "network interfaces")
    for name, interface in host.find_interfaces(host.node.address).items():
        mac = require(interface["mac"], f"MAC address of {name}")
        if others := _find_duplicates(host, CheckName.MAC, mac):
            hint = "give the virtual machine's network card a unique MAC address"
            yield CheckFailure(_describe(mac, others), UNIQUE, hint)


@check(CheckName.ADDRESS)
def check_address(host: CheckContext) -> Failures:
    """Check that the host, and no other machine, has the node's address on each plane.

    Limits: It knows the addresses of all Nodes. It finds other machines with ARP, so it misses one
    that is off or behind a router. Skip it if it reports the MAC of a router with proxy ARP.
    """
    declared = host.node.address
    addresses = host.facts.get("addresses")
    if addresses is None:
        # Without them, no check could tell a wrong address, a dead link or a renamed node.
        test = suggest_as_root("ip -json address", "install iproute if it is missing; to test it")
        yield CheckFailure("ip does not list the host's addresses", declared, test)
        return
    if declared not in addresses:
        parsed = [ip for ip in map(parse_address, addresses) if ip]
        usable = ", ".join(str(ip) for ip in parsed if not ip.is_loopback and not ip.is_link_local)
        hint = "correct the node's address or ssh:host in the declaration"
        yield CheckFailure(usable or "none", declared, hint, code="address-missing")
    if host.replaced_node:
        yield _describe_dead_owner(host, declared, host.replaced_node)
    used = [declared, *host.workload_addresses[:1]]
    # Calico may detect any address in its plane. On a working node, the others can be virtual IPs.
    planes = (*host.cluster.control_plane, *host.cluster.workload_plane)
    for address in used if host.keeps_installation else [*used, *host.find_plane_addresses(planes)]:
        others = _find_duplicates(host, CheckName.ADDRESS, address) if address in used else set()
        if owner := host.find_other_owner(address):
            others.add(owner.name)
            if address != declared and owner.status.may_be_replaced:
                yield _describe_dead_owner(host, address, owner)
        if others:
            yield _describe_shared_address(address, others)
    yield from _find_arp_conflicts(host, used)


def _find_arp_conflicts(host: CheckContext, used: Sequence[str]) -> Failures:
    replies = require(host.facts.get("address_conflicts"), "address conflicts")
    for address in used:
        if macs := replies.get(address):
            yield _describe_shared_address(
                address, [f"the machine with the MAC {each}" for each in macs]
            )
    if untested := [address for address in used if replies.get(address, []) is None]:
        raise UnknownFactError(
            f"the ARP request for {untested[0]} failed or was answered by a proxy",
            "make sure that no other machine has that address",
            (CheckName.PRIVILEGE,),
        )


def _describe(identifier: str, others: Iterable[str]) -> str:
    return f"{identifier}, also on {', '.join(sorted(others))}"


def _describe_shared_address(address: str, others: Iterable[str]) -> CheckFailure:
    hint = "give one of these machines another address; if it is this host, also in the declaration"
    return CheckFailure(_describe(address, others), UNIQUE, hint, code="address-duplicate")


def _describe_dead_owner(host: CheckContext, address: str, owner: ExistingNode) -> CheckFailure:
    found = f"{address}, also on Node {owner.name}, which is no longer in service"
    hint = presence.build_replacement_hint(host.node, owner.status)
    return CheckFailure(found, UNIQUE, hint, code="address-of-dead-node")


def _find_duplicates(host: CheckContext, kind: CheckName, identifier: str) -> set[str]:
    """A reinstalled host shares identifiers with its old Node, which only ``address`` reports."""
    own = {host.name, host.replaced_node.name} if host.replaced_node else {host.name}
    return set(host.index.names.get(kind, {}).get(identifier.lower(), ())) - own


def build_index(hosts: Sequence[CheckContext]) -> MachineIndex:
    names: dict[CheckName, dict[str, set[str]]] = {}

    def add(name: str, identifiers: Iterable[tuple[CheckName, str | None]]) -> None:
        for kind, value in identifiers:
            # The MAC of a tunnel or of the loopback is all zeros.
            if value and (kind != CheckName.MAC or value.strip("0:")):
                names.setdefault(kind, {}).setdefault(value.lower(), set()).add(name)

    # The hosts share these objects. Reading them once for each host would take quadratic time.
    facts_by_name: dict[str, HostFacts] = {}
    for shared in {id(host.all_host_facts): host.all_host_facts for host in hosts}.values():
        facts_by_name.update(shared)
    facts_by_name.update((host.name, host.facts) for host in hosts)
    for name, facts in facts_by_name.items():
        # The schema allows null anywhere, which must only affect that host's own checks.
        with suppress(AttributeError, TypeError):
            add(name, _list_host_identifiers(facts))
    for cluster in {id(host.cluster): host.cluster for host in hosts}.values():
        for name, node in cluster.nodes.items():
            add(name, _list_node_identifiers(node))
    return MachineIndex(names, _compute_median_skew(hosts))


def _list_host_identifiers(facts: HostFacts) -> Iterator[tuple[CheckName, str | None]]:
    yield CheckName.MACHINE_ID, facts.get("machine_id")
    yield CheckName.PRODUCT_UUID, facts.get("product_uuid")
    yield from ((CheckName.ADDRESS, address) for address in facts.get("addresses") or ())
    yield from ((CheckName.MAC, each["mac"]) for each in (facts.get("interfaces") or {}).values())


def _list_node_identifiers(node: ExistingNode) -> Iterator[tuple[CheckName, str | None]]:
    yield CheckName.MACHINE_ID, node.machine_id
    # If the firmware has no UUID, the kubelet reports the machine ID as the system UUID.
    if node.product_uuid.replace("-", "").lower() != node.machine_id.lower():
        yield CheckName.PRODUCT_UUID, node.product_uuid
    yield from ((CheckName.ADDRESS, address) for address in node.addresses)
    yield from ((CheckName.MAC, mac) for mac in node.macs)


def _compute_median_skew(hosts: Sequence[CheckContext]) -> float | None:
    """Of two middle values, take the one that is closer to the master's clock."""
    skews = [time - host.now for host in hosts if (time := host.facts.get("time")) is not None]
    skews.sort()
    middle = skews[(len(skews) - 1) // 2 : len(skews) // 2 + 1]
    return min(middle, key=abs, default=None)


def check_renamed(host: CheckContext) -> CheckFailure | None:
    """Return a failure if the host is already in the cluster under another name.

    Finding that Node's minion or kubelet is not enough, because a cloned VM has them too. The host
    must also have the Node's address or, if the Node is not Ready, its product UUID.
    """
    at_address = [
        node for each in host.facts.get("addresses") or () for node in _list_nodes_at(host, each)
    ]
    candidates = list(at_address)
    named = host.cluster.nodes.get(host.facts.get("minion_id") or "")
    uuid = (host.facts.get("product_uuid") or "").lower()
    if named and not named.status.ready and uuid and uuid == named.product_uuid.lower():
        candidates.append(named)
    for existing in candidates:
        if _has_installation_of(host, existing):
            return CheckFailure(
                f"this host is node {existing.name}",
                "a host that is not in the cluster",
                presence.build_rename_hint(host.node, existing.status, existing not in at_address),
                code="stale-node-renamed",
            )
    return None


def find_replaced_node(host: CheckContext) -> ExistingNode | None:
    """Return the dead Node whose address this freshly installed host has taken over."""
    if host.facts.get("leftovers") is None or has_kubelet(host):
        return None
    owners = _list_nodes_at(host, host.node.address)
    return next((node for node in owners if node.status.may_be_replaced), None)


def _list_nodes_at(host: CheckContext, address: str) -> list[ExistingNode]:
    """Return the Nodes of other names that have this address in their status."""
    owners = host.cluster.owners_by_address.get(address, ())
    return [node for node in owners if node.name != host.name and address in node.addresses]


def _has_installation_of(host: CheckContext, existing: ExistingNode) -> bool:
    if existing.name == host.name or host.has_own_minion:
        return False
    if host.facts.get("minion_id") == existing.name:
        return True
    # The machine ID alone proves nothing: all VMs created from a template may share it.
    machine_id = (host.facts.get("machine_id") or "").lower()
    return bool(machine_id) and machine_id == existing.machine_id.lower() and has_kubelet(host)


def has_kubelet(host: CheckContext) -> bool:
    service = (host.facts.get("services") or {}).get("kubelet") or {}
    has_files = not KUBELET_FILES.isdisjoint(host.facts.get("leftovers") or ())
    return has_files or bool(service.get("active"))
