"""Test the extension together with an operator's own copy of MetalK8s.

The tests compile the pillars of MetalK8s and render its deployment. METALK8S_ARCHIVE is the
directory of a mounted archive: ``/srv/scality/metalk8s-VERSION`` on the bootstrap node, or a copy
of its ``salt`` and ``pillar``.

The Salt master is real and uses MetalK8s's own configuration. The API is a fake with a bootstrap
node and a new node. For an archive before 134, the master is Salt 3002.9, and it serves the
extension from our archive for that Salt. Run ``make runtime old-salt`` first in that case.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from bundle import build_3002
from tests import old_salt
from tests.functional import bootstrap_host
from tests.functional.bootstrap_host import BootstrapHost

ROOT = Path(__file__).resolve().parents[2]
ARCHIVE = os.environ.get("METALK8S_ARCHIVE", "")
DEPLOYMENT = "metalk8s.orchestrate.deploy_node"
KUBECONFIG = "/etc/salt/master-kubeconfig.conf"
OURS = "/etc/salt/metalk8s-expand"
# BOOTSTRAP is the minion that runs on the simulated host.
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

# A fake API server. Its argument holds the objects to serve, by API version and kind.
API = """
import http.server, json, sys
objects = json.loads(sys.argv[1])

class Api(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path = self.path.partition("?")[0].strip("/")
        parts = path.split("/")
        groups = sorted({version for version in objects if "/" in version})
        found = None
        if path == "version":
            found = {"major": "1", "minor": "34"}
        elif path == "api":
            found = {"kind": "APIVersions", "versions": ["v1"]}
        elif path == "apis":
            versions = [{"groupVersion": each, "version": each.split("/")[1]} for each in groups]
            found = {"kind": "APIGroupList", "groups": [
                {"name": each["groupVersion"].split("/")[0], "versions": [each], "preferredVersion": each} for each in versions]}
        else:
            version = parts[1] if parts[0] == "api" else "/".join(parts[1:3])
            rest = parts[2 if parts[0] == "api" else 3:]
            kinds = objects.get(version, {})
            if not rest:
                found = {"kind": "APIResourceList", "groupVersion": version, "resources": [
                    {"name": kind.lower() + "s", "singularName": "", "kind": kind, "verbs": ["get", "list"],
                     "namespaced": any("namespace" in item["metadata"] for item in items)} for kind, items in kinds.items()]}
            else:
                rest = rest[2:] if rest[0] == "namespaces" and len(rest) > 2 else rest
                for kind, items in kinds.items():
                    if kind.lower() + "s" == rest[0]:
                        items = [{"apiVersion": version, "kind": kind, **item} for item in items]
                        found = {"apiVersion": version, "kind": kind + "List", "metadata": {}, "items": items}
                        if len(rest) > 1:
                            found = next((item for item in items if item["metadata"]["name"] == rest[1]), None)
        body = json.dumps(found or {"kind": "Status", "code": 404}).encode()
        self.send_response(200 if found else 404)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    # A plan only sends patches as dry runs.
    def do_PATCH(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.do_GET()

    def log_message(self, *arguments): pass

http.server.ThreadingHTTPServer(("127.0.0.1", 7443), Api).serve_forever()
"""


def version() -> str:
    """Return the version that the archive's top file is for."""
    text = (Path(ARCHIVE) / "pillar" / "top.sls").read_text()
    match = re.search(r'set version = "([^"]+)"', text)
    assert match, f"{ARCHIVE}/pillar/top.sls names no version: is it the directory of an archive?"
    return match[1]


def needs_old_salt() -> bool:
    """Return whether the archive's version of MetalK8s runs Salt 3002."""
    return int(version().partition(".")[0]) < 134


def objects() -> dict[str, dict[str, list[dict[str, Any]]]]:
    """Return the API objects that MetalK8s's external pillars and a plan read."""

    def node(name: str, *roles: str) -> dict[str, Any]:
        labels = {f"node-role.kubernetes.io/{role}": "" for role in roles}
        return {
            "metadata": {
                "name": name,
                "labels": {"metalk8s.scality.com/version": version(), **labels},
            }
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
    roles = ("master", "etcd")
    return {
        "v1": {
            "Node": [node(BOOTSTRAP, "bootstrap", "infra", *roles), node(NEW, *roles)],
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
        "auto_accept": True,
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
    cluster = {"name": "x", "cluster": {"server": "http://127.0.0.1:7443"}}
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


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BootstrapHost]:
    """Start a master that serves the archive, with the plugins of both projects."""
    empty = tmp_path_factory.mktemp("empty")
    saltenv = f"metalk8s-{version()}"
    programs = old_salt.find_programs() if needs_old_salt() else None
    with bootstrap_host.started(empty, old_salt=programs) as started:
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
        api = started.start(sys.executable, "-c", API, json.dumps(objects()))
        try:
            started.restart_master()
            call(started, "saltutil.sync_all", f"saltenv={saltenv}")
            yield started
        finally:
            api.kill()
            api.wait(30)


def call(host: BootstrapHost, function: str, *arguments: str) -> Any:
    """Call a runner function and return its result."""
    result = host.salt_run("--out=json", function, *arguments)
    # Salt prints other lines before the JSON if no minion responds.
    start = re.search(r"^[\[{]", result.stdout, re.MULTILINE)
    assert start, result.stdout + result.stderr
    return json.loads(result.stdout[start.start() :])


@pytest.mark.parametrize("minion", [BOOTSTRAP, NEW])
def test_pillar_of_node_compiles(host: BootstrapHost, minion: str) -> None:
    grains = [f"{name}={value}" for name, value in {**SYSTEM, "id": minion}.items()]
    pillar = call(host, "pillar.show_pillar", minion, f"pillarenv=metalk8s-{version()}", *grains)
    assert "_errors" not in pillar, pillar["_errors"]
    assert "master" in pillar["metalk8s"]["nodes"][NEW]["roles"]
    assert pillar["networks"]["control_plane"]["cidr"] == ["192.0.2.0/24"]


def test_deployment_renders_with_the_extension_loaded(host: BootstrapHost) -> None:
    pillar = json.dumps({"orchestrate": {"node_name": NEW}})
    arguments = (DEPLOYMENT, f"saltenv=metalk8s-{version()}", f"pillar={pillar}")
    [states] = call(host, "state.orchestrate_show_sls", *arguments).values()
    assert isinstance(states, dict), states
    assert {"Cordon the node", "Run the highstate", "Uncordon the node"} <= set(states)


def test_extension_and_metalk8s_are_both_loaded(host: BootstrapHost) -> None:
    assert call(host, "metalk8s_expand.trees")["library"].endswith("utils/metalk8s_expand")
    assert "metalk8s_saltutil.wait_minions" in call(host, "doc.runner")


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
