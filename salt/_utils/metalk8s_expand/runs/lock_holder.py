"""Identify the process that holds the lock, and tell whether it is still alive."""

from __future__ import annotations

import os
import platform
import pwd
import secrets
from datetime import datetime, timezone
from pathlib import Path

from metalk8s_expand.clients.kubernetes.timestamps import format_micro_time
from metalk8s_expand.runs.lock_rules import Lease, LeaseHolder, RenewalWatch

# A single look compares the clocks of two hosts. So it takes a holder for dead only after this
# number of lease durations without a renewal.
SILENT_TERMS = 3
# The ID of a run is the UTC time of its start. IDs of several masters increase together as long as
# their clocks differ by less than this time.
RUN_FORMAT = "%Y%m%d%H%M%S"
SAME_CLOCK_S = 3600.0


def describe_this_process(run: str, doing: str) -> LeaseHolder:
    """Return the description of this process as a lease holder.

    The identity is unique: a later process with the same PID gets another one. The user, and the
    one that called sudo, are for display only.
    """
    host = platform.node()
    identity = f"{host}_{os.getpid()}_{secrets.token_hex(4)}"
    try:
        user = pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        user = str(os.getuid())
    if before := os.environ.get("SUDO_USER"):
        user += f" (sudo by {before})"
    return LeaseHolder(identity, host, user, run, doing, _process(os.getpid()))


def is_alive(lease: Lease | None, now: float) -> bool:
    """Return whether a run holds the Lease and renews it, as far as a single look shows.

    ``now`` is this host's time in seconds since the epoch.
    """
    if lease is None or not lease.holder or has_ended(lease.process):
        return False
    return lease.renewed >= format_micro_time(now - SILENT_TERMS * lease.duration)


class HolderWatch:
    """Several looks at one Lease, which prove the end of its holder without any other clock."""

    def __init__(self) -> None:
        self._watch = RenewalWatch()

    def is_gone(self, lease: Lease, moment: float, identity: str = "") -> bool:
        """Return whether no other process than ``identity`` holds the Lease that was read now.

        ``moment`` is the time of this host's monotonic clock.
        """
        self._watch = self._watch.saw(lease, moment)
        return has_ended(lease.process) or self._watch.may_take(lease, identity, moment)


def has_ended(process: str) -> bool:
    """Return whether the process that a claim names has ended.

    The result is False for a process that is not visible from here.
    """
    *place, pid, _ = process.split("/") if process.count("/") == 3 else ("", "", "", "")
    return bool(process) and place == _place() and pid.isdigit() and _process(int(pid)) != process


def _process(pid: int) -> str:
    """Return boot ID, PID namespace, PID and start time of a running process, joined by ``/``.

    No two processes have the same value. It is empty when the process does not run.
    """
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
    # The program name in parentheses may contain any character.
    fields, place = stat.rpartition(")")[2].split(), _place()
    return "/".join([*place, str(pid), fields[19]]) if all(place) and fields[0] not in "ZX" else ""


def _place() -> list[str]:
    """Return this boot ID and PID namespace; processes outside them are not visible from here."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="utf-8").strip()
        return [boot, str(os.stat("/proc/self/ns/pid").st_ino)]
    except OSError:
        return ["", ""]


def format_run_id(now: float) -> str:
    return datetime.fromtimestamp(now, timezone.utc).strftime(RUN_FORMAT)


def choose_run_id(lease: Lease | None, now: float) -> str:
    """Return the ID of the next holder's run, which is greater than that of the last one.

    Reports and snapshots have the ID in their names, and several runs may start in one second.
    """
    try:
        started = datetime.strptime(f"{lease.run if lease else ''}+0000", f"{RUN_FORMAT}%z")
    except ValueError:
        return format_run_id(now)
    following = started.timestamp() + 1
    return format_run_id(following if 0 <= following - now < SAME_CLOCK_S else now)
