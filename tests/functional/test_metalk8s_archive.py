"""Test the extension together with an operator's own copy of MetalK8s.

METALK8S_ARCHIVE is the directory of a mounted archive: ``/srv/scality/metalk8s-VERSION`` on the
bootstrap node, or a copy of its ``salt`` and ``pillar``. ``make test-releases`` sets it.

The Salt master is real and uses MetalK8s's own configuration. The minions, etcd and the API are in
``metalk8s_fakes``. For an archive before 134, the master is Salt 3002.9, and it serves the
extension from our archive for that Salt.
"""

from __future__ import annotations

import json
import os
import re
import runpy
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import mock
import pytest
import yaml
from salt.exceptions import CommandExecutionError

from bundle import build_3002, thin_plugins
from metalk8s_expand.cluster.health import pod_network
from metalk8s_expand.cluster.nodes.manifest import (
    APPLIED_VERSION_ANNOTATION,
    IN_PROGRESS_ANNOTATION,
)
from metalk8s_expand.deployments.metalk8s import deployment, host_profile, proxies, releases
from metalk8s_expand.operations.expansion.failure_hints import explain_failure
from metalk8s_expand.platform.salt.orchestration_result import find_first_failure
from tests import old_salt
from tests.functional import bootstrap_host
from tests.functional.bootstrap_host import BootstrapHost

ROOT = Path(__file__).resolve().parents[2]
ARCHIVE = os.environ.get("METALK8S_ARCHIVE", "")
FAKES = Path(__file__).with_name("metalk8s_fakes")
KUBECONFIG = "/etc/salt/master-kubeconfig.conf"
OURS = "/etc/salt/metalk8s-expand"
BOOTSTRAP, NEW = "boot", "cp-1"
ADDRESS = "192.0.2.10"
DECLARED = {
    "w-1": {"profile": "worker", "address": "192.0.2.7"},
    "cp-2": {"roles": ["master", "etcd", "infra"], "address": "192.0.2.8"},
}
# The SLS of MetalK8s choose packages by these grains.
SYSTEM = {"os": "RedHat", "os_family": "RedHat", "osmajorrelease": 8, "osrelease": "8.10"}

pytestmark = [
    pytest.mark.skipif(
        not ARCHIVE, reason="METALK8S_ARCHIVE does not name the directory of a MetalK8s archive"
    ),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for namespaces"),
]


def version() -> str:
    """Return the version that the archive's top file is for."""
    text = (Path(ARCHIVE) / "pillar" / "top.sls").read_text()
    match = re.search(r'set version = "([^"]+)"', text)
    assert match, f"{ARCHIVE}/pillar/top.sls names no version: is it the directory of an archive?"
    return match[1]


def is_since(*release: int) -> bool:
    return tuple(map(int, version().partition("-")[0].split("."))) >= release


def read_file(path: str) -> str:
    return Path(ARCHIVE, "salt", path).read_text()


def needs_old_salt() -> bool:
    """Return whether the archive's version of MetalK8s runs Salt 3002."""
    return not is_since(134)


def objects() -> dict[str, dict[str, list[dict[str, Any]]]]:
    """Return the API objects that MetalK8s's external pillars and a plan read."""

    def node(name: str, *roles: str) -> dict[str, Any]:
        labels = {f"node-role.kubernetes.io/{role}": "" for role in roles}
        return {
            "metadata": {
                "name": name,
                "labels": {"metalk8s.scality.com/version": version(), **labels},
            },
            "spec": {},
        }

    def service(name: str) -> dict[str, Any]:
        subsets = [
            {
                "addresses": [{"ip": ADDRESS, "nodeName": BOOTSTRAP}],
                "ports": [{"name": "http", "port": 8080}],
            }
        ]
        return {"metadata": {"name": name, "namespace": "kube-system"}, "subsets": subsets}

    namespace = {
        "metadata": {
            "name": "kube-system",
            "annotations": {"metalk8s.scality.com/cluster-version": version()},
        }
    }
    roles = ("master", "etcd", "infra")
    return {
        "v1": {
            "Node": [node(BOOTSTRAP, "bootstrap", *roles), node(NEW, *roles)],
            "Namespace": [namespace],
            "Endpoints": [service("salt-master"), service("repositories")],
            "ConfigMap": [],
        },
        "apps/v1": {"Deployment": [{"metadata": {"name": "coredns", "namespace": "kube-system"}}]},
        "storage.k8s.io/v1": {"StorageClass": []},
        "storage.metalk8s.scality.com/v1alpha1": {"Volume": []},
        "metalk8s.scality.com/v1alpha1": {"ClusterConfig": [{"metadata": {"name": "main"}, "spec": {}}]},
    }  # fmt: skip


