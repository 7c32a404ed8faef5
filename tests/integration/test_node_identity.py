"""Terminating and renamed nodes, with a real API server."""

from __future__ import annotations

import copy
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import mock
import pytest
from saltfactories.manager import FactoriesManager

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.platform.errors import ConflictError
from metalk8s_expand.platform.kubernetes.client import NODES_PATH, Kube
from metalk8s_expand.platform.remote import host_facts
from metalk8s_expand.platform.ssh.client import SshClient
from tests.fakes.scripts import build_script_result
from tests.integration.apiserver import ApiServer
from tests.integration.master import Master
from tests.timing import GENEROUS_S
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts

pytestmark = pytest.mark.full

FINALIZER, ADDRESS = "example.com/hold", "192.0.2.77"


def declare(master: Master, name: str, **more: object) -> None:
    closed_port = {"host": "127.0.0.1", "port": 1}
    entry = {"profile": "worker", "address": ADDRESS, "ssh": closed_port, **more}
    master.declare({"defaults": {"version": "2.0.0"}, "nodes": {name: entry}})


@pytest.fixture
def master(salt_factories: FactoriesManager, server: ApiServer, tmp_path: Path) -> Master:
    return Master(salt_factories, server, tmp_path)


@pytest.fixture
def kube(master: Master) -> Iterator[Kube]:
    """Return a client of a cluster with the Ready Node ``old``, still cordoned by its addition."""
    client = ClusterContext.from_opts(master.opts).kube
    declare(master, "old")
    master.commands.register("old")
    status = {
        "conditions": [{"type": "Ready", "status": "True"}],
        "addresses": [{"type": "InternalIP", "address": ADDRESS}],
        "nodeInfo": {"kubeletVersion": "v1", "machineID": hosts.FACTS["machine_id"]},
    }
    client.merge_patch(f"{NODES_PATH}/old/status", {"status": status})
    yield client
    client.merge_patch_node("old", {"metadata": {"finalizers": None}})
    client.request("DELETE", f"{NODES_PATH}/old")


def test_terminating_node_is_left_alone_until_the_hint_is_followed(
    master: Master, kube: Kube, server: ApiServer, programs: dict[str, Path]
) -> None:
    kube.merge_patch_node("old", {"metadata": {"finalizers": [FINALIZER]}})
    kube.request("DELETE", f"{NODES_PATH}/old")
    before = copy.deepcopy(kube.node("old"))
    declare(master, "old", labels={"example.com/new": "label"})
    runner = master.commands

    blocker = runner.plan()["workers"][0]["refused"]
    assert FINALIZER in blocker
    assert runner.status(certificates=False)["nodes"]["old"]["state"] == "terminating"
    assert blocker in runner.health()["error"]["problems"]
    assert FINALIZER in runner.declare()["undescribed"]["old"]
    assert FINALIZER in runner.preflight()["findings"][0]["found"]
    for dry_run in (True, False):
        with pytest.raises(ConflictError, match=FINALIZER):
            runner.register("old", dry_run=dry_run)
    with pytest.raises(ConflictError):
        node_registration.uncordon(kube, "old")
    assert kube.node("old") == before

    [command] = re.findall(r"kubectl (patch [^;]+)", blocker)
    kubectl = [str(programs["kubectl"]), f"--kubeconfig={server.admin}"]
    subprocess.run([*kubectl, *shlex.split(command)], check=True, timeout=GENEROUS_S)

    assert kube.node("old") is None
    assert runner.plan()["workers"][0]["refused"] is None


def test_renamed_node_is_rejected_until_the_old_node_is_gone(master: Master, kube: Kube) -> None:
    declare(master, "new")
    installed = {"minion_id": "old", "leftovers": ["/etc/kubernetes/kubelet.conf"]}
    facts = hosts.facts({"addresses": [ADDRESS], "hostname": "old", **installed})
    response = build_script_result("new", host_facts, facts)

    with (
        mock.patch.object(SshClient, "run_script", return_value=response),
        mock.patch.object(SshClient, "try_copy", return_value=""),
    ):
        [finding] = master.commands.preflight()["findings"]

    assert "remove_node old" in finding["remedy"]
    assert "remove_node old" in master.commands.plan()["workers"][0]["refused"]
    kube.request("DELETE", f"{NODES_PATH}/old")
    assert master.commands.plan()["workers"][0]["refused"] is None
