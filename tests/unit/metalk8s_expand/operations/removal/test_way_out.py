"""Test that the advice of a removal, a replacement or a role change leads out of every state.

An operator runs each suggested command literally, and does what the error asks for by hand.
"""

import itertools
import re
import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.hosts import undeclared_nodes
from metalk8s_expand.cluster.nodes import roles
from tests.fakes.nodes import ready_node
from tests.fakes.pods import pod
from tests.results import error_of
from tests.simulation.cluster import SPARE_ADDRESS
from tests.simulation.etcd import Member
from tests.simulation.jobs import Behavior
from tests.simulation.machines import ETCD, Machine
from tests.simulation.removal import ADDRESSES
from tests.unit.metalk8s_expand.operations.replacement.scenarios import Scenario, create_cluster

# What the master finds at the node's address, as fields of Machine and the SSH failure.
OTHER_MACHINES = {
    "reinstalled": ({"machine_id": "new"}, None),
    "reinstalled from the template": ({}, None),
    "reinstalled with a new host key": ({"machine_id": "new"}, "host-key-changed"),
    "reinstalled without our SSH key": ({"machine_id": "new"}, "key-refused-or-user-unknown"),
    "replaced by another node": ({"name": "new", "machine_id": "new"}, None),
    "replaced by the bootstrap node of another cluster": ({"name": "new"}, None),
}
UNREACHABLE = {
    "off": "time-out",
    "off behind a jump host": "ssh-failed",
    "without sshd": "connection-refused",
}
HOSTS = ["reachable", *UNREACHABLE, *OTHER_MACHINES]
COMMAND = re.compile(r"salt-run metalk8s_expand\.remove_node \S+(?: \w+=True)*")
CHANGING_COMMAND = re.compile(r"salt-run metalk8s_expand\.(expand|remove_node|replace_node) ")
SWITCH_OFF = "switch (it|the node's host) off, and then use force=True"
MAX_COMMANDS = 5
FIRST_OPTIONS = [
    pytest.param("", id="plain"),
    pytest.param(" force=True", id="force", marks=pytest.mark.full),
]


def put_other_machine(cluster, node, name=None, machine_id=None):
    """Let SSH find another machine at a node's address. ``name`` is the ID of its minion."""
    other = Machine(ADDRESSES[node], machine_id or cluster.machine(node).machine_id)
    if name:
        other.install_minion(name)
    cluster.ssh.impostors[other.address] = other
    return other


def find_machine(cluster, name):
    return cluster.ssh.impostors.get(ADDRESSES[name]) or cluster.machine(name)


def set_up(cluster, name, host, kubelet_is_alive, node_state, is_declared):
    """Put the node in this state, and return its own host.

    A kubelet that is alive without its host at the address runs at another one.
    """
    own_host = cluster.machine(name)
    if host in UNREACHABLE:
        own_host.ssh_failure = UNREACHABLE[host]
    elif host in OTHER_MACHINES:
        arguments, ssh_failure = OTHER_MACHINES[host]
        put_other_machine(cluster, name, **arguments)
        find_machine(cluster, name).ssh_failure = ssh_failure
        find_machine(cluster, name).facts["authority"] = "bootstrap" in host
    if not kubelet_is_alive:
        cluster.stop_kubelet(name)
        # Containers outlive their kubelet, but not their host.
        if host not in ("reachable", "without sshd"):
            cluster.power_off(name)
    if node_state == "terminating":
        cluster.node(name)["metadata"].update(deletionTimestamp="now", finalizers=["a.b/hold"])
    elif node_state == "absent":
        cluster.delete_node(name)
    if not is_declared:
        del cluster.pillar["nodes"][name]
    return own_host


def follow_advice(cluster, name, command, result):
    """Do what the error says, and return the next command."""
    error = error_of(result)
    text = error["text"]
    if "kubectl patch node" in text:
        del cluster.node(name)["metadata"]["finalizers"]
        return command
    suggested = [line for line in COMMAND.findall(error["hint"]) if "dry_run" not in line]
    if suggested:
        return suggested[0]
    assert re.search(SWITCH_OFF, text), text
    if "switch it off" in text:
        find_machine(cluster, name).ssh_failure = "time-out"
    cluster.power_off(name)
    return f"salt-run metalk8s_expand.remove_node {name} force=True"