def configuration() -> dict[str, Any]:
    """Return the options of MetalK8s's master that its pillars and this project use."""
    return {
        "interface": "127.0.0.1",
        "worker_threads": 1,
        "enable_fqdns_grains": False,
        "grains_cache": True,
        "log_level": "error",
        "grains": SYSTEM,
        "ext_pillar_first": True,
        "ext_pillar": [
            {"metalk8s": "/etc/metalk8s/bootstrap.yaml"},
            {"metalk8s_endpoints": KUBECONFIG},
            {"metalk8s_nodes": KUBECONFIG},
            {"metalk8s_private": {}},
            {"metalk8s_solutions": {}},
            {"metalk8s_etcd": {}},
        ],
        "roster": "kubernetes",
        "kubernetes.kubeconfig": KUBECONFIG,
    }


def bootstrap_file() -> dict[str, Any]:
    """Return MetalK8s's BootstrapConfiguration."""
    return {
        "apiVersion": "metalk8s.scality.com/v1alpha3",
        "kind": "BootstrapConfiguration",
        "networks": {plane: {"cidr": ["192.0.2.0/24"]} for plane in ("controlPlane", "workloadPlane")},
        "ca": {"minion": BOOTSTRAP},
        "archives": [f"/srv/scality/metalk8s-{version()}"],
    }  # fmt: skip


def kubeconfig() -> dict[str, Any]:
    """Return a kubeconfig for the fake API."""
    context = {"name": "x", "context": {"cluster": "x", "user": "x"}}
    cluster = {"name": "x", "cluster": {"server": "http://127.0.0.1:6443"}}
    user = {"name": "x", "user": {}}
    return {
        "apiVersion": "v1", "kind": "Config", "current-context": "x",
        "contexts": [context], "clusters": [cluster], "users": [user],
    }  # fmt: skip


def copy_extension(host: BootstrapHost, scratch: Path) -> dict[str, Any]:
    """Put the extension on the host. Return the master's options that serve it."""
    saltenv = f"metalk8s-{version()}"
    if not needs_old_salt():
        for source in (ROOT / "salt").glob("_*"):
            shutil.copytree(source, host.path(f"{OURS}/salt/{source.name}"))
        return {"file_roots": {saltenv: [f"{OURS}/salt"]}}
    shutil.copy(build_3002.build(scratch), host.path("/root/archive.tar.gz"))
    host.path(OURS).mkdir()
    host.run("tar", "xf", "/root/archive.tar.gz", "--strip-components=1", "-C", OURS)
    return {"file_roots": {saltenv: [f"{OURS}/salt-3002"]}, "metalk8s_expand_tree": OURS}


