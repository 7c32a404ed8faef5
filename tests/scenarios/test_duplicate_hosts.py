"""Copies of a host, and hosts that return after a forced removal."""

import json
import shutil

import mock
import pytest

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.salt import cache
from tests.simulation import situations
from tests.simulation.cluster import COPY_ADDRESS, METALK8S, SPARE_ADDRESS, STANDALONE
from tests.simulation.machines import MINION, Machine

pytestmark = pytest.mark.heavy
on_both = pytest.mark.parametrize("operator", [METALK8S, STANDALONE], indirect=True)


@pytest.fixture
def operator(tmp_path, request):
    return situations.create_operator(tmp_path, getattr(request, "param", METALK8S))


@pytest.fixture
def prepared(cluster):
    cluster.declare("cp-3", "cp-4")
    assert cluster.prepare()["ok"]
    return cluster.machine("cp-4")


def list_codes(details):
    return [each["code"] for each in details]


def replace_dead_host(operator, name):
    old = operator.cluster.machine(name)
    operator.cluster.power_off(name)
    operator.cluster.declare_like(name, name, address=SPARE_ADDRESS)
    assert operator.run(f"replace_node {name} force=True").exit_code == 0
    return old


@on_both
@pytest.mark.parametrize("is_trusted", [False, True])
def test_copy_is_named_before_any_change(operator, cluster, prepared, is_trusted):
    cluster.clone(prepared)

    for command in ("expand", "expand cp-4", "replace_node cp-1 new=cp-4"):
        if is_trusted:
            cluster.keys.accept("cp-4")
        if command.startswith("replace_node"):
            del cluster.pillar["nodes"]["cp-1"]
        outcome = operator.run(command)
        assert (outcome.exit_code, outcome.events) == (3, [])
        assert "duplicate-host" in outcome.codes
        # Only a copy that the master already trusts can tell its address.
        assert (COPY_ADDRESS in json.dumps(outcome.result)) == is_trusted
        cluster.keys.hold(["cp-4"])
    assert is_trusted or "cp-4" not in cluster.keys.accepted


def test_copy_that_starts_while_its_host_waits_gets_nothing(operator, cluster, prepared):
    cluster.when(lambda: cluster.deployments_of("cp-3"), lambda: cluster.clone(prepared))

    outcome = operator.run("expand")

    assert list_codes(outcome.errors) == ["duplicate-host"]
    assert cluster.nodes_with("node created") == ["cp-3"]


def test_prepared_host_is_not_registered_until_its_minion_responds(operator, cluster, prepared):
    cluster.when(lambda: cluster.deployments_of("cp-3"), lambda: cluster.stop("cp-4", MINION))

    assert list_codes(operator.run("expand").errors) == ["minion-unresponsive"]
    assert cluster.nodes_with("node created") == ["cp-3"]
    assert operator.run("expand").exit_code == 0


def test_two_responses_from_one_host_are_not_a_copy(cluster, prepared):
    cluster.keys.accept("cp-4")
    addresses = ["198.51.100.1", prepared.address]
    returns = {"cp-4": [addresses, ["169.254.1.1", *reversed(addresses)]]}
    with mock.patch.object(cluster.minions, "collect_all_returns", return_value=returns):
        assert cluster.expand("cp-4")["ok"]


@pytest.mark.parametrize(("search_s", "searches"), [(0, 1), (6, 2)])
def test_only_the_minions_to_deploy_are_queried(cluster, prepared, search_s, searches):
    cluster.keys.accept("cp-4")
    collect = cluster.minions.collect_all_returns

    def collect_slowly(*arguments):
        cluster.clock.time += search_s
        return collect(*arguments)

    cluster.minions.asked.clear()
    with mock.patch.object(cluster.minions, "collect_all_returns", collect_slowly):
        assert cluster.expand("cp-4")["ok"]
    targets = [names for names, function, _ in cluster.minions.asked if "ip_addrs" in function]
    # The steps only share the preflight's search if that has just begun.
    assert targets == [["cp-4"]] * searches


