"""A lab whose master serves the imitation of MetalK8s 133 or 134."""

from __future__ import annotations

import json
import re
import tempfile
from pathlib import Path

import pytest

from bundle import build_3002
from tests.lab import archive, disruption, master_faults, proxies
from tests.lab.clusters import Cluster
from tests.lab.hosts import (
    ETCDCTL,
    get,
    inside,
    is_true,
    names,
    on,
    run_successfully,
    runner,
    until,
)
from tests.lab.snapshots import new_cluster, snapshot

IN_PROGRESS = "metalk8s.scality.com/version-in-progress"
APPLIED = "metalk8s.scality.com/version-applied"
INGRESS = ("service", "ingress-nginx-control-plane-controller", "--namespace=metalk8s-ingress")
MANIFESTS = "/etc/kubernetes/manifests"
BACKUPS = "/var/lib/metalk8s/backups"
# A reset leaves none of these paths. The links would start containerd at the next boot.
WIPED = (
    BACKUPS,
    "/var/lib/image-cache",
    "/etc/containerd/certs.d",
    "/etc/systemd/system/*.wants/containerd*",
    "/var/tmp/.*_salt",
    "/opt/metalk8s*",
    "/etc/yum.repos.d/metalk8s*",
    f"{MANIFESTS}/*",
)


class Imitation(Cluster):
    """A cluster that imitates a MetalK8s release. It starts without the extension."""

    @property
    def major(self):
        return self.settings["LAB_TREE"]

    @property
    def version(self):
        return f"{self.major}.0.0"

    @property
    def saltenv(self):
        return f"metalk8s-{self.version}"

    @property
    def is_134(self):
        """Whether it has Salt 3006 and the image cache."""
        return self.major == "134"

    def create(self):
        super().create()
        if self.is_134:
            archive.put_installation_aside()
            # The synced library stays until the installer replaces it: the imitation imports it.
            runners = "/var/cache/salt/master/extmods/runners"
            on("bootstrap", "find", runners, "-name", "metalk8s_expand.*", "-delete")

    def install_archive(self):
        """Build the archive from this working tree and install it. Return the installer's output."""
        build = archive.built if self.is_134 else build_3002.build
        with tempfile.TemporaryDirectory() as directory:
            archive.put(build(Path(directory)))
        output = archive.install()
        assert master_faults.is_master_ready()
        return output


METALK8S_133 = Imitation(
    "133", 5, {"LAB_TREE": "133", "LAB_INSTALL": "synced", "SALT_VERSION": "3002.9"}
)
METALK8S_134 = Imitation("134", 5, {"LAB_TREE": "134", "LAB_INSTALL": "synced"})
# Only `make test-full` repeats a test on 133. Use this for a test that depends on Salt 3002 or on
# the states of 133, unless test_metalk8s_133.py covers the same behavior.
BOTH_VERSIONS = (METALK8S_134, pytest.param(METALK8S_133, marks=pytest.mark.full))


@snapshot(new_cluster)
def installed(cluster):
    """The master has the extension. The lab of a standalone cluster has it from the start."""
    if isinstance(cluster, Imitation):
        cluster.install_archive()


@snapshot(installed)
def infra_added(cluster):
    run_successfully("expand", "infra-1")


def wait_for_pod_network_check(nodes):
    """Wait until node-problem-detector has checked the Pod network, so that a canary is planned."""
    until("the check of the Pod network", lambda: runner("plan", nodes)[1]["canary"])


def list_orchestration_pids(imitation):
    """Return the processes of the orchestrations that a runner or salt-api has started."""
    if imitation.is_134:
        pgrep = ("pgrep", "--full", "[f]un=state.orchestrate")
        return on("bootstrap", *pgrep, check=False).stdout.split()
    # Salt 3002 sets no process titles. A job forks twice, so its session has no leader.
    output = on("bootstrap", "ps", "-e", "--format=pid=,sid=,args=").stdout
    processes = [line.split(maxsplit=2) for line in output.splitlines()]
    # The session is 0 if its leader is outside the host.
    leaders = {"0", *(pid for pid, _, _ in processes)}
    return [
        pid
        for pid, session, command in processes
        if session not in leaders and re.search("/opt/salt/bin/salt-(run|master)", command)
    ]


def signal_orchestrations(imitation, signal_name):
    pids = list_orchestration_pids(imitation)
    on("bootstrap", "kill", "-s", signal_name, *pids, check=False)


def members():
    """Return the members of etcd."""
    output = on("bootstrap", *ETCDCTL.split(), "member", "list", "--write-out=json").stdout
    return json.loads(output)["members"]


def read_ingress_addresses() -> list[str]:
    return list(get(*INGRESS)["spec"]["externalIPs"])


def assert_host_is_reset(name: str) -> None:
    """Check that a host has the directories of its packages, and nothing else of MetalK8s."""
    script = f"""
        test -d {MANIFESTS} || echo {MANIFESTS} is missing
        ls -d {" ".join(WIPED)} 2>/dev/null
        systemctl is-active containerd.service containerd-image-preload.timer | grep -x active
        grep -s -e ^os -e ^metalk8s /etc/salt/grains
        dnf --quiet versionlock list
    """
    assert on(name, "sh", "-c", script).stdout == ""


