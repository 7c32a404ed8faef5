"""Tests of the Kubernetes API client with a local HTTP server and the official client's pool."""

from __future__ import annotations

import contextlib
import gc
import http.client
import json
import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import mock
import pytest
import urllib3

from metalk8s_expand.platform.errors import ConflictError, UnreachableError
from metalk8s_expand.platform.kubernetes import api as kubernetes_api
from metalk8s_expand.platform.kubernetes import retries
from metalk8s_expand.platform.kubernetes.api import PAGE_SIZE
from metalk8s_expand.platform.kubernetes.client import Kube, explain_forbidden
from metalk8s_expand.platform.kubernetes.objects import FIELD_MANAGER
from metalk8s_expand.runs.locking import rules
from tests.fakes.clock import FakeClock
from tests.ports import free_port
from tests.timing import GENEROUS_S, does_not_hang

pytestmark = pytest.mark.heavy


@dataclass
class Request:
    method: str
    path: str
    query: dict[str, str]
    body: Any
    headers: dict[str, str]


@dataclass
class Api:
    """A fake API that records requests.

    A function of the request returns (status, body) or (status, body, headers).
    """

    respond: Callable[[Request], tuple[Any, ...]] = lambda request: (200, {})
    requests: list[Request] = field(default_factory=list)
    url: str = ""


@pytest.fixture
def api() -> Iterator[Api]:
    fake_api = Api()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            parts = urlsplit(self.path)
            text = self.rfile.read(int(self.headers.get("Content-Length") or 0))
            query = {key: values[0] for key, values in parse_qs(parts.query).items()}
            request = Request(
                self.command,
                parts.path,
                query,
                json.loads(text) if text else None,
                dict(self.headers),
            )
            fake_api.requests.append(request)
            status, body, *headers = fake_api.respond(request)
            data = body.encode() if isinstance(body, str) else json.dumps(body).encode()
            self.send_response(status)
            for key, value in {
                **(headers[0] if headers else {}),
                "Content-Length": str(len(data)),
            }.items():
                self.send_header(key, value)
            self.end_headers()
            self.wfile.write(data)

        do_POST = do_PATCH = do_DELETE = do_GET

        def log_message(self, *_: Any) -> None: ...

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    fake_api.url = f"http://127.0.0.1:{server.server_address[1]}"
    threading.Thread(
        target=server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True
    ).start()
    yield fake_api
    server.shutdown()
    server.server_close()


def kubeconfig(path: Path, url: str, token: str = "t") -> str:
    config = {
        "apiVersion": "v1", "kind": "Config", "current-context": "c",
        "clusters": [{"name": "c", "cluster": {"server": url}}],
        "users": [{"name": "u", "user": {"token": token}}],
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
    }  # fmt: skip
    path.write_text(json.dumps(config))
    return str(path)


@pytest.fixture
def kube(api: Api, tmp_path: Path) -> Kube:
    return Kube.from_kubeconfig(kubeconfig(tmp_path / "kubeconfig", api.url), timeout=GENEROUS_S)


@pytest.fixture
def short_waits() -> Iterator[None]:
    with mock.patch.object(retries, "MAX_BACKOFF_S", 0.01):
        yield


def test_node_is_read(api: Api, kube: Kube) -> None:
    api.respond = lambda request: (200, {"metadata": {"name": "w-1"}, "unknown": {"kept": True}})
    assert kube.node("w-1") == {"metadata": {"name": "w-1"}, "unknown": {"kept": True}}
    [request] = api.requests
    assert (request.method, request.path, request.query, request.body) == (
        "GET",
        "/api/v1/nodes/w-1",
        {},
        None,
    )
    assert request.headers["authorization"] == "Bearer t"


