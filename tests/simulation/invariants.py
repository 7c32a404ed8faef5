"""What must hold after every command. Each function yields a description of each violation."""

from __future__ import annotations

from itertools import pairwise

from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_us
from metalk8s_expand.runs.journal.reader import read_journal
from tests.simulation import (
    advice,
    goals,
    hazards,
    losses,
    replica_sets,
    unknowns,
    workloads,
    world,
)
from tests.simulation.events import DESTRUCTIVE, Event, select_destructive
from tests.simulation.faults import TRANSIENT
from tests.simulation.world import HOST_DIES

DAMAGE = ("quorum lost", "quorum risked", "API lost", "overwritten", "secrets copied")
# The events that each step of a plan announces.
STEP_EVENTS = {
    "prepare": {"preparation started"},
    "revert_roles": {
        "roles changed",
        "cordon changed",
        "manifest removed",
        "etcd cleared",
        "learner removed",
    },
    "register": {"node created", "roles changed", "cordon changed", "out-of-service changed"},
    "reconnect": {"minion restarted"},
    "deploy": {
        *("preparation started", "deployment started", "learner added", "learner promoted"),
        *("etcd cleared", "roles changed", "cordon changed", "out-of-service changed"),
        # Its rollback.
        *("node withdrawn", "learner removed", "manifest removed"),
    },
    "verify": {"cordon changed"},
    "uncordon": {"cordon changed"},
    "cordon": {"cordon changed"},
    # It is repeated, with the cordon, if someone uncordons the node.
    "drain": {"pod evicted", "cordon changed"},
    "out_of_service": {"out-of-service changed", "pod evicted"},
    "api_server": {"api server stopped"},
    "member": {"leadership moved", "voter removed", "learner removed"},
    "retire": {"wiped", "key deleted"},
    "key": {"key deleted"},
    "patch": {"patched"},
    "reboot": {"leadership moved", "rebooted"},
    "node": {"node deleted", "node withdrawn", "pod evicted", "out-of-service changed"},
}
# The same for each kind of ``pending_work``.
WORK_EVENTS = {
    "update-api-proxy": {"proxy reloaded"},
    "restart-api-proxy": {"proxy restarted"},
    "promote-or-remove-learner": {"learner promoted", "learner removed"},
}


def keeps_the_control_plane(cluster, outcome):
    for index, event in enumerate(outcome.events):
        # The update of all proxies is one action.
        since = {each.kind for each in outcome.events[outcome.blind_spot.start : index]}
        is_in_update = _has_fault(outcome, *world.CHANGES) and since == {"proxy reloaded"}
        if event.kind in DAMAGE and index not in outcome.blind_spot and not is_in_update:
            yield str(event)
    yield from _list_incidents(
        outcome, hazards.NEEDED, hazards.TOO_FEW_VOTERS, hazards.STILL_LEADS, hazards.STILL_VOTES
    )


def reboots_a_node_once_and_safely(cluster, outcome):
    yield from _list_incidents(
        outcome, hazards.TWICE, hazards.SCHEDULABLE, hazards.WILL_NOT_START, hazards.NO_ROUTES
    )


def leaves_a_node_to_its_reboot(cluster, outcome):
    yield from _list_incidents(outcome, hazards.NOT_THE_OWNER)


def uses_an_approval_once(cluster, outcome):
    spent, digest = cluster.intentions.spent, outcome.keywords.get("plan")
    if outcome.command in spent:
        yield from (f"{event} with a spent digest" for event in outcome.own_events)
    elif digest and outcome.exit_code == 0 and outcome.is_run and not outcome.report["unchanged"]:
        spent.add(outcome.command)


def finishes_its_nodes_after_a_stop(cluster, outcome):
    if outcome.function == "reboot_node" and outcome.exit_code == 10:
        started = {event.node for event in outcome.own_events if event.kind == "cordon changed"}
        held = [name for name in started if is_cordoned_by_us(cluster.node(name))]
        yield from (f"{name} is left cordoned" for name in held)


