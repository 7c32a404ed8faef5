"""Tests of the cluster facts: unknown facts stay empty, and roles never come from minions."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import salt.cache
import salt.config

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.presence import ConflictingNode
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.metalk8s import host_profile as metalk8s
from metalk8s_expand.deployments.standalone import host_profile as standalone
from metalk8s_expand.operations.preflight import cluster_facts
from metalk8s_expand.operations.preflight.checks.context import Endpoint, ExistingNode
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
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
ContextFactory = Callable[..., ClusterContext]
pytestmark = [pytest.mark.heavy, pytest.mark.usefixtures("rendered_pillars")]


@pytest.fixture
def make_context(tmp_path: Path) -> ContextFactory:
    """Return a factory for a master with the given ``metalk8s:cluster`` pillar and options."""

    def make(kube: FakeKube, cluster: Any = CLUSTER, **options: Any) -> ClusterContext:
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

    return make


def format_endpoints(facts: Any, check: str) -> list[str]:
    return [
        f"{endpoint.description} {endpoint.host}:{endpoint.port}"
        for endpoint in facts.endpoints
        if endpoint.check == check
    ]


def test_facts_of_node_come_from_api(make_context: ContextFactory) -> None:
    kube = FakeKube(BOOT, node("new", None, "node"))
    facts = cluster_facts.collect_cluster_facts(make_context(kube), SETTINGS)
    assert facts.nodes["boot"] == ExistingNode(
        "boot",
        ("192.0.2.1",),
        "m",
        "u",
        (),
        "2.0-boot",
        True,
        ConflictingNode("boot", bootstrap=True),
    )
    assert facts.nodes["new"] == ExistingNode(
        "new", version="2.0-new", state=ConflictingNode("new")
    )
    assert kube.lists == 1, "one list is enough"


@pytest.mark.parametrize("bank", [BEFORE_3008, SINCE_3008])
def test_macs_come_from_grains_of_minions(make_context: ContextFactory, bank: str) -> None:
    context = make_context(FakeKube(BOOT, node("w-9")))
    grains = {"hwaddr_interfaces": {"lo": "00:00:00:00:00:00", "eth0": "52:54:00:AA:00:01"}}
    if bank == SINCE_3008:
        salt.cache.factory(context.opts).store(bank, "boot", grains)
    else:
        salt.cache.factory(context.opts).store(bank.format("boot"), "data", {"grains": grains})
    facts = cluster_facts.collect_cluster_facts(context, SETTINGS)
    assert facts.nodes["boot"].macs == ("00:00:00:00:00:00", "52:54:00:aa:00:01")
    assert facts.nodes["w-9"].macs == ()


@pytest.mark.parametrize(
    "grains", [{"x": 1}, {"hwaddr_interfaces": None}, {"hwaddr_interfaces": ["a"]}, ["nonsense"]]
)
def test_malformed_grains_are_tolerated(make_context: ContextFactory, grains: Any) -> None:
    context = make_context(FakeKube(BOOT))
    salt.cache.factory(context.opts).store("grains", "boot", grains)
    assert cluster_facts.collect_cluster_facts(context, SETTINGS).nodes["boot"].macs == ()


def test_workload_address_comes_from_grain_of_metalk8s(make_context: ContextFactory) -> None:
    cluster = make_context(FakeKube(BOOT))
    grains = {"metalk8s": {"workload_plane_ip": "192.0.2.129"}}
    salt.cache.factory(cluster.opts).store("grains", "boot", grains)
    facts = cluster_facts.collect_cluster_facts(cluster, SETTINGS)
    assert facts.nodes["boot"].workload_address == "192.0.2.129"


def test_architecture_is_that_of_the_bootstrap_node(make_context: ContextFactory) -> None:
    worker = node("a-worker", "192.0.2.2", "node", architecture="amd64")
    bootstrap = node("boot", "192.0.2.1", "bootstrap", architecture="arm64")
    facts = cluster_facts.collect_cluster_facts(make_context(FakeKube(worker, bootstrap)), SETTINGS)
    assert facts.architecture == "arm64"


@pytest.mark.parametrize(
    ("version", "options", "is_refused"),
    [
        ("v1.34.7", {}, False),
        ("v1.35.0", {}, True),
        ("v1.36.8", {"failCgroupV1": False}, False),
        ("v1.34.7", {"failCgroupV1": True}, True),
        ("unknown", {}, False),
    ],
)
def test_cgroup_v1_is_refused_by_default_since_kubernetes_1_35(
    make_context: ContextFactory, version: str, options: dict[str, bool], is_refused: bool
) -> None:
    bootstrap = node("boot", "192.0.2.1", "bootstrap", kubeletVersion=version)
    context = make_context(FakeKube(bootstrap), {**CLUSTER, "kubelet": options})
    assert cluster_facts.collect_cluster_facts(context, SETTINGS).refuses_cgroup_v1 == is_refused


def test_missing_grains_cache_is_tolerated(make_context: ContextFactory) -> None:
    assert (
        cluster_facts.collect_cluster_facts(
            make_context(FakeKube(BOOT), minion_data_cache=False), SETTINGS
        )
        .nodes["boot"]
        .macs
        == ()
    )


def test_members_of_etcd_are_the_nodes_of_that_role_that_have_an_address(
    make_context: ContextFactory,
) -> None:
    kube = FakeKube(
        BOOT,
        node("e-1", None, "etcd"),
        node("m-1", "192.0.2.2", "master"),
        node("e-2", "192.0.2.3", "etcd", ready=False),
    )
    assert cluster_facts.collect_cluster_facts(make_context(kube), SETTINGS).etcd_peers == {
        "boot": "192.0.2.1",
        "e-2": "192.0.2.3",
    }


def test_minion_keys_come_from_master(make_context: ContextFactory, tmp_path: Path) -> None:
    context = make_context(FakeKube())
    for directory, name in (("minions_pre", "w-1"), ("minions_denied", "w-1"), ("minions", "w-9")):
        (tmp_path / "pki" / directory).mkdir(parents=True, exist_ok=True)
        (tmp_path / "pki" / directory / name).write_text(KEY.format(directory))
    (tmp_path / "pki" / "master.pub").write_text(KEY.format("master"))
    facts = cluster_facts.collect_cluster_facts(context, SETTINGS)
    assert facts.keys == {"w-1": compute_fingerprint(KEY.format("minions_pre"))}
    assert facts.master_key == compute_fingerprint(KEY.format("master"))


def test_master_without_keys_is_tolerated(make_context: ContextFactory) -> None:
    facts = cluster_facts.collect_cluster_facts(make_context(FakeKube()), SETTINGS)
    assert (facts.keys, facts.master_key) == ({}, "")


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
    make_context: ContextFactory, nodes: list[dict[str, Any]], version: str
) -> None:
    assert (
        cluster_facts.collect_cluster_facts(make_context(FakeKube(*nodes)), SETTINGS).version
        == version
    )


def test_networks_are_those_declared_else_those_of_the_cluster(
    make_context: ContextFactory,
) -> None:
    facts = cluster_facts.collect_cluster_facts(
        make_context(FakeKube(BOOT)), Settings(pod_cidr="10.1.0.0/16")
    )
    assert (facts.pod_cidr, facts.service_cidr) == ("10.1.0.0/16", "10.96.0.0/12")
    facts = cluster_facts.collect_cluster_facts(make_context(FakeKube(BOOT), None), Settings())
    assert (facts.pod_cidr, facts.service_cidr) == (None, None)


class TestEndpoints:
    def test_api_servers_of_nodes_that_are_ready(self, make_context: ContextFactory) -> None:
        kube = FakeKube(
            BOOT,
            node("m-1", "192.0.2.2", "master", ready=False),
            node("m-2", None, "master"),
            node("w", "192.0.2.3"),
        )
        assert format_endpoints(
            cluster_facts.collect_cluster_facts(make_context(kube), SETTINGS), "api"
        ) == ["API server of boot 192.0.2.1:6443"]

    def test_endpoints_come_from_the_cluster_pillar(self, make_context: ContextFactory) -> None:
        facts = cluster_facts.collect_cluster_facts(
            make_context(FakeKube(BOOT), publish_port=14505, ret_port=14506), SETTINGS
        )
        assert format_endpoints(facts, "artifacts") == ["artifact store 192.0.2.1:8080"]
        assert format_endpoints(facts, "salt-master") == [
            "Salt master 192.0.2.1:14505",
            "Salt master 192.0.2.1:14506",
        ]

    @pytest.mark.parametrize(
        ("url", "expected"),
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
        self, make_context: ContextFactory, url: str, expected: list[Endpoint]
    ) -> None:
        facts = cluster_facts.collect_cluster_facts(
            make_context(FakeKube(BOOT), metalk8s_expand={"artifacts": url}), SETTINGS
        )
        assert [
            endpoint for endpoint in facts.endpoints if endpoint.check == "artifacts"
        ] == expected

    def test_endpoints_fall_back_to_the_metalk8s_services(
        self, make_context: ContextFactory
    ) -> None:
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
        facts = cluster_facts.collect_cluster_facts(make_context(kube, None), SETTINGS)
        assert format_endpoints(facts, "artifacts") == ["artifact store 192.0.2.7:8080"]
        assert format_endpoints(facts, "salt-master") == [
            "Salt master 192.0.2.7:4505",
            "Salt master 192.0.2.7:4506",
        ]

    def test_master_falls_back_to_the_bootstrap_node(self, make_context: ContextFactory) -> None:
        facts = cluster_facts.collect_cluster_facts(make_context(FakeKube(BOOT), None), SETTINGS)
        assert format_endpoints(facts, "salt-master") == [
            "Salt master 192.0.2.1:4505",
            "Salt master 192.0.2.1:4506",
        ]
        assert format_endpoints(facts, "artifacts") == []

    @pytest.mark.parametrize("cluster", [{}, "{{ broken", {"artifacts": None, "bootstrap": None}])
    def test_unknown_endpoints_are_left_out(
        self, make_context: ContextFactory, cluster: Any
    ) -> None:
        assert (
            cluster_facts.collect_cluster_facts(
                make_context(FakeKube(node("w", "192.0.2.9")), cluster), SETTINGS
            ).endpoints
            == ()
        )
        assert (
            format_endpoints(
                cluster_facts.collect_cluster_facts(
                    make_context(FakeKube(BOOT), cluster), SETTINGS
                ),
                "artifacts",
            )
            == []
        )


LISTS = """
conflicting_services: [firewalld]
repo: {port: 8080, conflicting_packages: {docker: null}}
"""


def write_saltenvs(tmp_path: Path, **trees: str) -> dict[str, Any]:
    """Return the file_roots of saltenvs with these files of lists."""
    roots = {}
    for version, text in trees.items():
        root = tmp_path / "trees" / version
        (root / "metalk8s/orchestrate").mkdir(parents=True)
        (root / "metalk8s/orchestrate/deploy_node.sls").touch()
        if text:
            (root / "metalk8s" / "defaults.yaml").write_text(text)
        roots[f"metalk8s-{version}"] = [str(root)]
    return {"file_roots": roots}


def test_lists_come_from_the_saltenvs_of_the_nodes(
    make_context: ContextFactory, tmp_path: Path
) -> None:
    declared = Settings(
        nodes={name: NodeSpec(name, name, ("node",), ()) for name in ("a", "b", "c", "d", "e")}
    )
    roots = write_saltenvs(tmp_path, a=LISTS, b="", c="{", e=LISTS)
    context = make_context(FakeKube(BOOT), **roots)
    facts = cluster_facts.collect_cluster_facts(context, declared, ["a", "b", "c", "d"])
    assert set(facts.profiles) == {"a", "b", "c", "d"}
    # Missing or unreadable lists do not change which deployment a saltenv has.
    assert facts.profiles["b"] == facts.profiles["c"] == metalk8s.PROFILE
    assert facts.profiles["d"] == standalone.PROFILE
    assert facts.unreadable_versions == {"c"}
    assert facts.profiles["a"].requirements.packages == {"docker": ()}


def test_repository_without_service_is_on_the_bootstrap_node(
    make_context: ContextFactory, tmp_path: Path
) -> None:
    declared = Settings(nodes={"a": NodeSpec("a", "a", ("node",), ())})
    context = make_context(FakeKube(BOOT), None, **write_saltenvs(tmp_path, a=LISTS))
    facts = cluster_facts.collect_cluster_facts(context, declared)
    assert format_endpoints(facts, "artifacts") == ["package repository 192.0.2.1:8080"]


def test_pillar_overrides_the_lists(make_context: ContextFactory, tmp_path: Path) -> None:
    def build_lists(service: str, sysctls: dict[str, int]) -> str:
        mandatory = {"mandatory": {"sysctl_values": sysctls}}
        return json.dumps({"conflicting_services": [service], "kubeadm_preflight": mandatory})

    roots = write_saltenvs(tmp_path, **{"2.0": build_lists("firewalld", {"a": 1, "b": 1})})
    context = make_context(FakeKube(BOOT), build_lists("nftables", {"b": 2}), **roots)
    requirements = (
        cluster_facts.collect_cluster_facts(context, SETTINGS).profiles["2.0"].requirements
    )
    assert requirements.services == ("nftables",)
    assert requirements.sysctls == {"a": "1", "b": "2"}
