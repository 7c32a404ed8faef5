"""The state that the steps of one expansion share."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field, replace
from functools import cached_property

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.health import pod_subnets
from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.cluster.nodes.heartbeats import HeartbeatWatch, watch_heartbeats
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.workloads import drain_rules
from metalk8s_expand.deployments.cluster_wide import running_operations
from metalk8s_expand.operations.expansion.deferred import DeferredWorkRunner
from metalk8s_expand.operations.expansion.host_watch import HostWatch
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan
from metalk8s_expand.operations.expansion.request import ExpandOptions
from metalk8s_expand.operations.learners import Learner
from metalk8s_expand.operations.pod_test.runner import PodTest, PodTestImages
from metalk8s_expand.operations.preflight.checks.context import HostFacts
from metalk8s_expand.platform.kubernetes.objects import NodeObject, PodObject
from metalk8s_expand.platform.salt.orchestrations import Orchestrations
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.operation import Operation
from metalk8s_expand.runs.reports.report import NodeReport, PhaseLog
from metalk8s_expand.runs.slow_master import MasterLoad
from metalk8s_expand.runs.steps import StepName

RETRY_HINT = "fix these problems and run the same command again"
MINION_LOG = "/var/log/salt/minion on the node"
REJECTED_CODE = "node-rejected"


@dataclass
class NodeProgress:
    """What the steps of one node have found and done so far."""

    # The preflight's facts about its host, if it has the etcd role.
    etcd_host_facts: HostFacts | None = None
    machine_id: str | None = None
    # Whether the preflight found a kubelet or credentials of an earlier deployment.
    is_former_node: bool = False
    # Whether it found grains or salt-ssh's directory.
    has_salt_leftovers: bool = False
    # Whether it keeps an operator's cordon.
    stays_cordoned: bool = False
    # Whether this run, or one that it resumes, has created a Node on which no kubelet has reported.
    is_created: bool = False
    # Whether its API proxy counts as outdated until its deployment has rewritten it.
    has_stale_proxy: bool = False
    # Whether its prepare step, and whether its last step, has succeeded in this run.
    is_prepared: bool = False
    is_finished: bool = False


@dataclass
class Expansion(Operation):
    """The state and results of one run. All sets and mappings are keyed by node name."""

    options: ExpandOptions = field(default_factory=ExpandOptions, kw_only=True)
    orchestrations: Orchestrations = field(kw_only=True)
    # Detects whether kubelets have renewed their Leases since the run started.
    heartbeats: HeartbeatWatch = field(kw_only=True)
    plan: Plan = field(default_factory=Plan)
    # The part of it that has been passed to the scheduler so far.
    plans: dict[str, NodePlan] = field(default_factory=dict)
    nodes: defaultdict[str, NodeProgress] = field(default_factory=lambda: defaultdict(NodeProgress))
    master_load: MasterLoad = field(default_factory=MasterLoad)
    # Nodes that an earlier run has begun to add, without reporting their follow-up.
    resumed: frozenset[str] = frozenset()
    # The peer URLs of the plan's learners that have yet to be cleaned up.
    leftover_learners: dict[str, str] = field(default_factory=dict)
    # The etcd learners that this run has added.
    learners: dict[str, Learner] = field(default_factory=dict)
    # Nodes that have to be left cordoned if they fail, because their verification has not ended.
    unverified: set[str] = field(default_factory=set)
    # Whether the node rejoins on the host that this run has wiped, which has kept its volumes.
    keeps_disks: bool = False

    @classmethod
    def create(
        cls, run: RunContext, settings: Settings, options: ExpandOptions, plan: Plan
    ) -> Expansion:
        recorded = run.journal.record.nodes
        expansion = cls(
            replace(run, ensure_alone=running_operations.watch(run)),
            settings,
            options=options,
            orchestrations=run.cluster.orchestrations(declared=len(settings.nodes)),
            heartbeats=watch_heartbeats(run.cluster.kube),
            plan=plan,
            resumed=frozenset(name for name, node in recorded.items() if node.is_joining),
        )
        # This run may delete a Node that an interrupted one has created, if its deployment fails.
        for name, node in recorded.items():
            expansion.nodes[name].is_created = node.is_created
        return expansion

    @cached_property
    def phases(self) -> PhaseLog:
        return PhaseLog(self.run.clock.now)

    @cached_property
    def deferred_work(self) -> DeferredWorkRunner:
        return DeferredWorkRunner(self.run, self.notes, self.phases)

    @cached_property
    def hosts(self) -> HostWatch:
        return HostWatch(self.run, self.settings)

    @cached_property
    def pod_test(self) -> PodTest:
        cluster = self.run.cluster
        images = PodTestImages(cluster, self.settings)
        return PodTest(
            cluster, images.select, self.run.clock, deletes_leftovers=True, joining=self.plans
        )

    @cached_property
    def uses_pod_subnets(self) -> bool:
        return pod_subnets.are_used(self.run.cluster.kube)

    @cached_property
    def future_nodes(self) -> list[NodeObject]:
        """The drains come last, so one list serves them all."""
        return self.run.cluster.kube.nodes()

    @property
    def monitors_pod_network(self) -> bool:
        return self.plan.pod_network is not None

    def may_stop(self, pod: PodObject) -> bool:
        """Return whether a Pod is one that its node's drain could not keep away."""
        return self.plans[pod["spec"]["nodeName"]].has_step(StepName.DRAIN) and (
            bool(drain_rules.select_daemon_set_pods([pod]))
            or drain_rules.tolerates_cordon(pod)
            or self.run.workloads.count_spare(drain_rules.get_workload(pod)) > 0
        )

    def is_prepared(self, name: str) -> bool:
        return self.plans[name].is_prepared or self.nodes[name].is_prepared

    def is_unsuccessful(self, name: str) -> bool:
        return name in self.errors or name in self.skipped

    def describe_stop(self) -> str | None:
        """Return why a node is skipped, if a stop has been requested."""
        requested_by = self.run.stop_requested()
        return f"the run was stopped before it began ({requested_by})" if requested_by else None

    def skip_if_stopped(self, name: str) -> bool:
        if reason := self.describe_stop():
            self.skipped[name] = reason
        return bool(reason)

    def finish_node(self, node: NodeSpec) -> None:
        name, journal = node.name, self.run.journal
        self.nodes[name].is_finished = True
        with self.attempt(f"the record of {name}"):
            cordon = ", but still cordoned" if self.nodes[name].stays_cordoned else ""
            self.announce_success(name, f"ready{cordon}")
            # Keeping workers until the report would make each write grow with the batch.
            if not node.is_control_plane:
                journal.update(name, is_joining=False)
            journal.node_finished(name)

    def build_node_reports(self) -> list[NodeReport]:
        """The Pod test can also fail on a node that the plan left unchanged."""
        planned = {each.name: tuple(s.name for s in each.steps) for each in self.plan.nodes}
        return [
            replace(self.build_node_report(name), planned_steps=planned.get(name, ()))
            for name in dict.fromkeys([*planned, *self.errors])
        ]


def ensure_not_terminating(expansion: Expansion, node: NodeSpec, operation: str) -> None:
    """Raise ConflictError if deletion of the Node has been requested since the plan was made."""
    node_obj = expansion.run.cluster.kube.node(node.name)
    termination.ensure_not_terminating(node_obj, operation, node)
