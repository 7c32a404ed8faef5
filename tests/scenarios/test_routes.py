"""The routes between Pods: dead and blocked BGP peers, and the reasons of network Pods."""

import json

import mock
import pytest

from metalk8s_expand.operations.pod_test.routes import READ_FUNCTION
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN
from metalk8s_expand.platform.kubernetes.objects import format_micro_time
from tests.results import read_deployment
from tests.simulation import situations
from tests.simulation.cluster import METALK8S, SPARE_ADDRESS, STANDALONE
from tests.simulation.controllers import DAEMON_SETS, SYSTEM_PODS
from tests.simulation.machines import MINION
from tests.simulation.routing import CALICO_ADDRESS, STARTUP_WAIT_S, TUNNEL_ADDRESS

EVENTS_PATH = "/api/v1/namespaces/kube-system/events"
pytestmark = pytest.mark.heavy

REASON = "BIRD is not ready: BGP not established"
BGP_CONFIGURATIONS = "/apis/crd.projectcalico.org/v1/bgpconfigurations"


@pytest.fixture
def operator(tmp_path, request):
    return situations.create_operator(tmp_path, getattr(request, "param", METALK8S))


@pytest.fixture(params=[False, True], ids=["unmonitored", "monitored"])
def _any_monitor(request, cluster):
    if request.param:
        cluster.monitor_pod_network()


def select(details, code):
    return [each for each in details if each["code"] == code]


def time_verification(report, name):
    steps = read_deployment(report, name)["steps"]
    return next(step["elapsed"] for step in steps if step["name"] == "verify")


def put_event(cluster, kind, name, reason):
    event = {
        "metadata": {"name": name},
        "involvedObject": {"kind": kind, "name": name},
        "type": "Warning",
        "reason": reason,
        "message": f"\x1b[2J{'log ' * 1000}\n{REASON}",
        "lastTimestamp": format_micro_time(cluster.clock.now()),
    }
    cluster.kube.put(EVENTS_PATH, event)


def cut_off(cluster, name):
    """Block all BGP sessions of a node, which leaves its calico-node unready."""
    cluster.routing.blocked.append({name})
    start_unready_calico(cluster, name)


def start_unready_calico(cluster, name):
    labels = {"k8s-app": "calico-node"}
    pod = {
        "metadata": {"name": f"calico-{name}", "namespace": "kube-system", "labels": labels},
        "status": {"conditions": [{"type": "Ready", "status": "False"}]},
    }
    cluster.when(
        lambda: "status" in cluster.kube.nodes_by_name.get(name, ()),
        lambda: cluster.kube.put_pod(pod, name),
    )
    put_event(cluster, "Pod", f"calico-{name}", "Unhealthy")


@pytest.mark.usefixtures("_any_monitor")
@pytest.mark.parametrize("probe", [None, False])
def test_node_waits_cordoned_for_a_dead_peer(cluster, probe, capsys):
    cluster.opts.update({"__cli": "salt-run", "output": "json"})
    cluster.power_off("w-1")
    cluster.declare("w-2")
    [warning] = select(cluster.plan("w-2")["warning_details"], "dead-bgp-peers")
    assert all(word in warning["message"] for word in ("w-1", "240", "remove_node"))

    report = cluster.expand("w-2", probe=probe)

    assert (report["retcode"], cluster.workloads.pop_incidents()) == (0, [])
    assert STARTUP_WAIT_S - 30 < time_verification(report, "w-2") < STARTUP_WAIT_S + 30
    assert any("verify" in line and "w-1" in line for line in capsys.readouterr().err.splitlines())


@pytest.mark.usefixtures("_any_monitor")
def test_wait_ends_when_the_dead_node_is_deleted(cluster):
    cluster.power_off("w-1")
    cluster.declare("w-2")
    cluster.after(120, lambda: cluster.delete_node("w-1"))

    report = cluster.expand("w-2")

    assert (report["retcode"], report["untested"]) == (0, [])
    assert time_verification(report, "w-2") < 120


