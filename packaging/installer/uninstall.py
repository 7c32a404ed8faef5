"""Uninstall the extension, keeping everything that an operator has added or modified."""

import os
from typing import List

from . import paths, pillar, restart, sync, tree
from .activity import check_master_idle
from .backups import back_up_file, check_overwrite_allowed
from .containers import find_master_container
from .errors import ExitCode
from .host import Host
from .master import read_master
from .options import Options
from .output import print_info
from .record import Record, read_record, select_modified, select_unmodified
from .requirements import check_bootstrap_host


def uninstall(host: Host, options: Options) -> ExitCode:
    """Remove the extension from the Salt master and the minions, and return the exit code.

    This deletes the unmodified files that installed.json lists, restarts the master and salt-api,
    and runs ``saltutil.sync_all`` so that Salt drops its cached copies of the extension's modules.
    With ``options.dry_run``, only print the changes.
    """
    record = read_record(host)
    if not record.files:
        host.remove_directory_if_empty(paths.INSTALL_DIR)
        print_info("this command has not installed metalk8s-expand on this host: nothing to do")
        return ExitCode.SUCCESS

    check_bootstrap_host(host)
    container_id = find_master_container(host, ExitCode.REQUIREMENTS_NOT_MET)
    master = read_master(host, record.supports_salt_3002())
    modified_config_files = select_modified(host, record, [paths.CONFIG_FILE])
    check_overwrite_allowed(modified_config_files, options)
    needs_master_sync = bool(sync.list_synced_entry_points(host, master))
    if needs_master_sync:
        # Fail now, rather than halfway through, if there is no saltenv to sync from.
        sync.choose_master_saltenv(master)
    needs_restart = host.has_file(paths.CONFIG_FILE) or record.stale_container_id == container_id

    if options.dry_run:
        print_info("\n".join(_describe_changes(host, record, needs_restart)))
        return ExitCode.SUCCESS
    if needs_restart:
        check_master_idle(host)

    # That was the last check. Up to here, nothing has been changed.
    for path in modified_config_files:
        back_up_file(host, path)
    if needs_restart:
        record = restart.record_pending_restart(host, record)
        host.remove_file(paths.CONFIG_FILE)
        record = restart.restart_master(host, record, options.restart_timeout_s)
    else:
        restart.wait_for_master(host, options.restart_timeout_s)
    if needs_master_sync:
        sync.sync_master(host, master, lambda: sync.list_synced_entry_points(host, master))
    if record.minion_sync_pending:
        restart.restart_api(host, options.restart_timeout_s)
        record = sync.sync_minions(host, master, record)
    _remove_files(host, record)
    return ExitCode.SUCCESS


def _describe_changes(host: Host, record: Record, needs_restart: bool) -> List[str]:
    """Return the lines that --uninstall --check prints."""
    recorded_files = sorted(record.files)
    lines: List[str] = []
    for path in select_unmodified(host, record, recorded_files):
        # Name each tree once instead of listing its files.
        tree_name = paths.find_tree_name(path)
        removed_path = paths.get_tree_path(tree_name) if tree_name else path
        line = f"would remove {removed_path}"
        if line not in lines:
            lines.append(line)

    modified_pillar_files = pillar.list_modified_pillar_files(host)
    for path in select_modified(host, record, recorded_files) + modified_pillar_files:
        if path == paths.CONFIG_FILE:
            # The master would go on loading the extension. Only --overwrite gets this far.
            lines.append(f"would remove {path}, keeping a copy in {paths.BACKUP_DIR}")
        else:
            lines.append(f"would keep {path}: it was modified outside the installer")
    if not modified_pillar_files:
        lines.append(f"would remove {pillar.find_pillar_directory(host)}")
    if needs_restart:
        lines.append("would restart the Salt master and salt-api")
    lines.append("would sync the master and the minions, leaving only MetalK8s's modules")
    return lines


def _remove_files(host: Host, record: Record) -> None:
    """Remove the installed files that nobody has modified, and print which files are kept."""
    recorded_files = sorted(record.files)
    modified_files = select_modified(host, record, recorded_files)
    tree.remove_unmodified_files(host, record, recorded_files)
    modified_pillar_files = pillar.list_modified_pillar_files(host)
    if not modified_pillar_files:
        pillar.remove_pillar(host)
    host.remove_files([paths.RESTORE_MARKER, paths.RECORD_FILE])
    host.remove_directory_if_empty(paths.INSTALL_DIR)

    print_info("metalk8s-expand is uninstalled")
    for path in modified_files + modified_pillar_files:
        print_info(f"kept: {path} was modified outside the installer")
    if host.has_file(paths.OPERATOR_SETTINGS_FILE):
        print_info(f"kept: {paths.OPERATOR_SETTINGS_FILE} contains your settings")
    if set(host.list_directory(paths.INSTALL_DIR)) - {os.path.basename(paths.PILLAR_LINK)}:
        print_info(f"kept: {paths.INSTALL_DIR} contains files that the installer did not write")
    if host.list_directory(paths.DATA_DIR):
        print_info(f"kept: {paths.DATA_DIR}, whose etcd snapshots contain the cluster's Secrets")
