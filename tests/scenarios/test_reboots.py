"""``reboot_node``. The invariants of the simulation judge every command that the operator runs."""

import json

import pytest

from metalk8s_expand.cluster.health import monitor_peers, pod_network
from metalk8s_expand.cluster.nodes.cordon import is_cordoned
from metalk8s_expand.cluster.nodes.manifest import HOSTNAME_LABEL
from metalk8s_expand.cluster.workloads.drain_rules import MIRROR_ANNOTATION
from metalk8s_expand.operations.reboot.plan import REQUEST_LIFETIME_S
from metalk8s_expand.runs.journal import record
from tests.fakes.pods import EMPTY, pod
from tests.releases import CONTRACTS
from tests.simulation import situations
from tests.simulation.cluster import METALK8S, parse_command
from tests.simulation.machines import API_SERVER, KUBELET, MINION

pytestmark = pytest.mark.heavy

ETCD_LABEL = "node-role.kubernetes.io/etcd"
CONFIG_MAPS = "/api/v1/namespaces/{}/configmaps"
WORKERS = {"node-role.kubernetes.io/node": ""}
NO_NEED = "Reboot should not be necessary."
WEEK_S = 7 * 24 * 3600


@pytest.fixture
def operator(tmp_path):
    return situations.create_operator(tmp_path, METALK8S, ("cp-1", "cp-2", "w-1", "w-2"))


def list_rebooted(outcome):
    return [event.node for event in outcome.events if event.kind == "rebooted"]


def read_journal_unseen(cluster):
    """A request would fire the triggers again."""
    stored = cluster.kube.objects["/api/v1/namespaces/kube-system/configmaps"][record.NAME]
    return record.parse_config_map(stored)


def before_shutdown(cluster, action):
    cluster.when(
        lambda: any(each.boot_id for each in read_journal_unseen(cluster).reboots.values()), action
    )


def list_codes(result, key="note_details"):
    return [(each["code"], each["node"]) for each in result[key]]


def start_database(cluster, node="w-1", name="db", **spec):
    cluster.replica_sets.start(name, node, **spec)
    cluster.replica_sets.give_volume(name, node)


def add_pod(cluster, scope, kind, *volumes, node="w-1", **spec):
    """Add a Pod that nothing replaces."""
    namespace, _, name = scope.partition("/")
    added = pod(name, kind, *volumes, metadata={"namespace": namespace})
    for reference in added["metadata"]["ownerReferences"]:
        reference["name"] = name
    mounts = [{"name": volume["name"]} for volume in volumes]
    added["spec"] |= {"containers": [{"name": "main", "volumeMounts": mounts}], **spec}
    cluster.kube.put_pod(added, node)
    return added


def read_consent(refusal):
    return parse_command(refusal.advice[0])[2]["accept_loss"]


def track_outages(cluster):
    """Return a list that gets the number of hosts that are off, at every pause."""
    counts, machines = [], cluster.machines.values()
    cluster.on_tick = lambda: counts.append(sum(not each.is_on for each in machines))
    return counts


def test_workers_go_first_and_the_leader_last(operator, cluster):
    cluster.etcd.led_by = cluster.member("cp-1").id
    del cluster.pillar["nodes"]["w-2"]

    report = cluster.run("reboot_node '*' sls=patch")

    assert cluster.nodes_with("rebooted") == ["w-1", "w-2", "cp-2", "cp-1"]
    assert cluster.nodes_with("patched") == cluster.nodes_with("rebooted")
    assert len(cluster.nodes_with("leadership moved")) == 1
    assert report["retcode"] == 0
    assert report["patched_nodes"] == report["rebooted_nodes"] == cluster.nodes_with("rebooted")
    assert list_codes(report) == [("bootstrap-node", "boot"), ("bootstrap-node-spare", "boot")]


def test_member_that_is_elected_at_the_last_moment_hands_over(operator, cluster):
    def elect():
        cluster.etcd.led_by = cluster.member("cp-1").id

    before_shutdown(cluster, elect)

    outcome = operator.execute("reboot_node cp-1")

    assert [event.kind for event in outcome.events][-3:-1] == ["leadership moved", "rebooted"]


def test_profiles_select_declared_nodes(cluster):
    plan = cluster.run("reboot_node profiles=worker dry_run=True")

    assert [node["node"] for node in plan["nodes"]] == ["w-1", "w-2"]
    assert not cluster.changes


