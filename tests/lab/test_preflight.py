"""Introduce one fault after another into blank hosts: only the check of each fault reports it.

No check changes a host, even a faulty one. The tests compare every file and every process before
and after.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pytest
import yaml

from metalk8s_expand.cluster.config.preflight import CheckName
from tests.lab import faults, inventory
from tests.lab.faults import Fault
from tests.lab.hosts import lab, on, runner
from tests.lab.snapshots import keeps, new_cluster

pytestmark = keeps(new_cluster)

HOSTS = ("cp-1", "cp-2", "infra-1", "worker-1")
# The hosts share a disk that is too slow for etcd, and processors that may be busy.
DECLARED = {
    "preflight": {
        "thresholds": {
            "fsync_warning_ms": 500,
            "fsync_error_ms": 1000,
            "etcd_window_s": 30,
            "probe_timeout_s": 60,
        },
    },
}
# The lab has no upstream name server.
UNKNOWN = {"dns"}

BOOTSTRAP, CP_2, WORKER = "10.200.0.10", "10.200.0.12", "10.200.0.14"
OTHER_ADDRESS = "10.200.0.77"
UUID = "4c4c4544-0051-3910-8054-b7c04f533532"
KEY = "-----BEGIN PUBLIC KEY-----\nof another\n-----END PUBLIC KEY-----\n"
# A firewall that allows only SSH.
CLOSED = "policy drop; ct state established,related accept; iif lo accept; tcp dport 22 accept"
NO_BRIDGE = {
    "/proc/modules": "",
    "/sys/module": None,
    "/proc/sys/net/bridge": None,
    "/lib/modules": {"0.1/modules.dep": ""},
}
STALE = {"nodeInfo": {"machineID": "a" * 32, "kubeletVersion": "v1.33.0"}}


def machine_id(host: str, of: str) -> faults.Make:
    return faults.changed_file(
        host, "/etc/machine-id", lambda _: on(of, "cat", "/etc/machine-id").stdout
    )


def mac(of: str) -> faults.Make:
    """Replace the MAC in the facts script's source alone.

    Two interfaces of one network with the same MAC would have no connection.
    """

    @contextmanager
    def inject() -> Iterator[None]:
        path = "/sys/class/net/host0/address"
        with faults.source({path: on(of, "cat", path).stdout})():
            yield

    return inject


def output(port: int, verdict: str = "drop") -> str:
    return f"ip daddr {BOOTSTRAP} tcp dport {port} {verdict}"


def inbound(words: str, rule: str, **more: Any) -> Fault:
    """Return a fault that blocks inbound connections.

    The check waits for the whole window, so the window is the default of 10 s.
    """
    window = faults.declared({"preflight": {"thresholds": {"etcd_window_s": 10}}})
    return Fault(
        "etcd-inbound", words, faults.all_of(window, faults.firewall("cp-1", "input", rule)), **more
    )


def leftover(path: str, below: str = "", host: str = "worker-1") -> Fault:
    """Return a fault that leaves a file, or a file below a directory."""
    return Fault(
        "leftovers", path, faults.new_file(host, path + below, "of an earlier life"), nodes=(host,)
    )


def workload_plane(cidr: str) -> faults.Make:
    """Give the cluster another workload-plane network in MetalK8s's configuration."""

    def change(text: str) -> str:
        document = yaml.safe_load(text)
        document["networks"]["workloadPlane"] = {"cidr": cidr}
        return json.dumps(document)

    return faults.changed_file("bootstrap", "/etc/metalk8s/bootstrap.yaml", change)


def separate_workload_plane(configure: str) -> faults.Make:
    """Move the workload plane of worker-1 to one end of a new veth pair, which starts down."""
    create = "ip link add work0 type veth peer name work1; ip address add 192.0.2.14/24 dev work0"
    link = faults.shell("worker-1", f"{create}; {configure}", "ip link delete work0")
    return faults.all_of(workload_plane("192.0.2.0/24"), link)


