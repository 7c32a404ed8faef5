"""Add roles to nodes, replace nodes and remove several at once.

The evidence comes from etcd, Kubernetes and the hosts, not from the reports.
"""

from __future__ import annotations

import json
import re
from contextlib import contextmanager

import pytest

from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from tests.lab import writer
from tests.lab.clusters import STANDALONE, runs_on
from tests.lab.drain_workloads import LABEL, create, pod_template, workload
from tests.lab.hosts import (
    PILLAR,
    PYTHON,
    get,
    is_true,
    kubectl,
    lab,
    names,
    on,
    run_successfully,
    runner,
)
from tests.lab.imitation import (
    BOTH_VERSIONS,
    IN_PROGRESS,
    MANIFESTS,
    METALK8S_134,
    assert_host_is_reset,
    installed,
    list_proxied_servers,
    members,
    read_ingress_addresses,
)
from tests.lab.removals import is_blank, list_minion_keys
from tests.lab.snapshots import changes, keeps, snapshot

pytestmark = [pytest.mark.full, runs_on(*BOTH_VERSIONS, STANDALONE)]

# The host that takes over the name cp-1.
SPARE = "worker-2"
HOSTS = ("bootstrap", "cp-1", "cp-2", "infra-1", "worker-1", SPARE)
ADDRESSES = {host: f"10.200.0.{number}" for number, host in enumerate(HOSTS, 10)}
WORKERS = ("cp-2", "infra-1", "worker-1")
# Each node has a Deployment that cannot run anywhere else.
GIVE_UP = "accept_loss=default"
ROLE_PREFIX = "node-role.kubernetes.io/"
FAILING_STATE = """
Fail on purpose:
  test.fail_without_changes:
    - order: 1
    - failhard: True
"""


def write_declaration(nodes):
    # All hosts share one disk.
    thresholds = {"fsync_warning_ms": 1000, "fsync_error_ms": 10000}
    declaration = {"preflight": {"thresholds": thresholds}, "nodes": nodes}
    on("bootstrap", "tee", PILLAR, stdin=json.dumps({"metalk8s_expand": declaration}, indent=1))


def read_declaration():
    return json.loads(on("bootstrap", "cat", PILLAR).stdout)["metalk8s_expand"]["nodes"]


def declare(name, host=None, **entry):
    """Declare a node on a host, by default on the one with the same name."""
    write_declaration(read_declaration() | {name: {"address": ADDRESSES[host or name], **entry}})


def undeclare(*nodes):
    write_declaration(
        {name: entry for name, entry in read_declaration().items() if name not in nodes}
    )


def read_roles(name):
    labels = get("node", name)["metadata"]["labels"]
    return {key.removeprefix(ROLE_PREFIX) for key in labels if key.startswith(ROLE_PREFIX)}


def read_identities():
    """Return what changes if a node is cordoned or removed, even if it is then added again."""
    nodes = get("nodes")["items"]
    return {
        "nodes": {node["metadata"]["name"]: node["metadata"]["uid"] for node in nodes},
        "cordoned": names([node for node in nodes if node["spec"].get("unschedulable")]),
        "members": {member.get("name"): member["ID"] for member in members()},
        "keys": on("bootstrap", "sh", "-c", "sha256sum /etc/salt/pki/master/minions/*").stdout,
    }


def assert_node_works(name, roles):
    node = get("node", name)
    assert is_true(node, "Ready")
    assert not node["spec"].get("unschedulable")
    assert IN_PROGRESS not in node["metadata"]["annotations"]
    assert read_roles(name) == roles


def assert_control_plane(imitation, hosts_by_node, workers=()):
    """Check that etcd and all API proxies list exactly these nodes and the bootstrap node."""
    hosts_by_node = {"bootstrap": "bootstrap", **hosts_by_node}
    assert not any(member.get("isLearner") for member in members())
    assert {member["name"]: member["peerURLs"] for member in members()} == {
        name: [f"https://{ADDRESSES[host]}:2380"] for name, host in hosts_by_node.items()
    }
    addresses = sorted(ADDRESSES[host] for host in hosts_by_node.values())
    for address in addresses:
        assert kubectl(f"--server=https://{address}:6443", "get", "--raw=/readyz") == "ok"
    for host in (*hosts_by_node.values(), *workers):
        if imitation:
            servers = list_proxied_servers(host)
        else:
            text = on(host, "cat", "/etc/metalk8s/apiserver-proxy.cfg").stdout
            servers = sorted(re.findall(r"(\S+):6443", text))
        assert servers == addresses, host
    if imitation:
        assert sorted(read_ingress_addresses()) == addresses


def assert_host_is_wiped(imitation, host):
    if imitation:
        assert_host_is_reset(host)
    else:
        is_blank(host)


