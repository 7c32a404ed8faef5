"""What an eviction or a node's departure loses, and whether the operator has consented to it."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import cached_property
from typing import Any, TypedDict

from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads import drain_rules
from metalk8s_expand.cluster.workloads.blocked_pods import BlockedPod
from metalk8s_expand.cluster.workloads.drain_rules import Owner
from metalk8s_expand.cluster.workloads.placement import matches_any_term
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.kubernetes.objects import (
    ApiObject,
    JsonMapping,
    NodeObject,
    NodeSelector,
    NodeSelectorTerm,
    PodObject,
    PodVolume,
    get_annotations,
    get_name,
)
from metalk8s_expand.platform.messages import (
    Hint,
    Notice,
    Text,
    join_hints,
    load_hint,
    serialize_commands,
    to_notice,
)
from metalk8s_expand.platform.sanitize import sanitize

# Ends the name that gives up a workload's files, but still expects the workload to come back.
DATA_SUFFIX = ":data"
WILL_NOT_RETURN = "loses a Ready Pod"
# Whoever creates a Pod can write a comma or a glob into its owner's name, to widen the consent.
_UNSAFE_IN_NAME = re.compile(r"[^A-Za-z0-9._/-]")
# A CronJob appends the scheduled time to its name, in minutes since 1970. A date is smaller.
_EXECUTION_SUFFIX = re.compile(r"-(2[5-9]|[3-9][0-9])[0-9]{6}$")

# The node, the name, and what is lost.
LossKey = tuple[str, str, str]

# The exemptions are those of the Cluster Autoscaler.
SAFE_TO_EVICT = "cluster-autoscaler.kubernetes.io/safe-to-evict"
SAFE_VOLUMES = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"
# The emptyDirs that MetalK8s's add-ons fill again when they start. Grafana's ``storage`` is not one
# of them: it holds what users have made.
ADD_ON_SCRATCH = {
    "metalk8s-logging/loki": ("tmp", "sc-rules-volume"),
    "metalk8s-monitoring/alertmanager-prometheus-operator-alertmanager": ("config-out",),
    "metalk8s-monitoring/oauth2-proxy-alertmanager": ("secrets-volume",),
    "metalk8s-monitoring/oauth2-proxy-prometheus": ("secrets-volume",),
    "metalk8s-monitoring/prometheus-adapter": ("tmp",),
    "metalk8s-monitoring/prometheus-operator-grafana": (
        "tmp",
        "search",
        "sc-dashboard-volume",
        "sc-datasources-volume",
    ),
    "metalk8s-monitoring/prometheus-prometheus-operator-prometheus": ("config-out",),
}
INDEX_FAILURES = "batch.kubernetes.io/job-index-failure-count"
# The volumes whose content is in the API, in an image or on another machine. A claim and a host
# path have their own rules.
_LASTING_VOLUMES = {
    *("configMap", "downwardAPI", "image", "projected", "secret"),
    *("cephfs", "fc", "glusterfs", "iscsi", "nfs", "rbd", "portworxVolume", "vsphereVolume"),
    *("awsElasticBlockStore", "azureDisk", "azureFile", "cinder", "gcePersistentDisk"),
    *("hostPath", "persistentVolumeClaim"),
}
# A host path of one of these types holds no data.
_DATALESS_TYPES = ("Socket", "CharDevice")
# An evicted container ends on SIGKILL or on SIGTERM.
_EVICTION_EXIT_CODES = (137, 143)


class LossCode(StrEnum):
    """The values are those of a refusal in JSON output. A workload's row has its first one."""

    OPERATOR_VOLUME = "operator-volumes"
    LOCAL_VOLUME = "local-volumes"
    WORKLOAD = "workload-will-not-return"
    POD = "pods"
    CLUSTER = "cluster-needs-node"


class LossData(TypedDict):
    """A ``Loss``, as it appears in JSON output."""

    code: str
    node: str
    name: str
    subject: str
    what: str
    count: int
    detail: str
    commands: list[str]


