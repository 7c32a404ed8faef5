"""Decide from an observation which node a machine is, and whether a node is still running.

Removals, replacements, the preflight and ``health`` all ask here, so that they cannot disagree.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from metalk8s_expand.cluster.etcd.members import CLIENT_PORT, Member
from metalk8s_expand.platform.kubernetes.objects import API_PORT, KUBE_PROXY_PORT, KUBELET_PORT
from metalk8s_expand.platform.messages import Hint
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint


@dataclass(frozen=True)
class HostReport:
    """What ``remote/reset_host.py`` reports when it inspects a machine."""

    # The content of /etc/machine-id.
    machine_id: str = ""
    # The node name and the minion ID that are configured on the machine.
    names: tuple[str, ...] = ()
    # The public key of the Salt master that the machine's minion trusts.
    master_key: str = ""
    # Whether the private key of the Kubernetes CA is on the machine.
    has_ca_key: bool = False
    # Whether the API server's manifest exists, or a process listens on its port.
    has_api_server: bool = False
    # The cluster's systemd services that are running or enabled.
    services: tuple[str, ...] = ()
    # The paths that contain cluster files, which a reset would wipe.
    cluster_paths: tuple[str, ...] = ()
    # The number of containers in containerd's Kubernetes namespace.
    container_count: int = 0
    # The address of the minion's master, or else the addresses of MetalK8s's package repositories.
    servers: tuple[str, ...] = ()
    # A hash of the facts that identify the machine, which it compares again before any change.
    identity: str = ""
    # The directories of salt-ssh, which may hold a copy of the pillar.
    salt_ssh_paths: tuple[str, ...] = ()
    # Descriptions of the data that a reset would leave in place.
    kept: tuple[str, ...] = ()
    # Descriptions of the links that a reset refuses, because their targets hold foreign files.
    shared_links: tuple[str, ...] = ()
    # Its IP addresses. Empty if it could not list them.
    addresses: tuple[str, ...] = ()
    # The user that ran the inspection. Only root can see everything, and reset the host.
    uid: int = 0
    # The directories that a reset must change, but that are on a read-only filesystem.
    read_only_paths: tuple[str, ...] = ()


@dataclass(frozen=True)
class HostInventory:
    """The result of inspecting the machine at the node's address over SSH."""

    # None if the inspection failed.
    report: HostReport | None = None
    # Why the inspection failed.
    failure: str | None = None
    # How the operator can fix that failure.
    hint: Hint | None = None
    # Whether a machine responds at the address even though the login fails.
    responds: bool = False
    # The cause of the failed login, as in ``UnreachableError``.
    cause: str | None = None

    def has_address(self, address: str) -> bool:
        """Return whether the inspected machine has this address, as far as it can tell."""
        return self.report is not None and address in (self.report.addresses or [address])


@dataclass(frozen=True)
class HostObservation:
    """What has responded in a search for a node. The defaults mean that nothing has."""

    # The machine that the node's SSH settings lead to.
    host: HostInventory = HostInventory()
    # Whether the kubelet has renewed its Lease during the search, and its last renewal.
    renews_lease: bool = False
    last_renewal: str = ""
    member: Member | None = None
    # The addresses of each machine that responds as the node's minion.
    minions: Sequence[Sequence[str]] = ()
    # The addresses that were searched.
    addresses: Sequence[str] = ()
    # The error number of each connection to them, by address and port.
    ports: Mapping[tuple[str, int], int] = field(default_factory=dict)
    # The machines at those of them where sshd listens.
    logins: Mapping[str, HostInventory] = field(default_factory=dict)


class Identity(Enum):
    """What a machine is in relation to a node."""

    # It has the node's name, and belongs to this cluster.
    THIS_NODE = auto()
    # The same, but the Node reports another machine ID, so the node may also run elsewhere.
    THIS_NODE_OR_COPY = auto()
    # It has no name, and at most the first files of a deployment. It may be the node's host.
    BLANK = auto()
    # It has the node's name, but nothing shows which cluster it belongs to.
    NAMESAKE = auto()
    # It has another name, or another Node reports its address.
    OTHER_NODE = auto()
    # Its minion trusts another Salt master, or an earlier key of this one.
    OTHER_CLUSTER = auto()
    # It has no name, and differs from the node's host in this respect.
    OTHER_HOST_KEY = auto()
    OTHER_MACHINE_ID = auto()
    OTHER_ADDRESS = auto()
    # It has no name, but files or services of some cluster.
    UNIDENTIFIED = auto()
    # It responds, but cannot be inspected.
    LOGIN_FAILED = auto()
    SILENT = auto()


