"""Source of a snapshot, the space it needs, and the old snapshots to delete."""

from __future__ import annotations

from metalk8s_expand.cluster.etcd import snapshot_policy
from metalk8s_expand.cluster.etcd.members import Member

CLUSTER = 0xABC


def member(name: str, **changes: object) -> Member:
    fields = {"healthy": True, "client_url": f"https://{name}:2379", **changes}
    return Member(1, name, **fields)  # type: ignore[arg-type]


def names(*members: Member, local: str = "") -> list[str]:
    return [
        item.name
        for item in snapshot_policy.rank_members_for_download(
            members, lambda url: bool(local) and local in url
        )
    ]


def test_sources_are_local_voter_first_and_leader_last() -> None:
    members = member("a", is_leader=True), member("b"), member("c")
    assert names(*members) == ["b", "c", "a"]
    assert names(*members, local="c") == ["c", "b", "a"]
    assert names(*members, local="a") == ["b", "c", "a"]


def test_sources_are_healthy_voters_only() -> None:
    ill = (
        member("a", healthy=False),
        member("b", healthy=None),
        member("c", learner=True),
        member("d", client_url=""),
    )
    assert names(*ill) == []


def test_needed_space_depends_on_largest_store() -> None:
    assert (
        snapshot_policy.estimate_size(
            [member("a", db_size=1000), member("b", db_size=2000), member("c")]
        )
        == 2200
    )
    assert snapshot_policy.estimate_size([member("a")]) is None


def test_surplus_returns_oldest_snapshots_of_cluster() -> None:
    snapshots = [
        snapshot_policy.format_snapshot_name(CLUSTER, f"2026112219470{number}")
        for number in range(5)
    ]
    others = [
        snapshot_policy.format_snapshot_name(CLUSTER + 1, "1"),
        "etcd.db",
        "notes.txt",
        f".{snapshots[0]}.partial",
        f"{snapshots[0]}.gpg",
    ]
    assert (
        snapshot_policy.select_expired([*snapshots, *others], CLUSTER, 3, snapshots[4])
        == snapshots[:2]
    )
    assert (
        snapshot_policy.select_expired([*snapshots, *others], CLUSTER, 1, snapshots[4])
        == snapshots[:4]
    )
    assert snapshot_policy.select_expired([*snapshots, *others], CLUSTER, 5, snapshots[4]) == []
    assert snapshot_policy.select_expired(snapshots, CLUSTER, 1, snapshots[0]) == snapshots[1:], (
        "that of this run stays, whatever its name"
    )


def test_leftovers_are_partial_files_of_cluster() -> None:
    own, other = (
        snapshot_policy.format_partial_name(snapshot_policy.format_snapshot_name(number, "1"))
        for number in (CLUSTER, CLUSTER + 1)
    )
    assert snapshot_policy.select_partial_files(
        [own, other, snapshot_policy.format_snapshot_name(CLUSTER, "1"), ".hidden"], CLUSTER
    ) == [own]
