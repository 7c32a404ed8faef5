"""Test that remove_node updates MetalK8s's lists of nodes, or reports why it could not."""

from __future__ import annotations

import re
import threading
from contextlib import ExitStack
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.cluster_wide import proxy_update
from metalk8s_expand.deployments.metalk8s import references, releases
from metalk8s_expand.operations.removal import cleanup
from metalk8s_expand.platform.child_process import ensure_can_fork
from metalk8s_expand.platform.errors import UnreachableError
from tests.fakes.kube import CONFIG_MAPS
from tests.fakes.nodes import ready_node
from tests.fakes.orchestrations import FAILURE, SUCCESS
from tests.simulation.cluster import METALK8S, Cluster
from tests.simulation.library import SimulatedContext
from tests.simulation.removal import ADDRESSES, create_cluster

pytestmark = pytest.mark.heavy

SALTENV = Cluster.saltenv
INGRESS = releases.CONTROL_PLANE_INGRESS.name
PEERS = releases.NETWORK_PEERS.name
SERVICES, _, SERVICE = references.INGRESS_SERVICE.rpartition("/")
MONITORING = CONFIG_MAPS.format("metalk8s-monitoring")
BOOT, CP_1, CP_2 = (ADDRESSES[name] for name in ("boot", "cp-1", "cp-2"))
VIRTUAL_IP = "192.0.2.200"


class NodeLists:
    """Both of MetalK8s's lists of nodes, and the orchestrations that update them."""

    def __init__(self, cluster: Cluster, patches: ExitStack) -> None:
        self.kube = cluster.kube
        for sls in (INGRESS, PEERS):
            cluster.master.write_sls(sls)
        self.set_ingress(BOOT, CP_1, CP_2)
        self.set_peers(*ADDRESSES)
        self.started: list[tuple[str, str]] = []
        self.threads_at_start: list[int] = []
        self.job_result: Any = SUCCESS
        self.job_is_dead = False
        self.job_has_effect = True
        jobs = mock.Mock(
            generate_job_id=lambda: "job-1",
            start=self._start,
            result=lambda job: self.job_result,
            is_dead=lambda job: self.job_is_dead,
        )
        patches.enter_context(
            mock.patch.object(SimulatedContext, "orchestrations", return_value=jobs)
        )

    def set_ingress(self, *addresses: str) -> None:
        spec = {"externalIPs": list(addresses)}
        self.kube.put(SERVICES, {"metadata": {"name": SERVICE}, "spec": spec})

    def set_peers(self, *names: str) -> None:
        lines = ["# name address", "", *(f"{name} 192.0.2.9" for name in names)]
        data = {"peers": "\n".join(lines)}
        self.kube.put(MONITORING, {"metadata": {"name": "npd-wp-peers"}, "data": data})

    def _start(self, job: str, sls: str, env: str, pillar: Any) -> None:
        ensure_can_fork()
        self.started.append((sls, env))
        self.threads_at_start.append(threading.active_count())
        if self.job_has_effect and sls == INGRESS:
            self.set_ingress(BOOT, CP_2)
        if self.job_has_effect and sls == PEERS:
            self.set_peers(*self.kube.nodes_by_name)


@pytest.fixture
def cluster(tmp_path, simulation):
    return create_cluster(tmp_path, METALK8S)


@pytest.fixture(autouse=True)
def lists(cluster, patches):
    return NodeLists(cluster, patches)


def suggested(notes: list[str]) -> list[str]:
    """Return the SLS that the notes tell the operator to run."""
    commands = [note.partition("salt-run state.orchestrate ")[2] for note in notes]
    return [command.removesuffix(f" saltenv={SALTENV}") for command in commands if command]


def test_both_lists_are_updated_once(cluster: Cluster, lists: NodeLists) -> None:
    threads = threading.active_count()

    report = cluster.remove("cp-1")
    cluster.remove("cp-1")

    assert (report["retcode"], suggested(report["notes"])) == (0, [])
    assert lists.started == [(INGRESS, SALTENV), (PEERS, SALTENV)]
    assert max(lists.threads_at_start) <= threads, "Salt forks, which is unsafe with threads"


