"""Client of etcd's gRPC gateway (JSON over HTTPS).

It uses the standard library only, so that it works on a fresh minion.
"""

from __future__ import annotations

import base64
import http.client
import json
import re
import ssl
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, TypeVar
from urllib.parse import urlsplit

from metalk8s_expand.errors import ConflictError, ExpandError, UnreachableError
from metalk8s_expand.etcd.members import CLIENT_PORT, Alarm, Member, format_client_url
from metalk8s_expand.parsing.addresses import canonicalize_url
from metalk8s_expand.sanitize import sanitize

Object = Mapping[str, Any]
T = TypeVar("T")


PKI = "/etc/kubernetes/pki/etcd"
LIST = "/v3/cluster/member/list"
STATUS = "/v3/maintenance/status"
# Learners refuse a linearizable list, and so does a voter that has lost its leader.
SERIALIZABLE = {"linearizable": False}
# gRPC codes of a member that is up but cannot serve (no leader, a learner, stopping, too slow):
# they count as unreachable.
UNAVAILABLE = (4, 14)
# The longest answer that is read, and the longest text of it that is shown.
MAX_RESPONSE_BYTES = 4 << 20
SHOWN = 300


@dataclass(frozen=True)
class Credentials:
    """Paths of a client certificate that etcd accepts."""

    ca: str = f"{PKI}/ca.crt"
    cert: str = f"{PKI}/healthcheck-client.crt"
    key: str = f"{PKI}/healthcheck-client.key"


@dataclass(frozen=True)
class MemberList:
    """The list of one member, and the ID of its cluster; 0 if it is unknown."""

    cluster_id: int
    members: tuple[Member, ...]

    @property
    def identities(self) -> set[tuple[int, bool]]:
        """The ID of each member, and whether it is a learner."""
        return {(member.id, member.learner) for member in self.members}


