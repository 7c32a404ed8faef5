"""Evict Pods through the API, which consults their disruption budgets."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from concurrent import futures
from dataclasses import dataclass
from functools import cache, partial

from metalk8s_expand.cluster.nodes.health import is_ready
from metalk8s_expand.cluster.workloads import blocked_pods, owners
from metalk8s_expand.cluster.workloads.blocked_pods import BlockedPod, Cause
from metalk8s_expand.cluster.workloads.drain_rules import Owner, get_pod_identity, get_workload
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import PodObject

log = logging.getLogger(__name__)

# The API server waits up to 30 s for a webhook, and may then allow the eviction without it.
EVICTION_TIMEOUT_S = 40.0
MAX_PARALLEL_EVICTIONS = 10
# How often ``Evictions.wait`` checks whether it may continue.
_CHECK_INTERVAL_S = 0.5


@dataclass(frozen=True)
class EvictionResult:
    """The API server's response to an eviction."""

    # The HTTP status, or None if there was no response.
    status: int | None
    message: str

    @property
    def accepted(self) -> bool:
        return self.status is not None and self.status < 300

    @property
    def failed(self) -> bool:
        # 404 means that the Pod has disappeared since it was listed.
        return not self.accepted and self.status != 404


# The result of an eviction that is still pending, or has not been sent.
UNFINISHED = EvictionResult(None, "the drain timed out before its eviction got a response")


def evict(
    kube: Kube,
    pod: PodObject,
    dry_run: bool = False,
    grace_s: int | None = None,
    timeout_s: float = EVICTION_TIMEOUT_S,
) -> EvictionResult:
    """Request the eviction of a Pod, and return the API server's response instead of raising.

    The request only applies to the Pod with this UID, not to a replacement with the same name. A
    dry run consults disruption budgets and admission webhooks, but changes nothing. ``grace_s``
    overrides the Pod's grace period.
    """
    metadata = pod["metadata"]
    name = metadata["name"]
    namespace = metadata["namespace"]
    options: JsonObject = {"preconditions": {"uid": metadata["uid"]}}
    if grace_s is not None:
        options["gracePeriodSeconds"] = grace_s
    query = {}
    if dry_run:
        # The deletion reads the option in the body, and admission webhooks the one in the query.
        options["dryRun"] = ["All"]
        query["dryRun"] = "All"
    body = {
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": name, "namespace": namespace},
        "deleteOptions": options,
    }
    path = f"/api/v1/namespaces/{namespace}/pods/{name}/eviction"
    try:
        status, message = kube.request_status("POST", path, body, query, timeout_s)
    except UnreachableError as error:
        return EvictionResult(None, error.message)
    return EvictionResult(status, message)


class Evictions:
    """Requests to evict these Pods, which are sent from now until ``close``.

    They are sent in parallel, so that a slow webhook for one Pod does not delay the rest.
    """

    def __init__(
        self,
        kube: Kube,
        pods: Sequence[PodObject],
        dry_run: bool = False,
        grace_s: int | None = None,
        timeout_s: float = EVICTION_TIMEOUT_S,
    ) -> None:
        log.debug("requesting %d evictions (dry run: %s)", len(pods), dry_run)
        self._pods = pods
        self._pool = futures.ThreadPoolExecutor(MAX_PARALLEL_EVICTIONS, thread_name_prefix="evict")
        self._requests = [
            self._pool.submit(evict, kube, pod, dry_run, grace_s, timeout_s) for pod in pods
        ]

    def wait(self, may_wait: Callable[[], bool] = lambda: True) -> bool:
        """Block for as long as ``may_wait`` allows. Return whether all requests have completed."""
        while not all(request.done() for request in self._requests):
            if not may_wait():
                return False
            futures.wait(self._requests, _CHECK_INTERVAL_S)
        return True

    @property
    def results(self) -> list[tuple[PodObject, EvictionResult]]:
        """Each Pod with its result, which is ``UNFINISHED`` until its request has completed."""
        return [
            (pod, request.result() if request.done() else UNFINISHED)
            for pod, request in zip(self._pods, self._requests, strict=True)
        ]

    def close(self) -> None:
        self._pool.shutdown(wait=False, cancel_futures=True)

    def join(self) -> None:
        """After ``close``, wait until the requests that were sent have completed or timed out."""
        self._pool.shutdown()


def explain_rejections(
    kube: Kube, results: Sequence[tuple[PodObject, EvictionResult]]
) -> dict[str, BlockedPod]:
    """Explain each failed eviction, by the Pod's UID."""
    list_unready = cache(partial(_list_unready, kube))
    rejections = {}
    for pod, result in results:
        if not result.failed:
            continue
        blocked = blocked_pods.explain_rejection(pod, result.status, result.message)
        if blocked.cause is Cause.DISRUPTION_BUDGET:
            unready = list_unready(pod["metadata"]["namespace"], blocked_pods.select_replicas(pod))
            blocked = blocked_pods.explain_budget(blocked, pod, unready.get(get_workload(pod), ()))
        rejections[get_pod_identity(pod)] = blocked
    return rejections


def _list_unready(kube: Kube, namespace: str, selector: str) -> dict[Owner, list[PodObject]]:
    """These Pods only add detail, so an error yields none."""
    unready: dict[Owner, list[PodObject]] = {}
    try:
        for pod in owners.list_pods(kube, namespace, selector):
            if not is_ready(pod):
                unready.setdefault(get_workload(pod), []).append(pod)
    except UnreachableError as error:
        log.debug("cannot list the replicas of a Pod: %s", error.message)
    return unready
