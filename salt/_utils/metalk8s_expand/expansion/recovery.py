"""Wait for unhealthy nodes and restarted Pods to recover."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from metalk8s_expand.clients.clock import Wait, wait_until
from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.cluster import verification
from metalk8s_expand.errors import DeadlineError, DeployError
from metalk8s_expand.expansion.final_checks import FINAL_CHECKS_TIMEOUT_S
from metalk8s_expand.expansion.node_conditions import find_runtime_problems, list_etcd_members
from metalk8s_expand.expansion.node_verification import VERIFY_TIMEOUT_S
from metalk8s_expand.expansion.operation import Expansion
from metalk8s_expand.expansion.plan import NodePlan, Plan
from metalk8s_expand.expansion.scheduler import skip_if_stopped
from metalk8s_expand.nodes import termination
from metalk8s_expand.nodes.heartbeat_rules import find_stale
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.operation import build_node_error
from metalk8s_expand.runs.reports.report import StepResult
from metalk8s_expand.runs.steps import StepName

# Seconds between two looks at nodes and Pods that recover, and the key of the Pods.
RECOVERY_POLL_S = 2.0
PODS = "Pods"


def find_unready_pods(run: RunContext, plan: Plan) -> Mapping[str, Sequence[str]]:
    """Return the static Pods of the control plane that are not Ready before the plan deploys."""
    return verification.find_restarting_pods(run.cluster.kube) if plan.deploying else {}


def wait_for_recovery(
    expansion: Expansion, plan: Plan, down: Mapping[str, Sequence[str]]
) -> list[str]:
    """Wait until the plan's unhealthy nodes recover, and the Pods that its deployments restarted.

    An unadjusted deployment kills a controller on all masters. ``down`` are the static Pods that
    were not Ready before. Records the nodes that do not recover as failed, and returns the
    problems of the Pods.
    """
    run = expansion.run
    waiting = [item for item in plan.waiting if not skip_if_stopped(expansion, item.node.name)]
    if run.stop_requested() or not (waiting or plan.deploying):
        return []
    started, began = run.clock.now(), run.clock.monotonic()
    names = [item.node.name for item in waiting]
    # A host that has been off for longer than this wait will hardly start during it.
    lost = find_stale(expansion.heartbeats.first, names, VERIFY_TIMEOUT_S, started)
    broken: dict[str, str] = {}
    # A look that fails leaves the result of the last one.
    found = {name: ["its state is unknown: the API gave no whole answer"] for name in names}
    shown: set[str] = set()

    def look() -> list[str]:
        # The renewal of the lock also brings a request to stop.
        run.lock.tick()
        problems, beyond_repair = _unrecovered(expansion, waiting)
        found.update(problems)
        broken.update(beyond_repair)
        if plan.deploying:
            # A failed deployment may have written no Pods, and its node has its error already.
            pods = verification.find_restarting_pods(run.cluster.kube, besides=expansion.errors)
            found[PODS] = [text for pod, texts in pods.items() if pod not in down for text in texts]
        hopeless = {*lost, *broken}
        left = [text for name, texts in found.items() if name not in hopeless for text in texts]
        if left and not shown:
            shown.update(left)
            run.progress("", StepName.VERIFY, f"waiting until this recovers: {'; '.join(left)}")
        return [] if run.stop_requested() else left

    with run.lock.renewing(VERIFY_TIMEOUT_S + FINAL_CHECKS_TIMEOUT_S), suppress(DeadlineError):
        wait_until(
            Wait("the cluster to recover", VERIFY_TIMEOUT_S, RECOVERY_POLL_S), look, run.clock
        )
    elapsed = run.clock.monotonic() - began
    for item in waiting:
        name, problems = item.node.name, found[item.node.name]
        expansion.record(name, StepResult(StepName.VERIFY, started, elapsed, not problems))
        if problems and not skip_if_stopped(expansion, name):
            error = DeployError(
                f"the node is deployed, and not healthy after a wait of {elapsed:.0f} s",
                problems=[broken[name]] if name in broken else problems,
                hint=None if name in broken else item.remedy or None,
                log=verification.LOG,
            )
            expansion.errors[name] = build_node_error(name, error)
    return found.get(PODS, [])


def _unrecovered(
    expansion: Expansion, waiting: Sequence[NodePlan]
) -> tuple[dict[str, list[str]], dict[str, str]]:
    """Return the problems that each of these nodes has now, and why no wait helps some of them."""
    if not waiting:
        return {}, {}
    access, nodes = expansion.run.cluster.access(), [item.node for item in waiting]
    observed = {get_name(item): item for item in access.kube.nodes()}
    there = [node for node in nodes if node.name in observed]
    problems = {node.name: [f"Node {node.name} is not registered"] for node in nodes}
    members = list_etcd_members(access, there)
    problems.update(find_runtime_problems(access, there, observed, members))
    for name, problem in expansion.heartbeats.silent([node.name for node in there]).items():
        problems[name].append(problem)
    ill = [node for node in nodes if problems[node.name]]
    broken = verification.find_broken_members(access, ill, expansion.settings.nodes, members)
    for node in there:
        if termination.is_terminating(observed[node.name]):
            broken[node.name] = termination.explain(observed[node.name], node)
    return problems, broken
