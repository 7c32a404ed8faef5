"""Check the cluster as a whole at the end of an expansion."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

from metalk8s_expand.cluster import coredns
from metalk8s_expand.deployments.health import verification
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.expansion.verify import pod_verification
from metalk8s_expand.operations.expansion.verify.node_verification import VERIFY_TIMEOUT_S
from metalk8s_expand.platform.clock import Wait, wait_until
from metalk8s_expand.platform.errors import DeadlineError
from metalk8s_expand.platform.problems import Problem
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.wait_notice import WaitNotice
from metalk8s_expand.runs.steps import StepName

ROLLOUT_TIMEOUT_S = 120.0


def run_final_checks(
    expansion: Expansion, plan: Plan, names: Sequence[str] | None
) -> list[Problem]:
    """Wait for CoreDNS at the end of a run, and return cluster-wide problems.

    The nodes that still need the Pod test are tested next, and failures are recorded
    as errors of those nodes. Nothing is checked if the run was already stopped. A stop request
    during the checks raises StoppedError.
    """
    run = expansion.run
    if run.stop_requested():
        return []
    with run.keep_alive(interruptible=True):
        if expansion.deferred_work.has_restarted_dns:
            _wait_for_dns_rollout(run)
        is_due = verification.COREDNS in run.journal.record.pending_checks
        problems = wait_for_addons(run) if is_due else []
        pod_verification.verify_remaining_nodes(expansion, plan, names)
        expansion.pod_test.clean_up(run.stoppable_clock)
    return problems


def _wait_for_dns_rollout(run: RunContext) -> None:
    """Wait until the restart of CoreDNS has replaced its Pods.

    Until then, the old Pods make CoreDNS look available, although they are about to stop.
    """
    wait = Wait("the restart of CoreDNS", ROLLOUT_TIMEOUT_S)
    kube = run.cluster.kube
    # A rollout can stall while DNS works, for example with more replicas than a hard anti-affinity
    # allows. The availability check that follows decides whether that is a problem.
    with suppress(DeadlineError):
        _wait_with_notice(run, wait, lambda: coredns.find_rollout_problems(kube))


def wait_for_addons(run: RunContext) -> list[Problem]:
    """Wait for CoreDNS to have its replicas. Return the problems that remain after the timeout."""
    cluster = run.cluster
    wait = Wait("CoreDNS to be available", VERIFY_TIMEOUT_S)
    try:
        _wait_with_notice(run, wait, lambda: verification.find_addon_problems(cluster))
    except DeadlineError as error:
        return [problem for problem in error.problems if isinstance(problem, Problem)]
    run.journal.update_checks(passed=[verification.COREDNS])
    return []


def _wait_with_notice(
    run: RunContext, wait: Wait, find_problems: Callable[[], list[Problem]]
) -> None:
    notice = WaitNotice(run.progress, run.clock, "", StepName.VERIFY)
    wait_until(wait, notice.watch(find_problems), run.stoppable_clock)
