"""Inject one fault at each position of a command, and then let the operator finish its work."""

from __future__ import annotations

from dataclasses import replace

from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_us
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.journal.record import NO_FACTS
from tests.simulation import advice, faults, situations, world
from tests.simulation.cluster import METALK8S, parse_command
from tests.simulation.events import Event, select_destructive
from tests.simulation.outcomes import REMOVALS, RUNS

# A queued request is not due again before this time.
QUEUE_BACKOFF_S = 3600
# The advice must also work while these last.
LASTING_CHANGES = (world.HOST_RETURNS, world.POD_ARRIVES, world.UPGRADE_STARTS)


class Sweep:
    """Creating it runs and checks the command without any fault."""

    def __init__(self, directory, deployment, situation):
        operator = self._operator = situations.create_operator(directory, deployment)
        operator.story.append(f"situation {situation}")
        command = self._command = situations.SITUATIONS[situation](operator.cluster)
        operator.cluster.wait(10)
        operator.wait_until_idle()
        if advice.is_preview(command):
            command = self._command = _approve(operator, command)
        self._preview = operator.preview(command) if parse_command(command)[0] in RUNS else None

        operator = operator.copy()
        self._undisturbed = operator.execute(command, preview=self._preview, is_traced=True)
        self._recovered_states = set()
        self._addresses = dict(operator.cluster.addresses)
        if self._undisturbed.exit_code:
            operator.copy().follow_advice(self._undisturbed)
            operator.cluster.repair()
            if operator.follow_advice(self._undisturbed, is_repaired=True)[-1].exit_code:
                operator.reach(command)
        operator.check_cluster()
        if self._undisturbed.function in REMOVALS:
            trial = operator.copy("later")
            for name in trial.cluster.pillar["nodes"]:
                trial.cluster.call("request", name)
            trial.execute("work")
            trial.execute("expand")
        if "redeploy" not in command and "reboot_node" not in command:
            operator.require("is_idempotent", map(str, operator.run(command).events))

    def list_faults(self):
        positions = self._undisturbed.positions
        names = {address: name for name, address in self._addresses.items()}
        names |= {each.address: each.name for each in self._list_machines() if each.name}
        targets = self._list_targets()
        changes = [
            change
            for change in faults.list_changes(positions)
            if change.target in targets.get(change.kind, [""])
            if faults.is_distinct(change, positions, names.get(change.target))
        ]
        return [*faults.list_faults(positions), *changes]

    def _list_machines(self):
        return self._operator.cluster.machines.values()

    def _list_targets(self):
        """Return the addresses that each kind of change is tried on."""
        outcome = self._undisturbed
        changed = {event.node for event in outcome.events if event.kind != "proxy reloaded"}
        leaving = outcome.names if outcome.function in ("remove_node", "replace_node") else []
        # A Pod test needs another worker, and everything needs the control plane.
        peers = {"cp-2", "w-1"} if outcome.function != "remove_node" else {"cp-2"}

        def locate(names):
            books = (self._addresses, self._operator.cluster.addresses)
            return {book[name] for book in books for name in names if name in book}

        everywhere = {machine.address for machine in self._list_machines()}
        return {
            **dict.fromkeys(world.CHANGES, locate(leaving)),
            **dict.fromkeys((world.CORDON, world.UNCORDON), locate({*changed, *outcome.names})),
            world.NEW_NODE_FAILS: locate([outcome.new_name]),
            world.HOST_DIES: locate(changed | peers),
            world.API_SERVER_STOPS: everywhere,
            world.HOST_RETURNS: everywhere,
        }

    def inject(self, fault):
        operator = self._operator.copy()
        cluster = operator.cluster
        outcome = operator.execute(self._command, fault, self._preview, self._undisturbed)
        assert outcome.fault, f"{fault} was not reached, so the simulation is not deterministic"
        if fault.kind == world.MEMBER_RETURNS and outcome.did_blindly("wiped"):
            # Only a restore of etcd may help, which is not simulated.
            return
        # Many faults leave the same state behind.
        state = _summarize(cluster, outcome) if cluster.is_api_up else fault
        if state in self._recovered_states:
            return
        self._recovered_states.add(state)

        is_only_obstacle = outcome.exit_code and not self._undisturbed.exit_code
        if is_only_obstacle and fault.kind in LASTING_CHANGES:
            operator.copy().follow_advice(outcome)
        world.end(cluster, outcome)
        if fault.kind == world.HOST_DIES:
            operator.story.append(f"{fault.target} boots")
            cluster.machines[fault.target].boot()
        # Advice and requests must respect whatever the fault has left unfinished.
        if outcome.exit_code != 0 and outcome.function in REMOVALS:
            _check_unfinished_removal(operator, outcome)
        if fault.kind == faults.REQUESTS_ARRIVE:
            operator.copy().execute("work")
        cluster.repair()
        if self._command == "work":
            cluster.clock.time += QUEUE_BACKOFF_S
        outcomes = (
            [outcome]
            if outcome.exit_code == 0
            else operator.follow_advice(outcome, is_repaired=True)
        )
        # An approval is used up once its plan has been carried out.
        if outcomes[-1].exit_code or (outcome.exit_code == 0 and "plan" not in outcome.keywords):
            outcomes += operator.reach(self._command)
        operator.check_cluster()
        has_returned = fault.kind in (*world.RETURNS, world.MEMBER_RETURNS, world.KEY_RETURNS)
        if not has_returned and all(each.command == self._command for each in outcomes):
            self._check_total_damage(operator, outcomes)

    def _check_total_damage(self, operator, outcomes):
        """Resuming a replacement must not destroy the new node, which may have the old name."""
        events = [event for each in outcomes for event in select_destructive(each.own_events)]
        repeated = {str(event) for event in events if events.count(event) > 1}
        operator.require("destroys_only_once", sorted(repeated))


