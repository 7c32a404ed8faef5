"""A DaemonSet is missing on a node only if its Pod selects the node and tolerates its taints."""

import pytest

from metalk8s_expand.operations.expansion.daemon_sets import find_missing


def is_missing(pod_spec, taint):
    node = {"metadata": {"name": "w-1"}, "spec": {"taints": [taint]}}
    daemon_set = {
        "metadata": {"name": "agent"},
        "spec": {"template": {"spec": pod_spec}},
        "status": {"currentNumberScheduled": 1},
    }
    return find_missing(node, [daemon_set], []) == ["agent"]


@pytest.mark.parametrize(
    ("operator", "value", "is_tolerated"),
    [
        ("Equal", "10", True),
        ("Equal", "9", False),
        ("Gt", "9", True),
        ("Gt", "10", False),
        ("Lt", "11", True),
        ("Lt", "10", False),
        ("Lt", "many", False),
    ],
)
def test_operator_of_toleration_is_applied(operator, value, is_tolerated):
    taint = {"key": "tier", "value": "10", "effect": "NoSchedule"}
    toleration = {"key": "tier", "operator": operator, "value": value}

    assert is_missing({"tolerations": [toleration]}, taint) == is_tolerated


@pytest.mark.parametrize(
    ("pod_spec", "is_expected"),
    [
        ({}, False),
        ({"tolerations": [{"key": "other", "operator": "Exists"}]}, False),
        ({"tolerations": [{"operator": "Exists", "effect": "NoExecute"}]}, False),
        ({"tolerations": [{"key": "node-role.kubernetes.io/infra"}]}, True),
        ({"tolerations": [{"operator": "Exists"}], "nodeSelector": {"gpu": "yes"}}, False),
        ({"tolerations": [{"operator": "Exists"}], "nodeName": "boot"}, False),
        (
            {
                "tolerations": [{"operator": "Exists"}],
                "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {
                    "nodeSelectorTerms": [{"matchExpressions": [{"key": "gpu", "operator": "Exists"}]}]
                }}},
            },
            False,
        ),
    ],
)  # fmt: skip
def test_only_daemon_sets_that_select_the_node_count(pod_spec, is_expected):
    taint = {"key": "node-role.kubernetes.io/infra", "effect": "NoSchedule"}

    assert is_missing(pod_spec, taint) == is_expected