def add_fakes(host: BootstrapHost) -> None:
    """Replace the modules that reach other machines, and add the runner ``archive``."""
    tree = host.path(f"/srv/scality/metalk8s-{version()}/salt")
    for name in ("saltutil.py", "metalk8s_etcd.py"):
        shutil.copy(FAKES / name, tree / "_modules")
    ours = host.path(OURS)
    runner = "_runners/archive.py"
    shutil.copy(FAKES / "archive.py", ours / "salt" / runner)
    if needs_old_salt():
        (ours / thin_plugins.HEADER).parent.mkdir(parents=True)
        shutil.copy(ROOT / thin_plugins.HEADER, ours / thin_plugins.HEADER)
        (ours / thin_plugins.TREE / runner).write_text(thin_plugins.render_plugin(ours, runner))
        # MetalK8s has this in the configuration of its minions, which an orchestration reads.
        host.path("/etc/salt/minion.d").mkdir()
        host.path("/etc/salt/minion.d/99-metalk8s.conf").write_text("use_superseded: [module.run]")
    host.path("/run/fakes").mkdir()
    for name in ("up", "unready"):
        host.path(f"/run/fakes/{name}").touch()
    key = ("-newkey", "ed25519", "-nodes", "-keyout", "/run/fakes/proxy.pem")
    host.run("openssl", "req", "-x509", *key, "-subj", "/CN=proxy", "-out", "/run/fakes/proxy.pem")


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BootstrapHost]:
    """Start a master that serves the archive, with the plugins of both projects."""
    empty = tmp_path_factory.mktemp("empty")
    saltenv = f"metalk8s-{version()}"
    programs = old_salt.find_programs() if needs_old_salt() else None
    with bootstrap_host.started(empty, old_salt=programs, runs_salt=False) as started:
        for name in ("salt", "pillar"):
            destination = started.path(f"/srv/scality/{saltenv}/{name}")
            shutil.rmtree(destination, ignore_errors=True)
            shutil.copytree(Path(ARCHIVE) / name, destination)
        extension_config = copy_extension(started, tmp_path_factory.mktemp("archive"))
        extension_config["pillar_roots"] = {"base": [f"{OURS}/declared"]}
        started.path(f"{OURS}/declared").mkdir()
        for path, content in {
            f"{OURS}/declared/top.sls": {"base": {"*_master": ["nodes"]}},
            f"{OURS}/declared/nodes.sls": {"metalk8s_expand": {"nodes": DECLARED}},
            "/etc/salt/master.d/99-metalk8s.conf": configuration(),
            "/etc/salt/master.d/zz-metalk8s-expand.conf": extension_config,
            "/etc/metalk8s/bootstrap.yaml": bootstrap_file(),
            KUBECONFIG: kubeconfig(),
        }.items():
            started.path(path).write_text(json.dumps(content))
        roots = started.path("/etc/salt/master.d/99-metalk8s-roots.conf")
        roots.write_text(bootstrap_host.roots(version()))
        add_fakes(started)
        api = started.start(
            sys.executable, "-c", (FAKES / "api.py").read_text(), json.dumps(objects())
        )
        master = started.start(*started.in_container("salt-master"))
        try:
            call(started, "saltutil.sync_all", f"saltenv={saltenv}")
            yield started
        finally:
            for process in (api, master):
                process.kill()
                process.wait(30)


@pytest.fixture(scope="module")
def results(host: BootstrapHost) -> Any:
    return call(host, "archive.run", "cp-2", NEW)


def call(host: BootstrapHost, function: str, *arguments: str) -> Any:
    """Call a runner function and return its result."""
    result = host.salt_run("--out=json", function, *arguments)
    # Salt prints other lines before the JSON if no minion responds.
    start = re.search(r"^[\[{]", result.stdout, re.MULTILINE)
    assert start, result.stdout + result.stderr
    return json.loads(result.stdout[start.start() :])


def test_pillar_of_node_compiles(host: BootstrapHost) -> None:
    grains = [f"{name}={value}" for name, value in {**SYSTEM, "id": NEW}.items()]
    pillar = call(host, "pillar.show_pillar", NEW, f"pillarenv=metalk8s-{version()}", *grains)
    assert "_errors" not in pillar, pillar["_errors"]
    assert "master" in pillar["metalk8s"]["nodes"][NEW]["roles"]
    assert pillar["networks"]["control_plane"]["cidr"] == ["192.0.2.0/24"]


def test_manifest_has_the_version_of_the_cluster(host: BootstrapHost) -> None:
    manifest = call(host, "salt.cmd", "metalk8s_expand.manifest", "w-1")
    assert manifest["metadata"]["labels"]["metalk8s.scality.com/version"] == version()


def test_plan_has_all_adjustments(host: BootstrapHost) -> None:
    plan = call(host, "metalk8s_expand.plan", "cp-2")
    assert plan.get("control_plane"), plan
    assert plan["control_plane"][0]["adjustments"] == {
        "skipped": ["Kill kube-controller-manager on all master nodes"],
        "deferred": ["Restart CoreDNS pods"],
        "etcd_join": "learner",
        "skipped_uncordon": ["Uncordon the node"],
    }, plan["warnings"]
    assert not [warning for warning in plan["warnings"] if "kube-controller-manager" in warning]


def list_calls(job: Any, function: str) -> list[Any]:
    return [each for each in job["calls"] if each["function"] == function]


def list_applied_sls(job: Any) -> list[str]:
    return [sls for each in list_calls(job, "state.sls") for sls in each["arg"][0].split(",")]


def has_sls(name: str) -> bool:
    path = Path(ARCHIVE, "salt", *name.split("."))
    return path.with_suffix(".sls").is_file() or (path / "init.sls").is_file()


