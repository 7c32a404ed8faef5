"""What the commands do during and after an upgrade or a downgrade of MetalK8s."""

import json
import re

import pytest

from metalk8s_expand.cluster.context import VERSION_ANNOTATION
from metalk8s_expand.cluster.nodes.cordon import METALK8S_MANAGER
from metalk8s_expand.cluster.nodes.manifest import (
    APPLIED_VERSION_ANNOTATION,
    IN_PROGRESS_ANNOTATION,
    VERSION_LABEL,
)
from tests.results import read_deployment
from tests.simulation import situations
from tests.simulation.cluster import METALK8S, VERSION

pytestmark = pytest.mark.heavy

UPGRADE = f"/srv/scality/metalk8s-{VERSION}/upgrade.sh"
OTHER_VERSIONS = [
    ("133.0.18", UPGRADE),
    (f"{VERSION}-alpha.1", UPGRADE),
    ("134.0.10", f"/srv/scality/metalk8s-134.0.10/downgrade.sh --destination-version {VERSION}"),
]


@pytest.fixture
def operator(tmp_path):
    operator = situations.create_operator(tmp_path, METALK8S)
    del operator.cluster.pillar["defaults"]["version"]
    metadata = {"name": "kube-system", "annotations": {VERSION_ANNOTATION: VERSION}}
    operator.cluster.kube.put("/api/v1/namespaces", {"metadata": metadata})
    return operator


def list_scripts(result):
    assert result["retcode"] != 0
    return set(re.findall(r'"(/srv/scality/[^"]+)"', json.dumps(result)))


@pytest.mark.parametrize("name", ["boot", "cp-1"])
@pytest.mark.parametrize(("version", "script"), OTHER_VERSIONS)
def test_master_with_another_version_stops_the_whole_run(cluster, name, version, script):
    cluster.node(name)["metadata"]["labels"][VERSION_LABEL] = version
    cluster.declare("w-2")

    result = cluster.expand()

    assert (result["retcode"], list_scripts(result), cluster.deployments) == (5, {script}, [])


@pytest.mark.parametrize(
    ("version", "script", "skip"), [(*OTHER_VERSIONS[0], ["version"]), (*OTHER_VERSIONS[2], [])]
)
def test_worker_keeps_its_version_and_new_nodes_are_added(cluster, version, script, skip):
    cluster.node("w-1")["metadata"]["labels"][VERSION_LABEL] = version
    cluster.pillar["preflight"] = {"skip": skip}
    cluster.declare("w-2")

    report = cluster.expand()

    assert (report["retcode"], list_scripts(report)) == (5, {script})
    assert read_deployment(report, "w-2")["ok"]
    assert cluster.call("register", "w-1")["retcode"] == 5
    assert cluster.node("w-1")["metadata"]["labels"][VERSION_LABEL] == version


@pytest.mark.parametrize(
    ("applied", "kubelet", "is_upgrade"),
    [("133.0.12", "v1", True), (None, "v0", True), (VERSION, "v1", False), (None, "v1", False)],
)
def test_node_at_which_an_upgrade_stopped_is_not_deployed(cluster, applied, kubelet, is_upgrade):
    annotations = {IN_PROGRESS_ANNOTATION: VERSION, APPLIED_VERSION_ANNOTATION: applied}
    cluster.node("w-1")["metadata"]["annotations"].update(annotations)
    cluster.node("w-1")["status"]["nodeInfo"]["kubeletVersion"] = kubelet

    assert cluster.expand()["retcode"] == (5 if is_upgrade else 0)
    assert bool(cluster.deployments) != is_upgrade


@pytest.mark.parametrize("redeploy", [False, True])
def test_upgrade_of_a_version_without_annotations_is_recognized(cluster, redeploy):
    """Such an upgrade leaves only the new label, its cordon and the old kubelet."""
    cluster.cordon("w-1")
    cluster.node("w-1")["metadata"]["managedFields"][-1]["manager"] = METALK8S_MANAGER
    cluster.node("w-1")["status"]["nodeInfo"]["kubeletVersion"] = "v0"

    result = cluster.expand("w-1", redeploy=redeploy)

    assert (result["retcode"], list_scripts(result), cluster.deployments) == (5, {UPGRADE}, [])


@pytest.mark.parametrize(("version", "script"), OTHER_VERSIONS)
def test_interruption_within_a_node_needs_the_newest_script(cluster, version, script):
    annotations = cluster.node("w-1")["metadata"]["annotations"]
    annotations[APPLIED_VERSION_ANNOTATION] = version
    annotations[IN_PROGRESS_ANNOTATION] = VERSION

    assert list_scripts(cluster.expand("w-1", redeploy=True)) == {script}


def test_upgraded_salt_master_deploys_no_old_node(cluster):
    labels = {VERSION_LABEL: "136.0.0"}
    metadata = {"name": "salt-master-boot", "namespace": "kube-system", "labels": labels}
    cluster.kube.put_pod({"metadata": metadata}, "boot")
    cluster.declare("w-2")

    for function in ("expand", "health"):
        assert list_scripts(cluster.call(function)) == {"/srv/scality/metalk8s-136.0.0/upgrade.sh"}


@pytest.mark.parametrize("command", ["expand", "expand w-2", "register w-1", "health"])
def test_outdated_pin_needs_no_script(cluster, command):
    cluster.pillar["defaults"]["version"] = "133.0.18"
    cluster.declare("w-2")

    assert list_scripts(cluster.run(command)) == set()


def test_dead_node_is_removed_after_an_interruption(operator, cluster):
    for name in ("cp-1", "w-1"):
        cluster.node(name)["metadata"]["labels"][VERSION_LABEL] = "133.0.18"
    cluster.power_off("w-1")

    assert operator.run("remove_node w-1 force=True").exit_code == 0
