"""Test the quorum guard: after an allowed change, a failure of the new member cannot cost quorum."""

from __future__ import annotations

import itertools

import mock
import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.cluster.etcd import members as etcd_members
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Alarm, Member, find_by_node


def member(number: int, healthy: bool | None = True, **changes: object) -> Member:
    fields = {
        "id": number, "name": f"m{number}", "peer_urls": (f"https://192.0.2.{number}:2380",), "healthy": healthy,
        "cluster_id": 7, "raft_index": 5000, "applied_index": 5000,
    }  # fmt: skip
    return Member(**{**fields, **changes})  # type: ignore[arg-type]


def voters(healthy: int, ill: int = 0) -> list[Member]:
    return [member(n, n <= healthy) for n in range(1, healthy + ill + 1)]


NEW = ("new", "https://192.0.2.9:2380")
LEARNER = member(9, name="new", learner=True)


@pytest.mark.parametrize(
    ("healthy", "ill", "allowed"),
    [
        (1, 0, True), (0, 1, False),
        (2, 0, True), (1, 1, False),
        (3, 0, True), (2, 1, False),
        (4, 0, True), (3, 1, True), (2, 2, False),
        (5, 0, True), (4, 1, True), (3, 2, False),
        (7, 0, True), (5, 2, True), (4, 3, False),
    ],
)  # fmt: skip
def test_add_and_promote_follow_same_rule(healthy: int, ill: int, allowed: bool) -> None:
    members = voters(healthy, ill)
    assert (quorum.find_add_problems(members, *NEW) == []) is allowed
    assert (quorum.find_promote_problems([*members, LEARNER], 9) == []) is allowed


def test_voter_of_unknown_health_counts_as_unhealthy() -> None:
    assert quorum.find_add_problems([member(1), member(2), member(3, None)], *NEW)


@pytest.mark.parametrize(("healthy", "ill"), list(itertools.product(range(2, 8), range(4))))
def test_quorum_survives_new_member_that_never_starts(healthy: int, ill: int) -> None:
    if not quorum.find_add_problems(voters(healthy, ill), *NEW):
        assert healthy >= quorum.compute_quorum(healthy + ill + 1)


@pytest.mark.parametrize(
    "obstacle",
    [
        pytest.param([], id="nobody"),
        pytest.param([LEARNER], id="no voter"),
        pytest.param([*voters(3), member(4, learner=True)], id="foreign learner"),
        pytest.param([*voters(3), member(4, name="")], id="nameless member"),
        pytest.param(
            [*voters(4), member(9, name="", healthy=None)],
            id="the newcomer is a voter that never started",
        ),
        pytest.param([*voters(4), member(9, name="new")], id="the newcomer votes already"),
        pytest.param([*voters(4), member(5, name="new")], id="the name is taken"),
        pytest.param([*voters(3), member(4, cluster_id=8)], id="two clusters"),
        pytest.param([*voters(3), member(4, alarms=(Alarm(1, "NOSPACE"),))], id="an alarm"),
    ],
)
def test_unsafe_addition_is_rejected(obstacle: list[Member]) -> None:
    assert quorum.find_add_problems(obstacle, *NEW)


@pytest.mark.parametrize("name", ["", "new"])
def test_learner_of_interrupted_run_is_no_obstacle(name: str) -> None:
    assert (
        quorum.find_add_problems(
            [*voters(3), member(9, name=name, learner=True, healthy=None)], *NEW
        )
        == []
    )


@pytest.mark.parametrize(
    ("changes", "word"),
    [
        ({"name": ""}, "never started"),
        ({"healthy": None, "error": "refused"}, "refused"),
        ({"healthy": False}, "unhealthy"),
        ({"applied_index": None}, "unknown"),
        ({"applied_index": 3999}, "1001"),
    ],
)
def test_unready_learner_is_not_promoted(changes: dict[str, object], word: str) -> None:
    learner = member(9, **{"name": "new", "learner": True, **changes})  # type: ignore[arg-type]
    [problem] = quorum.find_promote_problems([*voters(3), learner], 9)
    assert word in str(problem)


def test_promoting_a_voter_passes_and_a_missing_member_is_rejected() -> None:
    assert quorum.find_promote_problems(voters(3), 3) == []
    assert quorum.find_promote_problems(voters(3), 99)
    assert quorum.find_promote_problems([*voters(3), LEARNER, member(8, learner=True)], 9)