@pytest.mark.parametrize(
    ("arguments", "exit_code"),
    [
        ("", 2),
        ("''", 2),
        ("w-3", 2),
        ("'x-*'", 2),
        ("cp-1 profiles=worker", 2),
        ("w-1 sls=missing", 2),
        ("w-1 sls=../patch.sls", 2),
        ("w-1 max_parallel=0", 2),
        ("w-1 window_s=0", 2),
        ("w-1 window_s=1h", 2),
        ("w-1 if_needed=maybe", 2),
        ("w-1,boot", 5),
    ],
)
def test_wrong_request_changes_nothing(cluster, arguments, exit_code):
    assert cluster.run(f"reboot_node {arguments}")["retcode"] == exit_code
    assert cluster.run(f"reboot_node {arguments} dry_run=True")["retcode"] == exit_code
    assert not cluster.events


@pytest.mark.parametrize(
    ("damage", "exit_code"),
    [
        (lambda cluster: cluster.power_off("cp-2"), 6),
        (lambda cluster: cluster.stop("cp-1", MINION), 4),
        (lambda cluster: cluster.clone(cluster.machine("cp-1")), 5),
        (lambda cluster: (cluster.delete_node("cp-1"), cluster.power_on("cp-1")), 5),
        (lambda cluster: cluster.node("cp-1")["metadata"]["labels"].pop(ETCD_LABEL), 6),
    ],
)
def test_unfit_cluster_refuses_every_node(operator, cluster, damage, exit_code):
    damage(cluster)

    outcome = operator.run("reboot_node w-1,cp-1")

    assert (outcome.exit_code, outcome.events) == (exit_code, [])


def test_last_api_server_stays(operator, cluster):
    cluster.stop("boot", API_SERVER)
    cluster.stop("cp-2", API_SERVER)

    assert operator.run("reboot_node cp-1").exit_code == 6


def test_preview_says_whether_the_bootstrap_node_can_be_spared(cluster):
    def list_verdicts():
        refusal = cluster.run("reboot_node boot dry_run=True")["refusal"]
        return {code for code, _ in list_codes(refusal, "problem_details")}

    assert list_verdicts() == {"bootstrap-node", "bootstrap-node-spare"}
    cluster.power_off("cp-2")
    assert list_verdicts() == {"bootstrap-node", "reboot-unsafe"}


@pytest.mark.parametrize("is_advised", [False, True])
def test_silent_minion_fails_a_glob_but_does_not_hold_it_up(cluster, is_advised):
    cluster.stop("w-1", MINION)

    report = cluster.run("reboot_node 'w-*'")

    assert (report["retcode"], report["rebooted_nodes"]) == (4, ["w-2"])
    assert report["nodes"][1]["error"]["code"] == "minion-unreachable"
    cluster.start("w-1", MINION)
    [advice] = [each for each in report["nodes"][1]["error"]["commands"] if "reboot_node" in each]
    command = advice if is_advised else "reboot_node 'w-*'"
    assert cluster.run(command)["rebooted_nodes"] == ["w-1"]
    assert not read_journal_unseen(cluster).reboots


def test_pods_that_can_only_run_here_are_evicted_last_and_return(operator, cluster):
    sets = cluster.replica_sets
    start_database(cluster)
    sets.start("pinned", "w-1", nodeSelector={HOSTNAME_LABEL: "w-1"})
    sets.start("shop", "w-1")
    cluster.machine("w-1").reboot_s = 900

    outcome = operator.run("reboot_node w-1")

    [node] = outcome.preview.result["nodes"]
    assert node["staying_pods"] == ["ns/db-1", "ns/pinned-1"]
    assert (outcome.exit_code, outcome.report["accepted_losses"]) == (0, [])
    assert cluster.kube.eviction_requests[-2:] == ["db-1", "pinned-1"]
    assert [sets.list_pods(name)[0]["spec"]["nodeName"] for name in sets.sets] == [
        "w-1",
        "w-1",
        "boot",
    ]
    assert not any(map(sets.is_short, sets.sets))
    assert not [write for write in cluster.kube.writes if "PATCH" in write and "/pods/" in write]


HOST_PATH = {"name": "files", "hostPath": {"path": "/srv/files"}}
HERE = {"nodeSelector": {HOSTNAME_LABEL: "w-1"}}


@pytest.mark.parametrize(
    ("kind", "volumes", "spec", "consent"),
    [
        ("", [], {}, "ns/a"),
        ("ReplicaSet", [EMPTY], {}, "ns/a:data"),
        ("ReplicaSet", [EMPTY], HERE, "ns/a:data"),
        ("ReplicaSet", [HOST_PATH], {}, "ns/a:data"),
        ("ReplicaSet", [HOST_PATH], HERE, None),
        ("ReplicaSet", [], {"tolerations": [{"operator": "Exists"}]}, "ns/a"),
    ],
)
def test_losses_need_the_consent_of_a_removal(operator, cluster, kind, volumes, spec, consent):
    add_pod(cluster, "ns/a", kind, *volumes, **spec)

    outcome = operator.run("reboot_node w-1")

    assert outcome.exit_code == (5 if consent else 0)
    if consent:
        assert (read_consent(outcome), outcome.events) == (consent, [])
        assert operator.run(outcome.advice[0]).exit_code == 0


