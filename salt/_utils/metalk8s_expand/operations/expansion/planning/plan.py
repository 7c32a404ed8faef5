"""The plan of an expansion: the ``plan`` command prints it, and ``expand`` executes it.

A plan lists the steps that make each node match its declaration. A node that the run cannot add or
repair is rejected: it has no steps, and its ``blocker`` says why.

An unhealthy node that is already deployed needs a new deployment, more time, or an operator.
A deployment restarts services, so it is only planned for the problems that it fixes: an earlier
deployment that did not succeed, or a host that has lost deployed files. Any other problem may go
away by itself. For example, the kubelet waits up to five minutes to restart a crash-looping Pod.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, ClassVar, TypedDict, cast

from metalk8s_expand.cluster.health.pod_network import PodNetworkStatus
from metalk8s_expand.cluster.nodes.manifest import Change
from metalk8s_expand.cluster.nodes.roles import MASTER, format_label_key
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.workloads.loss_rules import Consent, Loss, LossData
from metalk8s_expand.deployments.interface.traits import Adjustments, EtcdJoin, Traits
from metalk8s_expand.operations.expansion.planning.repair_rules import RoleChange
from metalk8s_expand.operations.preflight.findings import PreflightData, PreflightResult
from metalk8s_expand.operations.registration.blockers import (
    REDEPLOY_REQUIRED_CODE,
    SchedulingChange,
)
from metalk8s_expand.platform.errors import ConflictError, ErrorData, ExpandError, SettingsError
from metalk8s_expand.platform.kubernetes.objects import PodObject, get_uid
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    NoticeData,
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
from metalk8s_expand.runs.steps import PlannedStep, PlannedStepData, Step, StepName
from metalk8s_expand.runs.unfinished import UnfinishedByNode

CONTROL_PLANE_WAVE = "control plane"
WORKER_WAVE = "workers"
# The title of the workers' wave if it has to wait for the first control-plane node.
DELAYED_WORKER_WAVE = "then workers"
# These start once the waves before them have ended.
WORKING_WAVE = "working workers"
DRAINED_WAVE = "drained nodes"

SSH_ANNOTATION_PATH_PREFIX = "metadata.annotations[metalk8s.scality.com/ssh-"
SETTING_KEYS = ("address", "profile", "roles", "added_roles", "version", "skip")
# The other steps only finish what an interrupted one has left.
DISRUPTIVE_STEPS = (StepName.DEPLOY, StepName.DRAIN, StepName.REVERT_ROLES)


# The JSON form of an expansion plan.
#
# ``plan`` and dry runs return these dictionaries, and the master caches them so that a later run
# can report what has changed. The keys are part of the public interface.
#
# A wave is a group of nodes that are deployed with the same concurrency.


class SshData(TypedDict):
    """How the master connects to a host; see ``SshSpec``."""

    host: str
    port: int
    user: str
    key_path: str
    sudo: bool
    host_key: str | None


class ChangeData(TypedDict):
    """A field in which a Node object differs from what the pillar declares for that node."""

    path: str
    # The current value, or None if the field is absent.
    found: str | None
    # The declared value, or None if the field will be removed.
    wanted: str | None


class NodePlanData(TypedDict):
    """The plan for one node; see ``NodePlan``."""

    node: str
    # That of its Node, if it is deployed.
    uid: str | None
    address: str
    profile: str | None
    roles: list[str]
    # Those of the roles that a deployed node lacks.
    added_roles: list[str]
    version: str
    # Whether its host is prepared already; has to be prepared again; has a Node; and has ever run
    # a kubelet.
    prepared: bool
    prepared_before: bool
    registered: bool
    deployed: bool
    ssh: SshData
    # The preflight checks to skip.
    skip: list[str]
    steps: list[PlannedStepData]
    problems: list[str]
    # What to do if the problems persist, or an empty string.
    remedy: str
    changes: list[ChangeData]
    # Why the node is rejected, if it is.
    refused: str | None
    # The commands in the messages above.
    commands: list[str]
    adjustments: dict[str, object]


class _RequiredWaveData(TypedDict):
    title: str
    # The maximum number of these nodes that are deployed concurrently.
    at_once: int
    nodes: list[str]


class WaveData(_RequiredWaveData, total=False):
    """A group of nodes whose deployments start in order, with at most ``at_once`` running."""

    # The requested ``max_parallel``. Present only if the Salt master cannot run that many
    # deployments at once, so that ``at_once`` is lower.
    wanted: int


class PlanContent(TypedDict):
    """The JSON form of a plan, without the digest that is computed from it."""

    waves: list[WaveData]
    control_plane: list[NodePlanData]
    workers: list[NodePlanData]
    # The selected nodes that need nothing.
    unchanged: list[str]
    # The node that joins alone before the others, if any.
    canary: str | None
    # Follow-up work that earlier runs left unfinished, such as a restart of CoreDNS: node names by
    # kind of work.
    pending_work: dict[str, list[str]]
    # The nodes whose API proxy the run updates, if it is outdated after the nodes' steps.
    api_proxies: list[str]
    # The final checks that earlier runs have not passed.
    pending_checks: list[str]
    accepted_losses: list[LossData]


class PlanData(PlanContent):
    """The JSON form of a plan, with the hash that ``expand plan=DIGEST`` uses to identify it."""

    digest: str


class PreviewData(PlanData, total=False):
    """The result of ``plan``, or of ``expand`` with ``dry_run=True``."""

    # These keys record the request, so that ``expand plan=DIGEST`` can repeat it.
    asked: Sequence[str] | None
    max_parallel: int | None
    declaration: dict[str, object]
    redeploy: bool
    accept_loss: str | None
    drain_timeout_s: float
    warnings: list[str]
    warning_details: list[NoticeData]
    # The result of the host checks, if they were run.
    preflight: PreflightData
    # The first error that would stop ``expand`` from starting.
    refusal: ErrorData | None
    # The exit code of that error, or 0.
    retcode: int
    dry_run: bool


class SharedChangeData(ChangeData):
    """A change to one field of a Node object, with the names of all nodes that get this change."""

    nodes: list[str]


@dataclass(frozen=True)
class NodePlan:
    """What an expansion will do for one node."""

    node: NodeSpec
    # The steps to run, in order. A rejected node has none.
    steps: tuple[PlannedStep, ...] = ()
    # The fields in which the Node differs from its declaration.
    changes: tuple[Change, ...] = ()
    # What those changes do to an existing Node, and the Pods that they would stop.
    update: SchedulingChange | None = None
    displaced: Sequence[PodObject] = ()
    # What their eviction would lose, whether or not the operator accepts that.
    losses: Sequence[Loss] = ()
    # Why the run cannot add or repair the node, if that is the case. The node is then rejected.
    blocker: Notice | None = None
    # The preflight checks to skip on this node.
    skipped_checks: tuple[str, ...] = ()
    # The health problems of a deployed node. Their wording may vary between two plans.
    problems: tuple[Notice, ...] = ()
    # Whether the Node exists, and whether a kubelet has ever reported its status.
    is_registered: bool = False
    is_deployed: bool = False
    # Whether an earlier run has prepared the host for this declaration, or only for another one.
    is_prepared: bool = False
    was_prepared: bool = False
    # Whether this run prepares the host without waiting for the node's turn to join.
    prepares_ahead: bool = False
    # What the operator should do if the problems persist.
    hint: Text | None = None
    # Whether the blocker is a mistake in the declaration, as opposed to the state of the cluster.
    is_misdeclared: bool = False
    # Whether the node is deployed only because the operator passed ``redeploy=True``.
    is_requested_redeploy: bool = False
    # How the node's deployment behaves. It has the defaults if the run does not deploy the node.
    traits: Traits = field(default_factory=Traits)
    # Which states of the deployment are skipped or postponed, and how the node joins etcd.
    adjustments: Adjustments = field(default_factory=Adjustments)
    role_change: RoleChange = field(default_factory=RoleChange)

    @property
    def name(self) -> str:
        return self.node.name

    def has_step(self, name: StepName) -> bool:
        return any(planned.name == name for planned in self.steps)

    @property
    def join_steps(self) -> list[Step]:
        """The steps that wait for the node's turn."""
        steps = [planned.step for planned in self.steps if planned.step.run]
        if self.prepares_ahead:
            return [step for step in steps if step.name != StepName.PREPARE]
        return steps

    @property
    def is_needed(self) -> bool:
        """Whether to list the node in the plan: it has steps to run, or a reason to be rejected."""
        return bool(self.steps) or self.blocker is not None

    @property
    def only_waits(self) -> bool:
        """Whether the run leaves the node alone and only waits for it to become healthy."""
        return {step.name for step in self.steps} == {StepName.VERIFY}

    @property
    def changes_node(self) -> bool:
        return bool(self.steps) and not self.only_waits

    @property
    def enters_service(self) -> bool:
        """Whether the run verifies a deployment of the node: its own, or that of an earlier run."""
        return self.has_step(StepName.DEPLOY) or self.has_step(StepName.UNCORDON)

    @property
    def is_joining(self) -> bool:
        """Whether the run deploys a new or broken node, as opposed to one that is in service."""
        is_in_service = self.is_requested_redeploy or self.role_change.new_roles
        return self.has_step(StepName.DEPLOY) and not is_in_service

    @property
    def no_ops(self) -> tuple[str, ...]:
        """The IDs of the deployment's states that succeed without doing anything."""
        uncordon = self.traits.uncordon_state.format(node=self.name)
        return self.adjustments.no_ops + ((uncordon,) if uncordon else ())

    @property
    def disturbs_working_node(self) -> bool:
        is_redeployed = self.has_step(StepName.DEPLOY) and not self.is_joining
        return is_redeployed or self.has_step(StepName.DRAIN)

    @property
    def deploys_etcd(self) -> bool:
        """Whether the run deploys this node, and the node has the etcd role."""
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
        if self.has_step(StepName.DEPLOY) and not self.is_requested_redeploy:
            return self.node.roles
        changed_paths = {change.path for change in self.changes}
        return [
            role
            for role in self.node.roles
            if f"metadata.labels[{format_label_key(role)}]" in changed_paths
        ]

    def reject(self, blocker: Text | Notice | None, is_misdeclared: bool = False) -> NodePlan:
        """Return a copy without steps if there is a blocker. The first blocker is kept."""
        if blocker is None or self.blocker is not None:
            return self
        return replace(
            self,
            steps=(),
            prepares_ahead=False,
            traits=Traits(),
            blocker=to_notice(blocker),
            is_misdeclared=is_misdeclared,
        )

    def as_dict(self) -> NodePlanData:
        reasons = [step.reason for step in self.steps]
        return {
            "node": self.node.name,
            "uid": get_uid(self.update.before) if self.update and self.is_deployed else None,
            "address": self.node.address,
            "profile": self.node.profile,
            "roles": list(self.node.roles),
            "added_roles": list(self.role_change.added),
            "version": self.node.version,
            "prepared": self.is_prepared,
            "prepared_before": self.was_prepared,
            "registered": self.is_registered,
            "deployed": self.is_deployed,
            "ssh": cast(SshData, asdict(self.node.ssh)),
            "skip": list(self.skipped_checks),
            "steps": [{"name": step.name, "reason": str(step.reason)} for step in self.steps],
            "problems": serialize_texts(self.problems),
            "remedy": str(self.hint or ""),
            "changes": [_serialize_change(change) for change in self.changes],
            "refused": None if self.blocker is None else str(self.blocker),
            "commands": serialize_commands(*reasons, *self.problems, self.hint, self.blocker),
            "adjustments": self.adjustments.as_dict(),
        }


