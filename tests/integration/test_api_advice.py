"""Provoke failures of a real API server, follow the advice, and check that it solves them."""

from __future__ import annotations

import shlex
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import mock
import pytest
import yaml
from saltfactories.manager import FactoriesManager

from metalk8s_expand.platform import documentation
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes import diagnosis, retries
from metalk8s_expand.platform.kubernetes.client import Kube
from tests.extension import ROOT
from tests.integration.advice import Operator, extract_command
from tests.integration.apiserver import ApiServer
from tests.integration.pki import Authority
from tests.ports import free_port
from tests.timing import eventually

pytestmark = pytest.mark.slow

WORKER = {"w-1": {"profile": "worker", "address": "192.0.2.3"}}
CREATE_NODES = {
    "apiGroups": [""],
    "apiVersions": ["v1"],
    "operations": ["CREATE"],
    "resources": ["nodes"],
}


class Access:
    """A master whose kubeconfig a test breaks and repairs."""

    def __init__(self, operator: Operator, server: ApiServer) -> None:
        self.operator = operator
        self.server = server
        self.path = operator.base / "kubeconfig"
        self.certificate = operator.base / "client"
        self.config = yaml.safe_load(server.admin.read_text())
        self.cluster = self.config["clusters"][0]["cluster"]
        self.user = self.config["users"][0]["user"]
        operator.opts["kubernetes.kubeconfig"] = str(self.path)
        operator.declare(WORKER)
        self.sign()

    def sign(self, authority: Authority | None = None, **options: Any) -> None:
        options = {"name": "master", "organization": "system:masters", **options}
        (authority or self.server.authority).sign(self.certificate, **options)
        self.set_user(
            {
                "client-certificate": f"{self.certificate}.crt",
                "client-key": f"{self.certificate}.key",
            }
        )

    def set_user(self, user: dict[str, str]) -> None:
        self.user.clear()
        self.user.update(user)
        self.set_cluster({})

    def set_cluster(self, changes: dict[str, str]) -> None:
        self.cluster.update(changes)
        self.path.write_text(yaml.safe_dump(self.config))

    def fail(self) -> UnreachableError:
        with pytest.raises(UnreachableError) as caught:
            self.operator.runner.register("w-1")
        return caught.value

    def assert_works(self) -> None:
        self.operator.runner.register("w-1")
        assert Kube.from_kubeconfig(str(self.server.admin)).node("w-1") is not None


@pytest.fixture
def access(salt_factories: FactoriesManager, server: ApiServer, tmp_path: Path) -> Iterator[Access]:
    with mock.patch.object(retries, "MAX_CONNECTION_RETRIES", 0):
        yield Access(Operator(salt_factories, tmp_path), server)
    Kube.from_kubeconfig(str(server.admin)).request("DELETE", "/api/v1/nodes/w-1")


@pytest.mark.parametrize("shift_days", [-11, 5])
def test_certificate_outside_its_validity(access: Access, shift_days: int) -> None:
    access.sign(shift_days=shift_days)
    error = access.fail()
    assert (error.code, error.cause, error.retry) == ("api-error", "unauthorized", False)
    assert str(access.path) in str(error.hint)
    access.sign()
    access.assert_works()


@pytest.mark.parametrize(
    ("user", "cause"), [({"token": "hunter2"}, "unauthorized"), ({}, "forbidden")]
)
def test_credentials_are_not_printed_or_taken_for_a_missing_role(
    access: Access, user: dict[str, str], cause: str
) -> None:
    access.set_user(user)
    error = access.fail()
    assert error.cause == cause
    assert "hunter2" not in str(error)
    assert str(error.hint).startswith("renew the credentials")


def test_suggested_manifest_grants_the_missing_permissions(access: Access, tmp_path: Path) -> None:
    manifest = tmp_path / "archives" / "0.2.0-abc" / diagnosis.RBAC_MANIFEST
    manifest.parent.mkdir(parents=True)
    manifest.write_text((ROOT / "salt/roles/addons/files" / manifest.name).read_text())
    access.sign(name="metalk8s-expand", organization="")

    with mock.patch.object(documentation, "ARCHIVE_DIRECTORY", str(tmp_path / "archives")):
        error = access.fail()

    assert (error.code, error.cause) == ("api-forbidden", "forbidden")
    _, _, _, *arguments = shlex.split(extract_command(error.hint, "kubectl"))
    assert access.server.kubectl(*arguments).returncode == 0
    access.assert_works()


def test_manifest_alone_is_not_suggested_for_another_user(access: Access) -> None:
    access.sign(name="alice", organization="")
    error = access.fail()
    assert error.code == "api-forbidden"
    assert str(error.hint).startswith("bind the user alice")


@pytest.mark.parametrize("content", [None, "", "a: ["])
def test_unusable_kubeconfig(access: Access, content: str | None) -> None:
    access.path.unlink()
    if content is not None:
        access.path.write_text(content)
    error = access.fail()
    assert error.code == "kubeconfig-unreadable"
    assert "metalk8s_expand:kubeconfig" in str(error.hint)
    access.operator.opts["metalk8s_expand"] = {"kubeconfig": str(access.server.admin)}
    access.assert_works()


def test_missing_key_file_is_named(access: Access, tmp_path: Path) -> None:
    key = Path(f"{access.certificate}.key")
    moved = key.rename(tmp_path / "moved")
    assert str(key) in access.fail().message
    moved.rename(key)
    access.assert_works()


