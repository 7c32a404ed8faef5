"""Every step of an expansion and of a removal: why a node needs it, and what it is for.

The function with the name of the step does the work: in ``expansion/steps.py`` and in
``removal/steps.py``.

Both plans share the functions at the end, for the digest and the refusals.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from metalk8s_expand.domain.node import drain_rules, health, manifest
from metalk8s_expand.domain.node.inventory import NodeInventory
from metalk8s_expand.errors import ConflictError, ExpandError

# The steps that other code asks for by name.
CHECK_SSH, PREFLIGHT, PREPARE, HEALTH = "check_ssh", "preflight", "prepare", "health"
DEPLOY, VERIFY, DRAIN, RETIRE = "deploy", "verify", "drain", "retire"
GUARD, MEMBER, KEY, NODE = "guard", "member", "key", "node"
LEAVE_REGISTRY = "leave_registry"
# One SSH call serves both steps.
HOST_CHECKS = f"{CHECK_SSH}, {PREFLIGHT}"
# The reasons of the steps of a node that is new to the cluster.
NO_NODE, NEVER_DEPLOYED = "no Node of this name exists", "it was never deployed"
RECOVERS = "it is deployed and not healthy: expand waits until it recovers, and does not deploy it"


@dataclass(frozen=True)
class Step:
    """One entry of a table below.

    ``reason`` returns why a node needs the step, or None, from what was found of the node alone.
    ``changes`` says that the step changes the node or its host. A control-plane node does an
    ``early`` step before its turn. ``beforehand`` says that one look at all hosts serves the step,
    before the first change to any of them. A step that ``undoes`` takes a part of a deployed node
    away, so that it has to be deployed again. ``waits`` is shown while the step reports nothing
    else.
    """

    name: str
    purpose: str
    reason: Callable[[Any], str | None]
    changes: bool = True
    early: bool = False
    beforehand: bool = False
    undoes: bool = False
    waits: str = ""


@dataclass(frozen=True)
class PlannedStep:
    """A step that a node needs, and why."""

    step: Step
    reason: str

    @property
    def name(self) -> str:
        return self.step.name

    def as_dict(self) -> dict[str, str]:
        return {"name": self.name, "reason": self.reason}


@dataclass(frozen=True)
class Condition:
    """What was found on a deployed node: ``problems`` are sentences, ``remedy`` helps if they stay.

    ``deploy`` is the reason why only a deployment helps, ``refused`` why none can, with the
    commands that do. ``minion`` is the reason why the master does not reach the minion of a live
    host. ``redeploy`` says that the operator requests a deployment.
    """

    problems: tuple[str, ...] = ()
    minion: str = ""
    redeploy: bool = False
    deploy: str = ""
    remedy: str = ""
    refused: str = ""


@dataclass(frozen=True)
class DeclaredNode:
    """What the steps of a declared node follow from.

    ``node_obj`` is its Node object, which differs from the declaration in ``changes`` places. A
    deployed node without a condition is not healthy. ``can_prepare`` says whether its version has a
    preparation of hosts.
    """

    node_obj: Mapping[str, Any] | None
    changes: int
    condition: Condition | None
    can_prepare: Callable[[], bool]


def _register(node: DeclaredNode) -> str | None:
    if node.node_obj is None:
        return NO_NODE
    places = f"{node.changes} place{'s' if node.changes > 1 else ''}"
    return f"the Node differs from the declaration in {places}" if node.changes else None


def _deploy(node: DeclaredNode) -> str | None:
    if node.node_obj is None or not health.is_deployed(node.node_obj):
        return NEVER_DEPLOYED
    if node.condition is None:
        return None
    requested = "redeploy=True requests it" if node.condition.redeploy else None
    return node.condition.deploy or requested


def _check_host(node: DeclaredNode) -> str | None:
    return "the expansion will change the host" if _deploy(node) else None


def _prepare(node: DeclaredNode) -> str | None:
    reason = _deploy(node)
    return reason if reason and node.can_prepare() else None


def _verify(node: DeclaredNode) -> str | None:
    if _is_changed(EXPANSION, node):
        return "every change is verified"
    condition = node.condition
    ill = condition is None or condition.problems or health.ready_problems(node.node_obj or {})
    return RECOVERS if ill else None


def _uncordon(node: DeclaredNode) -> str | None:
    if node.node_obj is None:
        return "its registration cordons it"
    is_ours = manifest.is_cordoned_by_us(node.node_obj)
    return "its registration left it cordoned" if is_ours else None


def _is_changed(steps: Iterable[Step], found: object) -> bool:
    return any(step.changes and step.reason(found) for step in steps)


# The order of the steps of ``expand``.
EXPANSION = (
    Step(
        CHECK_SSH,
        "the host answers over SSH with the declared key",
        _check_host,
        changes=False,
        beforehand=True,
        waits="waits for the host to answer over SSH",
    ),
    Step(
        PREFLIGHT,
        "the host meets the requirements",
        _check_host,
        changes=False,
        beforehand=True,
        waits="waits for the facts of the host",
    ),
    Step(
        "register", "the Node matches the declaration; a new one is cordoned", _register, early=True
    ),
    Step(
        "reconnect",
        "the master reaches the node's minion",
        lambda node: (node.condition and node.condition.minion) or None,
        early=True,
        waits="waits for the minion to answer",
    ),
    Step(
        PREPARE,
        "the host has all that the cluster does not see; not on MetalK8s",
        _prepare,
        early=True,
        waits="waits for the orchestration",
    ),
    Step(
        HEALTH,
        "the control plane is healthy, before a control-plane node joins",
        # Only the run knows whose turn it is, so no plan has this step.
        lambda node: None,
        changes=False,
        waits="waits for a healthy control plane",
    ),
    Step(DEPLOY, "the node has joined the cluster", _deploy, waits="waits for the orchestration"),
    Step(
        VERIFY,
        "the node is healthy and matches the declaration",
        _verify,
        changes=False,
        waits="waits for the node to be as declared",
    ),
    Step("uncordon", "the node takes Pods", _uncordon),
)


def _guard(node: NodeInventory) -> str | None:
    needed = _is_changed(REMOVAL, node)
    return "the cluster must keep working without the node" if needed else None


def _reason_to_leave_registry(node: NodeInventory) -> str | None:
    if node.has_registry_label:
        return "it has the role registry"
    # An interrupted removal has already taken the label off.
    return "the registry still has archives on it" if node.node and node.archives else None


def _cordon(node: NodeInventory) -> str | None:
    free = node.node and not health.cordon_problems(node.node)
    return "the scheduler may still place Pods on it" if free else None


def _drain(node: NodeInventory) -> str | None:
    if not node.node or node.given_up or node.is_blank:
        return None
    pods = drain_rules.leaving(node.pods)
    # The scheduler may bind a Pod at any time until the Node is cordoned.
    return f"{len(pods)} Pods must move" if pods else "Pods may arrive before the cordon"


def _api_server(node: NodeInventory) -> str | None:
    runs = node.said.get("api_server") and not node.given_up
    return "its API server runs" if runs else None


def _node(node: NodeInventory) -> str | None:
    if node.node:
        return "a Node of this name exists"
    return "ConfigMaps still record the node" if node.recorded else None


# The order of the steps of ``remove_node``. Each component goes before the ones it depends on. The
# Node goes last: while it exists, the removal is known to be unfinished, and no StatefulSet starts
# a second copy of a Pod.
REMOVAL = (
    Step(GUARD, "etcd keeps its quorum, and an API server remains", _guard, changes=False),
    Step(
        LEAVE_REGISTRY,
        "its registry agent has released its archives, before the drain evicts that agent",
        _reason_to_leave_registry,
        waits="waits for the registry agent to release its archives",
    ),
    Step("cordon", "the scheduler places no new Pods on the node", _cordon),
    Step(
        DRAIN,
        "its Pods move to other nodes, as their disruption budgets allow",
        _drain,
        waits="waits for the Pods to leave",
    ),
    Step(
        "leadership",
        "another etcd member is the leader",
        lambda node: "its member is etcd's leader" if node.leads else None,
    ),
    Step(
        "api_server",
        "no client uses an API server without its etcd member",
        _api_server,
        undoes=True,
    ),
    Step(
        MEMBER,
        "etcd no longer counts its member",
        lambda node: f"etcd has the member {node.member.title}" if node.member else None,
        undoes=True,
    ),
    Step(
        RETIRE,
        "its host runs nothing of the cluster and keeps none of its files",
        lambda node: None if node.given_up else node.traces,
        undoes=True,
    ),
    Step(
        KEY,
        "the master no longer knows its minion",
        lambda node: f"the master has its key in {node.key}" if node.key else None,
        undoes=True,
    ),
    Step(NODE, "the cluster no longer knows the node", _node, undoes=True),
)


def planned_steps(steps: Iterable[Step], found: object) -> tuple[PlannedStep, ...]:
    reasons = [(step, step.reason(found)) for step in steps]
    return tuple(PlannedStep(step, reason) for step, reason in reasons if reason)


class AnyPlan(Protocol):
    """The plan of an expansion or of a removal. ``shown_by`` is the command that shows it."""

    @property
    def digest(self) -> str: ...

    @property
    def shown_by(self) -> str: ...

    def differences(self, before: Mapping[str, Any]) -> list[str]: ...


def digest_of(content: Mapping[str, Any]) -> str:
    """Return the SHA-256 of a plan's content, independent of the order of its keys."""
    return hashlib.sha256(
        json.dumps(content, sort_keys=True, separators=(",", ":")).encode()
    ).hexdigest()


def refusal_of(
    plan: AnyPlan, error: type[ExpandError], node: str, problems: Sequence[str]
) -> ExpandError:
    """Return the error of a plan that refuses everything, for these reasons."""
    return error(
        "the plan is refused, so nothing was started",
        node=node,
        problems=problems,
        hint=f"fix these problems and run the same command again; see the plan: {plan.shown_by}",
    )


def change_of(
    plan: AnyPlan, digest: str | None, before: Mapping[str, Any] | None, node: str | None = None
) -> ConflictError | None:
    """Return the error with the differences if the plan is not the requested one.

    ``before`` is the plan with that digest, as ``as_dict`` returned it, or None if it is unknown.
    It decides: another release computes another digest of the same plan. Without a digest every
    plan passes. ``node`` is the only node of the plan, if it has one.
    """
    if digest is None or plan.digest.startswith(digest):
        return None
    unknown = ["no plan with that digest is stored, so the differences are unknown"]
    changes = unknown if before is None else plan.differences(before)
    if not changes:
        return None
    return ConflictError(
        f"the plan has changed since the digest {digest} was created, so nothing was started; the"
        f" current digest is {plan.digest}",
        node=node,
        problems=changes,
        hint=f"read the new plan: {plan.shown_by}",
    )
