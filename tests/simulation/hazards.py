"""Judge each action of a command by the true state of the cluster at that moment.

A guard exists to prevent one of these. It counts whether or not the cluster is lucky enough to
survive, so that a later guard cannot hide the loss of an earlier one.
"""

from __future__ import annotations

from tests.simulation import unknowns, world
from tests.simulation.events import DESTRUCTIVE
from tests.simulation.faults import STOP
from tests.simulation.storage import is_out_of_service

DURING_UPGRADE = "during an upgrade"
WITHOUT_LOCK = "without the lock"
AFTER_STOP = "after a request to stop"
NEEDED = "although the control plane needs it"
TOO_FEW_VOTERS = "although too few voters are up"
STILL_LEADS = "although it leads etcd"
STILL_VOTES = "although it has an etcd member"
KUBELET_IS_BACK = "although its kubelet is back"
TWICE = "twice for one request"
SCHEDULABLE = "although it is not cordoned"
NO_ROUTES = "although it has no routes yet"
NOT_THE_OWNER = "although its reboot has not verified it"
WILL_NOT_START = "although its kubelet will not start again"

# A learner's promotion and a rollback only end what has begun, so they may go on.
DISRUPTIVE = (
    *DESTRUCTIVE,
    "learner added",
    "deployment started",
    "pods released",
    "patched",
    "rebooted",
)
# Kubernetes rejects the writes of a run that has lost its lock only if they conflict.
LOCKED = (
    *DISRUPTIVE,
    *("preparation started", "learner promoted", "learner removed", "leadership moved"),
    "pod evicted",
)
DISRUPTIVE_STEPS = [
    f"step {step} started"
    for step in (
        "deploy",
        "drain",
        "out_of_service",
        "api_server",
        "member",
        "retire",
        "key",
        "node",
    )
]


def find_hazards(cluster, action, name):
    """Yield why a command should not have done this to a node just now."""
    fault = cluster.process.met_fault
    node = cluster.kube.nodes_by_name.get(name, {})
    if action == "out-of-service changed" and is_out_of_service(node):
        action = "pods released"
    if action in DISRUPTIVE and world.UPGRADE in cluster.master.other_runners:
        yield DURING_UPGRADE
    # A stop during the last request before a step has come too late for its check.
    is_in_time = cluster.process.last_request != cluster.process.hit
    # A reboot finishes the nodes that it has started.
    is_reboot = cluster.process.function == "reboot_node"
    starts = ["step guard started"] if is_reboot else DISRUPTIVE_STEPS
    is_in_time &= not (is_reboot and cluster.intentions.has_begun_reboot(name))
    if action in starts and fault and fault.kind == STOP and is_in_time:
        yield AFTER_STOP
    if action in LOCKED and fault and fault.kind == world.LOCK_LOST:
        yield WITHOUT_LOCK
    if action in (*DESTRUCTIVE, "pods released") and fault and fault.kind in world.RETURNS:
        machine = cluster.machines[fault.target]
        if machine.name == name and machine in cluster.controllers.kubelets:
            yield KUBELET_IS_BACK
    if is_reboot:
        yield from _find_reboot_hazards(cluster, action, name)
    elif action in ("cordon changed", "deployment started") and cluster.intentions.is_rebooting(
        name
    ):
        yield NOT_THE_OWNER
    if address := cluster.addresses.get(name):
        yield from _find_control_plane_hazards(cluster, action, address)
    yield from unknowns.find_hazards(cluster, action, name)


def _find_reboot_hazards(cluster, action, name):
    is_cordoned = cluster.kube.nodes_by_name.get(name, {}).get("spec", {}).get("unschedulable")
    if action == "rebooted" and not is_cordoned:
        yield SCHEDULABLE
    if action == "rebooted" and cluster.machine(name).host_facts.get("swap_at_boot"):
        yield WILL_NOT_START
    if action == "cordon changed" and not is_cordoned and name in cluster.routing.waiting:
        yield NO_ROUTES


def _find_control_plane_hazards(cluster, action, address):
    etcd = cluster.etcd
    member = etcd.find(address)
    if action == "api server stopped" and not works_without(cluster, address):
        yield NEEDED
    if action == "voter removed" and etcd.led_by not in etcd.listed:
        yield STILL_LEADS
    if action in ("patched", "rebooted") and not _survives_restart(cluster, address):
        yield NEEDED
    if action == "rebooted" and member and etcd.led_by == member.id:
        yield STILL_LEADS
    if action == "wiped" and member:
        yield STILL_VOTES
    if action == "deployment started" and member in etcd.voters and etcd.is_up(member):
        # The deployment may restart the member. With two voters, nothing else can repair one.
        others = sum(etcd.is_up(voter) for voter in etcd.voters if voter is not member)
        if len(etcd.voters) > 2 and 2 * others <= len(etcd.voters):
            yield NEEDED
    if action == "learner promoted" and member:
        others = [voter for voter in etcd.voters if voter is not member]
        if not etcd.is_up(member) or not can_grow(etcd, others):
            yield TOO_FEW_VOTERS


def _survives_restart(cluster, address):
    voters = cluster.etcd.voters
    gone = _list_stopping(cluster) | {address}
    up = sum(cluster.etcd.is_up(voter) for voter in voters if voter.address not in gone)
    return 2 * up > len(voters) and bool(cluster.api_servers - gone)


def _list_stopping(cluster):
    return {address for address, machine in cluster.machines.items() if machine.stops_at}


def works_without(cluster, address):
    others = [voter for voter in cluster.etcd.voters if voter.address != address]
    gone = _list_stopping(cluster) | {address}
    up = sum(cluster.etcd.is_up(voter) for voter in others if voter.address not in gone)
    return 2 * up > len(others) and bool(cluster.api_servers - gone)


def can_grow(etcd, voters):
    """Return whether these voters keep a quorum if one more joins and fails. One never does."""
    up = sum(map(etcd.is_up, voters))
    return 2 * up > len(voters) + 1 or up == len(voters) == 1
