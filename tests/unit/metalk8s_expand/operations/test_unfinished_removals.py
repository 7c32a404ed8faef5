"""Neither a request nor a suggested command undoes a removal."""

import json

import pytest

from metalk8s_expand.operations.queue.store import read_requests, store_request
from metalk8s_expand.runs.journal import record
from tests.simulation.cluster import LONG_PAUSE_S, PREFIX, SPARE_ADDRESS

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
        assert [each for each in commands if each == "expand" or "expand cp-1" in each] == []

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

    assert command in list_commands(cluster.run("health"))


def test_expand_warns_that_it_undoes_the_removal(cluster):
    interrupt(cluster, REMOVE, "cordon changed")

    warnings = cluster.plan()["warning_details"]
    report = cluster.expand()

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
def test_request_only_counts_once_the_removal_has_finished(cluster, command, event):
    interrupt(cluster, command, event)
    cluster.run("request cp-1")

    [request] = cluster.run("work")["queue"]

    assert (cluster.events, request["attempts"], bool(request["error"])) == ([], 0, True)
    assert cluster.run(f"{command} && work")["queue"] == []
    assert cluster.is_removed("cp-1")
    assert cluster.run("request cp-1 && work")["report"]["ok"]
    assert not cluster.is_removed("cp-1")


def test_request_does_not_uncordon_after_a_stopped_removal(cluster):
    cluster.when(lambda: cluster.nodes_with("cordon changed"), cluster.request_stop)
    assert cluster.remove("w-1")["retcode"]

    cluster.run("request w-1 && work")

    assert cluster.node("w-1")["spec"]["unschedulable"]


def test_request_waits_until_a_forcibly_removed_host_is_blank(cluster):
    cluster.power_off("w-1")
    cluster.remove("w-1", force=True)
    cluster.boot_removed(cluster.machine("w-1"))

    assert cluster.run("request w-1 && work")["report"] is None

    cluster.reinstall("w-1")
    # The preflight asks the operator to delete the key that the old host has sent.
    del cluster.keys.known["w-1"]
    assert [request["error"] for request in cluster.run("work")["queue"]] == []
    assert cluster.deployments_of("w-1")


def test_node_that_was_added_again_by_hand_is_not_to_be_removed(cluster):
    interrupt(cluster, "remove_node w-1", "node deleted", "w-1")
    cluster.install("w-1", "node")

    assert "remove_node w-1" not in list_commands(cluster.run("health"))


def test_prepare_does_not_call_off_a_removal(cluster):
    interrupt(cluster, REMOVE, "node deleted")

    for command in ("request cp-1", "prepare", "work"):
        cluster.run(command)

    assert cluster.deployments == []


def test_advice_does_not_add_a_removed_replacement(cluster):
    interrupt(cluster, REPLACE, "cordon changed")
    assert cluster.remove("cp-9")["ok"]

    assert list_commands(cluster.run("health")) & {REMOVE, REPLACE} == {REMOVE}


def test_advice_does_not_uncordon_an_unverified_node(cluster):
    cluster.declare("w-2", fails_late="no route")
    cluster.expand()
    del cluster.pillar["nodes"]["w-2"]

    assert list_commands(cluster.run("status")["undeclared"]["w-2"]) == {"remove_node w-2"}