@dataclass(frozen=True)
class Loss:
    code: LossCode
    node: str
    # The narrowest value of ``accept_loss`` that covers it.
    name: str
    # Who loses something.
    subject: str
    # Completes the sentence. An approval remembers it, so any passing state belongs in ``detail``.
    what: str
    detail: Text = ""
    # The NAMESPACE/NAME of its workload, or else of its claim.
    scope: str = ""
    # The flags that together accept it.
    flags: frozenset[str] = frozenset()
    # False if it has already happened, or if the workload's owner allows it.
    needs_consent: bool = True
    # Set if the drain can avoid it by waiting. It then refuses no plan.
    wait: BlockedPod | None = None
    # How many of its Pods suffer it.
    count: int = 1

    @property
    def key(self) -> LossKey:
        return self.node, self.name, self.what

    @property
    def ends_workload(self) -> bool:
        return self.code in (LossCode.OPERATOR_VOLUME, LossCode.LOCAL_VOLUME, LossCode.WORKLOAD)

    def as_dict(self) -> LossData:
        return {
            "code": str(self.code),
            "node": self.node,
            "name": self.name,
            "subject": self.subject,
            "what": self.what,
            "count": self.count,
            "detail": str(self.detail),
            "commands": serialize_commands(self.detail),
        }


def format_name(text: str) -> str:
    return _UNSAFE_IN_NAME.sub("_", text)


def format_scope(workload: Owner) -> str:
    """A consent has to outlast one execution of a CronJob, so it names that and not the Job."""
    name = _EXECUTION_SUFFIX.sub("", workload.name) if workload.kind == "Job" else workload.name
    return format_name(f"{workload.namespace}/{name}")


def merge(losses: Iterable[Loss]) -> list[Loss]:
    """Return one loss for each key, with the sum of the counts."""
    merged: dict[LossKey, Loss] = {}
    for loss in losses:
        first = merged.get(loss.key)
        merged[loss.key] = replace(first, count=first.count + loss.count) if first else loss
    return list(merged.values())


def build_loss(code: LossCode, node: str, workload: Owner, what: str, **fields: Any) -> Loss:
    scope = format_scope(workload)
    return replace(Loss(code, node, scope, str(workload), what, scope=scope), **fields)


@dataclass(frozen=True)
class Consent:
    """The losses that the arguments of one command accept."""

    # The value of ``accept_loss``.
    patterns: str | None = None
    # The names of the flags that are set.
    flags: frozenset[str] = frozenset()
    # The counts of the plan's losses, if the operator has approved one. No more is accepted then.
    approved: Mapping[LossKey, int] | None = None

    def covers(self, loss: Loss) -> bool:
        if not loss.needs_consent:
            return True
        if self.approved is not None and loss.count > self.approved.get(loss.key, 0):
            return False
        return self._names(loss)

    def select_accepted(self, losses: Iterable[Loss]) -> list[Loss]:
        return [loss for loss in losses if self.covers(loss)]

    def select_refused(self, losses: Iterable[Loss]) -> list[Loss]:
        return [loss for loss in losses if not loss.wait and not self.covers(loss)]

    def limit_to(self, planned: Iterable[Loss]) -> Consent:
        """Return the consent of a run with an approval, whose plan has these accepted losses."""
        return replace(self, approved={loss.key: loss.count for loss in merge(planned)})

    def widen(self, losses: Iterable[Loss]) -> str | None:
        """Return the narrowest value of ``accept_loss`` that also covers these losses."""
        missing = [loss for loss in losses if not self._names(loss)]
        scopes = {loss.scope for loss in missing if loss.name == loss.scope}
        names = [loss.scope if loss.scope in scopes else loss.name for loss in missing]
        return ",".join(dict.fromkeys(filter(None, [self.patterns, *names]))) or None

    def _names(self, loss: Loss) -> bool:
        if loss.flags and loss.flags <= self.flags:
            return True
        # A suggested command names each loss, so those patterns must not all be tried on each.
        named = self._patterns & {loss.name, loss.scope, loss.scope.partition("/")[0]}
        return any(_matches(loss, each) for each in (*named, *self._globs))

    @cached_property
    def _patterns(self) -> set[str]:
        return set((self.patterns or "").split(",")) - {""}

    @cached_property
    def _globs(self) -> list[str]:
        return [each for each in self._patterns if not set(each).isdisjoint("*?[")]


