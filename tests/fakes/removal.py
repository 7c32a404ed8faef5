"""A minimal stand-in for ``Removal``, with only what its etcd steps use."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.hosts.verdict import Identity
from metalk8s_expand.platform.clock import Clock, run_task


def _allow_change() -> None:
    """Stand in for a lock check that passes."""


def removal_of(etcd: Any, name: str, admit: Callable[[], None] = _allow_change) -> Any:
    """Return a removal of the member with this name. ``admit`` replaces the lock check."""

    def find_member(members: Sequence[Member]) -> Member | None:
        return next((member for member in members if member.name == name), None)

    run = SimpleNamespace(
        cluster=SimpleNamespace(opts={"cachedir": "/nonexistent"}),
        earlier_jobs=(),
        clock=getattr(etcd, "clock", Clock()),
        lock=SimpleNamespace(check=admit),
        take_etcd_snapshot=lambda settings: None,
    )
    return SimpleNamespace(
        run=run,
        name=name,
        batch=SimpleNamespace(settings=None, snapshot=None, departing_member_ids=set()),
        inventory=SimpleNamespace(node=None, verdict=SimpleNamespace(identity=Identity.THIS_NODE)),
        record_departure=nullcontext,
        can_be_called_off=False,
        connect_to_etcd=lambda: etcd,
        find_member=find_member,
    )


def run_step(step: Callable[[Any], Any], removal: Any) -> str:
    """Run a step to its end, and return its summary."""
    return run_task(step(removal), removal.run.clock)
