"""Measure one runner function in a child process: ``python -m bench.command DIRECTORY FUNCTION``.

The API server, etcd, the pillar and Salt's file server are real. Minions, SSH, orchestrations and
test Pods are fakes that respond immediately. ``DIRECTORY`` holds the Salt master's configuration
and the certificates. The parent process is ``bench.simulated_nodes``.

Instead of deploying a node, this process prints the node's name and waits for a line on standard
input, which the parent sends once it has marked the Node as Ready. The last line of output is a
``CommandCosts`` object in JSON.
"""

from __future__ import annotations

import itertools
import json
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import Any, TypedDict
from unittest import mock

import salt.config
import salt.runner
import urllib3

from bench.master import EMPTY_SLS, SALTENV
from bench.planning import FakeMinionsContext
from metalk8s_expand.cluster.context import ClusterContext, build_etcd_client
from metalk8s_expand.cluster.etcd.client import Credentials, Etcd
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.deployments.metalk8s.proxies import READ_FUNCTION
from metalk8s_expand.deployments.metalk8s.proxy_reload import RELOAD_FUNCTION
from metalk8s_expand.operations.expansion.planning import host_conflicts, node_diagnosis
from metalk8s_expand.operations.preflight import hosts
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.operations.removal import host_reset
from metalk8s_expand.operations.removal.planning import discovery
from metalk8s_expand.platform.child_process import ensure_can_fork
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import StoppedError
from metalk8s_expand.platform.kubernetes.client import Kube, LeaseClient
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.platform.salt import cache, running_jobs
from metalk8s_expand.platform.salt.minions import GATHER_JOB_TIMEOUT_S, RESPONSE_TIMEOUT_S
from metalk8s_expand.platform.salt.pillar.compilation import read_declared_pillar
from metalk8s_expand.platform.salt.pillar.overlay import PillarOverlay
from metalk8s_expand.platform.salt.saltenv import ORCHESTRATION
from metalk8s_expand.platform.ssh.client import SshClient
from metalk8s_expand.platform.ssh.scripts import ScriptResult
from metalk8s_expand.platform.ssh.target import Target
from tests.fakes.inventories import LIVES
from tests.fakes.minions import live_minions
from tests.fakes.nginx_proxies import RELOADED, describe_proxy
from tests.fakes.orchestrations import SUCCESS
from tests.fakes.pod_network import FakePodNetwork
from tests.fakes.runner import RunnerCalls
from tests.fakes.scripts import build_script_result

# The only function that deploys nodes.
EXPAND = "expand"
# It takes the names of the nodes as a further argument.
REMOVE = "remove_node"
# A special scenario: an empty orchestration, which shows Salt's overhead for each deployment.
ORCHESTRATE = "orchestrate"
# A special scenario: the planning phase of ``expand``, with one unresponsive minion.
SLOW_PLANNING = "slow-planning"
# A special scenario: ``expand`` while every API proxy lists a master that has been removed.
STALE_PROXIES = "stale-proxies"


class CommandCosts(TypedDict, total=False):
    """The measurements that this process prints. The special scenarios set only some keys."""

    # CPU time of the function, excluding the startup of the process.
    cpu_s: float
    # Peak resident memory of the process.
    memory_mb: float
    # The number of HTTP requests.
    requests: int
    # The total size of the HTTP responses.
    response_bytes: int
    # The size of the function's result as JSON.
    output_bytes: int
    # The time from the start of the function until its first deployment, or 0 without one.
    first_deployment_s: float
    # The size of the stored JSON report.
    json_report_mb: float
    # The size of the stored HTML report.
    html_report_mb: float
    # Why the function failed, or None if it succeeded.
    problem: object
    # The longest gap between two renewals of the cluster lock.
    max_renewal_gap_s: float
    # The nodes that the planner would have inspected over SSH.
    inspected_nodes: list[str]
    # The number of API proxies that ``status`` finds updated, and of the Salt jobs that it took.
    reloaded_proxies: int
    reload_jobs: int


