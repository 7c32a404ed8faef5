"""A real API server records when it has stored each renewal of a Lease, by its own clock."""

import time

import pytest

from metalk8s_expand.cluster.nodes import heartbeats
from metalk8s_expand.cluster.nodes.heartbeats import LEASES_PATH
from metalk8s_expand.platform.kubernetes.client import Kube
from tests.fakes.clock import FakeClock
from tests.timing import eventually

PATH = f"{LEASES_PATH}/w-1"


@pytest.fixture
def kube(server):
    client = Kube.from_kubeconfig(str(server.admin))
    eventually("the Leases have a namespace", lambda: client.namespace("kube-node-lease"))
    return client


def read_stored_at(kube):
    return heartbeats.read_heartbeats(kube)["w-1"].stored_at


def test_only_a_renewal_advances_the_time_whatever_the_clock_of_the_node_says(kube):
    # Such a long duration keeps the Lease recent on a busy machine.
    spec = {"leaseDurationSeconds": 4000, "renewTime": "2100-01-01T00:00:00.000000Z"}
    lease = kube.create(LEASES_PATH, {"metadata": {"name": "w-1"}, "spec": spec})
    for year in (2000, 1999):
        before = read_stored_at(kube)
        time.sleep(1.1)
        # A kubelet sends back the whole object, including its managedFields.
        lease["spec"]["renewTime"] = f"{year}-01-01T00:00:00.000000Z"
        lease = kube.request("PUT", PATH, lease)
        assert before < read_stored_at(kube) <= kube.read_server_time() <= time.time()
    assert heartbeats.find_unresponsive_kubelets(kube, ["w-1"], FakeClock()) == {}

    before = read_stored_at(kube)
    time.sleep(1.1)
    label = {"metadata": {"labels": {"a": "b"}}}
    kube.request("PATCH", PATH, label, {"fieldManager": "other"}, "application/merge-patch+json")
    assert read_stored_at(kube) == before
