"""Measure the longest gap between writes while an etcd of 1.5 GB gets its second member."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

from bench import lab, limits
from bench.lab import BOOTSTRAP, TIMEOUT_S
from bench.rows import Sample, compare
from tests.lab import writer
from tests.lab.hosts import ENVIRONMENT, ETCDCTL, LAB, PYTHON, on

HERE = Path(__file__).parent
# This fits etcd's default quota of 2 GiB, so the members keep the flags that MetalK8s gives them.
DATABASE_BYTES = 1_500_000_000
ETCD_CREDENTIALS = [
    f"/etc/kubernetes/pki/etcd/{name}"
    for name in ("ca.crt", "healthcheck-client.crt", "healthcheck-client.key")
]
DEFAULT_ELECTION_TIMEOUT_MS = 1000


def measure_round() -> Iterator[Sample]:
    """Add a master while one client writes to etcd, and another through the API proxy."""
    lab.restore()
    election_timeout_s = _read_election_timeout()
    _fill_etcd()
    script = (HERE / "write_etcd.py").read_text()
    command = (PYTHON, "-c", script, lab.ADDRESSES[BOOTSTRAP], "2379", *ETCD_CREDENTIALS)
    with subprocess.Popen(
        [LAB, "exec", BOOTSTRAP, "--", *command],
        env=ENVIRONMENT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as etcd_writer:
        try:
            with writer.writing() as api_writes:
                lab.time_expansion("cp-1")
        finally:
            output, _ = etcd_writer.communicate(timeout=60)
    if etcd_writer.returncode:
        raise RuntimeError(f"the etcd writer failed with exit code {etcd_writer.returncode}")
    summary = json.loads(output)
    print(f"    {summary['writes']} writes; the longest gap began after {summary['gap_at']:.0f} s")
    yield compare(limits.WRITE_GAP, summary["gap"], election_timeout_s)
    yield Sample("longest gap between writes to the API, in seconds", api_writes.longest_pause)


def _read_election_timeout() -> float:
    """Return the seconds after which the running etcd replaces a silent leader."""
    command_line = on(BOOTSTRAP, "pgrep", "--list-full", "--exact", "etcd").stdout
    option = re.search(r"--election-timeout[= ](\d+)", command_line)
    return (int(option[1]) if option else DEFAULT_ELECTION_TIMEOUT_MS) / 1000


def _fill_etcd() -> None:
    script = (HERE / "fill_etcd.sh").read_text()
    command = ("bash", "-c", script, "fill", str(DATABASE_BYTES), *ETCDCTL.split())
    size = int(on(BOOTSTRAP, *command, timeout=TIMEOUT_S).stdout)
    # Keep pending disk writes out of the measurement.
    on(BOOTSTRAP, "sync", "--file-system", "/var/lib/etcd", timeout=TIMEOUT_S)
    print(f"    filled etcd to {size / 1e9:.2f} GB", flush=True)
