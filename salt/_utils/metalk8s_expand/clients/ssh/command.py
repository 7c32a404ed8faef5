"""One command over OpenSSH, on one host or many in parallel, each with its own deadline.

The options are those that salt-ssh passes to OpenSSH for the same roster entry, so a check here
meets the same conditions as salt-ssh. A healthy host costs one ``ssh`` process, for a script of
``remote`` too: the host's shell selects the Python. The diagnosis of a failed host runs afterwards.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace

from metalk8s_expand.clients.ssh import process, proxy
from metalk8s_expand.clients.ssh.diagnosis import FAILED, DiagnosedFailure, build_error
from metalk8s_expand.clients.ssh.failures import SSHFailure
from metalk8s_expand.clients.ssh.process import ProcessResult, TimeBudget
from metalk8s_expand.clients.ssh.target import Target
from metalk8s_expand.errors import UnreachableError
from metalk8s_expand.hints import format_command

# A host that shows no banner in this time releases its place and is watched without a process.
RETRY_WINDOW_S = 2.0
# Other steps of a login may be slow, but sshd shows its banner at once or never. Half of the time
# is enough for the banner, and at most this many seconds: the last of many hosts, if silent, then
# ends soon after the healthy hosts.
BANNER_S = 10.0
# The minimum time for which a port is watched.
WATCH_S = 1.0
LOGIN_TIME_OUT = "login-time-out"
# Extra time for the diagnosis when the deadline has already passed.
DIAGNOSIS_S = 2.0
# A bare RHEL 8 has its only Python here. The scripts need Python 3.6.
PLATFORM_PYTHON = "/usr/libexec/platform-python"
IS_OLD = "import sys; sys.exit(sys.version_info < (3, 6))"
# Without the user's and the site's modules, and without writing compiled modules.
OPTIONS = ("-BIS", "-")
SUDO = "sudo -n -- "


@dataclass(frozen=True)
class CommandResult:
    """What a remote command printed and how it ended."""

    returncode: int
    stdout: str
    stderr: str
    elapsed: float


def run(
    target: Target, command: Sequence[str], stdin: str = "", timeout: float = 10.0
) -> CommandResult:
    """Run an idempotent command on a host: it starts again on a host whose banner comes late.

    Takes ``timeout`` seconds at most, and a few more (DIAGNOSIS_S) when it fails. Raises
    UnreachableError with the cause when the host cannot be reached or logged in to, or gives no
    answer in time.
    """
    words = ["sudo", "-n", "--", *command] if target.sudo else command
    try:
        return _run(target, shlex.join(words), stdin, timeout)
    except FileNotFoundError as exc:
        raise build_error(
            target, SSHFailure("openssh-missing", f"{exc.filename} does not exist on the master")
        ) from exc


def _run(target: Target, command: str, stdin: str, timeout: float) -> CommandResult:
    allowance = TimeBudget(timeout)
    patience = min(RETRY_WINDOW_S, timeout)
    ended = _attempt(target, command, stdin, allowance, patience)
    if ended.returncode not in _UNANSWERED:
        return _answer(ended)
    allowance.at_least(DIAGNOSIS_S)
    failure = DiagnosedFailure(target, allowance)
    watched = max(WATCH_S, min(timeout / 2, BANNER_S) - ended.elapsed)
    trouble = None if ended.flooded else failure.network(watched)
    banner_is_late = ended.returncode == FAILED and ended.elapsed >= patience and not ended.stdout
    if failure.proxy:
        return _retry_through_proxy(failure, ended, command, stdin, timeout, banner_is_late)
    if trouble is None and banner_is_late:
        ended = _attempt(target, command, stdin, allowance, allowance.left)
        if ended.returncode not in _UNANSWERED:
            return _answer(ended)
        allowance.at_least(DIAGNOSIS_S)
    trouble = trouble or _hanging(ended, timeout)
    if trouble is not None and trouble.cause == LOGIN_TIME_OUT:
        allowance.at_least(DIAGNOSIS_S)
        trouble = failure.key_exchange() or trouble
    raise build_error(target, trouble or failure.login(), output=ended.stderr)


def _retry_through_proxy(
    failure: DiagnosedFailure,
    first: ProcessResult,
    command: str,
    stdin: str,
    timeout: float,
    banner_is_late: bool,
) -> CommandResult:
    """Run the command again if the proxy may only be slow; otherwise raise the failure's cause."""
    login = proxy.trace_login(failure, command, stdin) if banner_is_late else None
    last = login.result if login else first
    if last.returncode not in _UNANSWERED:
        return _answer(last)
    trouble = _hanging(last, timeout)
    if trouble is not None and trouble.cause != LOGIN_TIME_OUT:
        raise build_error(failure.target, trouble, output=last.stderr)
    if login is None:
        # The first attempt waited PATIENCE_S for the banner. With less time, this one could miss
        # an sshd that responded then.
        failure.allowance.at_least(RETRY_WINDOW_S + DIAGNOSIS_S)
        login = proxy.trace_login(failure, "true")
    elif login.authenticated and last.returncode == FAILED:
        lost = SSHFailure("connection-lost", "the connection was closed after the login")
        raise build_error(failure.target, lost, output=last.stderr)
    failure.allowance.at_least(DIAGNOSIS_S)
    output = login.output if banner_is_late else first.stderr
    raise build_error(failure.target, proxy.diagnose(failure, first, login), output=output)


