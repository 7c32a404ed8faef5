"""Ask a minion how long its host has been up."""

from __future__ import annotations

import re

# The kernel's own uptime would be wrong for a host that is a container, so use the age of PID 1.
READ_FUNCTION = "cmd.run_stdout"
READ_ARGUMENTS = ("cat /proc/uptime /proc/1/stat",)
# The unit of the times in /proc/PID/stat, USER_HZ.
TICKS_PER_SECOND = 100
# The kernel's uptime, and the 22nd field of the process: its start time. See proc_pid_stat(5).
OUTPUT_PATTERN = re.compile(r"(?P<kernel>\d+\.\d+) .*\)(?: \S+){19} (?P<start>\d+) ", re.DOTALL)


def parse_uptime(output: object) -> float | None:
    """Return the seconds since the host started, or None if the output does not tell."""
    match = OUTPUT_PATTERN.match(output) if isinstance(output, str) else None
    if match is None:
        return None
    seconds = float(match["kernel"]) - float(match["start"]) / TICKS_PER_SECOND
    # A container's runtime may adjust one of the two files, but not the other.
    return seconds if seconds >= 0 else None
