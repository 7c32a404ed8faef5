"""Find out whether the objects still exist that a running Pod needed to start.

A kubelet only reads them when it starts a Pod, so nothing else shows that one has been deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import quote

from metalk8s_expand.platform.kubernetes.client import Kube, read_if_allowed
from metalk8s_expand.platform.kubernetes.objects import PodObject
from metalk8s_expand.platform.sanitize import sanitize

# The kind of object that each field of a volume or a variable refers to.
_KINDS = {
    **dict.fromkeys(("configMap", "configMapRef", "configMapKeyRef"), "ConfigMap"),
    **dict.fromkeys(("secret", "secretRef", "secretKeyRef"), "Secret"),
    "persistentVolumeClaim": "PersistentVolumeClaim",
}
# The keys of an object. False if it is deleted, and None if the master may not read it.
DataKeys = Collection[str] | bool | None


def read_keys(kube: Kube, namespace: str, kind: str, name: str) -> DataKeys:
    found = read_if_allowed(
        lambda: [kube.get(f"/api/v1/namespaces/{namespace}/{kind.lower()}s/{quote(name, '')}")]
    )
    if found is None:
        return None
    [obj] = found
    # A claim outlasts its deletion for as long as a Pod uses it.
    if obj is None or "deletionTimestamp" in obj["metadata"]:
        return False
    return {*(obj.get("data") or ()), *(obj.get("binaryData") or ())}


def explain_missing(pods: Sequence[PodObject], read: Callable[[str, str, str], DataKeys]) -> str:
    for pod in pods:
        for kind, reference in _list_references(pod["spec"]):
            name = reference.get("secretName") or reference.get("claimName") or reference["name"]
            keys = read(pod["metadata"]["namespace"], kind, name)
            if keys is False:
                return f"a new Pod needs the deleted {kind} {sanitize(name)}"
            wanted = {
                each["key"] for each in [reference, *reference.get("items", ())] if "key" in each
            }
            if isinstance(keys, set) and (missing := wanted - keys):
                return sanitize(f"a new Pod needs the deleted key {min(missing)} of {kind} {name}")
    return ""


def _list_references(spec: Mapping[str, Any]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    sources = list(spec.get("volumes") or ())
    sources += [
        each for volume in sources for each in volume.get("projected", {}).get("sources") or ()
    ]
    for container in [*spec.get("initContainers", ()), *spec.get("containers", ())]:
        sources += container.get("envFrom", ())
        sources += [variable.get("valueFrom", {}) for variable in container.get("env", ())]
    for source in sources:
        for key in source.keys() & _KINDS:
            if not source[key].get("optional"):
                yield _KINDS[key], source[key]