@pytest.mark.parametrize("name", ["new", "prepared"])
def test_adjusted_deployment_disturbs_nothing(results: Any, name: str) -> None:
    job = results[name]
    assert (results["warnings"], job["problems"]) == ([], [])

    [highstate] = list_calls(job, "state.highstate")
    assert (highstate["target"], highstate["timeout"]) == (NEW, 300)
    assert [each["target"] for each in list_calls(job, "mine.update")] == [NEW]
    assert list_calls(job, "ps.pkill") == []
    nested = [each["target"] for each in list_calls(job, "state.orchestrate")]
    assert ["metalk8s.orchestrate.register_etcd"] in nested
    # The states that require the no-ops have run.
    assert [releases.CONTROL_PLANE_INGRESS.name] in nested
    patches = list_calls(job, "PATCH")
    assert {each["target"] for each in patches} <= {f"api/v1/nodes/{NEW}"}
    cordons = [each["spec"]["unschedulable"] for each in patches if "spec" in each]
    assert cordons == ([True] if name == "new" else [])
    for annotation in (IN_PROGRESS_ANNOTATION, APPLIED_VERSION_ANNOTATION):
        assert (annotation in json.dumps(patches)) == is_since(133, 0, 14)


def test_preparation_sets_up_only_the_host(results: Any) -> None:
    job = results["preparation"]
    assert job["problems"] == []

    assert {each["target"] for each in job["calls"]} == {"cp-2"}
    applied = list_applied_sls(job)
    assert {"metalk8s.roles.minion", releases.KUBELET_PACKAGES.name} <= set(applied)
    assert all(map(has_sls, applied))
    assert list_calls(job, "metalk8s_saltutil.accept_minion") == []
    [check] = list_calls(job, "metalk8s_checks.node")
    assert (check["ssh"], check["kwarg"]["roles"]) == (True, DECLARED["cp-2"]["roles"])


def test_preparation_pulls_the_images_of_the_release(results: Any) -> None:
    [pull] = list_calls(results["preparation"], "state.high")
    images = json.loads(read_file(host_profile.VERSIONS_FILE))["images"]
    expected = ["node-problem-detector", "pause"] if is_since(133, 0, 12) else ["pause"]

    assert [state["containerd"][1]["name"] for state in pull["kwarg"]["data"].values()] == [
        f"{deployment.REGISTRY}/metalk8s-{version()}/{name}:{images[name]['version']}"
        for name in expected
    ]


def test_preparation_leaves_out_nothing_that_a_prepared_host_skips(results: Any) -> None:
    new, prepared, preparation = (
        set(list_applied_sls(results[name])) for name in ("new", "prepared", "preparation")
    )

    assert new - prepared == {"metalk8s.roles.minion", "metalk8s.salt.minion.configured"}
    assert new - prepared <= preparation
    assert not any(each.get("ssh") for each in results["prepared"]["calls"])


def test_requirements_for_hosts_are_read() -> None:
    cluster = mock.Mock()
    cluster.files.read_yaml = lambda path, _: yaml.safe_load(read_file(path))

    found = deployment.MetalK8s().read_host_requirements(cluster, version(), dict)

    assert ("containerd" if is_since(133) else "containerd.io") in (found.packages or ())
    assert found.services == ("firewalld",)
    assert (found.sysctls or {})["net.ipv4.ip_forward"] == "1"
    assert found.repository_port == 8080
    ports = {port.port for port in found.get_ports(["master", "etcd"])}
    assert {2379, 2380, 6443, 7443, 10250} <= ports
    assert found.systems["rocky"] == (("8", "9") if is_since(134) else ("8",))
    kubelet = deployment.INSTALLER.read_kubelet_version(cluster, version())
    assert kubelet and found.package_sets["8"].versions["kubelet"].startswith(kubelet)


def test_names_are_those_of_the_release() -> None:
    optional = {
        releases.NETWORK_PEERS: is_since(133, 0, 12),
        releases.ROCKY_GRAINS: not is_since(134),
        releases.M2CRYPTO: not is_since(134),
        releases.OPTIONAL_ROLES["registry"]: is_since(136),
    }
    names = [each for each in vars(releases).values() if isinstance(each, releases.Sls)]
    expected = {**dict.fromkeys(names, True), **optional}
    assert {sls: has_sls(sls.name) for sls in expected} == expected
    assert read_file(proxies.TEMPLATE)

    add_ons = Path(ARCHIVE, "salt/metalk8s/addons")
    monitor = "".join(path.read_text() for path in add_ons.glob("node-[pw]*/deployed/*.sls"))
    newer, older = pod_network.NETWORK_CONDITIONS
    assert (newer in monitor) == is_since(133, 0, 15)
    assert (older in monitor) == (is_since(133, 0, 12) and not is_since(133, 0, 15))
    assert (pod_network.NETWORK_TAINT in monitor) == is_since(133, 0, 13)


