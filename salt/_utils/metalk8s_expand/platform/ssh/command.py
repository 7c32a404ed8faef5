"""Run a command on a host over OpenSSH, with a timeout.

salt-ssh gets the same options from the roster, so a check here predicts whether
salt-ssh will work. A healthy host needs a single ``ssh`` process, even for a Python script, because
the host's shell selects the interpreter. Failures are diagnosed afterwards.
"""

from __future__ import annotations

import logging
import shlex
from collections.abc import Sequence
from dataclasses import replace

from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.platform.ssh import known_messages, process
from metalk8s_expand.platform.ssh.diagnosis import (
    SSH_ERROR_EXIT_CODE,
    LoginDiagnoser,
    build_error,
    diagnose_proxied_login,
    require_openssh,
    trace_login,
)
from metalk8s_expand.platform.ssh.failures import SSHFailure
from metalk8s_expand.platform.ssh.process import ProcessResult, TimeBudget
from metalk8s_expand.platform.ssh.target import Target

log = logging.getLogger(__name__)

# The connect timeout of the first attempt. If a host sends no SSH banner in this time, ssh exits so
# that another host's ssh can start (see ``process``), and we wait for the banner with a plain
# socket instead.
RETRY_WINDOW_S = 2.0
# Other phases of a login can be slow, but sshd sends its banner promptly or not at all. We wait for
# it for half the timeout, up to this limit, so that an unresponsive host at the end of a long list
# finishes soon after the healthy ones.
MAX_BANNER_TIMEOUT_S = 10.0
MIN_PROBE_TIMEOUT_S = 1.0
LOGIN_TIME_OUT = "login-time-out"
# Extra time for the diagnosis when the deadline has already passed.
DIAGNOSIS_TIMEOUT_S = 2.0
# The only Python on a minimal RHEL 8.
PLATFORM_PYTHON = "/usr/libexec/platform-python"
# Our scripts need Python 3.6.
PYTHON_VERSION_CHECK = "import sys; sys.exit(sys.version_info < (3, 6))"
# Python's options: write no bytecode, ignore user and site packages, read the script from stdin.
PYTHON_OPTIONS = ("-BIS", "-")
SUDO_PREFIX = "sudo -n -- "


def run(
    target: Target, command: Sequence[str], stdin: str = "", timeout: float = 10.0
) -> ProcessResult:
    """Run a command, which must be idempotent: it is retried if sshd is slow to send its banner.

    Raises UnreachableError with a ``cause`` if the connection or the login fails, or the command
    times out. The diagnosis takes a few seconds beyond ``timeout``.
    """
    arguments = ["sudo", "-n", "--", *command] if target.sudo else command
    with require_openssh(target):
        return _run(target, shlex.join(arguments), stdin, timeout)


def _run(target: Target, command: str, stdin: str, timeout: float) -> ProcessResult:
    budget = TimeBudget(timeout)
    connect_timeout = min(RETRY_WINDOW_S, timeout)
    result = _attempt(target, command, stdin, budget, connect_timeout)
    if _has_completed(result):
        return result

    budget.at_least(DIAGNOSIS_TIMEOUT_S)
    diagnosis = LoginDiagnoser(target, budget)
    banner_timeout = min(timeout / 2, MAX_BANNER_TIMEOUT_S)
    probe_timeout = max(MIN_PROBE_TIMEOUT_S, banner_timeout - result.elapsed)
    failure = None if result.flooded else diagnosis.diagnose_network(probe_timeout)
    banner_is_late = (
        result.returncode == SSH_ERROR_EXIT_CODE
        and result.elapsed >= connect_timeout
        and not result.stdout
    )
    if diagnosis.proxy:
        return _retry_through_proxy(diagnosis, result, command, stdin, timeout, banner_is_late)

    if failure is not None and known_messages.is_key_rejected(result.stderr):
        # sshd did respond. It or fail2ban blocks the master only because that login failed.
        failure = diagnosis.diagnose_key_file() or diagnosis.describe_rejected_login(result.stderr)
    if failure is None and banner_is_late:
        log.debug("SSH to %s: the banner arrived late, retrying", sanitize(target.name))
        result = _attempt(target, command, stdin, budget, budget.left)
        if _has_completed(result):
            return result
        budget.at_least(DIAGNOSIS_TIMEOUT_S)

    failure = failure or _diagnose_killed_process(result, timeout)
    if failure is not None and failure.cause == LOGIN_TIME_OUT:
        budget.at_least(DIAGNOSIS_TIMEOUT_S)
        failure = diagnosis.diagnose_key_exchange() or failure
    raise build_error(
        target, failure or diagnosis.diagnose_login(result.stderr), output=result.stderr
    )


