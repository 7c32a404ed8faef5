"""The plan of an expansion: the ``plan`` command prints it, and ``expand`` executes it.

A plan lists the steps that make each node match its declaration. A node that the run cannot add or
repair is rejected: it has no steps, and its ``blocker`` says why.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import Any, ClassVar, NamedTuple

from metalk8s_expand.cluster.health.pod_network import PodNetworkStatus
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.manifest import Change
from metalk8s_expand.cluster.nodes.roles import MASTER, format_label_key
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.workloads.loss_rules import Consent, Loss
from metalk8s_expand.deployments.interface.traits import Adjustments, EtcdJoin, Traits
from metalk8s_expand.operations.expansion.planning.repair_rules import NodeDiagnosis, RoleChange
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.operations.registration.blockers import (
    REDEPLOY_REQUIRED_CODE,
    SchedulingChange,
)
from metalk8s_expand.platform.errors import ConflictError, ExpandError, SettingsError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, PodObject, get_uid
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    Text,
    build_command,
    serialize_commands,
    serialize_details,
    serialize_texts,
    to_notice,
)
from metalk8s_expand.runs.options import DRAIN_TIMEOUT_S
from metalk8s_expand.runs.plans import (
    ADDITION,
    RESTART_PROXIES,
    UPDATE_PROXIES,
    BasePlan,
    Decision,
    SavedPlan,
    build_rejection,
    format_value,
)
from metalk8s_expand.runs.steps import PlannedStep, StepName
from metalk8s_expand.runs.unfinished import UnfinishedByNode

NEVER_DEPLOYED = "it was never deployed"
CONTROL_PLANE_WAVE = "control plane"
WORKER_WAVE = "workers"
# The workers' wave, if it has to wait for the first control-plane node.
DELAYED_WORKER_WAVE = "then workers"

SSH_ANNOTATION_PATH_PREFIX = "metadata.annotations[metalk8s.scality.com/ssh-"
SETTING_KEYS = ("address", "profile", "roles", "added_roles", "version", "skip")
# The other steps only finish what an interrupted one has left.
DISRUPTIVE_STEPS = (StepName.DEPLOY, StepName.DRAIN, StepName.REVERT_ROLES)


@dataclass(frozen=True)
class NodePlan:
    """What planning has found about one node, and the steps that follow from it."""

    node: NodeSpec
    # None if the node is not registered.
    node_obj: NodeObject | None = None
    diagnosis: NodeDiagnosis = field(default_factory=NodeDiagnosis)
    # The fields in which the Node differs from its declaration.
    changes: tuple[Change, ...] = ()
    # What those changes do to an existing Node.
    update: SchedulingChange | None = None
    # The Pods that they would stop, or None if it needs no drain.
    displaced: Sequence[PodObject] | None = None
    # What their eviction would lose, whether or not the operator accepts that.
    losses: Sequence[Loss] = ()
    skipped_checks: tuple[str, ...] = ()
    # Whether an earlier run has prepared the host for this declaration.
    is_prepared: bool = False
    # What the host lacks otherwise. None if only its deployment can prepare it.
    preparation_gap: str | None = None
    # These two have their defaults unless the run deploys the node.
    traits: Traits = field(default_factory=Traits)
    adjustments: Adjustments = field(default_factory=Adjustments)
    steps: tuple[PlannedStep, ...] = ()
    blocker: Notice | None = None
    # Whether the blocker is a mistake in the declaration, as opposed to the state of the cluster.
    is_misdeclared: bool = False

    @property
    def name(self) -> str:
        return self.node.name

    @property
    def is_deployed(self) -> bool:
        return health.is_deployed(self.node_obj or {})

    @property
    def role_change(self) -> RoleChange:
        return self.diagnosis.role_change

    def has_step(self, name: StepName) -> bool:
        return any(planned.step.name == name for planned in self.steps)

    @property
    def only_waits(self) -> bool:
        """Whether the run leaves the node alone, and only waits for it to become healthy."""
        return [planned.step.name for planned in self.steps] == [StepName.VERIFY]

    @property
    def changes_node(self) -> bool:
        return bool(self.steps) and not self.only_waits

    @property
    def prepares_ahead(self) -> bool:
        return self.has_step(StepName.PREPARE) and not self.is_prepared

    @property
    def enters_service(self) -> bool:
        """Whether the run verifies a deployment of the node: its own, or that of an earlier run."""
        return self.has_step(StepName.DEPLOY) or self.has_step(StepName.UNCORDON)

    @property
    def is_requested_redeploy(self) -> bool:
        """Whether ``redeploy=True`` is the only reason to deploy the node."""
        diagnosis = self.diagnosis
        return diagnosis.redeploy and not (diagnosis.deploy_reason or self.role_change.new_roles)

    @property
    def is_joining(self) -> bool:
        """Whether the run deploys a new or broken node, as opposed to one that is in service."""
        is_in_service = self.is_requested_redeploy or self.role_change.new_roles
        return self.has_step(StepName.DEPLOY) and not is_in_service

    @property
    def disturbs_working_node(self) -> bool:
        is_redeployed = self.has_step(StepName.DEPLOY) and not self.is_joining
        return is_redeployed or self.has_step(StepName.DRAIN)

    @property
    def deploys_etcd(self) -> bool:
        return self.node.is_etcd and self.has_step(StepName.DEPLOY)

    @property
    def reverts_master(self) -> bool:
        return self.has_step(StepName.REVERT_ROLES) and MASTER in self.role_change.reverted

    @property
    def new_roles(self) -> Sequence[str]:
        """The roles that the node takes on in this run."""
        if self.role_change.new_roles:
            return self.role_change.new_roles
        # The Node already has the labels if its first deployment failed.
        if self.is_joining:
            return self.node.roles
        paths = {change.path for change in self.changes}
        return [
            role
            for role in self.node.roles
            if f"metadata.labels[{format_label_key(role)}]" in paths
        ]

    def reject(self, blocker: Text | Notice | None, is_misdeclared: bool = False) -> NodePlan:
        """Return a copy without steps if there is a blocker. The first blocker is kept."""
        if blocker is None or self.blocker is not None:
            return self
        return replace(
            self,
            diagnosis=NodeDiagnosis(role_change=self.role_change),
            traits=Traits(),
            steps=(),
            blocker=to_notice(blocker),
            is_misdeclared=is_misdeclared,
        )

    def as_dict(self) -> dict[str, Any]:
        node, problems, hint = self.node, self.diagnosis.problems, self.diagnosis.hint
        reasons = [step.reason for step in self.steps]
        return {
            "node": node.name,
            "uid": get_uid(self.node_obj or {}) if self.is_deployed else None,
            "address": node.address,
            "profile": node.profile,
            "roles": list(node.roles),
            "added_roles": list(self.role_change.added),
            "version": node.version,
            "prepared": self.is_prepared,
            "prepared_before": self.prepares_ahead and self.preparation_gap != NEVER_DEPLOYED,
            "registered": self.node_obj is not None,
            "deployed": self.is_deployed,
            "ssh": asdict(node.ssh),
            "skip": list(self.skipped_checks),
            "steps": [step.as_dict() for step in self.steps],
            "problems": serialize_texts(problems),
            "remedy": str(hint or ""),
            "changes": list(map(_serialize_change, self.changes)),
            "refused": None if self.blocker is None else str(self.blocker),
            "commands": serialize_commands(*reasons, *problems, hint, self.blocker),
            "adjustments": self.adjustments.as_dict(),
        }


class Wave(NamedTuple):
    """A group of nodes whose steps start in order, with at most ``at_once`` in progress."""

    title: str
    at_once: int
    nodes: list[str]
    # The requested ``max_parallel``, if the Salt master cannot run that many deployments.
    wanted: int | None = None


@dataclass(frozen=True)
class Plan(BasePlan):
    """What an expansion will do for all selected nodes, and in which order."""

    # The nodes that have steps or are rejected, control-plane nodes first.
    nodes: tuple[NodePlan, ...] = ()
    # The selected nodes that need nothing.
    unchanged: tuple[str, ...] = ()
    consent: Consent = field(default_factory=Consent)
    drain_timeout_s: float = DRAIN_TIMEOUT_S
    # With ``redeploy=True``, the ``Redeployment.request`` of each selected node.
    redeployments: Mapping[str, str] = field(default_factory=dict)

    # How many workers are deployed, or hosts prepared, at a time.
    max_parallel: int = 1
    # What the operator has asked for, if the Salt master's capacity has lowered that.
    requested_parallel: int | None = None
    # Whether ``max_parallel`` also applies to nodes that are in service. The pillar's value is
    # meant for new ones, so only the command's argument does.
    overlaps_working_nodes: bool = False
    # The state of the Pod network, if it is monitored and nodes are about to enter service.
    pod_network: PodNetworkStatus | None = None
    allows_canary: bool = True

    # The minions whose entries in the Salt mine the deployments read.
    mine_sources: frozenset[str] = frozenset()
    # Why minions outside the plan have missed its pings. The run does not wait for them again.
    silent_minions: Mapping[str, str] = field(default_factory=dict)
    # The nodes whose API proxy the run updates, if it is outdated after the nodes' steps.
    api_proxies: tuple[str, ...] = ()

    # The rest is what earlier runs have left. Work such as a restart of CoreDNS, by kind:
    deferred_work: Mapping[str, Sequence[str]] = field(default_factory=dict)
    # The final checks that they have not passed.
    pending_checks: tuple[str, ...] = ()
    # The peer URLs of the learners to clean up even if the journal lacks them.
    learners: Mapping[str, str] = field(default_factory=dict)
    # The nodes whose last deployment succeeded after its run had exited.
    unrecorded_successes: tuple[str, ...] = ()
    # The roles that an unfinished command has already added.
    verified_roles: Mapping[str, Sequence[str]] = field(default_factory=dict)
    # The operation that owns each node, whether or not it is selected.
    unfinished: UnfinishedByNode = field(default_factory=dict)
    kind: ClassVar[str] = "plan"

    @property
    def names(self) -> tuple[str, ...]:
        return (*(each.name for each in self.nodes), *self.unchanged)

    @property
    def terms(self) -> int:
        return self.requested_parallel or self.max_parallel

    @property
    def control_plane(self) -> list[NodePlan]:
        return [each for each in self.nodes if each.node.is_control_plane]

    @property
    def workers(self) -> list[NodePlan]:
        return [each for each in self.nodes if not each.node.is_control_plane]

    @property
    def rejected(self) -> list[NodePlan]:
        return [each for each in self.nodes if each.blocker is not None]

    @property
    def waiting(self) -> list[NodePlan]:
        return [each for each in self.nodes if each.only_waits]

    @property
    def kept(self) -> set[str]:
        """The selected nodes that the run keeps in the cluster, whether or not it changes them."""
        return {each.name for each in self.nodes if not each.blocker}.union(self.unchanged)

    @property
    def hosts_to_check(self) -> list[NodeSpec]:
        return [each.node for each in self.nodes if each.has_step(StepName.CHECK_SSH)]

    def select(self, step: StepName) -> set[str]:
        """Return the names of the nodes that have this step."""
        return {each.name for each in self.nodes if each.has_step(step)}

    @property
    def deploying(self) -> set[str]:
        return self.select(StepName.DEPLOY)

    @property
    def adds_etcd_member(self) -> bool:
        return any(each.deploys_etcd for each in self.nodes)

    @property
    def unreachable_minions(self) -> set[str]:
        """The minions that did not respond during planning, and need not be asked again."""
        return self.select(StepName.RECONNECT).union(self.silent_minions)

    @property
    def accepted_losses(self) -> list[Loss]:
        return self.consent.select_accepted(loss for each in self.nodes for loss in each.losses)

    @property
    def refused_losses(self) -> list[Loss]:
        return self.consent.select_refused(loss for each in self.nodes for loss in each.losses)

    @property
    def is_empty(self) -> bool:
        """Whether the plan has no node to change or reject, and no work left by earlier runs."""
        return not self.deferred_work and all(each.only_waits for each in self.nodes)

    def without(self, names: Collection[str]) -> Plan:
        return replace(self, nodes=tuple(each for each in self.nodes if each.name not in names))

    def only(self, names: Collection[str]) -> Plan:
        return self.without({each.name for each in self.nodes}.difference(names))

    @cached_property
    def serial_workers(self) -> frozenset[str]:
        """The workers that are in service, and so take turns after all other nodes."""
        working = [each for each in self.nodes if each.disturbs_working_node]
        if self.overlaps_working_nodes or len(working) == 1:
            return frozenset()
        return frozenset(each.name for each in working if not each.node.is_control_plane)

    @cached_property
    def workers_wait(self) -> bool:
        """Whether no worker may start until the first control-plane node is deployed.

        Unless its etcd member is first added as a learner, the deployment adds it as a voter before
        it is running. If that is the second voter, etcd has no quorum until it starts, which would
        fail any concurrent deployment. With ``max_parallel=1``, the operator expects one node at a
        time anyway.
        """
        return any(
            each.adjustments.etcd_join != EtcdJoin.LEARNER or self.max_parallel == 1
            for each in self.control_plane
            if each.has_step(StepName.DEPLOY) and not each.traits.manages_etcd_member
        )

    @property
    def new_nodes(self) -> list[str]:
        """The nodes that are about to join a monitored Pod network, in the order for a canary."""
        network = self.pod_network
        if network is None:
            return []
        # A prepared host goes first, because all others wait for the canary. Control-plane nodes
        # must keep their order, so they all go last if the first one is not prepared.
        is_first_unprepared = any(each.prepares_ahead for each in self.control_plane[:1])

        def is_delayed(each: NodePlan) -> bool:
            return each.prepares_ahead or (each.node.is_control_plane and is_first_unprepared)

        return [
            each.name
            for each in sorted(self.nodes, key=is_delayed)
            if each.has_step(StepName.DEPLOY) and not network.includes(each.name)
        ]

    @property
    def canary(self) -> str | None:
        """The node that joins alone, if the new nodes could outnumber the working ones."""
        new, network = self.new_nodes, self.pod_network
        is_needed = new and network and network.is_outnumbered_by(len(new))
        return new[0] if is_needed and self.allows_canary else None

    @property
    def waves(self) -> list[Wave]:
        """The order of the nodes, as the operator approves it.

        Drained nodes come last, so that their Pods can move to those that the run has added.
        """
        draining = self.select(StepName.DRAIN)
        rest = self.without(draining)
        serial = rest.serial_workers
        workers = [each.name for each in rest.workers if each.changes_node]
        waves = [
            Wave(CONTROL_PLANE_WAVE, 1, [e.name for e in rest.control_plane if e.changes_node]),
            Wave(
                DELAYED_WORKER_WAVE if rest.workers_wait else WORKER_WAVE,
                self.max_parallel,
                [name for name in workers if name not in serial],
                self.requested_parallel,
            ),
            Wave("working workers", 1, [name for name in workers if name in serial]),
            Wave(
                "drained nodes",
                self.terms if self.overlaps_working_nodes else 1,
                [each.name for each in self.nodes if each.name in draining],
            ),
        ]
        return [wave for wave in waves if wave.nodes]

    @property
    def rejection(self) -> ExpandError | None:
        """The error to raise if all nodes that need something are rejected.

        If only some are, the run goes ahead with the others.
        """
        rejected = self.rejected
        if not rejected or len(rejected) < len(self.nodes):
            return None
        names = [each.name for each in rejected]
        blockers = [each.blocker for each in rejected if each.blocker]
        hint = None
        if all(blocker.code == REDEPLOY_REQUIRED_CODE for blocker in blockers):
            command = rejected[0].node.command(redeploy=True)
            if len(names) > 1:
                command = build_command("expand", ",".join(names), redeploy=True)
            hint = Hint("add the roles: ", command)
        is_misdeclared = all(each.is_misdeclared for each in rejected)
        error_class = SettingsError if is_misdeclared else ConflictError
        return build_rejection(error_class, ", ".join(names), blockers, hint)

    def build_preview_command(self, name: str) -> Command:
        return build_command("plan", name)

    def serialize(self) -> SavedPlan:
        return {
            "waves": [
                {key: value for key, value in wave._asdict().items() if value}
                for wave in self.waves
            ],
            "control_plane": [each.as_dict() for each in self.control_plane],
            "workers": [each.as_dict() for each in self.workers],
            "unchanged": list(self.unchanged),
            "canary": self.canary,
            "pending_work": {kind: list(names) for kind, names in self.deferred_work.items()},
            "api_proxies": list(self.api_proxies),
            "pending_checks": list(self.pending_checks),
            "accepted_losses": [loss.as_dict() for loss in self.accepted_losses],
        }

    def serialize_begun(self) -> SavedPlan:
        redeployed = [each.name for each in self.nodes if each.is_requested_redeploy]
        return {**self.serialize(), "redeployed": redeployed}

    def summarize_changes(self) -> list[dict[str, Any]]:
        """Return each change once with all its nodes, because large fleets share most changes."""
        nodes: dict[Change, list[str]] = {}
        for each in self.nodes:
            for change in each.changes:
                nodes.setdefault(change, []).append(each.name)
        return [{**_serialize_change(change), "nodes": names} for change, names in nodes.items()]

    @staticmethod
    def list_decisions(plan: SavedPlan) -> Iterator[Decision]:
        nodes = [*plan.get("control_plane", ()), *plan.get("workers", ())]
        names = sorted([*(node["node"] for node in nodes), *plan.get("unchanged", ())])
        yield Decision("", "the selection of nodes", format_value(names), may_arise=True)
        # What the Salt master can run at once varies, and with it whether the workers wait.
        waves = [
            (
                WORKER_WAVE if wave["title"] == DELAYED_WORKER_WAVE else wave["title"],
                wave.get("wanted", wave["at_once"]),
                wave["nodes"],
            )
            for wave in plan.get("waves", ())
        ]
        yield Decision("", "the order of the nodes", format_value(waves), may_arise=True)
        for node in nodes:
            yield from _list_node_decisions(node)
        # A node that was to be added, or to get roles, has the same steps once it is in service.
        for name in plan.get("redeployed", ()):
            yield Decision(name, "another deployment", may_lapse=True)
        # The approved steps leave work behind, and make proxies outdated. A restart is disruptive.
        for kind, affected in plan["pending_work"].items():
            cause = "" if kind == RESTART_PROXIES else ADDITION
            for name in affected:
                yield Decision(
                    name, kind, may_lapse=True, may_arise=kind == UPDATE_PROXIES, arises_from=cause
                )


# A function that returns the part of a plan to run.
SelectPlan = Callable[[Plan], Plan]
# Receives the risks that planning comes across.
Warn = Callable[[Iterable[Notice]], None]


@dataclass(frozen=True)
class ExpansionPreview:
    """What ``expand`` would do if it were run now."""

    plan: Plan
    # The plan and its request, as they are stored for an approval.
    saved: SavedPlan
    # The first error that would stop the run from starting.
    error: ExpandError | None
    warnings: Sequence[Notice]
    hosts: PreflightResult
    has_checked_hosts: bool

    def as_dict(self) -> dict[str, Any]:
        retcode = ConflictError.retcode if self.plan.rejected else 0
        return {
            **self.saved,
            "warnings": serialize_texts(self.warnings),
            "warning_details": serialize_details(self.warnings),
            **({"preflight": self.hosts.as_dict()} if self.has_checked_hosts else {}),
            "refusal": self.error.as_dict() if self.error else None,
            "retcode": self.error.retcode if self.error else retcode,
        }


def _list_node_decisions(node: Mapping[str, Any]) -> Iterator[Decision]:
    name = node["node"]
    steps = {step["name"] for step in node["steps"]}
    if node["refused"]:
        yield Decision(name, "its refusal", may_arise=True)
    elif steps <= {StepName.VERIFY}:
        # The run only waits for it, so it counts as unchanged.
        return
    else:
        yield Decision(name, ADDITION)
        if etcd_join := node["adjustments"].get("etcd_join"):
            yield Decision(name, "its way to join etcd", str(etcd_join))
    if node["uid"]:
        yield Decision(name, "its Node", node["uid"], is_optional=True)
    # The deployment would do the work of ``prepare`` too, and ``health`` follows from the roles.
    for step in steps - {StepName.PREPARE, StepName.HEALTH}:
        yield Decision(name, f"the step {step}", may_arise=step not in DISRUPTIVE_STEPS)
    # The key "ssh" already has the values of these annotations, regardless of their spelling.
    changes = [
        each for each in node["changes"] if not each["path"].startswith(SSH_ANNOTATION_PATH_PREFIX)
    ]
    # A plan only counts as begun while the declaration stays the same.
    yield Decision(name, "the update of its Node", format_value(changes), may_arise=True)
    settings = {key: node[key] for key in SETTING_KEYS if key in node}
    for group in ("ssh", "adjustments"):
        settings |= {f"{group}:{key}": value for key, value in node[group].items()}
    for key, value in settings.items():
        yield Decision(name, key, format_value(value), may_arise=True, is_optional=True)


def _serialize_change(change: Change) -> dict[str, str | None]:
    return {"path": change.path, "found": change.found, "wanted": change.wanted}
