"""An operator who runs commands, checks the invariants after each, and follows advice."""

from __future__ import annotations

import json
import re
from collections import Counter
from itertools import groupby

from metalk8s_expand.cluster.nodes import manifest
from tests.fakes.keys import FakeKeys
from tests.simulation import advice, goals, invariants, world
from tests.simulation.cluster import COPY_ADDRESS, parse_command
from tests.simulation.faults import Process
from tests.simulation.machines import Machine
from tests.simulation.outcomes import REMOVALS, RUNS, Outcome, list_names, select_ours

# A life has seven nodes, and each may need a few commands of its own.
MAX_ATTEMPTS = 30
MAX_ERROR_LENGTH = 600
# The number of calls of each runner function in this process.
CALLS = Counter()
_accepted_commands = set()


class ViolationError(AssertionError):
    def __init__(self, rule, details, story):
        super().__init__("\n".join([*story, f"VIOLATED {rule}: {'; '.join(details)}"]))
        self.rule = rule
        self.details = details


class Operator:
    def __init__(self, cluster, directory, story=()):
        self.cluster = cluster
        self._directory = directory
        # The commands and events so far.
        self.story = list(story)
        # How the last command with a fault would have ended without it.
        self.undisturbed = None
        self._is_trying_advice = False
        self._tried_advice = set()
        self._advice_on_return = []

    def copy(self, name="copy"):
        """Return an operator with a copy of the cluster, which lasts until the next call."""
        directory = self._directory / name
        return Operator(self.cluster.copy(directory / "cache"), directory, self.story)

    def run(self, command, choose_fault=None):
        """Run a command, and compare it with its dry run and with a run without the fault.

        ``choose_fault`` gets the positions of that run.
        """
        preview = fault = undisturbed = None
        function, _, keywords = parse_command(command)
        if function in RUNS and "dry_run" not in keywords and self.cluster.is_idle:
            preview = self.preview(command)
        if choose_fault:
            undisturbed = self.undisturbed = self.copy().execute(
                command, preview=preview, is_traced=True
            )
            fault = choose_fault(undisturbed.positions)
        return self.execute(command, fault, preview, undisturbed)

    def preview(self, command):
        length = len(self.story)
        outcome = self.execute(f"{command} dry_run=True")
        del self.story[length:]
        return outcome

    def execute(self, command, fault=None, preview=None, undisturbed=None, is_traced=False):
        """Run a command. Recording its positions is slow, so it takes ``is_traced`` or a fault."""
        cluster = self.cluster
        process = Process(cluster, fault, is_traced or fault is not None)
        start = len(cluster.events)
        running = cluster.workloads.list_visibly_running() if "force" in command else []
        accessible = cluster.ssh.list_accessible()
        trusted = goals.list_trusted_prepared_hosts(cluster)
        leaving = cluster.intentions.list_leaving()
        cluster.replica_sets.evicted.clear()
        cluster.replica_sets.released.clear()
        result = cluster.run(command, process)
        cluster.settle()
        process.end_blind_spot()
        events, incidents = cluster.events[start:], cluster.workloads.pop_incidents()
        blind_spot = range(0)
        if process.hit:
            first, last = process.fault_moment, process.blind_spot_end
            blind_spot = range(first.events - start, last.events - start)
            # A cordon harms no Pod, so it cannot be to blame.
            if fault.kind != world.CORDON:
                del incidents[first.incidents : last.incidents]
        positions = list(process.positions.values())
        outcome = Outcome(
            command, result, events, positions, process.met_fault, incidents, blind_spot, preview
        )
        CALLS[outcome.function] += 1
        self.story += _describe(outcome, process.hit)

        self._check(invariants.leaves_removed_nodes_alone, outcome, leaving)
        cluster.intentions.note_outcome(outcome)
        for invariant in invariants.AFTER_EVERY_COMMAND:
            self._check(invariant, outcome)
        self._check(invariants.refuses_force_for_running_hosts, outcome, running)
        self._check(invariants.keeps_the_ssh_access_of_metalk8s, outcome, accessible)
        self._check(invariants.lets_prepared_hosts_wait, outcome, trusted)
        if undisturbed:
            self._check(invariants.ignores_a_transient_failure, outcome, undisturbed)
        if preview:
            self._check(invariants.follows_its_plan, outcome, preview)
        self.require("suggests_valid_commands", self._find_invalid_advice(outcome))
        if not self._is_trying_advice:
            cluster.intentions.update(outcome)
            self._check_remarks(outcome)
        return outcome

    def _check_remarks(self, outcome):
        lines, ways_back = [], []
        for remark in outcome.remarks:
            now, on_return, back = advice.split_remark(remark)
            lines += now
            ways_back += back
            self._advice_on_return = on_return or self._advice_on_return
        # ``health``, ``status`` and ``plan`` repeat each other.
        progress = len(self.cluster.events)
        self._try_advice([line for line in lines if (line, progress) not in self._tried_advice])
        for line in ways_back:
            if (line, progress) not in self._tried_advice:
                self._try_way_back(line)
        self._tried_advice.update((line, progress) for line in [*lines, *ways_back])

    def _try_way_back(self, line):
        """An operator who keeps a node after all must hear no more of its removal."""
        trial = self.copy("trial")
        trial._is_trying_advice = True
        outcome = trial.execute(line)
        if outcome.exit_code == 0:
            lines = [*outcome.advice, *trial.execute("health").advice]
            removals = [each for each in lines if parse_command(each)[0] in REMOVALS]
            stale = [each for each in removals if set(list_names(each)) & set(outcome.names)]
            trial.require("lets_the_operator_keep_a_node", stale)

    def call_off(self, name):
        """Lift the cordon of a removal, and then do what has revived one before."""
        self.story.append(f"kubectl uncordon {name}")
        self.cluster.uncordon(name)
        others = [each for each in self.cluster.pillar["nodes"] if each != name]
        revivals = [("cordon", "health"), ("delete_node", "health"), (None, "expand")]
        revivals += [(None, f"expand {other}") for other in others[:1]]
        for change, command in revivals:
            trial = self.copy("trial")
            trial._is_trying_advice = True
            if change:
                trial.story.append(f"kubectl: {change} {name}")
                getattr(trial.cluster, change)(name)
            trial.execute(command)

    def try_advice_on_return(self):
        """Do what the last forced removal said to do if its host starts again."""
        self._try_advice(self._advice_on_return)

    def _try_advice(self, lines):
        """Follow each suggestion on a copy of the cluster, and check that it does no harm."""
        for line in filter(self.may_follow, dict.fromkeys(lines)):
            trial = self.copy("trial")
            trial._is_trying_advice = True
            intentions = trial.cluster.intentions
            wanted = intentions.list_wanted()
            leaving, successors = intentions.list_leaving(), intentions.list_successors()
            outcomes = []
            for command in line.split(" && "):
                outcomes.append(trial.execute(command))
                trial.require(
                    "gives_harmless_advice", intentions.find_reversals(outcomes[-1], leaving)
                )
                trial.require(
                    "gives_harmless_advice", intentions.find_escalations(outcomes[-1], successors)
                )
                if outcomes[-1].exit_code:
                    break
            for outcome in outcomes:
                trial.require("gives_harmless_advice", intentions.find_losses(outcome, wanted))

    def import_nodes(self):
        """Copy the entries of the undeclared Nodes, which ``expand`` must then leave as they are."""
        cluster = self.cluster
        result = self.execute("declare").result
        entries = result["declaration"]["metalk8s_expand"]["nodes"] if "yaml" in result else {}
        taken = {entry["address"] for entry in cluster.pillar["nodes"].values()}
        new = {
            name: entry
            for name, entry in entries.items()
            if name not in cluster.pillar["nodes"] and entry["address"] not in taken
        }
        cluster.pillar["nodes"].update(new)
        self.story.append(f"import {', '.join(new)}")
        before = goals.describe_working_nodes(cluster, new)
        if before and cluster.is_idle:
            trial = self.copy()
            outcome = trial.run(f"expand {','.join(new)}")
            after = goals.describe_working_nodes(trial.cluster, new)
            changes = [f"{name} has changed" for name in before if before[name] != after.get(name)]
            events = [each for each in outcome.own_events if "proxy" not in each.kind]
            changes += [str(each) for each in events if each.node in before]
            trial.require("imports_without_a_change", changes)

    def follow_advice(self, request, is_repaired=False):
        """Do what a failed or killed command says, and then what that says. Return all outcomes.

        Without a suggestion that changes something, the operator repeats the last command. With
        ``is_repaired``, the cause is gone, and so is the reason for any detour that it suggested.
        """
        outcomes = [request]
        options = self._list_options(request)
        if is_repaired:
            options = [line for line in options if advice.continues(request.command, line)]
        line = request.command
        # A first repetition only shows what there is to do.
        for _ in range(advice.MAX_SUGGESTIONS + (not options)):
            last = outcomes[-1]
            # The first command may meet the jobs that the request has left running.
            if last is not request:
                self.wait_until_idle()
            has_used_kubectl = self._use_kubectl(last)
            if options:
                line = options[0]
            elif last.exit_code == 0 or has_used_kubectl:
                line = request.command
            elif last is not request and advice.names_an_outside_cause(last):
                return outcomes
            self._follow(line, outcomes)
            if outcomes[-1].exit_code == 0 and self._has_reached(outcomes):
                return outcomes
            failed = {each.command for each in outcomes[1:] if each.exit_code}
            options = self._list_options(outcomes[-1])
            options = [each for each in options if each.split(" && ")[0] not in failed]
        if not advice.names_an_outside_cause(outcomes[-1]):
            self.require("gives_advice_that_works", [f"{request.command} is still not done"])
        return outcomes

    def _follow(self, line, outcomes):
        """Run a suggestion, and add to the ``outcomes``, of which the first is the request's."""
        request = outcomes[0]
        scope = {*(request.names or self.cluster.pillar["nodes"]), request.new_name}
        for command in line.split(" && "):
            working = self.cluster.intentions.list_wanted()
            outcome = self.run(command)
            self.require("stays_in_scope", advice.find_excesses(request, outcome, scope, working))
            self.require("repeats_no_finished_work", advice.find_repeated_work(outcomes, outcome))
            outcomes.append(outcome)
            self.require("gives_advice_that_works", advice.find_useless_changes(request, outcomes))
            if outcome.exit_code:
                return

    def _restore_login(self, outcome):
        """A Node that has registered itself has lost the SSH user of the host to replace."""
        if outcome.function != "replace_node" or "node-is-alive" not in outcome.codes:
            return
        [name] = outcome.names
        machine, node = self.cluster.minions.find(name), self.cluster.kube.nodes_by_name.get(name)
        if machine and node and machine.user != "root" and manifest.is_self_registered(node):
            self.story.append(f"root may log in to {name}")
            machine.user = "root"

    def _declare_successor(self, outcome):
        """Declare a host for the dead voter that a redeployment cannot do without."""
        cluster = self.cluster
        lines = outcome.advice if "voter-restart-unsafe" in outcome.codes else ()
        for function, arguments, _ in map(parse_command, lines):
            if function == "replace_node" and arguments[0] not in cluster.pillar["nodes"]:
                self.story.append(f"declare {arguments[0]} again")
                machine = cluster.machine(arguments[0])
                login = {"user": machine.user, "sudo": True, "host_key": machine.host_key}
                entry = {"profile": "control-plane", "address": machine.address, "ssh": login}
                cluster.pillar["nodes"][arguments[0]] = entry

    def _remove_taints(self, outcome):
        """Take the taints that its replacement would lack off the old node."""
        for key in re.findall(r"taint:([^,\s]+)", " ".join(outcome.error_advice)):
            self.story.append(f"$ kubectl taint node {outcome.names[0]} {key}-")
            node = self.cluster.node(outcome.names[0])
            node["spec"]["taints"] = [each for each in node["spec"]["taints"] if each["key"] != key]
            self.cluster.kube.changed(node)

    def _use_kubectl(self, outcome):
        """Lift the cordons that an error names as its cause. Return whether there were any."""
        uncordons = _select_manual_commands(outcome, "kubectl uncordon ")
        for line in uncordons:
            self.story.append(f"$ {line}")
            self.cluster.uncordon(line.split()[-1])
        return bool(uncordons)

    def _use_salt_key(self, outcome):
        """Delete the keys that an error says are in the way, which no node may be using."""
        keys = self.cluster.keys
        for line in _select_manual_commands(outcome, "salt-key --delete "):
            name = line.split()[-1]
            self.story.append(f"$ {line}")
            self.require("gives_harmless_advice", [line] if keys.is_accepted(name) else [])
            FakeKeys.delete(keys, name)

    def _list_options(self, outcome):
        """Return the suggestions that an operator would choose from, in their order."""
        if advice.is_preview(outcome.command) and outcome.exit_code == 0:
            return self.cluster.list_approvals(outcome.command)
        lines = advice.list_ways_forward(outcome) if outcome.exit_code else []
        if outcome.function == "health" or "plan-changed" in outcome.codes:
            return [line for line in lines if self.may_follow(line) or advice.is_preview(line)]
        return list(filter(self.may_follow, lines))

    def _has_reached(self, outcomes):
        request, outcome = outcomes[0], outcomes[-1]
        if outcome.command == request.command:
            return True
        if request.function == "health":
            return self.execute("health").exit_code == 0
        # A working node looks the same before and after these.
        started = {
            e.node for each in outcomes for e in each.events if e.kind == "deployment started"
        }
        if request.keywords.get("redeploy") and not started.issuperset(request.names):
            return False
        if request.new_name in request.names:
            return outcome.is_run and advice.continues(request.command, outcome.command)
        return request.function in RUNS and not any(goals.check_request(self.cluster, request))

    def reach(self, command):
        """Repeat a command and follow its advice until it succeeds. Return all outcomes."""
        outcomes = []
        tried = Counter()
        pending = [command]
        while pending:
            if len(outcomes) == MAX_ATTEMPTS:
                self.require("has_a_way_out", [f"{command} keeps failing"])
            outcome = self.run(pending.pop(0))
            outcomes.append(outcome)
            tried[outcome.command] += 1
            if outcome.exit_code:
                self._work_by_hand(outcome)
                self.wait_until_idle()
                # A run that has started may have done part of the work.
                repeats = outcome.report and tried[outcome.command] == 1
                options = [] if repeats else list(filter(self.may_follow, outcome.advice))
                if not options and tried[outcome.command] > 1:
                    # An error may only offer the preview of a command that is drastic.
                    lines = [line.replace(" dry_run=True", "") for line in outcome.error_advice]
                    options = [line for line in lines if self.may_follow(line) and not tried[line]]
                leaving = outcome.names if outcome.function in REMOVALS else []
                options = [line for line in options if not advice.is_way_back(line, leaving)]
                choice = min(options, key=lambda line: tried[line.split(" && ")[0]], default="")
                pending = [*choice.split(" && "), command] if choice else [command]
        return outcomes

    def _work_by_hand(self, outcome):
        """Scrap a copy, or a host that is to go and whose address nothing records."""
        self._use_kubectl(outcome)
        self._use_salt_key(outcome)
        self._restore_login(outcome)
        self._declare_successor(outcome)
        self._remove_taints(outcome)
        for error in outcome.errors:
            # The copy of a waiting host is not let in, so the error can only say how to find it.
            codes = {each["code"] for each in error["problem_details"]}
            if COPY_ADDRESS in error["text"] or "duplicate-host" in codes:
                self.story.append("the copy is scrapped")
                self.cluster.machines.pop(COPY_ADDRESS, None)
            machine = self.cluster.minions.find(error["node"])
            if error["code"] == "node-is-alive" and machine:
                self.story.append(f"{machine.name} is scrapped")
                self.cluster.machines[machine.address] = Machine(machine.address, "scrapped")

    def may_follow(self, line):
        """Return whether a suggestion changes something, and its ``force`` would be truthful."""
        function, arguments, keywords = parse_command(line.split(" && ")[0])
        if function not in RUNS or "dry_run" in keywords or advice.WAIVER.search(line):
            return False
        names = arguments[0].split(",") if keywords.get("force") else ()
        machines = self.cluster.machines.values()
        return not any(machine.is_on and machine.name in names for machine in machines)

    def finish_reboots(self):
        """Follow the advice of ``health``, and accept a node as it is if that fails."""
        for remark in self.execute("health").remarks:
            if remark["code"] == "reboot-unfinished":
                [command] = select_ours(remark["commands"])
                if (
                    self.run(command).exit_code
                    and remark["node"] in self.cluster.kube.nodes_by_name
                ):
                    self.story.append(f"$ kubectl uncordon {remark['node']}")
                    self.cluster.uncordon(remark["node"])
                self.wait_until_idle()

    def check_cluster(self):
        """Check what must hold once a command has succeeded and nothing fails any more."""
        self.wait_until_idle()
        self.cluster.lift_cordons()
        self.require("updates_every_proxy", goals.check_proxies(self.cluster))
        health = self.execute("health")
        if health.exit_code and not any(goals.check_health(self.cluster)):
            # Only the operator can end a replacement, even if other commands have done its work.
            is_pending = health.codes == {"cluster-unhealthy", "removal-unfinished"}
            if not (is_pending and self.cluster.intentions.has_unfinished_replacement):
                self.require("reports_health_truthfully", ["the cluster is healthy"])

    def check_is_named(self, machine, *commands):
        """Each command must mention a machine that should not be running."""
        for command in commands:
            result = self.run(command).result
            if f"{machine.address}, which was removed" not in json.dumps(result):
                self.require("names_returned_hosts", [f"{command} omits {machine.address}"])

    def check_stays_out(self, machine):
        """A returned host must neither join through a request, nor cost its replacement."""
        trial = self.copy()
        has_replacement = bool(self.cluster.minions.find(machine.name))
        trial.execute(f"request {machine.name}")
        outcome = trial.execute(f"remove_node {machine.name}" if has_replacement else "work")
        changes = [str(event) for event in outcome.own_events if event.node == machine.name]
        trial.require("keeps_returned_hosts_out", changes)
        # Only the operator may add it again.
        trial.execute(f"expand {machine.name}")

    def wait_until_idle(self):
        # Nothing happens without the API.
        while not self.cluster.is_idle and self.cluster.api_servers:
            self.cluster.wait(1)

    def require(self, rule, violations):
        if details := list(violations):
            raise ViolationError(rule, details, self.story)

    def _check(self, invariant, *outcomes):
        self.require(invariant.__name__, invariant(self.cluster, *outcomes))

    def _find_invalid_advice(self, outcome):
        for command in (part for line in outcome.advice for part in line.split(" && ")):
            shape = re.sub(r"plan=\w+", "plan=", command)
            if shape not in _accepted_commands:
                error = self.copy().cluster.parse_arguments(command)
                if error and error["code"] == "node-not-declared":
                    if not advice.follows_a_declaration(outcome, command):
                        yield f"{command}: {error['text']}"
                elif error:
                    yield f"{command}: {error['text']}"
                else:
                    _accepted_commands.add(shape)


def _select_manual_commands(outcome, prefix):
    problems = [each for error in outcome.errors for each in error["problem_details"]]
    return [line for each in problems for line in each["commands"] if line.startswith(prefix)]


def _describe(outcome, failed_request):
    yield f"$ {outcome.command}"
    if fault := outcome.fault:
        yield f"    {fault.kind} {fault.target} at position {fault.position}: {failed_request}"
    for node, events in groupby(outcome.events, key=lambda event: event.node or "cluster"):
        yield f"    {node}: {', '.join(event.kind for event in events)}"
    if outcome.exit_code:
        texts = [error["text"] for error in outcome.errors] or outcome.report.get("notes", ())
        text = " ".join(" ".join(texts).replace("salt-run metalk8s_expand.", "").split())
        yield f"    exit code {outcome.exit_code}: {text[:MAX_ERROR_LENGTH]}"
