"""Inject one fault at each position of a command, and then let the operator finish its work."""

from __future__ import annotations

from dataclasses import replace

from metalk8s_expand.runs.journal.reader import read_journal
from tests.simulation import faults, situations
from tests.simulation.cluster import parse_command
from tests.simulation.events import select_destructive
from tests.simulation.outcomes import RUNS

# A queued request is not due again before this time.
QUEUE_BACKOFF_S = 3600


class Sweep:
    """Creating it runs and checks the command without any fault."""

    def __init__(self, directory, deployment, situation):
        operator = self._operator = situations.create_operator(directory, deployment)
        operator.story.append(f"situation {situation}")
        command = self._command = situations.SITUATIONS[situation](operator.cluster)
        operator.cluster.wait(10)
        operator.wait_until_idle()
        self._preview = operator.preview(command) if parse_command(command)[0] in RUNS else None

        operator = operator.copy()
        self._undisturbed = operator.execute(command, preview=self._preview, is_traced=True)
        self._recovered_states = set()
        self._addresses = dict(operator.cluster.addresses)
        if self._undisturbed.exit_code:
            operator.cluster.repair()
            operator.reach(command)
        operator.check_cluster()
        if "redeploy" not in command:
            operator.require("is_idempotent", map(str, operator.run(command).events))

    def list_faults(self):
        return list(faults.list_faults(self._undisturbed.positions, self._list_victims()))

    def _list_victims(self):
        """Return the machines that the command changes, and one master that it relies on."""
        events = self._undisturbed.events
        names = {event.node for event in events if event.kind != "proxy reloaded"} | {"cp-2"}
        cluster = self._operator.cluster
        addresses = {
            known.get(name) for known in (self._addresses, cluster.addresses) for name in names
        }
        return [
            address
            for address, machine in cluster.machines.items()
            if address in addresses and machine.is_on
        ]

    def inject(self, fault):
        operator = self._operator.copy()
        cluster = operator.cluster
        outcome = operator.execute(self._command, fault, self._preview, self._undisturbed)
        assert outcome.fault, f"{fault} was not reached, so the simulation is not deterministic"
        if fault.kind == faults.HOST_DIES:
            operator.story.append(f"{fault.address} boots")
            cluster.machines[fault.address].boot()
        # Many faults leave the same state behind.
        state = _summarize(cluster, outcome)
        if state in self._recovered_states:
            return
        self._recovered_states.add(state)

        # Advice and requests must respect whatever the fault has left unfinished.
        if outcome.exit_code != 0 and outcome.function in ("remove_node", "replace_node"):
            operator.execute("health")
        if fault.kind == faults.REQUESTS_ARRIVE:
            operator.copy().execute("work")
        cluster.repair()
        if self._command == "work":
            cluster.clock.time += QUEUE_BACKOFF_S
        outcomes = [outcome, *operator.reach(self._command)]
        operator.check_cluster()
        if all(each.command == self._command for each in outcomes):
            self._check_total_damage(operator, outcomes)

    def _check_total_damage(self, operator, outcomes):
        """Resuming a replacement must not destroy the new node, which may have the old name."""
        events = [event for each in outcomes for event in select_destructive(each.own_events)]
        repeated = {str(event) for event in events if events.count(event) > 1}
        operator.require("destroys_only_once", sorted(repeated))


def _summarize(cluster, outcome):
    """Return what the next command could see, without times and IDs."""
    journal = read_journal(cluster.kube)
    steps = {name: (step.step, bool(step.job)) for name, step in journal.nodes.items()}
    unfinished = {name: job.isdigit() for name, job in journal.unfinished.items()}
    journal = replace(
        journal, nodes=steps, unfinished=unfinished, failed={}, lines=(), line_count=0, ended=None
    )
    objects = {
        collection: list(names) for collection, names in cluster.kube.objects.items() if names
    }
    files = sorted(cluster.master.read_cache())
    pod_count = len(cluster.kube.pod_network.pods)
    job_count = len(cluster.master.running_jobs)
    return repr(
        [
            outcome.exit_code,
            outcome.fault.address,
            outcome.fault.kind == faults.REQUESTS_ARRIVE,
            cluster.changes,
            journal,
            objects,
            files,
            pod_count,
            job_count,
        ]
    )
