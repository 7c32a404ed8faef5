"""``reboot_node`` on hosts that really shut down and boot."""

import json
import time
from contextlib import contextmanager

import pytest

from tests.lab import disruption
from tests.lab.book import open_guide
from tests.lab.clusters import runs_on
from tests.lab.drain_workloads import LABEL, api_object, budget, create, pod_template, workload
from tests.lab.guides import follow, wait_for_master
from tests.lab.hosts import (
    ETCDCTL,
    get,
    is_true,
    kubectl,
    on,
    restart_master,
    run_successfully,
    runner,
    until,
)
from tests.lab.imitation import METALK8S_134, assert_packages_are_locked, installed
from tests.lab.snapshots import changes, keeps, snapshot
from tests.lab.test_evicted_workloads import start_unit, with_container
from tests.lab.test_node_changes import declare, undeclare, write_declaration

pytestmark = [pytest.mark.full, runs_on(METALK8S_134)]

MASTERS = ["cp-1", "cp-2"]
WORKERS = ["worker-1", "worker-2"]
STATES = {
    "patch": "cat /proc/sys/kernel/random/boot_id >> /root/patched: cmd.run",
    "firewall": """
/etc/systemd/system/firewalld.service:
  file.managed:
    - contents: ["[Service]", "ExecStart=/bin/true", "[Install]", "WantedBy=multi-user.target"]
systemctl enable firewalld: cmd.run
""",
    "broken": "echo no such package >&2; exit 1: cmd.run",
}
ON_WORKERS = {"node-role.kubernetes.io/node": ""}
# The default is five minutes, which a lab host does not need.
IMPATIENT = [
    {"key": f"node.kubernetes.io/{key}", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0}
    for key in ("not-ready", "unreachable")
]  # fmt: skip
WRITE = f"i=0; while :; do i=$((i+1)); {ETCDCTL} put /acked/$i x && echo $i >> /root/acked; sleep 0.2; done"
WATCH = """kubectl get deployment web --watch --output=jsonpath='{.status.readyReplicas}{"\\n"}' > /root/ready"""


def serve_states(*minions):
    on("bootstrap", "mkdir", "--parents", "/etc/salt/states")
    for name, source in STATES.items():
        on("bootstrap", "tee", f"/etc/salt/states/{name}.sls", stdin=source)
    roots = "file_roots: {base: [/etc/salt/states]}"
    on("bootstrap", "tee", "/etc/salt/master.d/states.conf", stdin=roots)
    restart_master(*minions)


def build_database():
    claim = {"accessModes": ["ReadWriteOnce"], "storageClassName": "local"}
    term = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["worker-2"]}
    volume = {
        **claim,
        "capacity": {"storage": "1Mi"},
        "local": {"path": "/srv/database"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [term]}]}},
    }
    database = workload("database", "StatefulSet", nodeSelector=ON_WORKERS)
    spec = {**claim, "resources": {"requests": {"storage": "1Mi"}}}
    database["spec"]["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": spec}]
    with_container(database, volumeMounts=[{"name": "data", "mountPath": "/data"}])
    return api_object("v1", "PersistentVolume", "database", volume), database


