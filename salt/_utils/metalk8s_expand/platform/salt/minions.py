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

from metalk8s_expand.platform.clock import Clock, Pending, Wait, poll_until
from metalk8s_expand.platform.console.formatting import format_names
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import DeadlineError, SettingsError, UnreachableError
from metalk8s_expand.platform.messages import Hint
from metalk8s_expand.platform.parsing.addresses import parse_address
from metalk8s_expand.platform.salt import capacity
from metalk8s_expand.platform.salt.blackout import BLACKOUT
from metalk8s_expand.platform.salt.keys import Keys
from metalk8s_expand.platform.salt_calls.runners import JobCache, JobReturns, MinionCache, MinionJob
from metalk8s_expand.platform.sanitize import sanitize, sanitize_json

log = logging.getLogger(__name__)


# Salt's non-blocking iterator does not sleep while it waits for returns.
POLL_INTERVAL_S = 0.02
# How much later than the first machine a second one with the same minion ID may return.
SECOND_RETURN_TIMEOUT_S = 2.0
MAX_RETURNS_PER_MINION = 20
# On a busy machine, Salt can report an empty queue while an event is waiting.
MIN_READS = 3
# A prefetched job that is older no longer says what a minion would return now.
MAX_PREFETCH_AGE_S = 15.0

# After RESPONSE_TIMEOUT_S, Salt asks the minions that have not returned whether the job is still
# running. It keeps waiting for those that confirm this within GATHER_JOB_TIMEOUT_S.
RESPONSE_TIMEOUT_S = 5
GATHER_JOB_TIMEOUT_S = 5
# Salt itself would wait forever for a hanging job, as long as the minion reports it as running.
JOB_TIMEOUT_S = 60.0
PING = "test.ping"
# The maximum number of minions that one job targets.
BATCH_SIZE = 1_000
# A busy minion may miss one job.
MAX_PING_ATTEMPTS = 2
FIRST_RETURN_TIMEOUT_S = RESPONSE_TIMEOUT_S + GATHER_JOB_TIMEOUT_S
# Prefetching saves a fixed time, and can double the load on the master.
MAX_PREFETCH_MINIONS = 100
PREFETCH_REQUEST_TIMEOUT_S = 1
# Salt's client wraps all errors in one class, so only the text identifies a timeout.
REQUEST_TIMEOUT = "Salt request timed out"

Result = TypeVar("Result")


# How long ``send`` blocks for a minion that does not return.
RETURN_TIMEOUT_S = 3.0
# The pause between two jobs is this share of the time for which the minion has been silent.
BACKOFF_RATIO = 0.2
MAX_PAUSE_S = 15.0
# With those pauses, a return counts for at least five minutes.
MAX_PENDING_JOBS = 30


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
        """Return the values of every machine that responds for one of these minions."""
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
    """The open jobs that later calls may use instead of their own, by function.

    A minion takes half a second for any job, and the wait for a second machine with its ID adds two
    seconds. A command that knows what it will ask can publish that job early, and work meanwhile.
    """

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


