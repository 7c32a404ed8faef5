"""Install a minion through a real SSH server."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.deployments.standalone import minion_install, minion_script
from metalk8s_expand.platform.errors import ConflictError, DeployError, UnreachableError
from tests.advice import extract_command
from tests.fakes.clock import FakeClock
from tests.fakes.keys import FakeKeys
from tests.fakes.minions import FakeMinions
from tests.process.metalk8s_expand.conftest import Sshd
from tests.unit.metalk8s_expand.deployments.standalone.test_minion_install import OTHER, PEM

REQUEST = {"archive": {}, "modules": "", "files": {}}


class Host:
    """A fake host that runs the script over SSH, and the master's minion keys."""

    def __init__(self, sshd: Sshd, clock: FakeClock) -> None:
        self.sshd, self.clock = sshd, clock
        self.keys = FakeKeys(clock=clock)
        self.minions = FakeMinions(keys=self.keys)
        self.log = sshd.base / "modes"
        self.log.unlink(missing_ok=True)
        self.answer({"public_key": PEM, "changed": ["/etc/salt/minion"], "start": True})

    def answer(self, install: dict[str, Any] | None, start: dict[str, Any] | None = None) -> None:
        """Set the script's result for each mode. With None, it prints no result."""
        for mode, reply in (("install", install), ("start", start or {"started": True})):
            text = "x\n" if reply is None else f"{minion_script.MARK}{json.dumps(reply)}\n"
            (self.sshd.base / mode).write_text(f"banner of a login\n{text}")
        base = self.sshd.base
        self.sshd.force(
            f"cat > {base}/script\n"
            'case "$SSH_ORIGINAL_COMMAND" in *install*) m=install;; *) m=start;; esac\n'
            f"echo $m >> {self.log}\ncat {base}/$m"
        )

    def run(self) -> dict[str, Any]:
        return minion_install.ensure_minion_running({}, self.sshd.target(), REQUEST, self.clock)

    @property
    def modes(self) -> list[str]:
        return self.log.read_text().split() if self.log.exists() else []


@pytest.fixture
def host(sshd: Sshd, clock: FakeClock) -> Iterator[Host]:
    fake_host = Host(sshd, clock)
    with (
        mock.patch.object(ClusterContext, "keys", return_value=fake_host.keys),
        mock.patch.object(ClusterContext, "minions", return_value=fake_host.minions),
    ):
        yield fake_host


def test_minion_is_installed_accepted_and_then_started(host: Host) -> None:
    assert host.run() == {"/etc/salt/minion": "written", "key": "accepted", "minion": "started"}
    assert host.modes == ["install", "start"]
    assert host.keys.added == ["w-1"]


def test_second_run_changes_nothing(host: Host) -> None:
    host.run()
    host.answer({"public_key": PEM, "changed": [], "start": False})
    assert host.run() == {}
    assert host.modes == ["install", "start", "install"]


def test_key_of_another_host_starts_no_minion(host: Host) -> None:
    host.keys.known["w-1"] = ("minions", OTHER)
    with pytest.raises(ConflictError, match="but the host shows"):
        host.run()
    assert host.modes == ["install"]
    assert host.keys.known["w-1"] == ("minions", OTHER)


@pytest.mark.parametrize("mode", ["install", "start"])
def test_failure_on_the_host_is_an_error(host: Host, mode: str) -> None:
    failed = {"error": "tar cannot extract \x1b[2J"}
    good = {"public_key": PEM, "changed": [], "start": True}
    host.answer(failed if mode == "install" else good, failed)
    with pytest.raises(DeployError, match=f"the host cannot {mode} its minion: tar") as error:
        host.run()
    assert "\x1b" not in error.value.message
    assert error.value.node == "w-1"
    assert error.value.hint is None, "the cause is unknown"
    assert bool(error.value.log) == (mode == "start")


@pytest.mark.parametrize(
    ("cause", "command"),
    [
        (minion_script.DISK_FULL, "du -xh --max-depth=2 '/my opt' | sort -h | tail"),
        (minion_script.NO_INODES, "du -x --inodes --max-depth=2 '/my opt' | sort -n | tail"),
        (minion_script.READ_ONLY, "mount -o remount,rw '/my opt'"),
    ],
)
def test_hint_follows_the_cause_that_the_host_found(host: Host, cause: str, command: str) -> None:
    host.answer({"error": "cannot write", "cause": cause, "subject": "/my opt"})
    with pytest.raises(DeployError) as error:
        host.run()
    assert "w-1" in str(error.value.hint)
    assert extract_command(str(error.value.hint)) == command


def test_host_without_result_is_unreachable(host: Host) -> None:
    host.answer(None)
    with pytest.raises(UnreachableError) as error:
        host.run()
    assert error.value.code == "script-failed"
    assert "banner of a login" in error.value.message
    assert "check_ssh w-1" in str(error.value.hint)
    assert host.keys.known == {}


def test_unresponsive_minion_is_an_error(host: Host) -> None:
    host.minions.pings_at = host.clock.time + 1000
    with pytest.raises(DeployError, match=r"test\.ping"):
        host.run()


def test_request_precedes_the_script(host: Host) -> None:
    host.run()
    first, second, *_ = (host.sshd.base / "script").read_text().splitlines()
    assert (first, second) == ("import json", "REQUEST = json.loads('{}')")
