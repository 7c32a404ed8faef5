"""What a removal is asked to do: its nodes, its options, and the command that repeats them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace

from metalk8s_expand.cluster.config.settings import Settings, with_max_parallel
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.workloads.loss_rules import Consent, Loss
from metalk8s_expand.deployments.interface.departure import Outcome
from metalk8s_expand.platform.messages import Command, build_command
from metalk8s_expand.runs.options import (
    DRAIN_TIMEOUT_S,
    RunOptions,
    collect_arguments,
    option,
    parse_losses,
    parse_timeout,
)

# Every suggested command repeats the names, and all the nodes are cordoned at once.
MAX_NODES = 500
# Above this, the advice for one node names only that node. Otherwise the report would have all the
# names once for each node that fails.
MAX_REPEATED_NAMES = 10


def _parse_max_parallel(_name: str, value: object) -> int:
    return with_max_parallel(Settings(), value).max_parallel


@dataclass(frozen=True)
class LossFlags:
    """The flags that each accept one kind of loss, whoever suffers it. See ``Loss.flags``."""

    delete_emptydir_data: bool = False
    delete_bare_pods: bool = False
    delete_local_volumes: bool = False
    # The Volumes of MetalK8s's storage operator.
    volumes: bool = False


@dataclass(frozen=True)
class RemovalOptions(RunOptions):
    """The options of ``remove_node``."""

    # The operator confirms that the host is permanently off, so it is neither drained nor reset.
    force: bool = False
    allowed: LossFlags = field(default_factory=LossFlags)
    accept_loss: str | None = option(None, parse_losses)
    drain_timeout_s: float = option(DRAIN_TIMEOUT_S, parse_timeout)
    # Overrides the pillar's ``max_parallel`` for this call.
    max_parallel: int | None = option(None, _parse_max_parallel)

    @property
    def consent(self) -> Consent:
        flags = [name for name, is_set in asdict(self.allowed).items() if is_set]
        return Consent(self.accept_loss, frozenset(flags))

    def build_command(self, node: str, **overrides: object) -> Command:
        """Return the command that removes ``node`` with these options, apart from ``wait_s``."""
        arguments = collect_arguments(self, **{"wait_s": 0, **overrides})
        # Only a replacement has this option.
        arguments.pop("probe", None)
        return build_command("remove_node", node, **arguments)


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
    # The only node that ``build_command`` names, if any.
    advised_node: str | None = None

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
    def names_new_node(self) -> bool:
        """Whether the old node has gone, so that its name may stand for the new one."""
        return self.is_cleanup_only and self.reuses_name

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

    def narrow_advice(self, name: str) -> RemovalRequest:
        """Return the same request, with the commands to suggest in the error of one node."""
        return replace(self, advised_node=name) if len(self.names) > MAX_REPEATED_NAMES else self

    def build_command(self, **overrides: object) -> Command:
        """Return the command that repeats this request. ``overrides`` add or replace arguments."""
        if self.replacement:
            return self.replacement.build_command(**overrides)
        return self.options.build_command(self.advised_node or ",".join(self.names), **overrides)