@pytest.mark.parametrize(
    "bar",
    [
        lambda cluster: cluster.cordon("w-1"),
        lambda cluster: cluster.node("w-1")["metadata"]["labels"].pop("disk"),
        lambda cluster: cluster.node("w-1")["spec"].update(
            taints=[{"key": "new", "effect": "NoSchedule"}]
        ),
    ],
)
def test_pod_that_could_not_return_needs_consent(operator, cluster, bar):
    cluster.node("w-1")["metadata"]["labels"]["disk"] = "ssd"
    start_database(cluster, nodeSelector={"disk": "ssd"})
    bar(cluster)

    outcome = operator.run("reboot_node w-1")

    assert (outcome.exit_code, read_consent(outcome), outcome.events) == (5, "ns/db", [])


def test_cordon_that_comes_after_the_plan_keeps_the_staying_pods_running(operator, cluster):
    start_database(cluster)
    cluster.when(lambda: cluster.kube.pod_network.created_pods, lambda: cluster.cordon("w-1"))
    cluster.kube.pod_network.created_pods.clear()

    outcome = operator.execute("reboot_node w-1")

    assert (outcome.codes, cluster.kube.evicted) == ({"reboot-called-off"}, [])


@pytest.mark.parametrize("command", ["reboot_node w-1", "remove_node w-1"])
def test_only_grafana_needs_consent_among_the_add_ons(operator, cluster, command):
    for scope, volumes in {
        "metalk8s-logging/loki": "tmp sc-rules-volume",
        "metalk8s-monitoring/prometheus-adapter": "tmp",
        "metalk8s-monitoring/prometheus-prometheus-operator-prometheus": "config-out",
        "metalk8s-monitoring/prometheus-operator-grafana": "tmp storage search",
    }.items():
        add_pod(cluster, scope, "ReplicaSet", *({**EMPTY, "name": n} for n in volumes.split()))

    outcome = operator.run(command)

    assert read_consent(outcome) == "metalk8s-monitoring/prometheus-operator-grafana:data"
    [loss] = operator.run(outcome.advice[0]).report["accepted_losses"]
    assert loss["what"].endswith("storage")


def test_approved_loss_may_move_to_a_later_node(cluster):
    cluster.replica_sets.start("cache", "w-1", volumes=[EMPTY], nodeSelector=WORKERS)
    command = "reboot_node w-1,w-2 accept_loss=ns/cache:data"
    digest = cluster.run(f"{command} dry_run=True")["digest"]
    cluster.run_until_killed(f"{command} plan=\"'{digest}'\"", lambda: cluster.machine("w-1").boots)
    cluster.wait(120)

    assert cluster.run(f"{command} plan=\"'{digest}'\"")["ok"]
    assert cluster.nodes_with("rebooted") == ["w-1", "w-2"]


@pytest.mark.parametrize("kind", ["Job", "Workflow", ""])
def test_pod_that_ends_by_itself_is_waited_for(operator, cluster, kind):
    added = add_pod(cluster, "ns/report-29989123", kind, EMPTY, restartPolicy="OnFailure")
    cluster.after(45, lambda: added["status"].update(phase="Succeeded"))
    phases = []
    cluster.kube.on_eviction = lambda name: phases.append(added["status"]["phase"])

    outcome = operator.execute("reboot_node w-1")

    assert (outcome.exit_code, outcome.report["accepted_losses"]) == (0, [])
    assert phases[-1] == "Succeeded"


@pytest.mark.parametrize(
    ("job", "consent"), [("report-29989123", "ns/report"), ("dump-20270109", "ns/dump-20270109")]
)
def test_consent_for_a_job_names_its_cron_job(operator, cluster, job, consent):
    add_pod(cluster, f"ns/{job}", "Job", EMPTY, restartPolicy="Never")
    start_database(cluster)

    outcome = operator.run("reboot_node w-1 drain_timeout_s=20")

    assert (outcome.exit_code, read_consent(outcome)) == (7, consent)
    assert not cluster.replica_sets.is_short("db")
    assert list_rebooted(operator.run(outcome.advice[0])) == ["w-1"]


