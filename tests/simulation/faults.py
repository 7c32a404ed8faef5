"""The runner's process: every request that it sends, and the fault that one of them meets."""

from __future__ import annotations

import signal
import sys
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from metalk8s_expand.platform.errors import UnreachableError
from tests.simulation import world

FAILED_REQUEST = "failed request"
LOST_REPLY = "lost reply"
KILL = "kill"
# The master's container restarts, which also ends its orchestrations.
KILL_WITH_JOBS = "kill with jobs"
STOP = "stop"
# A reactor asks for every declared node.
REQUESTS_ARRIVE = "requests arrive"
TRANSIENT = (FAILED_REQUEST, LOST_REPLY)
KINDS = (*TRANSIENT, KILL, KILL_WITH_JOBS, STOP, REQUESTS_ARRIVE)
JOURNAL_WRITE = "PUT /api/v1/namespaces/kube-system/configmaps/metalk8s-expand-run"


class Killed(BaseException):
    """The runner's process is gone."""


@dataclass(frozen=True)
class Fault:
    kind: str
    # An index into ``Process.positions``.
    position: int
    # For a change of the world, the address of the machine that it concerns.
    target: str = ""


class Position(NamedTuple):
    """A request. Polling repeats one position until something changes."""

    request: str
    is_change: bool
    # Whether it crosses the network, so that it can fail.
    is_remote: bool
    # The number of events so far.
    progress: int
    # The number of pauses so far.
    pauses: int
    # The result of ``world.list_possible``. Only a run without a fault records it.
    possible_changes: list[tuple[str, str]]


class Moment(NamedTuple):
    """The number of events and incidents so far."""

    events: int
    incidents: int


class Process:
    """One call of a runner function.

    No check can foresee a change of the world that lands between that check and its action. So a
    change opens a blind spot, in which no harm counts. The blind spot does not depend on where the
    checks are, or it would grow with each one that is deleted. It ends with the first thing that
    takes time: a pause, an action, or a call to a host. A destructive step has checks of its own,
    so for incidents it also ends with the write to the journal that starts a step.
    """

    def __init__(self, cluster, fault=None, is_traced=True):
        self._cluster = cluster
        self._fault = fault
        self._is_traced = is_traced
        # The positions up to the fault, by what identifies them.
        self.positions = {}
        # The request that has met the fault.
        self.hit = ""
        self.fault_moment = self.blind_spot_end = None
        # The moments of the writes to the journal in the blind spot.
        self._records = []
        self._pauses = 0
        self._requests = set()
        self.function = self.last_request = ""
        self.keywords = {}
        # The content of the master's cache at the moment of a kill.
        self.last_files = None
        # The locks that a thread would be renewing.
        self.locks = []

    @property
    def met_fault(self):
        return self._fault if self.hit else None

    def has_sent(self, *requests):
        return not self._requests.isdisjoint(requests)

    def pause(self):
        self.ensure_alive()
        self._pauses += 1
        self.end_blind_spot()

    def end_blind_spot(self):
        if self.fault_moment and not self.blind_spot_end:
            now = self._read_moment()
            self.blind_spot_end = Moment(now.events, [*self._records, now][0].incidents)

    def _read_moment(self):
        return Moment(len(self._cluster.events), len(self._cluster.workloads.incidents))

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
        if self._is_traced and not self.hit and self._reaches_fault(request, is_change, is_remote):
            self.hit = request
            self._inject(request, serve)
        is_parallel = all(each.endswith("/eviction") for each in (request, self.last_request or ""))
        self._requests.add(request)
        self.last_request = request
        if not self.fault_moment or self.blind_spot_end:
            return serve()
        # The deletion of a minion key and the wipe of its host are one action. So are the evictions
        # that a drain sends in parallel.
        is_same_action = request.endswith("reset") or is_parallel
        if len(self._cluster.events) > self.fault_moment.events and not is_same_action:
            self.end_blind_spot()
        try:
            return serve()
        finally:
            # A run that has taken the lock over would make that write fail.
            if request == JOURNAL_WRITE and self._fault.kind != world.LOCK_LOST:
                self._records.append(self._read_moment())
            elif request.startswith("start "):
                # The record of a job is a part of its start.
                del self._records[-1:]
            # Asking a minion is itself the last check for a host that returns.
            is_slow_check = request.startswith("salt ") and self._fault.kind not in world.RETURNS
            if request.startswith("ssh ") or is_slow_check:
                self.end_blind_spot()

    def _reaches_fault(self, request, is_change, is_remote):
        fault = self._fault
        progress = len(self._cluster.events)
        key = (request, progress, _hash_call_stack())
        if key not in self.positions:
            possible = [] if fault else world.list_possible(self._cluster)
            position = Position(request, is_change, is_remote, progress, self._pauses, possible)
            self.positions[key] = position
        if fault is None or len(self.positions) <= fault.position:
            return False
        return is_remote or fault.kind not in TRANSIENT

    def _inject(self, request, serve):
        fault = self._fault
        self.fault_moment = self._read_moment()
        if fault.kind in world.KINDS:
            world.apply(self._cluster, fault.kind, fault.target)
            return
        self.end_blind_spot()
        if fault.kind in (KILL, KILL_WITH_JOBS):
            self.kill(with_jobs=fault.kind == KILL_WITH_JOBS)
        elif fault.kind == STOP:
            self._interrupt()
        elif fault.kind == REQUESTS_ARRIVE:
            for name in self._cluster.pillar["nodes"]:
                self._cluster.submit_request(name)
        else:
            if fault.kind == LOST_REPLY:
                serve()
            raise UnreachableError(f"{request} timed out", cause="time-out")

    def _interrupt(self):
        handler = signal.getsignal(signal.SIGTERM)
        if not callable(handler):
            self.kill()
        handler(signal.SIGTERM, None)


def list_faults(positions):
    """Yield every fault that a command can meet, apart from the changes of the world."""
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
        if has_progressed:
            yield Fault(REQUESTS_ARRIVE, index)


def list_changes(positions):
    """Yield every change of the world at every position."""
    for index, position in enumerate(positions):
        yield from (Fault(kind, index, target) for kind, target in position.possible_changes)


def is_distinct(change, positions, name):
    """Return whether a change differs from the same one at earlier positions.

    It does not if nothing in between could have noticed it, and the earliest is judged most
    strictly. Of identical reads with no write, pause or login in between, it is enough to come
    after the last one. ``name`` is the node of its target.
    """
    index, kind, target = change.position, change.kind, change.target
    position, previous = positions[index], positions[index - 1]
    if index == 0 or (kind, target) not in previous.possible_changes:
        return True
    # The lock is checked without a request, and jobs run during pauses.
    if kind != world.UPGRADE_STARTS and position.progress != previous.progress:
        return True
    if not world.can_observe(previous.request, kind, target, name):
        return False
    for earlier, later in pairwise(positions[index - 1 :]):
        is_slow = earlier.request.startswith("ssh ") or later.pauses != previous.pauses
        if earlier.is_change or is_slow:
            break
        if later.request == previous.request:
            return False
    return True


def _hash_call_stack():
    frame = sys._getframe(3)
    places = []
    while frame and frame.f_code.co_name != "_call_runner_function":
        places += (id(frame.f_code), frame.f_lasti)
        frame = frame.f_back
    return hash(tuple(places))
