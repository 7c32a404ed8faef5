"""A wait that stalls has its cause in its first progress line, and in its error."""

import pytest

from metalk8s_expand.deployments.metalk8s import registry
from tests.fakes.pod_network import SANDBOX_ERROR
from tests.fakes.pods import pod
from tests.results import read_deployment
from tests.simulation import situations
from tests.simulation.cluster import METALK8S
from tests.simulation.controllers import SYSTEM_PODS

pytestmark = pytest.mark.heavy

CRASHING = {
    "state": {"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 5m0s"}},
    "lastState": {"terminated": {"exitCode": 137, "reason": "OOMKilled", "message": "a secret"}},
}
CRASH = "137 (OOMKilled)"


@pytest.fixture
def operator(tmp_path):
    operator = situations.create_operator(tmp_path, METALK8S)
    operator.cluster.opts.update({"__cli": "salt-run", "output": "json"})
    return operator


@pytest.fixture
def first_wait(capsys):
    """Return a function that returns the first line about a long wait."""

    def read():
        return next(line for line in capsys.readouterr().err.splitlines() if "so far)" in line)

    return read


def build_status(container):
    return {
        "phase": "Running",
        "conditions": [{"type": "Ready", "status": "False", "reason": "ContainersNotReady"}],
        "containerStatuses": [{"name": "sidecar", "ready": True}, {"name": "main", **container}],
    }


def keep_unready(cluster, name, container, condition=lambda: True):
    def update(request):
        if name in cluster.kube.objects[SYSTEM_PODS] and condition():
            cluster.kube.objects[SYSTEM_PODS][name]["status"] = build_status(container)

    cluster.kube.fail = update


def put_under_pressure(cluster, name, kind):
    def add_condition():
        condition = {"type": kind, "status": "True", "message": "says the kubelet"}
        cluster.node(name)["status"]["conditions"].append(condition)

    cluster.when(lambda: "status" in cluster.kube.nodes_by_name.get(name, ()), add_condition)


@pytest.mark.parametrize(
    ("kind", "advice", "starves_pods"),
    [("DiskPressure", "df ", True), ("PIDPressure", "pid_max", False)],
)
def test_pressure_comes_first_with_its_own_advice(cluster, first_wait, kind, advice, starves_pods):
    cluster.declare("w-2", pod_network=None)
    put_under_pressure(cluster, "w-2", kind)
    if starves_pods:
        cluster.monitor_pod_network()
        keep_unready(cluster, "apiserver-proxy-w-2", CRASHING)

    for _ in range(2):
        error = read_deployment(cluster.expand("w-2"), "w-2")["error"]

        problem = error["problem_details"][0]
        assert (error["code"], problem["code"]) == ("node-unhealthy", "node-rejects-pods")
        for text in (problem["message"], first_wait()):
            assert all(word in text for word in (kind, "says the kubelet", advice))
        assert not any(word in error["hint"] for word in ("network", "redeploy"))


@pytest.mark.parametrize(
    ("container", "cause"),
    [
        (CRASHING, CRASH),
        ({"state": CRASHING["lastState"]}, CRASH),
        ({"state": {"waiting": {"reason": "ErrImagePull", "message": "\x1b" * 999}}}, "ErrImage"),
        ({"state": {"terminated": {"reason": "StartError", "message": "no file"}}}, "no file"),
        ({"state": {"waiting": {"reason": "ContainerCreating"}}}, "ContainerCreating"),
        ({"state": {"running": {}}}, "is running"),
        ({}, "ContainersNotReady"),
    ],
)
def test_static_pod_is_explained_by_its_container(cluster, first_wait, container, cause):
    cluster.declare("cp-3")
    keep_unready(cluster, "kube-scheduler-cp-3", container)

    [problem] = read_deployment(cluster.expand(), "cp-3")["error"]["problems"]

    assert cause in problem
    assert cause in first_wait()
    assert not any(text in problem for text in ("\x1b", "a secret", "sidecar"))


