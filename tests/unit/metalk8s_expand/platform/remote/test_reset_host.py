"""Test what the reset script wipes, keeps and rejects, in a directory that stands in for /."""

from __future__ import annotations

import fcntl
import os
import threading
from pathlib import Path
from typing import Any

import hypothesis
import mock
import pytest
from hypothesis import strategies as st

from metalk8s_expand.platform.remote import reset_host
from metalk8s_expand.platform.remote.reset import wipe
from metalk8s_expand.platform.remote.reset.files import find_cluster_paths
from metalk8s_expand.platform.remote.reset.host import Host
from metalk8s_expand.platform.remote.reset.network import build_iptables_deletions
from metalk8s_expand.platform.remote.reset.paths import (
    BACKUPS,
    DATA_DIRECTORIES,
    GRAINS_CACHE,
    IDENTITY_FILES,
    KUBELET_FLAGS,
    MANIFESTS,
    MASTER_KEY,
    METALK8S_MINION_CONFIG,
    PATHS,
    THIN_DIRECTORY,
)
from metalk8s_expand.platform.remote.reset.validation import EPOCH_FILE
from metalk8s_expand.platform.remote.reset.wipe import is_cluster_process
from tests.timing import GENEROUS_S

MOUNT = "36 35 98:0 / {} rw,noatime - ext4 /dev/x rw\n"
UNIT = "[Service]\nExecStart=/usr/local/bin/kubelet --hostname-override=w-1 --node-ip=192.0.2.3\n"
NODE: dict[str, str] = {
    "/etc/kubernetes/manifests/etcd.yaml": "a Pod",
    "/etc/kubernetes/manifests/kube-apiserver.yaml": "a Pod",
    "/etc/kubernetes/pki/kubelet-client.key": "secret",
    "/etc/systemd/system/kubelet.service": UNIT,
    "/etc/salt/minion": "id: w-1\nmaster: 192.0.2.1\n",
    "/etc/salt/pki/minion/minion.pem": "secret",
    "/etc/salt/pki/minion/minion_master.pub": "the master's\n",
    "/etc/metalk8s/apiserver-proxy.cfg": "listen",
    "/var/lib/etcd/member/wal/0.wal": "data",
    "/var/lib/kubelet/pods/uid/volumes/x": "data",
    "/var/cache/metalk8s/node.tar.unpacked": "kept",
    "/var/log/pods/x.log": "kept",
    "/etc/salt/other": "kept",
}


class FakeHost(Host):  # type: ignore[misc]
    """A host with fake programs that return given outputs and record their calls."""

    def __init__(self, request: dict[str, Any], outputs: dict[str, tuple[int, str]]) -> None:
        super().__init__(request)
        self.outputs = outputs
        self.commands: list[str] = []
        self.inputs: dict[str, str] = {}

    def run(self, *arguments: str, stdin: str = "", timeout_s: float = 0) -> tuple[int, str]:
        line = " ".join(arguments)
        if stdin:
            self.inputs[line] = stdin
        self.commands.append(line)
        return next(
            (response for start, response in self.outputs.items() if line.startswith(start)),
            (127, "does not exist"),
        )


class HostFiles:
    """A host's files below a directory."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.write({"/run/x": "", "/proc/self/mountinfo": "", "/etc/hostname": "w-1"})

    def write(self, files: dict[str, str]) -> None:
        for path, text in files.items():
            target = self.at(path)
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(text)

    def at(self, path: str) -> Path:
        return self.root / path.lstrip("/")

    def mount(self, *points: str) -> None:
        self.write({"/proc/self/mountinfo": "".join(MOUNT.format(point) for point in points)})

    def files(self) -> set[str]:
        """Return all files, except the script's lock file and those of the kernel."""
        result = {
            f"/{path.relative_to(self.root)}"
            for path in self.root.rglob("*")
            if not path.is_dir() or path.is_symlink()
        }
        return {path for path in result if not path.startswith(("/run", "/proc"))}

    def host(self, outputs: dict[str, tuple[int, str]] | None = None, **request: Any) -> FakeHost:
        return FakeHost(
            {"mode": "reset", "node": "w-1", "root": str(self.root), "seconds": 2, **request},
            outputs or {},
        )

    def run_script(self, **request: Any) -> dict[str, Any]:
        result: dict[str, Any] = reset_host.handle_request(self.host(**request))
        return result


@pytest.fixture
def blank(tmp_path: Path) -> HostFiles:
    return HostFiles(tmp_path)


@pytest.fixture
def node(blank: HostFiles) -> HostFiles:
    blank.write(NODE)
    return blank


KEPT = {
    "/var/cache/metalk8s/node.tar.unpacked",
    "/var/log/pods/x.log",
    "/etc/salt/other",
    "/etc/hostname",
}


def test_reset_wipes_only_listed_paths(node: HostFiles) -> None:
    response = node.run_script()
    assert (response["refused"], response["failed"], response["left"]) == ("", [], [])
    assert node.files() == KEPT
    assert "wiped /var/lib/etcd" in response["changes"]


def test_a_second_run_changes_nothing(node: HostFiles) -> None:
    node.run_script()
    assert node.run_script() == {
        "changes": [],
        "left": [],
        "commands": [],
        "failed": [],
        "refused": "",
    }


KEY_COPIES = {
    "/var/log/salt/minion": "a diff",
    "/var/log/salt/minion.1": "a diff",
    "/var/log/salt/minion-20260104.gz": "a diff",
    "/tmp/__salt.tmp.k3j2h1": "a kubeconfig",
}


def test_copies_that_salt_has_made_of_keys_are_wiped(node: HostFiles) -> None:
    node.write({**KEY_COPIES, "/var/cache/salt/minion/file_backup/etc/a.conf_1": "a kubeconfig"})

    response = node.run_script()

    assert (response["failed"], response["left"]) == ([], [])
    assert node.files() == KEPT


