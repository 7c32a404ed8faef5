"""Kubernetes API calls for the kinds of objects that this project uses."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import ConflictError, ExpandError, UnreachableError
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN, JsonObject, KubeApi
from metalk8s_expand.platform.kubernetes.objects import (
    LEASE_NAME,
    LEASE_NAMESPACE,
    SYSTEM_NAMESPACE,
    DaemonSetObject,
    NodeObject,
    PodObject,
    get_labels,
    get_metadata,
    is_cordon_manager,
    parse_timestamp,
)
from metalk8s_expand.platform.salt.master import read_extension_options

log = logging.getLogger(__name__)


Result = TypeVar("Result")


# The label selectors KEY, KEY=VALUE and !KEY.
_SELECTOR_TERM = re.compile(r"!(?P<absent>[\w./-]+)|(?P<key>[\w./-]+)(?:=(?P<value>[\w.-]*))?")
NODES_PATH = "/api/v1/nodes"

# Exists with kubeadm and on a bootstrap node, but is not mounted into MetalK8s's Salt master.
DEFAULT_PATH = "/etc/kubernetes/admin.conf"
EXTENSION_OPTION = "metalk8s_expand:kubeconfig"
SALT_OPTION = "kubernetes.kubeconfig"

# A controller retries at least every 1000 seconds, so an older event is about something else.
MAX_EVENT_AGE_S = 1200.0

# By default, the API server waits 10 s for a webhook.
TIMEOUT_S = 12.0
# Admission plugins and validation reject a request with these. A webhook may choose any status.
_REJECTION_STATUSES = (400, 403, 422)
# These rejections are about the master's own permissions, or about the dry run itself.
_INCONCLUSIVE_MARKERS = ("cannot create resource", "cannot delete resource", "support dry run")


class Kube(KubeApi):
    """A Kubernetes client. Methods return None for an object that does not exist."""

    # Node lists by label selector. None outside a ``cache_node_lists`` block.
    _listed_nodes: dict[str, list[NodeObject]] | None = None

    @contextmanager
    def cache_node_lists(self) -> Iterator[None]:
        """Cache Node lists within this block, which must neither change nor wait for a Node.

        Listing is expensive: the API server scans all Nodes even with a selector, and there may
        be thousands. Caching also gives all parts of a decision a consistent view. Once all Nodes
        are listed, a selector with a single term needs no request either.
        """
        outer_cache = self._listed_nodes
        self._listed_nodes = {} if outer_cache is None else outer_cache
        try:
            yield
        finally:
            self._listed_nodes = outer_cache

    def nodes(self, selector: str = "") -> list[NodeObject]:
        """Return all Nodes, or those that match a label selector, as ``_trim_node`` leaves them."""
        cached = {} if self._listed_nodes is None else self._listed_nodes
        if selector not in cached and "" in cached and (term := _SELECTOR_TERM.fullmatch(selector)):
            return [node for node in cached[""] if _matches_term(node, term)]
        if selector not in cached:
            query = {"labelSelector": selector} if selector else None
            nodes = self.list_all(NODES_PATH, query, _trim_node)
            cached[selector] = cast("list[NodeObject]", nodes)
        return list(cached[selector])

    def nodes_with_managers(self) -> list[NodeObject]:
        """Return all Nodes, with the ``managedFields`` of everything but their status."""
        return cast("list[NodeObject]", self.list_all(NODES_PATH, None, _trim_status))

    def cordoned_nodes(self) -> list[NodeObject]:
        nodes = self.list_all(NODES_PATH, {"fieldSelector": "spec.unschedulable=true"}, _trim_node)
        return cast("list[NodeObject]", nodes)

    def node(self, name: str) -> NodeObject | None:
        node_obj = self.get(f"{NODES_PATH}/{name}")
        if node_obj is not None:
            _trim_node(node_obj)
        return cast("NodeObject | None", node_obj)

    def create_node(self, manifest: Mapping[str, Any]) -> NodeObject:
        return cast(NodeObject, self.create(NODES_PATH, manifest))

    def merge_patch_node(self, name: str, patch: Mapping[str, Any]) -> NodeObject | None:
        return cast("NodeObject | None", self.merge_patch(f"{NODES_PATH}/{name}", patch))

    def json_patch_node(self, name: str, patch: Sequence[Mapping[str, Any]]) -> NodeObject | None:
        return cast("NodeObject | None", self.json_patch(f"{NODES_PATH}/{name}", patch))

    def delete_node(self, name: str, uid: str, version: str = "") -> bool:
        """Delete the Node with this UID and return whether it existed.

        Raises ConflictError if the name now belongs to another Node, or if ``version`` is given
        and is no longer the Node's resourceVersion.
        """
        preconditions = {"uid": uid}
        if version:
            preconditions["resourceVersion"] = version
        body = {"preconditions": preconditions}
        return self.request("DELETE", f"{NODES_PATH}/{name}", body) is not None

    def pods(self, namespace: str, query: Mapping[str, str] | None = None) -> list[PodObject]:
        """Return the Pods of a namespace, without their container and volume specs."""

        pods = self.list_all(f"/api/v1/namespaces/{namespace}/pods", query, _trim_pod)
        return cast("list[PodObject]", pods)

    def list_node_pods(self, node: str) -> list[PodObject]:
        query = {"fieldSelector": f"spec.nodeName={node}"}
        return cast("list[PodObject]", self.list_all("/api/v1/pods", query))

    def list_cached_pods(self, node: str) -> list[PodObject]:
        """Return the Pods that are bound to a Node, from the API server's cache.

        The cache is indexed by node. A read from etcd would scan all Pods for each node.
        """
        query = {"fieldSelector": f"spec.nodeName={node}", "resourceVersion": "0"}
        return cast("list[PodObject]", self.list_all("/api/v1/pods", query))

    def list_system_pods(self, node: str) -> list[PodObject]:
        return self.pods(SYSTEM_NAMESPACE, {"fieldSelector": f"spec.nodeName={node}"})

    def pod(self, namespace: str, name: str) -> PodObject | None:
        return cast("PodObject | None", self.get(f"/api/v1/namespaces/{namespace}/pods/{name}"))

    def daemon_sets(self, namespace: str) -> list[DaemonSetObject]:
        path = f"/apis/apps/v1/namespaces/{namespace}/daemonsets"
        return cast("list[DaemonSetObject]", self.list_all(path, None, drop_managed_fields))

    def config_map(self, namespace: str, name: str) -> JsonObject | None:
        return self.get(f"{_build_config_maps_path(namespace)}/{name}")

    def config_maps(self, namespace: str) -> list[JsonObject]:
        return self.list_all(_build_config_maps_path(namespace))

    def create_config_map(self, namespace: str, manifest: Mapping[str, Any]) -> JsonObject:
        return self.create(_build_config_maps_path(namespace), manifest)

    def json_patch_config_map(
        self, namespace: str, name: str, patch: Sequence[Mapping[str, Any]]
    ) -> JsonObject | None:
        return self.json_patch(f"{_build_config_maps_path(namespace)}/{name}", patch)

    def replace_config_map(
        self, namespace: str, name: str, manifest: Mapping[str, Any]
    ) -> JsonObject | None:
        """Raises ConflictError if the resourceVersion in ``manifest`` is out of date."""
        return self.request("PUT", f"{_build_config_maps_path(namespace)}/{name}", manifest)

    def delete_config_map(self, namespace: str, name: str) -> bool:
        """Delete a ConfigMap and return whether it existed."""
        return self.request("DELETE", f"{_build_config_maps_path(namespace)}/{name}") is not None

    def deployment(self, namespace: str, name: str) -> JsonObject | None:
        return self.get(f"/apis/apps/v1/namespaces/{namespace}/deployments/{name}")

    def namespace(self, name: str) -> JsonObject | None:
        return self.get(f"/api/v1/namespaces/{name}")

    def endpoint_slices(self, namespace: str, service: str) -> list[JsonObject]:
        """Return a Service's EndpointSlices. A Service with a selector has at least one."""
        path = f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"
        return self.list_all(path, {"labelSelector": f"kubernetes.io/service-name={service}"})

    def kubernetes_endpoints(self) -> list[JsonObject]:
        return self.endpoint_slices("default", "kubernetes")


