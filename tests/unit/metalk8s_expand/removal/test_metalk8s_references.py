"""Test the cleanup of MetalK8s's lists of nodes after the removal of cp-1."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import mock
import pytest

from metalk8s_expand.clients.salt import orchestrations
from metalk8s_expand.domain.declaration import settings
from metalk8s_expand.domain.node import roles
from metalk8s_expand.domain.node.manifest import VERSION_LABEL
from metalk8s_expand.domain.salt import saltenv
from metalk8s_expand.errors import StoppedError, UnreachableError
from metalk8s_expand.removal import metalk8s_references as references
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster
from tests.fakes.kube import CONFIG_MAPS, FakeKube
from tests.fakes.orchestrations import FAILURE, SUCCESS

VERSION = "134.0.0"
SALTENV = saltenv.of_version(VERSION)
INGRESS = saltenv.CONTROL_PLANE_INGRESS
PEERS = saltenv.PROBLEM_DETECTOR_PEERS
BOOTSTRAP, REMOVED, VIRTUAL_IP = "192.0.2.1", "192.0.2.2", "192.0.2.200"


def node(name: str, address: str, *node_roles: str, version: str = VERSION) -> dict[str, Any]:
    labels = {VERSION_LABEL: version, **dict.fromkeys(map(roles.label_key, node_roles), "")}
    status = {
        "addresses": [{"type": "InternalIP", "address": address}],
        "nodeInfo": {"kubeletVersion": "v1"},
    }
    return {"metadata": {"name": name, "labels": labels}, "status": status}


class Metalk8s:
    """A cluster without cp-1 whose objects still list it, and the orchestrations of its master."""

    def __init__(self) -> None:
        self.kube = FakeKube(node("boot", BOOTSTRAP, roles.BOOTSTRAP, roles.MASTER))
        self.cluster = FakeCluster({}, self.kube)
        self.tree = {saltenv.ORCHESTRATION, INGRESS, PEERS}
        vars(self.cluster)["files"] = SimpleNamespace(has=lambda sls, _: sls in self.tree)
        self.declared: dict[str, Any] = {}
        self.started: list[tuple[str, str]] = []
        self.job_result: Any = SUCCESS
        self.job_is_dead = False
        self.effects: dict[str, Callable[[], None]] = {
            INGRESS: lambda: self.set_ingress(BOOTSTRAP),
            PEERS: lambda: self.set_peers("boot"),
        }
        self.run: Any = SimpleNamespace(
            cluster=self.cluster,
            patient_clock=FakeClock(),
            progress=lambda *_: None,
            ensure_may_begin=lambda step: None,
        )
        self.set_ingress(BOOTSTRAP, REMOVED)
        self.set_peers("boot", "cp-1")

    def set_ingress(self, *addresses: str) -> None:
        collection, _, name = references.INGRESS_SERVICE.rpartition("/")
        spec = {"externalIPs": list(addresses)}
        self.kube.put(collection, {"metadata": {"name": name}, "spec": spec})

    def set_peers(self, *names: str) -> None:
        lines = ["# name address", "", *(f"{name} 192.0.2.9" for name in names)]
        self.kube.put(
            CONFIG_MAPS.format(references.PEERS_NAMESPACE),
            {"metadata": {"name": "npd-wp-peers"}, "data": {"peers": "\n".join(lines)}},
        )

    def start(self, job: str, sls: str, env: str, pillar: Any) -> None:
        self.started.append((sls, env))
        self.effects.get(sls, lambda: None)()

    def clean_up(self) -> list[str]:
        declared = settings.parse({"defaults": {"version": VERSION}, "nodes": self.declared})
        return references.clean_up(self.run, declared, "cp-1", [REMOVED])


@pytest.fixture
def metalk8s() -> Iterator[Metalk8s]:
    fake = Metalk8s()
    jobs = SimpleNamespace(
        new=lambda: "job-1",
        start=fake.start,
        result=lambda job: fake.job_result,
        is_dead=lambda job: fake.job_is_dead,
        forget_states=lambda job: None,
    )
    with mock.patch.object(orchestrations, "Orchestrations", return_value=jobs):
        yield fake


def suggested(notes: list[str]) -> list[str]:
    """Return the SLS that the notes tell the operator to run."""
    commands = [note.partition("salt-run state.orchestrate ")[2] for note in notes]
    return [command.removesuffix(f" saltenv={SALTENV}") for command in commands if command]


def test_both_lists_are_updated_once(metalk8s: Metalk8s) -> None:
    notes = metalk8s.clean_up()

    assert (len(notes), suggested(notes)) == (2, [])
    assert metalk8s.clean_up() == []
    assert metalk8s.started == [(INGRESS, SALTENV), (PEERS, SALTENV)]


def test_sls_that_the_tree_lacks_is_not_run(metalk8s: Metalk8s) -> None:
    metalk8s.tree.remove(PEERS)
    metalk8s.clean_up()
    assert metalk8s.started == [(INGRESS, SALTENV)]


def test_nothing_is_run_without_metalk8s(metalk8s: Metalk8s) -> None:
    metalk8s.tree.add(saltenv.RENEWAL)
    assert (metalk8s.clean_up(), metalk8s.started) == ([], [])


def test_missing_objects_are_not_created(metalk8s: Metalk8s) -> None:
    metalk8s.kube.objects[references.INGRESS_SERVICE.rpartition("/")[0]].clear()
    metalk8s.kube.objects[CONFIG_MAPS.format(references.PEERS_NAMESPACE)].clear()
    assert (metalk8s.clean_up(), metalk8s.started) == ([], [])


def test_virtual_ip_and_master_without_a_kubelet_are_not_stale(metalk8s: Metalk8s) -> None:
    metalk8s.kube.put("/api/v1/nodes", {**node("cp-2", "", roles.MASTER), "status": {}})
    metalk8s.declared["cp-2"] = {"profile": "control-plane", "address": "192.0.2.3"}
    metalk8s.set_ingress(VIRTUAL_IP, BOOTSTRAP, "192.0.2.3")
    metalk8s.set_peers("boot", "cp-2")
    assert (metalk8s.clean_up(), metalk8s.started) == ([], [])


def test_address_is_stale_although_declared_or_used_by_a_worker(metalk8s: Metalk8s) -> None:
    metalk8s.declared["cp-1"] = {"profile": "control-plane", "address": REMOVED}
    metalk8s.kube.put("/api/v1/nodes", node("w-1", REMOVED, roles.NODE))
    metalk8s.clean_up()
    assert (INGRESS, SALTENV) in metalk8s.started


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
    metalk8s: Metalk8s, result: Any, is_dead: bool, cause: str
) -> None:
    metalk8s.effects.clear()
    metalk8s.job_result = result
    metalk8s.job_is_dead = is_dead

    notes = metalk8s.clean_up()

    assert suggested(notes) == [INGRESS, PEERS]
    assert all(cause in note for note in notes)


def test_failure_is_reported_even_if_the_list_was_updated(metalk8s: Metalk8s) -> None:
    metalk8s.job_result = FAILURE
    assert suggested(metalk8s.clean_up()) == [INGRESS, PEERS]


def test_add_ons_are_not_deployed_during_an_upgrade(metalk8s: Metalk8s) -> None:
    metalk8s.kube.put("/api/v1/nodes", node("w-1", "192.0.2.7", roles.NODE, version="133.0.0"))
    assert (suggested(metalk8s.clean_up()), metalk8s.started) == ([INGRESS, PEERS], [])


def test_stopped_run_starts_no_orchestration(metalk8s: Metalk8s) -> None:
    metalk8s.run.ensure_may_begin = mock.Mock(side_effect=StoppedError("stopped"))
    assert (suggested(metalk8s.clean_up()), metalk8s.started) == ([INGRESS, PEERS], [])


def test_unreadable_service_does_not_prevent_the_other_update(metalk8s: Metalk8s) -> None:
    def deny_services(request: str) -> None:
        if "/services/" in request:
            raise UnreachableError("forbidden")

    metalk8s.kube.fail = deny_services

    assert suggested(metalk8s.clean_up()) == [INGRESS]
    assert metalk8s.started == [(PEERS, SALTENV)]


@pytest.mark.parametrize(
    ("listed", "expected"),
    [((REMOVED, BOOTSTRAP), [saltenv.CHANGE_INGRESS_ADDRESS]), ((BOOTSTRAP, REMOVED), [])],
)
def test_ingress_address_is_reported_before_and_after(
    metalk8s: Metalk8s, listed: tuple[str, ...], expected: list[str]
) -> None:
    metalk8s.set_ingress(*listed)

    warnings = references.warn_about_ingress_address(metalk8s.cluster, "cp-1", [REMOVED])

    assert suggested(warnings) == expected
    assert suggested(metalk8s.clean_up()) == expected


@pytest.mark.parametrize(
    ("pod_node", "endpoint", "expected"),
    [
        ("boot", REMOVED, [saltenv.API_SERVERS]),
        ("boot", REMOVED + "0", []),
        pytest.param("cp-1", REMOVED, [], id="mirror Pod of the removed node"),
    ],
)
def test_api_server_with_the_removed_etcd_endpoint_is_reported(
    metalk8s: Metalk8s, pod_node: str, endpoint: str, expected: list[str]
) -> None:
    flag = f"--etcd-servers=https://{BOOTSTRAP}:2379,https://{endpoint}:2379"
    metadata = {"name": "a", "namespace": "kube-system", "labels": {"component": "kube-apiserver"}}
    pod = {"metadata": metadata, "spec": {"containers": [{"command": ["kube-apiserver", flag]}]}}
    metalk8s.kube.put_pod(pod, pod_node)

    assert suggested(metalk8s.clean_up()) == expected
    assert saltenv.API_SERVERS not in dict(metalk8s.started)