def test_key_of_another_certificate_is_not_a_network_failure(access: Access) -> None:
    access.set_user({**access.user, "client-key": str(access.server.root / "pki/admin.key")})
    error = access.fail()
    assert error.code == "kubeconfig-unreadable"
    assert "mismatch" in error.message


def test_untrusted_server(access: Access, tmp_path: Path) -> None:
    other = Authority(tmp_path / "other.crt", "other-ca")
    access.set_cluster({"certificate-authority": str(other.path)})
    error = access.fail()
    assert (error.code, error.cause) == ("api-unreachable", "server-certificate-untrusted")
    access.set_cluster({"certificate-authority": str(access.server.authority.path)})
    access.assert_works()


@contextmanager
def listen(context: ssl.SSLContext | None = None, reply: bytes = b"") -> Iterator[str]:
    """Yield the address of a server that shakes hands or sends ``reply``, and then disconnects."""

    def serve() -> None:
        with suppress(OSError), listener.accept()[0] as connection:
            if context:
                context.wrap_socket(connection, server_side=True).close()
            else:
                connection.recv(4096)
                connection.sendall(reply)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.parametrize(
    ("name", "shift_days", "cause"),
    [
        ("127.0.0.1", -5, "server-certificate-expired"),
        ("127.0.0.1", 5, "server-certificate-not-yet-valid"),
        ("192.0.2.9", 0, "server-certificate-name-mismatch"),
    ],
)
def test_invalid_server_certificate(
    access: Access, tmp_path: Path, name: str, shift_days: int, cause: str
) -> None:
    access.server.authority.sign(tmp_path / "server", "api", sans=[name], shift_days=shift_days)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    with listen(context) as endpoint:
        access.set_cluster({"server": f"https://{endpoint}"})
        error = access.fail()
    assert error.cause == cause
    assert "crictl" not in str(error.hint)


def test_port_without_tls(access: Access) -> None:
    with listen(reply=b"HTTP/1.1 400 Bad Request\r\n\r\n") as endpoint:
        access.set_cluster({"server": f"https://{endpoint}"})
        assert access.fail().cause == "not-tls"


def test_server_that_hangs_up(access: Access) -> None:
    with listen() as endpoint:
        access.set_cluster({"server": f"https://{endpoint}"})
        assert access.fail().cause == "connection-closed"


@pytest.mark.parametrize(
    ("key", "cause"), [("server", "connection-refused"), ("proxy-url", "proxy-failed")]
)
def test_closed_port(access: Access, key: str, cause: str) -> None:
    access.set_cluster({key: f"https://127.0.0.1:{free_port()}"})
    assert access.fail().cause == cause


@pytest.mark.full
def test_server_that_never_responds(access: Access) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        access.set_cluster({"server": f"https://127.0.0.1:{listener.getsockname()[1]}"})
        assert access.fail().cause == "time-out"


def test_proxy_in_the_environment_is_ignored(
    access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("HTTPS_PROXY", "https_proxy"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{free_port()}")
    for name in ("NO_PROXY", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
    access.assert_works()


def try_to_create_node(admin: Kube) -> int:
    node = {"metadata": {"name": "probe"}}
    return admin.request_status("POST", "/api/v1/nodes", node, {"dryRun": "All"})[0]


def test_webhook_that_is_down_is_named(access: Access) -> None:
    admin = Kube.from_kubeconfig(str(access.server.admin))
    path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations"
    webhook = {
        "name": "nodes.example.com",
        "clientConfig": {"url": f"https://127.0.0.1:{free_port()}"},
        "rules": [CREATE_NODES],
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
    }

    admin.create(path, {"metadata": {"name": "obsolete"}, "webhooks": [webhook]})
    try:
        eventually("the webhook is in effect", lambda: try_to_create_node(admin) == 500)
        error = access.fail()
        _, _, _, *arguments = shlex.split(extract_command(error.hint, "kubectl"))
        assert "obsolete" in access.server.kubectl(*arguments).stdout
    finally:
        admin.request("DELETE", f"{path}/obsolete")
        eventually("the webhook is gone", lambda: try_to_create_node(admin) == 201)
    assert error.cause == "webhook-failed"
    access.assert_works()


def test_denial_by_an_admission_policy_is_not_blamed_on_rbac(access: Access) -> None:
    admin = Kube.from_kubeconfig(str(access.server.admin))
    path = "/apis/admissionregistration.k8s.io/v1"
    policy = {
        "matchConstraints": {"resourceRules": [CREATE_NODES]},
        "validations": [{"expression": "false", "reason": "Forbidden"}],
    }
    binding = {"policyName": "no-nodes", "validationActions": ["Deny"]}
    admin.create(
        f"{path}/validatingadmissionpolicies", {"metadata": {"name": "no-nodes"}, "spec": policy}
    )
    admin.create(
        f"{path}/validatingadmissionpolicybindings",
        {"metadata": {"name": "no-nodes"}, "spec": binding},
    )
    try:
        eventually("the policy is in effect", lambda: try_to_create_node(admin) == 403)
        error = access.fail()
    finally:
        admin.request("DELETE", f"{path}/validatingadmissionpolicybindings/no-nodes")
        eventually("the policy is gone", lambda: try_to_create_node(admin) == 201)
    assert error.code == "api-forbidden"
    assert ("no-nodes" in error.message, "rbac" in str(error.hint)) == (True, False)
    access.assert_works()
