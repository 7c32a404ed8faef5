"""Ask the active run to stop."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from metalk8s_expand.clients.clock import Clock, Wait, wait_until
from metalk8s_expand.clients.kubernetes.lease import LeaseClient
from metalk8s_expand.errors import ConflictError, DeadlineError
from metalk8s_expand.runs import lock_rules
from metalk8s_expand.runs.lock import FOLLOW_HINT
from metalk8s_expand.runs.lock_holder import HolderWatch, has_ended, is_alive
from metalk8s_expand.runs.lock_rules import Lease

STOP_ATTEMPTS = 10


def request_stop(
    leases: LeaseClient, who: str, wait_s: float = 0.0, *, clock: Clock
) -> dict[str, Any]:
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
        now = lock_rules.parse_lease(leases.get())
        if now is None or now.holder != lease.holder or watch.is_gone(now, clock.monotonic()):
            return []
        return [f"it holds the lock: {now.title}"]

    if wait_s:
        wait = Wait(
            f"the run {lease.run} to stop",
            wait_s,
            hint=(
                "it stops after its current steps, and a deployment may take minutes. Follow it:"
                f" {FOLLOW_HINT}. If it is dead, run its command again: that resumes it"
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
    return f"It will stop after its current steps: {asked['holder']}\nFollow it: {FOLLOW_HINT}"


def _ask(leases: LeaseClient, who: str) -> Lease | None:
    """Store the request in the Lease and return the Lease; None if no process holds it."""
    for _ in range(STOP_ATTEMPTS):
        lease = lock_rules.parse_lease(leases.get())
        if lease is None or not lease.holder or has_ended(lease.process):
            return None
        if lease.stop:
            return lease
        try:
            if leases.update(lock_rules.build_stop_request(lease, who)) is not None:
                return lease
        except ConflictError:
            # The holder renewed the Lease in the meantime.
            continue
    raise ConflictError(
        f"the Lease could not be changed in {STOP_ATTEMPTS} attempts",
        hint="run the same command again",
    )
