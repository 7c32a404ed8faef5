"""Random lives of a cluster, as a state machine that Hypothesis explores and shrinks."""

from __future__ import annotations

import random
import sys

import hypothesis
from hypothesis import stateful
from hypothesis import strategies as st

from metalk8s_expand.cluster.nodes.cordon import awaits_pod_test
from tests.simulation import faults, situations, world
from tests.simulation.cluster import LOGIN_REJECTED, METALK8S, PROFILES, SIGNS, STANDALONE
from tests.simulation.machines import KUBE_PROXY, KUBELET, MINION, Machine
from tests.simulation.outcomes import RUNS
from tests.simulation.replica_sets import DNS, FAULTS

STEPS = 20
NAMES = ("w-1", "cp-1", "cp-2", "cp-3", "w-2", "infra-1", "cp-4")
FIRST_NODES = (("cp-1", "cp-2", "w-1"), ("w-1",))
COMMANDS = (
    "expand",
    "expand {0}",
    "add_node {0}",
    "remove_node {0}",
    "remove_node {0},{1}",
    "remove_node {0} drain_timeout_s=60",
    "replace_node {0}",
    "expand {0} redeploy=True",
    "prepare",
    "register {0}",
    "request {0}",
    "work",
    "plan",
    "plan {0} max_parallel=1",
    "status",
    "health",
)
REBOOTS = (
    "reboot_node {0}",
    "reboot_node {0},{1} sls=patch drain_timeout_s=60",
    "reboot_node {0},{1} max_parallel=2 drain_timeout_s=60",
)
APPROVED = (
    "expand {0}",
    "expand {0} redeploy=True",
    "remove_node {0}",
    "reboot_node {0} sls=patch",
)
REMOVALS = ("remove_node {0} force=True", "remove_node {0}", "replace_node {0} force=True")
COMMANDS_WITH_A_COPY = ("expand", "expand {0} redeploy=True", "register {0}", "prepare", "health")
OTHER_PROFILES = ("worker", "control-plane-worker", "tainted-worker")
WAYS_BACK = ("uncordon", "expand", "remove the successor")
PROGRAMS = (MINION, KUBELET, KUBE_PROXY)
ACCIDENTS = ("power", "kubectl", *PROGRAMS, "sshd", "Pod network", "reinstall", "reimage")
# Picks one of whatever exists at that moment.
choices = st.integers(0, 11)
rarely = st.sampled_from([False, False, True])
# The seed of a command's fault, or 0 for none. Drawing a position would favor the first requests.
mishaps = st.just(0) | st.integers(1, 10**6)


def pick(options, choice):
    options = list(options)
    return options[choice % len(options)] if options else None


