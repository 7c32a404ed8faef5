"""Define the expansion scenarios and their limits, run them, and build the result rows.

Scenarios start from a lab snapshot. Their order is reversed in every other round, so that changes
in machine load affect all of them equally.
"""

from __future__ import annotations

import os
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from bench.expansion import (
    cluster,
    controller_managers,
    kubeadm,
    large_etcd,
    playbook,
    salt,
    ssh_script,
)
from bench.expansion.lab import (
    BOOTSTRAP,
    ENVIRONMENT,
    METALK8S_NODES,
    NODES_BY_NAME,
    Node,
    Run,
    run_lab,
)
from bench.rows import ComparisonRow, LimitRow, MeasurementRow, Row
from tests.lab import disruption
from tests.lab.crashes import find_step

T = TypeVar("T")
ROUNDS = 3
# The CPU seconds of the whole expansion when the limit was set, on a quiet machine with two cores.
EARLIER_CPU_S = 197
MAX_CPU_S = 110
AIM_CPU_S = 80
# The row title for the expansion in MetalK8s's guide: two control-plane nodes and two workers.
FOUR_NODE_TITLE = "adding four unprovisioned hosts"
# The pause between two connections through each API proxy. Their TLS handshakes take CPU time away
# from the run. A restart of a proxy lasts about ten seconds.
CONNECTION_PAUSE_S = 0.5
# The time of a removal is in no ratio, so it can be observed more closely.
REMOVAL_PAUSE_S = 0.1


def _get_seconds(run: Run) -> float:
    return run.seconds


def _get_write_gap(run: Run) -> float:
    return run.write_gap_s


@dataclass(frozen=True)
class Comparison:
    """Defines a result row that compares the medians of one of our scenarios and a baseline."""

    # The title of the row.
    title: str
    # The key of our scenario in ``Results.runs``.
    ours: str
    # The key of the baseline's scenario.
    baseline: str
    # How the row describes the baseline.
    baseline_title: str
    # The highest acceptable ratio, or the lowest if ``is_speedup`` is set.
    limit: float
    # A stricter target. Missing it is reported, but is not a failure.
    aim: float
    # Whether the ratio is baseline / ours instead of ours / baseline.
    is_speedup: bool = False
    # Extracts the value to compare from a run.
    value: Callable[[Run], float] = _get_seconds


@dataclass(frozen=True)
class AbsoluteLimit:
    """Defines a result row with an absolute limit, such as the number of restarts that is allowed.

    The limit applies to the worst round rather than the median, because a disruption of the cluster
    is not measurement noise.
    """

    # The title of the row.
    title: str
    # The key in ``Results.values``.
    key: str
    # The highest acceptable value, in ``unit``.
    limit: float
    # A stricter target. Missing it is reported, but is not a failure.
    aim: float
    unit: str = "s"


