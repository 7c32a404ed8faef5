"""Each fault is reported by exactly one check. A missing fact is neither a pass nor a failure."""

from __future__ import annotations

import copy
import dataclasses
from collections import UserDict
from dataclasses import replace
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.config.preflight import CHECK_NAMES, CheckName, Thresholds
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.operations.preflight import findings
from metalk8s_expand.operations.preflight.checks import context as checks_context
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    Endpoint,
    ExistingNode,
    UnknownFactError,
)
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts
from tests.unit.metalk8s_expand.operations.preflight.checks.hosts import (
    ADDRESS,
    CONTAINERD,
    ETCD,
    FAULTS,
    KUBELET,
    MASTER_KEY,
    METALK8S,
    METALK8S_PROFILE,
    MINION_KEY,
    NAME,
    PLANES,
    ROCKY,
    E,
    U,
    W,
    checks,
    cluster_with,
    cluster_with_node,
    directory_with,
    host,
    interface,
    metalk8s,
    other,
    run_checks,
)


@pytest.mark.parametrize(
    ("code", "severity", "words", "faulty"), FAULTS, ids=[f"{row[0]}: {row[2]}" for row in FAULTS]
)
def test_fault_is_found_by_its_own_check_only(code, severity, words, faulty) -> None:
    [finding] = run_checks(faulty)
    assert (finding.node, finding.code, finding.severity) == (NAME, code, severity)
    assert code.startswith(finding.check)
    assert words in finding.found
    assert finding.wanted
    assert finding.hint.text
    # Another check that relied on the skipped one may now be unknown.
    remaining = findings.run_checks([faulty], lambda name: {finding.check})
    assert {each.severity for each in remaining} <= {U}


def test_faults_cover_every_check() -> None:
    missing = set(CHECK_NAMES) - {run_checks(faulty)[0].check for *_, faulty in FAULTS}
    assert not missing, f"add a host with the fault to FAULTS in hosts.py for {missing}"