def test_both_lists_are_updated_once_for_several_nodes(cluster: Cluster, lists: NodeLists) -> None:
    report = cluster.remove("cp-1,w-1")

    assert report["retcode"] == 0
    assert lists.started == [(INGRESS, SALTENV), (PEERS, SALTENV)]


def test_report_has_the_time_of_the_updates(cluster: Cluster) -> None:
    def update_slowly(*arguments: Any) -> list[str]:
        cluster.clock.sleep(4)
        return []

    with (
        mock.patch.object(cleanup, "update_node_lists", update_slowly),
        mock.patch.object(proxy_update, "update_proxies", update_slowly),
    ):
        report = cluster.remove("cp-1")

    seconds = {phase["name"]: phase["elapsed"] for phase in report["phases"]}
    assert (seconds["planning"], seconds["references"], seconds["proxies"]) == (0, 4, 4)
    assert report["nodes"][0]["planned_steps"] == [step["name"] for step in report["plan"]["steps"]]


def test_repeated_removal_finishes_the_cleanup(cluster: Cluster, lists: NodeLists) -> None:
    lists.job_has_effect = False
    cluster.remove("cp-1")
    lists.job_has_effect = True
    lists.started.clear()
    plan = cluster.remove("cp-1", dry_run=True)

    report = cluster.remove("cp-1")

    assert (report["nodes"], suggested(report["notes"])) == ([], [])
    assert lists.started == [(INGRESS, SALTENV), (PEERS, SALTENV)]
    assert plan["pending_work"] == {"update-ingress": [CP_1], "update-problem-detector": ["cp-1"]}
    assert report["unchanged"] is False


def test_dry_run_and_failed_removal_start_nothing(cluster: Cluster, lists: NodeLists) -> None:
    lists.set_peers("gone")
    cluster.machine("cp-1").failed = ["a disk is busy"]

    assert cluster.remove("cp-1", dry_run=True)["retcode"] == 0
    assert cluster.remove("cp-1")["retcode"] == 8
    assert lists.started == []


def test_sls_that_the_tree_lacks_is_not_run(cluster: Cluster, lists: NodeLists) -> None:
    cluster.master.locate_sls(PEERS).unlink()
    cluster.remove("cp-1")
    assert lists.started == [(INGRESS, SALTENV)]


def test_nothing_is_run_without_metalk8s(cluster: Cluster, lists: NodeLists) -> None:
    cluster.master.write_sls(detection.RENEWAL)
    assert (cluster.remove("w-1")["retcode"], lists.started) == (0, [])


def test_missing_objects_are_neither_planned_nor_created(
    cluster: Cluster, lists: NodeLists
) -> None:
    cluster.kube.objects[SERVICES].clear()
    cluster.kube.objects[MONITORING].clear()

    work = cluster.remove("cp-1", dry_run=True)["pending_work"]

    assert work.keys().isdisjoint({"update-ingress", "update-problem-detector"})
    assert (cluster.remove("cp-1")["retcode"], lists.started) == (0, [])


def test_virtual_ip_and_master_without_a_kubelet_are_not_stale(
    cluster: Cluster, lists: NodeLists
) -> None:
    cluster.node("cp-1")["status"] = {}
    lists.set_ingress(VIRTUAL_IP, BOOT, CP_1, CP_2)
    cluster.remove("w-1")
    assert lists.started == [(PEERS, SALTENV)]


def test_address_that_now_belongs_to_a_worker_is_stale(cluster: Cluster, lists: NodeLists) -> None:
    cluster.kube.put("/api/v1/nodes", ready_node("w-2", "node", address="192.0.2.7"))
    lists.set_ingress(BOOT, "192.0.2.7")
    cluster.remove("w-1")
    assert (INGRESS, SALTENV) in lists.started


@pytest.mark.parametrize(
    ("result", "is_dead", "cause"),
    [
        pytest.param(FAILURE, False, "it broke", id="fails"),
        pytest.param(SUCCESS, False, "succeeded", id="has no effect"),
        pytest.param(None, True, "job-1", id="is killed"),
        pytest.param(None, False, "300 s", id="hangs"),
    ],
)
def test_failed_update_is_reported_with_cause_and_command(
    cluster: Cluster, lists: NodeLists, result: Any, is_dead: bool, cause: str
) -> None:
    lists.job_has_effect = False
    lists.job_result = result
    lists.job_is_dead = is_dead

    report = cluster.remove("cp-1")

    assert report["retcode"] == 8
    assert suggested([note for note in report["notes"] if cause in note]) == [INGRESS, PEERS]


