"""``reboot_node`` on hosts that really shut down and boot."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.lab import disruption
from tests.lab.book import open_guide
from tests.lab.clusters import runs_on
from tests.lab.drain_workloads import LABEL, api_object, budget, create, pod_template, workload
from tests.lab.guides import follow
from tests.lab.hosts import (
    ETCDCTL,
    PILLAR,
    PYTHON,
    get,
    is_true,
    kubectl,
    lab,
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
NOTE_BOOT = "cat /proc/sys/kernel/random/boot_id >> /root/patched"
STATES = {
    "patch": f"{NOTE_BOOT}; sleep 3: cmd.run",
    "rebooting": f"{NOTE_BOOT}; systemctl reboot; sleep 60: cmd.run",
    # dnf needs-restarting can be told which packages are important.
    "update": """
mkdir -p /etc/dnf/plugins/needs-restarting.d: cmd.run
echo kubelet > /etc/dnf/plugins/needs-restarting.d/lab.conf: cmd.run
dnf reinstall --assumeyes kubelet: cmd.run
""",
    "slow": "systemctl stop kubelet; sleep 75: cmd.run",
    "firewall": """
/etc/systemd/system/firewalld.service:
  file.managed:
    - contents: ["[Service]", "ExecStart=/bin/true", "[Install]", "WantedBy=multi-user.target"]
systemctl enable firewalld: cmd.run
""",
    "broken": "echo no such package >&2; exit 1: cmd.run",
}
ON_WORKERS = {"node-role.kubernetes.io/node": ""}
SCRATCH = [{"name": "scratch", "emptyDir": {}}]
# The default is five minutes, which a lab host does not need.
IMPATIENT = [
    {"key": f"node.kubernetes.io/{key}", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0}
    for key in ("not-ready", "unreachable")
]  # fmt: skip
WRITE = f"i=0; while :; do i=$((i+1)); {ETCDCTL} put /acked/$i x && echo $i >> /root/acked; sleep 0.2; done"
CLIENT = """
import sys, time, urllib.request
while True:
    try:
        print(urllib.request.urlopen(f"http://{sys.argv[1]}/", timeout=5).status, flush=True)
    except OSError as error:
        print(time.ctime(), error, flush=True)
    time.sleep(0.1)
"""
DROP_FORWARDED = """
[Service]
Type=oneshot
ExecStart=/usr/sbin/nft 'add table inet lab; add chain inet lab drops { type filter hook forward priority 0; policy drop; }'
[Install]
WantedBy=multi-user.target
"""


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
    script = "echo started >> /data/log; exec sleep 3600"
    database = workload(
        "database",
        "StatefulSet",
        command=("sh", "-c", script),
        nodeSelector=ON_WORKERS,
        tolerations=IMPATIENT,
        terminationGracePeriodSeconds=4,
    )
    spec = {**claim, "resources": {"requests": {"storage": "1Mi"}}}
    database["spec"]["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": spec}]
    hook = {"preStop": {"exec": {"command": ["sh", "-c", "sleep 1; echo flushed >> /data/log"]}}}
    with_container(database, volumeMounts=[{"name": "data", "mountPath": "/data"}], lifecycle=hook)
    return api_object("v1", "PersistentVolume", "database", volume), database


def build_web():
    """The hook gives kube-proxy the time that it needs with ``kubectl drain``, too."""
    command = ("sh", "-c", "echo ok > /tmp/index.html; exec httpd -f -p 8080 -h /tmp")
    web = workload("web", command=command, nodeSelector=ON_WORKERS, terminationGracePeriodSeconds=5)
    web["spec"]["replicas"] = 2
    probe = {"httpGet": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 5}
    with_container(web, readinessProbe=probe, lifecycle={"preStop": {"sleep": {"seconds": 3}}})
    spec = {"selector": {LABEL: "web"}, "ports": [{"port": 80, "targetPort": 8080}]}
    return web, budget("web", "web", 1), api_object("v1", "Service", "web", spec)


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
    on("worker-2", "mkdir", "/srv/database")
    create(*build_web(), *build_database())
    wait_for_pods(3)


def wait_for_pods(count):
    until("the Pods", lambda: [is_true(pod, "Ready") for pod in list_pods()] == [True] * count)


def list_pods():
    return get("pods", f"--selector={LABEL}")["items"]


def read_boot_id(host):
    return on(host, "cat", "/proc/sys/kernel/random/boot_id").stdout


def is_cordoned(name):
    return bool(get("node", name)["spec"].get("unschedulable"))


def read_database_log():
    return on("worker-2", "cat", "/srv/database/log").stdout.split()


def list_codes(report):
    """Return the codes of the first node's error, and of its problems."""
    error = report["nodes"][0]["error"]
    return {error["code"], *(each["code"] for each in error["problem_details"])}


