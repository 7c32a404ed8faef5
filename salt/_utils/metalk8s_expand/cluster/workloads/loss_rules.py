"""Decide what the eviction of a Pod loses."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from metalk8s_expand.cluster.nodes import drain_rules
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads.losses import (
    DATA_SUFFIX,
    Loss,
    LossCode,
    build_loss,
    format_scope,
)
from metalk8s_expand.cluster.workloads.volumes import PinnedVolume
from metalk8s_expand.platform.kubernetes.objects import (
    JsonMapping,
    NodeObject,
    PodObject,
    PodVolume,
    get_annotations,
    get_name,
)
from metalk8s_expand.platform.sanitize import sanitize

# The exemptions are those of the Cluster Autoscaler.
SAFE_TO_EVICT = "cluster-autoscaler.kubernetes.io/safe-to-evict"
SAFE_VOLUMES = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"
INDEX_FAILURES = "batch.kubernetes.io/job-index-failure-count"
# A host path of one of these types holds no data.
_DATALESS_TYPES = ("Socket", "CharDevice")
# An evicted container ends on SIGKILL or on SIGTERM.
_EVICTION_EXIT_CODES = (137, 143)


@dataclass(frozen=True)
class Departure:
    """The Pods that leave one node, and the volumes that leave the cluster with it."""

    node: NodeObject
    pods: Sequence[PodObject]
    # Its PersistentVolumes that no remaining node can serve, whether or not a Pod uses them.
    pinned_volumes: Sequence[PinnedVolume] = ()
    # The Volumes of MetalK8s's storage operator. Their PersistentVolumes have the same names.
    managed_volumes: Collection[str] = ()
    # Whether its host is gone. The Pods are then lost already, whatever the operator decides.
    is_dead: bool = False

    @property
    def name(self) -> str:
        return get_name(self.node)


def is_at_risk(pod: PodObject) -> bool:
    """Return whether a Pod still has anything to lose."""
    is_ours = pod["metadata"]["namespace"] == drain_rules.POD_TEST_NAMESPACE
    return not (is_ours or is_terminating(pod) or drain_rules.has_finished(pod))


def is_safe_to_evict(pod: PodObject) -> bool:
    return get_annotations(pod).get(SAFE_TO_EVICT) == "true"


def find_pod_losses(node: str, pod: PodObject) -> Iterator[Loss]:
    """Yield the losses that the Pod's own manifest shows."""
    if is_safe_to_evict(pod):
        return
    workload = drain_rules.get_workload(pod)
    if drain_rules.find_controller(pod) is None:
        flags = frozenset({"delete_bare_pods"})
        yield build_loss(LossCode.POD, node, workload, "has no controller", flags=flags)
    name = format_scope(workload) + DATA_SUFFIX
    safe = {each.strip() for each in get_annotations(pod).get(SAFE_VOLUMES, "").split(",")}
    for volume in pod["spec"].get("volumes") or ():
        empty_dir = volume.get("emptyDir")
        if volume["name"] in safe:
            continue
        if empty_dir is not None and empty_dir.get("medium") != "Memory":
            what, flags = f"loses emptyDir {volume['name']}", frozenset({"delete_emptydir_data"})
            yield build_loss(LossCode.POD, node, workload, what, name=name, flags=flags)
        elif _writes_to_host(pod, volume):
            what = f"loses hostPath {sanitize(volume['hostPath']['path'])}"
            yield build_loss(LossCode.POD, node, workload, what, name=name)


def _writes_to_host(pod: PodObject, volume: PodVolume) -> bool:
    if "hostPath" not in volume or volume["hostPath"].get("type") in _DATALESS_TYPES:
        return False
    spec = pod["spec"]
    return any(
        mount["name"] == volume["name"] and not mount.get("readOnly")
        for container in [*spec.get("initContainers", ()), *spec.get("containers", ())]
        for mount in container.get("volumeMounts") or ()
    )


def fails_job(job: JsonMapping, pods: Sequence[PodObject], evicted_count: int = 0) -> bool:
    """Return whether evicting these Pods of a Job, after so many others, fails it or an index."""
    spec = job.get("spec") or {}
    actions = _list_policy_actions(spec)
    if actions - {"Count", "Ignore"}:
        return True
    if "Count" not in actions:
        return False
    failures = [int(get_annotations(pod).get(INDEX_FAILURES, "0")) for pod in pods]
    if "backoffLimitPerIndex" in spec and max(failures) >= spec["backoffLimitPerIndex"]:
        return True
    failed = (job.get("status") or {}).get("failed", 0) + evicted_count + len(pods)
    return "backoffLimit" in spec and failed > spec["backoffLimit"]


def _list_policy_actions(spec: JsonMapping) -> set[str]:
    """Return what the Job's ``podFailurePolicy`` may do about an evicted Pod."""
    rules = (spec.get("podFailurePolicy") or {}).get("rules") or ()
    return {
        next((rule["action"] for rule in rules if _matches_eviction(rule, code)), "Count")
        for code in _EVICTION_EXIT_CODES
    }


def _matches_eviction(rule: JsonMapping, exit_code: int) -> bool:
    if requirement := rule.get("onExitCodes"):
        return (exit_code in requirement["values"]) is (requirement["operator"] == "In")
    return any(
        each["type"] == "DisruptionTarget" and each.get("status", "True") == "True"
        for each in rule.get("onPodConditions") or ()
    )
