"""Time the extension's operations on Node objects, compared with kubectl and raw HTTP requests.

The API server and etcd are real and listen on loopback. The Nodes are only API objects: there are
no hosts or kubelets behind them.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from bench.cluster import Cluster, run_api_server
from bench.master import SaltMasterFiles
from bench.nodes import (
    NODES_PATH,
    OWNERSHIP_RECORDS_PATH,
    build_lease_creation,
    build_lookups,
    build_node_creation,
    build_pillar,
    build_registration_requests,
    build_status_report,
)
from bench.raw_http import RawHttpClient
from bench.rows import ComparisonRow, MeasurementRow, Row, time_alternately, time_call
from bench.simulated_nodes import open_kubelet_ports
from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.platform.errors import QuorumError
from tests.integration import metrics

# The number of nodes in each scenario.
NEW_NODES = 100
DECLARED_NODES = 5000
EXISTING_NODES = 4990
SMALL_PLAN_NODES = 5
# How many times each scenario runs. The median is reported.
ROUNDS = 5
# kubectl is slow, so its noise is relatively small and fewer rounds are enough.
SLOW_ROUNDS = 3
# A roster lookup takes only milliseconds, so it needs many more rounds.
ROSTER_ROUNDS = 250
MAX_MEMORY_MB = 300
MAX_STARTUP_S = 1.5
ROOT = Path(__file__).resolve().parents[1]


def run_benchmarks() -> Iterator[Row]:
    """Run all scenarios on one API server, from the smallest cluster to the largest."""
    with run_api_server() as cluster:
        raw_client = RawHttpClient(cluster.server)
        master = SaltMasterFiles(cluster.root / "salt", cluster.server.admin)
        yield from _measure_startup(master)
        yield from _measure_registration(cluster, raw_client, "new Nodes", _build_nodes(NEW_NODES))
        yield from _measure_registration(
            cluster,
            raw_client,
            "new Nodes with a custom label",
            _build_nodes(NEW_NODES, labels={"example.com/rack": "7"}),
        )
        yield from _measure_large_cluster(cluster, raw_client)
        yield _measure_pillar(master)


def _build_nodes(count: int, **node: Any) -> list[NodeSpec]:
    return list(settings.parse(build_pillar(count, **node)).nodes.values())


def _measure_startup(master: SaltMasterFiles) -> Iterator[Row]:
    """Measure the seconds that ``plan`` takes for a few nodes, excluding Salt's own startup time.

    Salt's startup time is that of ``salt-run test.arg``, which does nothing.
    """
    master.write_pillar(build_pillar(SMALL_PLAN_NODES))

    def plan() -> Any:
        # The API server has no Node yet, so the plan is rejected for lack of etcd.
        return master.run("metalk8s_expand.plan", code=QuorumError.retcode)

    assert len(plan()["waves"]) == 2
    ours, salt_startup_s = time_alternately(SLOW_ROUNDS + 2, plan, lambda: master.run("test.arg"))
    yield ComparisonRow(
        f"salt-run metalk8s_expand.plan on {SMALL_PLAN_NODES} nodes, minus test.arg",
        ours - salt_startup_s,
        "allowed",
        MAX_STARTUP_S,
        1,
    )
    yield MeasurementRow("salt-run test.arg", salt_startup_s)


def _measure_registration(
    cluster: Cluster, raw_client: RawHttpClient, label: str, nodes: Sequence[NodeSpec]
) -> Iterator[Row]:
    """Measure the seconds to register new Nodes one at a time, and to register them a second time.

    The baseline sends the same requests as raw HTTP. The second registration changes nothing, so it
    must not send any write request. ``label`` describes the nodes in the row's title.
    """
    creations = [request for node in nodes for request in build_registration_requests(node)]
    lookups = [request for node in nodes for request in build_lookups(node)]
    first_times: list[float] = []
    repeat_times: list[float] = []
    raw_create_times: list[float] = []
    raw_read_times: list[float] = []
    write_count = 0
    for _ in range(ROUNDS):
        first_times.append(
            _time_on_empty_cluster(cluster, lambda: _register(cluster, nodes, changes=True))
        )
        before = metrics.requests(cluster.kube, "nodes", "configmaps")
        repeat_times.append(time_call(lambda: _register(cluster, nodes, changes=False)))
        sent = metrics.requests(cluster.kube, "nodes", "configmaps") - before
        write_count += metrics.writes(sent).total()
        raw_client.connect()
        raw_read_times.append(time_call(lambda: raw_client.send_sequentially(lookups)))
        raw_create_times.append(
            _time_on_empty_cluster(cluster, lambda: raw_client.send_sequentially(creations))
        )
    _time_on_empty_cluster(cluster, lambda: None)
    for title, ours, baseline in (
        (f"register {len(nodes)} {label}", first_times, raw_create_times),
        ("register them again", repeat_times, raw_read_times),
    ):
        yield ComparisonRow(
            title,
            statistics.median(ours),
            "the same requests as raw HTTP",
            statistics.median(baseline),
            2,
        )
    yield ComparisonRow(
        "register them again: write requests", write_count, "none allowed", 1, 0, unit=""
    )


def _time_on_empty_cluster(cluster: Cluster, work: Callable[[], object]) -> float:
    """Delete all Nodes, then return how many seconds ``work`` takes."""
    cluster.kube.request("DELETE", NODES_PATH)
    cluster.kube.request("DELETE", OWNERSHIP_RECORDS_PATH)
    assert cluster.kube.nodes() == []
    return time_call(work)


def _register(cluster: Cluster, nodes: Sequence[NodeSpec], changes: bool) -> None:
    """Register the nodes, and assert that each reports changes only if ``changes`` is set."""
    for node in nodes:
        assert bool(node_registration.register(cluster.kube, node)) == changes, node.name


def _run_kubectl(cluster: Cluster, *arguments: str) -> None:
    program = [
        str(cluster.server.programs["kubectl"]),
        f"--kubeconfig={cluster.server.admin}",
        *arguments,
    ]
    subprocess.run(program, stdout=subprocess.DEVNULL, check=True, timeout=600)


def _measure_large_cluster(cluster: Cluster, raw_client: RawHttpClient) -> Iterator[Row]:
    """Create thousands of Ready Node objects, then time a plan and a salt-ssh roster lookup.

    All but a few of the nodes declared in the pillar have a Node, and a few Nodes are not declared.
    """
    declaration = build_pillar(DECLARED_NODES, ("worker", "infra", "worker-infra"))
    declared = settings.parse(declaration)
    nodes = list(declared.nodes.values())
    undeclared = [
        NodeSpec(f"undeclared-{number}", *_copy_fields(nodes[0]))
        for number in range(DECLARED_NODES - EXISTING_NODES)
    ]
    existing = [*nodes[:EXISTING_NODES], *undeclared]
    raw_client.connect()
    raw_client.send([build_node_creation(node) for node in existing])
    raw_client.send([build_status_report(node) for node in existing])
    raw_client.send([build_lease_creation(node) for node in existing])
    yield MeasurementRow(
        f"size of {len(existing)} Nodes", len(raw_client.get(NODES_PATH)) / 1e6, "MB"
    )
    with open_kubelet_ports(node.ssh.host for node in nodes):
        yield from _measure_plan(cluster, declaration)
    yield _measure_roster(cluster, raw_client, declared, undeclared[0].name)


def _copy_fields(node: NodeSpec) -> tuple[Any, ...]:
    """Return the NodeSpec arguments after the name, copied from ``node`` except for the address."""
    return node.version, node.roles, node.taints, node.labels, node.ssh, "198.19.255.254"


def _measure_plan(cluster: Cluster, declaration: dict[str, Any]) -> Iterator[Row]:
    """Measure the seconds and the peak memory (MB) needed to plan an expansion.

    The baseline for the time is ``kubectl get nodes``. The plans are computed in a child process;
    see ``bench.planning``.
    """
    path = cluster.root / "pillar.json"
    path.write_text(json.dumps(declaration))
    command = [sys.executable, "-m", "bench.planning", str(cluster.server.admin), str(path)]
    results: list[dict[str, Any]] = []
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT
    ) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        kubectl_times = []
        for _ in range(SLOW_ROUNDS):
            kubectl_times.append(
                time_call(lambda: _run_kubectl(cluster, "get", "nodes", "-o", "json"))
            )
            print(file=child.stdin, flush=True)
            results.append(json.loads(child.stdout.readline()))
        child.stdin.close()
    assert {(result["to_change"], result["unchanged"]) for result in results} == {
        (DECLARED_NODES - EXISTING_NODES, EXISTING_NODES)
    }, results
    label = f"plan for {DECLARED_NODES} declared Nodes, {EXISTING_NODES} existing"
    ours = statistics.median(result["seconds"] for result in results)
    yield ComparisonRow(
        label, ours, "kubectl get nodes -o json", statistics.median(kubectl_times), 3
    )
    yield ComparisonRow(
        f"{label}: memory",
        max(result["peak_memory_mb"] for result in results),
        "allowed",
        MAX_MEMORY_MB,
        1,
        unit="MB",
    )


def _measure_roster(
    cluster: Cluster, raw_client: RawHttpClient, declared: settings.Settings, name: str
) -> Row:
    """Measure the milliseconds to build the salt-ssh roster entry of the undeclared Node ``name``.

    The baseline is one raw HTTP request for that Node.
    """
    access = roster.RosterSettings(declared.key_directory, str(cluster.root / "known_hosts"))

    def ours() -> None:
        assert list(roster.build_entries(lambda: cluster.kube, declared, name, "glob", access)) == [
            name
        ]

    raw_client.connect()
    seconds, baseline = time_alternately(
        ROSTER_ROUNDS, ours, lambda: raw_client.get(f"{NODES_PATH}/{name}")
    )
    label = f"roster for one undeclared Node among {DECLARED_NODES}"
    return ComparisonRow(
        label, seconds * 1000, "one raw HTTP request", baseline * 1000, 2, unit="ms"
    )


def _measure_pillar(master: SaltMasterFiles) -> Row:
    """Measure the seconds that it takes to compile and parse a pillar with thousands of nodes.

    There is no other tool to compare this with, so the result has no limit.
    """
    import salt.config

    from metalk8s_expand.platform.salt.pillar.compilation import read_declared_pillar

    master.write_pillar(build_pillar(DECLARED_NODES))
    opts = salt.config.master_config(str(master.base / "master"))
    return MeasurementRow(
        f"compiling and parsing the pillar of {DECLARED_NODES} nodes",
        time_call(lambda: settings.parse(read_declared_pillar(opts))),
    )
