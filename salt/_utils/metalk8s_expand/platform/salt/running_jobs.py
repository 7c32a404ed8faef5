"""List the runner jobs that are running on this master, whoever has started them.

That includes those that the master forks for clients of salt-api, such as MetalK8s's UI. Salt 3008
keeps a file for each job (https://github.com/saltstack/salt/pull/66007), Salt 3006 names it in the
title of its process, and Salt 3002 does neither.
"""

from __future__ import annotations

import logging
import os
import re
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import dropwhile
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.salt.in_process.dispatch import bind
from metalk8s_expand.platform.salt.in_process.runners import has_job_titles

log = logging.getLogger(__name__)

PROC = Path("/proc")
MASTER_PROGRAM = "salt-master"
# The function and job ID in the title of a process that Salt has forked for a job.
FORKED_JOB_TITLE = re.compile(r"\bfun=([^\s,()]+),? jid=(\d+)\)")
# Salt puts one of these in the process title of an orchestration that another process started.
ORCHESTRATION_TITLES = ("fun=state.orchestrate", "fun=state.orch")
# On the host of a container, the same process ID belongs to an unrelated process.
KILL_HINT = "kill that process ID where salt-master runs (inside its container, on MetalK8s)"
# The UI polls the master with jobs that take about a second. A deployment takes minutes.
MIN_AGE_S = 10.0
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
        return any(word in ORCHESTRATION_TITLES for word in self.command)

    @property
    def is_ours(self) -> bool:
        """Whether this is an orchestration that a command of this extension has forked."""
        names_us = any(word.startswith("metalk8s_expand.") for word in self.command)
        return names_us and self.is_forked_orchestration

    def runs_job(self, job: str) -> bool:
        return self.job == job or any(f"jid={job})" in word for word in self.command)


def list_runners(opts: Mapping[str, Any]) -> list[RunnerProcess]:
    """Return the process with the lowest PID of each job, except this one and its ancestors."""
    pids = _list_pids()
    found = (*filter(None, map(_parse_command_line, pids)), *_read_job_files(opts))
    by_pid = {runner.pid: runner for runner in found}
    own_pids = _list_own_pids()
    if not has_job_titles():
        for pid in _find_untitled_jobs(pids, known_pids={*by_pid, *own_pids}):
            by_pid[pid] = RunnerProcess(("fun=state.orchestrate",), pid)
    seen_jobs = {runner.job for runner in by_pid.values() if runner.pid in own_pids}
    runners = []
    for pid, runner in sorted(by_pid.items()):
        if pid not in own_pids and not (runner.job and runner.job in seen_jobs):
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


def _list_pids() -> list[int]:
    """Processes in a container belong to another master. psutil does not expose namespaces."""

    def read_namespace(directory: Path) -> str:
        with suppress(OSError):
            return os.readlink(directory / "ns" / "pid")
        return ""

    own = read_namespace(PROC / "self")
    return [int(path.name) for path in PROC.glob("[0-9]*") if read_namespace(path) == own]


def _list_own_pids() -> set[int]:
    import psutil

    pids: set[int] = set()
    pid = os.getpid()
    with suppress(psutil.Error):
        while pid > 0 and pid not in pids:
            pids.add(pid)
            pid = psutil.Process(pid).ppid()
    return pids


def _parse_command_line(pid: int) -> RunnerProcess | None:
    """Recognize ``salt-run``, and a job that the master has forked."""
    try:
        # Arguments are separated by NUL, but by spaces if the process has set its title.
        line = (PROC / f"{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
    except OSError:
        return None
    words = line.split()
    if words and "python" in os.path.basename(words[0]):
        # Skip the interpreter, which may be RHEL's platform-python, and its options.
        words = list(dropwhile(lambda word: word.startswith("-"), words[1:]))
    program = os.path.basename(words[0]) if words else ""
    # A forked process appends to the title of its parent, which may be another runner.
    forks = FORKED_JOB_TITLE.findall(line)
    jid = forks[-1][1] if forks else ""
    if program == "salt-run":
        return RunnerProcess(tuple(words[1:]), pid, jid)
    if program == MASTER_PROGRAM and forks:
        *parents, function = (function for function, _ in forks)
        return RunnerProcess((*parents, f"fun={function}"), pid, jid)
    return None


def _read_job_files(opts: Mapping[str, Any]) -> Iterator[RunnerProcess]:
    for job in bind("salt.utils.master.get_running_jobs")(dict(opts)):
        kind, _, function = str(job.get("fun", "")).partition(".")
        if kind != "runner":
            continue
        pid, jid = int(job["pid"]), str(job.get("jid", ""))
        if not _is_pid_reused(pid, function, jid, Path(opts["cachedir"], "proc", jid)):
            yield RunnerProcess((function, *_flatten_arguments(job.get("fun_args"))), pid, jid)


def _is_pid_reused(pid: int, function: str, jid: str, job_file: Path) -> bool:
    """A job's file may outlive it, and PIDs start over in a new container.

    Salt only checks that the PID belongs to some Salt process. The title counts too, because the
    clock may have been set forward.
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


def _find_untitled_jobs(pids: Iterable[int], known_pids: Collection[int]) -> Iterator[int]:
    """Yield the oldest process of each unknown job that a Salt 3002 master runs for salt-api.

    Such a job has the master's command line, and differs from the master's permanent processes only
    in that it detaches into a session of its own. Which function it runs cannot be known, so any
    job that lasts is taken for an orchestration.
    """
    import psutil

    ignored_pids = set(known_pids)
    masters = []
    for pid in pids:
        with suppress(OSError, psutil.Error):
            process = psutil.Process(pid)
            command = process.cmdline()
            if any(word.endswith(SHIM_SCRIPT) for word in command):
                ignored_pids.add(process.ppid())
            # The program follows the interpreter and at most one of its options.
            if MASTER_PROGRAM in map(os.path.basename, command[:3]):
                masters.append((process.create_time(), pid, os.getsid(pid)))
    masters.sort()
    # The oldest process is the master itself.
    ignored_pids.update(pid for _, pid, _ in masters[:1])
    seen_sessions = {session for _, pid, session in masters if pid in ignored_pids}
    for created_at, pid, session in masters:
        if session not in seen_sessions and time.time() - created_at >= MIN_AGE_S:
            seen_sessions.add(session)
            yield pid