INSTALLED = frozenset({Identity.THIS_NODE, Identity.THIS_NODE_OR_COPY})
# The machines that a removal may wipe.
WIPEABLE = INSTALLED | {Identity.BLANK}
# The machines whose minion a deployment of the node takes over.
NAMED = INSTALLED | {Identity.NAMESAKE}


class Sign(Enum):
    """A sign of life."""

    LEASE = auto()
    MEMBER = auto()
    MINION = auto()
    SSH = auto()
    # SSH finds containers on a machine that it cannot prove to be the node.
    CONTAINERS = auto()
    # An open port.
    KUBELET = auto()
    KUBE_PROXY = auto()
    API_SERVER = auto()
    ETCD = auto()


# What only a running node listens on. A reinstalled host has none of these.
NODE_PORTS = {
    Sign.KUBELET: KUBELET_PORT,
    Sign.KUBE_PROXY: KUBE_PROXY_PORT,
    Sign.API_SERVER: API_PORT,
    Sign.ETCD: CLIENT_PORT,
}


@dataclass(frozen=True)
class ExpectedHost:
    """What the cluster knows about a node's host. Whatever is unknown is empty."""

    name: str
    # The fingerprint of this Salt master's public key.
    master_fingerprint: str = ""
    # The machine ID that the Node reports.
    machine_id: str = ""
    # Every address at which the host may be.
    addresses: Sequence[str] = ()
    # Whether the node is declared at an address that its kubelet or minion does not report.
    is_declared_elsewhere: bool = False
    # Whether another Node reports the address at which the host is contacted.
    is_address_taken: bool = False
    # The addresses of the Salt master and the package repositories.
    master_addresses: Sequence[str] = ()
    # The paths that a deployment writes before the host gets its name.
    early_paths: tuple[str, ...] = ()


@dataclass(frozen=True)
class HostVerdict:
    """The conclusion from a ``HostObservation``."""

    # That of the machine that the node's SSH settings lead to.
    identity: Identity
    # The signs that the node runs where a wipe of that machine would not stop it, each with the
    # address at which it was found, if it has one.
    signs: Mapping[Sign, str]
    # The searched addresses, without those at which SSH has found another node.
    addresses: Sequence[str]
    # An address at which a machine responds that may be the node's host.
    unidentified_address: str | None

    @property
    def may_be_unrelated(self) -> bool:
        """Unlike a Lease or a minion, containers and open ports do not say whose they are."""
        return self.signs.keys() <= {Sign.CONTAINERS, *NODE_PORTS}


def identify(expected: ExpectedHost, host: HostInventory) -> Identity:
    """Return what the machine that SSH has reached is."""
    report = host.report
    if report is None:
        return _identify_without_login(expected, host)
    if any(name != expected.name for name in report.names):
        return Identity.OTHER_NODE
    has_keys = bool(expected.master_fingerprint and report.master_key.strip())
    if has_keys and compute_fingerprint(report.master_key) != expected.master_fingerprint:
        return Identity.OTHER_CLUSTER
    if not report.names:
        return _identify_unnamed(expected, report)
    if has_other_machine_id(expected, report):
        return Identity.THIS_NODE_OR_COPY if has_keys else Identity.NAMESAKE
    is_ours = has_keys or _is_ours_without_key(expected, report)
    return Identity.THIS_NODE if is_ours else Identity.NAMESAKE


def _identify_without_login(expected: ExpectedHost, host: HostInventory) -> Identity:
    if host.cause == "host-key-changed":
        return Identity.OTHER_HOST_KEY
    if not host.responds:
        return Identity.SILENT
    return Identity.OTHER_NODE if expected.is_address_taken else Identity.LOGIN_FAILED


