"""Failures of new nodes do not disturb the running cluster, on the imitation of MetalK8s."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.lab import faults
from tests.lab.clusters import runs_on
from tests.lab.hosts import (
    ETCDCTL,
    PILLAR,
    get,
    kubectl,
    names,
    on,
    run_successfully,
    runner,
    until,
)
from tests.lab.imitation import (
    BOTH_VERSIONS,
    METALK8S_134,
    infra_added,
    installed,
    list_orchestration_pids,
    members,
    signal_orchestrations,
    wait_for_pod_network_check,
)
from tests.lab.snapshots import changes

pytestmark = [pytest.mark.full, runs_on(METALK8S_134)]

ETCD_MANIFEST = "/etc/kubernetes/manifests/etcd.yaml"
CONTROLLER_MANAGER = "kube-controller-manager-bootstrap"
TAINT = "node.scality.com/workload-plane-unreachable"
# Only the processes in the master's container: stopping the lab's wrapper would also stop its
# parent outside the host, which no signal from inside continues.
# The orchestrations are forks of the runner, so this matches them too.
RUNNER = "/opt/salt/bin/[s]alt-run .*metalk8s_expand|metalk8s_expand_shim/[c]hild.py"
ISOLATION = """table inet isolation {
    chain forward { type filter hook forward priority 0; tcp dport 20257 drop; }
}
"""


def send_signal(name, pattern):
    on("bootstrap", "pkill", f"-{name}", "--full", pattern, check=False)


def count_restarts(pod):
    [container] = get("pod", pod, "--namespace=kube-system")["status"]["containerStatuses"]
    return container["restartCount"]


def read_proxy_id():
    return get("pod", "apiserver-proxy-bootstrap", "--namespace=kube-system")["metadata"]["uid"]


def list_learners():
    return [member for member in members() if member.get("isLearner")]


@changes(installed, into=infra_added)
def test_isolated_canary_keeps_the_rest_of_the_batch_out():
    restarts = count_restarts(CONTROLLER_MANAGER)
    wait_for_pod_network_check("infra-1,worker-1")
    on("bootstrap", "nft", "-f", "-", stdin=ISOLATION)
    try:
        code, report, _ = runner("expand", "infra-1,worker-1", timeout=1800)

        assert code == 8, report
        assert names(get("nodes")) == ["bootstrap", "infra-1"]
        assert TAINT not in json.dumps(get("node", "bootstrap")["spec"])
        assert "PodNetworkUnavailable" in runner("health", "infra-1")[1]["error"]["text"]
    finally:
        on("bootstrap", "nft", "delete", "table", "inet", "isolation")
    run_successfully("expand", "infra-1")
    assert count_restarts(CONTROLLER_MANAGER) == restarts


@changes(infra_added)
def test_failed_deployment_leaves_no_learner_and_restarts_no_proxy():
    """MetalK8s's host check rejects a host that runs postfix."""
    faults.install_sleeping_unit("cp-2", "postfix")
    proxy = read_proxy_id()
    # A host with a Node is not prepared, so the check runs after the learner has been added.
    run_successfully("register", "cp-2")

    code, _, process = runner("expand", "cp-2")
    kubectl("delete", "node", "cp-2", "--ignore-not-found")

    assert code == 8
    assert "added as a learner" in process.stderr
    assert [member["name"] for member in members()] == ["bootstrap"]
    assert read_proxy_id() == proxy


@runs_on(*BOTH_VERSIONS)
@changes(infra_added)
def test_retry_clears_the_stale_pod_and_survives_the_race_with_the_learner(imitation):
    def has_manifest():
        return on("cp-1", "test", "-e", ETCD_MANIFEST, check=False).returncode == 0

    def has_started():
        return any(learner.get("name") for learner in list_learners())

    # This name sorts before "bootstrap", so MetalK8s asks this node's etcd first.
    on("bootstrap", "sed", "--in-place", "s/ cp-1:/ a-cp:/", PILLAR)
    with ThreadPoolExecutor(1) as pool:
        # A first attempt leaves the Pod and the data of a member that no longer exists.
        command = ("salt-run", "metalk8s_expand.expand", "a-cp")
        attempt = pool.submit(on, "bootstrap", *command, timeout=900, check=False)
        until("the etcd Pod", lambda: attempt.done() or has_manifest(), timeout=900, pause=0.1)
        assert not attempt.done(), attempt.result()
        send_signal("KILL", RUNNER)
        until("the start of the learner", has_started)
        [learner] = list_learners()
        on("bootstrap", *ETCDCTL.split(), "member", "remove", f"{learner['ID']:x}")
        until("the back-off", lambda: count_restarts("etcd-a-cp") >= 2)

        retry = pool.submit(runner, "expand", "a-cp", "wait_s=90", timeout=1800)
        until("the Pod to be cleared", lambda: retry.done() or not has_manifest())
        until("the new Pod", lambda: retry.done() or has_manifest(), pause=0.1)
        # The learner starts while nothing promotes it, and MetalK8s asks it for the members.
        send_signal("STOP", RUNNER)
        try:
            until("the start of the learner", has_started, timeout=30)
            signal_orchestrations(imitation, "CONT")
            until("the failure", lambda: not list_orchestration_pids(imitation), timeout=30)
        finally:
            send_signal("CONT", RUNNER)
        code, report, process = retry.result()

    assert code == 0, json.dumps(report, indent=1)[-5000:] + process.stderr[-3000:]
    assert process.stderr.count("deploy: retrying, because the etcd member") == 1, process.stderr
    assert sorted(member["name"] for member in members()) == ["a-cp", "bootstrap"]
    assert list_learners() == []
    assert on("cp-1", "sh", "-c", "ls -d /var/lib/etcd/stale-*/member").stdout