def test_list_follows_pagination(api: Api, kube: Kube) -> None:
    pages = {"": ([1, 2], "p2"), "p2": ([3], "p3 &="), "p3 &=": ([4], "")}

    def respond(request: Request) -> tuple[Any, ...]:
        items, token = pages[request.query.get("continue", "")]
        return 200, {"items": [{"n": item} for item in items], "metadata": {"continue": token}}

    api.respond = respond
    assert [item["n"] for item in kube.nodes("a=b,c")] == [1, 2, 3, 4]
    assert [request.query["limit"] for request in api.requests] == [str(PAGE_SIZE)] * 3
    assert {request.query["labelSelector"] for request in api.requests} == {"a=b,c"}


def test_garbage_collection_resumes_after_a_failed_list(api: Api, kube: Kube) -> None:
    states = []
    api.respond = lambda request: states.append(gc.isenabled()) or (200, "not JSON")

    with pytest.raises(UnreachableError):
        kube.nodes()

    assert (states, gc.isenabled()) == ([False], True)


def test_list_restarts_when_continue_token_expires(api: Api, kube: Kube) -> None:
    def respond(request: Request) -> tuple[Any, ...]:
        if "continue" not in request.query:
            return 200, {"items": [{"n": 1}], "metadata": {"continue": "p2"}}
        if len(api.requests) < 2 * kubernetes_api.MAX_LIST_ATTEMPTS:
            return 410, {"message": "The provided continue parameter is too old"}
        return 200, {"items": [{"n": 2}]}

    api.respond = respond
    assert [item["n"] for item in kube.nodes()] == [1, 2]
    assert len(api.requests) == 2 * kubernetes_api.MAX_LIST_ATTEMPTS


def test_list_restarts_are_limited(api: Api, kube: Kube) -> None:
    api.respond = lambda request: (
        (410, {"message": "too old"}) if "continue" in request.query else (200, endless)
    )
    endless = {"items": [], "metadata": {"continue": "p2"}}
    with pytest.raises(UnreachableError, match="returned status 410: too old"):
        kube.nodes()
    assert len(api.requests) == 2 * kubernetes_api.MAX_LIST_ATTEMPTS


CORDON = {"f:spec": {"f:unschedulable": {}, "f:taints": {}}, "f:metadata": {}}
# Between the attempts of a read.
PAUSES_S = 6
MANAGERS = [
    {"manager": "a", "fieldsV1": {"f:spec": {}}},
    {"manager": "b", "fieldsV1": CORDON, "time": "2026-03-04T05:06:07Z", "operation": "Update"},
    {"manager": "c"},
]
IMAGES = {"images": [{"names": ["i"]}], "nodeInfo": {"kubeletVersion": "v1"}}


def test_unused_node_fields_are_dropped(api: Api, kube: Kube) -> None:
    """Field managers and images are most of a Node; only who cordoned it, and when, is used."""
    plain = {"metadata": {"name": "w-1", "managedFields": MANAGERS}, "spec": {}, "status": IMAGES}
    cordoned = {"metadata": {"managedFields": MANAGERS}, "spec": {"unschedulable": True}}
    slim = [
        {"metadata": {"name": "w-1"}, "spec": {}, "status": {"nodeInfo": {"kubeletVersion": "v1"}}},
        {
            "metadata": {
                "managedFields": [
                    {
                        "manager": "b",
                        "time": "2026-03-04T05:06:07Z",
                        "fieldsV1": {"f:spec": {"f:unschedulable": {}}},
                    }
                ]
            },
            "spec": {"unschedulable": True},
        },
        {"metadata": None, "spec": None, "status": None},
    ]
    items = [plain, cordoned, {"metadata": None, "spec": None, "status": None}]
    api.respond = lambda request: (200, {"items": items})
    assert kube.nodes() == slim
    for item, expected in zip(items, slim, strict=True):
        api.respond = lambda request, item=item: (200, item)
        assert kube.node("w-1") == expected


def test_cordoned_nodes_are_picked_by_the_api(api: Api, kube: Kube) -> None:
    api.respond = lambda request: (
        200,
        {"items": [{"metadata": {"name": "w-1"}, "spec": {"unschedulable": True}}]},
    )
    assert [item["metadata"]["name"] for item in kube.cordoned_nodes()] == ["w-1"]
    assert api.requests[-1].query["fieldSelector"] == "spec.unschedulable=true"