GOOD: list[Any] = [
    pytest.param(host({"python": [3, 6, 8]}, cluster=cluster_with(pre_flight="/etc/salt/ssh-preflight.sh")), id="Python will be installed"),
    pytest.param(host({"swap": True}, cluster=cluster_with(accepts_swap=True)), id="swap that the kubelets accept"),
    pytest.param(metalk8s({"swap": True}), id="swap that MetalK8s turns off"),
    pytest.param(host(cluster=cluster_with(endpoints=(*hosts.CLUSTER.endpoints, Endpoint("api", "own", ADDRESS, 6443)))), id="its own API server"),
    pytest.param(host({"connections|10.200.0.10:2380": "no answer"}, hosts.node(node_roles=(roles.MASTER,))), id="a master that is only a client of etcd"),
    pytest.param(host(), id="a control-plane host"),
    pytest.param(host(node=hosts.node(node_roles=(roles.NODE,)), changes={"fsync": None, "listen": None}), id="a worker"),
    pytest.param(host(node=hosts.node(node_roles=hosts.ALL_ROLES)), id="all roles"),
    pytest.param(host({"python": [3, 9, 0]}), id="the oldest python"),
    pytest.param(host({"architecture": "aarch64"}, cluster=cluster_with(architecture="arm64")), id="arm"),
    pytest.param(host(directory_with("/opt", mount="/opt", free_mb=1000)), id="a small /opt that is large enough"),
    pytest.param(host({"interfaces|host0|mac": ""}), id="an interface without a MAC"),
    pytest.param(host({"name_servers": []}, hosts.node(node_roles=(roles.NODE,))), id="no name server, and no CoreDNS"),
    pytest.param(host({"name_servers": []}, hosts.node(node_roles=(roles.INFRA,))), id="no name server, but dns_upstream"),
    pytest.param(host(hosts.BEHIND_STUB), id="the kubelet bypasses systemd-resolved"),
    pytest.param(host({"name_servers": ["::1"]}, cluster=cluster_with(resolv_conf="/etc/pods.conf")), id="Pods have their own resolv.conf"),
    pytest.param(host({"product_uuid": None}, others={"cp-2": other(12, {"product_uuid": None})},
                      cluster=cluster_with(nodes={"bootstrap": ExistingNode("bootstrap", machine_id="b" * 32, product_uuid="B" * 32)})),
                 id="a firmware without a UUID, as those of all hosts"),
    pytest.param(host({"system": {"id": "ubuntu", "version": "22.04"}}), id="ubuntu"),
    pytest.param(host({"system": {"id": "rocky", "version": "8.10"}}), id="rocky"),
    pytest.param(host({"interfaces|eth1": interface("10.150.0.5")}, cluster=cluster_with(**PLANES)), id="an address in each plane"),
    pytest.param(host({"interfaces|eth1": interface("10.200.0.99")}, cluster=cluster_with(control_plane=("10.200.0.0/24",))),
                 id="two control-plane addresses without MetalK8s"),
    pytest.param(metalk8s({"packages": ["containerd.io", "kubelet"], "services": {"containerd": {"active": True, "enabled": True}}}),
                 id="packages of MetalK8s"),
    pytest.param(metalk8s({"ports": [9100], "listeners": [["0.0.0.0", 9100, "node_exporter"]]}), id="the process that MetalK8s expects"),
    pytest.param(metalk8s({"ports": [9100], "listeners": [["192.0.2.1", 9100, "nginx"]]}), id="a port at another address"),
    pytest.param(metalk8s({"ports": [4505], "listeners": []}), id="a port of the bootstrap node"),
    pytest.param(metalk8s({"selinux": {"mode": "enforcing", "configured": "enforcing"}}), id="SELinux on MetalK8s"),
    pytest.param(metalk8s({"sysctl_files": [["/usr/lib/sysctl.d/50-x.conf", "net.ipv4.ip_forward", "0"]]}), id="overridden by MetalK8s"),
    pytest.param(host({"hostname": "CP-1.example.com"}), id="a full host name"),
    pytest.param(host({"hostname": "cp-1"}, node=hosts.node("cp-1.example.com")), id="a node with a domain"),
    pytest.param(host({"time": 1005.0}), id="5 s ahead"),
    pytest.param(host({"time": 995.0}), id="5 s behind"),
    pytest.param(host(others={"cp-2": other(12)}), id="a second new host"),
    pytest.param(host({"interfaces|bmc0": {"mac": "b0:3a:f2:b6:05:9f", "addresses": []}},
                      others={"cp-2": other(12, {"interfaces|bmc0": {"mac": "b0:3a:f2:b6:05:9f", "addresses": []}})}),
                 id="the same management controller"),
    pytest.param(host(cluster=cluster_with_node(NAME, addresses=(ADDRESS,), machine_id="a" * 32, deployed=True)), id="its own Node"),
    pytest.param(host(cluster=cluster_with_node(NAME)), id="its own Node, registered only"),
    pytest.param(host({"memory_mb": 1700}), id="just enough memory"),
    pytest.param(host(directory_with(CONTAINERD, free_mb=5000)), id="just enough disk"),
    pytest.param(host(directory_with(CONTAINERD, type="btrfs", free_inodes=None)), id="a file system without inodes"),
    pytest.param(host(directory_with(CONTAINERD, type="xfs", ftype=True)), id="xfs"),
    pytest.param(host({"fsync|p99_ms": 10.0}), id="just fast enough"),
    pytest.param(host({"ports": [22, 10257]}, node=hosts.node(node_roles=(roles.NODE,))), id="ports of other roles"),
    pytest.param(host({"sysctl_files": [["/usr/lib/sysctl.d/50-x.conf", "net.ipv4.ip_forward", "0"]]}), id="overridden by the standalone deployment"),
    pytest.param(host({"sysctl_files": [["/etc/sysctl.d/99-x.conf", "net.ipv4.ip_forward", "1"]]}), id="set twice"),
    pytest.param(host({"interfaces|cni0": interface("10.233.1.1")}), id="a Pod network's own interface"),
    pytest.param(host({"leftovers": ["/etc/cni/net.d/87-podman-bridge.conflist"]}), id="podman's network"),
    pytest.param(host({"leftovers": ["/etc/cni/net.d/cni.lock"]}), id="podman's lock"),
    pytest.param(
        replace(
            hosts.metalk8s({"interfaces|eth1": interface("10.200.0.9"), "minion_id": NAME}),
            cluster=replace(hosts.METALK8S, added_roles={NAME: (roles.ETCD,)}, nodes={NAME: ExistingNode(NAME, (hosts.ADDRESS,), hosts.FACTS["machine_id"], deployed=True)}),
        ),
        id="a lower virtual IP on a node that gets the etcd role",
    ),
    pytest.param(hosts.metalk8s({"leftovers": ["/sys/class/net/kube-ipvs0"], "minion_id": NAME, "master_key": MASTER_KEY}), id="an interface of a resumed node"),
    pytest.param(host({"leftovers": ["/sys/class/net/cni0"]}), id="an interface that the deployment removes"),
    pytest.param(host({"cgroups|version": 1}), id="cgroup v1 before Kubernetes 1.35"),
    pytest.param(host(cluster=cluster_with(refuses_cgroup_v1=True)), id="cgroup v2 on Kubernetes 1.35"),
    pytest.param(host({"minion_options": [["/etc/salt/minion.d/a.conf", "master_finger", "12:34"]]}, cluster=cluster_with(master_key="12:34")),
                 id="finger of this master"),
    pytest.param(host({"minion_options": [["/etc/salt/minion.d/a.conf", "id", NAME], ["/etc/salt/minion.d/a.conf", "master", "10.200.0.10"]]}),
                 id="a minion of this master"),
    pytest.param(metalk8s({"minion_options": [["/etc/salt/minion.d/99-metalk8s.conf", "id", NAME], ["/etc/salt/minion.d/10.conf", "master", "x"]]}),
                 id="options that MetalK8s overrides"),
    pytest.param(metalk8s({"paths|10.200.0.10|gateway": "10.7.0.1"}), id="another subnet with the tunnels of MetalK8s"),
    pytest.param(host({"services": {"firewalld": {"active": False, "enabled": False}}}), id="a firewall that is off"),
    pytest.param(host({"services": {"firewalld": {"active": False, "enabled": False, "masked": True}}}), id="a masked firewall"),
    pytest.param(host({"services": {"salt-minion": {"active": True, "enabled": True}}}), id="a running minion"),
    pytest.param(host({"selinux": {"mode": "permissive", "configured": "permissive"}}), id="permissive"),
    pytest.param(host({"listen|2380|heard": ["10.200.0.10"]}, inbound={"bootstrap": {2379: ""}}), id="connection received without a result from the member"),
    pytest.param(host(others={"cp-2": other(12, {f"connections|{ADDRESS}:2380": ""})}), id="reached by another new member"),
    pytest.param(host(cluster=cluster_with(keys={NAME: compute_fingerprint(MINION_KEY)}), changes={"minion_key": MINION_KEY}), id="its key"),
    pytest.param(
        host({"leftovers": ["/etc/salt/pki/minion/minion.pem"], "minion_key": MINION_KEY}, cluster=cluster_with(keys={NAME: compute_fingerprint(MINION_KEY)})),
        id="the key of a run that failed",
    ),
]  # fmt: skip


