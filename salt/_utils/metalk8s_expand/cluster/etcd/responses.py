"""The responses of etcd's JSON gateway, and their conversion to ``Member`` objects.

The gateway encodes 64-bit integers as strings and omits fields that have their default value. The
parsers raise one of ``PARSE_ERRORS`` for a response that does not have the expected structure.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import TypedDict

from metalk8s_expand.cluster.etcd.members import ALARM_GUIDE, Alarm, Member
from metalk8s_expand.platform.documentation import locate_document
from metalk8s_expand.platform.parsing.addresses import canonicalize_url
from metalk8s_expand.platform.sanitize import sanitize

PARSE_ERRORS = (KeyError, ValueError, TypeError, AttributeError, OverflowError)
# Longer strings from etcd are truncated in messages.
MAX_QUOTED_LENGTH = 300

# A member's status lists the cluster's alarms among its errors, in protobuf text format. The
# dedicated alarm endpoint is no alternative, because it requires quorum.
_ALARM_PATTERN = re.compile(r"\s*memberID:\s*(\d+)\s+alarm:\s*(\w+)\s*")


class ResponseHeader(TypedDict, total=False):
    cluster_id: str
    # The member that served the request.
    member_id: str


class ResponseMember(TypedDict, total=False):
    ID: str
    name: str
    peerURLs: list[str]
    clientURLs: list[str]
    isLearner: bool


class Response(TypedDict, total=False):
    """A JSON response from etcd. One type covers the fields that we read from any API method."""

    header: ResponseHeader

    # /v3/cluster/member/list
    members: list[ResponseMember]

    # /v3/cluster/member/add
    member: ResponseMember

    # /v3/maintenance/status
    version: str
    leader: str
    isLearner: bool
    dbSize: str
    raftIndex: str
    raftAppliedIndex: str
    errors: list[str]


@dataclass(frozen=True)
class MemberList:
    """The cluster's membership, as one member reports it."""

    # 0 if the response does not include it.
    cluster_id: int
    members: tuple[Member, ...]

    @property
    def identities(self) -> set[tuple[int, bool]]:
        """The set of ``(member ID, is learner)`` pairs, for comparing two member lists."""
        return {(member.id, member.learner) for member in self.members}


def quote(value: object) -> str:
    return sanitize(value, MAX_QUOTED_LENGTH)


def parse_member_list(response: Response) -> MemberList:
    """Parse a member list. The list says nothing about health, so that stays unknown."""
    members = tuple(_parse_member(data) for data in response.get("members") or ())
    header = response.get("header") or {}
    return MemberList(int(header.get("cluster_id", 0)), members)


def parse_cluster_id(response: Response) -> int:
    return int(response["header"]["cluster_id"])


def parse_leader_id(status: Response) -> int:
    """Return the ID of the leader, or 0 if the responding member has no leader."""
    return int(status.get("leader", 0))


def apply_status(member: Member, status: Response) -> Member:
    """Return a copy of the member with the health and progress from its status response."""
    errors: list[str] = []
    alarms: list[Alarm] = []
    for error in status.get("errors") or ():
        match = _ALARM_PATTERN.fullmatch(str(error))
        if match:
            alarms.append(Alarm(int(match[1]), match[2], locate_document(ALARM_GUIDE)))
        else:
            errors.append(quote(error))

    leader_id = parse_leader_id(status)
    if not leader_id:
        errors.append("it has no leader")
    responder_id = int(status["header"].get("member_id", member.id))
    if responder_id != member.id:
        errors.append(f"the member {responder_id:x} answers at its address")

    return replace(
        member,
        responder_id=responder_id,
        healthy=not errors,
        learner=bool(status.get("isLearner", member.learner)),
        cluster_id=parse_cluster_id(status),
        is_leader=leader_id == member.id,
        db_size=int(status["dbSize"]) if "dbSize" in status else None,
        raft_index=int(status.get("raftIndex", 0)),
        applied_index=int(status.get("raftAppliedIndex", 0)),
        error="; ".join(errors) or None,
        alarms=tuple(alarms),
    )


def _parse_member(data: ResponseMember) -> Member:
    client_urls = data.get("clientURLs") or [""]
    return Member(
        id=int(data["ID"]),
        name=quote(data.get("name") or ""),
        peer_urls=tuple(canonicalize_url(quote(url)) for url in data.get("peerURLs") or ()),
        learner=data.get("isLearner", False) is True,
        client_url=quote(client_urls[0]),
    )
