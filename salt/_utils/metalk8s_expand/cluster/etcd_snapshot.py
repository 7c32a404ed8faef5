"""Take a snapshot of this cluster's etcd, if snapshots are enabled in the pillar."""

from __future__ import annotations

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.snapshots import backup
from metalk8s_expand.cluster.etcd.snapshots.backup import SnapshotProgress, SnapshotReport
from metalk8s_expand.platform.clock import Clock


def take_etcd_snapshot(
    cluster: ClusterContext,
    settings: Settings,
    run_id: str,
    clock: Clock,
    progress: SnapshotProgress = backup.ignore_progress,
) -> SnapshotReport | None:
    """Save and verify a snapshot of the cluster's etcd, and return its ``SnapshotReport``.

    ``run_id`` becomes part of the file name. Return None if snapshots are disabled, or if there is
    no etcd endpoint because no Node with the etcd role has reported an address. See
    ``backup.take_snapshot`` for the errors.
    """
    if not settings.etcd_snapshot.enabled:
        return None
    etcd = cluster.connect_etcd()
    if etcd is None:
        return None
    return backup.take_snapshot(etcd, settings.etcd_snapshot, run_id, clock, progress)
