"""What each release since 0.1.0-post stored loads completely.

``tests/contract/VERSION/stored`` comes from a lab where that release added worker-1, was killed
while it added cp-1, and then stored a request for cp-2.
"""

from __future__ import annotations

import json
import shutil

import pytest
import yaml

from metalk8s_expand.platform.kubernetes.client import Kube
from tests import releases
from tests.integration.master import Master
from tests.timing import eventually

API_PATHS = {"ConfigMap": "/api/v1", "Lease": "/apis/coordination.k8s.io/v1"}
# Each release gets an API server of its own.
pytestmark = pytest.mark.parametrize(
    ("server", "stored"),
    [
        pytest.param(version, releases.CONTRACTS / version / "stored", id=version)
        for version in releases.VERSIONS[1:]
    ],
    indirect=["server"],
    scope="module",
)


def load(path):
    return json.loads(path.read_text())


def load_reports(stored):
    reports = [load(path) for path in sorted(stored.glob("report-*.json"))]
    assert reports
    return reports


def load_declaration(stored):
    declaration = yaml.safe_load((stored / "declaration.yaml").read_text())["metalk8s_expand"]
    # A dry run checks this host, so point it at a closed port.
    declaration["nodes"]["infra-1"]["ssh"] = {"host": "127.0.0.1", "port": 1}
    # The lab's cluster provided the version. This master has a saltenv for 2.0.0.
    return {**declaration, "defaults": {"version": "2.0.0"}}


@pytest.fixture(scope="module")
def master(salt_factories, server, stored, tmp_path_factory):
    """Return a master whose API server and cache hold the stored data."""
    master = Master(salt_factories, server, tmp_path_factory.mktemp("stored"))
    master.declare(load_declaration(stored))
    kube = Kube.from_kubeconfig(str(server.admin))
    eventually("kube-system exists", lambda: kube.namespace("kube-system"))

    objects = json.dumps(load(stored / "objects.json"))
    for node in load(stored / "nodes.json"):
        # The API server assigns new UIDs, and the ownership records refer to them.
        old_uid = node["metadata"].pop("uid")
        objects = objects.replace(old_uid, kube.create_node(node)["metadata"]["uid"])
    for obj in json.loads(objects):
        namespace = obj["metadata"]["namespace"]
        if kube.namespace(namespace) is None:
            kube.create("/api/v1/namespaces", {"metadata": {"name": namespace}})
        kind = obj["kind"]
        kube.create(f"{API_PATHS[kind]}/namespaces/{namespace}/{kind.lower()}s", obj)

    cache = master.base / "cache" / "metalk8s_expand"
    cache.mkdir(parents=True)
    for path in (*stored.glob("report-*.json"), *stored.glob("plan-*.json")):
        shutil.copy(path, cache)
    return master


def test_status_shows_the_interrupted_run_the_request_and_past_runs(master, stored):
    status = master.commands.status(certificates=False)

    assert status["now"]["doing"] == "expand cp-1"
    assert status["now"]["nodes"]["cp-1"]["step"] == "prepare"
    assert [request["node"] for request in status["queue"]] == ["cp-2"]
    assert sorted(status["runs"]) == [report["id"] for report in load_reports(stored)]


def test_reports_are_returned_completely(master, stored):
    for saved in load_reports(stored):
        report = master.commands.report(saved["id"])

        assert {key: report[key] for key in saved} == saved


def test_report_is_rendered_as_html_and_as_a_trace(master, stored):
    run = load_reports(stored)[0]["id"]

    html = master.commands.report(run, format="html", content=True)
    trace = master.commands.report(run, format="trace")

    assert "worker-1" in html
    assert "deploy" in [event["name"] for event in trace["traceEvents"]]


def test_saved_plan_selects_its_nodes(master, stored):
    plans = [load(path) for path in stored.glob("plan-*.json")]
    [saved] = [plan for plan in plans if plan["asked"] == ["infra-1"]]

    preview = master.commands.expand(plan=saved["digest"], dry_run=True)

    assert [node["node"] for node in preview["workers"]] == ["infra-1"]


def test_label_that_the_release_set_is_removed_once_it_is_no_longer_declared(master, stored):
    declaration = load_declaration(stored)
    del declaration["nodes"]["worker-1"]["labels"]
    master.declare(declaration)

    changes = master.commands.register("worker-1", dry_run=True)["changes"]

    assert {"path": "metadata.labels[example.com/rack]", "found": "r7", "wanted": None} in changes
