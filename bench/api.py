"""Compare operations on Node objects with kubectl and with raw HTTP requests.

The API server and etcd are real and listen on loopback.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from bench.bare import Bare
from bench.cluster import Cluster, running
from bench.master import Master
from bench.nodes import (
    NODES,
    RECORDS,
    build_lease_creation,
    build_lookups,
    build_node_creation,
    build_pillar,
    build_registration_requests,
    build_status_report,
)
from bench.population import open_kubelet_ports
from bench.rows import Figure, Line, Row, time_alternately, time_call
from metalk8s_expand.cluster import roster
from metalk8s_expand.config import settings
from metalk8s_expand.errors import QuorumError
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.registration import node_registration
from tests.integration import metrics

# The numbers of nodes in the scenarios.
NEW_NODES = 100
DECLARED_NODES = 5000
EXISTING_NODES = 4990
SMALL_PLAN_NODES = 5
ROUNDS = 5
# kubectl is slow, so its noise is relatively small and fewer rounds are enough.
SLOW_ROUNDS = 3
REPEATS = 25
MAX_MB = 300
MAX_START_S = 1.5
ROOT = Path(__file__).resolve().parents[1]


def rows() -> Iterator[Line]:
    """Run all scenarios on one API server, from the smallest cluster to the largest."""
    with running() as cluster:
        bare = Bare(cluster.server)
        master = Master(cluster.root / "salt", cluster.server.admin)
        yield from _measure_startup(master)
        yield from _measure_registration(cluster, bare, "new Nodes", _build_nodes(NEW_NODES))
        yield from _measure_registration(
            cluster,
            bare,
            "new Nodes with a label of the operator's",
            _build_nodes(NEW_NODES, labels={"example.com/rack": "7"}),
        )
        yield from _measure_large_cluster(cluster, bare)
        yield _measure_pillar(master)


def _build_nodes(count: int, **node: Any) -> list[NodeSpec]:
    return list(settings.parse(build_pillar(count, **node)).nodes.values())


def _measure_startup(master: Master) -> Iterator[Line]:
    """Measure a command's startup time, beyond that of a runner function that does nothing."""
    master.declare(build_pillar(SMALL_PLAN_NODES))

    def plan() -> Any:
        # The API server has no Node yet, so the plan is rejected for lack of etcd.
        return master.run("metalk8s_expand.plan", code=QuorumError.retcode)

    assert len(plan()["waves"]) == 2
    ours, bare = time_alternately(SLOW_ROUNDS + 2, plan, lambda: master.run("test.arg"))
    yield Row(
        f"salt-run metalk8s_expand.plan on {SMALL_PLAN_NODES} nodes, beyond test.arg",
        ours - bare,
        "allowed",
        MAX_START_S,
        1,
    )
    yield Figure("salt-run test.arg", bare)


def _measure_registration(
    cluster: Cluster, bare: Bare, label: str, nodes: Sequence[NodeSpec]
) -> Iterator[Line]:
    """Measure registering new Nodes one at a time, and then registering them again.

    The peer sends the same requests.
    """
    creations = [request for node in nodes for request in build_registration_requests(node)]
    lookups = [request for node in nodes for request in build_lookups(node)]
    first_times: list[float] = []
    repeat_times: list[float] = []
    bare_create_times: list[float] = []
    bare_read_times: list[float] = []
    write_count = 0
    for _ in range(ROUNDS):
        first_times.append(
            _time_on_empty_cluster(cluster, lambda: _register(cluster, nodes, changes=True))
        )
        before = metrics.requests(cluster.kube, "nodes", "configmaps")
        repeat_times.append(time_call(lambda: _register(cluster, nodes, changes=False)))
        sent = metrics.requests(cluster.kube, "nodes", "configmaps") - before
        write_count += metrics.writes(sent).total()
        bare.connect()
        bare_read_times.append(time_call(lambda: bare.send_in_turn(lookups)))
        bare_create_times.append(
            _time_on_empty_cluster(cluster, lambda: bare.send_in_turn(creations))
        )
    _time_on_empty_cluster(cluster, lambda: None)
    for title, ours, peer in (
        (f"register {len(nodes)} {label}", first_times, bare_create_times),
        ("the same with nothing changed", repeat_times, bare_read_times),
    ):
        yield Row(
            title, statistics.median(ours), "the same requests, bare", statistics.median(peer), 2
        )
    yield Row("the same with nothing changed: writes", write_count, "none allowed", 1, 0, unit="")


