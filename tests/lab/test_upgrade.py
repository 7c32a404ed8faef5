"""Upgrade the archive of each earlier release, in a lab whose nodes that release has deployed.

The SLS of the deployment stay those of the earlier release, as MetalK8s's do when an operator
upgrades the archive.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests import releases
from tests.lab import archive, contract_recorder, recorder
from tests.lab.clusters import Cluster, runs_on
from tests.lab.hosts import (
    ENVIRONMENT,
    REPOSITORY,
    get,
    is_true,
    kill_master,
    kubectl,
    lab,
    names,
    on,
    run_successfully,
    running,
    until,
)
from tests.lab.snapshots import changes, keeps, new_cluster, snapshot

DECLARATION = f"{archive.BASE}/pillar/metalk8s_expand.sls"
EXTERNAL_PILLAR = "_pillar/metalk8s_expand.py"
# The fields of ``Stored``. They are on the host, so that they are part of each snapshot.
STORED = "/root/stored.json"
LABEL = "      labels: {example.com/rack: r7}\n"


@dataclass(frozen=True)
class Stored:
    """What the earlier release has stored: the report of worker-1, and the plan of infra-1."""

    report: dict[str, Any]
    digest: str


def doing(name: str) -> dict[str, Any]:
    """Return the journal's entry for a node."""
    return dict((running() or {}).get("nodes", {}).get(name, {}))


def create_lab_of_release(version: str, blank_hosts: int, tree: Path) -> None:
    """Create a cluster with the release's Salt tree, and install its archive there."""
    old = releases.lay_out(tree, version)
    # Use the current lab code, which needs only programs that are already cached.
    shutil.rmtree(tree / "lab")
    shutil.copytree(REPOSITORY / "lab", tree / "lab")
    lab("destroy")
    up = [str(tree / "lab" / "lab"), "up", "--nodes", str(blank_hosts)]
    subprocess.run(up, env=ENVIRONMENT, timeout=3600, check=True)
    archive.put_installation_aside()
    archive.restart_and_sync()
    archive.put(old, "/root/first")
    archive.install(installer=f"/root/first/{old.name.removesuffix('.tar.gz')}/install")


def is_applying_states(name: str) -> bool:
    """Return whether the minion of a node has a running job."""
    return bool(on(name, "ls", "/var/cache/salt/minion/proc", check=False).stdout)


def kill_run_of(name: str) -> None:
    """Kill the runner and the Salt master while a job works on the node."""
    with ThreadPoolExecutor(1) as pool:
        command = ("salt-run", "metalk8s_expand.expand", name)
        run = pool.submit(on, "bootstrap", *command, timeout=600, check=False)
        until("the job to begin", lambda: doing(name).get("job"))
        time.sleep(5)
        on("bootstrap", "pkill", "-KILL", "-f", "metalk8s_expand.expand.*MainProcess")
        kill_master()
        assert run.result().returncode != 0
    on("bootstrap", "salt-master-container", "wait", timeout=150)
    # The minion finishes its job without the master, and ``install`` refuses to interrupt that.
    until("the minion's job to end", lambda: not is_applying_states(name), 600)


class Release(Cluster):
    """A cluster with the earlier release whose version is its name."""

    def create(self) -> None:
        with tempfile.TemporaryDirectory() as tree:
            create_lab_of_release(self.name, self.blank_hosts, Path(tree))


pytestmark = [
    pytest.mark.full,
    runs_on(*(Release(version, blank_hosts=4) for version in releases.VERSIONS)),
]


