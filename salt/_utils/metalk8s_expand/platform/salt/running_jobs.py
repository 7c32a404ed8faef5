"""List the runner jobs that are currently running on this master, whoever started them.

Salt 3008 and later keep a file for each running job. Jobs of older versions, and any others without
a file, are found by their command lines. Those include the processes that the master forks for
clients of salt-api, such as MetalK8s's user interface.

The files were added in https://github.com/saltstack/salt/pull/66007.
"""

from __future__ import annotations

import logging
import os
import re
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import dropwhile
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.salt_calls.runners import has_job_titles, list_job_files

log = logging.getLogger(__name__)


RUNNER_PROGRAM = "salt-run"
RUNNER_FUNCTION_PREFIX = "runner."
# The function and job ID in the title of a process that Salt has forked for a job.
FORKED_JOB_TITLE = re.compile(r"\bfun=([^\s,()]+),? jid=(\d+)\)")
# Salt puts one of these in the process title of an orchestration that another process started.
PROCESS_TITLES = ("fun=state.orchestrate", "fun=state.orch")
# On the host of a container, the same process ID belongs to an unrelated process.
KILL_HINT = "kill that process ID where salt-master runs (inside its container, on MetalK8s)"

# The UI polls the master with jobs that take about a second. A deployment takes minutes.
MIN_AGE_S = 10.0
MASTER_PROGRAM = "salt-master"
# A job of this extension runs this script in a child process. The cluster-wide lock covers those.
SHIM_SCRIPT = "metalk8s_expand_shim/child.py"


@dataclass(frozen=True)
class RunnerProcess:
    """A process on this master that is executing a runner function."""

    # The function and its arguments, split as on a command line.
    command: tuple[str, ...]
    pid: int
    # The job ID, or empty if it is unknown.
    job: str = ""

    @property
    def is_forked_orchestration(self) -> bool:
        return any(word in PROCESS_TITLES for word in self.command)

    @property
    def is_ours(self) -> bool:
        """Whether this is an orchestration that a command of this extension has forked."""
        names_us = any(word.startswith("metalk8s_expand.") for word in self.command)
        return names_us and self.is_forked_orchestration

    def runs_job(self, job: str) -> bool:
        return self.job == job or any(f"jid={job})" in word for word in self.command)


def list_runners(opts: Mapping[str, Any], proc: str = "/proc") -> list[RunnerProcess]:
    """Return the processes that are executing a Salt runner, except this one and its ancestors.

    If a job has several processes, only the one with the lowest PID is returned.
    """
    found = (*_scan_command_lines(proc), *_scan_job_files(opts))
    runners_by_pid = {runner.pid: runner for runner in found}
    own_pids = _list_own_pids()
    if not has_job_titles():
        pids = [int(directory.name) for directory in _list_process_directories(proc)]
        for pid in list_untitled_jobs(pids, known_pids={*runners_by_pid, *own_pids}):
            runners_by_pid[pid] = RunnerProcess(("fun=state.orchestrate",), pid)
    seen_jobs = {runner.job for runner in runners_by_pid.values() if runner.pid in own_pids}
    runners = []
    for pid, runner in sorted(runners_by_pid.items()):
        if pid in own_pids or (runner.job and runner.job in seen_jobs):
            continue
        runners.append(runner)
        seen_jobs.add(runner.job)
    return runners


