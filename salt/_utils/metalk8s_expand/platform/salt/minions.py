"""Run jobs on minions and collect their returns."""

from __future__ import annotations

import itertools
import logging
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import datetime, timezone
from functools import cached_property, partial
from typing import Any, TypeVar

from salt.exceptions import SaltException

from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.console.formatting import format_names
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import SettingsError, UnreachableError
from metalk8s_expand.platform.messages import Hint
from metalk8s_expand.platform.parsing.addresses import parse_address
from metalk8s_expand.platform.salt import capacity
from metalk8s_expand.platform.salt.blackout import BLACKOUT
from metalk8s_expand.platform.salt.in_process.minions import GrainsCache, JobReturns, MinionJob
from metalk8s_expand.platform.salt.in_process.runners import JobCache
from metalk8s_expand.platform.salt.keys import Keys
from metalk8s_expand.platform.sanitize import sanitize, sanitize_json

log = logging.getLogger(__name__)

Result = TypeVar("Result")

PING = "test.ping"
# A busy minion may miss one job.
MAX_PING_ATTEMPTS = 2
# The maximum number of minions that one job targets.
BATCH_SIZE = 1_000
# After RESPONSE_TIMEOUT_S, Salt asks the minions that have not returned whether the job is still
# running. It keeps waiting for those that confirm this within GATHER_JOB_TIMEOUT_S.
RESPONSE_TIMEOUT_S = 5
GATHER_JOB_TIMEOUT_S = 5
FIRST_RETURN_TIMEOUT_S = RESPONSE_TIMEOUT_S + GATHER_JOB_TIMEOUT_S
# Salt itself would wait forever for a hanging job, as long as the minion reports it as running.
JOB_TIMEOUT_S = 60.0
# Salt does not sleep in a non-blocking read.
POLL_INTERVAL_S = 0.02
# Salt's client wraps all errors in one class, so only the text identifies a timeout.
REQUEST_TIMEOUT = "Salt request timed out"


class OpenJob:
    """A job that has just been published. Its values are not sanitized yet."""

    # How much later than the first machine a second one with the same minion ID may return.
    SECOND_RETURN_TIMEOUT_S = 2.0
    MAX_RETURNS_PER_MINION = 20
    # On a busy machine, Salt can report an empty queue while an event is waiting.
    MIN_READS = 3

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
        """Return the values of every machine that responds for one of these minions."""
        for reads in itertools.count(1):
            self._receive()
            returned = self._values.keys() & minions
            if len(returned) == len(minions):
                timeout_s = self.SECOND_RETURN_TIMEOUT_S
            arrivals = [self._first_arrivals[minion] for minion in returned]
            silent_s = time.monotonic() - max([self.published_at, *arrivals])
            if reads >= self.MIN_READS and silent_s > timeout_s:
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
            if len(values) < self.MAX_RETURNS_PER_MINION:
                values.append(value)
        self._has_been_read = True


def _compute_age(stamp: str) -> float:
    """Return how long an event has waited to be read. The master stamps it in UTC."""
    try:
        fired_at = datetime.fromisoformat(stamp).replace(tzinfo=timezone.utc)
    except ValueError:
        return 0.0
    return max(0.0, time.time() - fired_at.timestamp())


class PrefetchedJobs(dict[str, OpenJob]):
    """The open jobs that later calls may use instead of their own, by function.

    A minion takes half a second for any job, and the wait for a second machine with its ID adds two
    seconds. A command that knows what it will ask can publish that job early, and work meanwhile.
    """

    # An older job no longer says what a minion would return now.
    MAX_AGE_S = 15.0
    # Prefetching saves a fixed time, and can double the load on the master.
    MAX_MINIONS = 100
    REQUEST_TIMEOUT_S = 1

    def find(self, function: str) -> OpenJob | None:
        job = self.get(function)
        return job if job and time.monotonic() - job.published_at < self.MAX_AGE_S else None

    def close(self) -> None:
        while self:
            self.popitem()[1].close()


