"""Tests of runner jobs: job files and command lines show other runs, never the caller's own."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import mock
import pytest
import salt.payload

from metalk8s_expand.platform.salt import running_jobs
from metalk8s_expand.platform.salt.running_jobs import RunnerProcess
from tests import runner_processes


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


def list_fake_runners(root: Path) -> list[RunnerProcess]:
    with mock.patch.object(running_jobs, "PROC", root / "proc"):
        return running_jobs.list_runners({"cachedir": str(root)})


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
    runners = list_fake_runners(tmp_path)
    assert runners == ([] if words is None else [RunnerProcess(words, 7700000, job)])


@pytest.mark.parametrize(
    ("line", "function"),
    [*runner_processes.RUNNERS.items(), *((line, "") for line in runner_processes.OTHERS)],
)
def test_installer_and_library_see_same_runners(tmp_path: Path, line: str, function: str) -> None:
    (tmp_path / "proc" / "7700000").mkdir(parents=True)
    (tmp_path / "proc" / "7700000" / "cmdline").write_text(line)
    runners = list_fake_runners(tmp_path)
    functions = [word.removeprefix("fun=") for runner in runners for word in runner.command]
    assert (function in functions) if function else not runners


def test_job_with_several_processes_is_one_runner(tmp_path: Path) -> None:
    fork = FORK.format("state.orchestrate", 42)
    for pid, more in ((8800000, " Process-1:1"), (7700000, "")):
        (tmp_path / "proc" / str(pid)).mkdir(parents=True)
        title = f"/usr/bin/salt-run metalk8s_expand.expand {fork}{more}"
        (tmp_path / "proc" / str(pid) / "cmdline").write_text(title)
    [runner] = list_fake_runners(tmp_path)
    assert (runner.pid, runner.job) == (7700000, "42")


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
    assert list_fake_runners(tmp_path) == []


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
