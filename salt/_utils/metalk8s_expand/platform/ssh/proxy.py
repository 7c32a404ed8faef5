"""Diagnose a failed SSH login through ProxyJump or ProxyCommand.

The master cannot probe a port or scan host keys behind a proxy, so we read OpenSSH's debug log to
see how far the login got. That log is written to a separate file, because a jump host's ssh prints
the same messages about its own login on standard error.

The result is an ``SSHFailure`` with a short name for the cause. That name is ``ssh-failed`` only if
the target's sshd was not reached. This matters when a node is removed: the ``remove_node`` command
takes every other cause from this module as proof that the host is running.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from tempfile import NamedTemporaryFile

from metalk8s_expand.platform.ssh import host_keys, known_messages, process
from metalk8s_expand.platform.ssh.diagnosis import (
    KEY_EXCHANGE_FINISHED,
    LoginDiagnoser,
    find_hanging_key_exchange,
)
from metalk8s_expand.platform.ssh.failures import SSHFailure
from metalk8s_expand.platform.ssh.process import ProcessResult

BANNER_RECEIVED = re.compile(r"^debug1: Remote protocol version ", re.MULTILINE)
AUTHENTICATED = re.compile(r"^(Authenticated to |debug1: Authentication succeeded)", re.MULTILINE)
HOST_KEY_REJECTED = "Host key verification failed"
PERMISSION_DENIED = "Permission denied ("


@dataclass(frozen=True)
class TracedLogin:
    """The result of an ``ssh`` process that ran with debug logging, and that debug log.

    ``log`` covers only the login to the target host. The proxy's messages are in ``result.stderr``.
    """

    result: ProcessResult
    log: str

    @property
    def reached_sshd(self) -> bool:
        return BANNER_RECEIVED.search(self.log) is not None

    @property
    def authenticated(self) -> bool:
        return AUTHENTICATED.search(self.log) is not None

    @property
    def output(self) -> str:
        """What the proxy and OpenSSH reported, without debug messages."""
        messages = [line for line in self.log.splitlines() if not line.startswith("debug")]
        return "\n".join([self.result.stderr, *messages])


def trace_login(diagnosis: LoginDiagnoser, command: str, stdin: str = "") -> TracedLogin:
    """Run a command over SSH with OpenSSH's debug logging, and return the result and the log.

    ``diagnosis`` supplies the host's connection settings and the remaining time, which limits this
    attempt.
    """
    target = diagnosis.target
    budget = diagnosis.budget
    openssh = target.build_ssh_command("LogLevel=DEBUG", connect_timeout=budget.left)
    with NamedTemporaryFile(prefix="metalk8s-expand-ssh-") as log:
        arguments = [*openssh, "-E", log.name, "--", target.host, command]
        result = process.run(arguments, budget, stdin)
        return TracedLogin(result, log.read(process.MAX_OUTPUT_BYTES).decode(errors="replace"))


def diagnose(diagnosis: LoginDiagnoser, first: ProcessResult, login: TracedLogin) -> SSHFailure:
    """Return why an SSH login through ProxyJump or ProxyCommand failed, based on two attempts.

    ``first`` is the original attempt, which has no debug log. ``login`` is the second attempt,
    which has one. ``diagnosis`` is an input: it holds the host's connection settings, OpenSSH's
    effective options, and the time that is left for further checks.
    """
    if not login.reached_sshd:
        return _diagnose_first_attempt(diagnosis, first) or _describe_proxy_failure(
            diagnosis, login
        )
    failure = _diagnose_response(diagnosis, first, login)
    if failure.cause == "connection-lost":
        # The second login worked, so a busy jump host may have dropped the first.
        return known_messages.add_jump_host_hint(failure, first.stderr)
    return failure


def _diagnose_response(
    diagnosis: LoginDiagnoser, first: ProcessResult, login: TracedLogin
) -> SSHFailure:
    """Return why a login failed after it got through the proxy and reached the host's sshd.

    The possible causes are the same as for a login without a proxy.
    """
    if HOST_KEY_REJECTED in login.log:
        return host_keys.describe_rejection(diagnosis.config, login.log, diagnosis.budget)
    if failure := find_hanging_key_exchange(login.result, login.log):
        return failure
    if login.result.returncode is None or first.returncode is None:
        return SSHFailure("login-time-out", "sshd responds, but the login does not finish in time")
    if login.authenticated:
        return diagnosis.describe_session(login.result.returncode)
    if KEY_EXCHANGE_FINISHED not in login.log:
        return known_messages.recognize_login_failure(
            login.log, diagnosis.target.user
        ) or SSHFailure(
            "connection-closed", "sshd sends its banner, but the key exchange is aborted"
        )
    return diagnosis.diagnose_key_file() or diagnosis.describe_rejected_login(login.output)


def _diagnose_first_attempt(diagnosis: LoginDiagnoser, first: ProcessResult) -> SSHFailure | None:
    """Return why the first login failed if its output shows that it reached sshd, or else None.

    This is for when the second login, with debug logging, did not reach sshd. A host may block a
    client after one failed login, as fail2ban and PerSourcePenalties do.
    """
    if first.stdout:
        return SSHFailure("connection-lost", "the connection was closed while the command ran")
    # If a jump host rejects the login, OpenSSH's error about the lost proxy follows that message.
    last_line = first.stderr.strip().rpartition("\n")[2]
    if HOST_KEY_REJECTED in last_line:
        return host_keys.describe_rejection(diagnosis.config, first.stderr, diagnosis.budget)
    if PERMISSION_DENIED in last_line:
        return diagnosis.diagnose_key_file() or diagnosis.describe_rejected_login(last_line)
    return None


def _describe_proxy_failure(diagnosis: LoginDiagnoser, login: TracedLogin) -> SSHFailure:
    outcome = "timed out" if login.result.returncode is None else "failed"
    failure = SSHFailure(
        "ssh-failed",
        f"the connection through {diagnosis.proxy} {outcome} before the host's sshd responded",
    )
    return known_messages.add_jump_host_hint(failure, login.result.stderr)
