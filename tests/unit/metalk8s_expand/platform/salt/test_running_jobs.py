"""Tests of runner jobs: job files and command lines show other runs, never the caller's own."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import mock
import pytest
import salt.payload

from metalk8s_expand.platform.salt import running_jobs
from metalk8s_expand.platform.salt.running_jobs import RunnerProcess
from tests import runner_processes
from tests.timing import GENEROUS_S, HANG_S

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
        processes.append(subprocess.Popen([write_sleeper(tmp_path / name), *arguments]))
        return processes[-1].pid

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


def write_job_file(cache: Path, pid: int, fun: str, *arguments: Any) -> None:
    (cache / "proc").mkdir(exist_ok=True)
    content = {
        "fun": fun,
        "jid": "20260101",
        "user": "root",
        "fun_args": list(arguments),
        "pid": pid,
    }
    (cache / "proc" / "20260101").write_bytes(salt.payload.dumps(content))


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


FORK = "ProcessFunc(AsyncClientMixin._proc_function, fun={} jid={})"


@pytest.mark.parametrize(
    ("titles", "words", "job"),
    [
        ([("state.orchestrate", 42)], ("fun=state.orchestrate",), "42"),
        (
            [("metalk8s_expand.expand", 41), ("state.orchestrate", 42)],
            ("metalk8s_expand.expand", "fun=state.orchestrate"),
            "42",
        ),
        ([], None, ""),
    ],
    ids=["orchestration", "orchestration of a runner", "worker"],
)
def test_runner_that_master_has_forked_for_its_api(
    titles: list[tuple[str, int]], words: tuple[str, ...] | None, job: str, tmp_path: Path
) -> None:
    """MetalK8s's user interface deploys nodes this way. Salt 3006 writes no job file for it."""
    title = " ".join(["/usr/bin/salt-master ReqServer MWorker-3", *(FORK.format(*one) for one in titles)])  # fmt: skip
    (tmp_path / "proc" / "7700000").mkdir(parents=True)
    (tmp_path / "proc" / "7700000" / "cmdline").write_bytes(
        f"/opt/saltstack/salt/bin/python3.10 {title}\0\0".encode()
    )
    runners = running_jobs.list_runners({"cachedir": str(tmp_path)}, str(tmp_path / "proc"))
    assert runners == ([] if words is None else [RunnerProcess(words, 7700000, job)])


@pytest.mark.parametrize(
    ("line", "function"),
    [*runner_processes.RUNNERS.items(), *((line, "") for line in runner_processes.OTHERS)],
)
def test_installer_and_library_see_same_runners(tmp_path: Path, line: str, function: str) -> None:
    (tmp_path / "proc" / "7700000").mkdir(parents=True)
    (tmp_path / "proc" / "7700000" / "cmdline").write_text(line)
    runners = running_jobs.list_runners({"cachedir": str(tmp_path)}, str(tmp_path / "proc"))
    functions = [word.removeprefix("fun=") for runner in runners for word in runner.command]
    assert (function in functions) if function else not runners


def test_job_with_several_processes_is_one_runner(tmp_path: Path) -> None:
    fork = FORK.format("state.orchestrate", 42)
    for pid, more in ((8800000, " Process-1:1"), (7700000, "")):
        (tmp_path / "proc" / str(pid)).mkdir(parents=True)
        title = f"/usr/bin/salt-run metalk8s_expand.expand {fork}{more}"
        (tmp_path / "proc" / str(pid) / "cmdline").write_text(title)
    [runner] = running_jobs.list_runners({"cachedir": str(tmp_path)}, str(tmp_path / "proc"))
    assert (runner.pid, runner.job) == (7700000, "42")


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


@pytest.mark.parametrize("pid", [os.getpid(), os.getppid()], ids=["itself", "its parent"])
def test_own_process_and_ancestors_are_ignored(tmp_path: Path, pid: int) -> None:
    with mock.patch("salt.utils.master._check_cmdline", return_value=True):
        write_job_file(tmp_path, pid, "runner.metalk8s_expand.expand")
        assert [
            runner
            for runner in running_jobs.list_runners({"cachedir": str(tmp_path)})
            if runner.pid == pid
        ] == []


def test_processes_that_end_during_listing_are_ignored(tmp_path: Path) -> None:
    (tmp_path / "proc" / "123").mkdir(parents=True)
    (tmp_path / "proc" / "123" / "cmdline").symlink_to("gone")
    (tmp_path / "proc" / "124").mkdir()
    (tmp_path / "proc" / "124" / "cmdline").write_bytes(b"")
    assert running_jobs.list_runners({"cachedir": str(tmp_path)}, str(tmp_path / "proc")) == []


def test_runner_matches_its_job() -> None:
    by_file = RunnerProcess(("state.orchestrate", "x"), 1, "42")
    by_title = RunnerProcess(
        ("metalk8s_expand.expand", "ProcessFunc(AsyncClientMixin._proc_function,", "jid=42)"), 2
    )
    assert [by_file.runs_job("42"), by_title.runs_job("42")] == [True, True]
    assert [by_file.runs_job("4"), by_title.runs_job("4"), by_title.runs_job("421")] == [
        False,
        False,
        False,
    ]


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
