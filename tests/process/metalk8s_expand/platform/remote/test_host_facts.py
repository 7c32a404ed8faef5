"""Test the facts script as a whole, and the facts for which it runs programs."""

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
from metalk8s_expand.operations.preflight.checks.context import (
    FACTS_SCHEMA,
    CheckContext,
    ClusterFacts,
    Endpoint,
)
from metalk8s_expand.operations.preflight.facts_request import build_request
from metalk8s_expand.platform.parsing.schema import find_schema_error
from metalk8s_expand.platform.remote import host_facts
from metalk8s_expand.platform.ssh.client import PYTHON_OPTIONS, parse_response
from tests.old_python import list_interpreters
from tests.ports import free_port
from tests.timing import GENEROUS_S, HANG_S, does_not_hang
from tests.unit.metalk8s_expand.platform.remote import test_host_facts as unit_tests
from tests.unit.metalk8s_expand.platform.remote.test_host_facts import (
    LOCAL,
    NAMES,
    SOURCE,
    STATUS,
    TCP,
    etcd_request,
    gather,
)

# Fixtures shared with the unit tests.
make_host = unit_tests.make_host
script = unit_tests.script


def run(
    request: dict[str, Any], python: str = sys.executable, timeout: float = GENEROUS_S
) -> dict[str, Any]:
    """Run the script the way the master runs it on a host, and return its facts."""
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
        "dropping_chains",
    }
    assert not unknown, f"return an empty value where there is nothing to report: {unknown}"
    assert (set(result), find_schema_error(result, FACTS_SCHEMA)) == (set(FACTS_SCHEMA), "")
    assert LOCAL in result["addresses"]
    assert LOCAL in result["interfaces"]["lo"]["addresses"]
    assert abs(result["time"] - time.time()) < GENEROUS_S
    assert result["connections"]["127.0.0.78:2380"] is not None
    assert result["fsync"]["writes"] == 3
    reported = findings.run_checks([CheckContext(node, result, {}, time.time(), cluster)])
    assert [
        finding.found for finding in reported if "the check itself failed" in finding.found
    ] == []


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
    assert gather(make_host({database: ""}, packages=NAMES), "packages") == ["containerd.io"]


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
        "firewalld": {"active": True, "enabled": True, "masked": False},
        "docker": {"active": False, "enabled": True, "masked": False},
        "crio": {"active": False, "enabled": False, "masked": True},
    }


def test_ufw_counts_only_if_ufw_conf_enables_it(make_host: Any, script: Any) -> None:
    script("systemctl", "printf 'Id=ufw.service\\nActiveState=active\\nUnitFileState=enabled\\n'")
    enabled = make_host({**UNITS, "/etc/ufw/ufw.conf": "# x\nENABLED=yes\n"}, services=["ufw"])
    assert gather(enabled, "services")["ufw"]["active"]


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


def test_paths_have_gateway_and_packets_of_the_whole_mtu() -> None:
    assert run_in_network_namespace(
        'print(measure_api_paths(InspectedHost({"paths": ["127.0.0.1", "192.0.2.1"]})))'
    ) == ("{'127.0.0.1': {'gateway': '', 'mtu': 65536, 'passes': True}, '192.0.2.1': None}")


def test_ping_of_ipv6() -> None:
    assert run_in_network_namespace('print(try_size("::1", 1460))') == "True"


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
while read_interfaces(InspectedHost({{}}))["work0"]["carrier"] != {carrier} and time.monotonic() < until:
    time.sleep(0.05)
