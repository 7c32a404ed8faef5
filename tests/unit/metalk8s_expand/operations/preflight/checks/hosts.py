"""A host that passes every check, functions that change single facts, and a host for each fault.

A new check needs a value in ``FACTS``, if it reads a new fact, and a row in ``FAULTS``.
"""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from metalk8s_expand.cluster.config.preflight import Thresholds
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.metalk8s.host_profile import PROFILE, parse_host_requirements
from metalk8s_expand.operations.preflight import findings
from metalk8s_expand.operations.preflight.checks import context as checks_context
from metalk8s_expand.operations.preflight.checks import resources
from metalk8s_expand.operations.preflight.checks.context import (
    BgpConnections,
    CheckContext,
    ClusterFacts,
    CopyResult,
    DnfResult,
    Endpoint,
    ExistingNode,
)
from metalk8s_expand.operations.preflight.findings import Finding
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint

E = checks_context.Severity.ERROR
W = checks_context.Severity.WARNING
U = checks_context.Severity.UNKNOWN
NAME, ADDRESS, MAC = "cp-1", "10.200.0.11", "52:54:00:00:00:11"
UUID = "4c4c4544-0031-3010-8051-b4c04f4d3232"
NOW = 1000.0
ALL_ROLES = (roles.MASTER, roles.ETCD, roles.INFRA, roles.NODE)
EXT4 = {
    "mount": "/",
    "type": "ext4",
    "read_only": False,
    "free_mb": 50_000,
    "inodes": 3_500_000,
    "free_inodes": 3_000_000,
}
MASTER_KEY = "-----BEGIN PUBLIC KEY-----\nbWFzdGVy\n-----END PUBLIC KEY-----"
MINION_KEY = "-----BEGIN PUBLIC KEY-----\nbWluaW9u\n-----END PUBLIC KEY-----"
FORWARD_POLICY = {"name": "ip filter FORWARD", "legacy": False, "by_policy": True, "has_exceptions": False}  # fmt: skip
UNAVAILABLE: DnfResult = {"outcome": "failed", "output": "Error: Failed to download metadata for repo 'os': 404"}  # fmt: skip
EXCLUDED: DnfResult = {"outcome": "failed", "output": "All matches were filtered out by exclude filtering for argument: kubelet"}  # fmt: skip


def interface(*addresses: str, **changes: Any) -> dict[str, Any]:
    """Return the facts of a working interface."""
    state = {"up": True, "carrier": True, "mtu": 1500}
    return {"mac": "", "addresses": list(addresses), **state, **changes}


