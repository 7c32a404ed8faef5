"""Start a node's Pod test while the monitor of the Pod network has yet to report.

Both wait for new Pods on the node, and neither needs the other.
"""

from __future__ import annotations

from collections.abc import Callable

from metalk8s_expand.operations.pod_test.runner import NodeTest
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import DeployError

# A test that had a longer head start may have failed only because the network was not up yet.
MAX_HEAD_START_S = 10.0
# A test that passed with a longer head start is repeated, because the node may have broken since.
MAX_PASS_AGE_S = 60.0
# Each check whether the test can start takes several requests.
START_POLL_INTERVAL_S = 1.0


class EarlyTest:
    """A test that ``advance`` may start before its turn. The caller must ``close`` it."""

    def __init__(self, create_test: Callable[[], NodeTest], clock: Clock) -> None:
        self._create_test = create_test
        self._clock = clock
        self._test: NodeTest | None = None
        self._started_at = self._due_at = 0.0
        self._has_finished = False
        self._error: DeployError | None = None

    def advance(self, can_start: Callable[[], bool]) -> None:
        """Give the test a turn, if one is due."""
        if self._has_finished or self._clock.monotonic() < self._due_at:
            return
        if self._test is None:
            if not can_start():
                self._due_at = self._clock.monotonic() + START_POLL_INTERVAL_S
                return
            self._test = self._create_test()
            self._started_at = self._clock.monotonic()
        try:
            pause = next(self._test)
        except StopIteration as stop:
            self._has_finished = True
            self._error = stop.value
        else:
            self._due_at = self._clock.monotonic() + pause

    def finish(self) -> NodeTest:
        """Return the result, from a new test if this one has not started or started too early."""
        if self._test is not None:
            head_start_s = self._clock.monotonic() - self._started_at
            error = self._error if self._has_finished else (yield from self._test)
            if head_start_s <= (MAX_HEAD_START_S if error else MAX_PASS_AGE_S):
                return error
        return (yield from self._create_test())

    def close(self) -> None:
        """Delete the Pods of an unfinished test."""
        if self._test is not None:
            self._test.close()
