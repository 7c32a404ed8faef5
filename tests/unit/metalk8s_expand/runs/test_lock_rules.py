"""Rules of the Lease: who may take it, what is written, and which fields are preserved."""

from __future__ import annotations

from typing import Any

import pytest

from metalk8s_expand.runs.locking import rules
from metalk8s_expand.runs.locking.rules import EPOCH_ORIGIN, Lease, LeaseHolder, RenewalWatch

CLAIM = LeaseHolder("bootstrap_42_ab", "bootstrap", "root", "20261122194700", "expand nodes=cp-1")
STAMP = "2026-11-22T19:47:00.000000Z"
NOW = EPOCH_ORIGIN + 1000.7


def stored(**spec: Any) -> dict[str, Any]:
    fields = {
        "holderIdentity": "other", "leaseTransitions": 7, "acquireTime": "t1", "renewTime": "t2", "leaseDurationSeconds": 30,
    }  # fmt: skip
    metadata = {
        "name": "l",
        "uid": "u",
        "resourceVersion": "5",
        "labels": {"a": "b"},
        "annotations": {"x": "y"},
    }
    return {"metadata": metadata, "spec": {**fields, **spec}}


def lease(**spec: Any) -> Lease:
    return Lease.from_stored(stored(**spec))


def annotations(body: dict[str, Any]) -> dict[str, str]:
    parsed: dict[str, str] = body["metadata"]["annotations"]
    return parsed


@pytest.mark.parametrize(
    "item", [{}, {"spec": None, "metadata": None}, {"spec": {"holderIdentity": None}}]
)
def test_empty_lease_has_no_holder(item: dict[str, Any]) -> None:
    parsed = Lease.from_stored(item)
    assert (parsed.holder, parsed.epoch, parsed.duration, parsed.host) == (
        "",
        0,
        60.0,
        "the holder's host",
    )
    assert RenewalWatch().observe(parsed, 1.0).can_take(parsed, "me", 1.0)


def test_new_lease_has_higher_epoch_than_deleted_lease() -> None:
    body = rules.build_acquired(None, CLAIM, STAMP, NOW, 60)
    assert (body["metadata"]["name"], body["metadata"]["namespace"]) == (
        "metalk8s-expand",
        "kube-system",
    )
    assert body["spec"] == {
        "holderIdentity": CLAIM.identity, "leaseDurationSeconds": 60, "acquireTime": STAMP, "renewTime": STAMP,
        "leaseTransitions": 1000,
    }  # fmt: skip
    assert rules.build_acquired(None, CLAIM, STAMP, 5.0, 60)["spec"]["leaseTransitions"] == 1, (
        "a clock that was never set"
    )


def test_takeover_raises_epoch_and_preserves_unknown_fields() -> None:
    body = rules.build_acquired(lease(strategy="OldestEmulationVersion"), CLAIM, STAMP, NOW, 60)
    assert body["spec"] == {
        "holderIdentity": CLAIM.identity, "leaseDurationSeconds": 60, "acquireTime": STAMP, "renewTime": STAMP,
        "leaseTransitions": 8, "strategy": "OldestEmulationVersion",
    }  # fmt: skip
    assert body["metadata"]["resourceVersion"] == "5"
    assert body["metadata"]["labels"] == {"a": "b"}
    assert annotations(body) == {
        "x": "y",
        "metalk8s-expand.scality.com/host": "bootstrap",
        "metalk8s-expand.scality.com/user": "root",
        "metalk8s-expand.scality.com/run": "20261122194700",
        "metalk8s-expand.scality.com/doing": "expand nodes=cp-1",
    }


def test_own_lease_is_renewed_and_not_taken_again() -> None:
    body = rules.build_acquired(lease(holderIdentity=CLAIM.identity), CLAIM, STAMP, NOW, 60)
    assert body == stored(holderIdentity=CLAIM.identity, renewTime=STAMP)


