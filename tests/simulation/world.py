"""What other people and the machines can do to a cluster while a command runs."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import NamedTuple

from metalk8s_expand.cluster.hosts.minion_key import PENDING
from metalk8s_expand.cluster.nodes.cordon import is_cordoned
from metalk8s_expand.platform.salt.running_jobs import RunnerProcess
from metalk8s_expand.runs.locking.rules import LEASE_NAME
from tests.fakes.leases import LEASES
from tests.simulation.machines import API_SERVER, ETCD, KUBELET, MINION

HOST_DIES = "host dies"
API_SERVER_STOPS = "API server stops"
HOST_RETURNS = "host returns"
# The host was only cut off, so its containers still run. Just one sign of life comes back.
KUBELET_RETURNS = "kubelet returns"
MINION_RETURNS = "minion returns"
PORTS_RETURN = "ports return"
CORDON = "cordon"
UNCORDON = "uncordon"
# It has no controller, so nobody may evict it without ``delete_bare_pods``.
POD_ARRIVES = "protected Pod arrives"
NODE_RECREATED = "Node is created again"
MEMBER_RETURNS = "member is added again"
KEY_RETURNS = "minion presents its key again"
# Just after the old node was wiped, when nothing but the last check looks at the new one.
NEW_NODE_FAILS = "kubelet of the new node stops"
LEADER_CHANGES = "member becomes the leader"
UPGRADE_STARTS = "upgrade starts"
LOCK_LOST = "lock is lost"

RETURNS = (HOST_RETURNS, KUBELET_RETURNS, MINION_RETURNS, PORTS_RETURN)
UPGRADE = RunnerProcess(("state.orchestrate", "metalk8s.orchestrate.upgrade"), 4242)
LIST_RUNNERS = "list the runners"
CONNECT = "connect to hosts"


class Change(NamedTuple):
    """A kind of change. Its target is the address of a machine, or empty."""

    # Takes the cluster and the machine.
    is_possible: Callable
    apply: Callable
    # Matches the requests whose result it can alter, once {name} and {address} are filled in.
    observers: str


def list_possible(cluster):
    """Return the kind and the target of each change that can happen now."""
    machines = [each for each in cluster.machines.values() if each.name != "boot"]
    possible = [(UPGRADE_STARTS, "")]
    holder = cluster.kube.objects[LEASES].get(LEASE_NAME, {}).get("spec", {}).get("holderIdentity")
    # Until the run has written the Lease, it may be that of a killed one.
    if holder and cluster.process.has_sent(f"PUT {LEASES}/{LEASE_NAME}", f"POST {LEASES}"):
        possible.append((LOCK_LOST, ""))
    for kind, change in CHANGES.items():
        possible += [(kind, each.address) for each in machines if change.is_possible(cluster, each)]
    return possible


def apply(cluster, kind, target):
    if kind == UPGRADE_STARTS:
        cluster.master.other_runners.append(UPGRADE)
    elif kind == LOCK_LOST:
        cluster.lose_lock()
    else:
        CHANGES[kind].apply(cluster, cluster.machines[target])
    cluster.settle()


def can_observe(request, kind, target, name):
    if kind in (UPGRADE_STARTS, LOCK_LOST):
        return request == LIST_RUNNERS
    pattern = CHANGES[kind].observers.format(name=name, address=re.escape(target))
    return re.search(pattern, request) is not None


def end(cluster, outcome):
    """End a change that would keep the command from ever succeeding, except a host's death."""
    kind, machine = outcome.fault.kind, cluster.machines.get(outcome.fault.target)
    if kind == UPGRADE_STARTS:
        cluster.master.other_runners.remove(UPGRADE)
    elif kind == API_SERVER_STOPS:
        machine.stopped.discard(API_SERVER)
    elif kind == NEW_NODE_FAILS:
        cluster.start(machine.name, KUBELET)
    elif kind == POD_ARRIVES:
        cluster.workloads.remove_protected_pods()
    elif kind == MEMBER_RETURNS and outcome.did_blindly("wiped"):
        # No check can prevent this, and the repair may take a restore, which is not simulated.
        if member := cluster.etcd.find(machine.address):
            del cluster.etcd.listed[member.id]
    elif kind in RETURNS and (kind != HOST_RETURNS or outcome.keywords.get("force")):
        machine.boot()
        machine.is_on, machine.is_firewalled, machine.ssh_failure = False, False, None
    cluster.settle()


