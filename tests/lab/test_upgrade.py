"""Upgrade the archive of each earlier release, in a lab whose nodes that release has deployed.

The SLS of the deployment stay those of the earlier release, as MetalK8s's do when an operator
upgrades the archive. Each test continues from the state that the previous test leaves.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests import releases
from tests.lab import archive, contract_recorder, recorder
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
    runner,
    running,
    until,
)

pytestmark = pytest.mark.full
DECLARATION = f"{archive.BASE}/pillar/metalk8s_expand.sls"
EXTERNAL_PILLAR = "_pillar/metalk8s_expand.py"
LABEL = "      labels: {example.com/rack: r7}\n"


@dataclass(frozen=True)
class Stored:
    """What the earlier release has stored: the report of worker-1, and the plan of infra-1."""

    report: dict[str, Any]
    digest: str


def succeeded(function: str, *arguments: str) -> Any:
    code, result, process = runner(function, *arguments)
    assert code == 0, json.dumps(result, indent=1)[-4000:] + process.stderr[-2000:]
    return result


def doing(name: str) -> dict[str, Any]:
    """Return the journal's entry for a node."""
    return dict((running() or {}).get("nodes", {}).get(name, {}))


def create_lab_of_release(commit: str, tree: Path) -> None:
    """Create a cluster with the release's Salt tree, and install its archive there."""
    old = releases.lay_out(tree, commit)
    # Use the current lab code, which needs only programs that are already cached.
    shutil.rmtree(tree / "lab")
    shutil.copytree(REPOSITORY / "lab", tree / "lab")
    lab("destroy")
    up = [str(tree / "lab" / "lab"), "up", "--nodes", "4"]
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


@pytest.fixture(scope="module", params=releases.RELEASES)
def stored(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Stored]:
    contract = releases.CONTRACTS / request.param
    is_recording = os.environ.get("RECORD_CONTRACT") == request.param
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(ENVIRONMENT, "METALK8S_LAB_NAME", "metalk8s-upgrade")
        create_lab_of_release(request.param, tmp_path_factory.mktemp(request.param))
        if is_recording:
            recorder.start()
        text = on("bootstrap", "cat", DECLARATION).stdout
        labelled = text.replace("    worker-1:\n", f"    worker-1:\n{LABEL}")
        on("bootstrap", "tee", DECLARATION, stdin=labelled)
        report = succeeded("expand", "worker-1")
        if is_recording:
            contract_recorder.record_results(contract)
            contract_recorder.record_events(contract)
        digest = succeeded("plan", "infra-1")["digest"]
        kill_run_of("cp-1")
        if is_recording:
            succeeded("request", "cp-2")
            contract_recorder.record_stored_data(contract)
        yield Stored(report, digest)
        if not os.environ.get("KEEP_LAB"):
            lab("destroy")


@pytest.mark.usefixtures("stored")
def test_archive_is_upgraded_and_shows_the_killed_run(tmp_path: Path) -> None:
    # The stand-in for MetalK8s's external pillar imports the library, and no archive has it.
    plugin = (REPOSITORY / "salt" / EXTERNAL_PILLAR).read_text()
    on("bootstrap", "tee", f"{archive.THEIRS}/{EXTERNAL_PILLAR}", stdin=plugin)
    archive.put(archive.built(tmp_path))
    assert "restarting the Salt master" in archive.install()
    assert "nothing to do" in archive.install()
    assert doing("cp-1")["job"]


def test_stored_report_is_read_and_rendered_as_html(stored: Stored) -> None:
    run = str(stored.report["id"])
    assert succeeded("report", run)["nodes"] == stored.report["nodes"]
    assert "1 node added" in succeeded("report", run, "format=html", "content=True")


def test_saved_plan_is_run(stored: Stored) -> None:
    report = succeeded("expand", f"plan={stored.digest}", "wait_s=120")
    assert [node["name"] for node in report["nodes"]] == ["infra-1"]
    assert is_true(get("node", "infra-1"), "Ready")


@pytest.mark.usefixtures("stored")
def test_killed_run_is_resumed_and_the_old_node_is_left_alone() -> None:
    report = succeeded("expand", "cp-1,worker-1")
    assert [node["name"] for node in report["nodes"]] == ["cp-1"]
    assert running() is None
    succeeded("health", "cp-1,infra-1,worker-1")


@pytest.mark.usefixtures("stored")
def test_label_that_the_earlier_release_has_set_is_removed() -> None:
    kubectl("label", "node", "worker-1", "example.com/owner=others")
    text = on("bootstrap", "cat", DECLARATION).stdout
    assert "example.com/rack" in get("node", "worker-1")["metadata"]["labels"]
    on("bootstrap", "tee", DECLARATION, stdin=text.replace(LABEL, ""))
    succeeded("expand", "worker-1")
    labels = get("node", "worker-1")["metadata"]["labels"]
    assert [key for key in labels if key.startswith("example.com/")] == ["example.com/owner"]


@pytest.mark.usefixtures("stored")
def test_node_of_the_earlier_release_is_removed() -> None:
    succeeded("remove_node", "worker-1")
    assert names(get("nodes")) == ["bootstrap", "cp-1", "infra-1"]
