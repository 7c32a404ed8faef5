"""The cluster's configuration, in the form of each of its sources."""

from __future__ import annotations

from typing import Any

import pytest

from metalk8s_expand.cluster.config import cluster_values
from metalk8s_expand.cluster.config.cluster_values import (
    CA_MINION,
    CONTROL_PLANE,
    POD,
    SERVICE,
    VERSION,
    WORKLOAD_MTU,
    WORKLOAD_PLANE,
)

PATH = "/etc/metalk8s/bootstrap.yaml"


def parse_file(version: str = "v1alpha3", **keys: Any) -> cluster_values.ClusterConfiguration:
    header = {"apiVersion": f"metalk8s.scality.com/{version}", "kind": "BootstrapConfiguration"}
    return cluster_values.parse_bootstrap_file(header | keys, PATH)


@pytest.mark.parametrize(
    ("networks", "key", "items"),
    [
        ({"controlPlane": "10.1.0.0/24"}, CONTROL_PLANE, ("10.1.0.0/24",)),
        ({"controlPlane": {"cidr": ["10.1.0.7/24", "10.1.0.0/24"]}}, CONTROL_PLANE, ("10.1.0.0/24",)),
        ({"workloadPlane": {"cidr": ["10.2.0.0/24", "fd00:2::/64"]}}, WORKLOAD_PLANE, ("10.2.0.0/24", "fd00:2::/64")),
        ({"workloadPlane": {"mtu": 9000}}, WORKLOAD_MTU, ("9000",)),
        ({"workloadPlane": "10.2.0.0/24"}, WORKLOAD_MTU, ("1460",)),
        ({"pods": "10.244.0.0/16"}, POD, ("10.244.0.0/16",)),
        ({}, POD, ("10.233.0.0/16",)),
        ({}, SERVICE, ("10.96.0.0/12",)),
        # A malformed value is a problem, and the default would be a guess.
        ({"controlPlane": {"cidr": "here"}}, CONTROL_PLANE, ()),
        ({"workloadPlane": {"mtu": True}}, WORKLOAD_MTU, ()),
        ({"pods": 7}, POD, ()),
    ],
)  # fmt: skip
@pytest.mark.parametrize("version", ["v1alpha2", "v1alpha3"])
def test_file_gives_its_networks(version: str, networks: Any, key: str, items: Any) -> None:
    configuration = parse_file(version, networks=networks)
    assert (configuration.items(key), len(configuration.problems)) == (items, int(not items))


def test_password_of_proxy_is_neither_kept_nor_shown() -> None:
    proxies = {"http": "http://ops:s3cret@proxy:3128", "https": ["x", {"a": "//u:s3cret@p"}]}
    configuration = parse_file(proxies={**proxies, "no_proxy": ["10.0.0.0/8", ".example.com"]})
    assert configuration.items("proxies.http") == ("http://ops:[left out]@proxy:3128",)
    assert configuration.items("proxies.no_proxy") == ("10.0.0.0/8", ".example.com")
    assert "s3cret" not in repr(configuration)
    assert str(configuration.problems[0]).startswith("proxies:https in")


@pytest.mark.parametrize("header", [{"kind": "Pod"}, {"version": "v9"}])
def test_file_of_unknown_kind_is_ignored_with_a_problem(header: dict[str, str]) -> None:
    configuration = parse_file(**header)
    assert (configuration.values, len(configuration.problems)) == ({}, 1)


def test_each_value_names_the_first_source_that_has_it() -> None:
    networks = {"workload_plane": {"cidr": ["10.2.0.0/24"], "mtu": 1500}, "pod": "10.244.0.0/16"}
    pillar = {"networks": networks, "metalk8s": {"cluster_version": "134.0.1"}}
    cluster = {"networks": {"pod": "10.8.0.0/16"}, "bootstrap": {"name": "boot"}}
    description = cluster_values.parse_description(cluster, "m")
    assert cluster_values.parse_pillar(pillar, "m").with_fallback(description).as_dict() == {
        WORKLOAD_PLANE: {"value": ["10.2.0.0/24"], "source": "the pillar of m"},
        WORKLOAD_MTU: {"value": ["1500"], "source": "the pillar of m"},
        POD: {"value": ["10.244.0.0/16"], "source": "the pillar of m"},
        CA_MINION: {"value": ["boot"], "source": "metalk8s:cluster in the pillar of m"},
        VERSION: {"value": ["134.0.1"], "source": "the pillar of m"},
    }
