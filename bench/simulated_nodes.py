"""Simulate thousands of nodes on a real API server, and measure runner functions against them.

There are no hosts. This module creates the Node, Lease and Pod objects, and sends the updates that
kubelets would send. Each runner function runs in a child process; see ``simulated_command``.
"""

from __future__ import annotations

import json
import os
import re
import resource
import socket
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from bench.api_server import Cluster
from bench.master_files import SaltMasterFiles
from bench.nodes import (
    CLOSED_PORT,
    VERSION,
    build_lease_creation,
    build_lease_renewal,
    build_node_creation,
    build_pillar,
    build_pod_creations,
    build_pod_status_reports,
    build_status_report,
)
from bench.raw_http import RawHttpClient, Request
from bench.simulated_command import ORCHESTRATE, CommandCosts
from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec, SshSpec
from metalk8s_expand.platform.kubernetes.api import MERGE_PATCH
from metalk8s_expand.platform.kubernetes.objects import KUBELET_PORT
from tests.integration.apiserver import ADVERTISED

ROOT = Path(__file__).resolve().parents[1]
# The benchmark's certificates are valid for only a day, so turn off the expiry checks.
SHORT_LIVED_CERTIFICATES = {"certificates": {"error_days": 0, "warning_days": 0}}
# How often each kubelet renews its Lease.
RENEWAL_INTERVAL_S = 10
# The renewals are spread over this many batches.
RENEWAL_BATCHES = 50
# How many empty orchestrations are measured for each size.
ORCHESTRATION_ROUNDS = 5
COMMAND_TIMEOUT_S = 1800
DEPLOYMENTS_PATH = "/apis/apps/v1/namespaces/kube-system/deployments"
PUT_BYTES_METRIC = re.compile(r"^etcd_debugging_mvcc_total_put_size_in_bytes (\S+)", re.MULTILINE)
# The baseline for the CPU time of a command: import the runner's dependencies and list the Nodes.
# kubectl is unsuitable, because the ratio to its CPU time varies between machines.
LIST_NODES = """
import json, sys
import kubernetes, salt.runner
kubernetes.config.load_kube_config(sys.argv[1])
json.loads(kubernetes.client.CoreV1Api().list_node(_preload_content=False).data)
"""


@dataclass(frozen=True)
class ExpansionCost:
    """The CPU time, API traffic and etcd writes per added node."""

    # CPU time of the runner, per added node.
    cpu_ms: float
    # HTTP requests, per added node.
    requests: float
    # Size of the responses, per added node.
    read_kb: float
    # Data written to etcd, excluding the kubelet's own writes, per added node.
    stored_kb: float


