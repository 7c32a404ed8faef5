"""Test the host probe as a script, and the facts for which it runs programs."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.config.preflight import Thresholds
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.preflight import findings
from metalk8s_expand.operations.preflight.checks.context import CheckContext, ClusterFacts, Endpoint
from metalk8s_expand.operations.preflight.facts_request import build_request
from metalk8s_expand.platform.remote import host_facts
from metalk8s_expand.platform.ssh.client import PYTHON_OPTIONS, parse_response
from tests.old_python import list_interpreters
from tests.ports import free_port
from tests.timing import GENEROUS_S, HANG_S, does_not_hang
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts
from tests.unit.metalk8s_expand.platform.remote import test_host_facts as unit_tests
from tests.unit.metalk8s_expand.platform.remote.test_host_facts import (
    LOCAL,
    NAMES,
    SOURCE,
    STATUS,
    TCP,
    etcd_request,
)

# Fixtures shared with the unit tests.
make_host = unit_tests.make_host
script = unit_tests.script


def run(
    request: dict[str, Any], python: str = sys.executable, timeout: float = GENEROUS_S
) -> dict[str, Any]:
    """Run the probe the way the master runs it on a host, and return its facts."""
    command = [python, *PYTHON_OPTIONS, json.dumps(request)]
    done = subprocess.run(
        command, input=SOURCE, capture_output=True, text=True, timeout=timeout, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    result = parse_response(done.stdout, host_facts.MARK)
    assert result is not None
    return result


# The script as a whole.


@pytest.mark.parametrize("python", list_interpreters())
def test_script_runs_on_every_python(python: str) -> None:
    cluster = ClusterFacts(
        endpoints=(Endpoint("api", "API", LOCAL, free_port()),),
        etcd_peers={"b": LOCAL},
        service_cidr="127.0.0.0/8",
        version="1",
    )
    node = NodeSpec("w-1", "1", (roles.MASTER, roles.ETCD), (), address="127.0.0.77")
    request = build_request(
        node, cluster, Thresholds(), {"c": "127.0.0.78"}, {"/etc/resolv.conf": os.devnull}
    )
    result = run(
        {
            **request,
            "seconds": GENEROUS_S,
            "window": 0.2,
            "fsync": {"path": "/tmp", "writes": 3, "seconds": GENEROUS_S},
        },
        python,
    )
    unknown = {key for key, value in result.items() if value is None} - {
        "product_uuid",
        "minion_id",
        "minion_key",
        "master_key",
        "packages",
        "services",
        "swap",
    }
    assert not unknown, f"return an empty value where there is nothing to report: {unknown}"
    assert result["python"][0] == 3
    assert LOCAL in result["addresses"]
    assert LOCAL in result["interfaces"]["lo"]["addresses"]
    assert abs(result["time"] - time.time()) < GENEROUS_S
    assert result["connections"]["127.0.0.78:2380"] is not None
    assert result["fsync"]["writes"] == 3
    reported = findings.run_checks([CheckContext(node, result, {}, time.time(), cluster)])
    assert [
        finding.found for finding in reported if "the check itself failed" in finding.found
    ] == []


def test_script_does_not_import_slow_modules() -> None:
    """Importing each of these costs more than gathering all facts."""
    program = f"{SOURCE.rpartition('if __name__')[0]}\ngather_facts({{}})\nprint(*sys.modules)\n"
    done = subprocess.run(
        [sys.executable, "-BIS", "-"],
        input=program,
        capture_output=True,
        text=True,
        timeout=GENEROUS_S,
        check=True,
    )
    heavy = {
        "subprocess",
        "platform",
        "ipaddress",
        "hashlib",
        "tempfile",
        "shutil",
        "random",
        "logging",
        "encodings.idna",
        "ssl",
    }
    assert heavy.isdisjoint(done.stdout.split())


def test_script_leaves_no_files(tmp_path: Path) -> None:
    """Neither compiled modules nor the file it measures with."""
    (tmp_path / "cache").mkdir()
    (tmp_path / "etcd").mkdir()
    request = {
        "fsync": {"path": str(tmp_path / "etcd" / "member"), "writes": 5, "seconds": GENEROUS_S}
    }
    command = [
        sys.executable,
        "-X",
        f"pycache_prefix={tmp_path / 'cache'}",
        *PYTHON_OPTIONS,
        json.dumps(request),
    ]
    done = subprocess.run(
        command,
        input=SOURCE,
        capture_output=True,
        text=True,
        timeout=GENEROUS_S,
        cwd=tmp_path,
        check=True,
    )
    assert '"writes": 5' in done.stdout
    assert sorted(tmp_path.rglob("*")) == [tmp_path / "cache", tmp_path / "etcd"]


def test_script_works_without_a_request() -> None:
    assert run({})["architecture"] == os.uname().machine


def test_hanging_call_is_abandoned(tmp_path: Path) -> None:
    """Opening a pipe without a writer hangs forever."""
    os.mkfifo(tmp_path / "pipe")
    result = run(
        {
            "seconds": 1,
            "sources": {"/etc/os-release": str(tmp_path / "pipe"), "/etc/resolv.conf": os.devnull},
        }
    )
    assert result["elapsed"] < host_facts.DEFAULT_TIMEOUTS["seconds"], "the requested limit applies"
    assert (result["system"], result["architecture"]) == (None, os.uname().machine)


def test_the_clock_is_shifted() -> None:
    before = time.time()
    shifted = run({"sources": {"clock": 3600.5}})["time"]
    assert before <= shifted - 3600.5 <= time.time()


RPM = (
    """echo containerd.io; echo "package docker-ce is not installed"; echo docker-ce-cli; exit 3"""
)


@pytest.mark.parametrize(
    "database", ["/var/lib/rpm/Packages", "/usr/lib/sysimage/rpm/rpmdb.sqlite"]
)
def test_packages_of_rpm(make_host: Any, script: Any, database: str) -> None:
    script("rpm", f'echo "$@" >> "$0.called"; {RPM}')
    assert host_facts.list_installed_packages(make_host({database: ""}, packages=NAMES)) == [
        "containerd.io"
    ]


@pytest.mark.parametrize(
    ("installed", "files", "missing"),
    [
        ("kubelet", {}, ["/etc/kubernetes/manifests"]),
        ("kubelet", {"/etc/kubernetes/manifests/etcd.yaml": ""}, []),
        ("package kubelet is not installed", {}, []),
    ],
)
def test_missing_directory_of_kubelet_package(
    make_host: Any, script: Any, installed: str, files: dict[str, str], missing: list[str]
) -> None:
    script("rpm", f"echo {installed}")
    host = make_host({"/var/lib/rpm/Packages": "", **files})
    assert host_facts.find_missing_directories(host) == missing


def test_packages_of_an_rpm_that_cannot_be_run(make_host: Any) -> None:
    broken = make_host({"/var/lib/rpm/Packages": ""}, packages=NAMES)
    with pytest.MonkeyPatch.context() as patched:
        patched.setenv("PATH", "/nonexistent")
        assert host_facts.call_or_none(host_facts.list_installed_packages, broken) is None


SYSTEMCTL = """test "$1" = show || exit 9
for unit; do case "$unit" in
  firewalld.service) printf 'Id=%s\\nActiveState=active\\nUnitFileState=enabled\\n\\n' "$unit";;
  docker.service) printf 'Id=%s\\nActiveState=inactive\\nUnitFileState=enabled\\n\\n' "$unit";;
  crio.service) printf 'Id=%s\\nActiveState=failed\\nUnitFileState=masked\\n\\n' "$unit";;
