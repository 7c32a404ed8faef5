"""Sync Salt's extension modules to the master and the minions, the way MetalK8s does."""

import contextlib
import json
import re
from typing import Any, Callable, Dict, List

from . import paths
from .archive import Archive
from .containers import run_in_master
from .errors import ExitCode, InstallError
from .host import Host
from .master import SALTENV_PREFIX, VERSION_LABEL, Master, choose_salt_tree, has_salt_3002
from .output import format_list, get_last_line, print_info
from .record import Record, write_record
from .runners import call_runner

SYNC_TIMEOUT_S = 600
KUBECTL_TIMEOUT_S = 30
# The delay after each unsuccessful attempt to sync the master.
MASTER_SYNC_DELAYS_S = (0, 5, 10)
# The master may have just restarted. Its minions reconnect within a minute, and each attempt waits
# 20 s for them.
MAX_MINION_SYNC_ATTEMPTS = 3


def choose_master_saltenv(master: Master) -> str:
    """Return the saltenv of the master's MetalK8s version, or else the newest one it can load."""
    current_saltenv = SALTENV_PREFIX + master.metalk8s_version
    if current_saltenv in master.file_roots:
        return current_saltenv
    saltenvs = [
        saltenv
        for saltenv in master.list_supported_saltenvs()
        if has_salt_3002(saltenv) == has_salt_3002(master.metalk8s_version)
    ]
    if not saltenvs:
        raise InstallError(
            ExitCode.REQUIREMENTS_NOT_MET,
            f"the master's file_roots have no saltenv metalk8s-{master.min_major} or newer "
            "for its version of Salt, so it cannot be synced: add the MetalK8s archive, then run "
            "the same command again",
        )
    return saltenvs[-1]


def list_outdated_modules(host: Host, archive: Archive, master: Master) -> List[str]:
    """Return paths in the master's module cache that are missing or differ from the archive."""
    salt_tree = choose_salt_tree(choose_master_saltenv(master))
    outdated = []
    for name, digest in sorted(archive.digests.items()):
        # Salt syncs salt/_runners/x.py to <extension_modules>/runners/x.py.
        match = re.match(salt_tree + r"/_(.*\.py)$", name)
        if match:
            synced_path = f"{master.extension_modules}/{match.group(1)}"
            if host.hash_file(synced_path) != digest:
                outdated.append(synced_path)
    return outdated


def list_synced_entry_points(host: Host, master: Master) -> List[str]:
    """Return the paths of the extension's runner and library, if they are synced to the master."""
    entry_points = [
        f"{master.extension_modules}/runners/metalk8s_expand.py",
        f"{master.extension_modules}/utils/metalk8s_expand/__init__.py",
    ]
    return [path for path in entry_points if host.has_file(path)]


def sync_master(host: Host, master: Master, list_wrong_files: Callable[[], List[str]]) -> None:
    """Run ``saltutil.sync_all`` on the master, and verify the result.

    ``list_wrong_files`` returns the files that the sync should have updated or removed, but did
    not. While there are any, the sync is repeated. Raise InstallError after three attempts.
    """
    saltenv = choose_master_saltenv(master)
    wrong_files: List[str] = []
    for delay_s in MASTER_SYNC_DELAYS_S:
        print_info(f"syncing the master from {saltenv}")
        # Otherwise the master uses a cached file list that can be 20 s old.
        call_runner(host, ["fileserver.clear_file_list_cache", f"saltenv={saltenv}"])
        call_runner(host, ["saltutil.sync_all", f"saltenv={saltenv}"], SYNC_TIMEOUT_S)
        if has_salt_3002(saltenv):
            # There, the sync_all runner leaves out rosters.
            call_runner(host, ["saltutil.sync_roster", f"saltenv={saltenv}"], SYNC_TIMEOUT_S)
        wrong_files = list_wrong_files()
        if not wrong_files:
            return
        host.sleep(delay_s)
    raise InstallError(
        ExitCode.FAILED,
        f"saltutil.sync_all saltenv={saltenv} did not update {format_list(wrong_files)}: "
        "run the same command again",
    )


def sync_minions(host: Host, master: Master, record: Record) -> Record:
    """Run ``saltutil.sync_all`` on each minion, from the saltenv of its MetalK8s version.

    An unresponsive minion is not an error, because MetalK8s syncs it later. Afterward, mark the
    sync as done in installed.json, and return the updated record.
    """
    for saltenv in master.list_supported_saltenvs():
        minions = _list_nodes(host, saltenv)
        if minions:
            _sync_saltenv_minions(host, master, saltenv, minions)
    record = record._replace(minion_sync_pending=False)
    write_record(host, record)
    return record


def _list_nodes(host: Host, saltenv: str) -> List[str]:
    """Return the names of the Nodes that are labeled with a saltenv's MetalK8s version.

    If kubectl fails, print a note and return an empty list.
    """
    version = saltenv[len(SALTENV_PREFIX) :]
    command = [
        "kubectl", f"--kubeconfig={paths.KUBECONFIG}", "get", "nodes",
        f"--selector={VERSION_LABEL}={version}", "--output=name", "--request-timeout=20s",
    ]  # fmt: skip
    result = host.run(command, KUBECTL_TIMEOUT_S)
    if result.exit_code != 0:
        print_info(f"note: cannot list the nodes of {saltenv}: {get_last_line(result.stderr)}")
        return []
    # kubectl prints node/NAME.
    return [resource.partition("/")[2] for resource in result.stdout.split()]


def _sync_saltenv_minions(host: Host, master: Master, saltenv: str, minions: List[str]) -> None:
    """Sync the minions from a saltenv, with retries. Print a note about any that still fail."""
    print_info(f"syncing the minions of {saltenv}")
    remaining = minions
    for _ in range(MAX_MINION_SYNC_ATTEMPTS):
        remaining = _run_sync_job(host, master, saltenv, remaining)
        if not remaining:
            return
    print_info(
        f"note: could not sync {format_list(remaining)}; MetalK8s syncs them with its next state, "
        "or run in the master's container: "
        f"salt --list {','.join(remaining)} saltutil.sync_all saltenv={saltenv}"
    )


def _run_sync_job(host: Host, master: Master, saltenv: str, minions: List[str]) -> List[str]:
    """Run ``saltutil.sync_all`` on the minions, and return those on which it did not succeed."""
    # With --static, Salt 3002 crashes on a missing minion. Have it print one line for each instead.
    is_by_line = has_salt_3002(master.metalk8s_version)
    output_option = "--out-indent=-1" if is_by_line else "--static"
    command = [
        "salt", "--log-level=quiet", "--out=json", output_option, "--timeout=20",
        "--list", ",".join(minions), "saltutil.sync_all", f"saltenv={saltenv}",
    ]  # fmt: skip
    result = run_in_master(host, command, SYNC_TIMEOUT_S)
    responses: Dict[str, Any] = {}
    for document in result.stdout.splitlines() if is_by_line else [result.stdout]:
        with contextlib.suppress(ValueError, TypeError):
            responses.update(json.loads(document))
    return [minion for minion in minions if not isinstance(responses.get(minion), dict)]