def _matches(loss: Loss, pattern: str) -> bool:
    """A glob for namespaces, such as ``*-dev``, must not match the workload ``prod/api-dev``."""
    scope, separator, _ = pattern.partition(":")
    is_in_scope = fnmatchcase(loss.scope if "/" in scope else loss.scope.partition("/")[0], scope)
    if not separator:
        return is_in_scope
    return fnmatchcase(loss.name, pattern) and (is_in_scope or not loss.name.endswith(DATA_SUFFIX))


def describe_losses(losses: Iterable[Loss]) -> list[Notice]:
    """Return one row for each workload, or whatever else loses something."""
    groups: dict[str, list[Loss]] = {}
    for loss in losses:
        groups.setdefault(loss.subject, []).append(loss)
    rows = []
    for subject, group in groups.items():
        # An operator reads one row for all nodes.
        totals = merge(replace(loss, node="") for loss in group)
        details = {
            each.what + f" ({each.count} times)" * (each.count > 1): each.detail for each in totals
        }
        plain = ", ".join(what for what in details if not details[what]).replace(", loses ", ", ")
        parts: list[Text] = [
            plain,
            *(Hint(what, ": ", detail) for what, detail in details.items() if detail),
        ]
        first = min(group, key=lambda loss: list(LossCode).index(loss.code))
        nodes = {loss.node for loss in group}
        node = nodes.pop() if len(nodes) == 1 else None
        rows.append(Notice(first.code, Hint(f"{subject} ", join_hints(parts)), node))
    return rows


def find_unapproved(
    losses: Iterable[Loss], approved: Iterable[Mapping[str, Any]], has_begun: bool
) -> list[Notice]:
    """Describe the losses that need consent, and that a stored plan does not list.

    The drains of a plan that ``has_begun`` may have moved Pods to its later nodes.
    """

    def build_key(node: str, name: str, what: str) -> LossKey:
        return ("" if has_begun else node), name, what

    left: dict[LossKey, float] = defaultdict(int)
    for each in approved:
        # A plan of 0.7.0 has no counts.
        left[build_key(each["node"], each["name"], each["what"])] += each.get("count", math.inf)
    new = []
    for loss in (each for each in losses if each.needs_consent):
        key = build_key(*loss.key)
        left[key] -= loss.count
        if left[key] < 0:
            new.append(loss)
    return [to_notice(Hint("a loss that it did not show: ", row)) for row in describe_losses(new)]


def load_loss(data: LossData) -> Loss:
    detail = load_hint(data["detail"], data["commands"])
    names = data["node"], data["name"], data["subject"], data["what"]
    return Loss(LossCode(data["code"]), *names, detail, count=data.get("count", 1))


class ClaimReference(TypedDict, total=False):
    namespace: str
    name: str


class VolumeNodeAffinity(TypedDict, total=False):
    required: NodeSelector


class PersistentVolumeSpec(TypedDict, total=False):
    claimRef: ClaimReference
    hostPath: dict[str, str]
    local: dict[str, str]
    nodeAffinity: VolumeNodeAffinity


class PersistentVolumeStatus(TypedDict, total=False):
    phase: str


class PersistentVolumeObject(ApiObject, total=False):
    """The fields of a PersistentVolume that a removal reads."""

    spec: PersistentVolumeSpec
    status: PersistentVolumeStatus


@dataclass(frozen=True)
class PinnedVolume:
    """A bound PersistentVolume whose node affinity matches only one node."""

    name: str
    # The namespace and name of its PersistentVolumeClaim.
    claim: tuple[str, str]


def is_on_local_disk(volume: PersistentVolumeObject) -> bool:
    """Return whether a PersistentVolume is a disk or directory of the node that mounts it."""
    spec = volume.get("spec") or {}
    return bool(spec.get("local") or spec.get("hostPath"))


def find_pinned(
    volumes: Iterable[PersistentVolumeObject], node: NodeObject, other_nodes: Collection[NodeObject]
) -> list[PinnedVolume]:
    """Return the bound volumes whose node affinity matches this Node and no other.

    The affinity decides, not the kind of volume: CSI drivers such as TopoLVM also use local disks.
    """
    pinned = []
    for volume in volumes:
        terms = get_affinity_terms(volume)
        if not _is_bound(volume) or not matches_any_term(node, terms):
            continue
        if not any(
            matches_any_term(other, terms) for other in other_nodes if not is_terminating(other)
        ):
            claim = volume["spec"]["claimRef"]
            namespace = claim.get("namespace", "")
            pinned.append(PinnedVolume(get_name(volume), (namespace, claim.get("name", ""))))
    return sorted(pinned, key=lambda volume: volume.name)


