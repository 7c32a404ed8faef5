"""Test the certificates that a node has in kubeconfigs and outside of Kubernetes' directory."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from metalk8s_expand.cluster.certificates import expiry
from metalk8s_expand.cluster.certificates import inspection as certificates_inspection
from metalk8s_expand.cluster.certificates.collection import collect_certificates
from metalk8s_expand.platform.clock import Clock
from tests.fakes.minions import FakeMinions
from tests.integration.pki import Authority

NO_LIMITS = expiry.ExpiryThresholds(0, 0)
# The test's certificates are valid for one day.
TWO_DAYS = expiry.ExpiryThresholds(2, 2)


class Host:
    """The directory /etc of a node."""

    def __init__(self, directory: Path) -> None:
        self.etc = directory / "etc"
        self.pki = self.etc / "kubernetes" / "pki"
        self.scratch = directory / "scratch"
        self.authority = Authority(self.pki / "ca.crt", "kubernetes")

    def embed(self, name: str = "kubernetes/kubelet.conf", **changes: Any) -> dict[str, Any]:
        """Write a kubeconfig as MetalK8s does, and return its user."""
        self.authority.sign(self.scratch / "client", name)
        user = {
            "client-certificate-data": encode(self.scratch / "client.crt"),
            "client-key-data": encode(self.scratch / "client.key"),
            **changes,
        }
        self.write(name, user, {"certificate-authority-data": encode(self.pki / "ca.crt")})
        return user

    def write(self, name: str, user: dict[str, Any], cluster: dict[str, Any]) -> None:
        config = {
            "clusters": [{"name": "kubernetes", "cluster": cluster}],
            "users": [{"name": "user", "user": user}],
            "contexts": [{"name": "here", "context": {"cluster": "kubernetes", "user": "user"}}],
            "current-context": "here",
        }
        (self.etc / name).parent.mkdir(parents=True, exist_ok=True)
        (self.etc / name).write_text(yaml.safe_dump(config))

    def inspect(self) -> dict[str, Any]:
        answer = certificates_inspection.inspect_certificates(
            {}, directory=str(self.pki), ports={}, clock=Clock()
        )
        assert answer.items() <= collect({"w-1": answer})["w-1"].items()
        return answer


def collect(answers: dict[str, Any], master: Any = None) -> Any:
    return collect_certificates(FakeMinions(answers), dict.fromkeys(answers), master)  # type: ignore[arg-type]


def find_problems(by_node: Any, limits: expiry.ExpiryThresholds) -> list[Any]:
    return expiry.judge(by_node, limits)[0]


def inspect_master(path: Path) -> Any:
    return certificates_inspection.inspect_master_certificate(str(path), None, Clock())


def encode(*paths: Path) -> str:
    return base64.b64encode(b"".join(path.read_bytes() for path in paths)).decode()


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


@pytest.mark.parametrize(
    "name",
    [
        "kubernetes/kubelet.conf",
        "kubernetes/admin.conf",
        "kubernetes/super-admin.conf",
        "kubernetes/controller-manager.conf",
        "kubernetes/scheduler.conf",
        "salt/master-kubeconfig.conf",
        "salt/metalk8s-expand.kubeconfig",
    ],
)
def test_embedded_certificate_is_checked_and_its_key_stays_secret(host: Host, name: str) -> None:
    user = host.embed(name)
    purpose = Path(name).name

    answer = host.inspect()

    assert set(answer) == {"ca", purpose}
    assert (answer[purpose]["path"], answer[purpose]["key"]) == (str(host.etc / name), "fits")
    assert len(find_problems({"w-1": answer}, TWO_DAYS)) == 2
    assert find_problems({"w-1": answer}, NO_LIMITS) == []
    assert user["client-key-data"][40:80] not in json.dumps(answer)


@pytest.mark.parametrize(
    "name",
    [
        "kubernetes/pki/etcd/salt-master-etcd-client",
        "metalk8s/pki/backup-server/server",
        "metalk8s/pki/dex/server",
        "metalk8s/pki/nginx-ingress/control-plane-server",
        "metalk8s/pki/nginx-ingress/workload-plane-server",
    ],
)
def test_other_certificate_of_metalk8s_counts_only_on_the_bootstrap_node(
    host: Host, name: str
) -> None:
    host.authority.sign(host.etc / name, "server")

    answer = host.inspect()
    bootstrap = {**answer, "salt-api": {"path": "salt-api.crt", "seconds_left": 1e9}}

    assert len(answer) == len(find_problems({"boot": bootstrap}, TWO_DAYS)) == 2
    assert len(find_problems({"w-1": answer}, TWO_DAYS)) == 1


def test_ca_of_an_addon_needs_no_key(host: Host) -> None:
    Authority(host.etc / "metalk8s/pki/dex/ca.crt", "dex")

    answer = host.inspect()

    assert "dex-ca" in answer
    assert find_problems({"cp-1": answer}, NO_LIMITS) == []


def test_files_that_a_kubeconfig_refers_to_are_reported_once(host: Host) -> None:
    host.authority.sign(host.pki / "kubelet-client", "w-1")
    user = {"client-certificate": "pki/kubelet-client.crt", "client-key": "pki/kubelet-client.key"}
    host.write("kubernetes/kubelet.conf", user, {"certificate-authority": "pki/ca.crt"})

    assert set(host.inspect()) == {"ca", "kubelet-client"}


def test_rotated_certificate_shares_a_file_with_its_key(host: Host) -> None:
    host.authority.sign(host.scratch / "client", "w-1")
    current = host.scratch / "kubelet-client-current.pem"
    current.write_bytes(base64.b64decode(encode(*sorted(host.scratch.glob("client.*")))))
    user = dict.fromkeys(("client-certificate", "client-key"), str(current))
    host.write("kubernetes/kubelet.conf", user, {})

    entry = host.inspect()["kubelet.conf"]

    assert (entry["path"], entry["key"]) == (str(current), "fits")


def test_embedded_ca_that_differs_from_the_file_is_reported(host: Host) -> None:
    host.embed()
    Authority(host.pki / "ca.crt", "kubernetes")

    assert set(host.inspect()) == {"ca", "kubelet.conf", "kubelet.conf:ca"}


def test_key_of_another_certificate_is_a_problem(host: Host) -> None:
    host.embed(**{"client-key-data": host.embed()["client-key-data"]})

    answer = host.inspect()

    assert answer["kubelet.conf"]["key"] == "is another's"
    assert len(find_problems({"w-1": answer}, NO_LIMITS)) == 1


@pytest.mark.parametrize(
    "user",
    [
        {"client-certificate-data": "SECRET"},
        {"client-certificate-data": base64.b64encode(b"SECRET").decode()},
        {"client-certificate-data": ["SECRET"]},
        {"client-certificate": "SECRET"},
    ],
)
def test_damaged_certificate_is_a_problem_that_quotes_nothing(host: Host, user: Any) -> None:
    host.write("kubernetes/kubelet.conf", user, {})

    answer = host.inspect()

    assert set(answer["kubelet.conf"]) == {"path", "error"}
    assert "SECRET" not in json.dumps(answer)


@pytest.mark.parametrize("text", [b"", b"[SECRET", b"- SECRET", b"SECRET\xff", b"users: SECRET"])
def test_damaged_kubeconfig_is_a_problem_that_quotes_nothing(host: Host, text: bytes) -> None:
    (host.etc / "kubernetes/kubelet.conf").write_bytes(text)

    answer = host.inspect()

    assert len(find_problems({"w-1": answer}, NO_LIMITS)) == 1
    assert "SECRET" not in json.dumps(answer)


def test_masters_certificate_is_added_unless_a_node_reports_it(host: Host) -> None:
    host.embed("salt/master-kubeconfig.conf")
    master = inspect_master(host.etc / "salt/master-kubeconfig.conf")

    assert list(collect({"boot": host.inspect()}, master)) == ["boot"]
    [problem] = find_problems(collect({}, master), TWO_DAYS)
    assert (problem.code, problem.node) == ("certificate-expiring", expiry.MASTER)
    assert "docs/restrict-kubeconfig.md" in problem.text


def test_master_may_have_its_certificate_in_a_file_or_have_none(host: Host) -> None:
    host.authority.sign(host.etc / "salt/client", "master")
    host.write("salt/file.conf", {"client-certificate": "client.crt"}, {})
    host.write("salt/token.conf", {"token": "secret"}, {})

    assert inspect_master(host.etc / "salt/file.conf")["subject"] == "CN=master"
    assert inspect_master(host.etc / "salt/token.conf") is None
    assert inspect_master(host.etc / "absent") is None


@pytest.mark.parametrize("text", ["", "[]", "a: {", "{current-context: c, contexts: null}"])
def test_damaged_kubeconfig_of_the_master_is_a_problem(tmp_path: Path, text: str) -> None:
    (tmp_path / "salt.conf").write_text(text)

    [problem] = find_problems(collect({}, inspect_master(tmp_path / "salt.conf")), NO_LIMITS)

    assert problem.code == "certificates-unknown"
