"""Summarize the state of the cluster: Nodes, etcd, API servers, DNS and the lock."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, cast

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from metalk8s_expand.cluster.nodes.node_addresses import list_internal_ips
from metalk8s_expand.platform.kubernetes.objects import (
    JsonMapping,
    NodeObject,
    PodObject,
    get_labels,
    get_name,
)
from metalk8s_expand.platform.messages import Problem, serialize_details, serialize_texts
from metalk8s_expand.platform.sanitize import sanitize_json
from metalk8s_expand.runs.locking.rules import Lease
from metalk8s_expand.runs.reports.report import describe_member

EndpointSlices = Sequence[JsonMapping]


@dataclass(frozen=True)
class Unknown:
    """Replaces a value that could not be read. ``cause`` is the message of the error."""

    cause: str


@dataclass(frozen=True)
class Dns:
    """The CoreDNS Deployment and its Pods."""

    deployment: JsonMapping
    pods: Sequence[PodObject]

    @property
    def ready(self) -> int:
        return count_serving(self.pods)

    @property
    def wanted(self) -> int:
        return health.count_replicas(self.deployment)[0]

    @property
    def nodes(self) -> list[str]:
        """The nodes that run the ready Pods."""
        specs = (pod.get("spec") or {} for pod in self.pods if _is_serving(pod))
        return sorted({str(spec.get("nodeName", "")) for spec in specs})


@dataclass(frozen=True)
class Overview:
    """The state of the cluster, as read from the Kubernetes API and etcd."""

    nodes: Sequence[NodeObject]
    etcd: Sequence[Member] | Unknown
    # The EndpointSlices of the ``kubernetes`` Service, which list the API servers.
    endpoints: EndpointSlices | Unknown
    dns: Dns | Unknown
    # None if the Lease does not exist.
    lock: Lease | Unknown | None
    # Whether the holder of the lock is still renewing it.
    is_holder_alive: bool = True
    # The nodes whose API proxy was found to lack an API server, even if no label says so.
    outdated_proxies: Collection[str] = ()
    # The nodes whose API server has failed a check, even if it still has an endpoint.
    failed_servers: Collection[str | None] = ()

    @property
    def members(self) -> list[Member] | None:
        """The etcd members, or None if etcd did not respond."""
        return None if isinstance(self.etcd, Unknown) else list(self.etcd)

    @property
    def etcd_problems(self) -> list[Problem]:
        return [] if isinstance(self.etcd, Unknown) else quorum.find_health_problems(self.etcd)

    @property
    def masters(self) -> list[NodeObject]:
        return [node for node in self.nodes if roles.has_role(node, roles.MASTER)]

    @property
    def proxies_behind(self) -> list[str]:
        return [
            get_name(node)
            for node in self.nodes
            if STALE_PROXY_LABEL in get_labels(node) or get_name(node) in self.outdated_proxies
        ]

    @property
    def held_lock(self) -> Lease | None:
        return self.lock if isinstance(self.lock, Lease) and self.lock.holder else None

    def group_by_role(self) -> dict[str, list[NodeObject]]:
        groups: dict[str, list[NodeObject]] = {role: [] for role in roles.KNOWN}
        for node in self.nodes:
            for role in roles.parse_roles(get_labels(node)):
                groups[role].append(node)
        return {role: nodes for role, nodes in groups.items() if nodes}

    def split_api_servers(self) -> tuple[list[str], list[str]]:
        """Return the masters that are ready endpoints of the ``kubernetes`` Service, and the rest.

        An API server that stops is removed from the endpoints within about fifteen seconds.
        """
        if isinstance(self.endpoints, Unknown):
            return [], []
        ready_addresses = set(health.list_ready_addresses({"items": self.endpoints}))
        answering: list[str] = []
        missing: list[str] = []
        for node in self.masters:
            name = get_name(node)
            has_endpoint = not ready_addresses.isdisjoint(list_internal_ips(node))
            (answering if has_endpoint and name not in self.failed_servers else missing).append(
                name
            )
        return answering, missing

    def as_dict(self) -> dict[str, Any]:
        """A section that could not be read has the same keys, with None or empty values."""
        answering, missing = self.split_api_servers()
        dns = None if isinstance(self.dns, Unknown) else self.dns
        held = self.held_lock
        by_role = {role: _serialize_count(nodes) for role, nodes in self.group_by_role().items()}
        data = {
            "nodes": {**_serialize_count(self.nodes), "roles": by_role},
            "etcd": self._serialize_etcd(),
            "api_servers": {
                "total": len(self.masters),
                "answering": answering,
                "missing": missing,
                "unknown": _get_cause(self.endpoints),
            },
            "dns": {
                "ready": dns.ready if dns else None,
                "wanted": dns.wanted if dns else None,
                "nodes": dns.nodes if dns else [],
                "unknown": _get_cause(self.dns),
            },
            "proxies_behind": self.proxies_behind,
            "lock": {
                "held": None if isinstance(self.lock, Unknown) else held is not None,
                "run": held.run if held else None,
                "command": held.command if held else None,
                "user": held.user if held else None,
                "host": held.host if held else None,
                "since": held.acquired if held else None,
                "renewed": held.renewed if held else None,
                "alive": self.is_holder_alive if held else None,
                "unknown": _get_cause(self.lock),
            },
        }
        return cast("dict[str, Any]", sanitize_json(data))

    def _serialize_etcd(self) -> dict[str, Any]:
        members = self.members or []
        tolerance = quorum.compute_tolerance(members)
        return {
            "members": [describe_member(member) for member in members],
            **(dict.fromkeys(tolerance) if self.members is None else tolerance),
            "leader": find_leader(members),
            "db_size": find_largest_db_size(members),
            "alarms": list_alarms(members),
            "problems": serialize_texts(self.etcd_problems),
            "problem_details": serialize_details(self.etcd_problems),
            "unknown": _get_cause(self.etcd),
        }


def find_leader(members: Iterable[Member]) -> str | None:
    return next((member.name for member in members if member.is_leader), None)


def find_largest_db_size(members: Iterable[Member]) -> int | None:
    return max((member.db_size for member in members if member.db_size is not None), default=None)


def list_alarms(members: Iterable[Member]) -> list[str]:
    return sorted({alarm.kind for member in members for alarm in member.alarms})


def count_serving(objects: Iterable[NodeObject | PodObject]) -> int:
    return sum(map(_is_serving, objects))


def _is_serving(obj: NodeObject | PodObject) -> bool:
    return health.is_ready(obj) and not termination.is_terminating(obj)


def _serialize_count(nodes: Sequence[NodeObject]) -> dict[str, int]:
    return {"total": len(nodes), "ready": count_serving(nodes)}


def _get_cause(section: object) -> str | None:
    return section.cause if isinstance(section, Unknown) else None
