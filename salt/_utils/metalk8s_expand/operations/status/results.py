"""What ``status`` and ``health`` have found. Both their text and their JSON are made from it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

from metalk8s_expand.cluster.certificates.expiry import ExpirySummary
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.messages import (
    MessageList,
    Notice,
    serialize_details,
    serialize_texts,
)
from metalk8s_expand.platform.sanitize import sanitize_json
from metalk8s_expand.runs.reports.render import HistoryEntry
from metalk8s_expand.runs.reports.report import describe_member


def serialize_problems(problems: Sequence[Notice]) -> dict[str, Any]:
    return {"problems": serialize_texts(problems), "problem_details": serialize_details(problems)}


@dataclass
class Section:
    """A part of the overview. One that could not be read has only its defaults."""

    # Why it could not be read.
    unknown: str | None = None


@dataclass
class EtcdSection(Section):
    members: Sequence[Member] | None = None

    @property
    def problems(self) -> list[Notice]:
        return [] if self.members is None else quorum.find_health_problems(self.members)

    def as_dict(self) -> dict[str, Any]:
        members = self.members or ()
        tolerance = quorum.compute_tolerance(members)
        sizes = [each.db_size for each in members if each.db_size is not None]
        return {
            "members": list(map(describe_member, members)),
            **(dict.fromkeys(tolerance) if self.unknown else tolerance),
            "leader": next((each.name for each in members if each.is_leader), None),
            "db_size": max(sizes, default=None),
            "alarms": sorted({alarm.kind for each in members for alarm in each.alarms}),
            **serialize_problems(self.problems),
            "unknown": self.unknown,
        }


@dataclass
class ApiServers(Section):
    total: int = 0
    answering: list[str] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)


@dataclass
class Dns(Section):
    ready: int | None = None
    wanted: int | None = None
    # Those of the ready Pods.
    nodes: Sequence[str] = ()


@dataclass
class LockSection(Section):
    held: bool | None = None
    run: str | None = None
    command: str | None = None
    user: str | None = None
    host: str | None = None
    since: str | None = None
    renewed: str | None = None
    alive: bool | None = None


@dataclass
class NodeCount:
    total: int = 0
    ready: int = 0


@dataclass
class Overview:
    nodes: NodeCount
    roles: Mapping[str, NodeCount]
    etcd: EtcdSection
    api_servers: ApiServers
    dns: Dns
    lock: LockSection
    proxies_behind: list[str]

    def as_dict(self) -> Any:
        by_role = {role: asdict(count) for role, count in self.roles.items()}
        data = {
            "nodes": {**asdict(self.nodes), "roles": by_role},
            "etcd": self.etcd.as_dict(),
            "api_servers": asdict(self.api_servers),
            "dns": asdict(self.dns),
            "proxies_behind": self.proxies_behind,
            "lock": asdict(self.lock),
        }
        return sanitize_json(data)


class NodeState(StrEnum):
    NOT_REGISTERED = "not registered"
    # No kubelet has reported for its Node yet.
    NOT_DEPLOYED = "registered, not deployed"
    IN_PROGRESS = "in progress"
    NOT_READY = "not ready"
    # The cordon is its only problem.
    CORDONED = "cordoned"
    READY = "ready"
    TERMINATING = termination.STATE


class NodeSummary(NamedTuple):
    state: NodeState
    roles: Sequence[str]
    is_declared: bool
    problems: list[Notice]

    def as_dict(self) -> dict[str, Any]:
        data = {"state": self.state.value, "roles": list(self.roles)}
        return data | serialize_problems(self.problems)


class PreparedHost(NamedTuple):
    version: str
    roles: list[str]
    address: str
    complete: bool
    # Why it has to be prepared again, if it is declared.
    outdated: str | None


@dataclass(frozen=True)
class Status:
    overview: Overview
    # The declared nodes, and then the other Nodes.
    nodes: Mapping[str, NodeSummary]
    prepared_hosts: Mapping[str, PreparedHost]
    certificates: Mapping[str, ExpirySummary]
    warning_days: int
    # The active or interrupted run, and the queue.
    activity: Sequence[MessageList]
    history: Sequence[HistoryEntry]
    warnings: Sequence[Notice]
    # A mistake in the declaration.
    error: ExpandError | None

    def as_dict(self) -> dict[str, Any]:
        certificates = {name: each.as_dict() for name, each in self.certificates.items()}
        declared, undeclared = {}, {}
        for name, node in self.nodes.items():
            if node.is_declared:
                host = self.prepared_hosts.get(name)
                declared[name] = node.as_dict() | {
                    "certificates": certificates.get(name),
                    "prepared": host is not None and not host.outdated,
                }
            else:
                undeclared[name] = node.as_dict()
        return {
            "overview": self.overview.as_dict(),
            "nodes": declared,
            "undeclared": undeclared,
            "certificates": certificates,
            "prepared_hosts": {name: each._asdict() for name, each in self.prepared_hosts.items()},
            "history": self.history,
        }


@dataclass(frozen=True)
class Health:
    overview: Overview
    declared_count: int
    checked_count: int
    prepared: Sequence[str]
    certificates: Mapping[str, ExpirySummary]
    history: Sequence[HistoryEntry]
    warnings: Sequence[Notice]
    untested: Sequence[Notice]
    error: ExpandError | None
