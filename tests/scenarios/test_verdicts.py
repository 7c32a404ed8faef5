"""All commands reach the same verdict on a host, and give only the advice that follows from it."""

import pytest

from tests.simulation import situations
from tests.simulation.cluster import METALK8S, PREFIX, SPARE_ADDRESS
from tests.simulation.machines import KUBELET

pytestmark = pytest.mark.heavy

DOUBTS = {
    "earlier master key": {"master_key": "an earlier key"},
    "earlier key and new machine ID": {"master_key": "an earlier key", "machine_id": "new"},
    "no master key": {"master_key": "", "servers": ["192.0.2.77"]},
    "no name": {"names": [], "master_key": ""},
    "two names": {"names": ["w-1", "old"]},
}


@pytest.fixture
def operator(tmp_path):
    return situations.create_operator(tmp_path, METALK8S)


@pytest.mark.parametrize("signs", [["sshd"], ["sshd", "ports"]], ids=["containers", "ports"])
@pytest.mark.parametrize("doubt", DOUBTS)
def test_doubt_about_the_identity_cancels_no_sign_of_life(cluster, doubt, signs):
    machine = cluster.machine("w-1")
    cluster.hide(machine, but=signs)
    machine.facts = DOUBTS[doubt]
    for force in (False, True):
        plan = cluster.remove("w-1", force=force, dry_run=True)
        assert (plan["refusal_codes"], plan["next_command"]) == (["node-is-alive"], None)
    error = cluster.remove("w-1", force=True)["error"]
    assert [each["code"] for each in error["problem_details"]] == ["node-is-alive"]
    assert cluster.replace("w-1", force=True)["retcode"] != 0
    assert cluster.events == []


def test_corporate_minion_on_a_reinstalled_host_keeps_no_dead_node(operator, cluster):
    cluster.reinstall("w-1", "new")
    cluster.machine("w-1").install_minion("w-1")
    cluster.machine("w-1").facts = {"master_key": "another key"}
    assert operator.run("remove_node w-1 force=True").exit_code == 0
    assert cluster.machine("w-1").requests == []


@pytest.mark.parametrize("has_kubelet", [False, True])
@pytest.mark.parametrize("options", ["", " force=True"])
def test_host_of_another_master_is_no_replacement(cluster, options, has_kubelet):
    stranger = cluster.machines[SPARE_ADDRESS]
    stranger.install_minion("w-1")
    stranger.installed.update([KUBELET] if has_kubelet else [])
    stranger.stopped.update(stranger.installed)
    stranger.facts = {"master_key": "another key"}
    cluster.declare_like("w-1", "w-1", address=SPARE_ADDRESS)
    command = f"replace_node w-1{options}"
    plan = cluster.run(f"{command} dry_run=True")
    assert (plan["order"], plan["retcode"]) == ("remove-first", 3)
    problems = cluster.run(command)["error"]["problem_details"]
    assert "leftovers-files" in [each["code"] for each in problems]
    assert not [line for each in problems for line in each["commands"] if PREFIX in line]
    assert cluster.events == []


def test_returned_host_is_alive_without_its_kubelet(cluster):
    machine = cluster.machine("w-1")
    cluster.power_off("w-1")
    assert cluster.remove("w-1", force=True)["ok"]
    machine.boot()
    machine.stopped.add(KUBELET)
    cluster.keys.receive(machine)
    problems = cluster.run("health")["error"]["problem_details"]
    assert "removed-host-returned" in [each["code"] for each in problems]


@pytest.mark.parametrize(
    "command",
    [
        "remove_node boot",
        "remove_node boot force=True",
        "remove_node w-1,boot force=True",
        "replace_node boot",
        "replace_node boot new=cp-9",
    ],
)
def test_final_refusal_has_no_other_advice(cluster, command):
    cluster.declare("cp-9")
    cluster.machine("cp-9").lacks_systemd = True
    cluster.machine("boot").ssh_failure = "connection-refused"
    error = cluster.run(command)["error"]
    [problem] = error["problem_details"]
    assert (error["retcode"], problem["code"]) == (5, "indispensable")
    assert error["commands"] + problem["commands"] == []
    assert cluster.run(f"{command} dry_run=True")["retcode"] == 5