def test_logs_of_other_minions_stay(node: HostFiles) -> None:
    logs = {"/var/log/salt/minion2": "lines", "/var/log/salt/minion-archive/1": "lines"}
    node.write(logs)

    node.run_script()

    assert node.files() == KEPT | logs.keys()


def test_log_of_a_minion_does_not_make_a_host_a_node(blank: HostFiles) -> None:
    blank.write(KEY_COPIES)

    assert blank.run_script(mode="look")["traces"] == []
    assert blank.run_script()["changes"] == []


@pytest.mark.parametrize(
    ("files", "named"),
    [
        ({"/var/tmp/sosreport-w-1-2026-01-04-a.tar.xz": "logs"}, "/var/tmp/sosreport-w-1"),
        ({"/etc/salt/minion.d/site.conf": "log_file: /data/minion.log"}, "/data/minion.log"),
        ({"/etc/salt/minion.d/site.conf": "log_level: debug"}, "journal"),
    ],
)
def test_operators_copy_of_the_log_is_kept_and_named(node: HostFiles, files, named) -> None:
    node.write(files)

    [left] = node.run_script()["left"]

    assert named in left
    assert node.files() == KEPT | files.keys()


def test_target_of_a_linked_log_is_named(node: HostFiles) -> None:
    node.write({"/data/minion.log": "a diff"})
    node.at("/var/log/salt").mkdir()
    node.at("/var/log/salt/minion").symlink_to(node.at("/data/minion.log"))

    [left] = node.run_script()["left"]

    assert "/data/minion.log" in left


def test_identity_files_are_wiped_last() -> None:
    assert set(PATHS[-2:]) < set(IDENTITY_FILES)
    assert set(IDENTITY_FILES) < set(PATHS)


def move_behind_link(node: HostFiles, path: str) -> None:
    node.at(path).rename(node.at("/data"))
    node.at(path).symlink_to(node.at("/data"))


LINKED = [
    "/var/lib/etcd",
    "/var/lib/etcd/member",
    "/var/lib/etcd/member/wal",
    "/var/lib/kubelet",
    "/var/lib/metalk8s/backups",
    "/etc/kubernetes",
]
BACKUP = {"/var/lib/metalk8s/backups/20261123_100000.tar.gz": "secret"}


@pytest.mark.parametrize("path", LINKED)
def test_target_of_a_linked_directory_is_emptied(node: HostFiles, path: str) -> None:
    node.write(BACKUP)
    move_behind_link(node, path)

    response = node.run_script()

    assert (response["refused"], response["failed"], response["left"]) == ("", [], [])
    assert list(node.at("/data").iterdir()) == []
    assert node.files() - KEPT == (set() if "member" in path else {path})
    assert node.run_script(mode="look")["traces"] == []
    assert node.run_script()["changes"] == []


@pytest.mark.parametrize("mode", ["stop_api_server", "reset"])
@pytest.mark.parametrize("path", [*LINKED, "/var/lib/calico"])
def test_link_to_a_shared_directory_is_refused(node: HostFiles, path: str, mode: str) -> None:
    node.write({**BACKUP, f"{path}/database.tar.gz": "theirs"})
    move_behind_link(node, path)
    before = node.files()

    response = node.run_script(mode=mode, epoch=1)

    assert [response["refused"]] == node.run_script(mode="look")["shared_links"]
    assert (response["changes"], node.files()) == ([], before)


@pytest.mark.parametrize("point", ["/data", "/var/lib/metalk8s/backups"])
def test_backups_on_a_network_file_system_are_refused(node: HostFiles, point: str) -> None:
    node.write({**BACKUP, "/proc/self/mountinfo": f"36 35 0:50 / {point} rw - nfs4 nas:/x rw\n"})
    if point == "/data":
        move_behind_link(node, "/var/lib/metalk8s/backups")
    before = node.files()

    response = node.run_script()

    assert [response["refused"]] == node.run_script(mode="look")["shared_links"]
    assert node.files() == before


def test_link_to_a_disk_that_is_not_mounted_is_refused(node: HostFiles) -> None:
    move_behind_link(node, "/var/lib/etcd")
    node.at("/data").rename(node.at("/unmounted"))

    response = node.run_script()

    assert [response["refused"]] == node.run_script(mode="look")["shared_links"]
    assert response["changes"] == []


def test_what_a_restore_has_set_aside_is_wiped_behind_a_link(node: HostFiles) -> None:
    node.write({"/var/lib/etcd/before-restore/member/snap/db": "secret"})
    move_behind_link(node, "/var/lib/etcd")

    assert node.run_script()["refused"] == ""
    assert list(node.at("/data").iterdir()) == []


def test_file_that_arrives_behind_a_link_during_the_reset_stays(node: HostFiles) -> None:
    move_behind_link(node, "/var/lib/etcd/member")

    with mock.patch.object(wipe, "remove_grains", lambda _: node.write({"/data/x": ""})):
        response = node.run_script()

    assert len(response["failed"]) == 1
    assert {"/data/x", "/var/lib/etcd/member"} <= node.files()


@pytest.mark.parametrize(
    "link", ["/etc/kubernetes/link", "/var/tmp/.user_1a2b3c_salt", "/tmp/__salt.tmp.a"]
)
def test_other_links_are_not_followed(node: HostFiles, link: str) -> None:
    node.write({"/data/member": "kept"})
    node.at(link).parent.mkdir(exist_ok=True)
    node.at(link).symlink_to(node.at("/data"))

    assert node.run_script()["failed"] == []
    assert node.files() - KEPT == {"/data/member"}


def test_listed_mount_point_is_emptied_and_kept(node: HostFiles) -> None:
    node.mount("/var/lib/etcd")
    assert node.run_script()["left"] == []
    assert node.at("/var/lib/etcd").is_dir()
    assert not list(node.at("/var/lib/etcd").iterdir())
    assert node.run_script()["changes"] == []


