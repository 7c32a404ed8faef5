"""A plan's warnings and advice apply to the selected nodes and to the actual cluster."""

import pytest

from tests.results import read_deployment


def warns_of_even_members(plan):
    return "etcd-even-members" in [warning["code"] for warning in plan["warning_details"]]


@pytest.mark.parametrize(
    ("declared", "selected", "warns"),
    [
        ("cp-1", "*", True),
        ("cp-1 w-1", "w-1", False),
        ("cp-1 cp-2", "*", False),
        ("cp-1 cp-2", "cp-1", False),
        ("cp-1 cp-2 cp-3", "*", True),
        ("cp-1 cp-2 cp-3", "cp-1,cp-2", False),
    ],
)
@pytest.mark.heavy
def test_even_member_count_concerns_the_selected_nodes(metalk8s, declared, selected, warns):
    metalk8s.declare(*declared.split())

    assert warns_of_even_members(metalk8s.plan(selected)) == warns


def test_member_without_a_node_is_counted(metalk8s):
    metalk8s.install("cp-5", "etcd")
    metalk8s.delete_node("cp-5")
    metalk8s.declare("cp-1")

    assert not warns_of_even_members(metalk8s.plan())


def test_advice_for_a_changed_address_leads_to_a_deployment(metalk8s):
    metalk8s.add("w-1")
    metalk8s.pillar["nodes"]["w-1"]["address"] = "192.0.2.99"

    advice = read_deployment(metalk8s.plan(), "w-1")["refused"]

    assert "systemctl stop kubelet" in advice
    assert "expand w-1 redeploy=True" in advice
    metalk8s.node("w-1")["status"]["conditions"][0]["status"] = "Unknown"
    steps = read_deployment(metalk8s.plan("w-1", redeploy=True), "w-1")["steps"]
    assert "deploy" in [step["name"] for step in steps]