@pytest.mark.parametrize("good", GOOD)
def test_good_host_has_no_finding(good: CheckContext) -> None:
    assert run_checks(good) == []


def test_bare_rocky_8_lacks_what_its_operator_must_change() -> None:
    cluster = dataclasses.replace(METALK8S, pre_flight="/etc/salt/ssh-preflight.sh")
    assert checks(host(ROCKY, cluster=cluster)) == [("services", E)]


RESUMED = {
    "minion_id": NAME, "minion_key": MINION_KEY, "master_key": MASTER_KEY, "ports": [22, 2379, 2380, 6443, 10250, 7443], "listen": {},
    "leftovers": ["/etc/kubernetes/pki", "/var/lib/etcd/member", "/etc/salt/pki/minion/minion.pem", "/etc/cni/net.d/10-flannel.conflist"],
    "packages": ["kubelet"], "services": {"kubelet": {"active": True, "enabled": True}, "containerd": {"active": True, "enabled": True}},
    "interfaces|cni0": {"mac": "0a:00:00:00:00:01", "addresses": ["10.233.1.1"]},
}  # fmt: skip


@pytest.mark.parametrize(
    "known", [{}, {"master_key": "", "keys": {NAME: compute_fingerprint(MINION_KEY)}}]
)
def test_resumed_host_has_no_finding(known: dict[str, Any]) -> None:
    assert (
        run_checks(
            host(
                RESUMED,
                inbound={"bootstrap": {2379: "connection refused"}},
                cluster=cluster_with(**known),
            )
        )
        == []
    )


