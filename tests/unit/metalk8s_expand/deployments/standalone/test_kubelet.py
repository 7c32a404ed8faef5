"""Test the wait for the kubelet, and the request for its Node over real TLS with a client certificate."""

from __future__ import annotations

import json
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest

from metalk8s_expand.deployments.standalone.host import kubelet
from metalk8s_expand.deployments.standalone.host.kubelet import read_local_node
from metalk8s_expand.platform.errors import DeadlineError, UnreachableError
from tests.fakes import https_server
from tests.fakes.certificates import local_pki
from tests.fakes.clock import FakeClock

READY: dict[str, Any] = {
    "metadata": {"name": "cp-1"},
    "status": {"conditions": [{"type": "Ready", "status": "True"}]},
}


def test_ready_node_ends_the_wait(clock: FakeClock) -> None:
    answers: Iterator[Any] = iter(
        [UnreachableError("refused"), None, {"metadata": {"name": "cp-1"}}, READY]
    )

    def read(name: str) -> dict[str, Any] | None:
        assert name == "cp-1"
        answer = next(answers)
        if isinstance(answer, Exception):
            raise answer
        return answer

    kubelet.wait_until_ready("cp-1", 60, clock, read)
    assert next(answers, None) is None


@pytest.mark.parametrize(
    ("node_obj", "problem"),
    [(None, "Node cp-1 is not registered"), ({"metadata": {"name": "cp-1"}}, "never reported")],
)
def test_wait_times_out_with_the_reason(
    clock: FakeClock, node_obj: dict[str, Any] | None, problem: str
) -> None:
    begin = clock.monotonic()
    with pytest.raises(DeadlineError, match=problem) as raised:
        kubelet.wait_until_ready("cp-1", 60, clock, lambda _: node_obj)
    assert clock.monotonic() - begin == pytest.approx(60)
    assert raised.value.node == "cp-1"
    assert "journalctl --unit kubelet" in str(raised.value)


def test_unreachable_api_is_not_blamed_on_the_kubelet(clock: FakeClock) -> None:
    def read(name: str) -> None:
        raise UnreachableError("refused")

    with pytest.raises(DeadlineError) as raised:
        kubelet.wait_until_ready("cp-1", 60, clock, read)
    assert str(raised.value.hint).startswith("allow TCP 6443 from cp-1")
    assert "--unit kubelet" not in str(raised.value)


NODE = {"kind": "Node", "metadata": {"name": "cp-1"}}


class Api:
    """An API server that requires a client certificate."""

    def __init__(self, pki: Path) -> None:
        self.status, self.text = 200, json.dumps(NODE)
        self.paths: list[str] = []
        api = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                api.paths.append(self.path)
                self.send_response(api.status)
                self.end_headers()
                self.wfile.write(api.text.encode())

            def log_message(self, *_: Any) -> None: ...

        self.server = https_server.serve(pki, Handler)
        self.port = self.server.server_address[1]


@pytest.fixture
def pki(tmp_path: Path) -> Path:
    return local_pki(tmp_path, client="kubelet-client")


@pytest.fixture
def api(pki: Path) -> Iterator[Api]:
    served = Api(pki)
    yield served
    served.server.shutdown()
    served.server.server_close()


def test_node_is_requested_with_the_certificate_of_the_kubelet(api: Api, pki: Path) -> None:
    assert read_local_node("cp-1", str(pki), port=api.port) == NODE
    assert api.paths == ["/api/v1/nodes/cp-1"]


def test_missing_node_is_none(api: Api, pki: Path) -> None:
    api.status = 404
    assert read_local_node("cp-1", str(pki), port=api.port) is None


@pytest.mark.parametrize(
    ("status", "text", "shown"),
    [
        (403, '{"message": "no\\u001b[31m"}', r"with 403"),
        (200, "[]", "with 200"),
        (200, "not JSON", "does not respond"),
    ],
)
def test_response_without_a_node_is_unreachable(
    api: Api, pki: Path, status: int, text: str, shown: str
) -> None:
    api.status, api.text = status, text
    with pytest.raises(UnreachableError, match=shown):
        read_local_node("cp-1", str(pki), port=api.port)


def test_host_without_certificates_is_unreachable(api: Api, tmp_path: Path) -> None:
    with pytest.raises(UnreachableError, match="does not respond"):
        read_local_node("cp-1", str(tmp_path / "nowhere"), port=api.port)
