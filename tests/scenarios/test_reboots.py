"""``reboot_node``. The invariants of the simulation judge every command that the operator runs."""

import pytest

from metalk8s_expand.cluster.nodes.cordon import is_cordoned
from metalk8s_expand.cluster.nodes.manifest import HOSTNAME_LABEL
from metalk8s_expand.operations.reboot.plan import REQUEST_LIFETIME_S
from metalk8s_expand.runs.journal import record
from tests.fakes.pods import EMPTY, pod
from tests.simulation import situations
from tests.simulation.cluster import METALK8S
from tests.simulation.machines import API_SERVER, KUBELET, MINION

pytestmark = pytest.mark.heavy

BUDGETS = "/apis/policy/v1/namespaces/ns/poddisruptionbudgets"
ETCD_LABEL = "node-role.kubernetes.io/etcd"
OUTAGE = {"key": "node.kubernetes.io/unreachable", "tolerationSeconds": 300}


@pytest.fixture
def operator(tmp_path):
    return situations.create_operator(tmp_path, METALK8S, ("cp-1", "cp-2", "w-1", "w-2"))


def list_rebooted(outcome):
    return [event.node for event in outcome.events if event.kind == "rebooted"]


def read_journal_unseen(cluster):
    """A request would fire the triggers again."""
    stored = cluster.kube.objects["/api/v1/namespaces/kube-system/configmaps"][record.NAME]
    return record.parse_config_map(stored)


def put_budget(cluster, app, allowed):
    budget = {
        "metadata": {"name": app, "namespace": "ns", "uid": f"budget-{app}"},
        "spec": {"selector": {"matchLabels": {"app": app}}},
        "status": {"disruptionsAllowed": allowed},
    }
    cluster.kube.put(BUDGETS, budget)


def test_workers_go_first_and_the_leader_last(operator, cluster):
    cluster.etcd.led_by = cluster.member("cp-1").id
    del cluster.pillar["nodes"]["w-2"]

    report = cluster.run("reboot_node '*' sls=patch")

    assert cluster.nodes_with("rebooted") == ["w-1", "w-2", "cp-2", "cp-1"]
    assert cluster.nodes_with("patched") == cluster.nodes_with("rebooted")
    assert len(cluster.nodes_with("leadership moved")) == 1
    assert report["retcode"] == 0
    assert [(each["code"], each["node"]) for each in report["note_details"]] == [
        ("bootstrap-node", "boot")
    ]


def test_member_that_is_elected_at_the_last_moment_hands_over(operator, cluster):
    def elect():
        cluster.etcd.led_by = cluster.member("cp-1").id

    cluster.when(lambda: read_journal_unseen(cluster).reboots, elect)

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


def test_pods_that_would_lose_something_stay(operator, cluster):
    sets = cluster.replica_sets
    sets.start("cache", "w-1", volumes=[EMPTY], tolerations=[dict(OUTAGE)])
    sets.start("pinned", "w-1", nodeSelector={HOSTNAME_LABEL: "w-1"})
    sets.start("shop", "w-1")
    cluster.kube.put_pod(pod("bare", ""), "w-1")
    cluster.machine("w-1").reboot_s = 900

    outcome = operator.run("reboot_node w-1")

    [node] = outcome.preview.result["nodes"]
    assert node["staying_pods"] == ["ns/bare", "ns/cache-1", "ns/pinned-1"]
    assert outcome.exit_code == 0
    assert {"bare", "cache-1", "pinned-1", "shop-2"} <= cluster.kube.pods_by_name.keys()
    assert cluster.kube.pods_by_name["cache-1"]["spec"]["tolerations"] == [OUTAGE]


def test_pod_that_never_restarts_needs_consent(operator, cluster):
    once = pod("once", "")
    once["spec"]["restartPolicy"] = "Never"
    cluster.kube.put_pod(once, "w-1")

    refusal = operator.run("reboot_node w-1")

    assert (refusal.exit_code, refusal.events) == (5, [])
    outcome = operator.run(refusal.advice[0])
    assert outcome.exit_code == 0
    assert [loss["name"] for loss in outcome.report["accepted_losses"]] == ["ns/once"]