@snapshot(installed)
def busy(cluster):
    """worker-2 is not declared. infra-1 is only there to use its API proxy."""
    write_declaration({})
    for name in (*MASTERS, "infra-1", *WORKERS):
        profile = {"cp": "control-plane"}.get(kind := name.partition("-")[0], kind)
        declare(name, profile=profile)
    run_successfully("expand")
    undeclare("worker-2")
    serve_states("bootstrap", *MASTERS, *WORKERS)

    web = workload("web", nodeSelector=ON_WORKERS)
    web["spec"]["replicas"] = 2
    volumes = [{"name": "data", "emptyDir": {}}]
    scratch = pod_template("scratch", volumes=volumes, tolerations=IMPATIENT)["spec"]
    scratch["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    on("worker-2", "mkdir", "/srv/database")
    create(
        web, budget("web", "web", 1), *build_database(), api_object("v1", "Pod", "scratch", scratch)
    )
    until("the Pods", lambda: sum(is_true(pod, "Ready") for pod in list_pods()) == 4)


def list_pods():
    return get("pods", f"--selector={LABEL}")["items"]


def read_boot_id(host):
    return on(host, "cat", "/proc/sys/kernel/random/boot_id").stdout


def is_cordoned(name):
    return bool(get("node", name)["spec"].get("unschedulable"))


@contextmanager
def running_on_bootstrap(**scripts):
    on("bootstrap", "rm", "--force", "/root/acked", "/root/ready")
    for name, script in scripts.items():
        start_unit(name, script.replace("$", "$$"))
    try:
        yield
    finally:
        on("bootstrap", "systemctl", "stop", *scripts, check=False)


@keeps(busy)
def test_masters_and_workers_are_patched_and_rebooted_unnoticed():
    before = {host: read_boot_id(host) for host in (*MASTERS, *WORKERS)}
    for pod in ("scratch", "database-0"):
        kubectl("exec", pod, "--", "sh", "-c", "echo kept > /data/file")
    plan = run_successfully("reboot_node", "cp-*,worker-*", "sls=patch", "dry_run=True")
    assert {node["node"]: node["staying_pods"] for node in plan["nodes"]} == {
        "worker-1": ["default/scratch"],
        "worker-2": ["default/database-0"],
        **{name: [] for name in MASTERS},
    }

    # The watch would end with an API server that it has reached through the proxy.
    watch = WATCH.replace("kubectl", "kubectl --server=https://10.200.0.10:6443")
    with (
        running_on_bootstrap(writer=WRITE, watch=watch),
        disruption.observe(["bootstrap", "infra-1"], pause_s=0.02) as observed,
    ):
        approval = f"plan='{plan['digest']}'"
        report = run_successfully("reboot_node", "cp-*,worker-*", "sls=patch", approval)
        assert on("bootstrap", "systemctl", "is-active", "watch").stdout == "active\n"

    print(json.dumps([[n["name"], {s["name"]: s["elapsed"] for s in n["steps"]}] for n in report["nodes"]]))  # fmt: skip
    print(observed)
    assert [node["name"] for node in report["nodes"]][:2] == WORKERS
    for host, boot_id in before.items():
        assert (
            on(host, "tail", "--lines=1", "/root/patched").stdout == boot_id != read_boot_id(host)
        )
        assert not is_cordoned(host)
    for pod in ("scratch", "database-0"):
        assert kubectl("exec", pod, "--", "cat", "/data/file") == "kept\n"
    assert get("pod", "scratch")["spec"]["tolerations"] == IMPATIENT
    assert set(on("bootstrap", "cat", "/root/ready").stdout.splitlines()) == {"1", "2"}
    acked = {f"/acked/{each}" for each in on("bootstrap", "cat", "/root/acked").stdout.split()}
    etcdctl = ETCDCTL.replace("127.0.0.1", "10.200.0.11").split()
    stored = on("bootstrap", *etcdctl, "get", "--prefix", "--keys-only", "/acked/").stdout
    print(f"{len(acked)} writes were acknowledged")
    assert len(acked) > 100
    assert acked <= set(stored.split())
    assert observed.successful_connections
    assert not observed.failed_connections, observed
    run_successfully("health")


@keeps(busy)
def test_failures_before_the_reboot_leave_the_host_running():
    boot_id = read_boot_id("worker-2")

    for sls, exit_code, cause in (("broken", 8, "exit 1"), ("firewall", 3, "firewalld is enabled")):
        code, report, _ = runner("reboot_node", "worker-2,cp-1", f"sls={sls}")

        worker, master = report["nodes"]
        assert (code, bool(master["skipped"])) == (exit_code, True), report
        assert cause in worker["error"]["text"]
        assert (read_boot_id("worker-2"), is_cordoned("worker-2")) == (boot_id, True)

    details = worker["error"]["problem_details"]
    on("worker-2", "sh", "-c", details[0]["commands"][0])
    run_successfully("reboot_node", "worker-2")
    assert read_boot_id("worker-2") != boot_id
    assert not is_cordoned("worker-2")


@keeps(busy)
def test_killed_run_is_finished_after_a_slow_boot_without_another_reboot():
    # The kubelet stays down until the Node is tainted, as it would during a server's boot.
    drop_in = "/etc/systemd/system/kubelet.service.d/slow.conf"
    on("worker-1", "install", "-D", "/dev/stdin", drop_in, stdin="[Unit]\nConditionPathExists=/no")
    boot_id, uid = read_boot_id("worker-1"), get("pod", "scratch")["metadata"]["uid"]
    start_unit("reboots", "exec salt-run metalk8s_expand.reboot_node worker-1")

    def is_tainted():
        taints = get("node", "worker-1")["spec"].get("taints", ())
        return any(taint["effect"] == "NoExecute" for taint in taints)

    until("the taint", is_tainted)
    on("bootstrap", "pkill", "--signal=KILL", "--full", "[m]etalk8s_expand.reboot_node")
    new_boot_id = read_boot_id("worker-1")
    start = f"rm {drop_in} && systemctl daemon-reload && systemctl start kubelet"
    on("worker-1", "sh", "-c", start)

    run_successfully("reboot_node", "worker-1", "wait_s=120")

    assert read_boot_id("worker-1") == new_boot_id != boot_id
    scratch = get("pod", "scratch")
    assert (scratch["metadata"]["uid"], is_true(scratch, "Ready")) == (uid, True)
    assert not is_cordoned("worker-1")


@changes(busy)
def test_guide_works_with_the_restricted_role(cluster):
    boot_id = read_boot_id("cp-1")
    follow("restrict-kubeconfig.md")

    with open_guide("reboot.md") as guide:
        guide.follow(until="reboot_node")
        wait_for_master()

    assert read_boot_id("cp-1") != boot_id
    assert_packages_are_locked("cp-1", cluster)
    assert is_true(get("pod", "scratch"), "Ready")


def reboot_by_hand(name):
    """Take the steps of the Kubernetes documentation, between two checks of the cluster."""
    run_successfully("health")
    # kubectl could only get the Pods with data off the node by deleting that data.
    kubectl("drain", name, "--ignore-daemonsets", f"--pod-selector={LABEL} notin (scratch)")
    boot_id = read_boot_id(name).strip()
    on(name, "sh", "-c", "cat /proc/sys/kernel/random/boot_id >> /root/patched")
    on(name, "systemctl", "--no-block", "reboot")
    status = ("kubectl", "get", "node", name, "--output=jsonpath={.status.nodeInfo.bootID}")
    until("a new boot", lambda: on("bootstrap", *status, check=False).stdout not in ("", boot_id))
    kubectl("wait", "node", name, "--for=condition=Ready", "--timeout=10m")
    kubectl("uncordon", name)
    until("a healthy node", lambda: not runner("health", name, "probe=True")[0])


@keeps(busy)
def test_command_is_faster_than_its_steps_in_a_script():
    started = time.monotonic()
    for name in ("worker-1", "cp-1"):
        reboot_by_hand(name)
    by_hand = time.monotonic() - started

    started = time.monotonic()
    run_successfully("reboot_node", "worker-1,cp-1", "sls=patch")
    by_command = time.monotonic() - started

    print(f"\nreboot_node: {by_command:.0f} s; script: {by_hand:.0f} s")
    assert by_command < by_hand