def store_config_map(
    kube: Kube,
    namespace: str,
    name: str,
    data: Mapping[str, str],
    before: Mapping[str, Any] | None,
) -> JsonObject:
    """Create or update a ConfigMap, and return it as stored.

    ``before`` is the ConfigMap as last read, or None to create it. Raises ConflictError if it
    has changed since.
    """
    body: JsonObject = {"metadata": {"name": name, "namespace": namespace}, "data": dict(data)}
    if before is None:
        return kube.create_config_map(namespace, body)
    body["metadata"]["resourceVersion"] = before["metadata"]["resourceVersion"]
    stored = kube.replace_config_map(namespace, name, body)
    if stored is None:
        raise ConflictError(
            f"ConfigMap {namespace}/{name} was deleted at the same time", code="api-conflict"
        )
    return stored


def drop_managed_fields(obj: JsonObject) -> None:
    """Remove ``managedFields``, which often makes up most of an object's size."""
    obj["metadata"].pop("managedFields", None)


class LeaseClient:
    """A client for the Lease of the lock.

    Every write is a compare-and-swap, and raises ConflictError if another process wrote first.
    """

    def __init__(self, kube: KubeApi) -> None:
        self._kube = kube
        self._collection_path = f"/apis/coordination.k8s.io/v1/namespaces/{LEASE_NAMESPACE}/leases"
        self._lease_path = f"{self._collection_path}/{LEASE_NAME}"

    def get(self) -> JsonObject | None:
        """Without a resourceVersion, the API server reads from etcd, never from its stale cache."""
        return self._kube.request("GET", self._lease_path)

    def create(self, body: Mapping[str, Any]) -> JsonObject | None:
        return self._kube.request("POST", self._collection_path, body)

    def update(self, body: Mapping[str, Any]) -> JsonObject | None:
        """Return None if the Lease has been deleted."""
        return self._kube.request("PUT", self._lease_path, body)


