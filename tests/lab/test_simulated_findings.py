"""Replay three findings of the simulation on nodes, which checks its model against reality."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.lab.clusters import runs_on
from tests.lab.hosts import kubectl, on, run_successfully, runner
from tests.lab.imitation import MANIFESTS, METALK8S_134, installed, list_proxied_servers
from tests.lab.snapshots import changes, keeps, snapshot
from tests.lab.test_node_changes import (
    ADDRESSES,
    SPARE,
    assert_control_plane,
    assert_node_works,
    declare,
    read_identities,
    undeclare,
    write_declaration,
)

pytestmark = [pytest.mark.full, runs_on(METALK8S_134)]

MASTERS = ("cp-1", "cp-2")
API_SERVER_MANIFEST = f"{MANIFESTS}/kube-apiserver.yaml"


@snapshot(installed)
def three_masters(cluster):
    write_declaration({})
    for name in MASTERS:
        declare(name, profile="control-plane")
    run_successfully("expand")


@snapshot(three_masters)
def demoted(cluster):
    declare("cp-1", profile="worker")
    run_successfully("replace_node", "cp-1")


@keeps(three_masters)
def test_failed_status_request_does_not_get_a_healthy_master_wiped():
    declare("cp-9", SPARE, profile="control-plane")
    before = read_identities()
    rule = f"ip saddr {ADDRESSES['bootstrap']} tcp dport 2379 ct state new reject"
    chain = f"chain fault {{ type filter hook input priority 0; {rule}; }}"
    on("cp-1", "nft", f"table inet fault {{ {chain}; }}")

    _, plan, _ = runner("replace_node", "cp-1", "new=cp-9", "dry_run=True")
    code, _, _ = runner("replace_node", "cp-1", "new=cp-9")

    on("cp-1", "nft", "delete table inet fault")
    undeclare("cp-9")
    assert (plan["order"], code) == ("add-first", 6)
    assert read_identities() == before


@changes(three_masters, into=demoted)
def test_master_whose_node_was_deleted_does_not_pass_for_a_worker(imitation):
    kubectl("delete", "node", "cp-1")
    declare("cp-1", profile="worker")

    for function, code in (("expand", "roles-need-replacement"), ("health", "member-without-node")):
        problems = runner(function)[1]["error"]["problem_details"]
        assert code in [problem["code"] for problem in problems]
    run_successfully("replace_node", "cp-1")

    assert_node_works("cp-1", {"node"})
    assert_control_plane(imitation, {"cp-2": "cp-2"}, workers=["cp-1"])
    assert on("cp-1", "test", "-e", API_SERVER_MANIFEST, check=False).returncode


@keeps(three_masters)
def test_failed_removal_of_two_masters_withdraws_one_and_restores_it(imitation):
    # A mount point cannot be deleted, so neither API server stops.
    for name in MASTERS:
        on(name, "mount", "--bind", API_SERVER_MANIFEST, API_SERVER_MANIFEST)

    server_counts = set()
    with ThreadPoolExecutor(1) as pool:
        removal = pool.submit(runner, "remove_node", ",".join(MASTERS))
        while not removal.done():
            server_counts.add(len(list_proxied_servers("bootstrap")))
            time.sleep(0.2)

    assert removal.result()[0] != 0
    assert server_counts == {2, 3}
    assert_control_plane(imitation, {name: name for name in MASTERS})
    for name in MASTERS:
        on(name, "umount", API_SERVER_MANIFEST)
    run_successfully("expand", ",".join(MASTERS))
