"""A removal is our cordon until its point of no return, and a record from then on."""

import json

import mock
import pytest

from metalk8s_expand.operations.queue.store import read_requests, store_request
from metalk8s_expand.platform.errors import PreflightError
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal import record
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.locking import holder
from tests.simulation.cluster import LONG_PAUSE_S, PREFIX, SPARE_ADDRESS
from tests.simulation.machines import build_host_key
from tests.simulation.storage import OUT_OF_SERVICE

pytestmark = pytest.mark.heavy

REMOVE = "remove_node cp-1"
REPLACE = "replace_node cp-1 new=cp-9"


@pytest.fixture
def cluster(metalk8s):
    metalk8s.add("cp-1", "cp-2", "w-1")
    metalk8s.clock.min_pause_s = LONG_PAUSE_S
    return metalk8s


def interrupt(cluster, command, event, name="cp-1"):
    if command == REPLACE:
        cluster.declare("cp-9")
    cluster.run_until_killed(command, lambda: name in cluster.nodes_with(event))
    cluster.wait(120)
    cluster.forget_events()


def select_nodes(messages, code):
    return [each["node"] for each in messages if each["code"] == code]


def list_commands(data):
    if isinstance(data, dict):
        own = {command.removeprefix(PREFIX) for command in data.get("commands", ())}
        return own | list_commands(list(data.values()))
    return set().union(*map(list_commands, data)) if isinstance(data, list) else set()


@pytest.mark.parametrize("command", [REMOVE, REPLACE])
@pytest.mark.parametrize("event", ["cordon changed", "voter removed", "wiped", "node deleted"])
def test_advice_finishes_the_removal_even_after_another_run(cluster, command, event):
    interrupt(cluster, command, event)
    cluster.expand("w-1")

    for function in ("health", "status", "plan w-1"):
        commands = list_commands(cluster.run(function))
        assert command in commands
        # Only a Node that still exists can be kept.
        allowed = set() if event == "node deleted" else {"expand cp-1"}
        assert {each for each in commands if each == "expand" or "expand cp-" in each} == allowed

    assert cluster.run(command)["retcode"] == 0
    assert command not in list_commands(cluster.run("status"))


def test_advice_finishes_a_replacement_under_the_same_name(cluster):
    cluster.power_off("cp-1")
    cluster.declare_like("cp-1", "cp-1", address=SPARE_ADDRESS)
    command = "replace_node cp-1 force=True"
    interrupt(cluster, command, "voter removed")

    assert command in list_commands(cluster.run("health"))
    assert "removal-" not in json.dumps(cluster.run(command)["note_details"])
    assert cluster.run("health")["healthy"]


def test_advice_drops_force_once_the_host_is_back(cluster):
    cluster.power_off("w-1")
    interrupt(cluster, "remove_node w-1 force=True", "out-of-service changed", "w-1")
    cluster.power_on("w-1")

    assert "remove_node w-1" in list_commands(cluster.run("health"))


@pytest.mark.parametrize("command", [REMOVE, REPLACE])
def test_removal_by_an_older_release_is_recognized(cluster, command):
    interrupt(cluster, command, "voter removed")
    config_maps = cluster.kube.objects[f"/api/v1/namespaces/{record.NAMESPACE}/configmaps"]
    data = config_maps[record.NAME]["data"]
    data[record.DATA_KEY] = data[record.DATA_KEY].replace('"removals"', '"unknown"')
    data[record.DATA_KEY] = data[record.DATA_KEY].replace('"departed"', '"other"')

    assert command in list_commands(cluster.run("health"))
    assert cluster.run(command)["retcode"] == 0
    assert select_nodes(cluster.expand()["note_details"], "node-removed") == ["cp-1"]


def test_expand_warns_that_it_undoes_the_removal(cluster):
    interrupt(cluster, REMOVE, "cordon changed")

    warnings = cluster.plan("cp-1")["warning_details"]
    report = cluster.expand("cp-1")

    for messages in (warnings, report["note_details"]):
        assert [each["node"] for each in messages if each["code"] == "removal-undone"] == ["cp-1"]
    assert REMOVE not in list_commands(report)
    assert cluster.run("health")["healthy"]


def test_operator_keeps_the_node_by_uncordoning_it(cluster):
    interrupt(cluster, REMOVE, "cordon changed")
    cluster.kube.merge_patch_node("cp-1", {"spec": {"unschedulable": None}})

    assert cluster.run("health")["healthy"]
    cluster.stop_kubelet("cp-1")
    assert "removal-unfinished" not in json.dumps(cluster.run("status"))


