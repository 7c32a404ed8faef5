"""The life of a cluster whose operator follows the guides, as one snapshot after another.

The code between a page's snippets does what its prose asks for, or what happens to the cluster.
"""

import subprocess
import tempfile
from pathlib import Path

import yaml

from tests.lab import archive, book, drain_workloads, master_faults, monitoring
from tests.lab.book import open_guide
from tests.lab.hosts import (
    ENVIRONMENT,
    LAB,
    get,
    is_true,
    kubectl,
    lab,
    names,
    on,
    run_successfully,
    runner,
    running,
    until,
    wait_for_minions,
)
from tests.lab.imitation import METALK8S_134, Imitation, assert_host_is_reset, members
from tests.lab.snapshots import new_cluster, snapshot

CLUSTER = Imitation("134-guides", 6, METALK8S_134.settings)
JUMP_HOST = "worker-3"


def follow(*pages):
    for page in pages:
        with open_guide(page):
            pass


def trust_host_keys(*selection):
    """Replace the entries of nodes with those that ``host_keys`` prints."""
    hosts = run_successfully("host_keys", *selection)["hosts"]
    for host in hosts.values():
        book.declare(yaml.safe_load(host["line"]))


def declare_spare_worker():
    book.declare({"worker-2": {"profile": "worker", "address": "10.200.0.15"}})
    trust_host_keys("worker-2")


def wait_for_master():
    on("bootstrap", "salt-master-container", "wait")
    wait_for_minions(*names(get("nodes")))
    until("a Ready master", master_faults.is_master_ready)


def assert_works(name):
    node = get("node", name)
    assert is_true(node, "Ready")
    assert not node["spec"].get("unschedulable")


def count_jump_logins():
    return on(JUMP_HOST, "journalctl", "--unit=ssh", "--output=cat").stdout.count("Accepted")


@snapshot(new_cluster)
def installed(cluster):
    with tempfile.TemporaryDirectory() as directory:
        archive.put(archive.built(Path(directory)))
    follow("install.md")
    # Unlike the lab, an operator starts without declared nodes and known host keys.
    book.declare(dict.fromkeys(book.read_declaration()["metalk8s_expand"]["nodes"]))
    on("bootstrap", "rm", "/etc/metalk8s/pki/known_hosts")


@snapshot(installed)
def nodes_added(cluster):
    with open_guide("add-nodes.md") as guide:
        guide.follow(until="metalk8s-expand plan")
        trust_host_keys()

    assert names(get("nodes")) == ["bootstrap", "cp-1", "cp-2", "infra-1", "worker-1"]


@snapshot(nodes_added)
def inspected(cluster):
    follow("health.md", "troubleshoot.md", "automate.md")
    book.declare({"worker-1": None})
    with open_guide("import.md") as guide:
        guide.follow(until="plan")
        printed = on("bootstrap", "metalk8s-expand", "declare", "worker-1").stdout
        book.declare(yaml.safe_load(printed)["metalk8s_expand"]["nodes"])
        trust_host_keys("worker-1")

    assert run_successfully("expand")["unchanged"]


@snapshot(inspected)
def restricted(cluster):
    follow("restrict-kubeconfig.md")

    kubeconfig = run_successfully("status")["configuration"]["kubeconfig"]["path"]
    assert kubeconfig == "/etc/salt/metalk8s-expand.kubeconfig"
    run_successfully("health", "worker-1", "probe=True")
    on("bootstrap", "rm", "/etc/salt/master.d/kubeconfig.conf")


@snapshot(restricted)
def prepared_through_jump_host(cluster):
    with open_guide("jump-host.md") as guide:
        guide.follow(until="check_ssh")
        wait_for_master()
    logins = count_jump_logins()
    declare_spare_worker()

    follow("prepare.md")

    assert count_jump_logins() > logins
    assert "worker-2" not in names(get("nodes"))
    on("bootstrap", "rm", "/etc/salt/master.d/jump.conf")


@snapshot(prepared_through_jump_host)
def plan_approved(cluster):
    follow("approve.md")

    assert_works("worker-2")


