"""Test the large-cluster benchmark with a fake fleet."""

from __future__ import annotations

import ipaddress
import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import mock

from bench import fleet
from bench.command import Observer
from bench.nodes import build_pillar, build_status_report
from bench.population import Growth
from bench.rows import Row
from metalk8s_expand.config import settings
from metalk8s_expand.nodes.node_addresses import get_internal_ip, list_internal_ips


class FakeFleet:
    """A fleet whose commands cost the same as kubectl, and whose growth costs ``times`` as much."""

    def __init__(self, times: float) -> None:
        self.times = times
        self.grown: list[tuple[int, int]] = []

    def grow(self, existing: int, total: int) -> Growth:
        self.grown.append((existing, total))
        factor = self.times if len(self.grown) > 1 else 1.0
        return Growth(factor, factor, factor, factor, factor, report_mb=2.0, page_mb=2.0)

    def resume(self, existing: int, total: int) -> float:
        return 30.0

    def silence(self) -> float:
        return 27.0

    def run_pods(self) -> None:
        pass

    def kubectl(self, *arguments: str) -> float:
        return 2.0

    def command(self, function: str) -> tuple[float, dict[str, Any]]:
        return 2.0, {"memory": 300.0, "cpu": 1.0}


def measure_rows(patches: ExitStack, fake_fleet: FakeFleet) -> dict[str, Row]:
    """Return the rows of this fleet with 5,000 Nodes, by title."""

    @contextmanager
    def provide_fleet(*_: object) -> Iterator[FakeFleet]:
        yield fake_fleet

    patches.enter_context(mock.patch.object(fleet, "running", provide_fleet))
    patches.enter_context(mock.patch.object(fleet, "populated", provide_fleet))
    return {line.what: line for line in fleet.rows(5000) if isinstance(line, Row)}


def test_rows_have_the_expected_limits(patches: ExitStack) -> None:
    fake_fleet = FakeFleet(1.3)
    rows = measure_rows(patches, fake_fleet)
    assert fake_fleet.grown == [(400, 500), (4000, 5000)]
    assert [row.limit for row in rows.values()] == [1.3] * 5 + [1] * 9 + [0.5]
    assert all(row.ok for row in rows.values())


def test_growing_cost_of_each_node_misses_the_limit(patches: ExitStack) -> None:
    rows = measure_rows(patches, FakeFleet(1.4))
    assert sum(not row.ok for row in rows.values()) == 5


def test_every_connection_to_node_stays_on_loopback() -> None:
    for node in settings.parse(build_pillar(5000)).nodes.values():
        request = json.loads(build_status_report(node).body or b"")
        assert ipaddress.ip_address(node.ssh.host).is_loopback
        assert get_internal_ip(request) == node.ssh.host
        assert node.address in list_internal_ips(request)


def test_silence_lasts_from_confirmation_to_next_response() -> None:
    observer = Observer()
    assert observer.silence == 0
    observer.renewals += [(1.0, 1.5), (13.0, 14.0), (20.0, 20.1)]
    assert observer.silence == 13.0