def test_connection_pool_holds_one_connection_per_thread(api: Api, kube: Kube) -> None:
    """Connections beyond the pool's size would be opened again for every request."""
    assert kube._pool.pool.maxsize == kubernetes_api.MAX_CONNECTIONS == 16


def test_api_url_may_have_path_prefix(api: Api, tmp_path: Path) -> None:
    Kube.from_kubeconfig(
        kubeconfig(tmp_path / "k", f"{api.url}/clusters/one/"), timeout=GENEROUS_S
    ).node("w-1")
    assert [request.path for request in api.requests] == ["/clusters/one/api/v1/nodes/w-1"]


@pytest.mark.parametrize("page", [{}, {"items": None}, {"items": [], "metadata": None}])
def test_an_empty_collection(api: Api, kube: Kube, page: dict[str, Any]) -> None:
    api.respond = lambda request: (200, page)
    assert kube.nodes() == []
    assert len(api.requests) == 1


def test_missing_object_is_none(api: Api, kube: Kube) -> None:
    api.respond = lambda request: (404, {"kind": "Status", "message": "not found"})
    assert kube.node("w-1") is None
    assert kube.deployment("kube-system", "coredns") is None
    assert kube.nodes() == []


@pytest.mark.parametrize("status", [409, 422])
def test_409_raises_conflict_error(api: Api, kube: Kube, status: int) -> None:
    api.respond = lambda request: (
        status,
        {"kind": "Status", "message": "the object has been modified"},
    )
    with pytest.raises(ConflictError, match="the object has been modified"):
        kube.merge_patch_node("w-1", {})
    assert len(api.requests) == 1, "a write is never repeated"


@pytest.mark.parametrize(
    ("status", "body", "words"),
    [
        (401, {"message": "Unauthorized"}, "401: Unauthorized"),
        (403, {"message": 'User "a" cannot get nodes'}, '403: User "a" cannot get nodes'),
        (500, "a panic", "500: a panic"),
        (503, [], "503"),
        (504, "", "504"),
    ],
)
def test_error_includes_status_and_reason(
    api: Api, kube: Kube, short_waits: None, status: int, body: Any, words: str
) -> None:
    api.respond = lambda request: (status, body)
    with pytest.raises(UnreachableError, match=words) as error:
        kube.node("w-1")
    assert error.value.hint


@pytest.mark.parametrize(
    ("status", "passes"),
    [
        (400, False),
        (401, False),
        (403, False),
        (413, False),
        (422, False),
        (500, True),
        (504, True),
    ],
)
def test_only_transient_errors_are_retryable(
    api: Api, kube: Kube, status: int, passes: bool
) -> None:
    api.respond = lambda request: (status, {"message": "no"})
    with pytest.raises(UnreachableError) as error:
        kube.create_node({})
    assert error.value.retry is passes
    assert error.value.as_dict()["retry"] is passes


def test_403_is_retryable_if_request_succeeded_before(api: Api, kube: Kube) -> None:
    """A starting API server rejects every request until it has loaded the RBAC roles."""
    assert kube.node("w-1") == {}
    api.respond = lambda request: (403, {"message": "nodes is forbidden"})
    for name, passes in (("w-1", True), ("w-2", False)):
        with pytest.raises(UnreachableError) as error:
            kube.node(name)
        assert error.value.retry is passes


@pytest.mark.parametrize(
    ("field", "kind"), [("metadata.uid", ConflictError), ("spec.taints[0].key", UnreachableError)]
)
def test_patch_for_another_object_is_a_conflict_and_an_invalid_one_is_not(
    api: Api, kube: Kube, field: str, kind: type[Exception]
) -> None:
    causes = {"causes": [{"reason": "FieldValueInvalid", "field": field}]}
    api.respond = lambda request: (422, {"message": "is invalid", "details": causes})
    with pytest.raises(kind, match="is invalid"):
        kube.merge_patch_node("w-1", {})