def block_drain():
    """Put the only Pod of a Deployment on worker-2, under a budget that needs it."""
    web = drain_workloads.workload("web", nodeSelector={"node-role.kubernetes.io/node": ""})
    objects = [web, drain_workloads.budget("web", "web", 1)]
    kubectl("create", "namespace", "shop")
    kubectl("cordon", "worker-1")
    kubectl("--namespace=shop", "apply", "--filename=-", stdin=yaml.safe_dump_all(objects))
    kubectl("--namespace=shop", "rollout", "status", "deployment/web", "--timeout=2m")
    kubectl("uncordon", "worker-1")


@snapshot(plan_approved)
def drain_unblocked(cluster):
    block_drain()
    assert runner("remove_node", "worker-2", "drain_timeout_s=5")[0] == 7

    with open_guide("unblock-drain.md") as guide:
        guide.follow(until="patch poddisruptionbudget")
        assert run_successfully("remove_node", "worker-2", "dry_run=True")["blocked_pods"] == []
        # The other remedy has to work on its own too.
        kubectl("uncordon", "worker-2")
        kubectl("delete", "namespace", "shop")
        block_drain()

    assert_host_is_reset("worker-2")
    kubectl("--namespace=shop", "rollout", "status", "deployment/web", "--timeout=1m")
    kubectl("delete", "namespace", "shop")


def kill_expansion(name):
    """Kill the run that adds a node, once it is deploying it."""
    command = [LAB, "exec", "bootstrap", "--", "metalk8s-expand", "expand", name]
    with subprocess.Popen(command, env=ENVIRONMENT, stderr=subprocess.PIPE, text=True) as run:
        assert any("deploy:" in line for line in run.stderr)
        on(
            "bootstrap",
            "pkill",
            "-KILL",
            "--oldest",
            "--full",
            "salt-run.*metalk8s_expand.expan[d]",
        )
    assert run.returncode


@snapshot(drain_unblocked)
def run_resumed(cluster):
    kill_expansion("worker-2")

    follow("recover.md")

    assert_works("worker-2")
    assert running() is None


@snapshot(run_resumed)
def role_added(cluster):
    follow("change-roles.md")

    assert "node-role.kubernetes.io/infra" in get("node", "worker-2")["metadata"]["labels"]


@snapshot(role_added)
def infra_node_removed(cluster):
    monitoring.start_prometheus("infra-1")
    with open_guide("move-volume.md") as guide:
        guide.follow(until="get pv ")
        monitoring.reconcile_volumes()
    monitoring.reconcile_volumes()
    assert monitoring.locate_prometheus() == "worker-2"

    follow("remove.md")

    book.declare({"infra-1": None})
    assert_host_is_reset("infra-1")


@snapshot(infra_node_removed)
def worker_replaced(cluster):
    with open_guide("replace.md") as guide:
        guide.follow(until="dry_run")
        trust_host_keys("worker-3")
    book.declare({"worker-1": None})

    assert_works("worker-3")
    assert_host_is_reset("worker-1")


@snapshot(worker_replaced)
def reactor_used(cluster):
    with open_guide("reactor.md") as guide:
        guide.follow(until="event.send")
        wait_for_master()
    until("the request", lambda: run_successfully("status")["queue"])
    until("the end of the request", lambda: not run_successfully("status")["queue"])
    archive.install("--no-reactor")


def reinstall(name):
    lab("reset", name)
    on(name, "sh", "-ec", "rm /etc/ssh/ssh_host_*; ssh-keygen -A; systemctl restart ssh")


@snapshot(reactor_used)
def dead_master_replaced(cluster):
    [old_member] = [member["ID"] for member in members() if member["name"] == "cp-1"]
    book.declare({"cp-1": None})
    reinstall("cp-1")

    with open_guide("replace-dead.md") as guide:
        guide.follow(until="dry_run")
        trust_host_keys("cp-1")

    assert_works("cp-1")
    assert len(members()) == 3
    assert old_member not in [member["ID"] for member in members()]
