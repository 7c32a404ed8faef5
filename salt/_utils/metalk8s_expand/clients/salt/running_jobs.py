"""The runner jobs that run on this master now, started by any process.

Salt 3008 and later keep a file for each job. The command lines of ``salt-run`` show the jobs of
older versions, and those without a file. The master itself forks for the runners that clients of
its API start, as MetalK8s's user interface does.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import dropwhile
from pathlib import Path
from typing import Any

PROGRAM = "salt-run"
MASTER = "salt-master"
PREFIX = "runner."
# The function and the job in the title of a process that Salt has forked for it.
FORKED = re.compile(r"\bfun=([^\s,()]+),? jid=(\d+)\)")
BOOTED = re.compile(r"^btime (\d+)", re.MULTILINE)


@dataclass(frozen=True)
class Runner:
    """A running function and its arguments as words; ``job`` is empty if it is unknown."""

    words: tuple[str, ...]
    pid: int
    job: str = ""

    def does(self, job: str) -> bool:
        """Return whether this is the job: a process forked for a job has its ID in its title."""
        return self.job == job or any(f"jid={job})" in word for word in self.words)


def list_runners(opts: Mapping[str, Any], proc: str = "/proc") -> list[Runner]:
    """Return the runners of all processes except this process and its ancestors, each once.

    A runner may have several processes with its title. The first one stands for all.
    """
    runners: dict[int, Runner] = {}
    for runner in (*_by_command_line(proc), *_by_job_file(opts, proc)):
        runners[runner.pid] = runner
    own = _ancestors(os.getpid(), proc)
    jobs = {runner.job for runner in runners.values() if runner.pid in own}
    found = []
    for pid, runner in sorted(runners.items()):
        if pid not in own and (not runner.job or runner.job not in jobs):
            found.append(runner)
            jobs.add(runner.job)
    return found


def kill(runner: Runner) -> None:
    """Kill the process of a runner and its descendants, such as salt-ssh."""
    import psutil

    with suppress(psutil.NoSuchProcess):
        parent = psutil.Process(runner.pid)
        for process in (parent, *parent.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                process.kill()


def _by_job_file(opts: Mapping[str, Any], proc: str) -> Iterator[Runner]:
    import salt.utils.master

    for item in salt.utils.master.get_running_jobs(dict(opts)):
        function, job, pid = str(item.get("fun", "")), str(item.get("jid", "")), int(item["pid"])
        if function.startswith(PREFIX):
            function = function.removeprefix(PREFIX)
            file = Path(opts["cachedir"]) / "proc" / job
            if not _is_another(pid, function, job, file, proc):
                yield Runner((function, *_words(item.get("fun_args"))), pid, job)


def _is_another(pid: int, function: str, job: str, file: Path, proc: str) -> bool:
    """Return whether a process with the job's PID is not the job.

    Such a process started after the job's file was written, and its title does not name the job.
    PIDs start again from the beginning in a new container, and Salt checks only whether a process
    with the PID belongs to Salt.
    """
    try:
        title = (Path(proc) / str(pid) / "cmdline").read_bytes().decode("utf-8", "replace")
        [booted] = BOOTED.findall((Path(proc) / "stat").read_text(encoding="utf-8"))
        started = int(booted) + int(_stat(pid, proc)[19]) / os.sysconf("SC_CLK_TCK")
        return file.stat().st_mtime < started and job not in title and function not in title
    except OSError:
        return False


def _stat(pid: int, proc: str) -> list[str]:
    """Return the fields of a process after its name, which may hold anything in its parentheses."""
    stat = (Path(proc) / str(pid) / "stat").read_text(encoding="utf-8", errors="replace")
    return stat.rpartition(")")[2].split()


def _words(value: Any) -> Iterator[str]:
    """Return the arguments and keyword values as an operator would type them."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from (f"{key}={word}" for word in _words(item))
    elif isinstance(value, Iterable):
        for item in value:
            yield from _words(item)


def _by_command_line(proc: str) -> Iterator[Runner]:
    """Yield the runners that command lines in this PID namespace show.

    Processes in a container on this host belong to another master.
    """
    own = _namespace(Path(proc) / "self")
    for path in Path(proc).glob("[0-9]*/cmdline"):
        if _namespace(path.parent) != own:
            continue
        try:
            # A process that has set its title has the title as its only word.
            line = path.read_bytes().replace(b"\0", b" ").decode("utf-8", "replace")
        except OSError:
            continue
        words, pid = line.split(), int(path.parent.name)
        program = words
        if words and os.path.basename(words[0]).startswith("python"):
            program = list(dropwhile(lambda word: word.startswith("-"), words[1:]))
        name = os.path.basename(program[0]) if program else ""
        # A title begins with that of the parent, which may be another runner.
        titles = FORKED.findall(line)
        job = titles[-1][1] if titles else ""
        if name == PROGRAM:
            yield Runner(tuple(program[1:]), pid, job)
        elif name == MASTER and titles:
            functions = [function for function, _ in titles]
            yield Runner((*functions[:-1], f"fun={functions[-1]}"), pid, job)


def _namespace(process: Path) -> str:
    try:
        return os.readlink(process / "ns" / "pid")
    except OSError:
        return ""


def _ancestors(pid: int, proc: str) -> set[int]:
    pids: set[int] = set()
    while pid > 0 and pid not in pids:
        pids.add(pid)
        try:
            pid = int(_stat(pid, proc)[1])
        except OSError:
            break
    return pids
