"""Count the Salt jobs for one more worker, with ``expand`` and with MetalK8s's ``deploy_node``.

The jobs on a worker that is not involved are those that grow with the cluster.
"""

from __future__ import annotations

from collections.abc import Iterator

from bench import lab, limits, minion_logs
from bench.rows import Sample

BYSTANDER, ADDED, ADDED_BY_HAND = "worker-1", "worker-2", "worker-3"


def measure_round() -> Iterator[Sample]:
    lab.restore()
    lab.time_expansion(BYSTANDER)

    before = minion_logs.count_jobs(BYSTANDER)
    # While a route is missing, the Pod test asks a few other nodes, however many there are.
    lab.time_runner("metalk8s_expand.expand", ADDED, "probe=False")
    between = minion_logs.count_jobs(BYSTANDER)
    yield Sample(limits.BYSTANDER_JOBS, between - before)
    yield Sample("jobs on the new worker", minion_logs.count_jobs(ADDED))

    lab.time_deployment_by_hand([ADDED_BY_HAND])
    after = minion_logs.count_jobs(BYSTANDER)
    yield Sample("jobs on each other worker, by hand", after - between)
    yield Sample("jobs on the new worker, by hand", minion_logs.count_jobs(ADDED_BY_HAND))
