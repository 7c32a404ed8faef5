"""What the updates of all API proxies share: the stale label, the batches and the report.

A proxy that stays outdated fails the run, unless its node or minion was down anyway. In both cases
its Node keeps the stale label, so that a later plan finds it with one request.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING

from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.kubernetes.api import MAX_CONNECTIONS
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.messages import Hint, Notice, join_hints
from metalk8s_expand.platform.parsing import scalars
from metalk8s_expand.platform.salt import orchestration_result

if TYPE_CHECKING:
    # Minions load this module, and have no use for the machinery of a run.
    from metalk8s_expand.runs.operation import Operation

# Reading or reloading a proxy takes a few seconds. This limits the wait for minions that hang.
RESPONSE_TIMEOUT_S = 30.0

# Each minion of a batch sends a few requests to the Salt master at the same time.
BATCH_SIZE = 50
# A single failure may be the fault of its node.
MAX_FAILURES = 2


def mark_stale(kube: Kube, names: Iterable[str]) -> None:
    """Label these Nodes as having an outdated API proxy, so that a later command updates it.

    Nodes that do not exist are ignored.
    """
    _set_stale_label(kube, names, "true")


def unmark_stale(kube: Kube, names: Iterable[str]) -> None:
    _set_stale_label(kube, names, None)


def _set_stale_label(kube: Kube, names: Iterable[str], value: str | None) -> None:
    patch = {"metadata": {"labels": {STALE_PROXY_LABEL: value}}}

    def patch_node(name: str) -> None:
        # The names may come from a job return, so skip any that is not a valid Node name.
        with suppress(scalars.InvalidValueError):
            kube.merge_patch_node(scalars.node_name(name), patch)

    with ThreadPoolExecutor(MAX_CONNECTIONS) as pool:
        # Consume the results, so that errors are raised.
        list(pool.map(patch_node, names))


def record_update(
    operation: Operation,
    updated: Sequence[str],
    stale: set[str],
    excused: set[str],
    returns: Mapping[str, object],
) -> None:
    """Report an update. The ``stale`` proxies fail the run, except for the ``excused`` ones."""
    if updated:
        names = format_first_names(updated)
        message = f"updated the list of API servers in the API proxy on {names}"
        operation.notes.append(Notice("api-proxies-updated", message))
    if skipped := sorted(stale & excused):
        message = describe_stale(skipped)
        operation.notes.append(Notice("api-proxies-skipped", message))
    if remaining := sorted(stale - excused):
        text = Hint(
            f"the update of the API proxy on {format_first_names(remaining)} is not complete"
        )
        if failures := list(orchestration_result.find_minion_failures(returns)):
            shown = orchestration_result.truncate_failures(failures)
            text = Hint(text, ": it failed ", join_hints(shown))
            if untried := [name for name in remaining if name not in returns]:
                text = Hint(text, f"; it was not attempted on {format_first_names(untried)}")
        text = Hint(text, "; run the same command again while these nodes and their minions are up")
        operation.problems.append(Notice("api-proxies-outdated", text))


def describe_stale(names: Sequence[str]) -> str:
    return (
        f"the API proxy on {format_first_names(names)} has an outdated list of API servers, and"
        " uses those that it can reach; the next expand updates it if the node is Ready and its"
        " minion responds"
    )


def is_maintained(node_obj: NodeObject) -> bool:
    """Return whether a run keeps this Node's proxy up to date."""
    return health.is_deployed(node_obj) and not termination.is_terminating(node_obj)


def has_succeeded(job_return: object) -> bool:
    """Return whether a minion's job return is a state run in which every state succeeded."""
    if not isinstance(job_return, Mapping) or not job_return:
        return False
    return all(
        isinstance(state, Mapping) and state.get("result") is True for state in job_return.values()
    )


def rank_node(node_obj: NodeObject) -> list[bool]:
    """Return a sort key that tries a new configuration where a failure matters least."""
    return [roles.has_role(node_obj, role) for role in (roles.BOOTSTRAP, roles.MASTER)]


class Rollout:
    """Tries one node, and then the rest in batches, so that a bad change reaches few nodes.

    The caller counts the results after each batch. A node whose proxy was not touched, for example
    because its minion is down, counts as neither.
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
