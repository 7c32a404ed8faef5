"""The Salt master's keys, and the functions that the runner calls on minions."""

from __future__ import annotations

import json
import re
import shlex
from functools import partial

from metalk8s_expand.cluster.certificates import collection
from metalk8s_expand.cluster.hosts import boots, uptime
from metalk8s_expand.cluster.hosts.minion_key import PENDING
from metalk8s_expand.cluster.nodes import health, roles
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.metalk8s import proxies, proxy_reload
from metalk8s_expand.deployments.standalone import node_pillar
from metalk8s_expand.deployments.standalone import proxies as standalone_proxies
from metalk8s_expand.operations.pod_test import routes
from metalk8s_expand.operations.preflight import next_boot
from metalk8s_expand.operations.reboot import baseline
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.remote import host_facts, nginx_proxy
from metalk8s_expand.platform.salt.keys import ACCEPTED, HELD
from metalk8s_expand.platform.salt.minions import FIRST_RETURN_TIMEOUT_S
from metalk8s_expand.platform.sanitize import sanitize_json
from tests.fakes.keys import FakeKeys
from tests.fakes.minions import certificate
from tests.fakes.nginx_proxies import NEEDS_RESTART, RELOADED, describe_proxy
from tests.simulation.machines import API_SERVER, ETCD, MINION

# The operator's own state.
PATCH_SLS = "patch"


class Keys(FakeKeys):
    def __init__(self, cluster):
        super().__init__()
        self._cluster = cluster

    def delete(self, minion):
        def delete():
            if minion in self.known:
                self._cluster.record("key deleted", minion)
            self._cluster.minions.mine.pop(minion, None)
            return FakeKeys.delete(self, minion)

        return self._cluster.send(f"salt-key -d {minion}", delete, is_change=True, is_remote=False)

    def accept(self, minion):
        accept = partial(super().accept, minion)
        return self._cluster.send(f"salt-key -a {minion}", accept, is_change=True, is_remote=False)

    def hold(self, minions):
        hold = partial(super().hold, minions)
        self._cluster.send("salt-key hold", hold, is_change=True, is_remote=False)

    def read_unaccepted(self, minion):
        """A minion that runs keeps asking for as long as its key is held."""
        is_held = self.known.get(minion, [None])[0] == HELD
        machines = self._cluster.machines.values() if is_held else ()
        asking = [each.minion_key for each in machines if each.name == minion and each.runs(MINION)]
        return super().read_unaccepted(minion) + asking

    def receive(self, machine):
        """Do what the master does when a minion starts."""
        _, key = self.known.setdefault(machine.name, (PENDING, machine.minion_key))
        if key != machine.minion_key:
            self.denied[machine.name] = machine.minion_key


class _OpenJob:
    def __init__(self, clock, arrival, returns):
        self._clock, self._arrival, self._returns = clock, arrival, returns

    def get_id(self):
        return "1"

    def read_first_returns(self):
        returns = self._returns.items() if self._clock.time >= self._arrival else ()
        return {name: value for name, value in returns if value is not None}

    def close(self):
        pass


