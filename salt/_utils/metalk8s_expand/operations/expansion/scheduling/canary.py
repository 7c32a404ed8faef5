"""Deploy one node (the canary) first, to test the Pod network before many more nodes join.

The Pod network's monitor evicts the workloads of any node that can reach Pods on fewer than half of
the other nodes. If many new nodes joined with a broken network, the existing nodes would be that
minority. ``pod_network.py`` has the details.
"""

from __future__ import annotations

import logging

from metalk8s_expand.deployments.health import pod_network
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.expansion.scheduling.failure_streak import FailureStreak
from metalk8s_expand.operations.expansion.scheduling.scheduler import (
    NodeScheduler,
    open_scheduler,
    schedule,
)
from metalk8s_expand.operations.expansion.verify.node_verification import POD_NETWORK_TIMEOUT_S
from metalk8s_expand.platform.clock import Pending, Wait, retry_until
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import DeadlineError, DeployError, ExpandError, StoppedError
from metalk8s_expand.platform.messages import to_problem
from metalk8s_expand.platform.salt.orchestration_result import truncate_failures
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.output.progress import MAX_PROBLEM_LENGTH
from metalk8s_expand.runs.reports.report import PhaseName

log = logging.getLogger(__name__)

PROGRESS_LABEL = "canary"
# This is longer than usual because each poll lists all Nodes.
POLL_INTERVAL_S = 3.0


def deploy_nodes(expansion: Expansion, plan: Plan) -> None:
    """Deploy the plan's nodes, starting with a single new node if ``plan.canary`` is set.

    That node tests the Pod network. The other new nodes are only deployed once it has joined and
    every Ready node reports a working Pod network. Their hosts are prepared meanwhile.
    """
    if plan.canary is None:
        schedule(expansion, plan)
        return
    with open_scheduler(expansion, plan) as scheduler:
        _deploy_with_canary(expansion, plan, scheduler)


def _deploy_with_canary(expansion: Expansion, plan: Plan, scheduler: NodeScheduler) -> None:
    # Nodes that have already joined go first. They do not add to the number of nodes that could
    # outnumber the existing ones, and the Pod network may depend on their repair.
    scheduler.run(plan.without(plan.new_nodes), FailureStreak())

    remaining = list(plan.new_nodes)
    streak = FailureStreak()
    has_canary_joined = False
    while remaining and not streak.should_skip_remaining:
        with expansion.phases.measure(PhaseName.CANARY):
            error = _confirm_pod_network(expansion)
        if error is not None:
            scheduler.finish_preparations()
            if remaining := _omit_unsuccessful(expansion, remaining):
                _fail_first_and_skip_rest(expansion, remaining, error)
            return
        scheduler.peers.confirm_ready_nodes()
        if has_canary_joined or expansion.run.stop_requested():
            break
        # If a canary fails before it joins, the network is still untested, so try the next node.
        name = remaining.pop(0)
        log.debug("deploying %s as the canary for %d more nodes", name, len(remaining))
        scheduler.run(plan.only([name]), streak)
        has_canary_joined = expansion.nodes[name].is_finished
        remaining = _omit_unsuccessful(expansion, remaining)
    # After a successful canary, count identical failures afresh: the other hosts may still share a
    # fault.
    scheduler.run(plan.only(remaining), FailureStreak() if has_canary_joined else streak)


def _omit_unsuccessful(expansion: Expansion, names: list[str]) -> list[str]:
    return [name for name in names if not expansion.is_unsuccessful(name)]


def _confirm_pod_network(expansion: Expansion) -> ExpandError | None:
    """Wait until every Ready node reports a working Pod network. Return an error on failure.

    The error is returned, not raised. None means that the network works, or that the operator has
    requested a stop.
    """
    run = expansion.run
    has_announced_wait = False

    def check_network() -> Pending | None:
        nonlocal has_announced_wait
        network = pod_network.observe(run.cluster.kube.nodes())
        if network is None:
            return Pending([to_problem("no Ready node reports on the Pod network any longer")])
        if not network.problems:
            return None
        problems = truncate_failures(list(network.problems.values()))
        if any(name in expansion.errors for name in network.problems):
            # Give up now: the verify step of that node has already waited for its network.
            raise DeadlineError("a new node is cut off", problems=problems, retry=False)
        if not has_announced_wait:
            has_announced_wait = True
            names = format_first_names(list(network.problems))
            cause = sanitize(problems[0], MAX_PROBLEM_LENGTH)
            message = f"waiting for {names} to reach the Pods of the other nodes: {cause}"
            run.progress("", PROGRESS_LABEL, message)
        return Pending(problems)

    wait = Wait("the Pod network", POD_NETWORK_TIMEOUT_S, POLL_INTERVAL_S)
    try:
        retry_until(wait, check_network, run.stoppable_clock)
    except StoppedError:
        # The scheduler skips the remaining nodes.
        return None
    except DeadlineError as error:
        return DeployError(
            "not added, because the Pod network between the cluster's nodes is not confirmed. If"
            " the new nodes outnumbered the others without reaching them, MetalK8s would evict the"
            " workloads of the existing nodes",
            code="pod-network-unconfirmed",
            problems=error.problems,
            hint=(
                "fix the Pod network of these nodes, and run the same command again. If only"
                " node-problem-detector is broken, set metalk8s_expand:canary to false"
            ),
        )
    except ExpandError as error:
        return error
    return None


def _fail_first_and_skip_rest(expansion: Expansion, names: list[str], error: ExpandError) -> None:
    """Record that these nodes are not added, because the Pod network is not known to work.

    The first node gets ``error``. The others are marked as skipped, with a reference to the first.
    """
    first, *others = names
    message = f"the Pod network is not confirmed; not adding {format_first_names(names)}"
    expansion.run.progress("", PROGRESS_LABEL, message)
    expansion.errors[first] = error
    for name in others:
        expansion.skipped[name] = f"the Pod network is not confirmed; see the error of {first}"
