"""Run each scenario from the same lab snapshot, in alternating order, and compare the medians."""

from __future__ import annotations

import os
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from bench.expansion import cluster, controller_managers, floor, kubeadm, large_etcd, playbook, salt
from bench.expansion.lab import BOOTSTRAP, METALK8S_NODES, Run, lab
from bench.rows import Bounded, Figure, Line, Row

T = TypeVar("T")
ROUNDS = 3
# The CPU seconds of the whole expansion when the limit was set, on a quiet machine with two cores.
EARLIER_CPU_S = 197
MAX_CPU_S = 110
AIM_CPU_S = 80
# The title of the expansion that MetalK8s's guide describes.
GUIDE_EXPANSION = "the page's expansion, four blank hosts"


def _get_seconds(run: Run) -> float:
    return run.seconds


def _get_gap(run: Run) -> float:
    return run.gap


@dataclass(frozen=True)
class Comparison:
    """The definition of a ``Row`` that compares two scenarios."""

    what: str
    # The key of our scenario in ``Results.runs``.
    ours: str
    # The key of the peer's scenario.
    peer: str
    peer_title: str
    limit: float
    aim: float
    faster: bool = False
    # Extracts the value to compare from a run.
    value: Callable[[Run], float] = _get_seconds


@dataclass(frozen=True)
class Bound:
    """The definition of a row that has an absolute limit instead of a peer.

    The worst round counts, because a disturbance of the cluster is not noise.
    """

    what: str
    # The key in ``Results.values``.
    title: str
    limit: float
    aim: float
    unit: str = "s"


# The limits against deploy_node by hand (four hosts), the floor and salt-run test.arg catch
# regressions: they are just above the worst ratios measured on two cores, 0.83, 2.2 and 1.9.
COMPARISONS = (
    Comparison(GUIDE_EXPANSION, "expand", "hand", "deploy_node by hand, four times", 0.85, 0.45),
    Comparison(
        "MetalK8s's deployment: two control-plane nodes, four workers",
        "expand on MetalK8s",
        "hand on MetalK8s",
        "deploy_node by hand, six times",
        0.4,
        0.3,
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
        GUIDE_EXPANSION, "expand", "floor", "the floor: a script over parallel ssh", 2.3, 1.2
    ),
    Comparison(GUIDE_EXPANSION, "expand", "playbook", "an Ansible playbook", 1, 2, faster=True),
    Comparison(
        "prepared host to verified control-plane member",
        "prepared member",
        "kubeadm member",
        "kubeadm join --control-plane",
        0.6,
        0.35,
    ),
    Comparison(
        "one worker, blank to verified",
        "worker",
        "kubeadm worker",
        "kubeadm join of an installed worker",
        8,
        5,
    ),
    Comparison(
        "a second expand, nothing to do",
        "expand again",
        "bare runner",
        "salt-run test.arg",
        2,
        1.5,
    ),
    Comparison(
        "longest gap between acknowledged writes during expand",
        "expand beside writes",
        "kubeadm member",
        "during kubeadm join --control-plane",
        1,
        0.5,
        value=_get_gap,
    ),
    Comparison(
        "the same, expand of one control-plane node",
        "member beside writes",
        "kubeadm member",
        "during kubeadm join --control-plane",
        1,
        0.5,
        value=_get_gap,
    ),
)
BOUNDS = (
    Bound("controller manager restarts while adding four workers", "restarts", 0, 0, unit=""),
    Bound("time without a running controller manager in that run", "downtime", 0, 0),
    Bound("longest gap between etcd writes, one member to two, 1.5 GB", "etcd gap", 3, 1),
)