def assert_repetition_changes_nothing(*command):
    before = read_identities()
    assert run_successfully(*command)["unchanged"] is True
    assert read_identities() == before


@contextmanager
def pods_keep_running():
    """Check that the block neither evicts nor restarts the workers' Pods."""

    def list_containers():
        pods = get("pods", f"--selector={LABEL},{LABEL}!=cp-1")["items"]
        statuses = [status for pod in pods for status in pod["status"]["containerStatuses"]]
        return {status["containerID"] for status in statuses if status["ready"]}

    before = list_containers()
    assert len(before) == len(WORKERS)
    yield
    assert list_containers() == before


@contextmanager
def bare_pod_keeps_its_file(node):
    spec = pod_template("bare", nodeSelector={"kubernetes.io/hostname": node})["spec"]
    spec["volumes"] = [{"name": "scratch", "emptyDir": {}}]
    spec["containers"][0]["volumeMounts"] = [{"name": "scratch", "mountPath": "/scratch"}]
    create({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "bare"}, "spec": spec})
    kubectl("wait", "pod/bare", "--for=condition=Ready", "--timeout=120s")
    uid = get("pod", "bare")["metadata"]["uid"]
    path = f"/var/lib/kubelet/pods/{uid}/volumes/kubernetes.io~empty-dir/scratch/file"
    on(node, "tee", path, stdin="kept")
    yield
    metadata = get("pod", "bare")["metadata"]
    assert (metadata["uid"], metadata.get("deletionTimestamp")) == (uid, None)
    assert on(node, "cat", path).stdout == "kept"
    kubectl("delete", "pod", "bare")


@contextmanager
def failing_etcd_role():
    pattern = "/srv/scality/*/salt/metalk8s/roles/etcd/init.sls"
    [path] = on("bootstrap", "sh", "-c", f"ls {pattern}").stdout.split()
    original = on("bootstrap", "cat", path).stdout
    on("bootstrap", "tee", path, stdin=original + FAILING_STATE)
    try:
        yield
    finally:
        on("bootstrap", "tee", path, stdin=original)


@snapshot(installed)
def two_members(cluster):
    """cp-1 and three workers each run a Pod."""
    write_declaration({})
    declare("cp-1", profile="control-plane")
    for name in WORKERS:
        declare(name, profile="worker")
    if cluster is STANDALONE:
        # Its proxy lists the masters of the lab's own declaration, among them cp-2.
        kubectl("label", "node", "bootstrap", f"{STALE_PROXY_LABEL}=true")

    run_successfully("expand")

    tolerations = [
        {"key": f"{ROLE_PREFIX}{role}", "operator": "Exists"} for role in ("master", "etcd")
    ]
    for name in ("cp-1", *WORKERS):
        deployment = workload(
            name, nodeSelector={"kubernetes.io/hostname": name}, tolerations=tolerations
        )
        kubectl("apply", "--filename=-", stdin=json.dumps(deployment))
    kubectl("wait", "deployments", "--all", "--for=condition=Available", "--timeout=120s")


@snapshot(two_members)
def three_members(cluster):
    declare("cp-2", profile="control-plane-worker")
    run_successfully("expand", "cp-2", "redeploy=True")


@snapshot(three_members)
def replaced(cluster):
    """The spare host is cp-1. The old host is blank, because a restore starts every host."""
    crash_master_and_declare_spare()
    run_successfully("replace_node", "cp-1", "force=True")
    lab("reset", "cp-1")


@snapshot(replaced)
def workers_removed(cluster):
    undeclare(*WORKERS)
    run_successfully("remove_node", ",".join(WORKERS), GIVE_UP)


def crash_master_and_declare_spare():
    lab("kill", "cp-1")
    declare("cp-1", SPARE, profile="control-plane")
    kubectl("wait", "node/cp-1", "--for=condition=Ready=Unknown", "--timeout=240s")


@keeps(two_members)
def test_cluster_starts_with_two_members_and_three_workers(imitation):
    assert_control_plane(imitation, {"cp-1": "cp-1"}, WORKERS)


@runs_on(METALK8S_134, STANDALONE)
@changes(two_members)
def test_worker_gains_the_infra_role_only_with_redeploy():
    declare("infra-1", roles=["node", "infra"])
    before = read_identities()

    code, result, _ = runner("expand", "infra-1")

    assert code == 5
    assert "expand infra-1 redeploy=True" in json.dumps(result)
    assert read_roles("infra-1") == {"node"}

    # The second time, there is no role to add.
    with pods_keep_running(), bare_pod_keeps_its_file("infra-1"):
        for _ in range(2):
            run_successfully("expand", "infra-1", "redeploy=True")

    assert_node_works("infra-1", {"node", "infra"})
    assert read_identities() == before


