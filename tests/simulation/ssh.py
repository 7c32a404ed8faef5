"""What the runner does on machines over SSH."""

from __future__ import annotations

import json
from fnmatch import fnmatchcase
from pathlib import Path

from metalk8s_expand.cluster.hosts.minion_key import PENDING, PUBLIC_KEY_PATH, RESTART_COMMAND
from metalk8s_expand.operations.expansion import waiting_hosts
from metalk8s_expand.operations.preflight.checks.context import FACTS_SCHEMA
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.remote import clear_etcd, host_facts, reset_host
from metalk8s_expand.platform.ssh.client import Scan
from metalk8s_expand.platform.ssh.host_keys import HostKey
from metalk8s_expand.platform.ssh.process import ProcessResult
from tests.fakes.scripts import build_script_result
from tests.simulation.machines import API_SERVER, ETCD, MINION, build_host_key

# The preflight checks for which a machine has the facts.
CHECKS = (
    "address",
    "etcd-peers",
    "leftovers",
    "machine-id",
    "os",
    "ports",
    "stale-node",
    "swap",
    "systemd",
)


def match_patterns(name, lines):
    """Takes the place of ``ssh-keygen -F``, for the wildcards that simulated masters have."""
    entries = (line.strip().split(" ", 1) for line in lines)
    return {key for pattern, key in entries if fnmatchcase(name, pattern)}


