"""A cluster with a real etcd and API server, whose kubelets are simulated by a thread."""

from __future__ import annotations

import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

from bench import nodes as requests
from bench.raw_http import RawHttpClient
from bench.simulated_nodes import open_kubelet_ports
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec, SshSpec
from metalk8s_expand.platform.kubernetes.client import Kube
from tests.integration.apiserver import ADVERTISED, ApiServer
from tests.integration.etcd_host import Host, Site
from tests.integration.pki import Authority
from tests.timing import GENEROUS_S

BOOTSTRAP = "boot"
WORKERS = {f"w-{number}": f"192.0.2.{20 + number}" for number in range(1, 13)}
ADDRESSES = {BOOTSTRAP: ADVERTISED["IPv4"], **WORKERS}
DEPLOYMENTS = "/apis/apps/v1/namespaces/kube-system/deployments"
HEARTBEAT_S = 0.5


class SimulatedCluster:
    """The API of a cluster, and the files with which a Salt master reaches it."""

    def __init__(self, server: ApiServer, site: Site, version: str) -> None:
        self.kube = Kube.from_kubeconfig(str(server.admin))
        self._server = server
        self._site = site
        self._version = version
        self._client = RawHttpClient(server)
        self._running: list[str] = []

    def copy_credentials(self, pki: Path) -> None:
        """Write ``admin.conf`` and the certificates into the master's /etc/kubernetes/pki."""
        (pki / "etcd").mkdir(parents=True, exist_ok=True)
        for name in ("ca.crt", "admin.crt", "admin.key"):
            shutil.copy(self._server.root / "pki" / name, pki)
        shutil.copy(self._site.pki / "ca.crt", pki / "etcd")
        for suffix in ("crt", "key"):
            shutil.copy(
                self._site.pki / f"client.{suffix}", pki / f"etcd/healthcheck-client.{suffix}"
            )
        text = self._server.admin.read_text()
        (pki / "admin.conf").write_text(text.replace(str(self._server.root), "/etc/kubernetes"))

    def create_bootstrap(self) -> None:
        """Create the bootstrap Node with its Pods, and an available CoreDNS."""
        its_roles = (roles.BOOTSTRAP, roles.MASTER, roles.ETCD, roles.INFRA)
        node = replace(self._describe(BOOTSTRAP), roles=its_roles)
        self._client.send_sequentially([requests.build_node_creation(node)])
        self._start_kubelet(node)
        labels = {"k8s-app": "coredns"}
        pod = {
            "metadata": {"labels": labels},
            "spec": {"containers": [{"name": "a", "image": "a"}]},
        }
        spec = {"replicas": 1, "selector": {"matchLabels": labels}, "template": pod}
        created = self.kube.request(
            "POST", DEPLOYMENTS, {"metadata": {"name": "coredns"}, "spec": spec}
        )
        counts = ("replicas", "updatedReplicas", "readyReplicas", "availableReplicas")
        available = {**(created or {}), "status": dict.fromkeys(counts, 1)}
        self.kube.request("PUT", f"{DEPLOYMENTS}/coredns/status", available)

    def run_kubelets(
        self, list_deployed: Callable[[], Iterable[str]], stopped: threading.Event
    ) -> None:
        """Start a kubelet for each deployed worker, and renew all Leases, until ``stopped``."""
        while not stopped.wait(HEARTBEAT_S):
            for name in set(list_deployed()) - set(self._running):
                self._start_kubelet(self._describe(name))
            seconds = int(time.time()) - requests.FIRST_RENEWAL
            self._client.send_sequentially(
                [requests.build_lease_renewal(name, seconds) for name in self._running]
            )

    def _describe(self, name: str) -> NodeSpec:
        address = ADDRESSES[name]
        return NodeSpec(name, self._version, ("node",), (), ssh=SshSpec(address), address=address)

    def _start_kubelet(self, node: NodeSpec) -> None:
        self._client.send_sequentially(
            [
                requests.build_status_report(node),
                requests.build_lease_creation(node),
                *requests.build_pod_creations(node),
                *requests.build_pod_status_reports(node),
            ]
        )
        self._running.append(node.name)


@contextmanager
def started(
    programs: dict[str, Path], root: Path, version: str, list_deployed: Callable[[], Iterable[str]]
) -> Iterator[SimulatedCluster]:
    """Start a cluster of one node. A worker turns Ready when ``list_deployed`` returns its name.

    Call this in a network namespace of its own, because it adds the nodes' addresses to loopback.
    """
    for address in ADDRESSES.values():
        subprocess.run(["ip", "address", "add", f"{address}/32", "dev", "lo"], check=True)
    site = Site(programs, root / "etcd-pki", "")
    authority = Authority(site.pki / "ca.crt", "etcd-ca")
    authority.sign(site.pki / "server", "etcd", sans=["127.0.0.1", ADDRESSES[BOOTSTRAP]])
    authority.sign(site.pki / "client", "healthcheck-client")
    with ExitStack() as stack:
        etcd = Host(site, root / "etcd", 1, ADDRESSES[BOOTSTRAP])
        etcd.name = BOOTSTRAP
        stack.callback(etcd.power_on().power_off)
        etcd.deploy([], new_cluster=True)
        server = ApiServer(etcd, root)
        stack.callback(server.stop)
        cluster = SimulatedCluster(server.wait(), site, version)
        stack.enter_context(open_kubelet_ports(ADDRESSES.values()))
        cluster.create_bootstrap()
        stopped = threading.Event()
        kubelets = threading.Thread(target=cluster.run_kubelets, args=(list_deployed, stopped))
        kubelets.start()
        stack.callback(kubelets.join, GENEROUS_S)
        stack.callback(stopped.set)
        yield cluster
