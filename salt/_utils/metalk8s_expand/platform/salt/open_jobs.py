"""Collect the returns of published jobs, also of those that were published before they are needed.

A minion takes half a second for any job, and the wait for a second machine with its ID adds two
seconds. A command that knows what it will ask can publish that job early, and work meanwhile.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Collection, Sequence
from datetime import datetime, timezone
from typing import Any

from metalk8s_expand.platform.salt_calls.minions import JobReturns

# Salt's non-blocking iterator does not sleep while it waits for returns.
POLL_INTERVAL_S = 0.02
# How much later than the first machine a second one with the same minion ID may return.
SECOND_RETURN_TIMEOUT_S = 2.0
MAX_RETURNS_PER_MINION = 20
# On a busy machine, Salt can report an empty queue while an event is waiting.
MIN_READS = 3
# A prefetched job that is older no longer says what a minion would return now.
MAX_PREFETCH_AGE_S = 15.0


class OpenJob:
    """A job that has just been published. Its values are not sanitized yet."""

    def __init__(self, source: JobReturns, minions: Sequence[str]) -> None:
        self._source = source
        self.minions = frozenset(minions)
        self.published_at = time.monotonic()
        self._values: dict[str, list[Any]] = {}
        self._first_arrivals: dict[str, float] = {}
        self._has_been_read = False

    def get_id(self) -> str:
        return self._source.get_job_id()

    def read_first_returns(self) -> dict[str, Any]:
        """Return the first value of each minion that has returned so far."""
        # Salt takes a tenth of a second to find that there is no further event.
        if missing := self.minions.difference(self._values):
            self._receive(awaited=missing)
        return {minion: values[0] for minion, values in self._values.items()}

    def wait_for_all_returns(self, minions: Collection[str], timeout_s: float) -> dict[str, Any]:
        """Return the values of every machine that responds for one of these minions.

        ``timeout_s`` limits the wait for the next minion that has not returned yet.
        """
        for reads in itertools.count(1):
            self._receive()
            returned = self._values.keys() & minions
            if len(returned) == len(minions):
                timeout_s = SECOND_RETURN_TIMEOUT_S
            arrivals = [self._first_arrivals[minion] for minion in returned]
            silent_s = time.monotonic() - max([self.published_at, *arrivals])
            if reads >= MIN_READS and silent_s > timeout_s:
                break
            time.sleep(POLL_INTERVAL_S)
        return {minion: self._values[minion] for minion in returned}

    def close(self) -> None:
        self._source.close()

    def _receive(self, awaited: Collection[str] = ()) -> None:
        for minion, value, stamp in self._source.read(list(awaited)):
            if minion not in self.minions:
                continue
            # A later event is only old if the bus lags, which delays a second machine's too.
            age_s = 0.0 if self._has_been_read else _compute_age(stamp)
            self._first_arrivals.setdefault(minion, time.monotonic() - age_s)
            values = self._values.setdefault(minion, [])
            if len(values) < MAX_RETURNS_PER_MINION:
                values.append(value)
        self._has_been_read = True


class PrefetchedJobs:
    """The open jobs that later calls may use instead of their own, by function."""

    def __init__(self) -> None:
        self._jobs: dict[str, OpenJob] = {}

    def add(self, function: str, job: OpenJob) -> None:
        """Store a job. The caller must first ``discard`` any earlier one."""
        self._jobs[function] = job

    def discard(self, function: str) -> None:
        if job := self._jobs.pop(function, None):
            job.close()

    def find(self, function: str) -> OpenJob | None:
        job = self._jobs.get(function)
        return job if job and time.monotonic() - job.published_at < MAX_PREFETCH_AGE_S else None

    def is_collecting(self, function: str, minions: Collection[str]) -> bool:
        """Return whether a job for these minions is too recent to have all its returns."""
        job = self._jobs.get(function)
        if job is None or not job.minions.issuperset(minions):
            return False
        return time.monotonic() - job.published_at < SECOND_RETURN_TIMEOUT_S

    def close(self) -> None:
        while self._jobs:
            self._jobs.popitem()[1].close()


def _compute_age(stamp: str) -> float:
    """Return how long an event has waited to be read. The master stamps it in UTC."""
    try:
        fired_at = datetime.fromisoformat(stamp).replace(tzinfo=timezone.utc)
    except ValueError:
        return 0.0
    return max(0.0, time.time() - fired_at.timestamp())