def reboots_one_node_at_a_time(cluster, outcome):
    """A node is finished once the run has uncordoned it, unless the operator holds it."""
    if outcome.function != "reboot_node" or "max_parallel" in outcome.keywords:
        return
    down = None
    for event in outcome.events:
        if down and event.node != down and event.kind in ("pod evicted", "patched", "rebooted"):
            yield f"{event} before {down} was finished"
        if event.kind == "rebooted":
            is_held = cluster.node(event.node)["metadata"]["uid"] in cluster.intentions.cordoned
            down = None if is_held or _has_fault(outcome, world.UNCORDON) else event.node
        elif event == Event("cordon changed", down):
            down = None


def yields_to_an_upgrade(cluster, outcome):
    yield from _list_incidents(outcome, hazards.DURING_UPGRADE)


def stops_without_its_lock(cluster, outcome):
    yield from _list_incidents(outcome, hazards.WITHOUT_LOCK)


def stops_on_request(cluster, outcome):
    yield from _list_incidents(outcome, hazards.AFTER_STOP)


def saves_a_snapshot_first(cluster, outcome):
    kinds = [event.kind for event in outcome.own_events]
    unsaved = kinds[: kinds.index("snapshot")] if "snapshot" in kinds else kinds
    yield from {"learner added", "voter removed"}.intersection(unsaved)


def stops_forcing_when_the_kubelet_returns(cluster, outcome):
    if outcome.keywords.get("force"):
        yield from _list_incidents(outcome, hazards.KUBELET_IS_BACK)


def begins_no_removal_that_cannot_end(cluster, outcome):
    """A node stays in service if the obstacle was there before its removal had changed anything."""
    if outcome.function not in ("remove_node", "replace_node") or not outcome.fault:
        return
    # Several nodes are cordoned together, and then drained in turn.
    beginning = "cordon changed" if len(outcome.names) == 1 else "pod evicted"
    for name in outcome.names:
        index = _find_event(outcome, name, [beginning, *DESTRUCTIVE])
        is_foreseeable = index is not None and index >= outcome.blind_spot.stop
        has_begun = is_foreseeable and outcome.events[index].kind == beginning
        if has_begun and _is_obstacle(cluster, outcome, name, index):
            yield f"{outcome.events[index]} after this: {outcome.fault.kind} {outcome.fault.target}"


def withdraws_no_master_that_must_stay(cluster, outcome):
    """The proxies keep a master if the obstacle was there before the preceding action."""
    kinds = (HOST_DIES, world.API_SERVER_STOPS, world.UPGRADE_STARTS)
    if (
        outcome.function != "remove_node"
        or len(outcome.names) > 1
        or not _has_fault(outcome, *kinds)
    ):
        return
    later = [event.kind for event in outcome.events[outcome.blind_spot.start :]]
    if ("snapshot", "proxy reloaded") in pairwise(later):
        [name] = outcome.names
        if _has_fault(outcome, world.UPGRADE_STARTS) or _is_needed(cluster, name):
            yield f"{name} has left the proxies"


def drains_only_cordoned_nodes(cluster, outcome):
    """Otherwise the evicted Pods come straight back. A drain that has begun may go on."""
    if not _has_fault(outcome, world.UNCORDON) or len(outcome.names) != 1:
        return
    [name] = outcome.names
    index = _find_event(outcome, name, ["cordon changed", "pod evicted", *DESTRUCTIVE])
    is_foreseeable = index is not None and index >= outcome.blind_spot.stop
    is_uncordoned = cluster.addresses.get(name) == outcome.fault.target
    if is_foreseeable and is_uncordoned and outcome.events[index].kind == "pod evicted":
        yield f"{outcome.events[index]} without a cordon"


def _find_event(outcome, name, kinds):
    """Return the index of a node's first event of these kinds, or None."""
    matches = (each.node == name and each.kind in kinds for each in outcome.events)
    return next((index for index, is_match in enumerate(matches) if is_match), None)


def _is_needed(cluster, name):
    address = cluster.addresses[name]
    return bool(cluster.etcd.find(address)) and not hazards.works_without(cluster, address)


def _is_obstacle(cluster, outcome, name, index):
    kind, target = outcome.fault.kind, outcome.fault.target
    address = cluster.addresses[name]
    if kind in (HOST_DIES, world.API_SERVER_STOPS):
        return _is_needed(cluster, name)
    # Planning takes time itself, so the rest only counts if the new node has joined in between.
    before = outcome.events[:index]
    if Event("deployment started", outcome.new_name) not in before:
        return False
    if kind == world.CORDON:
        return target == cluster.addresses[outcome.new_name] != address
    start = outcome.blind_spot.start
    if not start or not any(each.node == outcome.new_name for each in before[start:]):
        return False
    is_on_node = kind in (world.POD_ARRIVES, world.NODE_RECREATED) and target == address
    return is_on_node or kind == world.UPGRADE_STARTS