@dataclass(frozen=True)
class Plan(BasePlan):
    """What an expansion will do for all selected nodes, and in which order.

    Control-plane nodes join one at a time. Workers are deployed concurrently with them, unless
    ``workers_wait`` is true. The ``serial_workers`` follow both. The nodes in ``draining`` come
    last, so that their Pods can move to those that the run has added or labeled.
    """

    # The nodes that have steps or are rejected, control-plane nodes first.
    nodes: tuple[NodePlan, ...] = ()
    # The names of the selected nodes that need nothing.
    unchanged: tuple[str, ...] = ()
    # How many workers are deployed, or hosts prepared, at a time.
    max_parallel: int = 1
    # The ``max_parallel`` that the operator requested. It is only set if the Salt master cannot run
    # that many deployments at once, so that the value above was lowered.
    requested_parallel: int | None = None
    # Whether ``max_parallel`` also applies to nodes that are in service. The pillar's value is
    # meant for new ones, so only the command's argument does.
    overlaps_working_nodes: bool = False
    # Explains why ``max_parallel`` was lowered, and how to avoid that.
    capacity_warning: Notice | None = None
    # Unchanged nodes whose last deployment failed after the node was already working: job IDs by
    # node name.
    late_failures: Mapping[str, str] = field(default_factory=dict)
    # The nodes whose last deployment succeeded after its run had exited.
    unrecorded_successes: tuple[str, ...] = ()
    # The roles that an unfinished command has already added, by node name.
    verified_roles: Mapping[str, Sequence[str]] = field(default_factory=dict)
    # The state of the Pod network, if it is monitored and nodes are about to enter service.
    pod_network: PodNetworkStatus | None = None
    # The minions whose entries in the Salt mine the deployments read.
    mine_sources: frozenset[str] = frozenset()
    # Why minions outside the plan have missed its pings. The run does not wait for them again.
    silent_minions: Mapping[str, str] = field(default_factory=dict)
    # The ``canary`` setting: whether one node may be deployed first to test the Pod network.
    allows_canary: bool = True
    # Follow-up work that earlier runs left unfinished, such as a restart of CoreDNS: node names by
    # kind of work.
    deferred_work: Mapping[str, Sequence[str]] = field(default_factory=dict)
    # The peer URLs of the learners to clean up even if the journal lacks them, by node name.
    learners: Mapping[str, str] = field(default_factory=dict)
    # The nodes whose API proxy the run updates, if it is outdated after the nodes' steps.
    api_proxies: tuple[str, ...] = ()
    # The final checks that earlier runs have not passed. They change nothing.
    pending_checks: tuple[str, ...] = ()
    # The operation that owns each node, whether or not it is selected.
    unfinished: UnfinishedByNode = field(default_factory=dict)
    # With ``redeploy=True``, the ``Redeployment.request`` of each selected node.
    redeployments: Mapping[str, str] = field(default_factory=dict)
    consent: Consent = field(default_factory=Consent)
    drain_timeout_s: float = DRAIN_TIMEOUT_S
    # Risks that the run cannot avoid. They are also printed when it starts.
    warnings: tuple[Notice, ...] = ()
    # The command that prints this plan.
    preview_command: Command = field(default=build_command("plan"), compare=False)
    kind: ClassVar[str] = "plan"

    @property
    def names(self) -> tuple[str, ...]:
        return (*(plan.name for plan in self.nodes), *self.unchanged)

    @property
    def terms(self) -> int:
        return self.requested_parallel or self.max_parallel

    @property
    def requested_redeploys(self) -> list[str]:
        return [plan.name for plan in self.nodes if plan.is_requested_redeploy]

    @property
    def control_plane(self) -> tuple[NodePlan, ...]:
        return tuple(plan for plan in self.nodes if plan.node.is_control_plane)

    @property
    def workers(self) -> tuple[NodePlan, ...]:
        return tuple(plan for plan in self.nodes if not plan.node.is_control_plane)

    @property
    def serial_workers(self) -> list[str]:
        """The names of the workers that are in service, and so take turns."""
        working = [plan for plan in self.nodes if plan.disturbs_working_node]
        if self.overlaps_working_nodes or len(working) == 1:
            return []
        return [plan.name for plan in working if not plan.node.is_control_plane]

    @property
    def rejected(self) -> tuple[NodePlan, ...]:
        """The nodes that the run cannot add or repair. Each one's ``blocker`` gives the reason."""
        return tuple(plan for plan in self.nodes if plan.blocker is not None)

    @property
    def waiting(self) -> tuple[NodePlan, ...]:
        """The unhealthy nodes that the run does not change, but waits for."""
        return tuple(plan for plan in self.nodes if plan.only_waits)

    @property
    def hosts_to_check(self) -> list[NodeSpec]:
        """The nodes whose hosts the run will change, and therefore checks first."""
        return [plan.node for plan in self.nodes if plan.has_step(StepName.CHECK_SSH)]

    @property
    def reconnecting(self) -> set[str]:
        return {each.name for each in self.nodes if each.has_step(StepName.RECONNECT)}

    @property
    def unreachable_minions(self) -> set[str]:
        """The minions that did not respond during planning, and need not be asked again."""
        return self.reconnecting.union(self.silent_minions)

    @property
    def deploying(self) -> set[str]:
        """The names of the nodes that the run deploys."""
        return {plan.name for plan in self.nodes if plan.has_step(StepName.DEPLOY)}

    @property
    def draining(self) -> set[str]:
        return {plan.name for plan in self.nodes if plan.has_step(StepName.DRAIN)}

    @property
    def accepted_losses(self) -> list[Loss]:
        return self.consent.select_accepted(loss for plan in self.nodes for loss in plan.losses)

    @property
    def refused_losses(self) -> list[Loss]:
        return self.consent.select_refused(loss for plan in self.nodes for loss in plan.losses)

    @property
    def is_empty(self) -> bool:
        """Whether the plan has no node to change or reject, and no work left by earlier runs."""
        has_node_work = any(plan.is_needed and not plan.only_waits for plan in self.nodes)
        return not has_node_work and not self.deferred_work

    @property
    def waves(self) -> list[WaveData]:
        """The nodes to change in groups ("waves"): control-plane nodes, then workers.

        Each group says how many of its nodes are deployed at a time. This is shown to the operator.
        """
        drained: WaveData = {
            "title": DRAINED_WAVE,
            "at_once": self.terms if self.overlaps_working_nodes else 1,
            "nodes": _list_changed_nodes(self.only(self.draining).nodes),
        }
        waves = [*self.without(self.draining)._list_undrained_waves(), drained]
        return [wave for wave in waves if wave["nodes"]]

    def _list_undrained_waves(self) -> list[WaveData]:
        control_plane: WaveData = {
            "title": CONTROL_PLANE_WAVE,
            "at_once": 1,
            "nodes": _list_changed_nodes(self.control_plane),
        }
        workers: WaveData = {
            "title": DELAYED_WORKER_WAVE if self.workers_wait else WORKER_WAVE,
            "at_once": self.max_parallel,
            "nodes": _list_changed_nodes(self.without(set(self.serial_workers)).workers),
        }
        working: WaveData = {"title": WORKING_WAVE, "at_once": 1, "nodes": self.serial_workers}
        if self.requested_parallel is not None:
            workers["wanted"] = self.requested_parallel
        return [control_plane, workers, working]

    @property
    def workers_wait(self) -> bool:
        """Whether no worker may start until the first control-plane node is deployed.

        Unless the node's etcd member is first added as a learner, the deployment adds it as a voter
        before it is running. If that is the second voter, etcd has no quorum until it starts, so
        the API servers fail, and so would any concurrent deployment. Adding a third voter does not
        endanger the quorum. Workers also wait if ``max_parallel`` is 1.
        """
        for plan in self.control_plane:
            if not plan.has_step(StepName.DEPLOY) or plan.traits.manages_etcd_member:
                continue
            joins_as_learner = plan.adjustments.etcd_join == EtcdJoin.LEARNER
            allows_workers = joins_as_learner and self.waves_may_overlap
            if not allows_workers:
                return True
        return False

    @property
    def waves_may_overlap(self) -> bool:
        """Whether workers may be deployed together with a control-plane node.

        With ``max_parallel=1`` they may not, because the operator expects one node at a time.
        """
        return self.max_parallel > 1

    @property
    def concurrency(self) -> int:
        """The maximum number of nodes that the run works on at the same time."""
        control_plane_count = len(_list_changed_nodes(self.control_plane))
        worker_count = len(_list_changed_nodes(self.workers)) - len(self.serial_workers)
        prepared_count = sum(plan.prepares_ahead for plan in self.control_plane)

        if self.workers_wait and not (prepared_count and self.waves_may_overlap):
            # The first control-plane node joins alone. A later one may overlap with the workers.
            concurrency = min(self.max_parallel, worker_count)
            if self.waves_may_overlap and control_plane_count > 1:
                concurrency += 1
            return max(1, concurrency)

        concurrency = min(self.max_parallel, worker_count + prepared_count)
        if control_plane_count:
            concurrency += 1
        return min(concurrency, control_plane_count + worker_count)

    @property
    def new_nodes(self) -> list[str]:
        """The names of the nodes to deploy that are not Ready yet, in the order for a canary.

        These nodes are about to join the Pod network. They include nodes whose earlier deployment
        failed before they became Ready. The list is empty if nothing monitors the Pod network.
        """
        if self.pod_network is None:
            return []
        # A prepared host goes first, because all others wait for the canary. Control-plane nodes
        # must keep their order, so they all go last if the first one is not prepared.
        control_plane = self.control_plane
        is_first_unprepared = bool(control_plane) and control_plane[0].prepares_ahead

        def is_delayed(plan: NodePlan) -> bool:
            return plan.prepares_ahead or (plan.node.is_control_plane and is_first_unprepared)

        return [
            plan.name
            for plan in sorted(self.nodes, key=is_delayed)
            if plan.has_step(StepName.DEPLOY) and not self.pod_network.includes(plan.name)
        ]

    @property
    def canary(self) -> str | None:
        """The new node to deploy first and alone to test the Pod network, or None.

        One is needed if the new nodes could outnumber the nodes whose Pod network works. If the new
        nodes then could not reach the existing Pods, the monitor would treat the existing nodes as
        the isolated ones, and evict their workloads.
        """
        new_nodes = self.new_nodes
        if self.pod_network is None or not self.allows_canary or not new_nodes:
            return None
        if not self.pod_network.is_outnumbered_by(len(new_nodes)):
            return None
        return new_nodes[0]

    @property
    def retcode(self) -> int:
        """The exit code of a run that starts, and in which no step fails."""
        return ConflictError.retcode if self.rejected else 0

    @property
    def rejection(self) -> ExpandError | None:
        """The error to raise if all nodes that need something are rejected, or else None.

        If only some nodes are rejected, the run goes ahead with the others.
        """
        rejected = self.rejected
        if not rejected or len(rejected) < len(self.nodes):
            return None
        is_only_misdeclared = all(plan.is_misdeclared for plan in rejected)
        names = [plan.name for plan in rejected]
        blockers = [plan.blocker for plan in rejected if plan.blocker]
        error_class = SettingsError if is_only_misdeclared else ConflictError
        hint = None
        if all(blocker.code == REDEPLOY_REQUIRED_CODE for blocker in blockers):
            command = rejected[0].node.command(redeploy=True)
            if len(names) > 1:
                command = build_command("expand", ",".join(names), redeploy=True)
            hint = Hint("add the roles: ", command)
        return build_rejection(error_class, ", ".join(names), blockers, hint)

    def build_preview_command(self, name: str) -> Command:
        return build_command("plan", name)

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

    def serialize_begun(self) -> SavedPlan:
        return {**self.serialize(), "redeployed": self.requested_redeploys}

    def summarize_changes(self) -> list[SharedChangeData]:
        """Return each change once with all its nodes, because large fleets share most changes."""
        nodes_by_change: dict[Change, list[str]] = {}
        for plan in self.nodes:
            for change in plan.changes:
                nodes_by_change.setdefault(change, []).append(plan.name)
        return [
            {**_serialize_change(change), "nodes": names}
            for change, names in nodes_by_change.items()
        ]

    def limit_concurrency(self, limit: int) -> Plan:
        """Return the plan with ``max_parallel`` lowered until at most ``limit`` nodes run at once.

        ``max_parallel`` never goes below 1. If it is lowered, its original value is kept in
        ``requested_parallel``.
        """
        if self.concurrency <= limit:
            return self
        slowest = replace(self, max_parallel=1, requested_parallel=self.max_parallel)
        # The limit itself may be too high, because a control-plane node joins in addition.
        for max_parallel in range(min(self.max_parallel, limit), 1, -1):
            candidate = replace(slowest, max_parallel=max_parallel)
            if candidate.concurrency <= limit:
                return candidate
        return slowest

    @property
    def kept(self) -> set[str]:
        """The selected nodes that the run keeps in the cluster, whether or not it changes them."""
        return {plan.name for plan in self.nodes if not plan.blocker}.union(self.unchanged)

    def without(self, names: Collection[str]) -> Plan:
        """Return a copy without the plans of these nodes."""
        remaining = tuple(plan for plan in self.nodes if plan.name not in names)
        return replace(self, nodes=remaining)

    def only(self, names: Collection[str]) -> Plan:
        """Return a copy with only the plans of these nodes."""
        return self.without({plan.name for plan in self.nodes}.difference(names))

    def serialize(self) -> PlanContent:
        return {
            "waves": self.waves,
            "control_plane": [plan.as_dict() for plan in self.control_plane],
            "workers": [plan.as_dict() for plan in self.workers],
            "unchanged": list(self.unchanged),
            "canary": self.canary,
            "pending_work": {kind: list(names) for kind, names in self.deferred_work.items()},
            "api_proxies": list(self.api_proxies),
            "pending_checks": list(self.pending_checks),
            "accepted_losses": [loss.as_dict() for loss in self.accepted_losses],
        }