class BenchmarkContext(FakeMinionsContext):
    """A cluster context with fake minions and a real connection to the benchmark's etcd."""

    def connect_etcd(self, nodes: Sequence[NodeObject] | None = None) -> Etcd | None:
        """Return an etcd client that uses the API server's certificate."""
        pki = Path(self.opts["root_dir"]).parent / "pki"
        client = pki / "apiserver-etcd-client"
        credentials = Credentials(f"{pki}/etcd/ca.crt", f"{client}.crt", f"{client}.key")
        if nodes is None:
            nodes = self.kube.nodes(roles.format_label_key(roles.ETCD))
        return build_etcd_client(nodes, credentials)

    def orchestrations(self, declared: int = 0) -> Any:
        return FakeOrchestrations()


class ShortSleepClock(Clock):
    """A clock that shortens sleeps, since fake deployments leave nothing to wait for."""

    def sleep(self, seconds: float) -> None:
        """Sleep for a tenth of the requested time."""
        super().sleep(seconds / 10)


class FakeOrchestrations:
    """A fake of ``Orchestrations``: it runs no states, and has the parent mark Nodes as Ready."""

    # When the first deployment started, on the monotonic clock.
    first_started: float | None = None

    def __init__(self) -> None:
        self._job_ids = itertools.count(1)

    def generate_job_id(self) -> str:
        return str(next(self._job_ids))

    def start(
        self,
        jid: str,
        sls: str,
        saltenv: str,
        pillar: Mapping[str, Any],
        no_ops: Sequence[str] = (),
    ) -> None:
        """Ask the parent process to make the node Ready, and wait until it has."""
        ensure_can_fork()
        if sls == ORCHESTRATION:
            FakeOrchestrations.first_started = FakeOrchestrations.first_started or time.monotonic()
            print(pillar["orchestrate"]["node_name"], flush=True)
            sys.stdin.readline()

    def result(self, jid: str) -> Any:
        return SUCCESS

    def pop_started_states(self, jid: str) -> list[str]:
        return []

    def forget_states(self, jid: str) -> None:
        pass

    def is_running(self, jid: str) -> bool:
        return False


