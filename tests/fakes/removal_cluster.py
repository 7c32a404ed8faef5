"""An in-memory cluster from which the runner function ``remove_node`` removes nodes.

The runner plugin, the lock, the journal and the request to the host are the real ones.
"""

from __future__ import annotations

import copy
import json
import shlex
from dataclasses import replace
from functools import partial

import mock
import salt.utils.args

from metalk8s_expand.cluster import context, etcd_snapshot
from metalk8s_expand.cluster.config import cluster_values, settings
from metalk8s_expand.cluster.nodes import manifest, roles, ssh_annotations
from metalk8s_expand.commands.context import CommandContext
from metalk8s_expand.deployments.standalone import sls_names
from metalk8s_expand.operations.removal import host_reset, scheduler
from metalk8s_expand.operations.removal.planning import discovery
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.problems import to_problem
from metalk8s_expand.platform.salt import running_jobs, saltenv
from metalk8s_expand.runs.locking.rules import STOP_ANNOTATION
from metalk8s_expand.runs.output.progress import Progress
from tests.fakes.cluster import FakeCluster
from tests.fakes.etcd_members import FakeEtcd, voter
from tests.fakes.inventories import BLANK, LIVES
from tests.fakes.keys import FakeKeys
from tests.fakes.kubelets import KubeWithKubelets
from tests.fakes.minions import FakeMinions
from tests.fakes.operator import FakeOperator
from tests.fakes.pods import pod
from tests.fakes.runner import Heard, load_runner
from tests.fakes.scripts import build_script_result

ADDRESSES = {"cp-1": "192.0.2.1", "boot": "192.0.2.2", "cp-2": "192.0.2.3", "w-1": "192.0.2.4"}
MASTER_KEY = "the master's public key"


def ready_node(name, *node_roles, address=None):
    """Return a deployed, Ready Node."""
    address = address or ADDRESSES[name]
    labels = {
        **dict.fromkeys(roles.format_label_keys(node_roles), ""),
        manifest.HOSTNAME_LABEL: name,
    }
    annotations = {ssh_annotations.HOST: address}
    return {
        "metadata": {"name": name, "uid": f"uid-{name}", "labels": labels, "annotations": annotations},
        "spec": {},
        "status": {
            "conditions": [{"type": "Ready", "status": "True"}],
            "nodeInfo": {"machineID": "m", "kubeletVersion": "v1"},
            "addresses": [{"type": "InternalIP", "address": address}],
        },
    }  # fmt: skip


def step_names(report):
    """Return the names of the steps that a removal has run."""
    return [step["name"] for node in report["nodes"] for step in node["steps"]]


def error_of(result):
    """Return the error of a refused or failed removal."""
    return result.get("error") or result["nodes"][0]["error"]


class FakeHost:
    """The machine at one address."""

    def __init__(self, name=None, has_api_server=False, machine_id="m"):
        node_facts = {
            **LIVES,
            "names": [name],
            "master_key": MASTER_KEY,
            "api_server": has_api_server,
        }
        self.facts = {**(node_facts if name else BLANK), "machine_id": machine_id}
        # The cause with which SSH fails.
        self.ssh_failure = None
        self.user = "root"
        self.refused = ""
        self.failed = []
        # The requests that change the host.
        self.requests = []

    @property
    def modes(self):
        return [request["mode"] for request in self.requests]

    @property
    def is_wiped(self):
        return not self.facts["traces"]

    def respond(self, request):
        if self.ssh_failure:
            raise UnreachableError("SSH failed", cause=self.ssh_failure, hint="fix SSH")
        if request["mode"] == host_reset.INSPECT:
            return self.facts
        self.requests.append(request)
        has_work = self.facts["services"] or self.facts["traces"] or self.facts["salt_ssh"]
        changes = ["something"] if has_work and not self.refused else []
        if changes and not self.failed:
            is_reset = request["mode"] == host_reset.RESET
            self.facts = dict(BLANK) if is_reset else {**self.facts, "api_server": False}
        return {"changes": changes, "left": [], "failed": self.failed, "refused": self.refused}


