"""Expand a cluster with MetalK8s's deployment. ``make test`` runs this on 134.

The Salt tree imitates MetalK8s 134 or 133: its ``deploy_node`` cordons, drains, registers an etcd member
through an inner orchestration, applies the highstate, uncordons, and kills every controller manager
unless those last two states are made no-ops.
"""

from __future__ import annotations

import json
import time
from contextlib import contextmanager

import pytest
import yaml

from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from metalk8s_expand.platform.kubernetes.objects import parse_timestamp
from metalk8s_expand.platform.salt.running_jobs import MIN_AGE_S
from tests.advice import extract_command
from tests.lab import disruption, faults, leaks, master_faults
from tests.lab.clusters import runs_on
from tests.lab.hosts import (
    PILLAR,
    get,
    inside,
    is_true,
    kubectl,
    names,
    on,
    run_successfully,
    runner,
    until,
    wait_for_minions,
)
from tests.lab.imitation import (
    BACKUPS,
    BOTH_VERSIONS,
    IN_PROGRESS,
    MANIFESTS,
    METALK8S_134,
    assert_host_is_hardened,
    assert_host_is_reset,
    assert_packages_are_locked,
    count_dns_rollouts,
    expand_and_check_adjustments,
    installed,
    list_dns_nodes,
    list_orchestration_pids,
    list_proxied_servers,
    members,
    passes_upgrade_check,
    read_ingress_addresses,
    renew_kubeconfig,
    signal_orchestrations,
)
from tests.lab.preparation import prepare_and_check
from tests.lab.snapshots import changes, keeps, new_cluster, snapshot
from tests.results import read_deployment

pytestmark = runs_on(METALK8S_134)

PREPARED = ["cp-1", "worker-1"]
ADDED = ["cp-1", "infra-1", "worker-1"]
PREPARATION_STEPS = ("Deploy salt-minion on a new node", "Reconfigure salt-minion")
# The states of MetalK8s's deployment that affect the cluster, in order.
STEPS = (
    "Refresh the mine",
    "Cordon the node",
    "Install etcd node",
    "Register the node into etcd cluster",
    "Run the highstate",
)
WAITING_POD = """
apiVersion: v1
kind: Pod
metadata: {name: waiting, namespace: default}
spec:
  nodeSelector: {kubernetes.io/hostname: worker-1}
  terminationGracePeriodSeconds: 0
  containers: [{name: sleep, image: "docker.io/library/busybox:1.37", command: [sleep, "9999"]}]
"""
# A bare Pod with an emptyDir. The arguments are its name and how many seconds it runs.
BARE_POD = """
apiVersion: v1
kind: Pod
metadata: {name: %s, namespace: default}
spec:
  nodeName: worker-1
  restartPolicy: Never
  terminationGracePeriodSeconds: 0
  containers:
    - name: sleep
      image: docker.io/library/busybox:1.37
      command: [sleep, "%d"]
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, emptyDir: {}}]
"""


@snapshot(installed)
def prepared(cluster):
    run_successfully("prepare", ",".join(PREPARED))


@snapshot(prepared)
def expanded(cluster):
    run_successfully("expand", "cp-1,worker-1")


@snapshot(expanded)
def four_nodes(cluster):
    run_successfully("add_node", "infra-1")


@snapshot(expanded)
def master_removed(cluster):
    run_successfully("remove_node", "cp-1")


@snapshot(expanded)
def proxy_behind(cluster):
    """The API proxy of worker-1 has missed the removal of cp-1."""
    with stopped_minion("worker-1"):
        run_successfully("remove_node", "cp-1")


@contextmanager
def stopped_minion(name):
    on(name, "systemctl", "stop", "salt-minion")
    yield
    on(name, "systemctl", "start", "salt-minion")


@contextmanager
def applied(manifest):
    kubectl("apply", "--filename=-", stdin=manifest)
    try:
        yield
    finally:
        kubectl("delete", "--filename=-", stdin=manifest)