def test_waiting_host_whose_key_nobody_has_sent_needs_no_search(cluster, prepared):
    cluster.minions.asked.clear()

    assert cluster.expand("cp-4")["ok"]
    assert "network.ip_addrs" not in cluster.minions.functions


def test_health_names_the_copy_of_a_node(cluster):
    cluster.clone(cluster.machine("w-1"))
    assert list_codes(cluster.run("health")["error"]["problem_details"]) == ["duplicate-host"]


def test_health_fails_if_it_cannot_look_for_copies(cluster):
    error = UnreachableError("the master is busy", code="salt-master-unreachable")
    with mock.patch.object(cluster.minions, "collect_all_returns", side_effect=error):
        assert list_codes(cluster.run("health")["error"]["problem_details"]) == [error.code]


@on_both
@pytest.mark.parametrize("name", ["w-1", "cp-1"])
def test_returned_host_is_named_until_it_is_wiped(operator, cluster, name):
    cluster.power_off(name)
    del cluster.pillar["nodes"][name]
    assert cluster.remove(name, force=True)["ok"]
    cluster.boot_removed(cluster.machine(name))

    operator.check_is_named(cluster.machine(name), "health", "status", "plan", "expand")

    assert not cluster.machine(name).is_wiped
    assert operator.run(operator.run("health").advice[0]).exit_code == 0
    assert cluster.machine(name).is_wiped
    assert "removed-host" not in json.dumps(cluster.run("status"))


@pytest.mark.parametrize("name", ["w-1", "cp-1"])
@pytest.mark.parametrize("missing", ["nothing", "key", "address", "record"])
def test_returned_host_is_named_beside_its_replacement(operator, cluster, name, missing):
    old = replace_dead_host(operator, name)
    cluster.boot_removed(old)
    if missing == "key":
        cluster.keys.denied.clear()
    elif missing == "address":
        cluster.node(name)["status"]["addresses"][0]["address"] = SPARE_ADDRESS
    elif missing == "record":
        shutil.rmtree(cache.locate_directory(cluster.opts) / "abandoned-hosts")

    operator.check_is_named(old, "health", "status", "plan", f"replace_node {name} force=True")

    assert not any(map(operator.may_follow, operator.run("health").advice))
    old.is_on = False
    assert operator.run("health").exit_code == 0


def test_node_at_the_old_address_is_not_taken_for_the_old_host(operator, cluster):
    old = replace_dead_host(operator, "w-1")
    cluster.keys.receive(old)
    cluster.machines[old.address] = Machine(old.address, "another")
    cluster.pillar["nodes"]["w-2"] = {"profile": "worker", "address": old.address}
    assert cluster.expand()["ok"]

    health = cluster.run("health")

    assert health["healthy"]
    assert list_codes(health["warning_details"]) == ["removed-host-seen"]


def test_replacement_at_the_same_address_is_not_taken_for_the_old_host(cluster):
    old = cluster.machine("w-1")
    cluster.reinstall("w-1", "another")
    assert cluster.replace("w-1", force=True)["ok"]
    cluster.keys.receive(old)

    health = cluster.run("health")

    assert health["healthy"]
    assert list_codes(health["warning_details"]) == ["removed-host-seen"]


def test_key_of_a_stranger_is_only_a_warning(cluster):
    cluster.keys.denied["w-1"] = "any key"
    assert list_codes(cluster.run("health")["warning_details"]) == ["minion-key-denied"]
    assert cluster.expand("w-1", redeploy=True)["ok"]


@on_both
def test_returned_host_that_is_still_declared_can_join_again(operator, cluster):
    cluster.power_off("w-1")
    assert cluster.remove("w-1", force=True)["ok"]
    cluster.boot_removed(cluster.machine("w-1"))

    assert operator.run("expand w-1").exit_code == 0

    cluster.keys.move("w-1", "minions_pre")
    assert "removed-host" not in json.dumps(cluster.run("status"))
