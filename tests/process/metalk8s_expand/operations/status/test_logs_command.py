"""Test ``logs`` with the real script and a real SSH server."""

from __future__ import annotations

from typing import Any

import pytest

from metalk8s_expand.commands import logs
from metalk8s_expand.platform.errors import UnreachableError
from tests.fakes.minions import FakeMinions
from tests.ports import free_port
from tests.process.metalk8s_expand.conftest import Sshd
from tests.simulation.cluster import STANDALONE, Cluster
from tests.simulation.examples import TERMINAL
from tests.unit.metalk8s_expand.operations.status.test_logs_command import fetch
from tests.unit.metalk8s_expand.platform.remote.failed_host import FailedHost


@pytest.mark.parametrize(
    ("answers", "reason"),
    [
        ({}, "no accepted key"),
        ({"w-1": f"'{logs.MINION_FUNCTION}' is not available."}, "is not available"),
    ],
)
def test_ssh_is_used_if_the_minion_sends_no_logs(
    answers: dict[str, Any], reason: str, sshd: Sshd
) -> None:
    data = fetch(FakeMinions(answers), sshd.target)
    assert data["over"] == "ssh"
    assert reason in data["notes"][0]
    assert [part["part"] for part in data["parts"]][:3] == ["minion", "kubelet", "containerd"]


def test_unreachable_host_has_both_reasons(sshd: Sshd) -> None:
    minions = FakeMinions(limit=0)
    with pytest.raises(UnreachableError) as error:
        fetch(minions, lambda: sshd.target(port=free_port()))
    assert error.value.node == "w-1"
    assert [str(problem).partition(":")[0] for problem in error.value.problems] == ["Salt", "SSH"]
    assert "no master" in str(error.value.problems[0])


@pytest.fixture
def cluster(tmp_path, simulation):
    return Cluster(tmp_path, STANDALONE)


@pytest.fixture
def host(tmp_path):
    (tmp_path / "host").mkdir()
    return FailedHost(tmp_path / "host")


def test_cause_of_failed_unit_comes_first_on_one_screen(cluster, host) -> None:
    cluster.opts.update(TERMINAL)
    cluster.minions.answers["boot", logs.MINION_FUNCTION] = host.read_logs()
    text = cluster.run("logs boot lines=50")["text"]
    assert text.splitlines()[2:6] == [
        "== kubelet: journalctl --unit kubelet",
        "kubelet is not running: activating (auto-restart), result: exit-code, restarts: 6",
        "ExecStartPre=/usr/bin/test -e /srv/site/ready: exited, status 1",
        "local drop-in: /etc/systemd/system/kubelet.service.d/99-site.conf",
    ]
    assert len(text.splitlines()) < 40
    assert "13 times: 2026-12-23T01:37:43+00:00 cp-2 systemd[1]: Failed to start kubelet" in text
    assert "(76 informational lines omitted)" in text


def test_secrets_of_failed_command_are_redacted(cluster, host) -> None:
    host.replace("kubelet.show", "-e /srv/site/ready", "--token=abc")
    cluster.minions.answers["boot", logs.MINION_FUNCTION] = host.read_logs()
    [kubelet] = [part for part in cluster.run("logs boot lines=50")["parts"] if part["state"]]
    assert kubelet["state"][1].startswith("ExecStartPre=/usr/bin/test --token=[left out]")
