"""Repeating a command finishes the plan that was approved, and does nothing else."""

import re

import pytest

from metalk8s_expand.cluster.nodes.manifest import HOSTNAME_LABEL
from metalk8s_expand.platform.errors import ConflictError
from tests.fakes.pods import EMPTY
from tests.simulation import situations
from tests.simulation.cluster import METALK8S, PREFIX
from tests.simulation.outcomes import select_ours

pytestmark = pytest.mark.heavy


@pytest.fixture
def cluster(tmp_path):
    return situations.create_operator(tmp_path, METALK8S).cluster


def render(cluster, command):
    cluster.opts["__cli"] = "salt-run"
    text = cluster.run(command)["text"]
    del cluster.opts["__cli"]
    return text


def approve(cluster, preview):
    """Return the command that a preview prints."""
    return re.search(rf"To apply it:\s+({PREFIX}.*)", render(cluster, preview))[1]


def interrupt(cluster, command, kind, node, how="kill"):
    """End a run after an event, and return the command that its report suggests."""

    def has_happened():
        return node in cluster.nodes_with(kind)

    if how == "kill":
        cluster.run_until_killed(command, has_happened)
    else:
        cluster.when(has_happened, cluster.request_stop)
        assert cluster.run(command)["retcode"] != 0
    cluster.wait(120)
    return cluster.call("report")["command"]


def assert_not_approved(cluster, command):
    cluster.forget_events()
    error = cluster.run(command)["error"]
    assert (error["code"], error["retcode"]) == ("plan-changed", ConflictError.retcode)
    assert cluster.events == []


@pytest.mark.parametrize("how", ["kill", "stop"])
def test_interrupted_expansion_is_finished_without_other_declared_nodes(cluster, how):
    cluster.declare("w-2", "w-3", "cp-3")
    command = approve(cluster, "plan w-2,w-3 max_parallel=1")
    assert "w-2,w-3 max_parallel=1" in command

    assert interrupt(cluster, command, "node created", "w-3", how) == command
    assert how == "stop" or command in render(cluster, "status")
    assert cluster.run(command)["retcode"] == 0
    assert len(cluster.deployments_of("w-3")) == 1
    assert cluster.is_removed("cp-3")
    assert_not_approved(cluster, command)


@pytest.mark.parametrize(
    ("change", "argument"),
    [
        (lambda cluster: cluster.declare("cp-3"), ""),
        (lambda cluster: cluster.pillar["nodes"]["w-3"].update(profile="control-plane"), ""),
        (lambda cluster: cluster.pillar["nodes"]["w-3"].update(address="192.0.2.250"), ""),
        (lambda cluster: cluster.pillar["nodes"]["w-2"].update(labels={"a": "b"}), ""),
        (lambda cluster: None, " nodes=w-2,w-3 redeploy=True"),
    ],
)
def test_begun_plan_approves_nothing_more(cluster, change, argument):
    cluster.declare("w-2", "w-3")
    command = approve(cluster, "plan max_parallel=1")
    interrupt(cluster, command, "node created", "w-3")
    change(cluster)
    assert_not_approved(cluster, command + argument)


def test_remainder_is_not_approved_unless_a_run_had_the_digest(cluster):
    cluster.declare("w-2", "w-3")
    command = approve(cluster, "plan w-2,w-3")
    assert cluster.expand("w-2")["retcode"] == 0
    assert_not_approved(cluster, command)


@pytest.mark.parametrize(
    ("preview", "kind", "node"),
    [
        ("remove_node cp-1", "voter removed", "cp-1"),
        ("replace_node cp-1 new=cp-3", "learner added", "cp-3"),
        ("replace_node w-1 new=w-2", "wiped", "w-1"),
    ],
)
def test_interrupted_removal_or_replacement_is_finished(cluster, preview, kind, node):
    cluster.declare("cp-3", "w-2")
    command = approve(cluster, f"{preview} dry_run=True")
    assert " plan=" in command
    assert interrupt(cluster, command, kind, node) == command
    assert cluster.run(command)["retcode"] == 0


