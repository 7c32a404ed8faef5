"""Run ``ssh`` once, with a debug log that shows how far it got."""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.platform.ssh import process
from metalk8s_expand.platform.ssh.failures import LoginStage
from metalk8s_expand.platform.ssh.process import ProcessResult
from metalk8s_expand.platform.ssh.target import Target

log = logging.getLogger(__name__)

# OpenSSH exits with this code for all of its own errors. A remote command can return it too.
SSH_ERROR = 255
# ssh outlives its connect timeout by this much, so that it can report that itself.
GRACE_S = 2.0
# At this log level, ssh prints sshd's legal notice on standard error, where it would hide the
# command's own errors. The marker separates them.
LOGIN_MARKER = "metalk8s-expand: logged in"
LOG_OPTIONS = ("LogLevel=DEBUG3", "PermitLocalCommand=yes", f"LocalCommand=echo {LOGIN_MARKER} >&2")
# The line with which each stage begins, the latest first. Text that a host gets into the log can
# therefore not make the host look silent.
MILESTONES = (
    (LoginStage.SESSION, "Authenticated to |debug1: Authentication succeeded"),
    (LoginStage.LOGIN, "debug1: SSH2_MSG_NEWKEYS received"),
    (LoginStage.HOST_KEY, "Host key verification failed"),
    (LoginStage.KEY_EXCHANGE, "debug1: Remote protocol version "),
    (
        LoginStage.BANNER,
        "debug1: Connection established|.*kex_exchange_identification: banner line",
    ),
    (LoginStage.PROXY, "debug1: Executing proxy "),
    (LoginStage.CONNECT, "debug1: Connecting to "),
)
# ssh logs the command, and since OpenSSH 10.0 also its own arguments. Both may have several lines,
# but only the last line of a log entry ends with CR LF.
COMMAND = re.compile(r"^debug\d: (Sending command|Started with): .*?\r\n", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Login:
    result: ProcessResult
    # Only about this host: a jump host's ssh writes to standard error. The debug lines must not be
    # shown, because a ProxyCommand may contain credentials.
    log: str

    @property
    def has_completed(self) -> bool:
        """Whether the command ran to its end, with any exit code of its own."""
        return self.result.returncode not in (SSH_ERROR, None)

    @property
    def stage(self) -> LoginStage:
        reached = (stage for stage, line in MILESTONES if re.search(f"(?m)^(?:{line})", self.log))
        return LoginStage.SESSION if self.result.stdout else next(reached, LoginStage.START)


def log_in(
    target: Target,
    command: str,
    stdin: str,
    timeout: float,
    connect_timeout: float,
    options: Sequence[str] = (),
) -> Login:
    """``options`` take precedence over all others."""
    ssh = target.build_ssh_command(*options, *LOG_OPTIONS, connect_timeout=connect_timeout)
    debug_log = ""
    with process.create_directory() as directory:
        path = directory / "log"
        arguments = [*ssh, "-E", str(path), "--", target.host, command]
        result = process.run_program(arguments, stdin, max(timeout, connect_timeout + GRACE_S))
        # ssh rejects a bad option before it creates the log.
        with suppress(FileNotFoundError), path.open(errors="replace", newline="") as file:
            debug_log = COMMAND.sub("", file.read(process.MAX_OUTPUT_BYTES)).replace("\r\n", "\n")
    # The command, its input and its output may contain secrets.
    outcome = "killed" if result.returncode is None else f"exit code {result.returncode}"
    host = f"{sanitize(target.name)} ({sanitize(target.description)})"
    log.debug("SSH to %s: %s after %.1f s", host, outcome, result.elapsed)
    stderr = result.stderr.split(f"{LOGIN_MARKER}\n", 1)[-1]
    return Login(replace(result, stderr=stderr), debug_log)
