"""Send a quick job to minions again and again, and accept the returns that arrive late.

A minion that is not connected never gets a job, so the job has to be repeated. An overloaded minion
gets every one and returns long after the sender has stopped listening, so each repetition adds to
its backlog. The master cannot tell the two apart.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.salt.minions import Minions

# How long ``send`` blocks for a minion that does not return.
RETURN_TIMEOUT_S = 3.0
# The pause between two jobs is this share of the time for which the minion has been silent.
BACKOFF_RATIO = 0.2
MAX_PAUSE_S = 15.0
# With those pauses, a return counts for at least five minutes.
MAX_PENDING_JOBS = 30


@dataclass(frozen=True)
class Return:
    value: object
    # When the job was published, by the monotonic clock.
    sent_at: float


@dataclass(frozen=True)
class _PendingJob:
    job_id: str
    sent_at: float
    # The targets that have returned neither this job nor a later one.
    silent: set[str]


class RepeatedJob:
    """One function with its arguments. It must be safe to run any number of times."""

    def __init__(
        self, minions: Minions, clock: Clock, function: str, arguments: Sequence[object] = ()
    ) -> None:
        self._minions = minions
        self._clock = clock
        self._function = function
        self._arguments = arguments
        # Oldest first.
        self._pending: deque[_PendingJob] = deque(maxlen=MAX_PENDING_JOBS)

    def send(self, names: Collection[str]) -> dict[str, Return]:
        """Send the job to these accepted minions, and return the returns that arrive promptly.

        A silent minion is skipped until its pause is over. Raises UnreachableError if the master
        cannot publish the job.
        """
        targets = sorted(filter(self._is_due, names))
        if not targets:
            return {}
        sent_at = self._clock.monotonic()
        job_id, values = self._minions.send_job(
            targets, self._function, self._arguments, RETURN_TIMEOUT_S
        )
        job = _PendingJob(job_id, sent_at, set(targets))
        self._pending.append(job)
        return self._accept(job, values, targets)

    def read_late_returns(self, names: Collection[str]) -> dict[str, Return]:
        """Return each minion's newest return that has not been returned yet. This sends nothing."""
        returns: dict[str, Return] = {}
        for job in self._pending:
            if not job.silent.isdisjoint(names):
                returns |= self._accept(job, self._minions.read_returns(job.job_id), names)
        return returns

    def _accept(
        self, job: _PendingJob, values: Mapping[str, object], names: Collection[str]
    ) -> dict[str, Return]:
        returned = job.silent.intersection(values, names)
        for each in self._pending:
            if each.sent_at <= job.sent_at:
                each.silent.difference_update(returned)
        return {name: Return(values[name], job.sent_at) for name in returned}

    def _is_due(self, name: str) -> bool:
        sent_times = [job.sent_at for job in self._pending if name in job.silent]
        if not sent_times:
            return True
        pause = min((sent_times[-1] - sent_times[0]) * BACKOFF_RATIO, MAX_PAUSE_S)
        return self._clock.monotonic() - sent_times[-1] >= pause