SWAP = faults.source(
    {"/proc/swaps": "Filename Type Size Used Priority\n/dev/vdb partition 1000 0 -2\n"}
)
FAULTS = [
    Fault("os", "debian 11", faults.changed_file("worker-1", "/usr/lib/os-release", lambda text: text.replace('"13"', '"11"')), "warning"),
    Fault("architecture", "riscv64", faults.source({"architecture": "riscv64"})),
    # The artifacts are those of the bootstrap node.
    Fault("architecture", "aarch64", faults.source({"architecture": "aarch64"})),
    Fault("python", "3.8.20", faults.new_file("worker-1", "/usr/local/bin/python3", faults.OLD_PYTHON, "755")),
    Fault("privilege", "uid 1000", faults.declared({"nodes": {"worker-1": {"ssh": {"user": "deploy", "sudo": False}}}})),
    Fault("systemd", "another init system", faults.source({"/run/systemd/system": None})),
    Fault("clock", "+30.", faults.source({"clock": 30})),
    Fault("clock", "-30.", faults.source({"clock": -30}), nodes=HOSTS, on=("worker-1",)),
    Fault("hostname", "strange", faults.shell("worker-1", "hostname strange", "hostname worker-1"), "warning"),
    Fault("hostname", "bootstrap, which is another node", faults.shell("worker-1", "hostname bootstrap", "hostname worker-1")),
    Fault("machine-id", "also on ", machine_id("worker-1", "infra-1"), nodes=("infra-1", "worker-1"), always=True),
    Fault("machine-id", "also on bootstrap", machine_id("worker-1", "bootstrap")),
    Fault("machine-id", "none", faults.changed_file("worker-1", "/etc/machine-id", lambda _: "")),
    Fault("product-uuid", "also on ", faults.source({"/sys/class/dmi/id/product_uuid": UUID}, "infra-1", "worker-1"), nodes=("infra-1", "worker-1")),
    Fault("mac", "also on bootstrap", mac("bootstrap")),
    Fault("mac", "also on ", mac("infra-1"), nodes=("infra-1", "worker-1")),
    Fault("address", WORKER, faults.declared({"nodes": {"worker-1": {"address": OTHER_ADDRESS, "ssh": {"host": WORKER}}}})),
    Fault("address", "also on infra-1",
          faults.all_of(faults.address("worker-1", f"{OTHER_ADDRESS}/32"), faults.address("infra-1", f"{OTHER_ADDRESS}/32"),
                        faults.declared({"nodes": {"worker-1": {"address": OTHER_ADDRESS, "ssh": {"host": WORKER}}}})),
          nodes=("infra-1", "worker-1"), on=("worker-1",)),
    # infra-1 is not checked, so only the ARP request can find it.
    Fault("address", "also on the machine with the MAC",
          faults.all_of(faults.address("worker-1", f"{OTHER_ADDRESS}/32"), faults.address("infra-1", f"{OTHER_ADDRESS}/32"),
                        faults.declared({"nodes": {"worker-1": {"address": OTHER_ADDRESS, "ssh": {"host": WORKER}}}}))),
    Fault("address", "also on Node stale", faults.node("stale", {"addresses": [{"type": "InternalIP", "address": WORKER}]})),
    # Only the lab's kubelets accept swap.
    Fault("swap", "on", faults.all_of(SWAP, faults.changed_file(
        "bootstrap", "/etc/metalk8s/cluster.json", lambda text: text.replace("failSwapOn", "other")))),
    Fault("cgroups", "without cpuset", faults.source({"/sys/fs/cgroup/cgroup.controllers": "cpu io memory pids"})),
    Fault("kernel-modules", "br_netfilter", faults.source(NO_BRIDGE)),
    Fault("sysctls", "net.ipv4.ip_forward = 0 in /etc/sysctl.d/99-router.conf",
          faults.new_file("worker-1", "/etc/sysctl.d/99-router.conf", "net.ipv4.ip_forward = 0\n")),
    Fault("sysctls", "net.ipv4.conf.all.forwarding = 0",
          faults.new_file("worker-1", "/etc/sysctl.d/99-hardening.conf", "net.ipv4.conf.all.forwarding = 0\n")),
    Fault("sysctls", "max_user_instances = 10", faults.source({"/proc/sys/fs/inotify/max_user_instances": "10"}), "warning"),
    Fault("cpu", "1", faults.source({"/sys/devices/system/cpu/online": "0"}, "cp-1"), nodes=("cp-1",)),
    Fault("memory", "512 MB", faults.source({"/proc/meminfo": "MemTotal:  524288 kB\n"})),
    Fault("disk", "free at /var/lib/kubelet", faults.mounted("worker-1", "/var/lib/kubelet", "size=64m")),
    Fault("disk", "MB free at /opt", faults.mounted("worker-1", "/opt", "size=64m")),
    Fault("disk", "inodes free at /var/lib/kubelet", faults.mounted("worker-1", "/var/lib/kubelet", "size=8g,nr_inodes=1000")),
    Fault("disk", "0 MB free at /var/lib/etcd",
          faults.all_of(faults.mounted("cp-1", "/var/lib/etcd", "size=1m"),
                        faults.declared({"nodes": {"cp-1": {"preflight": {"skip": ["filesystem"]}}}}),
                        faults.shell("cp-1", "fallocate --length 1M /var/lib/etcd/full", "rm -f /var/lib/etcd/full")), nodes=("cp-1",)),
    Fault("filesystem", "tmpfs at /var/lib/containerd", faults.mounted("worker-1", "/var/lib/containerd", "size=8g")),
    Fault("filesystem", "tmpfs at /var/lib/etcd", faults.mounted("cp-1", "/var/lib/etcd", "size=8g"), nodes=("cp-1",)),
    Fault("filesystem", "read-only: /var/lib/kubelet",
          faults.shell("worker-1", "mount -o remount,bind,ro /var/lib/kubelet", "mount -o remount,bind,rw /var/lib/kubelet")),
    Fault("fsync", "fdatasync takes", faults.source({"fsync": 0.6}, "cp-1"), "warning", nodes=("cp-1",)),
    Fault("fsync", "fdatasync takes", faults.source({"fsync": 1.1}, "cp-1"), nodes=("cp-1",)),
    Fault("ports", "10250", faults.listening("worker-1", 10250), always=True),
    Fault("ports", "2380, 6443", faults.listening("cp-1", 2380, 6443), nodes=("cp-1",)),
    Fault("packages", "docker.io", faults.changed_file(
        "worker-1", "/var/lib/dpkg/status", lambda text: text + "Package: docker.io\nStatus: install ok installed\nVersion: 26.1\n\n")),
    Fault("services", "firewalld runs", faults.unit("worker-1", "firewalld", "/run/systemd/system", "start", "stop")),
    Fault("services", "containerd runs", faults.unit("worker-1", "containerd", "/run/systemd/system", "start", "stop")),
    Fault("services", "k3s is enabled", faults.unit("worker-1", "k3s", "/etc/systemd/system", "enable", "disable"), "warning"),
    Fault("selinux", "enforcing", faults.source({"/sys/fs/selinux/enforce": "1"})),
    Fault("network", "10.233.5.5 inside the Pod network", faults.address("worker-1", "10.233.5.5/24"), "warning"),
    Fault("planes", "no address in the workload plane (192.0.2.0/24)", workload_plane("192.0.2.0/24")),
    Fault("route", "no route", faults.shell("worker-1", "ip route delete default", "ip route add default via 10.200.0.1 dev host0 proto static")),
    # The packets still arrive: the gateway is the host itself.
    Fault("subnet", f"{BOOTSTRAP} is behind the gateway {BOOTSTRAP}",
          faults.shell("worker-1", f"ip route add {BOOTSTRAP}/32 via {BOOTSTRAP}", f"ip route delete {BOOTSTRAP}/32")),
    Fault("mtu", f"packets of 9000 bytes do not arrive at {BOOTSTRAP}",
          faults.shell("worker-1", "ip link set host0 mtu 9000", "ip link set host0 mtu 1500"), "warning", always=True),
    Fault("mtu", "but small ones do", faults.firewall("worker-1", "input", "icmp type echo-reply meta length gt 1400 drop"), always=True),
    Fault("mtu", "no response to ping", faults.firewall("worker-1", "output", "icmp type echo-request drop"), "unknown"),
    Fault("links", "work0 (192.0.2.14, workload plane) is down", separate_workload_plane(":")),
    Fault("links", "work0 (192.0.2.14, workload plane) has no carrier", separate_workload_plane("ip link set work0 up"), always=True),
    # Flannel adapts to the interface, so this is an error only on MetalK8s.
    Fault("links", "has the MTU 1300", separate_workload_plane("ip link set work0 mtu 1300 up; ip link set work1 up; sleep 2"), "warning"),
    Fault("firewall", "the chain ip filter FORWARD drops the traffic of Pods", faults.iptables("worker-1", "-P FORWARD DROP"), always=True),
    Fault("firewall", "TCP 6443: connection timed out", faults.firewall("cp-1", "input", "tcp dport 6443 drop"), nodes=("cp-1",)),
    # The kernel limits the rate of its rejections, so the last attempt is refused or times out.
    Fault("firewall", "TCP 10250: connection ",
          faults.iptables("worker-1", "-A INPUT -s 192.0.2.0/24 -j ACCEPT", "-A INPUT -p tcp -m multiport --dports 10250 -j REJECT")),
    Fault("firewall", "may drop the traffic of Pods", faults.firewall("worker-1", "forward", "policy drop; meta mark 1 accept"), "unknown"),
    Fault("firewall", "TCP 10250: connection timed out", faults.firewall("worker-1", "input", CLOSED), always=True),
    Fault("firewall", "the chain inet fault fault drops the traffic of Pods", faults.firewall("worker-1", "forward", "policy drop")),
    Fault("dns", "loopback: 127.0.0.53", faults.changed_file("worker-1", "/etc/resolv.conf", lambda _: "nameserver 127.0.0.53\n"), "warning"),
    Fault("dns", "store.example.invalid", faults.configured({"artifacts": "http://store.example.invalid:8080"})),
    Fault("api", "6443", faults.firewall("worker-1", "output", output(6443))),
    Fault("artifacts", "8080: connection refused", faults.firewall("worker-1", "output", output(8080, "reject with tcp reset"))),
    Fault("salt-master", "4505", faults.firewall("worker-1", "output", output(4505))),
    Fault("salt-master", "4506", faults.firewall("worker-1", "output", output(4506, "reject with icmp port-unreachable"))),
    Fault("etcd-peers", f"bootstrap {BOOTSTRAP}:2379", faults.firewall("cp-1", "output", output(2379)), nodes=("cp-1",)),
    Fault("etcd-peers", f"bootstrap {BOOTSTRAP}:2380", faults.firewall("cp-1", "output", output(2380)), nodes=("cp-1",), always=True),
    inbound("from bootstrap to 2380: no answer", "tcp dport 2380 drop", nodes=("cp-1",)),
    inbound("from bootstrap to 2379: connection refused", "tcp dport 2379 reject with tcp reset", nodes=("cp-1",)),
    inbound("from cp-2 to 2380: no answer", f"ip saddr {CP_2} tcp dport 2380 drop", nodes=("cp-1", "cp-2"), on=("cp-1",)),
    leftover("/var/lib/etcd/member", "/snap/db", host="cp-1"),
    leftover("/etc/kubernetes/manifests", "/etcd.yaml"),
    leftover("/etc/kubernetes/kubelet.conf"),
    leftover("/etc/cni/net.d/10-calico.conflist"),
    leftover("/var/lib/kubelet/pki", "/kubelet.crt"),
    leftover("/etc/salt/pki/minion/minion.pem"),
    Fault("minion-options", "/etc/salt/minion.d/template.conf sets id: template, master: salt.example.invalid",
          faults.new_file("worker-1", "/etc/salt/minion.d/template.conf", "id: template\nmaster: salt.example.invalid\n")),
    Fault("stale-node", "is the machine aaaa", faults.node("worker-1", STALE)),
    Fault("stale-node", "this host has no key", faults.minion_key("minions", "worker-1")),
    Fault("stale-node", "this host's key is", faults.all_of(
        faults.minion_key("minions_pre", "worker-1"), faults.new_file("worker-1", "/etc/salt/pki/minion/minion.pub", KEY))),
    Fault("version", "1.9.0", faults.declared({"nodes": {"worker-1": {"version": "1.9.0"}}})),
]  # fmt: skip


