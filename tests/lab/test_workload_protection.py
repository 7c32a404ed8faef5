"""Containers that outlive their kubelet, a webhook that rejects Pods, and a wipe through sudo."""

import json

import pytest

from tests.advice import extract_command
from tests.lab import attached_volume, disruption, faults
from tests.lab import drain_workloads as workloads
from tests.lab.clusters import runs_on
from tests.lab.hosts import get, kubectl, names, on, run_successfully, runner
from tests.lab.imitation import (
    METALK8S_134,
    assert_host_is_reset,
    count_dns_rollouts,
    list_dns_nodes,
)
from tests.lab.snapshots import changes, keeps, snapshot
from tests.lab.test_evicted_workloads import infra_removed, worker_added
from tests.lab.test_metalk8s import applied
from tests.lab.test_node_changes import ADDRESSES, write_declaration
from tests.results import read_deployment

pytestmark = [pytest.mark.full, runs_on(METALK8S_134)]

NODE = workloads.NODE
SSH = "metalk8s.scality.com/ssh-"
# Its Service does not exist, so the API server rejects every new Pod.
BROKEN_WEBHOOK = """
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: no-backend}
webhooks:
  - name: no-backend.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
    clientConfig: {service: {namespace: default, name: no-backend}}
    rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
"""


# Any cluster with the worker would do. This one is running anyway, which saves a deployment.
@snapshot(infra_removed)
def busy_worker(cluster):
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


@changes(worker_added)
def test_webhook_that_rejects_pods_is_named_and_the_node_stays_cordoned() -> None:
    rollouts = count_dns_rollouts()

    with applied(BROKEN_WEBHOOK), disruption.observe(["bootstrap"]) as observed:
        code, report, _ = runner("expand", "infra-1")

    assert code == 8, report
    error = read_deployment(report, "infra-1")["error"]
    assert error["code"] == "daemon-set-pods-missing", error
    assert "no-backend.example.com" in error["problems"][0]
    assert (observed.restarts, count_dns_rollouts()) == ([], rollouts)
    assert "coredns-unavailable" not in json.dumps(report)
    assert get("node", "infra-1")["spec"]["unschedulable"]
    dns_pods = get("pods", "--namespace=kube-system", "--selector=k8s-app=kube-dns")["items"]
    assert "infra-1" not in [pod["spec"].get("nodeName") for pod in dns_pods]

    on("bootstrap", "sh", "-c", extract_command(error["hint"]))
    retry = run_successfully("expand", "infra-1")

    assert "deploy" not in [step["name"] for step in read_deployment(retry, "infra-1")["steps"]]
    assert not get("node", "infra-1")["spec"].get("unschedulable")
    assert (count_dns_rollouts(), list_dns_nodes()) == (rollouts, ["bootstrap", "infra-1"])


@changes(busy_worker)
def test_host_is_wiped_with_the_sudo_of_metalk8s_and_then_releases_its_volume():
    write_declaration({})
    kubectl("annotate", "--overwrite", "node", NODE, f"{SSH}user=deploy", f"{SSH}sudo-")
    assert "cannot-wipe" in runner("remove_node", NODE, "dry_run=True")[1]["refusal_codes"]
    kubectl("annotate", "node", NODE, f"{SSH}sudo=false")
    assert '"sudo": true' in json.dumps(run_successfully("declare", NODE))
    attached_volume.attach_to(NODE)
    on(NODE, "systemctl", "stop", "kubelet")

    run_successfully("remove_node", NODE, "accept_loss=default")

    assert attached_volume.list_attachments() == []
    assert NODE not in names(get("nodes"))
    assert_host_is_reset(NODE)
