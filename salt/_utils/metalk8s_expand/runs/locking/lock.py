"""The lock that lets only one run at a time change the cluster. It is a Kubernetes Lease.

The run's clock renews the Lease by calling ``Lock.tick``. There is no permanent background thread,
for two reasons: a run that hangs must lose the Lease, and Salt forks to start a job. During a
blocking call, ``RunContext.keep_alive`` renews it from a temporary thread.

A Lease cannot stop a former holder from acting, so every job also carries ``Lock.epoch`` as a
fencing token: a number that increases with each holder, so that hosts can reject the jobs of former
holders. See ``deployments/standalone/host/fence.py``.
"""

from __future__ import annotations

import logging
import os
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from metalk8s_expand.platform.clock import Clock, Pending, Wait, call_while_waiting, poll, run_task
from metalk8s_expand.platform.errors import (
    ConflictError,
    ExpandError,
    LockedError,
    UnreachableError,
)
from metalk8s_expand.platform.kubernetes.client import AttemptLimit, LeaseClient, retry_on_conflict
from metalk8s_expand.platform.kubernetes.objects import (
    LEASE_NAME,
    LEASE_NAMESPACE,
    format_micro_time,
)
from metalk8s_expand.platform.messages import Command, Hint, build_command
from metalk8s_expand.runs.locking import rules
from metalk8s_expand.runs.locking.holder import HolderWatch, choose_run_id
from metalk8s_expand.runs.locking.rules import Lease, LeaseHolder, LockLostError, RawLease

log = logging.getLogger(__name__)

# The average interval between polls while waiting for the lock. Jitter keeps candidates that
# started together from polling in lockstep.
POLL_INTERVAL_S = 0.5
# Before the run changes the cluster, it renews the Lease if the last renewal is older than this.
MAX_LEASE_AGE_S = 1.0
# How often a write is attempted if it conflicts. A waiting candidate then goes back to polling.
MAX_WRITE_ATTEMPTS = 5

STATUS_HINT = Command(f"kubectl -n {LEASE_NAMESPACE} get lease {LEASE_NAME} -o yaml")
FOLLOW_HINT = build_command("status", follow=True)


def acquire(
    leases: LeaseClient,
    claim: LeaseHolder,
    wait_s: float = 0.0,
    *,
    clock: Clock,
    duration: int = rules.DURATION_S,
    waiting: Callable[[str], None] = lambda holder: None,
    on_poll: Callable[[], None] = lambda: None,
) -> Lock:
    """Acquire the lock within ``wait_s`` seconds, or raise LockedError.

    Taking over from a dead holder on another host needs longer than the Lease's duration.
    ``waiting`` gets a description of each holder. ``on_poll`` may raise to end the wait.
    """
    candidate = Candidate(leases, claim, duration, clock)
    announced_holder = ""

    def try_acquire() -> Lock | Pending:
        nonlocal announced_holder
        try:
            lock = candidate.try_acquire()
        except UnreachableError as error:
            if not error.retry:
                raise
            # The API server may be restarting, as it does during an expansion.
            return Pending((), error)
        if lock is not None:
            return lock
        lease = candidate.lease
        if wait_s and lease and lease.holder != announced_holder:
            announced_holder = lease.holder
            waiting(lease.description)
        return Pending((), _build_locked_error(lease, wait_s))

    wait = Wait("the lock", wait_s, interval=lambda: POLL_INTERVAL_S * random.uniform(0.5, 1.5))
    return run_task(call_while_waiting(poll(wait, try_acquire, clock), on_poll), clock)


