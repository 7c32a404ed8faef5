"""A deployed node takes on more roles in place, and never stays labeled as what it is not."""

from __future__ import annotations

from types import SimpleNamespace

import mock
import pytest

from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.nodes import cordon, manifest, roles
from metalk8s_expand.cluster.nodes.manifest import IN_PROGRESS_ANNOTATION
from metalk8s_expand.deployments.metalk8s import references, releases
from metalk8s_expand.platform.errors import QuorumError
from metalk8s_expand.platform.messages import to_notice
from tests.fakes.orchestrations import SUCCESS
from tests.results import read_deployment
from tests.simulation.jobs import Behavior
from tests.simulation.machines import API_SERVER, ETCD, MINION

pytestmark = pytest.mark.heavy

CONTROL_PLANE = ("master", "etcd", "node")
COMMAND = "salt-run metalk8s_expand.expand w-1 redeploy=True"


@pytest.fixture
def cluster(metalk8s):
    metalk8s.add("w-1", "w-2")
    return metalk8s


def declare(cluster, *node_roles, name="w-1", taints=(), **behavior):
    entry = cluster.pillar["nodes"][name]
    entry.pop("profile", None)
    entry.update(roles=list(node_roles), taints=list(taints))
    cluster.behaviors[name] = Behavior(**behavior)


def read_roles(cluster, name="w-1"):
    return roles.parse_roles(cluster.node(name)["metadata"]["labels"])


def add_roles(cluster, nodes="w-1"):
    return cluster.expand(nodes, redeploy=True)


def kill_when(cluster, condition):
    cluster.run_until_killed("expand w-1 redeploy=True", condition, with_jobs=True)


def list_codes(plan):
    return [warning["code"] for warning in plan["warning_details"]]


def assert_plain_worker(cluster):
    node = cluster.node("w-1")
    assert read_roles(cluster) == ("node",)
    assert manifest.list_tainted_roles(node) == ()
    assert not cordon.is_cordoned(node)
    assert IN_PROGRESS_ANNOTATION not in node["metadata"]["annotations"]
    assert cluster.member("w-1") is None
    declare(cluster, "node")
    plan = cluster.plan()
    assert (plan["unchanged"], plan["pending_work"]) == (["w-1", "w-2"], {})


def test_without_redeploy_the_node_is_rejected_with_the_command(cluster):
    declare(cluster, *CONTROL_PLANE)

    plan = cluster.plan()

    assert read_deployment(plan, "w-1")["added_roles"] == ["master", "etcd"]
    assert COMMAND in plan["refusal"]["hint"]
    assert cluster.expand()["retcode"] == cluster.call("register", "w-1")["retcode"] == 5
    assert_plain_worker(cluster)


def test_health_suggests_the_command(cluster):
    declare(cluster, "node", "infra")

    assert COMMAND in str(cluster.call("health"))


def test_one_command_is_suggested_for_several_nodes(cluster):
    declare(cluster, "node", "infra")
    declare(cluster, "node", "infra", name="w-2")

    assert "expand w-1,w-2 redeploy=True" in cluster.plan()["refusal"]["hint"]


@pytest.mark.parametrize(
    ("declared", "alternative"),
    [(("master", "etcd"), "control-plane-worker"), (("infra",), "[infra, node]")],
)
def test_taking_a_role_away_needs_a_replacement(cluster, declared, alternative):
    declare(cluster, *declared)

    plan = cluster.plan("w-1", redeploy=True)
    node_plan = read_deployment(plan, "w-1")

    assert node_plan["commands"] == ["salt-run metalk8s_expand.replace_node w-1"]
    assert [each["code"] for each in plan["refusal"]["problem_details"]] == [
        "roles-need-replacement"
    ]
    assert (plan["waves"], node_plan["steps"], bool(node_plan["changes"])) == ([], [], True)
    assert alternative in node_plan["refused"]
    assert add_roles(cluster)["retcode"] == 5
    assert_plain_worker(cluster)


def test_worker_becomes_an_infra_node(cluster):
    declare(cluster, "node", "infra", taints=["infra"])

    report = add_roles(cluster)

    assert report["retcode"] == 0
    assert read_roles(cluster) == ("infra", "node")
    assert manifest.list_tainted_roles(cluster.node("w-1")) == ("infra",)
    assert [job.drains for job in cluster.deployments] == [False]
    assert cluster.side_effects == [("dns restarted", "")]
    assert [task["code"] for task in report["follow_up"]] == ["monitoring-volumes"]


