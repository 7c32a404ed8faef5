"""Ask the active run to stop after its current steps.

The request is an annotation on the Lease, so it can come from any host.
"""

from __future__ import annotations

from typing import TypedDict

from metalk8s_expand.platform.clock import Clock, Wait, wait_until
from metalk8s_expand.platform.errors import ConflictError, DeadlineError
from metalk8s_expand.platform.kubernetes.client import AttemptLimit, LeaseClient, retry_on_conflict
from metalk8s_expand.platform.messages import Hint, Notice, to_notice
from metalk8s_expand.runs.locking import rules
from metalk8s_expand.runs.locking.holder import HolderWatch, has_ended, is_alive
from metalk8s_expand.runs.locking.lock import FOLLOW_HINT, STATUS_HINT
from metalk8s_expand.runs.locking.rules import Lease

MAX_WRITE_ATTEMPTS = 10


class StopResult(TypedDict):
    # These two are None if no run is active.
    run: str | None
    holder: str | None
    # False if the run may still be finishing its current steps.
    ended: bool


def request_stop(
    leases: LeaseClient, requested_by: str, wait_s: float = 0.0, *, clock: Clock
) -> StopResult:
    """Raises DeadlineError if the run does not end within ``wait_s``, unless that is 0."""
    # Store the request even if the last renewal seems too old: the holder's clock may be behind.
    lease = _store_request(leases, requested_by)
    if lease is not None and wait_s:
        _wait_for_release(leases, lease, wait_s, clock)
        return StopResult(run=lease.run or None, holder=lease.description, ended=True)
    if lease is not None and is_alive(lease, clock.now()):
        return StopResult(run=lease.run or None, holder=lease.description, ended=False)
    return StopResult(run=None, holder=None, ended=True)


def render_stop(result: StopResult) -> str:
    if not result["run"]:
        return "No run is active."
    if result["ended"]:
        return f"Stopped: {result['holder']}"
    return (
        f"It will stop after its current steps: {result['holder']}\nFollow it: {FOLLOW_HINT.text}"
    )


def _store_request(leases: LeaseClient, requested_by: str) -> Lease | None:
    """Return the Lease as it was before, or None if it is free or its holder has exited."""

    def write() -> Lease | None:
        lease = rules.parse_lease(leases.get())
        if lease is None or not lease.holder or has_ended(lease.process):
            return None
        if not lease.stop and leases.update(rules.build_stop_request(lease, requested_by)) is None:
            raise ConflictError("the Lease was deleted", code="lease-conflict", hint=STATUS_HINT)
        return lease

    error = ConflictError(
        f"the Lease could not be changed in {MAX_WRITE_ATTEMPTS} attempts",
        code="lease-conflict",
        hint="run the same command again",
    )
    # The write conflicts whenever the holder has renewed the Lease in the meantime.
    return retry_on_conflict(write, AttemptLimit(MAX_WRITE_ATTEMPTS, lambda conflict: error))


def _wait_for_release(leases: LeaseClient, lease: Lease, timeout_s: float, clock: Clock) -> None:
    """Wait until the holder of ``lease`` releases it or dies, without relying on its clock."""
    watch = HolderWatch()

    def find_problems() -> list[Notice]:
        current = rules.parse_lease(leases.get())
        if current is None or current.holder != lease.holder:
            return []
        if watch.is_gone(current, clock.monotonic()):
            return []
        return [to_notice(f"it holds the lock: {current.description}")]

    wait = Wait(
        f"the run {lease.run} to stop",
        timeout_s,
        hint=Hint("it stops after its current steps; follow it: ", FOLLOW_HINT),
        log=f"/var/log/salt/master on {lease.host}",
        error=DeadlineError,
        code="stop-timeout",
    )
    wait_until(wait, find_problems, clock)