def test_lag_is_distance_to_most_advanced_healthy_voter() -> None:
    ahead, ill = member(2, raft_index=6000), member(3, False, raft_index=9000)
    assert quorum.compute_lag([member(1), ahead, ill], LEARNER) == 1000
    assert quorum.compute_lag([member(1, raft_index=None)], LEARNER) is None
    assert quorum.compute_lag([member(1)], member(9, applied_index=5001)) == 0


@pytest.mark.parametrize(
    ("healthy", "ill", "leaving", "allowed"),
    [
        (1, 0, 1, False),
        (2, 0, 1, True), (1, 1, 2, False), (1, 1, 1, False),
        (3, 0, 1, True), (2, 1, 3, True), (2, 1, 1, False), (1, 2, 3, False),
        (4, 0, 1, True), (3, 1, 4, True), (3, 1, 1, True), (2, 2, 4, False),
        (5, 0, 1, True), (3, 2, 5, True), (3, 2, 1, False),
    ],
)  # fmt: skip
def test_remove_requires_quorum_before_and_after(
    healthy: int, ill: int, leaving: int, allowed: bool
) -> None:
    assert (quorum.find_remove_problems(voters(healthy, ill), leaving) == []) is allowed


def test_learner_may_be_removed_while_quorum_exists() -> None:
    assert quorum.find_remove_problems([*voters(1), LEARNER], 9) == []
    assert quorum.find_remove_problems([*voters(1, 1), LEARNER], 9)
    assert quorum.find_remove_problems(voters(3), 99)


@pytest.mark.parametrize(
    "other",
    [member(8, learner=True), member(8, name="", healthy=None)],
    ids=["learner", "unstarted"],
)
def test_removal_during_unfinished_addition_is_rejected(other: Member) -> None:
    members = [*voters(4), other]
    [problem] = quorum.find_remove_problems(members, 1)
    assert "from another run" in str(problem)
    assert str(problem).endswith(" member remove 8")
    assert quorum.find_remove_problems(members, other.id) == []


def test_unfinished_additions_can_each_be_removed() -> None:
    members = [*voters(4), member(7, name="", healthy=None), member(8, learner=True)]
    assert (quorum.find_remove_problems(members, 7), quorum.find_remove_problems(members, 8)) == (
        [],
        [],
    )


def test_messages_name_unhealthy_members() -> None:
    [problem] = quorum.find_add_problems(
        [member(1), member(2, False, error="connection refused")], *NEW
    )
    assert "m2: connection refused" in str(problem)


def test_alarm_blocks_every_change_and_is_reported_once() -> None:
    members = [member(number, alarms=(Alarm(2, "NOSPACE"),)) for number in (1, 2, 3)]
    learner = member(9, name="new", learner=True)
    [problem] = quorum.find_alarm_problems(members)
    assert str(problem).startswith("etcd has the alarm NOSPACE of member m2 (2): ")
    assert str(problem).endswith("then disarm the alarm; the commands are in docs/repair-etcd.md")
    for refused in (
        quorum.find_add_problems(members, *NEW),
        quorum.find_promote_problems([*members, learner], 9),
        quorum.find_remove_problems(members, 1),
        quorum.find_steady_state_problems(members),
        quorum.find_health_problems(members),
    ):
        assert refused == [problem]


@pytest.mark.parametrize(
    ("alarm", "words"),
    [
        (Alarm(2, "CORRUPT"), "CORRUPT of member m2 (2): the data of this member differs"),
        (Alarm(255, "NEW"), "NEW of member unnamed (ff): look up this alarm"),
    ],
)
def test_alarm_is_named_with_its_member(alarm: Alarm, words: str) -> None:
    [problem] = quorum.find_alarm_problems([member(1), member(2, alarms=(alarm,))])
    assert words in str(problem)


OLD, OTHER = "https://192.0.2.2:2380", "https://192.0.2.3:2380"
NODES = {"cp-2": ["192.0.2.2"], "cp-3": ["192.0.2.3"]}


