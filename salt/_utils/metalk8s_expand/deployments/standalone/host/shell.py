"""Run shell commands on this host, for the ``metalk8s_expand_host`` Salt states."""

from __future__ import annotations

import shlex
import subprocess

from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.messages import Command, Hint
from metalk8s_expand.platform.remote.redact_logs import redact
from metalk8s_expand.platform.sanitize import sanitize

# Error messages include at most this many characters from the end of a command's output.
MAX_OUTPUT_LENGTH = 500


def succeeds(command: str, timeout_s: float) -> bool:
    try:
        return _run_shell(command, timeout_s).returncode == 0
    except subprocess.TimeoutExpired:
        return False


def run(command: str, timeout_s: float) -> None:
    try:
        process = _run_shell(command, timeout_s)
    except subprocess.TimeoutExpired as error:
        raise DeployError(
            f"{command!r} timed out after {timeout_s:.0f} s",
            code="command-timeout",
            hint=Hint(
                "to see where it hangs, run as root on the node: ",
                Command(f"sh -xc {shlex.quote(command)}"),
            ),
        ) from error
    if process.returncode:
        output = (process.stdout + process.stderr).decode(errors="replace").strip()
        tail = sanitize(redact(output)[-MAX_OUTPUT_LENGTH:]) or "no output"
        raise DeployError(
            f"{command!r} failed with exit code {process.returncode}: {tail}",
            code="command-failed",
        )


def _run_shell(command: str, timeout_s: float) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        ["/bin/sh", "-c", command],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=timeout_s,
        check=False,
    )
