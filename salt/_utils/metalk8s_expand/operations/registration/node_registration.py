"""Create and patch Node objects to match the declaration, and set and lift our cordon.

A dry run and a real run make the same comparison, so the dry run shows exactly what would change.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import asdict
from typing import Any, TypeVar

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import prepared_hosts
from metalk8s_expand.cluster.nodes import cordon as cordons
from metalk8s_expand.cluster.nodes import health, manifest, roles, termination
from metalk8s_expand.cluster.nodes.manifest import Change, OwnedFields
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.workloads.recovery import PodFilter
from metalk8s_expand.cluster.workloads.recovery_rules import DISTURBANCE_ANNOTATION
from metalk8s_expand.operations.registration import blockers, ownership_record
from metalk8s_expand.operations.registration.ownership_store import StoredRecord
from metalk8s_expand.platform.errors import ConflictError, ExpandError
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import AttemptLimit, Kube, retry_on_conflict
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_uid
from metalk8s_expand.platform.messages import Command, Hint, Notice

MAX_ATTEMPTS = 15

Result = TypeVar("Result")


def may_have_stale_proxy(cluster: ClusterContext, name: str, node_obj: NodeObject | None) -> bool:
    """Return whether a host may have run without its Node, and so missed updates of its proxy."""
    if node_obj is not None:
        return health.is_deployed(node_obj) and manifest.is_self_registered(node_obj)
    return cluster.keys().is_accepted(name) and not prepared_hosts.has_record(cluster, name)


def register(
    kube: Kube,
    node: NodeSpec,
    test: bool = False,
    added_roles: Collection[str] = (),
    is_proxy_stale: bool = False,
    may_stop: PodFilter = lambda pod: False,
) -> list[dict[str, Any]]:
    """Create the Node, cordoned, or patch it to match ``node``, and return the changes.

    With ``test``, nothing is written. Raises ConflictError if the change is not allowed. A deployed
    Node may only gain the ``added_roles``, which the caller is about to deploy, and only displace
    the Pods that the caller's drain had to leave and that it ``may_stop``.
    """

    def attempt() -> tuple[list[Change], Notice | None]:
        record = StoredRecord(kube, node.name)
        node_obj = kube.node(node.name)
        termination.ensure_not_terminating(node_obj, "register", node)
        changes, blocker = [Change("Node", None, "created and cordoned")], None
        if node_obj is not None:
            changes = list(manifest.find_drift(node, node_obj, record.owned))
            blocker = blockers.find_patch_blocker(
                node, node_obj, changes, added_roles, kube.list_cached_pods, may_stop
            )
            if manifest.is_self_registered(node_obj) and not cordons.is_cordoned(node_obj):
                changes.append(Change("spec.unschedulable", None, "true"))
        if is_proxy_stale:
            changes.append(Change(f"metadata.labels[{manifest.STALE_PROXY_LABEL}]", None, "true"))
        if not blocker and not test:
            _apply(kube, node, node_obj, record, bool(changes), is_proxy_stale)
        return changes, blocker

    changes, blocker = _retry(node.name, attempt)
    # Raised outside the retry loop, because another attempt would not help.
    if blocker:
        message = Hint("the Node was not changed: ", blocker)
        raise ConflictError(message, code="node-change-blocked", node=node.name)
    return list(map(asdict, changes))


def _apply(
    kube: Kube,
    node: NodeSpec,
    node_obj: NodeObject | None,
    record: StoredRecord,
    has_changes: bool,
    is_proxy_stale: bool,
) -> None:
    """A label or taint is in the record before it is set, and until it has been removed."""
    owned = record.owned
    interim, final = ownership_record.build_records(node, node_obj or {}, owned)
    if not has_changes and owned == final:
        return
    record.migrate(is_required=not owned == interim == final)
    record.replace(interim)
    if node_obj is None:
        created = kube.create_node(manifest.build_new_node_object(node, is_proxy_stale))
        final = ownership_record.build_record(final.labels, final.taints, get_uid(created))
    else:
        if manifest.is_self_registered(node_obj):
            # Once it has its labels, only the cordon shows that no run has verified it.
            cordon(kube, node.name)
        _patch_declared_fields(kube, node, node_obj, owned, is_proxy_stale)
    # Either another command has taken the lock, or the record keeps listing fields that the Node
    # no longer has, which the next command corrects.
    with suppress(ConflictError):
        record.replace(final)


def _patch_declared_fields(
    kube: Kube, node: NodeSpec, node_obj: NodeObject, owned: OwnedFields, is_proxy_stale: bool
) -> None:
    def check(patched: NodeObject | None) -> None:
        if patched is None:
            raise build_deletion_error(node.name)
        termination.ensure_not_terminating(patched, "register", node)

    # Both patches require this UID, because another Node may have taken the name meanwhile.
    uid = node_obj["metadata"]["uid"]
    if operations := manifest.build_taints_patch(node, node_obj, owned):
        uid_test = {"op": "test", "path": "/metadata/uid", "value": uid}
        check(kube.json_patch_node(node.name, [uid_test, *operations]))
    if patch := manifest.build_merge_patch(node, node_obj, owned, is_proxy_stale):
        check(kube.merge_patch_node(node.name, {"metadata": {"uid": uid, **patch["metadata"]}}))


def withdraw_roles(
    kube: Kube, name: str, withdrawn: Collection[str], tainted_roles: Collection[str]
) -> None:
    """Remove the labels of the ``withdrawn`` roles, and leave only ``tainted_roles`` tainted."""

    def attempt() -> None:
        if node_obj := kube.node(name):
            labels = dict.fromkeys(roles.format_label_keys(withdrawn))
            taints = manifest.replace_role_taints(node_obj, tainted_roles)
            _patch(kube, node_obj, {"labels": labels}, {"taints": taints or None})

    _retry(name, attempt)


def release_from_deployment(kube: Kube, name: str, annotations: Collection[str]) -> None:
    """Remove the cordon that a failed deployment has left on a Node, and these annotations."""

    def attempt() -> None:
        if node_obj := kube.node(name):
            removed = dict.fromkeys(annotations)
            if not cordons.has_failed_pod_test(node_obj):
                removed[cordons.POD_TEST_ANNOTATION] = None
            is_ours = cordons.is_cordoned_by_us(node_obj)
            lifts = cordons.is_cordoned_by_deployment(node_obj) and not is_ours
            spec = {"unschedulable": None} if lifts else None
            _patch(kube, node_obj, {"annotations": removed}, spec)

    _retry(name, attempt)


def cordon(kube: Kube, name: str, uid: str | None = None) -> bool:
    """Return whether the Node with this UID was schedulable. An existing cordon keeps its owner."""

    def attempt() -> bool:
        node_obj = kube.node(name)
        if not node_obj or cordons.is_cordoned(node_obj) or uid not in (None, get_uid(node_obj)):
            return False
        # The record of a drain that has ended or was called off must not apply again.
        annotations = {cordons.CORDON_ANNOTATION: "true", DISTURBANCE_ANNOTATION: None}
        _patch(kube, node_obj, {"annotations": annotations}, {"unschedulable": True})
        return True

    return _retry(name, attempt)


def uncordon(
    kube: Kube,
    name: str,
    test: bool = False,
    declared: NodeSpec | None = None,
    keeps_drain: bool = False,
) -> bool:
    """Uncordon a Node if this project cordoned it, and return whether that was the case.

    Our marks are removed even if another client has uncordoned the Node. ``declared`` makes the
    hint for a terminating Node more specific.
    """

    def attempt() -> bool:
        node_obj = kube.node(name)
        termination.ensure_not_terminating(node_obj, "uncordon", declared)
        if node_obj is None or not cordons.has_our_cordon_mark(node_obj):
            return False
        is_ours = cordons.is_cordoned_by_us(node_obj)
        annotations = {cordons.CORDON_ANNOTATION: None}
        if not keeps_drain:
            annotations[DISTURBANCE_ANNOTATION] = None
        metadata = {"annotations": annotations, "labels": {manifest.EXCLUDE_DISRUPTION_LABEL: None}}
        if not test:
            _patch(kube, node_obj, metadata, {"unschedulable": None} if is_ours else None)
        return is_ours

    return _retry(name, attempt)


def _patch(kube: Kube, node_obj: NodeObject, metadata: JsonObject, spec: JsonObject | None) -> None:
    """Raise ConflictError if the Node has changed or was deleted since it was read."""
    current: Mapping[str, Any] = node_obj["metadata"]
    # A terminating Node keeps its UID, so only the resourceVersion shows its deletion.
    preconditions = {key: current[key] for key in ("uid", "resourceVersion") if key in current}
    patch: JsonObject = {"metadata": {**preconditions, **metadata}}
    if spec:
        patch["spec"] = spec
    if kube.merge_patch_node(current["name"], patch) is None:
        raise build_deletion_error(current["name"])


def _retry(name: str, attempt: Callable[[], Result]) -> Result:
    def build_error(conflict: ExpandError) -> ConflictError:
        return ConflictError(
            f"the Node could not be changed in {MAX_ATTEMPTS} attempts: {conflict.message}",
            code="too-many-conflicts",
            node=name,
            hint=Hint(
                "find out which client writes it, on the bootstrap node: ",
                Command(f"kubectl get node {name} --show-managed-fields -o yaml"),
            ),
        )

    return retry_on_conflict(attempt, AttemptLimit(MAX_ATTEMPTS, build_error))


def build_deletion_error(name: str) -> ConflictError:
    """The error is retryable: the next attempt recreates the Node, or finds nothing to change."""
    return ConflictError(
        "the Node was deleted at the same time",
        code="node-deleted",
        node=name,
        hint="run the same command again",
    )
