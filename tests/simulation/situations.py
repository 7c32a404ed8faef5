"""The main situations of each command. A situation sets a cluster up, and returns the command."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from tests.fakes.nodes import write_labels
from tests.fakes.pods import EMPTY
from tests.simulation import unknowns
from tests.simulation.cluster import LOGIN_REJECTED, LONG_PAUSE_S, METALK8S, SPARE_ADDRESS, Cluster
from tests.simulation.machines import API_SERVER, KUBE_PROXY, KUBELET, MINION
from tests.simulation.operator import Operator
from tests.simulation.replica_sets import DNS
from tests.simulation.workloads import name_pod

SITUATIONS = {**unknowns.SITUATIONS}
# Their commands cannot succeed as they are, so only the advice is of interest.
REFUSALS = {**unknowns.REFUSALS}
# The deployments differ in how a master joins and leaves.
STANDALONE_SITUATIONS = (
    "add_master_and_infra",
    "add_roles",
    "remove_leader",
    "move_master",
    "reboot_worker",
)
STARTUP_TAINT = {"key": "example.com/agent-not-ready", "effect": "NoExecute"}


def create_operator(directory, deployment, nodes=("cp-1", "cp-2", "w-1")):
    """Return the operator of a cluster with these nodes besides ``boot``."""
    cluster = Cluster(directory, deployment)
    cluster.clock.min_pause_s = LONG_PAUSE_S
    cluster.pillar["profiles"] = {"tainted-worker": {"roles": ["node"], "taints": [STARTUP_TAINT]}}
    cluster.add(*nodes)
    cluster.workloads.start()
    return Operator(cluster, directory, [f"{deployment}: {', '.join(['boot', *nodes])}"])


def inherit_cluster(directory):
    """Return the operator of a cluster that was built without the extension, and has had a life."""
    cluster = Cluster(directory, METALK8S)
    cluster.clock.min_pause_s = LONG_PAUSE_S
    cluster.pillar["profiles"] = {"tainted-worker": {"roles": ["node"], "taints": [STARTUP_TAINT]}}
    # Only the hosts that are still blank are known.
    (directory / "known_hosts").write_text("192.0.2.??? ssh-ed25519 AAAA\n")
    cluster.add_by_hand("cp-1", "master", "etcd")
    cluster.add_by_hand("cp-2", "master", "etcd", user="root")
    cluster.add_by_hand("infra-1", "infra", user="admin")
    cluster.add_by_hand("w-1", "node")
    cluster.add_by_hand("w-2", "node")
    write_labels(cluster.node("w-1"), "kubectl-label", {"example.com/rack": "a"})
    cluster.node("cp-2")["spec"]["taints"] = [{"key": "example.com/slow", "effect": "NoSchedule"}]
    cluster.node("infra-1")["spec"]["taints"] = [
        {"key": "example.com/repair", "effect": "NoExecute"}
    ]
    cluster.forget_events()
    cluster.workloads.start()
    cluster.cordon("infra-1")
    cluster.power_off("w-2")
    story = ["built by hand: boot, cp-1, cp-2, w-1, the cordoned infra-1 and the dead w-2"]
    return Operator(cluster, directory, story)


def situation(function):
    SITUATIONS[function.__name__] = function
    return function


def refusal(function):
    REFUSALS[function.__name__] = function
    return function


def _run(cluster, command):
    """Run a command as the operator, whose intentions the invariants take into account."""
    return Operator(cluster, Path(cluster.opts["cachedir"]).parent).execute(command)


def _add_situations(function, **variants):
    for name, arguments in variants.items():
        SITUATIONS[name] = partial(function, **arguments)


def _declare_and_run(cluster, command, names):
    cluster.declare(*names)
    return command


_add_situations(
    _declare_and_run,
    prepare_hosts={"command": "prepare", "names": ["cp-3", "w-2"]},
    register_worker={"command": "register w-2", "names": ["w-2"]},
    add_worker={"command": "add_node w-2", "names": ["w-2"]},
    add_master_and_infra={"command": "expand", "names": ["cp-3", "infra-1"]},
    redeploy_worker={"command": "expand w-1 redeploy=True", "names": []},
    redeploy_master={"command": "expand cp-1 redeploy=True", "names": []},
    redeploy_two_nodes={"command": "expand cp-1,w-1 redeploy=True", "names": []},
    add_planned_worker={"command": "plan w-2 max_parallel=1", "names": ["w-2", "cp-3"]},
    remove_planned_worker={"command": "remove_node w-1 dry_run=True", "names": []},
    remove_worker={"command": "remove_node w-1", "names": []},
    remove_live_worker_by_force={"command": "remove_node w-1 force=True", "names": []},
    remove_master_and_worker={"command": "remove_node cp-1,w-1", "names": []},
    reboot_worker={"command": "reboot_node w-1", "names": []},
    reboot_planned_worker={"command": "reboot_node w-1 sls=patch dry_run=True", "names": []},
    remove_two_masters={"command": "remove_node cp-1,cp-2", "names": []},
)


@situation
def reboot_leader_and_worker(cluster):
    cluster.etcd.led_by = cluster.member("cp-1").id
    return "reboot_node cp-1,w-1 sls=patch"


@situation
def reboot_slow_worker_with_data(cluster):
    cluster.replica_sets.start("db", "w-1")
    cluster.replica_sets.give_volume("db", "w-1")
    cluster.replica_sets.start("shop", "w-1")
    cluster.machine("w-1").shutdown_s = 30
    return "reboot_node w-1"


@situation
def reboot_worker_through_its_state(cluster):
    cluster.behaviors["w-1"].state_reboots = True
    cluster.behaviors["w-1"].state_result = None
    return "reboot_node w-1 sls=patch"


@situation
def reboot_worker_with_the_last_image(cluster):
    cluster.replica_sets.start("shop", "w-1", fault="no image")
    return "reboot_node w-1 drain_timeout_s=20"


@situation
def add_second_master(cluster):
    assert cluster.remove("cp-1,cp-2")["ok"]
    del cluster.pillar["nodes"]["cp-2"]
    return "expand cp-1,w-1"


@situation
def add_prepared_master(cluster):
    cluster.declare("cp-3")
    assert cluster.prepare()["ok"]
    return "expand"


@situation
def add_copied_worker(cluster):
    cluster.declare("w-2")
    assert cluster.prepare()["ok"]
    cluster.clone(cluster.machine("w-2"))
    return "expand"


@situation
def remove_returned_master(cluster):
    cluster.power_off("cp-1")
    del cluster.pillar["nodes"]["cp-1"]
    assert cluster.remove("cp-1", force=True)["ok"]
    cluster.boot_removed(cluster.machine("cp-1"))
    return "remove_node cp-1"


@situation
def add_requested_worker(cluster):
    cluster.declare("w-2")
    cluster.call("request", "w-2")
    return "work"


@situation
def add_roles(cluster):
    cluster.declare_like("w-1", "w-1", profile="control-plane-worker")
    return "expand w-1 redeploy=True"


@situation
def redeploy_after_a_failed_role_addition(cluster):
    command = add_roles(cluster)
    cluster.declare("w-2", fails_early="no route")
    assert not cluster.expand("w-1,w-2", redeploy=True)["ok"]
    del cluster.pillar["nodes"]["w-2"]
    return command


@situation
def restore_deleted_master(cluster):
    cluster.delete_node("cp-1")
    return "expand"


@situation
def demote_deleted_master(cluster):
    cluster.delete_node("cp-1")
    cluster.declare_like("cp-1", "cp-1", profile="worker")
    return "expand"


@situation
def remove_leader(cluster):
    cluster.etcd.led_by = cluster.member("cp-1").id
    del cluster.pillar["nodes"]["cp-1"]
    return "remove_node cp-1"


@situation
def remove_deleted_master_that_is_declared_as_a_worker(cluster):
    demote_deleted_master(cluster)
    return "remove_node cp-1"


@situation
def remove_deleted_worker_by_force(cluster):
    cluster.delete_node("w-1")
    return "remove_node w-1 force=True"


@situation
def remove_name_at_the_address_of_another_node(cluster):
    cluster.declare_like("w-1", "w-9")
    return "remove_node w-9"


@situation
def remove_dead_master(cluster):
    cluster.power_off("cp-1")
    return "remove_node cp-1 force=True"


@situation
def remove_master_beside_a_dead_one(cluster):
    cluster.power_off("cp-2")
    return "remove_node cp-1,cp-2"


@situation
def remove_master_beside_a_registered_one(cluster):
    cluster.declare("cp-3")
    cluster.call("register", "cp-3")
    return "remove_node cp-1"


@situation
def remove_master_beside_a_self_registered_node(cluster):
    cluster.delete_node("w-1")
    cluster.machine("w-1").boot()
    return remove_leader(cluster)


@situation
def remove_peer_of_a_killed_pod_test(cluster):
    cluster.declare("w-2")
    pods = cluster.kube.pod_network.pods
    cluster.run_until_killed("expand", lambda: len(pods) == 2)
    # Releases up to 0.4.0 left it schedulable, and their plans for this state must stay valid.
    cluster.workloads.forget_node("w-2")
    cluster.uncordon("w-2")
    return "remove_node w-1,w-2"


def _force_out_live_worker(cluster, sign):
    cluster.hide(cluster.machine("w-1"), but=[sign])
    return "remove_node w-1 force=True"


_add_situations(
    _force_out_live_worker,
    force_out_worker_with_only_a_lease={"sign": KUBELET},
    force_out_worker_with_only_a_minion={"sign": MINION},
    force_out_worker_with_only_containers={"sign": "ports"},
)


@situation
def force_out_worker_that_only_refuses_connections(cluster):
    machine = cluster.machine("w-1")
    cluster.hide(machine, but=["ports"])
    machine.stopped.add(KUBE_PROXY)
    return "remove_node w-1 force=True"


@situation
def force_out_worker_that_only_rejects_the_login(cluster):
    machine = cluster.machine("w-1")
    cluster.hide(machine, but=[])
    machine.ssh_failure = LOGIN_REJECTED
    return "remove_node w-1 force=True"


def _force_out_recovering_worker(cluster, program):
    machine = cluster.machine("w-1")
    cluster.hide(machine, but=[])
    machine.starts_when_cordoned = program
    return "remove_node w-1 force=True"


_add_situations(
    _force_out_recovering_worker,
    force_out_worker_whose_kubelet_starts_again={"program": KUBELET},
    force_out_worker_whose_minion_starts_again={"program": MINION},
)


@situation
def remove_worker_behind_a_blank_twin(cluster):
    machine = cluster.machine("w-1")
    cluster.stop("w-1", KUBELET, MINION)
    cluster.misdirect_ssh(machine)
    return "remove_node w-1"


@situation
def remove_worker_without_kubelet(cluster):
    cluster.stop_kubelet("w-1")
    return "remove_node w-1"


@situation
def remove_worker_that_was_added_by_hand(cluster):
    Path(cluster.opts["known_hosts_file"]).write_text("")
    cluster.add_by_hand("w-2", "node")
    return "remove_node w-2"


@situation
def remove_cordoned_worker(cluster):
    cluster.cordon("w-1")
    return "remove_node w-1"


@situation
def remove_worker_that_is_uncordoned_after_its_drain(cluster):
    # Unlike a closure, a partial follows the cluster into its copies.
    cluster.when(partial(_is_drained, cluster, "w-1"), partial(cluster.uncordon, "w-1"))
    return "remove_node w-1"


def _is_drained(cluster, name):
    return name in cluster.kube.nodes_by_name and not cluster.storage.list_attached(name)


@situation
def remove_master_that_is_uncordoned_without_its_member(cluster):
    cluster.when(partial(_has_no_member, cluster, "cp-1"), partial(cluster.uncordon, "cp-1"))
    return "remove_node cp-1"


def _has_no_member(cluster, name):
    return name in cluster.kube.nodes_by_name and not cluster.etcd.find(cluster.addresses[name])


@situation
def remove_master_that_is_elected_at_the_last_moment(cluster):
    cluster.when(partial(_has_only_etcd, cluster, "cp-1"), partial(_elect, cluster, "cp-1"))
    return "remove_node cp-1"


def _has_only_etcd(cluster, name):
    return not cluster.machine(name).runs(API_SERVER) and cluster.member(name)


def _elect(cluster, name):
    cluster.etcd.led_by = cluster.member(name).id


@situation
def remove_dead_worker_whose_pod_cannot_be_deleted(cluster):
    cluster.power_off("w-1")
    cluster.kube.rejections[name_pod("w-1")] = (500, "failed calling webhook")
    return "remove_node w-1 force=True"


@situation
def remove_master_beside_a_stopped_api_server(cluster):
    cluster.stop("boot", API_SERVER)
    return "remove_node cp-1"


@situation
def remove_cordoned_worker_with_a_budget(cluster):
    cluster.cordon("w-1")
    return remove_worker_with_a_budget(cluster)


@situation
def remove_dead_successor_of_an_unfinished_replacement(cluster):
    cluster.workloads.protect("cp-1")
    cluster.declare("cp-9")
    assert _run(cluster, "replace_node cp-1 new=cp-9 drain_timeout_s=20").exit_code
    cluster.repair()
    cluster.power_off("cp-9")
    del cluster.pillar["nodes"]["cp-9"]
    return "remove_node cp-9 force=True"


@situation
def remove_dead_voter_at_the_address_of_a_worker(cluster):
    cluster.reinstall("cp-1", "fresh")
    del cluster.pillar["nodes"]["cp-1"]
    cluster.delete_node("cp-1")
    cluster.addresses["w-2"] = cluster.addresses["cp-1"]
    cluster.add_by_hand("w-2", "node")
    return "remove_node cp-1 force=True"


@situation
def add_slow_worker_that_lacks_a_route(cluster):
    cluster.power_off("w-1")
    cluster.declare("w-2")
    cluster.routing.blocked.append({"w-2", "cp-1"})
    cluster.minions.delays["w-2"] = 12
    return "expand w-2"


@refusal
def redeploy_master_beside_a_dead_one(cluster):
    cluster.power_off("cp-2")
    del cluster.pillar["nodes"]["cp-2"]
    return "expand cp-1 redeploy=True"


@situation
def remove_worker_with_a_budget(cluster):
    cluster.workloads.protect("w-1")
    return "remove_node w-1 drain_timeout_s=20"


def _evict_workload(cluster, command, name="shop", **workload):
    cluster.replica_sets.start(name, "w-1", "w-1", **workload)
    return command


_add_situations(
    _evict_workload,
    remove_worker_with_the_dns={"command": "remove_node w-1", "name": DNS},
    redeploy_worker_with_data={"command": "expand w-1 redeploy=True", "volumes": [EMPTY]},
    remove_worker_with_the_last_image={
        "command": "remove_node w-1 drain_timeout_s=20",
        "fault": "no image",
    },
    remove_worker_and_give_up_a_workload={
        "command": "remove_node w-1 accept_loss=ns/shop",
        "fault": "rejected",
    },
    remove_worker_and_give_up_its_data={
        "command": "remove_node w-1 accept_loss=ns/shop:data dry_run=True",
        "volumes": [EMPTY],
    },
)
REFUSALS.update(
    reboot_bootstrap_node=lambda cluster: "reboot_node boot",
    remove_worker_with_data=partial(_evict_workload, command="remove_node w-1", volumes=[EMPTY]),
    remove_worker_with_a_quota=partial(
        _evict_workload, command="remove_node w-1", fault="rejected"
    ),
)


@situation
def remove_master_with_the_last_image(cluster):
    cluster.replica_sets.start("shop", "cp-1", fault="no image")
    return "remove_node cp-1 drain_timeout_s=20"


@situation
def remove_worker_whose_pod_preempts_another(cluster):
    cluster.replica_sets.start("batch", "cp-1")
    cluster.replica_sets.start("shop", "w-1")
    cluster.replica_sets.sets["shop"].preempts = "batch"
    return "remove_node w-1 drain_timeout_s=20"


@situation
def add_worker_with_a_broken_pod_network(cluster):
    cluster.declare("w-2")
    cluster.workloads.break_network("w-2")
    return "expand"


@situation
def add_worker_without_routes(cluster):
    cluster.monitor_pod_network()
    cluster.declare("w-2", pod_network="True")
    return "expand"


@situation
def add_worker_while_another_is_dead(cluster):
    cluster.monitor_pod_network()
    cluster.power_off("w-1")
    cluster.declare("w-2")
    return "expand w-2"


@situation
def redeploy_cordoned_worker(cluster):
    cluster.cordon("w-1")
    return "expand w-1 redeploy=True"


@situation
def redeploy_worker_with_a_locked_kubelet(cluster):
    cluster.machine("w-1").locked_version = "v0"
    return "expand w-1 redeploy=True"


@situation
def taint_worker(cluster):
    cluster.declare_like("w-1", "w-1", profile="tainted-worker")
    return "expand"


@situation
def taint_worker_with_data(cluster):
    cluster.replica_sets.start("cache", "w-1", volumes=[EMPTY])
    cluster.declare_like("w-1", "w-1", profile="tainted-worker")
    return "expand w-1 accept_loss=ns/cache:data"


def _replace(cluster, old="cp-1", new="cp-1", host="live", **declaration):
    """``host`` is "live", "off", "reinstalled", or "reimaged", which keeps the machine ID."""
    if host == "off":
        cluster.power_off(old)
    elif host != "live":
        cluster.reinstall(old, "fresh" if host == "reinstalled" else None)
    cluster.declare_like(old, new, **declaration)
    force = " force=True" if host in ("off", "reinstalled") else ""
    return f"replace_node {old}{f' new={new}' if new != old else ''}{force}"


_add_situations(
    _replace,
    replace_master={"new": "cp-9", "address": SPARE_ADDRESS},
    replace_worker={"old": "w-1", "new": "w-9", "address": SPARE_ADDRESS},
    move_master={"address": SPARE_ADDRESS},
    rename_master={"new": "cp-9"},
    demote_master={"profile": "worker"},
    replace_dead_master={"host": "off", "address": SPARE_ADDRESS},
    replace_reimaged_master={"host": "reimaged"},
    replace_reinstalled_master={"host": "reinstalled", "new": "cp-9"},
)


@situation
def replace_master_without_kubelet(cluster):
    cluster.stop_kubelet("cp-1")
    return _replace(cluster, new="cp-9", address=SPARE_ADDRESS)


@situation
def replace_deleted_worker(cluster):
    cluster.delete_node("w-1")
    cluster.declare("w-9")
    return "replace_node w-1 new=w-9"


@situation
def rename_worker_beside_an_outdated_proxy(cluster):
    cluster.machine("cp-2").proxy.pop()
    cluster.node("cp-2")["metadata"]["labels"][STALE_PROXY_LABEL] = "true"
    return _replace(cluster, "w-1", "w-9")


@situation
def replace_one_of_two_dead_masters(cluster):
    cluster.add("cp-3", "cp-4")
    cluster.power_off("cp-2")
    return _replace(cluster, host="off", address=SPARE_ADDRESS)


@situation
def replace_master_that_died_beside_a_learner(cluster):
    command = _replace(cluster, new="cp-9", address=SPARE_ADDRESS)
    cluster.behaviors["cp-9"].etcd_starts = False
    cluster.run_until_killed(command, lambda: cluster.etcd.find(SPARE_ADDRESS), with_jobs=True)
    cluster.behaviors["cp-9"].etcd_starts = True
    cluster.power_off("cp-1")
    return f"{command} force=True"


@situation
def replace_worker_with_a_broken_pod_network(cluster):
    cluster.workloads.break_network("w-9")
    return _replace(cluster, "w-1", "w-9", address=SPARE_ADDRESS) + " drain_timeout_s=60"


REFUSALS.update(
    remove_bootstrap_node=lambda cluster: "remove_node boot",
    replace_bootstrap_node=lambda cluster: "replace_node boot",
    replace_master_with_a_working_one=lambda cluster: "replace_node cp-1 cp-2",
)


@refusal
def force_out_worker_that_trusts_an_earlier_master_key(cluster):
    cluster.machine("w-1").facts["master_key"] = "an earlier key"
    cluster.stop("w-1", MINION)
    cluster.stop_kubelet("w-1")
    return "remove_node w-1 force=True"


@refusal
def replace_worker_with_a_host_of_another_cluster(cluster):
    machine = cluster.machines[SPARE_ADDRESS]
    machine.install_minion("w-1")
    machine.start(KUBELET)
    machine.facts["master_key"] = "another master's key"
    return _replace(cluster, "w-1", "w-1", address=SPARE_ADDRESS)


@refusal
def move_master_to_a_host_that_metalk8s_rejects(cluster):
    cluster.machines[SPARE_ADDRESS].conflict = "Package docker is installed"
    return _replace(cluster, address=SPARE_ADDRESS)


@refusal
def check_health_with_a_dead_voter_without_a_node(cluster):
    cluster.power_off("cp-1")
    cluster.delete_node("cp-1")
    del cluster.pillar["nodes"]["cp-1"]
    return "health"
