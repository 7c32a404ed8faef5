"""Check the cluster as a whole at the end of an expansion."""

from __future__ import annotations

from collections.abc import Sequence

from metalk8s_expand.clients.clock import Wait, wait_until
from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.cluster import verification
from metalk8s_expand.errors import DeadlineError, ExpandError, LockedError, StoppedError
from metalk8s_expand.expansion import smoke_test
from metalk8s_expand.expansion.node_verification import VERIFY_TIMEOUT_S
from metalk8s_expand.expansion.operation import Expansion
from metalk8s_expand.expansion.plan import Plan
from metalk8s_expand.expansion.probe_image import ProbeImages
from metalk8s_expand.runs.context import RunContext

FINAL_CHECKS_TIMEOUT_S = 900.0


def run_final_checks(
    expansion: Expansion, plan: Plan, names: Sequence[str] | None, probe: bool
) -> list[str]:
    """Return the problems of the whole cluster; run the smoke tests if ``probe`` is set.

    A stopped run checks nothing, and a request to stop ends the checks with StoppedError.
    """
    run = expansion.run
    if run.stop_requested():
        return []
    with run.interruptible(FINAL_CHECKS_TIMEOUT_S):
        try:
            problems = [] if plan.empty else wait_for_addons(run)
            if probe:
                run_smoke_test(expansion, plan, names)
        except (LockedError, StoppedError) as error:
            # Neither says anything about the cluster, but a probe that did not run is no success.
            if probe and isinstance(error, LockedError):
                return [f"probe=True was not completed: {error.as_problem}"]
            raise
        except ExpandError as error:
            return [error.as_problem]
    return problems


def wait_for_addons(run: RunContext) -> list[str]:
    """Return problems that only the whole cluster shows: DNS must have its replicas."""
    access = run.cluster.access()
    wait = Wait("the addons to be available", VERIFY_TIMEOUT_S)
    try:
        wait_until(wait, lambda: verification.find_addon_problems(access), run.patient_clock)
    except DeadlineError as error:
        return [str(problem) for problem in error.problems]
    return []


def run_smoke_test(expansion: Expansion, plan: Plan, names: Sequence[str] | None) -> None:
    """Run a Pod on each selected worker, connect to it through a Service, and remove both.

    The workers are unchanged or were deployed by this run. One without such a Pod has failed. A
    cordoned one takes no Pods and is left out.
    """
    run = expansion.run
    done = [item.node.name for item in plan.nodes if expansion.report(item.node.name).ok]
    ready = {*plan.unchanged, *done}
    workers = [
        node
        for node in expansion.settings.chosen(names)
        if node.name in ready and not node.is_control_plane
    ]
    cordoned = {get_name(item) for item in run.cluster.kube.cordoned_nodes()}
    free = [node for node in workers if node.name not in cordoned]
    expansion.notes += [
        f"{node.name} is cordoned, so probe=True runs no Pod there"
        for node in workers
        if node.name in cordoned
    ]
    if not free:
        return
    titles = ", ".join(node.name for node in free)
    run.progress("", "probe", f"a Pod on each of {titles}, reached through a Service")
    run.lock.check()
    failed = smoke_test.probe(
        run.cluster.kube,
        free,
        run.progress.run,
        image=ProbeImages(run.cluster, expansion.settings.probe_image).select,
        timeout=smoke_test.TIMEOUT_S,
        clock=run.patient_clock,
    )
    expansion.errors.update(failed)
