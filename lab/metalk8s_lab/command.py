"""Run external programs, always with an argument list and a timeout."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from metalk8s_lab.errors import LabError

_MAX_OUTPUT_CHARACTERS = 3000


def run(
    argv: Sequence[str | Path],
    *,
    timeout: float = 60,
    check: bool = True,
    input: str | None = None,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
) -> subprocess.CompletedProcess[str]:
    """Run a program, wait for it to exit, and return the result with its captured output.

    Raise ``LabError`` if it cannot be started, if it exceeds ``timeout`` seconds, or if ``check``
    is true and the exit code is not 0.
    """
    arguments = [str(argument) for argument in argv]
    try:
        result = subprocess.run(
            arguments,
            timeout=timeout,
            input=input,
            stdin=subprocess.DEVNULL if input is None else None,
            capture_output=True,
            text=True,
            errors="replace",
            env=env,
            cwd=cwd,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise LabError(f"{' '.join(arguments)}: timed out after {timeout:.0f} s") from error
    except OSError as error:
        raise LabError(f"cannot run {arguments[0]}: {error}") from error
    if check and result.returncode != 0:
        output = (result.stdout + result.stderr).strip()[-_MAX_OUTPUT_CHARACTERS:]
        raise LabError(f"{' '.join(arguments)}: exit code {result.returncode}\n{output}")
    return result


def succeeds(argv: Sequence[str | Path], *, timeout: float = 30) -> bool:
    """Return whether a program runs and exits with 0; never raise ``LabError``."""
    try:
        return run(argv, timeout=timeout, check=False).returncode == 0
    except LabError:
        return False
