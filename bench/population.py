"""Fill an API server with Ready Nodes, simulate their kubelets, and measure commands on them."""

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

from bench.bare import Bare, Request
from bench.cluster import Cluster
from bench.command import DECIDE, ORCHESTRATE
from bench.master import Master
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
from metalk8s_expand.clients.kubernetes.api import MERGE_PATCH
from metalk8s_expand.clients.kubernetes.readiness import KUBELET_PORT
from metalk8s_expand.config import settings
from metalk8s_expand.nodes import roles
from metalk8s_expand.nodes.spec import NodeSpec, SshSpec
from tests.integration.apiserver import ADVERTISED

ROOT = Path(__file__).resolve().parents[1]
# Only workers: even a large cluster has few control-plane nodes.
PROFILES = ("worker", "infra", "worker-infra")
# The benchmark's certificates are valid for only a day.
SHORT_LIVED_CERTIFICATES = {"certificates": {"error_days": 0, "warning_days": 0}}
# How often each kubelet renews its Lease.
RENEWAL_S = 10
# The renewals are spread over this many batches.
RENEWAL_BATCHES = 50
# How many empty orchestrations are measured for each size.
ORCHESTRATIONS = 5
# How far a late kubelet lags behind the others.
LATE_S = 60
COMMAND_TIMEOUT_S = 1800
DEPLOYMENTS = "/apis/apps/v1/namespaces/kube-system/deployments"
PUT_BYTES_METRIC = re.compile(r"^etcd_debugging_mvcc_total_put_size_in_bytes (\S+)", re.MULTILINE)


@dataclass(frozen=True)
class Growth:
    """What an expansion costs for each node that it adds."""

    cpu_ms: float
    requests: float
    read_kb: float
    stored_kb: float
    report_mb: float
    page_mb: float


