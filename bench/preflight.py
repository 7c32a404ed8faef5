"""Time the preflight's collection of host facts, compared with ``check_ssh`` on the same hosts.

The difference is the cost of collecting all facts, rather than only checking for Python. SSH is
real, but one local sshd simulates all hosts.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from bench.rows import ComparisonRow, time_alternately
from bench.sshd import SimulatedHosts, simulate_hosts
from metalk8s_expand.cluster.config.check_names import CheckName
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.nodes.roles import PROFILES
from metalk8s_expand.cluster.nodes.spec import NodeSpec, SshSpec
from metalk8s_expand.operations.preflight.checks.context import ClusterFacts, Endpoint
from metalk8s_expand.operations.preflight.hosts import gather_facts_and_check_hosts
from metalk8s_expand.operations.preflight.ssh import check_ssh
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.ssh.client import SshClient
from metalk8s_expand.platform.ssh.target import Target

HOST_COUNT = 100
PARALLELISM = 32
ROUNDS = 3
DEADLINE_S = 60.0


def run_benchmarks() -> Iterator[ComparisonRow]:
    """Yield the median seconds that the preflight and ``check_ssh`` take for all hosts.

    All hosts are workers, because the disk test for etcd hosts is deliberately slow.
    """
    with simulate_hosts() as hosts:
        targets = hosts.targets(HOST_COUNT)
        ours, baseline = time_alternately(
            ROUNDS, lambda: _run_preflight(hosts, targets), lambda: _check_ssh(targets)
        )
        yield ComparisonRow(
            f"preflight of {HOST_COUNT} hosts", ours, "check_ssh of the same hosts", baseline, 2
        )


def _run_preflight(hosts: SimulatedHosts, targets: Sequence[Target]) -> None:
    """Collect the facts of all targets. Raise ``RuntimeError`` if any is unreachable."""
    worker = PROFILES["worker"]
    nodes = [
        NodeSpec(
            target.name, "1", worker.roles, ssh=SshSpec(target.host), address=target.host, taints=()
        )
        for target in targets
    ]
    # Every cluster has an API server, an artifact store and a master to connect to.
    endpoints = tuple(
        Endpoint(CheckName(check), check, "127.0.0.1", hosts.port)
        for check in ("api", "artifacts", "salt-master")
    )
    settings = Settings(
        {node.name: node for node in nodes}, ssh_timeout=int(DEADLINE_S), ssh_parallel=PARALLELISM
    )
    results = gather_facts_and_check_hosts(
        SshClient(),
        nodes,
        settings,
        ClusterFacts(endpoints=endpoints),
        targets,
        Clock(),
    )
    if len(results.facts) != HOST_COUNT:
        raise RuntimeError(
            f"{len(results.unreachable)} hosts are unreachable:"
            f" {next(iter(results.unreachable.values()))}"
        )


def _check_ssh(targets: Sequence[Target]) -> None:
    results = check_ssh(SshClient(), targets, DEADLINE_S, PARALLELISM)
    failures = [result for result in results.values() if not isinstance(result, dict)]
    if failures:
        raise RuntimeError(f"{len(failures)} hosts failed the check: {failures[0]}")
