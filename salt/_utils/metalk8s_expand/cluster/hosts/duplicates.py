"""Find the machines that use a node's name, but are not its host.

A *copy* has the node's accepted minion key, so it runs the node's jobs and shows up in their
returns. A *returned* host was removed with ``force=True``. The master rejects its minion, but its
kubelet still has a valid certificate. Nothing is contacted for it until its key or its address
reappears, so hosts that stay off cost no timeouts.
"""

from __future__ import annotations

import shlex
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import abandoned_hosts, node_ports
from metalk8s_expand.cluster.hosts.verdict import ExpectedHost, HostObservation, judge_host
from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip, list_internal_ips
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import ConflictError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_name
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    Text,
    build_command,
    join_hints,
    label_with_node,
)
from metalk8s_expand.platform.parsing import addresses as ip
from metalk8s_expand.platform.salt import keys as salt_keys
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
from metalk8s_expand.platform.salt.minions import FIRST_RETURN_TIMEOUT_S, list_grain_addresses

COPY_CODE = "duplicate-host"
RETURNED_CODE = "removed-host-returned"
# Unlike the grains, these are current on a copy whose address was changed after it started.
ADDRESS_FUNCTIONS = {4: "network.ip_addrs", 6: "network.ip_addrs6"}

# The addresses of one machine.
Machine = tuple[str, ...]


@dataclass(frozen=True)
class Duplicate:
    """Another machine that uses a node's name."""

    name: str
    code: str
    description: str
    hint: Text
    # The address of a returned host whose name no other host has taken.
    sole_address: str | None = None

    @property
    def problem(self) -> Notice:
        return label_with_node(self.code, self.name, join_hints([self.description, self.hint]))


@dataclass
class Survey:
    """The result of ``find_duplicates``."""

    # The machines that are running now.
    duplicates: list[Duplicate] = field(default_factory=list)
    # Traces of machines that may be off again.
    warnings: list[Notice] = field(default_factory=list)
    # The queried minions for which a machine has responded.
    responsive: set[str] = field(default_factory=set)
    # The queried minions for which no machine has responded.
    unresponsive: set[str] = field(default_factory=set)

    @property
    def problems(self) -> list[Notice]:
        return [duplicate.problem for duplicate in self.duplicates]

    def find_conflict(self, node: NodeSpec) -> Duplicate | None:
        """Return what keeps a node from being deployed. A returned host itself may join again."""
        for duplicate in self.duplicates:
            if duplicate.name == node.name and duplicate.sole_address != node.address:
                return duplicate
        return None

    def ensure_no_conflict(self, node: NodeSpec, operation: str) -> None:
        if conflict := self.find_conflict(node):
            raise ConflictError(
                f"cannot {operation} the node: {conflict.description}",
                code=conflict.code,
                node=node.name,
                hint=conflict.hint,
            )


def prefetch_machines(cluster: ClusterContext, queried: Mapping[str, str]) -> None:
    """Start the search for copies, so that ``find_duplicates`` need not wait for it later."""
    accepted = filter(cluster.keys().is_accepted, queried)
    for function, names in _group_by_function(queried, accepted).items():
        cluster.minions().prefetch(names, function)


def find_duplicates(
    cluster: ClusterContext,
    queried: Mapping[str, str] = {},
    node_objects: Mapping[str, NodeObject] | None = None,
    joining: Container[str] = (),
    timeout_s: float = FIRST_RETURN_TIMEOUT_S,
    removed: str = "",
    declared: Mapping[str, NodeSpec] = {},
) -> Survey:
    """Look for copies and returned hosts of the nodes in ``queried``, which has their addresses.

    With ``node_objects``, the Nodes that the caller has read, returned hosts of any name count.
    ``joining`` has the names that the caller is about to put in service. A minion that is silent
    for ``timeout_s`` is unresponsive. The node ``removed`` is about to lose its minion key, and its
    host to be wiped. No wipe is suggested for a name that is ``declared`` for another host.
    """
    names = set(queried)
    if node_objects is not None:
        names = abandoned_hosts.list_names(cluster) | cluster.keys().list_denied()
    survey = find_returned_hosts(cluster, sorted(names), node_objects or {}, joining, declared)
    staying = {name: address for name, address in queried.items() if name != removed}
    _add_copies(survey, queried, list_machines(cluster, staying, timeout_s))
    survey.duplicates = [
        each for each in survey.duplicates if not (each.sole_address and each.name == removed)
    ]
    return survey


