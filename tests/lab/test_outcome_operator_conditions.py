"""Ordinary input, a closed terminal and a slow link, on real nodes."""

from __future__ import annotations

import json
import shlex

import pytest

from tests.lab import faults
from tests.lab.hosts import get, is_true, kubectl, names, on, runner
from tests.lab.members import voters
from tests.lab.removals import succeeded
from tests.lab.snapshots import changes, keeps
from tests.lab.standalone import expanded

pytestmark = [pytest.mark.full, keeps(expanded)]

BLANK = "worker-2"
ADDRESS = "10.200.0.15"
# Runs a command with its output on a pipe or a terminal, and closes that after the first output.
CLOSE_OUTPUT = """
import os, subprocess, sys
reader, writer = getattr(os, sys.argv[1])()
process = subprocess.Popen(sys.argv[2:], stdout=writer, stderr=writer)
os.close(writer)
os.read(reader, 1)
os.close(reader)
sys.exit(process.wait())
"""


def test_ordinary_spellings_make_a_dry_run() -> None:
    arguments = ("roles=infra", f"address={ADDRESS}", 'ssh={"port": "22"}', "test=True")
    code, plan, _ = runner("add_node", BLANK, *arguments)
    assert (code, plan["dry_run"]) == (0, True)
    [node] = plan["workers"]
    assert (node["roles"], node["ssh"]["port"]) == (["infra"], 22)
    assert BLANK not in names(get("nodes"))


@pytest.mark.parametrize(
    ("command", "path"),
    [(f"add_node {BLANK} {ADDRESS}", "argument 2"), ("expand inventory=hosts.yaml", "inventory")],
)
def test_misplaced_argument_is_named(command: str, path: str) -> None:
    code, result, _ = runner(*command.split(), "dry_run=True")
    assert (code, result["error"]["code"]) == (2, "invalid-argument")
    assert [problem["path"] for problem in result["error"]["problems"]] == [path]


@pytest.mark.parametrize("output", ["pipe", "openpty"])
def test_run_outlives_the_reader_of_its_output(output: str) -> None:
    command = ["salt-run", "metalk8s_expand.expand", "worker-1", "redeploy=True", "probe=False"]
    on("bootstrap", "python3", "-c", CLOSE_OUTPUT, output, *command, timeout=900)
    last_run = runner("status", "certificates=False")[1]["history"][-1]
    assert (last_run["retcode"], last_run["nodes"]) == (0, 1)
    assert shlex.split(last_run["command"])[:4] == command[:4]
    assert is_true(get("node", "worker-1"), "Ready")


@changes(expanded)
def test_learner_joins_over_a_slow_link() -> None:
    members = voters()
    throttle = (
        "tc qdisc add dev host0 root handle 1: htb;"
        " tc class add dev host0 parent 1: classid 1:3 htb rate 500kbit;"
        " for port in sport dport; do tc filter add dev host0 parent 1: protocol ip prio 1 u32"
        f" match ip dst {ADDRESS} match ip $port 2380 0xffff flowid 1:3; done"
    )
    slow_links = [faults.shell(host, throttle, "tc qdisc del dev host0 root") for host in members]
    # These 19 MB alone take more than five minutes, which also outlasts etcd's startup probe.
    ballast = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"generateName": "ballast-", "labels": {"test": "ballast"}},
        "data": {"text": "x" * 100_000},
    }
    try:
        kubectl("create", "--filename=-", stdin=json.dumps(ballast) * 190)
        with faults.all_of(*slow_links)():
            arguments = ("roles=[etcd]", "taints=[etcd]", f"address={ADDRESS}", "probe=False")
            report = succeeded("add_node", BLANK, *arguments)
        assert report["elapsed"] > 300
        assert voters() == sorted([*members, BLANK])
    finally:
        kubectl("delete", "configmaps", "--selector=test=ballast", "--wait=false")
        succeeded("remove_node", BLANK)
