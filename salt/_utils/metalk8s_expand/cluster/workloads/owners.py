"""Read the controllers of Pods, of any kind, with a bounded number of requests for each."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Hashable, Iterable, Mapping
from concurrent import futures
from typing import Any, TypeVar, cast

from metalk8s_expand.cluster.workloads.drain_rules import Owner
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import Kube, read_if_allowed
from metalk8s_expand.platform.kubernetes.objects import PodObject, get_labels, get_metadata

log = logging.getLogger(__name__)

Key = TypeVar("Key", bound=Hashable)
Result = TypeVar("Result")

MAX_PARALLEL_REQUESTS = 8
# After this many failed or slow requests, the others are skipped: a check must not delay a run.
MAX_SETBACKS = 8
SLOW_REQUEST_S = 2.0
_PATH_SEGMENT = re.compile(r"[A-Za-z0-9][A-Za-z0-9.:_-]{0,252}")


def read_owner(kube: Kube, owner: Owner) -> JsonObject | None:
    """Return the object. It is None if it is deleted, and empty if the master cannot read it."""
    path = _locate(kube, owner)
    found = read_if_allowed(lambda: [kube.get(path)]) if path else None
    if not found:
        return {}
    [obj] = found
    if obj is None and (owner.api_version, owner.kind) == ("apps/v1", "Deployment"):
        obj = _find_orphan(kube, owner)
    return None if "deletionTimestamp" in get_metadata(obj or {}) else obj


def _find_orphan(kube: Kube, deployment: Owner) -> JsonObject | None:
    """Return the ReplicaSet that ``kubectl delete --cascade=orphan`` has left running."""
    path = f"/apis/apps/v1/namespaces/{deployment.namespace}/replicasets"
    for each in kube.list_all(path, {"resourceVersion": "0"}):
        metadata = get_metadata(each)
        is_orphan = metadata["name"].rpartition("-")[0] == deployment.name
        if is_orphan and not metadata.get("ownerReferences") and get_spec(each).get("replicas"):
            return each
    return None


def _locate(kube: Kube, owner: Owner) -> str | None:
    # Whoever creates a Pod can write anything into its owner reference.
    segments = [*owner.api_version.split("/", 1), owner.kind, owner.name]
    if not all(map(_PATH_SEGMENT.fullmatch, segments)):
        return None
    root = f"/apis/{owner.api_version}" if "/" in owner.api_version else "/api/v1"
    resource: Mapping[str, Any] = {"name": f"{owner.kind.lower()}s", "namespaced": True}
    if owner.is_custom:
        served = (kube.get(root) or {}).get("resources") or ()
        matches = (each for each in served if each["kind"] == owner.kind)
        resource = next((each for each in matches if "/" not in each["name"]), {})
    if not resource:
        return None
    scope = f"/namespaces/{owner.namespace}" if resource["namespaced"] else ""
    return f"{root}{scope}/{resource['name']}/{owner.name}"


def build_selector(obj: JsonObject | None, pod: PodObject) -> str:
    """Return a label selector that matches at least the Pods of this Pod's owner."""
    selector = get_spec(obj).get("selector")
    labels = selector.get("matchLabels", selector) if isinstance(selector, dict) else None
    if not isinstance(labels, dict):
        return ""
    # The field of a custom resource may select something else.
    shared = {key: value for key, value in get_labels(pod).items() if labels.get(key) == value}
    return ",".join(f"{key}={value}" for key, value in shared.items())


def get_template(obj: JsonObject | None) -> PodObject:
    template = get_spec(obj).get("template")
    return cast(PodObject, template if isinstance(template, dict) else {})


def get_spec(obj: JsonObject | None) -> JsonObject:
    spec = (obj or {}).get("spec")
    return spec if isinstance(spec, dict) else {}


def list_pods(kube: Kube, namespace: str, selector: str) -> list[PodObject]:
    """Return the selected Pods from the API server's cache. etcd would scan the namespace."""
    return kube.pods(namespace, {"labelSelector": selector, "resourceVersion": "0"})


def request_each(
    request: Callable[[Key], Result], keys: Iterable[Key], clock: Clock
) -> dict[Key, Result]:
    """Call ``request`` for each key, in parallel. A key is left out if the API cannot respond."""
    results: dict[Key, Result] = {}
    setbacks: list[Key] = []

    def call(key: Key) -> None:
        if len(setbacks) >= MAX_SETBACKS:
            return
        started = clock.monotonic()
        # One lost request must not hide a loss that would have refused the plan.
        for _ in range(2):
            try:
                results[key] = request(key)
            except ExpandError as error:
                log.debug("cannot read about a workload: %s", error.message)
            if key in results or clock.monotonic() - started > SLOW_REQUEST_S:
                break
        if key not in results or clock.monotonic() - started > SLOW_REQUEST_S:
            setbacks.append(key)

    with futures.ThreadPoolExecutor(MAX_PARALLEL_REQUESTS, thread_name_prefix="owners") as pool:
        list(pool.map(call, dict.fromkeys(keys)))
    return results