def _build_config_maps_path(namespace: str) -> str:
    return f"/api/v1/namespaces/{namespace}/configmaps"


def _trim_pod(pod: JsonObject) -> None:
    """Remove the large fields that no caller reads: a cluster can have thousands of Pods."""
    (pod.get("metadata") or {}).pop("managedFields", None)
    spec = pod.get("spec") or {}
    for key in ("containers", "initContainers", "volumes"):
        spec.pop(key, None)


def _matches_term(node: NodeObject, term: re.Match[str]) -> bool:
    labels = get_labels(node)
    if term["absent"]:
        return term["absent"] not in labels
    return term["key"] in labels and term["value"] in (None, labels[term["key"]])


def _trim_node(node: JsonObject) -> None:
    """Remove ``status.images`` and ``managedFields`` from a Node in place, to save memory.

    A cordoned Node keeps the ``managedFields`` entries for ``spec.unschedulable``, which show who
    cordoned it and when.
    """
    (node.get("status") or {}).pop("images", None)
    metadata = node.get("metadata") or {}
    managed_fields = metadata.pop("managedFields", None) or ()
    if (node.get("spec") or {}).get("unschedulable"):
        metadata["managedFields"] = [
            {
                "manager": entry.get("manager"),
                "time": entry.get("time"),
                "fieldsV1": {"f:spec": {"f:unschedulable": {}}},
            }
            for entry in managed_fields
            if is_cordon_manager(entry)
        ]


def _trim_status(node: JsonObject) -> None:
    (node.get("status") or {}).pop("images", None)
    for entry in get_metadata(node).get("managedFields") or ():
        entry.get("fieldsV1", {}).pop("f:status", None)


def read_if_allowed(request: Callable[[], Result]) -> Result | None:
    """Call ``request``, a function that uses the API. Return None if RBAC forbids it."""
    try:
        return request()
    except UnreachableError as error:
        if error.cause != FORBIDDEN:
            raise
        return None


def explain_forbidden(what: str, request: Callable[[], Result]) -> Result:
    """Call ``request``. For a 403, ``what`` completes the sentence "the master may not ..."."""
    try:
        return request()
    except UnreachableError as error:
        if error.cause != FORBIDDEN:
            raise
        raise UnreachableError(
            f"the master may not {what}: {error.message}",
            code="api-forbidden",
            retry=error.retry,
            cause=error.cause,
            hint=error.hint,
        ) from error


@dataclass(frozen=True)
class Kubeconfig:
    """A kubeconfig file and the context to use."""

    path: str
    # None selects the kubeconfig's current context.
    context: str | None
    # The master option that the path comes from.
    source: str

    def __str__(self) -> str:
        context = f", context {self.context}" if self.context else ""
        return f"{self.path}{context}, from {self.source}"

    def as_dict(self) -> dict[str, str | None]:
        return {"path": self.path, "context": self.context, "source": self.source}

    def connect(self) -> Kube:
        """Return an API client. Raises UnreachableError if the kubeconfig cannot be loaded."""
        return Kube.from_kubeconfig(self.path, context=self.context)


