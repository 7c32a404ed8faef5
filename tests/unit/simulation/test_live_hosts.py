"""Hosts that look dead to SSH or to Kubernetes, but still run their Pods."""

import errno

import mock
import pytest

from tests.simulation import situations
from tests.simulation.cluster import COPY_ADDRESS, METALK8S, SIGNS, SPARE_ADDRESS
from tests.simulation.machines import KUBE_PROXY, KUBELET, MINION, Machine
from tests.simulation.storage import is_out_of_service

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


def test_minion_that_recovers_after_the_plan_keeps_its_pods(operator, cluster):
    cluster.hide(cluster.machine("w-1"), but=[])
    cluster.machine("w-1").starts_when_cordoned = MINION

    assert operator.run("remove_node w-1 force=True").errors[0]["code"] == "node-is-alive"
    assert not is_out_of_service(cluster.node("w-1"))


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


@pytest.mark.parametrize("cause", ["nothing", "no Node", "toleration"])
def test_plan_warns_about_pods_that_the_reset_stops(operator, cluster, cause):
    if cause == "no Node":
        cluster.delete_node("w-1")
    elif cause == "toleration":
        cluster.kube.pods_by_name["web-w-1"]["spec"]["tolerations"] = [{"operator": "Exists"}]

    assert operator.preview("remove_node w-1").warns_of_eviction("w-1") == (cause != "nothing")
