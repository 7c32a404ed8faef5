"""Store ownership records in ConfigMaps, and migrate those of this project's first release.

Each Node has its own ConfigMap, so updating a record costs the same among thousands of Nodes as
among ten. The first release kept all records in one shared ConfigMap, the "legacy" one. It is
migrated the next time that a Node is created or updated: the missing per-Node ConfigMaps are
created, then the shared one is emptied. An interrupted migration loses nothing, and the next one
finishes it.

An empty record is kept until its Node is removed. Otherwise another process that is migrating at
the same time could bring the old record back.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from metalk8s_expand.cluster.nodes.manifest import NOTHING_OWNED, OwnedFields
from metalk8s_expand.operations.registration import ownership_record
from metalk8s_expand.operations.registration.ownership_record import (
    EMPTY_RECORD,
    KEY,
    LEGACY_CONFIG_MAP,
    NAMESPACE,
)
from metalk8s_expand.platform.errors import (
    ConflictError,
    ExpandError,
    SettingsError,
    UnreachableError,
    raise_if_error,
)
from metalk8s_expand.platform.kubernetes.api import MAX_CONNECTIONS, JsonObject
from metalk8s_expand.platform.kubernetes.client import (
    AttemptLimit,
    Kube,
    explain_forbidden,
    retry_on_conflict,
    store_config_map,
)
from metalk8s_expand.platform.kubernetes.objects import get_name
from metalk8s_expand.platform.messages import Command, Hint

log = logging.getLogger(__name__)

MAX_WRITE_ATTEMPTS = 5
# Explains, in the error for a 403 response, what the permission is needed for.
_READ_PURPOSE = "read what registrations have set on Nodes"


class StoredRecord:
    """The ownership record of one Node, as a registration reads and replaces it."""

    def __init__(self, kube: Kube, name: str) -> None:
        self._kube = kube
        self._name = name
        self._shared = kube.config_map(*LEGACY_CONFIG_MAP)
        records, errors = read_records(kube, [name], self._shared)
        raise_if_error(errors.get(name))
        self.owned = records.get(name, NOTHING_OWNED)

    def migrate(self, is_required: bool) -> None:
        try:
            _migrate_legacy_records(self._kube, self._shared)
        except ExpandError:
            # RBAC may not allow writing records, which is fine if this one does not change.
            if is_required:
                raise

    def replace(self, new: OwnedFields) -> None:
        """Raise ConflictError if the stored record has changed, or others keep writing it."""
        if new == self.owned:
            return
        kube, name = self._kube, self._name

        def replace_if_unchanged() -> bool:
            config_map = _read_config_maps(kube, [name]).get(name)
            if _parse_config_map(name, config_map) != self.owned:
                return False
            _write_config_map(kube, name, ownership_record.serialize(new), config_map)
            return True

        limit = AttemptLimit(MAX_WRITE_ATTEMPTS, lambda _: _build_contention_error(name))
        if not retry_on_conflict(replace_if_unchanged, limit):
            message = "the record of this Node changed during the registration"
            raise ConflictError(message, code="ownership-record-changed", node=name)
        self.owned = new
        log.debug("Node %s: updated the ownership record", name)


def load_records(
    kube: Kube, names: Sequence[str] | None
) -> tuple[dict[str, OwnedFields], dict[str, SettingsError]]:
    """Return the valid records of these Nodes, or of all, and an error for each corrupt one."""
    return read_records(kube, names, kube.config_map(*LEGACY_CONFIG_MAP))


def has_record(kube: Kube, name: str) -> bool:
    """Return whether an ownership record is stored for the Node ``name``, even a corrupt one."""
    records, errors = load_records(kube, [name])
    return bool(records or errors)


def read_records(
    kube: Kube, names: Sequence[str] | None, shared: JsonObject | None
) -> tuple[dict[str, OwnedFields], dict[str, SettingsError]]:
    """Use the legacy ConfigMap ``shared`` for the Nodes that have none of their own.

    It must be read first: in the other order, a migration between the reads would hide a record.
    """
    legacy_lines = _get_data(shared)
    config_maps = _read_config_maps(kube, names)
    if names is None:
        names = list({**legacy_lines, **config_maps})
    records = {}
    errors = {}
    for name in names:
        try:
            if name in config_maps:
                records[name] = _parse_config_map(name, config_maps[name])
            elif name in legacy_lines:
                records[name] = ownership_record.parse(name, legacy_lines[name], shared=True)
        except SettingsError as error:
            errors[name] = error
    return records, errors


def _build_contention_error(name: str) -> ConflictError:
    return ConflictError(
        f"ConfigMap {NAMESPACE}/{name} could not be changed in {MAX_WRITE_ATTEMPTS} attempts",
        code="too-many-conflicts",
        hint=Hint(
            "find out which client writes it, on the bootstrap node: ",
            Command(f"kubectl -n {NAMESPACE} get configmap {name} --show-managed-fields -o yaml"),
        ),
    )


def delete_record(kube: Kube, name: str) -> None:
    """Migrate first, so that no copy of the record remains in the legacy ConfigMap."""
    _migrate_legacy_records(kube, kube.config_map(*LEGACY_CONFIG_MAP))
    kube.delete_config_map(NAMESPACE, name)


def _migrate_legacy_records(kube: Kube, shared: JsonObject | None) -> None:
    """Create the missing per-Node ConfigMaps from ``shared``, then empty it."""
    lines = _get_data(shared)
    if shared is None or not lines:
        return
    existing = _read_config_maps(kube, lines)
    log.debug("Migrating %d ownership records from ConfigMap %s/%s", len(lines), *LEGACY_CONFIG_MAP)

    def copy(name: str) -> None:
        # A conflict means that another process has just copied this record.
        with suppress(ConflictError):
            _write_config_map(kube, name, lines[name], None)

    with ThreadPoolExecutor(MAX_CONNECTIONS) as pool:
        list(pool.map(copy, [name for name in lines if name not in existing]))
    version = shared["metadata"]["resourceVersion"]
    # A conflict here means that another process has emptied it.
    with suppress(ConflictError):
        kube.json_patch_config_map(
            *LEGACY_CONFIG_MAP,
            [
                {"op": "test", "path": "/metadata/resourceVersion", "value": version},
                {"op": "remove", "path": "/data"},
            ],
        )


def _read_config_maps(kube: Kube, names: Collection[str] | None) -> dict[str, JsonObject]:
    """Fetch only one ConfigMap if there is one name, and otherwise all."""
    if names is None or len(names) != 1:
        config_maps = explain_forbidden(_READ_PURPOSE, lambda: kube.config_maps(NAMESPACE))
        return {
            get_name(config_map): config_map
            for config_map in config_maps
            if KEY in _get_data(config_map)
        }
    [name] = names
    config_map = explain_forbidden(_READ_PURPOSE, lambda: kube.config_map(NAMESPACE, name))
    return {} if config_map is None else {name: config_map}


def _write_config_map(kube: Kube, name: str, line: str, config_map: JsonObject | None) -> None:
    """``config_map`` is the ConfigMap as it was last read, or None to create it."""
    data = {KEY: line}
    if store_config_map(kube, NAMESPACE, name, data, config_map):
        return
    # The API server responded with 404: this is the first record, so the namespace is missing.
    with suppress(ConflictError):
        kube.create("/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
    if not store_config_map(kube, NAMESPACE, name, data, config_map):
        raise UnreachableError(
            f"the API server does not find the namespace {NAMESPACE}, which was just created",
            code="namespace-missing",
            node=name,
            hint="run the same command again",
        )


def _parse_config_map(name: str, config_map: JsonObject | None) -> OwnedFields:
    return ownership_record.parse(name, _get_data(config_map).get(KEY, EMPTY_RECORD))


def _get_data(config_map: JsonObject | None) -> Mapping[str, str]:
    return (config_map or {}).get("data") or {}