@pytest.mark.parametrize("command", [REMOVE, REPLACE, f"{REPLACE} force=True"])
def test_request_during_a_removal_is_dropped(cluster, command):
    cluster.declare("cp-9")
    if "force" in command:
        cluster.power_off("cp-1")
    event = "deployment started" if "force" in command else "node deleted"
    cluster.when(
        lambda: cluster.nodes_with(event),
        lambda: store_request(cluster.kube, "cp-1", clock=cluster.clock),
    )

    assert cluster.run(command)["retcode"] == 0
    assert read_requests(cluster.kube) == {}


@pytest.mark.parametrize("command", [REMOVE, REPLACE])
@pytest.mark.parametrize("event", ["cordon changed", "wiped", "node deleted"])
def test_only_its_name_undoes_an_unfinished_removal(cluster, command, event):
    interrupt(cluster, command, event)

    result = cluster.run("request cp-1 && work")
    report = cluster.expand()

    assert (result["queue"], result["retcode"], report["retcode"]) == ([], 0, 0)
    for messages in (result["skipped"], report["note_details"]):
        assert select_nodes(messages, "node-leaving") == ["cp-1"]
    assert "cp-1" not in {event.node for event in cluster.events if "proxy" not in event.kind}
    assert command in list_commands(cluster.run("health"))


@pytest.mark.parametrize("command", [REMOVE, REPLACE])
def test_removed_node_stays_out_until_it_is_named(cluster, command):
    if command == REPLACE:
        cluster.declare("cp-9")
    assert cluster.run(command)["removed_nodes"] == ["cp-1"]
    cluster.forget_events()
    # The restore of a bootstrap node loses the master's cache, and brings an old entry back.
    entry = cluster.pillar["nodes"].pop("cp-1")
    assert cluster.expand()["ok"]
    cluster.master.restore_cache({})
    cluster.pillar["nodes"]["cp-1"] = entry

    for line in ("expand", "expand cp-*", "expand profiles=control-plane", "prepare"):
        report = cluster.run(line)
        assert report["retcode"] == 0
        assert select_nodes(report["note_details"], "node-removed") == ["cp-1"]
    assert select_nodes(cluster.run("request cp-1 && work")["skipped"], "node-removed") == ["cp-1"]
    health = cluster.run("health")
    assert health["healthy"]
    [warning] = [each for each in health["warning_details"] if each["code"] == "node-removed"]
    assert cluster.run("status")["nodes"]["cp-1"]["problem_details"] == [warning]
    assert cluster.events == []

    [way_back] = list_commands(warning)
    assert cluster.run(way_back)["ok"]
    assert cluster.member("cp-1")
    assert "node-removed" not in json.dumps(cluster.plan())


def test_digest_of_a_glob_does_not_name_a_removed_node(cluster):
    cluster.remove("w-1")
    cluster.declare("w-2")

    assert cluster.expand(plan=cluster.plan("w-*")["digest"])["ok"]

    assert (cluster.is_removed("w-1"), cluster.is_removed("w-2")) == (True, False)


@pytest.mark.parametrize("command", ["expand", "request w-1 && work"])
@pytest.mark.parametrize("change", ["address", "address beforehand", "host key"])
def test_another_host_may_take_the_name(cluster, change, command):
    entry = cluster.pillar["nodes"]["w-1"]
    entry["ssh"] = {"host_key": build_host_key(b"o")}
    cluster.power_off("w-1")
    if change == "address beforehand":
        cluster.pillar["nodes"]["w-1"] = {"profile": "worker", "address": SPARE_ADDRESS}
    assert cluster.remove("w-1", force=True)["ok"]
    if change == "host key":
        cluster.reinstall("w-1", "fresh")
        entry["ssh"]["host_key"] = cluster.machine("w-1").host_key = build_host_key(b"n")
    else:
        cluster.pillar["nodes"]["w-1"] = {"profile": "worker", "address": SPARE_ADDRESS}

    assert cluster.run(command)["retcode"] == 0

    assert cluster.deployments_of("w-1")
    assert read_journal(cluster.kube).collect(lambda node: node.departure) == {}


def test_only_the_records_of_undeclared_nodes_expire(cluster):
    cluster.add("w-2", "w-3")
    with mock.patch.object(record, "MAX_UNDECLARED_DEPARTURES", 1):
        cluster.remove("w-1")
        for name in ("w-3", "w-2"):
            del cluster.pillar["nodes"][name]
            cluster.remove(name)

    assert set(read_journal(cluster.kube).collect(lambda node: node.departure)) == {"w-1", "w-2"}


def test_request_does_not_change_a_deployed_node(cluster):
    taint = {"key": "example.com/a", "effect": "NoExecute"}
    cluster.pillar["profiles"] = {"tainted": {"roles": ["node"], "taints": [taint]}}
    cluster.declare_like("w-1", "w-1", profile="tainted")

    result = cluster.run("request w-1 && work")

    assert (result["done"], result["queue"], result["report"]) == (["w-1"], [], None)
    assert select_nodes(result["skipped"], "node-already-deployed") == ["w-1"]
    assert cluster.events == []


