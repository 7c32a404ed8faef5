"""Try to copy a file to a host, with the program and the options that salt-ssh uses.

The master's ``scp`` decides the protocol: SFTP since OpenSSH 9 and on RHEL 9, and otherwise the
older one, which needs ``scp`` on the host.
"""

from __future__ import annotations

import secrets
from dataclasses import replace

from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.ssh import command, process
from metalk8s_expand.platform.ssh.diagnosis import build_error, require_openssh
from metalk8s_expand.platform.ssh.failures import SSHFailure
from metalk8s_expand.platform.ssh.process import ProcessResult, TimeBudget
from metalk8s_expand.platform.ssh.target import Target

# salt-ssh's default, which every user may write to.
DIRECTORY = "/var/tmp"
# Any small file will do, and this one is neither secret nor missing on any master.
SAMPLE_FILE = "/etc/os-release"


def try_copy(target: Target, timeout: float) -> str:
    """Copy a file and delete it. Return scp's error, or an empty string on success.

    Raises UnreachableError if the result says nothing about copying, because SSH itself fails.
    """
    path = f"{DIRECTORY}/.metalk8s-expand-{secrets.token_hex(8)}"
    result = _copy(target, path, timeout)
    if result.returncode:
        # A busy sshd drops connections at random, which scp reports like a broken subsystem.
        result = _copy(target, path, timeout)
    # A failed copy may have created the file too. This also shows that logins still work.
    command.run(replace(target, sudo=False), ["rm", "-f", path], timeout=timeout)
    if result.returncode is None:
        failure = SSHFailure("command-time-out", f"scp did not finish within {timeout:.0f} s")
        raise build_error(target, failure)
    if result.returncode == 0:
        return ""
    return " ".join(result.stderr.split()) or f"scp exited with {result.returncode}"


def _copy(target: Target, path: str, timeout: float) -> ProcessResult:
    # scp separates a path from its host as a URL separates a port.
    destination = join_host_port(target.host, path)
    options = target.build_options(connect_timeout=timeout)
    with require_openssh(target):
        return process.run(["scp", *options, "--", SAMPLE_FILE, destination], TimeBudget(timeout))