class RetryPolicy:
    """Decides whether to resend a job after a timeout of the master. This one never does."""

    def should_retry(self) -> bool:
        return False

    def record_response(self) -> None:
        """Note that the master has responded."""


class Minions:
    """Runs jobs on minions. Raises UnreachableError if the master cannot publish one."""

    def __init__(
        self,
        opts: Mapping[str, Any],
        retries: RetryPolicy | None = None,
        prefetched: PrefetchedJobs | None = None,
    ) -> None:
        self._opts = dict(opts)
        self._retries = retries or RetryPolicy()
        self._prefetched = prefetched

    def accepted(self, names: Iterable[str] | None = None) -> set[str]:
        known = set(Keys(self._opts).accepted())
        return known if names is None else known.intersection(names)

    def prefetch(self, minions: Iterable[str], function: str) -> None:
        """Try to publish a read-only function without arguments that a later call will ask for."""
        jobs = self._prefetched
        if jobs is None:
            return
        # If the new job fails, the old one must not pass for it.
        if function in jobs:
            jobs.pop(function).close()
        targets = sorted(self.accepted(minions))
        if 0 < len(targets) <= jobs.MAX_MINIONS:
            with suppress(SaltException):
                jobs[function] = self._open_job(targets, function, [], jobs.REQUEST_TIMEOUT_S)

    def run_job(
        self,
        minions: Iterable[str],
        function: str,
        arguments: Sequence[Any],
        limit_s: float = JOB_TIMEOUT_S,
        waits_if_silent: bool = False,
        parse: Callable[[object], object] = lambda result: result,
    ) -> dict[str, Any]:
        """Run a function, and return the sanitized results, which may be Salt's error strings.

        A minion that has no accepted key or does not return has no entry. Salt gives up on an
        unresponsive one after a few seconds, unless ``waits_if_silent``. A job that takes more than
        ``limit_s`` keeps running on its minion. ``parse`` converts each result before its long
        strings are truncated.
        """
        accepted = self.accepted()
        targets = [minion for minion in minions if minion in accepted]
        early = self._prefetched.find(function) if self._prefetched and not arguments else None
        values = early.read_first_returns() if early else {}
        returns = {minion: values[minion] for minion in targets if minion in values}
        timeout_s = int(limit_s) if waits_if_silent else RESPONSE_TIMEOUT_S

        def send() -> None:
            missing = [minion for minion in targets if minion not in returns]
            returns.update(self._follow_job(missing, function, arguments, timeout_s, limit_s))

        # Without any target, Salt would print on stdout that no minion matched.
        if returns.keys() != set(targets):
            self._publish(targets, send)
        return dict(sanitize_json({minion: parse(value) for minion, value in returns.items()}))

    def start_job(self, minions: Sequence[str], function: str, arguments: Sequence[Any]) -> OpenJob:
        """The returns come from the event bus, so they need no job cache. Close the job."""
        publish = partial(self._open_job, minions, function, arguments, RESPONSE_TIMEOUT_S)
        return self._publish(minions, publish)

    def send_job(
        self, minions: Sequence[str], function: str, arguments: Sequence[Any], timeout_s: float
    ) -> tuple[str, dict[str, Any]]:
        """Return a new job's ID and its results so far. ``read_returns`` finds the later ones."""
        with closing(self.start_job(minions, function, arguments)) as job:
            deadline = time.monotonic() + timeout_s
            while len(job.read_first_returns()) < len(minions) and time.monotonic() < deadline:
                time.sleep(POLL_INTERVAL_S)
            return job.get_id(), dict(sanitize_json(job.read_first_returns()))

    def read_returns(self, job_id: str) -> dict[str, Any]:
        """Return a job's results by minion name. There are none if the job cache is disabled."""
        returns = self._job_cache.read_returns(job_id)
        return {name: sanitize_json(data.get("return")) for name, data in returns.items()}

    def collect_all_returns(
        self, minions: Sequence[str], function: str, timeout_s: float
    ) -> dict[str, list[Any]]:
        """Run a quick function on accepted minions, and return every machine's result by minion ID.

        ``timeout_s`` limits the wait for the next minion that has not returned yet.
        """
        early = self._prefetched.find(function) if self._prefetched else None
        if early and early.minions.issuperset(minions):
            return dict(sanitize_json(early.wait_for_all_returns(minions, timeout_s)))
        returns: dict[str, list[Any]] = {}
        for batch in _split(minions):
            publish = partial(self._open_job, batch, function, [], None)
            with closing(self._publish(batch, publish)) as job:
                returns |= sanitize_json(job.wait_for_all_returns(batch, timeout_s))
        return returns

    def grains(self, minions: Iterable[str]) -> Iterator[tuple[str, Mapping[str, Any]]]:
        """Yield (name, grains) from the master's cache. A minion can have reported anything."""
        if self._opts.get("minion_data_cache"):
            for minion in minions:
                grains = self._grains_cache.read(minion)
                if isinstance(grains, dict) and grains:
                    yield minion, grains

    @cached_property
    def _job_cache(self) -> JobCache:
        return JobCache(self._opts)

    @cached_property
    def _grains_cache(self) -> GrainsCache:
        return GrainsCache(dict(self._opts))

    def _open_job(
        self, minions: Sequence[str], function: str, arguments: Sequence[Any], timeout_s: int | None
    ) -> OpenJob:
        conf_file = str(self._opts["conf_file"])
        source = JobReturns(conf_file, list(minions), function, list(arguments), timeout_s)
        return OpenJob(source, minions)

    def _follow_job(
        self, minions: list[str], function: str, args: Sequence[Any], timeout_s: int, limit_s: float
    ) -> Iterator[tuple[str, object]]:
        """Yield each return as it arrives, so that a retry need not repeat that minion's job."""
        # The arguments and returns may contain secrets and must not be logged.
        log.debug("Salt: running %s on %s", function, sanitize(format_names(minions)))
        timeouts = {"timeout": timeout_s, "gather_job_timeout": GATHER_JOB_TIMEOUT_S}
        job = MinionJob(str(self._opts["conf_file"]), minions, function, list(args), **timeouts)
        missing = set(minions)
        deadline = time.monotonic() + limit_s
        with closing(job):
            # Stop after the last return: Salt would keep polling for more events.
            while missing and (event := job.poll()) is not None:
                for minion, data in event.items():
                    if minion in missing and isinstance(data, Mapping) and "ret" in data:
                        missing.discard(minion)
                        yield minion, data["ret"]
                if not event:
                    if time.monotonic() >= deadline:
                        break
                    time.sleep(POLL_INTERVAL_S)
        log.debug("Salt: %s has ended, without a return of %d minions", function, len(missing))

    def _publish(self, minions: Sequence[str], send: Callable[[], Result]) -> Result:
        while True:
            try:
                result = send()
            except SaltException as error:
                if REQUEST_TIMEOUT not in str(error) or not self._retries.should_retry():
                    raise UnreachableError(
                        f"the Salt master cannot contact {format_names(minions)}: {error}",
                        code="salt-master-unreachable",
                        hint=self._advise_on_master(),
                        log="/var/log/salt/master",
                    ) from error
            else:
                self._retries.record_response()
                return result

    def _advise_on_master(self) -> Hint:
        """Salt reports a job that it cannot store like any other failure."""
        try:
            capacity.ensure_space(self._opts)
        except SettingsError as error:
            return Hint("its job cache cannot be written: ", error.hint or "")
        return Hint("check that salt-master runs, and that this command runs as its user")


