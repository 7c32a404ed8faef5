"""The arguments of a replacement, and the command that repeats them."""

from __future__ import annotations

from dataclasses import dataclass

from metalk8s_expand.operations.removal.options import RemovalOptions
from metalk8s_expand.platform.messages import Command, build_command
from metalk8s_expand.runs.options import collect_arguments


@dataclass(frozen=True)
class ReplacementOptions(RemovalOptions):
    """The options of ``replace_node``."""

    # See ``ExpandOptions``.
    probe: bool | None = None


@dataclass(frozen=True)
class ReplacementRequest:
    """The names of the old and the new node, which may be the same, and the options."""

    old: str
    new: str
    options: ReplacementOptions

    @property
    def keeps_name(self) -> bool:
        return self.old == self.new

    def build_command(self, **overrides: object) -> Command:
        """Return the command for this replacement. ``overrides`` add or replace arguments."""
        new = None if self.keeps_name else self.new
        arguments = collect_arguments(self.options, **overrides)
        return build_command("replace_node", self.old, new=new, **arguments)

    @property
    def preview_command(self) -> Command:
        return self.build_command(dry_run=True, confirm=False, wait_s=0)