def test_mount_below_listed_path_is_never_entered(node: HostFiles) -> None:
    node.write({"/var/lib/etcd/disk/data": "kept", "/etc/kubernetes/deep/disk/data": "kept"})
    node.mount("/var/lib/etcd/disk", "/etc/kubernetes/deep/disk")
    response = node.run_script()
    assert node.files() - KEPT == {"/var/lib/etcd/disk/data", "/etc/kubernetes/deep/disk/data"}
    assert len(response["left"]) == 2
    assert response["failed"] == []
    again = node.run_script()
    assert (again["changes"], again["refused"]) == ([], "")
    assert find_cluster_paths(node.host()) == [], "mounts that stay must not trigger another reset"


def test_volumes_of_pods_are_unmounted_before_and_their_data_stays(node: HostFiles) -> None:
    points = [
        "/var/lib/kubelet/pods/uid/volumes",
        "/var/lib/kubelet/pods/uid/volumes/x",
        "/var/lib/kubelet",
        "/var/lib/kubelet/pods",
    ]
    node.mount(*points)
    host = node.host({"umount": (0, "")})
    reset_host.handle_request(host)
    assert [line for line in host.commands if line.startswith("umount")] == [
        f"umount --no-canonicalize {points[1]}",
        f"umount --no-canonicalize {points[0]}",
    ]


def test_volume_that_stays_mounted_is_reported_and_not_wiped(node: HostFiles) -> None:
    node.mount("/var/lib/kubelet/pods/uid/volumes")
    response = node.run_script()
    assert any("is still mounted" in item for item in response["failed"])
    assert "/var/lib/kubelet/pods/uid/volumes/x" in node.files()
    assert {"/etc/salt/minion", "/etc/systemd/system/kubelet.service"} <= node.files(), (
        "the next run must know this host"
    )


def test_the_kubelet_is_stopped_before_its_containers(node: HostFiles) -> None:
    state = {
        "systemctl show": (0, "ActiveState=active\nUnitFileState=enabled"),
        "systemctl": (0, ""),
    }
    runtime = {"ctr --namespace k8s.io containers list": (0, "a\nb\n"), "ctr": (0, "")}
    host = node.host({**state, **runtime})
    response = reset_host.handle_request(host)
    order = [host.commands.index(line) for line in (
        "systemctl disable --now kubelet.service", "ctr --namespace k8s.io containers delete a",
        "systemctl disable --now containerd.service", "systemctl disable --now salt-minion.service",
    )]  # fmt: skip
    assert order == sorted(order)
    assert "removed 2 containers" in response["changes"]
    assert "systemctl daemon-reload" in host.commands


def test_process_that_outlives_runtime_is_found_by_control_group() -> None:
    assert is_cluster_process("0::/kubepods.slice/kubepods-burstable.slice/x", "sleep 1 ")
    assert is_cluster_process("1:name=systemd:/system.slice/salt-minion.service", "python ")
    assert is_cluster_process(
        "0::/x", "/usr/local/bin/containerd-shim-runc-v2 -namespace k8s.io -id a "
    )
    assert not is_cluster_process(
        "0::/x", "/usr/bin/containerd-shim-runc-v2 -namespace moby -id a "
    )
    assert not is_cluster_process("0::/user.slice/session-1.scope", "python3 -BIS - ")


ROUTES = """10.233.1.0/24 via 192.0.2.1 dev eth0 linkdown
10.233.200.0/24 dev eth1 proto kernel scope link src 10.233.200.3
blackhole 10.233.9.0/26 proto bird
10.233.2.0/24 proto bird \\\tnexthop via 192.0.2.1 dev eth0 weight 1
"""
PORTS = """table ip cni_hostport { # handle 3
\tcomment "CNI portmap plugin"
\tchain hostports { # handle 1
\t\ttcp dport 8080 dnat to 10.233.3.5:80 comment "e1" # handle 7
\t\ttcp dport 8081 dnat to 10.88.0.5:80 comment "e2" # handle 9
\t}
}
"""


def test_network_objects_of_the_cluster_are_removed_and_others_stay(node: HostFiles) -> None:
    """The host routes to a network card of its own in the Pod network, and runs Podman."""
    node.write(
        {"/run/flannel/subnet.env": "FLANNEL_NETWORK=10.233.0.0/16\n", "/sys/class/net/cni0/x": ""}
    )
    tables = "table ip kube-proxy\ntable inet filter\ntable ip flannel-ipv4\ntable ip cni_hostport"
    outputs = {
        "nft list tables": (0, tables),
        "nft --handle list table ip cni_hostport": (0, PORTS),
        "nft delete": (0, ""),
        "ip -4 -oneline route show root 10.233.0.0/16": (0, ROUTES),
        "ip ": (0, ""),
    }
    host = node.host(outputs)
    changes = reset_host.handle_request(host)["changes"]
    assert [line for line in host.commands if line.startswith(("ip link", "nft delete"))] == [
        "ip link delete cni0",
        "nft delete table ip kube-proxy",
        "nft delete table ip flannel-ipv4",
        "nft delete rule ip cni_hostport hostports handle 7",
    ]
    assert host.inputs["ip -4 -force -batch -"].splitlines() == [
        "route delete 10.233.1.0/24 via 192.0.2.1 dev eth0",
        "route delete blackhole 10.233.9.0/26 proto bird",
        "route delete 10.233.2.0/24 proto bird",
    ]
    assert "removed 1 rule of the table ip cni_hostport" in changes


@pytest.mark.parametrize("exit_code", [0, 1])
@pytest.mark.heavy
def test_host_port_table_is_reported_as_removed_only_if_it_was(
    node: HostFiles, exit_code: int
) -> None:
    node.write({"/run/flannel/subnet.env": "FLANNEL_NETWORK=10.233.0.0/16\n"})
    outputs = {
        "nft list tables": (0, "table ip cni_hostport"),
        "nft --handle list table ip cni_hostport": (0, PORTS.replace("10.88.", "10.233.")),
        "nft delete rule": (0, ""),
        "nft delete table": (exit_code, ""),
    }
    changes = reset_host.handle_request(node.host(outputs))["changes"]
    assert ("removed the table ip cni_hostport" in changes) == (exit_code == 0)
    assert ("removed 2 rules of the table ip cni_hostport" in changes) == (exit_code == 1)