class Minions:
    def __init__(self, cluster):
        self._cluster = cluster
        # The address of each minion whose deployment by MetalK8s has begun.
        self.mine = {}
        self.cached_grains = {}
        # The targets, function and arguments of each job so far.
        self.asked = []
        # What to return instead of running a function, by minion and function.
        self.answers = {}
        # The minions that read their API proxy only after Salt's usual timeout.
        self.busy = set()
        # How many seconds after its publication an overloaded minion returns a job.
        self.delays = {}
        # The time of arrival and the value of each late return, by job ID and minion.
        self._late_returns = {}
        # When the operator's state ends on each minion.
        self._busy_until = {}
        self.can_reload_proxy = lambda name: True
        # Called with a node's name. A result other than None replaces the success.
        self.on_proxy_restart = lambda name: None
        self.on_proxy_reload = lambda name: None

    def find(self, name):
        """Return the first machine that responds under a minion ID, or None."""
        return next(self.find_all(name), None)

    def find_all(self, name):
        key = self._cluster.keys.known.get(name)
        for machine in self._cluster.machines.values():
            is_running = machine.name == name and machine.runs(MINION)
            if is_running and key == (ACCEPTED, machine.minion_key):
                yield machine

    @property
    def functions(self):
        """The function of each job so far."""
        return [function for _, function, _ in self.asked]

    def give_secrets(self, name):
        """The pillar and the states of a node reach every machine that has its key."""
        if any(machine.copied_key for machine in self.find_all(name)):
            self._cluster.record("secrets copied", name)

    def configure_proxy(self, machine):
        """Do what the proxy's state of the cluster's deployment does."""
        cluster = self._cluster
        nodes = cluster.kube.nodes_by_name
        if cluster.is_metalk8s:
            label = roles.format_label_key(roles.MASTER)
            masters = [name for name, node in nodes.items() if label in node["metadata"]["labels"]]
            machine.proxy = [self.mine[name] for name in masters if name in self.mine]
            return
        description = {
            "bootstrap": {
                "name": "boot",
                "address": cluster.addresses["boot"],
                "roles": [roles.MASTER],
            },
            "networks": {"pod": "10.233.0.0/16", "service": "10.96.0.0/12"},
        }
        declared = cluster.read_declaration().nodes.values()
        hosts = node_pillar.collect_hosts(description, declared, list(nodes.values()))
        servers = node_pillar.list_api_servers(hosts.values())
        machine.proxy = [server["address"] for server in servers]
        machine.proxy_names = [server["name"] for server in servers]

    # The client's methods.

    def accepted(self, names=None):
        keys = self._cluster.keys.known
        known = {name for name, (directory, _) in keys.items() if directory == ACCEPTED}
        return known if names is None else known.intersection(names)

    def grains(self, names):
        """The cache lasts as long as the key, which ends with its machine's address."""
        for name in names:
            _, key = self._cluster.keys.known.get(name, (None, ""))
            yield name, {"ipv4": key.split(" at ")[1:], **self.cached_grains.get(name, {})}

    def prefetch(self, minions, function):
        """Jobs take no time."""

    def send_job(self, minions, function, arguments, timeout_s):
        returns = self.run_job(minions, function, arguments, waits_if_silent=True)
        job_id = str(len(self._late_returns))
        self._late_returns[job_id] = {
            name: (self._cluster.clock.time + self.delays[name], returns.pop(name))
            for name in list(returns)
            if self.delays.get(name, 0) > timeout_s
        }
        return job_id, returns

    def start_job(self, minions, function, arguments):
        [name] = minions
        arrival = self._cluster.clock.time + self._cluster.behaviors[name].state_s
        returns = self.run_job(minions, function, arguments, waits_if_silent=True)
        self._busy_until[name] = arrival
        return _OpenJob(self._cluster.clock, arrival, returns)

    def read_returns(self, job_id):
        now = self._cluster.clock.time
        late = self._late_returns[job_id]
        return {name: value for name, (arrival, value) in late.items() if arrival <= now}

    def run_job(
        self, minions, function, arguments, limit_s=60.0, waits_if_silent=False, parse=None
    ):
        names = list(minions)
        self.asked.append((names, function, list(arguments)))
        returns = {}
        for name in names:
            call = partial(self._call, name, function, arguments)
            try:
                value = self._cluster.send(f"salt {name} {function}", call, function in CHANGES)
            except UnreachableError:
                continue
            if waits_if_silent or not self._is_slow(name, function):
                returns[name] = sanitize_json(parse(value)) if parse else value
        return returns

    def collect_all_returns(self, minions, function, timeout_s):
        def collect():
            addresses = {name: [[each.address] for each in self.find_all(name)] for name in minions}
            return {
                name: values
                for name, values in addresses.items()
                if values and self.delays.get(name, 0) <= timeout_s
            }

        if not minions:
            return {}
        self.asked.append((list(minions), function, []))
        self._cluster.clock.time += timeout_s if self._cluster.waits_for_timeouts else 0
        return self._cluster.send(f"salt {function}", collect)

    def _is_slow(self, name, function):
        if self.delays.get(name, 0) > FIRST_RETURN_TIMEOUT_S:
            return True
        if function == "state.sls":
            # During a restart, the minion is too busy to confirm that the job is still running.
            return self._cluster.is_metalk8s
        return function == proxies.READ_FUNCTION and name in self.busy

    def _call(self, name, function, arguments):
        machine = self.find(name)
        if machine is None:
            raise UnreachableError("the minion does not respond")
        if (name, function) in self.answers:
            return self.answers[name, function]
        if function in CHANGES:
            return CHANGES[function](self, machine, *arguments)
        if function == "saltutil.running":
            is_busy = self._busy_until.get(name, 0) > self._cluster.clock.time
            return [{"jid": "1", "fun": "state.sls"}] * is_busy
        if function == proxies.READ_FUNCTION:
            return describe_proxy(machine.proxy, self.can_reload_proxy(machine.name))
        if function.startswith("cmd."):
            return self._run_command(machine, function, arguments)
        return READS[function](machine)

    def _run_command(self, machine, function, arguments):
        if arguments == [boots.READ_COMMAND]:
            state = "stopping" if machine.stops_at else "running"
            blocked = "shutdown" * (machine.inhibited_until > self._cluster.clock.time)
            return f'{machine.boot_id} {state} b false s "{blocked}"'
        if arguments == [boots.NEED_COMMAND]:
            return machine.restart_advice
        if match := re.match(r"\nfor path in (.*); do", str(arguments[0])):
            assert arguments == [baseline.MOUNTS_COMMAND.format(match[1])]
            paths = shlex.split(match[1])
            return "\n".join(f"mount: {machine.mounts.get(path, '/ xfs')}" for path in paths)
        if function == next_boot.FUNCTION and "stdin" in arguments[-1]:
            facts = self._cluster.ssh.gather_facts(machine, {"leftovers": ()})
            return host_facts.MARK + json.dumps(facts)
        if arguments == uptime.READ_ARGUMENTS:
            return _print_uptime(self._cluster.clock.time - machine.booted_at)
        assert function == routes.READ_FUNCTION
        return self._cluster.routing.print_table(machine.name)

    # The functions that change a machine.

    def _reload_proxy(self, machine, request):
        if not self.can_reload_proxy(machine.name):
            return NEEDS_RESTART
        addresses = [self.mine[name] for name in request["masters"] if name in self.mine]
        servers = {f"{address}:6443" for address in addresses}
        if not set(request["required"]) <= servers <= set(request["allowed"]):
            return {"outcome": nginx_proxy.WRONG_SERVERS, "cause": f"it would list {addresses}"}
        self._cluster.record("proxy reloaded", machine.name)
        if failure := self.on_proxy_reload(machine.name):
            return failure
        machine.proxy = addresses
        return RELOADED

    def _shut_down(self, machine, command):
        if machine.inhibited_until > self._cluster.clock.time:
            return boots.INHIBITED
        for action in () if machine.stops_at else ("reboot", "poweroff"):
            if command == boots.SHUTDOWN_COMMAND.format(boot_id=machine.boot_id, action=action):
                self._cluster.shut_down(machine, stays_off=action == "poweroff")
        return ""

    def _apply_state(self, machine, sls, keywords):
        cluster = self._cluster
        if sls == PATCH_SLS:
            cluster.record("patched", machine.name)
            machine.host_facts |= cluster.behaviors[machine.name].patched_facts
            if cluster.behaviors[machine.name].state_reboots:
                cluster.shut_down(machine)
            return cluster.behaviors[machine.name].state_result
        is_standalone = sls == detection.APISERVER_PROXY
        if is_standalone == cluster.is_metalk8s or keywords["saltenv"] != cluster.saltenv:
            return [f"No matching sls found for '{sls}' in env '{keywords['saltenv']}'"]
        cluster.record("proxy reloaded" if is_standalone else "proxy restarted", machine.name)
        if failure := self.on_proxy_restart(machine.name):
            return failure
        self.configure_proxy(machine)
        return {"state": {"result": True}}

    def _remove_file(self, machine, path):
        for role in (API_SERVER, ETCD):
            if path in health.list_static_pod_manifests([role]):
                machine.installed.discard(role)
        self._cluster.record("manifest removed", machine.name)
        return True

    def _move_etcd_data(self, machine, source, target):
        machine.member_id = None
        self._cluster.record("etcd cleared", machine.name)
        return True

    def _kill_controller_manager(self, machine, *arguments):
        self._cluster.controllers.stop_controller_manager(machine.name)
        return {"killed": [7]}