class Silence(StrEnum):
    """Why the master cannot reach a minion."""

    NO_KEY = "the master has no accepted key of its minion"
    NO_RESPONSE = "its minion does not answer the master"
    BLACKOUT = "its minion is in blackout mode, and rejects jobs"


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
        """Publish a read-only function without arguments that a later call will ask for.

        This only saves time. It does nothing outside ``ClusterContext.cache_reads``, for many
        minions, if the same job is still collecting returns, or if the master does not respond at
        once.
        """
        if self._prefetched is None:
            return
        targets = sorted(self.accepted(minions))
        if self._prefetched.is_collecting(function, targets):
            return
        # If the new job fails, the old one must not pass for it.
        self._prefetched.discard(function)
        if 0 < len(targets) <= MAX_PREFETCH_MINIONS:
            with suppress(SaltException):
                job = self._open_job(targets, function, [], PREFETCH_REQUEST_TIMEOUT_S)
                self._prefetched.add(function, job)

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
        unresponsive one after a few seconds, unless ``waits_if_silent``. The call never takes more
        than ``limit_s``, and a job that hangs keeps running on its minion. ``parse`` converts each
        result before its long strings are truncated.
        """
        accepted = self.accepted()
        targets = [minion for minion in minions if minion in accepted]
        open_job = self._prefetched.find(function) if self._prefetched and not arguments else None
        prefetched = open_job.read_first_returns() if open_job else {}
        returns = {minion: parse(prefetched[minion]) for minion in targets if minion in prefetched}
        if len(returns) == len(targets):
            # Without any target, Salt would also print on stdout that no minion matched.
            return dict(sanitize_json(returns))
        job_ids: set[str] = set()

        def receive(job: MinionJob) -> Pending | None:
            # Stop after the last return: Salt would keep polling for more events.
            while len(returns) < len(targets):
                has_finished, event = job.poll()
                if has_finished:
                    break
                if event is None:
                    return Pending(())
                if not isinstance(event, Mapping):
                    continue
                for minion, data in event.items():
                    if minion in targets and isinstance(data, Mapping) and "ret" in data:
                        returns[minion] = parse(data["ret"])
                        job_ids.add(sanitize(data.get("jid", "unknown")))
            return None

        # The arguments and returns may contain secrets and must not be logged.
        log.debug("Salt: running %s on %s", function, sanitize(format_names(targets)))
        started = time.monotonic()
        wait = Wait(f"the returns of {function}", limit_s, interval=POLL_INTERVAL_S)

        def send() -> None:
            job = MinionJob(
                str(self._opts["conf_file"]),
                [minion for minion in targets if minion not in returns],
                function,
                list(arguments),
                int(limit_s) if waits_if_silent else RESPONSE_TIMEOUT_S,
                GATHER_JOB_TIMEOUT_S,
            )
            with closing(job), suppress(DeadlineError):
                poll_until(wait, lambda: receive(job), Clock())

        self._publish(targets, send)
        log.debug(
            "Salt: %s (job %s): %d of %d minions returned in %.1f s",
            function,
            ", ".join(sorted(job_ids)) or "unknown",
            len(returns),
            len(targets),
            time.monotonic() - started,
        )
        return dict(sanitize_json(returns))

    def start_job(self, minions: Sequence[str], function: str, arguments: Sequence[Any]) -> OpenJob:
        """The returns come from the event bus, so they need no job cache. Close the job."""
        publish = partial(self._open_job, minions, function, arguments, RESPONSE_TIMEOUT_S)
        return self._publish(minions, publish)

    def send_job(
        self, minions: Sequence[str], function: str, arguments: Sequence[Any], timeout_s: float
    ) -> tuple[str, dict[str, Any]]:
        """Return a new job's ID and its results so far. ``read_returns`` finds the later ones."""
        with closing(self.start_job(minions, function, arguments)) as job:

            def check_returns() -> Pending | None:
                return None if len(job.read_first_returns()) == len(minions) else Pending(())

            wait = Wait(f"the returns of {function}", timeout_s, interval=POLL_INTERVAL_S)
            with suppress(DeadlineError):
                poll_until(wait, check_returns, Clock())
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
        prefetched = self._prefetched and self._prefetched.find(function)
        if prefetched and prefetched.minions.issuperset(minions):
            return dict(sanitize_json(prefetched.wait_for_all_returns(minions, timeout_s)))
        returns: dict[str, list[Any]] = {}
        for start in range(0, len(minions), BATCH_SIZE):
            batch = minions[start : start + BATCH_SIZE]
            publish = partial(self._open_job, batch, function, [], None)
            with closing(self._publish(batch, publish)) as job:
                returns |= sanitize_json(job.wait_for_all_returns(batch, timeout_s))
        return returns

    def grains(self, minions: Iterable[str]) -> Iterator[tuple[str, Mapping[str, Any]]]:
        """Yield (name, grains) for each of these minions whose grains are in the master's cache.

        No minion is contacted. The grains are untrusted: a minion can report anything.
        """
        if not self._opts.get("minion_data_cache", False):
            return
        for minion in minions:
            grains = self._minion_cache.read_grains(minion)
            if isinstance(grains, dict) and grains:
                yield minion, grains

    @cached_property
    def _job_cache(self) -> JobCache:
        return JobCache(self._opts)

    @cached_property
    def _minion_cache(self) -> MinionCache:
        return MinionCache(dict(self._opts))

    def _open_job(
        self, minions: Sequence[str], function: str, arguments: Sequence[Any], timeout_s: int | None
    ) -> OpenJob:
        conf_file = str(self._opts["conf_file"])
        source = JobReturns(conf_file, list(minions), function, list(arguments), timeout_s)
        return OpenJob(source, minions)

    def _publish(self, minions: Sequence[str], send: Callable[[], Result]) -> Result:
        while True:
            try:
                result = send()
            except SaltException as exc:
                if REQUEST_TIMEOUT not in str(exc) or not self._retries.should_retry():
                    raise _build_publish_error(self._opts, minions, exc) from exc
            else:
                self._retries.record_response()
                return result