def _split(minions: Sequence[str]) -> list[Sequence[str]]:
    return [minions[start : start + BATCH_SIZE] for start in range(0, len(minions), BATCH_SIZE)]


def list_grain_addresses(grains: Mapping[str, Any]) -> tuple[str, ...]:
    lists = [grains[key] for key in ("ipv4", "ipv6") if isinstance(grains.get(key), list)]
    parsed = [parse_address(text) for texts in lists for text in texts]
    return tuple(str(address) for address in parsed if address)


class Silence(StrEnum):
    """Why the master cannot reach a minion."""

    NO_KEY = "the master has no accepted key of its minion"
    NO_RESPONSE = "its minion does not answer the master"
    BLACKOUT = "its minion is in blackout mode, and rejects jobs"


def find_unreachable_minions(minions: Minions, names: Sequence[str]) -> dict[str, Silence]:
    """Ping these minions up to twice. A batch takes about ten seconds if one of them is down."""
    accepted = minions.accepted(names)
    remaining = [name for name in names if name in accepted]
    returns: dict[str, Any] = {}
    for _ in range(MAX_PING_ATTEMPTS):
        for batch in _split(remaining):
            returns |= minions.run_job(batch, PING, [])
        remaining = [name for name in remaining if returns.get(name) is not True]
    return {name: Silence.NO_KEY for name in names if name not in accepted} | {
        name: Silence.BLACKOUT if BLACKOUT in str(returns.get(name)) else Silence.NO_RESPONSE
        for name in remaining
    }


