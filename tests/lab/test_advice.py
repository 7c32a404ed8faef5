"""Break a host, do literally what the product advises, and check that the problem is gone.

The hosts share the machine's kernel, so no test follows advice that changes the clock, a kernel
limit or active swap.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.advice import extract_command
from tests.lab import faults
from tests.lab.clusters import Cluster, runs_on
from tests.lab.hosts import get, lab, on, runner
from tests.lab.snapshots import changes, keeps, new_cluster, snapshot

pytestmark = [pytest.mark.full, runs_on(Cluster("one-host", blank_hosts=1)), changes(new_cluster)]

HOST = "cp-1"
BOOTSTRAP = "10.200.0.10"
# The hosts share a disk that is too slow for etcd.
THRESHOLDS = {"fsync_warning_ms": 500, "fsync_error_ms": 1000, "probe_timeout_s": 60}
# Without these checks, a fault reaches the deployment, as if it had appeared after the preflight.
SKIPPED = ["disk", "filesystem", "fsync", "artifacts", "api", "salt-master", "firewall", "mtu"]
INSTALL_DOCKER = """
mkdir -p /run/deb/DEBIAN
printf 'Package: docker.io\\nVersion: 1\\nArchitecture: all\\nMaintainer: lab\\nDescription: empty\\n' > /run/deb/DEBIAN/control
dpkg-deb --build /run/deb /run/docker.deb
dpkg --install /run/docker.deb
"""
INSTALL_FIREWALLD = f"""
printf '{faults.SLEEPING_UNIT}' > /etc/systemd/system/firewalld.service
systemctl enable --now firewalld
"""
LEAVE_FILES = """
mkdir -p /etc/kubernetes/manifests /var/lib/etcd/member /etc/salt/pki/minion
touch /etc/kubernetes/manifests/etcd.yaml /var/lib/etcd/member/db /etc/salt/pki/minion/minion.pem
"""
# The commands that cause each finding, by its code.
FAULT_BY_CODE = {
    "hostname-mismatch": "hostnamectl set-hostname template",
    "swap-at-boot": "echo '/dev/vdb none swap sw 0 0' >> /etc/fstab",
    "sysctls-overridden": "echo 'net.ipv4.ip_forward = 0' | tee /etc/sysctl.d/99-a.conf /usr/lib/sysctl.d/99-b.conf",
    "filesystem-read-only": "mount -t tmpfs -o ro,size=1g fault /opt",
    "packages-conflict": INSTALL_DOCKER,
    "services": INSTALL_FIREWALLD,
    "route": "ip route delete default",
    "leftovers-files": LEAVE_FILES,
    "minion-options": "mkdir -p /etc/salt/minion.d && echo 'id: template' > '/etc/salt/minion.d/vm copy.conf'",
}


@pytest.fixture(autouse=True)
def _thresholds() -> Iterator[None]:
    with faults.declared({"preflight": {"thresholds": THRESHOLDS}})():
        yield


def follow(advice: str) -> str:
    """Run the advised command on the host, confirm its questions, and return its output."""
    return on(HOST, "bash", "-c", extract_command(advice), stdin="y\n").stdout


def find_remedies() -> dict[str, str]:
    """Run the preflight, and return the remedy of each error and warning by its code."""
    _, result, _ = runner("preflight", f"nodes={HOST}")
    assert not result["unreachable"]
    findings = [finding for finding in result["findings"] if finding["severity"] != "unknown"]
    return {finding["code"]: finding["remedy"] for finding in findings}


def reboot() -> None:
    lab("stop", HOST)
    lab("start", HOST)


@keeps(new_cluster)
def test_remedies_fix_the_host_and_survive_a_reboot() -> None:
    # The lab's kubelets accept swap.
    rejects_swap = faults.changed_file(
        "bootstrap", "/etc/metalk8s/cluster.json", lambda text: text.replace("failSwapOn", "other")
    )
    try:
        with rejects_swap():
            for command in FAULT_BY_CODE.values():
                on(HOST, "sh", "-ec", command)
            remedies = find_remedies()
            assert set(remedies) == set(FAULT_BY_CODE)
            for remedy in remedies.values():
                follow(remedy)
            assert find_remedies() == {}
            reboot()
            assert find_remedies() == {}
    finally:
        lab("reset", HOST)


def test_clone_gets_a_new_machine_id_despite_the_copy_of_dbus() -> None:
    cloned = on("bootstrap", "cat", "/etc/machine-id").stdout
    on(HOST, "mkdir", "-p", "/var/lib/dbus")
    on(HOST, "rm", "-f", "/var/lib/dbus/machine-id")
    on(HOST, "tee", "/etc/machine-id", "/var/lib/dbus/machine-id", stdin=cloned)

    follow(find_remedies()["machine-id-duplicate"])
    new = on(HOST, "cat", "/etc/machine-id").stdout
    reboot()

    assert on(HOST, "cat", "/etc/machine-id").stdout == new != cloned
    assert find_remedies() == {}


@keeps(new_cluster)
def test_commands_show_the_listener_and_the_rule_that_are_in_the_way() -> None:
    rule = "tcp dport 10250 drop"
    with faults.all_of(faults.listening(HOST, 6443, 10250), faults.firewall(HOST, "input", rule))():
        remedies = find_remedies()
        assert follow(remedies["ports"]).count('"python3"') == 2
        assert rule in follow(remedies["firewall"])


def fail_to_expand() -> dict[str, Any]:
    """Run an expansion that fails during the deployment, and return the node's error."""
    with faults.declared({"nodes": {HOST: {"preflight": {"skip": SKIPPED}}}})():
        code, result, _ = runner("expand", HOST)
    assert code
    [node] = result["nodes"]
    error: dict[str, Any] = node["error"]
    print(error["text"])
    assert error["text"].count("do next") == 1
    assert len(error["problems"][0]) < 600
    return error