def wait_for_binding(pod: str) -> float:
    """Return when the scheduler bound a Pod, rounded down to a second."""
    arguments = ("pod", pod, "--namespace=default")
    until("the Pod to be bound", lambda: get(*arguments)["spec"].get("nodeName"), timeout=60)
    conditions = {each["type"]: each for each in get(*arguments)["status"]["conditions"]}
    return parse_timestamp(conditions["PodScheduled"]["lastTransitionTime"])


def deploy_through_api(name: str, saltenv: str) -> str:
    """Start a deployment as MetalK8s's user interface does, and return its job ID."""
    job = {
        "client": "runner_async",
        "eauth": "sharedsecret",
        "username": "root",
        "password": "lab",
        "fun": "state.orchestrate",
        "arg": ["metalk8s.orchestrate.deploy_node"],
        "kwarg": {"saltenv": saltenv, "pillar": {"orchestrate": {"node_name": name}}},
    }
    url = "https://10.200.0.10:4507/run"
    authority = ("--cacert", "/etc/kubernetes/pki/ca.crt")
    command = ("curl", "--fail", "--silent", *authority, url, "--json", json.dumps(job))
    return str(json.loads(on("bootstrap", *command).stdout)["return"][0]["jid"])


def is_marked(name: str) -> bool:
    """Return whether MetalK8s counts the deployment of a node as unfinished."""
    return IN_PROGRESS in get("node", name)["metadata"]["annotations"]


def assert_stays_out(name: str) -> None:
    """Neither a plain ``expand`` nor the request of an event adds a removed, declared node."""
    nodes = names(get("nodes"))
    before = on("bootstrap", "cat", PILLAR).stdout
    pillar = yaml.safe_load(before)
    entries = pillar["metalk8s_expand"]["nodes"]
    # The other hosts have to stay blank.
    pillar["metalk8s_expand"]["nodes"] = {
        each: entry for each, entry in entries.items() if each in (name, *nodes)
    }
    on("bootstrap", "tee", PILLAR, stdin=json.dumps(pillar, indent=1))
    try:
        notes = run_successfully("expand")["note_details"]
        run_successfully("request", name)
        skipped = run_successfully("work")["skipped"]
    finally:
        on("bootstrap", "tee", PILLAR, stdin=before)
    for messages in (notes, skipped):
        assert [each["node"] for each in messages if each["code"] == "node-removed"] == [name]
    assert names(get("nodes")) == nodes


def assert_steps_are_reported(report, steps) -> None:
    text = json.dumps(report)
    assert [step for step in steps if f'{step}"' not in text] == []


@changes(new_cluster, into=installed)
def test_install_ends_with_status_of_declared_nodes(imitation) -> None:
    result = inside("salt-run", "metalk8s_expand.status", check=False)
    assert "is not available" in result.stdout + result.stderr

    status = imitation.install_archive().partition("$ metalk8s-expand status\n")[2]

    assert all(name in status for name in ADDED)


@changes(installed, into=prepared)
def test_prepared_master_is_invisible_to_metalk8s(imitation) -> None:
    """Preparing all hosts at once is fastest. ``test_metalk8s_133.py`` also expands a blank one."""
    report = prepare_and_check(*PREPARED)

    assert_steps_are_reported(report, PREPARATION_STEPS)
    # The Pod of node-problem-detector has this image, and a canary waits for that Pod.
    assert "busybox" in on("worker-1", "ctr", "--namespace=k8s.io", "images", "list").stdout
    assert passes_upgrade_check(imitation)
    mine = on("bootstrap", "salt-run", "--out=json", "mine.get", "*", "control_plane_ip").stdout
    assert json.loads(mine) == {"bootstrap": "10.200.0.10"}


@changes(prepared, into=expanded)
def test_expand_calls_the_metalk8s_deployment_and_verifies_nodes(imitation) -> None:
    with applied(WAITING_POD):
        report = expand_and_check_adjustments(imitation, ["worker-1"])
        bound_at = wait_for_binding("waiting")

    steps = {step["name"]: step for step in read_deployment(report, "worker-1")["steps"]}
    # The Pod test is the last part of this step.
    assert bound_at >= int(steps["verify"]["started"] + steps["verify"]["elapsed"]), steps
    assert "Kill kube-controller-manager" not in json.dumps(report["nodes"])
    assert_steps_are_reported(report, STEPS)
    assert_packages_are_locked("cp-1", imitation)
    assert_host_is_hardened("cp-1")