def test_worker_becomes_a_control_plane_node(cluster):
    declare(cluster, *CONTROL_PLANE)
    plan = cluster.plan("w-1", redeploy=True)
    node_plan = read_deployment(plan, "w-1")
    assert (node_plan["problems"], node_plan["adjustments"]["etcd_join"]) == ([], "learner")

    assert cluster.expand(plan=plan["digest"])["retcode"] == 0

    assert read_roles(cluster) == CONTROL_PLANE
    assert [change.split()[0] for change in cluster.etcd.changed] == ["add", "promote"]
    assert cluster.events[0].kind == "snapshot"
    assert [len(cluster.machine(name).proxy) for name in cluster.kube.nodes_by_name] == [2, 2, 2]
    assert [job.drains for job in cluster.deployments] == [False]
    assert cluster.plan()["unchanged"] == ["w-1", "w-2"]


def test_quorum_guard_comes_before_the_labels(cluster):
    cluster.add("cp-1", "cp-2")
    cluster.stop("cp-2", ETCD)
    declare(cluster, *CONTROL_PLANE)

    assert add_roles(cluster)["retcode"] == QuorumError.retcode

    assert (read_roles(cluster), cluster.deployments) == (("node",), [])


@pytest.mark.parametrize(
    ("added", "behavior"),
    [
        (("master", "etcd"), {"fails_early": "no route"}),
        (("master", "etcd"), {"etcd_starts": False}),
        (("master",), {"fails_in_highstate": "no space"}),
        (("infra",), {"fails_in_highstate": "no space"}),
    ],
)
def test_failure_restores_the_worker(cluster, added, behavior):
    foreign_taint = {"key": "example.com/rack", "effect": "NoSchedule"}
    cluster.node("w-1")["spec"]["taints"] = [foreign_taint]
    declare(cluster, "node", *added, taints=added, **behavior)

    assert add_roles(cluster)["retcode"] == 8

    assert_plain_worker(cluster)
    assert cluster.node("w-1")["spec"]["taints"] == [foreign_taint]
    assert bool(cluster.nodes_with("manifest removed")) == ("master" in added)
    assert bool(cluster.nodes_with("etcd cleared")) == ("etcd" in added)
    assert set(cluster.nodes_with("proxy reloaded")) <= {"w-1"}
    declare(cluster, "node", *added)
    assert add_roles(cluster)["retcode"] == 0


def test_failure_restores_the_taints_that_the_new_profile_lacks(cluster):
    cluster.add("cp-1", "cp-2")
    declare(cluster, "master", "etcd", "infra", name="cp-1", taints=["infra"], fails_early="x")

    assert add_roles(cluster, "cp-1")["retcode"] == 8

    assert read_roles(cluster, "cp-1") == ("master", "etcd")
    assert manifest.list_tainted_roles(cluster.node("cp-1")) == ("master", "etcd")
    assert cluster.nodes_with("manifest removed") == cluster.nodes_with("etcd cleared") == []


@pytest.mark.parametrize(
    ("behavior", "kept"),
    [({"fails_in_highstate": "x"}, ("etcd", "node")), ({"fails_late": "x"}, CONTROL_PLANE)],
)
def test_served_roles_stay_after_a_failure(cluster, behavior, kept):
    declare(cluster, *CONTROL_PLANE, **behavior)

    assert add_roles(cluster)["retcode"] == 8

    assert not cordon.is_cordoned(cluster.node("w-1"))
    declare(cluster, "node")
    assert cluster.expand()["retcode"] == 5
    assert read_roles(cluster) == kept
    declare(cluster, *CONTROL_PLANE)
    assert add_roles(cluster)["retcode"] == 0
    assert not any(job.drains for job in cluster.deployments)


def test_failure_keeps_the_cordon_of_an_operator(cluster):
    cluster.node("w-1")["spec"]["unschedulable"] = True
    declare(cluster, "node", "infra", fails_in_highstate="x")
    assert "cordon-removed" not in list_codes(cluster.plan("w-1", redeploy=True))
    cluster.pillar["adjust_deployment"] = False
    assert "cordon-removed" in list_codes(cluster.plan("w-1", redeploy=True))

    report = add_roles(cluster)
    assert (report["retcode"], "cordoned by" in report["nodes"][0]["state"]) == (8, True)

    assert cordon.is_cordoned(cluster.node("w-1"))


def test_failure_does_not_hide_an_earlier_failed_deployment(cluster):
    for declared in (["node"], ["node", "infra"]):
        declare(cluster, *declared, fails_in_highstate="x")
        assert add_roles(cluster)["retcode"] == 8
    assert cordon.is_cordoned(cluster.node("w-1"))
    declare(cluster, "node")

    assert cluster.expand()["retcode"] == 0

    assert len(cluster.deployments) == 3


def test_host_that_was_silent_during_the_rollback_is_cleaned_later(cluster):
    declare(cluster, "node", "master", fails_in_highstate="x")
    cluster.on_tick = lambda: cluster.deployments and cluster.stop("w-1", MINION)
    assert add_roles(cluster)["retcode"] == 8
    assert read_roles(cluster) == ("node",)
    cluster.on_tick = lambda: None
    cluster.start("w-1", MINION)
    declare(cluster, "node")

    assert cluster.expand()["retcode"] == 0

    assert set(cluster.nodes_with("manifest removed")) == {"w-1"}
    assert_plain_worker(cluster)