def test_network_namespace_of_another_runtime_stays(node: HostFiles) -> None:
    """Podman names its namespaces as the cluster's runtime does; one of its processes uses this one."""
    names = [f"/run/netns/cni-0f0c7f3e-0000-0000-0000-{number:012}" for number in (1, 2)]
    node.write({**dict.fromkeys(names, ""), "/proc/77/cmdline": "", "/proc/77/ns/x": ""})
    node.at("/proc/77/ns/net").hardlink_to(node.at(names[0]))
    node.mount(*names, "/run/netns/of-the-operator")
    host = node.host({"umount": (0, "")})
    reset_host.handle_request(host)
    assert [line for line in host.commands if line.startswith("umount")] == [
        f"umount --no-canonicalize {names[1]}"
    ]


def test_volumes_below_a_link_are_unmounted(node: HostFiles) -> None:
    """The kernel lists the mounts below the target of the link."""
    node.at("/data").mkdir()
    node.at("/var/lib/kubelet").rename(node.at("/data/kubelet"))
    node.at("/var/lib/kubelet").symlink_to(node.at("/data/kubelet"))
    node.mount("/data/kubelet/pods/uid/volumes/x", "/data")
    host = node.host({"umount": (0, "")})
    reset_host.handle_request(host)
    assert [line for line in host.commands if line.startswith("umount")] == [
        "umount --no-canonicalize /data/kubelet/pods/uid/volumes/x"
    ]


def test_new_file_system_counts_as_empty(blank: HostFiles) -> None:
    """The operator has mounted a new disk for etcd on a blank host."""
    blank.at("/var/lib/etcd/lost+found").mkdir(parents=True)
    blank.mount("/var/lib/etcd")
    assert blank.run_script(mode="look")["traces"] == []
    assert blank.run_script() == {
        "changes": [],
        "left": [],
        "commands": [],
        "failed": [],
        "refused": "",
    }
    blank.write({"/var/lib/etcd/lost+found/#12": "data"})
    assert blank.run_script(mode="look")["traces"] == ["/var/lib/etcd"]


# A worker that MetalK8s 134 has deployed on Rocky 8, from facts about its tree: no such host was run.
LOCKS = """
# Added lock on Mon Nov 23 10:00:00 2026
kernel-0:4.18.0-553.el8.*

# Added lock on Mon Nov 23 10:10:00 2026
kubelet-0:1.34.7-150500.1.1.*
# Added lock on Mon Nov 23 10:10:01 2026
salt-minion-0:3006.26-0.*
!salt-minion-0:3007.1-0.*
0:containerd.io-2.2.5-1.el8.*
containerd-image-preload-0:0.1.0-1.el8.*
imagecachectl-0:0.1.0-1.el8.*
metalk8s-sosreport-0:134.0.0-2.el8.*
salt-minion-tools-0:1-1.*
"""
UNLOCKED = """
# Added lock on Mon Nov 23 10:00:00 2026
kernel-0:4.18.0-553.el8.*

!salt-minion-0:3007.1-0.*
salt-minion-tools-0:1-1.*
"""
ROCKY: dict[str, str] = {
    "/etc/kubernetes/manifests/apiserver-proxy.yaml": "a Pod",
    "/etc/kubernetes/kubelet.conf": "secret",
    "/var/lib/kubelet/kubeadm-flags.env": 'KUBELET_KUBEADM_ARGS="--hostname-override=w-1 --node-ip=192.0.2.3"',
    "/var/lib/kubelet/config.yaml": "x",
    "/var/lib/metalk8s/apiserver-proxy.conf": "stream {}",
    "/var/lib/metalk8s/storage/sparse/8f2b": "kept",
    "/etc/systemd/system/metalk8s-sparse-volume@.service": "kept",
    "/etc/cni/net.d/10-calico.conflist": "{}",
    "/etc/cni/net.d/calico-kubeconfig": "secret",
    "/var/lib/calico/nodename": "w-1",
    "/etc/containerd/config.toml": "version = 2",
    "/etc/containerd/certs.d/metalk8s-registry-from-config.invalid/hosts.toml": "x",
    "/var/lib/image-cache/worker-134-0-0/pause.tar": "an image",
    "/etc/sysconfig/containerd-image-preload": "x",
    "/etc/systemd/system/containerd-image-preload-boot.service": "x",
    "/var/lib/metalk8s/backups/20261123_100000.tar.gz": "secret",
    "/etc/metalk8s/crypt/apiserver.key": "secret",
    "/var/tmp/.root_1a2b3c_salt/salt_state.tgz": "secret",
    "/etc/crictl.yaml": "x",
    "/etc/metalk8s/pki/nginx-ingress/ca.crt": "x",
    "/etc/sysctl.d/60-metalk8s.conf": "net.ipv4.ip_forward = 1",
    "/etc/yum.repos.d/metalk8s-kubernetes.repo": "[metalk8s-kubernetes]",
    "/etc/yum.repos.d/metalk8s-saltstack.repo": "[metalk8s-saltstack]",
    "/etc/yum.repos.d/Rocky-BaseOS.repo": "kept",
    "/etc/yum/vars/metalk8s_osmajorrelease": "8",
    "/etc/dnf/plugins/versionlock.list": LOCKS,
    "/etc/systemd/system/containerd.service.d/50-metalk8s.conf": "x",
    "/etc/systemd/system/kubelet.service.d/09-standalone.conf": "x",
    "/etc/systemd/system/kubelet.service.d/10-metalk8s.conf": "x",
    "/etc/salt/minion": "# of the package",
    "/etc/salt/grains": "metalk8s:\n  control_plane_ip: 192.0.2.3\n  workload_plane_ip: 192.0.2.3\nsite: north\n",
    "/etc/salt/minion.d/99-metalk8s.conf": "master: 192.0.2.1\nid: w-1\n",
    "/etc/salt/minion.d/beacons.conf": "beacons: {}",
    "/etc/salt/minion.d/site.conf": "kept",
    "/etc/salt/pki/minion/minion.pem": "secret",
    "/etc/salt/pki/minion/minion_master.pub": "the master's\n",
}  # fmt: skip


