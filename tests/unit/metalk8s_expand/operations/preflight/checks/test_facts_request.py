"""The facts request asks each host for the facts that its node's checks need."""

from __future__ import annotations

import dataclasses
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.cluster.config.preflight import Thresholds
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.operations.preflight import findings
from metalk8s_expand.operations.preflight.checks.context import FACTS_SCHEMA, Endpoint
from metalk8s_expand.operations.preflight.facts_request import DEFAULT_REQUEST, build_request
from metalk8s_expand.platform.parsing.schema import find_schema_error
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts

WORKER = hosts.node("w-1", (roles.NODE,), "10.200.0.14")
MEMBER = hosts.node()
ENDPOINTS = [
    ["10.200.0.10", 6443],
    ["10.200.0.10", 4505],
    ["10.200.0.10", 4506],
    ["10.200.0.10", 8080],
]
JOINING = {"cp-1": hosts.ADDRESS, "cp-2": "10.200.0.12"}


def make_request(
    node: Any = MEMBER, thresholds: Thresholds | None = None, **changes: Any
) -> dict[str, Any]:
    joining, sources = changes.pop("joining", {}), changes.pop("sources", {})
    cluster = dataclasses.replace(hosts.CLUSTER, **changes)
    request = build_request(node, cluster, thresholds or Thresholds(), joining, sources)
    # The request as the probe receives it.
    return json.loads(json.dumps(request))


def test_request_of_worker_has_the_default_facts() -> None:
    request = make_request(WORKER)
    assert {key: tuple(value) for key, value in request.items() if key in DEFAULT_REQUEST} == dict(
        DEFAULT_REQUEST
    )
    assert (request["node"], request["seconds"], request["timeout"]) == ("w-1", 20, 3)
    assert request["connect"] == ENDPOINTS
    assert request["route"] == "10.96.0.1"
    assert request["sources"] == {}


def test_request_of_worker_has_no_etcd_tests() -> None:
    assert {"retry", "listen", "fsync", "window"}.isdisjoint(make_request(WORKER, joining=JOINING))


def test_request_of_etcd_node_has_peers_and_fsync() -> None:
    request = make_request(joining=JOINING)
    assert request["connect"] == [*ENDPOINTS, ["10.200.0.10", 2379], ["10.200.0.10", 2380]]
    assert request["retry"] == [["10.200.0.12", 2379], ["10.200.0.12", 2380]]
    assert request["listen"] == {
        "address": hosts.ADDRESS,
        "ports": [2379, 2380],
        "peers": ["10.200.0.10", "10.200.0.12"],
    }
    assert request["fsync"]["path"] == "/var/lib/etcd"
    assert request["window"] == 10


@pytest.mark.parametrize(("port", "expected"), [(2379, [("etcd-peers", "error")]), (2380, [])])
def test_master_without_etcd_needs_only_the_client_port(port: int, expected: list[Any]) -> None:
    master = hosts.node(node_roles=(roles.MASTER,))
    assert make_request(master)["connect"] == [*ENDPOINTS, ["10.200.0.10", 2379]]
    host = hosts.host({f"connections|10.200.0.10:{port}": "timed out"}, node=master)
    assert hosts.checks(host) == expected


def test_joining_node_that_is_member_is_not_retried() -> None:
    request = make_request(
        joining={"bootstrap": "10.200.0.10"},
        etcd_peers={"bootstrap": "10.200.0.10", "cp-1": hosts.ADDRESS},
    )
    assert request["retry"] == []
    assert request["listen"]["peers"] == ["10.200.0.10"]


def test_request_leaves_out_endpoint_of_own_address() -> None:
    own = (*hosts.CLUSTER.endpoints, Endpoint("api", "own", hosts.ADDRESS, 6443))
    assert [hosts.ADDRESS, 6443] not in make_request(endpoints=own)["connect"]


@pytest.mark.parametrize(
    ("names", "resolved"),
    [
        (["store.example.com", "192.0.2.1", "fd00::1"], ["store.example.com"]),
        ([], []),
        (["b", "a", "b"], ["a", "b"]),
    ],
)
def test_request_resolves_names_but_no_addresses(names: list[str], resolved: list[str]) -> None:
    assert (
        make_request(endpoints=tuple(Endpoint("artifacts", "x", name, 80) for name in names))[
            "resolve"
        ]
        == resolved
    )


@pytest.mark.parametrize(
    ("cidr", "address"),
    [
        ("10.96.0.0/12", "10.96.0.1"),
        ("fd00:1::/112", "fd00:1::1"),
        ("192.0.2.7/32", "192.0.2.7"),
        (None, None),
    ],
)
def test_route_request_uses_first_service_address(cidr: str | None, address: str | None) -> None:
    assert make_request(service_cidr=cidr)["route"] == address


def test_thresholds_and_sources_are_part_of_request() -> None:
    request = make_request(
        thresholds=Thresholds(connect_timeout_s=7, etcd_window_s=8, probe_timeout_s=99),
        sources={"clock": 30.0},
    )
    assert (request["timeout"], request["window"], request["seconds"], request["sources"]) == (
        7,
        8,
        99,
        {"clock": 30.0},
    )


SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=9)
ANY_JSON = st.recursive(
    SCALARS | st.just(10**400),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner),
    max_leaves=5,
)


def test_facts_of_good_host_match_the_schema() -> None:
    assert find_schema_error(hosts.facts(), FACTS_SCHEMA) == ""
    assert set(hosts.FACTS) == set(FACTS_SCHEMA)


@pytest.mark.heavy
@given(st.dictionaries(st.sampled_from(sorted(FACTS_SCHEMA)), ANY_JSON, min_size=1, max_size=4))
def test_malformed_facts_have_no_effect_on_other_hosts(malformed: dict[str, Any]) -> None:
    """Either schema validation rejects them, or only their own host has findings."""
    facts = {**hosts.facts(), **malformed}
    if find_schema_error(facts, FACTS_SCHEMA):
        return
    other = hosts.other(12)
    others = {"cp-1": facts}
    good = hosts.host(other, hosts.node("host-12", address="10.200.0.12"), others)
    bad = hosts.host(malformed, others={"host-12": other})
    assert [
        finding
        for finding in findings.run_checks([bad, good])
        if finding.node == "host-12" and "the check itself failed" in finding.found
    ] == []
