"""Keep a run going while the Salt master is stalled, unready or overloaded."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager

from metalk8s_expand.cluster.hosts.minion_key import RECONNECT_TIMEOUT_S
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.platform.clock import NEXT_TURN, Task, Wait, poll_problems
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE
from metalk8s_expand.platform.messages import Command, Hint, Notice, to_notice
from metalk8s_expand.platform.salt.minions import REQUEST_TIMEOUT, RetryPolicy
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.orphaned_jobs import MINION_POLL_INTERVAL_S, JobWatch
from metalk8s_expand.runs.output.progress import WaitNotice, describe_problems

# How long a run waits for a master that is stalled or unready. MetalK8s's Solutions pillar stalls
# a worker for 80 seconds at a time, because it waits for a job on the bootstrap minion:
# https://github.com/scality/metalk8s/blob/128.0.1/salt/_pillar/metalk8s_solutions.py#L32
TIMEOUT_S = 300.0
RETRY_INTERVAL_S = 2.0
NOT_READY_CODE = "service-not-ready"
# How a minion reports a request that was queued to a stalled worker. Salt 3002 has the last one for
# any failed request for the pillar.
TIMEOUT_PATTERN = (
    f"{REQUEST_TIMEOUT}|SaltReqTimeoutError|(Message|Pillar|File client) timed out"
    "|Exception getting pillar"
)


class MasterLoad:
    """Limits a run's concurrent orchestrations to what the master has kept up with.

    As in TCP's congestion control, an overload halves the limit, and it then grows by one for each
    full round of jobs. So a passing stall does not slow the rest of a large batch for good.
    """

    def __init__(self) -> None:
        self.limit = math.inf
        self._running: set[str] = set()
        # The most jobs that ran at once during each node's last one.
        self._peaks: dict[str, int] = {}
        self._last_delayed = ""

    def has_room(self, count: int) -> bool:
        return count + 1 <= self.limit

    @property
    def is_full(self) -> bool:
        return not self.has_room(len(self._running))

    def take_turn(self, name: str) -> Task[AbstractContextManager[None]]:
        """Wait until the node may start a job, and return the context to run it in."""
        while self.is_full:
            yield NEXT_TURN
        return self._count(name)

    @contextmanager
    def _count(self, name: str) -> Iterator[None]:
        self._running.add(name)
        self._peaks[name] = 0
        for each in self._running:
            self._peaks[each] = max(self._peaks[each], len(self._running))
        try:
            yield
        finally:
            self._running.discard(name)

    def record_success(self) -> None:
        self.limit += 1 / self.limit

    def record_delay(self, name: str) -> int | None:
        """Take note of a job that has timed out. Return the new limit if that has lowered it.

        A single slow host must not hold up the others, so it takes the jobs of two.
        """
        is_general = self._last_delayed not in ("", name)
        self._last_delayed = name
        half = self._peaks[name] // 2
        if not is_general or not 0 < half < self.limit:
            return None
        self.limit = half
        return half


class WaitForMaster(RetryPolicy):
    """Retries for ``TIMEOUT_S``. All jobs share that time, so a hung master costs it only once."""

    def __init__(self, run: RunContext) -> None:
        self._run = run
        self._deadline: float | None = None

    def should_retry(self) -> bool:
        run = self._run
        if self._deadline is None:
            self._deadline = run.clock.monotonic() + TIMEOUT_S
            run.progress("", "salt", "waiting for the Salt master, whose workers do not respond")
        if run.stop_requested() or run.clock.monotonic() > self._deadline:
            return False
        run.clock.sleep(RETRY_INTERVAL_S)
        run.lock.check()
        return True

    def record_response(self) -> None:
        self._deadline = None


def wait_for_services(
    run: RunContext, name: str, step: str, services: Collection[str]
) -> Task[None]:
    """Wait for the Services in kube-system whose endpoints a node's states need.

    MetalK8s's pillar lists only the ready addresses of a Service:
    https://github.com/scality/metalk8s/blob/128.0.1/salt/_modules/metalk8s_kubernetes_utils.py#L169
    """

    def find_problems() -> list[Notice]:
        problems = list(_find_unready_services(run.cluster.kube, services))
        if not problems:
            run.shared_waits.pop(NOT_READY_CODE, None)
            return []
        run.ensure_step_can_start(step)
        reason = describe_problems(problems)
        if NOT_READY_CODE not in run.shared_waits:
            run.shared_waits[NOT_READY_CODE] = WaitNotice(run.progress, run.clock, "", step)
            run.progress("", step, reason)
        run.shared_waits[NOT_READY_CODE].update(reason)
        run.progress.set_detail(name, step, reason)
        return problems

    wait = Wait(
        "the endpoints of the Salt master and the repositories",
        TIMEOUT_S,
        RETRY_INTERVAL_S,
        node=name,
        code=NOT_READY_CODE,
        hint="run the same command again once the Pod is Ready",
    )
    if (yield from poll_problems(wait, find_problems, run.clock)) >= RETRY_INTERVAL_S:
        run.ensure_step_can_start(step)


def _find_unready_services(kube: Kube, services: Collection[str]) -> Iterator[Notice]:
    for service in services:
        selector = f"app={service}"
        try:
            slices = kube.endpoint_slices(SYSTEM_NAMESPACE, service)
            if not slices or any(health.list_ready_addresses({"items": slices})):
                continue
            pods = kube.pods(SYSTEM_NAMESPACE, {"labelSelector": selector})
        except UnreachableError:
            # That is no evidence against the Pod. A step that then fails for it is repeated.
            continue
        cause = "".join(f" ({each})" for each in map(health.explain_containers, pods) if each)
        message = Hint(
            f"the {service} Pod is not Ready{cause}; for details, on the bootstrap node: ",
            Command(f"kubectl describe pods --namespace={SYSTEM_NAMESPACE} --selector={selector}"),
        )
        yield Notice(NOT_READY_CODE, message)


def wait_for_minions(
    run: RunContext, name: str, step: str, minions: Collection[str], timeout: float
) -> Task[None]:
    """Wait until each of these minions that has a key confirms that it runs no state job.

    Only a running job is given the whole ``timeout``. A silent minion gets its time to reconnect.
    """
    watch = JobWatch(run)
    deadline = run.clock.monotonic() + timeout

    def find_problems() -> list[Notice]:
        run.ensure_step_can_start(step)
        jobs = [job for each in watch.query(minions).values() for job in each.values()]
        reasons = [f"{job} is still running" for job in jobs]
        reasons += [f"the minion {each} does not respond" for each in sorted(watch.unresponsive)]
        return list(map(to_notice, reasons))

    wait = Wait(
        "the minions to finish their jobs",
        RECONNECT_TIMEOUT_S,
        MINION_POLL_INTERVAL_S,
        has_progressed=lambda: bool(watch.jobs) and run.clock.monotonic() < deadline,
    )
    notice = WaitNotice(run.progress, run.clock, name, step)
    yield from poll_problems(wait, notice.watch(find_problems), run.clock)
