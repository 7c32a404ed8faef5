"""A removal as its steps see it, without a lock."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.clients.kubernetes.objects import Kube
from metalk8s_expand.domain.node.drain_rules import Allowed
from metalk8s_expand.domain.quorum import Member
from metalk8s_expand.domain.removal_plan import RemovalOptions
from metalk8s_expand.removal import steps


def nothing() -> None:
    """Permit the change."""


def removal_of(etcd: Any, name: str, admit: Callable[[], None] = nothing) -> Any:
    """Return the removal of the member of this name; ``admit`` is called before each change."""

    def own(members: Sequence[Member]) -> Member | None:
        return next((member for member in members if member.name == name), None)

    run = SimpleNamespace(
        clock=getattr(etcd, "clock", Clock()),
        lock=SimpleNamespace(check=admit),
        save_etcd=lambda settings: None,
    )
    return SimpleNamespace(
        run=run, name=name, notes=[], settings=None, etcd=lambda: etcd, member=own
    )


def drained(
    kube: Kube,
    node: str,
    clock: Clock,
    timeout: float,
    allowed: Allowed | None = None,
    admit: Callable[[], None] = nothing,
    tell: Callable[[str], None] = lambda what: None,
    tick: Callable[[], None] = nothing,
) -> tuple[str, list[str]]:
    """Drain a Node; return the result of the step and the notes."""
    run = SimpleNamespace(
        cluster=SimpleNamespace(kube=kube),
        clock=clock,
        lock=SimpleNamespace(check=admit),
        ensure_not_stopped=tick,
    )
    options = RemovalOptions(allowed=allowed or Allowed(), drain_timeout_s=timeout)
    removal: Any = SimpleNamespace(
        name=node, notes=[], options=options, run=run, show_wait=lambda step, what: tell(what)
    )
    return steps.drain(removal), removal.notes
