"""Every change that evicts Pods is announced, with their names."""

import pytest

from metalk8s_expand.runs.journal.reader import read_journal
from tests.fakes.pods import pod

TAINT = {"key": "example.com/agent", "effect": "NoExecute"}


@pytest.fixture
def cluster(metalk8s):
    metalk8s.controllers.creates_daemon_set_pods = False
    metalk8s.install("w-1", "node")
    metalk8s.declare("w-1")
    metalk8s.pillar["profiles"] = {
        "gated": {"roles": ["node"], "taints": [TAINT]},
        "tainted-master": {"roles": ["node", "master", "etcd"], "taints": ["master"]},
    }
    return metalk8s


def start_pod(cluster, name, owner="ReplicaSet", **spec):
    cluster.kube.put_pod({**pod(name, owner), "spec": spec}, "w-1")


def read_evictions(result):
    result = result.get("report") or result.get("expansion") or result
    messages = result.get("warning_details") or result.get("note_details", ())
    return {each["node"]: each["message"] for each in messages if each["code"] == "evicts-pods"}


@pytest.mark.parametrize(
    "command",
    [
        "plan",
        "expand",
        "add_node w-1",
        "register w-1",
        "register w-1 dry_run=True",
        "request w-1 && work",
        "replace_node w-1",
        "replace_node w-1 dry_run=True",
    ],
)
def test_taint_warns_about_the_pods_that_do_not_tolerate_it_forever(cluster, command):
    start_pod(cluster, "web")
    start_pod(cluster, "agent", "DaemonSet")
    start_pod(cluster, "patient", tolerations=[{**TAINT, "tolerationSeconds": 60}])
    start_pod(cluster, "tolerant", tolerations=[TAINT])
    cluster.declare_like("w-1", "w-1", profile="gated")

    message = read_evictions(cluster.run(command))["w-1"]

    assert message.endswith("ns/agent, ns/patient, ns/web")


def test_progress_has_a_short_warning_only_when_the_taint_is_set(cluster):
    for number in range(100):
        start_pod(cluster, f"web-{number}")
    cluster.declare_like("w-1", "w-1", profile="gated")

    message = read_evictions(cluster.expand())["w-1"]

    assert len(message) < 300
    assert any(message in line.text for line in read_journal(cluster.kube).lines)
    assert read_evictions(cluster.plan()) == {}


@pytest.mark.parametrize("labels", [{}, {"disk": "hdd"}])
def test_label_change_names_the_pods_that_need_it(cluster, labels):
    cluster.declare_like("w-1", "w-1", labels={"disk": "ssd"})
    cluster.expand()
    start_pod(cluster, "web", nodeSelector={"disk": "ssd"})
    start_pod(cluster, "agent", "DaemonSet", nodeSelector={"disk": "ssd"})
    term = {"matchExpressions": [{"key": "disk", "operator": "In", "values": ["ssd"]}]}
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}
    start_pod(cluster, "db", affinity={"nodeAffinity": required})
    start_pod(cluster, "anywhere")
    cluster.declare_like("w-1", "w-1", labels=labels)

    plan = cluster.plan()

    assert read_evictions(plan)["w-1"].endswith(": ns/agent, ns/db, ns/web")
    assert "pods-unschedulable" in [each["code"] for each in plan["warning_details"]]


def test_added_roles_and_their_taints_evict_nothing(cluster):
    start_pod(cluster, "web")
    cluster.declare_like("w-1", "w-1", profile="tainted-master")

    plan = cluster.plan("w-1", redeploy=True)

    assert (plan["retcode"], read_evictions(plan)) == (0, {})