class Etcd:
    """The members behind some client URLs.

    Voters return the list of members (learners refuse it), and every member returns its status.
    """

    def __init__(
        self, urls: Sequence[str], credentials: Credentials | None = None, timeout: float = 5.0
    ) -> None:
        self.urls = tuple(urls)
        self.timeout = timeout
        self._paths = credentials or Credentials()
        self._context: ssl.SSLContext | None = None
        # The cluster whose members the caller has judged last; 0 if it is unknown.
        self._cluster_id = 0
        # If it is a list, the clients that share it ask for the members once.
        self.shared: list[Member] | None = None

    def members(self) -> list[Member]:
        """Return every member with its health; ``healthy`` is None when the member does not answer.

        Each voter returns its own list as well. A voter whose list differs from the first one, or
        that belongs to another cluster, is not healthy.
        """
        if self.shared:
            return list(self.shared)
        listed = self._listed()
        self._cluster_id = listed.cluster_id
        with ThreadPoolExecutor(max_workers=8) as pool:
            members = list(pool.map(lambda one: self._with_status(one, listed), listed.members))
        if self.shared is not None:
            self.shared[:] = members
        return members

    def list_members(self) -> list[Member]:
        """Return the members without their health. This takes one request."""
        return list(self._listed().members)

    def without(self, peer_url: str) -> Etcd:
        """Return a client that does not use the member at this peer URL as an endpoint.

        A member that is still copying the database accepts connections and does not respond.
        """
        host = urlsplit(peer_url).hostname
        urls = [url for url in self.urls if url != format_client_url(host or "")]
        return Etcd(urls, self._paths, self.timeout)

    def add_learner(self, peer_url: str) -> int:
        """Add a learner and return its ID. Raises ConflictError when etcd refuses."""
        body = {"peerURLs": [peer_url], "isLearner": True}
        return self._any("/v3/cluster/member/add", body, lambda answer: int(answer["member"]["ID"]))

    def promote(self, member_id: int) -> None:
        """Make a learner a voter. Raises ConflictError while etcd finds it not in sync."""
        self._any("/v3/cluster/member/promote", {"ID": str(member_id)}, dict)

    def remove(self, member_id: int) -> None:
        self._any("/v3/cluster/member/remove", {"ID": str(member_id)}, dict)

    def catch_up(self, url: str) -> None:
        """Return when this member has all acknowledged writes; it must ask the leader.

        Raises UnreachableError when it cannot, because etcd has no quorum.
        """
        self._post(url, "/v3/kv/range", {"key": base64.b64encode(b"health").decode()})

    def leader(self) -> int:
        """Return the leader's ID from the first voter that knows it; 0 when no voter does."""
        for member in self._listed().members:
            if member.client_url and not member.learner:
                with suppress(ExpandError):
                    if leader := self._ask(member.client_url, STATUS, {}, _leader):
                        return leader
        return 0

    def move_leader(self, leader_id: int, target_id: int) -> None:
        """Transfer leadership to another voter; only the leader itself can do this.

        Raises ConflictError when the member is no longer the leader.
        """
        for member in self._listed().members:
            if member.id == leader_id and member.client_url:
                body = {"targetID": str(target_id)}
                self._post(member.client_url, "/v3/maintenance/transfer-leadership", body)
                return
        raise ConflictError(
            f"etcd has no started member {leader_id:x} that can transfer the leadership"
        )

    def _listed(self) -> MemberList:
        return self._any(LIST, SERIALIZABLE, _member_list)

    def _with_status(self, member: Member, listed: MemberList) -> Member:
        if not member.client_url:
            return replace(member, error="it has not started: it has no client URL")
        url = member.client_url
        try:
            observed = self._ask(url, STATUS, {}, lambda answer: _observed(member, answer))
            own = listed if member.learner else self._ask(url, LIST, SERIALIZABLE, _member_list)
        except ExpandError as exc:
            return replace(member, error=exc.message)
        if listed.cluster_id and observed.cluster_id != listed.cluster_id:
            error = f"it belongs to another etcd cluster, {observed.cluster_id:x}"
        elif own.identities != listed.identities:
            error = "its member list differs from that of the first voter that was asked"
        else:
            return observed
        return replace(observed, healthy=False, error=error)

    def _any(self, path: str, body: Object, read: Callable[[Object], T]) -> T:
        """Return what ``read`` makes of the first answer of any endpoint.

        A refusal is not final: a learner refuses a request that the next voter serves. Raises
        ConflictError when every endpoint that answered refused, UnreachableError when none
        answered.
        """
        refusals: list[str] = []
        problems: list[str] = []
        for url in self.urls:
            try:
                if path != LIST:
                    self._ensure_same_cluster(url)
                return self._ask(url, path, body, read)
            except ConflictError as exc:
                refusals.append(exc.message)
            except UnreachableError as exc:
                problems.append(exc.message)
        if refusals:
            raise ConflictError("; ".join([*refusals, *problems]))
        raise UnreachableError(
            f"no etcd member answers {path}: " + ("; ".join(problems) or "no endpoint is known"),
            hint="check the etcd Pods on the control-plane nodes",
            log="/var/log/pods/kube-system_etcd-*/etcd/*.log on the control-plane nodes",
        )

    def _ensure_same_cluster(self, url: str) -> None:
        """Raise UnreachableError for a member of another cluster, as one from before a restore."""
        if self._cluster_id:
            found = self._ask(url, STATUS, {}, lambda status: int(status["header"]["cluster_id"]))
            if found != self._cluster_id:
                raise UnreachableError(f"etcd at {url} belongs to another cluster, {found:x}")

    def _ask(self, url: str, path: str, body: Object, read: Callable[[Object], T]) -> T:
        """Return what ``read`` makes of the answer of one endpoint.

        Raises UnreachableError if the answer is not that of etcd.
        """
        answer = self._post(url, path, body)
        try:
            return read(answer)
        except (KeyError, ValueError, TypeError, AttributeError, OverflowError) as exc:
            text = sanitize(json.dumps(answer), SHOWN)
            raise UnreachableError(f"etcd at {url} answers {path} with {text}") from exc

    def _post(self, url: str, path: str, body: Object) -> dict[str, Any]:
        try:
            # A kubelet may report any text as its address.
            parts = urlsplit(url)
            connection = http.client.HTTPSConnection(
                parts.hostname or "",
                parts.port or CLIENT_PORT,
                timeout=self.timeout,
                context=self.tls(),
            )
            try:
                connection.request(
                    "POST", path, json.dumps(body), {"Content-Type": "application/json"}
                )
                response = connection.getresponse()
                text = response.read(MAX_RESPONSE_BYTES).decode("utf-8", "replace")
            finally:
                connection.close()
        except (OSError, ValueError, http.client.HTTPException) as exc:
            raise UnreachableError(f"etcd at {url} does not answer: {exc}") from exc
        try:
            value = json.loads(text)
        except (ValueError, RecursionError):
            value = {}
        if response.status == 200 and isinstance(value, dict):
            return value
        told = value.get("message") if isinstance(value, dict) else None
        reason = _text(told or text)
        if not isinstance(value, dict) or value.get("code") in UNAVAILABLE:
            raise UnreachableError(f"etcd at {url} cannot serve {path}: {reason}")
        raise ConflictError(f"etcd at {url} refuses {path}: {reason}")

    def tls(self) -> ssl.SSLContext:
        if self._context is None:
            self._context = self.create_tls_context()
        return self._context

    def create_tls_context(self) -> ssl.SSLContext:
        """Return a new context with the client certificate, which the caller may modify."""
        context = ssl.create_default_context(cafile=self._paths.ca)
        context.load_cert_chain(self._paths.cert, self._paths.key)
        return context