class Life(stateful.RuleBasedStateMachine):
    def __init__(self, founders):
        super().__init__()
        self._founders = founders
        self._last = None
        self._approvals = []

    @stateful.initialize(choice=choices, imports=st.booleans())
    def found_cluster(self, choice, imports):
        self.operator = pick(self._founders, choice).copy()
        self.cluster = self.operator.cluster
        self.declared = self.cluster.pillar["nodes"]
        if not self.declared and imports:
            self.import_nodes()

    # The declaration.

    @stateful.rule(choice=choices, mishap=mishaps, expands=st.booleans(), is_broken=rarely)
    def declare(self, choice, mishap, expands, is_broken):
        if name := pick(self._list_unused_names(), choice):
            profile = PROFILES[name.partition("-")[0]]
            self._edit(name, {"profile": profile, "address": self._find_blank_address()})
            if is_broken:
                self._tell(f"the Pod network of {name} is broken")
                self.cluster.workloads.break_network(name)
            if expands:
                self._run(f"expand {name}", mishap)

    @stateful.rule()
    def import_nodes(self):
        self.operator.import_nodes()

    @stateful.rule(choice=choices)
    def undeclare(self, choice):
        if name := pick(self.declared, choice):
            self._edit(name, None)

    @stateful.rule(choice=choices, profile=st.sampled_from(OTHER_PROFILES))
    def change_profile(self, choice, profile):
        if name := pick(self.declared, choice):
            entry = {**self.declared[name], "profile": profile, "roles": None, "taints": None}
            self._edit(name, entry)

    @stateful.rule(
        choice=choices, action=st.sampled_from(["cordon", "uncordon", "budget", "untaint"])
    )
    def use_kubectl(self, choice, action):
        cluster = self.cluster
        name = pick(self._list_deployed_names(), choice)
        if not name or cluster.master.running_jobs:
            return
        self._tell(f"kubectl: {action} {name}")
        if action == "cordon":
            cluster.cordon(name)
        elif action == "uncordon":
            if cluster.intentions.is_settled(name):
                cluster.uncordon(name)
        elif action == "budget":
            cluster.workloads.protect(name)
        else:
            spec = cluster.node(name)["spec"]
            taints = spec.get("taints") or ()
            spec["taints"] = [each for each in taints if each != situations.STARTUP_TAINT]
        cluster.settle()

    @stateful.rule(choice=choices, fault=st.sampled_from([DNS, "", *FAULTS]), is_quorum=rarely)
    def start_workload(self, choice, fault, is_quorum):
        cluster = self.cluster
        name = DNS if fault == DNS else f"shop-{len(cluster.replica_sets.sets)}"
        node = pick(self._list_deployed_names(), choice)
        is_open = node and not cluster.node(node)["spec"].get("unschedulable")
        if is_open and name not in cluster.replica_sets.sets and not cluster.master.running_jobs:
            self._tell(f"{name} starts on {node}; its fault is {fault or '-'}")
            kind = {"kind": "StatefulSet", "plural": "statefulsets"} if is_quorum else {}
            cluster.replica_sets.start(name, node, node, fault=fault.replace(DNS, ""), **kind)

    # Commands.

    @stateful.precondition(lambda self: self._last and self._last.names)
    @stateful.rule(mishap=mishaps)
    def react(self, mishap):
        """An event asks for the node of the last command."""
        self._run(f"request {self._last.names[0]}", mishap=0)
        self._run("work", mishap)

    @stateful.rule(
        choice=choices,
        signs=st.sets(st.sampled_from(SIGNS), min_size=1, max_size=2),
        template=st.sampled_from(REMOVALS),
        misdirection=st.sampled_from(["", "", "twin", "address", "host key", "login", "proxy"]),
        mishap=mishaps,
    )
    def remove_broken_host(self, choice, signs, template, misdirection, mishap):
        """Most of a running host fails, and the operator takes it for dead."""
        cluster = self.cluster
        names = [name for name in self._list_deployed_names() if name in self.declared]
        machine = pick(filter(None, map(cluster.minions.find, names)), choice)
        if not machine or cluster.master.running_jobs:
            return
        name = machine.name
        self._tell(f"{name} only has {sorted(signs)} left; SSH meets another {misdirection or '-'}")
        cluster.hide(machine, but=signs)
        if misdirection == "twin":
            cluster.misdirect_ssh(machine)
        elif misdirection == "address":
            self._edit(name, {**self.declared[name], "address": self._find_blank_address()})
        elif misdirection == "login":
            machine.ssh_failure = LOGIN_REJECTED
        elif misdirection == "proxy":
            machine.stopped.add(KUBE_PROXY)
        elif misdirection:
            machine.ssh_failure = "host-key-changed"
        self.operator.wait_until_idle()
        if cluster.shows_life(machine):
            self._run(template.format(name), mishap)
        self._tell("the network is repaired")
        cluster.repair()

    @stateful.rule(choice=choices, replaces=st.booleans(), way=st.sampled_from(WAYS_BACK))
    def call_off_removal(self, choice, replaces, way):
        """A budget blocks a drain, and the operator keeps the node."""
        cluster = self.cluster
        name = pick(self._list_deployed_names(), choice)
        new = (
            pick(self._list_unused_names(), choice) if replaces and name in self.declared else None
        )
        if not name or cluster.master.running_jobs:
            return
        self._tell(f"kubectl: budget {name}")
        cluster.workloads.protect(name)
        command = f"remove_node {name}"
        if new:
            self._edit(new, {**self.declared[name], "address": self._find_blank_address()})
            command = f"replace_node {name} new={new}"
        self._run(f"{command} drain_timeout_s=20", mishap=0)
        if name not in cluster.intentions.list_leaving() - cluster.intentions.possibly_removed:
            return
        if way == "uncordon" and not awaits_pod_test(cluster.node(name)):
            self.operator.call_off(name)
        elif way == "expand" and name in self.declared:
            self._run(f"expand {name}", mishap=0)
        elif new:
            self._run(f"remove_node {new}", mishap=0)

    @stateful.rule(template=st.sampled_from(COMMANDS), choice=choices, mishap=mishaps)
    def run_command(self, template, choice, mishap):
        names = sorted(set(NAMES).difference(self._list_unused_names())) or NAMES
        self._run(template.format(pick(names, choice), pick(names, choice + 1)), mishap)

    @stateful.rule(template=st.sampled_from(REBOOTS), choice=choices, mishap=mishaps)
    def reboot(self, template, choice, mishap):
        if names := self._list_deployed_names():
            self._run(template.format(pick(names, choice), pick(names, choice + 1)), mishap)

    @stateful.rule(choice=choices, template=st.sampled_from((*REBOOTS, *COMMANDS)))
    def interrupt_slow_shutdown(self, choice, template):
        cluster, names = self.cluster, self._list_deployed_names()
        machine = cluster.minions.find(name) if (name := pick(names, choice)) else None
        if not machine or not cluster.is_idle:
            return
        self._tell(f"{name} takes a minute to shut down, and its reboot is killed meanwhile")
        machine.shutdown_s = 60
        cluster.kill_when(lambda: machine.stops_at and cluster.process)
        self._last = self.operator.execute(f"reboot_node {name}")
        cluster.forget_triggers()
        self._run(template.format(pick(names, choice + 1), name), mishap=0)

    @stateful.rule(template=st.sampled_from(APPROVED), choice=choices, mishap=mishaps)
    def approve(self, template, choice, mishap):
        self.operator.wait_until_idle()
        if name := pick(self.declared, choice):
            for command in self.cluster.list_approvals(f"{template.format(name)} dry_run=True"):
                self._approvals.append(command)
                self._run(command, mishap)

    @stateful.precondition(lambda self: self._approvals)
    @stateful.rule(choice=choices, mishap=mishaps)
    def reuse_approval(self, choice, mishap):
        self._run(pick(self._approvals, choice), mishap)

    @stateful.rule(choice=choices, renames=st.booleans(), moves=st.booleans(), mishap=mishaps)
    def replace(self, choice, renames, moves, mishap):
        old = pick(self.declared, choice)
        new = pick(self._list_unused_names(), choice) if renames else old
        if not old or not new:
            return
        entry = dict(self.declared[old])
        if moves:
            entry["address"] = self._find_blank_address()
        if renames:
            self._edit(old, None)
        self._edit(new, entry)
        self._run(f"replace_node {old} new={new}" if renames else f"replace_node {old}", mishap)

    @stateful.precondition(lambda self: self._last)
    @stateful.rule(mishap=mishaps)
    def repeat(self, mishap):
        if "force" not in self._last.keywords or self.operator.may_follow(self._last.command):
            self._run(self._last.command, mishap)

    @stateful.precondition(lambda self: self._last and self._last.advice)
    @stateful.rule(choice=choices, mishap=mishaps)
    def follow_advice(self, choice, mishap):
        line = pick(filter(self.operator.may_follow, self._last.advice), choice)
        for command in line.split(" && ") if line else ():
            if self._run(command, mishap).exit_code != 0:
                return

    @stateful.precondition(lambda self: self._last)
    @stateful.rule()
    def recover(self):
        """The faults stop, and the operator wants the cluster to be as declared."""
        self.operator.run("health")
        self.cluster.repair()
        self.cluster.lift_cordons()
        for machine in self._list_machines():
            self._bring_back(machine)
        self.operator.wait_until_idle()
        self._last = None
        self.operator.finish_reboots()
        # As the manual says, a repair needs the keys of imported nodes.
        for entry in self.declared.values():
            if host_key := self.cluster.machines[entry["address"]].host_key:
                entry["ssh"] = {**entry.get("ssh", {}), "host_key": host_key}
        if self.declared:
            command = "expand"
            if not self.cluster.intentions.possibly_left_out.isdisjoint(self.declared):
                self.operator.run(command)
                command = f"expand {','.join(self.declared)}"
            self.operator.reach(command)
            self.operator.check_cluster()

    def teardown(self):
        # Hypothesis also calls this for a life that has failed, or that it has abandoned.
        if self._last and sys.exc_info()[0] is None:
            self.recover()

    # Accidents.

    @stateful.rule(
        choice=choices,
        accident=st.sampled_from(ACCIDENTS),
        is_noticed=st.booleans(),
    )
    def have_accident(self, choice, accident, is_noticed):
        cluster = self.cluster
        machine = pick([each for each in self._list_machines() if each.name], choice)
        if machine is None:
            return
        if not machine.is_on:
            self._bring_back(machine)
        elif accident == "power":
            self._tell(f"{machine.name} goes off")
            machine.is_on = False
        elif accident in PROGRAMS:
            self._tell(f"the {accident} of {machine.name} stops")
            machine.stopped.add(accident)
        elif accident == "sshd":
            self._tell(f"the sshd of {machine.name} stops")
            machine.ssh_failure = "connection-refused"
        elif accident == "Pod network":
            self._tell(f"the Pod network of {machine.name} breaks")
            cluster.workloads.break_network(machine.name)
        elif accident == "kubectl" and cluster.is_api_up:
            self._tell(f"kubectl delete node {machine.name}")
            cluster.delete_node(machine.name)
        elif self._survives_loss_of(machine):
            self._reinstall(machine, keeps_id=accident == "reimage")
        cluster.settle()
        # Nothing shows that only the kubelet has died until its Lease is overdue.
        if is_noticed or accident == KUBELET:
            self._tell("a while passes")
            self.operator.wait_until_idle()

    @stateful.rule(choice=choices, template=st.sampled_from(COMMANDS_WITH_A_COPY), mishap=mishaps)
    def run_beside_a_copy(self, choice, template, mishap):
        # No check can stop a copy that starts during a job.
        self.operator.wait_until_idle()
        waiting = [each for each in self.cluster.machines.values() if MINION in each.disabled]
        originals = [*filter(None, map(self.cluster.minions.find, self.declared)), *waiting]
        original = pick([each for each in originals if each.name in self.declared], choice)
        if original and self.cluster.is_idle:
            self._tell(f"{original.name} is copied for the next command")
            copy = self.cluster.clone(original)
            self._run(template.format(original.name), mishap)
            del self.cluster.machines[copy.address]

    @stateful.rule(
        choice=choices,
        successor=st.sampled_from(["", "replace_node", "expand"]),
        reports_last=st.booleans(),
    )
    def lose_host_that_returns(self, choice, successor, reports_last):
        cluster = self.cluster
        nodes = [name for name in self.declared if name in cluster.kube.nodes_by_name]
        machine = pick(filter(None, map(cluster.minions.find, nodes)), choice)
        if not machine or not machine.runs(KUBELET) or not self._survives_loss_of(machine):
            return
        name = machine.name
        self._tell(f"{name} goes off")
        machine.is_on = False
        if successor:
            self._edit(name, {**self.declared[name], "address": self._find_blank_address()})
        function = "replace_node" if successor == "replace_node" else "remove_node"
        if self._run(f"{function} {name} force=True", mishap=0).exit_code != 0:
            return
        if successor == "expand" and self._run(f"expand {name}", mishap=0).exit_code != 0:
            return
        self._tell(f"the old {name} boots, and is then powered off")
        cluster.boot_removed(machine, reports_last)
        self.operator.check_is_named(machine, "health", "status", "plan")
        self.operator.try_advice_on_return()
        self.operator.check_stays_out(machine)
        machine.is_on = False
        cluster.settle()

    def _bring_back(self, machine):
        # Somebody may have added the member of an abandoned host again.
        is_needed = self.cluster.etcd.find(machine.address) and not self._keeps_quorum_without(
            machine
        )
        if machine in self.cluster.intentions.abandoned and not is_needed:
            self._reinstall(machine, keeps_id=False)
        elif not machine.is_on or machine.stopped:
            self._tell(f"{machine.name or machine.address} boots")
            machine.boot()
        self.cluster.settle()

    def _reinstall(self, machine, keeps_id):
        self._tell(f"{machine.name} is {'reimaged' if keeps_id else 'reinstalled'}")
        machine_id = machine.machine_id if keeps_id else f"{machine.machine_id}+"
        history = [*machine.history, "wiped"]
        self.cluster.machines[machine.address] = Machine(
            machine.address, machine_id, history=history, user=machine.user
        )

    def _survives_loss_of(self, machine):
        return self._keeps_quorum_without(machine) and not self.cluster.master.running_jobs

    def _keeps_quorum_without(self, machine):
        """Restoring etcd from a snapshot is not simulated."""
        etcd = self.cluster.etcd
        others = [voter for voter in etcd.voters if voter.address != machine.address]
        return 2 * sum(map(etcd.is_up, others)) > len(etcd.voters)

    def _run(self, command, mishap):
        def choose_fault(positions):
            generator = random.Random(f"{mishap} {command}")
            options = [*faults.list_faults(positions), *faults.list_changes(positions)]
            kinds = sorted({fault.kind for fault in options}.intersection(world.KINDS))
            # Half of the faults are changes of the world.
            kind = generator.choice(generator.choice([faults.KINDS, kinds or faults.KINDS]))
            options = [fault for fault in options if fault.kind == kind] or options
            return generator.choice(options) if options else None

        self._last = self.operator.run(command, choose_fault if mishap else None)
        if self._last.fault:
            world.end(self.cluster, self._last)
            self._try_to_finish(self._last, mishap)
        return self._last

    def _try_to_finish(self, outcome, mishap):
        """If only a fault has kept a run from succeeding, its advice must finish it."""
        was_possible = self.operator.undisturbed.exit_code == 0 and outcome.function in RUNS
        if (
            was_possible
            and outcome.exit_code != 0
            and outcome.fault.kind != world.HOST_DIES
            and mishap % 2
        ):
            self.operator.copy().follow_advice(outcome, is_repaired=True)

    def _edit(self, name, entry):
        if entry:
            kind = entry.get("profile") or entry["roles"]
            self._tell(f"declare {name} as {kind} at {entry['address']}")
            self.declared[name] = {**entry, "ssh": self._describe_login(entry["address"])}
        else:
            self._tell(f"undeclare {name}")
            del self.declared[name]

    def _describe_login(self, address):
        machine = self.cluster.machines[address]
        login = {} if machine.user == "root" else {"user": machine.user, "sudo": True}
        return {**login, "host_key": machine.host_key}

    def _tell(self, line):
        self.operator.story.append(line)

    def _list_machines(self):
        return [machine for machine in self.cluster.machines.values() if machine.name != "boot"]

    def _list_deployed_names(self):
        nodes = self.cluster.kube.nodes_by_name
        return [name for name, node in nodes.items() if "status" in node and name != "boot"]

    def _list_unused_names(self):
        used = {*self.declared, *(machine.name for machine in self._list_machines())}
        return [name for name in NAMES if name not in used and self.cluster.is_removed(name)]

    def _find_blank_address(self):
        address = f"192.0.2.{100 + len(self.cluster.machines)}"
        self.cluster.machines[address] = Machine(address, f"machine-at-{address}")
        return address


def create_founders(directory):
    """Return the operators whose clusters the lives start from."""
    built = [
        situations.create_operator(directory / f"{deployment}-{len(nodes)}", deployment, nodes)
        for nodes in FIRST_NODES
        for deployment in (METALK8S, STANDALONE)
    ]
    return [*built, situations.inherit_cluster(directory / "inherited")]


def live(founders, seed, count):
    """Run this many lives. Raise ViolationError with the shortest story that Hypothesis finds."""
    settings = hypothesis.settings(
        max_examples=count,
        stateful_step_count=STEPS,
        database=None,
        deadline=None,
        derandomize=False,
        phases=[hypothesis.Phase.generate, hypothesis.Phase.shrink],
        report_multiple_bugs=False,
        suppress_health_check=list(hypothesis.HealthCheck),
        verbosity=hypothesis.Verbosity.quiet,
    )
    create_life = hypothesis.seed(seed)(lambda: Life(founders))
    stateful.run_state_machine_as_test(create_life, settings=settings)
