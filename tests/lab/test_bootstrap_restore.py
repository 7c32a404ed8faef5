"""Follow docs/restore-bootstrap.md after an imitation of MetalK8s's backup and restore.

The bootstrap host keeps its name, its address and its etcd member. It loses its Salt master's keys
and caches, and everything of the extension that is not in the backup.
"""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.lab import archive, book, master_faults
from tests.lab.clusters import runs_on
from tests.lab.hosts import (
    get,
    is_true,
    names,
    on,
    run_successfully,
    runner,
    until,
    wait_for_minions,
)
from tests.lab.imitation import METALK8S_134, assert_host_is_reset, installed
from tests.lab.snapshots import changes
from tests.lab.test_node_changes import ADDRESSES, write_declaration

pytestmark = [pytest.mark.full, runs_on(METALK8S_134)]

KEPT, REMOVED, PREPARED = "worker-1", "worker-2", "infra-1"
AT_BACKUP = {
    KEPT: {"profile": "worker", "address": ADDRESSES[KEPT]},
    REMOVED: {"profile": "worker", "address": ADDRESSES[REMOVED]},
    PREPARED: {"profile": "infra", "address": ADDRESSES[PREPARED]},
}
AT_LOSS = {KEPT: {**AT_BACKUP[KEPT], "labels": {"rack": "b"}}, PREPARED: AT_BACKUP[PREPARED]}
RESTRICTED = "/etc/salt/metalk8s-expand.kubeconfig"
SETTINGS = "/etc/salt/master.d/restricted.conf"
BACK_UP = "tar -C /etc --create --dereference --exclude='.*' --file=/root/backup.tar metalk8s"
# The synced library stays, because the imitation's own modules import it.
LOSE_AND_RESTORE = f"""
    rm -r {archive.BASE} {archive.CONFIGURATION} {archive.LAUNCHER} {SETTINGS} {RESTRICTED}
    find /etc/metalk8s -mindepth 1 -delete
    tar -C /etc --extract --file=/root/backup.tar
    rm -rf /etc/salt/pki/master /var/cache/salt/metalk8s-expand
    cd /var/cache/salt/master
    rm -rf metalk8s_expand jobs minions roots file_lists files extmods/runners/metalk8s_expand.*
    salt-master-container restart
    salt-master-container wait
"""
FORGET_MASTER = "rm /etc/salt/pki/minion/minion_master.pub && systemctl restart salt-minion"


def read_kubeconfig_path() -> str:
    return str(runner("status", "certificates=False")[1]["configuration"]["kubeconfig"]["path"])


def change_cluster_after_backup() -> None:
    write_declaration(AT_BACKUP)
    on("bootstrap", "tee", SETTINGS, stdin=f"metalk8s_expand:kubeconfig: {RESTRICTED}\n")
    assert read_kubeconfig_path() == RESTRICTED
    run_successfully("expand", f"{KEPT},{REMOVED}")
    run_successfully("prepare", PREPARED)
    on("bootstrap", "sh", "-ec", BACK_UP)

    report = run_successfully("remove_node", REMOVED)
    assert "bootstrap-backup" in [task["code"] for task in report["follow_up"]]
    run_successfully("request", REMOVED)
    write_declaration(AT_LOSS)
    run_successfully("expand", KEPT)


def restore_bootstrap_node() -> None:
    """Like MetalK8s, reconfigure only the hosts that have a Node, but accept every pending key."""
    on("bootstrap", "sh", "-ec", LOSE_AND_RESTORE, timeout=600)
    nodes = names(get("nodes"))
    for name in nodes:
        on(name, "sh", "-ec", FORGET_MASTER)

    def accept_keys() -> bool:
        on("bootstrap", "salt-key", "--accept-all", "--yes", check=False)
        keys = json.loads(on("bootstrap", "salt-key", "--out=json").stdout)
        return set(keys["minions"]) == set(nodes)

    until("the keys of the minions", accept_keys)
    wait_for_minions(*nodes)
    until("a Ready master", master_faults.is_master_ready)
    for job in (("saltutil.refresh_pillar", "wait=True"), ("mine.update",)):
        on("bootstrap", "salt", "--list", ",".join(nodes), *job)


def find_leftovers(result: Any) -> Any:
    [finding] = [each for each in result["findings"] if each["code"] == "leftovers-files"]
    return finding


@changes(installed)
def test_guide_leads_to_a_healthy_cluster_without_the_removed_node() -> None:
    change_cluster_after_backup()
    restore_bootstrap_node()
    archive.install("--reactor", code=5)

    with book.open_guide("restore-bootstrap.md") as guide:
        guide.follow(until="metalk8s-expand health")
        assert read_kubeconfig_path() != RESTRICTED
        plan = run_successfully("plan")
        assert [node["node"] for node in plan["workers"]] == [KEPT, PREPARED]
        write_declaration(AT_LOSS)
        code, result, _ = runner("preflight", PREPARED)
        assert code != 0
        on(PREPARED, "sh", "-ec", find_leftovers(result)["commands"][0])

    assert [request["node"] for request in runner("status")[1]["queue"]] == [REMOVED]
    assert run_successfully("work")["queue"] == []
    assert names(get("nodes")) == ["bootstrap", PREPARED, KEPT]
    assert is_true(get("node", PREPARED), "Ready")
    assert get("node", KEPT)["metadata"]["labels"]["rack"] == "b"
    assert_host_is_reset(REMOVED)