def test_host_of_other_cluster_with_same_name_is_not_resumed() -> None:
    faulty = host(RESUMED, cluster=cluster_with(master_key="of:another"))
    assert {check for check, _ in checks(faulty)} == {"ports", "packages", "services", "leftovers"}


def test_host_that_no_key_ties_to_this_master_is_not_resumed() -> None:
    assert checks(host(RESUMED, cluster=cluster_with(master_key=""))) == [("leftovers", E)]


def test_other_distribution_on_resumed_host_is_found() -> None:
    assert checks(host({**RESUMED, "services": {"k3s": {"active": True, "enabled": True}}})) == [
        ("services", E)
    ]


FACT_BY_CHECK: dict[str, str] = {
    "os": "system", "architecture": "architecture", "python": "python", "privilege": "uid", "systemd": "systemd", "clock": "time",
    "hostname": "hostname", "machine-id": "machine_id", "product-uuid": "product_uuid", "swap": "swap", "cgroups": "cgroups",
    "kernel-modules": "modules", "cpu": "cpus", "memory": "memory_mb", "fsync": "fsync", "ports": "ports", "packages": "packages",
    "services": "services", "selinux": "selinux", "route": "route", "etcd-inbound": "listen", "leftovers": "leftovers",
}  # fmt: skip


@pytest.mark.parametrize(("check", "fact"), FACT_BY_CHECK.items())
def test_missing_fact_is_unknown(check: str, fact: str) -> None:
    [finding] = run_checks(host({fact: None}))
    assert (finding.check, finding.severity) == (check, E if check == "leftovers" else U)


UNKNOWN: list[tuple[list[str], CheckContext]] = [
    (["mac", "network", "links"], host({"interfaces": None})),
    (["mac"], host({"interfaces|host0|mac": None})),
    (["architecture"], host(cluster=cluster_with(architecture=""))),
    (["swap"], host({"swap_at_boot": None})),
    (["sysctls"], host({"sysctls|kernel.pid_max": None})),
    (["disk"], host(directory_with(KUBELET, type="nfs4", mount=KUBELET, free_mb=None))),
    (["disk", "filesystem"], host({"directories|/opt": None})),
    (["subnet", "mtu"], host({"paths": {}})),
    (["subnet", "mtu"], host({"paths|10.200.0.10": None})),
    (["mtu"], host({"paths|10.200.0.10|passes": None})),
    (["firewall"], host({"dropping_chains": None})),
    (["packages"], metalk8s({"missing_directories": None})),
    (
        ["repositories"],
        dataclasses.replace(metalk8s({}), dnf={"outcome": "unknown", "output": "too slow"}),
    ),
    (["network"], host(cluster=cluster_with(pod_cidr=None))),
    (
        ["planes"],
        host(
            {"system": ROCKY["system"]},
            cluster=dataclasses.replace(METALK8S, control_plane=()),
        ),
    ),
    (["etcd-inbound"], host({"listen": {}})),
    (
        ["minion-options"],
        host(
            {"minion_options": [["/etc/salt/minion.d/a.conf", "master_finger", "12:34"]]},
            cluster=cluster_with(master_key=""),
        ),
    ),
    (["version"], host(cluster=cluster_with(unreadable_versions={"2.0"}))),
    (["sysctls"], host({"sysctl_files": None})),
    (["sysctls"], host({"sysctls": None})),
    (["disk", "filesystem"], host({"directories": None})),
    (["disk", "filesystem"], host({"directories|/var/lib/kubelet": None})),
    (["filesystem"], host(directory_with(CONTAINERD, type="xfs", ftype=None))),
    (["kernel-modules"], host({"modules|overlay": None})),
    (["fsync"], host({"fsync": {"path": "/", "problem": "EIO"}})),
    (["dns"], metalk8s({"name_servers": []}, roles.INFRA)),
    (
        ["dns"],
        host(
            node=hosts.node(node_roles=(roles.INFRA,)),
            cluster=cluster_with(lacks_dns_upstream=True),
        ),
    ),
    (["address"], host({"address_conflicts": {ADDRESS: None}})),
    (["dns"], host({"name_servers": None})),
    (["api", "artifacts", "salt-master", "etcd-peers"], host({"connections": None})),
    (["api"], host({"connections|10.200.0.10:6443": None})),
    (["etcd-peers"], host({"connections|10.200.0.10:2379": None})),
    (["etcd-inbound"], host(inbound={})),
    (["etcd-inbound"], host({"listen|2379|problem": "EPERM"})),
    (["etcd-inbound"], host(others={"cp-2": other(12, {f"connections|{ADDRESS}:2380": None})})),
    (["etcd-peers", "etcd-inbound"], host(cluster=cluster_with(etcd_peers={NAME: ADDRESS}))),
    (["network", "route"], host(cluster=cluster_with(pod_cidr=None, service_cidr=None))),
    (["api", "artifacts", "salt-master"], host(cluster=cluster_with(endpoints=()))),
    (["version"], host(cluster=cluster_with(version=""))),
    (
        ["planes"],
        host({"system": ROCKY["system"]}, cluster=cluster_with(profiles={"2.0": METALK8S_PROFILE})),
    ),
]


