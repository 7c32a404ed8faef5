"""Check with a single SSH command that salt-ssh will work on a host."""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, TypedDict

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.platform.ssh import process, thin
from metalk8s_expand.platform.ssh.diagnosis import build_error
from metalk8s_expand.platform.ssh.failures import LoginStage, SSHFailure, recognize
from metalk8s_expand.platform.ssh.target import Target

if TYPE_CHECKING:
    from metalk8s_expand.platform.ssh.client import SshClient

# The names under which salt-ssh looks for Python 3.
INTERPRETERS = "python3 /usr/libexec/platform-python python"
# salt-ssh unpacks Salt below /var/tmp, and the shell keeps salt-ssh's script in /tmp. With less
# free space than this, it is certain to fail.
MIN_FREE_MIB = {"/tmp": 1, "/var/tmp": 16}

# The script is one line without single quotes or "!", so that every login shell passes it to sh
# unchanged. In it, $p is the path of Python, which prints its version and the free space.
RUN_PYTHON = (
    '"$p" -ESc "import os, sys;'
    " free = lambda s: (s.f_bavail if os.getuid() else s.f_bfree) * s.f_frsize >> 20;"
    " stats = [(d, os.statvfs(d)) for d in sys.argv[1:] if os.path.isdir(d)];"
    # A file system without a size limit, such as ramfs, reports no blocks at all.
    ' print((sys.version_info[:3], [(d, free(s)) for d, s in stats if s.f_blocks]))"'
    f" {' '.join(MIN_FREE_MIB)}"
)
SUDO = "LC_ALL=C sudo -n"
# sudo asks for a password even for a command that it would refuse.
EXPLAIN_SUDO = (
    "command -v sudo >/dev/null || echo sudo is not installed >&2;"
    f' {SUDO} -l >/dev/null 2>&1 && {{ {SUDO} -l -- "$p" >/dev/null 2>&1'
    " || echo sudoers only permits other commands >&2; }"
)
# The exit code of sudo and sudo-rs does not say why they failed. The first match applies.
SUDO_CAUSES = (
    ("sudo is not installed", "no-sudo"),
    ("must have a tty", "sudo-requires-tty"),
    ("only permits other commands", "sudo-refused"),
    ("password|interactive authentication", "sudo-needs-password"),
    ("", "sudo-refused"),
)


class ReachableHostData(TypedDict):
    seconds: float
    # The version and the path of the host's Python.
    python: str
    interpreter: str


def check_ssh(
    client: SshClient, hosts: Sequence[Target], timeout: float, max_parallel: int = 32
) -> dict[str, ReachableHostData | UnreachableError]:
    """Test the login, Python and sudo of each host in parallel, with ``timeout`` for each."""
    return process.run_on_all(hosts, lambda host: _check_host(client, host, timeout), max_parallel)


def build_script(sudo: bool, marker: str) -> str:
    """``marker`` tells the script's output apart from anything that the login shell prints."""
    run = f"v=$({RUN_PYTHON}) || v="
    if sudo:
        run = f"v=$({SUDO} -- {RUN_PYTHON}) || {{ u=1; {EXPLAIN_SUDO}; {run}; }}"
    return (
        # The first line tells a command that hangs from a login that does.
        f"echo {marker} begin; p=; u=; v=;"
        f" for n in {INTERPRETERS}; do p=$(command -v $n) && break; done;"
        f' if [ -n "$p" ]; then {run}; fi; echo "{marker} end [$p] [$u] [$v]"'
    )


def describe_noise(target: Target, noise: str) -> SSHFailure:
    message = f"the login shell of {target.user} prints on stdout: {sanitize(noise, 200)}"
    return SSHFailure("shell-noise", message)


def _check_host(client: SshClient, target: Target, timeout: float) -> ReachableHostData:
    marker = secrets.token_hex(8)
    # As in salt-ssh, the login user looks for Python, and only Python runs under sudo.
    command = ["/bin/sh", "-c", build_script(target.sudo, marker)]
    result = client.run(replace(target, sudo=False), command, timeout=timeout)
    match = re.search(rf"{marker} end \[([^]\n]*)\] \[(1?)\] \[(.*?)\]\n", result.stdout, re.DOTALL)
    if match is None:
        output = (result.stdout + result.stderr).strip() or "nothing"
        message = (
            f"the shell exited with {result.returncode} and did not run the command;"
            f" it printed: {sanitize(output, 500)}"
        )
        raise build_error(target, recognize(LoginStage.SHELL, output, message))
    interpreter, has_sudo_failed, output = sanitize(match[1]), match[2], match[3]
    version = ".".join(re.findall(r"[0-9]{1,9}", output.partition(")")[0]))
    stderr = result.stderr.strip()

    # The most fundamental failure comes first, and becomes the error's cause.
    failures = list(_check_python(target, interpreter, version, stderr))
    if has_sudo_failed and version:
        cause = next(cause for pattern, cause in SUDO_CAUSES if re.search(pattern, stderr, re.I))
        message = f"{target.user} cannot run {interpreter} with sudo: {sanitize(stderr, 300)}"
        failures.append(SSHFailure(cause, message))
    for directory, free in re.findall(r"'(/tmp|/var/tmp)', ([0-9]{1,18})", output):
        if int(free) < MIN_FREE_MIB[directory]:
            message = f"{directory} has {free} MiB free, which is too little for salt-ssh"
            values = {"directory": directory}
            failures.append(SSHFailure("no-temporary-space", message, values=values))
    if noise := result.stdout.replace(match[0], "").replace(f"{marker} begin\n", "").strip():
        failures.append(describe_noise(target, noise))
    if failures:
        raise build_error(target, *failures)
    return {"seconds": round(result.elapsed, 3), "python": version, "interpreter": interpreter}


def _check_python(target: Target, path: str, version: str, stderr: str) -> Iterator[SSHFailure]:
    if not path:
        yield SSHFailure("no-python", f"no Python is installed: none of {INTERPRETERS} exists")
    elif not version:
        yield SSHFailure("no-python", f"{path} does not run: {sanitize(stderr, 300)}")
    # The master's pre-flight script installs a newer Python when salt-ssh connects.
    elif not target.pre_flight and thin.find_unsupported_libraries(
        tuple(map(int, version.split(".")))
    ):
        minimum = ".".join(map(str, thin.find_minimum_python()))
        message = f"{path} is Python {version}, but salt-ssh needs {minimum} or newer"
        yield SSHFailure("python-too-old", message)
