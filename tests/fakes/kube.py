"""An in-memory Kubernetes API server that supports UIDs, preconditions and patches."""

from __future__ import annotations

import copy
import threading
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from metalk8s_expand.cluster.nodes.heartbeats import LEASES_PATH
from metalk8s_expand.operations.registration.ownership_record import (
    EMPTY_RECORD,
    KEY,
    LEGACY_CONFIG_MAP,
    NAMESPACE,
)
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import ConflictError, UnreachableError
from metalk8s_expand.platform.kubernetes.api import MERGE_PATCH
from metalk8s_expand.platform.kubernetes.client import NODES_PATH, Kube
from metalk8s_expand.platform.kubernetes.objects import format_micro_time
from tests.fakes.clock import FakeClock
from tests.fakes.nodes import READY
from tests.fakes.pod_network import FakePodNetwork

JsonObject = dict[str, Any]

CONFIG_MAPS = "/api/v1/namespaces/{}/configmaps"
DEPLOYMENTS = "/apis/apps/v1/namespaces/{}/deployments"
PODS = "/api/v1/namespaces/{}/pods"
SLICES = "/apis/discovery.k8s.io/v1/namespaces/{}/endpointslices"

DOWN = UnreachableError("the API does not answer")


class FakeKube(Kube):
    """A ``Kube`` whose objects live in memory, by collection path and name.

    Three hooks inject faults: ``fail`` runs before every request, ``meddle`` before every write,
    and ``after`` after every stored write. An exception from ``after`` simulates a lost
    response. All requests fail until the time ``down_until``. ``writes`` records a description
    of each stored write.

    The kubelet of every Ready Node renews its Lease before each read, unless it is in
    ``dead_kubelets``. The smoke test's temporary objects are kept apart, in ``pod_network``.
    """

    def __init__(self, *nodes: JsonObject | None, clock: Clock | None = None) -> None:
        self.objects: dict[str, dict[str, JsonObject]] = defaultdict(dict)
        for entry in nodes:
            if entry is not None:
                self.put(NODES_PATH, entry)
        self.readyz = (200, "ok")
        self.asked: list[str] = []
        self.writes: list[str] = []
        self.fail: Callable[[str], None] = lambda request: None
        self.meddle: Callable[[FakeKube], None] = lambda kube: None
        self.after: Callable[[], None] = lambda: None
        self.clock = clock or FakeClock()
        self.down_until = 0.0
        self.dead_kubelets: set[str] = set()
        self.pod_network = FakePodNetwork()
        self._renewals = 0
        self._changes = 0
        self._lock = threading.RLock()

    # Helpers for setting up and inspecting the cluster.

    def put(self, collection: str, body: JsonObject) -> None:
        """Store an object as it is."""
        self.objects[collection][body["metadata"]["name"]] = body

    def put_pod(self, pod: JsonObject, node: str) -> None:
        """Store a Pod that is bound to a Node."""
        pod.setdefault("spec", {})["nodeName"] = node
        self.put(PODS.format(pod["metadata"]["namespace"]), pod)

    def put_static_pods(self, node: str, *components: str) -> None:
        """Store Ready static Pods of a Node, which have its name in their names."""
        for component in components:
            metadata = {"name": f"{component}-{node}", "namespace": "kube-system"}
            self.put_pod({"metadata": metadata, "status": READY}, node)

    def put_slice(self, namespace: str, service: str, body: JsonObject) -> None:
        """Store an EndpointSlice of a Service."""
        number = len(self.objects[SLICES.format(namespace)])
        labels = {"kubernetes.io/service-name": service}
        metadata = {"name": f"{service}-{number}", "labels": labels}
        self.put(SLICES.format(namespace), {**body, "metadata": metadata})

    def changed(self, obj: JsonObject) -> JsonObject:
        """Give a stored object its next resourceVersion."""
        self._changes += 1
        obj["metadata"]["resourceVersion"] = str(self._changes)
        return obj

    @property
    def nodes_by_name(self) -> dict[str, JsonObject]:
        return self.objects[NODES_PATH]

    @property
    def stored(self) -> JsonObject:
        """The only Node."""
        [obj] = self.nodes_by_name.values()
        return obj

    @stored.setter
    def stored(self, obj: JsonObject) -> None:
        self.nodes_by_name.clear()
        self.put(NODES_PATH, obj)

    @property
    def lines(self) -> dict[str, str]:
        """The lines of the ownership records with labels or taints."""
        stored = self.objects[CONFIG_MAPS.format(NAMESPACE)]
        lines = {name: entry["data"][KEY] for name, entry in stored.items()}
        return {name: line for name, line in lines.items() if line != EMPTY_RECORD}

    @lines.setter
    def lines(self, lines: Mapping[str, str]) -> None:
        for name, line in lines.items():
            body = {"metadata": {"name": name}, "data": {KEY: line}}
            self.put(CONFIG_MAPS.format(NAMESPACE), self.changed(body))

    @property
    def shared_lines(self) -> dict[str, str]:
        """The lines in the ConfigMap of the first release."""
        namespace, name = LEGACY_CONFIG_MAP
        return self.objects[CONFIG_MAPS.format(namespace)].get(name, {}).get("data") or {}

    @shared_lines.setter
    def shared_lines(self, lines: Mapping[str, str]) -> None:
        namespace, name = LEGACY_CONFIG_MAP
        body = {"metadata": {"name": name}, "data": dict(lines)}
        self.put(CONFIG_MAPS.format(namespace), self.changed(body))

    @property
    def coredns(self) -> JsonObject:
        """The Deployment of CoreDNS."""
        return self.objects[DEPLOYMENTS.format("kube-system")]["coredns"]

    @coredns.setter
    def coredns(self, obj: JsonObject) -> None:
        self.put(DEPLOYMENTS.format("kube-system"), obj)

    @property
    def lists(self) -> int:
        """The number of lists of Nodes."""
        return self.asked.count("*")

    @property
    def reads(self) -> int:
        """The number of reads of single Nodes."""
        return len(self.asked) - self.lists

    # The API server.

    def close_idle_connections(self) -> None:
        """There are no connections."""

    def read_server_time(self) -> float:
        return self.clock.now()

    def get_text(self, path: str) -> tuple[int, str]:
        assert path == "/readyz"
        return self.readyz

    def request_status(self, method, path, body, query=None, timeout=None):
        try:
            obj = self.request(method, path, body, query)
            return (404, "not obj") if obj is None else (201, "")
        except ConflictError as error:
            return 409, error.message

    def request(
        self,
        method: str,
        path: str,
        body: Any = None,
        query: Mapping[str, str] | None = None,
        content_type: str = "application/json",
    ) -> JsonObject | None:
        with self._lock:
            self.fail(f"{method} {path}")
            if self.clock.monotonic() < self.down_until:
                raise DOWN
            if self.pod_network.serves(path, body):
                obj = self.pod_network.request(method, path, body, query or {})
            elif method == "GET":
                if path.startswith(LEASES_PATH):
                    self._renew_leases()
                obj = self._listed(path, query or {}) if _is_collection(path) else self._read(path)
            elif (query or {}).get("dryRun"):
                obj = body
            else:
                self.meddle(self)
                obj = self._write(method, path, body, content_type)
                if obj is not None:
                    self.writes.append(_describe_write(method, path, content_type))
                    self.after()
            return _copy_json(obj)

    def _renew_leases(self) -> None:
        """Do what the kubelets of Ready Nodes do."""
        self._renewals += 1
        renewed = format_micro_time(self.clock.now() + self._renewals / 1_000_000)
        for name, node in self.nodes_by_name.items():
            conditions = (node.get("status") or {}).get("conditions") or ()
            if READY["conditions"][0] in conditions and name not in self.dead_kubelets:
                self.put_lease(name, renewed)

    def put_lease(self, name: str, renewed: str, stored: str = "") -> None:
        """Store a kubelet's last renewal. ``stored`` is the API server's time, if that differs."""
        spec = {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": renewed}
        entry = {"time": stored or renewed, "fieldsV1": {"f:spec": {"f:renewTime": {}}}}
        metadata = {"name": name, "namespace": "kube-node-lease", "managedFields": [entry]}
        self.put(LEASES_PATH, {"metadata": metadata, "spec": spec})

    def _listed(self, path: str, query: Mapping[str, str]) -> JsonObject:
        if path == NODES_PATH:
            self.asked.append("*")
        # The Pods or events of all namespaces are one collection, too.
        is_global = path in ("/api/v1/pods", "/api/v1/events")
        suffix = path.removeprefix("/api/v1") if is_global else path
        return {
            "items": [
                entry
                for collection, objects in self.objects.items()
                if collection.endswith(suffix)
                for entry in objects.values()
                if _matches(entry, query)
            ]
        }

    def _read(self, path: str) -> JsonObject | None:
        collection, _, name = path.rpartition("/")
        if collection == NODES_PATH:
            self.asked.append(name)
        obj = self.objects[collection].get(name)
        # The API server omits an empty mapping.
        if obj is not None and obj.get("data") == {}:
            del obj["data"]
        return obj

    def _write(self, method: str, path: str, body: Any, content_type: str) -> JsonObject | None:
        if path.endswith("/eviction"):
            return self._delete(path.removesuffix("/eviction"), body["deleteOptions"])
        if method == "POST":
            return self._create(path, body)
        if method == "DELETE":
            return self._delete(path, body or {})
        collection, _, name = path.rpartition("/")
        obj = self.objects[collection].get(name)
        if obj is None:
            return None
        before = copy.deepcopy(obj)
        if method == "PUT":
            _check_preconditions(obj, body["metadata"])
            obj = self.objects[collection][name] = copy.deepcopy(dict(body))
        elif content_type == MERGE_PATCH:
            _check_preconditions(obj, body.get("metadata") or {})
            merge(obj, copy.deepcopy(body))
        else:
            apply(obj, copy.deepcopy(body))
        # The API server keeps the resourceVersion if a write changes nothing.
        return obj if obj == before else self.changed(obj)

    def _create(self, collection: str, body: Mapping[str, Any]) -> JsonObject:
        created = copy.deepcopy(dict(body))
        if created["metadata"]["name"] in self.objects[collection]:
            raise ConflictError("AlreadyExists")
        created["metadata"]["uid"] = f"new-{self._changes}"
        self.put(collection, created)
        return self.changed(created)

    def _delete(self, path: str, options: Mapping[str, Any]) -> JsonObject | None:
        """Delete an object, or all objects of a collection."""
        collection, _, name = path.rpartition("/")
        if _is_collection(path):
            self.objects[path].clear()
            return {}
        obj = self.objects[collection].get(name)
        if obj is None:
            return None
        _check_preconditions(obj, options.get("preconditions") or {})
        return self.objects[collection].pop(name)


def down(times: int) -> Callable[..., None]:
    """Return a function whose first calls fail as requests to an API server that is down."""
    left = iter(range(times))

    def fail(*request: str) -> None:
        if next(left, None) is not None:
            raise DOWN

    return fail


def _copy_json(value: Any) -> Any:
    """Return a deep copy of a response, several times faster than ``copy.deepcopy``."""
    if isinstance(value, dict):
        return {key: _copy_json(item) for key, item in value.items()}
    return [_copy_json(item) for item in value] if isinstance(value, list) else value


def _is_collection(path: str) -> bool:
    """Return whether a path names all objects of a kind, in one namespace or without any."""
    _, root, *rest = path.split("/")
    rest = rest[1:] if root == "api" else rest[2:]
    if len(rest) > 2 and rest[0] == "namespaces":
        rest = rest[2:]
    return len(rest) == 1


def _describe_write(method: str, path: str, content_type: str) -> str:
    """Return the description of a write that tests compare with."""
    collection, _, name = path.rpartition("/")
    if name == "eviction":
        return f"evict {collection.rpartition('/')[2]}"
    if "/configmaps" in path:
        return "record"
    if path == NODES_PATH:
        return "create"
    if collection == NODES_PATH and method == "PATCH":
        return "metadata" if content_type == MERGE_PATCH else "taints"
    return f"delete {name}" if collection == NODES_PATH else f"{method} {path}"


def _check_preconditions(obj: Mapping[str, Any], preconditions: Mapping[str, Any]) -> None:
    """Raise ConflictError if the object has another UID or version than the preconditions."""
    for key in ("uid", "resourceVersion"):
        if preconditions.get(key) not in (None, obj["metadata"].get(key)):
            raise ConflictError(f"the {key} in the precondition differs")


def _matches(entry: Mapping[str, Any], query: Mapping[str, str]) -> bool:
    """Return whether an object matches the selectors of a list."""
    selector = query.get("labelSelector", "")
    if "," in selector and " in " not in selector:
        return all(
            _matches(entry, {**query, "labelSelector": each}) for each in selector.split(",")
        )
    labels = entry["metadata"].get("labels") or {}
    label, is_set, values = selector.partition(" in ")
    if label.startswith("!"):
        return label[1:] not in labels
    if is_set and labels.get(label) not in values.strip("()").split(","):
        return False
    label, _, wanted = ("" if is_set else label).partition("=")
    if label and (label not in labels or (wanted and labels[label] != wanted)):
        return False
    field, _, wanted = query.get("fieldSelector", "").partition("=")
    value: Any = entry
    for key in field.split(".") if field else ():
        value = (value or {}).get(key)
    return not field or str("" if value is None else value).lower() == wanted.lower()


def apply(target: JsonObject, patch: Sequence[Mapping[str, Any]]) -> JsonObject:
    """Apply a JSON patch (RFC 6902, in part): a test for null passes if the value is absent."""
    changed = copy.deepcopy(target)
    for operation in patch:
        *parents, last = operation["path"].strip("/").split("/")
        place = changed
        for parent in parents:
            if parent not in place:
                raise ConflictError(f"there is no {parent}")
            place = place[parent]
        if operation["op"] == "test" and place.get(last) != operation["value"]:
            raise ConflictError(f"the test of {operation['path']} failed")
        if operation["op"] == "add":
            place[last] = operation["value"]
        if operation["op"] == "remove":
            del place[last]
    target.clear()
    target.update(changed)
    return target


def merge(target: JsonObject, patch: Mapping[str, Any]) -> None:
    """Apply a JSON merge patch (RFC 7396)."""
    for key, value in patch.items():
        if value is None:
            target.pop(key, None)
        elif isinstance(value, Mapping):
            merge(target.setdefault(key, {}), value)
        else:
            target[key] = value