class TestNodeOfMetalk8s:
    @pytest.fixture
    def rocky(self, blank: HostFiles) -> HostFiles:
        blank.write(ROCKY)
        return blank

    def test_volumes_and_system_files_are_kept(self, rocky: HostFiles) -> None:
        response = rocky.run_script(master_key="the master's")
        assert (response["refused"], response["failed"], response["left"]) == ("", [], [])
        assert rocky.files() == {
            "/etc/hostname",
            "/var/lib/metalk8s/storage/sparse/8f2b",
            "/etc/systemd/system/metalk8s-sparse-volume@.service",
            "/etc/yum.repos.d/Rocky-BaseOS.repo",
            "/etc/dnf/plugins/versionlock.list",
            "/etc/salt/grains",
            "/etc/salt/minion.d/site.conf",
        }
        assert rocky.at("/etc/dnf/plugins/versionlock.list").read_text() == UNLOCKED
        assert rocky.at("/etc/salt/grains").read_text() == "site: north\n"
        assert rocky.run_script()["changes"] == []

    @pytest.mark.parametrize("flags", [True, False])
    def test_name_is_in_the_flags_of_the_kubelet_and_in_the_minion(
        self, rocky: HostFiles, flags: bool
    ) -> None:
        if not flags:
            rocky.at(KUBELET_FLAGS).unlink()
        else:
            rocky.at(METALK8S_MINION_CONFIG).unlink()
        assert rocky.run_script(mode="look")["names"] == ["w-1"]
        assert "this host is w-1, not w-2" in rocky.run_script(node="w-2")["refused"]

    def test_interrupted_wipe_is_recognized_by_the_minion(self, rocky: HostFiles) -> None:
        rocky.mount("/run/containerd/x")
        assert rocky.run_script()["failed"]
        assert "/etc/salt/minion.d/99-metalk8s.conf" in rocky.files()
        rocky.mount()
        assert rocky.run_script()["failed"] == []
        assert rocky.run_script(mode="look")["names"] == []

    def test_file_that_cannot_be_written_is_a_failure_and_the_host_stays_known(
        self, rocky: HostFiles
    ) -> None:
        rocky.at("/etc/salt/grains.new").mkdir()
        response = rocky.run_script()
        assert response["failed"] == ["/etc/salt/grains: Is a directory"]
        assert "/etc/salt/minion.d/99-metalk8s.conf" in rocky.files()
        rocky.at("/etc/salt/grains.new").rmdir()
        assert rocky.run_script()["failed"] == []

    def test_packages_that_stay_are_named(self, rocky: HostFiles) -> None:
        host = rocky.host({"rpm": (0, "kubelet\ncontainerd.io")})
        left = reset_host.handle_request(host)["left"]
        assert left == [
            "the packages containerd.io kubelet; to remove them: dnf remove containerd.io kubelet"
        ]

    @pytest.mark.parametrize("manager", ["rpm", "dpkg"])
    def test_directories_of_packages_are_emptied_and_kept(
        self, rocky: HostFiles, manager: str
    ) -> None:
        owned = ["/etc/kubernetes/manifests", "/var/lib/kubelet", "/etc/salt/pki/minion"]
        listing = "\n".join([*owned, "/etc/salt/minion", "/usr/bin/kubelet"])
        outputs = {"rpm --query --all --list": (0, listing)} if manager == "rpm" else {}
        if manager == "dpkg":
            rocky.write({"/var/lib/dpkg/info/kubelet.list": listing})
        rocky.write({"/etc/kubernetes/pki/etcd/peer.key": "secret"})

        assert rocky.run_script(outputs=outputs)["failed"] == []

        assert [list(rocky.at(path).iterdir()) for path in owned] == [[], [], []]
        assert not rocky.at("/etc/kubernetes/pki").exists()
        inventory = rocky.run_script(outputs=outputs, mode="look")
        assert (inventory["names"], inventory["traces"]) == ([], [])
        again = rocky.run_script(outputs=outputs)
        assert (again["changes"], again["refused"]) == ([], "")

    def test_manifests_directory_is_kept_if_rpm_fails(self, rocky: HostFiles) -> None:
        rocky.run_script(outputs={"rpm": (1, "error: cannot open Packages database")})
        assert list(rocky.at(MANIFESTS).iterdir()) == []

    def test_image_cache_units_stop_before_containerd(self, rocky: HostFiles) -> None:
        host = rocky.host({"systemctl show": (0, "ActiveState=active"), "systemctl": (0, "")})
        reset_host.handle_request(host)
        stopped = [line.split()[-1] for line in host.commands if "disable --now" in line]
        assert stopped[: stopped.index("containerd.service")] == [
            "containerd-image-preload.timer",
            "containerd-image-preload-boot.service",
            "containerd-image-preload.service",
            "kubelet.service",
        ]

    def test_backup_on_a_host_without_a_node_name_is_reported_and_kept(
        self, blank: HostFiles
    ) -> None:
        """The operator may have copied it there to restore the bootstrap node."""
        files = {f"{BACKUPS}/1.tar.gz": "kept", "/var/lib/image-cache/x": "kept"}
        blank.write(files)
        response = blank.run_script()
        assert (response["refused"], response["changes"]) == ("", [])
        assert [BACKUPS in item for item in response["left"]] == [True]
        assert set(files) <= blank.files()

    def test_network_of_calico_is_removed(self, rocky: HostFiles) -> None:
        rocky.mount("/run/calico/cgroup")
        host = rocky.host(
            {
                "umount": (0, ""),
                "ip -oneline -4 address show dev tunl0 to": (0, "7: tunl0 inet 10.233.1.1/32"),
                "ip ": (0, ""),
                "ipset list -name": (0, "cali40all-ipam-pools\nsite"),
                "ipset destroy": (0, ""),
            },
            pod_networks=["10.233.0.0/16"],
        )
        reset_host.handle_request(host)
        assert "umount --no-canonicalize /run/calico/cgroup" in host.commands
        assert "ip -4 address flush dev tunl0 to 10.233.0.0/16" in host.commands
        assert [line for line in host.commands if "destroy" in line] == [
            "ipset destroy cali40all-ipam-pools"
        ]

    def test_routes_of_the_host_itself_stay(self, rocky: HostFiles) -> None:
        """The host's own BIRD marks its routes as Calico does: only the network tells them apart."""
        host = rocky.host({"ip ": (0, "192.0.2.0/24 via 192.0.2.1 proto bird")})
        reset_host.handle_request(host)
        assert [line for line in host.commands if line.startswith("ip")] == [
            "iptables-save",
            "ip6tables-save",
            "ipset list -name",
        ]

    def test_table_that_iptables_skips_is_reported(self, rocky: HostFiles) -> None:
        host = rocky.host({"iptables-save": (0, "# Table `nat' is incompatible, use 'nft' tool.")})

        assert any("table nat" in line for line in reset_host.handle_request(host)["left"])

    @pytest.mark.parametrize("has_ipset", [False, True])
    def test_objects_of_calico_are_removed_or_reported(self, rocky: HostFiles, has_ipset) -> None:
        outputs = {"nft list tables": (0, "table arp calico-arp"), "nft delete": (0, "")}
        outputs["iptables-save"] = (0, "*nat\n-A cali-nat -m set --match-set cali40 src\nCOMMIT")
        host = rocky.host({**outputs, "ipset": (0 if has_ipset else 127, "")})

        left = reset_host.handle_request(host)["left"]

        assert "nft delete table arp calico-arp" in host.commands
        assert any("ipset" in line for line in left) != has_ipset

    def test_only_the_archives_of_a_registry_copy_are_unmounted(self, rocky: HostFiles) -> None:
        host = rocky.host({"umount": (0, "")})
        names = ["metalk8s-134.0.5", "solution-1.0", "other-product"]
        lines = [f"/root/{name}.iso /srv/scality/{name} iso9660 ro,nofail 0 0\n" for name in names]
        fstab = Path(host.add_root("/etc/fstab"))
        fstab.write_text("".join(lines))
        config = Path(host.add_root("/var/lib/metalk8s/repositories/conf.d"))
        config.mkdir(parents=True)
        (config / "solution-1.0-registry-config.inc").touch()

        assert reset_host.handle_request(host)["failed"] == []

        unmounted = [line.rpartition("/")[2] for line in host.commands if "/srv/scality" in line]
        assert (unmounted, fstab.read_text(), config.exists()) == (names[:2], lines[2], False)

    def test_tunnel_of_a_host_without_calico_stays(self, node: HostFiles) -> None:
        host = node.host({"ip ": (0, "something")}, pod_networks=["10.233.0.0/16"])
        reset_host.handle_request(host)
        assert [line for line in host.commands if "tunl0" in line] == []