@pytest.mark.slow
@pytest.mark.no_cover
@pytest.mark.parametrize("first_option", ["", " force=True"], ids=["plain", "force"])
@pytest.mark.parametrize("name", ["w-1", "cp-1"])
@pytest.mark.parametrize("is_declared", [True, False], ids=["declared", "undeclared"])
@pytest.mark.parametrize("node_state", ["present", "terminating", "absent"])
@pytest.mark.parametrize("kubelet_is_alive", [True, False], ids=["alive", "dead"])
@pytest.mark.parametrize("host", HOSTS)
def test_advice_ends_with_the_node_removed(
    cluster, host, kubelet_is_alive, node_state, is_declared, name, first_option
):
    own_host = set_up(cluster, name, host, kubelet_is_alive, node_state, is_declared)
    machine = find_machine(cluster, name)
    command = f"salt-run metalk8s_expand.remove_node {name}{first_option}"
    errors = []

    for attempt in itertools.count(1):
        is_running = name in cluster.kube.nodes_by_name and name not in cluster.kube.dead_kubelets
        prediction = cluster.run(f"{command} dry_run=True")
        result = cluster.run(command)
        if own_host.is_wiped:
            cluster.stop_kubelet(name)
        if "error" in result:
            assert prediction["retcode"] == result["retcode"]
        else:
            assert prediction["retcode"] == 0
            assert own_host.is_wiped or not is_running, "a live node was removed without a reset"
        if result["retcode"] == 0:
            break
        errors.append((command, error_of(result)["text"]))
        assert errors[-1] not in errors[:-1], f"the advice goes in a circle: {errors}"
        assert attempt < MAX_COMMANDS, errors
        command = follow_advice(cluster, name, command, result)

    assert cluster.is_removed(name)
    assert machine is own_host or machine.requests == [], "another machine was changed"
    if host == "reachable" and (is_declared or node_state != "absent"):
        assert own_host.is_wiped


def follow_commands(cluster, command, work_by_hand):
    """Run a command, and those that its errors suggest, until one succeeds.

    ``work_by_hand`` gets the text of an error that suggests none, and returns the next command.
    """
    errors = []
    while True:
        for part in command.split(" && "):
            prediction = cluster.run(f"{part} dry_run=True")
            result = cluster.run(part)
            assert prediction["retcode"] == (result["retcode"] if "error" in result else 0)
            if result["retcode"]:
                break
        else:
            return
        error = result.get("error") or next(filter(None, (n["error"] for n in result["nodes"])))
        errors.append((command, error["text"]))
        assert errors[-1] not in errors[:-1], f"the advice goes in a circle: {errors}"
        assert len(errors) < MAX_COMMANDS, errors
        commands = [
            line for each in (error, *error["problem_details"]) for line in each["commands"]
        ]
        suggested = [
            line for line in commands if CHANGING_COMMAND.match(line) and "dry_run" not in line
        ]
        command = suggested[0] if suggested else work_by_hand(error["text"]) or command


@pytest.mark.slow
@pytest.mark.no_cover
@pytest.mark.parametrize("first_option", FIRST_OPTIONS)
@pytest.mark.parametrize("is_declared", [True, False], ids=["declared", "undeclared"])
@pytest.mark.parametrize("master_host", ["reachable", "off", "without sshd", "reinstalled"])
@pytest.mark.parametrize("worker_host", HOSTS)
def test_advice_ends_with_several_nodes_removed(
    cluster, worker_host, master_host, is_declared, first_option
):
    hosts = {"w-1": worker_host, "cp-1": master_host}
    for name, host in hosts.items():
        set_up(cluster, name, host, host == "reachable", "present", is_declared)
    command = "salt-run metalk8s_expand.remove_node w-1,cp-1"

    def switch_off(text):
        assert re.search(SWITCH_OFF, text), text
        for name in hosts:
            if find_machine(cluster, name).ssh_failure:
                find_machine(cluster, name).is_on = False
                cluster.power_off(name)
        return f"{command} force=True"

    follow_commands(cluster, command + first_option, switch_off)

    for name, host in hosts.items():
        assert cluster.is_removed(name)
        assert bool(find_machine(cluster, name).requests) == (host == "reachable")