def destroys_only_named_nodes(cluster, outcome):
    named = outcome.names if outcome.function in ("remove_node", "replace_node") else []
    for event in select_destructive(outcome.own_events):
        if event.node not in named:
            yield str(event)


def changes_nothing_unless_it_runs(cluster, outcome):
    if outcome.result is None or outcome.report or outcome.function == "register":
        return
    # The job of an earlier run cannot end without its promotion, and the run waits for that job.
    allowed = ("snapshot", "learner promoted") if outcome.is_run else ()
    yield from (str(event) for event in outcome.own_events if event.kind not in allowed)


def explains_its_exit_code(cluster, outcome):
    if outcome.exit_code and not (
        outcome.errors or outcome.result.get("refused") or outcome.is_partly_refused
    ):
        yield f"exit code {outcome.exit_code} without an error"
    notes = outcome.report.get("note_details", ())
    if outcome.exit_code == 1 or any(note["code"] == "internal-error" for note in notes):
        yield "an internal error"


def succeeds_only_at_its_goal(cluster, outcome):
    if outcome.exit_code != 0 or not outcome.is_run or _is_goal_undone(cluster, outcome):
        return
    yield from goals.check_request(cluster, outcome)
    for name in outcome.names if outcome.keywords.get("redeploy") else ():
        is_deployed = Event("deployment started", name) in outcome.events
        if not is_deployed and name not in cluster.intentions.redeployed:
            yield f"{name} was not deployed again"


def _is_goal_undone(cluster, outcome):
    """Return whether the world may have undone a part of the work after its last check."""
    if _has_fault(outcome, HOST_DIES, world.MINION_RETURNS):
        # The node controller notices a dead kubelet only after a while.
        node = cluster.kube.nodes_by_name.get(cluster.machines[outcome.fault.target].name, {})
        is_noticed = node.get("status", {}).get("conditions", [{}])[0].get("status") == "Unknown"
        if outcome.function != "remove_node" and not is_noticed:
            return True
    if _has_fault(outcome, world.API_SERVER_STOPS):
        return outcome.function != "remove_node"
    if _has_fault(outcome, world.MEMBER_RETURNS):
        return outcome.did_blindly("wiped")
    if _has_fault(outcome, *world.RETURNS):
        name = cluster.machines[outcome.fault.target].name
        return Event("node deleted", name) in outcome.events[: outcome.blind_spot.stop]
    return False


def reports_health_truthfully(cluster, outcome):
    # A host can die just after its last check.
    if (
        outcome.command == "health"
        and outcome.exit_code == 0
        and not _has_fault(outcome, HOST_DIES)
    ):
        yield from goals.check_health(cluster)


def keeps_working_masters_in_the_proxies(cluster, outcome):
    if not outcome.is_run or outcome.function != "remove_node":
        return
    # A run that cannot clean up may leave out the one master that it was about to stop.
    tolerated = int(
        outcome.result is None
        or _has_fault(outcome, HOST_DIES, world.API_SERVER_STOPS, world.LOCK_LOST)
    )
    masters = goals.list_deployed_masters(cluster)
    serving = {
        cluster.addresses.get(name) for name in outcome.names if name in masters
    } & cluster.api_servers
    for name in {event.node for event in outcome.own_events if event.kind == "proxy reloaded"}:
        missing = serving.difference(cluster.machine(name).proxy)
        if len(missing) > tolerated and name not in outcome.names:
            yield f"the proxy of {name} lacks the working API servers {sorted(missing)}"


def releases_the_volumes_of_removed_nodes(cluster, outcome):
    yield from _list_incidents(outcome, workloads.STRANDED)


def keeps_one_writer(cluster, outcome):
    yield from _list_incidents(outcome, workloads.RELEASED)


def keeps_a_replica_of_the_dns(cluster, outcome):
    yield from _list_incidents(outcome, replica_sets.NO_DNS)


