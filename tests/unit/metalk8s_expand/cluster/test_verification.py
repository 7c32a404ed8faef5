"""Tests of an unhealthy node or cluster; a query that fails counts as unhealthy."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.context import ClusterContext, build_etcd_client
from metalk8s_expand.cluster.etcd.members import Alarm, Member
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.nodes import health, manifest, roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec, SshSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot, read_snapshot
from metalk8s_expand.platform.errors import DeployError, QuorumError
from metalk8s_expand.platform.messages import Notice, serialize_texts
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster
from tests.fakes.etcd_members import FakeEtcd, dead_etcd, voter
from tests.fakes.kube import FakeKube
from tests.fakes.nodes import READY, infra

WORKER = NodeSpec("w-1", "1", (roles.NODE,), (), ssh=SshSpec("192.0.2.3"), address="192.0.2.3")
ETCD = NodeSpec("e-1", "1", (roles.ETCD,), (), ssh=SshSpec("192.0.2.2"), address="192.0.2.2")
# Loopback, where no process serves 6443.
MASTER = NodeSpec("m-1", "1", (roles.MASTER,), (), ssh=SshSpec("127.0.0.1"), address="127.0.0.1")

NOSPACE = Alarm(2, "NOSPACE")


def stored(node: NodeSpec) -> dict[str, Any]:
    return {**manifest.build_manifest(node), "status": copy.deepcopy(READY)}


def access(kube: FakeKube, *members: Member) -> ClusterContext:
    return FakeCluster({}, kube, FakeEtcd(*members))  # type: ignore[arg-type]


def dead(kube: FakeKube) -> ClusterContext:
    return FakeCluster({}, kube, dead_etcd())  # type: ignore[arg-type]


def alone(kube: FakeKube) -> ClusterContext:
    return FakeCluster({}, kube, None)


def judge(
    cluster: ClusterContext,
    node: NodeSpec,
    node_obj: dict[str, Any],
    members: list[Member] | None = None,
    scope: verification.Scope = verification.AUDIT,
    silent: dict[str, Notice] | None = None,
) -> list[Notice]:
    snapshot = ClusterSnapshot({node.name: node_obj}, members)
    return verification.ClusterView(cluster, snapshot, scope, silent or {}).judge([node])[node.name]


def find_running_problems(cluster: ClusterContext, name: str) -> list[Notice]:
    return verification.find_node_problems(cluster, name, verification.RUNNING)


def agent(name: str, on: str, ready: str = "True", **metadata: Any) -> dict[str, Any]:
    """Return a Pod of MetalK8s's agents."""
    labels = {"k8s-app": name}
    return {
        "metadata": {"name": f"{name}-{on}", "namespace": "kube-system", "labels": labels, **metadata},
        "spec": {"nodeName": on},
        "status": {"conditions": [{"type": "Ready", "status": ready, "reason": "why"}]},
    }  # fmt: skip


class TestAgents:
    @pytest.mark.parametrize("name", ["apiserver-proxy", "calico-node", "flannel"])
    def test_agent_that_is_not_ready_is_a_problem_of_its_node(self, name: str) -> None:
        kube = FakeKube(stored(WORKER))
        for on in ("w-1", "w-2"):
            kube.put_pod(agent(name, on, "False"), on)
        assert serialize_texts(verification.find_node_problems(alone(kube), WORKER)) == [
            f"Pod {name}-w-1 on w-1 is not Ready: False, why"
        ]

    def test_ready_and_replaced_agents_are_no_problem(self) -> None:
        kube = FakeKube(stored(WORKER))
        kube.put_pod(agent("apiserver-proxy", "w-1"), "w-1")
        kube.put_pod(agent("calico-node", "w-1", "False", deletionTimestamp="now"), "w-1")
        kube.put_pod(agent("something", "w-1", "False"), "w-1")
        assert verification.find_node_problems(alone(kube), WORKER) == []

    def test_agents_of_all_nodes_cost_one_request(self) -> None:
        kube = FakeKube()
        for on in ("w-1", "w-2", "w-3"):
            kube.put_pod(agent("calico-node", on, "False"), on)
        requests: list[str] = []
        kube.fail = requests.append
        problems = health.find_agent_problems(verification.list_agents(kube, ["w-1", "w-2"]))
        assert [str(problem).split()[1] for problem in problems] == [
            "calico-node-w-1",
            "calico-node-w-2",
        ]
        assert len(requests) == 1


