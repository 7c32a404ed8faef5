"""Fixtures for the programs that the lab builds, etcd hosts and API servers."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import mock
import pytest

from tests.integration.apiserver import ApiServer
from tests.integration.daemons import loopback_network
from tests.integration.etcd_host import PORTS, Host, Site, is_up
from tests.integration.pki import Authority
from tests.integration.programs import find
from tests.timing import eventually

HOSTS = 4


@pytest.fixture(autouse=True, scope="package")
def _rare_garbage_collection() -> Iterator[None]:
    """Let etcd, the API server and their clients use more memory and less CPU time."""
    with mock.patch.dict(os.environ, GOGC="400"):
        yield


@pytest.fixture(scope="session")
def programs() -> dict[str, Path]:
    """Return the paths of etcd, etcdctl, kube-apiserver, kubectl and others, by name."""
    return find()


@pytest.fixture(scope="session")
def site(programs: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Site:
    """Return free loopback addresses and certificates for them."""
    network = loopback_network((*PORTS, 6443), HOSTS)
    pki = tmp_path_factory.mktemp("etcd-pki")
    authority = Authority(pki / "ca.crt", "etcd-ca")
    # etcd compares a peer's certificate with its source address, which is 127.0.0.1 on loopback.
    addresses = [f"{network}.{number}" for number in range(1, HOSTS + 1)]
    authority.sign(pki / "server", "etcd", sans=["127.0.0.1", "::1", *addresses])
    authority.sign(pki / "client", "healthcheck-client")
    return Site(programs, pki, network)


Hosts = Callable[[int], list[Host]]


@pytest.fixture
def hosts(site: Site, tmp_path: Path) -> Iterator[Hosts]:
    """Return a function that creates and powers on ``count`` empty hosts."""
    created_hosts: list[Host] = []

    def make(count: int) -> list[Host]:
        created_hosts.extend(
            Host(site, tmp_path / f"host-{number}", number).power_on()
            for number in range(1, count + 1)
        )
        return created_hosts

    yield make
    for host in created_hosts:
        host.power_off()


@pytest.fixture
def single(hosts: Hosts) -> list[Host]:
    """Return three hosts; the first one runs a cluster of one member."""
    three_hosts = hosts(3)
    three_hosts[0].deploy([], new_cluster=True)
    return three_hosts


@pytest.fixture(scope="module")
def server(site: Site, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    """Start a kube-apiserver with its own etcd."""
    root = tmp_path_factory.mktemp("apiserver")
    host = Host(site, root / "host", 1).power_on()
    try:
        host.deploy([], new_cluster=True)
        running = ApiServer(host, root)
        try:
            yield running.wait()
        finally:
            running.stop()
    finally:
        host.power_off()


class Growth:
    """The result of deploying three members: each host's changes, and a copy of their files."""

    def __init__(self, changes: list[dict[str, object]], copy: Path) -> None:
        self.changes = changes
        self.copy = copy


@pytest.fixture(scope="session")
def growth(site: Site, tmp_path_factory: pytest.TempPathFactory) -> Growth:
    """Deploy three hosts one after another, by calling the library without Salt."""
    root = tmp_path_factory.mktemp("growth")
    members = [Host(site, root / f"host-{number}", number).power_on() for number in (1, 2, 3)]
    try:
        changes = [members[0].deploy([], new_cluster=True)]
        changes += [host.deploy(members) for host in members[1:]]
        eventually("three healthy voters", is_up(members[0], members))
    finally:
        for host in members:
            host.power_off()
    return Growth(changes, root)


@pytest.fixture
def trio(growth: Growth, hosts: Hosts, tmp_path: Path) -> list[Host]:
    """Return a healthy cluster of three, which a test may damage, and a fourth, empty host."""
    for source in sorted(growth.copy.iterdir()):
        subprocess.run(["cp", "-a", "--sparse=always", source, tmp_path], check=True, timeout=60)
    for config in tmp_path.glob("*/etcd.yaml"):
        config.write_text(config.read_text().replace(str(growth.copy), str(tmp_path)))
    four_hosts = hosts(4)
    eventually("three healthy voters", is_up(four_hosts[0], four_hosts[:3]))
    return four_hosts
