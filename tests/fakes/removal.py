"""A removal as its etcd steps see it, without a lock."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.etcd.members import Member


def nothing() -> None:
    """Permit the change."""


def removal_of(etcd: Any, name: str, admit: Callable[[], None] = nothing) -> Any:
    """Return the removal of the member of this name; ``admit`` is called before each change."""

    def own(members: Sequence[Member]) -> Member | None:
        return next((member for member in members if member.name == name), None)

    run = SimpleNamespace(
        cluster=SimpleNamespace(opts={"cachedir": "/nonexistent"}),
        earlier_jobs=(),
        clock=getattr(etcd, "clock", Clock()),
        lock=SimpleNamespace(check=admit),
        save_etcd=lambda settings: None,
    )
    return SimpleNamespace(
        run=run,
        name=name,
        notes=[],
        settings=None,
        snapshot=None,
        inventory=SimpleNamespace(is_identified=True),
        etcd=lambda: etcd,
        member=own,
    )
