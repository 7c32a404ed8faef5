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
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.platform.errors import ExpandError, PreflightError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, PodObject
from metalk8s_expand.platform.salt.orchestrations import Orchestrations
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.operation import Operation
from metalk8s_expand.runs.output.events import StepState
from metalk8s_expand.runs.reports.report import NodeReport, PhaseLog, StepResult
from metalk8s_expand.runs.steps import HOST_CHECKS, StepName

RETRY_HINT = "fix these problems and run the same command again"
MINION_LOG = "/var/log/salt/minion on the node"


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
    """The state and results of one ``expand`` run, shared by the steps of all its nodes.

    All sets and mappings are keyed by node name.
    """

    options: ExpandOptions = field(default_factory=ExpandOptions, kw_only=True)
    orchestrations: Orchestrations = field(kw_only=True)
    # Detects whether kubelets have renewed their Leases since the run started.
    heartbeats: HeartbeatWatch = field(kw_only=True)
    nodes: defaultdict[str, NodeProgress] = field(default_factory=lambda: defaultdict(NodeProgress))
    # Nodes that an earlier run has begun to add, without reporting their follow-up.
    resumed: frozenset[str] = frozenset()
    # The peer URLs of the plan's learners that have yet to be cleaned up, by node.
    leftover_learners: dict[str, str] = field(default_factory=dict)
    # Nodes that have to be left cordoned if they fail, because their verification has not ended.
    unverified: set[str] = field(default_factory=set)
    # The whole plan, once its execution has begun.
    plan: Plan = field(default_factory=Plan)
    # The plans that have been passed to the scheduler so far.
    plans: dict[str, NodePlan] = field(default_factory=dict)
    # The etcd learners that this run has added.
    learners: dict[str, Learner] = field(default_factory=dict)
    # Whether a monitor reports on the Pod network, so that it can be verified.
    monitors_pod_network: bool = False
    # Whether the node rejoins on the host that this run has wiped, which has kept its volumes.
    keeps_disks: bool = False

    @classmethod
    def create(cls, run: RunContext, settings: Settings, options: ExpandOptions) -> Expansion:
        """Return the initial state of an expansion.

        The journal may list Nodes that an interrupted run created and no kubelet has reported on.
        They count as created by this run, so that it can delete them if their deployment fails.
        """
        recorded = run.journal.record.nodes
        expansion = cls(
            replace(run, ensure_alone=running_operations.watch(run)),
            settings,
            orchestrations=run.cluster.orchestrations(declared=len(settings.nodes)),
            heartbeats=watch_heartbeats(run.cluster.kube),
            resumed=frozenset(name for name, node in recorded.items() if node.is_joining),
            options=options,
        )
        for name, node in recorded.items():
            if node.is_created:
                expansion.nodes[name].is_created = True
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

    def may_stop(self, pod: PodObject) -> bool:
        """Return whether a Pod is one that its node's drain could not keep away."""
        if not self.plans[pod["spec"]["nodeName"]].has_step(StepName.DRAIN):
            return False
        return (
            bool(drain_rules.select_daemon_set_pods([pod]))
            or drain_rules.tolerates_cordon(pod)
            or self.run.workloads.count_spare(drain_rules.get_workload(pod)) > 0
        )

    def is_prepared(self, name: str) -> bool:
        return self.plans[name].is_prepared or self.nodes[name].is_prepared

    def is_unsuccessful(self, name: str) -> bool:
        return name in self.errors or name in self.skipped

    def build_node_reports(self, plan: Plan) -> list[NodeReport]:
        """Return a report for each node of the plan, and for any other node that has failed.

        The Pod test can fail on a node that the plan left unchanged.
        """
        planned_steps = {
            node_plan.name: tuple(step.name for step in node_plan.steps) for node_plan in plan.nodes
        }
        return [
            replace(self.build_node_report(name), planned_steps=planned_steps.get(name, ()))
            for name in dict.fromkeys([*planned_steps, *self.errors])
        ]

    def record_host_checks(self, plan: Plan, hosts: PreflightResult) -> None:
        """Add each host's SSH and preflight results to the report, and send them as Salt events.

        An unreachable host gets no preflight event. The hosts that failed are skipped.
        """
        progress = self.run.progress

        def publish(name: str, step: StepName, error: ExpandError | None) -> None:
            state = StepState.FAILED if error else StepState.DONE
            progress.step(name, step, state, hosts.elapsed, None, error)

        for node in plan.hosts_to_check:
            name = node.name
            has_passed = name not in hosts.failed
            self.record(name, StepResult(HOST_CHECKS, hosts.started, hosts.elapsed, has_passed))
            publish(name, StepName.CHECK_SSH, hosts.unreachable.get(name))
            if name not in hosts.unreachable:
                error = None if has_passed else PreflightError(hosts.reasons[name])
                publish(name, StepName.PREFLIGHT, error)
            if node.is_etcd and name in hosts.facts:
                self.nodes[name].etcd_host_facts = hosts.facts[name]
        for name, facts in hosts.facts.items():
            self.nodes[name].has_salt_leftovers = bool(facts.get("salt_paths"))
            self.nodes[name].machine_id = facts.get("machine_id")
        for name in hosts.former_nodes:
            self.nodes[name].is_former_node = True
        self.skipped = dict(hosts.reasons)


def ensure_not_terminating(expansion: Expansion, node: NodeSpec, operation: str) -> None:
    """Raise ConflictError if deletion of the Node has been requested since the plan was made.

    ``operation`` names what was about to be done to the node, for the error message.
    """
    node_obj = expansion.run.cluster.kube.node(node.name)
    termination.ensure_not_terminating(node_obj, operation, node)
