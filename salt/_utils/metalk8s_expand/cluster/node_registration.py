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

from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, TypeVar

from metalk8s_expand.clients.kubernetes.api import CONNECTIONS
from metalk8s_expand.clients.kubernetes.objects import JsonObject, Kube, allowed, store_config_map
from metalk8s_expand.domain import plan
from metalk8s_expand.domain.node import manifest, ownership_record, roles, termination, versions
from metalk8s_expand.domain.node.manifest import NOTHING, Owned
from metalk8s_expand.domain.node.ownership_record import EMPTY, KEY, NAMESPACE, SHARED
from metalk8s_expand.domain.node.spec import Node, name_of
from metalk8s_expand.errors import (
    ConflictError,
    ExpandError,
    SettingsError,
    UnreachableError,
    refuse,
)

ATTEMPTS = 15
RECORD_ATTEMPTS = 5
RIGHT = "read what registrations have set on Nodes"
Result = TypeVar("Result")
Changes = list[dict[str, Any]]


def has_record(kube: Kube, name: str) -> bool:
    """Return whether a Node has a record, damaged or not."""
    return any(_read_records(kube, [name], kube.config_map(*SHARED)))


def _read_records(
    kube: Kube, names: Sequence[str] | None, shared: JsonObject | None
) -> tuple[dict[str, Owned], dict[str, SettingsError]]:
    """Return the records and the errors of damaged ones, also from the first release's ConfigMap.

    The caller has read that one before: the other way round, a move between both reads would hide a
    record.
    """
    lines, found = _data(shared), _stored(kube, names)
    records, damaged = {}, {}
    for name in {**lines, **found} if names is None else names:
        try:
            if name in found:
                records[name] = _parsed(name, found[name])
            elif name in lines:
                records[name] = ownership_record.parse(name, lines[name], shared=True)
        except SettingsError as error:
            damaged[name] = error
    return records, damaged


def _write_record(kube: Kube, name: str, old: Owned, new: Owned) -> None:
    """Replace the expected record of a Node by a new one; raise ConflictError if it is another."""
    if old == new:
        return
    for _ in range(RECORD_ATTEMPTS):
        found = _stored(kube, [name]).get(name)
        if _parsed(name, found) != old:
            raise ConflictError(
                "the record of this Node changed during the registration", node=name
            )
        with suppress(ConflictError):
            _store(kube, name, ownership_record.serialize(new), found)
            return
    raise ConflictError(
        f"ConfigMap {NAMESPACE}/{name} could not be changed in {RECORD_ATTEMPTS} attempts",
        hint=(
            f"find out which client writes it: kubectl -n {NAMESPACE} get configmap {name}"
            " --show-managed-fields -o yaml"
        ),
    )


def forget_owned(kube: Kube, name: str) -> None:
    """Delete the record of a Node that leaves."""
    _move(kube, kube.config_map(*SHARED))
    kube.delete_config_map(NAMESPACE, name)


def _move(kube: Kube, shared: JsonObject | None) -> None:
    """Move the lines of the ConfigMap of the first release."""
    lines = _data(shared)
    if shared is None or not lines:
        return
    present = _stored(kube, lines)

    def copy(name: str) -> None:
        # A conflict is a copy that another process has just made.
        with suppress(ConflictError):
            _store(kube, name, lines[name], None)

    with ThreadPoolExecutor(CONNECTIONS) as pool:
        list(pool.map(copy, [name for name in lines if name not in present]))
    version = shared["metadata"]["resourceVersion"]
    # A conflict here means that another process has emptied it.
    with suppress(ConflictError):
        kube.json_patch_config_map(
            *SHARED,
            [
                {"op": "test", "path": "/metadata/resourceVersion", "value": version},
                {"op": "remove", "path": "/data"},
            ],
        )


