"""The lock, which lets one run at a time change the cluster: a Lease in the API.

A run acquires the Lease, renews it, releases it, and detects when it has lost it.

The loop of the expansion renews the Lease (``tick``). A thread does not, for two reasons: a loop
that hangs must lose the Lease, and threads do not survive the fork with which Salt starts a job.
The preflight of many hosts is a long call without such a fork. Around it, a thread renews the
Lease for a bounded time (``renewing``).

A Lease cannot prevent a former holder from acting, so every job carries ``epoch``; see
``deployment/fence.py``.

Request from any host that the run that holds the lock stop after its current steps.
"""

from __future__ import annotations

import logging
import os
import random
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

from metalk8s_expand.clients.clock import Clock, Pending, Wait, poll_until, wait_until
from metalk8s_expand.clients.kubernetes.leases import (
    HolderWatch,
    Leases,
    has_ended,
    is_alive,
    next_run,
    stamp,
)
from metalk8s_expand.domain.runs import lease_rules as rules
from metalk8s_expand.domain.runs.lease_rules import (
    DURATION_S,
    NAME,
    NAMESPACE,
    Lease,
    LeaseHolder,
    LockLostError,
)
from metalk8s_expand.errors import (
    ConflictError,
    DeadlineError,
    ExpandError,
    LockedError,
    UnreachableError,
)

log = logging.getLogger(__name__)

# The average pause. The pauses are random, so that candidates that started to wait at the same time
# do not poll at the same time forever.
POLL_S = 0.5
# The maximum age of the API server's last confirmation before a change, while it answers.
FRESH_S = 1.0
# The limit of writes that conflict with another writer. A candidate that waits polls again after
# these attempts.
ATTEMPTS = 5

LOOK = f"kubectl -n {NAMESPACE} get lease {NAME} -o yaml"
STOP_ATTEMPTS = 10
FOLLOW = "salt-run metalk8s_expand.status follow=True"


def acquire(
    leases: Leases,
    claim: LeaseHolder,
    wait_s: float = 0.0,
    *,
    clock: Clock,
    duration: int = DURATION_S,
    waiting: Callable[[str], None] = lambda holder: None,
) -> Lock:
    """Acquire the Lease and return the lock, after a wait of at most ``wait_s`` seconds.

    ``waiting`` is called with the title of each holder that the candidate waits for. Raises
    LockedError with the holder. If the holder has died, the candidate takes the Lease over, given
    that ``wait_s`` is longer than the lease duration.
    """
    candidate = Candidate(leases, claim, duration, clock)
    shown = ""

    def attempt() -> Lock | Pending:
        nonlocal shown
        try:
            lock = candidate.attempt()
        except UnreachableError as error:
            if not error.retry:
                raise
            # The API server may be restarting, as it does during an expansion.
            return Pending((), error)
        if lock is not None:
            return lock
        if wait_s and candidate.lease and candidate.lease.holder != shown:
            shown = candidate.lease.holder
            waiting(candidate.lease.title)
        return Pending((), _held(candidate.lease, wait_s))

    wait = Wait("the lock", wait_s, interval=lambda: POLL_S * random.uniform(0.5, 1.5))
    return poll_until(wait, attempt, clock)


@dataclass
class Candidate:
    """A process that tries to acquire the Lease and remembers its last observed state."""

    leases: Leases
    claim: LeaseHolder
    duration: int
    clock: Clock
    lease: Lease | None = None
    watch: HolderWatch = field(default_factory=HolderWatch)

    def attempt(self) -> Lock | None:
        """Return the lock if the candidate may acquire the Lease, else None.

        ``lease`` is the Lease that was stored before.
        """
        failure: UnreachableError | None = None
        for _ in range(ATTEMPTS):
            self.lease = rules.of(self.leases.get())
            sent, now = self.clock.monotonic(), self.clock.now()
            if self.lease and not self.watch.is_gone(self.lease, sent, self.claim.identity):
                return None
            claim = self.claim
            if not claim.run:
                claim = replace(claim, run=next_run(self.lease, now))
            body = rules.taken(self.lease, claim, stamp(now), now, self.duration)
            write = self.leases.create if self.lease is None else self.leases.update
            try:
                written = write(body)
            except ConflictError:
                continue
            except UnreachableError as exc:
                if not exc.retry:
                    raise
                # If only the reply was lost, the next read shows this run as the holder.
                failure = exc
                continue
            if written is not None:
                return Lock(self.leases, self.claim, Lease.from_stored(written), sent, self.clock)
        if failure:
            raise failure
        return None


