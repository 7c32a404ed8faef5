"""Check whether the Salt master can handle the deployments, minions and job results of a run.

A deployment is the orchestration that installs one node. Each runs in a process on the master.
"""

from __future__ import annotations

import errno
import math
import re
import shlex
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.messages import Command, Hint, Notice, Text, to_notice

# Salt's defaults.
DEFAULT_WORKER_THREADS = 5
DEFAULT_MAX_OPEN_FILES = 100_000
# Each deployment is a separate process on the master, with its own loaded modules.
MEMORY_PER_DEPLOYMENT_MB = 100
# The rest of the memory is left for the master, etcd and the API server on the same host.
DEPLOYMENT_MEMORY_SHARE = 0.5
# MetalK8s takes two minutes to deploy a node, and uses 24 CPU seconds on the master's host. More
# concurrent deployments would be no faster, and minions would time out waiting for the master.
DEPLOYMENTS_PER_CORE = 5
# Each minion keeps one connection for jobs and one for requests.
OPEN_FILES_PER_MINION = 2
# For regular files and the master's workers.
RESERVED_OPEN_FILES = 1_000
_HARD_OPEN_FILE_LIMIT = re.compile(r"^Max open files\s+\S+\s+(\d+)", re.MULTILINE)

# The result of a deployment is a few hundred kilobytes.
MAX_RESULT_BYTES = 1024 * 1024


@dataclass(frozen=True)
class Limit:
    """How many nodes the Salt master can deploy at once, given one resource such as its memory."""

    maximum: int
    # Which resource of the master imposes the limit.
    reason: str
    # How the operator can raise it.
    hint: Text


def find_deployment_limit(opts: Mapping[str, Any], desired: int) -> Limit | None:
    """Return the lowest limit that keeps the master from deploying ``desired`` nodes at once."""
    import psutil

    limits = [
        _compute_worker_limit(int(opts.get("worker_threads", DEFAULT_WORKER_THREADS)), desired),
        _compute_memory_limit(psutil.virtual_memory().total // 2**20, desired),
    ]
    if cores := psutil.cpu_count():
        limits.append(_compute_cpu_limit(cores, desired))
    tightest = min(limits, key=lambda limit: limit.maximum)
    return tightest if tightest.maximum < desired else None


def _compute_worker_limit(threads: int, desired: int) -> Limit:
    # During a deployment, the minion has the master sign certificates. Each such request blocks one
    # worker thread until a second worker has handled the signing job:
    # https://github.com/saltstack/salt/issues/27421
    # The second worker is needed only briefly, so all requests can share one. N deployments
    # therefore need N + 1 workers.
    return Limit(
        max(1, threads - 1),
        f"it has worker_threads: {threads}, and if more nodes request a certificate at the same"
        " time, it blocks for a minute",
        f"set worker_threads to {desired + 1} or more, and restart it",
    )


def _compute_memory_limit(total_mb: int, desired: int) -> Limit:
    available_mb = int(total_mb * DEPLOYMENT_MEMORY_SHARE)
    required_mb = int(desired * MEMORY_PER_DEPLOYMENT_MB / DEPLOYMENT_MEMORY_SHARE)
    return Limit(
        max(1, available_mb // MEMORY_PER_DEPLOYMENT_MB),
        f"its host has {total_mb} MB of memory, and each deployment needs about"
        f" {MEMORY_PER_DEPLOYMENT_MB} MB, with half of the memory reserved for other services",
        # The hint refers to free -m because the kernel reserves part of the installed memory.
        Hint("add memory until ", Command("free -m"), f" shows a total of {required_mb}"),
    )


def _compute_cpu_limit(cores: int, desired: int) -> Limit:
    return Limit(
        cores * DEPLOYMENTS_PER_CORE,
        f"its host has {format_count(cores, 'CPU core')}, and {DEPLOYMENTS_PER_CORE} deployments"
        " keep one busy",
        f"give it {math.ceil(desired / DEPLOYMENTS_PER_CORE)} CPU cores",
    )


def find_open_file_problems(
    opts: Mapping[str, Any], minions: int, proc: str = "/proc"
) -> list[Notice]:
    """Check that the master may open enough files to keep this many minions connected."""
    limit = int(opts.get("max_open_files", DEFAULT_MAX_OPEN_FILES))
    if hard_limit := _read_hard_open_file_limit(opts, proc):
        limit = min(limit, hard_limit)
    required = minions * OPEN_FILES_PER_MINION + RESERVED_OPEN_FILES
    if limit >= required:
        return []
    message = (
        f"the master needs {required} open files for {minions} minions, but its limit is {limit}:"
        " raise max_open_files in its configuration, and LimitNOFILE of its service"
    )
    return [to_notice(message)]


def _read_hard_open_file_limit(opts: Mapping[str, Any], proc: str) -> int | None:
    """Any user can read ``/proc/PID/limits``, whereas psutil's ``rlimit`` needs privileges."""
    try:
        pid = int(Path(str(opts["pidfile"])).read_text(encoding="ascii"))
        limits = Path(proc, str(pid), "limits").read_text(encoding="ascii", errors="replace")
    except (KeyError, OSError, ValueError):
        return None
    match = _HARD_OPEN_FILE_LIMIT.search(limits)
    return int(match[1]) if match else None


def ensure_space(opts: Mapping[str, Any]) -> None:
    """Raise SettingsError if the master's job cache has no room for the result of a job.

    Without a stored result, an orchestration that succeeded is indistinguishable from one that was
    killed. This writes a temporary file to find out, and checks only the ``local_cache`` returner.
    """
    if opts.get("master_job_cache") != "local_cache":
        return
    directory = Path(str(opts["cachedir"])) / "jobs"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(bytes(MAX_RESULT_BYTES))
    except OSError as error:
        quoted = shlex.quote(str(directory))
        hint: Text
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            hint = Hint(
                "free space or inodes; on the Salt master, see: ",
                Command(f"df -h {quoted} && df -i {quoted}"),
            )
        else:
            hint = f"make {directory} a directory that the user of the Salt master can write to"
        raise SettingsError(
            f"the master cannot store results of jobs in {directory}: {error.strerror}, so nothing"
            " was started",
            code="job-cache-unwritable",
            hint=hint,
        ) from error
