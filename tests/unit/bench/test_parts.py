"""Test what the parts of the benchmark compute, with fixed measurements instead of a cluster."""

from __future__ import annotations

import ipaddress
import json
from contextlib import ExitStack, nullcontext
from itertools import cycle

import mock
import pytest

from bench import fleet, lab, limits, minion_logs, plan, write_etcd
from bench.nodes import build_pillar, build_status_report
from bench.simulated_nodes import ExpansionCost, SimulatedNodes
from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip, list_internal_ips

BOOTSTRAP_MEMBER = {"name": "bootstrap"}


def test_plan_and_its_baseline_take_turns(patches: ExitStack) -> None:
    functions: list[str] = []

    def read_clock() -> float:
        return 3 * functions.count(plan.PLAN) + 2 * functions.count(plan.BASELINE)

    patches.enter_context(mock.patch.object(plan, "on", lambda *argv: functions.append(argv[-1])))
    patches.enter_context(mock.patch.object(plan, "time", perf_counter=read_clock))

    [sample] = plan.measure_round()

    assert functions[:4] == [plan.PLAN, plan.BASELINE, plan.BASELINE, plan.PLAN]
    assert (sample.subject, sample.value) == (limits.PLAN, 1.5)


def test_profile_has_phases_and_steps_in_order_without_states() -> None:
    def span(name: str, offset: float, elapsed: float) -> dict[str, object]:
        return {"name": name, "started": 1000 + offset, "elapsed": elapsed}

    report = {
        "started": 1000,
        "elapsed": 25,
        "phases": [span("planning", 0, 2), span("final_checks", 22, 3)],
        "nodes": [{"name": "w-1", "steps": [span("deploy: Sync", 2, 1), span("deploy", 2, 20)]}],
    }

    _, *lines = lab.format_profile(27, report).splitlines()

    assert [" ".join(line.split()) for line in lines] == [
        "0.0 2.0 planning",
        "2.0 20.0 w-1 deploy",
        "22.0 3.0 final_checks",
        "2.0 before and after the run",
    ]


@pytest.mark.parametrize(
    ("ready", "members", "problem"),
    [
        ("True", [BOOTSTRAP_MEMBER, {"name": "cp-1"}], None),
        ("Unknown", [BOOTSTRAP_MEMBER, {"name": "cp-1"}], "not Ready: cp-1"),
        ("True", [BOOTSTRAP_MEMBER], "these members"),
        ("True", [BOOTSTRAP_MEMBER, {"name": "cp-1", "isLearner": True}], "these members"),
        ("True", [BOOTSTRAP_MEMBER, {"name": "cp-1"}, {"isLearner": True}], "these members"),
    ],
)
def test_run_counts_only_if_its_nodes_have_joined(
    ready: str, members: list[object], problem: str | None
) -> None:
    status = {"conditions": [{"type": "Ready", "status": ready}]}
    nodes = {"items": [{"metadata": {"name": "cp-1"}, "status": status}]}
    with (
        mock.patch.multiple(lab, get=lambda _: nodes, members=lambda: members, on=mock.DEFAULT),
        pytest.raises(RuntimeError, match=problem) if problem else nullcontext(),
    ):
        lab.verify(["cp-1"])


@pytest.mark.parametrize(
    ("writes", "gap", "gap_at"),
    [
        pytest.param([101, 102, 108, 109], 6, 2, id="writes resume"),
        pytest.param([101, 102], 8, 2, id="writes never resume"),
        pytest.param([], 10, 0, id="no write succeeds"),
    ],
)
def test_longest_gap_between_etcd_writes(writes: list[float], gap: float, gap_at: float) -> None:
    summary = write_etcd.summarize(100, writes, 110)
    assert summary == {"writes": len(writes), "gap": gap, "gap_at": gap_at}


def test_only_a_long_silence_within_a_job_is_a_stall() -> None:
    records = [
        ("10:00:00", 1, "Minion is ready to receive requests!"),
        ("10:02:00", 1, "User root Executing command state.sls with jid 1"),
        ("10:02:00", 2, "Starting a new job 1 with PID 2"),
        ("10:02:58", 2, "Running state [slow]"),
        ("10:03:58", 2, "Returning information for job: 1"),
        ("10:09:00", 2, "Starting a new job 2 with PID 2"),
    ]
    log = "".join(
        f"2027-01-08 {time},000 [salt.minion :1][INFO    ][{process}] {message}\n"
        for time, process, message in records
    )

    assert minion_logs.find_stalls(log) == ["2027-01-08 10:02:58 Running state [slow]"]


def test_fleet_divides_the_costs_of_the_large_cluster_by_their_baselines() -> None:
    simulator = mock.create_autospec(SimulatedNodes, instance=True)
    simulator.measure_expansion.side_effect = [ExpansionCost(1, 1, 1, 1), ExpansionCost(2, 3, 4, 5)]
    simulator.compare_orchestrations.return_value = (1, 6)
    # The lowest CPU time and the highest peak memory come from different calls.
    simulator.measure_node_list.side_effect = cycle([30, 20])
    simulator.measure_command.side_effect = cycle([(9, {"memory_mb": 100}), (5, {"memory_mb": 90})])

    with mock.patch.multiple(
        fleet, run_api_server=nullcontext, simulate_nodes=lambda *_: nullcontext(simulator)
    ):
        values = [sample.value for sample in fleet.measure_round()]

    assert simulator.measure_expansion.mock_calls == [mock.call(400, 500), mock.call(4000, 5000)]
    assert values == [2, 3, 4, 5, 6, *[0.25, 100] * 3]


@pytest.mark.heavy
def test_every_connection_to_node_stays_on_loopback() -> None:
    for node in settings.parse(build_pillar(fleet.LARGE_CLUSTER)).nodes.values():
        request = json.loads(build_status_report(node).body or b"")
        assert ipaddress.ip_address(node.ssh.host).is_loopback
        assert get_internal_ip(request) == node.ssh.host
        assert node.address in list_internal_ips(request)
