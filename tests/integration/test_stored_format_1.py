"""Load the data that the first release stored.

It covers the lock, journal, queue, reports, plans and the labels that registrations set.
``tests/contract/0.1.0-pre/stored`` comes from a lab cluster on which a run was killed.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from saltfactories.manager import FactoriesManager

from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.platform.kubernetes.client import Kube
from tests import releases
from tests.integration.apiserver import ApiServer
from tests.integration.master import Master
from tests.timing import eventually

STORED = releases.CONTRACTS / releases.FIRST / "stored"
API = {"ConfigMap": "/api/v1", "Lease": "/apis/coordination.k8s.io/v1"}
RUN = "20261219003103"


@pytest.fixture(scope="module")
def master(
    salt_factories: FactoriesManager, server: ApiServer, tmp_path_factory: pytest.TempPathFactory
) -> Master:
    """Return a master whose API server and cache hold the data of the first release."""
    master = Master(salt_factories, server, tmp_path_factory.mktemp("stored"))
    nodes = {"cp-1": "control-plane", "cp-2": "control-plane", "infra-1": "infra"}
    declared = {
        name: {"profile": profile, "address": f"192.0.2.{number}"}
        for number, (name, profile) in enumerate(nodes.items(), 11)
    }
    master.declare({"defaults": {"version": "2.0.0"}, "nodes": declared})
    kube = Kube.from_kubeconfig(str(server.admin))
    eventually("kube-system is there", lambda: kube.get("/api/v1/namespaces/kube-system"))
    for resource in json.loads((STORED / "objects.json").read_text()):
        kube.create(
            f"{API[resource['kind']]}/namespaces/kube-system/{resource['kind'].lower()}s", resource
        )
    cache = master.base / "cache" / "metalk8s_expand"
    cache.mkdir(parents=True)
    for path in (*STORED.glob("report-*.json"), *STORED.glob("plan-*.json")):
        shutil.copy(path, cache)
    return master


def test_status_shows_interrupted_run_requests_and_past_runs(master: Master) -> None:
    _, status = master.run("metalk8s_expand.status", "certificates=False")
    assert "expand cp-1" in json.dumps(status["now"]), status
    assert [request["node"] for request in status["queue"]] == ["cp-2"]
    assert status["runs"] == [RUN]
    assert (status["history"][0]["id"], status["history"][0]["ok"]) == (RUN, True)


def test_report_is_read_in_every_format(master: Master) -> None:
    _, report = master.run("metalk8s_expand.report")
    assert (report["id"], report["ok"], [node["name"] for node in report["nodes"]]) == (
        RUN,
        True,
        ["infra-1"],
    )
    _, html_report = master.run("metalk8s_expand.report", "format=html")
    assert "infra-1" in Path(html_report["page"]).read_text()
    _, trace = master.run("metalk8s_expand.report", "format=trace")
    assert trace["traceEvents"]


def test_stored_request_is_not_stored_twice(master: Master) -> None:
    assert master.run("metalk8s_expand.request", "cp-2") == (
        0,
        {"node": "cp-2", "changed": False},
    )


def test_label_that_first_release_has_set_is_removed(server: ApiServer, master: Master) -> None:
    kube = Kube.from_kubeconfig(str(server.admin))
    labels, annotations = {"example.com/rack": "7"}, {manifest.OWNED_ANNOTATION: "true"}
    kube.create_node(
        {"metadata": {"name": "infra-1", "labels": labels, "annotations": annotations}}
    )
    code, result = master.run("metalk8s_expand.register", "infra-1")
    assert code == 0, result
    assert {"path": "metadata.labels[example.com/rack]", "found": "7", "wanted": None} in result[
        "changes"
    ]
    shared = kube.config_map("kube-system", "metalk8s-expand-owned")
    assert shared is not None
    assert "data" not in shared, "it is in the ConfigMaps of the Nodes"
