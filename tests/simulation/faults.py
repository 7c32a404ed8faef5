"""The runner's process: every request that it sends, and the fault that one of them meets."""

from __future__ import annotations

import signal
import sys
from dataclasses import dataclass
from typing import NamedTuple

from metalk8s_expand.platform.errors import UnreachableError

FAILED_REQUEST = "failed request"
LOST_REPLY = "lost reply"
KILL = "kill"
# The master's container restarts, which also ends its orchestrations.
KILL_WITH_JOBS = "kill with jobs"
STOP = "stop"
HOST_DIES = "host dies"
# A reactor asks for every declared node.
REQUESTS_ARRIVE = "requests arrive"
TRANSIENT = (FAILED_REQUEST, LOST_REPLY)
KINDS = (*TRANSIENT, KILL, KILL_WITH_JOBS, STOP, HOST_DIES, REQUESTS_ARRIVE)


class Killed(BaseException):
    """The runner's process is gone."""


@dataclass(frozen=True)
class Fault:
    kind: str
    # An index into ``Process.positions``.
    position: int
    # The machine that dies.
    address: str = ""


class Position(NamedTuple):
    """A request. Polling repeats one position until something changes."""

    request: str
    is_change: bool
    # Whether it crosses the network, so that it can fail.
    is_remote: bool
    # The number of events so far.
    progress: int
    call_stack: int


class Process:
    """One call of a runner function."""

    def __init__(self, cluster, fault=None, is_traced=True):
        self._cluster = cluster
        self._fault = fault
        self._is_traced = is_traced
        # The positions up to the fault, as an ordered set.
        self.positions = {}
        # The request that has met the fault.
        self.hit = ""
        # The content of the master's cache at the moment of a kill.
        self.last_files = None
        # The locks that a thread would be renewing.
        self.locks = []

    def kill(self, with_jobs=False):
        """Exit at once. ``finally`` blocks still run, but they can change nothing."""
        self.last_files = self._cluster.master.read_cache()
        if with_jobs:
            self._cluster.master.kill_jobs()
        raise Killed

    def ensure_alive(self):
        if self.last_files is not None:
            raise Killed

    def send(self, request, serve, is_change, is_remote):
        """Return the result of ``serve``, unless this request meets the fault."""
        self.ensure_alive()
        if not self._is_traced or self.hit:
            return serve()
        progress = len(self._cluster.events)
        self.positions[Position(request, is_change, is_remote, progress, _hash_call_stack())] = None
        fault = self._fault
        if fault is None or len(self.positions) <= fault.position:
            return serve()
        if fault.kind in TRANSIENT and not is_remote:
            return serve()

        self.hit = request
        if fault.kind in (KILL, KILL_WITH_JOBS):
            self.kill(with_jobs=fault.kind == KILL_WITH_JOBS)
        elif fault.kind == STOP:
            self._interrupt()
        elif fault.kind == HOST_DIES:
            self._cluster.machines[fault.address].is_on = False
            self._cluster.settle()
        elif fault.kind == REQUESTS_ARRIVE:
            for name in self._cluster.pillar["nodes"]:
                self._cluster.submit_request(name)
        else:
            if fault.kind == LOST_REPLY:
                serve()
            raise UnreachableError(f"{request} timed out", cause="time-out")
        return serve()

    def _interrupt(self):
        handler = signal.getsignal(signal.SIGTERM)
        if not callable(handler):
            self.kill()
        handler(signal.SIGTERM, None)


def list_faults(positions, victims):
    """Yield every fault that a command can meet. ``victims`` are addresses of machines."""
    for index, position in enumerate(positions):
        previous = positions[index - 1]
        has_progressed = position.progress != previous.progress
        if position.is_remote:
            yield Fault(FAILED_REQUEST, index)
        # Losing the reply to a read is the same as losing the request.
        if position.is_remote and position.is_change:
            yield Fault(LOST_REPLY, index)
        # Between two changes, it does not matter when the process ends.
        if position.is_change or previous.is_change or has_progressed:
            yield Fault(KILL, index)
            yield Fault(STOP, index)
        if position.request == "poll a job":
            yield Fault(KILL_WITH_JOBS, index)
        if position.is_change or has_progressed:
            yield from (Fault(HOST_DIES, index, address) for address in victims)
        if has_progressed:
            yield Fault(REQUESTS_ARRIVE, index)


def _hash_call_stack():
    frame = sys._getframe(2)
    places = []
    while frame and frame.f_code.co_name != "_call_runner_function":
        places += (id(frame.f_code), frame.f_lasti)
        frame = frame.f_back
    return hash(tuple(places))