@pytest.mark.slow
@pytest.mark.no_cover
@pytest.mark.parametrize("first_option", FIRST_OPTIONS)
@pytest.mark.parametrize(("old", "new"), [("w-1", "w-1"), ("cp-1", "cp-1"), ("cp-1", "cp-9")])
@pytest.mark.parametrize(
    ("host", "moves", "fault"),
    [
        ("live", True, "a bare Pod"),
        ("live", True, "no sshd"),
        ("live", True, "no systemd on the new host"),
        ("off", True, "a full disk on the new host"),
        ("off", True, "a deleted Node"),
        ("reinstalled", False, "a deleted Node"),
        ("reinstalled", False, "a full disk on the new host"),
        ("reimaged", False, "a bare Pod"),
    ],
)
def test_advice_ends_with_the_node_replaced(
    tmp_path, host, moves, fault, old, new, first_option, simulation
):
    cluster = create_cluster(tmp_path)
    old_machine = cluster.machine(old)
    scenario = Scenario(old, new, host, moves)
    command = scenario.set_up(cluster).removesuffix(" force=True")
    if fault == "a bare Pod":
        cluster.kube.put_pod(pod("bare", ""), old)
    elif fault == "no sshd":
        old_machine.ssh_failure = "connection-refused"
        scenario = replace(scenario, host="off")
    elif fault == "no systemd on the new host":
        cluster.machines[SPARE_ADDRESS].lacks_systemd = True
    elif fault == "a full disk on the new host":
        cluster.behaviors[new] = Behavior(fails_in_highstate="no space left")
    else:
        del cluster.kube.nodes_by_name[old]

    def work_by_hand(text):
        if re.search(SWITCH_OFF, text):
            cluster.power_off(old)
            return f"{command} force=True"
        assert "systemd" in text or "no space left" in text, text
        cluster.machines[SPARE_ADDRESS].lacks_systemd = False
        cluster.behaviors[new] = Behavior()
        return None

    follow_commands(cluster, command + first_option, work_by_hand)

    scenario.check(cluster, old_machine)


@pytest.mark.slow
@pytest.mark.no_cover
@pytest.mark.parametrize(
    "first_command", ["expand {}", "expand {} redeploy=True", "replace_node {}"]
)
@pytest.mark.parametrize("failure", ["", "no space left"], ids=["works", "fails once"])
@pytest.mark.parametrize(
    ("name", "profile", "is_wiped"),
    [
        ("w-1", "control-plane-worker", False),
        ("cp-1", "control-plane-infra", False),
        ("w-1", "infra", True),
        ("cp-1", "worker", True),
    ],
)
def test_advice_ends_with_the_declared_roles(
    tmp_path, name, profile, is_wiped, failure, first_command, simulation
):
    cluster = create_cluster(tmp_path)
    cluster.declare_like(name, name, profile=profile)
    cluster.behaviors[name] = Behavior(fails_in_highstate=failure)

    def free_space(text):
        assert "no space left" in text, text
        cluster.behaviors[name] = Behavior()

    follow_commands(cluster, f"salt-run metalk8s_expand.{first_command.format(name)}", free_space)

    declared_roles = roles.PROFILES[profile].roles
    assert roles.parse_roles(cluster.node(name)["metadata"]["labels"]) == declared_roles
    assert bool(cluster.member(name)) == (roles.ETCD in declared_roles)
    assert cluster.machine(name).history == (["wiped", "installed"] if is_wiped else [])


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("force", [False, True])
def test_no_command_is_suggested_that_would_cost_the_quorum(cluster, host, force):
    set_up(cluster, "cp-1", host, False, "present", True)
    cluster.member("cp-2").is_reachable = False

    plan = cluster.remove("cp-1", force=force, dry_run=True)

    assert (plan["retcode"], plan["next_command"]) == (6, None)


@pytest.mark.parametrize(
    ("host", "commands"),
    [
        ("off", 2),
        ("off behind a jump host", 2),
        ("reinstalled", 2),
        ("reinstalled from the template", 1),
        ("reinstalled with a new host key", 2),
        ("replaced by another node", 2),
    ],
)
def test_dead_node_needs_no_manual_work(cluster, host, commands):
    set_up(cluster, "cp-1", host, False, "present", True)
    command = "salt-run metalk8s_expand.remove_node cp-1"

    for _ in range(commands - 1):
        command = cluster.run(f"{command} dry_run=True")["next_command"]

    assert cluster.run(command)["retcode"] == 0