@pytest.mark.usefixtures("_any_monitor")
@pytest.mark.parametrize("is_another_dead", [False, True])
def test_replacement_waits_only_for_other_dead_nodes(cluster, is_another_dead):
    for name in ["cp-1", "w-1"] if is_another_dead else ["cp-1"]:
        cluster.power_off(name)
    cluster.declare_like("cp-1", "cp-1", address=SPARE_ADDRESS)

    plan = cluster.replace("cp-1", force=True, dry_run=True)

    assert ("dead-bgp-peers" in json.dumps(plan)) == is_another_dead
    assert cluster.replace("cp-1", force=True)["ok"]


def run_calico(cluster, tag):
    """Add calico-node's DaemonSet. It selects no node, so that none lacks its Pod."""
    container = {"name": "calico-node", "image": f"192.0.2.1:8080/metalk8s/calico-node{tag}"}
    spec = {"containers": [container], "nodeSelector": {"no": "node"}}
    daemon_set = {"metadata": {"name": "calico-node"}, "spec": {"template": {"spec": spec}}}
    cluster.kube.put(DAEMON_SETS, daemon_set)


def test_dead_peer_is_announced_only_if_bird_may_program_the_routes(cluster):
    def is_announced(tag):
        run_calico(cluster, tag)
        return bool(select(cluster.plan("w-2")["warning_details"], "dead-bgp-peers"))

    def forbid(request):
        if BGP_CONFIGURATIONS in request:
            raise UnreachableError("403", cause=FORBIDDEN)

    cluster.power_off("w-1")
    cluster.declare("w-2")

    assert not any(map(is_announced, [":v3.33.0", ":v4.0.1@sha256:0"]))
    assert all(map(is_announced, [":v3.32.0", ":v3.9.0", ":latest", "@sha256:0"]))
    for setting, is_bird in [("Enabled", True), ("EnabledNoEncapOnly", False)]:
        spec = {"programClusterRoutes": setting}
        cluster.kube.put(BGP_CONFIGURATIONS, {"metadata": {"name": "default"}, "spec": spec})
        assert is_announced(":v3.33.0") == is_bird
    with mock.patch.object(cluster.kube, "fail", forbid):
        assert is_announced(":v3.33.0")
    for node in cluster.kube.nodes_by_name.values():
        del node["metadata"]["annotations"][TUNNEL_ADDRESS]
    assert is_announced(":v3.33.0")


def test_missing_route_of_felix_is_not_blamed_on_bgp(cluster):
    run_calico(cluster, ":v3.33.0")
    cluster.routing.felix_programs_routes = True
    cluster.power_off("w-1")
    cluster.declare("w-2", "w-3")
    cluster.minions.answers["w-3", READ_FUNCTION] = "[]"

    report = cluster.expand("w-2,w-3")

    assert read_deployment(report, "w-2")["error"] is None
    error = read_deployment(report, "w-3")["error"]
    assert select(error["problem_details"], "pod-route-missing")
    assert time_verification(report, "w-3") < STARTUP_WAIT_S / 2
    assert "179" not in error["hint"]


def test_dead_peer_may_delay_the_readiness_of_calico(cluster):
    def become_ready():
        pod = cluster.kube.objects[SYSTEM_PODS]["calico-w-2"]
        pod["status"]["conditions"][0]["status"] = "True"

    cluster.monitor_pod_network()
    cluster.power_off("w-1")
    cluster.declare("w-2")
    start_unready_calico(cluster, "w-2")
    cluster.when(lambda: cluster.routing.waiting, lambda: cluster.after(160, become_ready))

    assert cluster.expand("w-2")["ok"]


def test_nodes_without_routes_never_outnumber_the_working_ones(cluster):
    cluster.monitor_pod_network()
    cluster.power_off("w-1")
    names = [f"w-{number}" for number in range(2, 9)]
    cluster.declare(*names)
    shares = []
    cluster.on_tick = lambda: shares.append(
        len(cluster.routing.waiting) / len(cluster.controllers.kubelets)
    )

    assert cluster.expand(",".join(names))["ok"]
    assert 0 < max(shares) < 0.5


