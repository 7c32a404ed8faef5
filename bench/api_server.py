"""Run a real kube-apiserver and a single etcd member on loopback, without any kubelets."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.integration.apiserver import ApiServer
from tests.integration.daemons import loopback_network
from tests.integration.etcd_host import PORTS, Host, Site
from tests.integration.pki import Authority
from tests.integration.programs import find


@dataclass(frozen=True)
class Cluster:
    """A running API server, and a directory for the benchmark's files."""

    server: ApiServer
    # A temporary directory, which is deleted when the API server stops.
    root: Path


@contextmanager
def run_api_server() -> Iterator[Cluster]:
    """Start etcd and an API server, yield them, and stop them when the block exits.

    Both are configured as this project's Salt roles would configure them.
    """
    with tempfile.TemporaryDirectory(prefix="metalk8s-expand-bench-") as directory:
        root = Path(directory)
        host = Host(_build_site(root / "etcd-pki"), root / "host", 1).power_on()
        try:
            host.deploy([], new_cluster=True)
            server = ApiServer(host, root)
            try:
                yield Cluster(server.wait(), root)
            finally:
                server.stop()
        finally:
            host.power_off()


def _build_site(pki: Path) -> Site:
    """Choose a free loopback network for etcd, and create its CA and certificates in ``pki``."""
    network = loopback_network((*PORTS, 6443), 1)
    ca = Authority(pki / "ca.crt", "etcd-ca")
    ca.sign(pki / "server", "etcd", sans=["127.0.0.1", f"{network}.1"])
    ca.sign(pki / "client", "healthcheck-client")
    return Site(find(), pki, network)