print(json.dumps(read_interfaces(InspectedHost({{}}))["work0"]))
"""
    link = json.loads(run_in_network_namespace(script))
    assert (link["up"], link["carrier"], link["mtu"]) == (up, carrier, 1400)


def test_workload_plane_is_measured_for_each_peer() -> None:
    request = {"workload_paths": {"peers": ["127.0.0.1", "192.0.2.1"], "mtu": 1460}}
    output = run_in_network_namespace(
        f"print(json.dumps(measure_workload_paths(InspectedHost({request}))))"
    )
    assert json.loads(output) == {
        "127.0.0.1": {"passes": True, "problem": ""},
        "192.0.2.1": {"passes": None, "problem": "no route to the network"},
    }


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
    assert gather(host, fact) is not None
    # Unlike missing permissions, a loop of links also stops root.
    loop = tmp_path / path.lstrip("/")
    loop.parent.mkdir(parents=True, exist_ok=True)
    loop.symlink_to(loop)

    assert gather(host, fact) is None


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
    assert gather(make_host({"/var/lib/rpm/Packages": ""}, packages=NAMES), "packages") is None


# The output of nft 1.0.6 and iptables 1.8.9.
RULESET = """\
table ip filter {
	chain FORWARD {
		type filter hook forward priority filter; policy drop;
		counter reject with icmp type host-prohibited
	}
}
table ip6 filter {
	chain FORWARD {
		type filter hook forward priority filter; policy drop;
	}
}
table ip mangle {
	chain FORWARD {
		type filter hook forward priority mangle; policy accept;
		iifname "tun0" counter accept
	}
}
table inet off {
	flags dormant

	chain base {
		type filter hook forward priority filter; policy drop;
	}
}
table inet site {
	set s {
		type inet_service
		elements = { 1, 2 }
	}

	chain in {
		type filter hook input priority filter; policy drop;
	}

	chain base {
		comment "x"
		type filter hook forward priority filter; policy accept;
		log prefix "a b" counter drop
	}
}
"""
SAVED = """\
*filter
:INPUT ACCEPT [0:0]
:FORWARD ACCEPT [0:0]
-A FORWARD -i tun0 -j ACCEPT
-A FORWARD -j REJECT --reject-with icmp-port-unreachable
COMMIT
"""
SITE = ("inet site base", False, False, False)


@pytest.mark.parametrize(
    ("version", "expected"),
    [
        (
            4,
            [
                ("ip filter FORWARD", False, False, False),
                SITE,
                ("ip filter FORWARD", True, False, True),
            ],
        ),
        (6, [("ip6 filter FORWARD", False, True, False), SITE]),
    ],
)
def test_chains_that_drop_forwarded_packets(
    make_host: Any, script: Any, version: int, expected: Any
) -> None:
    script("nft", f"echo '{RULESET}'")
    script("iptables-legacy-save", f"echo '{SAVED}'")
    host = make_host({"/proc/net/ip_tables_names": "filter"}, ip_version=version)
    assert [tuple(chain.values()) for chain in gather(host, "dropping_chains")] == expected


@pytest.mark.parametrize(
    ("nft", "legacy", "expected"),
    [
        (f"echo '{RULESET}'", "exit 127", [False, False]),
        ("exit 127", f"echo '{SAVED}'", [True]),
        ("true", "exit 127", None),
    ],
    ids=["nft", "legacy", "neither"],
)
def test_failing_listing_hides_no_chain_of_the_other(
    make_host: Any, script: Any, nft: str, legacy: str, expected: Any
) -> None:
    script("nft", nft)
    script("iptables-legacy-save", legacy)
    host = make_host({"/proc/net/ip_tables_names": "filter"}, ip_version=4)
    chains = gather(host, "dropping_chains")
    assert (chains and [chain["legacy"] for chain in chains]) == expected


@pytest.mark.parametrize("body", ["exit 1", "kill -9 $$", f"exec sleep {HANG_S}"])
@pytest.mark.parametrize(("program", "fact"), [("nft", "dropping_chains"), ("ip", "addresses")])
def test_fact_of_a_failing_program_is_unknown(
    make_host: Any, script: Any, program: str, fact: str, body: str
) -> None:
    script(program, body)
    with mock.patch.object(host_facts, "PROGRAM_TIMEOUT_S", 0.2), does_not_hang():
        assert gather(make_host({}, ip_version=4), fact) is None
