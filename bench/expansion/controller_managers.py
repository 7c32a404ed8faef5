"""Count the restarts and the downtime of kube-controller-manager on the lab's hosts during a run.

The hosts' processes are visible in this machine's ``/proc``, which is polled once per second. Pod
statuses would lag behind, and reading them would add load to the API server being measured.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import pairwise

from bench.expansion.lab import NAME

# A scan of all processes takes up to 20 ms of CPU time away from the run.
INTERVAL_S = 1.0
# The kernel truncates the name of a process to 15 characters.
PROCESS_NAME = b"(kube-controller)"


@dataclass(frozen=True)
class Sample:
    """The kube-controller-manager processes that were running at one point in time."""

    # Seconds on the monotonic clock.
    time: float
    # The host of each process, by process ID.
    hosts: Mapping[int, str]


@dataclass
class Observation:
    """The kube-controller-manager processes seen during one run, as samples in time order."""

    samples: list[Sample] = field(default_factory=list)

    def count_restarts(self) -> int:
        """Count controller manager exits on the hosts that ran one when the run started.

        An exit counts even if the kubelet has not started the replacement yet.
        """
        existing_hosts = set(self.samples[0].hosts.values())
        return sum(host in existing_hosts for host in self._list_exits())

    def count_restarts_on_new_hosts(self) -> int:
        """Count controller manager exits on the hosts that the run added."""
        return len(self._list_exits()) - self.count_restarts()

    def sum_downtime(self) -> float:
        """Return the seconds during which no host was running a controller manager."""
        downtime = 0.0
        for earlier, later in pairwise(self.samples):
            if not later.hosts:
                downtime += later.time - earlier.time
        return downtime

    def _list_exits(self) -> list[str]:
        """Return the host of each process that exited."""
        exits = []
        for earlier, later in pairwise(self.samples):
            exits += [host for pid, host in earlier.hosts.items() if pid not in later.hosts]
        return exits


def find_processes(hosts: Sequence[str], proc: str = "/proc") -> dict[int, str]:
    """Return the host of each running controller manager of this lab, by process ID."""
    processes = {}
    for pid in filter(str.isdigit, os.listdir(proc)):
        fields = _read(f"{proc}/{pid}/stat").split()
        if fields[1:2] != [PROCESS_NAME] or fields[2] == b"Z":
            continue
        groups = _read(f"{proc}/{pid}/cgroup").decode()
        for host in hosts:
            if f"/{NAME}-{host}/" in groups:
                processes[int(pid)] = host
    return processes


@contextmanager
def observe(find: Callable[[], Mapping[int, str]]) -> Iterator[Observation]:
    """Poll the running controller managers in a background thread while the block runs.

    ``find`` returns their hosts by process ID. The yielded observation is complete once the block
    exits. Raise ``RuntimeError`` if none is running at the start, because the run would then report
    no restarts whatever happens.
    """
    observation = Observation()
    stop = threading.Event()

    def add_sample() -> None:
        observation.samples.append(Sample(time.monotonic(), find()))

    def sample_until_stopped() -> None:
        while not stop.wait(INTERVAL_S):
            add_sample()

    add_sample()
    if not observation.samples[0].hosts:
        raise RuntimeError("no kube-controller-manager is running before the run")
    with ThreadPoolExecutor(1) as pool:
        sampling = pool.submit(sample_until_stopped)
        try:
            yield observation
        finally:
            stop.set()
    sampling.result()
    add_sample()


def _read(path: str) -> bytes:
    """Return the contents of a file in ``/proc``, or empty bytes if its process has exited."""
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read()
    except (FileNotFoundError, ProcessLookupError):
        return b""