@pytest.mark.full
@changes(expanded, into=four_nodes)
def test_add_node_in_the_container_adds_an_infra_node(imitation) -> None:
    rollouts = count_dns_rollouts()

    with disruption.observe(["bootstrap", "cp-1"]) as observed:
        inside("salt-run", "metalk8s_expand.add_node", "infra-1")

    disruption.assert_unnoticed(observed)
    node = get("node", "infra-1")
    assert is_true(node, "Ready")
    assert not node["spec"].get("unschedulable")
    assert not is_marked("infra-1")
    assert (count_dns_rollouts(), list_dns_nodes()) == (rollouts, ["bootstrap", "infra-1"])


@keeps(expanded)
def test_member_is_configured_by_flags_of_its_pod() -> None:
    flags = on("cp-1", "grep", "initial-cluster", "/etc/kubernetes/manifests/etcd.yaml").stdout
    assert (
        "--initial-cluster=bootstrap=https://10.200.0.10:2380,cp-1=https://10.200.0.11:2380"
        in flags
    )
    assert on("cp-1", "test", "-e", "/etc/kubernetes/etcd/etcd.yaml", check=False).returncode != 0


@keeps(expanded)
def test_etcd_pod_has_the_resource_requests_of_metalk8s() -> None:
    """Without a request, etcd gets the least CPU time of all on a busy host."""
    [etcd] = get("pod", "etcd-cp-1", "--namespace=kube-system")["spec"]["containers"]
    assert etcd["resources"] == {"requests": {"cpu": "100m", "memory": "100Mi"}}


@keeps(expanded)
def test_every_api_proxy_lists_new_api_server() -> None:
    """MetalK8s's deployment updates only the proxy of the node that it deploys."""
    for name in ["bootstrap", *PREPARED]:
        assert list_proxied_servers(name) == ["10.200.0.10", "10.200.0.11"], name


@keeps(expanded)
def test_admin_kubeconfig_bypasses_the_api_proxy() -> None:
    """Otherwise the restart of the proxy would end an operator's ``kubectl exec``."""
    server = on("bootstrap", "grep", "server:", "/etc/kubernetes/admin.conf").stdout
    assert "https://10.200.0.10:6443" in server


@keeps(expanded)
def test_health_of_healthy_cluster_exits_with_0() -> None:
    code, health, _ = runner("health", f"nodes={','.join(PREPARED)}")
    assert code == 0, json.dumps(health["error"]["problems"])


@keeps(expanded)
def test_voter_that_the_quorum_needs_is_not_redeployed() -> None:
    code, result, _ = runner("expand", "cp-1", "redeploy=True")
    assert (code, result["error"]["type"]) == (6, "QuorumError")


def planned(name: str) -> list[str]:
    """Return the steps of a node, as ``plan`` shows them."""
    code, plan, process = runner("plan", f"nodes={name}")
    assert code == 0, json.dumps(plan, indent=1)[-3000:] + process.stderr[-2000:]
    node_plans = [*plan["control_plane"], *plan["workers"]]
    return [step["name"] for node_plan in node_plans for step in node_plan["steps"]]


@pytest.mark.full
@changes(expanded)
def test_deploy_node_deletes_pods_unless_it_skips_the_drain(imitation) -> None:
    """The imitation is as destructive as MetalK8s."""

    def read_phases():
        pods = get("pods", "--namespace=default")["items"]
        return {pod["metadata"]["name"]: pod["status"]["phase"] for pod in pods}

    def deploy(**options):
        pillar = json.dumps({"orchestrate": {"node_name": "worker-1", **options}})
        arguments = (f"saltenv={imitation.saltenv}", f"pillar={pillar}")
        inside("salt-run", "state.orchestrate", "metalk8s.orchestrate.deploy_node", *arguments)

    phases = {"running": "Running", "finished": "Succeeded"}
    for pod in (("running", 9999), ("finished", 0)):
        kubectl("apply", "--filename=-", stdin=BARE_POD % pod)
    until("the Pods to run", lambda: read_phases() == phases, timeout=120)
    kubectl("cordon", "worker-1")
    on("worker-1", "systemctl", "restart", "containerd", "kubelet")

    deploy(skip_draining=True)
    assert read_phases() == phases
    assert not get("node", "worker-1")["spec"].get("unschedulable")

    deploy()
    assert read_phases() == {}