@pytest.fixture(autouse=True)
def declaration() -> Iterator[None]:
    """Use the declaration of the lab, with thresholds for its slow disk."""
    with faults.declared(DECLARED)():
        yield


@pytest.mark.full
def test_facts_script_runs_on_the_python_of_the_platform() -> None:
    """On a bare RHEL 8 ``python3`` is missing or old, and dnf has a Python of its own."""
    old = faults.new_file("worker-1", "/usr/local/bin/python3", "#!/bin/sh\nexit 1\n", "755")
    platform = faults.new_file(
        "worker-1",
        "/usr/libexec/platform-python",
        '#!/bin/sh\nexec /usr/bin/python3 "$@"\n',
        "755",
    )
    with faults.all_of(old, platform)():
        code, result = preflight(["worker-1"])
    assert (code, get_findings(result)) == (0, [])


def preflight(nodes: Sequence[str]) -> tuple[int, dict[str, Any]]:
    code, result, process = runner("preflight", f"nodes={','.join(nodes)}")
    assert "findings" in result, json.dumps(result, indent=1) + process.stderr
    return code, result


def get_findings(result: dict[str, Any]) -> list[dict[str, str]]:
    """Return the findings, without those that are unknown on every container."""
    return [
        finding
        for finding in result["findings"]
        if (finding["severity"], finding["check"] in UNKNOWN) != ("unknown", True)
    ]