def test_budget_counts_all_pods_that_stay(operator, cluster):
    cluster.replica_sets.start("db", "w-1", "w-1", "w-2", volumes=[EMPTY])
    put_budget(cluster, "db", allowed=1)

    outcome = operator.run("reboot_node w-1 drain_timeout_s=20")

    assert (outcome.exit_code, list_rebooted(outcome)) == (7, [])
    assert "disruption-budget" in outcome.codes
    assert outcome.preview.result["warning_details"][0]["code"] == "disruption-budget"
    put_budget(cluster, "db", allowed=2)
    assert list_rebooted(operator.run(outcome.command)) == ["w-1"]


@pytest.mark.parametrize(("volumes", "most"), [([], 2), ([EMPTY], 1)])
def test_workers_only_overlap_if_no_workload_stays_on_both(operator, cluster, volumes, most):
    cluster.replica_sets.start("db", "w-1", "w-2", volumes=volumes)
    counts = []
    machines = cluster.machines.values()
    cluster.on_tick = lambda: counts.append(sum(not each.is_on for each in machines))

    assert operator.execute("reboot_node w-1,w-2,cp-1,cp-2 max_parallel=4").exit_code == 0

    assert max(counts) == most


@pytest.mark.parametrize(
    ("facts", "code"),
    [
        ({"swap_at_boot": True}, "swap-at-boot"),
        ({"services": {"kubelet": {"active": True, "enabled": False}}}, "services-disabled"),
    ],
)
def test_state_that_breaks_the_next_boot_stops_the_run(operator, cluster, facts, code):
    cluster.behaviors["w-1"].patched_facts = facts
    cluster.replica_sets.start("cache", "w-1", volumes=[EMPTY], tolerations=[dict(OUTAGE)])

    outcome = operator.run("reboot_node w-1,w-2 sls=patch")

    assert (outcome.exit_code, list_rebooted(outcome)) == (3, [])
    assert code in outcome.codes
    assert cluster.kube.pods_by_name["cache-1"]["spec"]["tolerations"] == [OUTAGE]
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
    cluster.replica_sets.start("db", "w-1", volumes=[EMPTY])
    cluster.replica_sets.start("shop", "w-1", fault="slow")

    outcome = operator.run("reboot_node w-1,w-2 accept_loss=ns drain_timeout_s=20")

    assert (outcome.exit_code, outcome.report["accepted_losses"]) == (7, [])
    losses = operator.run(outcome.command).report["accepted_losses"]
    assert [loss["name"] for loss in losses] == ["ns/shop"]


def test_lost_pod_stops_the_run_once(operator, cluster):
    cluster.kube.put_pod(pod("bare", ""), "w-1")
    cluster.when(
        lambda: cluster.machine("w-1").boots, lambda: cluster.kube.pods_by_name.pop("bare")
    )

    outcome = operator.execute("reboot_node w-1,w-2")

    assert (outcome.errors[0]["code"], list_rebooted(outcome)) == ("staying-pods-lost", ["w-1"])
    assert list_rebooted(operator.run(outcome.command)) == ["w-2"]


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


def test_old_status_of_a_pod_is_no_proof(operator, cluster):
    statuses = [{"name": "main", "containerID": "containerd://0123456789"}]
    cluster.kube.put_pod(pod("bare", "", containerStatuses=statuses), "w-1")

    outcome = operator.run("reboot_node w-1 drain_timeout_s=20")

    assert (outcome.exit_code, is_cordoned(cluster.node("w-1"))) == (8, True)
    [consent] = [line for line in outcome.advice if "accept_loss" in line]
    assert operator.run(consent).exit_code == 0


def test_workload_that_does_not_recover_stops_the_run(operator, cluster):
    cluster.replica_sets.start("shop", "w-1", fault="no image")

    outcome = operator.run("reboot_node w-1,w-2 drain_timeout_s=20")

    assert (outcome.exit_code, list_rebooted(outcome)) == (7, ["w-1"])
    assert is_cordoned(cluster.node("w-1"))
    assert operator.run(outcome.command).exit_code == 7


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