def test_failure_is_reported_even_if_the_list_was_updated(
    cluster: Cluster, lists: NodeLists
) -> None:
    lists.job_result = FAILURE
    assert suggested(cluster.remove("cp-1")["notes"]) == [INGRESS, PEERS]


def test_add_ons_are_not_deployed_during_an_upgrade(cluster: Cluster, lists: NodeLists) -> None:
    cluster.node("w-1")["metadata"]["labels"][VERSION_LABEL] = "1.0"
    assert suggested(cluster.remove("cp-1")["notes"]) == [INGRESS, PEERS]
    assert lists.started == []


def test_stopped_run_starts_no_orchestration(
    cluster: Cluster, lists: NodeLists, before_step
) -> None:
    before_step("node", cluster.request_stop)
    assert cluster.remove("cp-1")["retcode"] == 10
    assert lists.started == []


def test_unreadable_service_needs_consent_and_prevents_no_other_update(
    cluster: Cluster, lists: NodeLists
) -> None:
    def deny_services(request: str) -> None:
        if "/services/" in request:
            raise UnreachableError("forbidden")

    cluster.kube.fail = deny_services

    assert cluster.remove("cp-1", dry_run=True)["refusal_codes"] == ["cluster-needs-node"]
    report = cluster.remove("cp-1", accept_loss="cluster:ingress")

    assert report["retcode"] == 8
    assert suggested(report["notes"]) == [INGRESS]
    assert lists.started == [(PEERS, SALTENV)]


@pytest.mark.parametrize(
    ("listed", "expected"),
    [((CP_1, BOOT, CP_2), [releases.CHANGE_INGRESS_ADDRESS.name]), ((BOOT, CP_1, CP_2), [])],
)
def test_ingress_address_is_only_given_up_with_consent(
    cluster: Cluster, lists: NodeLists, listed: tuple[str, ...], expected: list[str]
) -> None:
    lists.set_ingress(*listed)

    assert suggested(cluster.remove("cp-1", dry_run=True)["refused"]) == expected
    losses = cluster.remove("cp-1", accept_loss="cluster:ingress")["accepted_losses"]
    assert suggested([loss["detail"] for loss in losses]) == expected


def test_no_warning_if_another_node_has_taken_over_the_address(
    cluster: Cluster, lists: NodeLists
) -> None:
    cluster.kube.put("/api/v1/nodes", ready_node("renamed", "master", address=CP_1))
    lists.set_ingress(CP_1, BOOT, CP_2)
    assert suggested(cluster.remove("cp-1", dry_run=True)["warnings"]) == []


@pytest.mark.parametrize(
    ("endpoints", "expected"),
    [
        ({"boot": CP_1, "cp-2": CP_1}, ["boot", "cp-2"]),
        ({"boot": CP_1 + "0", "cp-2": CP_1}, ["cp-2"]),
        pytest.param({"cp-1": CP_1}, [], id="mirror Pod of the removed node"),
    ],
)
def test_each_api_server_with_the_removed_etcd_endpoint_gets_its_own_command(
    cluster: Cluster, lists: NodeLists, endpoints: dict[str, str], expected: list[str]
) -> None:
    for name, endpoint in endpoints.items():
        flag = f"--etcd-servers=https://{BOOT}:2379,https://{endpoint}:2379"
        metadata = {
            "name": f"kube-apiserver-{name}",
            "namespace": "kube-system",
            "labels": {"component": "kube-apiserver"},
            "annotations": {"kubernetes.io/config.mirror": "hash"},
        }
        spec = {"containers": [{"command": ["kube-apiserver", flag]}]}
        cluster.kube.put_pod({"metadata": metadata, "spec": spec}, name)

    notes = cluster.remove("cp-1")["notes"]

    # MetalK8s's orchestration would also restart the proxies, on every master.
    assert suggested(notes) == []
    command = rf"(\S+) state.sls metalk8s.kubernetes.apiserver.installed saltenv={SALTENV}"
    assert re.findall(command, " ".join(notes)) == expected
    assert lists.started == [(INGRESS, SALTENV), (PEERS, SALTENV)]