def _member_list(answer: Object) -> MemberList:
    """Return the members as the list describes them, of unknown health."""
    members = []
    for item in answer.get("members") or ():
        client_urls = item.get("clientURLs") or [""]
        member = Member(
            id=int(item["ID"]),
            name=_text(item.get("name") or ""),
            peer_urls=tuple(canonicalize_url(_text(url)) for url in item.get("peerURLs") or ()),
            learner=item.get("isLearner", False) is True,
            client_url=_text(client_urls[0]),
        )
        members.append(member)
    return MemberList(int((answer.get("header") or {}).get("cluster_id", 0)), tuple(members))


def _text(value: object) -> str:
    return sanitize(value, SHOWN)


def _leader(status: Object) -> int:
    return int(status.get("leader", 0))


# A member lists the alarms of the cluster among its errors, as the text of the protobuf message.
# The endpoint for alarms is no replacement: it needs the quorum.
_ALARM = re.compile(r"\s*memberID:\s*(\d+)\s+alarm:\s*(\w+)\s*")


def _observed(member: Member, status: Object) -> Member:
    errors: list[str] = []
    alarms: list[Alarm] = []
    for item in status.get("errors") or ():
        alarm = _ALARM.fullmatch(str(item))
        if alarm:
            alarms.append(Alarm(int(alarm[1]), alarm[2]))
        else:
            errors.append(_text(item))
    leader = _leader(status)
    if not leader:
        errors.append("it has no leader")
    header = status["header"]
    answered_by = int(header.get("member_id", member.id))
    if answered_by != member.id:
        errors.append(f"the member {answered_by:x} answers at its address")
    return replace(
        member,
        answered_by=answered_by,
        healthy=not errors,
        learner=bool(status.get("isLearner", member.learner)),
        cluster_id=int(header["cluster_id"]),
        leads=leader == member.id,
        db_size=int(status["dbSize"]) if "dbSize" in status else None,
        raft_index=int(status.get("raftIndex", 0)),
        applied_index=int(status.get("raftAppliedIndex", 0)),
        error="; ".join(errors) or None,
        alarms=tuple(alarms),
    )
