"""Check that salt-ssh will work on a host, using a single SSH command."""

from __future__ import annotations

import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.messages import Command, Hint
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.platform.ssh import process, thin
from metalk8s_expand.platform.ssh.diagnosis import build_error
from metalk8s_expand.platform.ssh.failures import SSHFailure, explain_missing_command
from metalk8s_expand.platform.ssh.process import ProcessResult
from metalk8s_expand.platform.ssh.target import Target

if TYPE_CHECKING:
    from metalk8s_expand.operations.preflight.findings import ReachableHostData
    from metalk8s_expand.platform.ssh.client import SshClient

# The names under which salt-ssh looks for Python 3.
INTERPRETERS = "python3 /usr/libexec/platform-python python"
# salt-ssh unpacks Salt below /var/tmp, and the shell keeps salt-ssh's script in /tmp. With less
# free space than this, it is certain to fail.
MIN_FREE_MIB = {"/tmp": 1, "/var/tmp": 16}

# The script is a single line without single quotes or "!", so that every login shell passes it to
# sh unchanged. It starts Python only once unless sudo fails, and it sets these variables:
#   p  the path of Python
#   v  Python's output: its version, and the free MiB in each temporary directory
#   s  Python's exit code
#   u  empty if sudo worked, "none" if it is not installed, otherwise its exit code
#   l  the exit code of listing the user's sudo rules
#   c  the exit code of asking sudo whether it permits Python
PRINT_VERSION = (
    '"$p" -ESc "import os, sys;'
    " free = lambda s: (s.f_bavail if os.getuid() else s.f_bfree) * s.f_frsize >> 20;"
    " stats = [(d, os.statvfs(d)) for d in sys.argv[1:] if os.path.isdir(d)];"
    # A file system without a size limit, such as ramfs, reports no blocks at all.
    " space = [(d, free(s)) for d, s in stats if s.f_blocks];"
    ' print((sys.version_info[:3], space))"'
    f" {' '.join(MIN_FREE_MIB)}"
)
SUDO = "LC_ALL=C sudo -n"
FIND_PYTHON = f"for n in {INTERPRETERS}; do p=$(command -v $n) && break; done"
RUN_PYTHON = f"v=$({PRINT_VERSION}); s=$?"
RUN_PYTHON_WITH_SUDO = (
    f"v=$({SUDO} -- {PRINT_VERSION}); s=$?;"
    f" if [ $s -gt 0 ]; then u=$s; {RUN_PYTHON};"
    " command -v sudo >/dev/null || u=none;"
    f" {SUDO} -l >/dev/null 2>&1; l=$?;"
    f' {SUDO} -l -- "$p" >/dev/null 2>&1; c=$?; fi'
)

# sudo's exit code does not say why it failed. With LC_ALL=C, sudo and sudo-rs print one of these
# messages. The option requiretty is enforced before anything else.
REQUIRES_TTY = re.compile(r"must have a tty", re.IGNORECASE)
REQUIRES_PASSWORD = re.compile(r"password|interactive authentication", re.IGNORECASE)


@dataclass(frozen=True)
class _ScriptOutput:
    """The parsed output of the shell script that tests Python and sudo on a host."""

    # Text on stdout that the script did not print, such as a banner from the login shell.
    noise: str
    # The path of Python, or empty if there is none.
    interpreter: str
    python_exit_code: str
    python_version: tuple[int, ...]
    # The free space in each temporary directory.
    free_mib: dict[str, int]
    # Empty if sudo worked or was not used, "none" if it is not installed, else its exit code.
    sudo_status: str
    can_list_sudo_rules: bool
    sudo_permits_python: bool
    stderr: str


def check_ssh(
    client: SshClient, hosts: Sequence[Target], timeout: float, max_parallel: int = 32
) -> dict[str, ReachableHostData | ExpandError]:
    """Test the login, Python and sudo of each host in parallel, with ``timeout`` for each."""

    def check_host(target: Target) -> ReachableHostData:
        marker = secrets.token_hex(8)
        # The script looks for Python as the login user and runs sudo itself.
        result = client.run(
            replace(target, sudo=False),
            ["/bin/sh", "-c", build_script(target.sudo, marker)],
            timeout=timeout,
        )
        return _evaluate_result(target, result, marker)

    return dict(process.run_on_all(hosts, check_host, max_parallel))


def build_script(sudo: bool, marker: str) -> str:
    """``marker`` tells the script's output apart from anything that the login shell prints."""
    run_python = RUN_PYTHON_WITH_SUDO if sudo else RUN_PYTHON
    statements = [
        f"echo {marker} begin",
        "p=; s=; u=; l=; c=",
        FIND_PYTHON,
        f'if [ -n "$p" ]; then {run_python}; fi',
        f'echo "{marker} end [$p] [$s] [$u] [$l] [$c] [$v]"',
    ]
    return "; ".join(statements)


def build_noise_failure(target: Target, noise: str) -> SSHFailure:
    return SSHFailure(
        "shell-noise", f"the login shell of {target.user} prints on stdout: {noise[:200]!r}"
    )