def find_unresponsive_minions(minions: Minions, names: Sequence[str]) -> list[str]:
    return list(find_unreachable_minions(minions, names))


@dataclass(frozen=True)
class Return:
    value: object
    # When the job was published, by the monotonic clock.
    sent_at: float


@dataclass(frozen=True)
class _SentJob:
    job_id: str
    sent_at: float
    # The targets that have returned neither this job nor a later one.
    silent: set[str]


class RepeatedJob:
    """Sends a quick, harmless job again and again, and accepts the returns that arrive late.

    A minion that is not connected never gets a job, so the job has to be repeated. An overloaded
    minion gets every one and returns long after the sender has stopped listening, so each
    repetition adds to its backlog. The master cannot tell the two apart.
    """

    # The pause between two jobs is this share of the time for which the minion has been silent.
    BACKOFF_RATIO = 0.2
    MAX_PAUSE_S = 15.0
    # With those pauses, a return counts for at least five minutes.
    MAX_JOBS = 30

    def __init__(
        self,
        minions: Minions,
        clock: Clock,
        function: str,
        arguments: Sequence[object] = (),
        timeout_s: float = 3.0,
    ) -> None:
        self._minions = minions
        self._clock = clock
        self._call = (function, arguments, timeout_s)
        self._jobs: deque[_SentJob] = deque(maxlen=self.MAX_JOBS)

    def send(self, names: Collection[str]) -> dict[str, Return]:
        """Send the job to these accepted minions, and return what arrives within ``timeout_s``.

        A silent minion is skipped until its pause is over.
        """
        targets = sorted(filter(self._is_due, names))
        if not targets:
            return {}
        sent_at = self._clock.monotonic()
        job_id, values = self._minions.send_job(targets, *self._call)
        self._jobs.append(_SentJob(job_id, sent_at, set(targets)))
        return self._accept(self._jobs[-1], values, targets)

    def read_late_returns(self, names: Collection[str]) -> dict[str, Return]:
        """Return each minion's newest return that has not been returned yet. This sends nothing."""
        returns: dict[str, Return] = {}
        for job in self._jobs:
            if not job.silent.isdisjoint(names):
                returns |= self._accept(job, self._minions.read_returns(job.job_id), names)
        return returns

    def _accept(
        self, job: _SentJob, values: Mapping[str, object], names: Collection[str]
    ) -> dict[str, Return]:
        returned = job.silent.intersection(values, names)
        for each in self._jobs:
            if each.sent_at <= job.sent_at:
                each.silent.difference_update(returned)
        return {name: Return(values[name], job.sent_at) for name in returned}

    def _is_due(self, name: str) -> bool:
        sent_times = [job.sent_at for job in self._jobs if name in job.silent]
        if not sent_times:
            return True
        pause = min((sent_times[-1] - sent_times[0]) * self.BACKOFF_RATIO, self.MAX_PAUSE_S)
        return self._clock.monotonic() - sent_times[-1] >= pause
