"""An in-memory MetalK8s cluster whose machines are both deployed and wiped by the real runner."""

from __future__ import annotations

import copy
import json
import shlex
from dataclasses import replace
from pathlib import Path

import mock
import salt.utils.args

from metalk8s_expand.cluster.config.cluster_values import ClusterConfiguration
from metalk8s_expand.cluster.etcd.members import format_peer_url
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.operations.preflight import cluster_facts as cluster_facts_module
from metalk8s_expand.operations.preflight import findings
from metalk8s_expand.operations.preflight.checks.context import CheckContext
from metalk8s_expand.operations.preflight.cluster_facts import collect_cluster_facts
from metalk8s_expand.operations.preflight.findings import Finding, PreflightResult
from metalk8s_expand.operations.removal import host_reset
from metalk8s_expand.operations.removal.planning import discovery
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.runs.journal import record
from tests.fakes.kube import CONFIG_MAPS, PODS
from tests.fakes.metalk8s_cluster import SYSTEM_PODS, Host, Killed, MetalK8sCluster
from tests.fakes.operator import FakeOperator
from tests.fakes.removal_cluster import MASTER_KEY, FakeHost
from tests.fakes.scripts import build_script_result

SPARE_ADDRESS = "192.0.2.50"
POD_GC_DELAY_S = 60
# The real preflight checks that run: those that the old node could make fail.
IDENTITY_CHECKS = {"address", "leftovers", "machine-id", "minion-options", "stale-node"}


class Machine(FakeHost):
    """A blank machine."""

    def __init__(self, machine_id):
        super().__init__(machine_id=machine_id)
        self.machine_id = machine_id
        self.has_swap = False
        # If set, SSH only accepts the machine if this key is pinned.
        self.host_key = None
        # "installed" and "wiped", in order.
        self.history = []

    @property
    def name(self):
        return next(iter(self.facts["names"]), None)


