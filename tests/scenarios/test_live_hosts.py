"""Hosts that look dead to SSH or to Kubernetes, but still run their Pods."""

import errno

import mock
import pytest

from tests.simulation import situations
from tests.simulation.cluster import COPY_ADDRESS, METALK8S, SIGNS, SPARE_ADDRESS
from tests.simulation.machines import API_SERVER, ETCD, KUBE_PROXY, KUBELET, MINION, Machine
from tests.simulation.storage import OUT_OF_SERVICE, is_out_of_service

pytestmark = pytest.mark.heavy

WORKLOAD_ADDRESS = "198.51.100.4"


@pytest.fixture
def operator(tmp_path):
    return situations.create_operator(tmp_path, METALK8S)


def assert_refused(operator, command, code):
    """Return the text of the refusal."""
    plan = operator.preview(command).result
    assert plan.get("removal", plan)["refusal_codes"] == [code]
    outcome = operator.execute(command)
    assert (outcome.exit_code, outcome.events) == (5, [])
    return outcome.errors[0]["text"]


@pytest.mark.parametrize("sign", SIGNS)
def test_any_sign_at_the_old_address_refuses_force(operator, cluster, sign):
    cluster.hide(cluster.machine("w-1"), but=[sign])
    cluster.declare_like("w-1", "w-1", address=SPARE_ADDRESS)

    assert_refused(operator, "remove_node w-1 force=True", "node-is-alive")
    code = "host-is-on" if sign == "sshd" else "node-is-alive"
    assert_refused(operator, "replace_node w-1 force=True", code)


@pytest.mark.parametrize("cause", ["time-out", "ssh-failed", "host-key-changed"])
def test_refusal_says_what_has_responded(operator, cluster, cause):
    cluster.stop_kubelet("w-1")
    cluster.machine("w-1").ssh_failure = cause

    text = assert_refused(operator, "remove_node w-1 force=True", "node-is-alive")

    assert "minion" in text
    assert f"{cluster.addresses['w-1']}:10256" in text


def test_member_without_a_leader_is_alive(operator, cluster):
    cluster.hide(cluster.machine("cp-1"), but=[])
    cluster.member("cp-1").errors = ("etcdserver: no leader",)

    assert_refused(operator, "remove_node cp-1 force=True", "node-is-alive")


def test_closed_kubelet_port_shows_a_running_machine(operator, cluster):
    cluster.hide(cluster.machine("w-1"), but=["ports"])
    cluster.stop("w-1", KUBE_PROXY)

    assert_refused(operator, "remove_node w-1 force=True", "login-failed")


def test_firewall_that_refuses_ssh_does_not_keep_a_dead_node(operator, cluster):
    cluster.power_off("w-1")
    machine = cluster.machine("w-1")
    machine.connect = lambda port: errno.ETIMEDOUT if port == 10250 else errno.ECONNREFUSED

    assert cluster.remove("w-1", force=True)["ok"]


def test_workload_plane_counts_unless_another_node_has_the_address(operator, cluster):
    annotation = {"projectcalico.org/IPv4Address": f"{WORKLOAD_ADDRESS}/24"}
    cluster.node("w-1")["metadata"]["annotations"] |= annotation
    cluster.hide(cluster.machine("w-1"), but=[])
    cluster.machines[WORKLOAD_ADDRESS] = Machine(WORKLOAD_ADDRESS, "", ssh_failure="time-out")

    text = assert_refused(operator, "remove_node w-1 force=True", "login-failed")
    assert WORKLOAD_ADDRESS in text

    cluster.node("cp-1")["metadata"]["annotations"] |= annotation
    assert cluster.remove("w-1", force=True)["ok"]


@pytest.mark.parametrize("address", ["127.0.0.1", "fe80::1%lo", "example.invalid"])
def test_only_remote_ip_addresses_are_tried(cluster, address):
    cluster.power_off("w-1")
    cluster.node("w-1")["status"]["addresses"].append({"type": "InternalIP", "address": address})

    with mock.patch.object(cluster, "try_connections", wraps=cluster.try_connections) as probe:
        assert cluster.remove("w-1", force=True)["ok"]

    tried = {host for call in probe.call_args_list for host, _ in call.args[0]}
    assert tried == {cluster.addresses["w-1"]}


def test_ports_of_another_cluster_do_not_keep_a_dead_node(operator, cluster):
    cluster.reinstall("w-1", "another")
    cluster.machine("w-1").install_minion("stranger")
    cluster.machine("w-1").start(KUBELET)

    assert operator.run("remove_node w-1 force=True").exit_code == 0
    assert cluster.machine("w-1").requests == []


