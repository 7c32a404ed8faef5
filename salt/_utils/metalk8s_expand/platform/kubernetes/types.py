"""The fields of Kubernetes objects that this project reads.

The objects stay the dictionaries that the API returned, so unknown fields survive a round trip.
These types only let mypy check the keys. The API omits empty fields, so every key is optional.
"""

from __future__ import annotations

from typing import Any, TypedDict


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
    resources: ResourceRequirements
    terminationGracePeriodSeconds: int
    tolerations: list[Toleration]
    volumes: list[PodVolume]


class ContainerStateDetails(TypedDict, total=False):
    exitCode: int
    message: str
    reason: str


class ContainerState(TypedDict, total=False):
    running: ContainerStateDetails
    terminated: ContainerStateDetails
    waiting: ContainerStateDetails


class ContainerStatus(TypedDict, total=False):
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