@pytest.mark.parametrize("command", [REMOVE, REPLACE])
@pytest.mark.parametrize("attempts", [1, 2])
@pytest.mark.parametrize("change", ["cordon", "delete_node", "stop_kubelet"])
def test_uncordon_ends_a_removal_for_good(cluster, command, attempts, change):
    for _ in range(attempts):
        interrupt(cluster, command, "cordon changed")
        cluster.uncordon("cp-1")
        cluster.forget_events()

    getattr(cluster, change)("cp-1")

    for function in ("health", "status", "plan"):
        result = json.dumps(cluster.run(function))
        assert not any(code in result for code in ("removal-unfinished", "node-leaving"))


def test_uncordon_ends_an_active_removal(cluster):
    cluster.workloads.start()
    cluster.when(lambda: cluster.nodes_with("pod evicted"), lambda: cluster.uncordon("w-1"))

    [node] = cluster.remove("w-1")["nodes"]

    assert node["error"]["code"] == "removal-called-off"
    assert cluster.run("health")["healthy"]
    [command] = list_commands(node["error"]) - {"logs w-1"}
    assert cluster.run(command)["removed_nodes"] == ["w-1"]


@pytest.mark.parametrize("obstacle", ["host returns", "snapshot fails"])
def test_failed_check_leaves_an_ordinary_node(cluster, obstacle):
    if obstacle == "host returns":
        cluster.power_off("cp-1")
        cluster.when(lambda: cluster.nodes_with("cordon changed"), lambda: cluster.power_on("cp-1"))
        assert not cluster.remove("cp-1", force=True)["ok"]
    else:
        with mock.patch.object(
            RunContext, "take_etcd_snapshot", side_effect=PreflightError("full")
        ):
            assert not cluster.remove("cp-1")["ok"]
    cluster.uncordon("cp-1")

    assert cluster.run("health")["healthy"]
    cluster.declare("cp-9")
    assert cluster.run(f"{REPLACE} dry_run=True")["order"] == "add-first"


def test_health_reports_a_minion_without_a_node(cluster):
    cluster.workloads.start()
    cluster.workloads.protect("w-1")
    entry = cluster.pillar["nodes"].pop("w-1")
    assert not cluster.remove("w-1", drain_timeout_s=20)["ok"]
    cluster.delete_node("w-1")

    [warning] = cluster.run("health")["warning_details"]

    assert (warning["code"], warning["node"]) == ("minion-without-node", "w-1")
    [preview] = list_commands(warning)
    cluster.repair()
    cluster.pillar["nodes"]["w-1"] = entry
    assert cluster.follow_preview(preview)["ok"]
    del cluster.pillar["nodes"]["w-1"]
    assert cluster.run("health")["warning_details"] == []


def test_health_fails_for_an_undeclared_node_that_failed_its_pod_test(cluster):
    cluster.declare("w-2")
    cluster.workloads.start()
    cluster.workloads.break_network("w-2")
    assert not cluster.expand()["ok"]
    del cluster.pillar["nodes"]["w-2"]

    problems = cluster.run("health")["error"]["problem_details"]

    assert select_nodes(problems, "node-cordoned") == ["w-2"]


def test_request_does_not_uncordon_after_a_stopped_removal(cluster):
    cluster.when(lambda: cluster.nodes_with("cordon changed"), cluster.request_stop)
    assert cluster.remove("w-1")["retcode"]

    cluster.run("request w-1 && work")

    assert cluster.node("w-1")["spec"]["unschedulable"]


def test_request_does_not_add_a_forcibly_removed_host(cluster):
    cluster.power_off("w-1")
    cluster.remove("w-1", force=True)
    cluster.boot_removed(cluster.machine("w-1"))

    assert cluster.run("request w-1 && work")["report"] is None


def test_node_that_was_added_again_by_hand_is_not_to_be_removed(cluster):
    interrupt(cluster, "remove_node w-1", "node deleted", "w-1")
    cluster.install("w-1", "node")

    assert "remove_node w-1" not in list_commands(cluster.run("health"))


def test_prepare_does_not_call_off_a_removal(cluster):
    interrupt(cluster, REMOVE, "node deleted")

    for command in ("request cp-1", "prepare", "work"):
        cluster.run(command)

    assert cluster.deployments == []