class Fleet:
    """The Nodes of one API server, and the master that declares them."""

    def __init__(self, cluster: Cluster, max_nodes: int) -> None:
        self._root = cluster.root
        self._server = cluster.server
        self._address = urlsplit(cluster.server.url).hostname or ""
        self._bare = Bare(cluster.server)
        self._master = Master(cluster.root / "salt", cluster.server.admin)
        declared = settings.parse(build_pillar(max_nodes, PROFILES))
        self._nodes = list(declared.nodes.values())
        bootstrap_roles = (roles.BOOTSTRAP, roles.MASTER, roles.ETCD, roles.INFRA)
        ssh = SshSpec(self._address, CLOSED_PORT)
        # ``health`` expects one of this node's addresses among the API server's endpoints.
        self._existing = [
            NodeSpec("bootstrap", VERSION, bootstrap_roles, (), ssh=ssh, address=ADVERTISED["IPv4"])
        ]
        self._renewals = 0
        self._create(self._existing)
        self._run_dns()

    @property
    def kubelets(self) -> list[str]:
        """Return the addresses at which the kubelets of all Nodes are reached."""
        return [self._address, *(node.ssh.host for node in self._nodes)]

    def grow(self, existing: int, total: int) -> Growth:
        """Expand a cluster from ``existing`` declared, Ready Nodes to ``total`` nodes."""
        kubelet_bytes = self._create(self._nodes[len(self._existing) - 1 : existing])
        self._master.declare({**build_pillar(total, PROFILES), **SHORT_LIVED_CERTIFICATES})
        before = self._read_stored_bytes()
        _, costs = self.command("expand")
        self._existing += self._nodes[existing:total]
        stored = self._read_stored_bytes()
        added = total - existing
        return Growth(
            costs["cpu"] * 1000 / added,
            costs["requests"] / added,
            costs["read"] / 1000 / added,
            ((stored - before) / added - kubelet_bytes) / 1000,
            costs["report"],
            costs["page"],
        )

    def compare_orchestrations(self, small: int, large: int) -> tuple[float, float]:
        """Return the CPU milliseconds of an empty orchestration with this many declared nodes.

        One orchestration is so short that the load of the machine can add half to its CPU time. So
        the two sizes alternate, and the fastest run of each counts: noise only ever adds time.
        """
        cpu_s: dict[int, list[float]] = {small: [], large: []}
        for _ in range(ORCHESTRATIONS):
            for total in (small, large):
                self._master.declare({**build_pillar(total, PROFILES), **SHORT_LIVED_CERTIFICATES})
                cpu_s[total].append(self.command(ORCHESTRATE)[1]["cpu"])
        return min(cpu_s[small]) * 1000, min(cpu_s[large]) * 1000

    def resume(self, existing: int, total: int) -> float:
        """Kill an expansion halfway. Return the seconds until the next one deploys a node."""
        self._master.declare({**build_pillar(total, PROFILES), **SHORT_LIVED_CERTIFICATES})
        self._bare.connect()
        with self._start_process("expand") as process:
            self._serve_deployments(process, (total - existing) // 2)
        _, costs = self.command("expand")
        self._existing += self._nodes[existing:total]
        return float(costs["first"])

    def silence(self) -> float:
        """Return the longest time between lock renewals while a run is planning.

        One minion is unresponsive, and one kubelet is late. Raises ``RuntimeError`` unless the run
        has waited for both.
        """
        self._bare.connect()
        self._bare.send([build_lease_renewal(self._existing[-1].name, -LATE_S)])
        _, costs = self.command(DECIDE)
        if len(costs["suspects"]) != 2:
            raise RuntimeError(f"the run has waited for {costs['suspects']}, not for two nodes")
        return float(costs["silence"])

    def run_pods(self) -> None:
        """Run MetalK8s's agents on all Nodes, and the control plane on the bootstrap node."""
        self._bare.connect()
        for requests in (build_pod_creations, build_pod_status_reports):
            self._bare.send([request for node in self._existing for request in requests(node)])

    def command(self, function: str) -> tuple[float, dict[str, Any]]:
        """Run a runner function in a new process. Return its CPU seconds and its measurements.

        Raises ``RuntimeError`` if the function reports a problem.
        """
        self._bare.connect()
        with ExitStack() as stack:
            if function == "health":
                stack.enter_context(self._renewing())
            process = stack.enter_context(self._start_process(function))
            costs = self._serve_deployments(process)
            cpu_s = _wait_for_cpu_seconds(process)
        if process.returncode or costs.get("problem"):
            raise RuntimeError(f"{function}: {process.returncode}: {costs.get('problem')}")
        return cpu_s, costs

    def _start_process(self, function: str) -> subprocess.Popen[str]:
        argv = [sys.executable, "-m", "bench.command", str(self._root), function]
        return subprocess.Popen(
            argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT
        )

    def kubectl(self, *arguments: str) -> float:
        """Return the CPU seconds of kubectl."""
        program = str(self._server.programs["kubectl"])
        argv = [program, f"--kubeconfig={self._server.admin}", *arguments]
        with subprocess.Popen(argv, stdout=subprocess.DEVNULL) as process:
            cpu_s = _wait_for_cpu_seconds(process)
        if process.returncode:
            raise RuntimeError(f"kubectl {' '.join(arguments)} ended with {process.returncode}")
        return cpu_s

    def _create(self, nodes: Sequence[NodeSpec]) -> float:
        """Create Ready Nodes. Return the bytes that etcd stored for each kubelet's writes."""
        self._bare.connect()
        self._bare.send([build_node_creation(node) for node in nodes])
        before = self._read_stored_bytes()
        self._bare.send([build_status_report(node) for node in nodes])
        self._bare.send([build_lease_creation(node) for node in nodes])
        self._existing += [node for node in nodes if node not in self._existing]
        return (self._read_stored_bytes() - before) / len(nodes)

    def _run_dns(self) -> None:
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
        self._bare.send([Request("POST", DEPLOYMENTS, json.dumps(body).encode())])
        self._bare.send([Request("PATCH", f"{DEPLOYMENTS}/coredns/status", status, MERGE_PATCH)])

    def _serve_deployments(
        self, process: subprocess.Popen[str], kill_after: int | None = None
    ) -> dict[str, Any]:
        """Mark each node that the process deploys as Ready. Return its final JSON line.

        With ``kill_after``, kill the process when it starts one more deployment than that.
        """
        assert process.stdin is not None
        assert process.stdout is not None
        nodes = {node.name: node for node in self._nodes}
        deployed = 0
        watchdog = threading.Timer(COMMAND_TIMEOUT_S, process.kill)
        watchdog.start()
        try:
            for line in process.stdout:
                if line.startswith("{"):
                    return dict(json.loads(line))
                if not deployed:
                    # The API server may have closed the connections during planning.
                    self._bare.connect()
                if deployed == kill_after:
                    process.kill()
                    break
                deployed += 1
                node = nodes[line.strip()]
                self._bare.send([build_status_report(node), build_lease_creation(node)])
                print(file=process.stdin, flush=True)
        finally:
            watchdog.cancel()
        return {}

    @contextmanager
    def _renewing(self) -> Iterator[None]:
        """Let all kubelets renew their Leases, as they do every ten seconds."""
        stopped = threading.Event()

        def renew() -> None:
            names = [node.name for node in self._existing]
            while not stopped.is_set():
                self._renewals += 1
                # Always finish the round, so that no kubelet appears to have missed a renewal.
                for number in range(RENEWAL_BATCHES):
                    seconds = self._renewals * RENEWAL_S
                    self._bare.send(
                        [
                            build_lease_renewal(name, seconds)
                            for name in names[number::RENEWAL_BATCHES]
                        ]
                    )
                    stopped.wait(RENEWAL_S / RENEWAL_BATCHES)

        thread = threading.Thread(target=renew, name="kubelets")
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()

    def _read_stored_bytes(self) -> float:
        """Return the bytes of all writes that etcd has stored since its start."""
        with urllib.request.urlopen(f"http://{self._address}:2381/metrics", timeout=60) as response:
            match = PUT_BYTES_METRIC.search(response.read().decode())
        assert match is not None
        return float(match[1])


@contextmanager
def populated(cluster: Cluster, max_nodes: int) -> Iterator[Fleet]:
    """Return a fleet that can grow to ``max_nodes`` nodes, with all kubelet ports open."""
    fleet = Fleet(cluster, max_nodes)
    with open_kubelet_ports(fleet.kubelets):
        yield fleet


@contextmanager
def open_kubelet_ports(addresses: Iterable[str]) -> Iterator[None]:
    """Listen on the kubelet port of these loopback addresses, as the health checks require."""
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
