"""Measure one runner function: ``python -m bench.simulated_command DIRECTORY FUNCTION``.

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
import math
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, TypedDict
from unittest import mock

import salt.config
import salt.runner
import urllib3

from bench.master_files import EMPTY_SLS, SALTENV
from metalk8s_expand.cluster.context import ClusterContext, build_etcd_client
from metalk8s_expand.cluster.etcd.client import Credentials, Etcd
from metalk8s_expand.cluster.nodes import heartbeats, roles
from metalk8s_expand.operations.expansion.planning import host_conflicts, node_diagnosis
from metalk8s_expand.operations.preflight import hosts
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.platform.child_process import ensure_can_fork
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.salt import running_jobs
from metalk8s_expand.platform.salt.pillar import read_declared_pillar
from metalk8s_expand.platform.salt.pillar_overlay import PillarOverlay
from metalk8s_expand.platform.salt.saltenv import DEPLOY_NODE_SLS
from tests.fakes.minions import FakeMinions, live_minions
from tests.fakes.orchestrations import SUCCESS
from tests.fakes.pod_network import FakePodNetwork
from tests.fakes.runner import RunnerCalls

# The only function that deploys nodes.
EXPAND = "expand"
# Not a function, but an empty orchestration, which shows Salt's overhead for each deployment.
ORCHESTRATE = "orchestrate"


class CommandCosts(TypedDict, total=False):
    """The measurements that this process prints. An orchestration sets only ``cpu_s``."""

    # CPU time of the function, excluding the startup of the process.
    cpu_s: float
    # Peak resident memory of the process.
    memory_mb: float
    # The number of HTTP requests.
    requests: int
    # The total size of the HTTP responses.
    response_bytes: int
    # Why the function failed, or None if it succeeded.
    problem: object


class BenchmarkContext(ClusterContext):
    """A cluster context with fake minions and a real connection to the benchmark's etcd."""

    def minions(self, resends: bool = True) -> FakeMinions:  # type: ignore[override]
        return live_minions()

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
        if sls == DEPLOY_NODE_SLS:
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


@contextmanager
def _record_response_sizes() -> Iterator[list[int]]:
    """Yield a list that receives the size in bytes of each HTTP response."""
    sizes: list[int] = []
    send = urllib3.HTTPConnectionPool.urlopen

    def urlopen(*arguments: Any, **options: Any) -> Any:
        response = send(*arguments, **options)
        sizes.append(len(response.data))
        return response

    with mock.patch.object(urllib3.HTTPConnectionPool, "urlopen", urlopen):
        yield sizes


def main(directory: str, function: str) -> None:
    """Run a runner function or an empty orchestration, and print its costs as JSON."""
    opts = salt.config.master_config(str(Path(directory) / "salt" / "master"))
    opts["grains"] = {}
    if function == ORCHESTRATE:
        print(json.dumps({"cpu_s": _measure_empty_orchestration(opts)}), flush=True)
        return
    clock = ShortSleepClock() if function == EXPAND else Clock()
    calls = RunnerCalls.on(opts, clock, BenchmarkContext.from_opts)
    with _fake_hosts():
        if function == EXPAND:
            # Import everything first, so that imports do not count as a cost per node.
            calls.plan()
        cpu_before = time.process_time()
        with _record_response_sizes() as response_sizes:
            result = getattr(calls, function)()
        # Count the serialization of the result, which salt-run would have to print.
        json.dumps(result)
    costs: CommandCosts = {
        "cpu_s": time.process_time() - cpu_before,
        "memory_mb": _read_peak_memory(),
        "requests": len(response_sizes),
        "response_bytes": sum(response_sizes),
        "problem": result.get("refusal") or result.get("error") or _describe_failure(result),
    }
    print(json.dumps(costs), flush=True)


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
            # The kubelets renew their Leases only during ``health``.
            (heartbeats, "MAX_AGE_FRACTION", math.inf),
            (Kube, "request", _divert_test_pods(Kube.request)),
        ):
            stack.enter_context(mock.patch.object(owner, name, value))
        yield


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
