"""Type the marked blocks of the manual on a cluster. ``tests/documented.py`` explains the marks."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.documented import Block
from tests.lab import book, faults
from tests.lab.hosts import get, kubectl, runner, until
from tests.lab.snapshots import changes, keeps, new_cluster
from tests.lab.standalone import expanded

LEASE = ("--namespace=kube-system", "get", "lease", "metalk8s-expand", "--ignore-not-found")

read = pytest.fixture(name="reader")(book.reader)


@pytest.fixture
def nodes_stay() -> Iterator[None]:
    """Check that the Nodes are as they were, and that nothing is left to do."""
    before = nodes()
    yield
    assert nodes() == before
    code, report, _ = runner("expand")
    assert (code, report["unchanged"]) == (0, True), report


@pytest.fixture
def broken() -> Iterator[None]:
    """Leave no room on worker-1 for the first file that a deployment writes."""
    with faults.mounted("worker-1", "/etc/sysctl.d", "nr_inodes=1")():
        yield


@pytest.fixture
def active() -> Iterator[None]:
    """Hold the lock with another run, which redeploys two nodes one after the other."""
    arguments = ("expand", "infra-1,worker-1", "redeploy=True", "max_parallel=1")
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(runner, *arguments)
        until("the run to hold the lock", lambda: "bootstrap_" in kubectl(*LEASE, "--output=yaml"))
        yield
        code, report, process = run.result()
    assert code == 0, f"{report}\n{process.stderr}"


def nodes() -> dict[str, Any]:
    """Return the labels, taints and cordon of each Node: what operators and this project set."""
    return {
        node["metadata"]["name"]: (
            node["metadata"]["labels"],
            node["spec"].get("taints"),
            node["spec"].get("unschedulable"),
        )
        for node in get("nodes")["items"]
    }


def adds_a_node(block: Block) -> bool:
    return any("deploy_node" in command.text for command in block.commands)


@book.cases("on blank hosts")
@keeps(new_cluster)
def test_block_runs_on_blank_hosts(block: Block, reader: book.Reader) -> None:
    reader.follow(block)


@book.cases("on the expanded cluster", lambda block: not adds_a_node(block))
@pytest.mark.usefixtures("nodes_stay")
@keeps(expanded)
def test_block_runs_on_expanded_cluster(block: Block, reader: book.Reader) -> None:
    reader.follow(block)


@book.cases("on the expanded cluster", adds_a_node)
@changes(expanded)
def test_block_adds_a_node_by_hand(block: Block, reader: book.Reader) -> None:
    reader.follow(block)


@book.cases("with a full disk on worker-1")
@pytest.mark.usefixtures("broken")
@changes(expanded)
def test_block_fails_with_full_disk(block: Block, reader: book.Reader) -> None:
    reader.follow(block)


@book.cases("during a run")
@pytest.mark.usefixtures("nodes_stay", "active")
@keeps(expanded)
def test_block_runs_during_run(block: Block, reader: book.Reader) -> None:
    reader.follow(block)