# The limits against deploy_node by hand (four hosts), the SSH script and salt-run test.arg catch
# regressions. When they were set, the worst ratios on two cores were 0.83, 2.2 and 1.9.
COMPARISONS = (
    Comparison(FOUR_NODE_TITLE, "expand", "hand", "deploy_node by hand, four times", 0.85, 0.45),
    Comparison(
        "MetalK8s's deployment: two control-plane nodes, four workers",
        "expand on MetalK8s",
        "hand on MetalK8s",
        "deploy_node by hand, six times",
        0.6,
        0.5,
    ),
    Comparison(
        "the same six nodes, all prepared",
        "prepared on MetalK8s",
        "hand on MetalK8s",
        "deploy_node by hand, six times",
        0.22,
        0.2,
    ),
    Comparison(
        "MetalK8s's deployment: one prepared worker",
        "prepared worker on MetalK8s",
        "deploy step of a prepared worker",
        "its deploy step",
        1.3,
        1.2,
    ),
    Comparison(
        "verified etcd snapshot of 1.5 GB",
        "snapshot",
        "etcdctl snapshot",
        "etcdctl snapshot save",
        1.5,
        1,
    ),
    Comparison(
        FOUR_NODE_TITLE, "expand", "ssh script", "a shell script over parallel SSH", 2.3, 1.2
    ),
    Comparison(FOUR_NODE_TITLE, "expand", "playbook", "an Ansible playbook", 1, 2, is_speedup=True),
    Comparison(
        "prepared host to verified control-plane member",
        "prepared member",
        "kubeadm member",
        "kubeadm join --control-plane",
        0.6,
        0.35,
    ),
    Comparison(
        "unprovisioned host to verified worker",
        "worker",
        "kubeadm worker",
        "kubeadm join of an installed worker",
        8,
        5,
    ),
    Comparison(
        "a second expand, nothing to do",
        "expand again",
        "test.arg",
        "salt-run test.arg",
        2,
        1.5,
    ),
    Comparison(
        "longest gap between acknowledged writes during expand",
        "expand during writes",
        "kubeadm member",
        "during kubeadm join --control-plane",
        1,
        0.5,
        value=_get_write_gap,
    ),
    Comparison(
        "the same, expand of one control-plane node",
        "member during writes",
        "kubeadm member",
        "during kubeadm join --control-plane",
        1,
        0.5,
        value=_get_write_gap,
    ),
)
ABSOLUTE_LIMITS = (
    AbsoluteLimit(
        "controller manager restarts while adding four workers", "restarts", 0, 0, unit=""
    ),
    AbsoluteLimit("time without a running controller manager in that run", "downtime", 0, 0),
    AbsoluteLimit("failed proxy connections: two masters join", "unprepared: failures", 0, 0, ""),
    AbsoluteLimit(
        "controller manager and scheduler restarts: two masters join",
        "unprepared: restarts",
        0,
        0,
        "",
    ),
    AbsoluteLimit("failed proxy connections: two join, one leaves", "prepared: failures", 0, 0, ""),
    AbsoluteLimit(
        "controller manager and scheduler restarts: two join, one leaves",
        "prepared: restarts",
        0,
        0,
        "",
    ),
    AbsoluteLimit("longest gap between etcd writes, one member to two, 1.5 GB", "etcd gap", 3, 1),
)


@dataclass
class Results:
    """The measurements collected so far, with one list entry for each round."""

    # The runs of each scenario, by its title.
    runs: dict[str, list[Run]] = field(default_factory=dict)
    # The values of each metric that has an absolute limit, by ``AbsoluteLimit.key``.
    values: dict[str, list[float]] = field(default_factory=dict)

    def add(self, title: str, run: Run) -> None:
        """Record and print one round's measurements of the scenario ``title``."""
        self.runs.setdefault(title, []).append(run)
        hosts = ", ".join(f"{host} {seconds:.1f}" for host, seconds in run.cpu_by_host.items())
        cpu_by_host = f", {run.cpu_total:.1f} CPU s ({hosts})" if run.cpu_by_host else ""
        write_gap_s = (
            f", longest gap between writes {run.write_gap_s:.2f} s" if run.write_gap_s else ""
        )
        print(f"-- {title}: {run.seconds:.1f} s{cpu_by_host}{write_gap_s}", flush=True)

    def add_value(self, title: str, value: float) -> None:
        """Record and print one round's value of a metric that has an absolute limit."""
        self.values.setdefault(title, []).append(value)
        print(f"-- {title}: {value:.3g}", flush=True)

    def select_complete(self, rounds: int) -> Results:
        """Return the results of the scenarios that have finished all their rounds."""
        return Results(
            {title: runs for title, runs in self.runs.items() if len(runs) >= rounds},
            {title: values for title, values in self.values.items() if len(values) >= rounds},
        )

    def median(self, title: str, value: Callable[[Run], float]) -> float:
        """Return the median of a value over a scenario's runs."""
        return statistics.median(value(run) for run in self.runs[title])


