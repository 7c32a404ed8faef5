"""Only a host whose key nothing verifies is worth a warning."""

from __future__ import annotations

from pathlib import Path

import mock
import pytest

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.hosts import unverified_hosts
from metalk8s_expand.cluster.hosts.unverified_hosts import find_warnings
from metalk8s_expand.platform.ssh import host_keys
from tests.simulation.cluster import Cluster

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl"
NODES = {
    "w-1": {"profile": "worker", "address": "192.0.2.1", "ssh": {"host_key": KEY}},
    "w-2": {"profile": "worker", "address": "192.0.2.2"},
    "w-3": {"profile": "worker", "address": "192.0.2.3", "ssh": {"port": 2222}},
}


def warn(known_hosts: Path, policy: str = "accept-new") -> list[str]:
    opts = {
        "cachedir": str(known_hosts.parent),
        "known_hosts_file": str(known_hosts),
    }
    declared = settings.parse({"defaults": {"version": "2"}, "host_keys": policy, "nodes": NODES})
    return find_warnings(opts, declared, declared.nodes.values())


@pytest.fixture
def known_hosts(tmp_path: Path) -> Path:
    return tmp_path / "known_hosts"


def test_no_warning_if_unknown_keys_are_rejected(known_hosts: Path) -> None:
    assert warn(known_hosts, policy=settings.HOST_KEYS_KNOWN) == []


def test_warning_names_the_nodes_without_any_key(known_hosts: Path) -> None:
    [warning] = warn(known_hosts)
    assert "of w-2, w-3:" in warning.text
    assert warning.message.commands[-1].text == "salt-run metalk8s_expand.host_keys w-2,w-3"


def test_no_warning_if_every_key_is_known(known_hosts: Path) -> None:
    known_hosts.write_text(f"192.0.2.2 {KEY}\n@cert-authority [192.0.2.3]:2222 {KEY}\n")
    assert warn(known_hosts) == []


def test_lookups_of_hashed_names_are_limited(known_hosts: Path) -> None:
    known_hosts.write_text(f"|1|salt|hash {KEY}\n")
    with (
        mock.patch.object(unverified_hosts, "MAX_LOOKUPS", 1),
        mock.patch.object(host_keys, "match_patterns", return_value=set()) as match_patterns,
    ):
        assert len(warn(known_hosts)) == 1
    assert match_patterns.call_count == 1


@pytest.mark.parametrize("source", [None, "pillar", "known_hosts", "accept-new"])
def test_plain_plan_warns_about_an_unknown_key(tmp_path, simulation, known_hosts, source):
    cluster = Cluster(tmp_path)
    cluster.declare("w-1")
    cluster.opts["known_hosts_file"] = str(known_hosts)
    cluster.pillar["host_keys"] = "accept-new" if source == "accept-new" else "known"
    cluster.pillar["nodes"]["w-1"]["ssh"] = {"host_key": KEY} if source == "pillar" else {}
    known_hosts.write_text(f"{cluster.addresses['w-1']} {KEY}" if source == "known_hosts" else "")

    warnings = {each["code"]: each["commands"] for each in cluster.plan()["warning_details"]}

    expected = None if source else ["salt-run metalk8s_expand.host_keys w-1"]
    assert warnings.get("host-key-unknown") == expected
