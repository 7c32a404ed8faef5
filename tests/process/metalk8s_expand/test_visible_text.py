"""Text that arrives over SSH is escaped."""

from __future__ import annotations

import mock
import pytest

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.operations.preflight.ssh import check_ssh
from metalk8s_expand.operations.removal import host_reset
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.ssh.client import SshClient
from tests.fakes.scripts import build_script_result
from tests.process.metalk8s_expand.conftest import Sshd
from tests.unit.metalk8s_expand.test_visible_text import HOSTILE, SHOWN, is_clean

DECLARED = {
    "nodes": {"w-1": {"profile": "worker", "address": "192.0.2.1", "version": "2.0"}},
    "ssh_timeout": 10,
}


def test_login_shell_of_host_is_escaped(sshd: Sshd) -> None:
    sshd.force(r"printf '\033[2J\033]0;owned\007' >&2; exit 1")
    error = check_ssh(SshClient(), [sshd.target()], 10.0)["w-1"]
    assert isinstance(error, UnreachableError)
    assert r"\x1b[2J\x1b]0;owned\x07" in str(error)
    assert "\x1b" not in str(error)


# SSH: every command that sends something to a host.

BANNER = r"printf '\033[2J\033]0;owned\007\nforged: line\n' >&2; exit 3"


def test_stderr_of_removal_is_escaped(sshd: Sshd) -> None:
    sshd.force(BANNER)
    with (
        mock.patch.object(host_reset, "read_master_key", return_value=""),
        mock.patch.object(host_reset, "build_target", lambda *_: sshd.target()),
        mock.patch.object(host_reset, "check_ssh", lambda *_: {sshd.target().name: None}),
    ):
        node = settings.parse(DECLARED).node("w-1")
        with pytest.raises(UnreachableError) as caught:
            host_reset.run_action(ClusterContext({}), settings.parse(DECLARED), node, "look")
        assert r"\x1b[2J" in caught.value.message
        assert is_clean(caught.value.message)


def test_host_reset_response_is_escaped(sshd: Sshd) -> None:
    reported = {
        "machine_id": HOSTILE, "names": [HOSTILE], "master_key": "a\nb", "authority": False,
        "api_server": False, "services": [], "traces": [HOSTILE], "containers": 0,
    }  # fmt: skip
    response = build_script_result("w-1", host_reset.reset_host, reported)
    with (
        mock.patch.object(host_reset, "read_master_key", return_value=""),
        mock.patch.object(host_reset, "build_target", lambda *_: sshd.target()),
        mock.patch.object(SshClient, "run_script", return_value=response),
    ):
        declared = settings.parse(DECLARED)
        facts = host_reset.run_action(ClusterContext({}), declared, declared.node("w-1"), "look")
        assert (facts["machine_id"], facts["names"], facts["traces"]) == (SHOWN, [SHOWN], [SHOWN])
        assert facts["master_key"] == "a\nb"
