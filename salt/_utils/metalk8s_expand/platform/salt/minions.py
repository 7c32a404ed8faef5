"""Run jobs on minions and collect their returns."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from functools import cached_property, partial
from typing import Any, TypeVar

from salt.exceptions import SaltException

from metalk8s_expand.platform.clock import Clock, Pending, Wait, poll_until
from metalk8s_expand.platform.console.names import format_names
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import DeadlineError, SettingsError, UnreachableError
from metalk8s_expand.platform.hints import Hint
from metalk8s_expand.platform.parsing.addresses import parse_address
from metalk8s_expand.platform.salt import job_cache
from metalk8s_expand.platform.salt.blackout import BLACKOUT
from metalk8s_expand.platform.salt.keys import Keys
from metalk8s_expand.platform.salt.open_jobs import POLL_INTERVAL_S, OpenJob, PrefetchedJobs
from metalk8s_expand.platform.salt_calls.minions import JobReturns, MinionCache, MinionJob
from metalk8s_expand.platform.salt_calls.runners import JobCache
from metalk8s_expand.platform.sanitize import sanitize, sanitize_json

log = logging.getLogger(__name__)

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
    """Runs jobs on the minions of this master."""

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
        """Return the minions with an accepted key, optionally restricted to ``names``."""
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
        """Run a Salt execution function on these minions, and return the results by minion name.

        A minion that has no accepted key or does not return has no entry. A result may be one of
        Salt's error strings. Control characters in results are escaped.

        Salt gives up on an unresponsive minion after a few seconds, so the call takes about as long
        as the function does, and never more than ``limit_s`` seconds. A job that hangs keeps
        running on its minion. Raises UnreachableError if the master cannot publish the job.

        With ``waits_if_silent``, an unresponsive minion also gets ``limit_s`` seconds. ``parse``
        converts each result before its long strings are truncated.
        """
        accepted = self.accepted()
        targets = [minion for minion in minions if minion in accepted]
        prefetched = {} if arguments else self._read_prefetched(function)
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

    def send_job(
        self, minions: Sequence[str], function: str, arguments: Sequence[Any], timeout_s: float
    ) -> tuple[str, dict[str, Any]]:
        """Publish a job to accepted minions. Return its ID, and the results within ``timeout_s``.

        ``read_returns`` finds the later ones. Raises UnreachableError if the master cannot publish
        the job.
        """

        publish = partial(self._open_job, minions, function, arguments, RESPONSE_TIMEOUT_S)
        with closing(self._publish(minions, publish)) as job:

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
        Raises UnreachableError if the master cannot publish the job.
        """
        prefetched = self._find_prefetched(function)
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

    def _find_prefetched(self, function: str) -> OpenJob | None:
        return self._prefetched.find(function) if self._prefetched else None

    def _read_prefetched(self, function: str) -> dict[str, Any]:
        job = self._find_prefetched(function)
        return job.read_first_returns() if job else {}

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
    """Return the valid IP addresses in a minion's grains."""
    lists = [grains[key] for key in ("ipv4", "ipv6") if isinstance(grains.get(key), list)]
    parsed = [parse_address(text) for texts in lists for text in texts]
    return tuple(str(address) for address in parsed if address)


def _build_publish_error(
    opts: Mapping[str, Any], minions: Sequence[str], exc: Exception
) -> UnreachableError:
    hint = Hint("check that salt-master runs, and that this command runs as its user")
    try:
        # Salt reports a job that it cannot store like any other failure.
        job_cache.ensure_space(opts)
    except SettingsError as error:
        hint = Hint("its job cache cannot be written: ", error.hint or "")
    return UnreachableError(
        f"the Salt master cannot contact {format_names(minions)}: {exc}",
        code="salt-master-unreachable",
        hint=hint,
        log="/var/log/salt/master",
    )


def find_unreachable_minions(minions: Minions, names: Sequence[str]) -> dict[str, Silence]:
    """Ping these minions up to twice, and map the name of each unreachable one to the reason.

    They are pinged in batches, and a batch takes about ten seconds if one of its minions is down.
    Raises UnreachableError if the master cannot publish a job.
    """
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
    """Return the names of the minions that cannot run a job, for whichever reason."""
    return list(find_unreachable_minions(minions, names))
