"""Count the jobs and the stalls of the lab's minions, from their log files."""

from __future__ import annotations

import re
from datetime import datetime

from tests.lab.hosts import on

LOG_FILE = "/var/log/salt/minion"
# Salt repeats a request after 60 s without a response, and logs that only at the level trace.
STALL_S = 59.0
_RECORD = re.compile(r"^(\d{4}-\S+ [\d:]+),\d+ \[[^]]*\]\[[^]]*\]\[(\d+)\] (.*)", re.MULTILINE)
_JOB = re.compile(r"Executing command \S+ with jid \d+")


def read(host: str) -> str:
    return on(host, "cat", LOG_FILE).stdout


def count_jobs(host: str) -> int:
    return len(_JOB.findall(read(host)))


def find_stalls(log: str) -> list[str]:
    """Return each record after which the process of a job was silent for a request's timeout."""
    stalls = []
    latest: dict[str, tuple[datetime, str]] = {}
    for timestamp, process, message in _RECORD.findall(log):
        now = datetime.fromisoformat(timestamp)
        if process in latest and (now - latest[process][0]).total_seconds() >= STALL_S:
            stalls.append(f"{latest[process][0]} {latest[process][1][:100]}")
        if process in latest or message.startswith("Starting a new job"):
            latest[process] = now, message
        if message.startswith("Returning information for job"):
            latest.pop(process, None)
    return stalls