def test_non_json_response_raises_unreachable_error(api: Api, kube: Kube) -> None:
    api.respond = lambda request: (200, "<html>\x1b[2J")
    with pytest.raises(UnreachableError, match="returned invalid JSON: <html>") as error:
        kube.node("w-1")
    assert "\x1b" not in str(error.value)


@pytest.fixture
def silent_api(tmp_path: Path, silent_port: int, clock: FakeClock) -> Iterator[str]:
    """Yield the kubeconfig of a server that never responds.

    The client's read timeouts and retry pauses advance ``clock`` and take no real time.
    """

    def time_out(connection: http.client.HTTPConnection) -> None:
        clock.sleep(connection.sock.gettimeout())
        raise TimeoutError("timed out")

    with (
        mock.patch.object(http.client.HTTPConnection, "getresponse", time_out),
        mock.patch.object(retries, "time", clock),
        mock.patch("urllib3.util.retry.time", clock),
    ):
        yield kubeconfig(tmp_path / "k", f"http://127.0.0.1:{silent_port}")


def test_unresponsive_server_times_out_before_lock_expires(
    silent_api: str, clock: FakeClock
) -> None:
    started = clock.monotonic()
    with pytest.raises(UnreachableError, match="did not respond to"):
        Kube.from_kubeconfig(silent_api).nodes()
    assert 0 < clock.monotonic() - started < rules.SAFE_DURATION_FRACTION * rules.DURATION_S


def busy(times: int, status: int, *headers: dict[str, str]) -> Callable[[Request], tuple[Any, ...]]:
    """Return the responses of a server that is busy for the first requests."""
    refusals = iter([(status, {"message": "slow down"}, *headers)] * times)
    return lambda request: next(refusals, (200, {"metadata": {"name": "w-1"}}))


@pytest.mark.parametrize("headers", [(), ({"Retry-After": "1"},), ({"Retry-After": "3600"},)])
@pytest.mark.parametrize("status", [429, 503])
def test_read_is_repeated_while_server_is_busy(
    api: Api, kube: Kube, short_waits: None, status: int, headers: Any
) -> None:
    api.respond = busy(2, status, *headers)
    assert kube.node("w-1") == {"metadata": {"name": "w-1"}}
    assert len(api.requests) == 3


@pytest.mark.parametrize("status", [429, 503])
def test_write_is_retried_only_with_retry_after(
    api: Api, kube: Kube, short_waits: None, status: int
) -> None:
    api.respond = busy(2, status, {"Retry-After": "1"})
    assert kube.create_node({"a": 1}) == {"metadata": {"name": "w-1"}}
    assert len(api.requests) == 3
    api.requests.clear()
    api.respond = busy(2, status)
    with pytest.raises(UnreachableError, match=f"{status}: slow down"):
        kube.create_node({"a": 1})
    assert len(api.requests) == 1


def test_last_response_of_busy_server_is_reported(api: Api, kube: Kube, short_waits: None) -> None:
    api.respond = lambda request: (429, {"message": "slow down"}, {"Retry-After": "1"})
    with pytest.raises(UnreachableError, match="returned status 429: slow down"):
        kube.node("w-1")
    assert len(api.requests) == 1 + retries.MAX_BUSY_RETRIES


def test_debug_log_shows_requests_and_retries_but_no_bodies(
    api: Api, kube: Kube, short_waits: None, caplog: pytest.LogCaptureFixture
) -> None:
    api.respond = busy(1, 429, {"Retry-After": "1"})

    with caplog.at_level("DEBUG", logger="metalk8s_expand"):
        kube.create_node({"data": "top-secret"})

    assert "retrying POST /api/v1/nodes after 429" in caplog.text
    assert "POST /api/v1/nodes: 200 in" in caplog.text
    assert "top-secret" not in caplog.text


