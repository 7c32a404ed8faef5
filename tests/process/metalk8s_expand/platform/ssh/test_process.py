"""Tests of child processes: time and output are bounded, and no process remains."""

from __future__ import annotations

from pathlib import Path
from typing import IO

import mock
import pytest

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.ssh import process
from tests.timing import GENEROUS_S, HANG_S, does_not_hang, eventually


def shell(script: str, stdin: str = "", timeout: float = GENEROUS_S) -> process.ProcessResult:
    return process.run_program(["sh", "-c", script], stdin, timeout)


def test_input_output_and_exit_code() -> None:
    result = shell("cat; echo no >&2; exit 7", "yes\n")
    assert (result.returncode, result.stdout, result.stderr, result.flooded) == (
        7,
        "yes\n",
        "no\n",
        False,
    )


def test_stdin_is_empty_by_default() -> None:
    assert shell("cat").stdout == ""


def test_more_than_a_pipe_holds_in_both_directions() -> None:
    assert len(shell("cat", "x" * 1_000_000).stdout) == 1_000_000


def test_input_that_is_refused() -> None:
    assert shell("exec <&-; exit 0", "x" * 1_000_000).returncode == 0


def test_timeout_kills_child_processes_too(tmp_path: Path) -> None:
    pid_file = tmp_path / "pid"
    pid_file.touch()
    # The deadline passes as soon as the shell has started its child.
    clock = mock.Mock(monotonic=lambda: GENEROUS_S if pid_file.read_text() else 0)
    with (
        mock.patch.object(process, "time", clock),
        mock.patch.object(process, "TICK_S", 0.05),
        does_not_hang(),
    ):
        result = shell(f"sleep {HANG_S} & echo $! >{pid_file}; wait", timeout=GENEROUS_S)
    assert result.returncode is None
    child = Path("/proc", pid_file.read_text().strip())
    eventually("the child has result", lambda: not child.exists())


def test_a_process_that_closes_its_output_and_stays() -> None:
    with does_not_hang():
        assert shell(f"exec >&- 2>&-; sleep {HANG_S}", timeout=0.5).returncode is None


def test_excessive_output_kills_process() -> None:
    with mock.patch.object(process, "TICK_S", 0.05):
        result = shell("yes")
    assert (result.returncode, result.flooded) == (None, True)
    assert len(result.stdout) == process.MAX_OUTPUT_BYTES


@mock.patch.object(process, "TICK_S", 0.05)
def test_excessive_output_is_detected_while_process_sleeps() -> None:
    with does_not_hang():
        result = shell(
            f"head -c {process.MAX_OUTPUT_BYTES} /dev/zero; sleep {HANG_S}", timeout=HANG_S
        )
        assert (result.returncode, result.flooded) == (None, True)


def test_log_of_a_program_may_be_larger_than_its_output(tmp_path: Path) -> None:
    log = tmp_path / "proxy.log"
    with log.open("wb") as file:
        file.truncate(2 * process.MAX_OUTPUT_BYTES)
    assert shell(f"echo line >>{log}").returncode == 0
    assert log.stat().st_size == 2 * process.MAX_OUTPUT_BYTES + len("line\n")


def test_full_temporary_directory_is_reported() -> None:
    def full() -> IO[bytes]:
        return Path("/dev/full").open("r+b")

    with (
        mock.patch.object(process, "TemporaryFile", full),
        pytest.raises(UnreachableError) as caught,
    ):
        shell("cat", "input")
    assert caught.value.code == "temporary-file-unwritable"


def test_missing_program_raises() -> None:
    with pytest.raises(FileNotFoundError):
        process.run_program(["/no/such/program"])
