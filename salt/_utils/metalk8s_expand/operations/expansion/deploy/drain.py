"""Protect the workloads of a node that MetalK8s's deployment is about to drain."""

from __future__ import annotations

from contextlib import suppress

from metalk8s_expand.cluster.workloads import dns
from metalk8s_expand.cluster.workloads.eviction import evict
from metalk8s_expand.operations.expansion import cordons
from metalk8s_expand.operations.expansion.operation import RETRY_HINT, Expansion
from metalk8s_expand.platform.clock import Pending, Task, Wait, retry
from metalk8s_expand.platform.errors import DeadlineError
from metalk8s_expand.platform.kubernetes.types import PodObject
from metalk8s_expand.platform.problems import to_problem
from metalk8s_expand.runs.output.wait_notice import WaitNotice
from metalk8s_expand.runs.steps import StepName
from metalk8s_expand.runs.workloads import watch_workloads

DNS_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 1.0


def prepare_drain(expansion: Expansion, name: str) -> Task[None]:
    """Record the node's workloads, and move CoreDNS if the drains would evict all its replicas."""
    run = expansion.run
    kube = run.cluster.kube
    if not expansion.plans[name].drains_node:
        return

    def observe() -> tuple[list[PodObject], list[PodObject]]:
        pods = kube.list_cached_pods(name)
        return pods, dns.list_replicas(kube) if dns.select_ready_replicas(pods) else []

    wait = Wait("the API to list the node's Pods", cordons.WRITE_TIMEOUT_S, hint=RETRY_HINT)
    pods, replicas = yield from retry(wait, observe, run.clock)
    watch_workloads(run, pods)
    hosts = {pod["spec"]["nodeName"] for pod in dns.select_ready_replicas(replicas)}
    is_exposed = all(
        each in expansion.plans and expansion.plans[each].drains_node for each in hosts
    )
    if len(replicas) > 1 and is_exposed:
        yield from cordons.hold(expansion, name)
        # The deployment's own drain evicts what is left.
        with suppress(DeadlineError):
            yield from _move_dns(expansion, name)


def _move_dns(expansion: Expansion, name: str) -> Task[None]:
    run = expansion.run
    kube = run.cluster.kube
    notice = WaitNotice(run.progress, run.clock, name, StepName.DEPLOY)

    def advance() -> Pending | None:
        decision = run.dns.decide(kube, kube.list_system_pods(name), run.clock.monotonic())
        run.ensure_can_continue("moving CoreDNS")
        reason = decision.reason
        for pod in decision.spare:
            with run.keep_alive():
                result = evict(kube, pod)
            if result.failed:
                run.dns.keep(pod)
                reason = f"cannot evict a replica of CoreDNS: {result.message}"
        if not reason:
            return None
        notice.update(reason)
        return Pending([to_problem(reason)])

    wait = Wait("another replica of CoreDNS", DNS_TIMEOUT_S, POLL_INTERVAL_S)
    return retry(wait, advance, run.clock)
