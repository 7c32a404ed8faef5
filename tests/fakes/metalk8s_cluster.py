"""A MetalK8s cluster in memory that the real runner plugin expands.

Salt really renders the lab's imitation of ``deploy_node``. What that deployment does to the
cluster is simulated on a fake clock.
"""

from __future__ import annotations

import copy
import functools
import json
import shutil
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace

import mock
import salt.config

from metalk8s_expand.cluster import etcd_snapshot
from metalk8s_expand.cluster.certificates import collection
from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.etcd import members as etcd_members
from metalk8s_expand.cluster.etcd.members import find_by_peer_url
from metalk8s_expand.cluster.nodes import cordon, manifest, roles
from metalk8s_expand.commands.context import CommandContext
from metalk8s_expand.deployments.health import verification
from metalk8s_expand.deployments.metalk8s import proxies, proxy_reload, releases
from metalk8s_expand.deployments.metalk8s.adjustments import inspection as adjustments_inspection
from metalk8s_expand.deployments.metalk8s.adjustments import stale_etcd
from metalk8s_expand.operations.expansion import operation
from metalk8s_expand.operations.expansion.planning import node_diagnosis, planner
from metalk8s_expand.operations.preflight import hosts
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.platform.child_process import ensure_can_fork
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from metalk8s_expand.platform.remote import clear_etcd
from metalk8s_expand.platform.salt import capacity, minions, running_jobs, salt_ssh
from metalk8s_expand.platform.salt.states import sls_renderer
from metalk8s_expand.runs.journal import record
from metalk8s_expand.runs.locking.rules import STOP_ANNOTATION
from metalk8s_expand.runs.output.progress import Progress
from tests.extension import ROOT
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster
from tests.fakes.etcd_members import FakeEtcd, voter
from tests.fakes.kube import CONFIG_MAPS, PODS, FakeKube
from tests.fakes.minions import FakeMinions, certificate
from tests.fakes.nginx_proxies import NEEDS_RESTART, RELOADED, describe_proxy
from tests.fakes.removal_cluster import ready_node
from tests.fakes.runner import Heard, load_runner
from tests.fakes.scripts import build_script_result

IMITATION = ROOT / "lab" / "metalk8s_134"
MASTER_OPTIONS = salt.config.master_config(None)
VERSION = "134.0.0"
DAEMON_SETS = "/apis/apps/v1/namespaces/kube-system/daemonsets"
SYSTEM_PODS = PODS.format("kube-system")
PROFILES = {"cp": "control-plane", "infra": "infra", "w": "worker"}
KILL_CONTROLLER_MANAGER_STATE = "Kill kube-controller-manager on all master nodes"
RESTART_COREDNS_STATE = "Restart CoreDNS pods"
REGISTER_ETCD_STATE = "Register the node into etcd cluster"
# Rendering takes seconds, so each result is shared by all tests.
RENDERED = {}


class Killed(BaseException):
    """The runner's process is gone."""


def read_deployment(result, name):
    """Return the entry of one node in a report or a plan."""
    entries = result.get("nodes") or [*result["control_plane"], *result["workers"]]
    [entry] = [item for item in entries if name in (item.get("name"), item.get("node"))]
    return entry


@dataclass
class Host:
    """How the deployment of one host goes."""

    # The comment with which its first state or its highstate fails.
    fails_early: str = ""
    fails_in_highstate: str = ""
    # The comment with which a state fails after the node is back in service.
    fails_late: str = ""
    install_s: float = 20.0
    etcd_starts: bool = True
    # Whether MetalK8s asks this node's learner for the members right after it has started.
    hits_race: bool = False
    has_stale_etcd: bool = False
    pod_network: str | None = "False"
    # A second address, which MetalK8s chooses instead of the declared one.
    preferred_address: str = ""


@dataclass
class Job:
    node: str
    no_ops: tuple[str, ...]
    started: float
    ended: float | None = None
    result: dict | None = None
    progress: object = field(default=None, repr=False)
    drains: bool = True


