"""The lists of MetalK8s's saltenv are read in all forms that MetalK8s reads."""

from __future__ import annotations

from typing import Any

import pytest

from metalk8s_expand.clients.salt import saltenv
from metalk8s_expand.clients.salt.saltenv import HostRequirements, RequiredPort
from metalk8s_expand.config.thresholds import Thresholds
from metalk8s_expand.nodes import roles
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.preflight.checks import software
from metalk8s_expand.preflight.checks.context import ClusterFacts
from metalk8s_expand.preflight.facts_request import build_request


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
    assert (
        saltenv.parse_host_requirements({"repo": {"conflicting_packages": listed}}).packages
        == expected
    )


@pytest.mark.parametrize(
    ("listed", "expected"), [("a", ("a",)), (["a", "b"], ("a", "b")), ([], ()), (None, None)]
)
def test_conflicting_services(listed: Any, expected: Any) -> None:
    assert saltenv.parse_host_requirements({"conflicting_services": listed}).services == expected


@pytest.mark.parametrize("document", [None, [], "x", {}, {"repo": 1, "networks": []}])
def test_file_without_lists_has_none(document: Any) -> None:
    assert saltenv.parse_host_requirements(document) == HostRequirements()


def test_ports_of_a_node_are_those_of_its_roles_and_of_every_node() -> None:
    lists = saltenv.parse_host_requirements(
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


def test_probe_looks_for_what_the_saltenv_lists() -> None:
    lists = saltenv.parse_host_requirements(
        {
            "conflicting_services": ["iptables"],
            "repo": {"conflicting_packages": ["docker"]},
            "networks": {"listening_process_per_role": {"node": {"127.0.0.1:9099": {}}}},
        }
    )
    cluster = ClusterFacts(host_requirements={"1": lists})
    standalone = build_request(NodeSpec("w", "2", (roles.NODE,), ()), cluster, Thresholds())
    metalk8s = build_request(NodeSpec("w", "1", (roles.NODE,), ()), cluster, Thresholds())
    assert (metalk8s["packages"], metalk8s["ports"]) == (("docker",), (9099,))
    assert metalk8s["services"] == ("iptables", *software.SERVICES)
    assert (standalone["packages"], standalone["services"], standalone["ports"]) == (
        software.PACKAGES,
        tuple(software.SERVICES),
        (),
    )
