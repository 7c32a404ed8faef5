"""Detect work that a restart of the Salt master would interrupt."""

import os
import re
from typing import Dict, List, Optional

from . import paths
from .containers import POLL_INTERVAL_S, find_master_pid_namespace
from .errors import ExitCode, InstallError
from .host import Host
from .output import decode_printable, format_list
from .runners import try_runner

MAX_IDLE_POLLS = 4
MAX_DESCRIPTION_LENGTH = 200

# salt-api and the scheduler start a runner by forking the master, which then shows the function
# and the job ID in its process title.
_FORKED_RUNNER = re.compile(r"\b(?:fun|name)=([^\s,()]+),? jid=(\d+)\)")
# A function or SLS name, such as state.orchestrate.
_DOTTED_NAME = re.compile(r"\w+(\.\w+)+$")
# The runner that the readiness probe of the salt-master Pod calls.
_READINESS_PROBE = "event.send"
# On Salt 3002, each call of the extension runs under the private interpreter of an installed copy.
_PRIVATE_INTERPRETER = re.compile(rf"{paths.INSTALL_DIR}/[^/ ]+/{paths.INTERPRETER} ")
# Positions in /proc/PID/stat, counted from the field after the name of the process.
_SESSION_FIELD = 3
_START_TIME_FIELD = 19


def check_master_idle(host: Host) -> None:
    """Raise InstallError if Salt runners or jobs are still active after a few seconds of polling.

    Call this before restarting the master: stopping its container kills the runners in it.
    """
    activities: List[str] = []
    for _ in range(MAX_IDLE_POLLS):
        activities = _list_runner_processes(host) + _list_active_jobs(host)
        if not activities:
            return
        # A schedule or a monitoring system may start a short job at any time.
        host.sleep(POLL_INTERVAL_S)
    raise InstallError(
        ExitCode.BUSY,
        f"the Salt master must be restarted, which would interrupt: {format_list(activities)}",
        "nothing was changed: run the same command again when this work has finished",
    )


def _list_runner_processes(host: Host) -> List[str]:
    """Return a one-line description of each process that runs a Salt runner on the master."""
    master_namespace = find_master_pid_namespace(host)
    command_lines = {}
    for pid in host.list_directory("/proc"):
        if not pid.isdigit():
            continue
        # Other containers may run Salt too. If the master's namespace is unknown, count them all.
        if master_namespace and host.read_pid_namespace(pid) != master_namespace:
            continue
        command_line = host.read_text(f"/proc/{pid}/cmdline") or ""
        command_lines[pid] = command_line.replace("\0", " ")

    untitled_runners = _list_untitled_runners(host, command_lines)
    descriptions = []
    for pid, command_line in command_lines.items():
        runner = _describe_runner(command_line)
        if not runner and pid in untitled_runners:
            runner = "a runner that the master started"
        if runner:
            printable = decode_printable(runner.encode())[:MAX_DESCRIPTION_LENGTH]
            descriptions.append(f"process {pid}: {printable}")
    return descriptions


def _list_untitled_runners(host: Host, command_lines: Dict[str, str]) -> List[str]:
    """Return the PIDs of the runners that a master without process titles has forked.

    ``command_lines`` has the processes of the master's Pod, by PID. Without setproctitle, as on
    MetalK8s 128 to 133, every fork has the master's command line. A runner differs from the
    master's permanent processes in that it detaches into a session of its own.
    """
    processes = []
    for pid, command_line in command_lines.items():
        argv = _strip_interpreter(command_line.split())
        if argv and os.path.basename(argv[0]) == "salt-master":
            # See proc(5). The list starts after the name, which may contain spaces.
            fields = (host.read_text(f"/proc/{pid}/stat") or "").rpartition(")")[2].split()
            if len(fields) > _START_TIME_FIELD:
                processes.append((int(fields[_START_TIME_FIELD]), pid, fields[_SESSION_FIELD]))
    if not processes:
        return []
    _, master_pid, master_session = min(processes)
    return [
        pid
        for _, pid, session in processes
        if session != master_session and command_lines[pid] == command_lines[master_pid]
    ]


def _list_active_jobs(host: Host) -> List[str]:
    """Return a line for each job that is running on a minion; none if the query fails."""
    jobs = try_runner(host, "jobs.active")
    if not isinstance(jobs, dict):
        return []
    return [
        f"job {job_id}: {job.get('Function', '')}"
        for job_id, job in sorted(jobs.items())
        if isinstance(job, dict)
    ]


def _describe_runner(command_line: str) -> Optional[str]:
    """Return the Salt runner function that a process is executing, judging by its command line.

    The result is for display, such as ``state.orchestrate metalk8s.orchestrate.upgrade``. salt-ssh
    counts as a runner. Return None for any other process, and for the master's readiness probe.
    """
    forked_runners = _FORKED_RUNNER.findall(command_line)
    if forked_runners:
        # A title starts with the title of the parent, which may itself be a runner.
        function, job_id = forked_runners[-1]
        return f"{function}, job {job_id}"
    if _PRIVATE_INTERPRETER.match(command_line):
        return "metalk8s_expand"

    argv = _strip_interpreter(command_line.split())
    if not argv or os.path.basename(argv[0]) not in ("salt-run", "salt-ssh"):
        return None
    # Show only the function and its SLS, because other arguments may be secrets.
    names = [argument for argument in argv[1:] if _DOTTED_NAME.match(argument)]
    if not names:
        return argv[0]
    if names[0] == _READINESS_PROBE:
        return None
    return " ".join(names[:2])


def _strip_interpreter(argv: List[str]) -> List[str]:
    """Remove a leading Python interpreter, and one option after it, from a command line."""
    if not argv or not os.path.basename(argv[0]).startswith(("python", "platform-python")):
        return argv
    if len(argv) > 1 and argv[1].startswith("-"):
        return argv[2:]
    return argv[1:]
