"""The options of a removal, and the command that repeats them."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field

from metalk8s_expand.cluster.config.settings import Settings, with_max_parallel
from metalk8s_expand.cluster.workloads.loss_rules import Consent
from metalk8s_expand.platform.messages import Command, build_command
from metalk8s_expand.runs.options import (
    DRAIN_TIMEOUT_S,
    RunOptions,
    collect_arguments,
    option,
    parse_losses,
    parse_timeout,
)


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
        """Return the command that removes ``node`` with these options, apart from ``wait_s``.

        ``overrides`` add or replace arguments.
        """
        arguments = collect_arguments(self, **{"wait_s": 0, **overrides})
        # Only a replacement has this option.
        arguments.pop("probe", None)
        return build_command("remove_node", node, **arguments)
