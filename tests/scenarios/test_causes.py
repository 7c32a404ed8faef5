"""Reports and advice name the cause of a failure."""

import re

import pytest

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.runs.journal.reader import read_journal
from tests.fakes.pods import pod
from tests.simulation import faults, situations
from tests.simulation.cluster import METALK8S, STANDALONE

pytestmark = pytest.mark.heavy
on_both = pytest.mark.parametrize("operator", [METALK8S, STANDALONE], indirect=True)


@pytest.fixture
def operator(tmp_path, request):
    return situations.create_operator(tmp_path, getattr(request, "param", METALK8S))


def test_budget_is_explained_by_the_pending_replica_of_its_own_workload(cluster):
    cluster.workloads.protect("w-1")
    for name, owner in (("other", "StatefulSet"), ("web-2", "ReplicaSet")):
        condition = {"type": "PodScheduled", "status": "False", "message": f"no room for {name}"}
        cluster.kube.put_pod(pod(name, owner, phase="Pending", conditions=[condition]), "")

    for arguments in ({"dry_run": True}, {"drain_timeout_s": 20}):
        [blocked] = cluster.remove("w-1", **arguments)["blocked_pods"]
        assert blocked["detail"].endswith("no room for web-2")


@pytest.mark.parametrize("kind", faults.TRANSIENT)
def test_report_of_a_failed_cordon_follows_the_node(operator, kind):
    def fail_cordon(positions):
        requests = [position.request for position in positions]
        return faults.Fault(kind, requests.index("PATCH /api/v1/nodes/w-1"))

    report = operator.run("remove_node w-1", fail_cordon).report

    codes = [note["code"] for note in report["note_details"]]
    assert ("node-partly-removed" in codes) == (kind == faults.LOST_REPLY)


@on_both
def test_rollback_confirms_a_member_removal_that_times_out(operator, cluster):
    cluster.declare("cp-3", etcd_starts=False)

    def lose_reply(positions):
        index = next(i for i, each in enumerate(positions) if "remove" in each.request)
        return faults.Fault(faults.LOST_REPLY, index)

    [node] = operator.run("expand", lose_reply).report["nodes"]

    assert any("was removed" in line for line in node["undone"]), node["undone"]


@pytest.mark.parametrize(
    ("port", "codes"),
    [
        ({"hostPort": 2379}, ["ports-host-port"]),
        ({"hostPort": 6443, "hostIP": "0.0.0.0"}, ["ports-host-port"]),
        ({"hostPort": 6443, "hostIP": "198.51.100.1"}, []),
        ({"hostPort": 6443, "protocol": "UDP"}, []),
        ({"containerPort": 6443}, []),
    ],
)
def test_host_port_blocks_the_role_that_needs_it(cluster, port, codes):
    cluster.kube.pods_by_name["web-w-1"]["spec"]["containers"] = [{"ports": [port]}]
    cluster.declare_like("w-1", "w-1", profile="control-plane-worker")

    plan = cluster.expand("w-1", redeploy=True, dry_run=True)

    assert [finding["code"] for finding in plan["preflight"]["findings"]] == codes


def test_failed_line_is_shortened_between_words(cluster):
    cluster.declare("w-2", fails_in_highstate="unabridged " * 100 + "because of this")

    cluster.expand()

    [line] = [each.text for each in read_journal(cluster.kube).lines if "FAILED" in each.text]
    assert re.search(r"unabridged \[\d+ characters left out\] unabridged .* because of this", line)


def test_denied_test_pod_is_reported_with_advice(cluster):
    def deny(request):
        if request == "POST /api/v1/namespaces/metalk8s-expand-probe/pods":
            raise UnreachableError("denied", hint="exempt it from the policy", retry=False)

    cluster.kube.fail = deny
    cluster.declare("w-2")

    [untested] = cluster.expand()["untested_details"]

    assert "exempt it from the policy" in untested["message"]
    assert untested["commands"] == ["salt-run metalk8s_expand.health w-2 probe=True"]


@pytest.mark.parametrize("function", ["expand", "prepare"])
def test_dry_run_prints_a_preflight_error_once(cluster, function):
    cluster.declare("w-2")
    cluster.machine("w-2").lacks_systemd = True
    cluster.opts["__cli"] = "salt-run"

    text = str(cluster.call(function, dry_run=True))

    assert text.count("another init system") == 1
