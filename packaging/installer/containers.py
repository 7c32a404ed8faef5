"""Use crictl to find and stop the salt-master Pod's containers, and to run commands in them."""

import json
import re
from typing import List, Optional, Sequence, Set

from .errors import ExitCode, InstallError
from .host import CommandResult, Host

POLL_INTERVAL_S = 2
CRICTL_TIMEOUT_S = 30
# How long to wait for a salt-master container that may just be starting.
START_TIMEOUT_S = 60
STOP_GRACE_PERIOD_S = 30
STOP_TIMEOUT_S = 90
# How many times to check whether a killed command's container is gone.
MAX_EXIT_POLLS = 4

# SIGKILL and SIGTERM, as Python and as a shell report them.
_KILLED_EXIT_CODES = (-9, -15, 137, 143)
# crictl itself exits with 1, and prints the exit code of the command in the container.
_KILLED_MESSAGE = re.compile(r"exit code 1(37|43)\b")


def _query_containers(host: Host, name: str) -> CommandResult:
    """Run ``crictl ps``, which prints the ID of each running container with the given name."""
    command = [
        "crictl", "ps", "--quiet", "--state", "Running",
        "--label", "io.kubernetes.pod.namespace=kube-system",
        "--label", "io.kubernetes.container.name=" + name,
    ]  # fmt: skip
    return host.run(command, CRICTL_TIMEOUT_S)


def list_master_containers(host: Host) -> List[str]:
    """Return the IDs of the running salt-master containers."""
    return _query_containers(host, "salt-master").stdout.split()


def list_api_containers(host: Host) -> Set[str]:
    """Return the IDs of the running salt-api containers, excluding any salt-master container."""
    container_ids = set(_query_containers(host, "salt-api").stdout.split())
    return container_ids - set(list_master_containers(host))


def find_master_container(host: Host, exit_code: ExitCode = ExitCode.FAILED) -> str:
    """Wait until exactly one salt-master container is running, and return its ID.

    On timeout, raise an InstallError with ``exit_code``.
    """
    deadline = host.read_clock() + START_TIMEOUT_S
    while True:
        result = _query_containers(host, "salt-master")
        container_ids = result.stdout.split()
        if result.exit_code == 0 and len(container_ids) == 1:
            return container_ids[0]
        if host.read_clock() > deadline:
            detail = ": " + result.stderr if result.stderr else ""
            raise InstallError(
                exit_code,
                f"expected one running salt-master container, found {len(container_ids)}{detail}: "
                "see crictl ps --all",
            )
        host.sleep(POLL_INTERVAL_S)


def find_master_pid_namespace(host: Host) -> Optional[str]:
    """Return the PID namespace of the salt-master container, or None if it is unknown."""
    result = host.run(["crictl", "inspect", find_master_container(host)], CRICTL_TIMEOUT_S)
    try:
        pid = json.loads(result.stdout)["info"]["pid"]
    except (ValueError, KeyError, TypeError):
        return None
    return host.read_pid_namespace(str(pid))


def stop_containers(host: Host, *container_ids: str) -> CommandResult:
    """Stop containers. The kubelet then starts new ones in their place."""
    command = ["crictl", "stop", f"--timeout={STOP_GRACE_PERIOD_S}", *container_ids]
    return host.run(command, STOP_TIMEOUT_S)


def run_in_master(host: Host, argv: Sequence[str], timeout_s: int) -> CommandResult:
    """Run a command in the salt-master container.

    A killed installer may have left the container shutting down. If it exits during the command,
    the command is repeated in the container that replaces it.
    """
    deadline = host.read_clock() + timeout_s
    while True:
        container_id = find_master_container(host)
        result = host.run(["crictl", "exec", container_id, *argv], timeout_s)
        if result.exit_code == 0 or host.read_clock() > deadline:
            return result
        if not _has_container_exited(host, container_id, result):
            return result


def _has_container_exited(host: Host, container_id: str, failure: CommandResult) -> bool:
    """Return whether a command failed because its container exited."""
    was_killed = failure.exit_code in _KILLED_EXIT_CODES or _KILLED_MESSAGE.search(failure.stderr)
    # A container is still listed as running for a moment after its processes are killed.
    polls = MAX_EXIT_POLLS if was_killed else 1
    for poll in range(polls):
        if poll > 0:
            host.sleep(POLL_INTERVAL_S)
        if container_id not in list_master_containers(host):
            return True
    return False