def infer_deleted_node(name: str, volumes: Iterable[PersistentVolumeObject]) -> NodeObject:
    """Rebuild a minimal object for a deleted Node, to match against the volumes' node affinity.

    Local storage drivers put the node's name in a driver-specific label, and select that label in a
    volume's affinity. The Node's labels are gone, so every affinity key whose values include
    ``name`` is assumed to have been one of its labels.
    """
    labels = {}
    for volume in volumes:
        for term in get_affinity_terms(volume):
            for requirement in term.get("matchExpressions") or ():
                if name in (requirement.get("values") or ()):
                    labels[requirement["key"]] = name
    return {"metadata": {"name": name, "labels": labels}}


def get_affinity_terms(volume: PersistentVolumeObject) -> list[NodeSelectorTerm]:
    affinity = (volume.get("spec") or {}).get("nodeAffinity") or {}
    return (affinity.get("required") or {}).get("nodeSelectorTerms") or []


def _is_bound(volume: PersistentVolumeObject) -> bool:
    # A volume keeps its claimRef after the claim has been deleted.
    is_released = (volume.get("status") or {}).get("phase") in ("Released", "Failed")
    return not is_released and bool((volume.get("spec") or {}).get("claimRef"))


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
    # The Pods that their DaemonSet deletes from a node that stays. No drain evicts them.
    daemons: Sequence[PodObject] = ()
    # Whether it only reboots, so that a Pod can wait for it.
    returns: bool = False

    @property
    def name(self) -> str:
        return get_name(self.node)


def is_at_risk(pod: PodObject) -> bool:
    """Return whether a Pod still has anything to lose."""
    is_ours = pod["metadata"]["namespace"] == drain_rules.POD_TEST_NAMESPACE
    return not (is_ours or is_terminating(pod) or drain_rules.has_finished(pod))


def is_safe_to_evict(pod: PodObject) -> bool:
    return get_annotations(pod).get(SAFE_TO_EVICT) == "true"


def ends_by_itself(pod: PodObject) -> bool:
    return pod["spec"].get("restartPolicy", "Always") != "Always"


def may_not_be_replaced(pod: PodObject) -> bool:
    """Any controller but a Job may take the end of its Pod for the end of its work."""
    is_job = drain_rules.get_workload(pod).is_job
    return ends_by_itself(pod) and not is_job and drain_rules.find_controller(pod) is not None


def find_pod_losses(node: str, pod: PodObject, keeps_host: bool = False) -> Iterator[Loss]:
    """Yield the losses that the Pod's own manifest shows.

    With ``keeps_host``, its replacement can only run on the same host.
    """
    if is_safe_to_evict(pod):
        return
    workload = drain_rules.get_workload(pod)
    if drain_rules.find_controller(pod) is None:
        flags = frozenset({"delete_bare_pods"})
        yield build_loss(LossCode.POD, node, workload, "has no controller", flags=flags)
    name = format_scope(workload) + DATA_SUFFIX
    safe = {each.strip() for each in get_annotations(pod).get(SAFE_VOLUMES, "").split(",")}
    safe.update(ADD_ON_SCRATCH.get(format_scope(workload), ()))
    for volume in pod["spec"].get("volumes") or ():
        if volume["name"] in safe:
            continue
        if kind := _find_perishable_kind(volume):
            what = f"loses {sanitize(kind)} {volume['name']}"
            flags = frozenset({"delete_emptydir_data"} if kind == "emptyDir" else ())
            yield build_loss(LossCode.POD, node, workload, what, name=name, flags=flags)
        elif writes_to_host(pod, volume) and not keeps_host:
            what = f"loses hostPath {sanitize(volume['hostPath']['path'])}"
            yield build_loss(LossCode.POD, node, workload, what, name=name)


def _find_perishable_kind(volume: Mapping[str, Any]) -> str | None:
    for kind in volume.keys() - {"name", *_LASTING_VOLUMES}:
        if volume[kind].get("medium") != "Memory" and not volume[kind].get("readOnly"):
            return kind
    return None


def writes_to_host(pod: PodObject, volume: PodVolume) -> bool:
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