class TickingClock(FakeClock):
    def __init__(self, tick):
        super().__init__()
        self._tick = tick

    def sleep(self, seconds):
        super().sleep(seconds)
        self._tick()


class MetalK8sCluster:
    """The bootstrap node ``boot``, which is the only master and etcd member."""

    def __init__(self, directory, patches):
        self.clock = TickingClock(self._tick)
        self.kube = FakeKube(clock=self.clock)
        self.kube.coredns = {"metadata": {"name": "coredns"}, "status": {"availableReplicas": 1}}
        self.etcd = FakeEtcd(clock=self.clock)
        self.minions = FakeMinions(every=lambda name: True)
        self.minions.grains = lambda names: [(name, self.grains.get(name, {})) for name in names]
        self.pillar = {"defaults": {"version": VERSION}, "nodes": {}}
        self.hosts = {}
        self.jobs = {}
        self.grains = {}
        # The addresses in each node's API proxy.
        self.proxies = {}
        # Called with a node's name. A result other than None replaces the proxy state's success.
        self.on_proxy_restart = lambda name: None
        self.on_proxy_reload = lambda name: None
        self.can_reload_proxy = lambda name: True
        self.silent_minions = set()
        # The minions that read their API proxy only after Salt's usual timeout.
        self.busy_minions = set()
        # What happened to the cluster, in order: pairs of an event and a node.
        self.events = []
        self.monitors_pod_network = False
        self.daemon_set_controller_works = True
        self.restart_helps = True
        self.kill_runner_when = None
        self.on_tick = lambda: None
        self._addresses = {"boot": "192.0.2.1"}
        self._restarts_at = {}
        self.tree = directory / "tree"
        self.opts = self._create_master(directory)
        self.context = FakeCluster(self.opts, self.kube, self.etcd, salt=self.minions)
        self._runner = load_runner(self.opts, self._create_context)
        self._replace_outside_world(patches)
        template = {"spec": {"tolerations": [{"operator": "Exists"}]}}
        self.kube.put(DAEMON_SETS, {
            "metadata": {"name": "kube-proxy"},
            "spec": {"template": template},
            "status": {"currentNumberScheduled": 1},
        })  # fmt: skip
        boot = ready_node("boot", "bootstrap", "master", "etcd", address=self._addresses["boot"])
        boot["metadata"]["labels"][manifest.VERSION_LABEL] = VERSION
        self.kube.put(NODES_PATH, boot)
        self.etcd.put(voter(1, name="boot", db_size=1000))
        self._start_node("boot")

    # What a test does.

    def declare(self, *names, **behavior):
        """Declare nodes whose profile follows from the name: cp-1, infra-1 or w-1."""
        for name in names:
            address = self._addresses.setdefault(name, f"192.0.2.{len(self._addresses) + 1}")
            profile = PROFILES[name.partition("-")[0]]
            self.pillar["nodes"][name] = {"profile": profile, "address": address}
            self.hosts[name] = Host(**behavior)

    def add(self, *names):
        """Declare and deploy nodes, and forget the events of that."""
        self.declare(*names)
        assert self.expand()["retcode"] == 0
        self.events.clear()
        self.jobs.clear()

    def set_ready(self, name, is_ready):
        status = self.node(name)["status"]
        ready, *others = status["conditions"]
        status["conditions"] = [{**ready, "status": str(is_ready)}, *others]

    def monitor_pod_network(self):
        self.monitors_pod_network = True
        for name in self.kube.nodes_by_name:
            self.report_pod_network(name, "False")

    def report_pod_network(self, name, status):
        conditions = self.node(name)["status"]["conditions"]
        conditions[1:] = (
            [{"type": releases.NETWORK_CONDITIONS[0], "status": status}] if status else []
        )

    def write_sls(self, name, source):
        (self.tree / "metalk8s" / "orchestrate" / f"{name}.sls").write_text(source)

    def edit_sls(self, name, old, new):
        path = self.tree / "metalk8s" / "orchestrate" / f"{name}.sls"
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))

    def call(self, function, *arguments, **keywords):
        # The ID of a run is its start time.
        self.clock.time += 1
        return copy.deepcopy(getattr(self._runner, function)(*arguments, **keywords))

    def plan(self, *arguments, **keywords):
        return self.call("plan", *arguments, **keywords)

    def expand(self, *arguments, **keywords):
        return self.call("expand", *arguments, **keywords)

    def expand_until_killed(self, condition, with_jobs=False, **arguments):
        """Start ``expand``, and kill it, perhaps with its deployments, once a condition holds."""
        self.kill_runner_when = condition
        try:
            self.expand(**arguments)
        except Killed as killed:
            # A killed process does not write its journal again.
            self.kube.put(CONFIG_MAPS.format(record.NAMESPACE), killed.args[0])
        else:
            raise AssertionError("the run has ended before the condition held")
        for job in self.jobs.values() if with_jobs else ():
            job.ended = job.ended or self.clock.time

    def request_stop(self):
        """Do what the runner function ``stop`` does."""
        leases = self.context.shared
        annotations = leases.stored["metadata"].setdefault("annotations", {})
        if STOP_ANNOTATION not in annotations:
            annotations[STOP_ANNOTATION] = "a test"
            leases.kube.changed(leases.stored)

    def wait(self, seconds):
        for _ in range(seconds):
            self.clock.sleep(1)

    # What a test sees.

    def node(self, name):
        return self.kube.nodes_by_name[name]

    def member(self, name):
        return find_by_peer_url(
            self.etcd.listed.values(), etcd_members.format_peer_url(self._addresses[name])
        )

    def nodes_with(self, event):
        return [name for kind, name in self.events if kind == event]

    def jobs_of(self, name):
        return [job for job in self.jobs.values() if job.node == name]

    @property
    def dns_restarts(self):
        patches = [write for write in self.kube.writes if write.endswith("/deployments/coredns")]
        return len(patches) + len(self.nodes_with("dns restarted"))

    # The master's orchestrations.

    def generate_job_id(self):
        return str(round(self.clock.time * 1000) * 1000 + len(self.jobs))

    def start(self, jid, sls, saltenv, pillar, no_ops=()):
        ensure_can_fork()
        job = Job(pillar["orchestrate"]["node_name"], tuple(no_ops), self.clock.time)
        job.drains = not pillar["orchestrate"].get("skip_draining")
        job.progress = self._deploy(job)
        self.jobs[jid] = job

    def result(self, jid):
        return self.jobs[jid].result

    def is_running(self, jid):
        return jid in self.jobs and self.jobs[jid].ended is None

    def is_dead(self, jid):
        return not self.is_running(jid) and self.result(jid) is None

    def pop_started_states(self, jid):
        return []

    def forget_states(self, jid):
        """No events are kept."""

    # The simulation.

    def _tick(self):
        for job in self.jobs.values():
            if job.ended is None:
                next(job.progress, None)
        for name, due in list(self._restarts_at.items()):
            if self.clock.time >= due:
                del self._restarts_at[name]
                self._finish_restart(name)
        self.on_tick()
        if self.kill_runner_when and self.kill_runner_when():
            self.kill_runner_when = None
            raise Killed(self.kube.config_map(record.NAMESPACE, record.NAME))

    def _pause(self, seconds):
        until = self.clock.time + seconds
        while self.clock.time < until:
            yield

    def _deploy(self, job):
        failure = yield from self._run_states(job)
        state, comment = failure or ("Run the highstate", "")
        outcome = {"result": not failure, "__id__": state, "comment": comment}
        job.result = {"data": {"boot_master": {f"salt_|-{state}_|-x_|-state": outcome}}}
        job.ended = self.clock.time

    def _run_states(self, job):
        """Do what MetalK8s's states do. Return the failed state and its comment, or None."""
        name, host = job.node, self.hosts[job.node]
        annotations = self.node(name)["metadata"]["annotations"]
        annotations[releases.IN_PROGRESS_ANNOTATION] = VERSION
        self.grains[name] = {"metalk8s": {"control_plane_ip": host.preferred_address}}
        yield from self._pause(2 if host.fails_early else host.install_s)
        if host.fails_early:
            return "Check node", f"{host.fails_early} on {name} ({self._addresses[name]})"
        self._cordon(name)
        if self._has_role(name, roles.ETCD):
            self._report_kubelet(name)
            if not (yield from self._register_etcd(name)):
                return REGISTER_ETCD_STATE, "rpc not supported for learner"
        yield from self._pause(10)
        if host.fails_in_highstate:
            return "Run the highstate", host.fails_in_highstate
        self._start_node(name)
        self.node(name)["spec"].pop("unschedulable", None)
        self.node(name)["metadata"].pop("managedFields", None)
        if host.fails_late:
            return "Reconfigure Control Plane Ingress", host.fails_late
        if KILL_CONTROLLER_MANAGER_STATE not in job.no_ops:
            self.events.append(("controller managers killed", name))
        if self._has_role(name, roles.INFRA) and RESTART_COREDNS_STATE not in job.no_ops:
            self.events.append(("dns restarted", name))
        del self.node(name)["metadata"]["annotations"][releases.IN_PROGRESS_ANNOTATION]
        return None

    def _cordon(self, name):
        node = self.node(name)
        if not cordon.is_cordoned(node):
            node["spec"]["unschedulable"] = True
            fields = {"f:spec": {"f:unschedulable": {}}}
            entry = {"manager": cordon.METALK8S_MANAGER, "fieldsV1": fields}
            node["metadata"]["managedFields"] = [entry]

    def _register_etcd(self, name):
        host = self.hosts[name]
        if self.member(name) is None:
            self.events.append(("voter added", name))
            self.etcd.add_learner(etcd_members.format_peer_url(self._addresses[name]))
            self.etcd.put(replace(self.member(name), learner=False))
        yield from self._pause(300 if host.has_stale_etcd else 2)
        if host.etcd_starts:
            self.etcd.start(self.member(name).id, name=name, db_size=1000)
            self._put_etcd_pod(name)
        if host.hits_race and self.member(name).learner:
            return False
        deadline = self.clock.time + 300
        while self.member(name).learner or not self.member(name).name:
            if self.clock.time > deadline:
                host.has_stale_etcd = True
                return False
            yield
        return True

    def _put_etcd_pod(self, name):
        self.kube.put_static_pods(name, "etcd")
        listed = [f"{each.name}={each.peer_urls[0]}" for each in self.etcd.listed.values()]
        command = ["etcd", f"--initial-cluster={','.join(listed)}"]
        self.kube.objects[SYSTEM_PODS][f"etcd-{name}"]["spec"]["containers"] = [
            {"command": command}
        ]

    def _report_kubelet(self, name):
        self.node(name)["status"] = ready_node(name, address=self._addresses[name])["status"]
        if self.monitors_pod_network:
            self.report_pod_network(name, self.hosts[name].pod_network)

    def _start_node(self, name):
        self._report_kubelet(name)
        self._create_daemon_set_pods()
        self._configure_proxy(name)
        if self._has_role(name, roles.MASTER):
            self.kube.put_static_pods(name, "kube-apiserver", "kube-scheduler")
            self._put_controller_manager(name, "True")
            endpoints = [{"addresses": [self._addresses[name]]}]
            self.kube.put_slice("default", "kubernetes", {"endpoints": endpoints})

    def _configure_proxy(self, name):
        masters = [each for each in self.kube.nodes_by_name if self._has_role(each, roles.MASTER)]
        self.proxies[name] = [self._addresses[master] for master in masters]
        self.kube.put_static_pods(name, "apiserver-proxy")

    def _reload_proxy(self, name, request):
        if not self.can_reload_proxy(name):
            return NEEDS_RESTART
        self.events.append(("proxy reloaded", name))
        self._tick()
        if failure := self.on_proxy_reload(name):
            return failure
        self.proxies[name] = [self._addresses[master] for master in request["masters"]]
        return RELOADED

    def _restart_proxy(self, name):
        self.events.append(("proxy restarted", name))
        if failure := self.on_proxy_restart(name):
            return failure
        self._configure_proxy(name)
        return {"state": {"result": True}}

    def _create_daemon_set_pods(self):
        for name in self.kube.nodes_by_name if self.daemon_set_controller_works else ():
            owner = {"kind": "DaemonSet", "name": "kube-proxy"}
            metadata = {"name": f"kube-proxy-{name}", "namespace": "kube-system"}
            self.kube.put_pod({"metadata": {**metadata, "ownerReferences": [owner]}}, name)

    def _put_controller_manager(self, name, ready):
        restarts = self.nodes_with("controller manager back").count(name)
        status = {
            "conditions": [{"type": "Ready", "status": ready}],
            "containerStatuses": [{"restartCount": restarts}],
        }
        metadata = {"name": f"kube-controller-manager-{name}", "namespace": "kube-system"}
        self.kube.put_pod({"metadata": metadata, "status": status}, name)

    def _finish_restart(self, name):
        self.events.append(("controller manager back", name))
        self._put_controller_manager(name, "True")
        self.daemon_set_controller_works = self.restart_helps
        self._create_daemon_set_pods()

    def _has_role(self, name, role):
        return roles.format_label_key(role) in self.node(name)["metadata"]["labels"]

    def _ask_minions(self, names, function, arguments, limit_s=60.0, waits_if_silent=False):
        names = [name for name in names if name not in self.silent_minions]
        if function == proxies.READ_FUNCTION:
            return {
                name: describe_proxy(self.proxies.get(name, ()), self.can_reload_proxy(name))
                for name in names
                if waits_if_silent or name not in self.busy_minions
            }
        if function == proxy_reload.RELOAD_FUNCTION:
            return {name: self._reload_proxy(name, *arguments) for name in names}
        if function == "state.sls":
            returns = {name: self._restart_proxy(name) for name in names}
            # During a restart, the minion is too busy to confirm that the job is still running.
            return returns if waits_if_silent else {}
        if function == collection.FUNCTION:
            return {name: certificate(300.0)(name) for name in names}
        if function == "file.remove":
            self.events += [(f"removed {arguments[0]}", name) for name in names]
        if function == "ps.pkill":
            [name] = names
            self.events.append(("controller manager stopped", name))
            self._put_controller_manager(name, "False")
            self._restarts_at[name] = self.clock.time + 20
            return {name: {"killed": [7]}}
        return dict.fromkeys(names, [] if function == "saltutil.running" else True)

    def _clear_etcd(self, target, script, argument, timeout):
        assert self.member(target.name) is None, "the Pod of a member was removed"
        self.events.append(("etcd cleared", target.name))
        self.hosts[target.name].has_stale_etcd = False
        response = {"changes": ["removed"], "error": ""}
        return build_script_result(target.name, script, response)

    def _check_hosts(self, cluster, nodes, *arguments):
        facts = {}
        for node in nodes:
            host = self.hosts[node.name]
            facts[node.name] = {
                "leftovers": [clear_etcd.MANIFEST] if host.has_stale_etcd else [],
                "addresses": [node.address, host.preferred_address or node.address],
            }
        return PreflightResult(facts)

    def _take_snapshot(self, *arguments):
        self.events.append(("snapshot", str(len(self.etcd.listed))))
        return {"path": "/snapshot.db", "bytes": 1000}

    def _list_running_jobs(self, opts):
        running = [jid for jid in self.jobs if self.is_running(jid)]
        return [running_jobs.RunnerProcess(("fun=state.orchestrate",), 7, jid) for jid in running]

    def _kill_job(self, runner):
        self.jobs[runner.job].ended = self.clock.time

    # The master.

    def _create_master(self, directory):
        shutil.copytree(IMITATION / "metalk8s" / "orchestrate", self.tree / "metalk8s/orchestrate")
        (self.tree / proxies.TEMPLATE).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(IMITATION / proxies.TEMPLATE, self.tree / proxies.TEMPLATE)
        (directory / "ext" / "modules").mkdir(parents=True)
        shutil.copy(IMITATION / "_modules" / "metalk8s.py", directory / "ext" / "modules")
        pillar = directory / "pillar"
        pillar.mkdir()
        (pillar / "top.sls").write_text(json.dumps({"base": {"*": ["cluster"]}}))
        cluster = {"networks": {"service": "10.96.0.0/12"}, "metalk8s": {"ca": {"minion": "boot"}}}
        (pillar / "cluster.sls").write_text(json.dumps(cluster))
        (directory / "cache").mkdir()
        self.pillar["etcd_snapshot"] = {"directory": str(directory / "snapshots")}
        return {
            **copy.deepcopy(MASTER_OPTIONS),
            "id": "boot_master",
            "conf_file": str(directory / "master"),
            "cachedir": str(directory / "cache"),
            "extension_modules": str(directory / "ext"),
            "file_roots": {f"metalk8s-{VERSION}": [str(self.tree)]},
            "pillar_roots": {"base": [str(pillar)]},
        }

    @contextmanager
    def _open_renderer(self, opts, saltenv, pillar):
        @functools.cache
        def open_real_renderer():
            return resources.enter_context(sls_renderer.open_renderer(opts, saltenv, pillar))

        def render(sls, runner_results):
            sources = [path.read_text() for path in sorted(self.tree.rglob("*.sls"))]
            key = json.dumps([sources, pillar, sls, runner_results])
            if key not in RENDERED:
                RENDERED[key] = open_real_renderer().render(sls, runner_results)
            return RENDERED[key]

        with ExitStack() as resources:
            yield mock.Mock(render=render)

    def _create_context(self):
        progress = Progress(self.opts, self.clock)
        return CommandContext(self.opts, self.clock, progress, Heard(), self.context)

    def _replace_outside_world(self, patches):
        replacements = (
            (CommandContext, "settings", lambda ctx: settings.parse(self.pillar)),
            (adjustments_inspection, "open_renderer", self._open_renderer),
            (operation, "Orchestrations", lambda *arguments, **keywords: self),
            (node_diagnosis, "Orchestrations", lambda opts: self),
            (
                planner,
                "find_missing_files",
                lambda cluster, declared, files: dict.fromkeys(files, ()),
            ),
            (
                node_diagnosis,
                "find_missing_files",
                lambda cluster, declared, files: dict.fromkeys(files, ()),
            ),
            (capacity, "find_deployment_limit", lambda opts, wanted: None),
            (salt_ssh, "prepare_salt_ssh", lambda opts: None),
            (running_jobs, "list_runners", self._list_running_jobs),
            (running_jobs, "kill", self._kill_job),
            (hosts, "run_host_preflight", self._check_hosts),
            (stale_etcd, "run_script", self._clear_etcd),
            (etcd_snapshot, "take_etcd_snapshot", self._take_snapshot),
            (verification, "find_unreachable_kubelets", lambda addresses: {}),
            (verification, "find_api_server_problems", lambda address, authority: []),
            (minions, "Minions", lambda opts: self.minions),
            (self.minions, "run_job", self._ask_minions),
        )
        for owner, name, replacement in replacements:
            patches.enter_context(mock.patch.object(owner, name, replacement))