def _print_uptime(seconds):
    return f"{seconds + 2:.2f} 9.00\n1 (systemd) S{' 0' * 18} 200 22941696"


def _list_standalone_servers(machine):
    servers = zip(machine.proxy_names, machine.proxy, strict=False)
    return {name: f"{address}:6443" for name, address in servers}


CHANGES = {
    proxy_reload.RELOAD_FUNCTION: Minions._reload_proxy,
    boots.SHUTDOWN_FUNCTION: Minions._shut_down,
    "state.sls": Minions._apply_state,
    "file.remove": Minions._remove_file,
    "file.rename": Minions._move_etcd_data,
    "ps.pkill": Minions._kill_controller_manager,
}
READS = {
    standalone_proxies.LIST_SERVERS_FUNCTION: _list_standalone_servers,
    collection.FUNCTION: lambda machine: certificate(300.0)(machine.name),
    "file.directory_exists": lambda machine: machine.member_id is not None,
    "file.read": lambda machine: f"{machine.host_key} root@localhost\n",
    "metalk8s_checks.node": lambda machine: machine.conflict or True,
    "metalk8s_expand_host.connect": lambda machine: {},
    "mine.update": lambda machine: True,
    "saltutil.kill_job": lambda machine: True,
    "test.ping": lambda machine: True,
}