class TestAddressOfAnotherNode:
    """The old name is no longer declared, and a new one has its address."""

    def rename(self, cluster, name):
        nodes = cluster.pillar["nodes"]
        nodes["new"] = {**nodes.pop(name), "ssh": {"user": "admin", "sudo": True}}
        find_machine(cluster, name).user = "admin"

    def test_renamed_node_is_reached_with_the_new_ssh_settings(self, cluster):
        self.rename(cluster, "w-1")

        assert cluster.remove("w-1")["retcode"] == 0
        assert cluster.machine("w-1").is_wiped

    @pytest.mark.parametrize("member_name", ["cp-1", "restored", ""])
    @pytest.mark.parametrize("is_reinstalled", [False, True])
    def test_member_leaves_with_its_old_name(self, cluster, member_name, is_reinstalled):
        if is_reinstalled:
            cluster.power_off("cp-1")
            cluster.reinstall("cp-1", "new")
        self.rename(cluster, "cp-1")
        cluster.etcd.led_by = 2
        cluster.etcd.listed[1].name = member_name

        assert cluster.remove("cp-1", force=is_reinstalled)["retcode"] == 0
        assert list(cluster.etcd.listed) == [2, 3]

    def test_quorum_guard_counts_the_member_of_a_renamed_node(self, cluster):
        self.rename(cluster, "cp-1")
        cluster.stop("cp-2", ETCD)

        assert (cluster.remove("cp-1")["retcode"], cluster.changes) == (6, [])

    def test_failed_login_under_the_new_name_may_still_be_the_node(self, cluster):
        self.rename(cluster, "w-1")
        cluster.stop_node("w-1")
        cluster.machine("w-1").ssh_failure = "sudo-needs-password"

        plan = cluster.remove("w-1", dry_run=True, force=True)

        assert plan["refusal_codes"] == ["login-failed"]
        assert "fix SSH" in plan["refused"][0]

    def test_failed_login_to_a_deployed_successor_is_no_sign_of_life(self, cluster):
        cluster.power_off("cp-1")
        del cluster.pillar["nodes"]["cp-1"]
        cluster.kube.nodes_by_name["new"] = ready_node("new", "node", address=ADDRESSES["cp-1"])
        cluster.machine("cp-1").ssh_failure = "key-refused-or-user-unknown"

        command = cluster.remove("cp-1", dry_run=True)["next_command"]

        assert cluster.follow_preview(command)["retcode"] == 0
        assert list(cluster.etcd.listed) == [2, 3]

    def test_member_of_a_successor_stays(self, cluster):
        cluster.stop_node("cp-1")
        put_other_machine(cluster, "cp-1", "new", machine_id="new")
        self.rename(cluster, "cp-1")
        cluster.etcd.listed[1].name = "new"

        assert cluster.remove("cp-1", force=True)["retcode"] == 0
        assert cluster.etcd.changed == []


@pytest.mark.parametrize("cause", ["host-key-changed", "no-sudo", "time-out"])
def test_advice_for_a_live_node_includes_the_hint_for_ssh(cluster, cause):
    cluster.machine("w-1").ssh_failure = cause

    [problem] = error_of(cluster.remove("w-1"))["problems"]

    assert "SSH failed" in problem
    assert "make it reachable: fix SSH" in problem


def test_own_host_with_a_new_machine_id_is_wiped_rather_than_abandoned(cluster):
    cluster.machine("w-1").facts["machine_id"] = "new"
    assert "restart the kubelet" in error_of(cluster.remove("w-1"))["problems"][0]
    cluster.stop_kubelet("w-1")

    command = cluster.remove("w-1", force=True, dry_run=True)["next_command"]

    assert cluster.follow_preview(command)["retcode"] == 0
    assert cluster.machine("w-1").is_wiped


def test_command_without_force_includes_the_options_for_the_drain(cluster):
    cluster.kube.put_pod(pod("bare", ""), "w-1")

    command = cluster.remove("w-1", force=True, dry_run=True)["next_command"]

    assert cluster.run(command)["retcode"] == 0


@pytest.mark.parametrize("machine", ["rejects the login", "is another node"])
def test_host_that_was_not_wiped_after_a_forced_removal_is_a_warning(cluster, machine):
    del cluster.pillar["nodes"]["cp-1"]
    cluster.power_off("cp-1")
    cluster.remove("cp-1", force=True)
    put_other_machine(cluster, "cp-1", "other")
    cluster.machine("cp-1").ssh_failure = "no-sudo" if machine == "rejects the login" else None

    report = cluster.remove("cp-1")

    assert (report["unchanged"], len(report["plan"]["warnings"])) == (True, 1)


