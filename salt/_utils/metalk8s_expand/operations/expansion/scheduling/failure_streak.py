"""Stop deploying workers if the first few deployments all fail for the same reason.

The cause is then usually in the cluster or the pillar, so continuing would only leave more hosts
half installed.
"""

from __future__ import annotations

import re

from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.clock import NEXT_TURN, Task
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import ExpandError, StoppedError
from metalk8s_expand.runs.locking.rules import LockLostError
from metalk8s_expand.runs.steps import StepName

# Two identical failures could still be two hosts that happen to have the same fault.
MAX_FAILURES = 3
# Matches what varies between identical failures: addresses, job IDs, durations and random suffixes.
_WORD_WITH_DIGIT = re.compile(r"\w*\d\w*")


class FailureStreak:
    """Detects that the first worker deployments of a run all fail for the same reason.

    After ``MAX_FAILURES`` such failures, the remaining workers are skipped. The detection is turned
    off for good once a deployment succeeds or fails for a different reason. Preparations have a
    streak of their own.
    """

    def __init__(self, step: StepName = StepName.DEPLOY) -> None:
        self.step = step
        self.noun = "preparations" if step == StepName.PREPARE else "deployments"
        self._running: set[str] = set()
        self._failed: list[str] = []
        self._cause: str | None = None
        self._is_disabled = False

    @property
    def should_skip_remaining(self) -> bool:
        """Whether the remaining workers must be skipped after too many identical failures."""
        return len(self._failed) >= MAX_FAILURES and not self._running and not self._is_disabled

    def wait_for_turn(self, name: str) -> Task[str | None]:
        """Yield until the node's deployment may start, then mark it as running and return None.

        If too many deployments have failed identically, return the reason for skipping the node
        instead.

        While all results so far are identical failures, a node waits until no other deployment is
        running. Failures can be much faster than successes, so a running deployment may still
        succeed and show that the fault is not a general one.
        """
        while self._failed and self._running and not self._is_disabled:
            yield NEXT_TURN
        if self.should_skip_remaining:
            return (
                f"the first {len(self._failed)} {self.noun} ({format_first_names(self._failed)})"
                " all failed for the same reason; fix it, or leave those nodes out, and run the"
                " command again"
            )
        self._running.add(name)
        return None

    def record(self, node: NodeSpec, error: ExpandError | None) -> None:
        """Record the end of a deployment that ``wait_for_turn`` allowed. No error means success."""
        self._running.discard(node.name)
        if error is None or isinstance(error, (StoppedError, LockLostError)):
            self._is_disabled = True
            return
        cause = _normalize_cause(node, error)
        if self._cause not in (None, cause):
            self._is_disabled = True
            return
        self._cause = cause
        self._failed.append(node.name)


def _normalize_cause(node: NodeSpec, error: ExpandError) -> str:
    """Return the error and its first problem as text, without anything specific to the node.

    An error code would be too coarse, because every failed Salt state has the same one.
    """
    first_problem = str(error.problems[0]) if error.problems else ""
    cause = f"{type(error).__name__} {error.message} {first_problem}"
    without_name = re.sub(rf"(?<!\w){re.escape(node.name)}(?!\w)", "", cause)
    return _WORD_WITH_DIGIT.sub("", without_name)