FACTS: dict[str, Any] = {
    "python": [3, 13, 5],
    "architecture": "x86_64",
    "system": {"id": "debian", "version": "13"},
    "hostname": NAME,
    "uid": 0,
    "sudo_commands": ["ALL"],
    "machine_id": "a" * 32,
    "product_uuid": UUID,
    "interfaces": {
        "lo": interface("127.0.0.1", "::1", mac="00:00:00:00:00:00"),
        "host0": interface(ADDRESS, "fe80::1", mac=MAC),
    },
    "addresses": [ADDRESS, "127.0.0.1", "::1", "fe80::1"],
    "address_conflicts": {ADDRESS: []},
    "route": "",
    "cpus": 2,
    "memory_mb": 4_000,
    "swap": False,
    "swap_at_boot": False,
    "swap_units": [],
    "module_bans": [],
    "systemd": True,
    "cgroups": {"version": 2, "controllers": ["cpuset", "cpu", "io", "memory", "pids"]},
    "modules": {"overlay": "loaded", "br_netfilter": "loadable", "nf_conntrack": "builtin"},
    "sysctls": {
        "net.ipv4.ip_forward": "0",
        "net.bridge.bridge-nf-call-iptables": None,
        "fs.inotify.max_user_instances": "128",
        "fs.inotify.max_user_watches": "192536",
        "kernel.pid_max": "4194304",
    },
    "sysctl_files": [["/usr/lib/sysctl.d/50-pid-max.conf", "kernel.pid_max", "4194304"]],
    "sysctl_ini": {},
    "selinux": {"mode": "disabled", "configured": ""},
    "directories": dict.fromkeys(resources.DIRECTORIES, EXT4),
    "leftovers": [],
    "salt_paths": [],
    "minion_id": None,
    "minion_options": [],
    "minion_key": None,
    "master_key": None,
    "ports": [22],
    "listeners": [],
    "connections": {
        "10.200.0.10:6443": "",
        "10.200.0.10:4505": "",
        "10.200.0.10:4506": "",
        "10.200.0.10:8080": "",
        "10.200.0.10:2379": "",
        "10.200.0.10:2380": "",
    },
    "listen": {"2379": {"problem": "", "heard": []}, "2380": {"problem": "", "heard": []}},
    "resolve": {},
    "name_servers": ["10.200.0.53"],
    "resolved_servers": [],
    "fsync": {"path": "/var/lib", "problem": "", "writes": 500, "p99_ms": 2.0},
    "packages": [],
    "missing_directories": [],
    "services": {},
    "paths": {"10.200.0.10": {"gateway": "", "mtu": 1500, "passes": True}},
    "workload_paths": {},
    "dropping_chains": [],
    "elapsed": 0.1,
    "time": NOW,
}

CLUSTER = ClusterFacts(
    nodes={
        "bootstrap": ExistingNode(
            "bootstrap", ("10.200.0.10",), "b" * 32, "uuid-b", ("52:54:00:00:00:10",), "2.0", True
        )
    },
    endpoints=(
        Endpoint("api", "API server of bootstrap", "10.200.0.10", 6443),
        Endpoint("salt-master", "Salt master, publisher", "10.200.0.10", 4505),
        Endpoint("salt-master", "Salt master, requests", "10.200.0.10", 4506),
        Endpoint("artifacts", "artifact store", "10.200.0.10", 8080),
    ),
    etcd_peers={"bootstrap": "10.200.0.10"},
    master_key=compute_fingerprint(MASTER_KEY),
    version="2.0",
    pod_cidr="10.233.0.0/16",
    service_cidr="10.96.0.0/12",
    architecture="amd64",
    workload_mtu=1460,
)
INBOUND: Mapping[str, Mapping[int, str]] = {"bootstrap": {2379: "", 2380: ""}}


def node(
    name: str = NAME,
    node_roles: tuple[str, ...] = (roles.MASTER, roles.ETCD),
    address: str = ADDRESS,
) -> NodeSpec:
    return NodeSpec(name, "2.0", node_roles, (), address=address)


