"""Test what ``remove_node`` verifies and keeps on a real host that is not a node."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
import yaml

from tests.lab.hosts import PILLAR, kubectl, lab, on, runner
from tests.lab.removals import succeeded
from tests.lab.snapshots import keeps
from tests.lab.standalone import expanded

pytestmark = [pytest.mark.full, keeps(expanded)]

SPARE = "worker-4"
MASTER_KEY = "/etc/salt/pki/minion/minion_master.pub"


@pytest.fixture
def spare() -> Iterator[None]:
    """Declare a blank host, and make it blank again afterwards."""
    before = on("bootstrap", "cat", PILLAR).stdout
    pillar = yaml.safe_load(before)
    entry = {"profile": "worker", "address": "10.200.0.17"}
    pillar["metalk8s_expand"]["nodes"].setdefault(SPARE, entry)
    on("bootstrap", "tee", PILLAR, stdin=yaml.safe_dump(pillar))
    yield
    on("bootstrap", "tee", PILLAR, stdin=before)
    kubectl("delete", "node", SPARE, "--ignore-not-found")
    lab("reset", SPARE)


def configure_minion() -> None:
    on(SPARE, "mkdir", "-p", "/etc/salt/pki/minion")
    on(SPARE, "tee", "/etc/salt/minion", stdin=f"id: {SPARE}\n")


@pytest.mark.usefixtures("spare")
def test_machine_that_only_has_the_name_is_not_wiped() -> None:
    configure_minion()
    assert succeeded("remove_node", SPARE)["unchanged"]
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": SPARE}}
    status = {"nodeInfo": {"machineID": "0" * 32}}
    kubectl("create", "--filename=-", stdin=json.dumps({**node, "status": status}))

    code, result, _ = runner("remove_node", SPARE)

    assert code == 5, result
    on(SPARE, "test", "-f", "/etc/salt/minion")


@pytest.mark.usefixtures("spare")
def test_link_to_a_data_disk_is_kept_and_its_target_emptied() -> None:
    configure_minion()
    on(SPARE, "tee", MASTER_KEY, stdin=on("worker-1", "cat", MASTER_KEY).stdout)
    script = """
        mkdir -p /data/etcd/member
        umount /var/lib/etcd || true
        rm -df /var/lib/etcd
        ln -s /data/etcd /var/lib/etcd
    """
    on(SPARE, "sh", "-ec", script)

    succeeded("remove_node", SPARE)

    assert on(SPARE, "ls", "-A", "/var/lib/etcd/").stdout == ""
    on(SPARE, "test", "!", "-e", "/etc/salt/minion")
