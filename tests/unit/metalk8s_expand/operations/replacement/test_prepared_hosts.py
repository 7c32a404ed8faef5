"""Remove prepared hosts, and use them in replacements."""

from __future__ import annotations

import pytest

from metalk8s_expand.cluster.hosts import prepared_hosts
from tests.fakes.prepared import record_preparation
from tests.results import step_names
from tests.simulation.cluster import SPARE_ADDRESS
from tests.simulation.machines import build_host_key
from tests.unit.metalk8s_expand.operations.replacement.test_safety import list_codes

pytestmark = pytest.mark.heavy


def prepare(cluster, name):
    cluster.declare(name)
    assert cluster.prepare(name)["ok"]
    cluster.forget_events()
    return cluster.machine(name)


def assert_forgotten(cluster, report):
    assert report["retcode"] == 0
    assert prepared_hosts.list_names(cluster.context) == set()
    assert cluster.keys.known.keys() <= cluster.kube.nodes_by_name.keys()


def test_removal_only_changes_the_host_and_its_key(cluster):
    machine = prepare(cluster, "cp-9")
    report = cluster.call("remove_node", "cp-9")
    assert_forgotten(cluster, report)
    assert step_names(report) == ["guard", "retire", "key"]
    assert (report["plan"]["pending_work"], cluster.etcd.changed, cluster.side_effects) == (
        {},
        [],
        [],
    )
    assert machine.is_wiped


def test_undeclared_host_is_verified_with_the_key_that_was_pinned(cluster):
    machine = prepare(cluster, "w-9")
    machine.host_key = build_host_key(b"a")
    cluster.pillar["nodes"]["w-9"]["ssh"] = {"host_key": machine.host_key}
    cluster.call("remove_node", "w-9", dry_run=True)
    del cluster.pillar["nodes"]["w-9"]
    assert_forgotten(cluster, cluster.call("remove_node", "w-9"))
    assert machine.is_wiped


def test_list_may_mix_nodes_and_prepared_hosts(cluster):
    prepare(cluster, "cp-9")
    report = cluster.call("remove_node", "cp-9,w-1")
    assert_forgotten(cluster, report)
    assert "update-api-proxy" not in report["plan"]["pending_work"]
    assert sorted(report["removed_nodes"]) == ["cp-9", "w-1"]


def test_host_that_is_off_needs_force_and_can_be_wiped_later(cluster):
    machine = prepare(cluster, "cp-9")
    del cluster.pillar["nodes"]["cp-9"]
    machine.is_on = False
    plan = cluster.call("remove_node", "cp-9", dry_run=True)
    assert plan["refusal_codes"] == ["host-is-missing"]
    report = cluster.follow_preview(plan["next_command"])
    assert_forgotten(cluster, report)
    assert list_codes(report) == ["host-not-wiped"]

    cluster.boot_removed(machine)
    [warning] = cluster.run(*report["note_details"][0]["commands"])["warning_details"]
    assert cluster.run(*warning["commands"])["retcode"] == 0
    assert machine.is_wiped


def test_preparation_that_failed_at_once_is_forgotten(cluster):
    cluster.declare("w-9")
    record_preparation(cluster.context, cluster.pillar, "w-9", key=None)
    assert_forgotten(cluster, cluster.call("remove_node", "w-9"))


def test_host_at_an_earlier_address_is_reported(cluster):
    prepare(cluster, "w-9")
    cluster.declare_like("w-9", "w-9", address=SPARE_ADDRESS)
    assert "host-not-wiped" in list_codes(cluster.call("remove_node", "w-9"))


@pytest.mark.parametrize("is_dead", [False, True])
def test_prepared_host_replaces_a_node(cluster, is_dead):
    machine = prepare(cluster, "cp-9")
    if is_dead:
        cluster.power_off("cp-1")
    report = cluster.replace("cp-1", new="cp-9", force=is_dead)
    assert_forgotten(cluster, report)
    assert (report["replaced"], machine.modes) == ("cp-1", [])


def test_prepared_host_is_not_its_own_old_node(cluster):
    machine = prepare(cluster, "w-9")
    report = cluster.replace("w-9", force=True)
    assert_forgotten(cluster, report)
    assert (report["replacement"]["order"], machine.modes) == ("add-only", [])


def test_new_host_takes_the_name_of_a_dead_prepared_one(cluster):
    prepare(cluster, "w-9")
    cluster.power_off("w-9")
    cluster.declare_like("w-9", "w-9", address=SPARE_ADDRESS)
    report = cluster.replace("w-9", force=True)
    assert_forgotten(cluster, report)
    assert not any(note["commands"] for note in report["note_details"])