def _stored(kube: Kube, names: Collection[str] | None) -> dict[str, JsonObject]:
    """Return the ConfigMaps of these Nodes: one by a read, several by a list of all."""
    if names is None or len(names) != 1:
        items = allowed(RIGHT, lambda: kube.config_maps(NAMESPACE))
        return {name_of(item): item for item in items if KEY in _data(item)}
    [name] = names
    found = allowed(RIGHT, lambda: kube.config_map(NAMESPACE, name))
    return {} if found is None else {name: found}


def _store(kube: Kube, name: str, line: str, found: JsonObject | None) -> None:
    """Store the line of a Node in its ConfigMap, which is created if it was not found."""
    data = {KEY: line}
    if store_config_map(kube, NAMESPACE, name, data, found):
        return
    # The API server answers 404 to the first of all: there is no namespace yet.
    with suppress(ConflictError):
        kube.create("/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
    if not store_config_map(kube, NAMESPACE, name, data, found):
        raise UnreachableError(
            f"the API server does not find the namespace {NAMESPACE}, which was just created",
            node=name,
            hint=f"run the same command again after: kubectl get namespace {NAMESPACE}",
        )


def _parsed(name: str, config_map: JsonObject | None) -> Owned:
    return ownership_record.parse(name, _data(config_map).get(KEY, EMPTY))


def _data(config_map: JsonObject | None) -> Mapping[str, str]:
    return (config_map or {}).get("data") or {}


@dataclass(frozen=True)
class Observation:
    """The Nodes that exist, what registrations set on them, and damaged records; all by name."""

    nodes: Mapping[str, JsonObject]
    owned: Mapping[str, Owned]
    damaged: Mapping[str, SettingsError]

    def damage(self, name: str) -> str:
        """Return what is wrong with a damaged record, and the remedy."""
        return f"{self.damaged[name].message}; {self.damaged[name].hint}"


def observe(kube: Kube, names: Sequence[str] | None = None) -> Observation:
    """Return the state of these Nodes, or of all Nodes.

    Several Nodes take one list request, a single Node takes one read.
    """
    owned, damaged = _read_records(kube, names, kube.config_map(*SHARED))
    # The Nodes are read last, since many clients write them: fresh data cause fewer conflicts.
    if names is None or len(names) != 1:
        return Observation(
            {item["metadata"]["name"]: item for item in kube.nodes()}, owned, damaged
        )
    node_obj = kube.node(names[0])
    return Observation({} if node_obj is None else {names[0]: node_obj}, owned, damaged)


def register(kube: Kube, node: Node, test: bool = False) -> Changes:
    """Create or patch the Node; return the changes made (with ``test``, the changes to make).

    The changes are empty when the Node is right already. Raises ConflictError when the Node is
    terminating, when the version or the roles of a deployed Node differ, or when other clients
    write it all the time.
    """

    def attempt() -> tuple[Changes, str | None]:
        shared = kube.config_map(*SHARED)
        records, damaged = _read_records(kube, [node.name], shared)
        refuse(damaged.get(node.name))
        owned = records.get(node.name, NOTHING)
        node_obj = kube.node(node.name)
        termination.ensure_not_terminating(node_obj, "register", node)
        outdated, refused = False, None
        if node_obj is None:
            changes = [{"path": "Node", "found": None, "wanted": "created and cordoned"}]
        else:
            changes = [change.as_dict() for change in manifest.drift(node, node_obj, owned)]
            outdated = ownership_record.is_outdated(node, node_obj, owned)
            found = roles.observed_roles(node_obj["metadata"].get("labels") or {})
            if changes and set(found) != set(node.roles):
                # Components that run there depend on its roles. The plan has the same words.
                refused = plan.node_plan(node, node_obj).refused
            refused = refused or versions.explain_relabeling(node, node_obj)
        if (changes or outdated) and refused is None and not test:
            _write(kube, node, node_obj, owned, shared)
        return changes, refused

    changes, refused = _repeated(attempt, node.name)
    # Raised here, since no further attempt would change it.
    if refused is not None:
        raise ConflictError(f"the Node was not changed: {refused}", node=node.name)
    return changes


def uncordon(kube: Kube, name: str, test: bool = False, declared: Node | None = None) -> bool:
    """Undo the cordon of a registration, and no other; return whether there was one.

    If another client has undone it, the function still removes what the registration set with it
    (its mark, the exclusion from disruptions). Raises ConflictError if the Node is terminating;
    ``declared`` completes the advice of that error.
    """

    def attempt() -> bool:
        node_obj = kube.node(name)
        termination.ensure_not_terminating(node_obj, "uncordon", declared)
        if node_obj is None or not manifest.is_marked(node_obj):
            return False
        ours = manifest.is_cordoned_by_us(node_obj)
        if not test:
            patch = {
                "metadata": {
                    **_preconditions(node_obj),
                    "annotations": {manifest.CORDONED: None},
                    "labels": {manifest.EXCLUDE_DISRUPTION: None},
                },
                **({"spec": {"unschedulable": None}} if ours else {}),
            }
            _still_there(kube.merge_patch_node(name, patch), name)
        return ours

    return _repeated(attempt, name)


def _write(
    kube: Kube, node: Node, node_obj: JsonObject | None, owned: Owned, shared: JsonObject | None
) -> None:
    """Record what the registration will own, create or patch the Node, and correct the record."""
    before = ownership_record.before(node, node_obj or {}, owned)
    after = ownership_record.after(node, node_obj or {}, owned)
    try:
        _move(kube, shared)
    except ExpandError:
        # The role may lack the right to write records. Not every Node needs one.
        if not owned == before == after:
            raise
    _write_record(kube, node.name, owned, before)
    if node_obj is None:
        after = ownership_record.bound(after, kube.create_node(manifest.registration(node)))
    else:
        # Both patches are bound to the compared Node: another Node may have taken its name.
        uid = node_obj["metadata"]["uid"]
        taints = manifest.taints_patch(node, node_obj, owned)
        if taints:
            same = {"op": "test", "path": "/metadata/uid", "value": uid}
            patched = kube.json_patch_node(node.name, [same, *taints])
            _still_there(patched, node.name)
            termination.ensure_not_terminating(patched, "register", node)
        metadata = manifest.merge_patch(node, node_obj, owned)
        if metadata:
            patch = {"metadata": {"uid": uid, **metadata["metadata"]}}
            patched = kube.merge_patch_node(node.name, patch)
            _still_there(patched, node.name)
            termination.ensure_not_terminating(patched, "register", node)
    # A conflict here undoes nothing: another run has acquired the lock, or the record lists more
    # than the Node has, which the next run finds.
    with suppress(ConflictError):
        _write_record(kube, node.name, before, after)


def _preconditions(node_obj: JsonObject) -> dict[str, str]:
    """Return the metadata that makes a patch fail if the Node was deleted since it was read.

    A terminating Node keeps its UID, so only the resourceVersion shows its deletion.
    """
    metadata = node_obj["metadata"]
    return {key: metadata[key] for key in ("uid", "resourceVersion") if key in metadata}


def _still_there(answer: JsonObject | None, name: str) -> None:
    """Raise a conflict if the Node was deleted at the same time.

    After the next read it is created, or there is nothing to undo.
    """
    if answer is None:
        raise ConflictError(
            "the Node was deleted at the same time", node=name, hint="run the same command again"
        )


def _repeated(attempt: Callable[[], Result], name: str) -> Result:
    """Read and write again after a conflict with another client, a bounded number of times."""
    for _ in range(ATTEMPTS):
        try:
            return attempt()
        except ConflictError as error:
            if termination.is_cause_of(error):
                raise
            conflict = error
    raise ConflictError(
        f"the Node could not be changed in {ATTEMPTS} attempts: {conflict.message}",
        node=name,
        hint=(
            f"find out which client writes this Node: kubectl get node {name}"
            " --show-managed-fields -o yaml"
        ),
    ) from conflict
