"""Ask the API server whether it would admit the replacements of evicted Pods.

A dry run passes through every quota, policy and webhook, so none of them is modeled here.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence

from metalk8s_expand.cluster.nodes.drain_rules import Owner, find_controller
from metalk8s_expand.cluster.workloads import owners
from metalk8s_expand.cluster.workloads.placement import sum_resources
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.dry_run import find_rejection
from metalk8s_expand.platform.kubernetes.metadata import get_annotations, get_labels, get_name
from metalk8s_expand.platform.kubernetes.quantities import parse_resources
from metalk8s_expand.platform.kubernetes.types import PodObject

QUOTA_MARKER = "exceeded quota"
_QUOTA_AMOUNTS = re.compile(r"requested: (\S+), used: (\S+), limited: (\S+)")


def predict_rejections(
    kube: Kube, groups: Mapping[Owner, Sequence[PodObject]], clock: Clock
) -> dict[Owner, str]:
    """Return why each of these workloads would get no new Pod, if that is certain."""

    def predict(owner: Owner) -> str:
        reason = _try_replacement(kube, owner, groups[owner][0])
        if not reason or (QUOTA_MARKER in reason and _frees_enough(reason, groups[owner])):
            return ""
        return f"the API rejects its new Pods: {reason}"

    reasons = owners.request_each(predict, groups, clock)
    return {owner: reason for owner, reason in reasons.items() if reason}


def _try_replacement(kube: Kube, owner: Owner, pod: PodObject) -> str | None:
    """Return why the API rejects a new Pod of this owner: "" if it does not, None if unknown.

    The Pod is built from the owner's template. A running Pod has what admission once added to it.
    """
    # The template of a custom resource need not be a complete Pod.
    if owner.is_custom:
        return None
    # In a rollout, a Pod is replaced by its own ReplicaSet, and not from the newest template.
    controller = find_controller(pod) or {}
    obj = owners.read_owner(kube, owner._replace(kind=controller["kind"], name=controller["name"]))
    template = owners.get_template(obj)
    if not (spec := template.get("spec")):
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