CHAINS = st.sampled_from(["INPUT", "FORWARD", "KUBE-A", "cali-B", "CNI-DN-1", "CNI-DN-2", "site"])
TARGETS = st.sampled_from(["KUBE-A", "cali-B", "CNI-DN-1", "CNI-DN-2", "site", "DROP"])
NOTES = st.sampled_from(
    ["", ' -m comment --comment "cali:x"', ' -m comment --comment "name: \\"cbr0\\" id: \\"1\\""', ' -m comment --comment "KUBE- is not a chain"']
)  # fmt: skip
RULE = st.tuples(CHAINS, NOTES, TARGETS).map(lambda rule: f"-A {rule[0]}{rule[1]} -j {rule[2]}")


@hypothesis.given(st.lists(RULE, max_size=8))
def test_no_rule_of_others_is_deleted(rules: list[str]) -> None:
    """A rule belongs to the cluster by its chain, its target or its comment."""
    declared = [f":{chain} - [0:0]" for chain in ("KUBE-A", "cali-B", "CNI-DN-1", "site")]
    deletions, _ = build_iptables_deletions(["*filter", *declared, *rules, "COMMIT"])
    for line in deletions:
        if line.startswith("-D"):
            assert any(words in line for words in ("-j KUBE-", "-j cali-", '"cali:', "cbr0")), line
        elif line[:2] in ("-F", "-X"):
            is_forwarded = any("cbr0" in rule and rule.endswith(line[3:]) for rule in rules)
            assert line[3:].startswith(("KUBE-", "cali-")) or is_forwarded, line


@pytest.mark.parametrize(
    ("files", "request_", "words"),
    [
        ({"/etc/kubernetes/pki/ca.key": "x"}, {}, "bootstrap"),
        ({"/etc/salt/minion": "id: w-2\n"}, {}, "this host is w-1 and w-2, not w-1"),
        (
            {"/etc/salt/minion": "id: w-2\n", "/etc/systemd/system/kubelet.service": ""},
            {},
            "this host is w-2",
        ),
        ({}, {"node": "w-2"}, "this host is w-1, not w-2"),
        ({}, {"master_key": "another's"}, "another Salt master"),
        ({"/etc/metalk8s/expand-epoch": "8\n"}, {"epoch": 7}, "epoch 8"),
        ({"/etc/metalk8s/expand-epoch": "garbage\n"}, {"epoch": 7}, "garbage"),
        (
            {"/etc/salt/minion": "", "/etc/systemd/system/kubelet.service": ""},
            {},
            "does not report the name w-1",
        ),
    ],
)
@pytest.mark.parametrize("mode", ["reset", "stop_api_server"])
def test_refused_host_is_not_changed(
    node: HostFiles, files: dict[str, str], request_: dict[str, Any], words: str, mode: str
) -> None:
    node.write(files)
    before = node.files()
    response = node.run_script(**{"mode": mode, **request_})
    assert words in response["refused"]
    assert (response["changes"], node.files()) == ([], before)