def _find_node(cluster, machine):
    """Return the machine's Node, if kubectl can change it."""
    node = cluster.kube.nodes_by_name.get(machine.name)
    return node if node and cluster.addresses.get(machine.name) == machine.address else None


def _switch_off(cluster, machine):
    machine.is_on = False


def _is_off(cluster, machine):
    return not machine.is_on and _find_node(cluster, machine) is not None


def _boot(cluster, machine):
    machine.boot()
    cluster.keys.receive(machine)


def _reconnect(sign):
    def reconnect(cluster, machine):
        machine.boot()
        cluster.workloads.resume(machine)
        cluster.hide(machine, but=[sign])

    return reconnect


def _can_cordon(cluster, machine):
    node = _find_node(cluster, machine)
    return node is not None and not is_cordoned(node)


def _can_uncordon(cluster, machine):
    return is_cordoned(_find_node(cluster, machine) or {})


def _uncordon(cluster, machine):
    # Whoever uncordons a new node answers for the Pods that it receives.
    cluster.workloads.forget_node(machine.name)
    cluster.uncordon(machine.name)


def _recreate_node(cluster, machine):
    node = cluster.node(machine.name)
    node["metadata"]["uid"] += "-again"
    cluster.kube.changed(node)


def _has_lost_member(cluster, machine):
    is_unlisted = machine.member_id and not cluster.etcd.find(machine.address)
    return is_unlisted and machine.runs(ETCD) and cluster.etcd.has_quorum


def _has_just_left(cluster, machine):
    process = cluster.process
    if process.function != "remove_node" or not process.last_request.startswith(
        "DELETE /api/v1/nodes/"
    ):
        return False
    return cluster.addresses.get(cluster.events[-1].node) == machine.address


def _has_taken_over(cluster, machine):
    is_new = machine.name == cluster.process.keywords.get("new") and machine.runs(KUBELET)
    return is_new and [event.kind for event in cluster.events[-1:]] == ["wiped"]


def _present_key(cluster, machine):
    cluster.keys.known[cluster.events[-1].node] = (PENDING, machine.minion_key)


def _can_lead(cluster, machine):
    etcd = cluster.etcd
    member = etcd.find(machine.address)
    return member and not member.learner and member.id != etcd.led_by and etcd.is_up(member)


def _elect(cluster, machine):
    cluster.etcd.led_by = machine.member_id


_HOST = r" {address}[ /]|^salt {name} |^salt \S+$|leases/{name}$|default/endpointslices|^" + CONNECT
_NODE = r"/nodes(/{name})?$"
CHANGES = {
    HOST_DIES: Change(lambda cluster, machine: machine.is_on, _switch_off, _HOST),
    API_SERVER_STOPS: Change(
        lambda cluster, machine: machine.runs(API_SERVER) and len(cluster.api_servers) == 2,
        lambda cluster, machine: machine.stopped.add(API_SERVER),
        r" {address}/readyz",
    ),
    HOST_RETURNS: Change(_is_off, _boot, _HOST),
    KUBELET_RETURNS: Change(_is_off, _reconnect(KUBELET), r"leases/{name}$"),
    MINION_RETURNS: Change(_is_off, _reconnect(MINION), r"^salt ({name} |\S+$)"),
    PORTS_RETURN: Change(_is_off, _reconnect("ports"), CONNECT),
    CORDON: Change(_can_cordon, lambda cluster, machine: cluster.cordon(machine.name), _NODE),
    UNCORDON: Change(_can_uncordon, _uncordon, _NODE),
    POD_ARRIVES: Change(
        lambda cluster, machine: cluster.workloads.can_bind_to(machine),
        lambda cluster, machine: cluster.workloads.bind_protected_pod(machine.name),
        r"^GET /api/v1/pods$",
    ),
    NODE_RECREATED: Change(
        lambda cluster, machine: _can_cordon(cluster, machine) and machine.runs(KUBELET),
        _recreate_node,
        r"/nodes/{name}$",
    ),
    MEMBER_RETURNS: Change(
        _has_lost_member, lambda cluster, machine: cluster.etcd.readmit(machine), r"^etcd .* list"
    ),
    KEY_RETURNS: Change(_has_just_left, _present_key, "^DELETE"),
    NEW_NODE_FAILS: Change(
        _has_taken_over, lambda cluster, machine: cluster.stop_kubelet(machine.name), "^DELETE"
    ),
    LEADER_CHANGES: Change(_can_lead, _elect, r"^etcd {address} status"),
}
KINDS = (*CHANGES, UPGRADE_STARTS, LOCK_LOST)