def facts(changes: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the facts of the good host with these changes.

    A path such as ``selinux|mode`` names a nested value.
    """
    changed = copy.deepcopy(FACTS)
    for path, value in (changes or {}).items():
        container: Any = changed
        *parents, last = path.split("|")
        for parent in parents:
            container = container[parent]
        container[last] = value
    return changed


def host(
    changes: Mapping[str, Any] | None = None,
    node: NodeSpec | None = None,
    others: Mapping[str, Mapping[str, Any]] | None = None,
    cluster: ClusterFacts = CLUSTER,
    inbound: Mapping[str, Mapping[int, str]] = INBOUND,
    thresholds: Thresholds | None = None,
    dnf: DnfResult | None = None,
) -> CheckContext:
    """Return the context of a host with changed facts; by default a good control-plane host."""
    return CheckContext(
        node or globals()["node"](),
        facts(changes),
        others or {},
        NOW,
        cluster,
        inbound,
        thresholds or Thresholds(),
        dnf=dnf,
    )


def other(number: int, changes: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the facts of another good host."""
    address, mac = f"10.200.0.{number}", f"52:54:00:00:00:{number}"
    identity = {
        "hostname": f"host-{number}",
        "machine_id": f"{number}" * 16,
        "product_uuid": f"uuid-{number}",
        "interfaces": {"host0": interface(address, mac=mac)},
        "addresses": [address, "127.0.0.1"],
    }
    return facts({**identity, **(changes or {})})


def run_checks(*hosts: CheckContext) -> list[Finding]:
    return findings.run_checks(hosts)


def checks(*hosts: CheckContext) -> list[tuple[str, str]]:
    """Return (check, severity) of every finding."""
    return [(finding.check, finding.severity) for finding in run_checks(*hosts)]


def write(root: Path, name: str, text: str) -> Path:
    path = root / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def cluster_with(**changes: Any) -> ClusterFacts:
    return dataclasses.replace(CLUSTER, **changes)


def cluster_with_node(name: str, **changes: Any) -> ClusterFacts:
    """Return the cluster facts with one more Node."""
    return cluster_with(nodes={**CLUSTER.nodes, name: ExistingNode(name, **changes)})


def directory_with(path: str, **changes: Any) -> dict[str, Any]:
    """Return a change of the facts. By default, the file system is half empty."""
    size_mb = 2 * (changes.get("free_mb") or 50_000)
    return {f"directories|{path}": {**EXT4, "size_mb": size_mb, **changes}}


CONTAINERD, KUBELET, ETCD = "/var/lib/containerd", "/var/lib/kubelet", "/var/lib/etcd"
TWO_APIS = cluster_with(endpoints=(Endpoint("api", "A", "10.200.0.10", 6443), Endpoint("api", "B", "10.200.0.12", 6443),
                             *CLUSTER.endpoints[1:]))  # fmt: skip
NAMED = cluster_with(
    endpoints=(
        Endpoint("artifacts", "store", "store.example.com", 80),
        *CLUSTER.endpoints[:3],
    )
)

# The lists of MetalK8s's saltenv for version 2.0, in the form of 134.
LISTS = parse_host_requirements(
    {
        "conflicting_services": ["firewalld"],
        "kubeadm_preflight": {"mandatory": {"sysctl_values": {"net.ipv4.ip_forward": 1, "fs.inotify.max_user_instances": 8192}}},
        "repo": {"conflicting_packages": {"docker": None, "docker-ce": None, "podman": ["3.4"]}, "port": 8080},
        "networks": {"listening_process_per_role": {
            "bootstrap": {"control_plane_ip:4505": {"expected": "salt-master"}},
            "master": {"control_plane_ip:6443": {"expected": "kube-apiserver"}, "127.0.0.1:7443": {"expected": "nginx"}},
            "node": {"control_plane_ip:9100": {"expected": "node_exporter"}, "127.0.0.1:9099": {"expected": "calico-node"},
                     "control_plane_ip:10250": {"expected": "kubelet"}},
        }},
    }
)  # fmt: skip
SYSTEMS = {"rhel": ("8", "9"), "rocky": ("8", "9")}
LISTS = replace(LISTS, systems=SYSTEMS)
METALK8S_PROFILE = dataclasses.replace(PROFILE, requirements=LISTS)
PLANES = {"control_plane": ("192.0.2.0/24", "10.200.0.0/24"), "workload_plane": ("10.150.0.0/24",)}
METALK8S = cluster_with(
    profiles={"2.0": METALK8S_PROFILE},
    control_plane=("10.200.0.0/24",),
    workload_plane=("10.200.0.0/16",),
)


def metalk8s(changes: dict[str, Any], *node_roles: str) -> CheckContext:
    """Return a host that MetalK8s's saltenv deploys, by default a control-plane host."""
    declared = node(node_roles=node_roles) if node_roles else None
    return host({"system": ROCKY["system"], **changes}, node=declared, cluster=METALK8S)


# A bare Rocky 8.10 as its installer leaves it, from facts about the system: no such host was run.
ROCKY: dict[str, Any] = {
    "system": {"id": "rocky", "version": "8.10"},
    "python": [3, 6, 8],
    "selinux": {"mode": "enforcing", "configured": "enforcing"},
    "services": {"firewalld": {"active": True, "enabled": True}},
    "cgroups": {"version": 1, "controllers": ["cpuset", "cpu", "cpuacct", "blkio", "memory", "devices", "freezer", "pids"]},
    "modules": {"overlay": "loadable", "br_netfilter": "loadable", "nf_conntrack": "loaded"},
    "sysctls|kernel.pid_max": "32768",
    "sysctl_files": [["/usr/lib/sysctl.d/50-pid-max.conf", "kernel.pid_max", "4194304"],
                     ["/usr/lib/sysctl.d/60-libvirtd.conf", "fs.aio-max-nr", "1048576"]],
    **directory_with("/var/lib/containerd", type="xfs", ftype=True), **directory_with("/var/lib/kubelet", type="xfs", ftype=True),
    **directory_with("/var/lib/etcd", type="xfs", ftype=True),
    "swap": True,
}  # fmt: skip

BEHIND_STUB = {"name_servers": ["127.0.0.53"], "resolved_servers": ["10.200.0.53"]}

# Code, severity, words of the finding, and a host with one fault.
FAULTS: list[tuple[str, str, str, CheckContext]] = [
    ("os", W, "debian 11", host({"system|version": "11"})),
    ("os", W, "debian of unknown version", host({"system|version": ""})),
    ("os", W, "arch", host({"system": {"id": "arch", "version": ""}})),
    ("os", W, "an unknown system", host({"system": {"id": "", "version": "1"}})),
    ("os", E, "debian 13", metalk8s({"system": {"id": "debian", "version": "13"}})),
    ("architecture", E, "riscv64", host({"architecture": "riscv64"})),
    ("architecture", E, "aarch64", host({"architecture": "aarch64"})),
    ("architecture", E, "x86_64", host(cluster=cluster_with(architecture="arm64"))),
    ("architecture", E, "aarch64", metalk8s({"architecture": "aarch64"})),
    ("python", E, "3.8.10", host({"python": [3, 8, 10]})),
    ("privilege", E, "uid 1000", host({"uid": 1000})),
    ("systemd", E, "another init system", host({"systemd": False})),
    ("clock", E, "+5.1 s from the master", host({"time": 1005.1})),
    ("clock", E, "-100.0 s from the master", host({"time": 900.0})),
    ("hostname-mismatch", W, "localhost", host({"hostname": "localhost"})),
    ("hostname-duplicate", E, "bootstrap, which is another node", host({"hostname": "bootstrap"})),
    ("hostname-duplicate", E, "cp-2, which is another node", host({"hostname": "cp-2"}, others={"cp-2": other(12)})),
    ("hostname-duplicate", E, "cp-2.example.com, which is another", host({"hostname": "cp-2.example.com"}, others={"cp-2": other(12)})),
    ("machine-id-missing", E, "none", host({"machine_id": ""})),
    ("machine-id-duplicate", E, "also on cp-2", host(others={"cp-2": other(12, {"machine_id": "a" * 32})})),
    ("machine-id-duplicate", E, "also on bootstrap", host({"machine_id": "B" * 32})),
    ("product-uuid", E, "also on cp-2", host(others={"cp-2": other(12, {"product_uuid": UUID.upper()})})),
    ("product-uuid", E, "also on bootstrap", host({"product_uuid": "UUID-B"})),
    ("mac", E, "also on cp-2", host(others={"cp-2": other(12, {"interfaces|host0|mac": MAC.upper()})})),
    ("mac", E, "also on bootstrap", host({"interfaces|host0|mac": "52:54:00:00:00:10"})),
    ("address", E, "ip does not list", host({"addresses": None})),
    ("address-missing", E, "10.200.0.99", host({"addresses": ["10.200.0.99", "127.0.0.1"]})),
    ("address-missing", E, "none", host({"addresses": ["127.0.0.1"]})),
    ("address-duplicate", E, "also on cp-2", host(others={"cp-2": other(12, {"addresses": [ADDRESS, "10.200.0.12"]})})),
    ("address-duplicate", E, "also on old", host(cluster=cluster_with_node("old", addresses=(ADDRESS,)))),
    ("address-duplicate", E, "52:54:00:00:00:99", host({"address_conflicts": {ADDRESS: ["52:54:00:00:00:99"]}})),
    ("swap-on", E, "on", host({"swap": True})),
    ("swap-at-boot", W, "after the next boot", host({"swap_at_boot": True})),
    ("cgroups", E, "version 2 without memory", host({"cgroups|controllers": ["cpuset", "cpu", "pids"]})),
    ("cgroups", E, "version 1 without cpuset, pids", host({"cgroups": {"version": 1, "controllers": ["cpu", "memory"]}})),
    ("cgroups-v1", W, "version 1", host({"cgroups|version": 1}, cluster=cluster_with(refuses_cgroup_v1=True))),
    ("kernel-modules", E, "no br_netfilter", host({"modules|br_netfilter": "missing", "modules|overlay": None})),
    ("sysctls-overridden", E, "ip_forward = 0 in /etc/sysctl.d/99-hard.conf",
     host({"sysctl_files": [["/etc/sysctl.d/99-hard.conf", "net.ipv4.ip_forward", "0"]]})),
    ("sysctls-too-low", W, "max_user_instances = 16", host({"sysctls|fs.inotify.max_user_instances": "16"})),
    ("cpu", E, "1", host({"cpus": 1})),
    ("memory", E, "1699 MB", host({"memory_mb": 1699})),
    ("disk", E, "4999 MB free at /data for /var/lib/containerd", host(directory_with(CONTAINERD, mount="/data", free_mb=4999))),
    ("disk", E, "/var/lib/etcd", host(directory_with(ETCD, mount="/etcd", free_mb=10))),
    *(("disk", E, f"5 MB free at {path}", host(directory_with(path, mount=path, free_mb=5)))
      for path in ("/opt", "/usr/local", "/var/cache", "/var/log", "/var/tmp")),
    *(("disk", E, f"5 MB free at {path}", metalk8s(directory_with(path, mount=path, free_mb=5))) for path in ("/opt", "/usr", "/var/lib")),
    ("disk", E, "900 inodes free at /opt", host(directory_with("/opt", mount="/opt", free_inodes=900))),
    # Each directory would fit alone.
    ("disk", E, "400 MB free at /sw", host({**directory_with("/opt", mount="/sw", free_mb=400), **directory_with("/usr/local", mount="/sw", free_mb=400)})),
    ("disk", W, "5 MB free at /opt", host({**directory_with("/opt", mount="/opt", free_mb=5), "minion_id": NAME})),
    ("filesystem-read-only", E, "read-only: /usr", metalk8s(directory_with("/usr", mount="/usr", read_only=True))),
    ("disk", E, "7 inodes", host(directory_with(KUBELET, free_inodes=7))),
    ("filesystem-unsuitable-for-images", E, "nfs4 at /mnt", host(directory_with(CONTAINERD, type="nfs4", mount="/mnt", free_mb=None))),
    ("filesystem-unsuitable-for-images", E, "overlay at /", host(directory_with(CONTAINERD, type="overlay"))),
    ("filesystem-unsuitable-for-etcd", E, "tmpfs at /run/etcd", host(directory_with(ETCD, type="tmpfs", mount="/run/etcd"))),
    ("filesystem-unsuitable-for-etcd", E, "nfs4 at /", host(directory_with(ETCD, type="nfs4"))),
    ("filesystem-unsuitable-for-etcd", W, "overlay at /", host(directory_with(ETCD, type="overlay"))),
    ("filesystem-unsuitable-for-images", E, "fuse.sshfs", host(directory_with(CONTAINERD, type="fuse.sshfs"))),
    ("filesystem-xfs-ftype", E, "ftype=0", host(directory_with(CONTAINERD, type="xfs", ftype=False))),
    ("filesystem-read-only", E, "read-only: /etcd", host(directory_with(ETCD, read_only=True, mount="/etcd"))),
    ("filesystem-unsuitable-for-images", W, "bcachefs", host(directory_with(CONTAINERD, type="bcachefs"))),
    ("fsync", W, "10.1 ms", host({"fsync|p99_ms": 10.1})),
    ("fsync", E, "100.1 ms", host({"fsync|p99_ms": 100.1})),
    ("ports", E, "10250", host({"ports": [22, 10250]})),
    # If another process listens on 2379, it is unknown whether the members could reach etcd there.
    ("ports", E, "2379", host({"ports": [2379], "listen|2379|problem": "EADDRINUSE"},
                              inbound={"bootstrap": {2379: "connection refused", 2380: ""}})),
    ("packages-conflict", E, "containerd.io, docker-ce", host({"packages": ["containerd.io", "docker-ce"],
                                                      "services": {"docker": {"active": True, "enabled": True}}})),
    ("packages-missing-directory", E, "/etc/kubernetes/manifests", metalk8s({"missing_directories": ["/etc/kubernetes/manifests"]})),
    # The deployment of this host has already failed for this reason.
    ("packages-missing-directory", E, "/etc/kubernetes/manifests", metalk8s({"missing_directories": ["/etc/kubernetes/manifests"], "minion_id": NAME})),
    ("services", E, "firewalld runs", host({"services": {"firewalld": {"active": True, "enabled": True}}})),
    ("services", E, "docker runs", host({"services": {"docker": {"active": True, "enabled": False}}})),
    ("services-masked", E, "masked: salt-minion", host({"services": {"salt-minion": {"active": False, "enabled": False, "masked": True}}})),
    ("services", W, "ufw is enabled", host({"services": {"ufw": {"active": False, "enabled": True}}})),
    ("selinux-enforcing", E, "enforcing", host({"selinux|mode": "enforcing"})),
    ("selinux-enforcing-at-boot", W, "until the next boot", host({"selinux": {"mode": "permissive", "configured": "enforcing"}})),
    ("sysctls-overridden", E, "ip_forward = 0 in /etc/sysctl.d/70-x.conf",
     metalk8s({"sysctl_files": [["/etc/sysctl.d/70-x.conf", "net.ipv4.ip_forward", "0"]]})),
    ("sysctls-overridden", E, "max_user_instances = 1024",
     metalk8s({"sysctl_files": [["/etc/sysctl.d/70-x.conf", "fs.inotify.max_user_instances", "1024"]]})),
    ("sysctls-file-rejected", E, "/etc/sysctl.conf sets vm.swappiness",
     metalk8s({"sysctl_ini": {"/etc/sysctl.conf": {"problem": "sets vm.swappiness more than once", "values": {}}}})),
    ("ports", E, "6443 (haproxy)", metalk8s({"ports": [22, 6443], "listeners": [["0.0.0.0", 6443, "haproxy"]]})),
    ("ports", E, "9100 (an unknown process)", metalk8s({"ports": [9100], "listeners": [[ADDRESS, 9100, ""]]}, roles.NODE)),
    ("ports", E, "9099 (nginx)", metalk8s({"ports": [9099], "listeners": [["::", 9099, "nginx"]]}, roles.NODE)),
    # Not in the list of a worker, but the deployment's own proxy needs it.
    ("ports", E, "7443", metalk8s({"ports": [7443], "listeners": []}, roles.NODE)),
    ("packages-conflict", E, "docker-ce", metalk8s({"packages": ["docker-ce"]})),
    ("packages-possible-conflict", W, "podman is installed", metalk8s({"packages": ["podman"]})),
    ("services", E, "firewalld runs", metalk8s({"services": {"firewalld": {"active": True, "enabled": True}}})),
    ("services", E, "firewalld is enabled", metalk8s({"services": {"firewalld": {"active": False, "enabled": True}}})),
    ("services-masked", E, "masked: kubelet", metalk8s({"services": {"kubelet": {"active": False, "enabled": False, "masked": True}}})),
    ("services", W, "k3s runs", metalk8s({"services": {"k3s": {"active": True, "enabled": True}}})),
    ("network-overlap", E, f"{ADDRESS} inside the Pod network", host(cluster=cluster_with(pod_cidr="10.200.0.0/16"))),
    ("network-family", E, f"{ADDRESS} is IPv4, but the Pod network fd00:233::/48 is IPv6",
     host(cluster=cluster_with(pod_cidr="fd00:233::/48"))),
    ("network-overlap", W, "10.96.7.7 inside the Service", host({"interfaces|eth1": interface("10.96.7.7")})),
    ("planes-no-address", E, "no address in the workload plane (10.150.0.0/24)", host(cluster=cluster_with(**PLANES))),
    ("planes-no-address", E, "no address in the control plane (192.0.2.0/24)",
     host(cluster=cluster_with(control_plane=("192.0.2.0/24",), workload_plane=("10.200.0.0/24",)))),
    ("planes-no-address", E, f"{ADDRESS} is declared and is not in the control plane (10.7.0.0/24)",
     host({"interfaces|eth1": interface("10.7.0.5")}, cluster=cluster_with(control_plane=("10.7.0.0/24",)))),
    ("planes-several-addresses", W, f"{ADDRESS}, 10.200.0.99 are all in the control plane",
     metalk8s({"interfaces|eth1": interface("10.200.0.99")})),
    ("planes-several-addresses", E, f"10.200.0.9, {ADDRESS} are all in the control plane",
     metalk8s({"interfaces|eth1": interface("10.200.0.9")})),
    ("route", E, "none to 10.96.0.0/12: no route to the network", host({"route": "no route to the network"})),
    ("subnet", E, "10.200.0.10 is behind the gateway 10.7.0.1", host({"paths|10.200.0.10|gateway": "10.7.0.1"})),
    ("mtu", E, "packets of 9000 bytes do not arrive at 10.200.0.10", host({"paths|10.200.0.10": {"gateway": "", "mtu": 9000, "passes": False}})),
    ("mtu", W, "those of TCP do", host({"paths|10.200.0.10": {"gateway": "", "mtu": 9000, "passes": False, "tcp_passes": True}})),
    ("links-no-carrier", E, "host0 (10.200.0.11, control plane) has no carrier", host({"interfaces|host0|carrier": False})),
    ("links-no-carrier", E, "has no carrier", host({"system": ROCKY["system"], "interfaces|host0|carrier": False}, cluster=replace(METALK8S, workload_mtu=None))),
    ("bgp", E, "timed out", replace(host(), bgp=BgpConnections(f"{ADDRESS}:179", "timed out", {}))),
    ("firewall", E, "TCP 10250: connection refused", replace(host(), server_ports={10250: "connection refused", 6443: ""})),
    ("firewall", E, "the chain ip filter FORWARD drops the traffic of Pods", host({"dropping_chains": [FORWARD_POLICY]})),
    ("repositories-dnf-failed", E, "exclude filtering", replace(metalk8s({}), dnf=EXCLUDED)),
    ("repositories-unavailable", W, "404", replace(metalk8s({"minion_id": NAME}), dnf=UNAVAILABLE)),
    ("packages-copy-failed", E, "Connection closed", replace(metalk8s({}), copy=CopyResult("scp: Connection closed", True))),
    ("dns-unresolved", E, "store.example.com: the name does not resolve",
     host({"resolve": {"store.example.com": "the name does not resolve"}, "connections|store.example.com:80": None},
          cluster=NAMED)),
    ("dns-unresolved", E, "no answer in time", host({"resolve": {"store.example.com": None}}, cluster=NAMED)),
    *(("dns-loopback-only", W, f"loopback: {server}", host({"name_servers": [server]})) for server in ("127.0.0.53", "::1", "0.0.0.0")),
    ("dns-loopback-only", W, "loopback", metalk8s(BEHIND_STUB)),
    ("dns-loopback-only", E, "loopback", metalk8s(BEHIND_STUB, roles.INFRA)),
    ("dns-loopback-only", W, "loopback", host(BEHIND_STUB, cluster=cluster_with(resolv_conf="/etc/resolv.conf"))),
    ("api", E, "API server of bootstrap 10.200.0.10:6443: no answer", host({"connections|10.200.0.10:6443": "no answer"})),
    ("api", W, "B 10.200.0.12:6443", host({"connections|10.200.0.12:6443": "no answer"}, cluster=TWO_APIS)),
    ("artifacts", E, "8080: connection refused", host({"connections|10.200.0.10:8080": "connection refused"})),
    ("salt-master", E, "4506: no answer", host({"connections|10.200.0.10:4506": "no answer"})),
    ("etcd-peers", E, "bootstrap 10.200.0.10:2380: no answer", host({"connections|10.200.0.10:2380": "no answer"})),
    ("etcd-inbound", E, "from bootstrap to 2380: no answer", host(inbound={"bootstrap": {2379: "", 2380: "no answer"}})),
    ("etcd-inbound", E, "from cp-2 to 2380: no answer",
     host(others={"cp-2": other(12, {f"connections|{ADDRESS}:2379": "", f"connections|{ADDRESS}:2380": "no answer"})})),
    ("leftovers-files", E, "/var/lib/etcd/member", host({"leftovers": ["/var/lib/etcd/member"]})),
    ("leftovers-files", E, "of the minion w-7", host({"leftovers": ["/etc/salt/pki/minion/minion.pem"], "minion_id": "w-7"})),
    ("leftovers-files", E, "/etc/kubernetes/pki", host({"leftovers": ["/etc/kubernetes/pki"], "minion_id": NAME, "master_key": "xx"},
                                                 cluster=cluster_with(master_key=compute_fingerprint(MASTER_KEY)))),
    ("leftovers-interfaces", E, "the interfaces cni0, kube-ipvs0 of another", metalk8s({"leftovers": ["/sys/class/net/cni0", "/sys/class/net/kube-ipvs0"]})),
    ("minion-options", E, "/etc/salt/minion.d/site.conf sets id: template, master: salt.corp",
     host({"minion_options": [["/etc/salt/minion.d/site.conf", "id", "template"], ["/etc/salt/minion.d/site.conf", "master", "salt.corp"]]})),
    ("minion-options", E, "a.conf sets master_finger: ab:cd",
     host({"minion_options": [["/etc/salt/minion.d/a.conf", "master_finger", "ab:cd"]]}, cluster=cluster_with(master_key="12:34"))),
    ("minion-options", E, "z.conf sets id: template; /etc/salt/minion.d/a.conf sets pki_dir: /x",
     metalk8s({"minion_options": [["/etc/salt/minion.d/z.conf", "id", "template"], ["/etc/salt/minion.d/a.conf", "pki_dir", "/x"]]})),
    ("stale-node-name-taken", E, "is the machine " + "c" * 32, host(cluster=cluster_with_node(NAME, machine_id="c" * 32, deployed=True))),
    ("stale-node-name-taken", E, "this host has no key", host(cluster=cluster_with(keys={NAME: compute_fingerprint(MINION_KEY)}))),
    ("stale-node-name-taken", E, "this host's key is", host({"minion_key": "other", "minion_id": NAME}, cluster=cluster_with(keys={NAME: "ab:cd"}))),
    ("version", E, "2.0", host(cluster=cluster_with(version="2.1"))),
]  # fmt: skip
