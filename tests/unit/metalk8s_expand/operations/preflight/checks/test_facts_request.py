"""The request asks each host for the facts that its node's checks need."""

from __future__ import annotations

import json

import pytest

from metalk8s_expand.cluster.config.preflight import Thresholds
from metalk8s_expand.operations.preflight.checks.context import FACTS_SCHEMA, Endpoint
from metalk8s_expand.operations.preflight.facts_request import build_request
from metalk8s_expand.platform.parsing.schema import find_schema_error
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts

BOOTSTRAP, OTHER = "10.200.0.10", "10.200.0.12"
ENDPOINTS = [[BOOTSTRAP, port] for port in (6443, 4505, 4506, 8080)]
JOINING = {"bootstrap": BOOTSTRAP, "cp-1": hosts.ADDRESS, "cp-2": OTHER}
LISTENER = {"address": hosts.ADDRESS, "peers": [BOOTSTRAP, OTHER]}
NAMES = tuple(Endpoint("api", "x", name, 80) for name in ("b", "a", "b", "fd00::1", hosts.ADDRESS))


@pytest.mark.parametrize(
    ("role", "cluster", "expected"),
    [
        ("node", {}, {"connect": ENDPOINTS, "listen": None, "retry": None, "fsync": None}),
        ("node", {}, {"seconds": 99, "timeout": 7, "sources": {"clock": 30}}),
        ("master", {}, {"connect": [*ENDPOINTS, [BOOTSTRAP, 2379]], "listen": None}),
        ("etcd", {}, {"connect": [*ENDPOINTS, [BOOTSTRAP, 2379], [BOOTSTRAP, 2380]], "window": 8}),
        ("etcd", {}, {"listen": {"2379": LISTENER, "2380": LISTENER}, "retry": [[OTHER, 2379], [OTHER, 2380]]}),
        ("etcd", {}, {"adds_etcd": False}),
        ("etcd", {"added_roles": {hosts.NAME: ("etcd",)}}, {"adds_etcd": True}),
        ("node", {"endpoints": NAMES}, {"resolve": ["a", "b"], "paths": ["fd00::1"]}),
        ("node", {"service_cidr": "fd00:1::/112"}, {"route": "fd00:1::1"}),
        ("node", {"service_cidr": "192.0.2.7/32"}, {"route": "192.0.2.7"}),
        ("node", {"service_cidr": None}, {"route": None}),
        ("node", {"profiles": hosts.METALK8S.profiles}, {"packages": ["docker", "docker-ce", "podman"], "ports": [9100, 9099, 10250]}),
    ],
)  # fmt: skip
def test_request(role, cluster, expected):
    thresholds = Thresholds(connect_timeout_s=7, etcd_window_s=8, probe_timeout_s=99)
    node = hosts.node(node_roles=(role,))

    request = build_request(node, hosts.cluster_with(**cluster), thresholds, JOINING, {"clock": 30})

    received = json.loads(json.dumps(request))
    assert {key: received.get(key) for key in expected} == expected


def test_facts_of_good_host_match_the_schema():
    assert find_schema_error(hosts.facts(), FACTS_SCHEMA) == ""
    assert set(hosts.FACTS) == set(FACTS_SCHEMA)
