"""How an operator reads suggested commands, and what those may and may not do.

After a failure, the operator runs the first suggested command, or else the same one again. Within
three commands, the request must be fulfilled, or an error must have one of the codes in
``OUTSIDE_CAUSES``. A suggestion must keep the request's nodes and options, and may change another
node only if it names that node and the node is broken.

The advice in notes and in ``health`` is tried on a copy of the cluster, and must not go against
what the operator has asked for: see ``intentions.py``.
"""

from __future__ import annotations

import json
import re

from tests.simulation.cluster import PREFIX, parse_command
from tests.simulation.outcomes import REMOVALS, RUNS, list_names, select_ours

# How many commands an operator runs before giving up.
MAX_SUGGESTIONS = 3
# No command of ours can repair these, so an error that names one may end the advice.
OUTSIDE_CAUSES = {
    # Another party is at work.
    *("orchestration-running", "other-operation", "duplicate-host"),
    # A host, a program or a network is broken.
    *("api-unreachable", "etcd-unreachable", "host-down", "ssh-unreachable", "hosts-unreachable"),
    *("login-failed", "pod-network-unavailable", "pod-route-missing", "probe-failed"),
    *("wrong-kubelet-version", "voter-restart-unsafe", "preflight-failed", "inspection-failed"),
    *("minion-unreachable", "reboot-unsafe", "boot-timeout"),
    # Only the operator can find out which machine this is, or switch it off.
    *("host-is-missing", "leftovers-files", "node-is-alive"),
    # The users' Pods do not leave.
    *("drain-timeout", "eviction-not-allowed", "pods"),
    # They would not work elsewhere, or the cluster needs the node.
    *("workload-not-recovered", "workload-will-not-return", "cluster-needs-node"),
    # The request itself is wrong.
    *("indispensable", "invalid-argument", "stale-node-renamed", "bootstrap-node"),
}
FINAL_REFUSALS = {"indispensable", "bootstrap-node"}
ADDITIONS = ("add_node", "expand", "plan")
# A suggestion may drop or change these, because they are about one attempt.
TRANSIENT_OPTIONS = {"dry_run", "force", "new", "redeploy"}
# Any run may do these to any node, to keep the cluster consistent.
UPKEEP = re.compile("proxy|controller manager|learner (promoted|removed)|leadership|job ended")
# A command applies at once, unless the words before it describe another moment: the return of a
# host, or an operator who wants a removed node after all.
ON_RETURN = re.compile("starts again")
ON_REQUEST = re.compile("after all")
# These accept a loss or a risk, which the operator of the searches never does.
WAIVER = re.compile("accept_loss|delete_|probe=False")
COMMAND_IN_PROSE = re.compile(rf"\brun ({'|'.join(RUNS)}) with \w+=")


def names_an_outside_cause(outcome):
    # No command may wipe a returned host whose name a replacement is about to use.
    must_power_off = "removed-host-returned" in outcome.codes and outcome.new_name in outcome.names
    return must_power_off or not OUTSIDE_CAUSES.isdisjoint(outcome.codes)


def follows_a_declaration(outcome, command):
    """Return whether the operator is told to declare a node before running this command."""
    pattern = rf"declare [^;]*{re.escape(PREFIX + command)}"
    return re.search(pattern, json.dumps(outcome.result)) is not None


def split_remark(remark):
    """Return its commands for now, for the return of a host, and to call a removal off."""
    now, on_return, ways_back = [], [], []
    lines = select_ours(remark["commands"])
    leaving = {
        name for line in lines if _get_function(line) in REMOVALS for name in list_names(line)
    }
    text = remark["message"].replace(PREFIX, "")
    for line in lines:
        lead_in, _, text = text.partition(line)
        if on_return or ON_RETURN.search(lead_in):
            on_return.append(line)
        elif is_way_back(line, leaving):
            ways_back.append(line)
        elif not ON_REQUEST.search(lead_in):
            now.append(line)
    return now, on_return, ways_back


def is_preview(line):
    return _get_function(line) == "plan" or "dry_run=True" in line


def is_way_back(line, leaving):
    """Return whether a suggestion keeps one of these nodes instead of removing it."""
    is_addition = _get_function(line) in ADDITIONS and " && " not in line
    return is_addition and not set(leaving).isdisjoint(list_names(line))


