"""Stop a batch whose first deployments all fail for the same reason.

Such a reason is usually the cluster's or the declaration's, so every further host would be left
half installed too.
"""

from __future__ import annotations

import re
from collections.abc import Generator

from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.errors import ExpandError, StoppedError
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.runs.lock_rules import LockLostError

# Two equal failures may be two hosts with the same fault.
MAX_FAILURES = 3
# Addresses, job IDs, durations and the random parts of names differ between equal failures.
_VARYING = re.compile(r"\w*\d\w*")


class FailureStreak:
    """The first deployments of a batch, until one succeeds or fails for another reason."""

    def __init__(self) -> None:
        self._running: set[str] = set()
        self._failed: list[str] = []
        self._reason: str | None = None
        self._has_ended = False

    @property
    def has_stopped_batch(self) -> bool:
        return len(self._failed) >= MAX_FAILURES and not self._running and not self._has_ended

    def admit(self, name: str) -> Generator[None, None, str | None]:
        """Wait until this node may start. Return None, or why it is skipped.

        After a first failure, no node starts until the running ones show whether it was an
        exception. They may be slower than those that fail.
        """
        while self._failed and self._running and not self._has_ended:
            yield None
        if self.has_stopped_batch:
            return (
                f"the first {len(self._failed)} deployments"
                f" ({format_first_names(self._failed)}) all"
                " failed for the same reason; fix it, or leave those nodes out, and run the command"
                " again"
            )
        self._running.add(name)
        return None

    def record(self, node: NodeSpec, error: ExpandError | None) -> None:
        """Record the outcome of a node that was admitted."""
        self._running.discard(node.name)
        is_interrupted = isinstance(error, (StoppedError, LockLostError))
        reason = _normalize(node, error) if error and not is_interrupted else None
        if reason is None or self._reason not in (None, reason):
            self._has_ended = True
            return
        self._reason = reason
        self._failed.append(node.name)


def _normalize(node: NodeSpec, error: ExpandError) -> str:
    """Return the first cause of an error, without what is specific to its node."""
    cause = f"{type(error).__name__} {error.message} {next(iter(error.problems), '')}"
    without_name = re.sub(rf"(?<!\w){re.escape(node.name)}(?!\w)", "", cause)
    return _VARYING.sub("", without_name)
