"""What the Salt master has room for: deployments at a time, and connected minions."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from metalk8s_expand.console.formatting import format_count

# Salt's defaults if the options are not set.
SALTS_THREADS = 5
SALTS_FILES = 100_000
# A deployment is a process of its own on the master, with its loaded modules. Half of the memory is
# for them; the rest is for the master, etcd and API server of the same host.
DEPLOYMENT_MB = 100
SHARE = 0.5
# MetalK8s's deployment of a node takes two minutes, and 24 CPU seconds of the master's host. More
# at a time would not be faster, and minions would wait for the master until they give up.
DEPLOYMENTS_OF_CORE = 5
# Each minion keeps a connection for jobs and one for requests. The rest is for files and workers.
FILES_OF_MINION = 2
OTHER_FILES = 1_000
_MEMORY = re.compile(r"^MemTotal:\s+(\d+) kB", re.MULTILINE)
_CORE = re.compile(r"^processor\b", re.MULTILINE)
_OPEN_FILES = re.compile(r"^Max open files\s+\S+\s+(\d+)", re.MULTILINE)


@dataclass(frozen=True)
class Limit:
    """The most nodes that the master can deploy at a time, why, and what would allow more."""

    most: int
    reason: str
    remedy: str


def find_deployment_limit(
    opts: Mapping[str, Any], wanted: int, proc: str = "/proc"
) -> Limit | None:
    """Return what prevents that many deployments at a time, or None.

    A minion's request for a signature needs two of the master's workers:
    https://github.com/saltstack/salt/issues/27421.
    """
    threads = int(opts.get("worker_threads", SALTS_THREADS))
    limits = [
        Limit(
            max(1, threads - 1),
            f"it has worker_threads: {threads}, and if more nodes request a certificate at the same"
            " time, it blocks for a minute",
            f"set worker_threads to {wanted + 1} or more, and restart it",
        )
    ]
    memory = _number(_MEMORY, Path(proc) / "meminfo")
    if memory is not None:
        megabytes = memory // 1024
        limits.append(
            Limit(
                max(1, int(megabytes * SHARE) // DEPLOYMENT_MB),
                f"its host has {megabytes} MB of memory, and each deployment needs about"
                f" {DEPLOYMENT_MB} MB of half of it",
                # The kernel keeps a part of the installed memory for itself.
                f"give it more, until free -m shows {int(wanted * DEPLOYMENT_MB / SHARE)}",
            )
        )
    cores = len(_CORE.findall(_text(Path(proc) / "cpuinfo")))
    if cores:
        limits.append(
            Limit(
                cores * DEPLOYMENTS_OF_CORE,
                f"its host has {format_count(cores, 'CPU core')}, and {DEPLOYMENTS_OF_CORE}"
                " deployments"
                " keep one busy",
                f"give it {-(-wanted // DEPLOYMENTS_OF_CORE)}",
            )
        )
    lowest = min(limits, key=lambda limit: limit.most)
    return lowest if lowest.most < wanted else None


def find_open_file_problems(
    opts: Mapping[str, Any], minions: int, proc: str = "/proc"
) -> list[str]:
    """Return a problem if the master may not open a file for each connection of its minions."""
    most = int(opts.get("max_open_files", SALTS_FILES))
    try:
        master = int(Path(str(opts["pidfile"])).read_text(encoding="ascii"))
    except (KeyError, OSError, ValueError):
        master = 0
    allowed = _number(_OPEN_FILES, Path(proc) / str(master) / "limits")
    needed = minions * FILES_OF_MINION + OTHER_FILES
    if min(most, allowed or most) >= needed:
        return []
    return [
        f"{minions} minions need {needed} open files of the master, and it may open"
        f" {min(most, allowed or most)}: raise max_open_files in its configuration, and LimitNOFILE"
        " of its service"
    ]


def _number(pattern: re.Pattern[str], file: Path) -> int | None:
    found = pattern.search(_text(file))
    return int(found[1]) if found else None


def _text(file: Path) -> str:
    """Return the text of a file, which is empty if it cannot be read."""
    try:
        return file.read_text(encoding="ascii", errors="replace")
    except OSError:
        return ""
