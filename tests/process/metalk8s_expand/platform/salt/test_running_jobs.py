"""Find and kill jobs among real processes."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from metalk8s_expand.platform.salt import running_jobs
from metalk8s_expand.platform.salt.running_jobs import RunnerProcess
from tests.timing import GENEROUS_S, HANG_S
from tests.unit.metalk8s_expand.platform.salt.test_running_jobs import write_job_file

Start = Callable[..., int]


def write_sleeper(script: Path) -> str:
    # Written once: Linux does not execute a file that is open for writing, and a program that has
    # just started would read an empty one.
    if not script.exists():
        script.write_text(f"#!{sys.executable}\nimport time\ntime.sleep({HANG_S})\n")
        script.chmod(0o755)
    return str(script)


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Run a program with this name and arguments in its own process, and return the PID."""
    processes: list[subprocess.Popen[bytes]] = []

    def started(*arguments: str, name: str = "salt-run") -> int:
        script = write_sleeper(tmp_path / name)
        processes.append(subprocess.Popen([script, *arguments]))
        pid = processes[-1].pid
        # The command line is empty at first, and Salt would delete the job file of such a process.
        deadline = time.monotonic() + GENEROUS_S
        while script.encode() not in Path(f"/proc/{pid}/cmdline").read_bytes():
            assert time.monotonic() < deadline
            time.sleep(0.01)
        return pid

    yield started
    for process in processes:
        process.kill()
        process.wait(GENEROUS_S)


def wait_for_runner(pid: int, opts: dict[str, Any]) -> list[RunnerProcess]:
    """Wait until the process has executed its program."""
    deadline = time.monotonic() + GENEROUS_S
    while (
        not (seen := [runner for runner in running_jobs.list_runners(opts) if runner.pid == pid])
        and time.monotonic() < deadline
    ):
        time.sleep(0.02)
    return seen


def test_a_command_in_another_terminal(start: Start, tmp_path: Path) -> None:
    words = (
        "-l",
        "debug",
        "state.orchestrate",
        "metalk8s.orchestrate.deploy_node",
        "saltenv=metalk8s-2.0",
    )
    pid = start(*words)
    assert wait_for_runner(pid, {"cachedir": str(tmp_path)}) == [RunnerProcess(words, pid)]


def test_a_program_that_is_only_called_with_its_name(start: Start, tmp_path: Path) -> None:
    editor = start("salt-run", "metalk8s_expand.expand", name="editor")
    real = start("a.b")
    assert wait_for_runner(real, {"cachedir": str(tmp_path)})
    assert [
        runner
        for runner in running_jobs.list_runners({"cachedir": str(tmp_path)})
        if runner.pid == editor
    ] == []


def test_a_job_of_another_process(start: Start, tmp_path: Path) -> None:
    pid = start(name="salt-master")
    write_job_file(
        tmp_path,
        pid,
        "runner.state.orchestrate",
        "metalk8s.orchestrate.x",
        {"saltenv": "y", "pillar": {"a": ["b", 1]}},
    )
    words = ("state.orchestrate", "metalk8s.orchestrate.x", "saltenv=y", "pillar=a=b")
    assert wait_for_runner(pid, {"cachedir": str(tmp_path)}) == [
        RunnerProcess(words, pid, "20260101")
    ]


def test_job_with_reused_pid_is_ignored(start: Start, tmp_path: Path) -> None:
    """PIDs start again in a new container, so another Salt process can have the PID of the job."""
    job = start(name="salt-master")
    other = start("metalk8s_expand.expand", name="salt-minion")
    write_job_file(tmp_path, job, "runner.metalk8s_expand.expand")
    file = tmp_path / "proc" / "20260101"
    assert wait_for_runner(job, {"cachedir": str(tmp_path)})
    os.utime(file, (1, 1))
    assert [
        runner
        for runner in running_jobs.list_runners({"cachedir": str(tmp_path)})
        if runner.pid == job
    ] == []
    # After the clock was set forward, a process whose title names the job still is the job.
    write_job_file(tmp_path, other, "runner.metalk8s_expand.expand")
    os.utime(file, (1, 1))
    assert wait_for_runner(other, {"cachedir": str(tmp_path)})


def test_typed_job_is_one_runner(start: Start, tmp_path: Path) -> None:
    pid = start("state.orchestrate", "x")
    write_job_file(tmp_path, pid, "runner.state.orchestrate", "x")
    assert wait_for_runner(pid, {"cachedir": str(tmp_path)}) == [
        RunnerProcess(("state.orchestrate", "x"), pid, "20260101")
    ]


def test_process_without_runner_function_is_no_runner(start: Start, tmp_path: Path) -> None:
    pid = start(name="salt-master")
    write_job_file(tmp_path, pid, "wheel.key.list_all")
    real = start("a.b")
    assert wait_for_runner(real, {"cachedir": str(tmp_path)})
    assert [
        runner
        for runner in running_jobs.list_runners({"cachedir": str(tmp_path)})
        if runner.pid == pid
    ] == []


@pytest.mark.skipif(os.geteuid() != 0, reason="only root makes a namespace of processes")
def test_processes_of_other_container_are_ignored(start: Start, tmp_path: Path) -> None:
    words = [write_sleeper(tmp_path / "salt-run"), "state.orchestrate", "elsewhere"]
    process = subprocess.Popen(["unshare", "--pid", "--fork", "--kill-child", *words])
    try:
        inside = Path(f"/proc/{process.pid}/task/{process.pid}/children")
        deadline = time.monotonic() + GENEROUS_S
        while not (child := inside.read_text().split()) and time.monotonic() < deadline:
            time.sleep(0.02)
        # A process outside is found as soon as it has executed, so the one inside would be, too.
        assert wait_for_runner(start("a.b"), {"cachedir": str(tmp_path)})
        command = Path(f"/proc/{child[0]}/cmdline")
        while not command.read_text().startswith(sys.executable):
            assert time.monotonic() < deadline, "the process inside has not executed salt-run"
            time.sleep(0.02)
        runners = running_jobs.list_runners({"cachedir": str(tmp_path)})
        assert int(child[0]) not in [runner.pid for runner in runners]
        # The arguments of unshare contain the words, but unshare is no salt-run.
        assert not [runner for runner in runners if "elsewhere" in runner.command]
    finally:
        process.kill()
        process.wait(GENEROUS_S)


def test_kill_ends_a_runner_with_its_children() -> None:
    script = f"sleep {HANG_S} & echo started; wait"
    with subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "started\n"

        running_jobs.kill(RunnerProcess((), process.pid))

        # The pipe stays open as long as the child lives.
        assert process.communicate(timeout=GENEROUS_S) == ("", None)
    assert process.returncode == -9
