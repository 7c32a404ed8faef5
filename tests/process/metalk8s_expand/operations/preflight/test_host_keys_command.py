"""Tests of ``host_keys`` with a real SSH server."""

from __future__ import annotations

import getpass
from pathlib import Path
from typing import Any

import mock
import pytest
import yaml

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.hosts import undeclared_nodes
from metalk8s_expand.cluster.nodes.manifest import build_manifest
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from metalk8s_expand.platform.ssh.client import SshClient
from tests.ports import free_port
from tests.process.metalk8s_expand.conftest import Sshd
from tests.simulation.cluster import STANDALONE, Cluster
from tests.simulation.examples import TERMINAL


@pytest.fixture
def cluster(tmp_path, simulation):
    """Return a simulated cluster whose master has a real SSH client, and knows no host."""
    cluster = Cluster(tmp_path, STANDALONE)
    cluster.ssh = SshClient()
    Path(cluster.opts["known_hosts_file"]).write_text("")
    return cluster


def run_host_keys(cluster: Cluster, **ssh: Any) -> tuple[dict[str, Any], str]:
    """Return the data and the text for w-1, whose SSH server is on loopback."""
    cluster.declare("w-1")
    cluster.pillar["nodes"]["w-1"]["ssh"] = {"host": "127.0.0.1", **ssh}
    with mock.patch.dict(cluster.opts, TERMINAL):
        text = cluster.call("host_keys")["text"]
    return cluster.call("host_keys"), text


def public(sshd: Sshd) -> str:
    kind, key, *_ = Path(f"{sshd.host_key}.pub").read_text().split()
    return f"{kind} {key}"


def test_keys_are_lines_for_the_pillar(sshd: Sshd, cluster: Cluster) -> None:
    data, text = run_host_keys(cluster, port=sshd.port)
    [key] = data["hosts"]["w-1"]["keys"]
    assert key["key"] == public(sshd)
    assert (data["verified"], data["hosts"]["w-1"]["declared"], data["retcode"]) == (False, None, 0)
    assert text.startswith("NOT VERIFIED")
    assert key["fingerprint"] in text
    lines = yaml.safe_load(text[text.index("metalk8s_expand:") :])
    entry = lines["metalk8s_expand"]["nodes"]["w-1"]
    assert (entry["profile"], entry["ssh"]["host"]) == ("worker", "127.0.0.1"), "a whole entry"
    declared = entry["ssh"]["host_key"]
    data, _ = run_host_keys(cluster, port=sshd.port, host_key=declared)
    assert data["hosts"]["w-1"]["declared"] == "same"


@pytest.mark.parametrize("has_node", [True, False], ids=["existing Node", "deleted Node"])
def test_line_for_an_undeclared_node_makes_its_host_reachable(sshd, cluster, has_node):
    cluster.pillar["key_directory"] = str(sshd.base)
    ssh = {"host": "127.0.0.1", "port": sshd.port, "user": getpass.getuser()}
    entry = {"profile": "infra", "address": "192.0.2.9", "ssh": {**ssh, "key_path": str(sshd.key)}}
    spec = settings.parse({**cluster.pillar, "nodes": {"ui-1": entry}}).node("ui-1")
    status = {"addresses": [{"type": "InternalIP", "address": spec.address}]}
    node = {"spec": {}, **build_manifest(spec), "status": status}
    node["metadata"]["uid"] = "uid-ui-1"
    if has_node:
        cluster.kube.put(NODES_PATH, node)
    else:
        undeclared_nodes.save_manifest(cluster.opts, spec)
    sshd.trust(None)
    assert cluster.run("check_ssh ui-1")["unreachable"]["ui-1"]["cause"] == "host-key-unknown"

    nodes = yaml.safe_load(cluster.run("host_keys ui-1")["hosts"]["ui-1"]["line"])

    if not has_node:
        # A saved manifest only has the SSH host, and a loopback address cannot be declared.
        nodes["ui-1"]["address"] = spec.address
    cluster.pillar["nodes"] = nodes
    declared = cluster.read_declaration().node("ui-1")
    assert (declared.roles, declared.taints) == (spec.roles, spec.taints)
    assert list(cluster.run("check_ssh ui-1")["reached"]) == ["ui-1"]


@pytest.mark.parametrize("name", ["w-9", "../w-9", "x-*"])
def test_name_of_no_node_is_rejected(cluster, name):
    assert cluster.call("host_keys", name)["retcode"] == 2


def test_declared_key_needs_no_line(sshd: Sshd, cluster: Cluster) -> None:
    _, text = run_host_keys(cluster, port=sshd.port, host_key=public(sshd))
    assert text == "w-1: presents its declared key"


def test_undeclared_key_of_host_is_named(sshd: Sshd, cluster: Cluster) -> None:
    other = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPJ0dRLQyBC2Jp2OJ6gSZOOwRZqdW9UzoTzjfjJUk0hH"
    data, text = run_host_keys(cluster, port=sshd.port, host_key=other)
    assert data["hosts"]["w-1"]["declared"] == "other"
    assert "w-1: does NOT present its declared key" in text


def test_host_without_ssh_server_is_reported(cluster: Cluster) -> None:
    data, text = run_host_keys(cluster, port=free_port())
    assert (data["hosts"], data["retcode"]) == ({}, 4)
    assert data["unreachable"]["w-1"]["cause"] == "connection-refused"
    assert "w-1" in text
