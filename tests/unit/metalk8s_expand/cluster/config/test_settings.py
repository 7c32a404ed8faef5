"""The declaration gives the documented settings, or each of its mistakes with its path."""

from __future__ import annotations

import copy
import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import jsonschema
import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.config.cluster_values import (
    POD,
    SERVICE,
    VERSION,
    ClusterConfiguration,
    SourcedValue,
)
from metalk8s_expand.cluster.config.preflight import get_largest
from metalk8s_expand.cluster.nodes.roles import PROFILES, Taint, build_taints
from metalk8s_expand.cluster.nodes.spec import NodeSpec, SshSpec
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.parsing.reader import Entries
from tests.extension import ROOT
from tests.timing import assert_scales_linearly

EXAMPLE_TEXT = (ROOT / "pillar/metalk8s_expand.sls").read_text(encoding="utf-8")
EXAMPLE = yaml.safe_load(EXAMPLE_TEXT)["metalk8s_expand"]
SCHEMA = jsonschema.Draft202012Validator(
    json.loads((ROOT / "pillar/metalk8s_expand.schema.json").read_text(encoding="utf-8"))
)
KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPJ0dRLQyBC2Jp2OJ6gSZOOwRZqdW9UzoTzjfjJUk0hH"
N = "nodes:w-1"
T = "preflight:thresholds"
W_9 = {"profile": "worker", "address": "192.0.2.9"}


def pillar(node: Any = None, second: Any = None, **top: Any) -> dict[str, Any]:
    entry = {"profile": "worker", "address": "192.0.2.1", **(node or {})}
    nodes = {"w-1": {key: value for key, value in entry.items() if value is not None}}
    return {"nodes": {**nodes, "w-2": {**W_9, **second}} if second else nodes, **top}


def limits(**thresholds: Any) -> dict[str, Any]:
    return {"preflight": {"thresholds": thresholds}}


def reject(function: Any, *arguments: Any) -> tuple[str, set[str]]:
    """Return the code of the error, and its paths without the pillar key."""
    with pytest.raises(SettingsError) as caught:
        function(*arguments)
    problems = json.loads(json.dumps(caught.value.as_dict()))["problems"]
    assert all(problem["message"] and problem["remedy"] for problem in problems)
    paths = {problem["path"].removeprefix("metalk8s_expand").lstrip(":") for problem in problems}
    return caught.value.code, paths


