"""A DaemonSet is missing on a tainted node only if its Pod tolerates the taint's value."""

import pytest

from metalk8s_expand.operations.expansion.daemon_sets import find_missing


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
    node = {"metadata": {"name": "w-1"}, "spec": {"taints": [taint]}}
    toleration = {"key": "tier", "operator": operator, "value": value}
    daemon_set = {
        "metadata": {"name": "agent"},
        "spec": {"template": {"spec": {"tolerations": [toleration]}}},
        "status": {"currentNumberScheduled": 1},
    }

    assert find_missing(node, [daemon_set], []) == (["agent"] if is_tolerated else [])
