"""Check whether the Salt master can handle the deployments, minions and job results of a run."""

from __future__ import annotations

import errno
import math
import re
import shlex
import tempfile
from collections.abc import Mapping
from contextlib import suppress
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
# The result of a deployment is a few hundred kilobytes.
MAX_RESULT_BYTES = 1024 * 1024


@dataclass(frozen=True)
class Limit:
    """How many nodes one resource of the master lets it deploy at once, and how to raise that."""

    maximum: int
    reason: str
    hint: Text


def find_deployment_limit(opts: Mapping[str, Any], desired: int) -> Limit | None:
    """Return the lowest limit that keeps the master from deploying ``desired`` nodes at once."""
    import psutil

    memory_mb = psutil.virtual_memory().total // 2**20
    mb_per_node = int(MEMORY_PER_DEPLOYMENT_MB / DEPLOYMENT_MEMORY_SHARE)
    required_mb = desired * mb_per_node
    # The kernel reserves part of the installed memory, so the hint names the total that counts.
    hint = Hint("add memory until ", Command("free -m"), f" shows a total of {required_mb}")
    limits = [
        _compute_worker_limit(int(opts.get("worker_threads", DEFAULT_WORKER_THREADS)), desired),
        Limit(max(1, memory_mb // mb_per_node), f"its host has {memory_mb} MB of memory", hint),
    ]
    if cores := psutil.cpu_count():
        reason = f"its host has {format_count(cores, 'CPU core')}"
        advice = f"give it {math.ceil(desired / DEPLOYMENTS_PER_CORE)} CPU cores"
        limits.append(Limit(cores * DEPLOYMENTS_PER_CORE, reason, advice))
    tightest = min(limits, key=lambda limit: limit.maximum)
    return tightest if tightest.maximum < desired else None


def _compute_worker_limit(threads: int, desired: int) -> Limit:
    # During a deployment, the minion has the master sign certificates. Each such request blocks one
    # worker thread until a second worker has handled the signing job, or else for a minute:
    # https://github.com/saltstack/salt/issues/27421
    # The second worker is needed only briefly, so all requests can share one.
    hint = f"set worker_threads to {desired + 1} or more, and restart it"
    return Limit(max(1, threads - 1), f"it has worker_threads: {threads}", hint)


def find_open_file_problems(
    opts: Mapping[str, Any], minions: int, proc: str = "/proc"
) -> list[Notice]:
    """Check that the master may open enough files to keep this many minions connected."""
    limit = int(opts.get("max_open_files", DEFAULT_MAX_OPEN_FILES))
    # Any user can read this file, whereas psutil's ``rlimit`` needs privileges.
    with suppress(KeyError, OSError, ValueError):
        pid = int(Path(str(opts["pidfile"])).read_text(encoding="ascii"))
        limits = Path(proc, str(pid), "limits").read_text(encoding="ascii", errors="replace")
        if hard_limit := re.search(r"(?m)^Max open files\s+\S+\s+(\d+)", limits):
            limit = min(limit, int(hard_limit[1]))
    required = minions * OPEN_FILES_PER_MINION + RESERVED_OPEN_FILES
    message = (
        f"the master needs {required} open files for {minions} minions, but its limit is {limit}:"
        " raise max_open_files in its configuration, and LimitNOFILE of its service"
    )
    return [to_notice(message)] if limit < required else []


def ensure_space(opts: Mapping[str, Any]) -> None:
    """Raise SettingsError if the master's local job cache has no room for the result of a job.

    Without a stored result, an orchestration that succeeded looks like one that was killed.
    """
    if opts.get("master_job_cache") != "local_cache":
        return
    directory = Path(str(opts["cachedir"])) / "jobs"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(bytes(MAX_RESULT_BYTES))
    except OSError as error:
        hint: Text = f"make {directory} a directory that the user of the Salt master can write to"
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            quoted = shlex.quote(str(directory))
            command = Command(f"df -h {quoted} && df -i {quoted}")
            hint = Hint("free space or inodes; on the Salt master, see: ", command)
        raise SettingsError(
            f"the master cannot store results of jobs in {directory}: {error.strerror}, so nothing"
            " was started",
            code="job-cache-unwritable",
            hint=hint,
        ) from error