def test_interrupted_preparation_is_finished(cluster):
    cluster.declare("w-2", "w-3", "w-4")
    command = approve(cluster, "prepare w-2,w-3 max_parallel=1 dry_run=True")
    cluster.run_until_killed(command, lambda: len(cluster.preparations) == 2)
    cluster.wait(120)
    assert cluster.run(command)["prepared"] == ["w-2", "w-3"]


def test_approval_outlasts_other_previews(cluster):
    cluster.declare("w-2", "w-3")
    digest = cluster.plan("w-2")["digest"]
    for count in range(12):
        cluster.plan("w-3", max_parallel=count + 1)
    assert cluster.expand(plan=digest)["retcode"] == 0
    assert cluster.is_removed("w-3")


def test_redeployment_that_was_stopped_before_its_verification_is_not_repeated(cluster):
    command = interrupt(cluster, "expand w-1 redeploy=True", "job ended", "w-1", "stop")
    assert cluster.run(command)["retcode"] == 0
    assert len(cluster.deployments_of("w-1")) == 1
    assert not cluster.node("w-1")["spec"].get("unschedulable")


@pytest.mark.parametrize(("how", "is_approved"), [("kill", False), ("kill", True), ("stop", True)])
def test_repeated_redeployment_skips_the_finished_node(cluster, how, is_approved):
    cluster.add("w-2")
    arguments = "w-1,w-2 max_parallel=1 redeploy=True"
    command = approve(cluster, f"plan {arguments}") if is_approved else f"expand {arguments}"
    interrupt(cluster, command, "job ended", "w-2", how)
    assert cluster.run(command)["retcode"] == 0
    assert len(cluster.deployments_of("w-1")) == 1

    if is_approved:
        assert cluster.run(command)["error"]["code"] == "plan-changed"
        command = approve(cluster, f"plan {arguments}")
    assert cluster.run(command)["retcode"] == 0
    assert len(cluster.deployments_of("w-1")) == 2


@pytest.fixture(params=["before a change", "after a change"])
def fail(request, cluster):
    """Return a function that ends a run in its preflight, or kills it after an event."""

    def run(command, kind, node):
        if request.param == "after a change":
            interrupt(cluster, command, kind, node)
            return
        cluster.machine(node).ssh_failure = "time-out"
        assert cluster.run(command)["retcode"] != 0
        cluster.machine(node).ssh_failure = None

    return run


def test_failed_run_does_not_approve_the_loss_of_a_taint(cluster, fail):
    cluster.declare("w-2")
    cluster.declare_like("w-2", "w-2", profile="tainted-worker")
    command = approve(cluster, "plan w-2")
    fail(command, "node created", "w-2")
    cluster.pillar["profiles"]["tainted-worker"]["taints"] = []
    assert_not_approved(cluster, command)


def test_role_addition_that_another_request_has_finished_approves_no_drain(cluster, fail):
    cluster.declare_like("w-1", "w-1", profile="control-plane-worker")
    command = approve(cluster, "plan w-1 redeploy=True")
    fail(command, "deployment started", "w-1")
    assert cluster.expand("w-1", redeploy=True)["retcode"] == 0
    assert_not_approved(cluster, command)


def test_failed_run_does_not_approve_more_drains_at_a_time(cluster, fail):
    cluster.add("w-2", "w-3")
    command = approve(cluster, "plan w-1,w-2,w-3 redeploy=True max_parallel=1")
    fail(command, "deployment started", "w-1")
    assert_not_approved(cluster, command.replace("max_parallel=1", "max_parallel=3"))
    assert cluster.run(command)["retcode"] == 0


def test_run_that_fails_its_preflight_approves_no_remainder(cluster):
    cluster.declare("w-2", "w-3")
    command = approve(cluster, "plan w-2,w-3")
    cluster.machine("w-2").ssh_failure = "time-out"
    assert cluster.run(command)["retcode"] != 0
    cluster.machine("w-2").ssh_failure = None
    assert "error" not in cluster.call("register", "w-2")
    assert_not_approved(cluster, command)


def test_begun_removal_does_not_approve_that_of_a_node_deployed_since(cluster):
    cluster.declare("w-2")
    assert cluster.prepare("w-2")["retcode"] == 0
    assert "error" not in cluster.call("register", "w-2")
    command = approve(cluster, "remove_node w-2 dry_run=True")
    interrupt(cluster, command, "wiped", "w-2")
    assert cluster.expand("w-2")["retcode"] == 0
    assert_not_approved(cluster, command)


