"""What release b8444001 stored loads completely.

``tests/contract/b8444001/stored`` comes from a lab where that release added worker-1, was killed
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

STORED = releases.CONTRACTS / "b8444001" / "stored"
API_PATHS = {"ConfigMap": "/api/v1", "Lease": "/apis/coordination.k8s.io/v1"}
REPORTS = sorted(STORED.glob("report-*.json"))


def load(name):
    return json.loads((STORED / name).read_text())


def load_declaration():
    declaration = yaml.safe_load((STORED / "declaration.yaml").read_text())["metalk8s_expand"]
    # A dry run checks this host, so point it at a closed port.
    declaration["nodes"]["infra-1"]["ssh"] = {"host": "127.0.0.1", "port": 1}
    # The lab's cluster provided the version. This master has a saltenv for 2.0.0.
    return {**declaration, "defaults": {"version": "2.0.0"}}


@pytest.fixture(scope="module")
def master(salt_factories, server, tmp_path_factory):
    """Return a master whose API server and cache hold the stored data."""
    master = Master(salt_factories, server, tmp_path_factory.mktemp("stored"))
    master.declare(load_declaration())
    kube = Kube.from_kubeconfig(str(server.admin))
    eventually("kube-system exists", lambda: kube.namespace("kube-system"))

    objects = json.dumps(load("objects.json"))
    for node in load("nodes.json"):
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
    for path in (*REPORTS, *STORED.glob("plan-*.json")):
        shutil.copy(path, cache)
    return master


def test_status_shows_the_interrupted_run_the_request_and_past_runs(master):
    status = master.commands.status(certificates=False)

    assert status["now"]["doing"] == "expand cp-1"
    assert status["now"]["nodes"]["cp-1"]["step"] == "prepare"
    assert [request["node"] for request in status["queue"]] == ["cp-2"]
    assert sorted(status["runs"]) == [load(path.name)["id"] for path in REPORTS]


@pytest.mark.parametrize("path", REPORTS, ids=lambda path: path.stem)
def test_report_is_returned_completely(master, path):
    stored = load(path.name)

    report = master.commands.report(stored["id"])

    assert {key: report[key] for key in stored} == stored


def test_report_is_rendered_as_html_and_as_a_trace(master):
    run = load(REPORTS[0].name)["id"]

    html = master.commands.report(run, format="html", content=True)
    trace = master.commands.report(run, format="trace")

    assert "worker-1" in html
    assert "deploy" in [event["name"] for event in trace["traceEvents"]]


def test_saved_plan_selects_its_nodes(master):
    plans = [load(path.name) for path in STORED.glob("plan-*.json")]
    [saved] = [plan for plan in plans if plan["asked"] == ["infra-1"]]

    preview = master.commands.expand(plan=saved["digest"], dry_run=True)

    assert [node["node"] for node in preview["workers"]] == ["infra-1"]


def test_label_that_the_release_set_is_removed_once_it_is_no_longer_declared(master):
    declaration = load_declaration()
    del declaration["nodes"]["worker-1"]["labels"]
    master.declare(declaration)

    changes = master.commands.register("worker-1", dry_run=True)["changes"]

    assert {"path": "metadata.labels[example.com/rack]", "found": "r7", "wanted": None} in changes
