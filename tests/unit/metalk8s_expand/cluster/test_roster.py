"""Tests that the roster omits bad Nodes, fails on exactly named ones, and prefers the pillar."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import mock
import pytest
from salt.client.ssh.shell import Shell

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.nodes.spec import NodeSpec, SshSpec
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.ssh.target import Target
from tests.fakes.kube import FakeKube

ACCESS = roster.RosterSettings(
    nodegroups={
        "mine": ["w-1", "cp-1"],
        "text": "w-1, w-2",
        "listed": "L@w-1",
        "compound": "G@os:x or w-1",
    }
)


def node(name: str, role: str = "node", host: str = "192.0.2.1") -> NodeSpec:
    return NodeSpec(name, "1", (role,), (), ssh=SshSpec(host))


def bare(name: str, **metadata: Any) -> dict[str, Any]:
    return {"metadata": {"name": name, **metadata}}


NODES = [
    manifest.build_manifest(node("w-1")),
    manifest.build_manifest(node("w-10")),
    manifest.build_manifest(node("cp-1", "etcd")),
    bare("null", annotations=None),
    bare("none"),
    bare(
        "bad",
        annotations={"metalk8s.scality.com/ssh-host": "h", "metalk8s.scality.com/ssh-port": "x"},
    ),
]
OPTS = {"cachedir": "/nonexistent"}
DECLARED = Settings({"w-1": node("w-1", host="192.0.2.99"), "w-2": node("w-2")})


def names(tgt: Any, tgt_type: str = "glob") -> set[str]:
    return set(roster.match_targets(lambda: FakeKube(*NODES), DECLARED, tgt, tgt_type, ACCESS))


@pytest.mark.parametrize(
    ("tgt", "tgt_type", "wanted"),
    [
        ("*", "glob", {"w-1", "w-10", "w-2", "cp-1"}),
        ("w-?", "glob", {"w-1", "w-2"}),
        ("w-1", "glob", {"w-1"}),
        ("x*", "glob", set()),
        ("w-1,cp-1", "list", {"w-1", "cp-1"}),
        (["w-1", "w-2"], "list", {"w-1", "w-2"}),
        ("w-1$", "pcre", {"w-1"}),
        ("(w|cp)-1", "pcre", {"w-1", "w-10", "cp-1"}),
        ("mine", "nodegroup", {"w-1", "cp-1"}),
        ("text", "nodegroup", {"w-1", "w-2"}),
        ("listed", "nodegroup", {"w-1"}),
        ("etcd", "nodegroup", {"cp-1"}),
        ("node", "nodegroup", {"w-1", "w-2", "w-10"}),
    ],
)
def test_targets_match(tgt: Any, tgt_type: str, wanted: set[str]) -> None:
    assert names(tgt, tgt_type) == wanted


@pytest.mark.parametrize(
    ("tgt", "tgt_type"),
    [
        ("null", "glob"), ("none", "glob"), ("bad", "glob"), ("absent", "glob"),
        ("w-1,bad", "list"), (["absent"], "list"),
        ("(", "pcre"), ("nobody", "nodegroup"), ("compound", "nodegroup"), ("x", "grain"),
    ],
)  # fmt: skip
def test_errors(tgt: Any, tgt_type: str) -> None:
    with pytest.raises(SettingsError):
        names(tgt, tgt_type)


def test_bad_nodes_are_named_in_warning(caplog: pytest.LogCaptureFixture) -> None:
    names("*")
    warned = [record.getMessage() for record in caplog.records]
    assert [
        sum(f"node {name}:" in text for text in warned) for name in ("null", "none", "bad", "w-1")
    ] == [1, 1, 1, 0]


def test_pillar_overrides_node_object() -> None:
    resolved = roster.match_targets(lambda: FakeKube(*NODES), DECLARED, "w-*", "glob", ACCESS)
    assert resolved["w-1"].host == "192.0.2.99"


def build_target(ssh: SshSpec, shared: roster.RosterSettings) -> Target:
    declared = replace(DECLARED, nodes={"n": replace(DECLARED.node("w-1"), name="n", ssh=ssh)})
    return roster.match_targets(FakeKube, declared, "n", "glob", shared)["n"]


def test_salt_ssh_passes_our_options_and_no_others(kube: FakeKube) -> None:
    opts = {**OPTS, "no_host_keys": True, "ssh_options": ['ProxyCommand="ssh -W %h:%p jump"']}
    entry = roster.resolve_entries(opts, "w-2")["w-2"]
    target = roster.resolve_targets(opts, "w-2")["w-2"]

    given = shlex.split(Shell(opts, **entry)._cmd_str("true"))[2:-1]

    assert given == target.build_options(connect_timeout=roster.CONNECT_TIMEOUT_S)
    assert {"StrictHostKeyChecking=yes", "CheckHostIP=no"} <= set(given)


@pytest.mark.parametrize(("sudo", "arguments"), [(True, "sudo"), (False, "")])
def test_pre_flight_script_of_the_master_is_in_each_entry(
    tmp_path: Path, sudo: bool, arguments: str
) -> None:
    opts = {**OPTS, "conf_file": str(tmp_path / "master")}
    node = {"profile": "worker", "address": "192.0.2.2", "version": "1", "ssh": {"sudo": sudo}}
    script = tmp_path / "ssh-preflight.sh"
    with mock.patch.object(roster, "read_declared_pillar", return_value={"nodes": {"n": node}}):
        without = roster.resolve_entries(opts, "n")["n"]
        script.touch()
        entry = roster.resolve_entries(opts, "n")["n"]
    assert not [key for key in without if "pre_flight" in key]
    assert entry == {**without, "ssh_pre_flight": str(script), "ssh_pre_flight_args": arguments}


def test_unknown_key_is_accepted_only_where_declared() -> None:
    shared = roster.RosterSettings(known_hosts="/kh", host_keys="accept-new")
    options = build_target(SshSpec("h"), shared).options
    assert options == ("StrictHostKeyChecking=accept-new", "UserKnownHostsFile=/kh")


def test_key_of_first_contact_is_written_beside_the_configuration(tmp_path: Path) -> None:
    opts = {**OPTS, "cachedir": str(tmp_path), "conf_file": str(tmp_path / "salt" / "master")}
    declared = Settings(host_keys="accept-new")
    options = list(build_target(SshSpec("h"), roster.build_settings(opts, declared)).options)
    directory = tmp_path / "salt" / "metalk8s-expand"
    assert options == [
        "StrictHostKeyChecking=accept-new",
        f"UserKnownHostsFile={directory}/known_hosts",
        "GlobalKnownHostsFile=/etc/metalk8s/pki/known_hosts",
    ]
    assert directory.stat().st_mode & 0o777 == 0o700
    opts["known_hosts_file"] = "/kh"
    options = list(build_target(SshSpec("h"), roster.build_settings(opts, declared)).options)
    assert options == ["StrictHostKeyChecking=accept-new", "UserKnownHostsFile=/kh"]


def test_declared_key_is_the_only_accepted_key(tmp_path: Path) -> None:
    access = roster.RosterSettings(
        known_hosts="/kh", host_keys="accept-new", declared_keys=str(tmp_path / "keys")
    )
    options = list(build_target(SshSpec("h", host_key="ssh-ed25519 AAAA"), access).options)
    [key_file] = (tmp_path / "keys").iterdir()
    assert options == [
        "StrictHostKeyChecking=yes",
        "UserKnownHostsFile=/dev/null",
        f"GlobalKnownHostsFile={key_file}",
        "HostKeyAlias=metalk8s-expand.n",
    ]
    assert key_file.read_text() == "metalk8s-expand.n ssh-ed25519 AAAA\n"


@pytest.fixture
def kube() -> Iterator[FakeKube]:
    fake = FakeKube(*NODES)
    pillar = {"nodes": {"w-2": {"profile": "worker", "address": "192.0.2.2", "version": "1"}}}
    with (
        mock.patch.object(Kube, "from_kubeconfig", return_value=fake),
        mock.patch.object(roster, "read_declared_pillar", return_value=pillar),
    ):
        yield fake


@pytest.mark.parametrize(
    ("tgt", "tgt_type", "asked", "expected"),
    [
        ("w-2", "glob", [], {"w-2"}),
        ("w-1", "glob", ["w-1"], {"w-1"}),
        ("w-1,w-2", "list", ["w-1"], {"w-1", "w-2"}),
        ("w-1,cp-1", "list", ["*"], {"w-1", "cp-1"}),
        ("w-*", "glob", ["*"], {"w-1", "w-2", "w-10"}),
    ],
)
def test_api_receives_only_needed_requests(
    kube: FakeKube, tgt: str, tgt_type: str, asked: list[str], expected: set[str]
) -> None:
    assert set(roster.resolve_entries(OPTS, tgt, tgt_type)) == expected
    assert kube.asked == asked


def test_unknown_name_is_an_error(kube: FakeKube) -> None:
    with pytest.raises(SettingsError, match="no Node of this name") as error:
        roster.resolve_entries(OPTS, "nobody")
    assert error.value.code == "node-not-found"


def test_empty_declaration_gives_no_error(kube: FakeKube) -> None:
    with mock.patch.object(roster, "read_declared_pillar", return_value=None):
        assert set(roster.resolve_entries(OPTS, "*")) == {"w-1", "w-10", "cp-1"}


def test_known_hosts_file_of_the_master(kube: FakeKube) -> None:
    resolved = roster.resolve_entries({**OPTS, "known_hosts_file": "/kh"}, "w-2")
    assert "UserKnownHostsFile=/kh" in resolved["w-2"]["ssh_options"]


@pytest.mark.parametrize(
    "configured",
    [
        ['ProxyCommand="ssh -W %h:%p jump"'],
        ["'ProxyCommand=ssh -W %h:%p jump'"],
    ],
)
def test_ssh_options_of_the_master_follow_ours(configured):
    shared = roster.build_settings({**OPTS, "ssh_options": configured}, DECLARED)
    given_to_ssh = build_target(SshSpec("h"), shared).options

    assert given_to_ssh[0] == "StrictHostKeyChecking=yes"
    assert given_to_ssh[-1] == "ProxyCommand=ssh -W %h:%p jump"


@pytest.mark.parametrize(
    "configured",
    [['ProxyCommand="ssh'], ["ProxyCommand=ssh jump"], [{"ProxyJump": "jump"}], "ProxyJump=jump"],
)
def test_malformed_ssh_options_are_rejected(configured):
    with pytest.raises(SettingsError) as raised:
        roster.build_settings({**OPTS, "ssh_options": configured}, DECLARED)

    assert raised.value.code == "invalid-master-config"