def is_up(host):
    return not on(host, "true", check=False).returncode


def read_step(name):
    journal = get("configmap", "metalk8s-expand-run", "--namespace=kube-system")["data"]["run"]
    return json.loads(journal)["nodes"].get(name, {}).get("step")


@contextmanager
def running_on_bootstrap(**scripts):
    on("bootstrap", "rm", "--force", "/root/acked")
    for name, script in scripts.items():
        start_unit(name, script.replace("$", "$$"))
    try:
        yield
    finally:
        on("bootstrap", "systemctl", "stop", *scripts, check=False)


@contextmanager
def losing_no_request():
    address = get("service", "web")["spec"]["clusterIP"]
    on("bootstrap", "tee", "/root/client.py", stdin=CLIENT)
    with running_on_bootstrap(client=f"exec {PYTHON} /root/client.py {address} > /root/responses"):
        yield
    responses = on("bootstrap", "cat", "/root/responses").stdout.splitlines()
    print(f"{len(responses)} requests to the Service")
    assert len(responses) > 100
    assert set(responses) == {"200"}


@keeps(busy)
def test_masters_and_workers_are_patched_and_rebooted_unnoticed():
    before = {host: read_boot_id(host) for host in (*MASTERS, *WORKERS)}
    log = read_database_log()
    plan = run_successfully("reboot_node", "cp-*,worker-*", "sls=patch", "dry_run=True")
    assert {node["node"]: node["staying_pods"] for node in plan["nodes"]} == {
        "worker-2": ["default/database-0"],
        **{name: [] for name in ("worker-1", *MASTERS)},
    }

    with (
        running_on_bootstrap(writer=WRITE),
        disruption.observe(["bootstrap", "infra-1"], pause_s=0.02) as observed,
    ):
        approval = f"plan='{plan['digest']}'"
        with losing_no_request():
            report = run_successfully("reboot_node", "cp-*,worker-*", "sls=patch", approval)

    print(json.dumps([[n["name"], {s["name"]: s["elapsed"] for s in n["steps"]}] for n in report["nodes"]]))  # fmt: skip
    print(observed)
    assert report["rebooted_nodes"][:2] == WORKERS
    assert not report["notes"]
    for host, boot_id in before.items():
        assert (
            on(host, "tail", "--lines=1", "/root/patched").stdout == boot_id != read_boot_id(host)
        )
        assert not is_cordoned(host)
    assert read_database_log() == [*log, "flushed", "started"]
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
def test_replicas_with_scratch_files_move_with_consent_and_lose_no_request():
    def set_volumes(volumes):
        patch = json.dumps({"spec": {"template": {"spec": {"volumes": volumes}}}})
        kubectl("patch", "deployment", "web", "--type=merge", f"--patch={patch}")
        kubectl("rollout", "status", "deployment", "web", "--timeout=2m")
        wait_for_pods(3)

    set_volumes(SCRATCH)
    code, refusal, _ = runner("reboot_node", "worker-*")
    [command] = refusal["error"]["commands"]
    assert (code, command.split()[-1]) == (5, "accept_loss=default/web:data")

    with losing_no_request():
        run_successfully("reboot_node", "worker-*", "accept_loss=default/web:data")

    set_volumes(None)


@keeps(busy)
def test_database_waits_for_a_disk_that_was_mounted_by_hand():
    mount = ("mount", "--bind", "/srv/disk", "/srv/database")
    on("worker-2", "sh", "-c", "mv /srv/database /srv/disk && mkdir /srv/database")
    on("worker-2", *mount)
    log = read_database_log()

    code, report, _ = runner("reboot_node", "worker-2", "drain_timeout_s=60")

    assert (code, "volume-not-mounted" in list_codes(report)) == (8, True)
    assert not on("worker-2", "ls", "/srv/database").stdout
    on("worker-2", *mount)
    assert not run_successfully("reboot_node", "worker-2")["patched_nodes"]
    assert read_database_log() == [*log, "flushed", "started"]
    on("worker-2", "sh", "-c", "umount /srv/database && mv -T /srv/disk /srv/database")


