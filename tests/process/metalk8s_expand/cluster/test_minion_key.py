"""Read the key of a minion through a real SSH server."""

from __future__ import annotations

from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.hosts import minion_key
from metalk8s_expand.platform.errors import (
    ConflictError,
    DeadlineError,
    DeployError,
    UnreachableError,
)
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
from metalk8s_expand.platform.ssh.client import SshClient
from tests.fakes.clock import FakeClock
from tests.fakes.keys import FakeKeys
from tests.fakes.minions import FakeMinions
from tests.ports import free_port
from tests.process.metalk8s_expand.conftest import Sshd
from tests.unit.metalk8s_expand.cluster.test_minion_key import (
    DENIED,
    OTHER,
    PEM,
    key_of,
    minions_of,
)


@pytest.fixture
def host(sshd: Sshd) -> Sshd:
    """A host whose minion key is PEM, with different line endings."""
    key_file = sshd.base / "minion.pub"
    key_file.write_text(PEM.replace("\n", "\r\n"))
    sshd.force(f"cat {key_file}")
    return sshd


def accept(keys: Any, minions: Any, sshd: Sshd, timeout: float = 60.0) -> dict[str, str]:
    return minion_key.accept(keys, minions, SshClient(), sshd.target(), timeout, keys.clock)


def test_key_of_host_is_accepted(host: Sshd, clock: FakeClock) -> None:
    keys = key_of(clock, arrives=10)
    assert minion_key.predict_change(keys, "w-1") is not None  # type: ignore[arg-type]
    assert accept(keys, minions_of(keys, answers=20), host) == {
        "accepted": compute_fingerprint(PEM)
    }
    assert keys.accepted == ["w-1"]


def test_second_run_changes_nothing(host: Sshd, clock: FakeClock) -> None:
    keys = key_of(clock, directory=minion_key.ACCEPTED)
    assert minion_key.predict_change(keys, "w-1") is None  # type: ignore[arg-type]
    assert accept(keys, minions_of(keys), host) == {}
    assert keys.accepted == []


def test_acceptance_that_is_undone_is_repeated(host: Sshd, clock: FakeClock) -> None:
    keys = key_of(clock)
    assert "accepted" in accept(keys, minions_of(keys, flips=2), host)
    assert keys.accepted == ["w-1"] * 3


@pytest.mark.parametrize("directory", [minion_key.PENDING, minion_key.ACCEPTED, DENIED])
def test_key_that_differs_from_host_is_never_accepted(
    host: Sshd, clock: FakeClock, directory: str
) -> None:
    keys = key_of(clock, OTHER, directory)
    with pytest.raises(ConflictError) as error:
        accept(keys, minions_of(keys), host)
    assert keys.accepted == []
    assert compute_fingerprint(PEM) in error.value.message
    assert compute_fingerprint(OTHER) in error.value.message
    assert "salt-key --delete w-1" in str(error.value.hint)
    assert error.value.node == "w-1"


def test_key_that_is_exchanged_meanwhile_is_not_accepted(host: Sshd, clock: FakeClock) -> None:
    keys = key_of(clock)
    minions = minions_of(keys)

    def exchanged(*job: Any) -> tuple[str, dict[str, Any]]:
        keys.known["w-1"] = (minion_key.PENDING, OTHER)
        return "1", {}

    minions.send_job = exchanged  # type: ignore[method-assign, assignment]
    with pytest.raises((ConflictError, DeadlineError), match="shows"):
        accept(keys, minions, host)
    assert keys.accepted == ["w-1"]


def test_busy_master_is_retried(host: Sshd, clock: FakeClock) -> None:
    keys = key_of(clock)
    minions = minions_of(keys)
    send_job, refusals = minions.send_job, iter(range(3))

    def busy(*job: Any) -> tuple[str, dict[str, Any]]:
        if next(refusals, None) is not None:
            raise UnreachableError("the Salt master cannot contact w-1: Salt request timed out")
        return send_job(*job)

    minions.send_job = busy  # type: ignore[method-assign, assignment]
    accept(keys, minions, host)
    assert keys.accepted == ["w-1"]


@pytest.mark.parametrize("directory", [DENIED, "minions_rejected"])
def test_denied_key_stays_denied(host: Sshd, clock: FakeClock, directory: str) -> None:
    keys = key_of(clock, directory=directory)
    with pytest.raises(DeadlineError, match=directory) as error:
        accept(keys, minions_of(keys), host)
    assert "salt-key --print w-1" in str(error.value.summary)
    assert keys.accepted == []


def test_key_that_never_arrives_is_an_error(host: Sshd, clock: FakeClock) -> None:
    keys = key_of(clock, arrives=1000)
    with pytest.raises(DeadlineError, match="no key of this name") as error:
        accept(keys, minions_of(keys), host, timeout=30)
    assert error.value.code == "minion-key-missing"
    assert clock.time - 1000 == pytest.approx(30, abs=1)
    assert "4505" in str(error.value.hint)
    assert error.value.log


def test_impostor_key_that_arrives_first_is_rejected(sshd: Sshd, clock: FakeClock) -> None:
    key_file = sshd.base / "minion.pub"
    sshd.force(f"cat {key_file}")
    sleep = clock.sleep

    def makes(seconds: float) -> None:
        sleep(seconds)
        key_file.write_text(PEM)

    clock.sleep = makes  # type: ignore[method-assign]
    keys = key_of(clock, OTHER)
    with pytest.raises(ConflictError) as error:
        accept(keys, minions_of(keys), sshd)
    assert compute_fingerprint(PEM) in error.value.message
    assert compute_fingerprint(OTHER) in error.value.message