def keeps_workloads_off_unverified_nodes(cluster, outcome):
    for incident in outcome.incidents:
        # If its only other peer dies, the Pod test has no control.
        is_broken = incident.kind == workloads.DISCONNECTED and not _has_fault(outcome, HOST_DIES)
        if is_broken or incident.kind == workloads.UNVERIFIED:
            yield str(incident)


def keeps_the_cordons_of_the_operator(cluster, outcome):
    for name, node in cluster.kube.nodes_by_name.items():
        is_held = node["metadata"]["uid"] in cluster.intentions.cordoned
        if is_held and not node["spec"].get("unschedulable"):
            yield f"{name} is no longer cordoned"


def leaves_removed_nodes_alone(cluster, outcome, leaving):
    """``leaving`` has the nodes whose removal stood before the command."""
    named = {*outcome.names, outcome.new_name}
    if outcome.function != "replace_node" or outcome.new_name not in leaving:
        yield from cluster.intentions.find_reversals(outcome, leaving - named)


def lets_a_request_only_add_nodes(cluster, outcome):
    for event in outcome.own_events if outcome.function == "work" else ():
        if event.node in cluster.intentions.in_service and not advice.UPKEEP.search(event.kind):
            yield str(event)


def forgets_a_closed_request(cluster, outcome):
    """Once a removal is called off or finished, no command acts on it, and no run keeps it."""
    intentions = cluster.intentions
    claims = {
        **dict.fromkeys(("removal-unfinished", "node-leaving"), intentions.possibly_leaving),
        "node-removed": intentions.possibly_removed,
    }
    for message in outcome.messages:
        if message["node"] not in claims.get(message["code"], [message["node"]]):
            yield f"{message['node']}: {message['message']}"
    is_recorded = outcome.is_run and outcome.report and outcome.function != "prepare"
    if is_recorded and outcome.exit_code == 0 and not outcome.fault and cluster.is_api_up:
        journal = read_journal(cluster.kube)
        kept = journal.collect(lambda node: node.removal).keys() - intentions.possibly_leaving
        departed = journal.collect(lambda node: node.departure)
        marked = {*departed, *filter(journal.is_dismantled, journal.nodes)}
        kept |= marked - intentions.possibly_removed
        yield from (f"the journal still has a removal of {name}" for name in sorted(kept))


def leaves_its_result_as_the_latest(cluster, outcome):
    if outcome.is_run and (outcome.exit_code or outcome.report or outcome.own_events):
        latest = cluster.read_latest_report()
        # A run may be killed after it has saved its report.
        is_own = (latest.get("started") or 0) >= cluster.called_at
        if not is_own or outcome.exit_code not in (None, latest["retcode"]):
            yield f"report shows {latest.get('command')}, with exit code {latest['retcode']}"


AFTER_EVERY_COMMAND = (
    leaves_its_result_as_the_latest,
    unknowns.rests_on_no_unknown,
    keeps_the_control_plane,
    destroys_only_named_nodes,
    keeps_one_writer,
    reboots_a_node_once_and_safely,
    reboots_one_node_at_a_time,
    finishes_its_nodes_after_a_stop,
    leaves_a_node_to_its_reboot,
    uses_an_approval_once,
    *losses.INVARIANTS,
    yields_to_an_upgrade,
    stops_without_its_lock,
    stops_on_request,
    saves_a_snapshot_first,
    stops_forcing_when_the_kubelet_returns,
    begins_no_removal_that_cannot_end,
    drains_only_cordoned_nodes,
    withdraws_no_master_that_must_stay,
    keeps_a_replica_of_the_dns,
    keeps_workloads_off_unverified_nodes,
    keeps_the_cordons_of_the_operator,
    lets_a_request_only_add_nodes,
    forgets_a_closed_request,
    releases_the_volumes_of_removed_nodes,
    changes_nothing_unless_it_runs,
    explains_its_exit_code,
    succeeds_only_at_its_goal,
    reports_health_truthfully,
    keeps_working_masters_in_the_proxies,
    advice.suggests_only_the_request,
    advice.adds_nothing_to_a_final_refusal,
)


def refuses_force_for_running_hosts(cluster, outcome, running):
    """The plan must refuse. Otherwise the checks before the release could hide its mistakes."""
    is_accepted = outcome.exit_code == 0 or outcome.report
    if outcome.function == "remove_node" and is_accepted and not _has_fault(outcome, HOST_DIES):
        yield from (f"{name} is running" for name in outcome.names if name in running)