@keeps(two_members)
def test_failed_deployment_leaves_no_control_plane_role():
    declare("cp-2", profile="control-plane-worker")
    before = read_identities()

    with pods_keep_running(), failing_etcd_role():
        code, report, _ = runner("expand", "cp-2", "redeploy=True")

    assert code == 8
    assert "Fail on purpose" in json.dumps(report["nodes"][0]["error"])
    assert_node_works("cp-2", {"node"})
    assert read_identities() == before
    assert set(on("cp-2", "ls", MANIFESTS).stdout.split()) <= {"apiserver-proxy.yaml"}
    declare("cp-2", profile="worker")


@changes(two_members, into=three_members)
def test_worker_gains_the_control_plane_roles(imitation):
    declare("cp-2", profile="control-plane-worker")
    before = read_identities()

    with pods_keep_running():
        run_successfully("expand", "cp-2", "redeploy=True")

    assert_node_works("cp-2", {"node", "master", "etcd"})
    assert read_identities()["nodes"] == before["nodes"]
    assert_control_plane(imitation, {"cp-1": "cp-1", "cp-2": "cp-2"}, WORKERS)
    assert_repetition_changes_nothing("expand", "cp-2")


@runs_on(METALK8S_134)
@changes(three_members)
def test_new_host_that_fails_its_checks_changes_nothing():
    before = read_identities()
    crash_master_and_declare_spare()
    listener = (PYTHON, "-m", "http.server", "--directory=/nonexistent", "2380")
    on(SPARE, "systemd-run", "--collect", "--unit=listener", *listener)
    try:
        code, result, _ = runner("replace_node", "cp-1", "force=True")
    finally:
        on(SPARE, "systemctl", "stop", "listener")

    assert code == 3
    assert "2380" in result["error"]["text"]
    assert read_identities() == before


@changes(three_members, into=replaced)
def test_dead_control_plane_host_is_replaced_under_the_same_name(imitation):
    command = ("replace_node", "cp-1", "force=True")
    crash_master_and_declare_spare()
    kubectl("label", "--overwrite", "node", "cp-1", "example.com/rack=7")
    before = read_identities()

    plan = run_successfully(*command, "dry_run=True")

    assert (plan["order"], plan["lost_labels"]) == ("remove-first", {"example.com/rack": "7"})
    assert [stage["etcd"]["failures"] for stage in plan["stages"]] == [0, 0, 1]
    assert read_identities() == before

    run_successfully(*command, f"plan={plan['digest']}")

    after = read_identities()
    for kind in ("nodes", "members"):
        assert after[kind].pop("cp-1") != before[kind].pop("cp-1")
        assert after[kind] == before[kind]
    assert_node_works("cp-1", {"master", "etcd"})
    assert_control_plane(imitation, {"cp-1": SPARE, "cp-2": "cp-2"}, WORKERS)
    assert_repetition_changes_nothing(*command)
    lab("reset", "cp-1")


@runs_on(METALK8S_134, STANDALONE)
@changes(replaced, into=workers_removed)
def test_two_workers_and_a_master_are_removed_in_one_run(imitation):
    command = ("remove_node", ",".join(WORKERS), GIVE_UP)
    undeclare(*WORKERS)

    run_successfully(*command)

    assert names(get("nodes")) == list_minion_keys() == ["bootstrap", "cp-1"]
    assert_control_plane(imitation, {"cp-1": SPARE})
    for host in WORKERS:
        assert_host_is_wiped(imitation, host)
    assert_repetition_changes_nothing(*command)


@runs_on(METALK8S_134, STANDALONE)
@changes(workers_removed)
def test_live_control_plane_node_is_replaced_under_a_new_name(imitation):
    command = ("replace_node", "cp-1", "new=cp-3", GIVE_UP)
    undeclare("cp-1")
    declare("cp-3", "cp-2", profile="control-plane")
    old_id = read_identities()["members"]["cp-1"]

    with writer.writing() as written:
        run_successfully(*command)

    assert names(get("nodes")) == list_minion_keys() == ["bootstrap", "cp-3"]
    assert_node_works("cp-3", {"master", "etcd"})
    assert_control_plane(imitation, {"cp-3": "cp-2"})
    assert_host_is_wiped(imitation, SPARE)
    # Raft logs each set of voters. Both members are in one only if the new one joined first.
    new_id = read_identities()["members"]["cp-3"]
    log = kubectl("logs", "etcd-bootstrap", "--namespace=kube-system")
    voter_sets = [set(map(int, ids.split())) for ids in re.findall(r"voters=\(([\d ]+)\)", log)]
    assert any({old_id, new_id} <= voters for voters in voter_sets)
    print(f"{written.count} writes, longest pause {written.longest_pause:.1f} s")
    assert written.count
    assert written.longest_pause < 60
    assert_repetition_changes_nothing(*command)
    run_successfully("health")
