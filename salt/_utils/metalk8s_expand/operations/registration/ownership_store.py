"""Store ownership records in ConfigMaps, and migrate those of this project's first release.

Each Node has its own ConfigMap, so that an update costs the same in a cluster of any size. The
first release kept all records in one "legacy" ConfigMap. The next change of a Node creates the
missing ConfigMaps from it, and then empties it. So an interrupted migration loses nothing.

An empty record is kept until its Node is removed. Otherwise another process that is migrating at
the same time could bring the old record back.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from metalk8s_expand.cluster.nodes.manifest import NOTHING_OWNED, OwnedFields
from metalk8s_expand.operations.registration.ownership_record import (
    EMPTY_RECORD,
    KEY,
    LEGACY_CONFIG_MAP,
    NAMESPACE,
    parse,
    serialize,
)
from metalk8s_expand.platform.errors import (
    ConflictError,
    ExpandError,
    SettingsError,
    UnreachableError,
    raise_if_error,
)
from metalk8s_expand.platform.kubernetes.api import MAX_CONNECTIONS, JsonObject
from metalk8s_expand.platform.kubernetes.client import Kube, explain_forbidden, store_config_map
from metalk8s_expand.platform.kubernetes.objects import get_name

# By node name, the valid records, and an error for each corrupt one.
Records = tuple[dict[str, OwnedFields], dict[str, SettingsError]]


class StoredRecord:
    """The ownership record of one Node, as a registration reads and replaces it."""

    def __init__(self, kube: Kube, name: str) -> None:
        self._kube = kube
        self._name = name
        self._legacy = kube.config_map(*LEGACY_CONFIG_MAP)
        records, errors = _read_records(kube, [name], self._legacy)
        raise_if_error(errors.get(name))
        self.owned = records.get(name, NOTHING_OWNED)

    def migrate(self, is_required: bool) -> None:
        try:
            _migrate(self._kube, self._legacy)
        except ExpandError:
            # RBAC may not allow writing records, which is fine if this one does not change.
            if is_required:
                raise

    def replace(self, new: OwnedFields) -> None:
        """Raise ConflictError if the stored record has changed since it was read."""
        if new == self.owned:
            return
        name = self._name
        config_map = _read_config_maps(self._kube, [name]).get(name)
        if parse(name, _get_data(config_map).get(KEY, EMPTY_RECORD)) != self.owned:
            message = f"ConfigMap {NAMESPACE}/{name} changed during the registration"
            raise ConflictError(message, code="ownership-record-changed", node=name)
        _write(self._kube, name, serialize(new), config_map)
        self.owned = new


def load_records(kube: Kube, names: Collection[str] | None) -> Records:
    """Return the records of these Nodes, or of all."""
    return _read_records(kube, names, kube.config_map(*LEGACY_CONFIG_MAP))


def has_record(kube: Kube, name: str) -> bool:
    """A corrupt record counts too."""
    return any(load_records(kube, [name]))


def delete_record(kube: Kube, name: str) -> None:
    """Migrate first, so that no copy of the record remains in the legacy ConfigMap."""
    _migrate(kube, kube.config_map(*LEGACY_CONFIG_MAP))
    kube.delete_config_map(NAMESPACE, name)


def _read_records(kube: Kube, names: Collection[str] | None, legacy: JsonObject | None) -> Records:
    """``legacy`` is read first, or a migration between the two reads would hide a record."""
    config_maps = _read_config_maps(kube, names)
    lines = dict(_get_data(legacy))
    lines |= {name: _get_data(each).get(KEY, EMPTY_RECORD) for name, each in config_maps.items()}
    records, errors = {}, {}
    for name in lines if names is None else [name for name in names if name in lines]:
        try:
            records[name] = parse(name, lines[name], is_legacy=name not in config_maps)
        except SettingsError as error:
            errors[name] = error
    return records, errors


def _migrate(kube: Kube, legacy: JsonObject | None) -> None:
    """A conflict is ignored: it means that another process has just made the same write."""
    lines = _get_data(legacy)
    if legacy is None or not lines:
        return
    existing = _read_config_maps(kube, lines)

    def copy(name: str) -> None:
        with suppress(ConflictError):
            _write(kube, name, lines[name], None)

    with ThreadPoolExecutor(MAX_CONNECTIONS) as pool:
        list(pool.map(copy, [name for name in lines if name not in existing]))
    version = legacy["metadata"]["resourceVersion"]
    test = {"op": "test", "path": "/metadata/resourceVersion", "value": version}
    with suppress(ConflictError):
        kube.json_patch_config_map(*LEGACY_CONFIG_MAP, [test, {"op": "remove", "path": "/data"}])


def _read_config_maps(kube: Kube, names: Collection[str] | None) -> dict[str, JsonObject]:
    """Fetch only one ConfigMap if there is one name, and otherwise all."""
    purpose = "read what registrations have set on Nodes"
    if names is None or len(names) != 1:
        config_maps = explain_forbidden(purpose, lambda: kube.config_maps(NAMESPACE))
        return {get_name(each): each for each in config_maps if KEY in _get_data(each)}
    [name] = names
    config_map = explain_forbidden(purpose, lambda: kube.config_map(NAMESPACE, name))
    return {} if config_map is None else {name: config_map}


def _write(kube: Kube, name: str, line: str, before: JsonObject | None) -> None:
    if store_config_map(kube, NAMESPACE, name, {KEY: line}, before):
        return
    # The API server responded with 404: this is the first record, so the namespace is missing.
    with suppress(ConflictError):
        kube.create("/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
    if not store_config_map(kube, NAMESPACE, name, {KEY: line}, before):
        raise UnreachableError(
            f"the API server does not find the namespace {NAMESPACE}, which was just created",
            code="namespace-missing",
            node=name,
            hint="run the same command again",
        )


def _get_data(config_map: JsonObject | None) -> Mapping[str, str]:
    return (config_map or {}).get("data") or {}
