"""Baseline: add four nodes with a shell script over parallel SSH.

The script uses no Salt and runs no safety checks, so its time is a lower bound for ``expand``.
"""

from __future__ import annotations

from bench.expansion.cluster import SCRIPT_DIRECTORY, verify
from bench.expansion.lab import BOOTSTRAP, NODES, Run, measure_run, run_on
from bench.expansion.salt import HOSTS

TIMEOUT_S = 900


def expand() -> Run:
    """Run ssh-script.sh on the bootstrap node, and return the time that adding the nodes took."""
    arguments = [node.argument for node in NODES]
    with measure_run(*HOSTS) as run:
        run_on(
            BOOTSTRAP, "bash", f"{SCRIPT_DIRECTORY}/ssh-script.sh", *arguments, timeout=TIMEOUT_S
        )
    verify([node.name for node in NODES])
    return run