@keeps(busy)
def test_node_whose_firewall_drops_pod_traffic_after_the_boot_stays_cordoned():
    on("worker-1", "tee", "/etc/systemd/system/drops.service", stdin=DROP_FORWARDED)
    on("worker-1", "systemctl", "enable", "drops")

    code, report, _ = runner("reboot_node", "worker-1")

    assert (code, "probe-failed" in list_codes(report), is_cordoned("worker-1")) == (8, True, True)
    boot_id = read_boot_id("worker-1")
    on("worker-1", "sh", "-c", "systemctl disable drops && nft delete table inet lab")
    run_successfully("reboot_node", "worker-1")
    assert (read_boot_id("worker-1"), is_cordoned("worker-1")) == (boot_id, False)


@keeps(busy)
def test_budget_protects_a_replica_that_is_not_ready():
    unready = workload("unready")
    create(with_container(unready, readinessProbe={"exec": {"command": ["false"]}}))
    create(budget("unready", "unready", 1))
    until("the Pod", lambda: [pod["status"]["phase"] for pod in list_pods()] == ["Running"] * 4)
    boot_id = read_boot_id("worker-1")

    code, report, _ = runner("reboot_node", "worker-1", "drain_timeout_s=20")

    assert (code, "drain-timeout" in list_codes(report)) == (7, True)
    assert read_boot_id("worker-1") == boot_id
    kubectl("delete", "deployment,poddisruptionbudget", "unready")
    kubectl("uncordon", "worker-1")
    wait_for_pods(3)


@keeps(busy)
def test_execution_of_a_cron_job_is_waited_for():
    template = pod_template("report", ("sleep", "45"), restartPolicy="OnFailure", volumes=SCRATCH)
    spec = {"schedule": "* * * * *", "jobTemplate": {"spec": {"template": template}}}
    create(api_object("batch/v1", "CronJob", "report", spec))
    wait_for_pods(4)
    kubectl("patch", "cronjob", "report", '--patch={"spec":{"suspend":true}}')

    code, report, _ = runner("reboot_node", "worker-1", "drain_timeout_s=5")
    assert code == 7
    assert "accept_loss=default/report" in " ".join(report["nodes"][0]["error"]["commands"]).split()
    report = run_successfully("reboot_node", "worker-1")

    [job] = get("jobs")["items"]
    assert (job["status"].get("succeeded"), job["status"].get("failed")) == (1, None)
    assert not report["accepted_losses"]
    kubectl("delete", "cronjob", "report")


@keeps(busy)
def test_inhibitor_and_slow_shutdown_are_waited_for():
    update = ("systemd-inhibit", "--what=shutdown", "sh", "-c", "sleep 45; touch /root/flashed")
    on("worker-1", "systemd-run", "--collect", *update)
    # It stops before the minion does, which keeps responding.
    slow = ("After=salt-minion.service", "ExecStop=/bin/sleep 160", "TimeoutStopSec=200")
    on("worker-1", "systemd-run", *(f"--property={each}" for each in slow), "sleep", "3600")
    started = time.monotonic()

    run_successfully("reboot_node", "worker-1")

    assert time.monotonic() - started > 45 + 160
    on("worker-1", "rm", "/root/flashed")


@keeps(busy)
@pytest.mark.parametrize("sls", ["rebooting", "slow"])
def test_state_may_reboot_the_host_or_stop_its_kubelet(sls):
    def count_boots():
        return on("worker-2", "journalctl", "--list-boots", "--quiet").stdout.count("\n")

    log, boots = read_database_log(), count_boots()

    report = run_successfully("reboot_node", "worker-2", f"sls={sls}")

    assert report["patched_nodes"] == report["rebooted_nodes"] == ["worker-2"]
    assert count_boots() == boots + 1
    assert read_database_log() == [*log, "flushed", "started"]


@keeps(busy)
def test_if_needed_asks_dnf():
    boot_id = read_boot_id("worker-1")
    assert not run_successfully("reboot_node", "worker-1", "if_needed=True")["nodes"]
    report = run_successfully("reboot_node", "worker-1", "if_needed=True", "sls=patch")
    assert (report["patched_nodes"], report["rebooted_nodes"]) == (["worker-1"], [])
    assert read_boot_id("worker-1") == boot_id

    report = run_successfully("reboot_node", "worker-1", "if_needed=True", "sls=update")

    print(report["notes"])
    assert "kubelet" in report["notes"][0]
    assert read_boot_id("worker-1") != boot_id


