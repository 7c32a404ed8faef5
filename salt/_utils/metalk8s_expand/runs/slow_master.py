"""Keep a run going while the workers of the Salt master are stalled."""

from __future__ import annotations

from metalk8s_expand.platform.salt.minions import RetryPolicy
from metalk8s_expand.runs.context import RunContext

# How long a run waits for a master that is stalled or unready. MetalK8s's Solutions pillar stalls
# a worker for 80 seconds at a time, because it waits for a job on the bootstrap minion:
# https://github.com/scality/metalk8s/blob/128.0.1/salt/_pillar/metalk8s_solutions.py#L32
TIMEOUT_S = 300.0
RETRY_INTERVAL_S = 2.0


class WaitForMaster(RetryPolicy):
    """Retries for ``TIMEOUT_S``. All jobs share that time, so a hung master costs it only once."""

    def __init__(self, run: RunContext) -> None:
        self._run = run
        self._deadline: float | None = None

    def should_retry(self) -> bool:
        run = self._run
        if self._deadline is None:
            self._deadline = run.clock.monotonic() + TIMEOUT_S
            run.progress("", "salt", "waiting for the Salt master, whose workers do not respond")
        if run.stop_requested() or run.clock.monotonic() > self._deadline:
            return False
        run.clock.sleep(RETRY_INTERVAL_S)
        run.lock.check()
        return True

    def record_response(self) -> None:
        self._deadline = None
