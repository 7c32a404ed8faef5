"""Tests of the cluster facts: unknown facts stay empty, and no minion decides on roles."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import salt.cache
import salt.config

from metalk8s_expand.clients.salt.fingerprint import compute_fingerprint
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.nodes.address_conflicts import Owner
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.preflight import cluster_facts
from metalk8s_expand.preflight.checks.context import Endpoint, ExistingNode
from tests.fakes.kube import FakeKube

SETTINGS = Settings(
    nodes={
        "w-1": NodeSpec("w-1", "2.0", ("node",), ()),
        "w-2": NodeSpec("w-2", "2.0", ("node",), ()),
    }
)
KEY = "-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----\n"
CLUSTER = {
    "bootstrap": {"name": "boot", "address": "192.0.2.1"},
    "artifacts": {"url": "http://192.0.2.1:8080"},
    "networks": {"pod": "10.233.0.0/16", "service": "10.96.0.0/12"},
}
BEFORE_3008, SINCE_3008 = "minions/{}", "grains"


def node(
    name: str, address: str | None = None, *roles: str, ready: bool = True, **info: str
) -> dict[str, Any]:
    labels = {
        **{f"node-role.kubernetes.io/{role}": "" for role in roles},
        "metalk8s.scality.com/version": f"2.0-{name}",
    }
    status: dict[str, Any] = {"conditions": [{"type": "Ready", "status": str(ready)}]}
    if address:
        status["addresses"] = [
            {"type": "Hostname", "address": name},
            {"type": "InternalIP", "address": address},
        ]
    if info:
        status["nodeInfo"] = {"kubeletVersion": "v1", **info}
    return {"metadata": {"name": name, "labels": labels}, "status": status}


BOOT = node("boot", "192.0.2.1", "bootstrap", "master", "etcd", machineID="m", systemUUID="u")
Make = Callable[..., ClusterContext]
pytestmark = pytest.mark.usefixtures("rendered_pillars")


@pytest.fixture
def world(tmp_path: Path) -> Make:
    """A master with this description of the cluster in its pillar, and these options."""

    def made(kube: FakeKube, cluster: Any = CLUSTER, **options: Any) -> ClusterContext:
        (tmp_path / "pillar").mkdir(exist_ok=True)
        (tmp_path / "pillar" / "top.sls").write_text(json.dumps({"base": {"*": ["cluster"]}}))
        declared = {"metalk8s": {"cluster": cluster}} if cluster else {}
        pillar = cluster if isinstance(cluster, str) else json.dumps(declared)
        (tmp_path / "pillar" / "cluster.sls").write_text(pillar)
        opts = salt.config.master_config(None)
        opts.update(id="boot", cachedir=str(tmp_path / "cache"), pki_dir=str(tmp_path / "pki"),
                    extension_modules=str(tmp_path / "ext"), pillar_roots={"base": [str(tmp_path / "pillar")]}, **options)  # fmt: skip
        opts["__role"] = "master"
        return ClusterContext(opts, kube)

    return made


def titled(found: Any, check: str) -> list[str]:
    return [
        f"{one.description} {one.host}:{one.port}" for one in found.endpoints if one.check == check
    ]


def test_facts_of_node_come_from_api(world: Make) -> None:
    kube = FakeKube(BOOT, node("new", None, "node"))
    found = cluster_facts.collect_cluster_facts(world(kube), SETTINGS)
    assert found.nodes["boot"] == ExistingNode(
        "boot", ("192.0.2.1",), "m", "u", (), "2.0-boot", True, Owner("boot", bootstrap=True)
    )
    assert found.nodes["new"] == ExistingNode("new", version="2.0-new", state=Owner("new"))
    assert kube.lists == 1, "one list is enough"


@pytest.mark.parametrize("bank", [BEFORE_3008, SINCE_3008])
def test_macs_come_from_grains_of_minions(world: Make, bank: str) -> None:
    made = world(FakeKube(BOOT, node("w-9")))
    grains = {"hwaddr_interfaces": {"lo": "00:00:00:00:00:00", "eth0": "52:54:00:AA:00:01"}}
    if bank == SINCE_3008:
        salt.cache.factory(made.opts).store(bank, "boot", grains)
    else:
        salt.cache.factory(made.opts).store(bank.format("boot"), "data", {"grains": grains})
    found = cluster_facts.collect_cluster_facts(made, SETTINGS)
    assert found.nodes["boot"].macs == ("00:00:00:00:00:00", "52:54:00:aa:00:01")
    assert found.nodes["w-9"].macs == ()


@pytest.mark.parametrize(
    "grains", [{"x": 1}, {"hwaddr_interfaces": None}, {"hwaddr_interfaces": ["a"]}, ["nonsense"]]
)
def test_malformed_grains_are_tolerated(world: Make, grains: Any) -> None:
    made = world(FakeKube(BOOT))
    salt.cache.factory(made.opts).store("grains", "boot", grains)
    assert cluster_facts.collect_cluster_facts(made, SETTINGS).nodes["boot"].macs == ()


def test_workload_address_comes_from_grain_of_metalk8s(world: Make) -> None:
    cluster = world(FakeKube(BOOT))
    grains = {"metalk8s": {"workload_plane_ip": "192.0.2.129"}}
    salt.cache.factory(cluster.opts).store("grains", "boot", grains)
    facts = cluster_facts.collect_cluster_facts(cluster, SETTINGS)
    assert facts.nodes["boot"].workload_address == "192.0.2.129"


def test_architecture_is_that_of_the_bootstrap_node(world: Make) -> None:
    worker = node("a-worker", "192.0.2.2", "node", architecture="amd64")
    bootstrap = node("boot", "192.0.2.1", "bootstrap", architecture="arm64")
    facts = cluster_facts.collect_cluster_facts(world(FakeKube(worker, bootstrap)), SETTINGS)
    assert facts.architecture == "arm64"


def test_missing_grains_cache_is_tolerated(world: Make) -> None:
    assert (
        cluster_facts.collect_cluster_facts(
            world(FakeKube(BOOT), minion_data_cache=False), SETTINGS
        )
        .nodes["boot"]
        .macs
        == ()
    )


def test_members_of_etcd_are_the_nodes_of_that_role_that_have_an_address(world: Make) -> None:
    kube = FakeKube(
        BOOT,
        node("e-1", None, "etcd"),
        node("m-1", "192.0.2.2", "master"),
        node("e-2", "192.0.2.3", "etcd", ready=False),
    )
    assert cluster_facts.collect_cluster_facts(world(kube), SETTINGS).etcd_peers == {
        "boot": "192.0.2.1",
        "e-2": "192.0.2.3",
    }


def test_minion_keys_come_from_master(world: Make, tmp_path: Path) -> None:
    made = world(FakeKube())
    for directory, name in (("minions_pre", "w-1"), ("minions_denied", "w-1"), ("minions", "w-9")):
        (tmp_path / "pki" / directory).mkdir(parents=True, exist_ok=True)
        (tmp_path / "pki" / directory / name).write_text(KEY.format(directory))
    (tmp_path / "pki" / "master.pub").write_text(KEY.format("master"))
    found = cluster_facts.collect_cluster_facts(made, SETTINGS)
    assert found.keys == {"w-1": compute_fingerprint(KEY.format("minions_pre"))}
    assert found.master_key == compute_fingerprint(KEY.format("master"))


def test_master_without_keys_is_tolerated(world: Make) -> None:
    found = cluster_facts.collect_cluster_facts(world(FakeKube()), SETTINGS)
    assert (found.keys, found.master_key) == ({}, "")


@pytest.mark.parametrize(
    ("nodes", "version"),
    [
        ([node("m", "192.0.2.2", "master"), BOOT], "2.0-boot"),
        ([node("w", "192.0.2.9", "node"), node("m", "192.0.2.2", "master")], "2.0-m"),
        ([node("w", "192.0.2.9", "node")], ""),
        ([], ""),
    ],
)
def test_the_version_is_that_of_the_control_plane(
    world: Make, nodes: list[dict[str, Any]], version: str
) -> None:
    assert cluster_facts.collect_cluster_facts(world(FakeKube(*nodes)), SETTINGS).version == version


def test_networks_are_those_declared_else_those_of_the_cluster(world: Make) -> None:
    found = cluster_facts.collect_cluster_facts(
        world(FakeKube(BOOT)), Settings(pod_cidr="10.1.0.0/16")
    )
    assert (found.pod_cidr, found.service_cidr) == ("10.1.0.0/16", "10.96.0.0/12")
    found = cluster_facts.collect_cluster_facts(world(FakeKube(BOOT), None), Settings())
    assert (found.pod_cidr, found.service_cidr) == (None, None)


class TestEndpoints:
    def test_api_servers_of_nodes_that_are_ready(self, world: Make) -> None:
        kube = FakeKube(
            BOOT,
            node("m-1", "192.0.2.2", "master", ready=False),
            node("m-2", None, "master"),
            node("w", "192.0.2.3"),
        )
        assert titled(cluster_facts.collect_cluster_facts(world(kube), SETTINGS), "api") == [
            "API server of boot 192.0.2.1:6443"
        ]

    def test_by_the_clusters_description(self, world: Make) -> None:
        found = cluster_facts.collect_cluster_facts(
            world(FakeKube(BOOT), publish_port=14505, ret_port=14506), SETTINGS
        )
        assert titled(found, "artifacts") == ["artifact store 192.0.2.1:8080"]
        assert titled(found, "salt-master") == [
            "Salt master 192.0.2.1:14505",
            "Salt master 192.0.2.1:14506",
        ]

    @pytest.mark.parametrize(
        ("url", "wanted"),
        [
            (
                "https://store.example",
                [Endpoint("artifacts", "artifact store", "store.example", 443)],
            ),
            (
                "http://[fd00::1]:8080/path",
                [Endpoint("artifacts", "artifact store", "fd00::1", 8080)],
            ),
            ("http://store.example:99999", []),
            ("http://[fd00::1", []),
            ("store", []),
            ("ftp://store", []),
        ],
    )
    def test_the_masters_configuration_wins(
        self, world: Make, url: str, wanted: list[Endpoint]
    ) -> None:
        found = cluster_facts.collect_cluster_facts(
            world(FakeKube(BOOT), metalk8s_expand={"artifacts": url}), SETTINGS
        )
        assert [one for one in found.endpoints if one.check == "artifacts"] == wanted

    def test_by_the_services_of_metalk8s(self, world: Make) -> None:
        ready = {
            "endpoints": [
                {"addresses": ["192.0.2.7"]},
                {"addresses": ["192.0.2.8"], "conditions": {"ready": False}},
            ]
        }
        slices = {"repositories": {**ready, "ports": [{"name": "http", "port": 8080}]},
                  "salt-master": {**ready, "ports": [{"port": 4505}, {"port": 4506}, {"port": 4507}]}}  # fmt: skip
        kube = FakeKube(BOOT)
        for service, body in slices.items():
            kube.put_slice("kube-system", service, body)
        found = cluster_facts.collect_cluster_facts(world(kube, None), SETTINGS)
        assert titled(found, "artifacts") == ["artifact store 192.0.2.7:8080"]
        assert titled(found, "salt-master") == [
            "Salt master 192.0.2.7:4505",
            "Salt master 192.0.2.7:4506",
        ]

    def test_a_master_on_the_bootstrap_node(self, world: Make) -> None:
        found = cluster_facts.collect_cluster_facts(world(FakeKube(BOOT), None), SETTINGS)
        assert titled(found, "salt-master") == [
            "Salt master 192.0.2.1:4505",
            "Salt master 192.0.2.1:4506",
        ]
        assert titled(found, "artifacts") == []

    @pytest.mark.parametrize("cluster", [{}, "{{ broken", {"artifacts": None, "bootstrap": None}])
    def test_unknown_endpoints_are_left_out(self, world: Make, cluster: Any) -> None:
        assert (
            cluster_facts.collect_cluster_facts(
                world(FakeKube(node("w", "192.0.2.9")), cluster), SETTINGS
            ).endpoints
            == ()
        )
        assert (
            titled(
                cluster_facts.collect_cluster_facts(world(FakeKube(BOOT), cluster), SETTINGS),
                "artifacts",
            )
            == []
        )


LISTS = """
conflicting_services: [firewalld]
repo: {port: 8080, conflicting_packages: {docker: null}}
"""


def saltenvs_of(tmp_path: Path, **trees: str) -> dict[str, Any]:
    """Return the file_roots of saltenvs with these files of lists."""
    roots = {}
    for version, text in trees.items():
        root = tmp_path / "trees" / version
        (root / "metalk8s").mkdir(parents=True)
        if text:
            (root / "metalk8s" / "defaults.yaml").write_text(text)
        roots[f"metalk8s-{version}"] = [str(root)]
    return {"file_roots": roots}


def test_lists_come_from_the_saltenvs_of_the_nodes(world: Make, tmp_path: Path) -> None:
    declared = Settings(
        nodes={name: NodeSpec(name, name, ("node",), ()) for name in ("a", "b", "c", "d", "e")}
    )
    roots = saltenvs_of(tmp_path, a=LISTS, b="", c="{", e=LISTS)
    made = world(FakeKube(BOOT), **roots)
    found = cluster_facts.collect_cluster_facts(made, declared, ["a", "b", "c", "d"])
    assert set(found.saltenv_lists) == {"a"}
    assert found.unreadable_versions == {"c"}
    assert found.saltenv_lists["a"].packages == {"docker": ()}


def test_repository_without_service_is_on_the_bootstrap_node(world: Make, tmp_path: Path) -> None:
    declared = Settings(nodes={"a": NodeSpec("a", "a", ("node",), ())})
    made = world(FakeKube(BOOT), None, **saltenvs_of(tmp_path, a=LISTS))
    found = cluster_facts.collect_cluster_facts(made, declared)
    assert titled(found, "artifacts") == ["package repository 192.0.2.1:8080"]
