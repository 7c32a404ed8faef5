"""Suggested commands work if they are followed literally, and change no other node."""

import mock
import pytest

from metalk8s_expand.cluster.nodes.cordon import is_cordoned
from tests.results import read_deployment
from tests.simulation import situations
from tests.simulation.cluster import METALK8S, SPARE_ADDRESS
from tests.simulation.examples import show
from tests.simulation.outcomes import select_ours

pytestmark = pytest.mark.heavy


@pytest.fixture
def operator(tmp_path):
    return situations.create_operator(tmp_path, METALK8S)


def list_advice(error):
    """Return the commands of an error's hint."""
    return select_ours(each for each in error["commands"] if each in error["hint"])


def find_problem(error, code):
    [problem] = [each for each in error["problem_details"] if each["code"] == code]
    return problem


def list_deployed(cluster):
    return [job.node for job in cluster.deployments]


@pytest.mark.parametrize("is_reachable", [True, False])
def test_node_with_a_slow_minion_is_not_released_without_its_routes(cluster, is_reachable):
    cluster.power_off("w-1")
    cluster.declare("w-2")
    cluster.routing.blocked.append({"w-2", "cp-1"})
    run_job = cluster.minions.run_job

    def respond(minions, function, arguments, *others, **keywords):
        is_lost = (minions, arguments) == (["w-2"], ["ip -json -4 route"]) and not is_reachable
        return {} if is_lost else run_job(minions, function, arguments, *others, **keywords)

    cluster.minions.delays["w-2"] = 12
    with mock.patch.object(cluster.minions, "run_job", respond):
        error = read_deployment(cluster.expand("w-2"), "w-2")["error"]

    assert is_cordoned(cluster.node("w-2"))
    assert error["code"] == "probe-failed"
    assert ("pod-route-missing" in str(error["problem_details"])) == is_reachable
    cluster.repair()
    report = cluster.expand("w-2")
    assert (report["retcode"], report["untested"]) == (0, [])
    assert not is_cordoned(cluster.node("w-2"))


@pytest.mark.parametrize(
    ("command", "name", "removed"),
    [
        ("expand w-8", "w-8", []),
        (f"add_node w-7 profile=worker address={SPARE_ADDRESS}", "w-7", []),
        ("replace_node w-1 new=w-8", "w-8", ["w-1"]),
        ("replace_node cp-1 new=cp-8", "cp-8", ["cp-1"]),
    ],
)
def test_release_without_the_pod_test_finishes_only_the_request(cluster, command, name, removed):
    cluster.declare("cp-8", "w-8", "w-9")
    for old in removed:
        del cluster.pillar["nodes"][old]
    cluster.routing.blocked.append({name, "cp-2"})
    [release] = list_advice(read_deployment(cluster.run(command), name)["error"])

    assert cluster.run(release)["retcode"] == 0

    assert list_deployed(cluster) == [name]
    assert not is_cordoned(cluster.node(name))
    assert all(map(cluster.is_removed, removed))


def test_release_of_a_replacement_with_the_same_name_does_not_wipe_it(cluster):
    cluster.pillar["nodes"]["w-1"]["address"] = SPARE_ADDRESS
    cluster.routing.blocked.append({"w-1", "cp-2"})
    [release] = list_advice(cluster.replace("w-1")["nodes"][-1]["error"])

    assert cluster.run(release)["retcode"] == 0

    assert cluster.machines[SPARE_ADDRESS].history == ["installed"]
    assert not is_cordoned(cluster.node("w-1"))


def test_advice_on_a_wrong_kubelet_finishes_the_replacement(cluster):
    cluster.declare_like("cp-1", "cp-8", address=SPARE_ADDRESS)
    cluster.machines[SPARE_ADDRESS].kubelet_version = "v0"
    error = read_deployment(cluster.replace("cp-1", new="cp-8"), "cp-8")["error"]
    cluster.machines[SPARE_ADDRESS].kubelet_version = "v1"
    cluster.node("cp-8")["status"]["nodeInfo"]["kubeletVersion"] = "v1"

    assert [cluster.run(command)["retcode"] for command in list_advice(error)] == [0, 0]

    assert cluster.is_removed("cp-1")
    assert list_deployed(cluster) == ["cp-8", "cp-8"]


@pytest.mark.parametrize(
    "arguments", ["w-1 redeploy=True", "w-1 redeploy=True probe=False", "w-9", "cp-9 probe=False"]
)
def test_wrong_kubelet_is_not_taken_for_an_upgrade(cluster, arguments):
    def install(version):
        cluster.machine(name).kubelet_version = version
        cluster.node(name)["status"]["nodeInfo"]["kubeletVersion"] = version

    name = arguments.split()[0]
    cluster.declare("w-9", "cp-9")
    cluster.when(
        lambda: cluster.deployments and "status" in cluster.node(name), lambda: install("v0")
    )
    [advice] = list_advice(read_deployment(cluster.run(f"expand {arguments}"), name)["error"])
    assert cluster.expand("cp-1", redeploy=True, dry_run=True)["retcode"] == 0
    cluster.when(lambda: len(cluster.deployments) == 2, lambda: install("v1"))

    assert cluster.run(advice)["retcode"] == 0

    assert ("probe=False" in advice) == ("probe=False" in arguments)
    assert list_deployed(cluster) == [name, name]
    assert not is_cordoned(cluster.node(name))


