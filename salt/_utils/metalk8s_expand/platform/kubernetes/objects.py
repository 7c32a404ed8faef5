"""The fields of Kubernetes objects, the functions that read them, and the components' ports.

The objects stay the dictionaries that the API returned, so unknown fields survive a round trip.
These types only let mypy check the keys. The API omits empty fields, so every key is optional.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timezone
from typing import Any, TypedDict

JsonMapping = Mapping[str, Any]

FIELD_MANAGER = "metalk8s-expand"
SYSTEM_NAMESPACE = "kube-system"
# The Lease of the lock.
LEASE_NAMESPACE = SYSTEM_NAMESPACE
LEASE_NAME = "metalk8s-expand"

API_PORT = 6443
KUBELET_PORT = 10250
KUBE_PROXY_PORT = 10256


class OwnerReference(TypedDict, total=False):
    apiVersion: str
    kind: str
    name: str
    uid: str
    controller: bool


class ManagedFieldsEntry(TypedDict, total=False):
    manager: str | None
    time: str | None
    fieldsV1: dict[str, Any]


class ObjectMeta(TypedDict, total=False):
    name: str
    generateName: str
    namespace: str
    uid: str
    resourceVersion: str
    creationTimestamp: str
    deletionTimestamp: str
    deletionGracePeriodSeconds: int
    labels: dict[str, str]
    annotations: dict[str, str]
    finalizers: list[str]
    ownerReferences: list[OwnerReference]
    managedFields: list[ManagedFieldsEntry]


class ApiObject(TypedDict, total=False):
    """An object of any kind."""

    apiVersion: str
    kind: str
    metadata: ObjectMeta


class Condition(TypedDict, total=False):
    type: str
    status: str
    reason: str
    message: str
    lastTransitionTime: str


class TaintData(TypedDict, total=False):
    key: str
    value: str
    effect: str


class NodeAddress(TypedDict, total=False):
    type: str
    address: str


class NodeSystemInfo(TypedDict, total=False):
    architecture: str
    kubeletVersion: str
    machineID: str
    systemUUID: str


class NodeObjectSpec(TypedDict, total=False):
    podCIDR: str
    taints: list[TaintData]
    unschedulable: bool


class NodeStatus(TypedDict, total=False):
    addresses: list[NodeAddress]
    allocatable: dict[str, str]
    conditions: list[Condition]
    images: list[object]
    nodeInfo: NodeSystemInfo


class NodeObject(ApiObject, total=False):
    """A Node as the API returns it, unlike ``NodeSpec``, which is a node's entry in the pillar."""

    spec: NodeObjectSpec
    status: NodeStatus


class NodeSelectorRequirement(TypedDict, total=False):
    key: str
    operator: str
    values: list[str]


class NodeSelectorTerm(TypedDict, total=False):
    matchExpressions: list[NodeSelectorRequirement]
    matchFields: list[NodeSelectorRequirement]


class NodeSelector(TypedDict, total=False):
    nodeSelectorTerms: list[NodeSelectorTerm]


class NodeAffinity(TypedDict, total=False):
    requiredDuringSchedulingIgnoredDuringExecution: NodeSelector


class LabelSelector(TypedDict, total=False):
    matchLabels: dict[str, str]
    matchExpressions: list[NodeSelectorRequirement]


class PodAffinityTerm(TypedDict, total=False):
    labelSelector: LabelSelector
    namespaces: list[str]
    namespaceSelector: LabelSelector
    topologyKey: str


class PodAffinity(TypedDict, total=False):
    requiredDuringSchedulingIgnoredDuringExecution: list[PodAffinityTerm]


class Affinity(TypedDict, total=False):
    nodeAffinity: NodeAffinity
    podAntiAffinity: PodAffinity


class Toleration(TypedDict, total=False):
    key: str
    operator: str
    value: str
    effect: str
    tolerationSeconds: int


class ClaimVolumeSource(TypedDict, total=False):
    claimName: str


class PodVolume(TypedDict, total=False):
    name: str
    emptyDir: dict[str, object]
    ephemeral: dict[str, object]
    hostPath: dict[str, str]
    persistentVolumeClaim: ClaimVolumeSource