@dataclass
class Candidate:
    """A process that is trying to acquire the lock."""

    leases: LeaseClient
    claim: LeaseHolder
    duration: int
    clock: Clock
    # The Lease as it was last read.
    lease: Lease | None = None
    watch: HolderWatch = field(default_factory=HolderWatch)

    def try_acquire(self) -> Lock | None:
        """Acquire the Lease if it is available. Return None if another process has it."""
        connection_error: UnreachableError | None = None
        for _ in range(MAX_WRITE_ATTEMPTS):
            self.lease = rules.parse_lease(self.leases.get())
            sent_at = self.clock.monotonic()
            now = self.clock.now()
            if self.lease and not self.watch.is_gone(self.lease, sent_at, self.claim.identity):
                return None
            try:
                response = self._write_claim(now)
            except ConflictError:
                continue
            except UnreachableError as error:
                if not error.retry:
                    raise
                # If only the response was lost, the next read shows us as the holder.
                connection_error = error
                continue
            if response is not None:
                acquired = Lease.from_stored(response)
                log.debug("run %s holds the lock, with epoch %d", acquired.run, acquired.epoch)
                return Lock(self.leases, self.claim, acquired, sent_at, self.clock)
        if connection_error:
            raise connection_error
        return None

    def _write_claim(self, now: float) -> RawLease | None:
        """Return None if the Lease was deleted since the last read."""
        claim = self.claim
        if not claim.run:
            claim = replace(claim, run=choose_run_id(self.lease, now))
        timestamp = format_micro_time(now)
        body = rules.build_acquired(self.lease, claim, timestamp, now, self.duration)
        return self.leases.create(body) if self.lease is None else self.leases.update(body)