def run_benchmarks() -> Iterator[Row]:
    """Run the scenarios selected by ``WORKS``, and yield each row after its last round.

    The lab is created at the start and destroyed at the end. ``KEEP_LAB=1`` keeps it, and
    ``LAB_AS_IT_IS=1`` reuses a lab that was kept.
    """
    rounds = int(os.environ.get("ROUNDS") or ROUNDS)
    requested = (os.environ.get("WORKS") or ",".join((*WORKS, *WORKS_ON_METALK8S))).split(",")
    if unknown := sorted(set(requested) - {*WORKS, *WORKS_ON_METALK8S}):
        raise ValueError(f"WORKS has unknown names: {', '.join(unknown)}")
    results = Results()
    reported: list[Row] = []
    try:
        for create_lab, scenarios in (
            (cluster.create_lab, WORKS),
            (cluster.create_metalk8s_lab, WORKS_ON_METALK8S),
        ):
            names = [name for name in requested if name in scenarios]
            if names and not os.environ.get("LAB_AS_IT_IS"):
                create_lab()
                if "kubeadm" in names:
                    kubeadm.create_cluster()
            for round_number in range(rounds):
                for name in order_for_round(names, round_number):
                    scenarios[name](results)
                    lines = build_rows(results.select_complete(rounds))
                    new_lines = [line for line in lines if line not in reported]
                    reported += new_lines
                    yield from new_lines
    finally:
        if not os.environ.get("KEEP_LAB"):
            run_lab("destroy")


def order_for_round(scenarios: Sequence[T], round_number: int) -> Sequence[T]:
    """Return the scenarios in the order for this round. Every other round is reversed."""
    return scenarios[::-1] if round_number % 2 else scenarios


def _expand(results: Results) -> None:
    """Time an ``expand`` of four nodes, then a second one that has nothing to do."""
    cluster.restore()
    run, _ = salt.expand()
    results.add("expand", run)
    again, salt_startup = salt.time_runner_functions("metalk8s_expand.expand", "test.arg")
    results.add("expand again", again)
    results.add("test.arg", salt_startup)


def _expand_during_writes(results: Results) -> None:
    """Measure API downtime while adding four nodes, and while adding one control-plane node."""
    cluster.restore()
    run, _ = salt.expand(measure_downtime=True)
    results.add("expand during writes", run)
    cluster.restore()
    run, _ = salt.expand("cp-1", measure_downtime=True)
    results.add("member during writes", run)


def _deploy_by_hand(results: Results) -> None:
    cluster.restore()
    results.add("hand", salt.deploy_by_hand())


def _run_ssh_script(results: Results) -> None:
    cluster.restore()
    results.add("ssh script", ssh_script.expand())


def _run_playbook(results: Results) -> None:
    cluster.restore()
    results.add("playbook", playbook.expand())


def _add_single_nodes(results: Results) -> None:
    """Time an ``expand`` of one worker, then of one control-plane node."""
    cluster.restore()
    run, _ = salt.expand("worker-1")
    results.add("worker", run)
    run, report = salt.expand("cp-1")
    results.add("member", run)
    results.add("prepared member", Run(compute_seconds_after_preparation(report, "cp-1")))


def _join_with_kubeadm(results: Results) -> None:
    kubeadm.restore()
    results.add("kubeadm worker", kubeadm.join("worker-1"))
    results.add("kubeadm member", kubeadm.join("cp-1"))


def _expand_on_metalk8s(results: Results) -> None:
    cluster.restore()
    with _observe_clients(METALK8S_NODES) as joining:
        run, _ = salt.expand(nodes=METALK8S_NODES)
    results.add("expand on MetalK8s", run)
    _add_disruption(results, "unprepared", joining)


def _expand_prepared_hosts(results: Results) -> None:
    """Time ``prepare`` and then ``expand`` of six hosts, and remove one of the new masters."""
    cluster.restore()
    results.add("prepare on MetalK8s", salt.run_function("prepare", METALK8S_NODES))
    with _observe_clients(METALK8S_NODES) as joining:
        run, _ = salt.expand(nodes=METALK8S_NODES)
    results.add("prepared on MetalK8s", run)
    master = NODES_BY_NAME["cp-2"]
    remaining = [node for node in METALK8S_NODES if node != master]
    with _observe_clients(remaining, REMOVAL_PAUSE_S) as leaving:
        results.add("removal on MetalK8s", salt.run_function("remove_node", [master]))
    _add_disruption(results, "prepared", joining, leaving)