def _time_on_empty_cluster(cluster: Cluster, work: Callable[[], object]) -> float:
    """Delete all Nodes, then return how many seconds ``work`` takes."""
    cluster.kube.request("DELETE", NODES)
    cluster.kube.request("DELETE", RECORDS)
    assert cluster.kube.nodes() == []
    return time_call(work)


def _register(cluster: Cluster, nodes: Sequence[NodeSpec], changes: bool) -> None:
    for node in nodes:
        assert bool(node_registration.register(cluster.kube, node)) == changes, node.name


def _run_kubectl(cluster: Cluster, *arguments: str) -> None:
    program = [
        str(cluster.server.programs["kubectl"]),
        f"--kubeconfig={cluster.server.admin}",
        *arguments,
    ]
    subprocess.run(program, stdout=subprocess.DEVNULL, check=True, timeout=600)


def _measure_large_cluster(cluster: Cluster, bare: Bare) -> Iterator[Line]:
    """Measure planning and the roster on a cluster with thousands of Ready Nodes.

    The cluster has most of the declared Nodes and a few undeclared ones.
    """
    declaration = build_pillar(DECLARED_NODES, ("worker", "infra", "worker-infra"))
    declared = settings.parse(declaration)
    nodes = list(declared.nodes.values())
    undeclared = [
        NodeSpec(f"stranger-{number}", *_copy_fields(nodes[0]))
        for number in range(DECLARED_NODES - EXISTING_NODES)
    ]
    existing = [*nodes[:EXISTING_NODES], *undeclared]
    bare.connect()
    bare.send([build_node_creation(node) for node in existing])
    bare.send([build_status_report(node) for node in existing])
    bare.send([build_lease_creation(node) for node in existing])
    yield Figure(f"size of {len(existing)} Nodes", len(bare.get(NODES)) / 1e6, "MB")
    with open_kubelet_ports(node.ssh.host for node in nodes):
        yield from _measure_plan(cluster, declaration)
    yield _measure_roster(cluster, bare, declared, undeclared[0].name)


def _copy_fields(node: NodeSpec) -> tuple[Any, ...]:
    """Return the arguments, after the name, for a similar NodeSpec with another address."""
    return node.version, node.roles, node.taints, node.labels, node.ssh, "198.19.255.254"


def _measure_plan(cluster: Cluster, declaration: dict[str, Any]) -> Iterator[Line]:
    path = cluster.root / "pillar.json"
    path.write_text(json.dumps(declaration))
    command = [sys.executable, "-m", "bench.planning", str(cluster.server.admin), str(path)]
    results: list[dict[str, Any]] = []
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT
    ) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        kubectl = []
        for _ in range(SLOW_ROUNDS):
            kubectl.append(time_call(lambda: _run_kubectl(cluster, "get", "nodes", "-o", "json")))
            print(file=child.stdin, flush=True)
            results.append(json.loads(child.stdout.readline()))
        child.stdin.close()
    assert {(result["due"], result["unchanged"]) for result in results} == {
        (DECLARED_NODES - EXISTING_NODES, EXISTING_NODES)
    }, results
    label = f"plan for {DECLARED_NODES} declared Nodes, {EXISTING_NODES} there"
    ours = statistics.median(result["seconds"] for result in results)
    yield Row(label, ours, "kubectl get nodes -o json", statistics.median(kubectl), 3)
    yield Row(
        f"{label}: memory",
        max(result["peak"] for result in results),
        "allowed",
        MAX_MB,
        1,
        unit="MB",
    )


def _measure_roster(cluster: Cluster, bare: Bare, declared: settings.Settings, name: str) -> Line:
    access = roster.RosterAccess(declared.key_directory, str(cluster.root / "known_hosts"))

    def ours() -> None:
        assert list(roster.build_entries(lambda: cluster.kube, declared, name, "glob", access)) == [
            name
        ]

    bare.connect()
    seconds, peer = time_alternately(10 * REPEATS, ours, lambda: bare.get(f"{NODES}/{name}"))
    label = f"roster for one undeclared Node among {DECLARED_NODES}"
    return Row(label, seconds * 1000, "the bare request", peer * 1000, 2, unit="ms")


def _measure_pillar(master: Master) -> Line:
    """Measure compiling and parsing a large pillar. There is no peer for this."""
    import salt.config

    from metalk8s_expand.clients.salt.pillar import read_declared_pillar

    master.declare(build_pillar(DECLARED_NODES))
    opts = salt.config.master_config(str(master.base / "master"))
    return Figure(
        f"compiling and parsing the pillar of {DECLARED_NODES} nodes",
        time_call(lambda: settings.parse(read_declared_pillar(opts))),
    )