def build_failure(minion_return: object) -> dict[str, Any]:
    """Return the result of an orchestration whose job on the new node has failed like this."""
    state = {
        "result": False, "comment": f"Run failed on minions: {NEW}", "name": "a", "__run_num__": 0,
        "changes": {"out": "highstate", "ret": {NEW: minion_return}},
    }  # fmt: skip
    return {"data": {"boot_master": {"salt_|-a_|-a_|-state": state}}, "retcode": 1}


def find_hint(minion_return: object) -> str:
    rules = deployment.TRAITS.failure_rules
    return str(explain_failure(build_failure(minion_return), NEW, "1", rules)[1])


def load_plugin(path: str, functions: dict[str, Any]) -> dict[str, Any]:
    """Return the globals of one of MetalK8s's plugins, which can call only these functions."""
    dunders = {"__pillar__": {}, "__grains__": {"id": NEW}, "__opts__": {"test": False}}
    names = {**dunders, "__salt__": functions}
    return runpy.run_path(str(Path(ARCHIVE, "salt", path)), names)


@pytest.mark.parametrize("service", deployment.TRAITS.required_services)
def test_failure_for_an_unready_service_is_retried(results: Any, service: str) -> None:
    errors = results[service]
    failure = find_first_failure(build_failure(errors))

    assert failure and re.search(deployment.TRAITS.no_endpoint_pattern, failure.text), errors
    assert "reason=Unhealthy" in find_hint(errors)


@pytest.mark.parametrize(
    ("check", "hint"),
    [
        ("packages", "dnf remove podman-4.9.4"),
        ("services", "systemctl disable --now firewalld"),
        ("ports", "systemctl status 42"),
        ("containerd_filesystem", "mount a new XFS"),
        ("route", "add a default route"),
    ],
)
def test_failed_check_of_the_host_gets_its_hint(check: str, hint: str) -> None:
    functions: dict[str, Any] = {
        "pkg.list_pkgs": lambda **_: {"podman": [{"version": "4.9.4"}]},
        "service.status": lambda _: True,
        "metalk8s_network.get_listening_processes": lambda: {
            "10250": {"0.0.0.0": {"name": "httpd", "pid": 42}}
        },
        "metalk8s_network.routes": list,
        "cmd.run_all": lambda _: {"retcode": 0, "stdout": "Filesystem Type /dev/sda xfs"},
        "xfs.info": lambda _: {"naming": {"ftype": "0"}},
    }
    checks = load_plugin("_modules/metalk8s_checks.py", functions)
    for name in ("packages", "services", "ports", "containerd_filesystem"):
        functions[f"metalk8s_checks.{name}"] = checks[name] if name == check else lambda **_: True

    error = checks["node"](
        raises=False,
        conflicting_packages=["podman"],
        conflicting_services=["firewalld"],
        listening_process={"10250": {"expected": "kubelet"}},
        service_cidr="10.96.0.0/12" if check == "route" else None,
    )

    assert hint in find_hint([error])


def test_failed_download_gets_the_hint_about_the_repositories() -> None:
    functions = {"cri.available": lambda _: False, "cri.pull_image": lambda _: None}
    pull = load_plugin("_states/containerd.py", functions)["image_managed"]("pause")
    repositories = re.findall(r"'([\w-]+)': {\s+'humanname'", read_file("metalk8s/map.jinja"))
    # dnf writes this text, but MetalK8s names the repositories.
    errors = [f"Failed to download metadata for repo '{name}'" for name in repositories]

    assert errors
    for error in (pull["comment"], *errors):
        assert "app=repositories" in find_hint([error])


@pytest.mark.parametrize("accepted", [{"success": False}, {"success": True}, None])
def test_absent_minion_gets_the_hint_about_its_ports(accepted: object) -> None:
    functions = {"salt.cmd": lambda *_: accepted, "manage.up": list}
    runner = load_plugin("_runners/metalk8s_saltutil.py", functions)
    runner["wait_minions"].__globals__["__opts__"].update(conf_file="", timeout=1)

    with (
        mock.patch("salt.client.get_local_client") as get_client,
        mock.patch("time.sleep"),
        pytest.raises(CommandExecutionError) as caught,
    ):
        get_client.return_value.cmd.return_value = {NEW: False}
        runner["accept_minion" if accepted else "wait_minions"](NEW)

    assert "TCP 4505" in find_hint([str(caught.value)])