def _retry_through_proxy(
    diagnosis: LoginDiagnoser,
    first: ProcessResult,
    command: str,
    stdin: str,
    timeout: float,
    banner_is_late: bool,
) -> ProcessResult:
    """Diagnose the failed ``first`` attempt, or repeat it if the proxy may just be slow."""
    target = diagnosis.target
    # The proxy setting is not logged: a ProxyCommand may contain credentials.
    log.debug("SSH to %s: tracing the login through its proxy", sanitize(target.name))
    login = trace_login(diagnosis, command, stdin) if banner_is_late else None
    last = login.result if login else first
    if _has_completed(last):
        return last
    failure = _diagnose_killed_process(last, timeout)
    if failure is not None and failure.cause != LOGIN_TIME_OUT:
        raise build_error(target, failure, output=last.stderr)
    if login is None:
        # The first attempt waited RETRY_WINDOW_S for the banner. With less time, this one could
        # miss an sshd that responded then.
        diagnosis.budget.at_least(RETRY_WINDOW_S + DIAGNOSIS_TIMEOUT_S)
        login = trace_login(diagnosis, "true")
    elif login.authenticated and last.returncode == SSH_ERROR_EXIT_CODE:
        failure = SSHFailure("connection-lost", "the connection was closed after the login")
        raise build_error(target, failure, output=last.stderr)
    diagnosis.budget.at_least(DIAGNOSIS_TIMEOUT_S)
    output = login.output if banner_is_late else first.stderr
    raise build_error(target, diagnose_proxied_login(diagnosis, first, login), output=output)


def _attempt(
    target: Target, command: str, stdin: str, budget: TimeBudget, connect_timeout: float
) -> ProcessResult:
    openssh = target.build_ssh_command(connect_timeout=connect_timeout)
    result = process.run([*openssh, "--", target.host, command], budget, stdin)
    # The command, its input and its output may contain secrets and must not be logged.
    outcome = "killed" if result.returncode is None else f"exit code {result.returncode}"
    host = f"{sanitize(target.name)} ({sanitize(target.description)})"
    log.debug("SSH to %s: %s after %.1f s", host, outcome, result.elapsed)
    return result


def _has_completed(result: ProcessResult) -> bool:
    """Return whether the remote command ran to completion, with any exit code of its own."""
    return result.returncode not in (SSH_ERROR_EXIT_CODE, None)


def _diagnose_killed_process(result: ProcessResult, timeout: float) -> SSHFailure | None:
    """Return why we had to kill ssh, or None if it exited by itself."""
    if result.flooded:
        output = sanitize(result.stdout or result.stderr, 80)
        return SSHFailure("output-flood", f"it prints endless output: {output}")
    if result.returncode is not None:
        return None
    if result.stdout:
        problem = (
            f"the login succeeded, but the command did not finish within {timeout:.0f} s;"
            f" it printed '{sanitize(result.stdout, 80)}'"
        )
        return SSHFailure("command-time-out", problem)
    return SSHFailure(
        LOGIN_TIME_OUT, f"sshd responds, but the login did not finish within {timeout:.0f} s"
    )


def run_python(target: Target, source: str, argument: str, timeout: float) -> ProcessResult:
    """Pass ``source`` on standard input, so that no file is copied to the host."""
    arguments = ["/bin/sh", "-c", build_python_launcher(target.sudo), "sh", argument]
    # As in salt-ssh, only the Python interpreter runs under sudo, not the shell that starts it:
    # sudoers may permit nothing else.
    return run(replace(target, sudo=False), arguments, stdin=source, timeout=timeout)


def build_python_launcher(sudo: bool) -> str:
    """Return a shell command that runs a Python script from standard input on a remote host.

    It uses ``python3``, or RHEL's ``platform-python`` if ``python3`` is missing or too old. The
    command is a single line without single quotes or "!", so any login shell passes it to sh
    unchanged.
    """
    is_usable = f'python3 -ISc "{PYTHON_VERSION_CHECK}" 2>/dev/null'
    # Like salt-ssh, search the user's PATH. sudo's secure_path may lead to another Python.
    find = "p=$(command -v python3 || echo python3)"
    if sudo:
        # But sudoers may permit only the one in secure_path.
        find += '; [ "$p" = /usr/bin/python3 ] || sudo -n -l "$p" >/dev/null 2>&1 || p=python3'
    select = f'{find}; q={PLATFORM_PYTHON}; if [ -x "$q" ]; then {is_usable} || p=$q; fi'
    return f'{select}; exec {SUDO_PREFIX if sudo else ""}"$p" {" ".join(PYTHON_OPTIONS)} "$@"'