class Lock:
    """The Lease while this run holds it. As a context manager it always releases the Lease."""

    def __init__(
        self, leases: Leases, claim: LeaseHolder, lease: Lease, confirmed: float, clock: Clock
    ) -> None:
        self.epoch, self.run = lease.epoch, lease.run
        self._leases = leases
        self._claim = claim
        self._lease = lease
        self._confirmed = self._tried = confirmed
        self._clock = clock
        self._lost = ""
        self._failure: ExpandError | None = None
        self._mutex = threading.Lock()
        self._process = os.getpid()

    def __enter__(self) -> Lock:
        return self

    def __exit__(self, *error: object) -> None:
        self.release()

    def tick(self) -> None:
        """Renew the Lease when the renewal is due; the run calls this often.

        ``tick`` does not report a lost Lease; ``check`` does.
        """
        self._keep(self._lease.duration / rules.RENEWALS)

    @property
    def stop(self) -> str:
        """Who requested that this run stop; empty without a request.

        The value is from the last renewal; ``check`` makes it recent.
        """
        return self._lease.stop

    def check(self) -> None:
        """Confirm that the run may make the next change.

        Raises LockLostError if the Lease is lost or was not renewed in time.
        """
        self._keep(FRESH_S)
        if self._lost:
            raise LockLostError(
                f"this run has lost the lock, so it stops before its next change: {self._lost}",
                hint=(
                    f"see who holds it: {LOOK}; then run the same command again, which skips what"
                    " is done"
                ),
                log="/var/log/salt/master",
            )

    @contextmanager
    def renewing(self, at_most: float) -> Iterator[None]:
        """Renew the Lease from a thread, for at most ``at_most`` seconds, while a long call blocks.

        Do not use it around a call in which Salt starts jobs.
        """
        until = self._clock.monotonic() + at_most
        done = threading.Event()

        def keep() -> None:
            while self._clock.monotonic() < until and not done.wait(self._pace):
                self.tick()

        thread = threading.Thread(target=keep, name="renew the lock", daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def release(self) -> None:
        """Release the Lease, so that another run can acquire it at once.

        If the API server does not accept the release, the Lease expires by itself.
        """
        # A job that was forked from this process does not hold the Lease of its parent.
        if os.getpid() != self._process:
            return
        with self._mutex:
            try:
                self._write(rules.released)
            except LockLostError as exc:
                log.info("nothing to release: %s", exc.message)
            except ExpandError as exc:
                log.warning("the lock was not released and expires by itself: %s", exc.message)
            self._lost = self._lost or "it was released"

    @property
    def _pace(self) -> float:
        """Seconds from a failed renewal to the next attempt."""
        return self._lease.duration / 30

    def _keep(self, older: float) -> None:
        """Renew the Lease if its last confirmation is at least ``older`` seconds old."""
        with self._mutex:
            self._judge()
            moment = self._clock.monotonic()
            if (
                self._lost
                or moment - self._confirmed < older
                or moment - self._tried < min(older, self._pace)
            ):
                return
            self._tried = moment
            try:
                self._write(rules.renewed)
            except LockLostError as exc:
                self._lost = exc.message
            except ExpandError as exc:
                # API servers and their proxy restart during an expansion, so the run tries again.
                late = moment - self._confirmed > self._lease.duration / 2
                level = logging.WARNING if late else logging.INFO
                log.log(level, "the lock was not renewed: %s", exc.message)
                self._failure = exc
            else:
                self._confirmed, self._failure = moment, None
            self._judge()

    def _judge(self) -> None:
        """Mark the Lease as lost if, by the run's own clock, it was not renewed in time.

        A later answer of the API server does not change that.
        """
        moment = self._clock.monotonic()
        if not self._lost and rules.is_over(self._confirmed, self._lease.duration, moment):
            reason = self._failure.message if self._failure else "the run was busy or frozen"
            self._lost = f"it was not renewed for {moment - self._confirmed:.0f} s: {reason}"

    def _write(self, change: Callable[[Lease, str], dict[str, Any]]) -> None:
        """Change the Lease. Raises LockLostError if this run no longer holds it."""
        for _ in range(ATTEMPTS):
            try:
                written = self._leases.update(change(self._lease, stamp(self._clock.now())))
            except ConflictError:
                written = None
            if written is not None:
                self._lease = Lease.from_stored(written)
                return
            # Another writer changed the Lease, or this run did and the reply was lost. The stored
            # holder decides.
            stored = rules.of(self._leases.get())
            if stored is None:
                raise LockLostError("another client deleted the Lease", hint=LOOK)
            if not stored.holder:
                raise LockLostError("another client cleared its holder", hint=LOOK)
            if stored.holder != self._claim.identity:
                raise LockLostError(f"it is held by {stored.title}", hint=LOOK)
            self._lease = stored
        raise ConflictError("another client changes the Lease all the time", hint=LOOK)


def _held(lease: Lease | None, wait_s: float) -> LockedError:
    if lease is None or not lease.holder:
        return LockedError(
            "the lock could not be acquired: other processes acquired it first",
            hint="run the same command again",
        )
    waited = f" after {wait_s:.0f} s of waiting" if wait_s else ""
    return LockedError(
        f"another run holds the lock{waited}: {lease.title}",
        hint=(
            f"wait for it with wait_s=SECONDS. If it is dead, more than {lease.duration:.0f} s are"
            f" enough. Look: {LOOK}"
        ),
        log=f"/var/log/salt/master on {lease.host}",
    )


def stop(leases: Leases, who: str, wait_s: float = 0.0, *, clock: Clock) -> dict[str, Any]:
    """Request the stop, and wait at most ``wait_s`` seconds for the end of the run.

    Return ``run``, ``holder`` and whether it has ``ended``; without a run, the first two are None.
    Raises DeadlineError if the run does not end in time.
    """
    lease = _ask(leases, who)
    # The request is stored in any case: the clock of a live holder may be behind. A wait needs no
    # other clock.
    if lease is None or not (wait_s or is_alive(lease, clock.now())):
        return {"run": None, "holder": None, "ended": True}
    watch = HolderWatch()

    def problems() -> list[str]:
        now = rules.of(leases.get())
        if now is None or now.holder != lease.holder or watch.is_gone(now, clock.monotonic()):
            return []
        return [f"it holds the lock: {now.title}"]

    if wait_s:
        wait = Wait(
            f"the run {lease.run} to stop",
            wait_s,
            hint=(
                "it stops after its current steps, and a deployment may take minutes. Follow it:"
                f" {FOLLOW}. If it is dead, run its command again: that resumes it"
            ),
            log=f"/var/log/salt/master on {lease.host}",
            error=DeadlineError,
        )
        wait_until(wait, problems, clock)
    return {"run": lease.run or None, "holder": lease.title, "ended": bool(wait_s)}


def render_stop(asked: Mapping[str, Any]) -> str:
    if not asked["run"]:
        return "No run is active."
    if asked["ended"]:
        return f"Stopped: {asked['holder']}"
    return f"It will stop after its current steps: {asked['holder']}\nFollow it: {FOLLOW}"


def _ask(leases: Leases, who: str) -> Lease | None:
    """Store the request in the Lease and return the Lease; None if no process holds it."""
    for _ in range(STOP_ATTEMPTS):
        lease = rules.of(leases.get())
        if lease is None or not lease.holder or has_ended(lease.process):
            return None
        if lease.stop:
            return lease
        try:
            if leases.update(rules.stopping(lease, who)) is not None:
                return lease
        except ConflictError:
            # The holder renewed the Lease in the meantime.
            continue
    raise ConflictError(
        f"the Lease could not be changed in {STOP_ATTEMPTS} attempts",
        hint="run the same command again",
    )
