"""Compute plans in a separate, warm process: ``python -m bench.planning KUBECONFIG PILLAR``.

A separate process makes its peak memory a measure of planning alone. For each line on standard
input, it computes a plan and prints a line of JSON.
"""

from __future__ import annotations

import json
import resource
import sys
import time
from pathlib import Path

import salt.config

from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config import settings
from metalk8s_expand.expansion import planner
from tests.fakes.minions import FakeMinions, live_minions


class MeasuredCluster(ClusterContext):
    """A cluster whose minions respond instantly, so that only API work is measured."""

    def minions(self) -> FakeMinions:  # type: ignore[override]
        """Return minions that need no master."""
        return live_minions()


def main(kubeconfig: str, pillar: str) -> None:
    """Compute plans until standard input ends."""
    opts = salt.config.master_config(None)
    cluster = MeasuredCluster(opts, Kube.from_kubeconfig(kubeconfig))
    # The first request imports the API client, which must not count.
    cluster.kube.get_text("/readyz")
    text = Path(pillar).read_bytes()
    for _ in sys.stdin:
        declared = json.loads(text)
        started = time.perf_counter()
        plan = planner.compute_plan(cluster, settings.parse(declared), None, Clock())
        plan_data = plan.as_dict()
        seconds = time.perf_counter() - started
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        result = {
            "seconds": seconds,
            "peak": peak,
            "due": len(plan.nodes),
            "unchanged": len(plan_data["unchanged"]),
        }
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