def test_proxy_of_environment_is_not_used_for_the_api(
    api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{free_port()}")
    api.respond = lambda request: (200, {"metadata": {"name": "w-1"}})
    kube = Kube.from_kubeconfig(kubeconfig(tmp_path / "kubeconfig", api.url), timeout=GENEROUS_S)
    assert kube.node("w-1") == {"metadata": {"name": "w-1"}}


def test_proxy_of_kubeconfig_is_used(api: Api, tmp_path: Path) -> None:
    path = tmp_path / "kubeconfig"
    kubeconfig(path, "http://192.0.2.1")
    config = json.loads(path.read_text())
    config["clusters"][0]["cluster"]["proxy-url"] = api.url
    path.write_text(json.dumps(config))
    api.respond = lambda request: (200, {"metadata": {"name": "w-1"}})
    assert Kube.from_kubeconfig(str(path), timeout=GENEROUS_S).node("w-1") is not None


@mock.patch.object(retries, "BACKOFF_FACTOR_S", 0.01)
def test_proxy_error_omits_proxy_password(tmp_path: Path) -> None:
    path, port = tmp_path / "kubeconfig", free_port()
    kubeconfig(path, "https://192.0.2.1:6443")
    config = json.loads(path.read_text())
    config["clusters"][0]["cluster"]["proxy-url"] = f"http://me:hunter2@127.0.0.1:{port}"
    path.write_text(json.dumps(config))
    kube = Kube.from_kubeconfig(str(path), timeout=GENEROUS_S)
    with pytest.raises(UnreachableError) as caught:
        kube.get_text("/readyz")
    assert f"contacted through the proxy http://127.0.0.1:{port}," in caught.value.message
    assert "proxy-url" in str(caught.value.hint)
    assert "hunter2" not in str(caught.value)


def test_socks_proxy_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "kubeconfig"
    kubeconfig(path, "https://192.0.2.1:6443")
    config = json.loads(path.read_text())
    config["clusters"][0]["cluster"]["proxy-url"] = "socks5://me:hunter2@127.0.0.1:1"
    path.write_text(json.dumps(config))
    with pytest.raises(UnreachableError) as caught:
        Kube.from_kubeconfig(str(path))
    assert caught.value.code == "kubeconfig-unreadable"
    assert "hunter2" not in str(caught.value)


def test_blocked_eviction_is_not_repeated(api: Api, kube: Kube) -> None:
    api.respond = lambda request: (429, {"message": "the budget web"}, {"Retry-After": "10"})
    assert kube.request_status("POST", "/api/v1/namespaces/ns/pods/p/eviction", {}) == (
        429,
        "the budget web",
    )
    assert len(api.requests) == 1


def test_health_endpoint_is_not_repeated(api: Api, kube: Kube) -> None:
    api.respond = lambda request: (503, "etcd failed", {"Retry-After": "1"})
    assert kube.get_text("/readyz") == (503, "etcd failed")
    assert len(api.requests) == 1


def test_writes(api: Api, kube: Kube) -> None:
    api.respond = lambda request: (200, request.body if isinstance(request.body, dict) else {})
    assert kube.create_node({"a": 1}) == {"a": 1}
    kube.merge_patch_node("w-1", {"metadata": {"labels": {"x": None}}})
    kube.json_patch_node("w-1", [{"op": "test", "path": "/spec/taints", "value": None}])
    seen = [
        (request.method, request.path, request.query, request.headers["Content-Type"])
        for request in api.requests
    ]
    ours = {"fieldManager": FIELD_MANAGER}
    assert seen == [
        ("POST", "/api/v1/nodes", ours, "application/json"),
        ("PATCH", "/api/v1/nodes/w-1", ours, "application/merge-patch+json"),
        ("PATCH", "/api/v1/nodes/w-1", ours, "application/json-patch+json"),
    ]
    assert api.requests[1].body == {"metadata": {"labels": {"x": None}}}
    assert api.requests[2].body == [{"op": "test", "path": "/spec/taints", "value": None}]


def test_config_maps(api: Api, kube: Kube) -> None:
    api.respond = lambda request: (
        (404, {}) if request.method == "GET" else (200, {"metadata": {"name": "c"}})
    )
    assert kube.config_map("kube-system", "c") is None
    assert kube.create_config_map("kube-system", {"data": {}}) == {"metadata": {"name": "c"}}
    assert kube.json_patch_config_map("kube-system", "c", [{"op": "remove", "path": "/data/a"}])
    assert kube.delete_config_map("kube-system", "c")
    seen = [(request.method, request.path, request.body) for request in api.requests]
    assert seen == [
        ("GET", "/api/v1/namespaces/kube-system/configmaps/c", None),
        ("POST", "/api/v1/namespaces/kube-system/configmaps", {"data": {}}),
        (
            "PATCH",
            "/api/v1/namespaces/kube-system/configmaps/c",
            [{"op": "remove", "path": "/data/a"}],
        ),
        ("DELETE", "/api/v1/namespaces/kube-system/configmaps/c", None),
    ]


def test_reads_of_other_kinds(api: Api, kube: Kube) -> None:
    kube.list_system_pods("w-1")
    kube.kubernetes_endpoints()
    assert [(request.path, request.query) for request in api.requests] == [
        (
            "/api/v1/namespaces/kube-system/pods",
            {"fieldSelector": "spec.nodeName=w-1", "limit": "500"},
        ),
        (
            "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
            {"labelSelector": "kubernetes.io/service-name=kubernetes", "limit": "500"},
        ),
    ]


@pytest.mark.parametrize("status", [200, 500])
def test_health_is_status_and_text(api: Api, kube: Kube, status: int) -> None:
    api.respond = lambda request: (status, "[-]etcd failed")
    assert kube.get_text("/readyz") == (status, "[-]etcd failed")


@mock.patch.object(retries, "BACKOFF_FACTOR_S", 0.01)
def test_closed_port_is_unreachable(tmp_path: Path) -> None:
    path = kubeconfig(tmp_path / "k", f"http://127.0.0.1:{free_port()}")
    with pytest.raises(UnreachableError, match="did not respond to GET /api/v1/nodes/w-1") as error:
        Kube.from_kubeconfig(path, timeout=GENEROUS_S).node("w-1")
    assert f"(kubeconfig {path})" in error.value.message
    assert error.value.cause == "connection-refused"


def test_a_read_that_is_cut_off_once_is_repeated(tmp_path: Path) -> None:
    """An API server that restarts closes connections without responding."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve() -> None:
            server.accept()[0].close()
            connection = server.accept()[0]
            connection.recv(65536)
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
            connection.close()

        threading.Thread(target=serve, daemon=True).start()
        url = f"http://127.0.0.1:{server.getsockname()[1]}"
        assert (
            Kube.from_kubeconfig(kubeconfig(tmp_path / "k", url), timeout=GENEROUS_S).node("w-1")
            == {}
        )


@pytest.mark.parametrize("method", ["POST", "PATCH", "DELETE"])
def test_a_write_that_is_cut_off_is_not_repeated(tmp_path: Path, method: str) -> None:
    """The result of the write is unknown."""
    seen = []
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve() -> None:
            # Until the test has closed the server.
            with contextlib.suppress(OSError):
                while True:
                    connection = server.accept()[0]
                    seen.append(connection.recv(65536))
                    connection.close()

        threading.Thread(target=serve, daemon=True).start()
        kube = Kube.from_kubeconfig(
            kubeconfig(tmp_path / "k", f"http://127.0.0.1:{server.getsockname()[1]}"),
            timeout=GENEROUS_S,
        )
        with pytest.raises(UnreachableError, match=f"did not respond to {method}"):
            kube.request(method, "/api/v1/nodes", {"a": 1})
        assert len(seen) == 1


@pytest.mark.parametrize(
    ("method", "at_most"), [("GET", 1 + retries.MAX_CONNECTION_RETRIES), ("POST", 1)]
)
def test_unresponsive_api_fails_within_timeout(
    silent_api: str, clock: FakeClock, method: str, at_most: int
) -> None:
    kube = Kube.from_kubeconfig(silent_api, timeout=1.0)
    started = clock.monotonic()
    with pytest.raises(UnreachableError, match=r"did not respond to"):
        kube.request(method, "/api/v1/nodes/w-1")
    pauses = PAUSES_S if at_most > 1 else 0
    assert 1.0 <= clock.monotonic() - started <= at_most * 1.0 + pauses


def test_request_to_unresponsive_api_times_out(tmp_path: Path, silent_port: int) -> None:
    path = kubeconfig(tmp_path / "k", f"http://127.0.0.1:{silent_port}")
    with does_not_hang(), pytest.raises(UnreachableError, match=r"did not respond to"):
        Kube.from_kubeconfig(path, timeout=0.1).request("POST", "/api/v1/nodes/w-1")


@pytest.mark.parametrize("content", [None, "", "{", "[]", "{}"])
def test_a_kubeconfig_that_cannot_be_used(tmp_path: Path, content: str | None) -> None:
    path = tmp_path / "kubeconfig"
    if content is not None:
        path.write_text(content)
    with pytest.raises(UnreachableError, match="cannot read the kubeconfig") as error:
        Kube.from_kubeconfig(str(path))
    assert "metalk8s_expand:kubeconfig" in str(error.value.hint)


@pytest.mark.parametrize("status", [201, 404, 409, 429, 500])
def test_raw_status_and_reason_are_returned(api: Api, kube: Kube, status: int) -> None:
    api.respond = lambda request: (status, {"message": "why"})
    assert kube.request_status(
        "POST", "/api/v1/namespaces/ns/pods/p/eviction", {"kind": "Eviction"}
    ) == (
        status,
        "why",
    )
    assert len(api.requests) == 1, "a write is never repeated by itself"


@pytest.mark.parametrize(
    ("status", "message", "cause", "words"),
    [
        (401, "Unauthorized", "unauthorized", "troubleshoot.md"),
        (403, 'User "system:anonymous" cannot create nodes', "forbidden", "troubleshoot.md"),
        (403, 'User "metalk8s-expand" cannot create nodes', "forbidden", "apply -f expand-rbac"),
        (403, 'User "alice" cannot create nodes', "forbidden", "bind the user alice"),
        (403, 'admission webhook "a.example" denied the request', "forbidden", "message"),
        (400, 'admission webhook "a.example" denied the request', "admission-denied", "exempt"),
        (500, "etcdserver: mvcc: database space exceeded", "etcd-out-of-space", "NOSPACE"),
        (500, "etcdserver: request timed out", "server-error", "crictl"),
        (429, "Too many requests", "too-many-requests", "wait"),
        (422, '403 User "alice" cannot be a label', "request-rejected", "message"),
    ],
)
def test_cause_follows_the_response(
    api: Api, kube: Kube, status: int, message: str, cause: str, words: str
) -> None:
    api.respond = lambda request: (status, {"message": message})
    with pytest.raises(UnreachableError, match=message) as error:
        explain_forbidden("create Nodes", lambda: kube.create_node({"metadata": {"name": "w-1"}}))
    assert error.value.cause == cause
    assert words in str(error.value.hint)


@pytest.mark.parametrize(
    ("server", "message", "cause", "words"),
    [
        ("127.0.0.1:7443", "[Errno 111] Connection refused", "connection-refused", "apiserver-proxy"),
        ("127.0.0.1:7443", "Connection aborted.", "connection-closed", "crictl"),
        ("192.0.2.1:6443", "[Errno 111] Connection refused", "connection-refused", "crictl"),
        ("192.0.2.1:6443", "[Errno 113] No route to host", "no-route", "firewall"),
        ("192.0.2.1:6443", "Read timed out. (read timeout=1)", "time-out", "crictl"),
        ("api.invalid", "[Errno -2] Name or service not known", "name-does-not-resolve", "DNS"),
    ],
)  # fmt: skip
def test_cause_follows_the_connection_error(
    server: str, message: str, cause: str, words: str
) -> None:
    pool = mock.Mock(proxy=None, **{"urlopen.side_effect": urllib3.exceptions.HTTPError(message)})
    with pytest.raises(UnreachableError) as error:
        Kube(f"https://{server}", pool, {}, 1).node("w-1")
    assert error.value.cause == cause
    assert words in str(error.value.hint)