@pytest.mark.usefixtures("_any_monitor")
@pytest.mark.parametrize(("is_peer_dead", "limit_s"), [(False, 130), (True, 380)])
def test_node_without_routes_fails_and_stays_cordoned(cluster, is_peer_dead, limit_s):
    if is_peer_dead:
        cluster.power_off("w-1")
    cluster.declare("w-2", pod_network="True")
    cluster.routing.blocked.append({"w-2"})

    report = cluster.expand("w-2")

    details = read_deployment(report, "w-2")["error"]["problem_details"]
    [problem] = select(details, "pod-route-missing")
    assert ("w-1" in problem["message"]) != is_peer_dead
    assert time_verification(report, "w-2") < limit_s
    assert cluster.node("w-2")["spec"]["unschedulable"]
    cluster.repair()
    assert cluster.expand("w-2")["ok"]


@pytest.mark.parametrize("operator", [METALK8S, STANDALONE], indirect=True)
def test_health_names_both_ends_of_a_blocked_pair(operator, cluster):
    cluster.routing.blocked.append({"cp-1", "w-1"})

    problems = cluster.call("health", probe=True)["error"]["problem_details"]

    assert [each["node"] for each in problems] == ["cp-1", "w-1"]
    assert all(name in each["message"] for each in problems for name in ("cp-1", "w-1"))


@pytest.mark.parametrize("operator", [STANDALONE], indirect=True)
def test_nodes_that_join_together_need_routes_to_each_other(operator, cluster):
    cluster.declare("w-2", "w-3")
    cluster.routing.blocked.append({"w-2", "w-3"})

    report = cluster.expand()

    assert [node["error"]["code"] for node in report["nodes"] if node["error"]] == ["probe-failed"]


@pytest.mark.parametrize("operator", [STANDALONE], indirect=True)
def test_peer_that_recovers_during_the_run_needs_a_route(operator, cluster):
    cluster.power_off("w-1")
    cluster.declare("w-2", "w-3")
    cluster.routing.blocked.append({"w-1", "w-3"})
    cluster.when(lambda: cluster.deployments_of("w-3"), lambda: cluster.power_on("w-1"))

    report = cluster.expand("w-2,w-3", max_parallel=1)

    assert read_deployment(report, "w-2")["error"] is None
    assert read_deployment(report, "w-3")["error"]["code"] == "probe-failed"


@pytest.mark.usefixtures("_any_monitor")
def test_peer_that_nobody_reaches_does_not_fail_a_new_node(cluster):
    cluster.routing.blocked.append({"w-1"})
    cluster.declare("w-2")

    report = cluster.expand("w-2", probe=True)

    assert report["ok"]
    problems = cluster.call("health", "w-2", probe=True)["error"]["problem_details"]
    for [gap] in (report["untested_details"], problems):
        assert (gap["code"], gap["node"]) == ("pod-peer-unreachable", "w-1")


@pytest.mark.usefixtures("_any_monitor")
def test_blocked_node_quotes_its_probe_and_fails_no_other(cluster):
    cluster.declare("w-2", pod_network="True")
    cluster.declare("w-3", install_s=30)
    cut_off(cluster, "w-2")

    report = cluster.expand()

    assert read_deployment(report, "w-3")["error"] is None
    for error in (read_deployment(report, "w-2")["error"], cluster.call("health")["error"]):
        [problem] = [each for each in error["problems"] if "calico-w-2" in each]
        assert REASON in problem
        assert problem.isprintable()
        assert len(problem) < 1000


def test_node_that_failed_earlier_is_a_peer_like_any_other(cluster):
    cluster.declare("w-2", "w-3")
    cluster.routing.blocked.append({"w-2"})
    assert not cluster.expand("w-2")["ok"]

    report = cluster.expand("w-3")

    assert report["ok"]
    assert [gap["node"] for gap in report["untested_details"]] == ["w-2"]


def test_network_behind_a_router_causes_no_wait(cluster):
    cluster.declare("w-2")
    for name in cluster.addresses:
        cluster.minions.answers[name, READ_FUNCTION] = "[]"

    report = cluster.expand()

    assert select(report["untested_details"], "pod-routes-unchecked")
    assert time_verification(report, "w-2") < 30