def list_grain_addresses(grains: Mapping[str, Any]) -> tuple[str, ...]:
    lists = [grains[key] for key in ("ipv4", "ipv6") if isinstance(grains.get(key), list)]
    parsed = [parse_address(text) for texts in lists for text in texts]
    return tuple(str(address) for address in parsed if address)


def _build_publish_error(
    opts: Mapping[str, Any], minions: Sequence[str], exc: Exception
) -> UnreachableError:
    hint = Hint("check that salt-master runs, and that this command runs as its user")
    try:
        # Salt reports a job that it cannot store like any other failure.
        capacity.ensure_space(opts)
    except SettingsError as error:
        hint = Hint("its job cache cannot be written: ", error.hint or "")
    return UnreachableError(
        f"the Salt master cannot contact {format_names(minions)}: {exc}",
        code="salt-master-unreachable",
        hint=hint,
        log="/var/log/salt/master",
    )


def find_unreachable_minions(minions: Minions, names: Sequence[str]) -> dict[str, Silence]:
    """Ping these minions up to twice. A batch takes about ten seconds if one of them is down."""
    accepted = minions.accepted(names)
    remaining = [name for name in names if name in accepted]
    returns: dict[str, Any] = {}
    for _ in range(MAX_PING_ATTEMPTS):
        for start in range(0, len(remaining), BATCH_SIZE):
            returns.update(minions.run_job(remaining[start : start + BATCH_SIZE], PING, []))
        remaining = [name for name in remaining if returns.get(name) is not True]
    reasons = {name: Silence.NO_KEY for name in names if name not in accepted}
    for name in remaining:
        is_blacked_out = BLACKOUT in str(returns.get(name))
        reasons[name] = Silence.BLACKOUT if is_blacked_out else Silence.NO_RESPONSE
    return reasons


def find_unresponsive_minions(minions: Minions, names: Sequence[str]) -> list[str]:
    return list(find_unreachable_minions(minions, names))


# Send a quick job to minions again and again, and accept the returns that arrive late.
#
# A minion that is not connected never gets a job, so the job has to be repeated. An overloaded
# minion gets every one and returns long after the sender has stopped listening, so each repetition
# adds to its backlog. The master cannot tell the two apart.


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
        self,
        minions: Minions,
        clock: Clock,
        function: str,
        arguments: Sequence[object] = (),
        timeout_s: float = RETURN_TIMEOUT_S,
    ) -> None:
        self._timeout_s = timeout_s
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
            targets, self._function, self._arguments, self._timeout_s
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
