"""Measure the CPU time, memory and API traffic of commands on a cluster of thousands of nodes.

Unlike wall-clock time, these hardly depend on machine load. The API server and etcd are real and
listen on loopback. Hosts, kubelets, minions and deployments are simulated.

The environment variable ``NODES`` sets the cluster size. NODES=200 gives a short run, but its
per-node results are not meaningful, because a run's journal (the ConfigMap that records its
progress) keeps growing during the first hundred steps.
"""

from __future__ import annotations

import os
import statistics
from collections.abc import Iterator

from bench.cluster import run_api_server
from bench.rows import ComparisonRow, LimitRow, MeasurementRow, Row
from bench.simulated_nodes import SimulatedNodes, simulate_nodes
from metalk8s_expand.runs.locking.rules import DURATION_S, SAFE_DURATION_FRACTION

DEFAULT_NODE_COUNT = 5000
ROUNDS = 3
MAX_MEMORY_MB = 300
# The cost per added node in the large cluster, divided by that in the small one.
MAX_COST_RATIO = 1.3
MAX_REPORT_MB = 2
MAX_RESUME_S = 30
# The small cluster has a tenth of the large one's nodes.
SMALL_CLUSTER_DIVISOR = 10
# In both clusters, the measured expansion adds the last fifth of the nodes.
ADDED_NODES_DIVISOR = 5
# The number of nodes in the expansion that is killed.
KILLED_RUN_NODES = 10
# The numbers of nodes in the two removals, which the cluster must be large enough for.
SMALL_REMOVAL = 10
LARGE_REMOVAL = 100
# Far less than one list of all Nodes.
MAX_READ_PER_REMOVED_NODE_KB = 300
MAX_PROXY_COUNT = 1000


def run_benchmarks(count: int = 0) -> Iterator[Row]:
    """Compare the cost per added node in a small and a large cluster, then measure other commands.

    ``count`` is the size of the large cluster. It defaults to the environment variable ``NODES``.
    """
    count = count or int(os.environ.get("NODES") or DEFAULT_NODE_COUNT)
    with (
        run_api_server() as cluster,
        simulate_nodes(cluster, count + KILLED_RUN_NODES) as simulator,
    ):
        small = count // SMALL_CLUSTER_DIVISOR
        large = count
        small_added = small // ADDED_NODES_DIVISOR
        large_added = large // ADDED_NODES_DIVISOR
        small_cost = simulator.measure_expansion(small - small_added, small)
        large_cost = simulator.measure_expansion(large - large_added, large)
        small_orchestration_ms, large_orchestration_ms = simulator.compare_orchestrations(
            small, large
        )
        label = f"per node, adding {large_added} to {large - large_added}"
        baseline_title = f"per node, adding {small_added} to {small - small_added}"
        for title, unit, ours, baseline in (
            ("CPU", "ms", large_cost.cpu_ms, small_cost.cpu_ms),
            ("requests", "", large_cost.requests, small_cost.requests),
            ("read from the API", "kB", large_cost.read_kb, small_cost.read_kb),
            ("stored by etcd", "kB", large_cost.stored_kb, small_cost.stored_kb),
            ("CPU of an empty orchestration", "ms", large_orchestration_ms, small_orchestration_ms),
        ):
            yield ComparisonRow(
                f"{label}: {title}", ours, baseline_title, baseline, MAX_COST_RATIO, unit=unit
            )
        for title, size in (
            ("JSON report", large_cost.json_report_mb),
            ("HTML report", large_cost.html_report_mb),
        ):
            yield ComparisonRow(
                f"{title} of {large_added} added nodes",
                size,
                "allowed",
                MAX_REPORT_MB,
                1,
                unit="MB",
            )
        resume_s = simulator.measure_resume(count, count + KILLED_RUN_NODES)
        yield ComparisonRow(
            "time until a killed and restarted run deploys a node",
            resume_s,
            "allowed",
            MAX_RESUME_S,
            1,
        )
        simulator.create_pods()
        yield from _measure_commands(simulator, count)
        yield from _measure_idle_expansion(simulator, count)
        yield from _measure_removals(simulator)
    yield from _measure_proxy_update(min(count, MAX_PROXY_COUNT))


