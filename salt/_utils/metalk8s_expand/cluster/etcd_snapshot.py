"""Take a snapshot of this cluster's etcd, if the declaration enables snapshots."""

from __future__ import annotations

from typing import Any

from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.etcd.snapshots import backup
from metalk8s_expand.etcd.snapshots.backup import ProgressCallback


def take_etcd_snapshot(
    world: ClusterContext,
    declared: Settings,
    run: str,
    clock: Clock,
    tell: ProgressCallback = lambda node, step, what: None,
) -> dict[str, Any] | None:
    """Return a verified snapshot of the cluster's etcd, as data for the report.

    Returns None when the declaration disables snapshots, or there is no etcd yet. Raises what
    ``take`` raises.
    """
    etcd = world.access().etcd if declared.etcd_snapshot.enabled else None
    return backup.take_snapshot(etcd, declared.etcd_snapshot, run, clock, tell) if etcd else None
