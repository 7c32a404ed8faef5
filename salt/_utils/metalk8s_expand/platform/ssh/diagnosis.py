"""Turn a failed login into an error. Nothing here contacts the host again, which could ban us."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Hint, to_notice
from metalk8s_expand.platform.remote.redact_logs import redact
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.platform.ssh import process
from metalk8s_expand.platform.ssh.failures import (
    KEY_REFUSED,
    KILLED,
    SSHD_LOG,
    LoginStage,
    SSHFailure,
    recognize,
)
from metalk8s_expand.platform.ssh.login import Login
from metalk8s_expand.platform.ssh.target import Target

log = logging.getLogger(__name__)

CAUSES_IN_SSHD_LOG = (
    "banner-time-out",
    "connection-closed",
    "connection-lost",
    KEY_REFUSED,
    "login-time-out",
    "no-common-algorithm",
    "shell-runs-no-command",
)
# Debug lines, the frame of a warning, its indented advice, and reports of success.
NOISE = re.compile(r"debug\d|[@\s]|Authenticated to |Transferred: |Bytes per second: ")
# This debug line quotes a server that does not speak SSH.
FOREIGN_BANNER = "debug1: kex_exchange_identification: banner line 0: "
PRESENTED_KEY = re.compile(r"^debug1: Server host key: (.+)", re.MULTILINE)


def diagnose(target: Target, login: Login) -> SSHFailure:
    result, stage = login.result, login.stage
    if result.flooded:
        printed = sanitize(result.stdout or result.stderr, 80)
        return SSHFailure("output-flood", f"it prints endless output: {printed}")
    killed = f"{KILLED} {result.elapsed:.0f} s" if result.returncode is None else ""
    if killed and result.stdout:
        printed = sanitize(result.stdout, 80)
        return SSHFailure("command-time-out", f"{stage.value}: {killed}; it printed '{printed}'")
    problem = stage.value
    if stage is LoginStage.HOST_KEY and (key := PRESENTED_KEY.search(login.log)):
        problem += f" ({sanitize(key[1], 200)})"
    outputs = (result.stderr, login.log, killed)
    failure = recognize(stage, "\n".join(outputs), _describe(problem, *outputs))
    if failure.cause == KEY_REFUSED and target.key_path:
        return check_private_key(target.key_path) or failure
    return failure


def check_private_key(path: str) -> SSHFailure | None:
    """Load the key as ssh does, whose log does not say that it skips one with a passphrase."""
    if os.path.isdir(path):
        # ssh-keygen would complain about its mode.
        return SSHFailure("key-file-invalid", f"{path} is a directory")
    result = process.run_program(["ssh-keygen", "-y", "-P", "", "-f", path])
    if not result.returncode:
        return None
    return recognize(
        LoginStage.KEY_FILE, result.stderr, _describe(LoginStage.KEY_FILE.value, result.stderr)
    )


def _describe(problem: str, *outputs: str) -> str:
    """Quote the end of each output, where a program says why it failed."""
    quoted = []
    for output in outputs:
        lines = redact(output).replace(FOREIGN_BANNER, "it sends: ").splitlines()
        quoted += [line.rstrip(". ") for line in lines if line and not NOISE.match(line)][-3:]
    words = "; ".join(quoted)
    return f"{problem}: {sanitize(words, 800)}" if words else problem


def build_error(target: Target, failure: SSHFailure, *others: SSHFailure) -> UnreachableError:
    log.debug("SSH to %s failed: %s", sanitize(target.name), failure.cause)
    return UnreachableError(
        f"SSH to {target.description}: {failure.message}",
        code="ssh-unreachable",
        node=target.name,
        cause=failure.cause,
        hint=failure.format_hint(target),
        log=SSHD_LOG if failure.cause in CAUSES_IN_SSHD_LOG else None,
        problems=[
            to_notice(Hint(f"{other.cause}: {other.message}; ", other.format_hint(target)))
            for other in others
        ],
    )


@contextmanager
def require_openssh(target: Target) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError as error:
        failure = SSHFailure("openssh-missing", f"{error.filename} does not exist on the master")
        raise build_error(target, failure) from error