def _add_copies(
    survey: Survey, queried: Mapping[str, str], machines_by_name: Mapping[str, Sequence[Machine]]
) -> None:
    for name, machines in machines_by_name.items():
        if not machines:
            survey.unresponsive.add(name)
            continue
        survey.responsive.add(name)
        is_other_machine = machines[0] and queried[name] not in machines[0]
        if len(machines) > 1 or is_other_machine:
            survey.duplicates.append(describe_copies(name, queried[name], machines))


def list_machines(
    cluster: ClusterContext, queried: Mapping[str, str], timeout_s: float
) -> dict[str, list[Machine]]:
    """Return the machines that respond for each accepted minion in ``queried``."""
    accepted = [name for name in queried if cluster.keys().is_accepted(name)]
    returns: dict[str, list[object]] = {}
    for function, names in _group_by_function(queried, accepted).items():
        returns |= cluster.minions().collect_all_returns(names, function, timeout_s)
    # Around a restart, two processes on one machine can respond.
    return {name: sorted(set(map(_parse_machine, returns.get(name, ())))) for name in accepted}


def _group_by_function(queried: Mapping[str, str], names: Iterable[str]) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    for name in names:
        function = ADDRESS_FUNCTIONS[6 if ip.is_ipv6(queried[name]) else 4]
        groups.setdefault(function, []).append(name)
    return groups


def _parse_machine(value: object) -> Machine:
    parsed = map(ip.parse_address, value if isinstance(value, list) else ())
    # Link-local addresses come and go with the Pods.
    return tuple(sorted({str(each) for each in parsed if each and not each.is_link_local}))


def describe_copies(name: str, expected: str, machines: Sequence[Machine]) -> Duplicate:
    labels = [format_first_names(machine) or "an unknown address" for machine in machines]
    if len(machines) == 1:
        description = f"its minion responds from {labels[0]}, and not from {expected}"
        hint = "correct the node's address; if that machine is a copy, power it off"
    else:
        description = (
            f"{len(machines)} machines respond as its minion: one at {' and one at '.join(labels)}"
        )
        hint = f"keep the host at {expected}; power off each copy"
    return Duplicate(name, COPY_CODE, description, f"{hint} and reinstall it")


def find_returned_hosts(
    cluster: ClusterContext,
    names: Sequence[str],
    node_objects: Mapping[str, NodeObject],
    joining: Container[str] = (),
    declared: Mapping[str, NodeSpec] = {},
) -> Survey:
    """Look for the returned hosts of these names."""
    survey = Survey()
    keys = cluster.keys()
    denied = keys.list_denied()
    suspects = {
        name: dict(_list_suspects(cluster, name, node_objects.get(name) or {}, name in denied))
        for name in names
    }
    running = _find_running(cluster, suspects)
    for name, hosts in suspects.items():
        is_name_taken = keys.is_verified(name)
        hint = _build_hint(keys, name, is_name_taken, name in denied)
        has_successor = name in declared and declared[name].address not in hosts
        if (name in joining or has_successor) and not is_name_taken:
            # The operator may follow this hint later, when remove_node would wipe the new node.
            hint = Hint("power it off, unless it is the declared host")
        for address, has_sent_key in hosts.items():
            if (name, address) in running:
                returned = describe_returned_host(cluster, name, address)
                survey.duplicates.append(replace(returned, hint=hint))
            elif has_sent_key:
                message = Hint(
                    f"the old host that had the address {address} has contacted the Salt master"
                    " since it was removed with force=True; if that machine is still on, ",
                    hint,
                )
                survey.warnings.append(label_with_node("removed-host-seen", name, message))
        # Anyone can present a key, so this alone must not fail or block anything.
        if name in denied and is_name_taken and not hosts:
            message = Hint(
                "another machine has tried to use this minion ID; if it is an old host, ", hint
            )
            survey.warnings.append(label_with_node("minion-key-denied", name, message))
    return survey