@dataclass
class Results:
    """The runs of each scenario, by title, in the order of the rounds."""

    runs: dict[str, list[Run]] = field(default_factory=dict)
    # The value of each round, by the title of its entry in ``BOUNDS``.
    values: dict[str, list[float]] = field(default_factory=dict)

    def add(self, title: str, run: Run) -> None:
        """Add one run and print it."""
        self.runs.setdefault(title, []).append(run)
        hosts = ", ".join(f"{host} {seconds:.1f}" for host, seconds in run.cpu.items())
        cpu = f", {run.cpu_total:.1f} CPU s ({hosts})" if run.cpu else ""
        gap = f", longest gap between writes {run.gap:.2f} s" if run.gap else ""
        print(f"-- {title}: {run.seconds:.1f} s{cpu}{gap}", flush=True)

    def add_value(self, title: str, value: float) -> None:
        """Add the value of one round and print it."""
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


def rows() -> Iterator[Line]:
    """Yield each row as soon as its scenarios have finished their last round.

    The lab is created at the start and destroyed at the end. ``KEEP_LAB=1`` keeps it, and
    ``LAB_AS_IT_IS=1`` reuses a lab that was kept.
    """
    rounds = int(os.environ.get("ROUNDS") or ROUNDS)
    requested = (os.environ.get("WORKS") or ",".join((*WORKS, *WORKS_ON_METALK8S))).split(",")
    if unknown := sorted(set(requested) - {*WORKS, *WORKS_ON_METALK8S}):
        raise ValueError(f"WORKS has unknown names: {', '.join(unknown)}")
    results = Results()
    reported: list[Line] = []
    try:
        for make, scenarios in ((cluster.make, WORKS), (cluster.make_metalk8s, WORKS_ON_METALK8S)):
            names = [name for name in requested if name in scenarios]
            if names and not os.environ.get("LAB_AS_IT_IS"):
                make()
                if "kubeadm" in names:
                    kubeadm.make()
            for turn in range(rounds):
                for name in order_for_round(names, turn):
                    scenarios[name](results)
                    lines = build_rows(results.select_complete(rounds))
                    new_lines = [line for line in lines if line not in reported]
                    reported += new_lines
                    yield from new_lines
    finally:
        if not os.environ.get("KEEP_LAB"):
            lab("destroy")


def order_for_round(scenarios: Sequence[T], turn: int) -> Sequence[T]:
    """Return the scenarios in the order for this round. Every other round is reversed."""
    return scenarios[::-1] if turn % 2 else scenarios


def _expand(results: Results) -> None:
    cluster.restore()
    run, _ = salt.expand()
    results.add("expand", run)
    again, bare = salt.time_runner_functions("metalk8s_expand.expand", "test.arg")
    results.add("expand again", again)
    results.add("bare runner", bare)


def _expand_during_writes(results: Results) -> None:
    cluster.restore()
    run, _ = salt.expand(writes=True)
    results.add("expand beside writes", run)
    cluster.restore()
    run, _ = salt.expand("cp-1", writes=True)
    results.add("member beside writes", run)


def _deploy_by_hand(results: Results) -> None:
    cluster.restore()
    results.add("hand", salt.deploy_by_hand())


def _run_floor_script(results: Results) -> None:
    cluster.restore()
    results.add("floor", floor.expand())


def _run_playbook(results: Results) -> None:
    cluster.restore()
    results.add("playbook", playbook.expand())


def _add_single_nodes(results: Results) -> None:
    cluster.restore()
    run, _ = salt.expand("worker-1")
    results.add("worker", run)
    run, report = salt.expand("cp-1")
    results.add("member", run)
    results.add("prepared member", Run(seconds_after_preparation(report, "cp-1")))


def _join_with_kubeadm(results: Results) -> None:
    kubeadm.restore()
    results.add("kubeadm worker", kubeadm.join("worker-1"))
    results.add("kubeadm member", kubeadm.join("cp-1"))


def _expand_on_metalk8s(results: Results) -> None:
    cluster.restore()
    with _observe_controller_managers():
        run, _ = salt.expand(nodes=METALK8S_NODES)
    results.add("expand on MetalK8s", run)


