"""What ``expand`` prints without a terminal."""

from __future__ import annotations

import logging
import re

import mock
import pytest

from metalk8s_expand.cluster import etcd_snapshot
from metalk8s_expand.deployments.health import verification
from metalk8s_expand.deployments.standalone.deployment import JOIN_STATE_ID, STATE_ACTIVITIES
from metalk8s_expand.platform.errors import LockedError, UnreachableError
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.locking.lock import acquire
from metalk8s_expand.runs.output.progress import Progress
from tests.chaos import cases, trigger
from tests.extension import ROOT
from tests.fakes.leases import who
from tests.fakes.orchestrations import FAILURE
from tests.fakes.runner import PILLAR

pytestmark = pytest.mark.heavy

SALT_RUN = {"__cli": "salt-run", "output": "json"}
FOUR_NODES = {
    **PILLAR,
    # The fakes of the standalone deployment have no API servers.
    "profiles": {"member": {"roles": ["etcd"]}},
    "nodes": {
        "cp-1": {"profile": "member", "address": "192.0.2.8"},
        "cp-2": {"profile": "member", "address": "192.0.2.9"},
        "w-1": PILLAR["nodes"]["w-1"],
        "w-2": PILLAR["nodes"]["w-2"],
    },
}


@pytest.fixture
def standalone(make_runner, jobs_of, tmp_path, patches):
    """Return a function that makes a runner for the standalone deployment, and its jobs."""

    def make():
        runner = make_runner(pillar=FOUR_NODES, **SALT_RUN)
        (tmp_path / "tree/metalk8s/orchestrate/prepare_node.sls").touch()
        (tmp_path / "tree/metalk8s/orchestrate/renew_certificates.sls").touch()
        snapshot = {"path": "/snapshot.db", "bytes": 1000}
        patches.enter_context(
            mock.patch.object(etcd_snapshot, "take_etcd_snapshot", return_value=snapshot)
        )
        return runner, jobs_of(runner)

    return make


def read_messages(capsys, node):
    """Return the lines about one node, without their time and name."""
    return re.findall(rf"^\[\d\d:\d\d\] {node} +(.*)$", capsys.readouterr().err, re.MULTILINE)


@pytest.mark.parametrize("kind", ["undeclared", "registered", "redeployed"])
def test_every_standalone_deployment_has_a_prepare_step(standalone, capsys, kind):
    runner, jobs = standalone()
    name = "w-9" if kind == "undeclared" else "w-1"
    if kind == "undeclared":
        report = runner.add_node(name, address="192.0.2.99", roles=["node"])
    elif kind == "registered":
        runner.register(name)
        report = runner.expand(name)
    else:
        runner.expand(name)
        capsys.readouterr()
        report = runner.expand(name, redeploy=True)

    assert report["retcode"] == 0
    steps = [line.partition(":")[0] for line in read_messages(capsys, name)]
    assert [step for step in steps if step in ("prepare", "deploy")] == [
        *["prepare"] * 2,
        *["deploy"] * 2,
    ]
    assert jobs.pillars["metalk8s.orchestrate.deploy_node", name]["prepared"] is True


def test_four_nodes_need_one_line_per_event(standalone, capsys):
    runner, _ = standalone()
    assert runner.expand(None)["retcode"] == 0

    lines = capsys.readouterr().err.splitlines()
    assert [line for line in lines if "] cp-2 " in line] == [
        "[00:00] cp-2     prepare: installing software on the host",
        "[00:05] cp-2     prepare: host prepared in 5 s",
        "[00:15] cp-2     deploy: deploying the node",
        "[00:25] cp-2     deploy: node deployed in 10 s",
        "[00:25] cp-2     ready in 25 s",
    ]
    assert len([line for line in lines if "] cluster " not in line]) == 4 * 5
    assert len(lines) <= 25


def test_follower_prints_the_same_lines(standalone, capsys):
    runner, _ = standalone()
    runner.expand(None)
    printed = capsys.readouterr().err

    follower = Progress(SALT_RUN, runner.clock)
    for line in read_journal(runner.cluster.kube).lines:
        follower.follow_line(line)
    assert capsys.readouterr().err == printed


def test_failure_is_printed_with_its_cause(standalone, capsys):
    runner, jobs = standalone()
    jobs.returns = {"w-1": FAILURE}
    runner.expand("w-1")
    assert read_messages(capsys, "w-1")[-1] == (
        "deploy: FAILED after 10 s: metalk8s.orchestrate.deploy_node failed: state 'Run': it broke"
        " (job 42)"
    )


def test_slow_join_says_what_the_node_lacks(standalone, capsys):
    runner, jobs = standalone()
    jobs.took = 300
    states = [[JOIN_STATE_ID.format(node="w-1")]]
    stored = set()

    def run_job(job):
        if job in jobs.preparations:
            return []
        stored.update(line.text for line in read_journal(runner.cluster.kube).lines)
        if runner.clock.time > jobs.running[job][1] - 220:
            runner.cluster.deployed("w-1")
        return states.pop() if states else []

    def probe(addresses):
        return {"w-1": "192.0.2.3:10250: timed out"} if jobs.running else {}

    jobs.pop_started_states = run_job
    with mock.patch.object(verification, "find_unreachable_kubelets", side_effect=probe) as probes:
        assert runner.expand("w-1")["retcode"] == 0

    waits = [message for message in read_messages(capsys, "w-1") if "so far" in message]
    assert len(waits) == 3
    assert "the kubelet has not registered with the API server yet (1 min 00 s so far)" in waits[0]
    assert all("192.0.2.3:10250: timed out" in message for message in waits[1:])
    assert probes.call_count < 15
    assert any(waits[-1] in text for text in stored), "a follower sees it during the wait"