class TestNode:
    @pytest.mark.parametrize(
        ("make", "words"),
        [
            (lambda kube: access(kube, voter(9, name="e-1")), "etcd has no member at https://"),
            (
                lambda kube: access(
                    kube, voter(1, name="boot"), voter(2, name="e-1", learner=True)
                ),
                "still a learner",
            ),
            (
                lambda kube: access(
                    kube, voter(1, name="boot"), voter(2, name="e-1", healthy=None)
                ),
                "unknown health",
            ),
            (
                lambda kube: access(kube, voter(1, raft_index=50_000), voter(2, name="e-1")),
                "behind",
            ),
            (dead, "no etcd member answers"),
            (alone, "etcd has no reachable member"),
        ],
    )
    def test_unhealthy_member_is_a_problem(
        self, make: Callable[[FakeKube], ClusterContext], words: str
    ) -> None:
        kube = FakeKube(stored(ETCD))
        kube.put_static_pods("e-1", "etcd")
        [problem] = verification.find_node_problems(make(kube), ETCD)
        assert words in str(problem)

    def test_unready_static_pod_is_a_problem(self) -> None:
        kube = FakeKube(stored(ETCD))
        kube.put_static_pods("e-10", "etcd")
        kube.put_pod(agent("etcd", "e-1", "False"), "e-1")
        [problem] = verification.find_node_problems(access(kube, voter(2, name="e-1")), ETCD)
        assert "etcd-e-1" in problem.text

    def test_api_server_of_master_is_queried(self, tmp_path: Any) -> None:
        kube = FakeKube(stored(MASTER))
        kube.put_static_pods("m-1", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
        kube.put_slice("default", "kubernetes", {"endpoints": [{"addresses": ["127.0.0.1"]}]})
        clients = ClusterContext({}, kube)
        clients.ca_path = str(tmp_path / "missing")
        [problem] = verification.find_node_problems(clients, MASTER)
        assert str(problem).startswith("the API server at 127.0.0.1:6443 does not respond")

    def test_master_must_be_an_endpoint(self, tmp_path: Any) -> None:
        kube = FakeKube(stored(MASTER))
        kube.put_slice("default", "kubernetes", {"endpoints": [{"addresses": ["192.0.2.1"]}]})
        kube.put_slice("default", "kubernetes", {"endpoints": None})
        clients = ClusterContext({}, kube)
        clients.ca_path = str(tmp_path / "missing")
        assert any(
            "lack 127.0.0.1" in str(problem)
            for problem in verification.find_node_problems(clients, MASTER)
        )


FAULTS = ["drift", "agent", "static Pod", "member", "cluster ID", "alarm", "port", "taint"]


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(
    ("scope", "ignored"),
    [
        ("EVERYTHING", []),
        ("AFTER_DEPLOYMENT", []),
        ("PLANNING", ["drift", "agent", "cluster ID", "alarm"]),
        ("RUNNING", ["drift", "agent", "port", "taint"]),
        ("END_OF_RUN", ["drift", "agent", "static Pod", "alarm", "port", "taint"]),
        ("AUDIT", ["agent", "alarm"]),
    ],
)
def test_scope_leaves_out_only_its_own_faults(scope: str, ignored: list[str], fault: str) -> None:
    node_obj = stored(ETCD)
    node_obj["status"]["nodeInfo"] = {"kubeletVersion": "v1.34.3"}
    if fault == "drift":
        node_obj["metadata"]["labels"][manifest.VERSION_LABEL] = "0"
    if fault == "taint":
        node_obj["spec"] = {"taints": [replace(manifest.OUT_OF_SERVICE_TAINT, value="").as_dict()]}
    kube = FakeKube(node_obj)
    kube.put_static_pods("e-1", *([] if fault == "static Pod" else ["etcd"]))
    kube.put_pod(agent("calico-node", "e-1", str(fault != "agent")), "e-1")
    changes: dict[str, dict[str, Any]] = {
        "member": {"learner": True},
        "cluster ID": {"cluster_id": 8},
        "alarm": {"alarms": (NOSPACE,)},
    }
    members = [voter(1, name="boot"), voter(2, name="e-1", **changes.get(fault, {}))]
    unreachable = {"e-1": "timeout"} if fault == "port" else {}

    with mock.patch.object(verification, "find_unreachable_kubelets", return_value=unreachable):
        problems = judge(alone(kube), ETCD, node_obj, members, getattr(verification, scope))

    assert len(problems) == (fault not in ignored)


@pytest.mark.parametrize(
    ("ready", "codes"),
    [("True", ["silent", "node-drift"]), ("Unknown", ["node-not-ready", "node-drift", "silent"])],
)
def test_silent_kubelet_comes_first_while_its_node_is_ready(ready: str, codes: list[str]) -> None:
    node_obj = stored(replace(WORKER, version="0"))
    node_obj["status"]["conditions"] = [{"type": "Ready", "status": ready}]
    silent = {"w-1": Notice("silent", "")}
    problems = judge(alone(FakeKube()), WORKER, node_obj, None, verification.EVERYTHING, silent)
    assert [problem.code for problem in problems] == codes


class TestRunning:
    def test_running_components_do_not_depend_on_declaration(self) -> None:
        """The declaration lacks the bootstrap node, and no SSH connection reaches it."""
        node_obj = stored(ETCD)
        node_obj["metadata"]["annotations"] = {}
        node_obj["status"]["addresses"] = [{"type": "InternalIP", "address": ETCD.address}]
        node_obj["metadata"]["labels"]["metalk8s.scality.com/version"] = "0.1"
        kube = FakeKube(node_obj)
        kube.put_static_pods("e-1", "etcd")
        assert (
            find_running_problems(access(kube, voter(1, name="boot"), voter(2, name="e-1")), "e-1")
            == []
        )
        assert "etcd has no member at https://192.0.2.2:2380" in str(
            find_running_problems(access(kube, voter(1, name="boot")), "e-1")[0]
        )

    def test_missing_static_pod_is_a_problem(self, clock: FakeClock) -> None:
        clients = access(FakeKube(stored(ETCD)), voter(2, name="e-1"))
        with pytest.raises(
            DeployError, match="node to become healthy\n  - Pod kube-system/etcd-e-1 does not exist"
        ):
            verification.wait_until_running(clients, "e-1", 5, clock)

    def test_missing_node_is_a_problem(self) -> None:
        [problem] = find_running_problems(alone(FakeKube()), "w-1")
        assert problem.code == "node-not-registered"


class TestCluster:
    def test_unhealthy_api_is_a_problem(self) -> None:
        kube = FakeKube()
        kube.readyz = (500, "[+]ping ok\n" * 50 + "[-]etcd failed\nreadyz check failed")
        assert serialize_texts(
            verification.find_cluster_problems(access(kube, voter(1, name="a")))
        ) == ["the API is not ready, /readyz returned 500: [-]etcd failed"]

    def test_alarm_prevents_every_run(self) -> None:
        verification.ensure_no_alarm(access(FakeKube(), voter(1, name="a")))
        verification.ensure_no_alarm(dead(FakeKube()))
        with pytest.raises(QuorumError, match="disarm the alarm") as error:
            verification.ensure_no_alarm(access(FakeKube(), voter(1, name="a", alarms=(NOSPACE,))))
        assert error.value.code == "etcd-alarm"

    @pytest.mark.parametrize(
        ("make", "words"),
        [(alone, "no Node has the etcd role"), (dead, "no etcd member answers")],
    )
    def test_unreachable_cluster_is_a_problem(
        self, make: Callable[[FakeKube], ClusterContext], words: str
    ) -> None:
        [problem] = verification.find_cluster_problems(make(FakeKube()))
        assert words in str(problem)

    @pytest.mark.parametrize(
        ("unhealthy", "words"),
        [
            (voter(2, name="b", healthy=False, error="no leader"), ["is unhealthy: no leader"]),
            (voter(2, name="b", healthy=None), ["of unknown health: no answer"]),
            (voter(2, name="b", learner=True), ["still a learner"]),
            (
                voter(2, name="", learner=True, healthy=None, error="not started"),
                ["still a learner", "not started"],
            ),
            (voter(2, name="b", cluster_id=8), ["different cluster IDs"]),
            (voter(2, name="b", alarms=(NOSPACE,)), ["alarm NOSPACE of member b (2)"]),
        ],
    )
    def test_unhealthy_member_is_a_problem(self, unhealthy: Member, words: list[str]) -> None:
        problems = verification.find_cluster_problems(
            access(FakeKube(), voter(1, name="a"), unhealthy)
        )
        assert len(problems) == len(words)
        assert all(word in str(problem) for word, problem in zip(words, problems, strict=True))


@pytest.mark.parametrize(
    ("hosts", "replicas", "available", "well"),
    [
        ([infra("a"), infra("b")], 2, 2, True),
        ([infra("a"), infra("b")], 2, 1, False),
        ([infra("a")], 2, 1, True),
        ([infra("a"), infra("b", cordoned=True)], 2, 1, True),
        ([infra("a"), infra("b"), infra("c")], 2, 2, True),
        ([infra("a")], 2, None, False),
        ([infra("a", cordoned=True)], 2, 0, False),
        ([infra("a")], 0, 0, False),
    ],
)
def test_addons_run_on_enough_nodes(
    hosts: list[dict[str, Any]], replicas: int, available: int | None, well: bool
) -> None:
    kube = FakeKube(*hosts)
    kube.coredns = {
        "metadata": {"name": "coredns"},
        "spec": {"replicas": replicas},
        "status": {"availableReplicas": available},
    }
    assert (verification.find_addon_problems(alone(kube)) == []) is well


def test_replicas_that_share_a_node_are_healthy() -> None:
    kube = FakeKube(infra("a"), infra("b"))
    kube.coredns = {
        "metadata": {"name": "coredns"},
        "spec": {"replicas": 2},
        "status": {"availableReplicas": 2},
    }
    for name in ("coredns-1", "coredns-2"):
        metadata = {"name": name, "namespace": "kube-system", "labels": {"k8s-app": "kube-dns"}}
        kube.put_pod({"metadata": metadata, "status": READY}, "a")
    assert verification.find_addon_problems(alone(kube)) == []


def test_missing_addons_are_a_problem() -> None:
    assert verification.find_addon_problems(alone(FakeKube(infra("a"))))


def test_wait_ends_with_remaining_problems(clock: FakeClock) -> None:
    with pytest.raises(DeployError, match="Node w-1 is not registered") as error:
        verification.wait_until_healthy(alone(FakeKube()), WORKER, 30, clock)
    assert error.value.code == "node-unhealthy"
    assert error.value.node == "w-1"
    assert error.value.log == verification.LOG_LOCATION
    assert verification.wait_until_healthy(alone(FakeKube(stored(WORKER))), WORKER, 30, clock) == 0


def test_hint_after_the_wait_is_for_the_remaining_problem(clock: FakeClock) -> None:
    kube = FakeKube(stored(WORKER))
    with (
        mock.patch.object(verification, "find_unreachable_kubelets", lambda _: {"w-1": "timeout"}),
        pytest.raises(DeployError) as error,
    ):
        verification.wait_until_healthy(alone(kube), WORKER, 30, clock)
    assert str(error.value.hint) == "allow TCP 10250 from the control-plane nodes to w-1"

    kube.put_lease("w-1", "2026-01-01T00:00:00.000000Z")
    kube.dead_kubelets.add("w-1")
    with pytest.raises(DeployError) as error:
        verification.wait_until_healthy(alone(kube), WORKER, 30, clock)
    assert "journalctl --unit kubelet" in str(error.value.hint)


def test_wait_ends_at_once_with_a_renewal_since_the_deployment(clock: FakeClock) -> None:
    kube = FakeKube(stored(WORKER))
    kube.put_lease("w-1", "2026-01-01T00:00:00.000000Z")
    kube.dead_kubelets.add("w-1")
    for renewed in ("", "2025-12-31T23:59:50.000000Z"):
        assert verification.wait_until_healthy(alone(kube), WORKER, 30, clock, renewed) == 0


def test_wait_needs_a_renewal_of_the_lease(clock: FakeClock) -> None:
    kube = FakeKube(stored(WORKER))
    kube.put_lease("w-1", "2026-01-01T00:00:00.000000Z")
    kube.dead_kubelets.add("w-1")
    for wait in (
        lambda: verification.wait_until_healthy(alone(kube), WORKER, 30, clock),
        lambda: verification.wait_until_running(alone(kube), "w-1", 30, clock),
    ):
        with pytest.raises(DeployError) as error:
            wait()
        assert [problem.code for problem in error.value.problems] == ["kubelet-lease-stale"]


class TestAccess:
    def test_etcd_client_uses_every_node_of_role_with_address(self) -> None:
        def item(name: str, label: str, *addresses: tuple[str, str]) -> dict[str, Any]:
            entries = [{"type": kind, "address": address} for kind, address in addresses]
            return {
                "metadata": {"name": name, "labels": {label: ""}},
                "status": {"addresses": entries},
            }

        label = "node-role.kubernetes.io/etcd"
        nodes = [
            item("a", label, ("Hostname", "a"), ("InternalIP", "192.0.2.1")),
            item("b", label),
            item("c", "node-role.kubernetes.io/node", ("InternalIP", "192.0.2.3")),
            item("d", label, ("InternalIP", "192.0.2.4")),
        ]
        etcd = build_etcd_client(nodes)
        assert etcd is not None
        assert etcd.urls == ("https://192.0.2.1:2379", "https://192.0.2.4:2379")

    @pytest.mark.parametrize("nodes", [[], [{}], [{"metadata": {"labels": None}, "status": None}]])
    def test_cluster_without_members_has_no_etcd_client(self, nodes: list[dict[str, Any]]) -> None:
        assert build_etcd_client(nodes) is None


class TestBrokenMember:
    """A member that no deployment can heal."""

    def find_broken(
        self, member: Member, address: str = ETCD.address, **container: Any
    ) -> dict[str, str]:
        kube = FakeKube(stored(ETCD))
        metadata = {"name": "etcd-e-1", "namespace": "kube-system"}
        status = {"containerStatuses": [container]}
        kube.put_pod({"metadata": metadata, "status": status}, "e-1")
        node = replace(ETCD, address=address)
        clients = access(kube, voter(1, name="boot"), member)
        return verification.find_broken_members(
            clients, read_snapshot(clients), [node, WORKER], {"e-1": node}
        )

    @pytest.mark.parametrize(
        ("code", "state", "broken"),
        [
            (2, {"waiting": {"reason": "CrashLoopBackOff"}}, True),
            (1, {"waiting": {"reason": "CrashLoopBackOff"}}, False),
            (2, {"running": {}}, False),
        ],
    )
    def test_member_that_panics_is_replaced_by_command(
        self, code: int, state: dict[str, Any], broken: bool
    ) -> None:
        last = {"terminated": {"exitCode": code}}
        unhealthy = voter(2, healthy=None, name="any")
        problems = self.find_broken(unhealthy, restartCount=3, state=state, lastState=last)
        assert bool(problems) is broken
        command = "remove_node e-1 && salt-run metalk8s_expand.expand e-1"
        assert not broken or command in str(problems["e-1"])
        healthy = self.find_broken(voter(2), restartCount=3, state=state, lastState=last)
        assert healthy == {}

    def test_member_with_an_old_disk_is_replaced_by_command(self) -> None:
        problems = self.find_broken(voter(2, healthy=False, responder_id=9))
        assert "has the data of another etcd member (9)" in str(problems["e-1"])
        assert "remove_node e-1 && salt-run metalk8s_expand.expand e-1" in str(problems["e-1"])

    def test_member_at_former_address_is_replaced_by_command(self) -> None:
        problems = self.find_broken(voter(2, healthy=None, name="e-1"), "192.0.2.99")
        assert "is not at 192.0.2.99, the declared address" in str(problems["e-1"])
        assert self.find_broken(voter(2, name="e-1"), "192.0.2.99") == {}
