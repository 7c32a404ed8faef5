"""Collect the preflight check functions by name, through the ``@check`` decorator."""

from __future__ import annotations

from collections.abc import Callable

from metalk8s_expand.cluster.config.check_names import CheckName
from metalk8s_expand.operations.preflight.checks.context import CheckContext, CheckFailure

Check = Callable[[CheckContext], CheckFailure | None]

CHECKS: dict[CheckName, Check] = {}


def check(name: CheckName) -> Callable[[Check], Check]:
    """Return a decorator that registers a function as the preflight check with this name.

    The function must return None if the check passes and a CheckFailure if it fails. It must raise
    UnknownFactError if a fact that it needs is missing.
    """

    def register(function: Check) -> Check:
        if name in CHECKS:
            raise ValueError(f"two preflight checks are called {name}")
        CHECKS[name] = function
        return function

    return register
