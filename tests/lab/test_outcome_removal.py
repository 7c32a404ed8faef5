"""Test what ``remove_node`` verifies and predicts on real nodes, without removing a deployed one."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import yaml

from tests.lab import writer
from tests.lab.hosts import PILLAR, get, kubectl, lab, names, on, runner, until
from tests.lab.removals import succeeded
from tests.lab.snapshots import changes, keeps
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


@contextmanager
def stopped_api_server(host: str) -> Iterator[None]:
    manifest = "/etc/kubernetes/manifests/kube-apiserver.yaml"
    server = "--server=https://" + get("node", host)["status"]["addresses"][0]["address"] + ":6443"

    def is_ready() -> bool:
        return not on(
            "bootstrap", "kubectl", server, "get", "--raw=/readyz", check=False
        ).returncode

    on(host, "mv", manifest, "/root/kube-apiserver.yaml")
    try:
        until("the API server stops", lambda: not is_ready(), 120)
        yield
    finally:
        on(host, "mv", "/root/kube-apiserver.yaml", manifest)
        until("the API server is ready", is_ready, 240)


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
def test_link_to_a_data_disk_is_announced_and_kept() -> None:
    configure_minion()
    on(SPARE, "tee", MASTER_KEY, stdin=on("worker-1", "cat", MASTER_KEY).stdout)
    script = """
        mkdir -p /data/etcd/member
        umount /var/lib/etcd || true
        rm -df /var/lib/etcd
        ln -s /data/etcd /var/lib/etcd
    """
    on(SPARE, "sh", "-ec", script)

    plan = succeeded("remove_node", SPARE)["plan"]

    assert "host-data-kept" in [warning["code"] for warning in plan["warning_details"]]
    on(SPARE, "test", "-d", "/var/lib/etcd/member")
    on(SPARE, "test", "!", "-e", "/etc/salt/minion")


@pytest.mark.usefixtures("spare")
def test_queued_request_is_deleted() -> None:
    assert runner("request", SPARE)[0] == 0

    succeeded("remove_node", SPARE)

    queue = get("configmap", "--namespace=kube-system", "metalk8s-expand-queue")
    assert SPARE not in queue.get("data", {})


def test_plan_names_pods_that_only_this_node_can_run() -> None:
    labels = {"app": "pinned"}
    spec = {
        "nodeSelector": {"kubernetes.io/hostname": "worker-1"},
        "terminationGracePeriodSeconds": 0,
        "containers": [{"name": "a", "image": writer.IMAGE, "command": ["sleep", "600"]}],
    }
    template = {"metadata": {"labels": labels}, "spec": spec}
    replica_set = {
        "apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": "pinned"},
        "spec": {"replicas": 2, "selector": {"matchLabels": labels}, "template": template},
    }  # fmt: skip
    query = ("pods", "--selector=app=pinned", "--field-selector=spec.nodeName=worker-1")
    kubectl("create", "--filename=-", stdin=json.dumps(replica_set))
    try:
        until("both Pods are bound", lambda: len(names(get(*query))) == 2, 60)

        plan = runner("remove_node", "worker-1", "dry_run=True")[1]

        for name in names(get(*query)):
            assert {"pod": f"default/{name}", "cause": "node-selector"} in plan[
                "unschedulable_pods"
            ]
    finally:
        kubectl("delete", "replicaset", "pinned")


@changes(expanded)
def test_only_working_api_server_is_not_removed() -> None:
    with stopped_api_server("cp-2"), stopped_api_server("bootstrap"):
        code, plan, _ = runner("remove_node", "cp-1", "dry_run=True")

    assert code == 5, plan
    assert "indispensable" in plan["refusal_codes"]
    assert plan["guard"]["api_servers"] == []
    until("the cluster is healthy", lambda: runner("health")[0] == 0, 180)
