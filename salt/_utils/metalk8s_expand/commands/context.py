"""The dependencies of a runner command: the master's options, the cluster, the clock and output."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.config.sources import read_raw_declaration
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.commands.boundary import is_called_by_operator, prints_for_terminal
from metalk8s_expand.deployments.resolver import ensure_deployable
from metalk8s_expand.operations.expansion.request import ExpandRequest
from metalk8s_expand.platform.clock import Clock, TickingClock
from metalk8s_expand.platform.console import terminal
from metalk8s_expand.platform.console.salt_output import build_printable_result, render_with_colors
from metalk8s_expand.platform.console.terminal import OperatorTerminal
from metalk8s_expand.platform.console.text import Block
from metalk8s_expand.platform.errors import SettingsError, StoppedError
from metalk8s_expand.platform.messages import Hint, Text
from metalk8s_expand.platform.salt.event_bus import EventBus
from metalk8s_expand.platform.sanitize import escape_lines
from metalk8s_expand.runs.output.progress import Progress

# What a runner function returns to Salt. The keys depend on the command.
Result = dict[str, Any]
Data = TypeVar("Data", bound=Mapping[str, Any])
CONFIRMATION_PROMPT = "Do you want to perform these actions? Only 'yes' is accepted: "
YES = "yes"


@dataclass(frozen=True)
class CommandContext:
    # The Salt master's configuration.
    opts: Mapping[str, Any]
    clock: Clock
    # Reports progress on stderr.
    progress: Progress
    # The master's event bus.
    bus: EventBus
    cluster: ClusterContext
    # The terminal on which ``confirm=True`` prompts.
    operator: OperatorTerminal = field(default_factory=OperatorTerminal)

    @classmethod
    def from_opts(cls, opts: Mapping[str, Any]) -> CommandContext:
        progress = Progress(opts, Clock())
        return cls(
            opts,
            TickingClock(Clock(), progress.tick),
            progress,
            EventBus(opts),
            ClusterContext.from_opts(opts),
        )

    def declaration(self) -> Settings:
        """Parse the pillar without any request to the API, and so without the cluster's values."""
        return self.read_raw_declaration()[0]

    def read_raw_declaration(self) -> tuple[Settings, dict[str, Any]]:
        """Return the parsed ``metalk8s_expand`` pillar, and each node's unparsed entry by name."""
        return read_raw_declaration(self.opts)

    def settings(self) -> Settings:
        """Parse the ``metalk8s_expand`` pillar, and fill in omitted values from the cluster.

        Raises SettingsError if the pillar is invalid or contradicts the cluster.
        """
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

    def ensure_can_prompt(self, hint: Text) -> None:
        """Raise SettingsError with this hint unless an operator can be prompted on a terminal.

        Reactors, orchestrations, scheduled calls and jobs have no operator, even if their process
        has inherited a terminal.
        """
        obstacle = self.operator.find_prompt_blocker()
        if not is_called_by_operator(self.opts):
            obstacle = "this function was not called directly with salt-run"
        if obstacle:
            raise SettingsError(
                f"confirm=True asks on the terminal, and {obstacle}, so nothing was changed",
                code="no-terminal",
                hint=Hint(
                    hint, "; or give the command a terminal, as with ssh -t or kubectl exec -it"
                ),
            )

    def confirm_plan(self, command: str, plan: Sequence[Block]) -> None:
        """Show the plan on the terminal, and raise StoppedError unless the operator types "yes".

        Call this before acquiring the lock, because the operator may walk away. The
        time spent at the prompt does not count toward the command's reported duration.
        """
        width = min(self.operator.columns, terminal.MAX_WIDTH)
        text = render_with_colors(self.opts, plan, width)
        if self.operator.ask(text, CONFIRMATION_PROMPT) != YES:
            raise StoppedError(
                f"{command} was not confirmed, so nothing was changed",
                code="not-confirmed",
                hint=f"to perform it, run the same command again and answer {YES}",
            )
        self.progress.restart()

    def render(
        self,
        renderer: Callable[[Data], Sequence[Block] | str],
        data: Data,
        exit_code: bool = True,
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
            # This may be a report read back from a file, so it cannot be trusted.
            content = escape_lines(content)
        printable = build_printable_result(self.opts, "text", content)
        return {"retcode": retcode, **printable} if retcode else printable
