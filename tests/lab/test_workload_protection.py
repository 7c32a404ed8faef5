"""Remove a node whose containers outlive its kubelet, and one that needs sudo."""

import json

import pytest

from tests.lab import attached_volume, faults
from tests.lab import drain_workloads as workloads
from tests.lab.clusters import runs_on
from tests.lab.hosts import get, kubectl, names, on, run_successfully, runner
from tests.lab.imitation import METALK8S_134, assert_host_is_reset, installed
from tests.lab.snapshots import changes, keeps, snapshot
from tests.lab.test_node_changes import ADDRESSES, write_declaration

pytestmark = [pytest.mark.slow, runs_on(METALK8S_134)]

NODE = workloads.NODE
SSH = "metalk8s.scality.com/ssh-"


@snapshot(installed)
def busy_worker(cluster):
    run_successfully("expand", NODE)
    workloads.create(workloads.workload("writer", "StatefulSet"))
    kubectl("rollout", "status", "statefulset/writer", "--timeout=120s")


def stopped(unit):
    return faults.shell(NODE, f"systemctl stop {unit}", f"systemctl start {unit}")()


def refuse_force():
    code, result, _ = runner("remove_node", NODE, "force=True")
    assert code == 5, result
    return result["error"]["text"]


@keeps(busy_worker)
def test_force_is_refused_while_containers_outlive_the_kubelet():
    uid = get("pod", "writer-0")["metadata"]["uid"]

    with stopped("kubelet"), faults.firewall(NODE, "input", "tcp dport 22 drop")():
        assert "minion" in refuse_force()
        with stopped("salt-minion"):
            assert f"{ADDRESSES[NODE]}:10256" in refuse_force()

    metadata = get("pod", "writer-0")["metadata"]
    assert (metadata["uid"], metadata.get("deletionTimestamp")) == (uid, None)
    kubectl("wait", "--for=condition=Ready", f"node/{NODE}", "--timeout=120s")


@changes(busy_worker)
def test_host_is_wiped_with_the_sudo_of_metalk8s_and_then_releases_its_volume():
    write_declaration({})
    kubectl("annotate", "--overwrite", "node", NODE, f"{SSH}user=deploy", f"{SSH}sudo-")
    assert runner("remove_node", NODE, "dry_run=True")[1]["refusal_codes"] == ["cannot-wipe"]
    kubectl("annotate", "node", NODE, f"{SSH}sudo=false")
    assert '"sudo": true' in json.dumps(run_successfully("declare", NODE))
    attached_volume.attach_to(NODE)
    on(NODE, "systemctl", "stop", "kubelet")

    run_successfully("remove_node", NODE)

    assert attached_volume.list_attachments() == []
    assert names(get("nodes")) == ["bootstrap"]
    assert_host_is_reset(NODE)