@pytest.mark.parametrize(("min_available", "exit_code"), [(1, 5), (0, 0)])
def test_budget_must_spare_all_staying_pods(operator, cluster, min_available, exit_code):
    cluster.replica_sets.start("db", "w-1", "w-1", **HERE)
    cluster.replica_sets.protect("db", min_available)

    outcome = operator.run("reboot_node w-1")

    assert (outcome.exit_code, "disruption-budget" in outcome.codes) == (exit_code, bool(exit_code))
    assert bool(outcome.events) != bool(exit_code)


def test_budget_that_an_operator_manages_may_change_with_the_cordon(operator, cluster):
    cluster.replica_sets.start("db", "w-1", **HERE)
    budget = cluster.replica_sets.protect("db", 1)
    budget["metadata"]["ownerReferences"] = [{"kind": "Cluster", "name": "db"}]

    assert cluster.run("reboot_node w-1 dry_run=True")["refusal"] is None


def test_replicas_on_one_node_move_within_their_budget(operator, cluster):
    cluster.replica_sets.start("web", "w-1", "w-1", volumes=[EMPTY])
    cluster.replica_sets.protect("web", 1)

    outcome = operator.run("reboot_node w-1 accept_loss=ns/web:data")

    assert (outcome.exit_code, cluster.replica_sets.count_ready("web")) == (0, 2)
    assert {"web-1", "web-2"} <= set(cluster.kube.evicted)


def test_autoscaler_may_scale_down_during_the_boot(operator, cluster):
    obj = cluster.replica_sets.start("web", "w-1", "w-2", fault="no room")
    cluster.when(lambda: cluster.machine("w-1").boots, lambda: obj["spec"].update(replicas=1))

    assert operator.execute("reboot_node w-1").exit_code == 0


@pytest.mark.parametrize(("is_staying", "most"), [(False, 2), (True, 1)])
def test_workers_only_overlap_if_no_workload_stays_on_one(operator, cluster, is_staying, most):
    spec = {"nodeSelector": WORKERS}
    if is_staying:
        term = {"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": HOSTNAME_LABEL}
        required = {"requiredDuringSchedulingIgnoredDuringExecution": [term]}
        spec["affinity"] = {"podAntiAffinity": required}
    cluster.replica_sets.start("db", "w-1", "w-2", **spec)
    counts = track_outages(cluster)

    assert operator.execute("reboot_node w-1,w-2,cp-1,cp-2 max_parallel=4").exit_code == 0

    assert max(counts) == most


def list_as_peers(cluster):
    data = {"peers": "".join(f"{name} 192.0.2.1\n" for name in cluster.kube.nodes_by_name)}
    peers = {"metadata": {"name": monitor_peers.CONFIG_MAP}, "data": data}
    cluster.kube.put(CONFIG_MAPS.format(pod_network.MONITOR_NAMESPACE), peers)


def test_network_monitor_limits_how_many_nodes_are_down(operator, cluster):
    cluster.add("w-3")
    list_as_peers(cluster)
    counts = track_outages(cluster)

    assert operator.execute("reboot_node w-1,w-2,w-3 max_parallel=3").exit_code == 0

    assert max(counts) == 2


@pytest.mark.parametrize(("others", "dead"), [((), ()), (("w-2", "w-3"), ("w-3",))])
def test_reboot_that_would_taint_the_others_is_refused(tmp_path, others, dead):
    operator = situations.create_operator(tmp_path, METALK8S, ("w-1", *others))
    list_as_peers(operator.cluster)
    for name in dead:
        operator.cluster.power_off(name)

    outcome = operator.run("reboot_node w-1")

    assert (outcome.exit_code, outcome.events) == (6, [])


def test_monitor_of_one_of_two_nodes_stops_being_a_peer(tmp_path):
    cluster = situations.create_operator(tmp_path, METALK8S, ("w-1",)).cluster
    monitor = add_pod(cluster, f"{pod_network.MONITOR_NAMESPACE}/npd", "DaemonSet")
    monitor["metadata"]["labels"] = {"app": pod_network.MONITOR_APP}

    assert cluster.run("reboot_node w-1")["ok"]

    assert [event.kind for event in cluster.events][-3:-1] == ["rebooted", "pod evicted"]


def test_node_stays_cordoned_while_calico_waits_for_a_dead_peer(operator, cluster):
    cluster.power_off("w-2")

    outcome = operator.run("reboot_node w-1")

    assert outcome.exit_code == 0
    [verification] = [
        step for step in outcome.report["nodes"][0]["steps"] if step["name"] == "verify"
    ]
    assert 220 < verification["elapsed"] < 280


