"""Test the reset script with real processes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import Any

import pytest

from metalk8s_expand.platform.remote import reset_host
from metalk8s_expand.platform.remote.reset.host import ENVIRONMENT
from metalk8s_expand.platform.ssh.client import PYTHON_OPTIONS, build_source, parse_response
from tests.old_python import list_interpreters
from tests.timing import GENEROUS_S
from tests.unit.metalk8s_expand.platform.remote import test_reset_host as unit_tests
from tests.unit.metalk8s_expand.platform.remote.test_reset_host import KEPT, ROCKY, HostFiles

# Fixtures shared with the unit tests.
blank = unit_tests.blank
node = unit_tests.node


SOURCE = build_source(reset_host, None)


def test_addresses_of_podman_stay(node: HostFiles) -> None:
    """Podman and the cluster use the same directories of the CNI plugins."""
    podman = {"/var/lib/cni/networks/podman/10.88.0.7": "e2", "/var/lib/cni/results/podman-e2-eth0": ""}  # fmt: skip
    ours = {
        "/var/lib/cni/networks/cbr0/10.233.3.5": "e1",
        "/var/lib/cni/results/cbr0-e1-eth0": "",
        "/var/lib/cni/results/cni-loopback-e1-lo": "",
        "/var/lib/cni/flannel/e1": "",
    }
    node.write({**podman, **ours})
    by_command_line(node)
    assert node.files() - KEPT == set(podman)
    assert node.run_script(mode="look")["traces"] == []


def by_command_line(blank: HostFiles, programs: str = "/nowhere") -> dict[str, Any]:
    """Reset the directory with the script as SSH sends it. It finds no program of this machine."""
    request = json.dumps({"mode": "reset", "node": "w-1", "root": str(blank.root)})
    process = subprocess.run(
        [sys.executable, *PYTHON_OPTIONS, request],
        input=SOURCE.replace(ENVIRONMENT["PATH"], programs),
        capture_output=True, text=True, timeout=GENEROUS_S, check=True,
    )  # fmt: skip
    result: dict[str, Any] = parse_response(process.stdout, reset_host.MARK)
    return result


@pytest.mark.parametrize("disk", ["/var/lib/etcd", "/data"])
def test_blank_host_keeps_its_new_disk(blank: HostFiles, disk: str) -> None:
    blank.at("/var/lib").mkdir(parents=True)
    blank.at(f"{disk}/lost+found").mkdir(parents=True)
    if disk == "/data":
        blank.at("/var/lib/etcd").symlink_to(blank.at(disk))
    blank.write({"/etc/fstab": "/dev/vdb /var/lib/etcd ext4\n"})
    blank.mount(disk)
    assert by_command_line(blank) == {
        "changes": [],
        "left": [],
        "commands": [],
        "failed": [],
        "refused": "",
    }
    blank.write({f"{disk}/member": "data"})
    response = by_command_line(blank)
    assert (response["changes"], bool(response["refused"])) == ([], True)
    assert blank.at("/var/lib/etcd/member").exists()


def test_volume_below_a_link_that_stays_mounted_is_a_failure(node: HostFiles) -> None:
    node.at("/var/lib/kubelet").rename(node.at("/data"))
    node.at("/var/lib/kubelet").symlink_to(node.at("/data"))
    node.mount("/data/pods/uid/volumes")
    for _ in range(2):
        response = by_command_line(node)
        assert "/data/pods/uid/volumes is still mounted" in response["failed"][0]
        assert node.at("/data/pods/uid/volumes/x").exists()


def test_failed_units_of_others_stay_failed(node: HostFiles) -> None:
    node.write({"/programs/systemctl": '#!/bin/sh\necho "$*" >>"$0.given"\n'})
    node.at("/programs/systemctl").chmod(0o755)
    by_command_line(node, str(node.at("/programs")))
    assert "reset-failed kubelet.service" in node.at("/programs/systemctl.given").read_text()


RULES = """*filter
:FORWARD ACCEPT [1:2]
:KUBE-FORWARD - [0:0]
:cali-FORWARD - [0:0]
-A FORWARD -m comment --comment "cali:wUHhoiAYhphO9Mso" -j cali-FORWARD
-A FORWARD -s 192.0.2.0/24 -j DROP
-A FORWARD -m comment --comment "cali:S93hcgKJrXEqnTfs" -j ACCEPT
-A KUBE-FORWARD -m conntrack --ctstate INVALID -j DROP
COMMIT
*nat
:CNI-HOSTPORT-DNAT - [0:0]
:CNI-DN-4f21 - [0:0]
:CNI-DN-9b7e - [0:0]
-A CNI-HOSTPORT-DNAT -p tcp -m comment --comment "dnat name: \\"k8s-pod-network\\" id: \\"e1\\"" -j CNI-DN-4f21
-A CNI-HOSTPORT-DNAT -p tcp -m comment --comment "dnat name: \\"podman\\" id: \\"e2\\"" -j CNI-DN-9b7e
-A CNI-DN-4f21 -p tcp --dport 80 -j DNAT --to-destination 10.233.1.7:80
-A CNI-DN-9b7e -p tcp --dport 8088 -j DNAT --to-destination 10.88.0.7:80
COMMIT
"""
DELETIONS = """--noflush
*filter
-D FORWARD -m comment --comment "cali:wUHhoiAYhphO9Mso" -j cali-FORWARD
-D FORWARD -m comment --comment "cali:S93hcgKJrXEqnTfs" -j ACCEPT
-F KUBE-FORWARD
-F cali-FORWARD
-X KUBE-FORWARD
-X cali-FORWARD
COMMIT
*nat
-D CNI-HOSTPORT-DNAT -p tcp -m comment --comment "dnat name: \\"k8s-pod-network\\" id: \\"e1\\"" -j CNI-DN-4f21
-F CNI-DN-4f21
-X CNI-DN-4f21
COMMIT
"""


class TestNodeOfMetalk8s:
    @pytest.fixture
    def rocky(self, blank: HostFiles) -> HostFiles:
        blank.write(ROCKY)
        return blank

    def test_rules_of_the_cluster_are_removed_one_by_one(self, rocky: HostFiles) -> None:
        """The programs warn on stderr, in the middle of a line of the rules."""
        programs = rocky.root / "programs"
        programs.mkdir()
        rules = programs / "rules"
        save = f'head -c 99 {rules}; echo "# Warning: legacy tables" >&2; tail -c +100 {rules}'
        rules.write_text(RULES)
        for name, script in (
            ("iptables-save", save),
            ("iptables-restore", 'echo "$*" >"$0.given"; cat >>"$0.given"'),
        ):
            (programs / name).write_text(f"#!/bin/sh\nPATH=/usr/bin:/bin\n{script}\n")
            (programs / name).chmod(0o755)
        request = json.dumps({"mode": "reset", "node": "w-1", "root": str(rocky.root)})
        process = subprocess.run(
            [sys.executable, *PYTHON_OPTIONS, request],
            input=SOURCE.replace(ENVIRONMENT["PATH"], str(programs)),
            capture_output=True, text=True, timeout=GENEROUS_S, check=False,
        )  # fmt: skip
        response = parse_response(process.stdout, reset_host.MARK)
        assert response["failed"] == []
        assert "removed 8 rules of iptables" in response["changes"]
        assert (programs / "iptables-restore.given").read_text() == DELETIONS


@pytest.mark.parametrize("python", list_interpreters())
def test_script_runs_as_sent_over_ssh(python: str, node: HostFiles) -> None:
    request = {"mode": "look", "node": "w-1", "root": str(node.root)}
    command = [python, *PYTHON_OPTIONS, json.dumps(request)]
    process = subprocess.run(
        command, input=SOURCE, capture_output=True, text=True, timeout=GENEROUS_S, check=False
    )
    assert (process.returncode, process.stderr) == (0, "")
    assert parse_response("noise\n" + process.stdout, reset_host.MARK)["names"] == ["w-1"]
    assert parse_response("noise", reset_host.MARK) is None
    assert parse_response(reset_host.MARK + "no JSON", reset_host.MARK) is None


def test_real_mounts_are_never_entered(node: HostFiles) -> None:
    """Covers another device and the same one, directory and file mounts, and a listed path."""
    node.write({"/disk/data": "kept", "/disk/file": "kept", "/disk/etcd/member": "taken"})
    for path in ("/etc/kubernetes/bound", "/var/lib/cni/flannel/tmpfs", "/run/flannel"):
        node.at(path).mkdir(parents=True)
    node.write({"/etc/salt/pki/minion/file": ""})
    info = node.at("/proc/self/mountinfo")
    info.unlink()
    info.symlink_to("/proc/self/mountinfo")
    mounts = [
        f"mount --bind {node.at('/disk')} {node.at('/etc/kubernetes/bound')}",
        f"mount -t tmpfs none {node.at('/var/lib/cni/flannel/tmpfs')}",
        f"touch {node.at('/var/lib/cni/flannel/tmpfs/kept')}",
        f"mount --bind {node.at('/disk/file')} {node.at('/etc/salt/pki/minion/file')}",
        f"mount --bind {node.at('/disk/etcd')} {node.at('/var/lib/etcd')}",
    ]
    request = json.dumps({"mode": "reset", "node": "w-1", "root": str(node.root), "grace": 0})
    script = "\n".join(["set -e", *mounts, 'exec "$0" -BIS - "$1"'])
    if subprocess.run(["unshare", "--mount", "true"], check=False, capture_output=True).returncode:
        pytest.skip("mounts need root")
    empty = {"PATH": "/usr/bin:/bin"}
    process = subprocess.run(
        ["unshare", "--mount", "sh", "-c", script.replace("exec ", "PATH=/nowhere exec "), sys.executable, request],
        input=SOURCE.replace(ENVIRONMENT["PATH"], "/nowhere"),
        capture_output=True, text=True, timeout=GENEROUS_S, check=False, env=empty,
    )  # fmt: skip
    result = parse_response(process.stdout, reset_host.MARK)
    assert result is not None, process.stderr
    assert result["refused"] == ""
    assert sorted(item.rpartition(str(node.root))[2] for item in result["left"]) == [
        "/etc/kubernetes/bound is a mount point",
        "/etc/salt/pki/minion/file is a mount point",
        "/var/lib/cni/flannel/tmpfs is a mount point",
    ]
    assert node.files() - KEPT == {
        "/disk/data",
        "/disk/file",
        "/etc/salt/pki/minion/file",
        "/var/lib/etcd/member/wal/0.wal",
    }


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can set the flag")
@pytest.mark.parametrize(
    "path",
    ["/var/lib/etcd/member", "/var/lib/etcd/member/wal/0.wal", "/etc/kubernetes/manifests"],
)
def test_failed_file_operation_shows_mount_and_flags(node: HostFiles, path: str) -> None:
    node.mount("/")
    subprocess.run(["chattr", "+i", node.at(path)], check=True)
    try:
        failure = by_command_line(node)["failed"][0]
    finally:
        subprocess.run(["chattr", "-i", node.at(path)], check=True)

    assert f"{path} is immutable" in failure
    assert "ext4, rw,noatime" in failure
    assert by_command_line(node)["failed"] == []


def test_linked_data_leaves_a_blank_host(blank: HostFiles) -> None:
    blank.write(ROCKY)
    blank.at("/var/lib/kubelet").rename(blank.at("/data"))
    blank.at("/var/lib/kubelet").symlink_to(blank.at("/data"))
    blank.at("/etcd").mkdir()
    blank.at("/var/lib/etcd").symlink_to(blank.at("/etcd"))

    assert by_command_line(blank)["left"] == []

    assert {"/var/lib/kubelet", "/var/lib/etcd"} <= blank.files()
    after = blank.run_script(mode="look")
    assert (after["names"], after["traces"]) == ([], [])
