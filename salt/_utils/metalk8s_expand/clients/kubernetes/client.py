"""The Kubernetes API calls that this project makes, by kind of object."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar, cast

from metalk8s_expand.clients.kubernetes.api import FORBIDDEN, JsonObject, KubeApi
from metalk8s_expand.clients.kubernetes.types import (
    DaemonSetObject,
    NodeObject,
    PodObject,
)
from metalk8s_expand.documentation import locate_document
from metalk8s_expand.errors import ConflictError, UnreachableError

Result = TypeVar("Result")


NODES = "/api/v1/nodes"


class Kube(KubeApi):
    """Client of one API server; a missing object is None."""

    # The Nodes of the block of ``one_list`` by selector; None outside of it.
    _listed_nodes: dict[str, list[NodeObject]] | None = None

    @contextmanager
    def one_list(self) -> Iterator[None]:
        """Request each list of Nodes once in this block, which changes no Node and waits for none.

        The API server looks at all Nodes also for a list with a selector, and a cluster may have
        thousands. The parts of a decision see the same ones.
        """
        outer = self._listed_nodes
        self._listed_nodes = {} if outer is None else outer
        try:
            yield
        finally:
            self._listed_nodes = outer

    def nodes(self, selector: str = "") -> list[NodeObject]:
        """Return all Nodes, or those that match a label selector, reduced as by ``node``."""
        known = {} if self._listed_nodes is None else self._listed_nodes
        if selector not in known:
            query = {"labelSelector": selector} if selector else None
            known[selector] = cast("list[NodeObject]", self.listed(NODES, query, _slim))
        return list(known[selector])

    def cordoned_nodes(self) -> list[NodeObject]:
        """Return the cordoned Nodes, reduced as by ``node``, with the manager of each cordon."""
        nodes = self.listed(NODES, {"fieldSelector": "spec.unschedulable=true"}, _slim)
        return cast("list[NodeObject]", nodes)

    def node(self, name: str) -> NodeObject | None:
        """Return one Node without its images and field managers, except the manager that cordoned
        it.
        """
        node_obj = self.get(f"{NODES}/{name}")
        if node_obj is not None:
            _slim(node_obj)
        return cast("NodeObject | None", node_obj)

    def create_node(self, manifest: Mapping[str, Any]) -> NodeObject:
        return cast(NodeObject, self.create(NODES, manifest))

    def merge_patch_node(self, name: str, patch: Mapping[str, Any]) -> NodeObject | None:
        return cast("NodeObject | None", self.merge_patch(f"{NODES}/{name}", patch))

    def json_patch_node(self, name: str, patch: Sequence[Mapping[str, Any]]) -> NodeObject | None:
        """Apply a JSON Patch and return the Node; a failed ``test`` raises ConflictError."""
        return cast("NodeObject | None", self.json_patch(f"{NODES}/{name}", patch))

    def delete_node(self, name: str, uid: str, version: str = "") -> bool:
        """Delete the Node with this UID and return whether it existed.

        ``version`` restricts the deletion to that resourceVersion. Raises ConflictError when
        another Node now has the name, or when the Node was changed since.
        """
        body = {"preconditions": {"uid": uid, **({"resourceVersion": version} if version else {})}}
        return self.request("DELETE", f"{NODES}/{name}", body) is not None

    def pods(self, namespace: str, query: Mapping[str, str] | None = None) -> list[PodObject]:
        """Return the Pods of one namespace, without what their containers are made of."""

        def slim(pod: JsonObject) -> None:
            # A fleet has thousands of Pods.
            (pod.get("metadata") or {}).pop("managedFields", None)
            for part in ("containers", "initContainers", "volumes"):
                (pod.get("spec") or {}).pop(part, None)

        pods = self.listed(f"/api/v1/namespaces/{namespace}/pods", query, slim)
        return cast("list[PodObject]", pods)

    def pods_of(self, node: str) -> list[PodObject]:
        """Return the Pods of kube-system that are bound to one Node."""
        return self.pods("kube-system", {"fieldSelector": f"spec.nodeName={node}"})

    def pod(self, namespace: str, name: str) -> PodObject | None:
        return cast("PodObject | None", self.get(f"/api/v1/namespaces/{namespace}/pods/{name}"))

    def daemon_sets(self, namespace: str) -> list[DaemonSetObject]:
        path = f"/apis/apps/v1/namespaces/{namespace}/daemonsets"
        return cast("list[DaemonSetObject]", self.listed(path, None, drop_managed_fields))

    def config_map(self, namespace: str, name: str) -> JsonObject | None:
        return self.get(f"{_config_maps(namespace)}/{name}")

    def config_maps(self, namespace: str) -> list[JsonObject]:
        return self.listed(_config_maps(namespace))

    def create_config_map(self, namespace: str, manifest: Mapping[str, Any]) -> JsonObject:
        return self.create(_config_maps(namespace), manifest)

    def json_patch_config_map(
        self, namespace: str, name: str, patch: Sequence[Mapping[str, Any]]
    ) -> JsonObject | None:
        return self.json_patch(f"{_config_maps(namespace)}/{name}", patch)

    def replace_config_map(
        self, namespace: str, name: str, manifest: Mapping[str, Any]
    ) -> JsonObject | None:
        """Replace a ConfigMap and return it.

        Raises ConflictError when the stored version is not the one that ``manifest`` names.
        """
        return self.request("PUT", f"{_config_maps(namespace)}/{name}", manifest)

    def delete_config_map(self, namespace: str, name: str) -> bool:
        """Delete a ConfigMap and return whether it existed."""
        return self.request("DELETE", f"{_config_maps(namespace)}/{name}") is not None

    def deployment(self, namespace: str, name: str) -> JsonObject | None:
        return self.get(f"/apis/apps/v1/namespaces/{namespace}/deployments/{name}")

    def namespace(self, name: str) -> JsonObject | None:
        return self.get(f"/api/v1/namespaces/{name}")

    def kubernetes_endpoints(self) -> list[JsonObject]:
        """Return the EndpointSlices of the ``kubernetes`` Service."""
        query = {"labelSelector": "kubernetes.io/service-name=kubernetes"}
        return self.listed("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", query)


def store_config_map(
    kube: Kube,
    namespace: str,
    name: str,
    data: Mapping[str, str],
    before: Mapping[str, Any] | None,
) -> JsonObject:
    """Create a ConfigMap, or replace the version in ``before``, and return it as stored.

    Raises ConflictError when the stored version is no longer the one in ``before``.
    """
    body: JsonObject = {"metadata": {"name": name, "namespace": namespace}, "data": dict(data)}
    if before is None:
        return kube.create_config_map(namespace, body)
    body["metadata"]["resourceVersion"] = before["metadata"]["resourceVersion"]
    stored = kube.replace_config_map(namespace, name, body)
    if stored is None:
        raise ConflictError(f"ConfigMap {namespace}/{name} was deleted at the same time")
    return stored


def drop_managed_fields(item: JsonObject) -> None:
    """Remove the field managers of a listed object, which are often most of its size."""
    item["metadata"].pop("managedFields", None)


def _config_maps(namespace: str) -> str:
    return f"/api/v1/namespaces/{namespace}/configmaps"


def _slim(node: JsonObject) -> None:
    """Remove the large parts of a Node that no caller reads; keep the manager that cordoned it."""
    (node.get("status") or {}).pop("images", None)
    metadata = node.get("metadata") or {}
    managers = metadata.pop("managedFields", None) or ()
    if (node.get("spec") or {}).get("unschedulable"):
        metadata["managedFields"] = [
            {
                "manager": entry.get("manager"),
                "time": entry.get("time"),
                "fieldsV1": {"f:spec": {"f:unschedulable": {}}},
            }
            for entry in managers
            if "f:unschedulable" in ((entry.get("fieldsV1") or {}).get("f:spec") or {})
        ]


def explain_forbidden(what: str, ask: Callable[[], Result]) -> Result:
    """Return the answer; say what the master may not do if the API server refuses the request."""
    try:
        return ask()
    except UnreachableError as error:
        if error.cause != FORBIDDEN:
            raise
        raise UnreachableError(
            f"the master may not {what}: {error.message}",
            cause=error.cause,
            hint=(
                f"kubectl apply -f {locate_document('expand-rbac.yaml.j2')}, of this version; on a"
                " master without MetalK8s: salt BOOTSTRAP state.apply metalk8s.roles.addons"
            ),
        ) from error