@pytest.mark.parametrize("cause", ["key-refused-or-user-unknown", "connection-refused", "no-sudo"])
def test_unrelated_machine_at_the_address_of_a_deleted_node_can_be_ignored(cluster, cause):
    cluster.stop_node("w-1")
    cluster.delete_node("w-1")
    cluster.machine("w-1").ssh_failure = cause
    undeclared_nodes.save_manifest(cluster.opts, settings.parse(cluster.pillar).node("w-1"))

    refusal = cluster.remove("w-1", force=True)
    assert refusal["retcode"] == 5

    del cluster.pillar["nodes"]["w-1"]
    [saved_settings] = re.findall(r": rm (\S+);", error_of(refusal)["text"])
    Path(saved_settings).unlink()
    assert cluster.remove("w-1", force=True)["retcode"] == 0


def test_live_node_is_removed_once_its_address_is_corrected(cluster):
    cluster.machines["192.0.2.44"] = Machine("192.0.2.44", cluster.machine("w-1").machine_id)
    cluster.pillar["nodes"]["w-1"]["address"] = "192.0.2.44"

    [problem] = error_of(cluster.remove("w-1"))["problems"]
    [address] = re.findall(r"last reported ([\d.]+)", problem)
    cluster.pillar["nodes"]["w-1"]["address"] = address

    assert cluster.remove("w-1")["retcode"] == 0
    assert cluster.kube.evicted == ["ds", "web"]


@pytest.mark.parametrize("has_key", [True, False])
def test_undeclared_node_is_wiped_after_a_rollback(cluster, has_key):
    undeclared_nodes.save_manifest(cluster.opts, settings.parse(cluster.pillar).node("w-1"))
    del cluster.pillar["nodes"]["w-1"]
    del cluster.kube.nodes_by_name["w-1"]
    if not has_key:
        del cluster.keys.known["w-1"]

    assert cluster.remove("w-1")["retcode"] == 0
    assert cluster.machine("w-1").is_wiped


def test_unstarted_member_of_an_undeclared_node_is_found_by_its_ssh_address(cluster):
    del cluster.pillar["nodes"]["cp-1"]
    cluster.kube.nodes_by_name["cp-1"] = {
        **ready_node("cp-1", "master", "etcd", address=ADDRESSES["cp-1"]),
        "status": {},
    }
    cluster.etcd.led_by = 2
    del cluster.etcd.listed[1]
    cluster.etcd.add("192.0.2.1")

    assert cluster.remove("cp-1")["retcode"] == 0
    assert list(cluster.etcd.listed) == [2, 3]


def move_member_of_cp_1(cluster):
    """Leave the etcd member of cp-1 at an address and under a name that no node has."""
    del cluster.etcd.listed[1]
    cluster.etcd.led_by = 2
    cluster.etcd.put(Member(26, "192.0.2.26", "lost"))


def test_unknown_member_is_removed_through_the_pod_of_a_healthy_voter(cluster):
    move_member_of_cp_1(cluster)

    [problem] = cluster.remove("cp-1", dry_run=True)["refused"]

    words = shlex.split(problem.rpartition("bootstrap node: ")[2])
    assert words[:7] == ["kubectl", "-n", "kube-system", "exec", "etcd-boot", "--", "etcdctl"]
    assert words[-3:-1] == ["member", "remove"]
    del cluster.etcd.listed[int(words[-1], 16)]
    assert cluster.remove("cp-1")["retcode"] == 0


def test_removal_of_a_member_that_the_quorum_needs_is_not_suggested(cluster):
    move_member_of_cp_1(cluster)
    cluster.addresses["lost"] = "192.0.2.26"
    cluster.install("lost", "etcd")
    cluster.delete_node("lost")
    del cluster.keys.known["lost"]
    cluster.member("cp-2").is_reachable = False

    [problem] = cluster.remove("cp-1", dry_run=True)["refused"]

    assert "no known node" in problem
    assert "etcdctl" not in problem


def test_deleting_a_slow_pod_is_not_suggested_before_its_eviction(cluster):
    """A deletion would bypass the Pod's disruption budget."""
    slow_pod = pod("slow")
    slow_pod.setdefault("spec", {})["terminationGracePeriodSeconds"] = 7200
    cluster.kube.put_pod(slow_pod, "w-1")

    [blocked] = cluster.remove("w-1", dry_run=True)["blocked_pods"]

    assert blocked["hint"] == "increase drain_timeout_s to more than 7200"
    assert cluster.remove("w-1", dry_run=True, drain_timeout_s=7201)["blocked_pods"] == []
