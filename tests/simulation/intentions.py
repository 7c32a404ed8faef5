"""What the operator has asked for, and which changes would go against it."""

from __future__ import annotations

from metalk8s_expand.cluster.nodes.cordon import has_claimed_cordon
from metalk8s_expand.runs.journal.reader import read_journal
from tests.simulation.events import Event, select_destructive
from tests.simulation.machines import KUBELET

JOINING = ("preparation started", "node created", "deployment started")


class Intentions:
    def __init__(self, cluster):
        self._cluster = cluster
        # The nodes whose removal has begun, and was neither finished nor called off.
        self._unwanted = set()
        # Those of them that it has changed.
        self._leaving = set()
        # Those of them that are only to go if the node of this name takes their place.
        self._successors = {}
        # The old nodes of replacements that a killed command may not have got to call off.
        self._possibly_unwanted = set()
        # The removed nodes that nobody has asked for since.
        self._removed = set()
        # The machines that the operator has declared to be off for good.
        self.abandoned = set()
        # The UIDs of the Nodes that the operator has cordoned.
        self.cordoned = set()
        # The nodes that an unfinished request has deployed, which its repetition may skip.
        self.redeployed = set()

    def update(self, outcome):
        """Learn from a command that the operator has chosen to run."""
        changed = {event.node for event in outcome.own_events if "proxy" not in event.kind}
        has_started = outcome.result is None or outcome.report or outcome.own_events
        if outcome.fault and outcome.function == "replace_node" and not has_started:
            # The fault may have come between the record of the request and its first change.
            journal = read_journal(self._cluster.kube) if self._cluster.is_api_up else None
            has_started = journal and not journal.removals.keys().isdisjoint(outcome.names)
        if outcome.is_run and outcome.exit_code == 0 and outcome.keywords.get("redeploy"):
            self.redeployed.difference_update(outcome.names)
        elif outcome.exit_code != 0:
            started = [each for each in outcome.events if each.kind == "deployment started"]
            self.redeployed.update(each.node for each in started)
        if outcome.function == "request" and outcome.exit_code == 0:
            self.note_request(*outcome.names)
        elif has_started and outcome.function in ("remove_node", "replace_node"):
            self._note_removal(outcome, changed.intersection(outcome.names))
        elif has_started and outcome.function in ("add_node", "expand", "register"):
            names = outcome.names or self._cluster.pillar["nodes"]
            # A run that ends before it reaches a node may leave its removal in force.
            if outcome.exit_code == 0 and outcome.function in ("add_node", "expand"):
                self._unwanted.difference_update(names)
            self._leaving.difference_update(names)
            self._removed.difference_update(names)

    @property
    def has_unfinished_replacement(self):
        return any(map(self._successors.get, self._unwanted | self._possibly_unwanted))

    def is_settled(self, name):
        """Return whether neither a removal nor a deployment of a node is under way."""
        annotations = self._cluster.node(name)["metadata"]["annotations"]
        is_marked = any(key.endswith(("in-progress", "probe-pending")) for key in annotations)
        is_held = has_claimed_cordon(self._cluster.node(name))
        return name not in self._unwanted and not is_marked and not is_held

    def note_uncordon(self, name):
        """That calls off the removal of a node that was only drained."""
        is_intact = self._cluster.minions.find(name) and not any(
            event.node == name for event in select_destructive(self._cluster.events)
        )
        if is_intact:
            self._leaving.discard(name)

    def note_request(self, name):
        self._removed.discard(name)

    def _note_removal(self, outcome, names):
        cluster = self._cluster
        if outcome.keywords.get("force"):
            dead = [machine for machine in cluster.machines.values() if not machine.is_on]
            self.abandoned.update(machine for machine in dead if machine.name in names)
        # Whoever removes the new node of a replacement has called that replacement off.
        for old, new in self._successors.items():
            if new in outcome.names and new != outcome.new_name and old not in outcome.names:
                if old in self._unwanted and outcome.result is None and not outcome.own_events:
                    self._possibly_unwanted.add(old)
                for group in (self._unwanted, self._leaving, self._removed):
                    group.discard(old)
        self._leaving |= names
        self._unwanted.update(outcome.names)
        if outcome.exit_code == 0:
            self._unwanted.difference_update(outcome.names)
        for name in outcome.names:
            # Once the old node is gone, a reused name stands for its successor.
            is_taken_over = (
                outcome.new_name == name and Event("node created", name) in outcome.events
            )
            self._successors[name] = None if is_taken_over else outcome.new_name
        if new := outcome.new_name:
            self._leaving.discard(new)
            self._removed.discard(new)
        finished = set(filter(cluster.is_removed, self._leaving))
        self._leaving -= finished
        self._removed |= finished

    def find_reversals(self, outcome):
        """Yield what a command that the operator has not chosen does against a removal."""
        cluster = self._cluster
        # Advice may offer to add a removed node that is still declared, but only by its name.
        barred = self._leaving | self._removed.difference(outcome.names)
        # Deleting the entry of the new node calls a replacement off.
        declared = cluster.pillar["nodes"]
        barred -= {old for old, new in self._successors.items() if new and new not in declared}
        for event in outcome.own_events:
            node = cluster.kube.nodes_by_name.get(event.node, {"spec": {}})
            is_uncordon = event.kind == "cordon changed" and outcome.function != "remove_node"
            is_uncordon = is_uncordon and "status" in node and not node["spec"].get("unschedulable")
            if event.node in barred and (event.kind in JOINING or is_uncordon):
                yield f"{event}, although it was to be removed"

    def list_wanted(self):
        """Return the nodes that work where they are declared, and are not to be removed."""
        cluster = self._cluster
        return {
            name
            for name, entry in cluster.pillar["nodes"].items()
            if (machine := cluster.minions.find(name)) and machine.address == entry["address"]
            if machine.runs(KUBELET) and name in cluster.kube.nodes_by_name
        } - self._unwanted

    def find_escalations(self, outcome):
        """Yield the working nodes that a removal takes, although they were only to be replaced."""
        if outcome.function != "remove_node":
            return
        for event in outcome.own_events:
            is_replaced = event.node in self._unwanted and self._successors.get(event.node)
            is_missing = is_replaced not in self._cluster.kube.nodes_by_name
            if event.kind == "wiped" and is_replaced and is_missing:
                yield f"{event}, although nothing has taken its place"

    def find_losses(self, outcome, wanted):
        """Yield what a command has destroyed of the ``wanted`` nodes, unless it rebuilt them."""
        lost = wanted - self.list_wanted()
        yield from (str(each) for each in select_destructive(outcome.events) if each.node in lost)