@pytest.mark.parametrize("later", ["", "sls=patch"])
def test_database_does_not_start_on_an_empty_mount_point(operator, cluster, later):
    start_database(cluster)
    machine = cluster.machine("w-1")
    mounts, machine.manual_mounts = dict(machine.mounts), ("/srv/data",)

    outcome = operator.run("reboot_node w-1 drain_timeout_s=20")

    assert (outcome.exit_code, "volume-not-mounted" in outcome.codes) == (8, True)
    cluster.clock.time += WEEK_S
    cluster.intentions.rebooted.clear()
    assert operator.run(f"reboot_node w-1 drain_timeout_s=20 {later}").exit_code == 8
    machine.mounts = mounts
    outcome = operator.run(f"reboot_node w-1 {later}")
    assert (outcome.exit_code, list_rebooted(outcome)) == (0, [])
    assert not cluster.replica_sets.is_short("db")


def test_node_that_fails_the_pod_test_after_its_boot_stays_cordoned(operator, cluster):
    cluster.behaviors["w-1"].patched_facts = {"drops_forwarded_at_boot": True}

    outcome = operator.run("reboot_node w-1,w-2 sls=patch")

    assert (outcome.exit_code, outcome.errors[0]["code"]) == (8, "probe-failed")
    assert is_cordoned(cluster.node("w-1"))
    assert "kubectl uncordon w-1" in outcome.errors[0]["commands"]
    cluster.repair()
    assert list_rebooted(operator.run(outcome.command)) == ["w-2"]


def test_what_was_broken_before_need_not_work(operator, cluster):
    cluster.workloads.break_network("w-1")
    add_pod(cluster, "ns/agent", "DaemonSet")["status"]["conditions"] = []

    outcome = operator.run("reboot_node w-1")

    assert (outcome.exit_code, list_codes(outcome.report)) == (0, [("probe-skipped", "w-1")])


def test_directory_on_a_tmpfs_need_not_survive(operator, cluster):
    add_pod(cluster, "ns/a", "ReplicaSet", HOST_PATH, **HERE)
    machine = cluster.machine("w-1")
    machine.mounts["/srv/files"] = "/srv tmpfs /"
    cluster.when(lambda: machine.boots, lambda: machine.mounts.update({"/srv/files": ""}))

    assert operator.execute("reboot_node w-1").exit_code == 0


@pytest.mark.parametrize("kind", ["DaemonSet", "Node"])
@pytest.mark.parametrize(
    "status", [{}, {"conditions": [], "containerStatuses": [{"containerID": "containerd://new"}]}]
)
def test_pod_that_the_drain_leaves_must_have_restarted_and_be_ready(
    operator, cluster, status, kind
):
    agent = add_pod(cluster, "ns/agent", kind)
    agent["metadata"]["annotations"] = {MIRROR_ANNOTATION: "1"} if kind == "Node" else {}
    agent["status"]["containerStatuses"] = [{"containerID": "containerd://0123456789"}]
    cluster.when(lambda: cluster.machine("w-1").boots, lambda: agent["status"].update(status))

    outcome = operator.execute("reboot_node w-1 drain_timeout_s=20")

    assert (outcome.exit_code, is_cordoned(cluster.node("w-1"))) == (8, True)
    assert "kubectl uncordon w-1" in outcome.errors[0]["commands"]
    cluster.uncordon("w-1")
    outcome = operator.run(outcome.command)
    assert (outcome.exit_code, list_rebooted(outcome)) == (0, [])


@pytest.mark.parametrize("delay", ["shutdown_s", "inhibited_until"])
def test_slow_or_inhibited_shutdown_is_waited_for(operator, cluster, delay):
    started = cluster.clock.time
    setattr(cluster.machine("cp-1"), delay, 400 + started * (delay == "inhibited_until"))

    outcome = operator.run("reboot_node cp-1")

    assert (outcome.exit_code, list_rebooted(outcome)) == (0, ["cp-1"])
    assert cluster.machine("cp-1").booted_at > started + 400


def test_inhibitor_may_begin_at_the_last_moment(operator, cluster):
    until = cluster.clock.time + 300
    before_shutdown(cluster, lambda: setattr(cluster.machine("w-1"), "inhibited_until", until))

    assert list_rebooted(operator.execute("reboot_node w-1")) == ["w-1"]


def test_inhibitor_that_stays_is_named(operator, cluster):
    cluster.machine("w-1").inhibited_until = cluster.clock.time + WEEK_S

    outcome = operator.run("reboot_node w-1")

    assert (outcome.exit_code, list_rebooted(outcome)) == (7, [])
    assert "shutdown-inhibited" in outcome.codes


KILLED_STATE = {"cmd_|-a_|-reboot_|-run": {"result": False, "changes": {"retcode": -15}}}
FAILED_STATE = {"cmd_|-a_|-dnf_|-run": {"result": False, "changes": {"retcode": 1}}}


