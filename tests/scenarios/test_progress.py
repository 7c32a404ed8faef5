"""What ``expand`` prints without a terminal."""

import re

import mock
import pytest

from metalk8s_expand.deployments.standalone.deployment import STATE_ACTIVITIES
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.output.progress import Progress
from tests.chaos import cases, trigger
from tests.extension import ROOT
from tests.simulation import jobs, library
from tests.simulation.cluster import METALK8S, STANDALONE, Cluster
from tests.simulation.examples import TERMINAL_WITH_JSON, fail_requests, hold_lock


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(tmp_path, STANDALONE)
    cluster.declare("cp-1", "cp-2", "w-1", "w-2")
    cluster.opts.update(TERMINAL_WITH_JSON)
    return cluster


@pytest.fixture
def open_firewall(cluster):
    """Block the port of w-1's kubelet, and yield a function that opens it."""
    machine = cluster.machine("w-1")
    machine.is_firewalled = True
    with library.restore("find_unreachable_kubelets"):
        yield lambda: setattr(machine, "is_firewalled", False)


def read_messages(capsys, node):
    """Return the lines about one node, without their time and name."""
    return re.findall(rf"^\[\d\d:\d\d\] {node} +(.*)$", capsys.readouterr().err, re.MULTILINE)


def read_reminders(capsys, node):
    return [message for message in read_messages(capsys, node) if "so far" in message]


def announce_states(cluster, preparation=(), deployment=()):
    """Let each job report once that these states have started."""
    told = set()

    def pop_started_states(jid):
        is_preparation = cluster.master.jobs[jid] in cluster.preparations
        states = () if jid in told else preparation if is_preparation else deployment
        told.add(jid)
        return list(states)

    cluster.master.pop_started_states = pop_started_states


@pytest.mark.parametrize(
    ("earlier", "command"),
    [
        ("plan", "add_node w-9 address=192.0.2.250 profile=worker"),
        ("register w-1", "expand w-1"),
        ("expand w-1", "expand w-1 redeploy=True"),
    ],
)
def test_deployment_prepares_a_host_that_cannot_be_prepared_ahead(
    cluster, capsys, earlier, command
):
    cluster.run(earlier)
    capsys.readouterr()

    assert cluster.run(command)["ok"]

    steps = [line.partition(":")[0] for line in read_messages(capsys, command.split()[1])]
    assert {"prepare", "deploy"}.intersection(steps) == {"deploy"}
    assert "prepared" not in cluster.deployments[-1].options


def test_four_nodes_need_one_line_per_event_and_a_follower_prints_the_same(cluster, capsys):
    assert cluster.expand()["ok"]

    printed = capsys.readouterr().err
    steps = [re.split(r"[: ]", text)[0] for text in re.findall(r"\] cp-2 +(.*)", printed)]
    assert steps == ["prepare", "prepare", "deploy", "deploy", "verify", "ready"]
    assert len(printed.splitlines()) <= 30

    follower = Progress(cluster.opts, cluster.clock)
    for line in read_journal(cluster.kube).lines:
        follower.follow_line(line)
    assert capsys.readouterr().err == printed


def test_failure_is_printed_with_its_cause(cluster, capsys):
    cluster.declare("w-1", fails_in_highstate="it broke")

    cluster.expand("w-1")

    [line] = [text for text in read_messages(capsys, "w-1") if "FAILED" in text]
    assert all(part in line for part in ("deploy: ", "Join w-1", "it broke"))


def test_slow_join_says_what_the_node_lacks(cluster, capsys, open_firewall):
    cluster.declare("w-1", kubelet_s=80, highstate_s=220)
    announce_states(cluster, deployment=["Join w-1 to the cluster"])
    stored = set()

    def finish():
        stored.update(line.text for line in read_journal(cluster.kube).lines)
        open_firewall()

    cluster.when(lambda: cluster.deployments and cluster.deployments[0].ended, finish)
    with mock.patch.object(cluster, "try_connections", wraps=cluster.try_connections) as probe:
        assert cluster.expand("w-1")["ok"]

    first, *later = read_reminders(capsys, "w-1")
    assert "has not registered" in first
    assert [":10250" in message for message in later] == [True, True]
    assert probe.call_count < 15
    assert any(later[-1] in text for text in stored), "a follower sees it during the wait"


def test_failed_check_of_a_slow_join_does_not_fail_the_node(cluster, capsys):
    cluster.declare("w-1", highstate_s=70)
    announce_states(cluster, deployment=["Join w-1 to the cluster"])

    def is_waiting():
        return any(20 < cluster.clock.time - job.started < 65 for job in cluster.deployments)

    fail_requests(cluster, "/nodes/w-1", UnreachableError("the API is down"), is_waiting)

    assert cluster.expand("w-1")["ok"]
    assert "the API is down" in read_reminders(capsys, "w-1")[0]


def test_slow_preparation_says_what_it_installs(cluster, capsys):
    announce_states(cluster, preparation=["Prepare w-1"])

    with mock.patch.object(jobs, "PREPARATION_S", 100):
        assert cluster.expand("w-1")["ok"]

    activity = STATE_ACTIVITIES["Prepare {node}"]
    assert read_reminders(capsys, "w-1")[0].startswith(f"prepare: {activity}")


@pytest.mark.parametrize("state_id", STATE_ACTIVITIES)
def test_standalone_deployment_has_the_described_states(state_id):
    sls = "".join(path.read_text() for path in (ROOT / "salt/orchestrate").glob("*_node.sls"))
    assert f"\n{state_id.format(node='{{ node }}')}:\n  salt.state:" in sls


def test_slow_verification_names_the_failing_check(cluster, capsys, open_firewall):
    cluster.after(60, open_firewall)

    assert cluster.expand("w-1")["ok"]

    messages = [text for text in read_messages(capsys, "w-1") if text.startswith("verify: ")]
    assert sum(":10250" in message for message in messages) == 1


def test_long_wait_for_the_lock_names_its_holder_again(cluster, capsys):
    cluster.on_tick = hold_lock(cluster).tick

    assert cluster.expand(wait_s=150)["retcode"] == 9

    first, *reminders = read_messages(capsys, "cluster")
    assert "run-of-a" in first
    assert [text.rpartition(" (")[0] for text in reminders] == [first, first]


def test_states_of_metalk8s_add_only_reminders(tmp_path, capsys):
    cluster = Cluster(tmp_path, METALK8S)
    cluster.declare("cp-1", install_s=130)
    cluster.prepare()
    cluster.opts.update(TERMINAL_WITH_JSON)
    cluster.master.pop_started_states = lambda job: ["Set grains", "metalk8s.check_pillar_keys"]

    assert cluster.expand()["ok"]

    assert [each.partition(" in 2 min")[0] for each in read_messages(capsys, "cp-1")] == [
        "deploy: deploying the node",
        "etcd: added as a learner",
        "deploy: waiting for the minion to respond with its pillar (1 min 00 s so far)",
        "deploy: waiting for the minion to respond with its pillar (2 min 00 s so far)",
        "etcd: promoted to a voter",
        "deploy: node deployed",
        "verify: Pod test passed",
        "ready",
    ]


def test_each_chaos_boundary_of_a_step_matches_one_traced_line(cluster, capsys, monkeypatch):
    monkeypatch.setenv(*trigger.TRACE.split("="))
    cluster.expand()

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
