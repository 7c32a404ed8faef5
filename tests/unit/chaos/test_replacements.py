"""Test the chaos cases of ``replace_node``, and the check that a replacement is never wiped."""

import pytest

from metalk8s_expand.cluster.config import settings
from tests.chaos import __main__ as program
from tests.chaos import cases, invariants, results


@pytest.mark.parametrize(
    ("name", "command", "declared"),
    [
        ("same-name", "replace_node cp-1", ["cp-1"]),
        ("new-name", "replace_node cp-1 new=cp-2", ["cp-2"]),
        ("reinstalled", "replace_node cp-2 force=True", ["cp-1", "cp-2"]),
    ],
)
def test_replacement_is_declared_on_its_new_host(name, command, declared):
    selected = program.chosen(program.parser().parse_args([f"--replacement={name}"]))

    assert {" ".join(case.command) for case in selected} == {command}
    case = selected[0]
    nodes = settings.parse(cases.pillar(case.declared, case.addresses)["metalk8s_expand"]).nodes
    assert sorted(nodes) == declared
    assert str(nodes[case.newcomer].address) == cases.ADDRESSES["cp-2"]
    assert case.hosts == ("bootstrap", "cp-1", "cp-2")


@pytest.mark.parametrize("tree", cases.BOUNDARIES)
def test_run_has_only_one_command(tree):
    chains = results.chains(cases.list_boundary_cases(tree), {}, lambda _: 6)

    assert all(len({case.command for case in chain}) == 1 for chain in chains)


@pytest.mark.parametrize(
    ("uids", "is_good"),
    [
        (["old", "old", "", "new", "new"], True),
        (["", "new"], True),
        (["old", "old"], False),
        (["old", ""], False),
        (["old", "new", ""], False),
        (["", "new", "", "new"], False),
        (["old", "new", "newer"], False),
    ],
)
def test_identity_must_appear_and_then_stay(uids, is_good):
    problems = invariants.identity_problems([{"Node UID": uid} for uid in uids])

    assert (not problems) == is_good