@pytest.mark.parametrize(("names", "context"), UNKNOWN)
def test_incomplete_facts_are_unknown(names: list[str], context: CheckContext) -> None:
    assert checks(context) == [(name, U) for name in names]


def test_node_that_may_be_another_machine_is_an_error() -> None:
    assert checks(host(cluster=cluster_with_node(NAME, deployed=True))) == [("stale-node", E)]


def test_minion_key_that_only_root_can_read_is_left_to_the_privilege_check() -> None:
    faulty = host({"uid": 1000}, cluster=cluster_with(keys={NAME: "ab:cd"}))
    assert checks(faulty) == [("privilege", E)]


@pytest.mark.parametrize(
    ("cause", "untested", "changes"),
    [
        (
            "disk",
            "fsync",
            {"fsync|problem": "ENOSPC", **directory_with(ETCD, mount=ETCD, free_mb=0)},
        ),
        ("filesystem", "fsync", {"fsync|problem": "EROFS", **directory_with(ETCD, read_only=True)}),
        ("privilege", "fsync", {"fsync|problem": "EACCES", "uid": 1000}),
        ("privilege", "firewall", {"dropping_chains": None, "uid": 1000}),
        ("privilege", "mtu", {"paths|10.200.0.10|passes": None, "uid": 1000}),
        ("ports", "etcd-inbound", {"listen|2379|problem": "EADDRINUSE", "ports": [2379]}),
        ("dns", "artifacts", {"resolve": {"store.example.com": "the name does not resolve"}}),
    ],
)
def test_untested_check_is_unknown_unless_its_cause_is_reported(
    cause: str, untested: str, changes: dict[str, Any]
) -> None:
    context = host(changes, cluster=hosts.NAMED if cause == "dns" else hosts.CLUSTER)
    assert checks(context) == [(cause, E)]

    [finding] = findings.run_checks([context], lambda name: {cause})

    assert (finding.check, finding.severity) == (untested, U)


def test_address_of_other_host_is_reported_once() -> None:
    faulty = host({"addresses": ["10.200.0.99"], "listen|2379|problem": "EADDRNOTAVAIL", "listen|2380|problem": "EADDRNOTAVAIL",
                   "interfaces|host0|addresses": ["10.200.0.99"]}, inbound={"bootstrap": {2379: "no answer", 2380: "no answer"}})  # fmt: skip
    assert checks(faulty) == [("address", E)]