def find_kubeconfig(opts: Mapping[str, Any]) -> Kubeconfig:
    """Return the kubeconfig that the Salt master's configuration selects.

    The first choice is the option ``metalk8s_expand:kubeconfig``, and the last is ``DEFAULT_PATH``.
    In between comes ``kubernetes.kubeconfig``, which MetalK8s sets for Salt's Kubernetes modules:
    https://docs.saltproject.io/en/latest/ref/modules/all/salt.modules.kubernetesmod.html
    """
    options = read_extension_options(opts)
    path, context, source = DEFAULT_PATH, options.get("context"), "the default"
    if options.get("kubeconfig"):
        path, source = str(options["kubeconfig"]), EXTENSION_OPTION
    elif opts.get(SALT_OPTION):
        path, source = str(opts[SALT_OPTION]), SALT_OPTION
        context = context or opts.get("kubernetes.context")
    return Kubeconfig(path, str(context) if context else None, source)


def read_latest_events(kube: Kube, namespace: str, selector: str, now: float) -> list[JsonObject]:
    """Return the selected events, oldest first. An empty ``namespace`` stands for all."""
    path = f"/api/v1/namespaces/{namespace}/events" if namespace else "/api/v1/events"
    events = kube.list_all(path, {"fieldSelector": selector})
    recent = [event for event in events if now - read_time(event) < MAX_EVENT_AGE_S]
    return sorted(recent, key=read_time)


def read_time(event: JsonObject) -> float:
    timestamp = event.get("lastTimestamp") or event.get("eventTime")
    return parse_timestamp(timestamp) if timestamp else 0.0


def find_rejection(kube: KubeApi, method: str, path: str, body: Mapping[str, Any]) -> str | None:
    """Return why admission rejects a request: "" if it does not, and None if that is unknown."""
    # With a body, a deletion ignores the options in the query.
    options = {"dryRun": ["All"]} if method == "DELETE" else {}
    status, message = kube.request_status(
        method, path, {**body, **options}, {"dryRun": "All"}, TIMEOUT_S
    )
    if status < 300:
        return ""
    is_rejection = status in _REJECTION_STATUSES or ' webhook "' in message
    if not is_rejection or any(marker in message for marker in _INCONCLUSIVE_MARKERS):
        return None
    return message.rstrip(".")


class AttemptLimit:
    """Retry conflicts immediately. After ``attempts`` in total, raise ``build_error(conflict)``."""

    retried_errors = (ConflictError,)

    def __init__(self, attempts: int, build_error: Callable[[ExpandError], ExpandError]) -> None:
        self._remaining = attempts
        self._build_error = build_error

    def handle_failure(self, error: ExpandError) -> None:
        self._remaining -= 1
        if self._remaining <= 0:
            raise self._build_error(error) from error


class TimeLimit:
    """Retry for ``timeout_s`` from now, then raise the last error.

    Connection errors are retried too, so the write survives a restart of the API server.
    """

    retried_errors = (ConflictError, UnreachableError)

    def __init__(
        self, timeout_s: float, clock: Clock, pause: float | Callable[[], float] = 1.0
    ) -> None:
        self._deadline = clock.monotonic() + timeout_s
        self._clock = clock
        self._pause = pause

    def handle_failure(self, error: ExpandError) -> None:
        remaining_s = self._deadline - self._clock.monotonic()
        if remaining_s <= 0:
            raise error
        pause_s = self._pause() if callable(self._pause) else self._pause
        self._clock.sleep(min(pause_s, remaining_s))


def retry_on_conflict(attempt: Callable[[], Result], limit: AttemptLimit | TimeLimit) -> Result:
    """Call ``attempt`` until it succeeds, fails permanently or has used up ``limit``.

    The attempt must read the current state first: if a response was lost, the change may already
    have been applied. Each call needs a new ``limit``.
    """
    while True:
        try:
            return attempt()
        except limit.retried_errors as error:
            if not error.retry:
                raise
            limit.handle_failure(error)
            log.debug("retrying a write after %s", error.code)
