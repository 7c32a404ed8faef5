"""The software that each MetalK8s release ships.

The lab takes its versions from this table. ``tests/unit/lab/test_shipped.py`` compares it with the
test environments, the manual and the releases that the extension knows.

The sources are ``buildchain/buildchain/versions.py`` and ``images/salt-master/Dockerfile`` at
MetalK8s's tags.
"""

from __future__ import annotations

from typing import NamedTuple


class Row(NamedTuple):
    """Consecutive patch releases of MetalK8s that ship the same software."""

    first: str
    last: str
    salt: str
    # The Python and the Kubernetes client of the Salt master. None stands for a Git commit.
    python: str
    client: str | None
    kubernetes: str
    etcd: str
    containerd: str
    calico: str


SHIPPED = (
    Row("128.0.0", "128.0.3",  "3002.9",  "3.6",  None,   "1.28.12", "3.5.14", "1.6.35", "3.28.1"),
    Row("129.0.0", "129.0.2",  "3002.9",  "3.6",  "12.0", "1.29.8",  "3.5.15", "1.6.36", "3.29.0"),
    Row("130.0.0", "130.0.4",  "3002.9",  "3.6",  "30.1", "1.30.11", "3.5.21", "1.6.38", "3.29.3"),
    Row("131.0.0", "131.0.11", "3002.9",  "3.6",  "30.1", "1.31.10", "3.5.21", "1.6.38", "3.29.3"),
    Row("132.0.0", "132.0.3",  "3002.9",  "3.6",  "30.1", "1.32.7",  "3.5.21", "1.6.38", "3.29.3"),
    Row("133.0.0", "133.0.19", "3002.9",  "3.6",  "30.1", "1.33.7",  "3.5.26", "2.2.2",  "3.31.4"),
    Row("134.0.0", "134.0.2",  "3006.27", "3.11", "33.1", "1.34.7",  "3.6.11", "2.2.5",  "3.32.0"),
    Row("134.0.3", "134.0.3",  "3006.27", "3.11", "33.1", "1.34.7",  "3.6.11", "2.4.2",  "3.32.0"),
    Row("134.0.4", "134.0.6",  "3006.30", "3.11", "33.1", "1.34.7",  "3.6.11", "2.4.2",  "3.32.0"),
    Row("134.0.7", "134.0.7",  "3006.31", "3.11", "33.1", "1.34.7",  "3.6.11", "2.4.2",  "3.32.0"),
)  # fmt: skip
BY_FIRST_RELEASE = {row.first: row for row in SHIPPED}
