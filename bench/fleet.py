"""Measure whether the cost per added node grows with the cluster, and commands on 5,000 Nodes.

The API server and etcd are real and listen on loopback. Hosts, kubelets, minions and deployments
are simulated. The times are CPU times, because the runner shares the machine with those servers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from bench import limits
from bench.api_server import run_api_server
from bench.rows import Sample, compare
from bench.simulated_nodes import SimulatedNodes, simulate_nodes

# A run's journal keeps growing during its first hundred steps, so a smaller cluster would have a
# lower cost per node for that reason alone.
SMALL_CLUSTER = 500
LARGE_CLUSTER = 5000
# In both clusters, the measured expansion adds the last fifth of the nodes.
ADDED_NODES_DIVISOR = 5
# Noise only ever adds CPU time, so the fastest of these calls counts.
CALLS_PER_COMMAND = 5
COMMANDS = (
    ("plan", limits.PLAN_CPU, limits.PLAN_MEMORY),
    ("status", limits.STATUS_CPU, limits.STATUS_MEMORY),
    ("health", limits.HEALTH_CPU, limits.HEALTH_MEMORY),
)


def measure_round() -> Iterator[Sample]:
    with run_api_server() as cluster, simulate_nodes(cluster, LARGE_CLUSTER) as simulator:
        yield from _measure_growth(simulator)
        simulator.create_pods()
        yield from _measure_commands(simulator)


def _measure_growth(simulator: SimulatedNodes) -> Iterator[Sample]:
    small, large = (
        simulator.measure_expansion(total - total // ADDED_NODES_DIVISOR, total)
        for total in (SMALL_CLUSTER, LARGE_CLUSTER)
    )
    yield compare(limits.CPU_GROWTH, large.cpu_ms, small.cpu_ms, "ms")
    yield compare(limits.REQUEST_GROWTH, large.requests, small.requests, "requests")
    yield compare(limits.READ_GROWTH, large.read_kb, small.read_kb, "kB")
    yield compare(limits.STORAGE_GROWTH, large.stored_kb, small.stored_kb, "kB")
    # The simulated deployments leave out this cost, which depends on the size of the pillar.
    small_ms, large_ms = simulator.compare_orchestrations(SMALL_CLUSTER, LARGE_CLUSTER)
    yield compare(limits.ORCHESTRATION_GROWTH, large_ms, small_ms, "ms")


def _measure_commands(simulator: SimulatedNodes) -> Iterator[Sample]:
    baselines = []
    calls = defaultdict(list)
    for _ in range(CALLS_PER_COMMAND):
        for function, *_guards in COMMANDS:
            baselines.append(simulator.measure_node_list())
            calls[function].append(simulator.measure_command(function))
    for function, cpu_guard, memory_guard in COMMANDS:
        yield compare(cpu_guard, min(cpu_s for cpu_s, _ in calls[function]), min(baselines))
        yield Sample(memory_guard, max(costs["memory_mb"] for _, costs in calls[function]))
