"""Tests of the script on a real host: this machine, through a real sshd, in inspect mode only."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.clients.ssh.command import CommandResult
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.errors import ConflictError, DeployError, UnreachableError
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.removal import host_reset
from tests.unit.metalk8s_expand.conftest import Sshd, free_port

NODE = NodeSpec("w-1", "2", ("node",), ())
SETTINGS = Settings(pod_cidr="10.233.0.0/16")


@pytest.fixture
def world(tmp_path: Path) -> ClusterContext:
    return ClusterContext(
        {"id": "lab_master", "cachedir": str(tmp_path), "pki_dir": str(tmp_path)}, None
    )  # type: ignore[arg-type]


def test_inventory_over_ssh(world: ClusterContext, sshd: Sshd) -> None:
    with mock.patch.object(host_reset, "build_target", lambda *_: sshd.target()):
        host = host_reset.inspect_host(world, SETTINGS, NODE)
        assert host.said is not None, host.silence
        assert host.said["authority"] is False
        assert set(host.said) == {
            "machine_id", "names", "master_key", "authority", "api_server", "services", "traces", "containers",
        }  # fmt: skip


def test_closed_port_is_an_answer(world: ClusterContext, sshd: Sshd) -> None:
    with mock.patch.object(host_reset, "build_target", lambda *_: sshd.target(port=free_port())):
        host = host_reset.inspect_host(world, SETTINGS, NODE)
        assert (host.said, host.answers) == (None, True)
        assert host.silence


def test_silent_host_may_be_off(world: ClusterContext, sshd: Sshd) -> None:
    with mock.patch.object(
        host_reset, "build_target", lambda *_: sshd.target(host="does-not-exist.invalid")
    ):
        assert not host_reset.inspect_host(world, SETTINGS, NODE).answers


def test_host_without_description_is_unknown(world: ClusterContext) -> None:
    host = host_reset.inspect_host(world, SETTINGS, None)
    assert (host.said, host.answers) == (None, False)
    assert "has its address" in host.silence


def test_silence_is_no_answer(world: ClusterContext, sshd: Sshd) -> None:
    with (
        mock.patch.object(host_reset, "build_target", lambda *_: sshd.target()),
        mock.patch.object(
            host_reset,
            "run_script",
            lambda *_, **__: CommandResult(1, "", "sudo: a password is required", 0.1),
        ),
        pytest.raises(UnreachableError, match="a password is required"),
    ):
        host_reset.run_action(world, SETTINGS, NODE, host_reset.RETIRE, 7)


@pytest.mark.parametrize(
    ("said", "error", "words"),
    [
        ({"refused": "this host is w-2"}, ConflictError, "this host is w-2"),
        ({"failed": ["/var/lib/etcd: busy"]}, DeployError, "everything"),
    ],
)
def test_answer_of_host_is_result_or_error(
    world: ClusterContext, said: dict[str, Any], error: type[Exception], words: str
) -> None:
    answer = {"changes": [], "left": [], "failed": [], "refused": "", **said}
    asked = mock.patch.object(host_reset, "run_action", return_value=answer)
    with asked, pytest.raises(error, match=words):
        host_reset.apply_action(world, SETTINGS, NODE, host_reset.RETIRE, 7)
