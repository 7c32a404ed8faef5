"""Fill an API server with Nodes in service, play their kubelets, and measure commands on them."""

from __future__ import annotations

import json
import os
import re
import resource
import socket
import statistics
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
    joined,
    pillar,
    pods,
    pods_reported,
    renewed,
    renewed_again,
    reported,
)
from metalk8s_expand.clients.kubernetes.api import MERGE_PATCH
from metalk8s_expand.clients.kubernetes.readiness import KUBELET_PORT
from metalk8s_expand.config import settings
from metalk8s_expand.nodes import roles
from metalk8s_expand.nodes.spec import NodeSpec, SshSpec
from tests.integration.apiserver import ADVERTISED

ROOT = Path(__file__).resolve().parents[1]
# Workers: a cluster has few control-plane nodes, however large it is.
PROFILES = ("worker", "infra", "worker-infra")
# The certificates of the measurement are valid for a day.
BRIEF = {"certificates": {"error_days": 0, "warning_days": 0}}
# Seconds in which every kubelet renews its Lease, and the number of groups that renew together.
RENEWAL_S, GROUPS = 10, 50
# One orchestration takes less than a second, and its CPU time varies by half.
ORCHESTRATIONS = 5
# Seconds by which a late kubelet is behind all others.
LATE_S = 60
# The longest time of one command.
LIMIT_S = 1800
DEPLOYMENTS = "/apis/apps/v1/namespaces/kube-system/deployments"
PUT = re.compile(r"^etcd_debugging_mvcc_total_put_size_in_bytes (\S+)", re.MULTILINE)


@dataclass(frozen=True)
class Growth:
    """What an expansion costs for each node that it adds."""

    cpu_ms: float
    requests: float
    read_kb: float
    stored_kb: float
    orchestration_ms: float
    report_mb: float
    page_mb: float