def list_places(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    if isinstance(value, (dict, list)):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield (*path, key)
            yield from list_places(value[key], (*path, key))


def find_parent(tree: Any, path: tuple[Any, ...]) -> Any:
    return find_parent(tree[path[0]], path[1:]) if path[1:] else tree


def test_example_has_every_key_with_its_default() -> None:
    def list_names(shape: Any) -> list[str]:
        if isinstance(shape, Entries):
            return list_names(shape.value.shape)
        keys = shape if isinstance(shape, Mapping) else {}
        return [*keys, *(name for key in keys.values() for name in list_names(key.shape))]

    assert [name for name in list_names(settings.KEYS) if f"{name}:" not in EXAMPLE_TEXT] == []
    parsed, plain = settings.parse(EXAMPLE), settings.Settings()
    assert list(parsed.nodes) == ["cp-1", "cp-2", "infra-1", "worker-1"]
    assert (parsed.defaults.ssh, parsed.key_directory) == (SshSpec(""), plain.key_directory)
    assert (
        replace(parsed, nodes={}, defaults=plain.defaults, pod_cidr=None, service_cidr=None)
        == plain
    )
    assert settings.parse(None) == plain


@pytest.mark.parametrize(
    ("document", "is_valid"),
    [
        (yaml.safe_load(EXAMPLE_TEXT), True),
        ({"metalk8s_expand": None, "site": {"rack": 2}, "nodes": 3}, True),
        ("text", False),
        ({"metalk8s-expand": pillar()}, False),
        ({"metalk8s_expand": {"metalk8s_expand": pillar()}}, False),
    ],
)
def test_schema_validates_whole_files(document: object, is_valid: bool) -> None:
    assert SCHEMA.is_valid(document) == is_valid


def test_node_inherits_what_it_does_not_set() -> None:
    ssh = {"port": 2222, "user": "me", "sudo": True}
    own_ssh = {
        "host": "h.example.com",
        "sudo": False,
        "key_path": "/keys/k",
        "host_key": f"{KEY} c",
    }
    gpu = {"roles": ["node"], "taints": ["node", {"key": "gpu", "effect": "NoExecute", "value": "x"}], "labels": {"a": "1", "b": "1"}}  # fmt: skip
    parsed = settings.parse({
        "key_directory": "/keys",
        "defaults": {"version": "1.0", "profile": "gpu", "ssh": ssh},
        "profiles": {"gpu": gpu},
        "nodes": {
            "a": {"address": "192.0.2.1", "labels": {"b": "2"}},
            "b": {"address": "192.0.2.2", "roles": ["etcd"], "version": "3", "ssh": own_ssh},
        },
    })  # fmt: skip
    taints = (*build_taints(["node"]), Taint("gpu", "NoExecute", "x"))
    inherited = SshSpec("192.0.2.1", 2222, "me", "/keys/salt-bootstrap", True)
    overridden = SshSpec("h.example.com", 2222, "me", "/keys/k", False, KEY)
    assert parsed.select_nodes(["b", "a", "b"]) == [
        NodeSpec(
            "a", "1.0", ("node",), taints, {"a": "1", "b": "2"}, inherited, "192.0.2.1", "gpu"
        ),
        NodeSpec("b", "3", ("etcd",), (), {}, overridden, "192.0.2.2"),
    ]
    assert [node.omitted_ssh for node in parsed.nodes.values()] == [{"host", "key_path"}, set()]


@pytest.mark.parametrize("profile", PROFILES.values(), ids=PROFILES)
def test_built_in_profile_sets_roles_and_taints(profile: Any) -> None:
    node = settings.parse(pillar({"profile": profile.name.upper()})).node("w-1")
    assert (node.profile, node.roles, node.taints) == (profile.name, profile.roles, profile.taints)


def test_sections_become_settings() -> None:
    value = pillar(
        {"preflight": {"skip": ["disk"]}},
        preflight={"skip": ["clock"], "thresholds": {"memory_mb": {"etcd": 64_000, "node": 0}}},
        etcd_snapshot={"enabled": False, "copy_to": "/mnt/backup"},
        certificates={"error_days": 0},
    )
    SCHEMA.validate(value)
    parsed = settings.parse(value)
    assert [parsed.get_skipped_checks(name) for name in ("w-1", "x")] == [
        {"clock", "disk"},
        {"clock"},
    ]
    role_sets = (["master", "etcd"], ["master", "node"], ["node"], ["bootstrap"])
    assert [get_largest(parsed.thresholds.memory_mb, each) for each in role_sets] == [
        64_000,
        1_700,
        0,
        0,
    ]
    assert (parsed.etcd_snapshot.enabled, parsed.etcd_snapshot.copy_to) == (False, "/mnt/backup")
    assert (parsed.certificates.error, parsed.certificates.warning) == (0, 30)


@pytest.mark.parametrize(
    ("typed", "clean"),
    [
        ({"ssh": {"port": "23", "sudo": "Yes"}}, {"ssh": {"port": 23, "sudo": True}}),
        ({"roles": "master, etcd", "taints": "etcd"}, {"roles": ["master", "etcd"], "taints": ["etcd"]}),
        ({"taints": {"key": "a", "value": None, "effect": None}}, {"taints": [{"key": "a"}]}),
        ({"address": "FD00:0::0011", "ssh": {"host": "fd00:0:0:0:0:0:0:11"}}, {"address": "fd00::11"}),
        ({"preflight": {"skip": "swap,dns"}}, {"preflight": {"skip": ["swap", "dns"]}}),
    ],
)  # fmt: skip
def test_other_spellings_give_the_same_settings(typed: Any, clean: Any) -> None:
    base = {"profile": None, "roles": ["node"]}
    assert settings.parse(pillar(base | typed)) == settings.parse(pillar(base | clean))
    SCHEMA.validate(pillar(base | typed))


def test_null_key_counts_as_absent() -> None:
    """An editor leaves the key when the last line below it is removed."""
    for path in list_places(EXAMPLE):
        # The name alone declares a node, a profile or a label.
        is_name = path[:-1] in (("nodes",), ("profiles",)) or "labels" in path[:-1]
        if is_name or isinstance(path[-1], int):
            continue
        empty, absent = copy.deepcopy(EXAMPLE), copy.deepcopy(EXAMPLE)
        find_parent(empty, path)[path[-1]] = None
        del find_parent(absent, path)[path[-1]]
        assert settings.parse_valid_nodes(empty)[0] == settings.parse_valid_nodes(absent)[0], path


MISTAKES: dict[str, tuple[Any, str]] = {
    "a list": ([], ""),
    "unknown key": (pillar(defualts={}), "defualts"),
    "numeric key": ({**pillar(), 3: 4}, "3"),
    "node unknown key": (pillar({"adress": "x"}), f"{N}:adress"),
    "node null": ({"nodes": {"w-1": None}, "defaults": {"version": "1", "profile": "worker"}}, f"{N}:address"),
    "bad name": (pillar() | {"nodes": {"W_1": {}}}, "nodes:W_1"),
    "a name of the API": (pillar() | {"nodes": {"kubernetes.lan": {}}}, "nodes:kubernetes.lan"),
    "no profile": ({"nodes": {"w-1": {"address": "192.0.2.1", "version": "1"}}}, f"{N}:profile"),
    "no address": ({"nodes": {"w-1": {"version": "1", "profile": "worker"}}}, f"{N}:address"),
    "unknown profile": (pillar({"profile": "workr"}), f"{N}:profile"),
    "bootstrap profile": (pillar({"profile": "bootstrap"}), f"{N}:profile"),
    "default bootstrap": (pillar(defaults={"version": "1", "profile": "bootstrap"}), "defaults:profile"),
    "bootstrap role": (pillar({"profile": None, "roles": ["bootstrap"]}), f"{N}:roles:0"),
    "unknown role": (pillar({"profile": None, "roles": ["nod"]}), f"{N}:roles:0"),
    "no roles": (pillar({"profile": None, "roles": []}), f"{N}:roles"),
    "taints alone": (pillar({"profile": None, "taints": ["infra"]}), f"{N}:roles"),
    "profile and roles": (pillar({"roles": ["node"]}), f"{N}:profile"),
    "port": (pillar({"ssh": {"port": 0}}), f"{N}:ssh:port"),
    "port text": (pillar({"ssh": {"port": "ssh"}}), f"{N}:ssh:port"),
    "sudo": (pillar({"ssh": {"sudo": "maybe"}}), f"{N}:ssh:sudo"),
    "key elsewhere": (pillar({"ssh": {"key_path": "/root/.ssh/id_rsa"}}), f"{N}:ssh:key_path"),
    "default host": (pillar(defaults={"version": "1", "ssh": {"host": "x"}}), "defaults:ssh:host"),
    "label value": (pillar({"labels": {"a": True}}), f"{N}:labels:a"),
    "label key": (pillar({"labels": {"a b": "x"}}), f"{N}:labels:a b"),
    "role label": (pillar({"labels": {"node-role.kubernetes.io/etcd": ""}}), f"{N}:labels:node-role.kubernetes.io/etcd"),
    "version label": (pillar({"labels": {"metalk8s.scality.com/version": "1"}}), f"{N}:labels:metalk8s.scality.com/version"),
    "pod network": (pillar(networks={"pod_cidr": "192.0.2.0/24"}), f"{N}:address"),
    "service network": (pillar(networks={"service_cidr": "192.0.2.0/24"}), f"{N}:address"),
    "bad network": (pillar(networks={"pod_cidr": "192.0.2.1/24"}), "networks:pod_cidr"),
    "max_parallel": (pillar(max_parallel=0), "max_parallel"),
    "ssh_parallel": (pillar(ssh_parallel=True), "ssh_parallel"),
    "host_keys": (pillar(host_keys="ask"), "host_keys"),
    "timeout": (pillar(deploy_timeout="30m"), "deploy_timeout"),
    "skip": (pillar(preflight={"skip": True}), "preflight:skip"),
    "skip twice": (pillar(preflight={"skip": ["disk", "disk"]}), "preflight:skip"),
    "skip of no check": (pillar({"preflight": {"skip": ["disc"]}}), f"{N}:preflight:skip:0"),
    "threshold": (pillar(preflight={"thresholds": {"clock_skew_s": "5s"}}), "preflight:thresholds:clock_skew_s"),
    "threshold of a node": (pillar({"preflight": {"thresholds": {}}}), f"{N}:preflight:thresholds"),
    "probe_image": (pillar(probe_image=""), "probe_image"),
    "snapshot shape": (pillar(etcd_snapshot=True), "etcd_snapshot"),
    "snapshot switch": (pillar(etcd_snapshot={"enabled": 1}), "etcd_snapshot:enabled"),
    "snapshot directory": (pillar(etcd_snapshot={"directory": "snapshots"}), "etcd_snapshot:directory"),
    "snapshot beside etcd": (pillar(etcd_snapshot={"directory": "/var/lib/etcd/s"}), "etcd_snapshot:directory"),
    "snapshots kept": (pillar(etcd_snapshot={"keep": 0}), "etcd_snapshot:keep"),
    "snapshot timeout": (pillar(etcd_snapshot={"timeout_s": "60s"}), "etcd_snapshot:timeout_s"),
    "snapshot copied to itself": (pillar(etcd_snapshot={"copy_to": "/var/cache/salt/metalk8s-expand/snapshots"}), "etcd_snapshot:copy_to"),
    "snapshot key": (pillar(etcd_snapshot={"keeps": 3}), "etcd_snapshot:keeps"),
    "own profile named as built in": (pillar(profiles={"infra": {"roles": ["node"]}}), "profiles:infra"),
    "own profile without roles": (pillar(profiles={"x": {}}), "profiles:x:roles"),
    "reserved for Kubernetes": (pillar(profiles={"x": {"roles": ["node"], "taints": [{"key": "node.kubernetes.io/x"}]}}), "profiles:x:taints:0"),
    "taint effect": (pillar(profiles={"x": {"roles": ["node"], "taints": [{"key": "a", "effect": "No"}]}}), "profiles:x:taints:0"),
    "taint shape": (pillar(profiles={"x": {"roles": ["node"], "taints": [{"k": "a"}]}}), "profiles:x:taints:0"),
    "taint twice": (pillar(profiles={"x": {"roles": ["node"], "taints": ["infra", {"key": "node-role.kubernetes.io/infra"}]}}), "profiles:x:taints"),
    "taint without a space": (pillar(profiles={"x": {"roles": "node", "taints": {"key": "a", "effect:NoExecute": None}}}), "profiles:x:taints:0"),
    "roles with a final comma": (pillar(profiles={"x": {"roles": "infra,"}}), "profiles:x:roles"),
    "roles as an empty mapping": (pillar(profiles={"x": {"roles": {}}}), "profiles:x:roles"),
    "threshold without roles": (limits(cpus=4), f"{T}:cpus"),
    "threshold of a profile": (limits(cpus={"worker": 4}), f"{T}:cpus:worker"),
    "threshold out of range": (limits(memory_mb={"node": -1}), f"{T}:memory_mb:node"),
    "two addresses": (pillar({"address": ["192.0.2.1", "fd00::1"]}), f"{N}:address"),
    "two networks": (pillar(networks={"pod_cidr": "10.96.0.0/12,fd00:96::/112"}), "networks:pod_cidr"),
}  # fmt: skip
# A JSON schema cannot compare two values.
CONTRADICTIONS: dict[str, tuple[Any, str]] = {
    "fsync limits": (limits(fsync_warning_ms=101), f"{T}:fsync_error_ms"),
    "connection timeout": (limits(connect_timeout_s=20), f"{T}:connect_timeout_s"),
    "etcd window": (limits(probe_timeout_s=10), f"{T}:etcd_window_s"),
    "certificate days": ({"certificates": {"error_days": 31}}, "certificates:warning_days"),
    "family of address": (pillar(networks={"pod_cidr": "fd00:233::/48"}), f"{N}:address"),
    "family of networks": ({"networks": {"pod_cidr": "10.233.0.0/16", "service_cidr": "fd00:96::/112"}}, "networks:service_cidr"),
    "same address": (pillar({"address": "FD00:0::0011"}, {"address": "fd00::11"}), "nodes:w-2:address"),
    "same SSH endpoint": (pillar({"ssh": {"host": "gate"}}, {"ssh": {"host": "gate"}}), "nodes:w-2:ssh:host"),
}  # fmt: skip
BEYOND_SCHEMA = {"numeric key", "unknown profile", "no profile", "key elsewhere", "pod network", "service network",
                 "bad network", "taint twice", "node null", "snapshot beside etcd", "snapshot copied to itself", *CONTRADICTIONS}  # fmt: skip


@pytest.mark.parametrize("name", MISTAKES | CONTRADICTIONS)
def test_mistake_is_reported_with_its_path(name: str) -> None:
    value, path = (MISTAKES | CONTRADICTIONS)[name]
    assert reject(settings.parse, value) == ("invalid-declaration", {path})
    assert name in BEYOND_SCHEMA or not SCHEMA.is_valid({"metalk8s_expand": value})


@pytest.mark.parametrize("ssh", [{"host": "192.0.2.1"}, {"host": "gate", "port": 2}])
def test_other_ssh_endpoint_is_no_conflict(ssh: Any) -> None:
    assert len(settings.parse(pillar({"ssh": {"host": "gate"}}, {"ssh": ssh})).nodes) == 2


def test_all_problems_are_reported_with_their_values_and_the_likely_word() -> None:
    node = {"profile": "workr", "adress": 1, "ssh": {"port:22": None, "password:hunter2": None}}
    with pytest.raises(SettingsError) as caught:
        settings.parse(pillar(node, max_parallel=0))
    problems: Any = caught.value.as_dict()["problems"]
    remedies = {problem["value"]: problem["remedy"] for problem in problems}
    assert len(remedies) == 5
    assert "did you mean worker?" in remedies["workr"]
    assert "did you mean address?" in remedies["adress"]
    assert "port: 22" in remedies["port:22"]
    assert "1 to 100" in remedies[0]
    assert "hunter2" not in json.dumps(caught.value.as_dict())


def test_mistake_leaves_out_its_own_node_only() -> None:
    wrong = pillar(profiles={"broken": {"roles": ["nod", "master"]}}, max_parallel="many")
    wrong["nodes"] |= {
        "typo": {"profil": "worker", "address": "192.0.2.2"},
        "without": {"profile": "worker"},
        "w_3": W_9,
        "own": {"profile": "broken", "address": "192.0.2.3"},
        "same-1": W_9,
        "same-2": W_9,
    }
    valid, problems = settings.parse_valid_nodes(wrong)
    assert (list(valid.nodes), len(problems)) == (["w-1"], 7)


@pytest.mark.heavy
@pytest.mark.parametrize(
    "build",
    [
        lambda size: {"profiles": {"x": {"roles": "node", "taints": [{"key": f"k{n}"} for n in range(size // 20)]}}},
        lambda size: pillar({"ssh": {"host_key": "ssh-rsa" + " AAAA" * size}}),
        lambda size: pillar({"ssh": {"host": "a-" * size}, "labels": {"a." * size: "x"}}),
    ],
)  # fmt: skip
def test_long_input_takes_linear_time(build: Any) -> None:
    assert_scales_linearly(lambda size: settings.parse_with_problems(build(size)), 100_000)


def test_undeclared_node_is_built_from_arguments() -> None:
    declared = settings.parse(pillar(defaults={"version": "2.0"}))
    wider = settings.with_node(declared, "w-9", {**W_9, "ssh": None, "preflight": {"skip": "disk"}})
    node = wider.node("w-9")
    assert (node.address, node.version, node.roles) == ("192.0.2.9", "2.0", ("node",))
    assert (list(wider.nodes), wider.get_skipped_checks("w-9")) == (["w-1", "w-9"], {"disk"})
    assert settings.with_node(declared, "w-1", {"profile": None}) is declared


@pytest.mark.parametrize(
    ("name", "overrides", "code", "paths"),
    [
        ("w-9", {"version": None}, "invalid-argument", {"add_node:w-9:profile", "add_node:w-9:address", "add_node:w-9:version"}),
        ("W_9", W_9, "invalid-argument", {"add_node"}),
        ("w-9", W_9 | {"address": "192.0.2.1"}, "invalid-argument", {"add_node:w-9:address"}),
        ("w-9", W_9 | {"address": "10.233.0.1"}, "invalid-argument", {"add_node:w-9:address"}),
        ("w-9", W_9 | {"ssh": {"port": 0}}, "invalid-argument", {"add_node:w-9:ssh:port"}),
        ("w-1", {"dryrun": True}, "node-already-declared", {"nodes", "add_node:w-1:dryrun"}),
    ],
)  # fmt: skip
def test_invalid_arguments_are_reported(name: str, overrides: Any, code: str, paths: Any) -> None:
    declared = settings.parse(pillar(networks={"pod_cidr": "10.233.0.0/16"}))
    assert reject(settings.with_node, declared, name, {"version": "1", **overrides}) == (
        code,
        paths,
    )


CLUSTER = ClusterConfiguration(
    {POD: SourcedValue(("10.233.0.0/16",), "a file"), VERSION: SourcedValue(("1",), "the pillar")}
)


@pytest.mark.parametrize(
    ("own", "default", "from_api", "version"),
    [("4", "3", "2", "4"), (None, "3", "2", "3"), (None, None, "2", "2"), (None, None, None, "1")],
)
def test_version_comes_from_the_first_source(
    own: Any, default: Any, from_api: Any, version: str
) -> None:
    def read_version() -> SourcedValue | None:
        assert default is None
        return from_api and SourcedValue((from_api,), "the API")

    declared = settings.parse(pillar({"version": own}, defaults={"version": default}))
    completed = settings.complete_settings(declared, CLUSTER, read_version)
    assert completed.node("w-1").version == version
    assert settings.with_node(completed, "w-9", W_9).node("w-9").version == (
        default or from_api or "1"
    )


@pytest.mark.parametrize("pod_cidr", [None, "10.233.0.0/16"])
def test_networks_come_from_the_declaration_or_the_cluster(pod_cidr: Any) -> None:
    declared = settings.parse({"networks": {"pod_cidr": pod_cidr, "service_cidr": "10.2.0.0/16"}})
    completed = settings.complete_settings(declared, CLUSTER, lambda: None)
    assert (completed.pod_cidr, completed.service_cidr) == ("10.233.0.0/16", "10.2.0.0/16")
    source = settings.list_declared_values(declared).values[SERVICE].source
    assert source == "metalk8s_expand:networks:service_cidr"


@pytest.mark.parametrize(
    ("value", "cluster", "code", "path"),
    [
        (pillar(), ClusterConfiguration(), "invalid-declaration", f"{N}:version"),
        (pillar({"address": "10.233.0.7"}), CLUSTER, "invalid-declaration", f"{N}:address"),
        (pillar(networks={"pod_cidr": "10.1.0.0/16"}), CLUSTER, "network-mismatch", "networks:pod_cidr"),
    ],
)  # fmt: skip
def test_declaration_must_suit_the_cluster(value: Any, cluster: Any, code: str, path: str) -> None:
    declared = settings.parse(value)
    assert reject(settings.complete_settings, declared, cluster, lambda: None) == (code, {path})


PLACES = list(list_places(EXAMPLE))
SCALARS = st.one_of(
    st.none(), st.booleans(), st.integers(), st.floats(), st.text(max_size=8), st.binary(max_size=3),
    st.sampled_from(["worker", "bootstrap", "192.0.2.1", "fd00::1", "10.0.0.0/8", "/etc/metalk8s/pki/x", "master", "false"]),
)  # fmt: skip
NAMES = SCALARS | st.sampled_from([path[-1] for path in PLACES])
TREES = st.recursive(
    SCALARS,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(NAMES, inner, max_size=4),
    max_leaves=15,
)


@given(st.sampled_from(PLACES), TREES, st.lists(NAMES, max_size=1))
def test_mutated_example_is_complete_or_rejected(path: Any, change: Any, names: list[Any]) -> None:
    value = copy.deepcopy(EXAMPLE)
    parent = find_parent(value, path)
    parent[names[0] if names and isinstance(parent, dict) else path[-1]] = change
    parsed, problems = settings.parse_valid_nodes(value)
    json.dumps([problem.as_dict() for problem in problems])
    for node in parsed.nodes.values():
        assert node.roles
        assert node.address
        assert node.ssh.key_path.startswith(parsed.key_directory)
