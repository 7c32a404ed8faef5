"""What the updates of all API proxies share: the stale label, the batches and the report.

A proxy that stays outdated fails the run, unless its node or minion was down anyway. In both cases
its Node keeps the stale label, so that a later plan finds it with one request.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING

from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.kubernetes.api import MAX_CONNECTIONS
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels
from metalk8s_expand.platform.messages import Notice, join_hints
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


def is_maintained(node_obj: NodeObject) -> bool:
    """Return whether a run keeps this Node's proxy up to date."""
    return health.is_deployed(node_obj) and not termination.is_terminating(node_obj)


def is_marked(node_obj: NodeObject) -> bool:
    return STALE_PROXY_LABEL in get_labels(node_obj)


def mark_stale(kube: Kube, names: Iterable[str]) -> None:
    _set_label(kube, names, "true")


def unmark_stale(kube: Kube, names: Iterable[str]) -> None:
    _set_label(kube, names, None)


def _set_label(kube: Kube, names: Iterable[str], value: str | None) -> None:
    patch = {"metadata": {"labels": {STALE_PROXY_LABEL: value}}}

    def patch_node(name: str) -> None:
        # The names may come from a job return, so skip any that is not a valid Node name.
        with suppress(scalars.InvalidValueError):
            kube.merge_patch_node(scalars.node_name(name), patch)

    with ThreadPoolExecutor(MAX_CONNECTIONS) as pool:
        # Consume the results, so that errors are raised.
        list(pool.map(patch_node, names))


def rank_node(node_obj: NodeObject) -> list[bool]:
    """Return a sort key that tries a new configuration where a failure matters least."""
    return [roles.has_role(node_obj, role) for role in (roles.BOOTSTRAP, roles.MASTER)]


def roll_out(names: Sequence[str], update: Callable[[Sequence[str]], list[bool]]) -> bool:
    """Try one node, and then the rest in batches. Return False if too many have failed.

    ``update`` says for each proxy that it has touched whether it works. So a bad change reaches few
    nodes, and a minion that is down counts neither way.
    """
    done = successes = failures = 0
    while done < len(names):
        # If every node rejects the change, finding that out must not take one job for each.
        cautious = 1 if failures else max(1, done // 2)
        batch = names[done : done + (BATCH_SIZE if successes else min(cautious, BATCH_SIZE))]
        results = update(batch)
        done += len(batch)
        successes += results.count(True)
        failures += results.count(False)
        if failures >= MAX_FAILURES and failures > successes:
            return False
    return True


def has_succeeded(job_return: object) -> bool:
    """Return whether a minion's job return is a state run in which every state succeeded."""
    states = job_return.values() if isinstance(job_return, Mapping) else ()
    return bool(states) and all(
        isinstance(state, Mapping) and state.get("result") is True for state in states
    )


def record_update(
    operation: Operation,
    updated: Sequence[str],
    stale: set[str],
    excused: set[str],
    returns: Mapping[str, object],
) -> None:
    """Report an update. The ``stale`` proxies fail the run, except for the ``excused`` ones."""
    if names := format_first_names(updated):
        message = f"updated the list of API servers in the API proxy on {names}"
        operation.notes.append(Notice("api-proxies-updated", message))
    if names := format_first_names(sorted(stale & excused)):
        message = (
            f"the API proxy on {names} has an outdated list of API servers; the next expand updates"
            " it if the node is Ready and its minion responds"
        )
        operation.notes.append(Notice("api-proxies-skipped", message))
    if names := format_first_names(sorted(stale - excused)):
        failures = list(orchestration_result.find_minion_failures(returns))
        causes = join_hints(orchestration_result.truncate_failures(failures))
        summary = f"the update of the API proxy on {names} is not complete"
        hint = "run the same command again while these nodes and their minions are up"
        text = join_hints([join_hints([summary, causes], ": it failed "), hint])
        operation.problems.append(Notice("api-proxies-outdated", text))
