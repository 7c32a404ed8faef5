"""Test the newest supported Salt end to end.

The other tests run on the default Salt version of the lab. These tests use every part of Salt that
the extension uses: salt-ssh, keys, orchestration, states, x509, pillar, runners, events.
"""

from __future__ import annotations

import json
import re

import pytest

from tests.lab import faults
from tests.lab.clusters import Cluster, runs_on
from tests.lab.hosts import get, is_true, names, on, run_successfully, runner
from tests.lab.snapshots import changes, keeps, new_cluster, snapshot
from tests.salt_versions import read_tested_versions

ADDED = ["cp-1", "worker-1"]
NEWEST = read_tested_versions()[-1]
NEWEST_SALT = Cluster("newest-salt", 4, {"LAB_TREE": "own", "SALT_VERSION": NEWEST})
pytestmark = [pytest.mark.full, runs_on(NEWEST_SALT)]


@snapshot(new_cluster)
def expanded(cluster):
    run_successfully("expand", ",".join(ADDED))


def ready() -> list[str]:
    """Return the Nodes that are Ready and schedulable."""
    return [
        node["metadata"]["name"]
        for node in get("nodes")["items"]
        if is_true(node, "Ready") and not node["spec"].get("unschedulable")
    ]


def saltversion(where: str) -> str:
    """Return the Salt version that a minion reports."""
    return str(
        json.loads(on("bootstrap", "salt", "--out=json", "--static", where, "test.version").stdout)[
            where
        ]
    )


@keeps(new_cluster)
def test_master_and_minion_run_newest_version() -> None:
    output = on("bootstrap", "salt-run", "--version").stdout
    assert re.search(r"\b" + re.escape(NEWEST) + r"\b", output), output
    assert saltversion("bootstrap") == NEWEST


@keeps(new_cluster)
def test_plan_and_checks_print_one_document() -> None:
    code, plan, _ = runner("plan", f"nodes={','.join(ADDED)}")
    assert (code, [node_plan["node"] for node_plan in plan["control_plane"]]) == (0, ["cp-1"]), plan
    for function in ("check_ssh", "preflight"):
        code, result, process = runner(function, f"nodes={','.join(ADDED)}")
        assert code == 0, json.dumps(result, indent=1)[-3000:] + process.stderr[-2000:]
    assert names(get("nodes")) == ["bootstrap"]


@changes(new_cluster, into=expanded)
def test_expand_adds_nodes_and_second_run_changes_nothing() -> None:
    """Add a control-plane node and a worker."""
    code, report, process = runner("expand", f"nodes={','.join(ADDED)}", timeout=1800)
    assert code == 0, json.dumps(report, indent=1)[-5000:] + process.stderr[-3000:]
    assert sorted(ready()) == ["bootstrap", *ADDED]
    assert [saltversion(name) for name in ADDED] == [NEWEST, NEWEST]
    code, report, _ = runner("expand", f"nodes={','.join(ADDED)}")
    assert (code, report["unchanged"]) == (0, True), report


def healthy(*nodes: str) -> None:
    """Check that ``health`` finds no problem on these nodes."""
    code, health, _ = runner("health", f"nodes={','.join(nodes)}")
    assert code == 0, json.dumps(health, indent=1)[-3000:]


@keeps(expanded)
def test_health_status_and_report_succeed() -> None:
    healthy(*ADDED)
    code, status, _ = runner("status")
    assert code == 0, status
    assert runner("report")[0] == 0


@keeps(expanded)
def test_roster_reaches_worker() -> None:
    """Use the roster name that operators pass to salt-ssh."""
    process = on(
        "bootstrap",
        "salt-ssh",
        "--roster",
        "kubernetes",
        "--out=json",
        "--static",
        "worker-1",
        "test.ping",
    )
    assert json.loads(process.stdout) == {"worker-1": True}


@keeps(expanded)
def test_salt_ssh_runs_pre_flight_script_of_master() -> None:
    """MetalK8s's master has such a script, which installs a Python on bare hosts."""
    mark = "/tmp/fault-pre-flight"
    script = f'#!/bin/sh\necho "argument=$1" >{mark}\n'
    command = ["salt-ssh", "--pre-flight", "--roster", "metalk8s_expand", "worker-1", "test.ping"]
    try:
        with faults.new_file("bootstrap", "/etc/salt/ssh-preflight.sh", script, "755")():
            on("bootstrap", *command)
        assert on("worker-1", "cat", mark).stdout == "argument=\n", "root needs no sudo"
        on("worker-1", "rm", mark)
        on("bootstrap", *command)
        assert on("worker-1", "test", "-e", mark, check=False).returncode == 1
    finally:
        on("worker-1", "rm", "-f", mark)


@changes(expanded)
def test_removal_deletes_worker_and_second_run_changes_nothing() -> None:
    """Remove a worker, then remove it again."""
    code, report, process = runner("remove_node", "worker-1", timeout=1800)
    assert code == 0, json.dumps(report, indent=1)[-5000:] + process.stderr[-3000:]
    assert names(get("nodes")) == ["bootstrap", "cp-1"]
    code, report, _ = runner("remove_node", "worker-1")
    assert (code, report["unchanged"]) == (0, True), report
    healthy("cp-1")
