"""A host that already runs a node is checked only for what is new to it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from metalk8s_expand.operations.preflight.findings import run_checks
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts


def list_errors(cluster, changes, **keywords):
    host = hosts.host({"minion_id": hosts.NAME, **changes}, cluster=cluster, **keywords)
    return [item.check for item in run_checks([host], lambda name: ()) if item.severity == hosts.E]


@pytest.mark.parametrize(("added", "errors"), [("etcd", ["etcd-inbound"]), ("master", [])])
def test_members_must_reach_a_host_that_takes_on_etcd(added, errors):
    cluster = replace(hosts.CLUSTER, added_roles={hosts.NAME: (added,)})
    inbound = {"bootstrap": {2379: "", 2380: "no answer"}}

    assert list_errors(cluster, {}, inbound=inbound) == errors


@pytest.mark.parametrize(("port", "errors"), [(6443, ["ports"]), (7443, []), (10250, [])])
def test_only_the_saltenvs_ports_of_new_roles_count(port, errors):
    cluster = replace(hosts.METALK8S, added_roles={hosts.NAME: ("master",)})
    changes = {"system": hosts.ROCKY["system"], "listeners": [["0.0.0.0", port, "haproxy"]]}

    assert list_errors(cluster, changes) == errors


@pytest.mark.parametrize(("wiped_node", "passes"), [("old", True), ("other", False), (None, False)])
def test_remains_of_the_node_that_is_wiped_first_are_accepted(wiped_node, passes):
    changes = {
        "minion_id": "old",
        "master_key": hosts.MASTER_KEY,
        "minion_options": [["/etc/salt/minion.d/id.conf", "id", "old"]],
        "leftovers": ["/var/lib/etcd/member"],
        "ports": [2379, 10250],
    }

    assert (list_errors(replace(hosts.CLUSTER, wiped_node=wiped_node), changes) == []) == passes


@pytest.mark.parametrize(
    ("check", "fault"),
    [
        ("packages", {"packages": ["docker"]}),
        ("repositories", {}),
        ("dns", {"name_servers": ["127.0.0.1"]}),
    ],
)
def test_fault_that_survives_a_wipe_is_an_error_before_it(check, fault):
    changes = {"system": hosts.ROCKY["system"], **fault}
    node = hosts.node(node_roles=("infra",))
    dnf = hosts.UNAVAILABLE if check == "repositories" else None
    wiping = replace(hosts.METALK8S, wiped_node=hosts.NAME)

    assert list_errors(hosts.METALK8S, changes, node=node, dnf=dnf) == []
    assert list_errors(wiping, changes, node=node, dnf=dnf) == [check]
