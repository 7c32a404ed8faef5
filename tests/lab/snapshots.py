"""Give each lab test the cluster that it needs, whichever tests ran before it.

A *snapshot* is a named state of a lab, with a function that builds it from its parent. A test names
its snapshot with ``keeps`` or ``changes``. Saving and restoring disks reboots every host, so a test
continues on the running lab if the previous one has passed and left the right state. If a snapshot
cannot be built, only the tests that need it fail.

A fixture that uses the lab must have function scope, because a restore would undo its work.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import pytest

from tests.lab.clusters import Cluster


@dataclass(frozen=True)
class Snapshot:
    """A state of a lab. ``build`` takes the cluster from the parent's state to this one."""

    name: str
    parent: Snapshot | None
    build: Callable[[Cluster], object]

    @property
    def lineage(self) -> tuple[Snapshot, ...]:
        """Its ancestors from the oldest, and itself."""
        return (*self.parent.lineage, self) if self.parent else (self,)


# A bootstrap node and blank hosts.
new_cluster = Snapshot("new_cluster", None, lambda cluster: cluster.create())


def snapshot(parent: Snapshot) -> Callable[[Callable[[Cluster], object]], Snapshot]:
    """Turn a function into the snapshot that it builds from ``parent``."""

    def define(build: Callable[[Cluster], object]) -> Snapshot:
        module = build.__module__.rpartition(".")[2].removeprefix("test_")
        return Snapshot(f"{module}-{build.__name__}", parent, build)

    return define


def keeps(start: Snapshot) -> pytest.MarkDecorator:
    """Mark a test that starts from a snapshot, and has undone its changes when it passes."""
    return pytest.mark.snapshot(start=start, end=start)


def changes(start: Snapshot, into: Snapshot | None = None) -> pytest.MarkDecorator:
    """Mark a test that starts from a snapshot, and leaves another state.

    If it does the work of a child snapshot, ``into`` saves building that one.
    """
    assert into is None or into.parent is start
    return pytest.mark.snapshot(start=start, end=into)


@dataclass(frozen=True)
class Usage:
    """The state that a test needs, and the one that it leaves if that has a name."""

    cluster: Cluster
    start: Snapshot
    end: Snapshot | None

    @property
    def sort_key(self) -> tuple[str, list[str], int]:
        """Order tests so that few of them need a restore.

        A snapshot's tests come before those of its children: first the one that creates it, then
        those that keep it, and then the others.
        """
        path = [step.name for step in (self.end or self.start).lineage]
        rank = {self.start: 1, None: 2}.get(self.end, 0)
        return self.cluster.name, path, rank


class SharedLab:
    """The one lab of a test run, and what is known about its state."""

    def __init__(self, is_kept: bool) -> None:
        """With ``is_kept``, use the snapshots of earlier runs, and leave ours for later ones."""
        self._is_kept = is_kept
        self._cluster: Cluster | None = None
        self._current: Snapshot | None = None
        self._saved: set[str] = set()
        self._unbuildable: set[Snapshot] = set()
        self._has_failed = False
        # A state that did not survive one reboot is built again instead of being saved again.
        self._unsavable: set[Snapshot] = set()

    def set_up(self, usage: Usage, later: Sequence[Usage]) -> None:
        """Bring the lab to the state that a test needs. ``later`` describes the remaining tests."""
        cluster = usage.cluster
        if cluster != self._cluster:
            self._cluster, self._current = cluster, None
            self._saved = cluster.list_snapshots() if self._is_kept else set()
            self._unbuildable = set()
            self._unsavable = set()
            self._has_failed = False
        needed = [other.start for other in later if other.cluster == cluster]
        self._reach(usage.start, needed)
        # After one failure, more are likely, and each would have to build this state again.
        if self._is_kept or (self._has_failed and needed):
            self._save()
        self._save_if_needed_again(usage.end, needed)
        self._current = usage.end

    def record_failure(self) -> None:
        """Note that a test has failed, and may have left anything behind."""
        self._current = None
        self._has_failed = True

    def close(self) -> None:
        if self._cluster and not self._is_kept:
            self._cluster.destroy()

    def _reach(self, target: Snapshot, needed: Sequence[Snapshot]) -> None:
        if target is self._current:
            return
        if target.name in self._saved:
            # If this fails, the next test must not try the same.
            self._saved.remove(target.name)
            self._unsavable.add(target)
            self._cluster.restore(target.name)
            self._unsavable.remove(target)
            self._saved.add(target.name)
            self._current = target
            return
        if target in self._unbuildable:
            pytest.fail(f"an earlier test could not build {target.name}", pytrace=False)
        if target.parent:
            self._reach(target.parent, needed)
            self._save_if_needed_again(target, needed)
        else:
            # Creating a cluster destroys the lab with its snapshots.
            self._saved.clear()
        self._current = None
        try:
            target.build(self._cluster)
        except Exception:
            self._unbuildable.add(target)
            raise
        self._current = target

    def _save_if_needed_again(self, successor: Snapshot | None, needed: Sequence[Snapshot]) -> None:
        """Save the current state if a later test derives from it, but not from its successor."""
        lineages = [start.lineage for start in needed]
        if any(self._current in lineage and successor not in lineage for lineage in lineages):
            self._save()

    def _save(self) -> None:
        if self._current.name not in self._saved and self._current not in self._unsavable:
            self._unsavable.add(self._current)
            self._cluster.save(self._current.name)
            self._unsavable.remove(self._current)
            self._saved.add(self._current.name)
