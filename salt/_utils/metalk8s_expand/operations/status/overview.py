"""Summarize the state of the cluster: Nodes, etcd, API servers, DNS and the lock."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import cast

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from metalk8s_expand.cluster.nodes.node_addresses import list_internal_ips
from metalk8s_expand.operations.status.schema import (
    ApiServersSummary,
    DnsSummary,
    EtcdSummary,
    LockSummary,
    NodeCount,
    NodesSummary,
    OverviewData,
)
from metalk8s_expand.platform.kubernetes.objects import (
    JsonMapping,
    NodeObject,
    PodObject,
    get_labels,
    get_name,
)
from metalk8s_expand.platform.messages import serialize_details, serialize_texts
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

    @property
    def members(self) -> list[Member] | None:
        """The etcd members, or None if etcd did not respond."""
        return None if isinstance(self.etcd, Unknown) else list(self.etcd)

    def as_dict(
        self, outdated_proxies: Collection[str] = (), failed_servers: Collection[str | None] = ()
    ) -> OverviewData:
        """Return the JSON form, with all text made safe to print.

        ``outdated_proxies`` adds nodes to those whose label says that their proxy is outdated.
        The API servers of ``failed_servers`` count as missing even if they still have an endpoint.
        """
        stale_proxies = [
            get_name(node)
            for node in self.nodes
            if STALE_PROXY_LABEL in get_labels(node) or get_name(node) in outdated_proxies
        ]
        data: OverviewData = {
            "nodes": summarize_nodes(self.nodes),
            "etcd": summarize_etcd(self.etcd),
            "api_servers": summarize_api_servers(self.nodes, self.endpoints, failed_servers),
            "dns": summarize_dns(self.dns),
            "proxies_behind": stale_proxies,
            "lock": summarize_lock(self.lock, self.is_holder_alive),
        }
        return cast(OverviewData, sanitize_json(data))


def summarize_nodes(nodes: Iterable[NodeObject]) -> NodesSummary:
    overall = NodeCount(total=0, ready=0)
    by_role = {role: NodeCount(total=0, ready=0) for role in roles.KNOWN}
    for node in nodes:
        for count in (overall, *(by_role[role] for role in roles.parse_roles(get_labels(node)))):
            count["total"] += 1
            count["ready"] += _is_serving(node)
    return {**overall, "roles": {role: count for role, count in by_role.items() if count["total"]}}


def summarize_etcd(members: Sequence[Member] | Unknown) -> EtcdSummary:
    if isinstance(members, Unknown):
        return {
            "members": [],
            "voters": None,
            "healthy": None,
            "needed": None,
            "failures": None,
            "leader": None,
            "db_size": None,
            "alarms": [],
            "problems": [],
            "problem_details": [],
            "unknown": members.cause,
        }
    tolerance = quorum.compute_tolerance(members)
    leader = next((member.name for member in members if member.is_leader), None)
    db_sizes = [member.db_size for member in members if member.db_size is not None]
    alarms = {alarm.kind for member in members for alarm in member.alarms}
    problems = quorum.find_health_problems(members)
    return {
        "members": [describe_member(member) for member in members],
        "voters": tolerance["voters"],
        "healthy": tolerance["healthy"],
        "needed": tolerance["needed"],
        "failures": tolerance["failures"],
        "leader": leader,
        "db_size": max(db_sizes, default=None),
        "alarms": sorted(alarms),
        "problems": serialize_texts(problems),
        "problem_details": serialize_details(problems),
        "unknown": None,
    }


def summarize_api_servers(
    nodes: Iterable[NodeObject],
    endpoints: EndpointSlices | Unknown,
    failed: Collection[str | None] = (),
) -> ApiServersSummary:
    """Report for each master Node whether it is a ready endpoint of the ``kubernetes`` Service.

    An API server that stops is removed from the endpoints within about fifteen seconds.
    """
    masters = [node for node in nodes if roles.has_role(node, roles.MASTER)]
    summary = ApiServersSummary(total=len(masters), answering=[], missing=[], unknown=None)
    if isinstance(endpoints, Unknown):
        summary["unknown"] = endpoints.cause
        return summary

    ready_addresses = set(health.list_ready_addresses({"items": endpoints}))
    for node in masters:
        is_missing = ready_addresses.isdisjoint(list_internal_ips(node)) or get_name(node) in failed
        (summary["missing"] if is_missing else summary["answering"]).append(get_name(node))
    return summary


def summarize_dns(dns: Dns | Unknown) -> DnsSummary:
    if isinstance(dns, Unknown):
        return {"ready": None, "wanted": None, "nodes": [], "unknown": dns.cause}
    ready_pods = [pod for pod in dns.pods if _is_serving(pod)]
    node_names = {str((pod.get("spec") or {}).get("nodeName", "")) for pod in ready_pods}
    wanted, _ = health.count_replicas(dns.deployment)
    return {
        "ready": len(ready_pods),
        "wanted": wanted,
        "nodes": sorted(node_names),
        "unknown": None,
    }


def _is_serving(obj: NodeObject | PodObject) -> bool:
    return health.is_ready(obj) and not termination.is_terminating(obj)


def summarize_lock(lease: Lease | Unknown | None, is_holder_alive: bool) -> LockSummary:
    held = lease if isinstance(lease, Lease) and lease.holder else None
    return {
        "held": None if isinstance(lease, Unknown) else held is not None,
        "run": held.run if held else None,
        "command": held.command if held else None,
        "user": held.user if held else None,
        "host": held.host if held else None,
        "since": held.acquired if held else None,
        "renewed": held.renewed if held else None,
        "alive": is_holder_alive if held else None,
        "unknown": lease.cause if isinstance(lease, Unknown) else None,
    }