class SimulatedNodes:
    """A cluster of simulated nodes that can be expanded, with methods that measure commands on it.

    It starts with only a bootstrap Node and a CoreDNS Deployment. The API server and etcd are real.
    """

    def __init__(self, cluster: Cluster, max_nodes: int) -> None:
        self._root = cluster.root
        self._server = cluster.server
        self._address = urlsplit(cluster.server.url).hostname or ""
        self._raw_client = RawHttpClient(cluster.server)
        self._master = SaltMasterFiles(cluster.root / "salt", cluster.server.admin)
        declared = settings.parse(build_pillar(max_nodes))
        self._nodes = list(declared.nodes.values())
        bootstrap_roles = (roles.BOOTSTRAP, roles.MASTER, roles.ETCD, roles.INFRA)
        ssh = SshSpec(self._address, CLOSED_PORT)
        # ``health`` expects one of this node's addresses among the API server's endpoints.
        self._existing = [
            NodeSpec("bootstrap", VERSION, bootstrap_roles, (), ssh=ssh, address=ADVERTISED["IPv4"])
        ]
        self._renewals = 0
        self._create_ready_nodes(self._existing)
        self._create_coredns()

    @property
    def kubelet_addresses(self) -> list[str]:
        """The loopback address of each node's kubelet, including nodes not yet added."""
        return [self._address, *(node.ssh.host for node in self._nodes)]

    def measure_expansion(self, existing: int, total: int) -> ExpansionCost:
        """Measure an ``expand`` that takes the cluster from ``existing`` nodes to ``total`` nodes.

        The first ``existing`` Nodes are created directly, before the measurement. The counts
        exclude the bootstrap node.
        """
        kubelet_bytes = self._create_ready_nodes(self._nodes[len(self._existing) - 1 : existing])
        self._declare_nodes(total)
        before = self._read_stored_bytes()
        _, costs = self.measure_command("expand")
        self._existing += self._nodes[existing:total]
        stored = self._read_stored_bytes()
        added = total - existing
        return ExpansionCost(
            cpu_ms=costs["cpu_s"] * 1000 / added,
            requests=costs["requests"] / added,
            read_kb=costs["response_bytes"] / 1000 / added,
            stored_kb=((stored - before) / added - kubelet_bytes) / 1000,
        )

    def compare_orchestrations(self, small: int, large: int) -> tuple[float, float]:
        """Return the CPU milliseconds of an empty Salt orchestration for two pillar sizes.

        ``small`` and ``large`` are the numbers of declared nodes. One orchestration is so short
        that machine load can add half to its CPU time. The two sizes therefore alternate, and the
        fastest run of each is used, since noise only ever adds time.
        """
        cpu_s: dict[int, list[float]] = {small: [], large: []}
        for _ in range(ORCHESTRATION_ROUNDS):
            for total in (small, large):
                self._declare_nodes(total)
                _, costs = self.measure_command(ORCHESTRATE)
                cpu_s[total].append(costs["cpu_s"])
        return min(cpu_s[small]) * 1000, min(cpu_s[large]) * 1000

    def create_pods(self) -> None:
        """Create Ready Pod objects for MetalK8s's agents and for the bootstrap control plane."""
        self._raw_client.connect()
        for requests in (build_pod_creations, build_pod_status_reports):
            self._raw_client.send(
                [request for node in self._existing for request in requests(node)]
            )

    def measure_command(self, function: str) -> tuple[float, CommandCosts]:
        """Run a runner function in a child process.

        Return the CPU seconds of the whole process, including its startup, and the costs that the
        process measured itself. Raise ``RuntimeError`` if the function fails.
        """
        self._raw_client.connect()
        with ExitStack() as stack:
            if function == "health":
                stack.enter_context(self._renew_node_leases())
            process = stack.enter_context(self._start_process(function))
            costs = self._serve_deployments(process)
            cpu_s = _wait_for_cpu_seconds(process)
        if process.returncode or costs.get("problem"):
            raise RuntimeError(f"{function}: {process.returncode}: {costs.get('problem')}")
        return cpu_s, costs

    def _declare_nodes(self, count: int) -> None:
        """Write a pillar that declares the first ``count`` nodes."""
        self._master.write_pillar({**build_pillar(count), **SHORT_LIVED_CERTIFICATES})

    def _start_process(self, function: str) -> subprocess.Popen[str]:
        argv = [sys.executable, "-m", "bench.simulated_command", str(self._root), function]
        return subprocess.Popen(
            argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT
        )

    def measure_node_list(self) -> float:
        """Run ``LIST_NODES``, and return its CPU seconds."""
        with subprocess.Popen([sys.executable, "-c", LIST_NODES, self._server.admin]) as process:
            cpu_s = _wait_for_cpu_seconds(process)
        if process.returncode:
            raise RuntimeError(f"listing the Nodes failed with exit code {process.returncode}")
        return cpu_s

    def _create_ready_nodes(self, nodes: Sequence[NodeSpec]) -> float:
        """Create Ready Nodes and their Leases.

        Return the bytes per node that etcd stored for the status update and the Lease. Kubelets
        send those, so they do not count toward the cost of an expansion.
        """
        self._raw_client.connect()
        self._raw_client.send([build_node_creation(node) for node in nodes])
        before = self._read_stored_bytes()
        self._raw_client.send([build_status_report(node) for node in nodes])
        self._raw_client.send([build_lease_creation(node) for node in nodes])
        self._existing += [node for node in nodes if node not in self._existing]
        return (self._read_stored_bytes() - before) / len(nodes)

    def _create_coredns(self) -> None:
        """Create the CoreDNS Deployment and mark it as available."""
        labels = {"k8s-app": "coredns"}
        pod = {
            "metadata": {"labels": labels},
            "spec": {"containers": [{"name": "a", "image": "a"}]},
        }
        body = {
            "metadata": {"name": "coredns"},
            "spec": {"replicas": 1, "selector": {"matchLabels": labels}, "template": pod},
        }
        counts = ("replicas", "updatedReplicas", "readyReplicas", "availableReplicas")
        status = json.dumps({"status": dict.fromkeys(counts, 1)}).encode()
        self._raw_client.send([Request("POST", DEPLOYMENTS_PATH, json.dumps(body).encode())])
        self._raw_client.send(
            [Request("PATCH", f"{DEPLOYMENTS_PATH}/coredns/status", status, MERGE_PATCH)]
        )

    def _serve_deployments(self, process: subprocess.Popen[str]) -> CommandCosts:
        """Mark as Ready each Node that the child process deploys. Return the costs that it prints.

        The result is empty if the process exits without printing its costs.
        """
        assert process.stdin is not None
        assert process.stdout is not None
        nodes = {node.name: node for node in self._nodes}
        is_connected = False
        watchdog = threading.Timer(COMMAND_TIMEOUT_S, process.kill)
        watchdog.start()
        try:
            for line in process.stdout:
                if line.startswith("{"):
                    costs: CommandCosts = json.loads(line)
                    return costs
                if not is_connected:
                    # The API server may have closed the connections during planning.
                    self._raw_client.connect()
                    is_connected = True
                node = nodes[line.strip()]
                self._raw_client.send([build_status_report(node), build_lease_creation(node)])
                print(file=process.stdin, flush=True)
        finally:
            watchdog.cancel()
        return {}

    @contextmanager
    def _renew_node_leases(self) -> Iterator[None]:
        """Renew every node's Lease every ten seconds in a background thread, as kubelets do."""
        stopped = threading.Event()

        def renew() -> None:
            names = [node.name for node in self._existing]
            while not stopped.is_set():
                self._renewals += 1
                # Always finish the round, so that no kubelet appears to have missed a renewal.
                for number in range(RENEWAL_BATCHES):
                    seconds = self._renewals * RENEWAL_INTERVAL_S
                    self._raw_client.send(
                        [
                            build_lease_renewal(name, seconds)
                            for name in names[number::RENEWAL_BATCHES]
                        ]
                    )
                    stopped.wait(RENEWAL_INTERVAL_S / RENEWAL_BATCHES)

        thread = threading.Thread(target=renew, name="kubelets")
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()

    def _read_stored_bytes(self) -> float:
        """Return the total bytes written to etcd since it started, according to its metrics."""
        with urllib.request.urlopen(f"http://{self._address}:2381/metrics", timeout=60) as response:
            match = PUT_BYTES_METRIC.search(response.read().decode())
        assert match is not None
        return float(match[1])


@contextmanager
def simulate_nodes(cluster: Cluster, max_nodes: int) -> Iterator[SimulatedNodes]:
    """Yield a simulator of up to ``max_nodes`` nodes, each with a dummy kubelet listener."""
    simulator = SimulatedNodes(cluster, max_nodes)
    with open_kubelet_ports(simulator.kubelet_addresses):
        yield simulator


@contextmanager
def open_kubelet_ports(addresses: Iterable[str]) -> Iterator[None]:
    """Listen on the kubelet port of each loopback address, so that health checks can connect."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    with ExitStack() as ports:
        for address in addresses:
            ports.enter_context(socket.create_server((address, KUBELET_PORT)))
        yield


def _wait_for_cpu_seconds(process: subprocess.Popen[Any]) -> float:
    """Wait for the process to exit and return its CPU seconds."""
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    return usage.ru_utime + usage.ru_stime
