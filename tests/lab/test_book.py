"""Type the marked blocks of the manual on the cluster that ``test_expansion`` has expanded.

``tests/documented.py`` explains the marks. The tests leave the cluster and the declaration
as they were.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.documented import Block
from tests.lab import book, faults
from tests.lab.hosts import PILLAR, get, kubectl, on, runner, until

LEASE = ("--namespace=kube-system", "get", "lease", "metalk8s-expand", "--ignore-not-found")

read = pytest.fixture(scope="module", name="reader")(book.reader)


@pytest.fixture(scope="module")
def declared() -> str:
    """Return the text of the declaration before the first block."""
    return on("bootstrap", "cat", PILLAR).stdout


@pytest.fixture(scope="module", autouse=True)
def nodes_stay() -> Iterator[None]:
    """Check that the Nodes are as they were, and that nothing is left to do."""
    before = nodes()
    yield
    assert nodes() == before
    code, report, _ = runner("expand")
    assert (code, report["unchanged"]) == (0, True), report


@pytest.fixture(autouse=True)
def declaration_stays(block: Block, declared: str) -> Iterator[None]:
    """Restore the declaration after a block that writes it."""
    yield
    if any(PILLAR in command.text for command in block.commands):
        on("bootstrap", "tee", PILLAR, stdin=declared)


@pytest.fixture(scope="class")
def broken() -> Iterator[None]:
    """Leave no room on worker-1 for the first file that a deployment writes."""
    with faults.mounted("worker-1", "/etc/sysctl.d", "nr_inodes=1")():
        yield


@pytest.fixture(scope="class")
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


@book.cases("on the expanded cluster")
def test_block_runs_on_expanded_cluster(block: Block, reader: book.Reader) -> None:
    reader.follow(block)


@pytest.mark.usefixtures("broken")
class TestWithFullDisk:
    @book.cases("with a full disk on worker-1")
    def test_block_fails_with_full_disk(self, block: Block, reader: book.Reader) -> None:
        reader.follow(block)


@pytest.mark.usefixtures("active")
class TestDuringRun:
    @book.cases("during a run")
    def test_block_runs_during_run(self, block: Block, reader: book.Reader) -> None:
        reader.follow(block)