def _add_workers_on_metalk8s(results: Results) -> None:
    cluster.restore()
    workers = [node for node in METALK8S_NODES if not node.name.startswith("cp-")]
    with _observe_controller_managers() as observation:
        run, _ = salt.expand(*(node.name for node in workers), nodes=workers)
    results.add("workers on MetalK8s", run)
    results.add_value("restarts", observation.count_restarts())
    results.add_value("downtime", observation.sum_downtime())


def _deploy_by_hand_on_metalk8s(results: Results) -> None:
    cluster.restore()
    # Both sides of the comparison pay for the observation.
    with _observe_controller_managers():
        run = salt.deploy_by_hand(METALK8S_NODES)
    results.add("hand on MetalK8s", run)


@contextmanager
def _observe_controller_managers() -> Iterator[controller_managers.Observation]:
    hosts = [BOOTSTRAP, *(node.name for node in METALK8S_NODES)]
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
    large_etcd.prepare()
    scenarios = (
        ("snapshot", large_etcd.take_snapshot),
        ("etcdctl snapshot", large_etcd.take_snapshot_with_etcdctl),
    )
    turn = len(results.runs.get("snapshot", ()))
    for title, take in order_for_round(scenarios, turn):
        results.add(title, take())


def _add_member_to_large_etcd(results: Results) -> None:
    large_etcd.prepare()
    run, etcd_gap = large_etcd.add_member()
    results.add("member of a large etcd", run)
    results.add_value("etcd gap", etcd_gap)


WORKS: Mapping[str, Callable[[Results], None]] = {
    "expand": _expand,
    "writes": _expand_during_writes,
    "hand": _deploy_by_hand,
    "floor": _run_floor_script,
    "playbook": _run_playbook,
    "single": _add_single_nodes,
    "kubeadm": _join_with_kubeadm,
}
# These have a lab of their own, whose master serves the imitation of MetalK8s's deployment.
WORKS_ON_METALK8S: Mapping[str, Callable[[Results], None]] = {
    "metalk8s": _expand_on_metalk8s,
    "metalk8s-hand": _deploy_by_hand_on_metalk8s,
    "metalk8s-workers": _add_workers_on_metalk8s,
    # In this order, both share one filled database.
    "metalk8s-snapshot": _take_large_snapshots,
    "metalk8s-member": _add_member_to_large_etcd,
}


def seconds_after_preparation(report: Mapping[str, Any], name: str) -> float:
    """Return the seconds from the end of a node's step ``prepare`` to the end of the run.

    A report without that step counts from the start of the deployment, which then prepares the
    host itself.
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


def build_rows(results: Results) -> Iterator[Line]:
    """Yield the rows of all scenarios that were measured."""
    for comparison in COMPARISONS:
        if {comparison.ours, comparison.peer} <= set(results.runs):
            yield Row(
                comparison.what,
                results.median(comparison.ours, comparison.value),
                comparison.peer_title,
                results.median(comparison.peer, comparison.value),
                comparison.limit,
                comparison.faster,
                aim=comparison.aim,
            )
    for bound in BOUNDS:
        if values := results.values.get(bound.title):
            yield Bounded(bound.what, max(values), bound.limit, bound.unit, bound.aim)
    yield from _build_cpu_rows(results)


def _build_cpu_rows(results: Results) -> Iterator[Line]:
    """Yield the CPU seconds of each scenario, and those of the whole expansion by host."""
    if expansions := results.runs.get("expand"):
        yield Row(
            f"{GUIDE_EXPANSION}: CPU",
            results.median("expand", lambda run: run.cpu_total),
            f"allowed; {EARLIER_CPU_S} when the limit was set",
            MAX_CPU_S,
            1,
            aim=AIM_CPU_S / MAX_CPU_S,
        )
        for host in expansions[0].cpu:
            used = statistics.median(run.cpu[host] for run in expansions)
            yield Figure(f"CPU of expand on {host}", used)
    for title, runs in results.runs.items():
        if runs[0].cpu:
            yield Figure(f"CPU of {title}", results.median(title, lambda run: run.cpu_total))
