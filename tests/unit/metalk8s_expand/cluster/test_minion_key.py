"""Test that a minion's key is accepted only if it matches the key read over SSH."""

from __future__ import annotations

import pytest

from metalk8s_expand.cluster.hosts import minion_key
from metalk8s_expand.platform.errors import ConflictError, DeployError
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
from tests.fakes.clock import FakeClock
from tests.fakes.keys import FakeKeys
from tests.fakes.minions import FakeMinions

PEM = "-----BEGIN PUBLIC KEY-----\nMIIBIjANBgkq\nhkiG9w0BAQEF\n-----END PUBLIC KEY-----\n"
OTHER = PEM.replace("MIIB", "MIIC")
DENIED = "minions_denied"
# A ping without a response, and the pause that follows it.
ATTEMPT_S = 3.2


def key_of(
    clock: FakeClock, key: str = PEM, directory: str = minion_key.PENDING, arrives: float = 0.0
) -> FakeKeys:
    """Return the keys of a master that has this key of w-1 after ``arrives`` seconds."""
    return FakeKeys({"w-1": (directory, key)}, clock, clock.time + arrives)


def minions_of(keys: FakeKeys, answers: float = 0.0, flips: int = 0) -> FakeMinions:
    """Return minions that respond to a ping after ``answers`` seconds."""
    return FakeMinions(keys=keys, pings_at=keys.clock.monotonic() + answers, flips=flips)


class TestAdmission:
    """A key that was read over SSH is accepted before the minion sends it."""

    def admit(self, keys: FakeKeys, public_key: str = PEM) -> bool:
        return minion_key.preaccept(keys, "w-1", public_key)  # type: ignore[arg-type]

    def test_unknown_key_is_added_as_accepted(self, clock: FakeClock) -> None:
        keys = FakeKeys(clock=clock)
        assert self.admit(keys)
        assert keys.known == {"w-1": (minion_key.ACCEPTED, PEM)}

    def test_pending_key_of_the_host_is_accepted(self, clock: FakeClock) -> None:
        keys = key_of(clock)
        assert self.admit(keys, PEM.replace("\n", "\r\n"))
        assert (keys.added, keys.accepted) == ([], ["w-1"])

    def test_accepted_key_of_the_host_changes_nothing(self, clock: FakeClock) -> None:
        keys = key_of(clock, directory=minion_key.ACCEPTED)
        assert not self.admit(keys)
        assert (keys.added, keys.accepted) == ([], [])

    @pytest.mark.parametrize(
        "directory", [minion_key.PENDING, minion_key.ACCEPTED, DENIED, "minions_rejected"]
    )
    def test_key_of_another_host_is_a_conflict_and_stays(
        self, clock: FakeClock, directory: str
    ) -> None:
        keys = key_of(clock, OTHER, directory)
        with pytest.raises(ConflictError, match="but the host shows") as error:
            self.admit(keys)
        assert error.value.code == "minion-key-mismatch"
        assert (keys.added, keys.accepted) == ([], [])
        assert keys.known == {"w-1": (directory, OTHER)}
        assert error.value.node == "w-1"

    @pytest.mark.parametrize("directory", [DENIED, "minions_rejected"])
    def test_rejected_key_of_the_host_stays_rejected(
        self, clock: FakeClock, directory: str
    ) -> None:
        keys = key_of(clock, directory=directory)
        with pytest.raises(ConflictError, match=f"is in {directory} and not accepted") as error:
            self.admit(keys)
        assert error.value.code == "minion-key-rejected"
        assert keys.known == {"w-1": (directory, PEM)}
        assert "salt-key --delete w-1" in str(error.value.hint)
        assert error.value.log

    def wait(self, keys: FakeKeys, minions: FakeMinions, clock: FakeClock) -> None:
        minion_key.wait_for_response(keys, minions, "w-1", PEM, clock)  # type: ignore[arg-type]

    def test_response_from_the_minion_ends_the_wait(self, clock: FakeClock) -> None:
        keys = key_of(clock, directory=minion_key.ACCEPTED)
        self.wait(keys, minions_of(keys, answers=10), clock)
        assert 10 <= clock.time - 1000 <= 10 + ATTEMPT_S

    @pytest.mark.parametrize("delay_s", [11, 47, 200])
    def test_late_response_ends_the_wait(self, clock: FakeClock, delay_s: int) -> None:
        keys = key_of(clock, directory=minion_key.ACCEPTED)
        self.wait(keys, FakeMinions(keys=keys, ping_delay_s=delay_s), clock)
        assert delay_s <= clock.time - 1000 <= delay_s + ATTEMPT_S

    def test_error_from_the_minion_is_no_response(self, clock: FakeClock) -> None:
        keys = key_of(clock, directory=minion_key.ACCEPTED)
        minions = FakeMinions(keys=keys, answers={"w-1": "'test.ping' is not available."})
        with pytest.raises(DeployError) as error:
            self.wait(keys, minions, clock)
        assert error.value.code == "minion-unresponsive"

    def test_silent_minion_gets_ever_fewer_pings(self, clock: FakeClock) -> None:
        keys = key_of(clock, directory=minion_key.ACCEPTED)
        minions = minions_of(keys, answers=200)
        self.wait(keys, minions, clock)
        assert clock.time - 1000 <= 215
        assert len(minions.asked) < 30

    def test_acceptance_that_the_master_undoes_is_repeated(self, clock: FakeClock) -> None:
        keys = key_of(clock, directory=minion_key.ACCEPTED)
        self.wait(keys, minions_of(keys, flips=2), clock)
        assert keys.accepted == ["w-1"] * 2

    def test_unresponsive_minion_is_an_error_with_its_logs(self, clock: FakeClock) -> None:
        keys = key_of(clock, directory=minion_key.ACCEPTED)
        with pytest.raises(DeployError, match=r"does not respond to test\.ping") as error:
            self.wait(keys, minions_of(keys, answers=1000), clock)
        assert error.value.code == "minion-unresponsive"
        assert clock.time - 1000 == pytest.approx(minion_key.RESPONSE_TIMEOUT_S, abs=ATTEMPT_S)
        assert "4505" in str(error.value.hint)
        assert error.value.log

    def test_key_that_is_exchanged_during_the_wait_is_never_accepted(
        self, clock: FakeClock
    ) -> None:
        keys = key_of(clock, OTHER)
        with pytest.raises(DeployError, match="but the host shows"):
            self.wait(keys, minions_of(keys), clock)
        assert keys.accepted == []


@pytest.mark.parametrize(
    "text", [PEM, PEM.strip(), PEM.replace("\n", "\r\n"), f"\n  {PEM}\n", PEM.replace("q\nh", "qh")]
)
def test_fingerprints_ignore_white_space(text: str) -> None:
    assert compute_fingerprint(text) == compute_fingerprint(PEM)
    assert len(compute_fingerprint(text)) == 95


def test_fingerprints_differ() -> None:
    assert compute_fingerprint(PEM) != compute_fingerprint(OTHER)
