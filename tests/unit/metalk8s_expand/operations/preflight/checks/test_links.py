"""The interfaces of both planes: their state, MTU, addresses and reach."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from metalk8s_expand.cluster.config.preflight import Thresholds
from metalk8s_expand.cluster.nodes.presence import ConflictingNode
from metalk8s_expand.operations.preflight.checks.context import (
    BgpConnections,
    CheckContext,
    ClusterFacts,
    ExistingNode,
    Severity,
)
from metalk8s_expand.operations.preflight.facts_request import build_request
from metalk8s_expand.operations.preflight.findings import run_checks
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts
from tests.unit.metalk8s_expand.operations.preflight.checks.hosts import checks, interface

SEPARATE = dataclasses.replace(hosts.METALK8S, workload_plane=("10.150.0.0/24",))
WORKS = {"passes": True, "problem": ""}
LOSES_LARGE_PACKETS = {"passes": False, "problem": ""}
UNREACHABLE = {"passes": None, "problem": "no route to the host"}
NO_RESPONSE = {"passes": None, "problem": "no answer"}


def make_host(changes: dict[str, Any], cluster: ClusterFacts = SEPARATE) -> CheckContext:
    """Return a host whose workload plane is on eth1."""
    facts = {
        "system": hosts.ROCKY["system"],
        "interfaces|eth1": interface("10.150.0.5"),
        "workload_paths": {"10.150.0.1": WORKS},
    }
    return hosts.host({**facts, **changes}, cluster=cluster)


@pytest.mark.parametrize(
    ("changes", "severity"),
    [
        ({}, None),
        ({"interfaces|eth1|up": False}, Severity.ERROR),
        ({"interfaces|eth1|carrier": False}, Severity.ERROR),
        ({"interfaces|host0|carrier": False}, Severity.ERROR),
        ({"interfaces|eth1|mtu": 1460}, None),
        # Packets of Pods fit, but not with the header of a tunnel.
        ({"interfaces|eth1|mtu": 1440}, Severity.WARNING),
        ({"interfaces|eth1|mtu": 1439}, Severity.ERROR),
        ({"interfaces|host0|mtu": 1280}, None),
        ({"interfaces|eth2": interface("10.150.0.10", carrier=False)}, Severity.WARNING),
        ({"interfaces|eth2": interface("10.150.0.4", carrier=False)}, Severity.ERROR),
        ({"interfaces|eth2": interface("192.0.2.4", carrier=False)}, None),
    ],
)
def test_state_and_mtu_of_interfaces(changes: dict[str, Any], severity: str | None) -> None:
    assert checks(make_host(changes)) == ([("links", severity)] if severity else [])


def test_copy_of_an_address_on_an_idle_interface_is_ignored() -> None:
    # In IPVS mode, kube-proxy keeps the external addresses of Services on an interface that is down.
    idle = interface(hosts.node().address, "10.150.0.5", up=False, carrier=False, mtu=1280)
    assert checks(make_host({"interfaces|kube-ipvs0": idle})) == []


@pytest.mark.parametrize(
    ("peers", "severity"),
    [
        ([WORKS, NO_RESPONSE], None),
        ([UNREACHABLE, UNREACHABLE], Severity.ERROR),
        ([LOSES_LARGE_PACKETS], Severity.ERROR),
        ([UNREACHABLE, WORKS], Severity.WARNING),
        ([NO_RESPONSE, None], Severity.UNKNOWN),
        ([], Severity.UNKNOWN),
    ],
)
def test_paths_to_other_nodes(peers: list[Any], severity: str | None) -> None:
    paths = {f"10.150.0.{100 + index}": peer for index, peer in enumerate(peers)}
    expected = [("links", severity)] if severity else []
    assert checks(make_host({"workload_paths": paths})) == expected


@pytest.mark.parametrize(("mtu", "severity"), [(9000, Severity.ERROR), (None, Severity.UNKNOWN)])
def test_configured_mtu_applies_to_a_shared_plane(mtu: int | None, severity: str) -> None:
    cluster = dataclasses.replace(hosts.METALK8S, workload_mtu=mtu)
    assert checks(make_host({}, cluster)) == [("links", severity)]


def test_small_mtu_is_only_a_warning_with_flannel() -> None:
    cluster = dataclasses.replace(SEPARATE, profiles={})
    assert checks(make_host({"interfaces|eth1|mtu": 1280}, cluster)) == [
        ("links", Severity.WARNING)
    ]


def test_only_ready_nodes_in_the_workload_plane_are_pinged() -> None:
    nodes = [
        ExistingNode(
            "down", workload_address="10.150.0.1", state=ConflictingNode("down", ready=False)
        ),
        ExistingNode("outside", workload_address="192.0.2.1"),
        ExistingNode("malformed", workload_address="example.com"),
        ExistingNode(hosts.NAME, workload_address="10.150.0.5"),
        *(ExistingNode(f"w-{n}", workload_address=f"10.150.0.{n}") for n in range(20, 30)),
    ]
    cluster = dataclasses.replace(SEPARATE, nodes={node.name: node for node in nodes})

    request = build_request(hosts.node(), cluster, Thresholds())

    peers = ["10.150.0.20", "10.150.0.21", "10.150.0.22"]
    assert request["workload_paths"] == {"peers": peers, "mtu": 1460}


@pytest.mark.parametrize("address", ["10.150.0.5", "10.150.0.6"])
@pytest.mark.parametrize("is_annotated", [False, True])
@pytest.mark.parametrize(
    ("state", "code"),
    [
        ({"ready": True}, "address-duplicate"),
        ({"ready": False}, "address-of-dead-node"),
        ({"ready": False, "declared": True}, "address-duplicate"),
        ({"ready": False, "bootstrap": True}, "address-duplicate"),
    ],
)
def test_workload_address_of_another_node_is_rejected(address, is_annotated, state, code):
    source = {"calico_addresses": (address,)} if is_annotated else {"workload_address": address}
    owner = ExistingNode("old", state=ConflictingNode("old", **state), **source)
    cluster = dataclasses.replace(SEPARATE, nodes={**SEPARATE.nodes, "old": owner})
    host = make_host({"interfaces|eth1": interface("10.150.0.5", "10.150.0.6")}, cluster)

    assert [finding.code for finding in run_checks([host], lambda name: ())] == [code]


@pytest.mark.parametrize(
    ("inbound", "outbound", "severity"),
    [
        ("", [], None),
        ("", ["", ""], None),
        ("connection refused", [""], Severity.ERROR),
        ("", ["no answer"], Severity.ERROR),
        ("", ["no answer", ""], Severity.WARNING),
        (None, [""], Severity.UNKNOWN),
        ("", [None], Severity.UNKNOWN),
    ],
)
def test_bgp_port_is_needed_in_both_directions(inbound, outbound, severity):
    bgp = BgpConnections("10.150.0.5:179", inbound, dict(zip("ab", outbound, strict=False)))

    findings = checks(dataclasses.replace(make_host({}), bgp=bgp))

    assert findings == ([("bgp", severity)] if severity else [])
