"""Add one node first if a batch could cut the existing nodes off from the Pod network.

``nodes/pod_network.py`` explains the danger.
"""

from __future__ import annotations

from metalk8s_expand.clients.clock import Pending, Wait, retry_until
from metalk8s_expand.clients.salt.orchestration_result import truncate_failures
from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.errors import DeadlineError, DeployError, ExpandError, StoppedError
from metalk8s_expand.expansion.failure_streak import FailureStreak
from metalk8s_expand.expansion.node_verification import POD_NETWORK_TIMEOUT_S
from metalk8s_expand.expansion.operation import Expansion
from metalk8s_expand.expansion.plan import Plan
from metalk8s_expand.expansion.scheduler import ControlPlaneProgress, schedule
from metalk8s_expand.nodes import health
from metalk8s_expand.runs.operation import build_node_error

STEP = "canary"
# Each poll lists all Nodes.
POLL_S = 3.0


def deploy_nodes(expansion: Expansion, plan: Plan) -> None:
    """Deploy the nodes of this plan, starting with one alone if the plan has a canary."""
    if plan.canary is None:
        schedule(expansion, plan)
        return
    control_plane = ControlPlaneProgress()
    # Nodes that have already joined change no majority, and may be what needs the repair.
    schedule(expansion, plan.without(plan.new_nodes), control_plane)
    untried = list(plan.new_nodes)
    streak = FailureStreak()
    has_canary_joined = False
    while untried and not streak.has_stopped_batch:
        error = _confirm_pod_network(expansion)
        if error is not None:
            _hold_back(expansion, untried, error)
            return
        if has_canary_joined or expansion.run.stop_requested():
            break
        # A host that fails before it joins says nothing about the network, so the next one tries.
        name = untried.pop(0)
        schedule(expansion, plan.only([name]), control_plane, streak)
        has_canary_joined = name in expansion.finished
    # A canary that worked says little about what the other hosts have in common.
    schedule(expansion, plan.only(untried), control_plane, None if has_canary_joined else streak)


def _confirm_pod_network(expansion: Expansion) -> ExpandError | None:
    """Wait until every Ready node reports a working Pod network. Return the error if one fails."""
    run = expansion.run
    is_shown = False

    def attempt() -> Pending | None:
        nonlocal is_shown
        network = health.observe_pod_network(run.cluster.kube.nodes())
        if network is None:
            return Pending(["no Ready node reports on the Pod network any longer"])
        if not network.problems:
            return None
        problems = truncate_failures(list(network.problems.values()))
        if not network.problems.keys().isdisjoint(expansion.errors):
            # The verification of that node has already waited for its network.
            raise DeadlineError("a new node is cut off", problems=problems, retry=False)
        if not is_shown:
            is_shown = True
            names = format_first_names(list(network.problems))
            run.progress("", STEP, f"waiting for {names} to reach the Pods of the other nodes")
        return Pending(problems)

    try:
        retry_until(
            Wait("the Pod network", POD_NETWORK_TIMEOUT_S, POLL_S), attempt, run.patient_clock
        )
    except StoppedError:
        # The scheduler skips the remaining nodes.
        return None
    except DeadlineError as error:
        return DeployError(
            "not added, because the Pod network between the cluster's nodes is not confirmed. If"
            " the new nodes outnumbered the others without reaching them, MetalK8s would evict the"
            " workloads of the existing nodes",
            problems=error.problems,
            hint=(
                "fix the Pod network of these nodes, and run the same command again. If only"
                " node-problem-detector is broken, set metalk8s_expand:canary to false"
            ),
        )
    except ExpandError as error:
        return error
    return None


def _hold_back(expansion: Expansion, names: list[str], error: ExpandError) -> None:
    """Fail the next node with this error, and skip the others."""
    first, *others = names
    expansion.run.progress(
        "", STEP, f"the Pod network is not confirmed; not adding {format_first_names(names)}"
    )
    expansion.errors[first] = build_node_error(first, error)
    for name in others:
        expansion.skipped[name] = f"the Pod network is not confirmed; see the error of {first}"