@pytest.mark.parametrize("shutdown_s", [0, 160])
@pytest.mark.parametrize("result", [None, KILLED_STATE, {"state": {"result": True}}])
def test_state_may_reboot_the_host_itself(operator, cluster, result, shutdown_s):
    cluster.behaviors["cp-1"].state_reboots = True
    cluster.behaviors["cp-1"].state_result = result
    cluster.machine("cp-1").shutdown_s = shutdown_s
    cluster.machine("cp-1").reboot_s = 600
    cluster.etcd.led_by = cluster.member("cp-1").id

    outcome = operator.run("reboot_node cp-1 sls=patch")

    assert (outcome.exit_code, list_rebooted(outcome)) == (0, ["cp-1"])


@pytest.mark.parametrize(
    ("result", "reboots"), [(FAILED_STATE, True), (None, False), (KILLED_STATE, False)]
)
def test_only_a_reboot_excuses_an_interrupted_state(operator, cluster, result, reboots):
    cluster.behaviors["w-1"].state_reboots = reboots
    cluster.behaviors["w-1"].state_result = result

    outcome = operator.run("reboot_node w-1 sls=patch")

    assert (outcome.errors[0]["code"], outcome.report["patched_nodes"]) == ("sls-failed", [])


def test_reset_does_not_finish_a_state_that_hangs(cluster):
    cluster.behaviors["w-1"].state_s = 4000
    assert cluster.run("reboot_node w-1 sls=patch")["retcode"] == 7
    cluster.behaviors["w-1"].state_s = 0
    cluster.clock.time += 4000
    cluster.power_off("w-1")
    cluster.power_on("w-1")

    assert cluster.run("reboot_node w-1 sls=patch")["patched_nodes"] == ["w-1"]


def test_slow_state_may_stop_the_kubelet(operator, cluster):
    start_database(cluster)
    cluster.behaviors["w-1"].state_s = 360
    cluster.when(lambda: cluster.nodes_with("patched"), lambda: cluster.stop("w-1", KUBELET))

    assert operator.execute("reboot_node w-1 sls=patch").exit_code == 0


def test_host_that_stays_off_is_reported_as_down(operator, cluster):
    cluster.machine("w-1").reboot_s = WEEK_S

    outcome = operator.run("reboot_node w-1,w-2")

    assert (outcome.exit_code, outcome.codes) == (7, {"boot-timeout", "host-down"})


@pytest.mark.parametrize("sls", ["", "sls=patch"])
def test_if_needed_reboots_the_hosts_that_need_it_or_cannot_tell(cluster, sls):
    cluster.machine("w-1").restart_advice = NO_NEED
    cluster.machine("cp-1").restart_advice = "No such command: needs-restarting."

    report = cluster.run(f"reboot_node w-1,w-2,cp-1 if_needed=True {sls}")

    assert report["ok"]
    assert report["rebooted_nodes"] == cluster.nodes_with("rebooted") == ["w-2", "cp-1"]
    assert report["patched_nodes"] == (["w-1", "w-2", "cp-1"] if sls else [])
    assert ("w-1" in cluster.nodes_with("cordon changed")) == bool(sls)
    assert list_codes(report) == [
        ("node-not-rebooted", "w-1"),
        ("node-rebooted", "w-2"),
        ("node-rebooted", "cp-1"),
    ]
    assert not is_cordoned(cluster.node("w-1"))


@pytest.mark.parametrize("is_approved", [False, True])
@pytest.mark.parametrize(
    ("window", "pause_s"), [("", WEEK_S), ("window_s=30", 0), ("window_s=30", WEEK_S)]
)
def test_window_and_stop_leave_a_command_for_the_rest(cluster, window, pause_s, is_approved):
    command = f"reboot_node 'w-*,cp-1' sls=patch {window}"
    if is_approved:
        [command] = cluster.list_approvals(f"{command} dry_run=True")
    if not window:
        cluster.when(lambda: cluster.nodes_with("pod evicted"), cluster.request_stop)

    report = cluster.run(command)

    assert (report["retcode"], report["rebooted_nodes"]) == (10, ["w-1"])
    assert not any(map(is_cordoned, cluster.kube.nodes_by_name.values()))
    assert ("plan=" in report["command"]) == is_approved
    while report["retcode"] == 10:
        cluster.clock.time += pause_s
        report = cluster.run(report["command"])
    assert (report["retcode"], cluster.nodes_with("rebooted")) == (0, ["w-1", "w-2", "cp-1"])
    assert not read_journal_unseen(cluster).reboots