class Lock:
    """The Lease while this run holds it. As a context manager, it releases itself."""

    def __init__(
        self, leases: LeaseClient, claim: LeaseHolder, lease: Lease, renewed_at: float, clock: Clock
    ) -> None:
        # The fencing token. Every later holder has a higher one.
        self.epoch = lease.epoch
        self.run = lease.run
        self._leases = leases
        self._claim = claim
        self._lease = lease
        self._clock = clock
        # When the last successful renewal was sent, by the monotonic clock.
        self._renewed_at = renewed_at
        self._last_attempt_at = renewed_at
        self._ticked_at = renewed_at
        self._renewal_error: ExpandError | None = None
        # Whether the operator has been warned since the last successful renewal.
        self._has_warned = False
        # Why the lock was lost. Once set, it is never cleared.
        self._lost_reason: str | None = None
        self._mutex = threading.Lock()
        self._pid = os.getpid()

    def __enter__(self) -> Lock:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.release()

    def tick(self) -> None:
        """Renew the Lease if that is due. Unlike ``check``, it does not raise for a lost lock."""
        self._ticked_at = self._clock.monotonic()
        self._renew_if_due()

    @property
    def stop_requested_by(self) -> str:
        """Who has asked this run to stop, as of the last renewal."""
        return self._lease.stop

    def check(self) -> None:
        """Raise LockLostError unless the run still holds the lock. Call it before each change."""
        self._renew_if_older_than(MAX_LEASE_AGE_S)
        if self._lost_reason:
            raise LockLostError(
                "this run has lost the lock, so it stops before its next change:"
                f" {self._lost_reason}",
                hint=Hint(
                    "see who holds it: ",
                    STATUS_HINT,
                    "; then run the same command again, which skips what is done",
                ),
                log="/var/log/salt/master",
            )

    @contextmanager
    def renewing(self, max_blocked_s: float) -> Iterator[None]:
        """Renew the Lease from a thread during the block. Use ``RunContext.keep_alive``.

        A run that does not tick for ``max_blocked_s`` counts as hung, and its Lease expires.
        """
        self._ticked_at = self._clock.monotonic()
        block_finished = threading.Event()

        def renew_periodically() -> None:
            while not block_finished.wait(self._retry_interval_s):
                if self._clock.monotonic() - self._ticked_at < max_blocked_s:
                    self._renew_if_due()

        thread = threading.Thread(target=renew_periodically, name="renew the lock", daemon=True)
        thread.start()
        try:
            yield
        finally:
            block_finished.set()
            thread.join()

    def release(self) -> None:
        """A failure is only logged, because the Lease expires anyway."""
        # A job that was forked from this process must not release its parent's Lease.
        if os.getpid() != self._pid:
            return
        with self._mutex:
            try:
                self._update(rules.build_released)
            except LockLostError as error:
                log.info("nothing to release: %s", error.message)
            except ExpandError as error:
                log.warning("the lock was not released and expires by itself: %s", error.message)
            self._lost_reason = self._lost_reason or "it was released"

    @property
    def _retry_interval_s(self) -> float:
        return self._lease.duration / 30

    def _renew_if_due(self) -> None:
        self._renew_if_older_than(self._lease.duration / rules.RENEWALS_PER_DURATION)

    def _renew_if_older_than(self, max_age_s: float) -> None:
        with self._mutex:
            self._mark_lost_if_expired()
            now = self._clock.monotonic()
            age_s = now - self._renewed_at
            if self._lost_reason or age_s < max_age_s:
                return
            if now - self._last_attempt_at < min(max_age_s, self._retry_interval_s):
                return
            self._last_attempt_at = now
            try:
                self._update(rules.build_renewed)
            except LockLostError as error:
                self._lost_reason = error.message
            except ExpandError as error:
                # API servers and their proxy restart while nodes are added, so try again later.
                self._log_failed_renewal(error, age_s)
                self._renewal_error = error
            else:
                if self._has_warned:
                    log.info("the lock is renewed again")
                self._has_warned = False
                self._renewed_at = now
                self._renewal_error = None
            self._mark_lost_if_expired()

    def _log_failed_renewal(self, error: ExpandError, age_s: float) -> None:
        """Warn once per outage, when half of the Lease's duration has passed."""
        if self._has_warned or age_s <= self._lease.duration / 2:
            log.debug("the lock was not renewed: %s", error.message)
            return
        self._has_warned = True
        log.warning(
            "the lock was not renewed for %.0f s, and the run stops if that reaches %.0f s: %s",
            age_s,
            self._lease.duration * rules.SAFE_DURATION_FRACTION,
            error.message,
        )

    def _mark_lost_if_expired(self) -> None:
        """This is final, even if the API server later accepts a renewal."""
        now = self._clock.monotonic()
        if not self._lost_reason and rules.has_expired(self._renewed_at, self._lease.duration, now):
            error = self._renewal_error
            cause = error.message if error else "the run was busy or frozen"
            self._lost_reason = f"it was not renewed for {now - self._renewed_at:.0f} s: {cause}"

    def _update(self, build_body: Callable[[Lease, str], RawLease]) -> None:
        """Update the Lease, retrying on conflicts. Raise LockLostError if we no longer hold it."""

        def write() -> None:
            body = build_body(self._lease, format_micro_time(self._clock.now()))
            try:
                response = self._leases.update(body)
            except ConflictError:
                response = None
            if response is not None:
                self._lease = Lease.from_stored(response)
                return
            # Either another client changed the Lease, or we did and the response was lost. What
            # matters is who the stored holder is.
            stored = rules.parse_lease(self._leases.get())
            if stored is None:
                raise LockLostError("another client deleted the Lease", hint=STATUS_HINT)
            if not stored.holder:
                raise LockLostError("another client cleared its holder", hint=STATUS_HINT)
            if stored.holder != self._claim.identity:
                raise LockLostError(f"it is held by {stored.description}", hint=STATUS_HINT)
            self._lease = stored
            raise ConflictError(
                "another client keeps changing the Lease", code="lease-conflict", hint=STATUS_HINT
            )

        retry_on_conflict(write, AttemptLimit(MAX_WRITE_ATTEMPTS, lambda conflict: conflict))


def _build_locked_error(lease: Lease | None, wait_s: float) -> LockedError:
    if lease is None or not lease.holder:
        return LockedError(
            "the lock could not be acquired: other processes acquired it first",
            hint="run the same command again",
        )
    waited = f" after {wait_s:.0f} s of waiting" if wait_s else ""
    return LockedError(
        f"another run holds the lock{waited}: {lease.description}",
        hint=Hint(
            "wait for it with wait_s=SECONDS. If that run is dead, waiting more than"
            f" {lease.duration:.0f} s takes the lock over. Inspect the lock: ",
            STATUS_HINT,
        ),
        log=f"/var/log/salt/master on {lease.host}",
    )
