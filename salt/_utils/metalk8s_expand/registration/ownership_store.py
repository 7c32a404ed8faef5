"""Store the ownership records of Nodes in ConfigMaps, and migrate those of earlier releases."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from metalk8s_expand.clients.kubernetes.api import CONNECTIONS, JsonObject
from metalk8s_expand.clients.kubernetes.client import Kube, explain_forbidden, store_config_map
from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.errors import ConflictError, SettingsError, UnreachableError
from metalk8s_expand.nodes.manifest import OwnedFields
from metalk8s_expand.registration import ownership_record
from metalk8s_expand.registration.ownership_record import EMPTY, KEY, NAMESPACE, SHARED

RECORD_ATTEMPTS = 5
RIGHT = "read what registrations have set on Nodes"


def has_record(kube: Kube, name: str) -> bool:
    """Return whether a Node has a record, damaged or not."""
    return any(read_records(kube, [name], kube.config_map(*SHARED)))


def read_records(
    kube: Kube, names: Sequence[str] | None, shared: JsonObject | None
) -> tuple[dict[str, OwnedFields], dict[str, SettingsError]]:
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


def write_record(kube: Kube, name: str, old: OwnedFields, new: OwnedFields) -> None:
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


def delete_record(kube: Kube, name: str) -> None:
    """Delete the record of a Node that leaves."""
    migrate_record(kube, kube.config_map(*SHARED))
    kube.delete_config_map(NAMESPACE, name)


def migrate_record(kube: Kube, shared: JsonObject | None) -> None:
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
        items = explain_forbidden(RIGHT, lambda: kube.config_maps(NAMESPACE))
        return {get_name(item): item for item in items if KEY in _data(item)}
    [name] = names
    found = explain_forbidden(RIGHT, lambda: kube.config_map(NAMESPACE, name))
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


def _parsed(name: str, config_map: JsonObject | None) -> OwnedFields:
    return ownership_record.parse(name, _data(config_map).get(KEY, EMPTY))


def _data(config_map: JsonObject | None) -> Mapping[str, str]:
    return (config_map or {}).get("data") or {}