def list_ways_forward(outcome):
    """Return the suggestions that are meant to finish what a failed command was asked to do."""
    lines = [*outcome.error_advice]
    for remark in outcome.remarks:
        lines += [line for line in split_remark(remark)[0] if continues(outcome.command, line)]
    leaving = outcome.names if outcome.function in REMOVALS else []
    return [line for line in lines if not is_way_back(line, leaving)]


def suggests_only_the_request(cluster, outcome):
    """A suggestion keeps the nodes and options of the request."""
    if outcome.function not in (*RUNS, "plan"):
        return
    for line in list_ways_forward(outcome):
        # A refusal suggests the command of the reboot that stands in its way.
        is_owner = any(map(cluster.intentions.has_begun_reboot, list_names(line)))
        if is_owner and "reboot-unsafe" in outcome.codes:
            continue
        for command in line.split(" && "):
            yield from compare(outcome.command, command)
    for error in outcome.errors:
        if prose := COMMAND_IN_PROSE.search(error["text"]):
            yield f"'{prose[0]}' names no node"


def compare(request, suggestion):
    """Yield the nodes that a suggestion adds to a request, and the options that it drops."""
    function, _, keywords = parse_command(suggestion)
    if list_names(request) and function in (*RUNS, "plan") and not list_names(suggestion):
        yield f"{suggestion} is for all nodes"
    for option, value in (
        parse_command(request)[2].items() if continues(request, suggestion) else ()
    ):
        applies = function != "plan" or option == "max_parallel"
        applies &= option != "max_parallel" or len(list_names(suggestion)) != 1
        # A command that only finishes one node's update asks for any consent again.
        is_update = function in ("expand", "add_node") and "accept_loss" not in keywords
        applies &= not is_update or option not in ("accept_loss", "drain_timeout_s")
        # A preview is for a new approval.
        applies &= option != "plan" or not is_preview(suggestion)
        # A digest would refuse a deployment that its plan does not have.
        is_new_deployment = "redeploy" in keywords and "redeploy" not in parse_command(request)[2]
        applies &= option != "plan" or not is_new_deployment
        # The same nodes can be given without their keyword.
        applies &= option != "nodes" or list_names(suggestion) != list_names(request)
        # A further loss is added to those that are accepted already.
        applies &= option != "accept_loss" or not str(keywords.get(option)).startswith(f"{value},")
        if applies and option not in TRANSIENT_OPTIONS and keywords.get(option) != value:
            yield f"{suggestion} drops {option}"


def adds_nothing_to_a_final_refusal(cluster, outcome):
    if FINAL_REFUSALS & outcome.codes and len(outcome.names) == 1:
        lines = [line for line in outcome.error_advice if "dry_run" not in line]
        yield from (line for line in lines if continues(outcome.command, line))


def find_excesses(request, outcome, scope, working):
    """Yield what a suggested command has done beyond the ``scope`` of the request.

    It may repair or remove an obstacle, if it names that node and the node is not ``working``.
    """
    allowed = {*scope, *{*outcome.names, outcome.new_name}.difference(working), ""}
    for event in outcome.own_events:
        if event.node not in allowed and not UPKEEP.search(event.kind):
            yield f"{event}, which {request.command} has not asked for"


def find_repeated_work(earlier, outcome):
    """Yield the nodes that are deployed again, although an earlier report shows them as done."""
    done = {
        node["name"]
        for each in earlier
        for node in each.report.get("nodes", ())
        if node["ok"] and any(step["name"] == "deploy" for step in node["steps"])
    }
    for event in outcome.own_events:
        if event.kind == "deployment started" and event.node in done:
            yield f"{event} again"


def find_useless_changes(request, outcomes):
    """Yield the suggestions that have changed the cluster, and left the same obstacle in place."""
    last = outcomes[-1]
    if last.command == request.command and last.exit_code and last.codes == request.codes:
        succeeded = [each for each in outcomes if each.exit_code == 0 and each.own_events]
        yield from (f"{each.command} has not helped" for each in succeeded)


def continues(request, line):
    """Return whether a suggestion is the same kind of command, for some of the same nodes."""
    functions = {_get_function(request), _get_function(line)}
    is_same = len(functions) == 1 or functions <= set(ADDITIONS)
    names = set(list_names(request))
    return is_same and not (names and names.isdisjoint(list_names(line)))


def _get_function(line):
    return parse_command(line.split(" && ")[0])[0]
