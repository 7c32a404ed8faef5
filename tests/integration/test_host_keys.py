"""``host_keys`` follows the master's SSH configuration, with a real ssh and a real sshd.

Only ssh_config knows where the host ``behind`` is, so a connection that ignores it fails.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.commands.preflight import host_keys
from metalk8s_expand.platform.ssh.client import SshClient
from tests.fakes.minions import FakeMinions
from tests.integration.sshd import keygen
from tests.integration.test_ssh_proxy import JumpHost, jump, server, silent_port
from tests.ports import free_port
from tests.timing import GENEROUS_S

__all__ = ["jump", "server", "silent_port"]


def route(jump: JumpHost, *options: str) -> None:
    lines = ["Host behind", "HostName 127.0.0.1", *options]
    with jump.config.open("a") as config:
        config.write("\n".join(lines) + "\n")


def fetch(port: int, timeout: float = GENEROUS_S, **ssh: Any) -> dict[str, Any]:
    entry = {
        "profile": "worker",
        "address": "192.0.2.3",
        "ssh": {"host": "behind", "port": port, **ssh},
    }
    pillar = {"defaults": {"version": "2.0"}, "ssh_timeout": int(timeout), "nodes": {"w-1": entry}}
    opts = {"cachedir": "/nonexistent"}
    context = mock.Mock(
        read_raw_declaration=lambda: (settings.parse(pillar), {"w-1": entry}),
        opts=opts,
        cluster=mock.Mock(opts=opts, minions=FakeMinions, ssh=SshClient),
        render=lambda _, data: data,
    )
    return host_keys(context)


def known_key(jump: JumpHost) -> str:
    return " ".join(jump.server.known_hosts.read_text().split()[1:3])


def keys_of(result: dict[str, Any]) -> list[str]:
    return [key["key"] for key in result["hosts"]["w-1"]["keys"]]


def test_keys_come_through_the_jump_host(jump: JumpHost, tmp_path: Path) -> None:
    own_known_hosts = tmp_path / "own_known_hosts"
    route(jump, jump.option, f"UserKnownHostsFile {own_known_hosts}", "HashKnownHosts yes")

    result = fetch(jump.server.port, host_key=known_key(jump))

    assert keys_of(result)[0] == known_key(jump)
    assert (result["retcode"], result["hosts"]["w-1"]["declared"]) == (0, "same")
    assert not own_known_hosts.exists(), "an unverified key must not become trusted"


@pytest.mark.parametrize("option", ["", "HostKeyAlias other", "BindAddress 127.0.0.2"])
def test_host_name_is_followed_without_a_proxy(jump: JumpHost, option: str) -> None:
    route(jump, option)

    assert keys_of(fetch(jump.server.port))[0] == known_key(jump)


def test_declared_port_wins_as_it_does_for_a_login(jump: JumpHost) -> None:
    route(jump, jump.option, f"Port {free_port()}")

    assert fetch(jump.server.port)["hosts"]["w-1"]["port"] == jump.server.port


def test_changed_key_behind_an_alias_is_shown(jump: JumpHost, tmp_path: Path) -> None:
    stale = tmp_path / "stale"
    stale.write_text("alias " + Path(f"{keygen(tmp_path / 'old')}.pub").read_text())
    route(jump, jump.option, "HostKeyAlias alias", f"UserKnownHostsFile {stale}")

    assert keys_of(fetch(jump.server.port))[0] == known_key(jump)


def test_key_of_the_jump_host_is_not_taken_for_that_of_a_dead_host(jump: JumpHost) -> None:
    route(jump, jump.option)

    result = fetch(free_port())

    assert (result["hosts"], result["retcode"]) == ({}, 4)
    assert "open failed" in result["unreachable"]["w-1"]["message"]


def test_unknown_jump_host_is_not_trusted(jump: JumpHost, tmp_path: Path) -> None:
    jump.configure(UserKnownHostsFile=tmp_path / "empty")
    route(jump, jump.option)

    result = fetch(jump.server.port)

    assert (result["hosts"], result["retcode"]) == ({}, 4)


def test_host_that_hangs_times_out(jump: JumpHost, silent_port: int) -> None:
    route(jump, jump.option)

    assert fetch(silent_port, timeout=2)["retcode"] == 4


def test_mistake_in_the_configuration_is_reported(jump: JumpHost) -> None:
    route(jump, "NoSuchOption yes")

    assert fetch(jump.server.port)["unreachable"]["w-1"]["cause"] == "options-refused"