class ResourceRequirements(TypedDict, total=False):
    limits: dict[str, str]
    requests: dict[str, str]


class ContainerPort(TypedDict, total=False):
    hostIP: str
    hostPort: int
    protocol: str


class VolumeMount(TypedDict, total=False):
    name: str
    readOnly: bool


class Container(TypedDict, total=False):
    name: str
    image: str
    command: list[str]
    args: list[str]
    lifecycle: dict[str, object]
    ports: list[ContainerPort]
    resources: ResourceRequirements
    restartPolicy: str
    volumeMounts: list[VolumeMount]


class PodSpec(TypedDict, total=False):
    affinity: Affinity
    containers: list[Container]
    initContainers: list[Container]
    nodeName: str
    nodeSelector: dict[str, str]
    overhead: dict[str, str]
    preemptionPolicy: str
    priority: int
    restartPolicy: str
    resources: ResourceRequirements
    terminationGracePeriodSeconds: int
    tolerations: list[Toleration]
    volumes: list[PodVolume]


class ContainerStateDetails(TypedDict, total=False):
    exitCode: int
    finishedAt: str
    message: str
    reason: str
    startedAt: str


class ContainerState(TypedDict, total=False):
    running: ContainerStateDetails
    terminated: ContainerStateDetails
    waiting: ContainerStateDetails


class ContainerStatus(TypedDict, total=False):
    containerID: str
    name: str
    ready: bool
    restartCount: int
    state: ContainerState
    lastState: ContainerState


class PodStatus(TypedDict, total=False):
    conditions: list[Condition]
    containerStatuses: list[ContainerStatus]
    initContainerStatuses: list[ContainerStatus]
    message: str
    nominatedNodeName: str
    phase: str
    reason: str


class PodObject(ApiObject, total=False):
    spec: PodSpec
    status: PodStatus


class PodTemplate(TypedDict, total=False):
    metadata: ObjectMeta
    spec: PodSpec


class DaemonSetSpec(TypedDict, total=False):
    template: PodTemplate


class DaemonSetStatus(TypedDict, total=False):
    currentNumberScheduled: int


class DaemonSetObject(ApiObject, total=False):
    spec: DaemonSetSpec
    status: DaemonSetStatus


def get_name(obj: ApiObject | JsonMapping) -> str:
    return str(get_metadata(obj).get("name", ""))


def get_uid(obj: ApiObject | JsonMapping) -> str:
    return str(get_metadata(obj).get("uid") or "")


def get_labels(obj: ApiObject | JsonMapping) -> Mapping[str, str]:
    return get_metadata(obj).get("labels") or {}


def get_annotations(obj: ApiObject | JsonMapping) -> Mapping[str, str]:
    return get_metadata(obj).get("annotations") or {}


def get_taints(node_obj: NodeObject) -> Sequence[TaintData]:
    return (node_obj.get("spec") or {}).get("taints") or ()


def get_metadata(obj: ApiObject | JsonMapping) -> ObjectMeta:
    return obj.get("metadata") or {}


def is_cordon_manager(entry: ManagedFieldsEntry) -> bool:
    fields = entry.get("fieldsV1") or {}
    return "f:unschedulable" in (fields.get("f:spec") or {})


def format_micro_time(now: float) -> str:
    """Format a Unix time as a Kubernetes MicroTime, such as ``2024-05-01T12:00:00.000000Z``."""
    return datetime.fromtimestamp(now, timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def parse_timestamp(text: str) -> float:
    """Convert a Kubernetes timestamp to a Unix time. Raises ValueError if it is malformed."""
    # Python 3.10 does not accept the suffix Z.
    return datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp()


def parse_resources(quantities: Mapping[str, str] | None) -> Counter[str]:
    """Convert each quantity to thousandths. Skip malformed ones."""
    # Importing the package is slow, and most commands do not get here.
    from kubernetes.utils import parse_quantity

    resources: Counter[str] = Counter()
    for name, text in (quantities or {}).items():
        with suppress(ValueError, ArithmeticError):
            # As a Decimal, a huge exponent would take very long to round.
            resources[name] = round(float(parse_quantity(text)) * 1000)
    return resources
