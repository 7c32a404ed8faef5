"""The state of the cluster in a report."""

from __future__ import annotations

from metalk8s_expand.runs.reports.report import describe_cluster
from tests.fakes.etcd_members import voter
from tests.fakes.nodes import infra
from tests.fakes.runner import node


def test_state_has_roles_taints_and_members() -> None:
    cordoned = node("w-1", deployed=False)
    taints = [
        {"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"},
        {"key": "gpu\x1b", "effect": "NoExecute"},
    ]
    cordoned["spec"] = {"unschedulable": True, "taints": taints}
    state = describe_cluster(
        [cordoned, node("i-1")], [voter(1, name="boot", is_leader=True, db_size=5)]
    )
    assert state == {
        "nodes": [
            {
                "name": "i-1", "roles": ["infra"], "state": "ready", "cordoned": False,
                "taints": ["node-role.kubernetes.io/infra:NoSchedule"],
            },
            {
                "name": "w-1", "roles": ["node"], "state": "not deployed", "cordoned": True,
                "taints": ["gpu\\x1b:NoExecute"],
            },
        ],
        "etcd": [{"name": "boot", "learner": False, "healthy": True, "leads": True, "db_size": 5}],
    }  # fmt: skip


def test_state_of_an_unready_node_and_unresponsive_etcd() -> None:
    unready = infra("i-2")
    unready["status"] = {
        "nodeInfo": {"kubeletVersion": "v1"},
        "conditions": [{"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"}],
    }
    state = describe_cluster([unready], None)
    assert (state["nodes"][0]["state"], state["etcd"]) == ("not ready", None)