def test_released_lease_has_no_holder_and_keeps_epoch() -> None:
    held = Lease.from_stored(rules.build_acquired(lease(), CLAIM, STAMP, NOW, 60))
    body = rules.build_released(held, "t9")
    assert (body["spec"]["holderIdentity"], body["spec"]["leaseTransitions"]) == (None, 8)
    last = {"metalk8s-expand.scality.com/run": "20261122194700"}
    assert annotations(body) == {"x": "y", **last}, "the next run gets a greater ID"
    assert (
        rules.build_acquired(Lease.from_stored(body), CLAIM, STAMP, NOW, 60)["spec"][
            "leaseTransitions"
        ]
        == 9
    )


def test_written_lease_does_not_change_read_object() -> None:
    item = stored()
    for body in (
        rules.build_acquired(Lease.from_stored(item), CLAIM, STAMP, NOW, 60),
        rules.build_renewed(Lease.from_stored(item), "t9"),
    ):
        assert body["spec"] != item["spec"]
    assert item == stored()


def test_holder_title_names_run_user_and_host() -> None:
    held = Lease.from_stored(rules.build_acquired(lease(), CLAIM, STAMP, NOW, 60))
    assert held.description == (
        "expand nodes=cp-1 (run 20261122194700 of root on bootstrap), since 2026-11-22T19:47:00Z"
    )
    assert held.host == "bootstrap"
    # A Lease that was made by hand has only the identity of its holder.
    assert lease().description == "other, since t1"


def test_lease_expires_after_duration_without_renewal() -> None:
    watch = RenewalWatch().observe(lease(), 100.0)
    assert not watch.can_take(lease(), "me", 100.0)
    assert watch.observe(lease(), 129.0) == watch, "an unchanged Lease does not restart the timer"
    assert not watch.can_take(lease(), "me", 130.0)
    assert watch.can_take(lease(), "me", 130.1)


@pytest.mark.parametrize(
    "change",
    [{"renewTime": "t3"}, {"leaseTransitions": 8}, {"holderIdentity": "third"}],
    ids=lambda change: next(iter(change)),
)
def test_renewal_restarts_lease_duration(change: dict[str, Any]) -> None:
    watch = RenewalWatch().observe(lease(), 100.0).observe(lease(**change), 129.0)
    assert not watch.can_take(lease(**change), "me", 158.0)
    assert watch.can_take(lease(**change), "me", 159.1)


def test_new_lease_of_same_name_restarts_lease_duration() -> None:
    again = stored()
    again["metadata"]["uid"] = "u2"
    assert (
        RenewalWatch().observe(lease(), 100.0).observe(Lease.from_stored(again), 129.0).since
        == 129.0
    )


def test_write_without_new_time_restarts_lease_duration() -> None:
    """The holder's clock may have jumped back to the time of an earlier renewal."""
    again = stored()
    again["metadata"]["resourceVersion"] = "6"
    assert (
        RenewalWatch().observe(lease(), 100.0).observe(Lease.from_stored(again), 129.0).since
        == 129.0
    )


@pytest.mark.parametrize(
    "renewed", ["1970-01-01T00:00:00.000000Z", "2999-01-01T00:00:00.000000Z", "", "nonsense"]
)
def test_times_in_lease_do_not_matter(renewed: str) -> None:
    parsed = lease(renewTime=renewed)
    watch = RenewalWatch().observe(parsed, 5.0)
    assert not watch.can_take(parsed, "me", 35.0)
    assert watch.can_take(parsed, "me", 35.1)


def test_duration_of_holder_applies() -> None:
    parsed = lease(leaseDurationSeconds=2)
    assert RenewalWatch().observe(parsed, 0.0).can_take(parsed, "me", 2.1)


@pytest.mark.parametrize(
    ("now", "expired"), [(10.0, False), (63.9, False), (64.0, True), (1e9, True)]
)
def test_holder_stops_before_lease_expires(now: float, expired: bool) -> None:
    assert rules.has_expired(10.0, 60.0, now) is expired
