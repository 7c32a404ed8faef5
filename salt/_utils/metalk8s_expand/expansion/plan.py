"""The plan of an expansion: ``plan`` prints it, and ``expand`` executes the same value.

A deployed node that is not healthy needs a deployment, time, or the operator. A
deployment drains the node. It is the answer only to what a deployment fixes: an earlier one that
has not succeeded, or a host that lacks what a deployment writes there. Everything else may recover
without it: a kubelet restarts a Pod that has ended several times after up to five minutes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from metalk8s_expand.errors import ConflictError, ExpandError, SettingsError
from metalk8s_expand.expansion.adjustments.rules import LEARNER, Adjustments
from metalk8s_expand.nodes.manifest import Change
from metalk8s_expand.nodes.pod_network import PodNetwork
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.runs.plans import EXPANSION_PLAN_COMMAND, build_rejection, compute_digest
from metalk8s_expand.runs.steps import PlannedStep, Step, StepName

# The keys of a node's plan that say in words what was found.
SENTENCES = ("problems", "remedy", "refused")
# The titles of the wave of workers.
WORKERS = "workers"
WORKERS_LATER = "then workers"
SSH_ANNOTATIONS = "metadata.annotations[metalk8s.scality.com/ssh-"


@dataclass(frozen=True)
class NodePlan:
    """The steps of one node in order, and the differences that they remove.

    A refused node has no steps. ``skip`` are the preflight checks to skip on this node.
    ``problems`` were found on a deployed node, and ``remedy`` helps if they stay; their text may
    differ from one look to the next. ``deployed`` says that a kubelet has reported on the node.
    ``misdeclared`` says that the declaration has to be corrected before a refused node is deployed.
    """

    node: NodeSpec
    steps: tuple[PlannedStep, ...] = ()
    changes: tuple[Change, ...] = ()
    refused: str | None = None
    skip: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()
    deployed: bool = False
    remedy: str = ""
    misdeclared: bool = False
    # Whether the node is deployed only because of ``redeploy=True``.
    is_requested_redeploy: bool = False
    adjustments: Adjustments = field(default_factory=Adjustments)

    def has(self, step: str) -> bool:
        return any(planned.name == step for planned in self.steps)

    @property
    def own_steps(self) -> list[Step]:
        """The steps that run for this node alone, after the checks of all hosts."""
        return [planned.step for planned in self.steps if planned.step.run]

    @property
    def needed(self) -> bool:
        return bool(self.steps) or self.refused is not None

    @property
    def waits(self) -> bool:
        """Whether the expansion changes nothing on the node, and waits until it is healthy."""
        return {step.name for step in self.steps} == {StepName.VERIFY}

    @property
    def changes_node(self) -> bool:
        return bool(self.steps) and not self.waits

    def as_dict(self) -> dict[str, Any]:
        return {
            "node": self.node.name,
            "address": self.node.address,
            "profile": self.node.profile,
            "roles": list(self.node.roles),
            "version": self.node.version,
            "ssh": asdict(self.node.ssh),
            "skip": list(self.skip),
            "steps": [step.as_dict() for step in self.steps],
            "problems": list(self.problems),
            "remedy": self.remedy,
            "changes": [change.as_dict() for change in self.changes],
            "refused": self.refused,
            "adjustments": self.adjustments.as_dict(),
        }


@dataclass(frozen=True)
class Plan:
    """Two parallel waves: control-plane nodes one by one, and up to ``max_parallel`` workers.

    ``nodes`` has the control-plane nodes first. Up to ``max_parallel`` hosts are prepared in
    parallel before, of both kinds. If ``workers_wait``, the workers follow the first control-plane
    node. ``wanted_parallel`` is the declared number, if the master has no room for it; ``room``
    says why. ``late_failures`` are jobs of unchanged nodes, by node: deployments that have failed
    after the node worked. ``outlived`` are nodes whose deployment has succeeded after the end of
    its run.
    """

    nodes: tuple[NodePlan, ...] = ()
    unchanged: tuple[str, ...] = ()
    max_parallel: int = 1
    wanted_parallel: int | None = None
    late_failures: Mapping[str, str] = field(default_factory=dict)
    outlived: tuple[str, ...] = ()
    room: str = ""
    # The state of the Pod network, if MetalK8s monitors it and the plan deploys nodes.
    pod_network: PodNetwork | None = None
    allows_canary: bool = True
    # The nodes that earlier runs still owe deferred work, by the kind of work.
    pending_work: Mapping[str, Sequence[str]] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()
    shown_by = EXPANSION_PLAN_COMMAND

    @property
    def control_plane(self) -> tuple[NodePlan, ...]:
        return tuple(item for item in self.nodes if item.node.is_control_plane)

    @property
    def workers(self) -> tuple[NodePlan, ...]:
        return tuple(item for item in self.nodes if not item.node.is_control_plane)

    @property
    def waves(self) -> list[dict[str, Any]]:
        """The nodes that ``expand`` deploys in this order, at most ``at_once`` in parallel.

        Each further node starts when an earlier one has ended. ``wanted`` is the declared number,
        if the master has no room for it.
        """
        title = WORKERS_LATER if self.workers_wait else WORKERS
        waves: list[dict[str, Any]] = [
            {"title": "control plane", "at_once": 1, "nodes": _names(self.control_plane)},
            {"title": title, "at_once": self.max_parallel, "nodes": _names(self.workers)},
        ]
        if self.wanted_parallel is not None:
            waves[1]["wanted"] = self.wanted_parallel
        return [wave for wave in waves if wave["nodes"]]

    @property
    def workers_wait(self) -> bool:
        """Whether the workers wait for a control-plane node that MetalK8s deploys.

        Unless the member joins as a learner, MetalK8s adds a voter before its etcd runs. Two voters
        have no quorum until then, the API servers fail, and so would each deployment that runs at
        the same time. A third voter endangers no quorum.
        """
        for item in self.control_plane:
            is_deployed_by_metalk8s = item.has(StepName.DEPLOY) and not item.has(StepName.PREPARE)
            allows_workers = item.adjustments.etcd_join == LEARNER and self.workers_join_beside
            if is_deployed_by_metalk8s and not allows_workers:
                return True
        return False

    @property
    def new_nodes(self) -> list[str]:
        """The names of the nodes that join the monitored Pod network, control-plane nodes first.

        That includes a node whose deployment has failed before it became Ready.
        """
        network = self.pod_network
        deploying = [item.node.name for item in self.nodes if item.has(StepName.DEPLOY)]
        return [name for name in deploying if network and not network.includes(name)]

    @property
    def canary(self) -> str | None:
        """The node that joins alone, and has to reach the existing Pods before others follow."""
        if self.pod_network is None or not self.allows_canary or not self.new_nodes:
            return None
        return (
            self.new_nodes[0] if self.pod_network.is_outnumbered_by(len(self.new_nodes)) else None
        )

    @property
    def workers_join_beside(self) -> bool:
        """Whether workers join beside the members that follow the first one.

        An operator who allows one node at a time gets one.
        """
        return self.max_parallel > 1

    @property
    def at_once(self) -> int:
        """The maximum number of nodes on which ``expand`` works in parallel."""
        if self.workers_wait and not any(item.has(StepName.PREPARE) for item in self.control_plane):
            workers = min(self.max_parallel, len(_names(self.workers)))
            return max(
                1, workers + (self.workers_join_beside and len(_names(self.control_plane)) > 1)
            )
        members = [item for item in self.control_plane if item.changes_node]
        prepared = [item for item in members if item.has(StepName.PREPARE)]
        beside = len(_names(self.workers)) + len(prepared)
        at_once = min(self.max_parallel, beside) + min(1, len(members))
        return min(at_once, len(_names(self.nodes)))

    @property
    def refused(self) -> tuple[NodePlan, ...]:
        return tuple(plan for plan in self.nodes if plan.refused is not None)

    @property
    def refusal(self) -> ExpandError | None:
        """The error of a plan that refuses nodes and has nothing else to do."""
        if not self.refused or len(self.refused) < len(self.nodes):
            return None
        # Only the declaration has to be corrected.
        misdeclared = all(item.misdeclared for item in self.refused)
        return build_rejection(
            self.shown_by,
            SettingsError if misdeclared else ConflictError,
            ", ".join(item.node.name for item in self.refused),
            [item.refused or "" for item in self.refused],
        )

    @property
    def touched(self) -> list[NodeSpec]:
        """The nodes whose hosts the expansion changes."""
        return [plan.node for plan in self.nodes if plan.has(StepName.CHECK_SSH)]

    @property
    def deploying(self) -> set[str]:
        """The names of the nodes that the expansion deploys."""
        return {plan.node.name for plan in self.nodes if plan.has(StepName.DEPLOY)}

    @property
    def waiting(self) -> tuple[NodePlan, ...]:
        """The nodes that the expansion does not change, and that have to recover."""
        return tuple(plan for plan in self.nodes if plan.waits)

    @property
    def empty(self) -> bool:
        """Whether there is nothing to change."""
        changes_nodes = any(plan.needed and not plan.waits for plan in self.nodes)
        return not changes_nodes and not self.pending_work

    @property
    def digest(self) -> str:
        """The digest that identifies this plan; see ``identity``."""
        return compute_digest(compute_identity(self._content()))

    def as_dict(self) -> dict[str, Any]:
        return {**self._content(), "digest": self.digest}

    def as_report(self) -> dict[str, Any]:
        """Return what a report has of the plan.

        ``unchanged_nodes`` are names. ``changes`` are the differences, each with its ``nodes``: the
        nodes of a fleet differ in the same places.
        """
        nodes_of: dict[Change, list[str]] = {}
        for plan in self.nodes:
            for change in plan.changes:
                nodes_of.setdefault(change, []).append(plan.node.name)
        changes = [{**change.as_dict(), "nodes": names} for change, names in nodes_of.items()]
        return {"unchanged_nodes": list(self.unchanged), "changes": changes}

    def refusing(self, reasons: Mapping[str, str], misdeclared: bool = False) -> Plan:
        """Return the plan that refuses these nodes for these reasons, and does the others."""

        def changed(item: NodePlan) -> NodePlan:
            reason = reasons.get(item.node.name)
            if reason is None or item.refused is not None:
                return item
            return replace(item, steps=(), refused=reason, misdeclared=misdeclared)

        return replace(self, nodes=tuple(map(changed, self.nodes)))

    def at_most(self, number: int) -> Plan:
        """Return the plan that works on at most this many nodes in parallel."""
        if self.at_once <= number:
            return self
        limited = replace(self, max_parallel=1, wanted_parallel=self.max_parallel)
        # A control-plane node may join beside the others.
        for parallel in range(min(self.max_parallel, number), 1, -1):
            plan = replace(limited, max_parallel=parallel)
            if plan.at_once <= number:
                return plan
        return limited

    def without(self, names: Collection[str]) -> Plan:
        left = tuple(item for item in self.nodes if item.node.name not in names)
        return replace(self, nodes=left)

    def only(self, names: Collection[str]) -> Plan:
        return self.without({item.node.name for item in self.nodes}.difference(names))

    def differences(self, before: Mapping[str, Any]) -> list[str]:
        """Return the changes since a plan was made, one sentence each.

        ``before`` is the ``as_dict`` of that plan. A key that only one of the releases knows is no
        difference.
        """
        old_plan, new_plan = compute_identity(before), compute_identity(self._content())
        old = {item["node"]: item for item in old_plan["changed"]}
        new = {item["node"]: item for item in new_plan["changed"]}
        changes = [f"node {name}: no step is needed any longer" for name in old if name not in new]
        moved = []
        for name, item in new.items():
            if name not in old:
                changes.append(f"node {name}: was not in the plan, and now needs steps")
                continue
            keys = [key for key in item if not _is_same(old[name], item, key)]
            if keys:
                moved.append(f"node {name}: {', '.join(keys)} changed")
        changes += moved
        if not changes and old_plan["nodes"] != new_plan["nodes"]:
            return ["other nodes are selected or declared"]
        if not changes and old_plan["waves"] != new_plan["waves"]:
            return ["the waves changed"]
        return changes

    def _content(self) -> dict[str, Any]:
        return {
            "waves": self.waves,
            "control_plane": [plan.as_dict() for plan in self.control_plane],
            "workers": [plan.as_dict() for plan in self.workers],
            "unchanged": list(self.unchanged),
            "canary": self.canary,
            "pending_work": {kind: list(names) for kind, names in self.pending_work.items()},
        }


# Selects the part of a plan to run.
SelectPlan = Callable[[Plan], Plan]


def compute_identity(plan: Mapping[str, Any]) -> dict[str, Any]:
    """Return what identifies a plan: its nodes, and the changes that it makes to them.

    ``plan`` is the ``as_dict`` of a plan, also of one that an older release has saved. The identity
    has no sentence: another release words it otherwise, and a query may fail with another text the
    next time. A node that only has to recover counts as healthy. The room of the master may change,
    so the declared number of nodes at a time counts.
    """
    planned = [*plan.get("control_plane", ()), *plan.get("workers", ())]
    names = [item["node"] for item in planned]
    waves = [dict(wave) for wave in plan.get("waves", ())]
    for wave in waves:
        wave["at_once"] = wave.pop("wanted", wave["at_once"])
        # Whether the workers wait depends on the room of the master too.
        if wave["title"] == WORKERS_LATER:
            wave["title"] = WORKERS
    return {
        "nodes": sorted({*names, *plan.get("unchanged", ())}),
        "waves": waves,
        "changed": [
            _changes_of(item)
            for item in planned
            if item["refused"] or {step["name"] for step in item["steps"]} - {StepName.VERIFY}
        ],
    }


def _changes_of(item: Mapping[str, Any]) -> dict[str, Any]:
    """Return what the plan of one node, as a dictionary, changes and with which declaration.

    The key ``ssh`` has what the SSH annotations say, and not how they are written.
    """
    kept = {key: value for key, value in item.items() if key not in SENTENCES}
    steps = [step["name"] for step in item["steps"]]
    changes = [each for each in item["changes"] if not each["path"].startswith(SSH_ANNOTATIONS)]
    return {**kept, "steps": steps, "changes": changes, "refused": bool(item["refused"])}


def _is_same(old: Mapping[str, Any], new: Mapping[str, Any], key: str) -> bool:
    """Return whether a key has the same value in both, or one release does not know it."""
    if key not in old or key not in new:
        return True
    before, now = old[key], new[key]
    if isinstance(before, Mapping) and isinstance(now, Mapping):
        return all(_is_same(before, now, inner) for inner in now)
    return bool(before == now)


def _names(plans: Iterable[NodePlan]) -> list[str]:
    return [plan.node.name for plan in plans if plan.changes_node]


def adds_etcd_member(expansion: Plan) -> bool:
    """Return whether the plan deploys a node of the role etcd."""
    return any(item.node.is_etcd and item.has(StepName.DEPLOY) for item in expansion.nodes)
