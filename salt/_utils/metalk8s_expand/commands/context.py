"""What every command gets: the master's options, the cluster, the clock and the output."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.config.sources import read_raw_declaration
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.commands.boundary import prints_for_terminal
from metalk8s_expand.deployments.resolver import ensure_deployable
from metalk8s_expand.operations.expansion.request import ExpandRequest
from metalk8s_expand.platform.clock import Clock, TickingClock
from metalk8s_expand.platform.console.salt_output import build_printable_result
from metalk8s_expand.platform.console.terminal import OperatorTerminal
from metalk8s_expand.platform.console.text import Block
from metalk8s_expand.platform.salt.event_bus import EventBus
from metalk8s_expand.platform.sanitize import escape_lines
from metalk8s_expand.runs.output.progress import Progress

# What a runner function returns to Salt.
Result = dict[str, Any]
Data = TypeVar("Data", bound=Mapping[str, Any])


@dataclass(frozen=True)
class CommandContext:
    opts: Mapping[str, Any]
    clock: Clock
    progress: Progress
    bus: EventBus
    cluster: ClusterContext
    operator: OperatorTerminal = field(default_factory=OperatorTerminal)

    @classmethod
    def from_opts(cls, opts: Mapping[str, Any]) -> CommandContext:
        progress = Progress(opts, Clock())
        clock = TickingClock(Clock(), progress.tick)
        return cls(opts, clock, progress, EventBus(opts), ClusterContext.from_opts(opts))

    def read_raw_declaration(self) -> tuple[Settings, dict[str, Any]]:
        """Parse the pillar without any request to the API. Also return each node's raw entry."""
        return read_raw_declaration(self.opts)

    def settings(self) -> Settings:
        """Return the declaration, with its omitted values filled in from the cluster."""
        declared = self.cluster.settings()
        ensure_deployable(self.cluster, declared)
        return declared

    def resolve(self, request: ExpandRequest) -> tuple[Settings, tuple[str, ...] | None]:
        """Return the settings with a command's arguments, and its nodes (None for all)."""
        settings, names = request.resolve(self.settings())
        ensure_deployable(self.cluster, settings)
        return settings, names

    @property
    def renders_text(self) -> bool:
        return prints_for_terminal(self.opts)

    def render(
        self, renderer: Callable[[Data], Sequence[Block] | str], data: Data, exit_code: bool = True
    ) -> Result:
        """Return ``data`` to a program, and to an operator the text that ``renderer`` makes of it.

        A string is printed without wrapping. With text, ``salt-run`` exits with ``data["retcode"]``
        unless ``exit_code`` is False: showing the report of a failed run is not a failure.
        """
        if not self.renders_text:
            return dict(data)
        retcode = int(data.get("retcode", 0)) if exit_code else 0
        content = renderer(data)
        if isinstance(content, str):
            # This may have been read back from a file, so it cannot be trusted.
            content = escape_lines(content)
        printable = build_printable_result(self.opts, "text", content)
        return {"retcode": retcode, **printable} if retcode else printable
