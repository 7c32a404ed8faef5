"""Every lab test finds the state that it has named, whatever the tests before it did."""

import mock
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.lab.snapshots import SharedLab, Snapshot, Usage, new_cluster


class FakeCluster:
    """Its disk is the list of everything that was done to it."""

    name = "fake"

    def __init__(self):
        self.disk = None
        self.saved = {}
        self.calls = []

    def create(self):
        self.destroy()
        self.disk = []
        self.build(new_cluster.name)

    def destroy(self):
        self.disk = None
        self.saved = {}

    def build(self, name):
        self.calls.append(f"build {name}")
        self.disk.append(name)
        assert name != "broken"

    def save(self, name):
        self.calls.append(f"save {name}")
        self.saved[name] = list(self.disk)

    def restore(self, name):
        self.calls.append(f"restore {name}")
        self.disk = list(self.saved[name])

    def list_snapshots(self):
        return set(self.saved)


def define(name, parent):
    return Snapshot(name, parent, lambda cluster: cluster.build(name))


EXPANDED = define("expanded", new_cluster)
REMOVED = define("removed", EXPANDED)
REPLACED = define("replaced", EXPANDED)
SNAPSHOTS = (new_cluster, EXPANDED, REMOVED, REPLACED)
MARKS = [
    *((start, end) for start in SNAPSHOTS for end in (start, None)),
    *((end.parent, end) for end in SNAPSHOTS[1:]),
]
SELECTIONS = st.lists(st.sampled_from(MARKS), max_size=8)


def run(cluster, marks, failing=(), is_kept=False, is_sorted=True):
    lab = SharedLab(is_kept)
    usages = [Usage(cluster, *mark) for mark in marks]
    if is_sorted:
        usages.sort(key=lambda usage: usage.sort_key)
    for position, usage in enumerate(usages):
        lab.set_up(usage, usages[position + 1 :])
        assert cluster.disk == [step.name for step in usage.start.lineage]
        if position in failing:
            cluster.disk.append("damage")
            lab.record_failure()
        elif usage.end is not usage.start:
            cluster.disk.append(usage.end.name if usage.end else "change")
    lab.close()


@given(SELECTIONS, st.sets(st.integers(0, 7)), st.booleans(), st.booleans())
def test_any_selection_finds_its_snapshots_despite_failures(marks, failing, is_kept, is_sorted):
    cluster = FakeCluster()
    for _ in range(2):
        run(cluster, marks, failing, is_kept, is_sorted)

    assert is_kept or cluster.disk is None


@given(SELECTIONS)
def test_passing_tests_build_no_snapshot_twice(marks):
    cluster = FakeCluster()

    run(cluster, marks)

    builds = [call for call in cluster.calls if call.startswith("build")]
    assert len(builds) == len(set(builds))


def test_chain_of_passing_tests_needs_no_reboot():
    cluster = FakeCluster()

    run(cluster, [(EXPANDED, REMOVED), (EXPANDED, EXPANDED), (new_cluster, EXPANDED)])

    assert cluster.calls == ["build new_cluster"]


def test_test_is_repeated_from_the_snapshot_of_a_kept_lab():
    cluster = FakeCluster()
    run(cluster, [(REMOVED, None)], is_kept=True)
    cluster.calls.clear()

    run(cluster, [(REMOVED, None)], is_kept=True)

    assert cluster.calls == ["restore removed"]


def test_snapshot_that_cannot_be_built_is_tried_once_and_spares_the_others():
    cluster, lab = FakeCluster(), SharedLab(is_kept=False)
    broken = Usage(cluster, define("broken", EXPANDED), None)
    other = Usage(cluster, REMOVED, None)

    for error in (AssertionError, pytest.fail.Exception):
        with pytest.raises(error):
            lab.set_up(broken, [other])
    lab.set_up(other, [])

    assert cluster.calls.count("build broken") == 1
    assert cluster.disk == ["new_cluster", "expanded", "removed"]


@pytest.mark.parametrize("method", ["save", "restore"])
def test_snapshot_that_does_not_survive_a_reboot_fails_one_test(method):
    cluster, lab = FakeCluster(), SharedLab(is_kept=False)
    usage = Usage(cluster, EXPANDED, None)
    failures = 0

    with mock.patch.object(cluster, method, side_effect=TimeoutError):
        for _ in range(5):
            try:
                lab.set_up(usage, [usage])
            except TimeoutError:
                failures += 1
                lab.record_failure()

    assert failures == 1