def assert_host_is_hardened(name: str) -> None:
    script = """
        for path in /tmp /var/tmp /dev/shm; do
            findmnt --output=OPTIONS $path | tail -1 | grep -o noexec
        done
        sudo sh -c umask
    """
    assert on(name, "sh", "-c", script).stdout.split() == ["noexec"] * 3 + ["0077"]


def assert_packages_are_locked(name: str, imitation) -> None:
    """Check that a host has the packages of this MetalK8s. Their release is its major version."""
    query = ("rpm", "--query", "--queryformat=%{NAME}-0:%{VERSION}-%{RELEASE}.* ")
    packages = on(name, *query, "containerd.io", "kubelet", "salt-minion").stdout.split()
    assert all(package.endswith(f"-{imitation.major}.*") for package in packages), packages
    assert set(packages) <= set(on(name, "dnf", "versionlock", "list").stdout.split())


def list_proxied_servers(node: str) -> list[str]:
    """Return the addresses of the API servers that the container of a node's API proxy sees."""
    text = on(node, "sh", "-c", proxies.PRINT_MOUNTED_CONFIG).stdout
    return sorted(re.findall(r"server (\S+):6443", text))


def read_proxy_pid(node: str) -> int:
    return int(on(node, "sh", "-c", proxies.PRINT_NGINX_PID).stdout)


def wait_for_used_servers(node: str, addresses: list[str]) -> None:
    """Wait until a node's API proxy connects to exactly these API servers."""
    command = ("bash", "-c", proxies.PRINT_USED_SERVERS)
    until(f"{node} to use {addresses}", lambda: on(node, *command).stdout.split() == addresses, 60)


def passes_upgrade_check(imitation) -> bool:
    """Return whether MetalK8s would start an upgrade."""
    command = ("metalk8s_checks.upgrade", imitation.version, imitation.saltenv)
    return on("bootstrap", "salt-run", *command, check=False).stdout.strip() == "True"


def run_upgrade_jobs() -> None:
    """Send every accepted minion the jobs that ``upgrade.sh`` of 134 sends to the new master.

    Like that script, fail if a minion is silent. The last job deletes the grains without which Salt
    3002 has no package module on Rocky Linux.
    """
    ping = ("salt", "*", "test.ping")
    until("all minions to respond", lambda: not on("bootstrap", *ping, check=False).returncode)
    for function in ("mine.flush", "mine.update"):
        on("bootstrap", "salt", "*", function)
    orchestration = ("metalk8s.orchestrate.upgrade.post", f"saltenv={METALK8S_134.saltenv}")
    on("bootstrap", "salt-run", "state.orchestrate", *orchestration)


def renew_kubeconfig(master: str) -> None:
    """Write ``super-admin.conf`` and renew it, which leaves both its keys in the minion's log."""
    for _ in range(2):
        on("bootstrap", "salt", master, "state.sls", "metalk8s.kubernetes.apiserver.kubeconfig")


def list_dns_nodes():
    pods = get("pods", "--namespace=kube-system", "--selector=k8s-app=kube-dns")["items"]
    staying = [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]
    return sorted(pod["spec"]["nodeName"] for pod in staying if is_true(pod, "Ready"))


def count_dns_rollouts():
    return get("deployment", "coredns", "--namespace=kube-system")["metadata"]["generation"]


def expand_and_check_adjustments(imitation, workers):
    """Add cp-1 and ``workers`` to a new cluster; return the report.

    The evidence for each adjustment comes from Salt, etcd and Kubernetes, not from the report.
    """
    added = ["cp-1", *workers]
    wait_for_pod_network_check(",".join(added))
    rollouts = count_dns_rollouts()

    with disruption.observe(["bootstrap", *added]) as observed:
        report = run_successfully("expand", f"nodes={','.join(added)}", "probe=True", launcher=True)

    disruption.assert_unnoticed(observed)
    assert report["untested"] == []
    codes = [note["code"] for note in report["note_details"]]
    assert "api-proxies-updated" in codes, report["notes"]
    wait_for_used_servers("bootstrap", ["10.200.0.10", "10.200.0.11"])

    jobs = json.loads(inside("salt-run", "--out=json", "jobs.list_jobs").stdout)
    functions = [job["Function"] for job in jobs.values()]
    assert "state.highstate" in functions
    assert "ps.pkill" not in functions
    assert count_dns_rollouts() == rollouts
    if "infra-1" in added:
        assert list_dns_nodes() == ["bootstrap", "infra-1"]

    metrics = on("bootstrap", "curl", "--fail", "--silent", "http://127.0.0.1:2381/metrics").stdout
    assert "etcd_server_learner_promote_successes 1" in metrics.splitlines()
    is_learner = {member["name"]: member.get("isLearner", False) for member in members()}
    assert is_learner == {"bootstrap": False, "cp-1": False}

    nodes = get("nodes")["items"]
    assert names(nodes) == ["bootstrap", *added]
    assert all(is_true(node, "Ready") for node in nodes)
    assert not any(node["spec"].get("unschedulable") for node in nodes)
    for node in nodes[1:]:
        annotations = node["metadata"]["annotations"]
        assert annotations[APPLIED] == imitation.version
        assert IN_PROGRESS not in annotations
    return report