def test_controller_manager_that_does_not_return_is_explained(cluster, capsys):
    cluster.declare("w-2")
    cluster.controllers.creates_daemon_set_pods = False
    name = "kube-controller-manager-boot"
    keep_unready(cluster, name, CRASHING, lambda: cluster.nodes_with("controller manager stopped"))

    error = read_deployment(cluster.expand(), "w-2")["error"]

    assert error["code"] == "controller-manager-restart-failed"
    assert CRASH in error["problems"][0]
    assert any(" w-2 " in line and CRASH in line for line in capsys.readouterr().err.splitlines())


def test_unready_salt_master_is_explained(cluster, first_wait):
    cluster.declare("w-2")
    cluster.master.set_ready(False)
    metadata = {"name": "master", "namespace": "kube-system", "labels": {"app": "salt-master"}}
    cluster.kube.put_pod({"metadata": metadata, "status": build_status(CRASHING)}, "boot")

    error = read_deployment(cluster.expand(), "w-2")["error"]

    assert error["code"] == "service-not-ready"
    assert CRASH in error["problems"][0]
    assert CRASH in first_wait()


def test_pod_test_quotes_the_kubelet_while_it_waits(cluster, first_wait):
    cluster.declare("w-2")
    cluster.kube.pod_network.faults["w-2"] = "sandbox"

    cluster.expand()

    assert SANDBOX_ERROR in first_wait()


def test_pod_test_names_a_missing_route_while_it_waits(cluster, first_wait):
    cluster.routing.blocked.append({"w-1", "w-2"})
    cluster.declare("w-2")
    cluster.when(lambda: "w-2" in cluster.routing.waiting, cluster.routing.waiting.clear)

    cluster.expand()

    assert "w-1" in first_wait()


def test_finalizer_is_named_while_the_node_remains(cluster, first_wait):
    cluster.node("w-1")["metadata"]["finalizers"] = ["example.com/hold"]

    assert not cluster.remove("w-1")["ok"]
    assert "example.com/hold" in first_wait()


@pytest.mark.parametrize("has_agent", [False, True])
def test_registry_wait_looks_at_the_agent(cluster, first_wait, has_agent):
    cluster.node("w-1")["metadata"]["labels"][registry.ROLE_LABEL] = ""
    cluster.kube.put(registry.ARCHIVES, {"metadata": {"name": "a"}, "spec": {"nodeName": "w-1"}})
    if has_agent:
        metadata = {"labels": {"app.kubernetes.io/name": registry.AGENT_APP_NAME}}
        agent = pod("agent", "StatefulSet", metadata=metadata, **build_status(CRASHING))
        cluster.kube.put_pod(agent, "w-1")

    [node] = cluster.remove("w-1", drain_timeout_s=30, accept_loss="cluster:registry")["nodes"]

    cause = CRASH if has_agent else registry.NO_AGENT
    assert node["error"]["code"] == "registry-archives-not-released"
    assert cause in node["error"]["problems"][0]
    assert cause in first_wait()


def test_recovery_from_a_proxy_restart_names_the_pod(cluster, capsys):
    restarted = []
    cluster.minions.can_reload_proxy = lambda name: False
    cluster.minions.on_proxy_restart = restarted.append
    keep_unready(cluster, "kube-scheduler-cp-2", CRASHING, lambda: "cp-2" in restarted)

    report = cluster.remove("cp-1")

    assert any(CRASH in note for note in report["notes"])
    lines = capsys.readouterr().err.splitlines()
    assert CRASH in next(line for line in lines if "proxies" in line and "so far)" in line)


def test_wait_after_the_canary_names_the_condition(cluster, capsys):
    cluster.monitor_pod_network()
    cluster.declare("w-2", "w-3", "w-4", "w-5", "w-6")
    cluster.when(
        lambda: cluster.deployments, lambda: cluster.controllers.report_pod_network("w-1", "True")
    )

    cluster.expand()

    lines = capsys.readouterr().err.splitlines()
    assert "=True" in next(line for line in lines if "canary: waiting" in line)
