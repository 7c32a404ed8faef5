"""Test the limits of the large-cluster benchmark, using fixed measurements."""

from __future__ import annotations

import ipaddress
import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import mock
import pytest

from bench import fleet
from bench.command import ApiCallRecorder, CommandCosts
from bench.nodes import build_pillar, build_status_report
from bench.rows import ComparisonRow
from bench.simulated_nodes import ExpansionCost
from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip, list_internal_ips


class FakeSimulatedNodes:
    """Fixed measurements in place of ``SimulatedNodes``.

    Commands cost the same as kubectl. Each added node costs ``cost_ratio`` times as much in the
    large cluster as in the small one, and likewise for the two removals.
    """

    def __init__(self, cost_ratio: float) -> None:
        self.cost_ratio = cost_ratio
        self.expansions: list[tuple[int, int]] = []

    def measure_expansion(self, existing: int, total: int) -> ExpansionCost:
        self.expansions.append((existing, total))
        factor = self.cost_ratio if len(self.expansions) > 1 else 1.0
        return ExpansionCost(factor, factor, factor, factor, json_report_mb=2.0, html_report_mb=2.0)

    def compare_orchestrations(self, small: int, large: int) -> tuple[float, float]:
        return 1.0, self.cost_ratio

    def measure_resume(self, existing: int, total: int) -> float:
        return 30.0

    def measure_renewal_gap(self) -> float:
        return 27.0

    def measure_removal(self, count: int) -> CommandCosts:
        cost = round(count * self.cost_ratio) if count == fleet.LARGE_REMOVAL else count
        return {"cpu_s": cost, "requests": cost, "response_bytes": cost * 1000}

    def measure_proxy_update(self, count: int) -> tuple[float, CommandCosts]:
        return 1.0, {"reloaded_proxies": count, "reload_jobs": 21}

    def create_pods(self) -> None:
        pass

    def measure_kubectl(self, *arguments: str) -> float:
        return 2.0

    def measure_command(self, function: str) -> tuple[float, CommandCosts]:
        return 2.0, {"memory_mb": 300.0, "cpu_s": 1.0}


def measure_rows(patches: ExitStack, simulator: FakeSimulatedNodes) -> dict[str, ComparisonRow]:
    """Run the benchmark for 5,000 nodes on the fake, and return its comparisons by title."""

    @contextmanager
    def provide_simulator(*_: object) -> Iterator[FakeSimulatedNodes]:
        yield simulator

    patches.enter_context(mock.patch.object(fleet, "run_api_server", provide_simulator))
    patches.enter_context(mock.patch.object(fleet, "simulate_nodes", provide_simulator))
    return {
        line.title: line for line in fleet.run_benchmarks(5000) if isinstance(line, ComparisonRow)
    }


def test_rows_have_the_expected_limits(patches: ExitStack) -> None:
    simulator = FakeSimulatedNodes(1.3)
    rows = measure_rows(patches, simulator)
    assert simulator.expansions == [(400, 500), (4000, 5000)]
    assert [row.limit for row in rows.values()] == [1.3] * 5 + [1] * 9 + [0.5] + [1.3] * 3
    assert all(row.ok for row in rows.values())


def test_growing_cost_of_each_node_misses_the_limit(patches: ExitStack) -> None:
    rows = measure_rows(patches, FakeSimulatedNodes(1.4))
    assert sum(not row.ok for row in rows.values()) == 8


@pytest.mark.heavy
def test_every_connection_to_node_stays_on_loopback() -> None:
    for node in settings.parse(build_pillar(5000)).nodes.values():
        request = json.loads(build_status_report(node).body or b"")
        assert ipaddress.ip_address(node.ssh.host).is_loopback
        assert get_internal_ip(request) == node.ssh.host
        assert node.address in list_internal_ips(request)


def test_renewal_gap_lasts_from_one_request_to_the_next_response() -> None:
    recorder = ApiCallRecorder()
    assert recorder.max_renewal_gap_s == 0
    recorder.renewals += [(1.0, 1.5), (13.0, 14.0), (20.0, 20.1)]
    assert recorder.max_renewal_gap_s == 13.0
