"""The options of a removal, and the command that repeats them."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from metalk8s_expand.cluster.config.settings import (
    INVALID_ARGUMENTS_MESSAGE,
    Settings,
    with_max_parallel,
)
from metalk8s_expand.cluster.nodes.drain_rules import AllowedLosses
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.hints import Command, build_command
from metalk8s_expand.platform.problems import to_problem
from metalk8s_expand.runs.options import RunOptions, collect_arguments, option


def _parse_timeout(name: str, value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not 0 < value < math.inf:
        problem = to_problem(f"{name} is {value!r}: use a number of seconds greater than 0")
        raise SettingsError(INVALID_ARGUMENTS_MESSAGE, code="invalid-argument", problems=[problem])
    return float(value)


def _parse_max_parallel(_name: str, value: object) -> int:
    return with_max_parallel(Settings(), value).max_parallel


@dataclass(frozen=True)
class RemovalOptions(RunOptions):
    """The options of ``remove_node``."""

    # The operator confirms that the host is permanently off, so it is neither drained nor reset.
    force: bool = False
    allowed: AllowedLosses = field(default_factory=AllowedLosses)
    drain_timeout_s: float = option(600.0, _parse_timeout)
    # Overrides the pillar's ``max_parallel`` for this call.
    max_parallel: int | None = option(None, _parse_max_parallel)

    def build_command(self, node: str, **overrides: object) -> Command:
        """Return the command that removes ``node`` with these options, apart from ``wait_s``.

        ``overrides`` add or replace arguments.
        """
        arguments = collect_arguments(self, **{"wait_s": 0, **overrides})
        # Only a replacement has this option.
        arguments.pop("probe", None)
        return build_command("remove_node", node, **arguments)