def test_unrecognized_peer_is_not_called_unreachable(cluster):
    cluster.node("w-1")["metadata"]["annotations"]["projectcalico.org/IPv4VXLANTunnelAddr"] = "x"

    result = cluster.call("health", probe=True)

    assert result["healthy"]
    assert select(result["untested_details"], "pod-routes-unchecked")


def test_health_reports_the_network_pod_of_a_master_once(cluster):
    cut_off(cluster, "boot")

    [problem] = cluster.call("health")["error"]["problems"]

    assert REASON in problem


def put_daemon_set(cluster, name, pod_labels):
    daemon_set = cluster.kube.objects[DAEMON_SETS]["kube-proxy"]
    template = {**daemon_set["spec"]["template"], "metadata": {"labels": pod_labels}}
    changes = {"metadata": {"name": name}, "spec": {"template": template}}
    cluster.kube.put(DAEMON_SETS, {**daemon_set, **changes})


def test_health_quotes_why_a_network_pod_is_missing(cluster):
    put_daemon_set(cluster, "calico-node", {"k8s-app": "calico-node"})
    put_event(cluster, "DaemonSet", "calico-node", "FailedCreate")

    [problem] = cluster.call("health", "w-1")["error"]["problems"]

    assert REASON in problem


@pytest.mark.parametrize("operator", [STANDALONE], indirect=True)
def test_flannel_pod_with_the_labels_of_the_first_release_is_not_missing(cluster):
    labels = {"app": "flannel"}
    put_daemon_set(cluster, "flannel", labels)
    owner = {"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "flannel"}
    pod = {
        "metadata": {"name": "flannel-w-1", "labels": labels, "ownerReferences": [owner]},
        "spec": {"nodeName": "w-1"},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
    }
    cluster.kube.put(SYSTEM_PODS, pod)

    assert cluster.call("health", "w-1")["healthy"]


@pytest.mark.parametrize("output", [None, "[]", "", "[1]", "'cmd.run_stdout' is not available."])
def test_unrecognized_network_is_unchecked(cluster, output):
    for name, node in cluster.kube.nodes_by_name.items():
        if output is None:
            del node["metadata"]["annotations"][CALICO_ADDRESS]
        else:
            cluster.minions.answers[name, READ_FUNCTION] = output

    result = cluster.call("health", probe=True)

    assert result["healthy"]
    assert [each["code"] for each in result["untested_details"]] == ["pod-routes-unchecked"]


@pytest.mark.parametrize(
    ("address", "is_routed"), [("10.233.1.7", True), ("10.233.99.7", False), ("x", False)]
)
def test_route_has_to_cover_the_pods_of_the_peer(cluster, address, is_routed):
    annotations = cluster.node("boot")["metadata"]["annotations"]
    annotations[TUNNEL_ADDRESS] = address

    assert cluster.call("health", "w-1", probe=True)["healthy"] == is_routed


def test_node_with_a_silent_minion_does_not_pass(cluster):
    cluster.stop("w-1", MINION)

    problems = cluster.call("health", probe=True)["error"]["problem_details"]

    assert [each["node"] for each in select(problems, "probe-inconclusive")] == ["w-1"]


def test_long_routing_table_costs_one_job(cluster):
    for number in range(2, 42):
        cluster.install(f"w-{number}", "node")
    cluster.minions.asked.clear()

    result = cluster.call("health", "w-1", probe=True)

    assert result["healthy"]
    assert not select(result["untested_details"], "pod-routes-unchecked")
    assert [job[0] for job in cluster.minions.asked if job[1] == READ_FUNCTION] == [["w-1"]]


@pytest.mark.parametrize("ready", ["True", "Unknown"])
def test_health_lists_a_stopped_kubelet_before_its_pods(cluster, ready):
    start_unready_calico(cluster, "w-1")
    cluster.stop_kubelet("w-1", ready)

    first, *others = cluster.call("health")["error"]["problem_details"]

    assert first["code"] in ("node-not-ready", "kubelet-lease-stale")
    assert any("calico-w-1" in each["message"] for each in others)
