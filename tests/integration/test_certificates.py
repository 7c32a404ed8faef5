"""Real etcd and kube-apiserver serve a renewed certificate without a restart, also repeatedly."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from metalk8s_expand.cluster.certificates import inspection as certificates_inspection
from metalk8s_expand.cluster.certificates import x509
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.remote import read_certificates
from tests.integration.apiserver import ApiServer
from tests.integration.etcd_host import Site
from tests.integration.pki import Authority
from tests.timing import eventually

pytestmark = pytest.mark.slow


class Renewal:
    """Replaces certificate and key by a rename, as Salt does, and restores the originals."""

    def __init__(self, place: Path) -> None:
        self.place = place
        self.authority = Authority(place / "ca.crt", "another")
        self.before: dict[Path, bytes] = {}

    def __call__(self, path: Path, address: str) -> str:
        self.authority.sign(self.place / "new", "new", sans=["127.0.0.1", address])
        for suffix in (".key", ".crt"):
            target = path.with_suffix(suffix)
            self.before.setdefault(target, target.read_bytes())
            os.replace(self.place / f"new{suffix}", target)
        return x509.read_certificate(path.with_suffix(".crt")).serial

    def undo(self) -> None:
        for target, content in self.before.items():
            target.write_bytes(content)


@pytest.fixture
def renew(tmp_path: Path) -> Iterator[Renewal]:
    renewal = Renewal(tmp_path)
    yield renewal
    renewal.undo()


def fetch_served_certificate(
    address: str, port: int, client: tuple[Path, Path] | None = None
) -> x509.Certificate:
    lines = read_certificates.fetch_served_certificate(address, port, client)
    return x509.parse_certificate("\n".join(lines).encode())


def address_of(server: ApiServer) -> str:
    return urlsplit(server.url).hostname or ""


@pytest.mark.parametrize("port", [2379, 2380])
def test_etcd_serves_renewed_certificate_on_next_connection(
    server: ApiServer, site: Site, renew: Renewal, port: int
) -> None:
    client = (site.pki / "client.crt", site.pki / "client.key")
    for _ in range(2):
        serial = renew(site.pki / "server", address_of(server))
        assert fetch_served_certificate(address_of(server), port, client).serial == serial
    assert fetch_served_certificate(address_of(server), port).serial == serial, (
        "also to those who show no certificate"
    )


def test_api_server_serves_renewed_certificate_after_file_change(
    server: ApiServer, renew: Renewal
) -> None:
    for _ in range(2):
        serial = renew(server.root / "pki" / "apiserver", address_of(server))
        eventually(
            "the new certificate is served",
            lambda serial=serial: (
                fetch_served_certificate(address_of(server), 6443).serial == serial
            ),
        )
    assert server._daemon.exit_code() is None


def test_node_reports_served_certificates(server: ApiServer, site: Site) -> None:
    """Use the directory and ports of a node; the probe connects to the peer port at its address."""
    pki = server.root / "pki"
    certificates = certificates_inspection.inspect_certificates(
        {"etcd-peer": str(site.pki / "server")},
        address_of(server),
        str(pki),
        ports={"etcd-peer": 2380},
        clock=Clock(),
    )
    assert certificates["etcd-peer"]["served"]["serial"] == certificates["etcd-peer"]["serial"]
    assert {
        "ca",
        "etcd/ca",
        "front-proxy-ca",
        "apiserver",
        "apiserver-etcd-client",
        "admin",
    } <= set(certificates)
    assert certificates["apiserver"]["key"] == "fits"