@pytest.mark.parametrize("is_declared", [True, False])
@pytest.mark.parametrize("change", ["removed", "undeclared"])
def test_replacement_without_its_new_node_does_not_become_a_removal(cluster, change, is_declared):
    interrupt(cluster, REPLACE, "cordon changed")
    if not is_declared:
        del cluster.pillar["nodes"]["cp-1"]
    if change == "removed":
        cluster.power_off("cp-9")
        assert cluster.remove("cp-9", force=True)["ok"]
    else:
        del cluster.pillar["nodes"]["cp-9"]
    for function in ("health", "status"):
        commands = list_commands(cluster.run(function))
        assert commands.isdisjoint({REMOVE, REPLACE})
        assert ("expand cp-1" if is_declared else "kubectl uncordon cp-1") in commands


@pytest.mark.parametrize("is_declared", [True, False])
@pytest.mark.parametrize("event", ["preparation started", "node created", "learner promoted"])
def test_replacement_is_resumed_while_it_adds_the_new_node(cluster, event, is_declared):
    if not is_declared:
        del cluster.pillar["nodes"]["cp-1"]
    interrupt(cluster, REPLACE, event, "cp-9")

    assert cluster.run("status")["now"]["doing"] == REPLACE
    assert cluster.run("replace_node cp-1 cp-9")["replaced"] == "cp-1"
    assert cluster.run("health")["healthy"]


@pytest.mark.parametrize("command", ["remove_node w-1", "replace_node w-1 new=w-9"])
@pytest.mark.parametrize("is_cordoned", [True, False])
def test_first_advice_keeps_the_node_and_the_cordon_of_the_operator(cluster, command, is_cordoned):
    if "w-9" in command:
        cluster.declare("w-9")
    cluster.workloads.start()
    cluster.workloads.protect("w-1")
    if is_cordoned:
        cluster.cordon("w-1")
    command += " drain_timeout_s=20"
    notes = cluster.run(command)["note_details"]
    problems = cluster.run("health")["error"]["problem_details"]
    ways = [f"{PREFIX}expand w-1", PREFIX + command]
    assert [each["commands"] for each in notes if each["code"] == "node-partly-removed"] == [ways]
    # Without our cordon, nothing is left of a removal. A replacement has added its new node.
    is_over = is_cordoned and "w-9" not in command
    found = [each["commands"] for each in problems if each["code"] == "removal-unfinished"]
    assert found == ([] if is_over else [ways])

    report = cluster.expand("w-1")
    assert select_nodes(report["note_details"], "removal-undone") == ([] if is_over else ["w-1"])
    assert command not in list_commands([report, cluster.run("health"), cluster.plan()])
    assert bool(cluster.node("w-1")["spec"].get("unschedulable")) == is_cordoned


def test_new_node_replaces_only_the_node_of_its_last_request(cluster):
    interrupt(cluster, REPLACE, "cordon changed")
    assert cluster.replace("cp-2", new="cp-9")["ok"]
    assert REPLACE not in list_commands(cluster.run("health"))


def test_dismantled_node_is_not_kept_by_an_uncordon(cluster):
    del cluster.pillar["nodes"]["cp-1"]
    interrupt(cluster, REPLACE, "voter removed")
    assert cluster.remove("cp-9")["ok"]
    assert "kubectl uncordon cp-1" not in list_commands(cluster.run("health"))


def test_uncordon_ends_a_replacement(cluster):
    interrupt(cluster, REPLACE, "cordon changed")
    cluster.uncordon("cp-1")
    assert cluster.run("health")["healthy"]


def test_active_removal_is_not_called_unfinished(cluster):
    cluster.run_until_killed("remove_node w-1,cp-1", lambda: cluster.nodes_with("wiped"))
    with mock.patch.object(holder, "has_ended", return_value=False):
        results = [cluster.run(function) for function in ("health", "status", "plan cp-2")]
    for result in results:
        assert "removal-unfinished" not in json.dumps(result)
        assert "status follow=True" in list_commands(result)


@pytest.mark.parametrize("is_declared", [True, False])
def test_health_fails_while_a_running_node_is_out_of_service(cluster, is_declared):
    taint = {"key": OUT_OF_SERVICE, "value": "nodeshutdown", "effect": "NoExecute"}
    cluster.node("w-1")["spec"]["taints"] = [taint]
    if not is_declared:
        del cluster.pillar["nodes"]["w-1"]
    [problem] = cluster.run("health")["error"]["problem_details"]
    assert problem["commands"] == [f"kubectl taint node w-1 {OUT_OF_SERVICE}-"]


def test_advice_does_not_uncordon_an_unverified_node(cluster):
    cluster.declare("w-2", fails_late="no route")
    cluster.expand()
    del cluster.pillar["nodes"]["w-2"]

    assert list_commands(cluster.run("status")["undeclared"]["w-2"]) == {"remove_node w-2"}