@pytest.mark.parametrize(
    ("name", "declared", "deployed"),
    [("cp-1", "worker", "control-plane"), ("w-1", "control-plane", "worker")],
)
def test_declaration_that_keeps_a_node_running_is_accepted(cluster, name, declared, deployed):
    cluster.pillar["nodes"][name]["profile"] = declared

    problem = find_problem(cluster.call("health", name)["error"], "roles-need-replacement")

    assert f"declare the profile {deployed};" in problem["message"]
    cluster.pillar["nodes"][name]["profile"] = deployed
    assert cluster.expand(name)["unchanged"]


def test_dead_voter_is_replaced_if_its_removal_would_not_allow_a_redeployment(cluster):
    cluster.power_off("cp-2")
    [preview] = list_advice(cluster.expand("cp-1", redeploy=True)["error"])
    cluster.pillar["nodes"]["cp-2"]["address"] = SPARE_ADDRESS

    refusal = cluster.run(preview)["refusal"]
    [forced] = [each for each in select_ours(refusal["commands"]) if "force=True" in each]

    assert cluster.follow_preview(forced)["retcode"] == 0
    assert cluster.expand("cp-1", redeploy=True)["retcode"] == 0
    assert list_deployed(cluster) == ["cp-2", "cp-1"]


def test_dead_voter_is_removed_if_enough_others_remain(cluster):
    cluster.add("cp-3")
    cluster.power_off("cp-2")

    assert list_advice(cluster.expand("cp-1", redeploy=True)["error"]) == ["remove_node cp-2"]

    assert cluster.remove("cp-2", force=True)["retcode"] == 0
    assert cluster.expand("cp-1", redeploy=True)["retcode"] == 0


@pytest.mark.parametrize("is_declared", [True, False])
def test_health_leads_to_the_removal_of_a_dead_voter_without_a_node(cluster, is_declared):
    cluster.power_off("cp-1")
    cluster.delete_node("cp-1")
    if not is_declared:
        del cluster.pillar["nodes"]["cp-1"]

    problem = find_problem(cluster.call("health")["error"], "member-without-node")
    [removal] = select_ours(problem["commands"])
    result = cluster.run(removal)
    if result["retcode"]:
        result = cluster.run(list_advice(result["error"])[-1])

    assert result["retcode"] == 0
    assert cluster.is_removed("cp-1")
    assert set(cluster.kube.nodes_by_name) == {"boot", "cp-2", "w-1"}


def test_logs_reaches_an_undeclared_node_that_was_rolled_back(cluster):
    cluster.behaviors["w-7"].fails_in_preparation = "no space left"
    cluster.behaviors["w-7"].fails_early = "no space left"
    report = cluster.run(f"add_node w-7 profile=worker address={SPARE_ADDRESS}")
    assert "w-7" not in cluster.kube.nodes_by_name
    error = read_deployment(report, "w-7")["error"]
    [logs] = select_ours(each for each in error["commands"] if each in error["log"])

    result = mock.Mock(response={"parts": []})
    with mock.patch.object(cluster.ssh, "run_script", return_value=result) as run_script:
        assert cluster.run(logs)["over"] == "ssh"

    assert run_script.call_args.args[0].host == SPARE_ADDRESS


def test_logs_lists_each_known_name_once(cluster):
    [problem] = cluster.call("logs", "nowhere")["error"]["problems"]

    assert problem["remedy"].count("cp-1") == 1


def test_declaration_that_keeps_an_unlabeled_member_is_accepted(cluster):
    cluster.install("w-5", "node", "etcd")
    cluster.declare("w-5")
    del cluster.node("w-5")["metadata"]["labels"]["node-role.kubernetes.io/etcd"]
    problem = find_problem(cluster.expand("w-5")["error"], "roles-need-replacement")
    assert "roles: [etcd, node]" in problem["message"]
    cluster.pillar["nodes"]["w-5"] = {
        "roles": ["etcd", "node"],
        "address": cluster.addresses["w-5"],
    }
    label, _, value = problem["commands"][0].removeprefix("kubectl label node w-5 ").partition("=")
    cluster.node("w-5")["metadata"]["labels"][label] = value

    assert cluster.expand("w-5")["retcode"] == 0

    assert list_deployed(cluster) == []


def test_outdated_proxy_is_updated_without_adding_a_node(cluster):
    cluster.declare("w-9")
    cluster.machine("boot").proxy = {cluster.addresses["boot"]}
    problem = find_problem(cluster.call("health")["error"], "api-proxy-not-redundant")

    plan = cluster.run(*select_ours(problem["commands"]))

    assert cluster.run(f"expand plan={plan['digest']}")["retcode"] == 0
    assert len(cluster.machine("boot").proxy) == 3
    assert list_deployed(cluster) == []


def test_skipped_pod_test_is_suggested_for_the_new_node_only(cluster):
    cluster.declare("w-8", "w-9")
    [untested] = cluster.expand("w-8", probe=False)["untested_details"]

    assert select_ours(untested["commands"]) == ["health w-8 probe=True"]
    assert "health w-8 probe=True" in show(cluster, "report")
    assert cluster.run(*untested["commands"])["healthy"]
    assert cluster.expand("w-8", probe=False)["untested"] == []


def test_health_suggests_a_valid_command_for_a_running_voter_without_a_node(operator, cluster):
    cluster.stop_kubelet("cp-1")
    cluster.delete_node("cp-1")
    del cluster.pillar["nodes"]["cp-1"]

    assert "remove_node cp-1" not in operator.run("health").advice
