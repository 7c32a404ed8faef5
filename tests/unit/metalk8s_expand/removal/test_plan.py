"""A removal plan holds the steps that the inventory needs, and all refusals together."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from metalk8s_expand.console.text import render_text
from metalk8s_expand.etcd.members import Member
from metalk8s_expand.nodes import roles
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.removal.blockers import BlockerCode
from metalk8s_expand.removal.credentials import advise_on_credentials, list_credentials
from metalk8s_expand.removal.drain.rules import AllowedLosses, select_pods_to_evict
from metalk8s_expand.removal.inventory import HostInventory, NodeInventory
from metalk8s_expand.removal.plan import RemovalOptions, RemovalPlan
from metalk8s_expand.removal.plan_builder import build_removal_plan
from metalk8s_expand.removal.render import render_removal_plan
from metalk8s_expand.removal.step_table import REMOVAL_STEPS
from metalk8s_expand.runs.steps import StepName
from tests.fakes.inventories import BLANK, LIVES
from tests.fakes.pods import EMPTY, pod

MASTER = ("master", "etcd")
FORCE = RemovalOptions(force=True)
SILENT = HostInventory(silence="no answer")


def node(
    name: str = "cp-1", node_roles: tuple[str, ...] = MASTER, ready: str = "True", **spec: Any
) -> dict[str, Any]:
    labels = dict.fromkeys(roles.format_label_keys(node_roles), "")
    status = {"conditions": [{"type": "Ready", "status": ready}], "nodeInfo": {"machineID": "m"}}
    return {
        "metadata": {"name": name, "uid": "u", "labels": labels},
        "spec": spec,
        "status": status,
    }


def member(number: int, name: str, healthy: bool | None = True, **changes: Any) -> Member:
    fields: dict[str, Any] = {
        "healthy": healthy,
        "cluster_id": 7,
        "raft_index": 5,
        "applied_index": 5,
    }
    return Member(number, name, (f"https://192.0.2.{number}:2380",), **{**fields, **changes})


VOTERS = (member(1, "boot"), member(2, "cp-1"), member(3, "cp-2"))


def found(**changes: Any) -> NodeInventory:
    """Return the inventory of a healthy control-plane node with these changes."""
    fields: dict[str, Any] = {
        "name": "cp-1", "node": node(), "members": VOTERS, "leader": 1, "key": "minions", "host": HostInventory(LIVES),
        "pods": (pod(),), "masters": ("boot", "cp-2"), "master_key": "key",
        "others": {"boot": ["", "192.0.2.1"], "cp-2": ["", "192.0.2.3"]},
    }  # fmt: skip
    return NodeInventory(**{**fields, **changes})


def worker(**changes: Any) -> NodeInventory:
    said = {**LIVES, "names": ["w-1"], "api_server": False}
    return found(
        **{
            "name": "w-1",
            "node": node("w-1", ("node",)),
            "host": HostInventory(said),
            "members": VOTERS,
            **changes,
        }
    )


def dead(**changes: Any) -> NodeInventory:
    members = (member(1, "boot"), member(2, "cp-1", None), member(3, "cp-2"))
    return found(**{"node": node(ready="Unknown"), "host": SILENT, "members": members, **changes})


def names(plan: RemovalPlan) -> list[str]:
    return [step.name for step in plan.steps]


def built(state: NodeInventory, options: RemovalOptions | None = None) -> RemovalPlan:
    return build_removal_plan(state, options or RemovalOptions())


CONTROL_PLANE_STEPS = [step.name for step in REMOVAL_STEPS if step.name != StepName.LEAVE_REGISTRY]


def test_plan_of_etcd_leader_has_every_step_in_order() -> None:
    plan = built(found(leader=2))
    assert names(plan) == CONTROL_PLANE_STEPS
    assert names(plan)[0] == "guard"
    assert names(plan)[-1] == "node"
    assert all(step.reason for step in plan.steps)


def test_plan_of_worker_has_no_etcd_steps() -> None:
    assert names(built(worker())) == ["guard", "cordon", "drain", "retire", "key", "node"]


@pytest.mark.parametrize(
    ("changes", "missing"),
    [
        ({"node": node(unschedulable=True)}, {"cordon"}),
        ({"pods": (pod("ds", "DaemonSet"),)}, set()),
        ({"leader": 1}, {"leadership"}),
        ({"members": (VOTERS[0], VOTERS[2]), "leader": 1}, {"leadership", "member"}),
        ({"host": HostInventory({**LIVES, "api_server": False})}, {"api_server"}),
        ({"key": ""}, {"key"}),
        ({"node": None}, {"cordon", "drain", "node"}),
    ],
)
def test_plan_leaves_out_finished_steps(changes: dict[str, Any], missing: set[str]) -> None:
    plan = built(found(**{"leader": 2, **changes}))
    assert not plan.refused
    assert set(CONTROL_PLANE_STEPS) - set(names(plan)) == missing | (
        {"leadership"} if "leader" in changes else set()
    )


def test_plan_of_recorded_node_deletes_the_record() -> None:
    gone = NodeInventory(
        "w-1",
        recorded=True,
        declared=NodeSpec("w-1", "2", ("node",), ()),
        host=HostInventory({**BLANK, "names": []}),
    )
    assert names(built(gone)) == ["guard", "node"]


DECLARED = NodeSpec("w-1", "2", ("node",), (), address="192.0.2.9")


@pytest.mark.parametrize(
    "gone",
    [
        NodeInventory("w-1", declared=DECLARED, host=SILENT, members=VOTERS),
        NodeInventory("w-1", declared=DECLARED, host=HostInventory(BLANK), members=VOTERS),
        NodeInventory(
            "w-1", declared=DECLARED, host=HostInventory({**LIVES, "names": ["x"]}), members=VOTERS
        ),
        NodeInventory("w-1", removed=True, members=VOTERS),
    ],
    ids=["silent", "blank", "another's host", "removed before"],
)
def test_plan_of_absent_node_is_empty(gone: NodeInventory) -> None:
    for options in (RemovalOptions(), FORCE):
        plan = built(gone, options)
        assert plan.empty
        assert "Nothing to do" in render_text(render_removal_plan(plan.as_dict()))


def test_host_that_returns_after_removal_is_wiped() -> None:
    back = NodeInventory(
        "w-1", declared=DECLARED, host=HostInventory({**LIVES, "names": ["w-1"]}), members=VOTERS
    )
    assert names(built(back)) == ["guard", "api_server", "retire"]


def test_volumes_of_the_storage_operator_are_named_unless_the_operator_allows_them() -> None:
    state = worker(volumes=("data-1", "data-2"))
    [refusal] = built(state).refused
    assert refusal.code == BlockerCode.OPERATOR_VOLUMES
    assert "the Volumes data-1, data-2 on its disks" in refusal.text
    assert "volumes=True" in refusal.text
    allowed = built(state, RemovalOptions(allowed=AllowedLosses(volumes=True)))
    assert allowed.steps == built(worker()).steps


def test_volumes_of_a_dead_node_are_named_also_with_force() -> None:
    assert codes(dead(volumes=("data-1",)), FORCE) == [BlockerCode.OPERATOR_VOLUMES]
    both = RemovalOptions(force=True, allowed=AllowedLosses(volumes=True))
    assert built(dead(volumes=("data-1",)), both).steps


def test_volumes_of_a_removed_node_refuse_nothing() -> None:
    gone = NodeInventory("w-1", declared=DECLARED, host=SILENT, volumes=("data-1",))
    assert built(gone).empty


def codes(state: NodeInventory, options: RemovalOptions | None = None) -> list[BlockerCode]:
    plan = built(state, options)
    assert not (plan.refused and plan.steps)
    return [refusal.code for refusal in plan.refused]


@pytest.mark.parametrize(
    ("state", "options", "code"),
    [
        (NodeInventory("x", members=VOTERS), RemovalOptions(), BlockerCode.UNKNOWN_NODE),
        (NodeInventory("x", members=VOTERS), FORCE, BlockerCode.UNKNOWN_NODE),
        (
            found(node=node(node_roles=("bootstrap", "master", "etcd"))),
            RemovalOptions(),
            BlockerCode.INDISPENSABLE,
        ),
        (found(is_salt_master=True), RemovalOptions(), BlockerCode.INDISPENSABLE),
        (found(is_ca=True), RemovalOptions(), BlockerCode.INDISPENSABLE),
        (
            found(host=HostInventory({**LIVES, "authority": True})),
            RemovalOptions(),
            BlockerCode.INDISPENSABLE,
        ),
        (found(masters=()), RemovalOptions(), BlockerCode.INDISPENSABLE),
        (dead(masters=()), FORCE, BlockerCode.INDISPENSABLE),
        (
            found(members=(VOTERS[0], VOTERS[1], member(3, "cp-2", None))),
            RemovalOptions(),
            BlockerCode.QUORUM,
        ),
        (
            dead(members=(VOTERS[0], member(2, "cp-1", None), member(3, "cp-2", False))),
            FORCE,
            BlockerCode.QUORUM,
        ),
        (dead(), RemovalOptions(), BlockerCode.HOST_IS_MISSING),
        (
            found(host=HostInventory({**LIVES, "names": ["cp-1", "cp-2"]})),
            RemovalOptions(),
            BlockerCode.NODE_IS_ALIVE,
        ),
        (
            found(host=HostInventory({**LIVES, "machine_id": "other"})),
            RemovalOptions(),
            BlockerCode.NODE_IS_ALIVE,
        ),
        (
            found(host=HostInventory({**LIVES, "master_key": "other"})),
            RemovalOptions(),
            BlockerCode.NODE_IS_ALIVE,
        ),
        (
            found(host=HostInventory({**LIVES, "names": []})),
            RemovalOptions(),
            BlockerCode.NODE_IS_ALIVE,
        ),
        (found(pods=(pod("p", "ReplicaSet", EMPTY),)), RemovalOptions(), BlockerCode.PODS),
        (dead(host=HostInventory(LIVES)), FORCE, BlockerCode.HOST_IS_ON),
        (
            dead(host=HostInventory(silence="key refused", answers=True)),
            FORCE,
            BlockerCode.LOGIN_FAILED,
        ),
        (dead(kubelet_is_alive=True), FORCE, BlockerCode.NODE_IS_ALIVE),
        (dead(members=VOTERS), FORCE, BlockerCode.NODE_IS_ALIVE),
    ],
)
def test_removal_is_refused_with_code_of_blocker(
    state: NodeInventory, options: RemovalOptions, code: BlockerCode
) -> None:
    assert code in codes(state, options)


def test_refusals_are_all_reported_together() -> None:
    state = found(
        masters=(),
        pods=(pod("a", ""), pod("b", "", EMPTY)),
        members=(VOTERS[0], VOTERS[1], member(3, "cp-2", None)),
    )
    assert set(codes(state)) == {BlockerCode.INDISPENSABLE, BlockerCode.QUORUM, BlockerCode.PODS}
    assert len(codes(state)) >= 5
    assert render_text(render_removal_plan(built(state).as_dict())).count("REFUSED") == len(
        codes(state)
    )


def test_allowed_losses_are_no_obstacle() -> None:
    assert not built(
        found(pods=(pod("b", "", EMPTY),)), RemovalOptions(allowed=AllowedLosses(True, True, True))
    ).refused


FIVE = (*VOTERS, member(4, "cp-3", False, error="refused"), member(5, "cp-4"))


def test_plan_shows_tolerance_before_and_after() -> None:
    """Of five voters one is dead: the removal of a healthy one leaves none to spare."""
    plan = built(found(members=FIVE)).as_dict()
    assert plan["guard"] == {
        "agrees": True,
        "problems": [],
        "etcd": {
            "before": {"voters": 5, "healthy": 4, "needed": 3, "failures": 1},
            "after": {"voters": 4, "healthy": 3, "needed": 3, "failures": 0},
        },
        "api_servers": ["boot", "cp-2"],
    }
    assert render_text(render_removal_plan(plan)).splitlines()[2:5] == [
        "The guard agrees.",
        "  etcd before: 5 voters, 4 healthy, 3 needed: tolerates 1 further failure",
        "  etcd after: 4 voters, 3 healthy, 3 needed: tolerates no further failure",
    ]


def test_plan_shows_refusal_of_guard_with_tolerance() -> None:
    ill = (member(1, "boot"), member(2, "cp-1"), member(3, "cp-2", False, error="refused"))
    plan = built(found(members=ill)).as_dict()
    shown = render_text(render_removal_plan(plan))
    assert plan["guard"]["agrees"] is False
    assert plan["guard"]["problems"] == plan["refused"]
    assert "The guard refuses." in shown.splitlines()
    assert "  etcd after: 2 voters, 1 healthy, 2 needed: has no quorum" in shown.splitlines()
    assert shown.count("without cp-1") == 1


def test_last_member_leaves_no_voter() -> None:
    plan = built(found(members=VOTERS[1:2], leader=2)).as_dict()
    after = {"voters": 0, "healthy": 0, "needed": 1, "failures": -1}
    assert (plan["guard"]["agrees"], plan["guard"]["etcd"]["after"]) == (False, after)


def test_plan_of_worker_keeps_tolerance() -> None:
    plan = built(worker()).as_dict()
    assert (plan["guard"]["agrees"], plan["guard"]["etcd"]) == (True, None)
    assert "the node has no member" in render_text(render_removal_plan(plan))


def test_refusal_for_pods_shows_guard_that_agrees() -> None:
    plan = built(worker(pods=(pod("b", "", EMPTY),))).as_dict()
    assert plan["refused"]
    assert plan["guard"]["agrees"] is True


def test_plan_with_force_does_not_contact_dead_host() -> None:
    plan = built(dead(pods=(pod("b", "", EMPTY),)), FORCE)
    assert (names(plan), plan.given_up) == (["guard", "cordon", "member", "key", "node"], True)


def test_blank_host_of_same_machine_needs_no_force() -> None:
    for options in (RemovalOptions(), FORCE):
        plan = built(dead(host=HostInventory(BLANK), pods=(pod("b", "", EMPTY),)), options)
        assert (names(plan), plan.given_up) == (["guard", "cordon", "member", "key", "node"], False)


def test_new_machine_at_address_of_dead_host_is_not_contacted() -> None:
    plan = built(dead(host=HostInventory({**BLANK, "machine_id": "new"})), FORCE)
    assert (names(plan), plan.given_up) == (["guard", "cordon", "member", "key", "node"], True)


def test_member_that_never_started_is_found_by_address() -> None:
    unstarted = dataclasses.replace(member(9, ""), learner=True, healthy=None)
    state = found(
        declared=NodeSpec("cp-1", "2", MASTER, (), address="192.0.2.9"),
        members=(VOTERS[0], unstarted),
        node=None,
    )
    assert state.member == unstarted
    assert "member" in names(built(state))


def test_digest_changes_with_inventory() -> None:
    assert built(found()).digest == built(found()).digest
    assert built(found()).digest != built(found(key="")).digest
    assert built(found()).as_dict()["digest"] == built(found()).digest


def test_credentials_of_lost_host_depend_on_its_roles() -> None:
    of_worker, of_master = (
        list(list_credentials(("node",))),
        list(list_credentials(MASTER)),
    )
    assert not any("sa.key" in item or "etcd" in item for item in of_worker)
    assert any("kubelet-client" in item for item in of_worker)
    for word in ("sa.key", "encryption.conf", "apiserver-etcd-client", "etcd-peer", "minion"):
        assert any(word in item for item in of_master), word
    assert "without force" in advise_on_credentials("cp-1", MASTER)[-1]


def test_roles_are_union_of_declaration_and_member() -> None:
    declared = NodeSpec("cp-1", "2", ("master",), ())
    assert NodeInventory("cp-1", declared=declared, members=VOTERS).roles == ("master", "etcd")
    assert select_pods_to_evict([]) == []
