"""Call Salt runner functions with ``salt-run`` in the master's container."""

import json
from typing import Any, Sequence

from .containers import run_in_master
from .errors import ExitCode, InstallError
from .host import CommandResult, Host
from .output import get_last_line

SALT_TIMEOUT_S = 120


def call_runner(host: Host, arguments: Sequence[str], timeout_s: int = SALT_TIMEOUT_S) -> str:
    """Call a runner function and return its output. Raise InstallError if it fails."""
    result = _run_salt_run(host, arguments, timeout_s)
    if result.exit_code != 0:
        command = " ".join(["salt-run", *arguments])
        cause = get_last_line(result.stdout + "\n" + result.stderr)
        raise InstallError(
            ExitCode.FAILED,
            f"{command} exited with {result.exit_code} in the master's container: {cause}",
        )
    return result.stdout


def try_runner(host: Host, function: str) -> Any:
    """Call a runner function and return its parsed result, or None if it fails.

    Use this where a failure must not prevent the repair of a broken installation.
    """
    result = _run_salt_run(host, [function], SALT_TIMEOUT_S)
    if result.exit_code != 0:
        return None
    try:
        return json.loads(result.stdout)
    except ValueError:
        return None


def _run_salt_run(host: Host, arguments: Sequence[str], timeout_s: int) -> CommandResult:
    command = ["salt-run", "--log-level=quiet", "--out=json", *arguments]
    return run_in_master(host, command, timeout_s)
