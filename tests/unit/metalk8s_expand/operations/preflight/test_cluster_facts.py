"""Tests of the cluster facts: unknown facts stay empty, and roles never come from minions."""

import json

import pytest
import salt.cache
import salt.config

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.presence import ConflictingNode
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.metalk8s import host_profile as metalk8s
from metalk8s_expand.deployments.standalone import host_profile as standalone
from metalk8s_expand.operations.preflight.checks.context import ExistingNode
from metalk8s_expand.operations.preflight.cluster_facts import collect_cluster_facts
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
from tests.fakes.kube import FakeKube

pytestmark = [pytest.mark.heavy, pytest.mark.usefixtures("rendered_pillars")]

SETTINGS = Settings(nodes={"w-1": NodeSpec("w-1", "2.0", ("node",), ())})
KEY = "-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----\n"
CLUSTER = {
    "bootstrap": {"name": "boot", "address": "192.0.2.5"},
    "artifacts": {"url": "http://192.0.2.5:8080"},
    "networks": {"pod": "10.233.0.0/16", "service": "10.96.0.0/12"},
}
LISTS = "repo: {port: 8080, conflicting_packages: {docker: null}}"
MASTER_ON_BOOT = ["192.0.2.1:4505", "192.0.2.1:4506"]


def node(name, address=None, *roles, ready=True, **info):
    labels = {f"node-role.kubernetes.io/{role}": "" for role in roles}
    labels["metalk8s.scality.com/version"] = f"2.0-{name}"
    status = {"conditions": [{"type": "Ready", "status": str(ready)}]}
    if address:
        addresses = {"Hostname": name, "InternalIP": address}
        status["addresses"] = [{"type": key, "address": each} for key, each in addresses.items()]
    if info:
        status["nodeInfo"] = {"kubeletVersion": "v1", **info}
    return {"metadata": {"name": name, "labels": labels}, "status": status}


BOOT = node("boot", "192.0.2.1", "bootstrap", "master", "etcd", machineID="m", systemUUID="u")


@pytest.fixture
def collect(tmp_path):
    """Return the facts on a master with this ``metalk8s:cluster`` pillar, or this text of an SLS."""

    def collect(kube=None, cluster=CLUSTER, settings=SETTINGS, cached=None, **options):
        declared = {"metalk8s": {"cluster": cluster}} if cluster else {}
        pillar = tmp_path / "pillar"
        pillar.mkdir()
        (pillar / "top.sls").write_text(json.dumps({"base": {"*": ["cluster"]}}))
        (pillar / "cluster.sls").write_text(cluster if isinstance(cluster, str) else json.dumps(declared))  # fmt: skip
        opts = salt.config.master_config(None)
        opts.update({key: str(tmp_path / key) for key in ("cachedir", "pki_dir", "extension_modules")})  # fmt: skip
        opts.update(id="boot", __role="master", pillar_roots={"base": [str(pillar)]}, **options)
        if cached:
            salt.cache.factory(opts).store(*cached)
        return collect_cluster_facts(ClusterContext(opts, kube or FakeKube(BOOT)), settings)

    return collect


def list_endpoints(facts, check):
    return [f"{each.host}:{each.port}" for each in facts.select_endpoints(check)]


def write_saltenvs(tmp_path, **defaults):
    """Return the file_roots of MetalK8s's saltenvs with these texts in defaults.yaml."""
    for version, text in defaults.items():
        (tmp_path / version / "metalk8s/orchestrate").mkdir(parents=True)
        (tmp_path / version / "metalk8s/orchestrate/deploy_node.sls").touch()
        if text:
            (tmp_path / version / "metalk8s/defaults.yaml").write_text(text)
    return {f"metalk8s-{version}": [str(tmp_path / version)] for version in defaults}


def test_nodes_and_their_roles_come_from_one_list_of_the_api(collect):
    kube = FakeKube(
        node("a-worker", "192.0.2.4", "node", architecture="arm64"),
        BOOT,
        node("new", None, "master", "etcd"),
        node("down", "192.0.2.3", "master", "etcd", ready=False),
    )

    facts = collect(kube)

    state = ConflictingNode("boot", bootstrap=True)
    assert facts.nodes["boot"] == ExistingNode("boot", ("192.0.2.1",), "m", "u", (), "2.0-boot", True, state)  # fmt: skip
    assert facts.nodes["new"] == ExistingNode("new", version="2.0-new", state=ConflictingNode("new"))  # fmt: skip
    assert facts.etcd_peers == {"boot": "192.0.2.1", "down": "192.0.2.3"}
    assert list_endpoints(facts, "api") == ["192.0.2.1:6443"]
    assert (facts.version, facts.architecture, kube.lists) == ("2.0-boot", "", 1)


def test_cluster_without_a_bootstrap_node_has_few_facts(collect):
    facts = collect(FakeKube(node("w", "192.0.2.9", "node")))

    assert (facts.endpoints, facts.version) == ((), "")
    assert (facts.keys, facts.master_key) == ({}, "")


