"""Measure what a cluster of thousands of Nodes costs: CPU seconds, requests and bytes.

Unlike wall time, these hardly depend on machine load. The API server and etcd are real and
listen on loopback. ``NODES`` is the number of Nodes: NODES=200 makes a short run, but its per-node
rows are not meaningful, because a run's journal still grows during its first hundred steps.
"""

from __future__ import annotations

import os
import statistics
from collections.abc import Iterator

from bench.cluster import running
from bench.population import Fleet, populated
from bench.rows import Figure, Line, Row
from metalk8s_expand.runs.lock_rules import DURATION_S, SAFE_DURATION_FRACTION

NODES = 5000
ROUNDS = 3
MAX_MB = 300
MAX_GROWTH = 1.3
MAX_REPORT_MB = 2
MAX_RESUMED_S = 30
# The smaller cluster has a tenth of the Nodes. An expansion adds a fifth of each.
TENTH = 10
FIFTH = 5
# The number of nodes in the expansion that is killed.
KILLED_RUN_NODES = 10


def rows(count: int = 0) -> Iterator[Line]:
    """Measure expansions of a small and a large cluster, then commands on the large one."""
    count = count or int(os.environ.get("NODES") or NODES)
    with running() as cluster, populated(cluster, count + KILLED_RUN_NODES) as fleet:
        small = count // TENTH
        large = count
        few = fleet.grow(small - small // FIFTH, small)
        many = fleet.grow(large - large // FIFTH, large)
        few_orchestration_ms, many_orchestration_ms = fleet.compare_orchestrations(small, large)
        label = f"each of {large // FIFTH} nodes added to {large - large // FIFTH}"
        peer = f"each of {small // FIFTH} added to {small - small // FIFTH}"
        for title, unit, ours, theirs in (
            ("CPU", "ms", many.cpu_ms, few.cpu_ms),
            ("requests", "", many.requests, few.requests),
            ("read from the API", "kB", many.read_kb, few.read_kb),
            ("stored by etcd", "kB", many.stored_kb, few.stored_kb),
            ("CPU of an empty orchestration", "ms", many_orchestration_ms, few_orchestration_ms),
        ):
            yield Row(f"{label}: {title}", ours, peer, theirs, MAX_GROWTH, unit=unit)
        for title, size in (("report", many.report_mb), ("page", many.page_mb)):
            yield Row(
                f"{title} of {large // FIFTH} added nodes",
                size,
                "allowed",
                MAX_REPORT_MB,
                1,
                unit="MB",
            )
        resume_s = fleet.resume(count, count + KILLED_RUN_NODES)
        yield Row("killed and resumed: until the next node", resume_s, "allowed", MAX_RESUMED_S, 1)
        fleet.run_pods()
        yield from _measure_commands(fleet, count)
        yield from _measure_idle_expansion(fleet, count)


def _measure_commands(fleet: Fleet, count: int) -> Iterator[Line]:
    """Compare the read-only commands with kubectl, alternating between them."""
    names = ("plan", "status", "health")
    peer: list[float] = []
    ours: dict[str, list[float]] = {name: [] for name in names}
    memory = dict.fromkeys(names, 0.0)
    for _ in range(ROUNDS):
        peer.append(fleet.kubectl("get", "nodes", "-o", "json"))
        for name in names:
            cpu, costs = fleet.command(name)
            ours[name].append(cpu)
            memory[name] = max(memory[name], costs["memory"])
    kubectl = statistics.median(peer)
    for name in names:
        cpu_s = statistics.median(ours[name])
        yield Row(f"{name} of {count} Nodes: CPU", cpu_s, "kubectl get nodes -o json", kubectl, 1)
    for name in names:
        yield Row(f"{name} of {count} Nodes: memory", memory[name], "allowed", MAX_MB, 1, unit="MB")


def _measure_idle_expansion(fleet: Fleet, count: int) -> Iterator[Line]:
    """Measure an expansion that has nothing to deploy."""
    _, costs = fleet.command("expand")
    yield Figure(f"expand of {count} deployed Nodes: CPU", costs["cpu"])
    yield Figure(f"expand of {count} deployed Nodes: memory", costs["memory"], "MB")
    yield Row(
        "a silent minion, a late kubelet: longest time without renewal",
        fleet.silence(),
        "the run has lost the lock",
        DURATION_S * SAFE_DURATION_FRACTION,
        0.5,
    )
