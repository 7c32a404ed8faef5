"""Compare the host with the archive, and work out what an installation has to change."""

import hashlib
from typing import Dict, List, NamedTuple, Optional

from . import command, paths, reactor
from .archive import Archive
from .backups import check_overwrite_allowed
from .config_file import render_config
from .host import Host
from .master import Master
from .operator_settings import extract_operator_settings
from .options import Options
from .pillar import plan_pillar
from .record import Record, build_final_record, select_modified, select_unmodified
from .sync import list_outdated_modules
from .tree import list_files_to_copy


class Plan(NamedTuple):
    """The files that an installation must leave on the host, and the steps that it needs."""

    # The desired content of the configuration file.
    config: bytes
    # The desired digest of every installed file, by path.
    desired_digests: Dict[str, str]
    # Files modified outside the installer, which are backed up and replaced.
    modified_files: List[str]
    # The new content of the operator's settings file. Empty if that file stays as it is.
    operator_settings: bytes
    # None if --reactor is off.
    reactor_setup: Optional[reactor.Setup]
    notes: List[str]
    # A description of each change to the pillar directory.
    pillar_changes: List[str]
    # The recorded files of other versions, including those that a killed run has already removed.
    other_versions_files: List[str]
    # Those of them that exist unmodified, which are removed.
    obsolete_files: List[str]
    # The files of the metalk8s-expand command that have to be written.
    command_files: List[str]
    needs_tree_copy: bool
    needs_config_write: bool
    needs_master_restart: bool
    needs_master_sync: bool
    # Whether to restart salt-api and sync the minions.
    needs_minion_sync: bool
    # Whether installed.json must be rewritten. This can be the only change: if that file was lost,
    # or if the installer was killed just before it finished.
    needs_record_update: bool


def build_plan(
    host: Host,
    options: Options,
    archive: Archive,
    master: Master,
    record: Record,
    container_id: str,
) -> Plan:
    """Compare the host with the release archive, and return the changes needed to install it.

    ``record`` is the content of installed.json, and ``container_id`` is the ID of the running
    salt-master container. Raise InstallError if a file that was modified outside the installer
    would be replaced without --overwrite.
    """
    operator_settings = b""
    if options.overwrite and select_modified(host, record, [paths.CONFIG_FILE]):
        operator_settings = extract_operator_settings(host, master)
    reactor_setup = None
    notes = []
    has_reactor = reactor.is_enabled(host, options)
    if has_reactor or options.reactor is False:
        setup = reactor.plan_setup(host, master, operator_settings)
        notes = reactor.describe_handwritten(setup)
        reactor_setup = setup if has_reactor else None
    config = render_config(archive, master, reactor_setup)
    outdated_modules = list_outdated_modules(host, archive, master)
    is_config_outdated = host.read_bytes(paths.CONFIG_FILE) != config
    desired_digests = _collect_desired_digests(archive, config)

    differing_files = [
        path for path, digest in sorted(desired_digests.items()) if host.hash_file(path) != digest
    ]
    modified_files = select_modified(host, record, differing_files)
    check_overwrite_allowed(modified_files, options)

    other_versions_files = [
        path
        for path in sorted(record.files)
        if path not in desired_digests and paths.find_tree_name(path)
    ]
    final_record = build_final_record(host, record, archive.tree_name, desired_digests)
    return Plan(
        config=config,
        desired_digests=desired_digests,
        modified_files=modified_files,
        operator_settings=operator_settings,
        reactor_setup=reactor_setup,
        notes=notes,
        pillar_changes=plan_pillar(host, master),
        other_versions_files=other_versions_files,
        obsolete_files=select_unmodified(host, record, other_versions_files),
        command_files=command.list_outdated_files(host, archive),
        needs_tree_copy=bool(list_files_to_copy(host, archive)),
        needs_config_write=is_config_outdated,
        needs_master_restart=is_config_outdated or record.stale_container_id == container_id,
        needs_master_sync=is_config_outdated or bool(outdated_modules),
        needs_minion_sync=is_config_outdated or record.minion_sync_pending,
        needs_record_update=record != final_record,
    )


def _collect_desired_digests(archive: Archive, config: bytes) -> Dict[str, str]:
    digests = {
        paths.get_tree_path(archive.tree_name, name): digest
        for name, digest in archive.digests.items()
    }
    digests[paths.CONFIG_FILE] = hashlib.sha256(config).hexdigest()
    return {**digests, **command.collect_digests(archive)}


def describe_changes(plan: Plan, archive: Archive) -> List[str]:
    """Return the lines that --check prints for a plan. There are none if nothing has to change."""
    lines = _describe_file_changes(plan, archive)
    if plan.needs_master_restart:
        lines.append("would restart the Salt master")
    if plan.needs_master_sync:
        lines.append("would sync the master")
    if plan.needs_minion_sync:
        lines.append("would restart salt-api")
        lines.append("would sync the minions")
    if plan.obsolete_files:
        noun = "file" if len(plan.obsolete_files) == 1 else "files"
        lines.append(f"would remove {len(plan.obsolete_files)} {noun} of an earlier version")
    if plan.needs_record_update and not lines:
        lines.append(f"would write {paths.RECORD_FILE}")
    return lines


def _describe_file_changes(plan: Plan, archive: Archive) -> List[str]:
    lines = []
    for path in plan.modified_files:
        lines.append(f"would replace {path}, and keep a copy in {paths.BACKUP_DIR}")
    if plan.needs_tree_copy:
        lines.append(f"would write {paths.get_tree_path(archive.tree_name)}")
    lines += [f"would write {path}" for path in plan.command_files]
    if plan.operator_settings:
        lines.append(
            f"would write {paths.OPERATOR_SETTINGS_FILE}, with your settings from the replaced file"
        )
    for change in plan.pillar_changes:
        lines.append(f"would {change}")
    if plan.needs_config_write:
        lines.append(f"would write {paths.CONFIG_FILE}:")
        lines += ["    " + line for line in plan.config.decode("utf-8").splitlines()]
    return lines
