"""What a reboot is asked to do: its nodes, its options, and the command that repeats them."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial

from metalk8s_expand.cluster.config.arguments import (
    NODES,
    Selection,
    match_names,
    parse_count,
    reject_arguments,
)
from metalk8s_expand.cluster.config.settings import MAX_PARALLEL_LIMIT, Settings
from metalk8s_expand.platform.errors import InvalidField
from metalk8s_expand.platform.messages import Command, build_command
from metalk8s_expand.platform.parsing.reader import suggest
from metalk8s_expand.runs.options import (
    DRAIN_TIMEOUT_S,
    RunOptions,
    collect_arguments,
    option,
    parse_losses,
    parse_timeout,
)
from metalk8s_expand.runs.plans import SHORT_DIGEST_LENGTH, compute_digest

# The journal has a record for each node until the command succeeds.
MAX_NODES = 500
# The flags that change what happens to a host.
MODES = ("if_needed", "power_off")


def _parse_sls(name: str, value: object) -> object:
    if not isinstance(value, str) or not re.fullmatch(r"[\w-]+(\.[\w-]+)*", value, re.ASCII):
        hint = "write its name as state.sls takes it, such as os.patch for os/patch.sls"
        reject_arguments([InvalidField(name, value, "is not the name of one state", hint)])
    return value


@dataclass(frozen=True)
class RebootOptions(RunOptions):
    sls: str | None = option(None, _parse_sls)
    accept_loss: str | None = option(None, parse_losses)
    drain_timeout_s: float = option(DRAIN_TIMEOUT_S, parse_timeout)
    max_parallel: int = option(1, partial(parse_count, maximum=MAX_PARALLEL_LIMIT))
    if_needed: bool = False
    window_s: float | None = option(None, parse_timeout)
    power_off: bool = False

    @property
    def modes(self) -> tuple[str, ...]:
        return tuple(mode for mode in MODES if getattr(self, mode))


@dataclass(frozen=True)
class RebootRequest:
    selection: Selection
    options: RebootOptions

    @property
    def key(self) -> str:
        """Tells a repetition from a new request. Consent and timeouts may change in between."""
        selection = [sorted(self.selection.nodes or ()), sorted(self.selection.profiles or ())]
        modes = dict.fromkeys(self.options.modes, True)
        terms = {"nodes": selection, "sls": self.options.sls, **modes}
        return compute_digest(terms)[:SHORT_DIGEST_LENGTH]

    @property
    def preview_command(self) -> Command:
        return self.build_command(dry_run=True, confirm=False)

    def is_named(self, name: str) -> bool:
        return name in (self.selection.nodes or ())

    def build_command(self, **overrides: object) -> Command:
        arguments = self.selection.arguments() | collect_arguments(self.options, **overrides)
        names = [arguments.pop(NODES)] if NODES in arguments else []
        return build_command("reboot_node", *names, **arguments)

    def build_rest(self, names: Sequence[str], **overrides: object) -> Command:
        rest = RebootRequest(Selection(tuple(names)), self.options)
        return rest.build_command(confirm=False, **overrides)

    def resolve(self, settings: Settings, existing: Collection[str]) -> list[str]:
        """Names and globs select among the ``existing`` Nodes, and profiles among declared ones."""
        patterns = self.selection.nodes
        problems = [
            InvalidField(NODES, each, "matches no Node", suggest(each, existing))
            for each in patterns or ()
            if each not in existing and not match_names([each], existing)
        ]
        names = sorted(match_names(patterns, existing))
        if (declared := Selection(None, self.selection.profiles).resolve(settings)) is not None:
            names = sorted(set(names).intersection(declared))
        if not (names or problems):
            problems.append(InvalidField(NODES, str(self.selection), "matches no Node"))
        if len(names) > MAX_NODES:
            hint = f"split them into runs of at most {MAX_NODES} nodes"
            problems.append(InvalidField(NODES, len(names), "selects too many nodes", hint))
        reject_arguments(problems)
        return names
