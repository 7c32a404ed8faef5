"""IPv6 is rejected for nodes that a MetalK8s saltenv deploys."""

from __future__ import annotations

from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.deployments.metalk8s.address_families import ensure_families_supported
from metalk8s_expand.platform.errors import SettingsError

METALK8S = "metalk8s-134.0"


def is_of_metalk8s(version: str) -> bool:
    return f"metalk8s-{version}" == METALK8S


def declared(address: str, version: str, **networks: str) -> Settings:
    node: dict[str, Any] = {"profile": "worker", "address": address, "version": version}
    return settings.parse({"nodes": {"w-1": node}, "networks": networks})


@pytest.mark.parametrize(
    ("address", "networks", "version", "paths"),
    [
        ("fd00::1", {}, "134.0", ["metalk8s_expand:nodes:w-1:address"]),
        (
            "fd00::1",
            {"pod_cidr": "fd00:233::/48", "service_cidr": "fd00:96::/112"},
            "134.0",
            [
                "metalk8s_expand:nodes:w-1:address",
                "metalk8s_expand:networks:pod_cidr",
                "metalk8s_expand:networks:service_cidr",
            ],
        ),
        ("fd00::1", {}, "2.0", []),
        ("fd00::1", {"pod_cidr": "fd00:233::/48"}, "2.0", []),
    ],
)
def test_ipv6_is_refused_on_tree_of_metalk8s_only(
    address: str, networks: dict[str, str], version: str, paths: list[str]
) -> None:
    value = declared(address, version, **networks)
    if not paths:
        ensure_families_supported(is_of_metalk8s, value)
        return
    with pytest.raises(SettingsError) as caught:
        ensure_families_supported(is_of_metalk8s, value)
    assert [problem.path for problem in caught.value.problems] == paths
    assert "metalk8s-134.0 cannot use" in str(caught.value)
    assert "MetalK8s deploys IPv4 clusters only" in caught.value.message
    assert caught.value.retcode == 2


def test_ipv4_declaration_does_not_query_the_file_server() -> None:
    query = mock.Mock()
    ensure_families_supported(query, declared("192.0.2.1", "134.0"))
    query.assert_not_called()
