"""The table of SSH failures, on logs that are hard to provoke. tests/integration has the others."""

from __future__ import annotations

from pathlib import Path

import pytest

from metalk8s_expand.operations.removal.host_reset import NO_RESPONSE_CAUSES
from metalk8s_expand.platform.messages import Hint
from metalk8s_expand.platform.ssh import process
from metalk8s_expand.platform.ssh.diagnosis import build_error, diagnose
from metalk8s_expand.platform.ssh.failures import FAILURES, HINTS, LoginStage, SSHFailure, Symptom
from metalk8s_expand.platform.ssh.login import Login, log_in
from metalk8s_expand.platform.ssh.process import ProcessResult
from metalk8s_expand.platform.ssh.target import Target

TARGET = Target("w-1", "h", 23, "me")
CONNECTING = "debug1: Connecting to h [192.0.2.1] port 23.\n"
FAILED = CONNECTING + "debug1: connect to address 192.0.2.1 port 23: "
CONNECTED = CONNECTING + "debug1: Connection established.\n"
PROXY = "debug1: Executing proxy command: exec tunnel hunter2\n"
BANNER_LINE = "debug1: kex_exchange_identification: banner line 0: "


@pytest.mark.parametrize("row", FAILURES, ids=lambda row: row.cause)
def test_hint_is_filled_in(row: Symptom) -> None:
    failure = SSHFailure(row.cause, "x", row.hint, {"other_user": "u"})
    hint = failure.format_hint(TARGET)
    assert build_error(TARGET, failure).hint == hint, "a part of it looks like a secret"
    assert "{" not in hint.text
    assert len(hint.commands) == len(Hint(row.hint or HINTS[row.cause]).commands)


def test_host_that_has_responded_is_never_silent() -> None:
    stages = {row.stage for row in FAILURES if row.cause in NO_RESPONSE_CAUSES}
    assert stages == {None, LoginStage.START, LoginStage.CONNECT, LoginStage.PROXY}


@pytest.mark.parametrize(
    ("log", "returncode", "cause"),
    [
        (f"{FAILED}Connection timed out\n", 255, "time-out"),
        (f"{FAILED}No route to host\n", 255, "no-route"),
        (f"{FAILED}Connection refused\n{FAILED}Connection timed out\n", 255, "connection-refused"),
        (f"{FAILED}Connection timed out\n{CONNECTED}", None, "banner-time-out"),
        (PROXY, None, "ssh-failed"),
        # The operator has fenced the host with a firewall rule, or a prohibit or blackhole route.
        (f"{FAILED}Operation not permitted\n", 255, "time-out"),
        (f"{FAILED}Permission denied\n", 255, "time-out"),
        (f"{FAILED}Invalid argument\n", 255, "time-out"),
        # The master is overloaded, or its disk is full.
        ("", None, "login-time-out"),
        (CONNECTING, None, "login-time-out"),
        ("", 255, "connection-closed"),
        (CONNECTING, 255, "connection-closed"),
        # The host sends text.
        (f"{CONNECTED}{BANNER_LINE}x\n{FAILED}No route to host\n", 255, "not-ssh"),
        (f"{PROXY}{BANNER_LINE}Exceeded MaxStartups\n", 255, "connection-closed"),
    ],
)
def test_silence_needs_evidence(log: str, returncode: int | None, cause: str) -> None:
    failure = diagnose(TARGET, Login(ProcessResult(returncode, "", "", 5.0), log))
    assert failure.cause == cause
    assert "hunter2" not in failure.message


@pytest.mark.parametrize(
    ("entries", "cause"),
    [
        ([*CONNECTING.splitlines(), "ssh: connect to host h: Connection timed out"], "time-out"),
        (["Bad owner or permissions on /root/.ssh/config"], "options-refused"),
    ],
)
def test_arguments_that_openssh_10_logs_are_ignored(
    monkeypatch: pytest.MonkeyPatch, entries: list[str], cause: str
) -> None:
    def run_ssh(arguments: list[str], stdin: str, timeout: float) -> ProcessResult:
        log = [f"debug3: Started with: {' '.join(arguments)}", *entries]
        path = Path(arguments[arguments.index("-E") + 1])
        path.write_bytes("".join(f"{entry}\r\n" for entry in log).encode())
        return ProcessResult(255, "", "", 5.0)

    monkeypatch.setattr(process, "run_program", run_ssh)

    failure = diagnose(TARGET, log_in(TARGET, "true\necho hunter2: Connection refused", "", 10, 5))

    assert (failure.cause, failure.message.partition(": ")[2]) == (cause, entries[-1])
