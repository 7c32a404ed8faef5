"""``health`` reports every problem, and neither counts nor passes what it has not checked."""

import json
import logging
import shlex
from functools import reduce

import mock
import pytest
import yaml

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.client import NODES_PATH
from tests.fakes.minions import certificate
from tests.simulation import library
from tests.simulation.cluster import METALK8S, PREFIX, STANDALONE
from tests.simulation.examples import (
    NODES,
    configure_bootstrap,
    create_cluster,
    fail_requests,
    get_error,
    list_codes,
    list_problems,
    run,
    show,
)
from tests.simulation.machines import API_SERVER, KUBELET, MINION

CERTIFICATES = "metalk8s_expand_host.certificates"
DAY = 86_400
CA = {"path": "/etc/kubernetes/pki/ca.crt", "not_after": "2036", "seconds_left": 3650 * DAY}
KUBECONFIG = "/etc/kubernetes/kubelet.conf"


@pytest.fixture
def cluster(tmp_path):
    return create_cluster(tmp_path)


def check(cluster, arguments=""):
    return run(cluster, f"health {arguments}")


def test_healthy_cluster_has_no_warning(cluster):
    result, text = check(cluster), show(cluster, "health")

    assert (result["healthy"], result["warnings"], "retcode" in result) == (True, [], False)
    assert (result["nodes"], result["checked"]) == (3, 3)
    assert text.index("Not tested") < text.index("Healthy")


def test_only_a_late_kubelet_is_waited_for(cluster):
    check(cluster)
    # Between two renewals, only its port tells it from a live kubelet.
    cluster.stop("w-1", KUBELET)
    assert list_problems(check(cluster)) == [("kubelet-unreachable", "w-1")]
    assert cluster.clock.time - cluster.called_at < 1

    cluster.wait(16)
    assert ("kubelet-lease-stale", "w-1") in list_problems(check(cluster))


def test_all_problems_are_reported_together(cluster, caplog):
    cluster.cordon("w-2")
    cluster.declare("w-3", "w-4")
    cluster.kube.coredns["status"] = {}
    logging.disable(logging.NOTSET)

    result, text = check(cluster), show(cluster, "health")

    assert (result["healthy"], get_error(result)) == (False, (8, "cluster-unhealthy"))
    assert set(list_problems(result)) == {
        ("coredns-unavailable", None),
        ("node-cordoned", "w-2"),
        ("node-not-registered", "w-3"),
        ("node-not-registered", "w-4"),
    }
    assert f"{PREFIX}expand" in result["error"]["hint"]
    assert "w-3, w-4 (2 nodes)" in text
    assert "health: the cluster is unhealthy" in caplog.text


def test_text_starts_with_the_error_and_details_need_verbose(cluster):
    cluster.cordon("w-2")

    brief = show(cluster, "health")

    assert brief.startswith("Error: ")
    for detail in ("kubelet-client", "4 of 4 ready", "succeeded"):
        assert (detail in brief, detail in show(cluster, "health verbose=True")) == (False, True)


def test_problem_has_its_code_and_node_beside_its_text(cluster):
    cluster.stop_kubelet("w-1")
    cluster.stop_kubelet("w-2")

    error = check(cluster)["error"]
    node = cluster.call("status")["nodes"]["w-2"]

    for holder, name in ((error, "w-1"), (node, "w-2")):
        details = holder["problem_details"][0]
        assert (details["code"], details["node"]) == ("node-not-ready", name)
        assert holder["problems"][0] == f"Node {name} {details['message']}"
    assert "w-1, w-2 (2 nodes)" in show(cluster, "status")


def test_selection_covers_and_counts_only_its_nodes(cluster):
    cluster.declare("w-3", "w-4", "infra-2")

    one = check(cluster, "w-1 profiles=worker")

    assert (one["healthy"], one["nodes"], one["checked"]) == (True, 6, 1)
    assert ("probe=True" in one["untested"][0], "w-2" in one["untested"][1]) == (True, True)
    assert "1 of 6" in show(cluster, "health w-1")
    assert [node for _, node in list_problems(check(cluster, "profiles=worker"))] == ["w-3", "w-4"]
    assert check(cluster, "w-3")["error"]["hint"].endswith(f"{PREFIX}expand w-3")


def test_prepared_hosts_are_listed_and_no_problem(cluster):
    cluster.declare("cp-1", "w-3")
    cluster.prepare("cp-1")
    assert list_problems(check(cluster)) == [("node-not-registered", "w-3")]

    cluster.prepare()

    result = check(cluster)
    assert (result["healthy"], result["prepared"]) == (True, ["cp-1", "w-3"])
    assert "cp-1, w-3" in show(cluster, "health")


