"""Checks and advice name the real cause on a cluster with policies and slow links."""

import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests import manifests
from tests.lab import drain_workloads as workloads
from tests.lab.hosts import get, kubectl, on, run_successfully, runner, until
from tests.lab.imitation import members
from tests.lab.snapshots import changes, keeps, new_cluster, snapshot
from tests.lab.test_node_changes import declare, write_declaration

pytestmark = pytest.mark.full

NODE = workloads.NODE


@snapshot(new_cluster)
def workers(cluster):
    write_declaration({})
    declare(NODE, profile="worker")
    declare("infra-1", profile="worker")
    run_successfully("expand")


@keeps(workers)
def test_pod_test_meets_the_restricted_standard_and_says_that_it_passed():
    label = ("label", "--overwrite", "namespace", "metalk8s-expand-probe")
    kubectl(*label, "pod-security.kubernetes.io/enforce=restricted")

    process = on("bootstrap", "salt-run", "metalk8s_expand.health", NODE, "probe=True")

    assert "Pod test passed" in process.stderr
    kubectl(*label, "pod-security.kubernetes.io/enforce=baseline")


@keeps(workers)
def test_failed_cordon_is_not_reported_as_a_change():
    configuration = manifests.eviction_webhook("nodes", "https://127.0.0.1:1/")
    configuration["webhooks"][0]["rules"][0] |= {"operations": ["UPDATE"], "resources": ["nodes"]}
    workloads.create(configuration)

    code, report, process = runner("remove_node", NODE)

    kubectl("delete", "validatingwebhookconfiguration", "nodes")
    assert code == 4
    assert not get("node", NODE)["spec"].get("unschedulable")
    assert "node-partly-removed" not in [note["code"] for note in report["note_details"]]
    [line] = [line for line in process.stderr.splitlines() if "FAILED" in line]
    assert "failed calling webhook" in line


def write_large_objects(count):
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "data": {"data": "x" * 900_000}}
    workloads.create(*[{**config_map, "metadata": {"generateName": "large-"}}] * count)


@changes(new_cluster)
def test_learner_receives_minutes_of_log_entries_over_a_slow_link():
    run_successfully("prepare", "cp-1")
    limit = """
        tc qdisc add dev host0 root handle 1: htb
        tc class add dev host0 parent 1: classid 1:1 htb rate 500kbit
        tc filter add dev host0 parent 1: u32 match ip dst 10.200.0.11 flowid 1:1
    """
    on("bootstrap", "sh", "-ec", limit)

    with ThreadPoolExecutor(1) as pool:
        expansion = pool.submit(runner, "expand", "cp-1", timeout=1800)
        find = ("find", "/var/lib/etcd/member/snap", "-name", "tmp*")
        until("the snapshot to start", lambda: on("cp-1", *find, check=False).stdout)
        write_large_objects(9)
        until("the snapshot to end", lambda: not on("cp-1", *find).stdout)
        # The leader now resends one large entry for a long time, so the database does not grow.
        time.sleep(190)
        on("bootstrap", "tc", "qdisc", "delete", "dev", "host0", "root")
    code, report, process = expansion.result()

    assert code == 0, json.dumps(report)
    assert "etcd learner" in process.stderr
    assert [member.get("isLearner") for member in members()] == [None, None]