@dataclass(frozen=True)
class ExpansionPreview:
    """What ``expand`` would do if it were run now."""

    plan: Plan
    # The plan and its request, as they are stored for an approval.
    saved: PreviewData
    # The first error that would stop the run from starting.
    error: ExpandError | None
    warnings: Sequence[Notice]
    hosts: PreflightResult
    has_checked_hosts: bool

    def as_dict(self) -> PreviewData:
        data = self.saved.copy()
        data["warnings"] = serialize_texts(self.warnings)
        data["warning_details"] = serialize_details(self.warnings)
        if self.has_checked_hosts:
            data["preflight"] = self.hosts.as_dict()
        data["refusal"] = self.error.as_dict() if self.error else None
        data["retcode"] = self.error.retcode if self.error else self.plan.retcode
        return data


# A function that returns the part of a plan to run.
SelectPlan = Callable[[Plan], Plan]


def adds_etcd_member(plan: Plan) -> bool:
    """Return whether the plan deploys a node that has the etcd role."""
    return any(node_plan.deploys_etcd for node_plan in plan.nodes)


def _list_node_decisions(node: Mapping[str, Any]) -> Iterator[Decision]:
    name = node["node"]
    # The deployment would do the work of ``prepare``, too.
    steps = {step["name"] for step in node["steps"]} - {StepName.PREPARE}
    if node["refused"]:
        yield Decision(name, "its refusal", may_arise=True)
    elif {step["name"] for step in node["steps"]} <= {StepName.VERIFY}:
        # The run only waits for it, so it counts as unchanged.
        return
    else:
        yield Decision(name, ADDITION)
        if etcd_join := node["adjustments"].get("etcd_join"):
            yield Decision(name, "its way to join etcd", str(etcd_join))
    if node["uid"]:
        yield Decision(name, "its Node", node["uid"], is_optional=True)
    for step in steps:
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


def _list_changed_nodes(plans: Iterable[NodePlan]) -> list[str]:
    return [plan.name for plan in plans if plan.changes_node]


def _serialize_change(change: Change) -> ChangeData:
    return {"path": change.path, "found": change.found, "wanted": change.wanted}