def test_new_peer_without_outbound_connections_is_reported_alone() -> None:
    """The firewall of cp-2 blocks outgoing connections to 2380, so cp-1 is not at fault."""
    inbound = {f"connections|{ADDRESS}:2379": "", f"connections|{ADDRESS}:2380": "no answer"}
    second = other(12, {**inbound, "connections|10.200.0.10:2380": "no answer", "hostname": "cp-2"})
    first = host(others={"cp-2": second})
    faulty = CheckContext(
        hosts.node("cp-2", address="10.200.0.12"),
        second,
        {NAME: first.facts},
        hosts.NOW,
        hosts.CLUSTER,
        hosts.INBOUND,
    )
    assert [(finding.node, finding.check) for finding in run_checks(first, faulty)] == [
        ("cp-2", "etcd-peers")
    ]


def test_unreachable_new_peer_causes_no_finding_on_other_hosts() -> None:
    """Without SSH to the new peer, there are no connections from it or to it."""
    assert (
        run_checks(
            host(
                {
                    "connections|10.200.0.12:2379": "no answer",
                    "connections|10.200.0.12:2380": "no answer",
                }
            )
        )
        == []
    )


def test_clones_are_both_reported() -> None:
    first, second = host(), hosts.node("cp-2", address="10.200.0.12")
    twin = other(12, {"machine_id": "a" * 32, "hostname": "cp-2"})
    both = run_checks(
        dataclasses.replace(first, all_host_facts={"cp-2": twin}),
        CheckContext(second, twin, {NAME: first.facts}, hosts.NOW, hosts.CLUSTER, hosts.INBOUND),
    )
    assert [(finding.node, finding.check) for finding in both] == [
        (NAME, "machine-id"),
        ("cp-2", "machine-id"),
    ]


def fleet(*skews: float) -> list[CheckContext]:
    """Return workers with these clock skews, which report their facts 100 s apart."""
    contexts = []
    for index, skew in enumerate(skews):
        node = hosts.node(f"host-{20 + index}", (roles.NODE,), f"10.200.0.{20 + index}")
        now = hosts.NOW + index * 100
        contexts.append(
            CheckContext(node, other(20 + index, {"time": now + skew}), {}, now, hosts.CLUSTER)
        )
    return contexts


@pytest.mark.parametrize(
    ("skews", "wrong"),
    [
        ((0.0, 1.0, 2.0), []),
        ((0.0, 0.0, 30.0), ["host-22"]),
        ((0.0, 30.0), ["host-21"]),
        ((0.0, 30.0, 30.0), ["host-21", "host-22"]),
        # Both are within the limit of the master's clock, but not of each other's.
        ((4.0, -4.0), ["host-20"]),
        # The last host is within the limit of the master's clock, but not of the other hosts'.
        ((4.0, 4.0, -4.0), ["host-22"]),
        # The master's clock differs from all hosts.
        ((30.0, 30.0, 30.0), ["host-20", "host-21", "host-22"]),
    ],
)
def test_clocks_are_compared_with_master_and_with_each_other(
    skews: tuple[float, ...], wrong: list[str]
) -> None:
    reported = [finding for finding in run_checks(*fleet(*skews)) if finding.severity != U]
    assert [(finding.node, finding.check) for finding in reported] == [
        (name, "clock") for name in wrong
    ]


@pytest.mark.parametrize(
    ("check", "changes", "thresholds"),
    [
        ("clock", {"time": 1004.0}, {"clock_skew_s": 3}),
        ("cpu", {}, {"cpus": {roles.ETCD: 3}}),
        ("memory", {}, {"memory_mb": {roles.MASTER: 4001}}),
        ("disk", {}, {"disk_mb": {roles.MASTER: 50_001}}),
        ("disk", {}, {"disk_inodes": 3_000_001}),
        ("fsync", {}, {"fsync_warning_ms": 1}),
        ("fsync", {}, {"fsync_warning_ms": 1, "fsync_error_ms": 1}),
    ],
)
def test_threshold_changes_result_of_its_check(
    check: str, changes: dict[str, Any], thresholds: dict[str, Any]
) -> None:
    [finding] = run_checks(host(changes, thresholds=Thresholds(**thresholds)))
    assert finding.check == check