def test_failed_check_of_a_slow_join_does_not_fail_the_node(standalone, capsys):
    runner, jobs = standalone()
    jobs.took = 70
    states = [[JOIN_STATE_ID.format(node="w-1")]]
    jobs.pop_started_states = lambda job: (
        states.pop() if states and job not in jobs.preparations else []
    )

    def fail(request):
        if jobs.running and request.endswith("/nodes/w-1"):
            raise UnreachableError("the API does not answer")

    runner.cluster.kube.fail = fail
    assert runner.expand("w-1")["retcode"] == 0
    assert "deploy: waiting: the API does not answer (1 min 00 s so far)" in read_messages(
        capsys, "w-1"
    )


def test_slow_preparation_says_what_it_installs(standalone, capsys):
    runner, jobs = standalone()
    jobs.pop_started_states = lambda job: ["Prepare w-1"] if job in jobs.preparations else []
    jobs.prepares = 100

    assert runner.expand("w-1")["retcode"] == 0

    waits = [text for text in read_messages(capsys, "w-1") if "so far" in text]
    assert waits[0].startswith(f"prepare: {STATE_ACTIVITIES['Prepare {node}']}")


@pytest.mark.parametrize("state_id", STATE_ACTIVITIES)
def test_standalone_deployment_has_the_described_states(state_id):
    sls = "".join(path.read_text() for path in (ROOT / "salt/orchestrate").glob("*_node.sls"))
    assert f"\n{state_id.format(node='{{ node }}')}:\n  salt.state:" in sls


def test_slow_verification_names_the_failing_check(standalone, capsys):
    runner, _ = standalone()
    healthy_at = runner.clock.time + 40

    def probe(addresses):
        return {"w-1": "192.0.2.3:10250: timed out"} if runner.clock.time < healthy_at else {}

    with mock.patch.object(verification, "find_unreachable_kubelets", probe):
        assert runner.expand("w-1")["retcode"] == 0
    [message] = [text for text in read_messages(capsys, "w-1") if text.startswith("verify: ")]
    assert "192.0.2.3:10250" in message


def test_long_wait_for_the_lock_names_its_holder_again(standalone, capsys):
    runner, _ = standalone()
    holder = acquire(runner.cluster.leases(), who("a"), clock=runner.clock)
    sleep = runner.clock.sleep

    def sleep_and_renew(seconds):
        sleep(seconds)
        holder.tick()

    runner.clock.sleep = sleep_and_renew
    with pytest.raises(LockedError):
        runner.expand(wait_s=150)
    first, *reminders = read_messages(capsys, "cluster")
    assert first.startswith("lock: waiting for ")
    assert [text.rpartition(" (")[0] for text in reminders] == [first, first]


def test_states_of_metalk8s_add_only_reminders(metalk8s, capsys):
    metalk8s.declare("cp-1", install_s=130)
    metalk8s.prepare()
    metalk8s.opts.update(SALT_RUN)
    metalk8s.master.pop_started_states = lambda job: ["Set grains", "metalk8s.check_pillar_keys"]
    assert metalk8s.expand()["retcode"] == 0
    assert read_messages(capsys, "cp-1") == [
        "deploy: deploying the node",
        "etcd: added as a learner",
        "deploy: waiting for the minion to respond with its pillar (1 min 00 s so far)",
        "deploy: waiting for the minion to respond with its pillar (2 min 00 s so far)",
        "etcd: promoted to a voter",
        "deploy: node deployed in 2 min 22 s",
        "verify: Pod test passed",
        "ready in 2 min 22 s",
    ]


def test_debug_log_has_every_step_and_job(standalone, caplog):
    runner, _ = standalone()
    with caplog.at_level(logging.DEBUG, "metalk8s_expand.runs.output.progress"):
        runner.expand("w-1")
    lines = [text for text in caplog.messages if text.startswith("step node=w-1 name=deploy ")]
    assert lines[:2] == [
        "step node=w-1 name=deploy event=started",
        "step node=w-1 name=deploy event=job job=job-2",
    ]
    assert re.fullmatch(r"step node=w-1 name=deploy event=done seconds=10\.\d", lines[2])


def test_each_chaos_boundary_of_a_step_matches_one_traced_line(standalone, capsys, monkeypatch):
    monkeypatch.setenv(*trigger.TRACE.split("="))
    runner, _ = standalone()
    runner.expand(None)

    lines = capsys.readouterr().err.splitlines()
    boundaries = {
        name: moment
        for name, moment in cases.boundaries("cp-2").items()
        # test_backup.py covers the snapshot.
        if moment.source == trigger.RUNNER and name != "snapshot"
    }
    fired = [
        name
        for line in lines
        for name, moment in boundaries.items()
        if moment.matches(trigger.RUNNER, line)
    ]
    assert fired == list(boundaries)