@pytest.mark.parametrize("work_s", [600, WEEK_S])
def test_power_off_goes_on_when_the_host_is_back(cluster, work_s):
    command = "reboot_node w-1,w-2 power_off=True"
    cluster.after(600, lambda: cluster.power_on("w-1"))
    if work_s > 600:
        report = cluster.run(command)
        assert (report["retcode"], cluster.machine("w-2").is_on) == (7, False)
        cluster.clock.time += work_s
        assert cluster.run("reboot_node cp-1")["ok"]
    cluster.after(2 * 600, lambda: cluster.power_on("w-2"))

    assert cluster.run(command)["ok"]
    assert [name for name in cluster.nodes_with("rebooted") if name != "cp-1"] == ["w-1", "w-2"]
    assert not is_cordoned(cluster.node("w-2"))


def test_hardware_work_that_was_ended_by_hand_does_not_excuse_the_next(cluster):
    assert cluster.run("reboot_node w-1 power_off=True")["retcode"] == 7
    cluster.power_on("w-1")
    cluster.uncordon("w-1")
    cluster.clock.time += WEEK_S

    assert cluster.run("reboot_node w-1 power_off=True")["retcode"] == 7
    assert not cluster.machine("w-1").is_on


@pytest.mark.parametrize(
    ("facts", "code"),
    [
        ({"swap_at_boot": True}, "swap-at-boot"),
        ({"services": {"kubelet": {"active": True, "enabled": False}}}, "services-disabled"),
    ],
)
def test_state_that_breaks_the_next_boot_stops_the_run(operator, cluster, facts, code):
    cluster.behaviors["w-1"].patched_facts = facts

    outcome = operator.run("reboot_node w-1,w-2 sls=patch")

    assert (outcome.exit_code, list_rebooted(outcome)) == (3, [])
    assert code in outcome.codes
    assert [is_cordoned(cluster.node(name)) for name in ("w-1", "w-2")] == [True, False]


def test_failed_state_is_quoted(operator, cluster):
    failure = {"pkg_|-os_|-os_|-uptodate": {"result": False, "comment": "no space left"}}
    cluster.minions.answers["w-1", "state.sls"] = failure

    outcome = operator.run("reboot_node w-1 sls=patch")

    assert (outcome.exit_code, list_rebooted(outcome)) == (8, [])
    assert "no space left" in outcome.errors[0]["text"]


def test_host_that_ignores_the_reboot_fails(operator, cluster):
    cluster.minions.answers["w-1", "cmd.shell"] = "Access denied"

    outcome = operator.run("reboot_node w-1")

    assert outcome.codes == {"reboot-failed"}
    cluster.minions.answers.clear()
    assert list_rebooted(operator.run("reboot_node w-1")) == ["w-1"]


def fail_after_second_reboot(operator):
    cluster = operator.cluster
    cluster.when(lambda: cluster.machine("w-2").boots, lambda: cluster.stop("w-2", KUBELET))
    outcome = operator.execute("reboot_node w-1,w-2,cp-1 drain_timeout_s=20")
    assert (outcome.exit_code, list_rebooted(outcome)) == (8, ["w-1", "w-2"])
    assert is_cordoned(cluster.node("w-2"))
    cluster.start("w-2", KUBELET)


def test_repetition_finishes_the_request_and_the_next_one_is_new(operator):
    fail_after_second_reboot(operator)

    assert list_rebooted(operator.run("reboot_node w-1,w-2,cp-1")) == ["cp-1"]
    assert list_rebooted(operator.run("reboot_node w-1,w-2,cp-1")) == ["w-1", "w-2", "cp-1"]


def test_command_for_the_failed_node_only_finishes_it(operator):
    fail_after_second_reboot(operator)

    assert list_rebooted(operator.run("reboot_node w-2")) == []
    assert list_rebooted(operator.run("reboot_node w-1,w-2,cp-1")) == ["cp-1"]


def test_request_is_over_once_another_has_finished_its_last_node(cluster):
    cluster.when(lambda: cluster.machine("w-2").boots, lambda: cluster.stop("w-2", KUBELET))
    nightly = "reboot_node 'w-*' sls=patch drain_timeout_s=20"
    assert cluster.run(nightly)["retcode"] == 8
    cluster.start("w-2", KUBELET)

    assert cluster.run("reboot_node w-2")["ok"]

    assert cluster.run(nightly)["patched_nodes"] == ["w-1", "w-2"]


def test_request_that_has_finished_another_one_is_repeated_like_any(operator, cluster):
    fail_after_second_reboot(operator)
    cluster.workloads.protect("cp-1")
    assert operator.run("reboot_node w-2,cp-1 drain_timeout_s=20").exit_code == 7
    cluster.repair()

    assert list_rebooted(operator.run("reboot_node w-2,cp-1")) == ["cp-1"]


