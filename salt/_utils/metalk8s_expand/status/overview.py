"""Summarize the state of the cluster: Nodes, etcd, API servers, DNS and the lock."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.clients.kubernetes.types import NodeObject, PodObject
from metalk8s_expand.etcd import quorum
from metalk8s_expand.etcd.members import Member
from metalk8s_expand.nodes import health, roles, termination
from metalk8s_expand.nodes.manifest import STALE_PROXY_LABEL
from metalk8s_expand.nodes.node_addresses import list_internal_ips
from metalk8s_expand.runs.lock_rules import Lease
from metalk8s_expand.runs.reports.cluster_state import describe_member
from metalk8s_expand.sanitize import sanitize_json

Object = Mapping[str, Any]


@dataclass(frozen=True)
class Unknown:
    """An answer that was not given, with its cause."""

    cause: str


@dataclass(frozen=True)
class Dns:
    """The Deployment of CoreDNS and its Pods."""

    deployment: Object
    pods: Sequence[PodObject]


@dataclass(frozen=True)
class Overview:
    """The answers of the cluster. ``endpoints`` are the EndpointSlices of the API servers.

    ``alive`` says whether the holder of the lock still renews it.
    """

    nodes: Sequence[NodeObject]
    etcd: Sequence[Member] | Unknown
    endpoints: Sequence[Object] | Unknown
    dns: Dns | Unknown
    lock: Lease | Unknown | None
    alive: bool = True

    @property
    def members(self) -> list[Member] | None:
        """The members of etcd, or None if it does not answer."""
        return None if isinstance(self.etcd, Unknown) else list(self.etcd)

    def as_dict(self) -> dict[str, Any]:
        """Return the overview with the parts of this module as keys."""
        parts = {
            "nodes": summarize_nodes(self.nodes),
            "etcd": summarize_etcd(self.etcd),
            "api_servers": summarize_api_servers(self.nodes, self.endpoints),
            "dns": summarize_dns(self.dns),
            # The API proxy of these Nodes does not list every API server.
            "proxies_behind": [
                get_name(node) for node in self.nodes if STALE_PROXY_LABEL in get_labels(node)
            ],
            "lock": summarize_lock(self.lock, self.alive),
        }
        return dict(sanitize_json(parts))


def summarize_nodes(nodes: Iterable[NodeObject]) -> dict[str, Any]:
    """Return the number of Nodes and of Ready ones, ``total`` and ``ready``, also by role.

    A Node counts in each of its ``roles``. A terminating Node does not count as ready.
    """
    every = {"total": 0, "ready": 0}
    by_role: dict[str, dict[str, int]] = {}
    for item in nodes:
        ready = not health.find_ready_problems(item) and not termination.is_terminating(item)
        counts = [every]
        for role in roles.parse_roles(get_labels(item)):
            counts.append(by_role.setdefault(role, {"total": 0, "ready": 0}))
        for count in counts:
            count["total"] += 1
            count["ready"] += ready
    return {**every, "roles": {role: by_role[role] for role in roles.KNOWN if role in by_role}}


def summarize_etcd(answer: Sequence[Member] | Unknown) -> dict[str, Any]:
    """Return the members of etcd, their leader, their tolerance, and the size of the database.

    ``members`` are as in a report; ``voters``, ``healthy``, ``needed`` and ``failures``, how many
    more members may fail, count voters; ``db_size`` is that of the largest store in bytes;
    ``alarms`` are names such as NOSPACE; ``problems`` are sentences about alarms, learners and
    members that are not healthy.
    """
    if isinstance(answer, Unknown):
        counts = dict.fromkeys(("voters", "healthy", "needed", "failures", "leader", "db_size"))
        return {"members": [], **counts, "alarms": [], "problems": [], "unknown": answer.cause}
    leader = next((member.name for member in answer if member.leads), None)
    sizes = [member.db_size for member in answer if member.db_size is not None]
    return {
        "members": list(map(describe_member, answer)),
        **quorum.compute_tolerance(answer),
        "leader": leader,
        "db_size": max(sizes, default=None),
        "alarms": sorted({alarm.kind for member in answer for alarm in member.alarms}),
        "problems": quorum.find_health_problems(answer),
        "unknown": None,
    }


def summarize_api_servers(
    nodes: Iterable[NodeObject], endpoints: Sequence[Object] | Unknown
) -> dict[str, Any]:
    """Return which control-plane nodes have an API server that is an endpoint of its Service.

    An API server that ends leaves the endpoints within some fifteen seconds. ``answering`` and
    ``missing`` are names of Nodes, ``total`` is their number.
    """
    masters = [item for item in nodes if roles.format_label_key(roles.MASTER) in get_labels(item)]
    part: dict[str, Any] = {"total": len(masters), "answering": [], "missing": [], "unknown": None}
    if isinstance(endpoints, Unknown):
        return {**part, "unknown": endpoints.cause}
    ready = set(health.list_ready_addresses({"items": endpoints}))
    for item in masters:
        answers = not ready.isdisjoint(list_internal_ips(item))
        part["answering" if answers else "missing"].append(get_name(item))
    return part


def summarize_dns(answer: Dns | Unknown) -> dict[str, Any]:
    """Return the ``ready`` and the ``wanted`` Pods of CoreDNS, and the ``nodes`` of ready ones."""
    if isinstance(answer, Unknown):
        return {"ready": None, "wanted": None, "nodes": [], "unknown": answer.cause}
    pods = [
        pod
        for pod in answer.pods
        if not (pod.get("metadata") or {}).get("deletionTimestamp")
        and not health.find_ready_problems(pod)
    ]
    places = {str((pod.get("spec") or {}).get("nodeName", "")) for pod in pods}
    wanted = int((answer.deployment.get("spec") or {}).get("replicas", 1))
    return {"ready": len(pods), "wanted": wanted, "nodes": sorted(places), "unknown": None}


def summarize_lock(answer: Lease | Unknown | None, alive: bool) -> dict[str, Any]:
    """Return whether a run holds the lock, and its ``run``, ``command``, ``user`` and ``host``.

    ``since`` and ``renewed`` are times of the holder's clock in RFC 3339. ``alive`` is False if the
    holder was killed: the next run takes the lock over.
    """
    described = dict.fromkeys(("run", "command", "user", "host", "since", "renewed", "alive"))
    if isinstance(answer, Unknown):
        return {"held": None, **described, "unknown": answer.cause}
    if answer is None or not answer.holder:
        return {"held": False, **described, "unknown": None}
    return {
        "held": True,
        "run": answer.run,
        "command": answer.doing,
        "user": answer.user,
        "host": answer.host,
        "since": answer.acquired,
        "renewed": answer.renewed,
        "alive": alive,
        "unknown": None,
    }