class Fleet:
    """The Nodes of one API server, and the master that declares them."""

    def __init__(self, cluster: Cluster, most: int) -> None:
        self._root, self._server = cluster.root, cluster.server
        self._address = urlsplit(cluster.server.url).hostname or ""
        self._bare = Bare(cluster.server)
        self._master = Master(cluster.root / "salt", cluster.server.admin)
        declared = settings.parse(pillar(most, PROFILES))
        self._nodes = list(declared.nodes.values())
        known = (roles.BOOTSTRAP, roles.MASTER, roles.ETCD, roles.INFRA)
        ssh = SshSpec(self._address, CLOSED_PORT)
        # health looks for one of its addresses among the endpoints of the API server.
        self._there = [
            NodeSpec("bootstrap", VERSION, known, (), ssh=ssh, address=ADVERTISED["IPv4"])
        ]
        self._renewals = 0
        self._create(self._there)
        self._run_dns()

    @property
    def kubelets(self) -> list[str]:
        """Return the addresses at which the kubelets of all Nodes are reached."""
        return [self._address, *(node.ssh.host for node in self._nodes)]

    def grow(self, there: int, total: int) -> Growth:
        """Expand a cluster with ``there`` declared Nodes in service to ``total`` nodes."""
        of_kubelets = self._create(self._nodes[len(self._there) - 1 : there])
        self._master.declare({**pillar(total, PROFILES), **BRIEF})
        before = self._stored()
        _, costs = self.command("expand")
        self._there += self._nodes[there:total]
        stored = self._stored()
        orchestrations = [self.command(ORCHESTRATE)[1]["cpu"] for _ in range(ORCHESTRATIONS)]
        added = total - there
        return Growth(
            costs["cpu"] * 1000 / added,
            costs["requests"] / added,
            costs["read"] / 1000 / added,
            ((stored - before) / added - of_kubelets) / 1000,
            statistics.median(orchestrations) * 1000,
            costs["report"],
            costs["page"],
        )

    def resume(self, there: int, total: int) -> float:
        """Kill an expansion in its middle; return the seconds until the next one deploys a node."""
        self._master.declare({**pillar(total, PROFILES), **BRIEF})
        self._bare.connect()
        with self._process("expand") as process:
            self._served(process, (total - there) // 2)
        _, costs = self.command("expand")
        self._there += self._nodes[there:total]
        return float(costs["first"])

    def silence(self) -> float:
        """Return the longest time without a renewal of the lock while a run decides.

        One minion is silent, and one kubelet is late. Raises ``RuntimeError`` unless the run has
        waited for both.
        """
        self._bare.connect()
        self._bare.send([renewed_again(self._there[-1].name, -LATE_S)])
        _, costs = self.command(DECIDE)
        if len(costs["suspects"]) != 2:
            raise RuntimeError(f"the run has waited for {costs['suspects']}, not for two nodes")
        return float(costs["silence"])

    def run_pods(self) -> None:
        """Run MetalK8s's agents on all Nodes, and the control plane on the bootstrap node."""
        self._bare.connect()
        for requests in (pods, pods_reported):
            self._bare.send([request for node in self._there for request in requests(node)])

    def command(self, function: str) -> tuple[float, dict[str, Any]]:
        """Return the CPU seconds of a process with this runner function, and what it observed.

        Raises ``RuntimeError`` if the function reports a problem.
        """
        self._bare.connect()
        with ExitStack() as stack:
            if function == "health":
                stack.enter_context(self._renewing())
            process = stack.enter_context(self._process(function))
            costs = self._served(process)
            taken = _cpu_seconds(process)
        if process.returncode or costs.get("problem"):
            raise RuntimeError(f"{function}: {process.returncode}: {costs.get('problem')}")
        return taken, costs

    def _process(self, function: str) -> subprocess.Popen[str]:
        argv = [sys.executable, "-m", "bench.command", str(self._root), function]
        return subprocess.Popen(
            argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT
        )

    def kubectl(self, *arguments: str) -> float:
        """Return the CPU seconds of kubectl."""
        program = str(self._server.programs["kubectl"])
        argv = [program, f"--kubeconfig={self._server.admin}", *arguments]
        with subprocess.Popen(argv, stdout=subprocess.DEVNULL) as process:
            taken = _cpu_seconds(process)
        if process.returncode:
            raise RuntimeError(f"kubectl {' '.join(arguments)} ended with {process.returncode}")
        return taken

    def _create(self, nodes: Sequence[NodeSpec]) -> float:
        """Create Nodes in service; return the bytes that etcd stored for each of their kubelets."""
        self._bare.connect()
        self._bare.send([joined(node) for node in nodes])
        before = self._stored()
        self._bare.send([reported(node) for node in nodes])
        self._bare.send([renewed(node) for node in nodes])
        self._there += [node for node in nodes if node not in self._there]
        return (self._stored() - before) / len(nodes)

    def _run_dns(self) -> None:
        """Create the Deployment of the cluster's DNS, which is available."""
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

    def _served(self, process: subprocess.Popen[str], most: int | None = None) -> dict[str, Any]:
        """Make each node Ready that the process deploys; return its last line.

        Kill the process when it begins the deployment after ``most`` others.
        """
        assert process.stdin is not None
        assert process.stdout is not None
        nodes = {node.name: node for node in self._nodes}
        deployed = 0
        limit = threading.Timer(LIMIT_S, process.kill)
        limit.start()
        try:
            for line in process.stdout:
                if line.startswith("{"):
                    return dict(json.loads(line))
                if not deployed:
                    # The API server may have closed them while the process made its plan.
                    self._bare.connect()
                if deployed == most:
                    process.kill()
                    break
                deployed += 1
                node = nodes[line.strip()]
                self._bare.send([reported(node), renewed(node)])
                print(file=process.stdin, flush=True)
        finally:
            limit.cancel()
        return {}

    @contextmanager
    def _renewing(self) -> Iterator[None]:
        """Let all kubelets renew their Leases, as they do every ten seconds."""
        ended = threading.Event()

        def renew() -> None:
            names = [node.name for node in self._there]
            while not ended.is_set():
                self._renewals += 1
                # All of them renew before the end: none has missed a renewal afterwards.
                for number in range(GROUPS):
                    seconds = self._renewals * RENEWAL_S
                    self._bare.send(
                        [renewed_again(name, seconds) for name in names[number::GROUPS]]
                    )
                    ended.wait(RENEWAL_S / GROUPS)

        thread = threading.Thread(target=renew, name="kubelets")
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    def _stored(self) -> float:
        """Return the bytes of all writes that etcd has stored since its start."""
        with urllib.request.urlopen(f"http://{self._address}:2381/metrics", timeout=60) as answer:
            found = PUT.search(answer.read().decode())
        assert found is not None
        return float(found[1])


@contextmanager
def populated(cluster: Cluster, most: int) -> Iterator[Fleet]:
    """Return a fleet that can grow to ``most`` nodes; the port of each kubelet is open."""
    fleet = Fleet(cluster, most)
    with open_kubelet_ports(fleet.kubelets):
        yield fleet


@contextmanager
def open_kubelet_ports(addresses: Iterable[str]) -> Iterator[None]:
    """Listen as the kubelets at these loopback addresses: without them no node is healthy."""
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    with ExitStack() as ports:
        for address in addresses:
            ports.enter_context(socket.create_server((address, KUBELET_PORT)))
        yield


def _cpu_seconds(process: subprocess.Popen[Any]) -> float:
    """Wait for the end of the process and return its CPU seconds."""
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    return usage.ru_utime + usage.ru_stime
