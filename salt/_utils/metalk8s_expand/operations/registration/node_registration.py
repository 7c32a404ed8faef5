"""Create and patch Node objects to match the pillar ("register" them), and later uncordon them.

A dry run and a real run make the same comparison, so the dry run shows exactly what would change.

A label or taint is added to the Node's ownership record before it is set, and stays there until it
has been removed from the Node.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import duplicates, prepared_hosts
from metalk8s_expand.cluster.nodes import health, manifest, roles, termination
from metalk8s_expand.cluster.nodes.cordon import (
    CORDON_ANNOTATION,
    POD_TEST_ANNOTATION,
    has_failed_pod_test,
    has_our_cordon_mark,
    is_cordoned,
    is_cordoned_by_deployment,
    is_cordoned_by_us,
)
from metalk8s_expand.cluster.nodes.manifest import OwnedFields
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.workloads.recovery import PodFilter
from metalk8s_expand.cluster.workloads.recovery_rules import DISTURBANCE_ANNOTATION
from metalk8s_expand.deployments.cluster_wide import versions
from metalk8s_expand.operations.registration import ownership_record
from metalk8s_expand.operations.registration.blockers import (
    SchedulingChange,
    describe_displaced,
    find_blocker,
)
from metalk8s_expand.operations.registration.ownership_store import StoredRecord, load_records
from metalk8s_expand.platform.errors import ConflictError, ExpandError, SettingsError
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import AttemptLimit, Kube, retry_on_conflict
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels, get_uid
from metalk8s_expand.platform.messages import Command, Hint, Notice, join_hints, to_notice

log = logging.getLogger(__name__)

MAX_ATTEMPTS = 15

# The differences between a Node and its pillar entry, each with ``path``, ``found`` and ``wanted``.
FieldChanges = list[Mapping[str, Any]]


@dataclass(frozen=True)
class RegisteredNodes:
    """Existing Nodes, and their ownership records.

    All mappings are keyed by node name.
    """

    nodes: Mapping[str, NodeObject]
    # The labels and taints that this project has set on each Node.
    owned: Mapping[str, OwnedFields]
    # The error for each record that cannot be parsed.
    record_errors: Mapping[str, SettingsError]

    def describe_record_error(self, name: str) -> Notice:
        """Return the error and its fix for a Node whose ownership record cannot be parsed."""
        error = self.record_errors[name]
        return to_notice(join_hints([error.message, error.hint]))


def observe(
    kube: Kube, names: Sequence[str] | None = None, with_managers: bool = False
) -> RegisteredNodes:
    """Read Nodes, and their ownership records.

    If ``names`` has exactly one name, only that Node is read. Otherwise all Nodes are returned.
    Records are returned for the nodes in ``names``, or for all nodes if it is None.
    ``with_managers`` keeps the ``managedFields`` in a list of all Nodes, which costs memory.
    """
    owned, record_errors = load_records(kube, names)
    # Read the Nodes last. Many clients write them, and fresher data causes fewer conflicts.
    nodes = {}
    if names is None or len(names) != 1:
        listed = kube.nodes_with_managers() if with_managers else kube.nodes()
        nodes = {node_obj["metadata"]["name"]: node_obj for node_obj in listed}
    elif (node_obj := kube.node(names[0])) is not None:
        nodes[names[0]] = node_obj
    return RegisteredNodes(nodes, owned, record_errors)


def may_have_stale_proxy(cluster: ClusterContext, name: str, node_obj: NodeObject | None) -> bool:
    """Return whether a host may have run without its Node, and so missed updates of its proxy."""
    if node_obj is not None:
        return health.is_deployed(node_obj) and manifest.is_self_registered(node_obj)
    return cluster.keys().is_accepted(name) and not prepared_hosts.has_record(cluster, name)


def ensure_only_host(cluster: ClusterContext, node: NodeSpec, node_obj: NodeObject | None) -> None:
    """Raise ConflictError if a new Node would give its secrets to another machine."""
    if (
        node_obj is None
        or not health.is_deployed(node_obj)
        or manifest.is_self_registered(node_obj)
    ):
        survey = duplicates.find_duplicates(cluster, {node.name: node.address})
        survey.ensure_no_conflict(node, "register")


def register(
    kube: Kube,
    node: NodeSpec,
    test: bool = False,
    added_roles: Collection[str] = (),
    is_proxy_stale: bool = False,
    may_stop: PodFilter = lambda pod: False,
) -> FieldChanges:
    """Create or patch the Node object so that it matches ``node``, and return the changes.

    A new Node is created cordoned. Its ownership record is updated too. With ``test``, nothing is
    written. The list is empty if the Node is up to date. ``is_proxy_stale`` also labels the Node
    for an update of its API proxy.

    Raises ConflictError if the Node is terminating, if the version or roles of a deployed Node
    would change, or if other clients keep writing it. Only ``added_roles``, which the caller is
    about to deploy, may be new. A change is also refused if it displaces a Pod, other than those
    that the caller's drain had to leave and that it ``may_stop``.
    """

    def attempt() -> tuple[FieldChanges, Notice | None]:
        record = StoredRecord(kube, node.name)
        node_obj = kube.node(node.name)
        termination.ensure_not_terminating(node_obj, "register", node)
        changes: FieldChanges = [{"path": "Node", "found": None, "wanted": "created and cordoned"}]
        is_record_outdated, blocker = False, None
        if node_obj is not None:
            drift = manifest.find_drift(node, node_obj, record.owned)
            changes = [asdict(change) for change in drift]
            is_record_outdated = ownership_record.is_outdated(node, node_obj, record.owned)
            blocker = _find_patch_blocker(node, node_obj, changes, added_roles)
            update = SchedulingChange.create(node, node_obj, drift)
            blocker = blocker or _explain_displacement(kube, node, update, may_stop)
            if manifest.is_self_registered(node_obj) and not is_cordoned(node_obj):
                changes.append(asdict(manifest.Change("spec.unschedulable", None, "true")))
        if is_proxy_stale:
            label = manifest.Change(f"metadata.labels[{manifest.STALE_PROXY_LABEL}]", None, "true")
            changes.append(asdict(label))
        log.debug("Node %s: %d changes needed (dry run: %s)", node.name, len(changes), test)
        if (changes or is_record_outdated) and blocker is None and not test:
            _apply(kube, node, node_obj, record, is_proxy_stale)
        return changes, blocker

    changes, blocker = retry_on_conflict(attempt, _limit_attempts(node.name))
    # Raised outside the retry loop, because another attempt would not help.
    if blocker is not None:
        raise ConflictError(
            Hint("the Node was not changed: ", blocker), code="node-change-blocked", node=node.name
        )
    return changes


def _find_patch_blocker(
    node: NodeSpec, node_obj: NodeObject, changes: FieldChanges, added_roles: Collection[str]
) -> Notice | None:
    current_roles = roles.parse_roles(get_labels(node_obj))
    blocker = None
    if changes and set(current_roles) != set(node.roles):
        # The components that run on the node depend on its roles.
        blocker = find_blocker(node, node_obj, changing_roles=added_roles)
    return blocker or versions.explain_relabeling(node, node_obj)


def _explain_displacement(
    kube: Kube, node: NodeSpec, update: SchedulingChange, may_stop: PodFilter
) -> Notice | None:
    if pods := [pod for pod in update.find_displaced(kube.list_cached_pods) if not may_stop(pod)]:
        return to_notice(Hint(describe_displaced(pods), "; to drain them first: ", node.command()))
    return None


def withdraw_roles(
    kube: Kube, name: str, withdrawn: Collection[str], tainted_roles: Collection[str]
) -> None:
    """Remove the labels of the ``withdrawn`` roles, and leave only ``tainted_roles`` tainted."""

    def attempt() -> None:
        if node_obj := kube.node(name):
            labels = dict.fromkeys(roles.format_label_keys(withdrawn))
            metadata = {**_build_preconditions(node_obj), "labels": labels}
            taints = manifest.replace_role_taints(node_obj, tainted_roles)
            kube.merge_patch_node(name, {"metadata": metadata, "spec": {"taints": taints or None}})

    retry_on_conflict(attempt, _limit_attempts(name))


def release_from_deployment(kube: Kube, name: str, annotations: Collection[str]) -> None:
    """Remove the cordon that a failed deployment has left on a Node, and these annotations."""

    def attempt() -> None:
        node_obj = kube.node(name)
        if node_obj is None:
            return
        removed = dict.fromkeys(annotations)
        if not has_failed_pod_test(node_obj):
            removed[POD_TEST_ANNOTATION] = None
        patch: JsonObject = {"metadata": {**_build_preconditions(node_obj), "annotations": removed}}
        if is_cordoned_by_deployment(node_obj) and not is_cordoned_by_us(node_obj):
            patch["spec"] = {"unschedulable": None}
        kube.merge_patch_node(name, patch)

    retry_on_conflict(attempt, _limit_attempts(name))


def cordon(kube: Kube, name: str, uid: str | None = None) -> bool:
    """Return whether the Node with this UID was schedulable. An existing cordon keeps its owner."""

    def attempt() -> bool:
        node_obj = kube.node(name)
        if node_obj is None or is_cordoned(node_obj) or uid not in (None, get_uid(node_obj)):
            return False
        annotations = {CORDON_ANNOTATION: "true", **_end_drain()}
        metadata = {**_build_preconditions(node_obj), "annotations": annotations}
        patch = {"metadata": metadata, "spec": {"unschedulable": True}}
        ensure_node_exists(kube.merge_patch_node(name, patch), name)
        return True

    return retry_on_conflict(attempt, _limit_attempts(name))


def _end_drain(keeps_drain: bool = False) -> dict[str, None]:
    """The record of a drain that has ended or was called off must not apply again."""
    return {} if keeps_drain else {DISTURBANCE_ANNOTATION: None}


def uncordon(
    kube: Kube,
    name: str,
    test: bool = False,
    declared: NodeSpec | None = None,
    keeps_drain: bool = False,
) -> bool:
    """Uncordon a Node if this project cordoned it, and return whether that was the case.

    Our mark and the exclude-disruption label are removed even if another client has uncordoned the
    Node. ``declared`` makes the hint for a terminating Node more specific.
    """

    def attempt() -> bool:
        node_obj = kube.node(name)
        termination.ensure_not_terminating(node_obj, "uncordon", declared)
        if node_obj is None or not has_our_cordon_mark(node_obj):
            return False
        was_cordoned_by_us = is_cordoned_by_us(node_obj)
        if not test:
            patch: JsonObject = {
                "metadata": {
                    **_build_preconditions(node_obj),
                    "annotations": {CORDON_ANNOTATION: None, **_end_drain(keeps_drain)},
                    "labels": {manifest.EXCLUDE_DISRUPTION_LABEL: None},
                }
            }
            if was_cordoned_by_us:
                patch["spec"] = {"unschedulable": None}
            log.debug("Node %s: removing our cordon mark (uncordon: %s)", name, was_cordoned_by_us)
            ensure_node_exists(kube.merge_patch_node(name, patch), name)
        return was_cordoned_by_us

    return retry_on_conflict(attempt, _limit_attempts(name))


def _limit_attempts(name: str) -> AttemptLimit:
    def build_error(conflict: ExpandError) -> ConflictError:
        return ConflictError(
            f"the Node could not be changed in {MAX_ATTEMPTS} attempts: {conflict.message}",
            code="too-many-conflicts",
            node=name,
            hint=Hint(
                "find out which client writes this Node, on the bootstrap node: ",
                Command(f"kubectl get node {name} --show-managed-fields -o yaml"),
            ),
        )

    return AttemptLimit(MAX_ATTEMPTS, build_error)


def _apply(
    kube: Kube,
    node: NodeSpec,
    node_obj: NodeObject | None,
    record: StoredRecord,
    is_proxy_stale: bool,
) -> None:
    """Create or patch the Node, and update its ownership record.

    During the change, the record lists both the old and the new labels and taints, so that an
    interruption loses none.
    """
    owned = record.owned
    interim = ownership_record.build_interim_record(node, node_obj or {}, owned)
    final = ownership_record.build_final_record(node, node_obj or {}, owned)
    record.migrate(is_required=not owned == interim == final)
    record.replace(interim)
    if node_obj is None:
        created = kube.create_node(manifest.build_new_node_object(node, is_proxy_stale))
        final = ownership_record.bind_to_uid(final, created)
    else:
        if manifest.is_self_registered(node_obj):
            # Once it has its labels, only the cordon shows that no run has verified it.
            cordon(kube, node.name)
        _patch_node(kube, node, node_obj, owned, is_proxy_stale)
    # A conflict here is harmless. Either another command has taken the cluster-wide lock, or the
    # record keeps listing labels or taints that the Node no longer has, which the next command
    # corrects.
    with suppress(ConflictError):
        record.replace(final)


def _patch_node(
    kube: Kube, node: NodeSpec, node_obj: NodeObject, owned: OwnedFields, is_proxy_stale: bool
) -> None:
    """Patch the Node's taints, then its labels and annotations."""
    # Both patches require this UID, because another Node may have taken the name meanwhile.
    uid = node_obj["metadata"]["uid"]
    taint_operations = manifest.build_taints_patch(node, node_obj, owned)
    if taint_operations:
        uid_test = {"op": "test", "path": "/metadata/uid", "value": uid}
        patched = kube.json_patch_node(node.name, [uid_test, *taint_operations])
        ensure_node_exists(patched, node.name)
        termination.ensure_not_terminating(patched, "register", node)
    merge_patch = manifest.build_merge_patch(node, node_obj, owned, is_proxy_stale)
    if merge_patch:
        metadata = {"uid": uid, **merge_patch["metadata"]}
        patched = kube.merge_patch_node(node.name, {"metadata": metadata})
        ensure_node_exists(patched, node.name)
        termination.ensure_not_terminating(patched, "register", node)


def _build_preconditions(node_obj: NodeObject) -> dict[str, str]:
    """Return the metadata that makes a patch fail if the Node was deleted since it was read.

    A terminating Node keeps its UID, so only the resourceVersion shows its deletion.
    """
    metadata = node_obj["metadata"]
    return {key: metadata[key] for key in ("uid", "resourceVersion") if key in metadata}


def ensure_node_exists(response: NodeObject | None, name: str) -> None:
    """Raise ConflictError if the response to a patch is None, meaning that the Node was deleted.

    The error is retryable: the next attempt recreates the Node, or finds nothing to change.
    """
    if response is None:
        raise build_deletion_error(name)


def build_deletion_error(name: str) -> ConflictError:
    return ConflictError(
        "the Node was deleted at the same time",
        code="node-deleted",
        node=name,
        hint="run the same command again",
    )