def kill(runner: RunnerProcess) -> None:
    """Kill a runner's process and its descendants, such as salt-ssh."""
    import psutil

    log.debug("killing runner process %d (job %s)", runner.pid, runner.job or "unknown")
    with suppress(psutil.NoSuchProcess):
        parent = psutil.Process(runner.pid)
        for process in (parent, *parent.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                process.kill()


def _list_own_pids() -> set[int]:
    """Return the PIDs of this process and its ancestors."""
    import psutil

    pids: set[int] = set()
    pid = os.getpid()
    with suppress(psutil.Error):
        while pid > 0 and pid not in pids:
            pids.add(pid)
            pid = psutil.Process(pid).ppid()
    return pids


def _scan_job_files(opts: Mapping[str, Any]) -> Iterator[RunnerProcess]:
    for job in list_job_files(dict(opts)):
        function = str(job.get("fun", ""))
        if not function.startswith(RUNNER_FUNCTION_PREFIX):
            continue
        function = function.removeprefix(RUNNER_FUNCTION_PREFIX)
        jid = str(job.get("jid", ""))
        pid = int(job["pid"])
        job_file = Path(opts["cachedir"]) / "proc" / jid
        if not _is_pid_reused(pid, function, jid, job_file):
            yield RunnerProcess((function, *_flatten_arguments(job.get("fun_args"))), pid, jid)


def _is_pid_reused(pid: int, function: str, jid: str, job_file: Path) -> bool:
    """Return whether the PID that Salt recorded for a running job belongs to another process.

    ``job_file`` is Salt's record of the job, which may outlive the job's process. PIDs start over
    in a new container, and Salt only checks that the PID belongs to some Salt process. The PID
    counts as reused if the process started after the file was written and its command line has
    neither the job ID nor the function.
    """
    import psutil

    try:
        process = psutil.Process(pid)
        title = " ".join(process.cmdline())
        started_later = job_file.stat().st_mtime < process.create_time()
    except (OSError, psutil.Error):
        return False
    return started_later and jid not in title and function not in title


def _flatten_arguments(value: object) -> Iterator[str]:
    """Yield a job's positional and keyword arguments as an operator would type them."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping):
        for key, argument in value.items():
            yield from (f"{key}={word}" for word in _flatten_arguments(argument))
    elif isinstance(value, Iterable):
        for argument in value:
            yield from _flatten_arguments(argument)


def _scan_command_lines(proc: str) -> Iterator[RunnerProcess]:
    for directory in _list_process_directories(proc):
        try:
            raw_command_line = (directory / "cmdline").read_bytes()
        except OSError:
            continue
        # Arguments are separated by NUL, but by spaces if the process has set its title.
        command_line = raw_command_line.replace(b"\0", b" ").decode("utf-8", "replace")
        if runner := _parse_command_line(command_line, int(directory.name)):
            yield runner


def _list_process_directories(proc: str) -> list[Path]:
    """Return the directory in /proc of each process in our PID namespace.

    Processes in a container on this host belong to another master. psutil does not expose
    namespaces, so this reads /proc directly.
    """
    own_namespace = _read_pid_namespace(Path(proc) / "self")
    directories = Path(proc).glob("[0-9]*")
    return [path for path in directories if _read_pid_namespace(path) == own_namespace]


def _parse_command_line(command_line: str, pid: int) -> RunnerProcess | None:
    """Parse the command line of ``salt-run`` or of a job that the master forked, or return None."""
    words = command_line.split()
    if words and "python" in os.path.basename(words[0]):
        # Skip the interpreter, which may be RHEL's platform-python, and its options.
        words = list(dropwhile(lambda word: word.startswith("-"), words[1:]))
    if not words:
        return None
    program = os.path.basename(words[0])
    # A forked process appends to the title of its parent, which may be another runner.
    forks = FORKED_JOB_TITLE.findall(command_line)
    jid = forks[-1][1] if forks else ""
    if program == RUNNER_PROGRAM:
        return RunnerProcess(tuple(words[1:]), pid, jid)
    if program == MASTER_PROGRAM and forks:
        functions = [function for function, _ in forks]
        return RunnerProcess((*functions[:-1], f"fun={functions[-1]}"), pid, jid)
    return None


def _read_pid_namespace(process_directory: Path) -> str:
    try:
        return os.readlink(process_directory / "ns" / "pid")
    except OSError:
        return ""


# Find the jobs that a Salt 3002 master runs for salt-api, such as a deployment from MetalK8s's UI.
#
# That Salt gives its processes no titles, so each has the master's command line. A job differs from
# the master's permanent processes only in that it detaches into a session of its own. Which
# function it runs cannot be known, so any job that lasts is taken for an orchestration.


@dataclass(frozen=True)
class ProcessInfo:
    """A process in the master's PID namespace."""

    pid: int
    parent_pid: int
    session: int
    age_s: float
    command: Sequence[str]


def list_untitled_jobs(pids: Collection[int], known_pids: Collection[int]) -> list[int]:
    """Return one PID for each lasting job among ``pids``, except for the jobs of ``known_pids``."""
    import psutil

    processes = []
    for pid in pids:
        with suppress(OSError, psutil.Error):
            process = psutil.Process(pid)
            age_s = time.time() - process.create_time()
            processes.append(
                ProcessInfo(pid, process.ppid(), os.getsid(pid), age_s, process.cmdline())
            )
    return select_jobs(processes, known_pids)


def select_jobs(processes: Sequence[ProcessInfo], known_pids: Collection[int]) -> list[int]:
    """Return the oldest process of each session that the master has detached for a lasting job."""
    masters = [process for process in processes if _is_master(process.command)]
    masters.sort(key=lambda process: process.age_s, reverse=True)
    if not masters:
        return []
    ignored_pids = {masters[0].pid, *known_pids}
    for process in processes:
        if any(word.endswith(SHIM_SCRIPT) for word in process.command):
            ignored_pids.add(process.parent_pid)
    seen_sessions = {process.session for process in masters if process.pid in ignored_pids}

    jobs = []
    for process in masters:
        if process.session not in seen_sessions and process.age_s >= MIN_AGE_S:
            seen_sessions.add(process.session)
            jobs.append(process.pid)
    return jobs


def _is_master(command: Sequence[str]) -> bool:
    # The program follows the interpreter and at most one of its options.
    return any(os.path.basename(word) == MASTER_PROGRAM for word in command[:3])