def _add_prepared_worker_on_metalk8s(results: Results) -> None:
    """Time an ``expand`` of one prepared worker, and its deploy step."""
    cluster.restore()
    node = NODES_BY_NAME["worker-1"]
    results.add("prepare of one worker", salt.run_function("prepare", [node]))
    run, report = salt.expand(node.name, nodes=[node])
    results.add("prepared worker on MetalK8s", run)
    results.add("deploy step of a prepared worker", Run(find_step(report, "deploy")["elapsed"]))


def _add_workers_on_metalk8s(results: Results) -> None:
    """Count controller manager restarts and downtime while ``expand`` adds four workers."""
    cluster.restore()
    workers = [node for node in METALK8S_NODES if not node.name.startswith("cp-")]
    with _observe_controller_managers(workers) as observation:
        run, _ = salt.expand(*(node.name for node in workers), nodes=workers)
    results.add("workers on MetalK8s", run)
    results.add_value("restarts", observation.count_restarts())
    results.add_value("downtime", observation.sum_downtime())


def _deploy_by_hand_on_metalk8s(results: Results) -> None:
    cluster.restore()
    # Observe here too, so that both sides of the comparison have the same overhead.
    with _observe_clients(METALK8S_NODES):
        salt.allow_salt_ssh(METALK8S_NODES)
        run = salt.deploy_by_hand(METALK8S_NODES)
    results.add("hand on MetalK8s", run)


@contextmanager
def _observe_clients(
    nodes: Sequence[Node], pause_s: float = CONNECTION_PAUSE_S
) -> Iterator[disruption.Disruption]:
    """Connect through the API proxies of the bootstrap node and ``nodes``; print the outcome."""
    hosts = [BOOTSTRAP, *(node.name for node in nodes)]
    with (
        _observe_controller_managers(nodes),
        disruption.observe(hosts, pause_s, ENVIRONMENT) as observed,
    ):
        yield observed
    print(
        f"   connections: {observed.successful_connections} successful,"
        f" {len(observed.failed_connections)} failed",
        *observed.failed_connections[:5],
        *(f"restarted on {process}" for process in observed.restarts),
        sep="\n   ",
        flush=True,
    )


def _add_disruption(results: Results, kind: str, *runs: disruption.Disruption) -> None:
    """Record one round's totals for the scenario with this kind of hosts."""
    results.add_value(f"{kind}: successes", sum(run.successful_connections for run in runs))
    results.add_value(f"{kind}: failures", sum(len(run.failed_connections) for run in runs))
    results.add_value(f"{kind}: restarts", sum(len(run.restarts) for run in runs))


@contextmanager
def _observe_controller_managers(
    nodes: Sequence[Node],
) -> Iterator[controller_managers.Observation]:
    """Watch the controller managers during the block, then print their restarts and downtime."""
    hosts = [BOOTSTRAP, *(node.name for node in nodes)]
    find = partial(controller_managers.find_processes, hosts)
    with controller_managers.observe(find) as observation:
        yield observation
    print(
        f"   controller managers: {observation.count_restarts()} restarts on existing nodes,"
        f" {observation.count_restarts_on_new_hosts()} on new nodes,"
        f" none running for {observation.sum_downtime():.1f} s",
        flush=True,
    )


def _take_large_snapshots(results: Results) -> None:
    """Time a 1.5 GB snapshot by the extension and by etcdctl, alternating which goes first."""
    large_etcd.prepare()
    scenarios = (
        ("snapshot", large_etcd.take_snapshot),
        ("etcdctl snapshot", large_etcd.take_snapshot_with_etcdctl),
    )
    round_number = len(results.runs.get("snapshot", ()))
    for title, take in order_for_round(scenarios, round_number):
        results.add(title, take())