class TestUndeclaredNodes:
    def test_node_that_is_not_ready_is_a_problem(self, cluster):
        del cluster.pillar["nodes"]["w-2"]
        cluster.stop_kubelet("w-2")

        assert list_problems(check(cluster)) == [("node-not-ready", "w-2")]

    def test_node_without_a_kubelet_is_untested(self, cluster):
        cluster.kube.put(NODES_PATH, {"metadata": {"name": "other", "uid": "other"}, "spec": {}})

        result = check(cluster)

        assert (result["healthy"], "other" in result["untested"][-1]) == (True, True)

    def test_member_on_a_worker_is_a_problem(self, cluster):
        cluster.install("w-3", "node", "etcd")
        del cluster.node("w-3")["metadata"]["labels"]["node-role.kubernetes.io/etcd"]

        assert list_problems(check(cluster)) == [("member-without-node", "w-3")]

    def test_bootstrap_node_is_checked_by_name(self, cluster):
        cluster.declare("w-3")
        assert check(cluster, "boot")["healthy"]

        cluster.stop_kubelet("boot")

        assert list_problems(check(cluster, "boot")) == [("node-not-ready", "boot")]

    def test_controllers_of_the_bootstrap_node_are_checked(self, cluster):
        pods = cluster.kube.objects["/api/v1/namespaces/kube-system/pods"]
        del pods["kube-controller-manager-boot"]

        [problem] = check(cluster)["error"]["problems"]

        assert "kube-controller-manager-boot" in problem


class TestApiServers:
    def set_endpoints(self, cluster, *addresses):
        slices = cluster.kube.objects["/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"]
        [stored] = slices.values()
        stored["endpoints"] = [{"addresses": [address]} for address in addresses]

    def test_one_that_serves_no_clients_is_a_problem(self, cluster):
        self.set_endpoints(cluster)

        result = check(cluster)

        assert result["overview"]["api_servers"]["missing"] == ["boot"]
        assert ["boot" in problem for problem in result["error"]["problems"]] == [True]

    def test_one_that_refuses_connections_does_not_count_as_serving(self, cluster):
        cluster.add("cp-1", "cp-2")
        cluster.stop("cp-1", API_SERVER)
        lingering = {"endpoints": [{"addresses": [cluster.addresses["cp-1"]]}]}
        cluster.kube.put_slice("default", "kubernetes", lingering)

        servers = check(cluster)["overview"]["api_servers"]

        assert (servers["answering"], servers["missing"]) == (["boot", "cp-2"], ["cp-1"])

    def test_one_may_serve_at_any_address_of_its_node(self, cluster):
        address = {"type": "InternalIP", "address": "2001:db8::2"}
        cluster.node("boot")["status"]["addresses"].append(address)
        self.set_endpoints(cluster, "2001:db8::2")

        assert cluster.call("status")["overview"]["api_servers"]["answering"] == ["boot"]

    def test_unknown_ones_do_not_pass(self, cluster):
        fail_requests(cluster, "endpointslices", UnreachableError("forbidden"))

        result = check(cluster)

        assert (bool(result["overview"]["api_servers"]["unknown"]), result["retcode"]) == (True, 8)

    def test_pods_of_each_master_are_listed_once(self, cluster):
        cluster.add("cp-1")

        with mock.patch.object(cluster.kube, "_listed", wraps=cluster.kube._listed) as listed:
            check(cluster)

        queries = [str(call.args) for call in listed.call_args_list if "/pods" in call.args[0]]
        assert len(queries) == len(set(queries))


class TestKubeletPort:
    """The kubelet reports its own status, so a firewalled Node is still Ready."""

    @pytest.fixture(autouse=True)
    def _checked(self):
        with library.restore("find_unreachable_kubelets"):
            yield

    def test_blocked_port_is_a_problem(self, cluster):
        assert check(cluster, "w-1")["healthy"]

        cluster.machine("w-1").is_firewalled = True

        assert list_problems(check(cluster, "w-1")) == [("kubelet-unreachable", "w-1")]

    def test_invalid_address_is_a_problem_of_its_node(self, cluster):
        address = {"type": "InternalIP", "address": "a..b"}
        cluster.node("w-1")["status"]["addresses"].insert(0, address)

        assert list_problems(check(cluster, "w-1")) == [("kubelet-unreachable", "w-1")]


