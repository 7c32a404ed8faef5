"""Ask the API server whether it would admit the replacements of evicted Pods.

A dry run passes through every quota, policy and webhook, so none of them is modeled here.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence

from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads import owners
from metalk8s_expand.cluster.workloads.owners import Owner
from metalk8s_expand.cluster.workloads.placement import sum_resources
from metalk8s_expand.cluster.workloads.recovery_rules import REJECTED_CODE
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.dry_run import find_rejection
from metalk8s_expand.platform.kubernetes.metadata import get_annotations, get_labels, get_name
from metalk8s_expand.platform.kubernetes.quantities import parse_resources
from metalk8s_expand.platform.kubernetes.types import PodObject
from metalk8s_expand.platform.problems import Problem, label_with_node

QUOTA_MARKER = "exceeded quota"
_QUOTA_AMOUNTS = re.compile(r"requested: (\S+), used: (\S+), limited: (\S+)")


def predict_rejections(kube: Kube, pods: Iterable[PodObject], clock: Clock) -> list[Problem]:
    """Return a warning for each node and workload that would get no new Pod."""
    groups = owners.group_by_owner(pod for pod in pods if not is_terminating(pod))

    def predict(owner: Owner) -> str | None:
        obj = owners.read_owner(kube, owner)
        if owner.kind == "Job" and obj and _exhausts_retries(obj, len(groups[owner])):
            return f"{owner} will not come back, because the eviction exceeds its backoffLimit"
        reason = try_replacement(kube, owner, obj, groups[owner][0])
        if not reason or (QUOTA_MARKER in reason and _frees_enough(reason, groups[owner])):
            return None
        return f"{owner} will not come back, because the API rejects its new Pods: {reason}"

    messages = owners.request_each(predict, groups, clock)
    return [
        label_with_node(REJECTED_CODE, node, message)
        for owner, evicted in groups.items()
        if (message := messages.get(owner))
        for node in sorted({pod["spec"]["nodeName"] for pod in evicted})
    ]


def try_replacement(kube: Kube, owner: Owner, obj: JsonObject | None, pod: PodObject) -> str | None:
    """Return why the API rejects a new Pod of this owner: "" if it does not, None if unknown.

    The Pod is built from the owner's template. A running Pod has what admission once added to it.
    """
    template = owners.get_template(obj)
    # The template of a custom resource need not be a complete Pod.
    if owner.is_custom or not (spec := template.get("spec")):
        return None
    # A StatefulSet adds a volume for each of its claim templates.
    claims = set(map(get_name, owners.get_spec(obj).get("volumeClaimTemplates") or ()))
    volumes = [each for each in spec.get("volumes") or () if each["name"] not in claims]
    volumes += [each for each in pod["spec"].get("volumes") or () if each["name"] in claims]
    metadata = {
        "generateName": f"{owner.name}-",
        "labels": get_labels(template),
        "annotations": get_annotations(template),
        "ownerReferences": pod["metadata"]["ownerReferences"],
    }
    body = {"metadata": metadata, "spec": {**spec, "volumes": volumes}}
    return find_rejection(kube, "POST", f"/api/v1/namespaces/{owner.namespace}/pods", body)


def _exhausts_retries(job: JsonObject, count: int) -> bool:
    """Return whether a Job fails for good. Without a policy, an evicted Pod counts as failed."""
    spec = owners.get_spec(job)
    if "podFailurePolicy" in spec or "backoffLimit" not in spec:
        return False
    return bool((job.get("status") or {}).get("failed", 0) + count > spec["backoffLimit"])


def _frees_enough(message: str, evicted: Sequence[PodObject]) -> bool:
    """Return whether an exceeded quota has room once these Pods are gone. If in doubt, it has."""
    match = _QUOTA_AMOUNTS.search(message)
    if not match:
        return True
    requested, used, limited = (
        parse_resources(dict(each.partition("=")[::2] for each in amounts.split(",")))
        for amounts in match.groups()
    )
    freed = sum(map(_compute_usage, evicted), Counter[str]())
    return all(
        used[name] - freed[name] + len(evicted) * amount <= limited[name]
        for name, amount in requested.items()
    )


def _compute_usage(pod: PodObject) -> Counter[str]:
    """Return a Pod's share of a quota, under every name that a quota can have for it."""
    requests = sum_resources(pod, "requests")
    usage = requests + Counter({"count/pods": requests["pods"]})
    for kind, amounts in (("requests", requests), ("limits", sum_resources(pod, "limits"))):
        usage.update({f"{kind}.{name}": amount for name, amount in amounts.items()})
    return usage
