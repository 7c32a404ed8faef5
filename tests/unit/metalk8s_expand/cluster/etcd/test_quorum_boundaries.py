"""Test the quorum rules at their boundaries, one deviation from a healthy cluster at a time."""

import pytest

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import find_by_node
from tests.fakes.etcd_members import voter


@pytest.mark.parametrize(
    ("changes", "problems"),
    [
        ({}, 0),
        ({"cluster_id": None}, 0),
        ({"cluster_id": 8}, 1),
        ({"learner": True}, 1),
        ({"healthy": None}, 1),
    ],
)
def test_health_of_a_cluster(changes, problems):
    assert len(quorum.find_health_problems([voter(1), voter(2), voter(3, **changes)])) == problems


@pytest.mark.parametrize(("healthy", "problems"), [(3, 0), (2, 0), (1, 1)])
def test_run_without_membership_changes_needs_a_bare_quorum(healthy, problems):
    members = [voter(number, number <= healthy) for number in (1, 2, 3)]

    assert len(quorum.find_steady_state_problems(members)) == problems


@pytest.mark.parametrize("members", [[], [voter(1, learner=True)]])
def test_list_without_voters_is_no_basis_for_a_decision(members):
    assert len(quorum.find_identity_problems(members)) == 1


@pytest.mark.parametrize(("lag", "problems"), [(quorum.MAX_LAG, 0), (quorum.MAX_LAG + 1, 1)])
def test_learner_may_lag_by_the_limit(lag, problems):
    learner = voter(2, learner=True, applied_index=5000 - lag)

    assert len(quorum.find_promote_problems([voter(1), learner], 2)) == problems


def test_promotion_whose_response_was_lost_needs_no_further_quorum():
    assert quorum.find_promote_problems([voter(1), voter(2), voter(3, False)], 2) == []


def test_later_reported_address_finds_the_member():
    addresses = {"cp": ["", "198.51.100.1", "192.0.2.2"]}

    assert find_by_node([voter(1), voter(2)], "cp", addresses) == voter(2)