class RemovalCluster:
    """Three control-plane nodes, of which cp-1 leads etcd, and the worker w-1 with two Pods."""

    def __init__(self, directory, clock, patches):
        self.clock = clock
        self._patches = patches
        self.kube = KubeWithKubelets(
            ready_node("boot", "bootstrap", "master", "etcd"),
            ready_node("cp-1", "master", "etcd"),
            ready_node("cp-2", "master", "etcd"),
            ready_node("w-1", "node"),
            clock=clock,
        )
        self.kube.put_pod(pod("web"), "w-1")
        self.kube.put_pod(pod("ds", "DaemonSet"), "w-1")
        members = [
            voter(number, name=name, db_size=1000)
            for number, name in enumerate(("cp-1", "boot", "cp-2"), 1)
        ]
        self.etcd = FakeEtcd(*members, clock=clock)
        # By node name: an outdated view of etcd, which a client gets if that node is an endpoint.
        self.stale_etcd = {}
        self.addresses = dict(ADDRESSES)
        self.hosts = {address: FakeHost(name, name != "w-1") for name, address in ADDRESSES.items()}
        self.host("boot").facts["authority"] = True
        self.keys = FakeKeys(dict.fromkeys(ADDRESSES, ("minions", "key")))
        self.minions = FakeMinions(every=lambda name: {"state": {"result": True}}, keys=self.keys)
        self.pillar = {
            "defaults": {"version": "2.0"},
            "etcd_snapshot": {"directory": str(directory / "snapshots")},
            "nodes": {
                "cp-1": {"profile": "control-plane", "address": ADDRESSES["cp-1"]},
                "w-1": {"profile": "worker", "address": ADDRESSES["w-1"]},
            },
        }
        self.ca_minion = "boot"
        # The SLS files of the master, and its running orchestrations.
        self.sls = {saltenv.ORCHESTRATION, sls_names.RENEWAL}
        self.orchestrations = []
        # For each snapshot, the number of members and whether cp-1's API server was running.
        self.snapshots = []
        self.operator = FakeOperator("yes")
        (directory / "master.pub").write_text(MASTER_KEY)
        self.opts = {
            "id": "boot_master",
            "cachedir": str(directory),
            "pki_dir": str(directory),
            "conf_file": str(directory / "master"),
        }
        self.context = FakeCluster(self.opts, self.kube, self.etcd, salt=self.minions)
        self._runner = load_runner(self.opts, self._create_context)
        self._patch_external_systems()

    def remove(self, name, **arguments):
        """Call the runner function and return its result."""
        # The ID of a run is its start time.
        self.clock.time += 60
        return copy.deepcopy(self._runner.remove_node(name, **arguments))

    def run(self, command):
        """Run a command line that starts with salt-run metalk8s_expand.remove_node."""
        words = shlex.split(command)
        assert words[:2] == ["salt-run", "metalk8s_expand.remove_node"]
        [name], arguments = salt.utils.args.parse_input(words[2:], condition=False)
        return self.remove(name, **arguments)

    def confirm(self, name, operator, **arguments):
        """Remove a node with ``confirm=True``, as an operator with ``salt-run``."""
        self.operator = operator
        self.opts.update({"__cli": "salt-run", "output": "json"})
        return self.remove(name, confirm=True, **arguments)

    def add_node(self, name, *node_roles):
        """Add a running node that is not declared."""
        number = len(self.hosts) + 1
        address = self.addresses[name] = f"192.0.2.{number}"
        self.kube.nodes_by_name[name] = ready_node(name, *node_roles, address=address)
        self.hosts[address] = FakeHost(name, roles.MASTER in node_roles)
        self.keys.known[name] = ("minions", "key")
        if roles.ETCD in node_roles:
            self.etcd.put(voter(number, name=name, db_size=1000))

    def host(self, name):
        """Return the machine at the original address of a node."""
        return self.hosts[self.addresses[name]]

    def node(self, name):
        return self.kube.nodes_by_name[name]

    def stop_kubelet(self, name, ready="Unknown"):
        """Stop a kubelet. ``ready`` is the status that the node controller has set so far."""
        self.kube.put_lease(name, "1970-01-01T00:00:00.000000Z")
        self.kube.dead_kubelets.add(name)
        if name in self.kube.nodes_by_name:
            self.node(name)["status"]["conditions"] = [{"type": "Ready", "status": ready}]

    def stop_etcd(self, name):
        for number, member in self.etcd.listed.items():
            if member.name == name:
                self.etcd.listed[number] = replace(member, healthy=None, error="no answer")
                self.etcd.led_by = 2

    def power_off(self, name):
        self.host(name).ssh_failure = "time-out"
        self.stop_kubelet(name)
        self.stop_etcd(name)

    def before_step(self, name, action):
        """Run an action each time just before a step, after the run has checked its lock."""

        def run_both(run_step, removal):
            action()
            return run_step(removal)

        self._patches.enter_context(wrap_step(name, run_both))

    def after(self, seconds, action):
        """Run an action once, this many seconds after the start of the next removal."""
        due = [self.clock.time + 60 + seconds]
        sleep = self.clock.sleep

        def sleep_and_act(duration):
            sleep(duration)
            if due and self.clock.time >= due[0]:
                due.clear()
                action()

        self.clock.sleep = sleep_and_act

    def lose_lock(self):
        self.context.shared.delete()
        self.clock.time += 5

    def request_stop(self):
        """Do what the runner function ``stop`` does, and let the run see it at its next check."""
        self.context.shared.stored["metadata"].setdefault("annotations", {})[STOP_ANNOTATION] = (
            "a test"
        )
        self.context.shared.kube.changed(self.context.shared.stored)
        self.clock.time += 15

    def is_removed(self, name):
        """Return whether the node has no Node, etcd member or minion key."""
        members = [member.name for member in self.etcd.listed.values()]
        return name not in {*self.kube.nodes_by_name, *members, *self.keys.known}

    @property
    def changes(self):
        """Every change to the cluster and its hosts, apart from the journal and records."""
        writes = [write for write in self.kube.writes if write != "record"]
        requests = [mode for host in self.hosts.values() for mode in host.modes]
        deleted_keys = sorted(self.addresses.keys() - self.keys.known.keys())
        return [*writes, *self.etcd.changed, *requests, *deleted_keys]

    # The master's file server.

    def has_sls(self, sls, env):
        return sls in self.sls

    def has_file(self, path, env):
        return path.endswith("/apiserver-proxy.conf.j2")

    def saltenvs(self):
        return ["metalk8s-2.0"]

    def _create_context(self):
        progress = Progress(self.opts, self.clock)
        return CommandContext(
            self.opts, self.clock, progress, Heard(), self.context,
            self.operator,
        )  # fmt: skip

    def _patch_external_systems(self):
        replacements = (
            (CommandContext, "settings", lambda ctx: self._settings()),
            (host_reset, "run_script", self._run_script),
            (host_reset, "_thin_directories", {}),
            (discovery, "find_api_server_problems", self._check_api_server),
            (FakeCluster, "connect_etcd", self._connect_etcd),
            (context, "FileServer", lambda opts: self),
            (etcd_snapshot, "take_etcd_snapshot", self._take_snapshot),
            (running_jobs, "list_runners", lambda opts: list(self.orchestrations)),
            (running_jobs, "kill", self.orchestrations.remove),
        )
        for owner, name, replacement in replacements:
            self._patches.enter_context(mock.patch.object(owner, name, replacement))

    def _settings(self):
        declared = settings.parse(self.pillar)
        # Only the settings have this value, so a step that reads the pillar again misses it.
        configuration = cluster_values.parse_pillar({"networks": {"pod": "10.233.0.0/16"}}, "boot")
        return replace(declared, ca_minion=self.ca_minion, cluster=configuration)

    def _run_script(self, target, script, argument, timeout):
        host = self.hosts.get(target.host)
        if host is None:
            raise UnreachableError("SSH failed", cause="no-route")
        if target.user != host.user and not host.ssh_failure:
            raise UnreachableError("SSH failed", cause="key-refused-or-user-unknown")
        response = host.respond(json.loads(argument))
        return build_script_result(target.name, script, response)

    def _check_api_server(self, address, authority):
        host = self.hosts.get(address)
        return [] if host and host.facts["api_server"] else [to_problem("connection refused")]

    def _connect_etcd(self, nodes=None):
        etcd_role = roles.format_label_key(roles.ETCD)
        if nodes is None:
            nodes = self.kube.nodes(etcd_role)
        names = [
            node["metadata"]["name"] for node in nodes if etcd_role in node["metadata"]["labels"]
        ]
        if not names:
            return None
        stale = [etcd for name, etcd in self.stale_etcd.items() if name in names]
        return stale[0] if stale else self.etcd

    def _take_snapshot(self, *arguments):
        self.snapshots.append((len(self.etcd.listed), self.host("cp-1").facts["api_server"]))
        return {"path": "/snapshot.db", "bytes": 1000}


def wrap_step(name, wrapper):
    """Return a patch that replaces a removal step with ``wrapper(run_step, removal)``."""
    steps = [
        replace(step, run=partial(wrapper, step.run)) if step.name == name else step
        for step in scheduler.REMOVAL_STEPS
    ]
    return mock.patch.object(scheduler, "REMOVAL_STEPS", steps)
