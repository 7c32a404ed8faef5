"""The state that the steps of one expansion share."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property

from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.clients.salt.orchestrations import Orchestrations
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.errors import ConflictError, ExpandError, PreflightError
from metalk8s_expand.expansion.adjustments.deferred_work import DeferredWork
from metalk8s_expand.expansion.adjustments.learners import Learner
from metalk8s_expand.expansion.background_snapshot import BackgroundSnapshot
from metalk8s_expand.expansion.plan import NodePlan, Plan
from metalk8s_expand.nodes import termination
from metalk8s_expand.nodes.heartbeats import HeartbeatWatch, watch_heartbeats
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.preflight.checks.context import HostFacts
from metalk8s_expand.preflight.findings import PreflightResult
from metalk8s_expand.runs import events
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.operation import Operation, build_node_error
from metalk8s_expand.runs.reports.report import NodeReport, StepResult
from metalk8s_expand.runs.steps import HOST_CHECKS, StepName

RETRY_HINT = "fix these problems and run the same command again"


@dataclass
class Expansion(Operation):
    """One expansion.

    ``created`` are Nodes of this run, or of the run that it resumes, on which no kubelet has
    reported yet. ``prepared`` are nodes whose hosts this run has prepared, ``finished`` those whose
    last step has succeeded, and ``behind`` those whose API proxy this run could not update.
    ``plans`` are those of the nodes that the scheduler has been given.
    """

    orchestrations: Orchestrations = field(kw_only=True)
    # The kubelets as they were when the run began.
    heartbeats: HeartbeatWatch = field(kw_only=True)
    created: set[str] = field(default_factory=set)
    prepared: set[str] = field(default_factory=set)
    finished: set[str] = field(default_factory=set)
    behind: set[str] = field(default_factory=set)
    plans: dict[str, NodePlan] = field(default_factory=dict)
    learners: dict[str, Learner] = field(default_factory=dict)
    # The preflight's facts of the etcd nodes, by name.
    etcd_host_facts: dict[str, HostFacts] = field(default_factory=dict)
    background_snapshot: BackgroundSnapshot | None = None
    monitors_pod_network: bool = False

    @cached_property
    def deferred_work(self) -> DeferredWork:
        return DeferredWork(self.run, self.notes)

    @classmethod
    def begin(cls, run: RunContext, settings: Settings) -> Expansion:
        """Return the expansion of this run, which knows the Nodes of an interrupted run."""
        return cls(
            run,
            settings,
            orchestrations=Orchestrations(run.cluster.opts, declared=len(settings.nodes)),
            heartbeats=watch_heartbeats(run.cluster.kube),
            created=set(run.journal.now.created),
        )

    def reports(self, current: Plan) -> list[NodeReport]:
        """Return the reports of all nodes of the plan, and of others that have failed.

        The probe may fail on an unchanged node.
        """
        names = dict.fromkeys([*(item.node.name for item in current.nodes), *self.errors])
        return [self.report(name) for name in names]

    def fail_deleted_nodes(self, current: Plan) -> None:
        """Record an error for each successful node whose Node was deleted after its last step."""
        unsuccessful = self.errors.keys() | self.skipped.keys()
        nodes = [item.node for item in current.nodes if item.node.name not in unsuccessful]
        if not nodes:
            return
        existing = {get_name(item): item for item in self.run.cluster.kube.nodes()}
        for node in nodes:
            node_obj = existing.get(node.name)
            if node_obj is None:
                error = ConflictError(
                    "cannot add the node: its Node was deleted during the run",
                    hint=f"to add it again: {node.command()}",
                )
            elif termination.is_terminating(node_obj):
                error = termination.build_error(node_obj, "add", node)
            else:
                continue
            self.errors[node.name] = build_node_error(node.name, error)
            self.run.journal.node_finished(node.name, error.message)

    def record_host_checks(self, current: Plan, hosts: PreflightResult) -> None:
        """Record and publish the result of the host checks, which took until now.

        An unreachable host gets no preflight step.
        """
        progress = self.run.progress
        elapsed = progress.elapsed()
        for name in (node.name for node in current.touched):
            passed = name not in hosts.failed
            self.record(name, StepResult(HOST_CHECKS, progress.started, elapsed, passed))
            outcomes: dict[str, ExpandError | None] = {
                StepName.CHECK_SSH: hosts.unreachable.get(name)
            }
            if name not in hosts.unreachable:
                outcomes[StepName.PREFLIGHT] = (
                    None if passed else PreflightError(hosts.reasons[name])
                )
            for step, error in outcomes.items():
                state = events.FAILED if error else events.DONE
                progress.step(name, step, state, elapsed, None, error)
        self.skipped = dict(hosts.reasons)
        etcd_nodes = {node.name for node in current.touched if node.is_etcd}
        self.etcd_host_facts = {name: hosts.facts[name] for name in etcd_nodes & hosts.facts.keys()}


def ensure_not_terminating(expansion: Expansion, node: NodeSpec, operation: str) -> None:
    """Raise ConflictError if the Node was deleted since the plan was made."""
    node_obj = expansion.run.cluster.kube.node(node.name)
    termination.ensure_not_terminating(node_obj, operation, node)
