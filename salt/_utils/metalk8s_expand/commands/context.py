"""What a runner command works with: the master's options, the cluster, clock and output.

A command that changes the cluster gets lock, journal, signals and events from ``exclusive_run``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from metalk8s_expand.boundary import is_called_by_operator, prints_for_terminal
from metalk8s_expand.clients.clock import Clock, TickingClock
from metalk8s_expand.clients.salt.event_bus import EventBus
from metalk8s_expand.clients.salt.minions import Minions
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.commands.request import ExpandRequest
from metalk8s_expand.config.address_families import ensure_families_supported
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.config.sources import read_complete_declaration, read_raw_declaration
from metalk8s_expand.console import terminal
from metalk8s_expand.console.salt_output import build_printable_result, render_with_colors
from metalk8s_expand.console.terminal import OperatorTerminal
from metalk8s_expand.console.text import Block
from metalk8s_expand.errors import SettingsError, StoppedError
from metalk8s_expand.runs.progress import Progress
from metalk8s_expand.sanitize import escape_lines

Result = dict[str, Any]
Connect = Callable[[Mapping[str, Any]], ClusterContext]
QUESTION = "Do you want to perform these actions? Only 'yes' is accepted: "
YES = "yes"


@dataclass(frozen=True)
class CommandContext:
    """What one call of a runner function uses. ``opts`` is the configuration of the master."""

    opts: Mapping[str, Any]
    clock: Clock
    progress: Progress
    bus: EventBus
    minions: Minions
    connect: Connect
    operator: OperatorTerminal = field(default_factory=OperatorTerminal)

    @classmethod
    def from_opts(cls, opts: Mapping[str, Any]) -> CommandContext:
        progress = Progress(opts, Clock())
        return cls(
            opts,
            TickingClock(Clock(), progress.tick),
            progress,
            EventBus(opts),
            Minions(opts),
            ClusterContext.from_opts,
        )

    @cached_property
    def cluster(self) -> ClusterContext:
        """Return the cluster. Connects on first use, so pillar errors need no API server."""
        return self.connect(self.opts)

    def declaration(self) -> Settings:
        """Return the declaration as the operator states it, without a request to the API."""
        return self.written_declaration()[0]

    def written_declaration(self) -> tuple[Settings, dict[str, Any]]:
        """Return the declaration, and what the operator has written about each node, by name."""
        return read_raw_declaration(self.opts)

    def settings(self) -> Settings:
        """Return the declaration, completed with the cluster's values.

        Raises SettingsError with all its problems, and when it contradicts the cluster.
        """
        # The declaration's own mistakes come before a request to the API.
        declared = read_complete_declaration(self.opts, lambda: self.cluster.version())  # noqa: PLW0108
        ensure_families_supported(self._is_of_metalk8s, declared)
        return declared

    def resolve(self, request: ExpandRequest) -> tuple[Settings, tuple[str, ...] | None]:
        """Return the settings for a request and the node names; None means all of them."""
        settings, names = request.resolve(self.settings())
        ensure_families_supported(self._is_of_metalk8s, settings)
        return settings, names

    def _is_of_metalk8s(self, version: str) -> bool:
        return self.cluster.is_of_metalk8s(version)

    @property
    def for_people(self) -> bool:
        return prints_for_terminal(self.opts)

    def ensure_can_ask(self, remedy: str) -> None:
        """Raise SettingsError with this remedy unless an operator at a terminal can answer.

        A reaction, an orchestration, the master's schedule and a job have no operator, even if
        their process has inherited a terminal.
        """
        obstacle = self.operator.missing()
        if not is_called_by_operator(self.opts):
            obstacle = "no operator has called this function with salt-run"
        if obstacle:
            raise SettingsError(
                f"confirm=True asks on the terminal, and {obstacle}, so nothing was changed",
                hint=f"{remedy}; or give the command a terminal, with kubectl exec --stdin --tty",
            )

    def ask(self, command: str, shown: Sequence[Block]) -> None:
        """Show what the command will do and ask. Raise StoppedError unless the answer is ``yes``.

        The run must not hold the lock yet: an operator may leave the terminal. The time until the
        answer is not part of the run.
        """
        width = min(self.operator.columns, terminal.MAX_WIDTH)
        text = render_with_colors(self.opts, shown, width)
        if self.operator.ask(text, QUESTION) != YES:
            raise StoppedError(
                f"{command} was not confirmed, so nothing was changed",
                hint=f"to perform it, run the same command again and answer {YES}",
            )
        self.progress.restart()

    def render(
        self,
        renderer: Callable[[Result], Sequence[Block] | str],
        data: Result,
        exit_code: bool = True,
    ) -> Result:
        """Return ``data`` for programs, or the rendered text with its exit code for people.

        A renderer returns a document, or the lines of a file as a text that keeps its width.
        """
        if not self.for_people:
            return data
        retcode = int(data.get("retcode", 0)) if exit_code else 0
        content = renderer(data)
        # Also a report that is read back from a file reaches the terminal here.
        content = escape_lines(content) if isinstance(content, str) else content
        shown = build_printable_result(self.opts, "text", content)
        return {"retcode": retcode, **shown} if retcode else shown
