"""Time the maintenance window for two masters and four workers, against the manual procedure.

Meanwhile, a client on each node connects through its API proxy, and watches the controllers.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from bench import lab, limits, minion_logs
from bench.lab import BOOTSTRAP, MASTERS, NODES
from bench.rows import Sample, compare
from tests.lab import disruption

HOSTS = (BOOTSTRAP, *NODES)
REMOVED_MASTER = "cp-2"
# The pause between two connections through each API proxy. Their TLS handshakes take CPU time away
# from the run. A restart of a proxy lasts about ten seconds.
CONNECTION_PAUSE_S = 0.5
# The time of a removal is in no ratio, so it can be observed more closely.
REMOVAL_PAUSE_S = 0.1


def measure_round() -> Iterator[Sample]:
    lab.restore()
    prepare_s, _ = lab.time_runner("metalk8s_expand.prepare", ",".join(NODES))
    yield Sample("prepare of six hosts, in seconds", prepare_s)

    with disruption.observe(HOSTS, CONNECTION_PAUSE_S) as joining:
        expand_s, report = lab.time_expansion()
    yield Sample("expand of six prepared nodes, in seconds", expand_s)
    yield Sample("verify steps of its two masters, in seconds", _sum_verification(report))
    stalls = [line for host in HOSTS for line in minion_logs.find_stalls(minion_logs.read(host))]
    yield Sample(limits.STALLS, len(stalls), "; ".join(stalls))

    remaining = [host for host in HOSTS if host != REMOVED_MASTER]
    with disruption.observe(remaining, REMOVAL_PAUSE_S) as leaving:
        lab.time_runner("metalk8s_expand.remove_node", REMOVED_MASTER)
    yield from _count_disruptions(joining, leaving)

    lab.restore()
    # Observe here too, so that both sides of the comparison have the same overhead.
    with disruption.observe(HOSTS, CONNECTION_PAUSE_S) as manual:
        by_hand_s = lab.time_deployment_by_hand(NODES)
    yield Sample("deploy_node by hand for six nodes, in seconds", by_hand_s)
    yield Sample("restarts of controller managers and schedulers, by hand", len(manual.restarts))
    yield compare(limits.WINDOW, expand_s, by_hand_s)


def _sum_verification(report: Any) -> float:
    steps = [step for node in report["nodes"] if node["name"] in MASTERS for step in node["steps"]]
    return sum(step["elapsed"] for step in steps if step["name"] == "verify")


def _count_disruptions(*runs: disruption.Disruption) -> Iterator[Sample]:
    failures = [failure for run in runs for failure in run.failed_connections]
    restarts = [restart for run in runs for restart in run.restarts]
    for line in (*failures[:5], *restarts):
        print(f"    {line}", flush=True)
    attempts = len(failures) + sum(run.successful_connections for run in runs)
    yield Sample(limits.FAILED_CONNECTIONS, len(failures), f"of {attempts}")
    yield Sample(limits.RESTARTS, len(restarts))
