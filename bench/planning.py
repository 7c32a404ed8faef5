"""Time expansion plans in a child process: ``python -m bench.planning KUBECONFIG PILLAR_JSON``.

The process does nothing else, so its peak memory is that of planning. The API server is real and
the minions are fakes. For each line on standard input, it computes a plan and prints one line of
JSON: the elapsed seconds, the peak memory in MB, and how many nodes would change or not.
"""

from __future__ import annotations

import json
import resource
import sys
import time
from pathlib import Path

import salt.config

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.snapshot import read_snapshot
from metalk8s_expand.operations.expansion.planning import planner
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.kubernetes.client import Kube
from tests.fakes.minions import FakeMinions, live_minions


class FakeMinionsContext(ClusterContext):
    """A cluster context whose fake minions respond instantly, so only API work is measured."""

    def minions(self, resends: bool = True) -> FakeMinions:  # type: ignore[override]
        """Return a fake Salt client for which every minion responds."""
        return live_minions()


def main(kubeconfig: str, pillar: str) -> None:
    """Compute plans until standard input ends."""
    opts = salt.config.master_config(None)
    cluster = FakeMinionsContext(opts, Kube.from_kubeconfig(kubeconfig))
    # The first request imports the API client, which must not count.
    cluster.kube.get_text("/readyz")
    text = Path(pillar).read_bytes()
    for _ in sys.stdin:
        declared = json.loads(text)
        started = time.perf_counter()
        plan = planner.compute_plan(
            cluster, read_snapshot(cluster), settings.parse(declared), None, Clock()
        )
        plan_data = plan.as_dict()
        seconds = time.perf_counter() - started
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        result = {
            "seconds": seconds,
            "peak_memory_mb": peak,
            "to_change": len(plan.nodes),
            "unchanged": len(plan_data["unchanged"]),
        }
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