def test_checks_of_other_roles_are_not_run() -> None:
    worker = hosts.node(node_roles=(roles.NODE,))
    slow = {
        "fsync|p99_ms": 5000.0,
        "cpus": 1,
        "memory_mb": 900,
        "ports": [2379, 6443],
        **directory_with(ETCD, free_mb=1),
    }
    assert (
        run_checks(
            host({**slow, "connections|10.200.0.10:2379": "no answer"}, node=worker, inbound={})
        )
        == []
    )


def test_full_mount_is_reported_once() -> None:
    small = {path: {**hosts.EXT4, "free_mb": 1} for path in hosts.FACTS["directories"]}
    [finding] = run_checks(host({"directories": small}))
    assert finding.found.count("1 MB free at /") == 1


def test_exception_in_check_does_not_stop_other_checks() -> None:
    with mock.patch.dict(findings.CHECKS, {"swap": mock.Mock(side_effect=KeyError("oops"))}):
        faults = run_checks(host({"uid": 5}))
    assert [(finding.check, finding.severity) for finding in faults] == [
        ("privilege", E),
        ("swap", E),
    ]
    assert faults[1].code == "swap-internal-error"
    assert "KeyError" in faults[1].found


@pytest.mark.parametrize(
    "path", ["interfaces|host0", "interfaces|host0|addresses", "services|kubelet"]
)
def test_null_in_the_facts_affects_no_other_host(path: str) -> None:
    """The schema allows null anywhere."""
    bad = host({path: None})
    good = host(other(12), hosts.node("host-12", address="10.200.0.12"), {NAME: bad.facts})
    assert {finding.node for finding in run_checks(bad, good)} == {NAME}


def test_master_is_suspected_if_the_new_hosts_agree_on_the_time() -> None:
    [finding] = run_checks(host({"time": 1100.0}, others={"cp-2": other(12)}))
    assert finding.as_dict()["commands"] == ["timedatectl"]


def test_volumes_are_unmounted_before_the_directories_of_pods_are_moved() -> None:
    [finding] = run_checks(host({"leftovers": ["/var/lib/kubelet/pods"]}))
    assert "unmount" in finding.hint.text


def test_host_without_facts_fails_only_for_its_unknown_owner() -> None:
    reported = findings.run_checks([CheckContext(hosts.node(), {}, {}, 0.0)])
    assert {each.check for each in reported if each.severity != U} == {"address", "leftovers"}
    # Some checks do not apply without facts of the cluster.
    assert len(reported) >= len(CHECK_NAMES) - 5


def test_check_is_skipped_on_named_node_only() -> None:
    second = CheckContext(
        hosts.node("host-12", address="10.200.0.12"),
        other(12, {"uid": 5}),
        {},
        hosts.NOW,
        hosts.CLUSTER,
        hosts.INBOUND,
    )
    reported = findings.run_checks(
        [host({"uid": 5}), second], lambda name: {"privilege"} if name == NAME else ()
    )
    assert [(finding.node, finding.check) for finding in reported] == [("host-12", "privilege")]


def test_findings_of_all_hosts_are_in_order() -> None:
    assert checks(host({"uid": 5, "cpus": 1, "systemd": False}), host({"selinux|mode": "enforcing"})) == [
        ("privilege", E), ("systemd", E), ("cpu", E), ("selinux", E),
    ]  # fmt: skip


def test_errors_leave_out_warnings_and_unknown_facts() -> None:
    reported = run_checks(host({"uid": 5, "hostname": "x", "selinux": None}))
    assert [finding.severity for finding in reported] == [E, W, U]
    assert [finding.check for finding in findings.select_errors(reported)] == ["privilege"]


def test_finding_as_dict_has_all_fields() -> None:
    [finding] = run_checks(host({"uid": 5}))
    assert finding.as_dict() == {
        "node": NAME, "check": "privilege", "code": "privilege", "found": "uid 5", "wanted": "uid 0",
        "remedy": "set ssh:sudo to true, or ssh:user to root", "commands": [], "severity": "error",
    }  # fmt: skip


def test_finding_as_dict_has_plain_strings() -> None:
    """Salt's YAML outputter cannot represent enum members."""
    [finding] = run_checks(host({"swap_at_boot": True}))
    data = finding.as_dict()
    [command] = data.pop("commands")
    assert {type(value) for value in (command, *data.values())} == {str}


