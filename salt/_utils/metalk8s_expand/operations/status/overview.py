"""Summarize the state of the cluster: Nodes, etcd, API servers, DNS and the lock."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypedDict, cast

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
from metalk8s_expand.platform.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.platform.kubernetes.types import LabelSelector, NodeObject, PodObject
from metalk8s_expand.platform.problems import serialize_details, serialize_texts
from metalk8s_expand.platform.sanitize import sanitize_json
from metalk8s_expand.runs.locking.rules import Lease
from metalk8s_expand.runs.reports.cluster_state import describe_member

# EndpointSlice objects. They are only passed on to ``health.list_ready_addresses``.
EndpointSlices = Sequence[Mapping[str, object]]


class DeploymentSpec(TypedDict, total=False):
    replicas: int
    selector: LabelSelector


class DeploymentObject(TypedDict, total=False):
    """The fields of CoreDNS's Deployment that ``status`` and ``health`` read."""

    spec: DeploymentSpec


@dataclass(frozen=True)
class Unknown:
    """Replaces a value that could not be read, such as etcd's members, and gives the cause."""

    # The message of the error that prevented it.
    cause: str


@dataclass(frozen=True)
class Dns:
    """The CoreDNS Deployment and its Pods."""

    deployment: DeploymentObject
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

    def as_dict(self, outdated_proxies: Collection[str] = ()) -> OverviewData:
        """Return the JSON form, with all text made safe to print.

        ``outdated_proxies`` adds nodes to those whose label says that their proxy is outdated.
        """
        stale_proxies = [
            get_name(node)
            for node in self.nodes
            if STALE_PROXY_LABEL in get_labels(node) or get_name(node) in outdated_proxies
        ]
        data: OverviewData = {
            "nodes": summarize_nodes(self.nodes),
            "etcd": summarize_etcd(self.etcd),
            "api_servers": summarize_api_servers(self.nodes, self.endpoints),
            "dns": summarize_dns(self.dns),
            "proxies_behind": stale_proxies,
            "lock": summarize_lock(self.lock, self.is_holder_alive),
        }
        return cast(OverviewData, sanitize_json(data))


def summarize_nodes(nodes: Iterable[NodeObject]) -> NodesSummary:
    """Count the Nodes and the Ready ones, overall and by role."""
    overall = NodeCount(total=0, ready=0)
    by_role = {role: NodeCount(total=0, ready=0) for role in roles.KNOWN}
    for node in nodes:
        is_ready = not health.find_ready_problems(node) and not termination.is_terminating(node)
        role_counts = [by_role[role] for role in roles.parse_roles(get_labels(node))]
        for count in (overall, *role_counts):
            count["total"] += 1
            if is_ready:
                count["ready"] += 1
    return {
        "total": overall["total"],
        "ready": overall["ready"],
        "roles": {role: count for role, count in by_role.items() if count["total"]},
    }


def summarize_etcd(members: Sequence[Member] | Unknown) -> EtcdSummary:
    """Summarize etcd's members, fault tolerance, leader, database size and alarms."""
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
    nodes: Iterable[NodeObject], endpoints: EndpointSlices | Unknown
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
        if ready_addresses.isdisjoint(list_internal_ips(node)):
            summary["missing"].append(get_name(node))
        else:
            summary["answering"].append(get_name(node))
    return summary


def summarize_dns(dns: Dns | Unknown) -> DnsSummary:
    """Count the ready and desired CoreDNS Pods, and list the nodes that run the ready ones."""
    if isinstance(dns, Unknown):
        return {"ready": None, "wanted": None, "nodes": [], "unknown": dns.cause}
    ready_pods = [pod for pod in dns.pods if _is_serving(pod)]
    node_names = {str((pod.get("spec") or {}).get("nodeName", "")) for pod in ready_pods}
    spec = dns.deployment.get("spec") or {}
    return {
        "ready": len(ready_pods),
        "wanted": int(spec.get("replicas", 1)),
        "nodes": sorted(node_names),
        "unknown": None,
    }


def _is_serving(pod: PodObject) -> bool:
    """Return whether a Pod is Ready and not being deleted."""
    return not termination.is_terminating(pod) and not health.find_ready_problems(pod)


def summarize_lock(lease: Lease | Unknown | None, is_holder_alive: bool) -> LockSummary:
    """Report whether a run holds the lock, and which one."""
    if isinstance(lease, Unknown):
        return _summarize_lock_without_holder(held=None, unknown=lease.cause)
    if lease is None or not lease.holder:
        return _summarize_lock_without_holder(held=False, unknown=None)
    return {
        "held": True,
        "run": lease.run,
        "command": lease.command,
        "user": lease.user,
        "host": lease.host,
        "since": lease.acquired,
        "renewed": lease.renewed,
        "alive": is_holder_alive,
        "unknown": None,
    }


def _summarize_lock_without_holder(held: bool | None, unknown: str | None) -> LockSummary:
    return {
        "held": held,
        "run": None,
        "command": None,
        "user": None,
        "host": None,
        "since": None,
        "renewed": None,
        "alive": None,
        "unknown": unknown,
    }
