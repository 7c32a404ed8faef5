"""Apply the declaration to Node objects with the smallest change; undo a registration's cordon.

Observe, compare, change: the comparison that ``test`` shows is the change that is made without it.
The labels and taints that only the record identifies as the extension's are recorded
before they are set, and until they are removed.

The record of what registrations set on Nodes is stored here, too.
Each Node has its own ConfigMap, so a registration reads and writes no more among thousands of
Nodes than among ten. The first release had one ConfigMap for all. The next registration that
changes a Node moves its lines: it creates the ConfigMaps that do not exist yet, then it empties
the old one. An interrupted move loses nothing, and the next such registration finishes it.

A record without labels and taints stays until its Node leaves. Otherwise a second process that
moves the same lines at the same time would bring the old one back.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.clients.kubernetes.api import JsonObject
from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.errors import ConflictError, ExpandError, SettingsError, raise_if_error
from metalk8s_expand.nodes import manifest, roles, termination, versions
from metalk8s_expand.nodes.cordon import CORDON_ANNOTATION, has_our_cordon_mark, is_cordoned_by_us
from metalk8s_expand.nodes.manifest import NOTHING_OWNED, OwnedFields
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.registration import ownership_record
from metalk8s_expand.registration.blockers import find_blocker
from metalk8s_expand.registration.conflicts import repeat_on_conflict
from metalk8s_expand.registration.ownership_record import SHARED
from metalk8s_expand.registration.ownership_store import migrate_record, read_records, write_record

Changes = list[dict[str, Any]]


@dataclass(frozen=True)
class Observation:
    """The Nodes that exist, what registrations set on them, and damaged records; all by name."""

    nodes: Mapping[str, NodeObject]
    owned: Mapping[str, OwnedFields]
    damaged: Mapping[str, SettingsError]

    def damage(self, name: str) -> str:
        """Return what is wrong with a damaged record, and the remedy."""
        return f"{self.damaged[name].message}; {self.damaged[name].hint}"


def observe(kube: Kube, names: Sequence[str] | None = None) -> Observation:
    """Return the state of these Nodes, or of all Nodes.

    Several Nodes take one list request, a single Node takes one read.
    """
    owned, damaged = read_records(kube, names, kube.config_map(*SHARED))
    # The Nodes are read last, since many clients write them: fresh data cause fewer conflicts.
    if names is None or len(names) != 1:
        return Observation(
            {item["metadata"]["name"]: item for item in kube.nodes()}, owned, damaged
        )
    node_obj = kube.node(names[0])
    return Observation({} if node_obj is None else {names[0]: node_obj}, owned, damaged)


def register(kube: Kube, node: NodeSpec, test: bool = False) -> Changes:
    """Create or patch the Node; return the changes made (with ``test``, the changes to make).

    The changes are empty when the Node is right already. Raises ConflictError when the Node is
    terminating, when the version or the roles of a deployed Node differ, or when other clients
    write it all the time.
    """

    def attempt() -> tuple[Changes, str | None]:
        shared = kube.config_map(*SHARED)
        records, damaged = read_records(kube, [node.name], shared)
        raise_if_error(damaged.get(node.name))
        owned = records.get(node.name, NOTHING_OWNED)
        node_obj = kube.node(node.name)
        termination.ensure_not_terminating(node_obj, "register", node)
        outdated, refused = False, None
        if node_obj is None:
            changes = [{"path": "Node", "found": None, "wanted": "created and cordoned"}]
        else:
            changes = [change.as_dict() for change in manifest.find_drift(node, node_obj, owned)]
            outdated = ownership_record.is_outdated(node, node_obj, owned)
            found = roles.parse_roles(node_obj["metadata"].get("labels") or {})
            if changes and set(found) != set(node.roles):
                # Components that run there depend on its roles.
                refused = find_blocker(node, node_obj)
            refused = refused or versions.explain_relabeling(node, node_obj)
        if (changes or outdated) and refused is None and not test:
            _write(kube, node, node_obj, owned, shared)
        return changes, refused

    changes, refused = repeat_on_conflict(attempt, node.name)
    # Raised here, since no further attempt would change it.
    if refused is not None:
        raise ConflictError(f"the Node was not changed: {refused}", node=node.name)
    return changes


def uncordon(kube: Kube, name: str, test: bool = False, declared: NodeSpec | None = None) -> bool:
    """Undo the cordon of a registration, and no other; return whether there was one.

    If another client has undone it, the function still removes what the registration set with it
    (its mark, the exclusion from disruptions). Raises ConflictError if the Node is terminating;
    ``declared`` completes the advice of that error.
    """

    def attempt() -> bool:
        node_obj = kube.node(name)
        termination.ensure_not_terminating(node_obj, "uncordon", declared)
        if node_obj is None or not has_our_cordon_mark(node_obj):
            return False
        ours = is_cordoned_by_us(node_obj)
        if not test:
            patch = {
                "metadata": {
                    **_preconditions(node_obj),
                    "annotations": {CORDON_ANNOTATION: None},
                    "labels": {manifest.EXCLUDE_DISRUPTION: None},
                },
                **({"spec": {"unschedulable": None}} if ours else {}),
            }
            _still_there(kube.merge_patch_node(name, patch), name)
        return ours

    return repeat_on_conflict(attempt, name)


def _write(
    kube: Kube,
    node: NodeSpec,
    node_obj: NodeObject | None,
    owned: OwnedFields,
    shared: JsonObject | None,
) -> None:
    """Record what the registration will own, create or patch the Node, and correct the record."""
    before = ownership_record.build_interim_record(node, node_obj or {}, owned)
    after = ownership_record.build_final_record(node, node_obj or {}, owned)
    try:
        migrate_record(kube, shared)
    except ExpandError:
        # The role may lack the right to write records. Not every Node needs one.
        if not owned == before == after:
            raise
    write_record(kube, node.name, owned, before)
    if node_obj is None:
        after = ownership_record.bind_to_uid(
            after, kube.create_node(manifest.build_registration(node))
        )
    else:
        # Both patches are bound to the compared Node: another Node may have taken its name.
        uid = node_obj["metadata"]["uid"]
        taints = manifest.build_taints_patch(node, node_obj, owned)
        if taints:
            same = {"op": "test", "path": "/metadata/uid", "value": uid}
            patched = kube.json_patch_node(node.name, [same, *taints])
            _still_there(patched, node.name)
            termination.ensure_not_terminating(patched, "register", node)
        metadata = manifest.build_merge_patch(node, node_obj, owned)
        if metadata:
            patch = {"metadata": {"uid": uid, **metadata["metadata"]}}
            patched = kube.merge_patch_node(node.name, patch)
            _still_there(patched, node.name)
            termination.ensure_not_terminating(patched, "register", node)
    # A conflict here undoes nothing: another run has acquired the lock, or the record lists more
    # than the Node has, which the next run finds.
    with suppress(ConflictError):
        write_record(kube, node.name, before, after)


def _preconditions(node_obj: NodeObject) -> dict[str, str]:
    """Return the metadata that makes a patch fail if the Node was deleted since it was read.

    A terminating Node keeps its UID, so only the resourceVersion shows its deletion.
    """
    metadata = node_obj["metadata"]
    return {key: metadata[key] for key in ("uid", "resourceVersion") if key in metadata}


def _still_there(answer: NodeObject | None, name: str) -> None:
    """Raise a conflict if the Node was deleted at the same time.

    After the next read it is created, or there is nothing to undo.
    """
    if answer is None:
        raise ConflictError(
            "the Node was deleted at the same time", node=name, hint="run the same command again"
        )