def test_epoch_file_outlives_the_wipe(node: HostFiles) -> None:
    node.run_script(epoch=7, master_key="the master's")
    assert node.at(EPOCH_FILE).read_text() == "7\n"
    assert oct(node.at(EPOCH_FILE).stat().st_mode & 0o777) == "0o600"
    assert node.run_script(epoch=6)["refused"]
    assert node.run_script(epoch=8)["refused"] == ""


@pytest.mark.parametrize("mode", ["clear", "reset"])
def test_concurrent_calls_are_refused(node: HostFiles, mode) -> None:
    with node.at(reset_host.LOCK_FILE).open("w") as lock_file:
        fcntl.flock(lock_file, fcntl.LOCK_EX)
        assert "still running" in node.run_script(mode=mode, seconds=0.4)["refused"]


def listening(port: int) -> str:
    return f"  sl  local_address rem_address   st\n   0: 00000000:{port:04X} 00000000:0000 0A 00000000\n"


def test_api_server_stop_waits_until_the_port_is_closed(node: HostFiles) -> None:
    node.write({"/proc/net/tcp": listening(6443)})
    host = node.host(
        {"systemctl show": (0, "ActiveState=active")}, mode="stop_api_server", seconds=GENEROUS_S
    )
    closing = threading.Timer(0.3, lambda: node.write({"/proc/net/tcp": listening(22)}))
    closing.start()
    response = reset_host.handle_request(host)
    closing.join()
    assert response["changes"] == [
        "removed /etc/kubernetes/manifests/kube-apiserver.yaml",
        "the API server has stopped",
    ]
    assert "/etc/kubernetes/manifests/etcd.yaml" in node.files()
    assert node.run_script(mode="stop_api_server")["changes"] == []


@pytest.mark.heavy
def test_api_server_container_is_stopped_without_kubelet(node: HostFiles) -> None:
    node.write({"/proc/net/tcp": listening(6443)})
    host = node.host({"ctr --namespace k8s.io containers list": (0, "a")}, mode="stop_api_server")
    response = reset_host.handle_request(host)
    assert (
        'ctr --namespace k8s.io containers list --quiet labels."io.kubernetes.container.name"==kube-apiserver'
        in host.commands
    )
    assert response["failed"] == ["a process still serves port 6443"]


def test_inspection_reports_identity_and_changes_nothing(node: HostFiles) -> None:
    node.write({"/etc/machine-id": "m\n"})
    before = node.files()
    result = node.run_script(mode="look")
    assert (result["names"], result["machine_id"], result["master_key"]) == (
        ["w-1"],
        "m",
        "the master's",
    )
    assert (result["authority"], result["api_server"]) == (False, True)
    assert "/etc/kubernetes" in result["traces"]
    assert node.files() == before


def test_a_blank_host_has_no_cluster_paths(blank: HostFiles) -> None:
    for path in DATA_DIRECTORIES:
        blank.at(path).mkdir(parents=True)
    result = blank.run_script(mode="look")
    assert (result["names"], result["traces"], result["services"], result["containers"]) == (
        [],
        [],
        [],
        0,
    )


def test_directory_of_another_device_is_not_entered(node: HostFiles) -> None:
    """The mount table lists neither a Btrfs subvolume nor a mount made during the wipe."""
    node.write({"/var/lib/kubelet/subvolume/data": "kept", "/var/lib/kubelet/layer": "wiped"})
    real_stat = os.stat

    def stat_on_other_device(path, **options):
        status = real_stat(path, **options)
        if path not in ("subvolume", "layer"):
            return status
        return os.stat_result((*status[:2], status.st_dev + 1, *status[3:]))

    with mock.patch.object(os, "stat", stat_on_other_device):
        result = node.run_script()

    assert result["left"] == [f"{node.at('/var/lib/kubelet/subvolume')} is a mount point"]
    assert node.files() - KEPT == {"/var/lib/kubelet/subvolume/data"}


def test_host_without_the_key_must_be_the_one_that_was_inspected(node: HostFiles) -> None:
    node.at(MASTER_KEY).unlink()
    facts = node.run_script(mode="look")
    assert facts["servers"] == ["192.0.2.1"]
    assert node.run_script(master_key="key")["refused"]
    node.write({"/etc/machine-id": "another"})
    assert node.run_script(master_key="key", identity=facts["identity"])["refused"]
    node.at("/etc/machine-id").unlink()

    node.run_script(master_key="key", identity=facts["identity"])

    assert node.files() == KEPT


@pytest.mark.parametrize("command", ["systemctl show", "systemctl disable"])
def test_nothing_is_wiped_while_a_service_may_be_running(node: HostFiles, command: str) -> None:
    before = node.files()
    outputs = {command: (1, "no bus"), "systemctl": (0, "ActiveState=active")}

    assert node.run_script(outputs=outputs)["failed"]
    assert node.files() == before


def test_failed_network_deletions_are_reported_and_can_be_retried(node: HostFiles) -> None:
    node.write({"/sys/class/net/cni0/x": ""})
    outputs = {
        "nft list tables": (0, "table ip kube-proxy"),
        "ipset list": (0, "cali40"),
        **dict.fromkeys(["nft delete", "ip link", "ipset destroy", "iptables-save"], (1, "busy")),
    }
    identity = node.run_script(mode="look")["identity"]

    response = node.run_script(outputs=outputs, seconds=0)

    assert (len(response["failed"]), len(response["left"])) == (3, 1)
    assert node.run_script(mode="look")["identity"] == identity