def test_begun_plan_outlasts_a_request_for_another_node(cluster):
    cluster.declare("w-2", "w-3", "w-4")
    command = approve(cluster, "plan w-2,w-3 max_parallel=1")
    interrupt(cluster, command, "node created", "w-3")
    assert cluster.expand("w-4")["retcode"] == 0
    assert cluster.run(command)["retcode"] == 0


def pass_a_day(cluster):
    cluster.clock.time += 24 * 3600
    cluster.wait(60)


def test_begun_addition_approves_no_drain_of_its_new_node(cluster):
    cluster.declare("w-2", "w-3")
    command = approve(cluster, "plan w-2,w-3 redeploy=True max_parallel=1")
    interrupt(cluster, command, "deployment started", "w-3")
    pass_a_day(cluster)
    assert_not_approved(cluster, command)


@pytest.mark.parametrize(
    ("meanwhile", "deployments"),
    [
        (lambda cluster: cluster.expand(), 1),
        (pass_a_day, 1),
        (lambda cluster: cluster.pillar["nodes"]["w-1"].update(labels={"a": "b"}), 1),
        (lambda cluster: cluster.expand("w-3", redeploy=True), 0),
    ],
    ids=["covered", "a day later", "declared differently", "unrelated request"],
)
@pytest.mark.parametrize("last", ["w-1", "w-2"])
def test_redeployed_node_is_skipped_only_while_recorded(cluster, meanwhile, deployments, last):
    cluster.add("w-2", "w-3")
    command = "expand w-1,w-2 redeploy=True max_parallel=1"
    interrupt(cluster, command, "job ended", last, "stop")
    meanwhile(cluster)
    before = len(cluster.deployments_of("w-1"))
    assert cluster.run(command)["retcode"] == 0
    assert len(cluster.deployments_of("w-1")) - before == deployments


@pytest.mark.parametrize("how", ["kill", "stop"])
def test_unverified_redeployment_is_repeated_after_an_uncordon_by_hand(cluster, how):
    command = interrupt(cluster, "expand w-1 redeploy=True", "job ended", "w-1", how)
    cluster.uncordon("w-1")
    assert cluster.run(command)["retcode"] == 0
    assert len(cluster.deployments_of("w-1")) == 2


@pytest.mark.parametrize(
    ("preview", "function"),
    [("plan", "expand"), ("expand dry_run=True", "expand"), ("prepare dry_run=True", "prepare")],
)
def test_preview_exits_as_its_run_if_one_node_is_rejected(cluster, preview, function):
    cluster.declare("w-2", "w-3")
    cluster.pillar["nodes"]["w-3"]["version"] = "9.9.9"

    plan = cluster.run(preview)
    report = cluster.run(f"{function} plan={plan['digest']}")

    assert (plan["retcode"], plan["refusal"]) == (ConflictError.retcode, None)
    assert report["retcode"] == plan["retcode"]
    assert {node["name"]: node["ok"] for node in report["nodes"]} == {"w-2": True, "w-3": False}


@pytest.mark.parametrize(
    "request_", ["remove_node w-1", "reboot_node w-1", "expand w-1 redeploy=True"]
)
def test_digest_is_spent_by_its_success(cluster, request_):
    command = approve(cluster, f"{request_} dry_run=True")
    assert cluster.run(command)["ok"]
    assert cluster.expand("w-1")["ok"]
    newer = approve(cluster, f"{request_} dry_run=True")

    assert_not_approved(cluster, command)
    assert cluster.run(command)["error"]["problem_details"][0]["code"] == "plan-applied"
    assert cluster.run(newer)["ok"]


@pytest.mark.parametrize(
    "request_", ["remove_node w-1", "reboot_node w-1", "expand w-1 redeploy=True"]
)
def test_digest_is_for_one_node_of_that_name(cluster, request_):
    command = approve(cluster, f"{request_} dry_run=True")
    assert cluster.run("remove_node w-1 && expand w-1")["ok"]
    assert cluster.run(command)["error"]["code"] == "plan-changed"