def check_refusal(directory, situation):
    """Run a command that cannot succeed as it is, and follow its advice."""
    operator = situations.create_operator(directory, METALK8S)
    operator.story.append(f"situation {situation}")
    command = situations.REFUSALS[situation](operator.cluster)
    operator.wait_until_idle()
    outcome = operator.run(command)
    operator.require("is_refused", [] if outcome.exit_code else [f"{command} has succeeded"])
    operator.require("is_refused", map(str, outcome.events))
    operator.follow_advice(outcome)


def _approve(operator, preview):
    """Return the command with which a preview says to carry it out."""
    commands = operator.cluster.list_approvals(preview)
    operator.require("offers_its_digest", [] if commands else [preview])
    operator.require("suggests_only_the_request", advice.compare(preview, commands[-1]))
    return commands[-1]


def _check_unfinished_removal(operator, outcome):
    cluster = operator.cluster
    health = operator.execute("health")
    operator.require("remembers_the_request", _find_omissions(cluster, outcome, health))
    if held := _list_held(cluster, outcome):
        operator.copy().call_off(held[0])


def _list_held(cluster, outcome):
    """Return the nodes of a removal that have its cordon, and are still intact."""
    nodes = cluster.kube.nodes_by_name if cluster.is_api_up else {}
    intact = [name for name in outcome.names if name not in cluster.intentions.possibly_removed]
    return [name for name in intact if is_cordoned_by_us(nodes.get(name, {}))]


def _find_omissions(cluster, outcome, health):
    """``health`` must lead back to a removal or replacement that has cordoned or changed its node."""
    if outcome.fault.kind in world.CHANGES or not cluster.is_api_up:
        return
    changed = {event.node for event in outcome.own_events}
    dismantled = {event.node for event in select_destructive(outcome.own_events)}
    for name in changed.intersection([*_list_held(cluster, outcome), *dismantled]):
        is_left = (
            name in cluster.kube.nodes_by_name and Event("node deleted", name) not in outcome.events
        )
        if is_left and f"{outcome.function} {name}" not in " ".join(health.advice):
            yield f"health does not suggest {outcome.function} {name}"


def _summarize(cluster, outcome):
    """Return what the next command could see, without times and IDs."""
    journal = read_journal(cluster.kube)
    nodes = {
        name: replace(
            node,
            step=node.step and (node.step.step, bool(node.step.job)),
            unfinished=None if node.unfinished is None else node.unfinished.isdigit(),
            failure=None,
        )
        for name, node in journal.nodes.items()
        if replace(node, failure=None) != NO_FACTS
    }
    journal = replace(journal, nodes=nodes, lines=(), line_count=0, ended=None)
    objects = {
        collection: list(names) for collection, names in cluster.kube.objects.items() if names
    }
    files = sorted(cluster.master.read_cache())
    pod_count = len(cluster.kube.pod_network.pods)
    job_count = len(cluster.master.running_jobs)
    return repr(
        [
            outcome.exit_code,
            outcome.fault.target and (outcome.fault.kind, outcome.fault.target),
            outcome.fault.kind == faults.REQUESTS_ARRIVE,
            cluster.changes,
            journal,
            objects,
            files,
            pod_count,
            job_count,
        ]
    )
