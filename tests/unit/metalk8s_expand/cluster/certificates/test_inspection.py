"""Test certificates with real files and a real TLS port: files, served certificates, and the repair of a difference."""

from __future__ import annotations

import json
import ssl
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.certificates import inspection as certificates_inspection
from metalk8s_expand.cluster.certificates import signing_policies
from metalk8s_expand.cluster.certificates.expiry import DAY_S, ExpiryThresholds, judge
from metalk8s_expand.cluster.certificates.inspection import reload_certificates
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import DeployError
from tests.fakes.clock import FakeClock
from tests.integration.pki import Authority
from tests.ports import free_port


class Host:
    """A directory of certificates and a server that reads one of them when it starts."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.authority = Authority(directory / "ca.crt", "kubernetes")
        self.path = directory / "kubelet-server"
        self.sign()
        self._server: HTTPServer | None = None
        self.restarts: list[str] = []

    def sign(self, name: str = "kubelet-server") -> None:
        self.authority.sign(
            self.directory / name,
            "system:node:w-1",
            organization="system:nodes",
            sans=["127.0.0.1"],
        )

    def start(self, address: str = "127.0.0.1") -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(f"{self.path}.crt", f"{self.path}.key")
        # The inspection finds the address by the port, so no other address may use that port.
        self._server = HTTPServer((address, free_port()), BaseHTTPRequestHandler)
        self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        threading.Thread(
            target=self._server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True
        ).start()

    def stop(self) -> None:
        if self._server is not None:
            self._server.shutdown()
            self._server.server_close()
            self._server = None

    def restart(self, unit: str) -> None:
        self.restarts.append(unit)
        self.stop()
        self.start()

    def inspect(self, **expected: str) -> dict[str, Any]:
        port = self._server.server_port if self._server else free_port()
        return certificates_inspection.inspect_certificates(
            {"kubelet-server": str(self.path), **expected},
            directory=str(self.directory),
            ports={"kubelet-server": port},
            clock=Clock(),
        )


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    fake_host = Host(tmp_path)
    fake_host.start()
    yield fake_host
    fake_host.stop()


def test_observed_reports_files_and_served_certificates(host: Host) -> None:
    entries = host.inspect()
    entry = entries["kubelet-server"]
    assert (entry["path"], entry["key"], entry["served"]["serial"]) == (
        f"{host.path}.crt",
        "fits",
        entry["serial"],
    )
    assert "system:node:w-1" in entry["subject"]
    assert entry["issuer"] == "CN=kubernetes"
    assert 0 < entry["seconds_left"] <= DAY_S
    assert entry["served"]["not_after"] == entry["not_after"]
    assert (entries["ca"]["key"], "served" in entries["ca"]) == ("is missing", False)
    assert judge({"w-1": entries}, ExpiryThresholds(0, 0)) == ([], [])


def test_certificate_of_salt_api_is_reported(host: Host) -> None:
    host.sign("api")
    path = str(host.directory / "api")
    with mock.patch.object(signing_policies, "SALT_API_PATH", path):
        entry = host.inspect()["salt-api"]
        assert entry["path"] == f"{path}.crt"
        [problem], _ = judge({"boot": {"salt-api": entry}}, ExpiryThresholds(400, 400))
        assert "certificate salt-api of boot" in str(problem)


@pytest.mark.parametrize("address", ["127.0.0.2", "0.0.0.0"])
def test_port_is_probed_where_it_listens(host: Host, address: str) -> None:
    """A kubelet and an API server of MetalK8s listen on the node's address only."""
    host.stop()
    host.start(address)
    entry = host.inspect()["kubelet-server"]
    assert entry["served"].get("serial") == entry["serial"], entry["served"]


def test_observed_returns_no_private_key(host: Host) -> None:
    (host.directory / "scheduler.crt").write_bytes((host.directory / "ca.crt").read_bytes())
    (host.directory / "scheduler.key").write_text(
        "-----BEGIN PRIVATE KEY-----\nTHE-SECRET\n-----END PRIVATE KEY-----\n"
    )
    text = json.dumps(host.inspect())
    assert "PRIVATE" not in text
    assert "THE-SECRET" not in text


def test_observed_reports_problems_of_files(host: Host) -> None:
    host.sign("scheduler")
    (host.directory / "scheduler.key").write_bytes(Path(f"{host.path}.key").read_bytes())
    host.sign("admin")
    (host.directory / "admin.key").write_text("nothing")
    (host.directory / "apiserver.crt").write_text("nothing")
    host.sign("another")
    entries = host.inspect(absent=str(host.directory / "absent"))
    assert (entries["scheduler"]["key"], entries["admin"]["key"]) == (
        "is another's",
        "cannot be read",
    )
    assert entries["absent"]["error"] == "it is missing"
    assert "cannot be read" in entries["apiserver"]["error"]
    assert entries[str(host.directory / "another")]["key"] == "fits"


def test_renewed_file_is_served_after_kubelet_restart(host: Host) -> None:
    host.sign()
    entries = host.inspect()
    assert entries["kubelet-server"]["served"]["serial"] != entries["kubelet-server"]["serial"]
    assert reload_certificates(host.inspect, host.restart, 5, test=True, clock=Clock()) == {
        "kubelet": "restarted"
    }
    assert host.restarts == []
    assert reload_certificates(host.inspect, host.restart, 5, clock=Clock()) == {
        "kubelet": "restarted"
    }
    assert reload_certificates(host.inspect, host.restart, 5, clock=Clock()) == {}
    assert host.restarts == ["kubelet"]


def test_closed_port_fails_at_deadline(host: Host, clock: FakeClock) -> None:
    host.stop()
    assert "refused" in host.inspect()["kubelet-server"]["served"]["error"]
    useless: Callable[[str], None] = host.restarts.append
    with pytest.raises(DeployError, match="kubelet-server, does not respond") as error:
        reload_certificates(host.inspect, useless, 20, clock=clock)
    assert host.restarts == ["kubelet"]
    assert error.value.log


def test_process_that_reloads_its_file_is_not_restarted(clock: FakeClock) -> None:
    served = iter(["old", "old", "old", "new"])

    def inspect() -> dict[str, Any]:
        return {
            "apiserver": {
                "path": "/x.crt",
                "serial": "new",
                "served": {"port": 6443, "serial": next(served), "not_after": ""},
            }
        }

    assert reload_certificates(inspect, pytest.fail, 60, clock=clock) == {}
    assert clock.now() == 1004