class ApiCallRecorder:
    """Records the size of this process's HTTP responses, and when it renews the cluster lock."""

    def __init__(self) -> None:
        # The size of each response, in bytes.
        self.response_sizes: list[int] = []
        # When each write of the Lease was sent, and when its response arrived.
        self.renewals: list[tuple[float, float]] = []

    @property
    def max_renewal_gap_s(self) -> float:
        """The longest gap between two renewals of the cluster lock, in seconds.

        A gap lasts from sending one Lease write until receiving the response to the next.
        """
        pairs = itertools.pairwise(self.renewals)
        return max((done - sent for (sent, _), (_, done) in pairs), default=0.0)

    @contextmanager
    def record_api_calls(self) -> Iterator[None]:
        """Patch urllib3 and LeaseClient to record response sizes and the times of Lease writes."""
        pool = urllib3.HTTPConnectionPool
        send = pool.urlopen

        def urlopen(*arguments: Any, **options: Any) -> Any:
            response = send(*arguments, **options)
            self.response_sizes.append(len(response.data))
            return response

        with ExitStack() as stack:
            stack.enter_context(mock.patch.object(pool, "urlopen", urlopen))
            for name in ("create", "update"):
                write = self._record_timing(getattr(LeaseClient, name))
                stack.enter_context(mock.patch.object(LeaseClient, name, write))
            yield

    def _record_timing(self, write: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a LeaseClient method so that the start and end of each call are recorded."""

        def timed(*arguments: Any) -> Any:
            sent = time.monotonic()
            stored = write(*arguments)
            self.renewals.append((sent, time.monotonic()))
            return stored

        return timed


def main(directory: str, function: str, *arguments: str) -> None:
    """Run a runner function or one of the special scenarios, and print its costs as JSON."""
    opts = salt.config.master_config(str(Path(directory) / "salt" / "master"))
    opts["grains"] = {}
    if function == ORCHESTRATE:
        print(json.dumps({"cpu_s": _measure_empty_orchestration(opts)}), flush=True)
        return
    clock = ShortSleepClock() if function == EXPAND else Clock()
    calls = RunnerCalls.on(opts, clock, BenchmarkContext.from_opts)
    if function == SLOW_PLANNING:
        print(json.dumps(_measure_slow_planning(calls)), flush=True)
        return
    if function == STALE_PROXIES:
        print(json.dumps(_measure_proxy_update(calls)), flush=True)
        return
    with _fake_hosts():
        if function == EXPAND:
            # Import everything first, so that imports do not count as a cost per node.
            calls.plan()
        recorder = ApiCallRecorder()
        cpu_before = time.process_time()
        started = time.monotonic()
        with recorder.record_api_calls():
            result = getattr(calls, function)(*arguments)
        # Count the serialization of the result, because kubectl's CPU time includes it too.
        output = json.dumps(result)
    costs: CommandCosts = {
        "cpu_s": time.process_time() - cpu_before,
        "memory_mb": _read_peak_memory(),
        "requests": len(recorder.response_sizes),
        "response_bytes": sum(recorder.response_sizes),
        "output_bytes": len(output),
        "first_deployment_s": (FakeOrchestrations.first_started or started) - started,
        "json_report_mb": _measure_newest_file(opts, "report-*.json*"),
        "html_report_mb": _measure_newest_file(opts, "report-*.html"),
        "problem": result.get("refusal") or result.get("error") or _describe_failure(result),
    }
    print(json.dumps(costs), flush=True)


def _measure_slow_planning(calls: RunnerCalls) -> CommandCosts:
    """Run the planning phase of ``expand`` while one fake minion does not respond.

    That minion delays each Salt job by the full response timeout. The run is stopped when it
    reaches the host preflight checks. Return the longest gap between lock renewals, and the nodes
    that the planner considered unhealthy and would have inspected over SSH.
    """
    minions = live_minions()
    unresponsive = next(iter(read_declared_pillar(calls.opts)["nodes"]))
    recorder = ApiCallRecorder()
    inspected_nodes: list[str] = []

    def run_job(names: Sequence[str], *_: object) -> dict[str, bool]:
        if unresponsive in names:
            time.sleep(RESPONSE_TIMEOUT_S + GATHER_JOB_TIMEOUT_S)
        return {name: True for name in names if name != unresponsive}

    def find_missing_files(
        cluster: object, declared: object, files: Sequence[str]
    ) -> dict[str, list[str]]:
        inspected_nodes.extend(files)
        return {name: [] for name in files}

    with (
        _fake_hosts(),
        mock.patch.object(minions, "run_job", run_job),
        mock.patch.object(BenchmarkContext, "minions", return_value=minions),
        mock.patch.object(host_conflicts, "find_missing_files", find_missing_files),
        mock.patch.object(node_diagnosis, "find_missing_files", find_missing_files),
        mock.patch.object(
            hosts, "run_host_preflight", side_effect=StoppedError("the plan is complete")
        ),
        recorder.record_api_calls(),
        suppress(StoppedError),
    ):
        calls.expand()
    return {"max_renewal_gap_s": recorder.max_renewal_gap_s, "inspected_nodes": inspected_nodes}


def _measure_proxy_update(calls: RunnerCalls) -> CommandCosts:
    """Run ``expand`` once with fake minions whose proxies are outdated, and count the reloads."""
    minions = live_minions()
    servers: dict[str, list[str]] = {}

    def respond(name: str) -> object:
        _, function, arguments = minions.asked[-1]
        if function == READ_FUNCTION:
            return describe_proxy(servers.get(name, ["192.0.2.254"]))
        if function == RELOAD_FUNCTION:
            servers[name] = [server.rpartition(":")[0] for server in arguments[0]["allowed"]]
            return RELOADED
        return True

    minions.every = respond
    with _fake_hosts(), mock.patch.object(BenchmarkContext, "minions", return_value=minions):
        result = calls.expand()
        stale = calls.status()["overview"]["proxies_behind"]
    return {
        "reloaded_proxies": len(servers.keys() - set(stale)),
        "reload_jobs": sum(function == RELOAD_FUNCTION for _, function, _ in minions.asked),
        "problem": result.get("error") or _describe_failure(result),
    }


def _measure_empty_orchestration(opts: Mapping[str, Any]) -> float:
    """Run a real Salt orchestration that does nothing for one node. Return its CPU seconds."""
    declared = read_declared_pillar(opts)["nodes"]
    name = next(iter(declared))
    overlay = PillarOverlay(opts, len(declared)).options(name)
    client = salt.runner.RunnerClient({**opts, **overlay})
    before = time.process_time()
    result = client.functions["state.orchestrate"](
        EMPTY_SLS, saltenv=SALTENV, pillar={"orchestrate": {"node_name": name}}
    )
    cpu_s = time.process_time() - before
    client.destroy()
    if result["retcode"]:
        raise RuntimeError(f"the orchestration failed: {result}")
    return cpu_s


def _measure_newest_file(opts: Mapping[str, Any], pattern: str) -> float:
    """Return the size in MB of the newest cache file that matches ``pattern``, or 0 if none."""
    files = sorted(cache.ensure_directory(opts).glob(pattern))
    return files[-1].stat().st_size / 1e6 if files else 0.0


@contextmanager
def _fake_hosts() -> Iterator[None]:
    """Replace with fakes the functions that contact hosts or list this machine's runner jobs."""
    with ExitStack() as stack:
        for owner, name, value in (
            (running_jobs, "list_runners", lambda opts: []),
            (
                hosts,
                "run_host_preflight",
                lambda _cluster, nodes, *_: PreflightResult(
                    {node.name: {"leftovers": []} for node in nodes}
                ),
            ),
            (host_conflicts, "find_missing_files", _fail_on_unhealthy_nodes),
            (node_diagnosis, "find_missing_files", _fail_on_unhealthy_nodes),
            (SshClient, "run_script", staticmethod(_respond_to_removal)),
            (discovery, "read_master_key", lambda opts: LIVES["master_key"]),
            (Kube, "request", _divert_test_pods(Kube.request)),
        ):
            stack.enter_context(mock.patch.object(owner, name, value))
        yield


def _respond_to_removal(
    target: Target, script: ModuleType, argument: str, timeout: float
) -> ScriptResult:
    """Respond as a worker's host does when it is inspected or wiped."""
    if json.loads(argument)["mode"] == host_reset.INSPECT:
        response = {**LIVES, "names": [target.name], "machine_id": "", "api_server": False}
    else:
        response = {"changes": ["wiped"], "left": [], "failed": [], "refused": ""}
    return build_script_result(target.name, script, response)


def _divert_test_pods(send: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``Kube.request`` so that a fake serves the Pod test, whose Pods no kubelet would run."""
    network: Any = FakePodNetwork()

    def request(
        kube: Kube,
        method: str,
        path: str,
        body: Any = None,
        query: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        if network.serves(path, body):
            return network.request(method, path, body, query or {})
        return send(kube, method, path, body, query, *args, **kwargs)

    return request


def _fail_on_unhealthy_nodes(
    cluster: ClusterContext, declared: object, files: Mapping[str, object]
) -> None:
    """Stand in for the SSH inspection of unhealthy nodes, which the benchmark must not reach."""
    raise RuntimeError(f"these Nodes are not healthy: {', '.join(files)}")


def _describe_failure(result: Mapping[str, Any]) -> object:
    """Return a failed run's last notes and its first node error, or None if it succeeded."""
    if not result.get("retcode"):
        return None
    errors = [node["error"] for node in result.get("nodes", ()) if node["error"]]
    return [*result.get("notes", ())[-5:], *errors[:1]]


def _read_peak_memory() -> float:
    """Return the peak memory in MB. ``getrusage`` would include that of the parent process."""
    match = re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())
    assert match is not None
    return int(match[1]) / 1024


if __name__ == "__main__":
    main(*sys.argv[1:])
