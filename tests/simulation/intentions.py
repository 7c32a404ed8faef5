"""What the operator has asked for, and which changes would go against it.

A killed command may or may not have got to record something. So the sets whose names have
"possibly" limit what a command may claim, and the others say what it must respect.
"""

from __future__ import annotations

from metalk8s_expand.cluster.nodes.cordon import (
    awaits_pod_test,
    has_claimed_cordon,
    has_our_cordon_mark,
    is_cordoned_by_us,
)
from metalk8s_expand.runs.journal.reader import read_journal
from tests.simulation import faults, world
from tests.simulation.events import DESTRUCTIVE
from tests.simulation.machines import KUBELET

JOINING = ("preparation started", "node created", "deployment started")
NO_RETURN = (*DESTRUCTIVE, "out-of-service changed", "node withdrawn", "learner removed")
# These can come between the record of an action and that action.
INTERRUPTIONS = (*faults.KINDS, world.HOST_DIES, world.API_SERVER_STOPS, world.LOCK_LOST)


class Intentions:
    def __init__(self, cluster):
        self._cluster = cluster
        # The nodes whose removal was asked for, and was neither finished nor called off.
        self.possibly_leaving = set()
        # Those of them that it has cordoned or dismantled.
        self._leaving = set()
        # Those of them that are only to go if the node of this name takes their place.
        self._successors = {}
        # A killed removal may not have overruled the replacement before it.
        self._possibly_replaced = set()
        # The nodes past the point of no return, which nobody has added since.
        self.possibly_removed = set()
        # The host that each of them was declared with, or None.
        self._removed = {}
        # The nodes that the last command was to remove, and those that it was to add.
        self._unwanted = set()
        self._named = set()
        # The schedulable nodes when it began.
        self.in_service = set()
        # The machines that the operator has declared to be off for good.
        self.abandoned = set()
        # The UIDs of the Nodes that the operator has cordoned.
        self.cordoned = set()
        # The nodes that an unfinished request has deployed, which its repetition may skip.
        self.redeployed = set()
        # By node, the unfinished request that has rebooted it, and the Node's UID at that time.
        self.rebooted = {}
        self._reboot_request = None
        # For each request that may be unfinished, the boots of its nodes when it was first made.
        self.boots_before = {}
        self._has_reboot_ended = False
        # The UIDs of the Nodes that a reboot has cordoned, and that nothing has taken over since.
        self._rebooting = set()
        # The nodes that a run has rebooted, and that no run has finished since.
        self._unfinished_boots = set()
        # Whether a host was shutting down when the last command began.
        self._is_host_stopping = False
        # The approved commands that have succeeded.
        self.spent = set()

    def note_call(self, function, arguments, keywords):
        """Learn from the start of a command, and from what has happened since the last one."""
        nodes = self._cluster.kube.nodes_by_name
        self.in_service = {
            name
            for name, node in nodes.items()
            if "status" in node and not node["spec"].get("unschedulable")
        }
        # Until its point of no return, a removal is only our cordon.
        held = {name for name, node in nodes.items() if is_cordoned_by_us(node)}
        # A replacement that adds its new node first has yet to cordon the old one.
        unmarked = {name for name, node in nodes.items() if not has_our_cordon_mark(node)}
        self.possibly_leaving &= held | self.possibly_removed | unmarked & self._possibly_replaced
        self._rebooting &= {nodes[name]["metadata"]["uid"] for name in held}
        self._leaving &= held | self._removed.keys()
        self._unwanted, self._named = set(), set()
        self._is_host_stopping = any(each.stops_at for each in self._cluster.machines.values())
        if keywords.get("dry_run") or function == "report":
            return
        names = arguments[0] if arguments else keywords.get("nodes", keywords.get("node"))
        names = names if isinstance(names, list) else str(names).split(",") if names else []
        names = list(map(str, names))
        if function == "reboot_node":
            self._note_reboot_request((sorted(set(names)), keywords.get("sls")))
        elif function in ("add_node", "expand"):
            self._named = set(names)
        elif function == "replace_node":
            self._named = {keywords.get("new", arguments[-1] if arguments else "")}
        if function in ("remove_node", "replace_node"):
            self._unwanted = set(names)
            self._rebooting -= set(map(self._read_uid, names))
            self.possibly_leaving.update(names)
            self._leaving -= self._list_orphans()
        self._leaving -= self._named
        for name in self._named:
            self._removed.pop(name, None)

    def _note_reboot_request(self, request):
        if self._has_reboot_ended:
            self.boots_before.pop(repr(self._reboot_request), None)
        self._has_reboot_ended = False
        before = self.boots_before.setdefault(repr(request), {})
        for name in request[0]:
            if name in self._cluster.addresses:
                # A reboot that another request has left unfinished counts for this one, too.
                is_inherited = name in self.rebooted or name in self._unfinished_boots
                before.setdefault(name, None if is_inherited else self._describe_boot(name))
            # Another request may finish a reboot, or ask for a new one.
            if self.rebooted.get(name, [request])[0] != request:
                del self.rebooted[name]
        self._reboot_request = request

    def _note_reboot_outcome(self, outcome):
        if outcome.function != "reboot_node" or not outcome.is_run:
            return
        # A run may be killed after it has saved its report, and before or after it has closed.
        latest = self._cluster.read_latest_report()
        if (latest.get("started") or 0) >= self._cluster.called_at and latest["retcode"] == 0:
            ended = list(filter(self.has_rebooted, set(outcome.names)))
            self._unfinished_boots -= set(outcome.names)
            for name in ended:
                del self.rebooted[name]
            self._end_completed_reboots(set(outcome.names))
            self._has_reboot_ended = bool(outcome.result and not outcome.fault)

    def _end_completed_reboots(self, finished):
        """An earlier request is over once another has finished the nodes that it had left."""
        for request, _ in list(self.rebooted.values()):
            own = {name for name, (other, _) in self.rebooted.items() if other == request}
            verified = {name for name in own if not self.is_rebooting(name)}
            is_completed = finished.union(verified).issuperset(request[0])
            if own and is_completed and not finished.isdisjoint(request[0]):
                self.boots_before.pop(repr(request), None)
                for name in own:
                    del self.rebooted[name]

    def _read_uid(self, name):
        return self._cluster.kube.nodes_by_name.get(name, {"metadata": {}})["metadata"].get("uid")

    def is_rebooting(self, name):
        return self._read_uid(name) in self._rebooting

    def has_begun_reboot(self, name):
        return self.is_rebooting(name) or name in self._unfinished_boots

    def has_booted(self, name, outcome):
        request = sorted(set(outcome.names)), outcome.keywords.get("sls")
        return self.boots_before[repr(request)][name] != self._describe_boot(name)

    def _describe_boot(self, name):
        machine = self._cluster.machine(name)
        return machine.machine_id, len(machine.history), machine.boots

    def has_rebooted(self, name):
        return self.rebooted.get(name) == self._describe_reboot(name)

    def _describe_reboot(self, name):
        node = self._cluster.kube.nodes_by_name.get(name)
        return self._reboot_request, node and node["metadata"]["uid"]

    def note_event(self, kind, name):
        if kind == "rebooted":
            self.rebooted[name] = self._describe_reboot(name)
            self._unfinished_boots.add(name)
        if kind == "cordon changed" and self._cluster.process.function == "reboot_node":
            self._rebooting.add(self._read_uid(name))
        if name not in self._unwanted or kind not in NO_RETURN:
            return
        self.possibly_removed.add(name)
        if name not in self._named and kind in DESTRUCTIVE:
            host = self._read_host(name)
            is_declared_there = host and host[0] == self._cluster.addresses.get(name)
            self._removed.setdefault(name, host if is_declared_there else None)

    def note_kill(self):
        """Learn that the last command was killed, while no operator was watching its outcome."""
        if self._named:
            self._possibly_replaced |= self._unwanted

    def note_outcome(self, outcome):
        cluster = self._cluster
        self._note_reboot_outcome(outcome)
        has_fault = outcome.fault and outcome.fault.kind in INTERRUPTIONS
        if (has_fault or self._is_host_stopping) and self._unwanted:
            journal = read_journal(cluster.kube) if cluster.is_api_up else None
            names = filter(journal.is_dismantled, self._unwanted) if journal else self._unwanted
            self.possibly_removed.update(names)
        if outcome.exit_code == 0:
            self.possibly_removed |= self._unwanted if outcome.keywords.get("force") else set()
            self.possibly_leaving -= {*self._unwanted, *self._named, *self._list_orphans()}
            self.possibly_removed -= self._named
            self._leaving -= self._unwanted
        # Another host has taken the name.
        for event in outcome.own_events:
            if event.kind == "deployment started" and event.node not in self._list_barred():
                self._removed.pop(event.node, None)
        changed = {event.node for event in outcome.own_events if "proxy" not in event.kind}
        if outcome.result is None or outcome.report:
            for name in self._unwanted:
                # Once the old node is gone, a reused name stands for its successor.
                is_taken_over = ("node created", name, False) in outcome.events
                self._successors[name] = None if is_taken_over else outcome.new_name
                if self._successors[name]:
                    self._possibly_replaced.add(name)
                elif outcome.report or is_taken_over:
                    self._possibly_replaced.discard(name)
        if outcome.exit_code != 0:
            self._leaving |= (changed & self._unwanted) - self._named
        self._leaving -= set(filter(cluster.is_removed, self._leaving))

    def update(self, outcome):
        """Learn from a command that the operator has chosen to run."""
        if outcome.is_run and outcome.exit_code == 0 and outcome.keywords.get("redeploy"):
            self.redeployed.difference_update(outcome.names)
        elif outcome.exit_code != 0:
            started = [each for each in outcome.events if each.kind == "deployment started"]
            self.redeployed.update(each.node for each in started)
        if outcome.keywords.get("force"):
            changed = {event.node for event in outcome.own_events} & self._unwanted
            dead = [machine for machine in self._cluster.machines.values() if not machine.is_on]
            self.abandoned.update(machine for machine in dead if machine.name in changed)

    @property
    def has_unfinished_replacement(self):
        return bool(self._possibly_replaced & self.possibly_leaving)

    @property
    def possibly_left_out(self):
        return self.possibly_leaving | self.possibly_removed

    def is_settled(self, name):
        """Return whether neither a removal nor a deployment of a node is under way."""
        annotations = self._cluster.node(name)["metadata"]["annotations"]
        is_marked = any(key.endswith(("in-progress", "probe-pending")) for key in annotations)
        is_held = has_claimed_cordon(self._cluster.node(name))
        return name not in self.possibly_left_out and not is_marked and not is_held

    def list_leaving(self):
        """Return the nodes whose removal stands. Deleting the new node's entry calls one off."""
        declared = self._cluster.pillar["nodes"]
        orphans = {old for old, new in self._successors.items() if new and new not in declared}
        nodes = self._cluster.kube.nodes_by_name
        return {
            name
            for name in self._leaving - orphans
            if name in self._removed or is_cordoned_by_us(nodes.get(name, {}))
        }

    def _list_barred(self):
        return {
            name for name, host in self._removed.items() if host and host == self._read_host(name)
        }

    def _list_orphans(self):
        """Whoever removes the new node of a replacement, or uses it for another, calls that off."""
        taken = self._unwanted and self._unwanted ^ self._named
        return {old for old, new in self._successors.items() if new in taken} - self._unwanted

    def _read_host(self, name):
        entry = self._cluster.pillar["nodes"].get(name)
        return entry and (entry.get("address"), (entry.get("ssh") or {}).get("host_key"))

    def find_reversals(self, outcome, leaving):
        """Yield what a command has done for ``leaving`` nodes, or removed ones that it did not name."""
        barred = leaving | self._list_barred().difference(outcome.names)
        for event in outcome.own_events:
            node = self._cluster.kube.nodes_by_name.get(event.node, {"spec": {}})
            is_uncordon = event.kind == "cordon changed" and event.node not in self._unwanted
            is_uncordon = is_uncordon and "status" in node and not node["spec"].get("unschedulable")
            is_by_operator = outcome.fault and outcome.fault.kind == world.UNCORDON
            if event.node in barred and (
                event.kind in JOINING or (is_uncordon and not is_by_operator)
            ):
                yield f"{event}, although it was to be removed"

    def list_wanted(self):
        return self._list_working() - self.possibly_left_out

    def _list_working(self):
        """Return the nodes that work where they are declared."""
        cluster = self._cluster
        return {
            name
            for name, entry in cluster.pillar["nodes"].items()
            if (machine := cluster.minions.find(name)) and machine.address == entry["address"]
            if machine.runs(KUBELET) and name in cluster.kube.nodes_by_name
        }

    def find_escalations(self, outcome, successors):
        """Yield the working nodes that a removal takes, although they were only to be replaced."""
        for event in outcome.own_events if outcome.function == "remove_node" else ():
            new = successors.get(event.node)
            if event.kind == "wiped" and new and new not in self._cluster.kube.nodes_by_name:
                yield f"{event}, although nothing has taken its place"

    def list_successors(self):
        """A node that has never passed its Pod test is no working node, and may be given up."""
        nodes = self._cluster.kube.nodes_by_name
        return {
            old: new
            for old, new in self._successors.items()
            if old in self.possibly_leaving and not awaits_pod_test(nodes.get(old, {}))
        }

    def find_losses(self, outcome, wanted):
        """Yield what a command has destroyed of the ``wanted`` nodes, unless it rebuilt them."""
        lost = wanted - self._list_working()
        yield from (
            str(each) for each in outcome.events if each.kind in DESTRUCTIVE and each.node in lost
        )