def _add_member_to_large_etcd(results: Results) -> None:
    large_etcd.prepare()
    run, etcd_gap = large_etcd.add_member()
    results.add("member of a large etcd", run)
    results.add_value("etcd gap", etcd_gap)


# The scenarios by their names in the environment variable WORKS.
WORKS: Mapping[str, Callable[[Results], None]] = {
    "expand": _expand,
    "writes": _expand_during_writes,
    "hand": _deploy_by_hand,
    "floor": _run_ssh_script,
    "playbook": _run_playbook,
    "single": _add_single_nodes,
    "kubeadm": _join_with_kubeadm,
}
# These scenarios need a different lab, which imitates MetalK8s's Salt states.
WORKS_ON_METALK8S: Mapping[str, Callable[[Results], None]] = {
    "metalk8s": _expand_on_metalk8s,
    "metalk8s-hand": _deploy_by_hand_on_metalk8s,
    "metalk8s-prepared": _expand_prepared_hosts,
    "metalk8s-single": _add_prepared_worker_on_metalk8s,
    "metalk8s-workers": _add_workers_on_metalk8s,
    # In this order, both share one filled database.
    "metalk8s-snapshot": _take_large_snapshots,
    "metalk8s-member": _add_member_to_large_etcd,
}


def compute_seconds_after_preparation(report: Mapping[str, Any], name: str) -> float:
    """Return the seconds from the end of a node's ``prepare`` step to the end of the reported run.

    This is the part of an expansion that compares with ``kubeadm join`` on an installed host. If
    the node has no such step, count from the start of its ``deploy`` step, which then includes the
    installation.
    """
    [node] = [node for node in report["nodes"] if node["name"] == name]
    ends = []
    starts = []
    for step in node["steps"]:
        kind = step["name"].partition(":")[0]
        if kind == "prepare":
            ends.append(step["started"] + step["elapsed"])
        elif kind == "deploy":
            starts.append(step["started"])
    begin = max(ends) if ends else min(starts)
    return float(report["started"] + report["elapsed"] - begin)


def build_rows(results: Results) -> Iterator[Row]:
    """Yield every result row for which ``results`` has the measurements."""
    for comparison in COMPARISONS:
        if {comparison.ours, comparison.baseline} <= set(results.runs):
            yield ComparisonRow(
                comparison.title,
                results.median(comparison.ours, comparison.value),
                comparison.baseline_title,
                results.median(comparison.baseline, comparison.value),
                comparison.limit,
                comparison.is_speedup,
                aim=comparison.aim,
            )
    for metric in ABSOLUTE_LIMITS:
        if values := results.values.get(metric.key):
            yield LimitRow(metric.title, max(values), metric.limit, metric.unit, metric.aim)
    for kind in ("unprepared", "prepared"):
        if values := results.values.get(f"{kind}: successes"):
            yield MeasurementRow(f"successful proxy connections, {kind} hosts", sum(values), "")
    yield from _build_cpu_rows(results)


def _build_cpu_rows(results: Results) -> Iterator[Row]:
    """Yield each scenario's median CPU seconds, and for ``expand`` also those of each host."""
    if expansions := results.runs.get("expand"):
        yield ComparisonRow(
            f"{FOUR_NODE_TITLE}: CPU",
            results.median("expand", lambda run: run.cpu_total),
            f"allowed; {EARLIER_CPU_S} when the limit was set",
            MAX_CPU_S,
            1,
            aim=AIM_CPU_S / MAX_CPU_S,
        )
        for host in expansions[0].cpu_by_host:
            used = statistics.median(run.cpu_by_host[host] for run in expansions)
            yield MeasurementRow(f"CPU of expand on {host}", used)
    for title, runs in results.runs.items():
        if runs[0].cpu_by_host:
            yield MeasurementRow(
                f"CPU of {title}", results.median(title, lambda run: run.cpu_total)
            )
