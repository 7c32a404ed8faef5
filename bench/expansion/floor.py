"""Measure the lower bound: the four-node expansion as a shell script over parallel SSH."""

from __future__ import annotations

from bench.expansion.cluster import DIRECTORY, verify
from bench.expansion.lab import BOOTSTRAP, NODES, Run, measure_run, on
from bench.expansion.salt import HOSTS

TIMEOUT_S = 900


def expand() -> Run:
    """Run the script on the bootstrap node for all four nodes."""
    arguments = [node.argument for node in NODES]
    with measure_run(*HOSTS) as run:
        on(BOOTSTRAP, "bash", f"{DIRECTORY}/floor.sh", *arguments, timeout=TIMEOUT_S)
    verify([node.name for node in NODES])
    return run
