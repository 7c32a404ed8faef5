"""Split the reload of the API proxies into batches, so that a bad change reaches few nodes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.platform.kubernetes.types import NodeObject

# Each minion of a batch sends a few requests to the Salt master at the same time.
BATCH_SIZE = 50
# A single failure may be the fault of its node.
MAX_FAILURES = 2


def rank_node(node_obj: NodeObject) -> list[bool]:
    """Return a sort key that tries a new configuration where a failure matters least."""
    return [roles.has_role(node_obj, role) for role in (roles.BOOTSTRAP, roles.MASTER)]


class Rollout:
    """Tries one node, and then the rest. The caller counts the results after each batch.

    A node whose proxy was not touched, for example because its minion is down, counts as neither.
    """

    def __init__(self) -> None:
        self.successes = 0
        self.failures = 0

    @property
    def is_halted(self) -> bool:
        return self.failures >= MAX_FAILURES and self.failures > self.successes

    def split(self, names: Sequence[str]) -> Iterator[Sequence[str]]:
        """Yield the batches, until all nodes have had their turn or too many have failed."""
        done = 0
        while done < len(names) and not self.is_halted:
            batch = names[done : done + self._choose_size(done)]
            yield batch
            done += len(batch)

    def _choose_size(self, done: int) -> int:
        if self.successes:
            return BATCH_SIZE
        if self.failures:
            return 1
        # If every node rejects the change, finding that out must not take one job for each.
        return min(max(1, done // 2), BATCH_SIZE)
