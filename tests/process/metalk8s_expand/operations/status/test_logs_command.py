"""Test ``logs`` with the real script and a real SSH server."""

import mock
import pytest

from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.commands import logs
from metalk8s_expand.platform.ssh.client import SshClient
from tests.ports import free_port
from tests.simulation.cluster import STANDALONE, Cluster
from tests.simulation.examples import TERMINAL, get_error
from tests.unit.metalk8s_expand.platform.remote.failed_host import FailedHost


@pytest.fixture
def cluster(tmp_path, simulation):
    return Cluster(tmp_path, STANDALONE)


def read_over_ssh(cluster, target, name="w-1"):
    cluster.declare("w-1")
    with (
        mock.patch.object(cluster.ssh, "run_script", SshClient().run_script),
        mock.patch.object(roster, "build_ssh_targets", return_value=[target]),
    ):
        return cluster.run(f"logs {name}")


@pytest.mark.parametrize(
    ("name", "reason"), [("w-1", "no accepted key"), ("boot", "not available")]
)
def test_ssh_is_used_if_the_minion_sends_no_logs(cluster, sshd, name, reason):
    cluster.minions.answers["boot", logs.MINION_FUNCTION] = "'logs' is not available."

    data = read_over_ssh(cluster, sshd.target(), name)

    assert (data["over"], reason in data["notes"][0]) == ("ssh", True)
    assert [part["part"] for part in data["parts"]][:3] == ["minion", "kubelet", "containerd"]


def test_unreachable_host_has_both_reasons(cluster, sshd):
    result = read_over_ssh(cluster, sshd.target(port=free_port()))

    assert (get_error(result), result["error"]["node"]) == ((4, "logs-unavailable"), "w-1")
    assert [each.partition(":")[0] for each in result["error"]["problems"]] == ["Salt", "SSH"]


@pytest.fixture
def host(tmp_path):
    (tmp_path / "host").mkdir()
    return FailedHost(tmp_path / "host")


def test_cause_of_failed_unit_comes_first_on_one_screen(cluster, host) -> None:
    cluster.opts.update(TERMINAL)
    cluster.minions.answers["boot", logs.MINION_FUNCTION] = host.read_logs()
    text = cluster.run("logs boot lines=50")["text"]
    assert text.splitlines()[2] == "== kubelet: journalctl --unit kubelet"
    assert len(text.splitlines()) < 40
    assert "12 times: 2026-12-23T01:37:43+00:00 cp-2 systemd[1]: Failed to start kubelet" in text
    assert "(76 informational lines omitted)" in text


def test_secrets_of_failed_command_are_redacted(cluster, host) -> None:
    host.replace("kubelet.show", "-e /srv/site/ready", "--token=abc")
    cluster.minions.answers["boot", logs.MINION_FUNCTION] = host.read_logs()
    [kubelet] = [part for part in cluster.run("logs boot lines=50")["parts"] if part["state"]]
    assert kubelet["state"][1].startswith("ExecStartPre=/usr/bin/test --token=[left out]")
