"""Take and verify an etcd snapshot as ``expand`` does, and print its report as JSON.

This script runs in the Salt master's container, with the extension's library on ``PYTHONPATH``:

    python3 take_snapshot.py URL DIRECTORY CA CERT KEY
"""

from __future__ import annotations

import json
import sys

from metalk8s_expand.cluster.etcd.client import Credentials, Etcd
from metalk8s_expand.cluster.etcd.snapshots import backup as snapshots_backup
from metalk8s_expand.cluster.etcd.snapshots.snapshot_policy import SnapshotSettings
from metalk8s_expand.platform.clock import Clock


def main(url: str, directory: str, ca: str, cert: str, key: str) -> None:
    etcd = Etcd([url], Credentials(ca, cert, key))
    settings = SnapshotSettings(directory=directory)
    print(json.dumps(snapshots_backup.take_snapshot(etcd, settings, "1", Clock())))


if __name__ == "__main__":
    main(*sys.argv[1:])
