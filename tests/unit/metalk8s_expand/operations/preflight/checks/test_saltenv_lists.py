"""The lists of MetalK8s's saltenv are read in all forms that MetalK8s reads."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from metalk8s_expand.cluster.config.preflight import Thresholds
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.deployments.interface.host_profile import HostRequirements, RequiredPort
from metalk8s_expand.deployments.metalk8s.host_profile import PROFILE, parse_host_requirements
from metalk8s_expand.operations.preflight.checks.context import ClusterFacts
from metalk8s_expand.operations.preflight.facts_request import build_request
from metalk8s_expand.platform.remote import host_facts
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts


@pytest.mark.parametrize(
    ("listed", "expected"),
    [
        ("docker", {"docker": ()}),
        (["docker", "docker-ce"], {"docker": (), "docker-ce": ()}),
        ({"docker": None, "podman": "3.4", "runc": ["1.0", "1.1"]}, {"docker": (), "podman": ("3.4",), "runc": ("1.0", "1.1")}),
        ({}, {}),
        (None, None),
        (7, None),
    ],
)  # fmt: skip
def test_conflicting_packages(listed: Any, expected: Any) -> None:
    assert parse_host_requirements({"repo": {"conflicting_packages": listed}}).packages == expected


@pytest.mark.parametrize(
    ("listed", "expected"), [("a", ("a",)), (["a", "b"], ("a", "b")), ([], ()), (None, None)]
)
def test_conflicting_services(listed: Any, expected: Any) -> None:
    assert parse_host_requirements({"conflicting_services": listed}).services == expected


@pytest.mark.parametrize("document", [None, [], "x", {}, {"repo": 1, "networks": []}])
def test_file_without_lists_has_none(document: Any) -> None:
    assert parse_host_requirements(document) == HostRequirements()


def test_ports_of_a_node_are_those_of_its_roles_and_of_every_node() -> None:
    lists = parse_host_requirements(
        {
            "networks": {
                "listening_process_per_role": {
                    "master": {"control_plane_ip:6443": {"expected": "kube-apiserver"}},
                    "node": {10250: {"expected": ["kubelet", None]}, "bad": {}},
                    "bootstrap": {"control_plane_ip:8080": {"expected": "nginx("}},
                    "infra": None,
                }
            },
            "repo": {"port": 8080},
        }
    )
    assert lists.get_ports((roles.MASTER, roles.INFRA)) == (
        RequiredPort("", 10250, ("kubelet",)),
        RequiredPort("control_plane_ip", 6443, ("kube-apiserver",)),
    )
    [port] = lists.ports["bootstrap"]
    assert port.permits("nginx(")
    assert not port.permits("nginx")
    assert not port.permits("")
    assert lists.repository_port == 8080


OVERRIDDEN, REJECTED = ["sysctls-overridden"], ["sysctls-file-rejected"]
LATER = "etc/sysctl.d/70-a.conf"
SYSCTLS = {"fs.inotify.max_user_instances": 8192, "vm.a": 1, "vm.range": "1  2"}
SYSCTL_CASES = [
    ({LATER: "fs.inotify.max_user_instances = 16384"}, OVERRIDDEN),
    ({LATER: "fs.inotify.max_user_instances=8192\nvm.range = 1\t2"}, []),
    ({LATER: "net.bridge.bridge-nf-call-iptables = 0"}, []),
    ({LATER: "vm.range = 1 3"}, OVERRIDDEN),
    ({LATER: "vm.a = 1 # why"}, OVERRIDDEN),
    ({LATER: "vm.a = 1\n  vm.b = 1"}, OVERRIDDEN),
    ({LATER: "  vm.a = 1\n  vm.b = 1"}, []),
    ({LATER: "vm.a = 0", "etc/sysctl.d/80-b.conf": "vm.a = 1"}, OVERRIDDEN),
    ({LATER: "vm.a = 1", "run/sysctl.d/70-a.conf": "vm.a = 0"}, OVERRIDDEN),
    ({LATER: "", "usr/lib/sysctl.d/70-a.conf": "vm.a = 0"}, []),
    ({"etc/sysctl.conf": "vm.a = 0"}, OVERRIDDEN),
    ({"etc/sysctl.d/50-a.conf": "vm.a = 0\nvm.a = 0"}, []),
    ({LATER: "vm.a = 1\nvm.a = 1"}, REJECTED),
    ({LATER: "vm.b = 1\nvm.b = 2"}, REJECTED),
    ({LATER: "-vm.b"}, REJECTED),
    ({LATER: "# caf\xe9"}, REJECTED),
    ({f"{LATER}/file": ""}, REJECTED),
    ({"run/sysctl.d/60-metalk8s.conf": ""}, REJECTED),
]


def list_codes(lists: HostRequirements, facts: dict[str, Any], **cluster: Any) -> list[str]:
    cluster_facts = replace(
        hosts.METALK8S, profiles={"2.0": replace(PROFILE, requirements=lists)}, **cluster
    )
    host = replace(hosts.metalk8s(facts), cluster=cluster_facts)
    findings = hosts.run_checks(host)
    return [finding.code for finding in findings if finding.check in ("sysctls", "ports")]


@pytest.mark.parametrize(("files", "codes"), SYSCTL_CASES)
def test_sysctl_files_are_judged_as_by_metalk8s(
    tmp_path: Path, files: dict[str, str], codes: list[str]
) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, encoding="latin-1")
    lists = parse_host_requirements(
        {"kubeadm_preflight": {"mandatory": {"sysctl_values": SYSCTLS}}}
    )
    cluster = ClusterFacts(profiles={"2.0": replace(PROFILE, requirements=lists)})
    sources = {f"/{name}": str(tmp_path / name) for name in ("etc", "run", "usr", "lib")}
    host = host_facts.InspectedHost(build_request(hosts.node(), cluster, Thresholds(), {}, sources))
    facts = {name: host_facts.QUICK_FACTS[name](host) for name in ("sysctl_files", "sysctl_ini")}

    assert list_codes(lists, facts) == codes


def test_low_limit_that_the_deployment_raises_is_accepted() -> None:
    assert list_codes(hosts.LISTS, {"sysctls|fs.inotify.max_user_instances": "16"}) == []


@pytest.mark.parametrize(
    ("address", "port", "codes"),
    [("192.0.2.7", 179, ["ports"]), (hosts.ADDRESS, 179, []), ("0.0.0.0", 10249, [])],
)
def test_only_the_listed_ports_must_be_free(address: str, port: int, codes: list[str]) -> None:
    lists = parse_host_requirements(
        {"networks": {"listening_process_per_role": {"node": {"workload_plane_ip:179": {}}}}}
    )
    facts = {
        "interfaces|eth1": hosts.interface("192.0.2.7"),
        "ports": [port],
        "listeners": [[address, port, "other"]],
    }
    assert list_codes(lists, facts, workload_plane=("192.0.2.0/24",)) == codes