@pytest.mark.parametrize(
    ("path", "options", "problem"),
    [
        ("/opt", "size=8m", "is full"),
        ("/opt", "size=1g,nr_inodes=100", "has no free inodes"),
        ("/var/cache", "size=8m", "is full"),
    ],
)
def test_full_file_system_is_named(path: str, options: str, problem: str) -> None:
    with faults.mounted(HOST, path, options)():
        error = fail_to_expand()
        assert f"the file system {path} {problem}" in error["problems"][0]
        assert path in follow(error["hint"])


def test_read_only_file_system_is_remounted() -> None:
    with faults.mounted(HOST, "/opt", "ro,size=1g")():
        error = fail_to_expand()
        assert "the file system /opt is read-only" in error["problems"][0]
        follow(error["hint"])
        on(HOST, "touch", "/opt/writable")


def reject(port: int) -> faults.Make:
    rule = f"ip daddr {BOOTSTRAP} tcp dport {port} reject with tcp reset"
    return faults.firewall(HOST, "output", rule)


def test_blocked_download_comes_with_a_command_that_tests_it() -> None:
    with reject(8080)():
        error = fail_to_expand()
    assert "cannot be fetched" in error["problems"][0]
    assert "200 OK" in follow(error["hint"])


def test_full_disk_during_the_image_import_is_named() -> None:
    mounted = faults.shell(
        HOST,
        "mount -t tmpfs -o size=16m fault /var/lib/containerd",
        "systemctl stop containerd; umount /var/lib/containerd",
    )
    with mounted():
        error = fail_to_expand()
    assert "the file system /var/lib/containerd is full" in error["problems"][0]
    assert "free space in /var/lib/containerd on " in error["hint"]


@snapshot(new_cluster)
def failed_deployment(cluster):
    """The host has a kubelet, but has not joined."""
    with reject(6443)():
        fail_to_expand()


@changes(new_cluster, into=failed_deployment)
def test_kubelet_that_cannot_reach_the_api_is_not_blamed() -> None:
    with reject(6443)():
        error = fail_to_expand()
        assert error["hint"].startswith(f"allow TCP 6443 from {HOST} to the API servers")
        assert BOOTSTRAP in follow(error["hint"]) or "haproxy" in follow(error["hint"])
    # The kubelet can reach the API now, and would register a deleted Node without a cordon.
    assert get("node", HOST)["spec"]["unschedulable"]


@keeps(failed_deployment)
def test_kubelet_that_does_not_start_is_explained_by_its_journal() -> None:
    override = "[Service]\nExecStart=\nExecStart=/bin/sh -c 'echo broken on purpose; exit 1'\n"
    reloaded = faults.shell(HOST, ":", "systemctl daemon-reload; systemctl reset-failed")
    with faults.all_of(
        reloaded,
        faults.new_file(HOST, "/etc/systemd/system/kubelet.service.d/fault.conf", override),
        faults.shell(HOST, "systemctl daemon-reload; systemctl stop kubelet", ":"),
    )():
        error = fail_to_expand()
        assert "broken on purpose" in follow(error["hint"])


@changes(failed_deployment)
def test_node_joins_once_the_faults_are_gone() -> None:
    code, result, _ = runner("expand", HOST)
    assert code == 0, result