def _measure_proxy_update(count: int) -> Iterator[Row]:
    """Count the API proxies that one run leaves stale, in a separate cluster of MetalK8s nodes."""
    with run_api_server() as cluster, simulate_nodes(cluster, count) as simulator:
        cpu_s, costs = simulator.measure_proxy_update(count)
    stale = count - costs["reloaded_proxies"]
    yield LimitRow(f"API proxies left stale among {count} nodes", stale, 0, "")
    yield MeasurementRow(f"update of {count} API proxies: Salt jobs", costs["reload_jobs"], "")
    yield MeasurementRow(f"update of {count} API proxies, and status: CPU", cpu_s)


def _measure_commands(simulator: SimulatedNodes, count: int) -> Iterator[Row]:
    """Measure the CPU seconds and peak memory (MB) of ``plan``, ``status`` and ``health``.

    The baseline for CPU time is ``kubectl get nodes``, which runs once in every round.
    """
    names = ("plan", "status", "health")
    baseline: list[float] = []
    ours: dict[str, list[float]] = {name: [] for name in names}
    memory = dict.fromkeys(names, 0.0)
    for _ in range(ROUNDS):
        baseline.append(simulator.measure_kubectl("get", "nodes", "-o", "json"))
        for name in names:
            cpu, costs = simulator.measure_command(name)
            ours[name].append(cpu)
            memory[name] = max(memory[name], costs["memory_mb"])
    kubectl_cpu_s = statistics.median(baseline)
    for name in names:
        cpu_s = statistics.median(ours[name])
        yield ComparisonRow(
            f"{name} of {count} Nodes: CPU", cpu_s, "kubectl get nodes -o json", kubectl_cpu_s, 1
        )
    for name in names:
        yield ComparisonRow(
            f"{name} of {count} Nodes: memory", memory[name], "allowed", MAX_MEMORY_MB, 1, unit="MB"
        )


def _measure_idle_expansion(simulator: SimulatedNodes, count: int) -> Iterator[Row]:
    """Measure ``expand`` on a cluster whose nodes are all deployed already.

    Yield its CPU seconds and peak memory, and then the longest gap between lock renewals when
    unhealthy nodes slow down its planning.
    """
    _, costs = simulator.measure_command("expand")
    yield MeasurementRow(f"expand of {count} deployed Nodes: CPU", costs["cpu_s"])
    yield MeasurementRow(f"expand of {count} deployed Nodes: memory", costs["memory_mb"], "MB")
    yield ComparisonRow(
        "longest gap between lock renewals, with two unhealthy nodes",
        simulator.measure_renewal_gap(),
        "the gap at which a run loses the lock",
        DURATION_S * SAFE_DURATION_FRACTION,
        0.5,
    )


def _measure_removals(simulator: SimulatedNodes) -> Iterator[Row]:
    """Compare the cost per node of a small and a large removal.

    Reading the cluster is a fixed cost that favors the large one, so the last rows leave it out.
    """
    small = simulator.measure_removal(SMALL_REMOVAL)
    large = simulator.measure_removal(LARGE_REMOVAL)
    for title, unit, ours, baseline in (
        ("CPU", "ms", large["cpu_s"] * 1000, small["cpu_s"] * 1000),
        ("requests", "", large["requests"], small["requests"]),
        ("read from the API", "kB", large["response_bytes"] / 1000, small["response_bytes"] / 1000),
    ):
        yield ComparisonRow(
            f"per node, removing {LARGE_REMOVAL}: {title}",
            ours / LARGE_REMOVAL,
            f"per node, removing {SMALL_REMOVAL}",
            baseline / SMALL_REMOVAL,
            MAX_COST_RATIO,
            unit=unit,
        )
    further_nodes = LARGE_REMOVAL - SMALL_REMOVAL
    cpu_ms = (large["cpu_s"] - small["cpu_s"]) * 1000 / further_nodes
    read_kb = (large["response_bytes"] - small["response_bytes"]) / 1000 / further_nodes
    yield MeasurementRow("each further removed node: CPU", cpu_ms, "ms")
    yield LimitRow(
        "each further removed node: read from the API", read_kb, MAX_READ_PER_REMOVED_NODE_KB, "kB"
    )
