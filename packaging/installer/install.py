"""Install or upgrade the extension, or complete an interrupted installation."""

from . import (
    command,
    config_file,
    paths,
    pillar,
    readiness,
    requirements,
    restart,
    restore,
    sync,
    tree,
)
from .activity import check_master_idle
from .archive import Archive, read_archive
from .backups import back_up_file
from .containers import find_master_container
from .errors import ExitCode
from .host import Host
from .master import Master, has_salt_3002, read_master
from .options import Options
from .output import print_info
from .plan import Plan, build_plan, describe_changes
from .record import Record, add_files, build_final_record, read_record, write_record
from .status import report_status


def install(host: Host, options: Options, archive_directory: str) -> ExitCode:
    """Install or upgrade the extension from the release archive in ``archive_directory``.

    This may restart the Salt master and salt-api, and sync modules to the master and the minions.
    With ``options.dry_run``, only print the changes. Return the exit code, which is FAILED if the
    installed extension does not pass the final status check.
    """
    archive = read_archive(archive_directory)
    requirements.check_bootstrap_host(host)
    container_id = find_master_container(host, ExitCode.REQUIREMENTS_NOT_MET)
    requirements.check_versions(host, archive)
    record = read_record(host)
    master = read_master(host, archive.supports_salt_3002())
    requirements.check_no_other_installation(host, master, record)
    config_file.check_file_roots(master)
    is_restored = restore.is_restored(host, record)
    restore.check_reactor(options, is_restored)

    plan = build_plan(host, options, archive, master, record, container_id)
    if plan.needs_config_write or plan.reactor_setup:
        config_file.check_merged_config(
            host, archive, master, plan.config, plan.operator_settings, plan.reactor_setup
        )
    for note in plan.notes:
        print_info(note)

    changes = describe_changes(plan, archive)
    if not changes:
        print_info(f"metalk8s-expand {archive.version} is installed and up to date: nothing to do")
    elif options.dry_run:
        print_info("\n".join(changes))
    else:
        if plan.needs_master_restart:
            check_master_idle(host)
        # That was the last check. Up to here, nothing has been changed.
        if is_restored:
            host.write_file(paths.RESTORE_MARKER, b"")
        _apply_plan(host, options, archive, master, record, plan)

    if options.dry_run:
        if is_restored:
            print_info(restore.describe(archive))
        return ExitCode.SUCCESS
    readiness.wait_for_ready_pod(host, options.restart_timeout_s)
    exit_code = report_status(host, master)
    _print_next_step(host, archive, exit_code, is_restored)
    return exit_code


def _print_next_step(host: Host, archive: Archive, exit_code: ExitCode, is_restored: bool) -> None:
    declaration = f"{pillar.find_pillar_directory(host)}/{pillar.DECLARATION_FILE}"
    if is_restored:
        print_info(restore.describe(archive))
        if exit_code == ExitCode.SUCCESS:
            host.remove_file(paths.RESTORE_MARKER)
    elif exit_code == ExitCode.SUCCESS and host.read_text(declaration) == pillar.EMPTY_DECLARATION:
        print_info(f"\nNext, declare the nodes to add in {declaration}")


def _apply_plan(
    host: Host, options: Options, archive: Archive, master: Master, record: Record, plan: Plan
) -> None:
    """Write the files, restart and sync Salt as needed, and remove files of other versions."""
    record = _write_files(host, archive, master, record, plan)

    if plan.needs_master_restart:
        record = restart.restart_master(host, record, options.restart_timeout_s)
    elif plan.needs_master_sync or record.minion_sync_pending:
        # A killed run may have restarted the master a moment ago.
        restart.wait_for_master(host, options.restart_timeout_s)
    if plan.needs_master_sync:
        sync.sync_master(host, master, lambda: sync.list_outdated_modules(host, archive, master))
    if record.minion_sync_pending:
        restart.restart_api(host, options.restart_timeout_s)
        record = sync.sync_minions(host, master, record)

    tree.remove_unmodified_files(host, record, plan.other_versions_files)
    write_record(host, build_final_record(host, record, archive.tree_name, plan.desired_digests))
    print_info(f"metalk8s-expand {archive.version} is installed")


def _write_files(
    host: Host, archive: Archive, master: Master, record: Record, plan: Plan
) -> Record:
    """Copy the archive's files, and write the master's configuration file and the pillar.

    Files that were modified outside the installer are backed up first. Return ``record`` (the
    content of installed.json) with the new files and any pending restart added.
    """
    for path in plan.modified_files:
        back_up_file(host, path)

    # Record every file before writing it, so that a killed run leaves no unknown files behind.
    record = add_files(record, plan.desired_digests)
    record = record._replace(
        tree_name=archive.tree_name, minion_sync_pending=plan.needs_minion_sync
    )
    write_record(host, record)

    if plan.needs_tree_copy:
        tree.copy_tree(host, archive)
    if has_salt_3002(master.metalk8s_version):
        requirements.check_interpreter_starts(host, archive)
    command.write_files(host, archive, plan.command_files)
    if plan.needs_config_write:
        record = restart.record_pending_restart(host, record)
        # Save the operator's settings before replacing the file that they come from.
        if plan.operator_settings:
            print_info(
                f"writing {paths.OPERATOR_SETTINGS_FILE}, with your settings from the replaced file"
            )
            host.write_file(paths.OPERATOR_SETTINGS_FILE, plan.operator_settings, 0o600)
        print_info(f"writing {paths.CONFIG_FILE}")
        host.write_file(paths.CONFIG_FILE, plan.config)
    if plan.pillar_changes:
        pillar.set_up_pillar(host, master)
    return record