def test_deployment_that_outlasts_its_timeout_keeps_its_labels(cluster):
    cluster.pillar["deploy_timeout"] = 60
    declare(cluster, "node", "master", install_s=90)

    assert add_roles(cluster)["retcode"] != 0

    assert read_roles(cluster) == ("master", "node")
    declare(cluster, "node", "master")
    cluster.wait(60)
    assert add_roles(cluster)["retcode"] == 0


def test_resuming_does_not_drain_the_nodes_that_have_their_roles(cluster):
    declare(cluster, *CONTROL_PLANE)
    declare(cluster, *CONTROL_PLANE, name="w-2", fails_early="x")
    assert add_roles(cluster, "w-1,w-2")["retcode"] == 8
    declare(cluster, *CONTROL_PLANE, name="w-2")

    report = add_roles(cluster, "w-1,w-2")
    assert report["retcode"] == 0, report.get("error") or report["nodes"]
    assert [job.drains for job in cluster.deployments_of("w-1")] == [False]


def test_killed_run_is_rolled_back_if_the_roles_are_no_longer_declared(cluster):
    declare(cluster, *CONTROL_PLANE, taints=["master"])
    kill_when(cluster, lambda: cordon.is_cordoned(cluster.node("w-1")))
    declare(cluster, "node")
    assert read_deployment(cluster.plan(), "w-1")["steps"][0]["name"] == "revert_roles"

    assert cluster.expand()["retcode"] == 0

    assert len(cluster.deployments) == 1
    assert_plain_worker(cluster)


def test_record_of_an_earlier_node_of_the_same_name_is_ignored(cluster):
    declare(cluster, "node", "master")
    kill_when(cluster, lambda: cluster.deployments)
    cluster.node("w-1")["metadata"]["uid"] = "another"
    declare(cluster, "node")

    assert cluster.expand()["retcode"] == 5


def test_ingress_forgets_a_master_that_fails_its_verification(cluster, patches):
    ingress = releases.CONTROL_PLANE_INGRESS.name
    cluster.master.write_sls(ingress)
    addresses = ["192.0.2.1", cluster.pillar["nodes"]["w-1"]["address"]]
    collection, _, name = references.INGRESS_SERVICE.rpartition("/")
    cluster.kube.put(collection, {"metadata": {"name": name}, "spec": {"externalIPs": addresses}})
    start, update = cluster.master.start, mock.Mock()

    def start_job(jid, sls, *arguments, **keywords):
        if sls != ingress:
            return start(jid, sls, *arguments, **keywords)
        cluster.master.jobs[jid] = SimpleNamespace(node="", result=SUCCESS, ended=0)
        return update()

    patches.enter_context(mock.patch.object(cluster.master, "start", start_job))
    declare(cluster, "node", "master")

    with mock.patch.object(
        verification, "find_api_server_problems", return_value=[to_notice("down")]
    ):
        assert add_roles(cluster)["retcode"] == 8

    # The first update had no effect.
    update.side_effect = addresses.pop
    declare(cluster, "node")
    assert cluster.plan()["pending_work"] == {"unlist-master": ["w-1"]}
    assert cluster.expand()["retcode"] == 0
    assert addresses == cluster.machine("w-1").proxy == ["192.0.2.1"]
    assert_plain_worker(cluster)


def test_voter_that_the_quorum_needs_takes_on_no_role(cluster):
    cluster.add("cp-1")
    declare(cluster, "master", "etcd", "infra", name="cp-1")

    assert cluster.plan("cp-1", redeploy=True)["refusal"]["code"] == "voter-restart-unsafe"


def test_other_plans_warn_about_unfinished_roles(cluster):
    declare(cluster, "node", "master")
    kill_when(cluster, lambda: cluster.deployments)

    assert "roles-unfinished" in list_codes(cluster.plan("w-2"))


def test_resuming_does_not_drain_a_node_that_has_become_unhealthy(cluster):
    declare(cluster, *CONTROL_PLANE)
    kill_when(cluster, lambda: cluster.nodes_with("proxy reloaded"))
    cluster.stop("w-1", API_SERVER)

    assert add_roles(cluster)["retcode"] == 0

    assert [job.drains for job in cluster.deployments] == [False, False]


def test_host_is_cleaned_while_another_member_is_down(cluster):
    cluster.add("cp-1", "cp-2")
    cluster.on_tick = lambda: cluster.deployments and cluster.stop("cp-2", ETCD)
    declare(cluster, *CONTROL_PLANE, etcd_starts=False)

    assert add_roles(cluster)["retcode"] == 8

    assert (read_roles(cluster), cluster.nodes_with("etcd cleared")) == (("node",), ["w-1"])
