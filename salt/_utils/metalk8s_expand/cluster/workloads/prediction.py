"""Find out what would be lost if Pods left their nodes. Nothing is changed."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import NamedTuple, cast

from metalk8s_expand.cluster.nodes.cordon import describe_external_cordon
from metalk8s_expand.cluster.nodes.health import explain_failure
from metalk8s_expand.cluster.workloads import (
    drain_rules,
    loss_rules,
    owners,
    placement,
    recovery,
    replica_guard,
    requirements,
)
from metalk8s_expand.cluster.workloads.blocked_pods import BlockedPod, Cause
from metalk8s_expand.cluster.workloads.drain_rules import (
    Claim,
    Owner,
    find_controller,
    format_pod_name,
    get_workload,
)
from metalk8s_expand.cluster.workloads.loss_rules import (
    WILL_NOT_RETURN,
    Departure,
    Loss,
    LossCode,
    PersistentVolumeObject,
    build_loss,
    find_pinned,
    format_name,
    format_scope,
    is_on_local_disk,
)
from metalk8s_expand.cluster.workloads.placement import UnschedulablePod, sum_resources
from metalk8s_expand.cluster.workloads.readiness import was_up
from metalk8s_expand.cluster.workloads.recovery_rules import build_shortage_loss, load_disturbance
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.kubernetes.client import Kube, find_rejection
from metalk8s_expand.platform.kubernetes.objects import (
    NodeObject,
    PodObject,
    get_annotations,
    get_labels,
    get_name,
    parse_resources,
)
from metalk8s_expand.platform.messages import Command, Hint, Text, join_hints

PERSISTENT_VOLUMES = "/api/v1/persistentvolumes"

QUOTA_MARKER = "exceeded quota"
_QUOTA_AMOUNTS = re.compile(r"requested: (\S+), used: (\S+), limited: (\S+)")


class Prediction(NamedTuple):
    # By the name of the node.
    losses: dict[str, list[Loss]]
    unschedulable: Sequence[UnschedulablePod]
    # The Pods whose replacement can only run on the same node, and waits until that is back.
    staying: Sequence[PodObject]


def predict_losses(
    kube: Kube, departures: Sequence[Departure], nodes: Sequence[NodeObject], clock: Clock
) -> Prediction:
    """Return all that a plan can foresee. ``nodes`` are the Nodes as they will be afterwards."""
    pods = [pod for each in departures for pod in drain_rules.select_pods_to_evict(each.pods)]
    groups = drain_rules.group_by_owner(filter(loss_rules.is_at_risk, pods))
    losses = {}
    for departure in departures:
        own = drain_rules.group_by_owner(filter(loss_rules.is_at_risk, departure.pods))
        elsewhere = {owner: len(groups[owner]) - len(group) for owner, group in own.items()}
        losses[departure.name] = find_losses(kube, departure, lambda: nodes, elsewhere)
        losses[departure.name] += _find_earlier_losses(kube, departure, clock)
        for pod in departure.daemons:
            losses[departure.name] += loss_rules.find_pod_losses(
                departure.name, pod, keeps_host=True
            )

    explained = {loss.scope for each in losses.values() for loss in each if loss.ends_workload}
    read_owner = cache(partial(owners.read_owner, kube))
    returning = {each.name: each for each in departures if each.returns}
    reasons: dict[str, Text] = {
        format_pod_name(pod): "only this node can run it"
        for each in returning.values()
        for pod in _select_confined(kube, each.node, each.pods, nodes)
    }
    moving = [pod for pod in pods if format_pod_name(pod) not in reasons]
    placed = placement.predict_placement(moving, nodes, kube.list_cached_pods)
    reasons |= {each["pod"]: placement.CAUSES[each["cause"]] for each in placed.unschedulable}
    staying = []
    for pod in filter(drain_rules.will_be_replaced, pods):
        name, home = format_pod_name(pod), returning.get(pod["spec"]["nodeName"])
        if not home or name not in reasons or loss_rules.ends_by_itself(pod):
            continue
        if obstacle := _explain_no_return(pod, home.node):
            reasons[name] = Hint(reasons[name], ", and ", obstacle)
        else:
            del reasons[name]
            staying.append(pod)
    dead = {departure.name for departure in departures if departure.is_dead}
    alive = [pod for pod in pods if pod["spec"]["nodeName"] not in dead]
    lasting = [
        pod
        for pod in alive
        if format_pod_name(pod) in reasons or format_scope(get_workload(pod)) in explained
    ]
    for loss in replica_guard.predict_losses(kube, alive, staying + lasting, clock.now()):
        losses[loss.node].append(loss)
    rejections = _predict_rejections(kube, groups, clock)
    for pod, origin in [*((pod, pod) for pod in pods), *placed.victims]:
        node, workload = origin["spec"]["nodeName"], get_workload(pod)
        cause = "" if pod is origin else f"{get_workload(origin)} would preempt its Pod"
        found = list(loss_rules.find_pod_losses(node, pod)) if cause else []
        reason = rejections.get(workload) or reasons.get(format_pod_name(pod))
        # A workload that is down already, or has been deleted, has nothing to lose.
        is_new = was_up(pod, clock.now()) and format_scope(workload) not in explained
        if reason and is_new and read_owner(workload) is not None:
            found.append(
                build_loss(LossCode.WORKLOAD, node, workload, WILL_NOT_RETURN, detail=reason)
            )
        losses[node] += [
            replace(
                each,
                detail=join_hints([cause, each.detail], ", and "),
                needs_consent=node not in dead,
            )
            for each in found
        ]
    unique = {name: loss_rules.merge(losses[name]) for name in losses}
    return Prediction(unique, placed.unschedulable, staying)


def _select_confined(
    kube: Kube, node: NodeObject, pods: Sequence[PodObject], nodes: Sequence[NodeObject]
) -> list[PodObject]:
    """Return the Pods that their volumes or their selectors keep off all other nodes."""
    pods = list(filter(loss_rules.is_at_risk, drain_rules.select_pods_to_evict(pods)))
    others = [each for each in nodes if get_name(each) != get_name(node)]
    bound = _read_bound_volumes(kube, {each for pod in pods for each in _list_lasting_claims(pod)})
    pinned = {each.claim for each in find_pinned(bound.values(), node, others)}
    return [
        pod
        for pod in pods
        if pinned.intersection(_list_lasting_claims(pod))
        or not any(placement.selects_node(pod["spec"], other) for other in others)
    ]


def _list_lasting_claims(pod: PodObject) -> list[Claim]:
    """The claim of an ephemeral volume is deleted with its Pod."""
    claims = (each.get("persistentVolumeClaim") for each in pod["spec"].get("volumes") or ())
    return [(pod["metadata"]["namespace"], each["claimName"]) for each in claims if each]


def _explain_no_return(pod: PodObject, node: NodeObject) -> Text:
    """Return why the scheduler would not put a Pod back on its node after our uncordon."""
    if cordoned_by := describe_external_cordon(node):
        uncordon = Command(f"kubectl uncordon {get_name(node)}")
        return Hint(f"the cordon of {cordoned_by} stays, unless you first run: ", uncordon)
    taints = placement.list_blocking_taints(pod["spec"], node)
    # Kubernetes sets and removes its own taints with the Node's conditions.
    is_repelled = any(not taint["key"].startswith("node.kubernetes.io/") for taint in taints)
    if is_repelled or not placement.selects_node(pod["spec"], node):
        return "the node's labels or taints no longer admit it"
    return ""


def find_losses(
    kube: Kube,
    departure: Departure,
    list_nodes: Callable[[], Sequence[NodeObject]],
    other_evictions: Mapping[Owner, int] = {},
) -> list[Loss]:
    """Return the losses that happen with the eviction itself, which a drain must check again.

    ``other_evictions`` says how many Pods each workload loses on other nodes.
    """
    pods = list(filter(loss_rules.is_at_risk, drain_rules.select_pods_to_evict(departure.pods)))
    node = departure.name
    confined = set()
    if departure.returns:
        confined = set(
            map(format_pod_name, _select_confined(kube, departure.node, pods, list_nodes()))
        )
    losses = [
        loss
        for pod in pods
        for loss in loss_rules.find_pod_losses(node, pod, format_pod_name(pod) in confined)
    ]
    groups: dict[Owner, list[PodObject]] = {}
    for pod in pods:
        groups.setdefault(get_workload(pod), []).append(pod)
    unfinished = []
    for owner, group in groups.items():
        # A Pod that cannot run would never finish.
        may_finish = not all(map(explain_failure, group))
        if may_finish and _fails_job(kube, owner, group, other_evictions.get(owner, 0)):
            unfinished.append(_let_finish(node, group, "fails without a retry"))
        elif may_finish and loss_rules.may_not_be_replaced(group[0]):
            unfinished.append(_let_finish(node, group, "may not get another Pod"))
        elif may_finish and departure.returns and loss_rules.ends_by_itself(group[0]):
            unfinished.append(_let_finish(node, group, "is interrupted"))
        elif departure.returns and drain_rules.tolerates_cordon(group[0]):
            what = "tolerates the cordon, so it may be killed with the host, and start unchecked"
            is_safe = all(map(loss_rules.is_safe_to_evict, group))
            needs_consent = not is_safe or format_pod_name(group[0]) in confined
            losses.append(build_loss(LossCode.POD, node, owner, what, needs_consent=needs_consent))
    # A Pod that finishes loses no files, either.
    waits = {each.subject: each.wait for each in unfinished}
    losses = [*unfinished, *(replace(each, wait=waits.get(each.subject)) for each in losses)]
    if departure.is_dead:
        losses = [replace(loss, needs_consent=False) for loss in losses]
    moving = [pod for pod in pods if format_pod_name(pod) not in confined]
    return loss_rules.merge([*_find_volume_losses(kube, departure, moving, list_nodes), *losses])


def _fails_job(kube: Kube, owner: Owner, pods: Sequence[PodObject], evicted_count: int) -> bool:
    if not owner.is_job:
        return False
    return loss_rules.fails_job(owners.read_owner(kube, owner) or {}, pods, evicted_count)


def _let_finish(node: str, pods: Sequence[PodObject], what: str) -> Loss:
    """Return a loss that makes the drain wait for these Pods of one workload."""
    job = get_workload(pods[0])
    hint = f"let it finish, with a longer drain_timeout_s, or add accept_loss={format_scope(job)}"
    wait = BlockedPod(format_pod_name(pods[0]), Cause.JOB, f"if it is evicted, {job} {what}", hint)
    is_safe = all(map(loss_rules.is_safe_to_evict, pods))
    return build_loss(LossCode.WORKLOAD, node, job, what, needs_consent=not is_safe, wait=wait)


def _find_earlier_losses(kube: Kube, departure: Departure, clock: Clock) -> list[Loss]:
    """Return the workloads that an unfinished drain of this node has left short of Pods."""
    disturbance = None if departure.is_dead else load_disturbance(departure.node, departure.returns)
    if disturbance is None:
        return []
    # A Pod that is Ready by now is no loss yet, although the run will wait for it.
    awaited = {owner: each.without_wait() for owner, each in disturbance.awaited.items()}
    reasons = recovery.find_shortages(kube, awaited, clock, reads_events=True)
    return [build_shortage_loss(departure.name, *each) for each in reasons.items()]


def _find_volume_losses(
    kube: Kube,
    departure: Departure,
    pods: Sequence[PodObject],
    list_nodes: Callable[[], Sequence[NodeObject]],
) -> Iterator[Loss]:
    """Yield one loss for each disk, under a name that does not depend on who uses it."""
    users = {claim: get_workload(pod) for pod in pods for claim in drain_rules.list_claims(pod)}
    claims = {each.name: each.claim for each in departure.pinned_volumes}
    if bound := _read_bound_volumes(kube, users):
        others = [each for each in list_nodes() if get_name(each) != departure.name]
        pinned = find_pinned(bound.values(), departure.node, others)
        claims |= {each.name: each.claim for each in pinned}
        claims |= {get_name(each): claim for claim, each in bound.items() if is_on_local_disk(each)}
    list_users = cache(partial(_list_users, kube))
    for name in sorted({*claims, *departure.managed_volumes}):
        claim = claims.get(name)
        is_managed = name in departure.managed_volumes
        is_mounted = claim in users and not departure.is_dead
        flags = {"volumes": is_managed, "delete_local_volumes": is_mounted or not is_managed}
        subject, scope = "The storage operator", ""
        if claim:
            # A drain that is resumed has already evicted the Pod.
            unused = Owner(claim[0], "v1", "PersistentVolumeClaim", claim[1])
            user = users.get(claim) or list_users(claim[0]).get(claim, unused)
            subject, scope = str(user), format_scope(user)
        yield Loss(
            LossCode.OPERATOR_VOLUME if is_managed else LossCode.LOCAL_VOLUME,
            departure.name,
            f"volume:{format_name(name)}",
            subject,
            f"loses volume {name}",
            scope=scope,
            flags=frozenset(flag for flag, is_needed in flags.items() if is_needed),
        )


def _list_users(kube: Kube, namespace: str) -> dict[Claim, Owner]:
    path = f"/api/v1/namespaces/{namespace}/pods"
    pods = cast("list[PodObject]", kube.list_all(path, {"resourceVersion": "0"}))
    return {claim: get_workload(pod) for pod in pods for claim in drain_rules.list_claims(pod)}


def _read_bound_volumes(
    kube: Kube, claims: Collection[Claim]
) -> dict[Claim, PersistentVolumeObject]:
    volumes = {}
    for namespace, name in claims:
        claim = kube.get(f"/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}") or {}
        volume_name = (claim.get("spec") or {}).get("volumeName")
        if volume_name and (volume := kube.get(f"{PERSISTENT_VOLUMES}/{volume_name}")):
            volumes[namespace, name] = cast("PersistentVolumeObject", volume)
    return volumes


def _predict_rejections(
    kube: Kube, groups: Mapping[Owner, Sequence[PodObject]], clock: Clock
) -> dict[Owner, str]:
    """Return why each of these workloads would get no new Pod, if that is certain.

    A dry run passes through every quota, policy and webhook, so none of them is modeled here.
    """

    read = cache(partial(requirements.read_keys, kube))

    def predict(owner: Owner) -> str:
        if missing := requirements.explain_missing(groups[owner], read):
            return missing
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