@pytest.mark.parametrize("cause", ["host-key-changed", "time-out", "connection-refused"])
@pytest.mark.parametrize("programs", [[], [API_SERVER]])
def test_taint_of_the_operator_gets_past_an_unrelated_machine(cluster, cause, programs):
    cluster.reinstall("w-1", "another")
    cluster.machine("w-1").start(*programs)
    cluster.machine("w-1").ssh_failure = cause

    plan = cluster.remove("w-1", force=True, dry_run=True)

    is_ambiguous = bool(programs) or cause != "host-key-changed"
    assert any("kubectl taint" in command for command in plan["commands"]) == is_ambiguous
    cluster.node("w-1")["spec"]["taints"] = [{"key": OUT_OF_SERVICE, "effect": "NoExecute"}]
    assert cluster.remove("w-1", force=True)["ok"]


@pytest.mark.parametrize("claimant", ["SSH", "dead Node"])
def test_ports_count_unless_another_node_really_has_the_address(operator, cluster, claimant):
    cluster.hide(cluster.machine("w-1"), but=["ports"])
    if claimant == "SSH":
        cluster.ssh.impostors[cluster.addresses["w-1"]] = cluster.machine("cp-1")
    else:
        cluster.install("w-0", "node")
        cluster.power_off("w-0")
        cluster.node("w-0")["status"]["addresses"] = cluster.node("w-1")["status"]["addresses"]

    assert_refused(operator, "remove_node w-1 force=True", "node-is-alive")


@pytest.mark.parametrize("sign", [MINION, "sshd", "ports"])
def test_copy_behind_ssh_host_is_not_taken_for_the_host(operator, cluster, sign):
    cluster.hide(cluster.machine("w-1"), but=[sign])
    cluster.clone(cluster.machine("w-1")).stopped.add(MINION)
    cluster.pillar["nodes"]["w-1"]["ssh"] = {"host": COPY_ADDRESS}

    text = assert_refused(operator, "remove_node w-1", "node-is-alive")

    # Only open ports could be those of another machine.
    assert ("kubectl taint" in text) == (sign == "ports")


def test_blank_twin_does_not_explain_the_machine_at_the_address(operator, cluster):
    cluster.stop_node("w-1")
    cluster.misdirect_ssh(cluster.machine("w-1"))

    assert_refused(operator, "remove_node w-1", "login-failed")


@pytest.mark.parametrize("program", [MINION, ETCD])
def test_host_that_recovers_after_the_plan_keeps_its_pods(operator, cluster, program):
    cluster.hide(cluster.machine("cp-1"), but=[])
    cluster.stop("cp-1", ETCD)
    cluster.machine("cp-1").starts_when_cordoned = program

    assert operator.run("remove_node cp-1 force=True").errors[0]["code"] == "node-is-alive"
    assert not is_out_of_service(cluster.node("cp-1"))


def test_search_delays_the_removal_of_a_dead_host_by_less_than_five_seconds(operator):
    def measure(waits):
        cluster = operator.copy().cluster
        cluster.clock.min_pause_s = 0
        cluster.waits_for_timeouts = waits
        cluster.power_off("w-1")
        return cluster.remove("w-1", force=True)["elapsed"]

    assert 0 < measure(waits=True) - measure(waits=False) < 5


def test_wipe_of_a_copy_releases_nothing(operator, cluster):
    machine = cluster.machine("w-1")
    cluster.stop_kubelet("w-1")
    cluster.ssh.impostors[machine.address] = machine.copy_to(machine.address)

    assert operator.run("remove_node w-1").errors[0]["code"] == "node-is-alive"
    assert cluster.storage.list_attached("w-1")


@pytest.mark.parametrize("ready", ["True", "Unknown"])
def test_volume_is_released_after_the_wipe(operator, cluster, ready):
    cluster.stop_kubelet("w-1", ready)

    kinds = [event.kind for event in operator.run("remove_node w-1").events]

    assert kinds.index("wiped") < kinds.index("out-of-service changed")
    assert (cluster.is_removed("w-1"), cluster.storage.list_attached("w-1")) == (True, [])


@pytest.mark.parametrize("has_minion", [True, False])
@pytest.mark.parametrize("reports_last", [True, False])
def test_returned_host_keeps_its_name_from_being_removed(
    operator, cluster, reports_last, has_minion
):
    old = cluster.machine("cp-1")
    cluster.power_off("cp-1")
    cluster.declare_like("cp-1", "cp-1", address=SPARE_ADDRESS)
    assert cluster.replace("cp-1", force=True)["ok"]
    cluster.boot_removed(old, reports_last)
    if not has_minion:
        cluster.keys.denied.clear()

    text = assert_refused(operator, "remove_node cp-1", "duplicate-host")

    assert all(f"at {address}" in text for address in (f"{old.address},", SPARE_ADDRESS))
    old.is_on = False
    assert operator.run("remove_node cp-1").exit_code == 0


def test_copy_keeps_its_name_from_being_removed(operator, cluster):
    cluster.clone(cluster.machine("w-1"))

    assert COPY_ADDRESS in assert_refused(operator, "remove_node w-1", "duplicate-host")
