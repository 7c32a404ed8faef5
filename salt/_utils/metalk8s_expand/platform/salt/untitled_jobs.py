"""Find the jobs that a Salt 3002 master runs for salt-api, such as a deployment from MetalK8s's UI.

That Salt gives its processes no titles, so each has the master's command line. A job differs from
the master's permanent processes only in that it detaches into a session of its own. Which function
it runs cannot be known, so any job that lasts is taken for an orchestration.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

# The UI polls the master with jobs that take about a second. A deployment takes minutes.
MIN_AGE_S = 10.0
MASTER_PROGRAM = "salt-master"
# A job of this extension runs this script in a child process. The cluster-wide lock covers those.
SHIM_SCRIPT = "metalk8s_expand_shim/child.py"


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
