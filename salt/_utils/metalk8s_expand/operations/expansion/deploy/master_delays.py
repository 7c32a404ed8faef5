"""Wait for an unready or slow Salt master, and recognize the failures that it causes.

MetalK8s's pillar lists only the ready addresses of a Service:
https://github.com/scality/metalk8s/blob/128.0.1/salt/_modules/metalk8s_kubernetes_utils.py#L169
"""

from __future__ import annotations

import re
from contextlib import suppress

from metalk8s_expand.cluster.hosts import minion_key
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.health import explain_containers
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.traits import Traits
from metalk8s_expand.operations.expansion.deploy import failure_hints
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.platform.clock import Task, Wait, poll_problems
from metalk8s_expand.platform.errors import DeadlineError, UnreachableError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE
from metalk8s_expand.platform.messages import Command, Hint, Problem, to_problem
from metalk8s_expand.platform.salt import minions, orchestration_result
from metalk8s_expand.runs import orphaned_jobs, slow_master
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.progress import WaitNotice, describe_problems

POLL_INTERVAL_S = 2.0
NOT_READY_CODE = "service-not-ready"
# How a state fails if a request or a return was queued to a stalled worker of the master.
TIMEOUT_PATTERN = "|".join(
    [
        failure_hints.NO_RESPONSE_PATTERN,
        minions.REQUEST_TIMEOUT,
        "SaltReqTimeoutError",
        "(Message|Pillar|File client) timed out",
        # Salt 3002 reports any failed request for the pillar like this.
        "Exception getting pillar",
        "ca_server did not respond",
    ]
)


def wait_for_services(run: RunContext, node: NodeSpec, step: str, traits: Traits) -> Task[bool]:
    """Wait for the endpoints that the node's states need. Return whether any were missing."""
    was_unready = False

    def find_problems() -> list[Problem]:
        nonlocal was_unready
        if was_unready:
            run.ensure_step_can_start(step)
        problems = _find_unready_services(run.cluster.kube, traits)
        if not problems:
            run.shared_waits.pop(NOT_READY_CODE, None)
            return []
        was_unready = True
        reason = describe_problems(problems)
        if NOT_READY_CODE not in run.shared_waits:
            run.shared_waits[NOT_READY_CODE] = WaitNotice(run.progress, run.clock, "", step)
            run.progress("", step, reason)
        run.shared_waits[NOT_READY_CODE].update(reason)
        run.progress.set_detail(node.name, step, reason)
        return problems

    wait = Wait(
        "the endpoints of the Salt master and the repositories",
        slow_master.TIMEOUT_S,
        POLL_INTERVAL_S,
        node=node.name,
        code=NOT_READY_CODE,
        hint="run the same command again once the Pod is Ready",
    )
    yield from poll_problems(wait, find_problems, run.clock)
    return was_unready


def _find_unready_services(kube: Kube, traits: Traits) -> list[Problem]:
    problems = []
    for service in traits.required_services:
        try:
            slices = kube.endpoint_slices(SYSTEM_NAMESPACE, service)
        except UnreachableError:
            # That is no evidence against the Pod. A step that then fails for it is repeated.
            continue
        if slices and not any(health.list_ready_addresses({"items": slices})):
            message = Hint(
                f"the {service} Pod is not Ready{_explain_service(kube, service)}, and the states"
                " need its endpoint; for details, on the bootstrap node: ",
                Command(
                    f"kubectl describe pods --namespace={SYSTEM_NAMESPACE} --selector=app={service}"
                ),
            )
            problems.append(Problem(NOT_READY_CODE, message))
    return problems


def _explain_service(kube: Kube, service: str) -> str:
    """Return the state of the Service's unready container in parentheses, or ""."""
    with suppress(UnreachableError):
        for pod in kube.pods(SYSTEM_NAMESPACE, {"labelSelector": f"app={service}"}):
            if reason := explain_containers(pod):
                return f" ({reason})"
    return ""


def recover(
    expansion: Expansion, node: NodeSpec, step: str, result: object, deadline: float
) -> Task[str | None]:
    """If the master may have caused an orchestration's failure, wait until a retry can work.

    Return the reason for the retry, or None if the failure stands. Only the first failure counts,
    because states without requisites go on to fail in other ways.
    """
    run = expansion.run
    failure = orchestration_result.find_first_failure(result)
    text = failure.text if failure else orchestration_result.find_problems(result)[0].text
    traits = expansion.plans[node.name].traits
    if traits.no_endpoint_pattern and re.search(traits.no_endpoint_pattern, text):
        yield from wait_for_services(run, node, step, traits)
        return "the salt-master or the repositories Pod was not Ready"
    if not (failure and failure.is_silent) and not re.search(TIMEOUT_PATTERN, text):
        return None
    # A check of the pillar returns False, which looks like a minion that does not respond.
    was_unready = yield from wait_for_services(run, node, step, traits)
    involved = {node.name, expansion.settings.ca_minion, failure.minion if failure else None}
    with suppress(DeadlineError):
        yield from wait_for_minions(run, node, step, set(filter(None, involved)), deadline)
        return "the Salt master was not Ready" if was_unready else "Salt was slow to respond"
    return None


def wait_for_minions(
    run: RunContext, node: NodeSpec, step: str, names: set[str], deadline: float
) -> Task[None]:
    """Wait until each of these minions that has a key confirms that it runs no state job."""
    watch = orphaned_jobs.JobWatch(run)

    def find_problems() -> list[Problem]:
        run.ensure_step_can_start(step)
        jobs = [job for each in watch.query(names).values() for job in each.values()]
        reasons = [f"{job} is still running" for job in jobs]
        reasons += [f"the minion {name} does not respond" for name in sorted(watch.unresponsive)]
        return list(map(to_problem, reasons))

    wait = Wait(
        "the minions to finish their jobs",
        minion_key.RECONNECT_TIMEOUT_S,
        orphaned_jobs.MINION_POLL_INTERVAL_S,
        has_progressed=lambda: bool(watch.jobs) and run.clock.monotonic() < deadline,
    )
    notice = WaitNotice(run.progress, run.clock, node.name, step)
    yield from poll_problems(wait, notice.watch(find_problems), run.clock)