class TestCertificates:
    def expire(self, cluster, days):
        for name in NODES:
            cluster.minions.answers[name, CERTIFICATES] = certificate(days)(name)

    def test_expiry_is_a_warning_and_then_an_error(self, cluster):
        self.expire(cluster, 20)
        warnings = list_codes(check(cluster)["warning_details"])
        assert sorted(warnings) == [("certificate-expiring", name) for name in sorted(NODES)]
        assert len(check(cluster, "w-1")["warnings"]) == 1

        self.expire(cluster, 6)
        [problem] = check(cluster, "w-1")["error"]["problems"]
        assert all(part in problem for part in ("kubelet-client", "w-1", "2027-01-01", "6 days"))

        cluster.pillar["certificates"] = {"error_days": 1, "warning_days": 2}
        assert check(cluster)["warnings"] == []

    @pytest.mark.parametrize("deployment", [METALK8S, STANDALONE])
    def test_renewal_is_a_command_that_the_master_has(self, tmp_path, deployment):
        cluster = create_cluster(tmp_path, deployment, ["w-1"])
        configure_bootstrap(cluster)
        del cluster.opts["ext_pillar"]
        self.expire(cluster, 6)

        [problem] = check(cluster, "w-1")["error"]["problem_details"]

        _, _, sls, saltenv, *pillar = shlex.split(problem["commands"][0])
        assert saltenv == f"saltenv={cluster.saltenv}"
        if deployment == STANDALONE:
            assert (sls, pillar) == ("metalk8s.orchestrate.renew_certificates", [])
        else:
            request = {"target": "w-1", "certificates": ["/etc/kubernetes/pki/kubelet-client.crt"]}
            assert sls == "metalk8s.orchestrate.certs.renew"
            assert yaml.safe_load(pillar[0].removeprefix("pillar=")) == {"orchestrate": request}

    def test_minion_without_the_module_is_to_be_synced(self, cluster):
        cluster.minions.answers["w-1", CERTIFICATES] = f"'{CERTIFICATES}' is not available."
        command = f"salt w-1 saltutil.sync_all saltenv={cluster.saltenv}"

        error = check(cluster, "w-1")["error"]

        assert error["problem_details"][0]["commands"] == [command]
        assert PREFIX not in error["hint"]
        assert command in json.dumps(cluster.call("status"))

    def test_minion_that_is_down_is_not_healthy(self, cluster):
        cluster.stop("w-2", MINION)
        del cluster.keys.known["infra-1"]

        result = check(cluster)

        first, second = result["error"]["problems"]
        assert ("w-2" in first + second, "infra-1" in first + second) == (True, True)
        assert "no accepted key" in result["error"]["text"]
        assert f"{PREFIX}expand w-2,infra-1" in result["error"]["hint"]
        assert check(cluster, "w-1")["healthy"] is True

    def test_that_in_the_kubeconfig_may_expire_first(self, cluster):
        embedded = {"path": KUBECONFIG, "not_after": "2027", "seconds_left": 3 * DAY}
        cluster.minions.answers["w-1", CERTIFICATES] = {"ca": CA, "kubelet.conf": embedded}

        result = check(cluster, "w-1")

        expiry = {"first": "kubelet.conf", "not_after": "2027", "days_left": 3}
        assert (result["certificates"]["w-1"], len(list_problems(result))) == (expiry, 1)

    @pytest.mark.parametrize(
        "response",
        [
            {},
            {"ca": CA},
            {"ca": CA, "kubelet.conf": {"path": KUBECONFIG, "error": "damaged"}},
            {"kubelet-client": {"path": "/x", "not_after": "soon", "seconds_left": "text"}},
            {"kubelet-client": {"path": "/x", "not_after": "soon", "seconds_left": 10**400}},
            {"kubelet-client": {"path": "/x", "seconds_left": 5}},
            {"kubelet-client": {"path": "", "error": "", "seconds_left": False}},
            {"kubelet-client": None},
            {"kubelet-client": reduce(lambda inner, _: [inner], range(500), 0)},
            [1],
            "x" * 5_000_000,
        ],
        ids=range(11),
    )
    def test_unusable_response_affects_only_its_node(self, cluster, response):
        cluster.minions.answers["w-1", CERTIFICATES] = response

        result, certificates = check(cluster), cluster.call("status")["certificates"]

        assert list_problems(result) == [("certificates-unknown", "w-1")]
        assert len(result["error"]["text"]) < 5_000
        assert ("unknown" in certificates["w-1"], certificates["w-2"]["days_left"]) == (True, 300)