class ReplacementCluster(MetalK8sCluster):
    """Adds the machines behind the nodes, by address. One at ``SPARE_ADDRESS`` is unused."""

    def __init__(self, directory, patches):
        self.machines = {"192.0.2.1": Machine("boot"), SPARE_ADDRESS: Machine("spare")}
        self.operator = FakeOperator("yes")
        # Called after each change that the runner makes.
        self.on_change = lambda: None
        self._orphaned_at = {}
        super().__init__(directory, patches)
        (directory / "master.pub").write_text(MASTER_KEY)
        self.opts["pki_dir"] = str(directory)
        self.kube.after = self._finish_change
        self._watch(self.etcd, "_done")
        self._watch(self.minions.keys, "delete")
        self._watch(self, "start")

    # What a test does.

    def declare(self, *names, **behavior):
        super().declare(*names, **behavior)
        for name in names:
            self.machines.setdefault(self._addresses[name], Machine(f"machine-of-{name}"))

    def declare_like(self, old, new, **changes):
        """Replace a node's entry in the pillar with a changed one."""
        self.pillar["nodes"][new] = {**self.pillar["nodes"].pop(old), **changes}
        self.hosts[new] = Host()

    def power_off(self, name):
        self.machine(name).ssh_failure = "time-out"
        self._stop_services(name)

    def reinstall(self, name, machine_id):
        self._stop_services(name)
        self.machines[self._addresses[name]] = Machine(machine_id)

    def replace(self, *arguments, **keywords):
        return self.call("replace_node", *arguments, **keywords)

    def run(self, command):
        """Run a command line, which may chain several with &&. Return the last result."""
        for part in command.split(" && "):
            _, function, *words = shlex.split(part)
            arguments, keywords = salt.utils.args.parse_input(words, condition=False)
            result = self.call(function.removeprefix("metalk8s_expand."), *arguments, **keywords)
            if result.get("retcode"):
                break
        return result

    def run_until_killed(self, command, changes, with_jobs=False):
        """Kill a command after this many changes. Return False if it has ended before."""
        remaining = iter(range(changes - 1))
        journals = []

        def kill_if_due():
            if next(remaining, None) is None:
                self.on_change = lambda: None
                journals.append(copy.deepcopy(self.kube.config_map(record.NAMESPACE, record.NAME)))
                raise Killed

        self.on_change = kill_if_due
        try:
            self.run(command)
        except Killed:
            # A killed process does not write its journal again.
            self.kube.put(CONFIG_MAPS.format(record.NAMESPACE), journals[0])
        self.on_change = lambda: None
        for job in self.jobs.values() if with_jobs else ():
            job.ended = job.ended or self.clock.time
        return bool(journals)

    # What a test sees.

    @property
    def workloads(self):
        return self.kube.objects[PODS.format("ns")]

    def machine(self, name):
        """Return the machine on which a node was last deployed."""
        return self.machines[self._addresses[name]]

    def read_state(self):
        """Return everything that a refused command must leave as it is."""
        requests = {address: machine.modes for address, machine in self.machines.items()}
        state = (self.kube.nodes_by_name, self.etcd.listed, self.minions.keys.known, requests)
        return copy.deepcopy((*state, list(self.jobs)))

    # The simulation.

    def _watch(self, owner, method):
        original = getattr(owner, method)

        def call_and_notify(*arguments, **keywords):
            result = original(*arguments, **keywords)
            self._finish_change()
            return result

        setattr(owner, method, call_and_notify)

    def _finish_change(self):
        pods = self.kube.objects[SYSTEM_PODS]
        for name, pod in list(pods.items()):
            if pod["spec"]["nodeName"] not in self.kube.nodes_by_name:
                del pods[name]
        self._label_system_pods()
        self.on_change()

    def _stop_services(self, name):
        self.silent_minions.add(name)
        self.kube.dead_kubelets.add(name)
        self.kube.put_lease(name, "1970-01-01T00:00:00.000000Z")
        if self.kube.nodes_by_name.get(name, {}).get("status"):
            self.set_ready(name, "Unknown")
        for member in self.etcd.members():
            if format_peer_url(self._addresses[name]) in member.peer_urls:
                self.etcd.put(replace(member, healthy=None, error="no answer"))

    def _run_states(self, job):
        name = job.node
        self._addresses[name] = self.pillar["nodes"][name]["address"]
        machine = self.machine(name)
        assert machine.name in (None, name), "a node was deployed over another"
        if machine.name is None:
            machine.history.append("installed")
        machine.facts = FakeHost(name, self._has_role(name, roles.MASTER), machine.machine_id).facts
        self.minions.keys.known[name] = ("minions", f"key of {machine.machine_id}")
        self.silent_minions.discard(name)
        self.kube.dead_kubelets.discard(name)
        return (yield from super()._run_states(job))

    def _report_kubelet(self, name):
        super()._report_kubelet(name)
        self.node(name)["status"]["nodeInfo"]["machineID"] = self.machine(name).machine_id

    def _tick(self):
        super()._tick()
        self._collect_orphaned_pods()
        self._label_system_pods()

    def _collect_orphaned_pods(self):
        for name, pod in list(self.workloads.items()):
            if pod["spec"]["nodeName"] in self.kube.nodes_by_name:
                self._orphaned_at.pop(name, None)
                continue
            age_s = self.clock.time - self._orphaned_at.setdefault(name, self.clock.time)
            if age_s >= POD_GC_DELAY_S and not pod["metadata"].get("finalizers"):
                del self.workloads[name]

    def _label_system_pods(self):
        # A drain leaves the Pods of DaemonSets and mirror Pods alone.
        for pod in self.kube.objects[SYSTEM_PODS].values():
            if owners := pod["metadata"].get("ownerReferences"):
                owners[0].update(controller=True, apiVersion="apps/v1")
            else:
                pod["metadata"]["annotations"] = {"kubernetes.io/config.mirror": "hash"}

    def _ask_minions(self, names, function, arguments, *options, **keywords):
        if function != "file.read":
            return super()._ask_minions(names, function, arguments, *options, **keywords)
        connected = (self.minions.keys.known.keys() & names) - self.silent_minions
        return {name: f"{self.machine(name).host_key}\\n" for name in connected}

    def _run_host_script(self, target, script, argument, timeout):
        machine = self.machines.get(target.host)
        if machine is None:
            raise UnreachableError("SSH failed", cause="no-route")
        if machine.host_key and machine.host_key not in _read_pinned_keys(target):
            raise UnreachableError("SSH failed", cause="host-key-unknown")
        request = json.loads(argument)
        name = machine.name
        response = machine.respond(request)
        if name and not machine.name:
            machine.history.append("wiped")
            machine.facts["machine_id"] = machine.machine_id
            self._stop_services(name)
        if request["mode"] != host_reset.INSPECT:
            self._finish_change()
        return build_script_result(target.name, script, response)

    def _check_hosts(self, cluster, nodes, settings, *arguments, **keywords):
        facts = super()._check_hosts(cluster, nodes).facts
        cluster_facts = collect_cluster_facts(cluster, replace(settings, nodes={}), facts)
        unreachable, failures = {}, []
        for node in nodes:
            machine = self.machines.get(node.address)
            if machine is None or machine.ssh_failure:
                unreachable[node.name] = UnreachableError("SSH failed", node=node.name)
                continue
            host = CheckContext(node, _gather_facts(node, machine), {}, 0, cluster_facts)
            failures += findings.run_checks(
                [host], lambda _: findings.CHECKS.keys() - IDENTITY_CHECKS
            )
            if machine.has_swap:
                failures.append(Finding(node.name, "swap", "on", "off", "turn it off"))
        return PreflightResult(facts, unreachable, tuple(failures))

    def _create_context(self):
        return replace(super()._create_context(), operator=self.operator)

    def _replace_outside_world(self, patches):
        super()._replace_outside_world(patches)
        patches.enter_context(mock.patch.object(host_reset, "run_script", self._run_host_script))
        patches.enter_context(
            mock.patch.object(discovery, "find_api_server_problems", return_value=[])
        )
        # Compiling it takes most of a test's time.
        patches.enter_context(
            mock.patch.object(cluster_facts_module, "read_master_pillar", return_value={})
        )
        for module in (cluster_facts_module, host_reset):
            patches.enter_context(
                mock.patch.object(
                    module, "read_cluster_configuration", return_value=ClusterConfiguration()
                )
            )


def _read_pinned_keys(target):
    prefix = "GlobalKnownHostsFile="
    files = [option.removeprefix(prefix) for option in target.options if option.startswith(prefix)]
    return "".join(Path(file).read_text() for file in files)


def _gather_facts(node, machine):
    name = machine.name
    return {
        "uid": 0,
        "addresses": [node.address],
        "address_conflicts": {},
        "machine_id": machine.machine_id,
        "minion_id": name,
        "minion_key": f"key of {machine.machine_id}" if name else None,
        "minion_options": [["/etc/salt/minion.d/id.conf", "id", name]] if name else [],
        "leftovers": ["/etc/kubernetes/kubelet.conf"]
        if "kubelet" in machine.facts["services"]
        else [],
    }