@keeps(busy)
def test_host_that_stays_off_is_reported_and_finished_later():
    declaration = json.loads(on("bootstrap", "cat", PILLAR).stdout)
    impatient = {"metalk8s_expand": {**declaration["metalk8s_expand"], "deploy_timeout": 75}}
    on("bootstrap", "tee", PILLAR, stdin=json.dumps(impatient))

    code, report, _ = runner("reboot_node", "worker-2", "power_off=True")

    assert (code, "host-down" in list_codes(report), is_up("worker-2")) == (7, True, False)
    on("bootstrap", "tee", PILLAR, stdin=json.dumps(declaration))
    with ThreadPoolExecutor(1) as pool:
        resumed = pool.submit(runner, "reboot_node", "worker-2", "power_off=True")
        until("the run to wait", lambda: read_step("worker-2"))
        lab("start", "worker-2")
        boot_id = read_boot_id("worker-2")
        code, _, process = resumed.result()
    assert (code, read_boot_id("worker-2"), is_cordoned("worker-2")) == (0, boot_id, False)
    assert "powering the host off" not in process.stderr


@keeps(busy)
def test_interrupt_finishes_the_node_and_prints_the_rest():
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(runner, "reboot_node", "worker-*")
        until("the reboot", lambda: read_step("worker-1") == "reboot")
        on("bootstrap", "pkill", "--signal=INT", "--full", "[m]etalk8s_expand.reboot_node.*Main")
        code, report, _ = run.result()

    assert (code, report["rebooted_nodes"], is_cordoned("worker-1")) == (10, ["worker-1"], False)
    assert report["command"].endswith("reboot_node worker-2")
    run_successfully("reboot_node", "worker-2")


@keeps(busy)
def test_failures_before_the_reboot_leave_the_host_running():
    boot_id = read_boot_id("worker-2")

    for sls, exit_code, cause in (
        ("broken", 8, "no such package; exit code 1"),
        ("firewall", 3, "firewalld is enabled"),
    ):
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
    boot_id = read_boot_id("worker-1")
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
    assert not is_cordoned("worker-1")


@keeps(busy)
def test_master_belongs_to_its_interrupted_reboot():
    # It stops before etcd and the minion do, which keep responding.
    after = "After=salt-minion.service containerd.service"
    slow = (after, "ExecStop=/bin/sleep 100", "TimeoutStopSec=200")
    on("cp-1", "systemd-run", *(f"--property={each}" for each in slow), "sleep", "3600")
    boot_ids = {name: read_boot_id(name) for name in MASTERS}
    start_unit("reboots", "exec salt-run metalk8s_expand.reboot_node cp-1")
    state = ("systemctl", "is-system-running")
    until("the shutdown", lambda: "stopping" in on("cp-1", *state, check=False).stdout)
    on("bootstrap", "pkill", "--signal=KILL", "--full", "[m]etalk8s_expand.reboot_node")

    def assert_refused():
        for function, name, exit_code in (
            ("reboot_node", "cp-2", 6),
            ("remove_node", "cp-2", 6),
            ("expand", "cp-1", 5),
        ):
            code, result, _ = runner(function, name, "wait_s=120")
            assert (code, "reboot_node cp-1" in result["error"]["text"]) == (exit_code, True)

    assert_refused()
    until("the boot", lambda: is_up("cp-1") and read_boot_id("cp-1") != boot_ids["cp-1"])
    until("the Node", lambda: is_true(get("node", "cp-1"), "Ready"))
    assert_refused()
    boot_id = read_boot_id("cp-1")
    code, result, _ = runner("health")
    problem = result["error"]["problem_details"][0]
    assert (code, problem["code"]) == (8, "reboot-unfinished")

    on("bootstrap", "sh", "-c", problem["commands"][0])

    assert [read_boot_id(name) for name in MASTERS] == [boot_id, boot_ids["cp-2"]]
    assert not is_cordoned("cp-1")
    run_successfully("health", "probe=True")


@changes(busy)
def test_guide_works_with_the_restricted_role(cluster):
    boot_id = read_boot_id("cp-1")
    follow("restrict-kubeconfig.md")

    with open_guide("reboot.md") as guide:
        guide.follow(until="crictl")
        # A state's result must not depend on the job cache.
        on("bootstrap", "tee", "/etc/salt/master.d/zz.conf", stdin="job_cache: false")

    assert read_boot_id("cp-1") != boot_id
    assert_packages_are_locked("cp-1", cluster)
    assert read_database_log()[-2:] == ["flushed", "started"]


def reboot_by_hand(name):
    """Take the steps of the Kubernetes documentation, between two checks of the cluster."""
    run_successfully("health", name, "probe=True")
    kubectl("drain", name, "--ignore-daemonsets")
    boot_id = read_boot_id(name).strip()
    on(name, "sh", "-c", f"{NOTE_BOOT}; sleep 3")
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