def test_blank_hosts_have_no_findings_and_stay_unchanged() -> None:
    """Run both commands on all declared hosts.

    They report no finding, and no file, time stamp, service or process changes.
    """
    # Whatever the first contact creates must not be in the baseline.
    for host in HOSTS:
        lab("reset", host)
        on(host, "systemctl", "is-system-running", "--wait", check=False)
    untouched = inventory.of(HOSTS, contents=True)
    code, result, _ = runner("check_ssh")
    assert (code, sorted(result["reached"]), result["unreachable"]) == (0, list(HOSTS), {})
    assert result["warnings"] == []
    code, result = preflight(HOSTS)
    assert get_findings(result) == []
    assert (code, result["retcode"], result["hosts"], result["unreachable"]) == (
        0,
        0,
        dict.fromkeys(HOSTS, "passed"),
        {},
    )
    assert inventory.differences(untouched, inventory.of(HOSTS, contents=True)) == []


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(
            fault,
            marks=() if fault.always else pytest.mark.full,
            id=f"{fault.check}: {fault.words}",
        )
        for fault in FAULTS
    ],
)
def test_fault_is_found_by_its_own_check_alone(fault: Fault) -> None:
    with fault.make():
        before = inventory.of(fault.nodes)
        code, result = preflight(fault.nodes)
        changed = inventory.differences(before, inventory.of(fault.nodes))
    findings = get_findings(result)
    expected = [(name, fault.check, fault.severity) for name in fault.nodes_with_finding]
    assert [
        (finding["node"], finding["check"], finding["severity"]) for finding in findings
    ] == expected, json.dumps(findings, indent=1)
    assert all(
        fault.words in finding["found"] and finding["wanted"] and finding["remedy"]
        for finding in findings
    ), findings
    should_fail = fault.severity == "error"
    assert code == result["retcode"] == (3 if should_fail else 0)
    assert result["hosts"] == {
        name: "failed" if should_fail and name in fault.nodes_with_finding else "passed"
        for name in fault.nodes
    }
    assert changed == []


