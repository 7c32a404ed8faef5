"""Take a snapshot of this cluster's etcd, if snapshots are enabled in the pillar."""

from __future__ import annotations

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import snapshots
from metalk8s_expand.cluster.etcd.snapshots import SnapshotProgress, SnapshotReport
from metalk8s_expand.platform.clock import Clock


def take_etcd_snapshot(
    cluster: ClusterContext,
    settings: Settings,
    run_id: str,
    clock: Clock,
    progress: SnapshotProgress = snapshots.ignore_progress,
) -> SnapshotReport | None:
    """Return None if snapshots are disabled, or no etcd Node has reported an address."""
    etcd = cluster.connect_etcd() if settings.etcd_snapshot.enabled else None
    if etcd is None:
        return None
    return snapshots.take_snapshot(etcd, settings.etcd_snapshot, run_id, clock, progress)