@pytest.mark.full
@changes(four_nodes)
def test_restarting_controller_drains_no_node() -> None:
    """A manual deployment kills the controller managers; the kubelets restart them later."""
    pod = ("pod", "kube-controller-manager-cp-1", "--namespace=kube-system")

    def kill_controller_manager():
        on("bootstrap", "salt", "cp-1", "ps.pkill", "kube-controller-manager")
        until("it has ended", lambda: not is_true(get(*pod), "Ready"))

    # The kubelet's back-off doubles with each restart. From the fourth it is at least 40 seconds,
    # which leaves time for both ``plan`` and ``expand`` to see the stopped container.
    for _ in range(3):
        kill_controller_manager()
        until("it has restarted", lambda: is_true(get(*pod), "Ready"))
    for _ in range(2):
        kill_controller_manager()
        assert planned("cp-1") == ["verify"]
        code, report, _ = runner("expand", "nodes=cp-1")
        [node_report] = report["nodes"]
        assert (code, [step["name"] for step in node_report["steps"]]) == (0, ["verify"]), report
        assert planned("cp-1") == []


@pytest.mark.full
@keeps(four_nodes)
def test_kubelet_behind_a_firewall_is_not_healthy() -> None:
    """The Node stays Ready, because its kubelet connects to the API server, not the reverse."""
    chain = "chain i { type filter hook input priority 0; tcp dport 10250 drop; };"
    on("infra-1", "nft", "-f", "-", stdin=f"table inet closed {{ {chain} }}\n")
    try:
        code, health, _ = runner("health", "nodes=infra-1")
        assert is_true(get("node", "infra-1"), "Ready")
        assert code == 8
        assert "does not reach the kubelet of infra-1" in health["error"]["text"]
        assert "does not reach the kubelet of infra-1" in str(
            runner("plan", "infra-1")[1]["workers"]
        )
    finally:
        on("infra-1", "nft", "delete", "table", "inet", "closed")


@pytest.mark.full
@keeps(four_nodes)
def test_plan_warns_about_a_minion_that_is_down() -> None:
    """A new master has to be added to the API proxy of every node."""
    with stopped_minion("infra-1"):
        code, plan, _ = runner("plan", "nodes=cp-2", timeout=900)
        assert (code, plan["refusal"]) == (0, None), plan
        assert any(
            "do not respond" in warning and "infra-1" in warning for warning in plan["warnings"]
        )
    wait_for_minions("infra-1")


@runs_on(*BOTH_VERSIONS)
@pytest.mark.full
@changes(four_nodes)
def test_failed_metalk8s_host_check_reports_its_reason() -> None:
    """MetalK8s's host check returns its reason in the changes of the state."""
    # MetalK8s rejects this service, and the preflight does not know about it.
    faults.install_sleeping_unit("cp-2", "postfix")
    code, report, _ = runner("expand", "nodes=cp-2")
    assert code == 8
    [problem] = report["nodes"][0]["error"]["problems"]
    assert "Service postfix conflicts" in problem
    assert "Warning" not in problem


