"""Restart the Salt master and salt-api, which read their configuration only at startup."""

from typing import Optional

from . import containers
from .errors import ExitCode, InstallError
from .host import Host
from .output import get_last_line, print_info
from .record import Record, write_record
from .runners import SALT_TIMEOUT_S

_TIMEOUT_HINT = "see crictl ps --all and crictl logs, then run the same command again"


def record_pending_restart(host: Host, record: Record) -> Record:
    """Note in installed.json that the running master needs a restart and the minions a sync.

    Call this before changing the configuration, so that the next run of the installer does both if
    this one is killed. Return the updated record.
    """
    updated = record._replace(
        stale_container_id=containers.find_master_container(host), minion_sync_pending=True
    )
    if updated != record:
        write_record(host, updated)
    return updated


def restart_master(host: Host, record: Record, timeout_s: int) -> Record:
    """Stop the master's container, and wait until the kubelet's replacement responds.

    The restart is noted as pending in installed.json until then. Return the updated record.
    """
    # Even a container that started in the meantime may have missed the last file we wrote.
    record = record_pending_restart(host, record)
    print_info("restarting the Salt master")
    result = containers.stop_containers(host, record.stale_container_id)
    stop_error = result.stderr if result.exit_code != 0 else None
    wait_for_master(host, timeout_s, record.stale_container_id, stop_error)
    record = record._replace(stale_container_id="")
    write_record(host, record)
    return record


def wait_for_master(
    host: Host,
    timeout_s: int,
    stopped_container_id: Optional[str] = None,
    stop_error: Optional[str] = None,
) -> None:
    """Wait until the master responds, from a container other than the stopped one.

    ``stop_error`` is reported as the cause of a timeout if no new container appears.
    """
    cause = stop_error or "the kubelet has not started a new container"
    deadline = host.read_clock() + timeout_s
    while host.read_clock() < deadline:
        container_ids = containers.list_master_containers(host)
        if len(container_ids) == 1 and container_ids[0] != stopped_container_id:
            error = _ping_master(host)
            if error is None:
                return
            cause = error
        host.sleep(containers.POLL_INTERVAL_S)
    raise InstallError(
        ExitCode.TIMEOUT,
        f"the Salt master did not respond within {timeout_s} s: {cause}: {_TIMEOUT_HINT}",
    )


def _ping_master(host: Host) -> Optional[str]:
    """Send a request to the master. Return the error, or None if it responded."""
    # No minion has this name, so the request only makes a round trip to the master's port.
    command = ["salt", "--log-level=quiet", "--async", "metalk8s-expand-install", "test.ping"]
    result = containers.run_in_master(host, command, SALT_TIMEOUT_S)
    output = result.stdout + "\n" + result.stderr
    if result.exit_code == 0 or "No minions matched" in output:
        return None
    return get_last_line(output)


def restart_api(host: Host, timeout_s: int) -> None:
    """Restart salt-api if it is running, and wait for its new container."""
    old_container_ids = containers.list_api_containers(host)
    if not old_container_ids:
        return
    print_info("restarting salt-api")
    result = containers.stop_containers(host, *old_container_ids)
    deadline = host.read_clock() + timeout_s
    while not containers.list_api_containers(host) - old_container_ids:
        if host.read_clock() > deadline:
            detail = ": " + result.stderr if result.stderr else ""
            raise InstallError(
                ExitCode.TIMEOUT,
                f"salt-api did not restart within {timeout_s} s{detail}: {_TIMEOUT_HINT}",
            )
        host.sleep(containers.POLL_INTERVAL_S)