def test_minion_that_never_responds_is_an_error(host: Sshd, clock: FakeClock) -> None:
    keys = key_of(clock)
    with pytest.raises(DeadlineError, match=r"test\.ping"):
        accept(keys, minions_of(keys, answers=1000), host)


def reconnect(keys: FakeKeys, minions: FakeMinions, sshd: Sshd, clock: FakeClock) -> None:
    steps = minion_key.reconnect(keys, minions, SshClient(), sshd.target(), clock)  # type: ignore[arg-type]
    for pause in steps:
        clock.sleep(pause)


def restarts(sshd: Sshd) -> int:
    """Return how often the host has restarted its minion."""
    log = sshd.base / "restarts"
    return len(log.read_text().splitlines()) if log.exists() else 0


@pytest.fixture
def live(host: Sshd) -> Sshd:
    """A host that serves its minion key over SSH and counts the minion's restarts."""
    (host.base / "restarts").unlink(missing_ok=True)
    script = host.base / "answer"
    script.write_text(
        f'case "$SSH_ORIGINAL_COMMAND" in *restart*salt-minion*) echo x >> {host.base}/restarts;;'
        f" *) cat {host.base}/minion.pub;; esac\n"
    )
    host.force(f"sh {script}")
    return host


def test_minion_with_deleted_key_is_restarted_and_accepted(live: Sshd, clock: FakeClock) -> None:
    keys = key_of(clock, arrives=10)
    reconnect(keys, minions_of(keys, answers=20), live, clock)
    assert (restarts(live), keys.accepted) == (1, ["w-1"])


def test_dead_minion_is_restarted(live: Sshd, clock: FakeClock) -> None:
    keys = key_of(clock, directory=minion_key.ACCEPTED)
    reconnect(keys, minions_of(keys, answers=10), live, clock)
    assert (restarts(live), keys.accepted) == (1, [])


def test_mismatched_key_is_not_accepted_on_reconnect(live: Sshd, clock: FakeClock) -> None:
    keys = key_of(clock, OTHER)
    with pytest.raises(ConflictError, match="the host shows"):
        reconnect(keys, minions_of(keys), live, clock)
    assert keys.accepted == []


def test_minion_that_does_not_return_needs_a_deployment(live: Sshd, clock: FakeClock) -> None:
    # Each attempt is a real login.
    with mock.patch.object(minion_key, "RECONNECT_TIMEOUT_S", 8.0):
        keys = key_of(clock)
        with pytest.raises(DeployError, match=r"does not respond to test\.ping") as error:
            reconnect(keys, minions_of(keys, answers=1000), live, clock)
        assert "expand w-1 redeploy=True" in str(error.value.hint)
        assert clock.time - 1000 == pytest.approx(minion_key.RECONNECT_TIMEOUT_S, abs=1)


def test_host_without_minion_needs_a_deployment(sshd: Sshd, clock: FakeClock) -> None:
    sshd.force("echo 'Unit salt-minion.service not found.' >&2; exit 5")
    keys = key_of(clock)
    with pytest.raises(DeployError, match="not found") as error:
        reconnect(keys, minions_of(keys), sshd, clock)
    assert error.value.code == "minion-restart-failed"
    assert "expand w-1 redeploy=True" in str(error.value.hint)


def test_acceptance_restarts_a_minion_that_presents_no_key(live: Sshd, clock: FakeClock) -> None:
    keys = key_of(clock, arrives=minion_key.KEY_ARRIVAL_TIMEOUT_S + 5)
    assert "accepted" in accept(keys, minions_of(keys), live)
    assert restarts(live) == 1


def upgrade_in_background(host: Sshd, polls: int) -> None:
    """Let the host list MetalK8s's unit this often, and record each command in ``commands``."""
    log = host.base / "commands"
    log.write_text("")
    host.force(f"""
        echo "$SSH_ORIGINAL_COMMAND" >> {log}
        case "$SSH_ORIGINAL_COMMAND" in
        *list-units*)
            test "$(grep -c list-units {log})" -gt {polls} || echo metalk8s-salt-minion-upgrade;;
        *) cat {host.base}/minion.pub;;
        esac
    """)


def test_minion_that_is_being_upgraded_is_not_ready(host: Sshd, clock: FakeClock) -> None:
    upgrade_in_background(host, polls=1000)
    keys = key_of(clock)
    with pytest.raises(DeadlineError) as error:
        accept(keys, minions_of(keys), host, 3.0)
    assert error.value.code == "minion-upgrade-unfinished"
    assert keys.accepted == ["w-1"]


def test_minion_is_not_restarted_during_its_upgrade(host: Sshd, clock: FakeClock) -> None:
    upgrade_in_background(host, polls=1)
    keys = key_of(clock, arrives=minion_key.KEY_ARRIVAL_TIMEOUT_S + 5)
    assert "accepted" in accept(keys, minions_of(keys), host)
    commands = (host.base / "commands").read_text()
    assert commands.partition("restart")[0].count("list-units") == 2


@pytest.mark.parametrize("script", ["exit 0", "echo 'no such file' >&2; exit 1"])
def test_host_without_key_is_an_error(sshd: Sshd, clock: FakeClock, script: str) -> None:
    sshd.force(script)
    keys = key_of(clock)
    with pytest.raises(UnreachableError, match="public key cannot be read") as error:
        accept(keys, minions_of(keys), sshd, 3.0)
    assert error.value.code == "minion-key-unreadable"
    assert keys.accepted == []


def test_unreachable_host_is_an_error(sshd: Sshd, clock: FakeClock) -> None:
    keys = key_of(clock)
    with pytest.raises(UnreachableError, match="Connection refused"):
        minion_key.accept(
            keys, minions_of(keys), SshClient(), sshd.target(port=free_port()), 5, clock
        )  # type: ignore[arg-type]
    assert keys.accepted == []
