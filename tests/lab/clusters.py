"""Create, save and restore the clusters of the lab tests.

All of them use the same lab, so only one can run at a time, even after an interrupted test run.
"""

from __future__ import annotations

import hashlib
import json
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property

import pytest

from tests.chaos.paths import fingerprint
from tests.lab import recorder
from tests.lab.hosts import ENVIRONMENT, LAB, lab
from tests.lab.reboot import rebooting

# A saved snapshot is valid while these directories and variables are unchanged.
SOURCES = ("salt", "lab", "packaging")
VARIABLES = ("SALT_VERSION", "LAB_INSTALL", "LAB_FAMILY", "KUBERNETES_BINARIES")


@dataclass(frozen=True, eq=False)
class Cluster:
    """A kind of cluster. Its methods expect ``settings`` to be in ``ENVIRONMENT``."""

    name: str
    blank_hosts: int
    # The environment variables for ./lab/lab.
    settings: Mapping[str, str] = field(default_factory=lambda: {"LAB_TREE": "own"})

    def create(self) -> None:
        self.destroy()
        lab("up", "--nodes", str(self.blank_hosts), timeout=3600)

    def destroy(self) -> None:
        lab("destroy")

    def save(self, name: str) -> None:
        with rebooting():
            lab("snapshot", self._prefix + name)
        recorder.resume()

    def restore(self, name: str) -> None:
        with rebooting():
            lab("rollback", self._prefix + name)
        recorder.resume()

    def list_snapshots(self) -> set[str]:
        """Return the names of the saved snapshots that are still valid."""
        status = subprocess.check_output([LAB, "status", "--json"], env=ENVIRONMENT, timeout=60)
        names = json.loads(status)["snapshots"]
        return {name.removeprefix(self._prefix) for name in names if name.startswith(self._prefix)}

    @cached_property
    def _prefix(self) -> str:
        inputs = [fingerprint(SOURCES), *map(ENVIRONMENT.get, VARIABLES)]
        # The lab accepts no dots in the name of a snapshot.
        name = self.name.replace(".", "_")
        return f"{name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:8]}-"


class RecordedCluster(Cluster):
    """A cluster whose events are recorded from the start."""

    def create(self) -> None:
        super().create()
        recorder.start()


STANDALONE = RecordedCluster("standalone", blank_hosts=7)


def runs_on(*clusters: object) -> pytest.MarkDecorator:
    """Mark a test that runs on each of these clusters, instead of on ``STANDALONE``."""
    return pytest.mark.clusters(*clusters)