def test_digest_is_for_one_boot(cluster):
    command = approve(cluster, "reboot_node w-1 dry_run=True")
    assert cluster.run("reboot_node w-1")["ok"]
    assert_not_approved(cluster, command)


def test_plan_that_finishes_a_reboot_starts_no_new_one(cluster):
    interrupt(cluster, "reboot_node w-1", "rebooted", "w-1")
    command = approve(cluster, "reboot_node w-1 dry_run=True")
    pass_a_day(cluster)
    assert_not_approved(cluster, command)


def test_digest_covers_only_as_many_pods_as_it_has_shown(cluster):
    cluster.replica_sets.start("cache", "w-1", volumes=[EMPTY])
    command = approve(cluster, "remove_node w-1 accept_loss=ns/cache:data dry_run=True")
    cluster.replica_sets.start("cache", "w-1", volumes=[EMPTY])["spec"]["replicas"] = 2
    assert_not_approved(cluster, command)


@pytest.mark.parametrize("max_parallel", [1, 2])
def test_approved_loss_of_one_pod_does_not_give_up_the_others(cluster, max_parallel):
    cluster.add("w-2", "w-3")
    sets, workers = cluster.replica_sets, {"node-role.kubernetes.io/node": ""}
    term = {"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": HOSTNAME_LABEL}
    apart = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
    sets.start("web", "w-1", "w-2", nodeSelector=workers, affinity=apart, fault="no image")
    preview = f"remove_node w-1,w-2 accept_loss=ns/web max_parallel={max_parallel} dry_run=True"
    assert [each["count"] for each in cluster.run(preview)["accepted_losses"]] == [1]

    report = cluster.run(approve(cluster, f"{preview} drain_timeout_s=20"))

    assert report["retcode"] == 7
    assert len(cluster.nodes_with("wiped")) < 2
    advice = next(node["error"]["commands"] for node in report["nodes"] if node["error"])
    assert cluster.follow_preview(next(each for each in advice if "dry_run" in each))["ok"]


@pytest.mark.parametrize("function", ["remove_node", "reboot_node"])
def test_advice_for_one_node_keeps_the_approval_of_all(cluster, function):
    cluster.add("w-2")
    command = approve(cluster, f"{function} w-1,w-2 max_parallel=1 dry_run=True")
    interrupt(cluster, command, "pod evicted", "w-1")

    problems = cluster.run("health")["error"]["problem_details"]
    advice = [
        select_ours(each["commands"])[-1] for each in problems if "unfinished" in each["code"]
    ]

    assert advice
    assert all("plan=" in each for each in advice)
    assert cluster.run(advice[0])["ok"]
    assert cluster.run(command)["ok"]
    assert_not_approved(cluster, command)


def test_advice_of_an_approved_run_deletes_no_data_that_came_late(cluster):
    command = approve(cluster, "remove_node w-1 accept_loss='*:data' dry_run=True")
    cluster.when(
        lambda: cluster.nodes_with("cordon changed"),
        lambda: cluster.replica_sets.start("late", "w-1", volumes=[EMPTY]),
    )
    [note] = cluster.run(command)["note_details"]

    assert_not_approved(cluster, note["commands"][-1])


def test_digest_is_spent_for_each_node_that_it_has_finished(cluster):
    cluster.add("w-2")
    command = approve(cluster, "plan w-1,w-2 redeploy=True max_parallel=1")
    interrupt(cluster, command, "deployment started", "w-1")
    first, second = (command.replace("w-1,w-2", name) for name in ("w-1", "w-2"))

    assert cluster.run(first)["ok"]
    assert cluster.run(first)["error"]["code"] == "plan-changed"
    assert cluster.run(second)["ok"]
    assert cluster.run(command)["error"]["problem_details"][0]["code"] == "plan-applied"


def test_begun_reboot_keeps_its_flags(cluster):
    command = approve(cluster, "reboot_node w-1,cp-1 sls=patch if_needed=True dry_run=True")
    interrupt(cluster, command, "patched", "w-1")
    assert_not_approved(cluster, command.replace(" if_needed=True", ""))
