"""An expansion leaves the nodes of an interrupted MetalK8s upgrade alone."""

from __future__ import annotations

import pytest

from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.nodes.cordon import METALK8S_MANAGER
from metalk8s_expand.cluster.nodes.manifest import (
    APPLIED_VERSION_ANNOTATION,
    IN_PROGRESS_ANNOTATION,
)
from metalk8s_expand.platform.errors import ConflictError
from tests.results import read_deployment
from tests.simulation.cluster import VERSION

pytestmark = pytest.mark.heavy

OLD = "133.0.12"
UPGRADE = f"/srv/scality/metalk8s-{VERSION}/upgrade.sh"


def metadata(metalk8s, name):
    return metalk8s.node(name)["metadata"]


@pytest.mark.parametrize("skip", [[], ["version"]])
def test_old_node_keeps_its_label_and_new_nodes_are_added(metalk8s, skip):
    metalk8s.add("w-1")
    metadata(metalk8s, "w-1")["labels"][manifest.VERSION_LABEL] = OLD
    metalk8s.pillar["preflight"] = {"skip": skip}
    metalk8s.declare("w-2")

    report = metalk8s.expand()

    assert report["retcode"] == ConflictError.retcode
    assert UPGRADE in read_deployment(report, "w-1")["error"]["message"]
    assert read_deployment(report, "w-2")["ok"]
    assert metadata(metalk8s, "w-1")["labels"][manifest.VERSION_LABEL] == OLD


def test_register_does_not_relabel_a_deployed_node(metalk8s):
    metalk8s.add("w-1")
    metadata(metalk8s, "w-1")["labels"][manifest.VERSION_LABEL] = OLD

    assert metalk8s.call("register", "w-1")["retcode"] == ConflictError.retcode

    assert metadata(metalk8s, "w-1")["labels"][manifest.VERSION_LABEL] == OLD


def test_half_upgraded_control_plane_stops_the_whole_run(metalk8s):
    metalk8s.add("cp-1")
    metadata(metalk8s, "cp-1")["labels"][manifest.VERSION_LABEL] = OLD
    metalk8s.declare("w-1")

    assert metalk8s.expand()["retcode"] == ConflictError.retcode

    assert metalk8s.deployments == []


@pytest.mark.parametrize(
    ("applied", "kubelet", "is_upgrade"),
    [(OLD, "v1", True), (None, "v0", True), (VERSION, "v1", False), (None, "v1", False)],
)
def test_node_at_which_an_upgrade_stopped_is_not_drained(metalk8s, applied, kubelet, is_upgrade):
    metalk8s.add("w-1")
    annotations = {
        IN_PROGRESS_ANNOTATION: VERSION,
        APPLIED_VERSION_ANNOTATION: applied,
    }
    metadata(metalk8s, "w-1")["annotations"].update(annotations)
    metalk8s.node("w-1")["status"]["nodeInfo"]["kubeletVersion"] = kubelet

    result = metalk8s.expand()

    assert result["retcode"] == (ConflictError.retcode if is_upgrade else 0)
    assert bool(metalk8s.deployments) != is_upgrade


@pytest.mark.parametrize("redeploy", [False, True])
def test_upgrade_of_a_version_without_annotations_is_recognized(metalk8s, redeploy):
    """Such an upgrade leaves only the new label, its cordon and the old kubelet."""
    metalk8s.add("w-1")
    metalk8s.node("w-1")["spec"]["unschedulable"] = True
    cordon = {"manager": METALK8S_MANAGER, "fieldsV1": {"f:spec": {"f:unschedulable": {}}}}
    metadata(metalk8s, "w-1")["managedFields"] = [cordon]
    metalk8s.node("w-1")["status"]["nodeInfo"]["kubeletVersion"] = "v0"

    result = metalk8s.expand("w-1", redeploy=redeploy)

    assert result["retcode"] == ConflictError.retcode
    assert UPGRADE in result["error"]["text"]
    assert metalk8s.deployments == []