@pytest.mark.parametrize(
    ("addresses", "expected_id"),
    [
        pytest.param({"cp-2": ["192.0.2.2"]}, 1, id="declared"),
        pytest.param({"cp-2": ["", "192.0.2.2"]}, 1, id="reported by the kubelet"),
        pytest.param({"cp-2": ["", "192.0.2.2"], "cp-1": ["192.0.2.2"]}, None, id="another's"),
        pytest.param({"cp-2": ["192.0.2.9", "192.0.2.2"]}, 1, id="the host has moved"),
        pytest.param({"cp-2": ["192.0.2.9"]}, None, id="unknown"),
        pytest.param({}, None, id="no address is known"),
    ],
)
@pytest.mark.parametrize("name", ["", "cp-3", "cp-2.example.com"])
def test_member_belongs_to_node_with_its_peer_url(
    name: str, addresses: dict[str, list[str]], expected_id: int | None
) -> None:
    members = [member(1, name=name, peer_urls=(OLD,)), member(2, name="x", peer_urls=(OTHER,))]
    own = find_by_node(members, "cp-2", addresses)
    assert (own.id if own else None) == expected_id


def test_address_has_several_spellings() -> None:
    members = [member(1, peer_urls=("https://[fd00::11]:2380",))]
    for address in ("fd00::11", "FD00:0:0::0011", "[fd00::11]"):
        assert find_by_node(members, "cp-2", {"cp-2": [address]}) == members[0]


def test_name_decides_only_at_address_of_no_other_node() -> None:
    moved = {**NODES, "cp-2": ["192.0.2.9"]}
    left = member(1, name="cp-2", peer_urls=(OLD,))
    assert find_by_node([left], "cp-2", moved) == left
    copied = member(1, name="cp-2", peer_urls=(OTHER,))
    assert find_by_node([copied], "cp-2", moved) is None
    assert find_by_node([copied], "cp-3", moved) == copied


def test_members_of_large_cluster_are_matched_in_linear_time() -> None:
    addresses = {
        f"w-{number}": ["", f"10.1.{number // 250}.{number % 250}"] for number in range(3000)
    }
    addresses["w-7"] = ["192.0.2.1"]
    peer_url = etcd_members.format_peer_url
    calls = 0

    def count_peer_url(address: str) -> str:
        nonlocal calls
        calls += 1
        assert calls < 10 * len(addresses), "each node is compared with every other node"
        return peer_url(address)

    with mock.patch.object(etcd_members, "format_peer_url", count_peer_url):
        members = [find_by_node(voters(3), name, addresses) for name in addresses]
    assert [match.id for match in members if match] == [1]
    assert calls > 0


def test_member_of_another_cluster_may_go_and_no_other() -> None:
    members = [member(1), member(2), member(3, healthy=False, cluster_id=8)]
    assert quorum.find_remove_problems(members, 3) == []
    assert "different clusters" in str(quorum.find_remove_problems(members, 1)[0])


MEMBERS = st.lists(
    st.tuples(
        st.sampled_from([True, False, None]), st.sampled_from(["m", ""]), st.booleans(),
        st.sampled_from([7, 7, 7, 8, None]),
    ),
    max_size=7,
)  # fmt: skip


@given(MEMBERS, st.integers(1, 8))
def test_no_allowed_change_costs_the_quorum(
    states: list[tuple[bool, str, bool, int]], of: int
) -> None:
    """For any member states, the currently healthy voters are still a quorum after the change."""
    members = [
        member(number, healthy, name=name and f"m{number}", learner=learner, cluster_id=cluster)
        for number, (healthy, name, learner, cluster) in enumerate(states, 1)
    ]
    count, healthy = len(quorum.list_voters(members)), len(quorum.list_healthy_voters(members))
    if not quorum.find_add_problems(members, *NEW):
        assert healthy >= quorum.compute_quorum(count + 1) or count == healthy == 1
    leaving = [item for item in members if item.id == of]
    if leaving and not leaving[0].learner and not quorum.find_remove_problems(members, of):
        staying = [item for item in members if item.id != of]
        assert len(quorum.list_healthy_voters(staying)) >= quorum.compute_quorum(count - 1)
        assert healthy >= quorum.compute_quorum(count)
        assert len({item.cluster_id for item in staying} - {None}) <= 1
    if leaving and leaving[0].learner and not quorum.find_promote_problems(members, of):
        assert leaving[0].healthy
        assert healthy >= quorum.compute_quorum(count + 1) or count == healthy == 1