def test_finished_node_takes_the_pods_of_the_next_one(operator, cluster):
    cluster.workloads.protect("w-1")
    assert operator.run("reboot_node w-1,w-2 drain_timeout_s=20").exit_code == 7
    cluster.repair()
    cluster.replica_sets.start("shop", "w-2", nodeSelector={"node-role.kubernetes.io/node": ""})

    assert operator.run("reboot_node w-1,w-2").exit_code == 0
    assert "shop-1" not in cluster.kube.pods_by_name


def test_consent_does_not_end_the_wait_for_a_healthy_pod(operator, cluster):
    cluster.replica_sets.start("shop", "w-1", fault="slow")

    outcome = operator.run("reboot_node w-1,w-2 accept_loss=ns drain_timeout_s=20")

    assert (outcome.exit_code, outcome.report["accepted_losses"]) == (7, [])
    losses = operator.run(outcome.command).report["accepted_losses"]
    assert [loss["name"] for loss in losses] == ["ns/shop"]


def test_node_that_dies_after_its_reboot_stops_the_repetition(operator, cluster):
    fail_after_second_reboot(operator)
    cluster.power_off("w-1")

    outcome = operator.run("reboot_node w-1,w-2,cp-1")

    assert (outcome.exit_code, outcome.errors[0]["node"], outcome.events) == (8, "w-1", [])
    cluster.power_on("w-1")
    assert list_rebooted(operator.run(outcome.command)) == ["cp-1"]


def test_abandoned_request_does_not_excuse_the_next_patch(operator, cluster):
    fail_after_second_reboot(operator)
    cluster.clock.time += REQUEST_LIFETIME_S
    cluster.forget_events()

    assert cluster.run("reboot_node w-1,w-2,cp-1")["ok"]
    assert cluster.nodes_with("rebooted") == ["w-2", "w-1", "cp-1"]


def test_workload_that_does_not_recover_stops_the_run(operator, cluster):
    cluster.replica_sets.start("shop", "w-1", fault="no image")

    outcome = operator.run("reboot_node w-1,w-2 drain_timeout_s=20")

    assert (outcome.exit_code, list_rebooted(outcome)) == (7, ["w-1"])
    assert operator.run(outcome.command).exit_code == 7
    assert list_rebooted(operator.run(outcome.advice[0])) == ["w-2"]


def test_cordon_of_the_operator_stays(operator, cluster):
    cluster.cordon("w-1")

    assert list_rebooted(operator.run("reboot_node w-1")) == ["w-1"]
    assert is_cordoned(cluster.node("w-1"))


def test_leaving_node_is_left_alone(operator, cluster):
    cluster.workloads.protect("w-1")
    assert operator.run("remove_node w-1 drain_timeout_s=20").exit_code == 7

    assert operator.run("reboot_node w-1").exit_code == 5
    assert cluster.run("reboot_node 'w-*'")["ok"]
    assert cluster.nodes_with("rebooted") == ["w-2"]


def test_approval_covers_neither_another_node_nor_another_state(cluster):
    digest = cluster.run("reboot_node 'w-*' dry_run=True")["digest"]

    assert cluster.call("reboot_node", "w-*", plan=digest, sls="patch")["retcode"] == 5
    cluster.add("w-3")
    assert cluster.call("reboot_node", "w-*", plan=digest)["retcode"] == 5
    assert not cluster.events


def restore_unfinished_reboot(cluster):
    """0.7.0 has finished w-1, and was killed when it had told w-2 to reboot, under a bare Pod."""
    stored = json.loads((CONTRACTS / "0.7.0/stored/unfinished_reboot.json").read_text())
    cluster.kube.put(CONFIG_MAPS.format("kube-system"), cluster.kube.changed(stored["journal"]))
    cluster.node("w-2")["metadata"]["annotations"] |= stored["annotations"]
    cluster.node("w-2")["spec"]["unschedulable"] = True
    cluster.kube.put_pod(stored["pod"], "w-2")
    cluster.clock.time = stored["time"]
    return stored["command"]


@pytest.mark.parametrize("has_booted", [False, True])
def test_reboot_that_the_previous_design_has_left_is_finished(cluster, has_booted):
    command = restore_unfinished_reboot(cluster)
    if has_booted:
        cluster.power_on("w-2")
    else:
        [command] = cluster.run(command)["error"]["commands"]

    assert cluster.run(command)["ok"]

    assert cluster.nodes_with("rebooted") == ["w-2", "cp-1"][has_booted:]
    assert not is_cordoned(cluster.node("w-2"))