@pytest.mark.full
def test_following_the_advice_on_dns_removes_the_finding() -> None:
    [finding] = preflight(["infra-1"])[1]["findings"]
    assert (finding["code"], finding["severity"]) == ("dns", "unknown")
    assert "dns_upstream" in finding["remedy"]

    def add_upstream(text: str) -> str:
        pillar = json.loads(text)
        pillar["metalk8s"]["cluster"]["dns_upstream"] = [BOOTSTRAP]
        return json.dumps(pillar)

    with faults.changed_file("bootstrap", "/etc/metalk8s/cluster.json", add_upstream)():
        assert preflight(["infra-1"])[1]["findings"] == []


def test_malformed_facts_fail_only_their_own_host() -> None:
    script = (
        """#!/bin/sh\n/usr/bin/python3 "$@" | sed -E 's/"elapsed": ?[0-9.]+/"elapsed": "soon"/'\n"""
    )
    with faults.new_file("worker-1", "/usr/local/bin/python3", script, "755")():
        code, result = preflight(["infra-1", "worker-1"])
    assert code
    assert result["hosts"]["infra-1"] == "passed"
    assert "elapsed is not a number" in json.dumps(result["unreachable"]["worker-1"])


def test_every_check_has_a_fault() -> None:
    # The standalone deployment has neither check. See test_network_planes.py for ``bgp``, and
    # test_preflight_trials.py for ``repositories``.
    missing = set(CheckName) ^ {"bgp", "repositories", *(fault.check for fault in FAULTS)}
    assert not missing, f"add a fault of a real host to FAULTS for {missing}"


