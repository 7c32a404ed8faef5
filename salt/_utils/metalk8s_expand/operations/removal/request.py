"""What a removal is asked to do."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.removal.options import RemovalOptions
from metalk8s_expand.platform.hints import Command

# Every suggested command repeats the names, and all the nodes are cordoned at once.
MAX_NODES = 500


@dataclass(frozen=True)
class Replacement:
    """What the removal of one node must know about the node that replaces it."""

    # The name of the new node.
    name: str
    # Returns the command that repeats the replacement. Keyword arguments override its options.
    build_command: Callable[..., Command]
    # How to reach the old host, which the declaration may no longer describe. None contacts none.
    contact: NodeSpec | None = None
    # A node to count as if it had already joined. Such a plan must not be executed.
    arriving: NodeSpec | None = None
    # Whether only the cleanup is left. Whatever now has the old name or address is not touched.
    is_old_node_gone: bool = False


@dataclass(frozen=True)
class RemovalRequest:
    """The nodes to remove, and the options that apply to all of them."""

    names: tuple[str, ...]
    options: RemovalOptions = field(default_factory=RemovalOptions)
    replacement: Replacement | None = None

    @property
    def single(self) -> str | None:
        """The name, if there is only one."""
        return self.names[0] if len(self.names) == 1 else None

    @property
    def arriving(self) -> NodeSpec | None:
        return self.replacement.arriving if self.replacement else None

    @property
    def is_cleanup_only(self) -> bool:
        return self.replacement is not None and self.replacement.is_old_node_gone

    @property
    def reuses_name(self) -> bool:
        """Whether a new node takes the name, which then no longer leads to the old host."""
        return self.replacement is not None and self.replacement.name in self.names

    def build_command(self, **overrides: object) -> Command:
        """Return the command that repeats this request. ``overrides`` add or replace arguments."""
        if self.replacement:
            return self.replacement.build_command(**overrides)
        return self.options.build_command(",".join(self.names), **overrides)
