"""The state of the cluster that a report records before and after a run."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.console.formatting import format_count
from metalk8s_expand.etcd.members import Member
from metalk8s_expand.nodes import health, roles, termination
from metalk8s_expand.sanitize import sanitize_json

Object = Mapping[str, Any]


def format_tolerance(etcd: Object) -> str:
    """Return the voters and how many more failures they survive, from ``quorum.tolerance``."""
    failures = etcd["failures"]
    if failures < 0:
        survives = "has no quorum"
    elif failures == 0:
        survives = "tolerates no further failure"
    else:
        survives = f"tolerates {format_count(failures, 'further failure')}"
    voters = format_count(etcd["voters"], "voter")
    return f"{voters}, {etcd['healthy']} healthy, {etcd['needed']} needed: {survives}"


READY = "ready"
NOT_READY = "not ready"
NOT_DEPLOYED = "not deployed"
# The API server sets this taint on every cordoned Node; ``cordoned`` has the same meaning.
CORDON_TAINT = "node.kubernetes.io/unschedulable"


def describe_cluster(
    nodes: Iterable[NodeObject], members: Sequence[Member] | None
) -> dict[str, Any]:
    """Return the Nodes by name, and the members of etcd or None if etcd did not answer.

    A Node has ``name``, ``roles``, ``taints`` (``key:effect``), ``state`` and ``cordoned``. A
    member has ``name``, ``learner``, ``healthy`` (None means unknown), ``leads`` and ``db_size``
    in bytes.
    """
    rows = []
    for node in sorted(nodes, key=get_name):
        spec = node.get("spec") or {}
        taints = [
            f"{taint.get('key')}:{taint.get('effect')}"
            for taint in spec.get("taints") or ()
            if taint.get("key") != CORDON_TAINT
        ]
        state = NOT_READY if health.find_ready_problems(node) else READY
        if termination.is_terminating(node):
            state = termination.STATE
        elif not health.is_deployed(node):
            state = NOT_DEPLOYED
        rows.append(
            {
                "name": get_name(node),
                "roles": roles.parse_roles(get_labels(node)),
                "taints": taints,
                "state": state,
                "cordoned": spec.get("unschedulable") is True,
            }
        )
    etcd = None if members is None else list(map(describe_member, members))
    return dict(sanitize_json({"nodes": rows, "etcd": etcd}))


def describe_member(member: Member) -> dict[str, Any]:
    """Return a member of etcd as the report of a run has it."""
    return {
        "name": member.name or "(never started)",
        "learner": member.learner,
        "healthy": member.healthy,
        "leads": member.leads,
        "db_size": member.db_size,
    }