@snapshot(new_cluster)
def used(cluster):
    """The release has added worker-1, has planned infra-1, and was killed while adding cp-1."""
    contract = releases.CONTRACTS / cluster.name
    is_recording = os.environ.get("RECORD_CONTRACT") == cluster.name
    if is_recording:
        recorder.start()
    text = on("bootstrap", "cat", DECLARATION).stdout
    labelled = text.replace("    worker-1:\n", f"    worker-1:\n{LABEL}")
    on("bootstrap", "tee", DECLARATION, stdin=labelled)
    report = run_successfully("expand", "worker-1")
    if is_recording:
        contract_recorder.record_results(contract)
        contract_recorder.record_events(contract)
    digest = run_successfully("plan", "infra-1")["digest"]
    kill_run_of("cp-1")
    if is_recording:
        run_successfully("request", "cp-2")
        contract_recorder.record_stored_data(contract)
        pytest.exit(f"recorded {contract}; there is nothing to upgrade yet", returncode=0)
    on("bootstrap", "tee", STORED, stdin=json.dumps({"report": report, "digest": digest}))


@snapshot(used)
def upgraded(cluster):
    upgrade_archive()


@snapshot(upgraded)
def plan_applied(cluster):
    run_successfully("expand", "infra-1", "wait_s=120")


@snapshot(plan_applied)
def resumed(cluster):
    run_successfully("expand", "cp-1")


@snapshot(resumed)
def unlabelled(cluster):
    remove_declared_label()


def upgrade_archive() -> str:
    """Install the archive of this working tree, and return the installer's output."""
    # The stand-in for MetalK8s's external pillar imports the library, and no archive has it.
    plugin = (REPOSITORY / "salt" / EXTERNAL_PILLAR).read_text()
    on("bootstrap", "tee", f"{archive.THEIRS}/{EXTERNAL_PILLAR}", stdin=plugin)
    with tempfile.TemporaryDirectory() as directory:
        archive.put(archive.built(Path(directory)))
    return archive.install()


def remove_declared_label() -> None:
    declaration = on("bootstrap", "cat", DECLARATION).stdout
    on("bootstrap", "tee", DECLARATION, stdin=declaration.replace(LABEL, ""))
    run_successfully("expand", "worker-1")


@pytest.fixture
def stored() -> Stored:
    return Stored(**json.loads(on("bootstrap", "cat", STORED).stdout))


@changes(used, into=upgraded)
def test_archive_is_upgraded_and_shows_the_killed_run() -> None:
    assert "restarting the Salt master" in upgrade_archive()
    assert "nothing to do" in archive.install()
    assert doing("cp-1")["job"]


@keeps(upgraded)
def test_stored_report_is_read_and_rendered_as_html(stored: Stored) -> None:
    run = str(stored.report["id"])
    assert run_successfully("report", run)["nodes"] == stored.report["nodes"]
    assert "1 node added" in run_successfully("report", run, "format=html", "content=True")


@changes(upgraded, into=plan_applied)
def test_saved_plan_is_run(stored: Stored) -> None:
    report = run_successfully("expand", f"plan={stored.digest}", "wait_s=120")
    assert [node["name"] for node in report["nodes"]] == ["infra-1"]
    assert is_true(get("node", "infra-1"), "Ready")


@changes(plan_applied, into=resumed)
def test_killed_run_is_resumed_and_the_old_node_is_left_alone() -> None:
    report = run_successfully("expand", "cp-1,worker-1")
    assert [node["name"] for node in report["nodes"]] == ["cp-1"]
    assert running() is None
    run_successfully("health", "cp-1,infra-1,worker-1")


@changes(resumed, into=unlabelled)
def test_label_that_the_earlier_release_has_set_is_removed() -> None:
    kubectl("label", "node", "worker-1", "example.com/owner=others")
    assert "example.com/rack" in get("node", "worker-1")["metadata"]["labels"]
    remove_declared_label()
    labels = get("node", "worker-1")["metadata"]["labels"]
    assert [key for key in labels if key.startswith("example.com/")] == ["example.com/owner"]


@changes(unlabelled)
def test_node_of_the_earlier_release_is_removed() -> None:
    run_successfully("remove_node", "worker-1")
    assert names(get("nodes")) == ["bootstrap", "cp-1", "infra-1"]