def test_second_check_of_same_name_is_refused() -> None:
    def disk(host: CheckContext) -> None:
        raise UnknownFactError("never called")

    with pytest.raises(ValueError, match="two preflight checks are called disk"):
        checks_context.check(CheckName.DISK)(disk)


def test_500_hosts_and_5000_nodes_are_compared_by_index() -> None:
    """The index compares every host with every other one without a loop over all pairs."""
    nodes = {f"n-{index}": ExistingNode(f"n-{index}", (f"10.1.{index // 250}.{index % 250}",), f"{index:032x}", "", (), "2.0", True)
             for index in range(5000)}  # fmt: skip
    cluster = cluster_with(nodes=nodes)
    contexts = [CheckContext(hosts.node(f"w-{index}", (roles.NODE,), f"10.2.{index // 250}.{index % 250}"),
                 other(20, {"machine_id": f"m{index}", "product_uuid": f"u{index}"}), {}, hosts.NOW, cluster)
            for index in range(500)]  # fmt: skip
    duplicates = [finding for finding in run_checks(*contexts) if finding.check == "machine-id"]
    assert duplicates == []


V6 = "fd00:200::11"
V6_CLUSTER = cluster_with(
    pod_cidr="fd00:233::/48",
    service_cidr="fd00:96::/112",
    etcd_peers={"bootstrap": "fd00:200::10"},
    endpoints=tuple(
        Endpoint(check, title, "fd00:200::10", port)
        for check, title, port in (
            ("api", "API server of bootstrap", 6443),
            ("artifacts", "artifact store", 8080),
            ("salt-master", "Salt master", 4505),
            ("salt-master", "Salt master", 4506),
        )
    ),
)
V6_FACTS = {
    "interfaces|host0|addresses": [V6, "fe80::1", "10.200.0.11"],
    "addresses": [V6, "::1", "fe80::1", "10.200.0.11"],
    "connections": {f"[fd00:200::10]:{port}": "" for port in (6443, 8080, 4505, 4506, 2379, 2380)},
}


def v6(**changes: Any) -> CheckContext:
    """Return a good host of an IPv6 control-plane network, with changed facts."""
    return host({**copy.deepcopy(V6_FACTS), **changes}, hosts.node(address=V6), cluster=V6_CLUSTER)


def test_host_of_ipv6_network_passes_every_check() -> None:
    assert run_checks(v6()) == []


@pytest.mark.parametrize(
    ("check", "expected_text", "faulty"),
    [
        ("api", "bootstrap [fd00:200::10]:6443: no answer",
         v6(**{"connections|[fd00:200::10]:6443": "no answer"})),
        ("artifacts", "[fd00:200::10]:8080: no answer",
         v6(**{"connections|[fd00:200::10]:8080": "no answer"})),
        ("salt-master", "[fd00:200::10]:4506: no answer",
         v6(**{"connections|[fd00:200::10]:4506": "no answer"})),
        ("etcd-peers", "bootstrap [fd00:200::10]:2380: no answer",
         v6(**{"connections|[fd00:200::10]:2380": "no answer"})),
        ("address", "10.200.0.11", v6(addresses=["::1", "fe80::1", "10.200.0.11"])),
    ],
)  # fmt: skip
def test_fault_of_ipv6_host_is_found(check: str, expected_text: str, faulty: CheckContext) -> None:
    [finding] = [finding for finding in run_checks(faulty) if finding.check == check]
    assert expected_text in finding.found


def test_facts_of_all_hosts_are_read_once_for_all() -> None:
    """Reading them for each host would be quadratic."""
    read: list[str] = []

    class Counted(UserDict[str, Any]):
        def __getitem__(self, name: str) -> Any:
            read.append(name)
            return super().__getitem__(name)

    names = [f"host-{number}" for number in range(50)]
    all_host_facts = Counted({name: hosts.facts({"hostname": name}) for name in names})
    contexts = [
        host({"hostname": name}, hosts.node(name, (roles.NODE,)), others=all_host_facts)
        for name in names
    ]
    findings.run_checks(contexts)
    assert len(read) <= len(names)
