"""Test the etcd client over TLS with client certificates: responses, rejections and timeouts."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import mock
import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.client import Credentials, Etcd
from metalk8s_expand.cluster.etcd.members import Alarm
from metalk8s_expand.platform import documentation
from metalk8s_expand.platform.errors import ConflictError, UnreachableError
from tests.fakes import https_server
from tests.fakes.certificates import certificate_builder, distinguished_name, write_pair
from tests.ports import free_port
from tests.timing import GENEROUS_S

pytestmark = pytest.mark.heavy

Responder = Callable[[str, dict[str, Any]], tuple[int, Any]]


class Member:
    """The gateway of one member. Tests replace ``respond`` to script its responses."""

    def __init__(self, pki: Path, name: str) -> None:
        self.name = name
        self.requests: list[tuple[str, dict[str, Any]]] = []
        self.respond: Responder = lambda path, body: (200, {})
        member = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                member.requests.append((self.path, body))
                status, value = member.respond(self.path, body)
                text = (value if isinstance(value, str) else json.dumps(value)).encode()
                self.send_response(status)
                self.send_header("Content-Length", str(len(text)))
                self.end_headers()
                self.wfile.write(text)

            def log_message(self, *_: Any) -> None: ...

        self.server = https_server.serve(pki, Handler)
        self.url = f"https://127.0.0.1:{self.server.server_address[1]}"

    def __enter__(self) -> Member:
        return self

    def __exit__(self, *_: object) -> None:
        self.server.shutdown()
        self.server.server_close()


@pytest.fixture
def member(pki: Path) -> Iterator[Callable[[str], Member]]:
    with ExitStack() as stack:
        yield lambda name: stack.enter_context(Member(pki, name))


@pytest.fixture
def client(pki: Path) -> Callable[..., Etcd]:
    credentials = Credentials(str(pki / "ca.crt"), str(pki / "client.crt"), str(pki / "client.key"))
    return lambda *urls: Etcd(urls, credentials, timeout=GENEROUS_S)


KEYS = st.sampled_from(
    [
        "header", "members", "ID", "name", "peerURLs", "clientURLs", "isLearner", "cluster_id",
        "errors", "leader", "dbSize", "raftIndex", "raftAppliedIndex",
    ]
)  # fmt: skip
HEADER = {"cluster_id": "7", "raft_term": "2"}
ALARM = "memberID:2 alarm:NOSPACE "
STATUS = {"header": HEADER, "leader": "1", "raftIndex": "5000", "raftAppliedIndex": "4999"}


def listed(number: int, url: str | None, **more: Any) -> dict[str, Any]:
    urls = {"clientURLs": [url]} if url else {}
    return {
        "ID": str(number),
        "name": f"m{number}",
        "peerURLs": [f"https://192.0.2.{number}:2380"],
        **urls,
        **more,
    }


def serve(server: Member, members: list[dict[str, Any]], **status: Any) -> None:
    answers = {
        "/v3/cluster/member/list": {"header": HEADER, "members": members},
        "/v3/maintenance/status": {**STATUS, **status},
    }
    server.respond = lambda path, body: (200, answers[path])


def test_members_include_their_own_status(member: Any, client: Any) -> None:
    one, two = member("m1"), member("m2")
    everyone = [
        listed(1, one.url),
        listed(2, two.url, isLearner=True),
        listed(3, f"https://127.0.0.1:{free_port()}"),
        {"ID": str(2**63), "peerURLs": ["https://192.0.2.4:2380"], "isLearner": True},
    ]
    serve(one, everyone)
    serve(two, everyone, isLearner=True, errors=["raft: stopped", ALARM])
    first, second, third, fourth = client(one.url).members()
    assert (first.id, first.name, first.peer_urls) == (1, "m1", ("https://192.0.2.1:2380",))
    assert (first.healthy, first.learner, first.cluster_id) == (True, False, 7)
    assert (first.raft_index, first.applied_index, first.error) == (5000, 4999, None)
    assert (second.healthy, second.learner, second.error) == (False, True, "raft: stopped")
    assert second.alarms == (Alarm(2, "NOSPACE"),)
    assert third.healthy is None
    assert "does not answer" in str(third.error)
    assert (third.cluster_id, third.raft_index) == (None, None)
    assert (fourth.id, fourth.name, fourth.learner, fourth.healthy) == (2**63, "", True, None)
    assert "not started" in str(fourth.error)
    assert one.requests[0] == ("/v3/cluster/member/list", {"linearizable": False})


def test_a_voter_that_lists_other_members_is_ill(member: Any, client: Any) -> None:
    one, two = member("m1"), member("m2")
    everyone = [listed(1, one.url), listed(2, two.url)]
    serve(one, everyone)
    serve(two, [*everyone, listed(3, None)])
    first, second = client(one.url).members()
    assert first.healthy is True
    assert second.healthy is False
    assert "member list differs" in str(second.error)


def test_a_member_without_a_leader_is_ill(member: Any, client: Any) -> None:
    one = member("m1")
    serve(one, [listed(1, one.url)], leader="0")
    [observed] = client(one.url).members()
    assert (observed.healthy, observed.error) == (False, "it has no leader")


def test_zeros_are_left_out_by_the_gateway(member: Any, client: Any) -> None:
    one = member("m1")
    one.respond = lambda path, body: (
        200,
        {"header": HEADER, "members": [listed(1, one.url)]}
        if "list" in path
        else {"header": HEADER},
    )
    [observed] = client(one.url).members()
    assert (observed.healthy, observed.raft_index, observed.applied_index) == (False, 0, 0)


def test_learner_that_rejects_the_member_list_is_skipped(member: Any, client: Any) -> None:
    learner, voter = member("learner"), member("voter")
    learner.respond = lambda path, body: (
        503,
        {"code": 14, "message": "etcdserver: rpc not supported for learner"},
    )
    serve(voter, [listed(1, voter.url)])
    assert [observed.name for observed in client(learner.url, voter.url).members()] == ["m1"]


def test_unresponsive_endpoint_is_skipped(member: Any, client: Any) -> None:
    voter = member("voter")
    serve(voter, [listed(1, voter.url)])
    assert len(client(f"https://127.0.0.1:{free_port()}", voter.url).members()) == 1


def test_changes(member: Any, client: Any) -> None:
    one = member("m1")
    one.respond = lambda path, body: (200, {"member": {"ID": str(2**64 - 1)}})
    etcd = client(one.url)
    assert etcd.add_learner("https://192.0.2.9:2380") == 2**64 - 1
    etcd.promote(9)
    etcd.remove(9)
    assert one.requests == [
        ("/v3/cluster/member/add", {"peerURLs": ["https://192.0.2.9:2380"], "isLearner": True}),
        ("/v3/cluster/member/promote", {"ID": "9"}),
        ("/v3/cluster/member/remove", {"ID": "9"}),
    ]


REFUSALS = [
    (
        400,
        {"code": 9, "message": "etcdserver: unhealthy cluster"},
        ConflictError,
        "unhealthy cluster",
    ),
    (
        404,
        {"code": 5, "message": "etcdserver: member not found"},
        ConflictError,
        "member not found",
    ),
    (412, {"code": 9, "message": "can only promote a learner"}, ConflictError, "can only promote"),
    (400, {"error": "x"}, ConflictError, "error"),
    (
        503,
        {"code": 14, "message": "etcdserver: leader changed"},
        UnreachableError,
        "leader changed",
    ),
    (
        504,
        {"code": 4, "message": "context deadline exceeded"},
        UnreachableError,
        "deadline exceeded",
    ),
    (200, [], UnreachableError, "cannot serve"),
    (502, "[]", UnreachableError, "cannot serve"),
]


@pytest.mark.parametrize(("status", "body", "error", "words"), REFUSALS)
def test_error_responses_are_classified(
    member: Any, client: Any, status: int, body: Any, error: type[Exception], words: str
) -> None:
    one = member("m1")
    one.respond = lambda path, value: (status, body)
    with pytest.raises(error, match=words):
        client(one.url).promote(9)


def test_rejected_request_is_sent_to_the_next_endpoint(member: Any, client: Any) -> None:
    """In etcd 3.6, a learner rejects with the same code as a voter, so the next member is tried."""
    one, two = member("m1"), member("m2")
    one.respond = lambda path, value: (
        400,
        {"code": 9, "message": "etcdserver: rpc not supported for learner"},
    )
    two.respond = lambda path, value: (200, {})
    client(one.url, two.url).remove(9)
    assert [path for path, _ in two.requests] == ["/v3/cluster/member/remove"]


def test_rejection_by_all_endpoints_is_a_conflict(member: Any, client: Any) -> None:
    one, two = member("m1"), member("m2")
    one.respond = lambda path, value: (400, {"code": 9, "message": "first"})
    two.respond = lambda path, value: (400, {"code": 9, "message": "second"})
    with pytest.raises(ConflictError) as error:
        client(one.url, two.url).remove(9)
    assert "first" in error.value.message
    assert "second" in error.value.message


def test_unresponsive_endpoints_are_unreachable(client: Any) -> None:
    first, second = free_port(), free_port()
    with pytest.raises(UnreachableError) as error:
        client(f"https://127.0.0.1:{first}", f"https://127.0.0.1:{second}").members()
    assert f":{first}" in error.value.message
    assert f":{second}" in error.value.message
    assert "crictl ps" in str(error.value.hint)
    assert error.value.log


def test_missing_endpoints_are_unreachable(client: Any) -> None:
    with pytest.raises(UnreachableError, match="no endpoint is known") as error:
        client().members()
    assert "kubectl get nodes" in str(error.value.hint)


def test_unresponsive_member_fails_within_the_timeout(pki: Path, silent_port: int) -> None:
    credentials = Credentials(str(pki / "ca.crt"), str(pki / "client.crt"), str(pki / "client.key"))
    with pytest.raises(UnreachableError, match="timed out"):
        Etcd([f"https://127.0.0.1:{silent_port}"], credentials, timeout=0.3).members()


def test_a_server_of_another_authority_is_not_trusted(
    member: Any, pki: Path, tmp_path: Path
) -> None:
    one = member("m1")
    key = ec.generate_private_key(ec.SECP256R1())
    name = distinguished_name("another-ca")
    write_pair(tmp_path, "ca", key, certificate_builder(name, name, key).sign(key, hashes.SHA256()))
    credentials = Credentials(
        str(tmp_path / "ca.crt"), str(pki / "client.crt"), str(pki / "client.key")
    )
    with pytest.raises(UnreachableError, match="CERTIFICATE_VERIFY_FAILED") as error:
        Etcd([one.url], credentials).members()
    assert f"{credentials.ca} is the CA of this etcd" in str(error.value.hint)
    assert one.requests == []


def test_missing_certificates_are_reported(tmp_path: Path) -> None:
    with pytest.raises(
        UnreachableError, match=r"(?s)No such file.*check that the Salt master can read"
    ):
        Etcd(
            ["https://127.0.0.1:1"],
            Credentials(str(tmp_path / "a"), str(tmp_path / "b"), str(tmp_path / "c")),
        ).members()


def test_leader_comes_from_first_voter_that_knows_it(member: Any, client: Any) -> None:
    one, two = member("m1"), member("m2")
    everyone = [
        listed(1, f"https://127.0.0.1:{free_port()}"),
        listed(2, one.url),
        listed(3, two.url),
    ]
    serve(one, everyone, leader="0")
    serve(two, everyone, leader="3")
    assert client(one.url).leader() == 3
    serve(two, everyone, leader="0")
    assert client(one.url).leader() == 0


def test_leadership_transfer_is_sent_to_the_leader(member: Any, client: Any) -> None:
    one, two = member("m1"), member("m2")
    serve(one, [listed(1, one.url), listed(2, two.url)])
    two.respond = lambda path, body: (200, {})
    client(one.url).move_leader(2, 1)
    assert two.requests == [("/v3/maintenance/transfer-leadership", {"targetID": "1"})]
    two.respond = lambda path, body: (400, {"code": 9, "message": "etcdserver: not leader"})
    with pytest.raises(ConflictError, match="not leader"):
        client(one.url).move_leader(2, 1)
    with pytest.raises(ConflictError, match="no started member 9"):
        client(one.url).move_leader(9, 1)


def test_address_of_another_member_does_not_count_twice(member: Any, client: Any) -> None:
    """An old disk is mounted again, or two hosts share an address."""
    one = member("one")
    serve(one, [listed(1, one.url), listed(2, one.url)], header={**HEADER, "member_id": "1"})
    first, second = client(one.url).members()
    assert (first.healthy, second.healthy) == (True, False)
    assert second.error == "the member 1 answers at its address"


def test_voter_of_another_cluster_is_ill(member: Any, client: Any) -> None:
    one, two = member("one"), member("two")
    members = [listed(1, one.url), listed(2, two.url)]
    serve(one, members)
    serve(two, members, header={**HEADER, "cluster_id": "8"})
    _, other = client(one.url).members()
    assert (other.healthy, other.error) == (False, "it belongs to another etcd cluster, 8")


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5) | st.just("9" * 400),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=4),
    max_leaves=12,
)


@pytest.mark.full
@given(st.dictionaries(KEYS, VALUES), st.dictionaries(KEYS, VALUES))
def test_any_response_yields_a_member_or_an_error(members: Any, status: Any) -> None:
    """Another program may listen on the port. One bad response must not affect other members."""
    etcd = Etcd(["https://one:2379"])
    answers = {"/v3/cluster/member/list": members, "/v3/maintenance/status": status}
    with mock.patch.object(etcd, "post", lambda url, path, body: answers[path]):
        with suppress(UnreachableError):
            assert all(parsed.id is not None and parsed.display_name for parsed in etcd.members())
        with suppress(UnreachableError):
            etcd.leader()


@pytest.mark.parametrize("code", [9, 14])
def test_change_never_goes_to_another_cluster(member: Any, client: Any, code: int) -> None:
    restored, old = member("m1"), member("m2")
    serve(restored, [listed(1, restored.url)])
    old.respond = lambda path, body: (200, {"header": {"cluster_id": "8"}})
    etcd = client(restored.url, old.url)
    etcd.members()
    reads = restored.respond
    restored.respond = lambda path, body: (
        (400, {"code": code}) if "ID" in body else reads(path, body)
    )
    with pytest.raises(ConflictError if code == 9 else UnreachableError, match="another cluster"):
        etcd.remove(9)
    assert [path for path, _ in old.requests] == ["/v3/maintenance/status"]


def test_alarm_points_to_the_installed_guide(member: Any, client: Any, tmp_path: Path) -> None:
    guide = tmp_path / "1.0.0-0123456789ab/docs/repair-etcd.md"
    guide.parent.mkdir(parents=True)
    guide.touch()
    server = member("m1")
    serve(server, [listed(1, server.url)], errors=[ALARM])

    with mock.patch.object(documentation, "ARCHIVE_DIRECTORY", str(tmp_path)):
        members = client(server.url).members()

    [problem] = quorum.find_alarm_problems(members)
    assert str(problem).endswith(f"the commands are in {guide}")


def test_membership_change_is_logged_without_the_response_body(
    member: Any, client: Any, caplog: pytest.LogCaptureFixture
) -> None:
    server = member("m1")
    server.respond = lambda path, body: (200, {"members": [{"name": "from-the-body"}]})

    with caplog.at_level(logging.DEBUG, logger="metalk8s_expand.cluster.etcd.client"):
        client(server.url).remove(0xAB)

    assert f"POST {server.url}/v3/cluster/member/remove returned 200" in caplog.text
    assert "removed member ab" in caplog.text
    assert "from-the-body" not in caplog.text