@runs_on(*BOTH_VERSIONS)
@pytest.mark.full
@changes(four_nodes)
def test_deployment_started_from_the_ui_is_reported_and_then_finished(imitation) -> None:
    """Interrupt a deployment that salt-api has started, and finish it."""
    until("the master's Pod to be Ready", master_faults.is_master_ready)
    job = deploy_through_api("infra-1", imitation.saltenv)
    until("the node is cordoned", lambda: get("node", "infra-1")["spec"].get("unschedulable"))
    assert is_marked("infra-1")
    assert list_orchestration_pids(imitation)
    signal_orchestrations(imitation, "STOP")
    try:
        if not imitation.is_134:
            time.sleep(MIN_AGE_S)
        for command in (("expand", "nodes=cp-2"), ("remove_node", "infra-1")):
            code, result, _ = runner(*command)
            assert code == 9, result
            # Salt 3002 does not reveal the ID of such a job.
            assert (job in json.dumps(result["error"])) == imitation.is_134, result
    finally:
        signal_orchestrations(imitation, "KILL")
    plan = run_successfully("plan", f"nodes={','.join(ADDED)}")
    assert [node_plan["node"] for node_plan in plan["workers"]] == ["infra-1"], plan
    run_successfully("expand", f"nodes={','.join(ADDED)}")
    assert not is_marked("infra-1")
    assert not get("node", "infra-1")["spec"].get("unschedulable")


@changes(expanded, into=master_removed)
def test_control_plane_node_is_removed() -> None:
    """Remove a member that MetalK8s's deployment added, and leave no private key on its disk."""
    renew_kubeconfig("cp-1")
    secrets = leaks.secrets(["bootstrap", "cp-1"])
    assert "/var/log/salt/minion" in leaks.search_disk("cp-1", secrets, ["/var/log"])
    assert on("cp-1", "ls", BACKUPS).stdout
    assert read_ingress_addresses() == ["10.200.0.10", "10.200.0.11"]
    with disruption.observe(["bootstrap", "worker-1"]) as observed:
        code, report, process = runner("remove_node", "cp-1", timeout=1800, launcher=True)
    assert code == 0, json.dumps(report, indent=1)[-5000:] + process.stderr[-3000:]
    assert names(get("nodes")) == ["bootstrap", "worker-1"]
    assert [member["name"] for member in members()] == ["bootstrap"]
    assert list_proxied_servers("bootstrap") == list_proxied_servers("worker-1") == ["10.200.0.10"]
    assert get("nodes", f"--selector={STALE_PROXY_LABEL}")["items"] == []
    assert_host_is_reset("cp-1")
    assert leaks.search_disk("cp-1", secrets) == []
    assert leaks.search(["cp-1"], secrets).leaks == []
    disruption.assert_unnoticed(observed)
    assert read_ingress_addresses() == ["10.200.0.10"]
    assert_stays_out("cp-1")


@runs_on(*BOTH_VERSIONS)
@pytest.mark.full
@changes(proxy_behind)
def test_next_expand_updates_stale_proxy() -> None:
    assert list_proxied_servers("bootstrap") == ["10.200.0.10"]
    assert names(get("nodes", f"--selector={STALE_PROXY_LABEL}")["items"]) == ["worker-1"]
    wait_for_minions("worker-1")
    code, report, _ = runner("expand", "nodes=worker-1")
    assert (code, report["unchanged"]) == (0, False), report
    assert list_proxied_servers("worker-1") == ["10.200.0.10"]
    assert get("nodes", f"--selector={STALE_PROXY_LABEL}")["items"] == []


@pytest.mark.full
@keeps(master_removed)
def test_preflight_reports_the_directory_that_an_earlier_reset_deleted() -> None:
    on("cp-1", "rm", "--dir", MANIFESTS, "/etc/kubernetes")
    try:
        code, result, _ = runner("preflight", "nodes=cp-1")
        [finding] = [
            candidate for candidate in result["findings"] if candidate["severity"] == "error"
        ]
        assert (code, finding["check"]) == (3, "packages")
        on("cp-1", "sh", "-c", extract_command(finding["remedy"]))
        run_successfully("preflight", "nodes=cp-1")
    finally:
        on("cp-1", "mkdir", "--parents", MANIFESTS)


@runs_on(*BOTH_VERSIONS)
@pytest.mark.full
@changes(master_removed)
def test_removed_control_plane_node_is_added_again() -> None:
    run_successfully("expand", "nodes=cp-1")

    assert is_true(get("node", "cp-1"), "Ready")
    assert sorted(member["name"] for member in members()) == ["bootstrap", "cp-1"]
    assert read_ingress_addresses() == ["10.200.0.10", "10.200.0.11"]
