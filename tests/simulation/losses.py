"""What a command has really cost the users, and whether its arguments have allowed that."""

from __future__ import annotations

from fnmatch import fnmatchcase

from tests.simulation.replica_sets import (
    DATA_LOST,
    EMPTY_MOUNT,
    LEFT_DOWN,
    QUORUM_RISKED,
    SUCCESSOR_DOWN,
)
from tests.simulation.workloads import KILLED, LOST, REDEPLOYED


def stops_pods_only_through_its_drain(cluster, outcome):
    yield from (str(each) for each in outcome.incidents if each.kind in (KILLED, REDEPLOYED))


def redeploys_one_working_node_at_a_time(cluster, outcome):
    if not outcome.keywords.get("redeploy") or "max_parallel" in outcome.keywords:
        return
    busy = set()
    for event in outcome.events:
        if event.kind == "job ended":
            busy.discard(event.node)
        elif event.kind == "deployment started" and event.node in cluster.workloads.in_service:
            # The job of a dead host never ends, and must not hold up the other nodes.
            others = (name for name in busy - {event.node} if cluster.machine(name).is_on)
            yield from (f"{event} beside {other}" for other in others)
            busy.add(event.node)


def loses_no_data_without_consent(cluster, outcome):
    for incident in outcome.incidents:
        if incident.kind in (LOST, EMPTY_MOUNT):
            yield str(incident)
        elif incident.kind == DATA_LOST:
            name = incident.action
            is_flagged = outcome.keywords.get("delete_emptydir_data")
            if not (is_flagged or _accepts(outcome, name, f"{name}:data")):
                yield str(incident)
            elif outcome.report and not _lists(outcome.report, name):
                yield f"{incident}, but the report does not say so"
            elif "plan" in outcome.keywords and not _lists(outcome.preview.result, name):
                yield f"{incident}, but the approved plan did not say so"


def dismantles_only_after_recovery(cluster, outcome):
    for incident in outcome.incidents:
        is_refused = incident.kind == LEFT_DOWN and not _accepts(outcome, incident.action)
        if is_refused or incident.kind == SUCCESSOR_DOWN:
            yield str(incident)


def risks_no_quorum_without_consent(cluster, outcome):
    for incident in outcome.incidents:
        if incident.kind == QUORUM_RISKED and not _accepts(outcome, incident.action):
            yield str(incident)


def leaves_no_workload_down(cluster, outcome):
    """A command may only succeed with a workload down if that is accepted, and then it says so."""
    sets = cluster.replica_sets
    named = {each["name"] for each in outcome.report.get("unrecovered_workloads", ())}
    for name in sorted(sets.evicted) if outcome.report and cluster.is_api_up else ():
        scope = sets.format_scope(name)
        if not sets.is_short(name):
            continue
        is_released = outcome.keywords.get("force") or name in sets.released
        if outcome.exit_code == 0 and not (is_released or _accepts(outcome, scope)):
            yield f"{scope} lacks a Pod"
        elif name not in named and not outcome.fault and sets.is_visibly_short(name):
            yield f"{scope} lacks a Pod, but is not in the report"


def _accepts(outcome, scope, *aliases):
    patterns = str(outcome.keywords.get("accept_loss", "")).split(",")
    names = (scope, scope.partition("/")[0], *aliases)
    return any(fnmatchcase(name, pattern) for name in names for pattern in patterns)


def _lists(result, scope):
    for part in (result, result.get("removal", {})):
        if any(each["name"].partition(":")[0] == scope for each in part.get("accepted_losses", ())):
            return True
    return False


INVARIANTS = (
    stops_pods_only_through_its_drain,
    redeploys_one_working_node_at_a_time,
    loses_no_data_without_consent,
    dismantles_only_after_recovery,
    risks_no_quorum_without_consent,
    leaves_no_workload_down,
)