@pytest.mark.parametrize("has_repository", [False, True])
def test_pillar_of_an_early_failure_is_wiped(blank: HostFiles, has_repository: bool) -> None:
    blank.write({"/var/tmp/.root_1a2b3c_salt/salt_state.tgz": "secret"})
    if has_repository:
        blank.write({"/etc/yum.repos.d/metalk8s-a.repo": "baseurl=http://192.0.2.1:8080/a"})
    others = {"/var/tmp/.alice_1a2b3c_salt/version", "/var/tmp/.root_ffffff_salt/version"}
    blank.write(dict.fromkeys(others, "kept"))
    ours = ["/var/tmp/.root_1a2b3c_salt"]
    facts = blank.run_script(mode="look", thin_directories=ours)
    assert facts["salt_ssh"] == ours
    assert facts["servers"] == (["192.0.2.1"] if has_repository else [])
    host = blank.host(identity=facts["identity"], thin_directories=ours)

    reset_host.handle_request(host)

    assert blank.files() == {"/etc/hostname", *others}
    assert ("iptables-save" in host.commands) == has_repository


def test_process_that_survives_sigkill_needs_a_reboot(node: HostFiles) -> None:
    node.write({"/proc/99999999/cgroup": "0::/kubepods/pod"})

    with mock.patch("os.kill"):
        (failure,) = node.run_script(seconds=0)["failed"]

    assert "reboot" in failure
    assert "/var/lib/etcd/member/wal/0.wal" in node.files()


OLD_GRAINS = "os: CentOS\nos_family: RedHat\nsite: north\n"
THIN_GRAINS = f"{THIN_DIRECTORY}/grains"


@pytest.mark.parametrize(
    ("system", "arguments", "are_kept"),
    [
        ("rocky", {"mode": "reset"}, False),
        ("almalinux", {"mode": "reset"}, True),
        ("rocky", {"mode": "clear", "keeps_os_grains": False}, False),
        ("rocky", {"mode": "clear", "keeps_os_grains": True}, True),
    ],
)
def test_os_grains_of_metalk8s_are_removed(blank: HostFiles, system, arguments, are_kept) -> None:
    blank.write({**ROCKY, "/etc/os-release": f'ID="{system}"', "/etc/salt/grains": OLD_GRAINS})

    assert blank.run_script(**arguments)["failed"] == []

    assert blank.at("/etc/salt/grains").read_text() == (OLD_GRAINS if are_kept else "site: north\n")


@pytest.mark.parametrize("mode", ["clear", "reset"])
def test_thin_directory_is_deleted_from_a_host_without_a_name(blank: HostFiles, mode) -> None:
    blank.write({THIN_GRAINS: "an error"})

    blank.run_script(mode=mode)

    assert not blank.at(THIN_DIRECTORY).exists()


@pytest.mark.parametrize("has_minion", [False, True])
def test_repositories_are_cleared_until_the_minion_has_run(blank: HostFiles, has_minion) -> None:
    blank.write(ROCKY)
    if not has_minion:
        blank.at("/etc/salt/pki/minion/minion.pem").unlink()
    before = blank.files()

    blank.run_script(mode="clear")

    repositories = {path for path in before if path.startswith("/etc/yum") and "metalk8s" in path}
    assert before - blank.files() == (set() if has_minion else repositories)


@pytest.mark.parametrize("mode", ["clear", "reset"])
def test_host_is_not_changed_while_salt_is_being_upgraded(node: HostFiles, mode) -> None:
    node.write({THIN_GRAINS: "an error"})
    units = {"systemctl list-units": (0, "metalk8s-salt-minion-upgrade.service loaded active")}

    response = reset_host.handle_request(node.host(units, mode=mode, seconds=0))

    assert response["refused"]
    assert response["changes"] == []


def test_another_node_is_not_cleared(blank: HostFiles) -> None:
    blank.write({**ROCKY, THIN_GRAINS: "an error"})

    response = blank.run_script(mode="clear", node="w-2", keeps_os_grains=False)

    assert response["refused"]
    assert response["changes"] == []


@pytest.mark.parametrize(
    ("system", "version", "grains", "keeps_os_grains", "is_stopped"),
    [
        pytest.param("rocky", "3002.9", "", False, True, id="on during the upgrade"),
        pytest.param("rocky", "3002.9", OLD_GRAINS, False, True, id="off during the upgrade"),
        pytest.param("rocky", "3002.9", OLD_GRAINS, True, False, id="before the upgrade"),
        pytest.param("rocky", "3006.27", "", False, False, id="new minion"),
        pytest.param("rhel", "3002.9", "", False, False, id="known to Salt 3002"),
    ],
)
@pytest.mark.parametrize("is_running", [True, False])
def test_minion_that_cannot_upgrade_itself_is_left_to_salt_ssh(
    blank: HostFiles, system, version, grains, keeps_os_grains, is_stopped, is_running
) -> None:
    files = {"/etc/os-release": f'ID="{system}"', "/etc/salt/grains": grains}
    blank.write({**ROCKY, **files, GRAINS_CACHE: "os: Rocky"})
    outputs = {
        "rpm --query --queryformat %{VERSION} salt-minion": (0, version),
        "systemctl show": (0, f"ActiveState={'active' if is_running else 'inactive'}"),
        "systemctl disable": (0, ""),
    }
    host = blank.host(outputs, mode="clear", keeps_os_grains=keeps_os_grains)

    assert reset_host.handle_request(host)["failed"] == []

    was_stopped = "systemctl disable --now salt-minion.service" in host.commands
    assert was_stopped == (is_stopped and is_running)
    assert blank.at(GRAINS_CACHE).exists() != is_stopped
    assert blank.at("/etc/salt/pki/minion/minion.pem").exists()


def test_hidden_files_of_the_kubelet_package_are_no_traces(blank: HostFiles) -> None:
    blank.write({f"{MANIFESTS}/.kubelet-keep": "", "/var/lib/kubelet/.kubelet-keep": ""})
    packages = {"rpm --query --all --list": (0, f"/etc/kubernetes\n{MANIFESTS}")}

    assert reset_host.handle_request(blank.host(packages, mode="look"))["traces"] == []
    assert reset_host.handle_request(blank.host(packages))["refused"] == ""
