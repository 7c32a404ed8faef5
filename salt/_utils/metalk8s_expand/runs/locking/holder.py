"""Identify the process that holds the lock, check that it is alive, and choose its run ID."""

from __future__ import annotations

import os
import platform
import pwd
import secrets
from datetime import datetime, timezone
from pathlib import Path

from metalk8s_expand.platform.kubernetes.objects import format_micro_time
from metalk8s_expand.runs.locking.rules import Lease, LeaseHolder, RenewalWatch

# Deciding from a single read of the Lease whether its holder is alive means comparing the clocks of
# two hosts. To allow for skew, the holder counts as dead only after this many lease durations
# without a renewal.
MAX_MISSED_DURATIONS = 3
# A run ID is the UTC time at which the run started.
RUN_ID_FORMAT = "%Y%m%d%H%M%S"
# Run IDs keep increasing across masters as long as their clocks differ by less than this.
MAX_CLOCK_SKEW_S = 3600.0

# Indexes into the fields of /proc/PID/stat that follow the program name; see proc(5).
_STAT_STATE = 0
_STAT_START_TIME = 19
# The states "zombie" and "dead".
_EXITED_STATES = ("Z", "X")


def describe_this_process(run: str, command: str) -> LeaseHolder:
    """The identity has a random part, because a later process may have the same PID."""
    host = platform.node()
    identity = f"{host}_{os.getpid()}_{secrets.token_hex(4)}"
    return LeaseHolder(identity, host, _describe_user(), run, command, identify_process())


def identify_process() -> str:
    return read_process_fingerprint(os.getpid())


def _describe_user() -> str:
    try:
        user = pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        user = str(os.getuid())
    sudo_user = os.environ.get("SUDO_USER")
    return f"{user} (sudo by {sudo_user})" if sudo_user else user


def is_alive(lease: Lease | None, now: float) -> bool:
    """Estimate from a single read whether a run holds the Lease and is renewing it."""
    if lease is None or not lease.holder or has_ended(lease.process):
        return False
    # RFC 3339 timestamps in UTC and with the same precision sort chronologically as strings.
    return lease.renewed >= format_micro_time(now - MAX_MISSED_DURATIONS * lease.duration)


class HolderWatch:
    """Detects from repeated reads that a Lease's holder is gone, without relying on its clock."""

    def __init__(self) -> None:
        self._watch = RenewalWatch()

    def is_gone(self, lease: Lease, now: float, identity: str = "") -> bool:
        """Call this after each read, with this host's monotonic time and the caller's identity."""
        self._watch = self._watch.observe(lease, now)
        return has_ended(lease.process) or self._watch.can_take(lease, identity, now)


def has_ended(fingerprint: str) -> bool:
    """Return whether a process is known to have exited.

    ``fingerprint`` has the form BOOT_ID/PID_NAMESPACE/PID/START_TIME, as in ``Lease.process``.
    Return False if it is malformed, or if the process is on another host or in another container.
    """
    parts = fingerprint.split("/")
    if len(parts) != 4:
        return False
    boot_id, pid_namespace, pid, _start_time = parts
    if (boot_id, pid_namespace) != read_pid_scope() or not pid.isdigit():
        # We cannot see processes on other hosts or in other containers.
        return False
    return read_process_fingerprint(int(pid)) != fingerprint


def is_running(fingerprint: str) -> bool:
    """Return whether a process is known to run, which it can only be in this container."""
    pid = "".join(fingerprint.split("/")[2:3])
    return pid.isdigit() and read_process_fingerprint(int(pid)) == fingerprint


def read_process_fingerprint(pid: int) -> str:
    """Return a globally unique ID for a process, or an empty string if it is not running."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
    # Skip the program name in parentheses, which may contain any character.
    fields = stat.rpartition(")")[2].split()
    boot_id, pid_namespace = read_pid_scope()
    if not boot_id or not pid_namespace or fields[_STAT_STATE] in _EXITED_STATES:
        return ""
    return f"{boot_id}/{pid_namespace}/{pid}/{fields[_STAT_START_TIME]}"


def read_pid_scope() -> tuple[str, str]:
    try:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="utf-8").strip()
        return boot_id, str(os.stat("/proc/self/ns/pid").st_ino)
    except OSError:
        return "", ""


def format_run_id(now: float) -> str:
    return datetime.fromtimestamp(now, timezone.utc).strftime(RUN_ID_FORMAT)


def choose_run_id(lease: Lease | None, now: float) -> str:
    """Return an ID for the next run that is greater than the last one recorded in the Lease.

    Reports and snapshots are named after the run, and several runs may start in the same second.
    """
    last_run = lease.run if lease else ""
    try:
        last_start = datetime.strptime(f"{last_run}+0000", f"{RUN_ID_FORMAT}%z")
    except ValueError:
        return format_run_id(now)
    earliest_start = last_start.timestamp() + 1
    return format_run_id(earliest_start if 0 <= earliest_start - now < MAX_CLOCK_SKEW_S else now)