def _evaluate_result(target: Target, result: ProcessResult, marker: str) -> ReachableHostData:
    """Return the host's details, or raise an error with every reason why salt-ssh would fail."""
    output = _parse_output(result, marker)
    if output is None:
        printed = " ".join((result.stdout + result.stderr).split()) or "nothing"
        detail = (
            f"the shell exited with {result.returncode} and did not run the command; "
            f"it printed: {sanitize(printed, 500)}"
        )
        raise build_error(target, explain_missing_command(detail, printed))
    # The most fundamental problem comes first.
    found = (_find_python_failure(target, output), _find_sudo_failure(target, output))
    failures = [*filter(None, found), *_find_space_failures(output)]
    if output.noise:
        failures.append(build_noise_failure(target, output.noise))
    if failures:
        raise build_error(target, *failures)
    host: ReachableHostData = {
        "seconds": round(result.elapsed, 3),
        "python": ".".join(map(str, output.python_version)),
        "interpreter": output.interpreter,
    }
    if target.pre_flight and (problem := _describe_outdated_python(output)):
        remedy = f"{target.pre_flight} of the master installs one when salt-ssh connects"
        host["note"] = f"{problem}; {remedy}"
    return host


def _parse_output(result: ProcessResult, marker: str) -> _ScriptOutput | None:
    variables = " ".join(rf"\[(?P<{name}>.*?)\]" for name in ("p", "s", "u", "l", "c", "v"))
    pattern = (
        rf"(?P<before>.*){marker} begin\n(?P<between>.*){marker} end {variables}\n(?P<after>.*)"
    )
    match = re.search(pattern, result.stdout, re.DOTALL)
    if match is None:
        return None
    version, _, space = match["v"].partition(")")
    return _ScriptOutput(
        noise=(match["before"] + match["between"] + match["after"]).strip(),
        interpreter=match["p"],
        python_exit_code=match["s"],
        python_version=tuple(int(number) for number in re.findall(r"[0-9]{1,9}", version)),
        free_mib={path: int(mib) for path, mib in re.findall(r"'(\S+)', ([0-9]{1,18})", space)},
        sudo_status=match["u"],
        can_list_sudo_rules=match["l"] == "0",
        sudo_permits_python=match["c"] == "0",
        stderr=result.stderr.strip(),
    )


def _find_python_failure(target: Target, output: _ScriptOutput) -> SSHFailure | None:
    if not output.interpreter:
        return SSHFailure("no-python", f"no Python is installed: none of {INTERPRETERS} exists")
    if output.python_exit_code != "0" or not output.python_version:
        return SSHFailure(
            "no-python",
            f"{output.interpreter} does not run, it exited with {output.python_exit_code}: "
            f"{sanitize(output.stderr, 300)}",
            Hint(
                "repair or reinstall Python on the host; test it there: ",
                Command("{interpreter} --version"),
            ),
            {"interpreter": output.interpreter},
        )
    if not target.pre_flight and (problem := _describe_outdated_python(output)):
        return SSHFailure("python-too-old", problem)
    return None


def _find_space_failures(output: _ScriptOutput) -> list[SSHFailure]:
    failures = []
    for directory, minimum in MIN_FREE_MIB.items():
        free = output.free_mib.get(directory, minimum)
        if free < minimum:
            message = f"{directory} has {free} MiB free, which is too little for salt-ssh"
            failures.append(
                SSHFailure("no-temporary-space", message, values={"directory": directory})
            )
    return failures


def _describe_outdated_python(output: _ScriptOutput) -> str | None:
    unsupported = thin.find_unsupported_libraries(output.python_version)
    if not unsupported:
        return None
    actual = ".".join(map(str, output.python_version))
    minimum = ".".join(map(str, thin.find_minimum_python()))
    libraries = ", ".join(map(str, unsupported))
    return (
        f"{output.interpreter} is Python {actual}, "
        f"but salt-ssh needs {minimum} or newer for {libraries}"
    )


def _find_sudo_failure(target: Target, output: _ScriptOutput) -> SSHFailure | None:
    if not output.sudo_status:
        return None
    if output.sudo_status == "none":
        return SSHFailure("no-sudo", "sudo is not installed")
    stderr = sanitize(output.stderr, 300)
    if REQUIRES_TTY.search(output.stderr):
        return SSHFailure(
            "sudo-requires-tty", f"sudo refuses {target.user} without a terminal: {stderr}"
        )
    if output.can_list_sudo_rules and not output.sudo_permits_python:
        return SSHFailure(
            "sudo-refused",
            f"sudo permits {target.user} to run other commands, but not {output.interpreter}: "
            f"{stderr}",
        )
    if output.sudo_permits_python or REQUIRES_PASSWORD.search(output.stderr):
        caveat = " (it asks for the password before it checks whether sudoers contains the user)"
        if output.sudo_permits_python:
            caveat = ""
        return SSHFailure(
            "sudo-needs-password", f"sudo requires a password from {target.user}{caveat}: {stderr}"
        )
    return SSHFailure("sudo-refused", f"sudo refuses {target.user}: {stderr}")
