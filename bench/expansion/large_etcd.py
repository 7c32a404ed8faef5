"""Time a snapshot, and the addition of a member, on a real etcd with a 1.5 GB database."""

from __future__ import annotations

import json
import subprocess
import time

from bench.expansion import cluster, salt
from bench.expansion.cluster import ETCD_CREDENTIALS, ETCDCTL, HERE
from bench.expansion.lab import (
    BOOTSTRAP,
    BOOTSTRAP_ADDRESS,
    ENVIRONMENT,
    LAB,
    Run,
    measure_run,
    run_on,
)
from tests.lab.hosts import EXEC

# This fits etcd's default quota of 2 GiB, so the members keep the flags that MetalK8s gives them.
DATABASE_BYTES = 1_500_000_000
# The host and the master's container both see this directory.
SNAPSHOTS = "/var/cache/salt/bench-snapshots"
LIBRARY = "/etc/salt/metalk8s-expand/salt/_utils"
TIMEOUT_S = 900


def prepare() -> None:
    """Roll the lab back to a single bootstrap node, and fill its etcd with 1.5 GB of random data.

    Do nothing if the lab is already in that state.
    """
    if _is_prepared():
        return
    cluster.restore()
    started = time.perf_counter()
    script = (HERE / "fill.sh").read_text()
    command = ("bash", "-c", script, "fill", str(DATABASE_BYTES), *ETCDCTL)
    size = int(run_on(BOOTSTRAP, *command, timeout=TIMEOUT_S))
    _flush_disk()
    elapsed = time.perf_counter() - started
    print(f"   filled etcd to {size / 1e9:.2f} GB in {elapsed:.0f} s", flush=True)


def take_snapshot() -> Run:
    """Time the extension saving and verifying a snapshot, in the Salt master's container."""
    script = (HERE / "take_snapshot.py").read_text()
    python = ("env", f"PYTHONPATH={LIBRARY}", "/opt/salt/bin/python3", "-B", "-c", script)
    return _measure_snapshot(
        *EXEC, *python, f"https://{BOOTSTRAP_ADDRESS}:2379", SNAPSHOTS, *ETCD_CREDENTIALS
    )


def take_snapshot_with_etcdctl() -> Run:
    """Time the baseline, ``etcdctl snapshot save``, writing to the same file system."""
    return _measure_snapshot(*ETCDCTL, "snapshot", "save", f"{SNAPSHOTS}/etcdctl.db")


def add_member() -> tuple[Run, float]:
    """Add a control-plane node, and with it a second etcd member, while two clients write.

    Return the run's measurements and the longest gap, in seconds, between direct writes to etcd.
    The run's own ``write_gap_s`` is that of the other client, which writes through the API proxy
    and the API server.
    """
    script = (HERE / "write_etcd.py").read_text()
    command = ("python3", "-c", script, BOOTSTRAP_ADDRESS, "2379", *ETCD_CREDENTIALS)
    with subprocess.Popen(
        [LAB, "exec", BOOTSTRAP, "--", *command],
        env=ENVIRONMENT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as writer:
        try:
            run, _ = salt.expand("cp-1", measure_downtime=True)
        finally:
            output, _ = writer.communicate(timeout=60)
    if writer.returncode:
        raise RuntimeError(f"the etcd writer failed with exit code {writer.returncode}")
    summary = json.loads(output)
    print(
        f"   {summary['writes']} etcd writes; the longest gap began {summary['gap_at']:.0f} s"
        " after the start",
        flush=True,
    )
    return run, summary["gap"]


def _is_prepared() -> bool:
    """Return whether the bootstrap node is the only Node, and its etcd is already filled."""
    try:
        nodes = run_on(BOOTSTRAP, "kubectl", "get", "nodes", "--output=name").split()
        [endpoint] = json.loads(
            run_on(BOOTSTRAP, *ETCDCTL, "endpoint", "status", "--write-out=json")
        )
    except (RuntimeError, subprocess.TimeoutExpired):
        return False
    return nodes == [f"node/{BOOTSTRAP}"] and endpoint["Status"]["dbSize"] >= DATABASE_BYTES


def _measure_snapshot(*command: str) -> Run:
    # An interrupted run may have left a snapshot, which would be reused instead of taken.
    """Time a snapshot command on the bootstrap node, check the file's size, and delete it."""
    _delete_snapshots()
    run_on(BOOTSTRAP, "mkdir", "--mode=0700", SNAPSHOTS)
    with measure_run(BOOTSTRAP) as run:
        run_on(BOOTSTRAP, *command, timeout=TIMEOUT_S)
    size = int(run_on(BOOTSTRAP, "find", SNAPSHOTS, "-type", "f", "-printf", "%s"))
    _delete_snapshots()
    if size < DATABASE_BYTES:
        raise RuntimeError(f"the snapshot has only {size} bytes")
    return run


def _delete_snapshots() -> None:
    run_on(BOOTSTRAP, "rm", "-rf", SNAPSHOTS)
    _flush_disk()


def _flush_disk() -> None:
    """Keep pending disk writes out of the next measurement."""
    run_on(BOOTSTRAP, "sync", "--file-system", "/var/lib/etcd", timeout=TIMEOUT_S)