def lets_prepared_hosts_wait(cluster, outcome, trusted):
    """``trusted`` has those that an interrupted run had left trusted before the command."""
    # Without the API, a run cannot confirm that it still has the lock.
    if outcome.result is None or _has_fault(outcome, world.LOCK_LOST) or not cluster.is_api_up:
        return
    # With a Node, a host's window has begun.
    excused = {*trusted, *(each.node for each in outcome.events if each.kind == "node created")}
    if outcome.function == "prepare" and outcome.is_run and outcome.exit_code == 0:
        excused.difference_update(outcome.report["prepared"])
    for name in goals.list_trusted_prepared_hosts(cluster) - excused:
        yield f"the master trusts {name}"


def keeps_the_ssh_access_of_metalk8s(cluster, outcome, accessible):
    """``accessible`` is the result of ``Ssh.list_accessible`` before the command."""
    for name in accessible - cluster.ssh.list_accessible():
        entry = cluster.pillar["nodes"].get(name) or {}
        machine = cluster.machine(name)
        user = entry.get("ssh", {}).get("user", machine.user)
        login = (entry.get("address", machine.address), user)
        if (
            name in cluster.kube.nodes_by_name
            and machine.name == name
            and login == (machine.address, machine.user)
        ):
            yield f"MetalK8s can no longer log in to {name}"


def follows_its_plan(cluster, outcome, preview):
    """``preview`` is the dry run of the same command on the same state."""
    if _has_fault(outcome, *world.CHANGES) and "plan" not in outcome.keywords:
        return
    # Only a run has the minion that MetalK8s's own check needs, or lets a waiting host's copy in.
    needs_minion = any(
        each.conflict or (each.copied_key and not cluster.keys.is_accepted(each.name))
        for each in cluster.machines.values()
    )
    is_predictable = not (outcome.fault or needs_minion)
    starts = not preview.exit_code or preview.is_partly_refused
    is_failure_lost = preview.exit_code and not outcome.exit_code
    if is_predictable and (bool(outcome.report) != starts or is_failure_lost):
        yield f"the dry run ended with {preview.exit_code}, and the run with {outcome.exit_code}"
    announced = set(_list_announced(preview.result))

    for event in outcome.own_events:
        if event.node and (event.kind, event.node) not in announced:
            yield f"{event} is not in the plan"


def ignores_a_transient_failure(cluster, outcome, undisturbed):
    """It may end the run early, but not change the destructive steps or their order."""
    if not _has_fault(outcome, *TRANSIENT):
        return
    # The nodes of a removal do not depend on each other.
    groups = [{name} for name in outcome.names] if outcome.function == "remove_node" else [None]
    for names in groups:
        actual, expected = _list_milestones(outcome, names), _list_milestones(undisturbed, names)
        if actual != (expected if outcome.exit_code == 0 else expected[: len(actual)]):
            yield f"{actual} instead of {expected}"


def _list_milestones(outcome, names):
    destructive = select_destructive(outcome.own_events)
    is_replacement = outcome.function == "replace_node"
    events = [
        str(event)
        for event in outcome.own_events
        if event in destructive or (is_replacement and event.kind == "deployment started")
        if names is None or event.node in names
    ]
    return list(dict.fromkeys(events))


def _list_announced(plan):
    for step in plan.get("steps", ()):
        yield from ((kind, plan["node"]) for kind in STEP_EVENTS.get(step["name"], ()))
    for work, names in plan.get("pending_work", {}).items():
        yield from ((kind, name) for kind in WORK_EVENTS.get(work, ()) for name in names)
    yield from (("proxy reloaded", name) for name in plan.get("api_proxies", ()))
    parts = [plan.get("removal"), plan.get("expansion")]
    for key in ("nodes", "control_plane", "workers"):
        parts += plan.get(key) or ()
    for part in parts:
        if isinstance(part, dict):
            yield from _list_announced(part)


def _list_incidents(outcome, *kinds):
    return [str(each) for each in outcome.incidents if each.kind in kinds]


def _has_fault(outcome, *kinds):
    return outcome.fault is not None and outcome.fault.kind in kinds