@pytest.mark.full
def test_faults_of_several_hosts_are_printed_in_one_table() -> None:
    """The default output is a table for people."""
    combined_faults = faults.all_of(
        faults.listening("worker-1", 10250),
        faults.new_file("cp-1", "/var/lib/etcd/member/snap/db", "of an earlier life"),
        faults.firewall("infra-1", "output", output(8080)),
    )
    with combined_faults():
        process = on("bootstrap", "salt-run", "metalk8s_expand.preflight", check=False)
    assert process.returncode == 3
    rows = [line.split() for line in process.stdout.splitlines()]
    assert "Preflight of 4 hosts: 3 errors, 1 inconclusive check" in process.stdout.splitlines()
    assert [row[:3] for row in rows if row[:1] == ["error"]] == [
        ["error", "cp-1", "leftovers:"],
        ["error", "infra-1", "artifacts:"],
        ["error", "worker-1", "ports:"],
    ]


@pytest.mark.full
def test_network_that_drops_large_packets_is_named_by_check_ssh() -> None:
    with faults.firewall("worker-1", "input", "tcp dport 22 meta length gt 600 drop")():
        code, result, _ = runner("check_ssh", "worker-1")
    error = result["unreachable"]["worker-1"]
    assert (code, error["cause"]) == (4, "key-exchange-time-out"), result
    assert "MTU" in error["hint"]


@pytest.fixture
def crashed() -> Iterator[str]:
    """Yield a host that has just crashed."""
    with faults.declared({"ssh_timeout": 15})():
        lab("kill", "infra-1")
        try:
            yield "infra-1"
        finally:
            lab("start", "infra-1")


def test_check_ssh_reports_crashed_host_and_reached_hosts(crashed: str) -> None:
    code, result, _ = runner("check_ssh")
    assert (code, result["retcode"]) == (4, 4)
    assert sorted(result["reached"]) == ["cp-1", "cp-2", "worker-1"]
    assert list(result["unreachable"]) == [crashed]
    assert crashed in result["unreachable"][crashed]["text"]
    assert result["unreachable"][crashed]["hint"]