_UNANSWERED = {FAILED, None}


def _attempt(
    target: Target, command: str, stdin: str, allowance: TimeBudget, connect_timeout: float
) -> ProcessResult:
    arguments = [*target.openssh(connect_timeout=connect_timeout), "--", target.host, command]
    return process.run(arguments, allowance, stdin)


def _answer(ended: ProcessResult) -> CommandResult:
    return CommandResult(int(ended.returncode or 0), ended.stdout, ended.stderr, ended.elapsed)


def _hanging(ended: ProcessResult, timeout: float) -> SSHFailure | None:
    if ended.flooded:
        return SSHFailure(
            "output-flood",
            f"it prints endless output: {ended.stdout[:80] or ended.stderr[:80]!r} …",
        )
    if ended.returncode is not None:
        return None
    if ended.stdout:
        problem = (
            f"the login succeeded, but the command did not end within {timeout:.0f} s; it printed"
            f" {ended.stdout[:80]!r}"
        )
        return SSHFailure("command-time-out", problem)
    return SSHFailure(
        LOGIN_TIME_OUT, f"sshd answers, but the login did not end within {timeout:.0f} s"
    )


def run_script(target: Target, source: str, argument: str, timeout: float) -> CommandResult:
    """Send a script to the host's Python and return its output.

    ``argument`` is the script's only argument. ``timeout`` is in seconds. Raises
    UnreachableError as ``command.run`` does.
    """
    words = ["/bin/sh", "-c", shell_script(target.sudo), "sh", argument]
    # sudo runs only the Python, as in salt-ssh: sudoers may permit nothing else.
    return run(replace(target, sudo=False), words, stdin=source, timeout=timeout)


def format_check_hint(node: str) -> str:
    """Return the advice to check SSH, for a node that the pillar may lack."""
    command = format_command("check_ssh", node)
    return f"declare the node if the pillar lacks it; find out why with: {command}"


def build_no_output_error(
    node: str, what: str, answer: CommandResult, hint: str = ""
) -> UnreachableError:
    """Return the error for a script whose output has no answer.

    ``what`` is the beginning of the sentence, which goes on with how the script ended and what it
    printed. ``hint`` is by default the check of this node's SSH.
    """
    said = answer.stderr.strip() or answer.stdout.strip() or "no output"
    return UnreachableError(
        f"{what} ended with {answer.returncode}: {said[-300:]}",
        node=node,
        hint=hint or format_check_hint(node),
        log="journalctl --unit ssh --unit sshd on the host",
    )


def shell_script(sudo: bool) -> str:
    """Return one line without single quotes and "!", which every login shell passes on to sh."""
    is_usable = f'python3 -ISc "{IS_OLD}" 2>/dev/null'
    select = f'p=python3; q={PLATFORM_PYTHON}; if [ -x "$q" ]; then {is_usable} || p=$q; fi'
    return f'{select}; exec {SUDO if sudo else ""}"$p" {" ".join(OPTIONS)} "$@"'
