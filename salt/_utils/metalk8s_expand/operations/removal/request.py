"""What a removal is asked to do."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.workloads.loss_rules import Loss
from metalk8s_expand.deployments.interface.departure import Outcome
from metalk8s_expand.operations.removal.options import RemovalOptions
from metalk8s_expand.platform.messages import Command

# Every suggested command repeats the names, and all the nodes are cordoned at once.
MAX_NODES = 500


@dataclass(frozen=True)
class Replacement:
    """What the removal of one node must know about the node that replaces it."""

    new: NodeSpec
    # Returns the command that repeats the replacement. Keyword arguments override its options.
    build_command: Callable[..., Command]
    # How to reach the old host, which the declaration may no longer describe. None contacts none.
    contact: NodeSpec | None = None
    # Whether to count the new node as if it had already joined. The steps must not rely on that.
    joins_first: bool = False
    # Whether it really has. The old node is then only dismantled while the new one works.
    has_joined: bool = False
    # Whether the new node is deployed on the old one's host.
    keeps_host: bool = False
    # Whether only the cleanup is left. Whatever now has the old name or address is not touched.
    is_old_node_gone: bool = False
    # What the old node gives the cluster, and the new one does not.
    losses: tuple[Loss, ...] = ()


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
        return self.replacement.new if self.replacement and self.replacement.joins_first else None

    @property
    def is_cleanup_only(self) -> bool:
        return self.replacement is not None and self.replacement.is_old_node_gone

    @property
    def reuses_name(self) -> bool:
        """Whether a new node takes the name, which then no longer leads to the old host."""
        return self.replacement is not None and self.replacement.new.name in self.names

    @property
    def outcome(self) -> Outcome:
        if not self.replacement or not self.reuses_name:
            return Outcome.REMOVED
        return Outcome.SAME_HOST if self.replacement.keeps_host else Outcome.NEW_HOST

    def without_arrival(self) -> RemovalRequest:
        """Return the request for the steps, which count only the nodes that really work."""
        if not self.replacement or not self.replacement.joins_first:
            return self
        return replace(
            self, replacement=replace(self.replacement, joins_first=False, has_joined=True)
        )

    def build_command(self, **overrides: object) -> Command:
        """Return the command that repeats this request. ``overrides`` add or replace arguments."""
        if self.replacement:
            return self.replacement.build_command(**overrides)
        return self.options.build_command(",".join(self.names), **overrides)
