"""What a saltenv deploys: IPv6 is refused where MetalK8s's own states do it."""

from __future__ import annotations

from typing import Any

import mock
import pytest

from metalk8s_expand.clients.salt import saltenv
from metalk8s_expand.clients.salt.file_server import FileServer
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config import settings
from metalk8s_expand.config.address_families import ensure_families_supported
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.errors import SettingsError

OURS, THEIRS = "metalk8s-2.0", "metalk8s-134.0"
SERVED = {
    (saltenv.ORCHESTRATION, OURS),
    (saltenv.RENEWAL, OURS),
    (saltenv.ORCHESTRATION, THEIRS),
}


def is_of_metalk8s(version: str) -> bool:
    return f"metalk8s-{version}" == THEIRS


def declared(address: str, version: str, **networks: str) -> Settings:
    node: dict[str, Any] = {"profile": "worker", "address": address, "version": version}
    return settings.parse({"nodes": {"w-1": node}, "networks": networks})


@pytest.mark.parametrize("name", [OURS, THEIRS, "metalk8s-9"])
def test_tree_of_metalk8s_has_its_deployment_and_not_our_roles(name: str) -> None:
    found = saltenv.uses_metalk8s(lambda sls, env: (sls, env) in SERVED, name)
    assert found == (name == THEIRS)


def test_command_reads_the_answer_once_for_each_version() -> None:
    found = {f"{sls.replace('.', '/')}.sls": env for sls, env in sorted(SERVED) if env == THEIRS}
    served = mock.Mock()
    served.find_file.side_effect = lambda path, env: {
        "path": path if found.get(path) == env else ""
    }
    with mock.patch.object(FileServer, "_server", served):
        world = ClusterContext({}, mock.Mock())
        assert (world.is_of_metalk8s("134.0"), world.is_of_metalk8s("2.0")) == (True, False)
        asked = served.find_file.call_count
        assert (world.is_of_metalk8s("134.0"), world.is_of_metalk8s("2.0")) == (True, False)
    assert served.find_file.call_count == asked > 0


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


def test_ipv4_declaration_asks_the_file_server_nothing() -> None:
    asked = mock.Mock()
    ensure_families_supported(asked, declared("192.0.2.1", "134.0"))
    asked.assert_not_called()
