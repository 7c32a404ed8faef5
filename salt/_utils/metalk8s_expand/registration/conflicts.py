"""Retry a read-modify-write cycle when another client has written first."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from metalk8s_expand.errors import ConflictError
from metalk8s_expand.nodes import termination

ATTEMPTS = 15
Result = TypeVar("Result")


def repeat_on_conflict(attempt: Callable[[], Result], name: str) -> Result:
    """Read and write again after a conflict with another client, a bounded number of times."""
    for _ in range(ATTEMPTS):
        try:
            return attempt()
        except ConflictError as error:
            if termination.is_cause_of(error):
                raise
            conflict = error
    raise ConflictError(
        f"the Node could not be changed in {ATTEMPTS} attempts: {conflict.message}",
        node=name,
        hint=(
            f"find out which client writes this Node: kubectl get node {name}"
            " --show-managed-fields -o yaml"
        ),
    ) from conflict
