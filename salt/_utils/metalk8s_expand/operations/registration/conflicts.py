"""Retry a read-modify-write cycle when another client has written first."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TypeVar

from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.platform.errors import ConflictError

log = logging.getLogger(__name__)

MAX_ATTEMPTS = 15
T = TypeVar("T")


def retry_on_conflict(attempt: Callable[[], T], name: str) -> T:
    """Call ``attempt``, which reads and updates the Node ``name``, and retry on ConflictError.

    Returns the result of ``attempt``. Raises ConflictError when the attempts run out, or
    immediately if the Node is terminating.
    """
    for number in range(1, MAX_ATTEMPTS + 1):
        try:
            return attempt()
        except ConflictError as error:
            if termination.is_cause_of(error):
                raise
            log.debug("Node %s: conflict in attempt %d of %d", name, number, MAX_ATTEMPTS)
            conflict = error
    raise ConflictError(
        f"the Node could not be changed in {MAX_ATTEMPTS} attempts: {conflict.message}",
        code="too-many-conflicts",
        node=name,
        hint=(
            "find out which client writes this Node, on the bootstrap node:"
            f" kubectl get node {name} --show-managed-fields -o yaml"
        ),
    ) from conflict