def _is_ours_without_key(expected: ExpectedHost, report: HostReport) -> bool:
    """Return whether a minion is ours, before it is accepted and receives the master's key."""
    if report.servers:
        # A clone may have the Node's machine ID and address, but belong to another cluster.
        return _uses_our_servers(expected, report)
    # Clones of a template share their machine ID, so only the address tells them apart.
    return report.machine_id == expected.machine_id != "" and not expected.is_declared_elsewhere


def has_other_machine_id(expected: ExpectedHost, report: HostReport) -> bool:
    return len({expected.machine_id, report.machine_id} - {""}) > 1


def _identify_unnamed(expected: ExpectedHost, report: HostReport) -> Identity:
    """Identify a machine whose name a reset has removed, or a deployment has not yet set."""
    if has_other_machine_id(expected, report):
        return Identity.OTHER_MACHINE_ID
    uses_our_servers = _uses_our_servers(expected, report)
    harmless = expected.early_paths if uses_our_servers else ()
    if any(not path.startswith(harmless) for path in report.cluster_paths):
        return Identity.UNIDENTIFIED
    if expected.is_declared_elsewhere:
        return Identity.OTHER_ADDRESS
    if (report.services or report.container_count) and not uses_our_servers:
        return Identity.UNIDENTIFIED
    return Identity.BLANK


def _uses_our_servers(expected: ExpectedHost, report: HostReport) -> bool:
    return bool(report.servers) and set(report.servers) <= set(expected.master_addresses)


def is_on_host(expected: ExpectedHost, host: HostInventory, address: str) -> bool:
    """Return whether the node is installed on an inspected machine that has this address."""
    return identify(expected, host) in INSTALLED and host.has_address(address)


def judge_host(expected: ExpectedHost, seen: HostObservation) -> HostVerdict:
    """Return what the node's machine is, and what shows that the node runs out of our reach.

    A doubt about a machine's identity never cancels a sign of life.
    """
    identity = identify(expected, seen.host)
    signs = dict.fromkeys(_list_responders(expected, seen, identity), "")
    machines = [seen.host, *seen.logins.values()]
    # A reinstalled host cannot list its addresses until its new key is known.
    is_reinstalled = any(identify(expected, each) is Identity.OTHER_HOST_KEY for each in machines)
    is_missing = not is_reinstalled and identity not in INSTALLED
    addresses = []
    unidentified = []
    for address in seen.addresses:
        machine = next((each for each in machines if each.has_address(address)), None)
        if machine and _is_another_node(expected, machine):
            continue
        addresses.append(address)
        if is_on_host(expected, seen.host, address):
            continue
        if machine and (found := _find_sign_on(expected, machine)):
            signs.setdefault(found, address)
        for sign, port in NODE_PORTS.items():
            if seen.ports.get((address, port)) == 0:
                signs.setdefault(sign, address)
        # A firewall may refuse other ports on behalf of a dead host, but not the kubelet's.
        is_refused = seen.ports.get((address, KUBELET_PORT)) == errno.ECONNREFUSED
        if is_missing and not machine and (is_refused or address in seen.logins):
            unidentified.append(address)
    return HostVerdict(identity, signs, addresses, next(iter(unidentified), None))


def _list_responders(
    expected: ExpectedHost, seen: HostObservation, identity: Identity
) -> Iterable[Sign]:
    """Yield the programs of the node that respond, unless they run on the machine to wipe."""
    if seen.renews_lease:
        yield Sign.LEASE
    if seen.member and seen.member.responds and identity is not Identity.THIS_NODE:
        yield Sign.MEMBER
    known = {address for each in seen.minions for address in each if address in expected.addresses}
    if seen.minions and not (identity in INSTALLED and all(map(seen.host.has_address, known))):
        yield Sign.MINION


def _is_another_node(expected: ExpectedHost, host: HostInventory) -> bool:
    """Return whether it has another name. Another master key may only stem from a restore."""
    return bool(host.report and host.report.names and expected.name not in host.report.names)


def _find_sign_on(expected: ExpectedHost, host: HostInventory) -> Sign | None:
    identity = identify(expected, host)
    if identity in INSTALLED:
        return Sign.SSH
    has_containers = host.report and host.report.container_count
    return Sign.CONTAINERS if has_containers and identity is not Identity.OTHER_MACHINE_ID else None