def describe_returned_host(cluster: ClusterContext, name: str, address: str) -> Duplicate:
    keys = cluster.keys()
    is_name_taken = keys.is_verified(name)
    description = (
        f"the host at {address}, which was removed with force=True, is running again"
        " under this name"
    )
    hint = _build_hint(keys, name, is_name_taken, name in keys.list_denied())
    return Duplicate(name, RETURNED_CODE, description, hint, None if is_name_taken else address)


def _list_suspects(
    cluster: ClusterContext, name: str, node_obj: NodeObject, is_denied: bool
) -> Iterator[tuple[str, bool]]:
    """Yield the address of each abandoned host with a new trace, and whether that is its key."""
    hosts = abandoned_hosts.read(cluster, name)
    for host in hosts:
        sent_keys = set(map(compute_fingerprint, cluster.keys().read_unaccepted(name)))
        has_sent_key = host.key in sent_keys if host.key else bool(sent_keys)
        if has_sent_key or _has_taken_node(cluster, node_obj, host.address):
            yield host.address, has_sent_key
    # Releases up to 0.3.0 kept no record.
    if is_denied and not hosts and _has_taken_node(cluster, node_obj, get_internal_ip(node_obj)):
        yield get_internal_ip(node_obj), True


def _find_running(
    cluster: ClusterContext, suspects: Mapping[str, Iterable[str]]
) -> set[tuple[str, str]]:
    """Return the name and address of each suspect that shows a sign of life.

    A denied key alone proves nothing: it stays on the master after its host is shut down.
    """
    if not any(suspects.values()):
        return set()
    ports = node_ports.connect(
        {address for addresses in suspects.values() for address in addresses}
    )
    alive = [
        (name, address)
        for name, addresses in suspects.items()
        for address in addresses
        if judge_host(ExpectedHost(name), HostObservation(addresses=[address], ports=ports)).signs
    ]
    nodes = cluster.kube.nodes() if alive else []
    # The address may have gone to the replacement, or to another node.
    owners = {get_internal_ip(node_obj): get_name(node_obj) for node_obj in nodes}
    return {
        (name, address)
        for name, address in alive
        if owners.get(address, name) == name and address not in _list_own_addresses(cluster, name)
    }


def _list_own_addresses(cluster: ClusterContext, name: str) -> tuple[str, ...]:
    """Return the addresses of the accepted minion, as far as the master has cached them."""
    names = [name] if cluster.keys().is_accepted(name) else []
    return list_grain_addresses(dict(cluster.minions().grains(names)).get(name, {}))


def _has_taken_node(cluster: ClusterContext, node_obj: NodeObject, address: str) -> bool:
    """Return whether the Node reports this address, although its own minion is not there."""
    if address not in list_internal_ips(node_obj):
        return False
    name = get_name(node_obj)
    if not cluster.keys().is_accepted(name):
        return manifest.is_self_registered(node_obj)
    own = _list_own_addresses(cluster, name)
    return bool(own) and address not in own


def _build_hint(keys: salt_keys.Keys, name: str, is_name_taken: bool, is_denied: bool) -> Hint:
    if not is_name_taken:
        return Hint(
            "power it off, or wipe it if no other host is declared under this name: ",
            build_command("remove_node", name),
        )
    hint = Hint(
        "power it off and wipe its disk by hand, because remove_node applies to the new host"
    )
    if not is_denied:
        return hint
    # salt-key would delete the accepted key too.
    command = Command(shlex.join(["rm", str(keys.locate_denied(name))]))
    return Hint(hint, "; then delete its denied key on the Salt master: ", command)