esac; done"""
UNITS = {
    "/usr/lib/systemd/system/firewalld.service": "",
    "/etc/systemd/system/docker.service": "",
    "/lib/systemd/system/crio.service": "",
    "/lib/systemd/system/ufw.service": "",
}


def test_services(make_host: Any, script: Any) -> None:
    script("systemctl", SYSTEMCTL)
    assert host_facts.read_service_states(
        make_host(UNITS, services=["firewalld", "ufw", "absent", "docker", "crio"])
    ) == {
        "firewalld": {"active": True, "enabled": True},
        "docker": {"active": False, "enabled": True},
        "crio": {"active": False, "enabled": False, "masked": True},
    }


def test_ufw_counts_only_if_ufw_conf_enables_it(make_host: Any, script: Any) -> None:
    script("systemctl", "printf 'Id=ufw.service\\nActiveState=active\\nUnitFileState=enabled\\n'")
    enabled = make_host({**UNITS, "/etc/ufw/ufw.conf": "# x\nENABLED=yes\n"}, services=["ufw"])
    assert host_facts.read_service_states(enabled) == {"ufw": {"active": True, "enabled": True}}


def test_hanging_command_is_killed(script: Any) -> None:
    script("hang", f"exec sleep {HANG_S}")
    with does_not_hang():
        assert host_facts.call_or_none(host_facts.read_output, ["hang"], 0.2) is None


def test_two_new_members_reach_each_other() -> None:
    """Both listen and connect, and neither waits for the end of the window."""
    first, second = [free_port(), free_port()], [free_port(), free_port()]
    requests = [
        etcd_request(own, [LOCAL], retry=[[LOCAL, port] for port in others])
        for own, others in ((first, second), (second, first))
    ]
    # A script that waits for the end of the window exceeds the timeout of `run`.
    with ThreadPoolExecutor(2) as pool:
        result = list(pool.map(run, requests))
    for own, others, facts in ((first, second, result[0]), (second, first, result[1])):
        assert facts["listen"] == {str(port): {"problem": "", "heard": [LOCAL]} for port in own}
        assert facts["connections"] == {f"{LOCAL}:{port}": "" for port in others}
        assert set(own).isdisjoint(facts["ports"])


def run_in_network_namespace(script: str) -> str:
    """Run Python statements after the script's, in a network namespace of their own."""
    if subprocess.run(["unshare", "--net", "true"], check=False, capture_output=True).returncode:
        pytest.skip("network namespaces need root")
    program = f"{SOURCE.rpartition('if __name__')[0]}\n{script}"
    up = "ip link set lo up; ip address add fe80::9/64 dev lo nodad"
    # With -I, Python leaves out the guard of connections: nothing leaves this network.
    done = subprocess.run(
        ["unshare", "--net", "sh", "-ec", f'{up}; exec "$0" -I -c "$1"', sys.executable, program],
        capture_output=True, text=True, timeout=GENEROUS_S, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def test_link_local_name_server_is_queried_over_its_interface() -> None:
    serve = """
server = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
server.bind(("::", 53))
def reply():
    asked, client = server.recvfrom(512)
    server.sendto(asked, client)
threading.Thread(target=reply, daemon=True).start()
print(query_name_server("fe80::9%lo", 2), query_name_server("fe80::9%nothing", 0.2))
"""
    assert run_in_network_namespace(serve) == "True False"


def test_paths_have_gateway_and_packets_of_the_whole_mtu() -> None:
    assert run_in_network_namespace(
        'print(measure_network_paths(InspectedHost({"paths": ["127.0.0.1", "192.0.2.1"]})))'
    ) == ("{'127.0.0.1': {'gateway': '', 'mtu': 65536, 'passes': True}, '192.0.2.1': None}")


VETH = """
import subprocess
def ip(arguments):
    subprocess.run(["ip", *arguments.split()], check=True)
ip("link add work0 mtu 1400 type veth peer name peer0")
ip("address add 192.0.2.5/24 dev work0")
"""


@pytest.mark.parametrize(
    ("started", "up", "carrier"),
    [([], False, False), (["work0"], True, False), (["work0", "peer0"], True, True)],
)
def test_link_state_of_real_interface(started: list[str], up: bool, carrier: bool) -> None:
    script = f"""{VETH}
for name in {started}:
    ip("link set " + name + " up")
# The kernel updates the operational state asynchronously.
until = time.monotonic() + {GENEROUS_S / 2}
while read_link("work0")["carrier"] != {carrier} and time.monotonic() < until:
    time.sleep(0.05)
print(json.dumps(read_interfaces(InspectedHost({{}}))["work0"]))
"""
    link = json.loads(run_in_network_namespace(script))
    assert (link["up"], link["carrier"], link["mtu"]) == (up, carrier, 1400)


def test_workload_plane_is_probed_for_each_peer() -> None:
    request = {"workload_paths": {"peers": ["127.0.0.1", "192.0.2.1"], "mtu": 1460}}
    output = run_in_network_namespace(
        f"print(json.dumps(probe_workload_plane(InspectedHost({request}))))"
    )
    assert json.loads(output) == {
        "127.0.0.1": {"passes": True, "problem": ""},
        "192.0.2.1": {"passes": None, "problem": "no route to the network"},
    }


@pytest.mark.parametrize(
    "body", ["exit 1", "echo '{'; exit 1", "kill -9 $$", "yes | head -c 2000000"]
)
def test_rules_of_failing_programs_are_unknown(make_host: Any, script: Any, body: str) -> None:
    for name in ("nft", "iptables-nft-save", "iptables-legacy-save"):
        script(name, body)
    host = make_host({"/proc/net/ip_tables_names": "filter"}, filters=4)
    assert run(host.request)["filters"] == dict.fromkeys(
        ["nftables", "iptables", "iptables_legacy"]
    )


def test_rules_of_a_large_cluster_are_left_out(make_host: Any, script: Any, tmp_path: Path) -> None:
    def make_rule(table: str, chain: str) -> dict[str, Any]:
        return {"rule": {"family": "ip", "table": table, "chain": chain, "expr": [{"xt": None}]}}

    site_objects = [{"table": {"family": "ip", "name": "filter"}}, make_rule("filter", "INPUT")]
    cluster_objects = [
        {"chain": {"family": "ip", "table": "nat", "name": "KUBE-SVC-A"}},
        make_rule("nat", "KUBE-SVC-A"),
        make_rule("kube-proxy", "services"),
    ]
    ruleset = {"nftables": site_objects + cluster_objects * 10_000}
    (tmp_path / "nft.txt").write_text(json.dumps(ruleset))
    site_lines = "*filter\n:INPUT DROP [0:0]\n:cali-INPUT - [0:0]\n-A INPUT -j cali-INPUT\n"
    calico_lines = "-A cali-INPUT -m mark --mark 0x10000 -j ACCEPT\n" * 30_000
    nat_table = "*nat\n" + ":KUBE-SEP-ABCDEFGHIJKLMNOP - [0:0]\n" * 40_000 + "COMMIT\n"
    (tmp_path / "iptables.txt").write_text(f"{nat_table}{site_lines}{calico_lines}COMMIT\n")
    script("nft", f"cat {tmp_path}/nft.txt")
    script("iptables-nft-save", f"cat {tmp_path}/iptables.txt")
    request = build_request(hosts.node(), hosts.METALK8S, Thresholds())
    host = make_host({}, **{key: request[key] for key in ("filters", "cluster_rules")})

    filters = run(host.request)["filters"]

    assert json.loads(filters["nftables"]) == {"nftables": site_objects}
    assert filters["iptables"] == f"{site_lines}COMMIT\n"


def test_plain_iptables_save_is_used_for_its_own_backend_only(
    make_host: Any, script: Any, tmp_path: Path
) -> None:
    script("xtables-nft-multi", "echo rules")
    (tmp_path / "bin" / "iptables-save").symlink_to("xtables-nft-multi")
    host = make_host({"/proc/net/ip_tables_names": "filter"}, filters=4)
    with mock.patch.dict(os.environ, PATH=str(tmp_path / "bin")):
        filters = run(host.request)["filters"]
    assert filters == {"nftables": None, "iptables": "rules\n", "iptables_legacy": None}


@pytest.mark.parametrize(
    ("fact", "path"),
    [
        ("swap_at_boot", "/etc/fstab"),
        ("selinux", "/sys/fs/selinux/enforce"),
        ("selinux", "/etc/selinux/config"),
        ("sysctl_files", "/etc/sysctl.d/99-site.conf"),
        ("minion_options", "/etc/salt/minion.d/site.conf"),
        ("machine_id", "/etc/machine-id"),
        ("name_servers", "/etc/resolv.conf"),
        ("ports", "/proc/net/tcp6"),
        ("systemd", "/run/systemd/system"),
        ("services", "/etc/systemd/system/firewalld.service"),
        ("missing_directories", "/etc/kubernetes/manifests"),
    ],
)
def test_unreadable_file_makes_its_fact_unknown(
    make_host: Any, tmp_path: Path, fact: str, path: str
) -> None:
    host = make_host({"/proc/net/tcp": TCP, "/var/lib/dpkg/status": STATUS}, services=["firewalld"])
    assert run(host.request)[fact] is not None
    # Unlike missing permissions, a loop of links also stops root.
    loop = tmp_path / path.lstrip("/")
    loop.parent.mkdir(parents=True, exist_ok=True)
    loop.symlink_to(loop)

    assert run(host.request)[fact] is None


@pytest.mark.parametrize("fact", ["ports", "listeners", "missing_directories"])
def test_fact_without_its_source_is_unknown(make_host: Any, fact: str) -> None:
    assert run(make_host({}, ports=[22]).request)[fact] is None


@pytest.mark.parametrize(
    "body",
    [
        "echo 'error: cannot open Packages database' >&2; echo package a is not installed; exit 1",
        "exit 1",
        "echo kubelet; kill -9 $$",
    ],
)
def test_packages_of_failing_rpm_are_unknown(make_host: Any, script: Any, body: str) -> None:
    script("rpm", body)
    assert run(make_host({"/var/lib/rpm/Packages": ""}, packages=NAMES).request)["packages"] is None


@pytest.mark.parametrize(
    ("fstab", "is_on"),
    [("/swap.img none swap sw 0 0", True), ("#/a none swap sw\n/b none swap sw,noauto", False)],
)
def test_script_finds_settings_that_apply_later(make_host: Any, fstab: str, is_on: bool) -> None:
    path = "/etc/salt/minion.d/site.conf"
    host = make_host({"/etc/fstab": fstab, path: '\ufeffid: template\r\n"master": old\r\n'})
    result = run({"sources": host.sources})
    assert result["swap_at_boot"] is is_on
    assert result["minion_options"] == [[path, "id", "template"], [path, "master", "old"]]


def test_script_finds_master_finger(make_host: Any) -> None:
    path = "/etc/salt/minion.d/site.conf"
    result = run({"sources": make_host({path: "master_finger: 'ab:cd'"}).sources})
    assert result["minion_options"] == [[path, "master_finger", "ab:cd"]]