class Ssh:
    """Takes the place of ``SshClient``."""

    def __init__(self, cluster):
        self._cluster = cluster
        # By address: a machine that SSH reaches instead of the one that the cluster knows there.
        self.impostors = {}

    def list_accessible(self):
        """Return the Nodes on whose host MetalK8s's own roster becomes root, if that host is on."""
        names = set()
        for name, node in self._cluster.kube.nodes_by_name.items():
            annotations = node["metadata"].get("annotations") or {}
            host, user, sudo = (
                annotations.get(f"metalk8s.scality.com/ssh-{key}")
                for key in ("host", "user", "sudo")
            )
            machine = self._cluster.machines.get(host)
            logs_in = machine and (machine.name, machine.user) == (name, user or "root")
            if logs_in and (sudo or machine.user == "root"):
                names.add(name)
        return names

    def run_script(self, target, script, argument, timeout):
        if script is clear_etcd:
            response = self._run(target, "clear_etcd", self._clear_etcd)
        elif script is host_facts:
            response = self._run(target, "facts", self.gather_facts, json.loads(argument))
        else:
            request = json.loads(argument)
            response = self._run(target, request["mode"], self._reset, request)
            if request["mode"] == "look":
                response["uid"] = 0 if target.user == "root" or target.sudo else 1000
        return build_script_result(target.name, script, response)

    def run(self, target, arguments, timeout=None):
        name, function = {
            ("true",): ("true", lambda machine: ""),
            ("cat", PUBLIC_KEY_PATH): ("cat", lambda machine: machine.minion_key),
            waiting_hosts.IDENTIFY_COMMAND: ("cat", _identify),
            waiting_hosts.START_COMMAND: ("start", _start_minion),
            waiting_hosts.STOP_COMMAND: ("stop", _stop_minion),
            RESTART_COMMAND: ("restart", self._restart_minion),
        }[tuple(arguments)]
        return ProcessResult(0, self._run(target, name, function) or "", "", 0.0)

    def scan_keys(self, target, timeout):
        def scan():
            machine = self.impostors.get(target.host) or self._cluster.machines[target.host]
            key = HostKey(*(machine.host_key or build_host_key(b"")).split())
            return Scan(target.host, target.port, [key] if machine.is_on else [])

        return self._cluster.send(f"ssh {target.host} keyscan", scan)

    def _run(self, target, command, function, *arguments):
        return self._cluster.send(
            f"ssh {target.host} {command}",
            lambda: function(self._log_in(target), *arguments),
            is_change=command not in ("cat", "facts", "look", "true"),
        )

    def _log_in(self, target):
        machine = self.impostors.get(target.host) or self._cluster.machines.get(target.host)
        if machine is None:
            cause = "no-route"
        elif not machine.is_on:
            # A jump host reports a dead host in its own way.
            cause = "ssh-failed" if machine.ssh_failure == "ssh-failed" else "time-out"
        elif machine.ssh_failure:
            cause = machine.ssh_failure
        elif machine.host_key and machine.host_key not in _read_pinned_keys(target):
            cause = "host-key-changed" if _read_pinned_keys(target) else "host-key-unknown"
        elif target.user != machine.user:
            cause = "key-refused-or-user-unknown"
        else:
            return machine
        raise UnreachableError("SSH failed", node=target.name, cause=cause, hint="fix SSH")

    def _reset(self, machine, request):
        name, had_api_server = machine.name, API_SERVER in machine.installed
        if request["mode"] == "reset":
            self._cluster.workloads.note_kill(machine)
        response = machine.respond(request)
        if had_api_server and API_SERVER not in machine.installed:
            self._cluster.record("api server stopped", name)
        if name and not machine.name:
            self._cluster.record("wiped", name)
        return response

    def _restart_minion(self, machine):
        if machine.name:
            machine.start(MINION)
            self._cluster.keys.known.setdefault(machine.name, (PENDING, machine.minion_key))
            self._cluster.record("minion restarted", machine.name)

    def _clear_etcd(self, machine):
        is_in_use = machine.member_id in self._cluster.etcd.listed
        self._cluster.record("overwritten" if is_in_use else "etcd cleared", machine.name)
        machine.installed.discard(ETCD)
        machine.member_id = None
        return {"changes": ["removed"], "error": ""}

    def gather_facts(self, machine, request):
        found = machine.inspect()
        other_address = self._cluster.behaviors[request.get("node")].preferred_address
        return {
            **dict.fromkeys(FACTS_SCHEMA),
            "uid": 0,
            "system": dict(zip(("id", "version"), machine.system.split(), strict=True)),
            "machine_id": found["machine_id"],
            "addresses": [machine.address, *filter(None, [other_address])],
            "address_conflicts": {},
            "swap": False,
            "swap_at_boot": False,
            "swap_units": [],
            "ports": [],
            "listeners": [],
            "systemd": not machine.lacks_systemd,
            "leftovers": [path for path in machine.list_files() if path in request["leftovers"]],
            "salt_paths": [reset_host.GRAINS] if machine.has_old_grains else [],
            "minion_id": next(iter(found["names"]), None),
            "minion_key": machine.minion_key if machine.name else None,
            "master_key": found["master_key"] or None,
            "connections": {
                f"{address}:{port}": self._connect(address, port)
                for address, port in request.get("connect", ())
            },
            **machine.host_facts,
            **dict.fromkeys(machine.unknown_facts),
        }

    def _connect(self, address, port):
        machine = self._cluster.machines.get(address)
        if machine is None or not machine.is_on:
            return "timed out"
        has_etcd = machine.runs(ETCD) and machine.member_id in self._cluster.etcd.listed
        return "connection refused" if port in (2379, 2380) and not has_etcd else ""


class SaltSsh:
    """Takes the place of the client of the same name."""

    def __init__(self, cluster):
        self._cluster = cluster

    def run(self, roster, target, command):
        def call():
            machine = self._cluster.machines[target]
            if not machine.is_on:
                return "ssh: no route to host"
            if command[0] == "metalk8s_checks.node":
                return {"retcode": 1, "stderr": machine.conflict} if machine.conflict else True
            return ["grains.synced"] if command[0] == "saltutil.sync_grains" else {}

        return self._cluster.send(f"ssh {target} {command[0]}", call)

    def create_shared_files(self):
        """The simulated jobs need no files."""

    def list_thin_directories(self, user):
        return [f"/var/tmp/.{user}_simulated_salt"]


def _identify(machine):
    return f"{machine.machine_id}\n{machine.minion_key if machine.name else ''}"


def _start_minion(machine):
    if not machine.has_broken_minion:
        machine.start(MINION)


def _stop_minion(machine):
    machine.stopped.add(MINION)
    machine.disabled.add(MINION)


def _read_pinned_keys(target):
    prefix = "GlobalKnownHostsFile="
    files = [option.removeprefix(prefix) for option in target.options if option.startswith(prefix)]
    return "".join(Path(file).read_text() for file in files)