@pytest.mark.parametrize(
    ("cached", "macs", "workload_address"),
    [
        # The first has the format of Salt before 3008.
        (("minions/boot", "data", {"grains": {"hwaddr_interfaces": {"eth0": "52:AA"}}}), ("52:aa",), ""),
        (("grains", "boot", {"hwaddr_interfaces": {"eth0": "52:AA"}}), ("52:aa",), ""),
        (("grains", "boot", {"metalk8s": {"workload_plane_ip": "192.0.2.129"}}), (), "192.0.2.129"),
        (("grains", "boot", {"hwaddr_interfaces": ["a"], "metalk8s": 1}), (), ""),
        (("grains", "boot", ["nonsense"]), (), ""),
    ],
)  # fmt: skip
def test_grains_of_any_shape_are_read(collect, cached, macs, workload_address):
    boot = collect(cached=cached).nodes["boot"]

    assert (boot.macs, boot.workload_address) == (macs, workload_address)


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
def test_kubelet_is_like_that_of_the_bootstrap_node(collect, version, options, is_refused):
    bootstrap = node("boot", "192.0.2.1", "bootstrap", kubeletVersion=version, architecture="arm64")

    facts = collect(FakeKube(bootstrap), {**CLUSTER, "kubelet": options})

    assert (facts.refuses_cgroup_v1, facts.architecture) == (is_refused, "arm64")


def test_keys_come_from_the_master(collect, tmp_path):
    for path in ("minions_pre/w-1", "minions_denied/w-1", "minions/w-9", "master.pub"):
        (tmp_path / "pki_dir" / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "pki_dir" / path).write_text(KEY.format(path))

    facts = collect()

    assert facts.keys == {"w-1": compute_fingerprint(KEY.format("minions_pre/w-1"))}
    assert facts.master_key == compute_fingerprint(KEY.format("master.pub"))


def test_declared_networks_override_those_of_the_cluster(collect):
    facts = collect(settings=Settings(pod_cidr="10.1.0.0/16"))

    assert (facts.pod_cidr, facts.service_cidr) == ("10.1.0.0/16", "10.96.0.0/12")


@pytest.mark.parametrize(
    ("cluster", "options", "artifacts", "master"),
    [
        (CLUSTER, {"publish_port": 5, "ret_port": 6}, ["192.0.2.5:8080"], ["192.0.2.5:5", "192.0.2.5:6"]),
        ({}, {}, [], MASTER_ON_BOOT),
        ("{{ broken", {}, [], MASTER_ON_BOOT),
        ({"artifacts": None, "bootstrap": None}, {}, [], MASTER_ON_BOOT),
    ],
)  # fmt: skip
def test_endpoints_come_from_the_pillar(collect, cluster, options, artifacts, master):
    facts = collect(cluster=cluster, **options)

    assert list_endpoints(facts, "artifacts") == artifacts
    assert list_endpoints(facts, "salt-master") == master


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("https://store.example", ["store.example:443"]),
        ("http://[fd00::1]:8080/path", ["fd00::1:8080"]),
        ("http://store.example:99999", []),
        ("http://[fd00::1", []),
        ("ftp://store", []),
    ],
)
def test_artifact_store_of_the_masters_configuration_wins(collect, url, expected):
    assert list_endpoints(collect(metalk8s_expand={"artifacts": url}), "artifacts") == expected


def test_endpoints_fall_back_to_the_services_of_metalk8s(collect):
    kube = FakeKube(BOOT)
    unready = {"addresses": ["192.0.2.8"], "conditions": {"ready": False}}
    for service, ports in {"repositories": [8080], "salt-master": [4505, 4506, 4507]}.items():
        endpoints = [{"addresses": ["192.0.2.7"]}, unready]
        body = {"endpoints": endpoints, "ports": [{"port": port} for port in ports]}
        kube.put_slice("kube-system", service, body)

    facts = collect(kube, None)

    assert list_endpoints(facts, "artifacts") == ["192.0.2.7:8080"]
    assert list_endpoints(facts, "salt-master") == ["192.0.2.7:4505", "192.0.2.7:4506"]


def test_requirements_come_from_the_saltenvs_of_the_nodes(collect, tmp_path):
    settings = Settings(nodes={name: NodeSpec(name, name, ("node",), ()) for name in "abcd"})
    roots = write_saltenvs(tmp_path, a=LISTS, b="", c="{", e=LISTS)

    facts = collect(cluster=None, settings=settings, file_roots=roots)

    assert set(facts.profiles) == set("abcd")
    assert facts.profiles["a"].requirements.packages == {"docker": ()}
    # Missing or unreadable lists do not change which deployment a saltenv has.
    assert facts.profiles["b"] == facts.profiles["c"] == metalk8s.PROFILE
    assert facts.profiles["d"] == standalone.PROFILE
    assert facts.unreadable_versions == {"c"}
    assert list_endpoints(facts, "artifacts") == ["192.0.2.1:8080"], "even without its Service"


def test_pillar_overrides_the_requirements(collect, tmp_path):
    def build_lists(service, **sysctls):
        mandatory = {"mandatory": {"sysctl_values": sysctls}}
        return json.dumps({"conflicting_services": [service], "kubeadm_preflight": mandatory})

    roots = write_saltenvs(tmp_path, **{"2.0": build_lists("firewalld", a=1, b=1)})

    facts = collect(cluster=build_lists("nftables", b=2), file_roots=roots)

    requirements = facts.profiles["2.0"].requirements
    assert (requirements.services, requirements.sysctls) == (("nftables",), {"a": "1", "b": "2"})
