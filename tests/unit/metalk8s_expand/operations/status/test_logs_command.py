"""Test ``logs``: over Salt, over SSH to a real sshd, and when both fail."""

from __future__ import annotations

from typing import Any

import pytest

from metalk8s_expand.commands import logs
from metalk8s_expand.operations.status.node_logs import LogsData
from metalk8s_expand.platform.errors import ExpandError, SettingsError, UnreachableError
from metalk8s_expand.platform.ssh.client import SshClient
from metalk8s_expand.platform.ssh.target import Target
from tests.fakes.minions import FakeMinions
from tests.fakes.runner_scenarios import MakeRunner, unreachable
from tests.timing import GENEROUS_S

PART = {
    "part": "minion",
    "source": "/var/log/salt/minion",
    "lines": ["up"],
    "times": [1],
    "left_out": 0,
    "cut": False,
    "problem": None,
    "state": [],
}


def forbid_ssh() -> Target:
    raise AssertionError("SSH is not necessary")


def fetch(minions: Any, target: Any, timeout: float = GENEROUS_S) -> LogsData:
    return logs.fetch_node_logs("w-1", 5, minions, SshClient(), target, timeout)


def test_logs_are_read_over_salt_and_redacted() -> None:
    minions = FakeMinions({"w-1": [{**PART, "lines": ["up", "token: x"]}]})
    data = fetch(minions, forbid_ssh)
    assert (data["over"], data["notes"]) == ("salt", [])
    assert data["parts"][0]["lines"] == ["up", "token: [left out]"]
    assert minions.asked == [(["w-1"], logs.MINION_FUNCTION, [5, "w-1"])]


def test_host_without_address_is_an_error() -> None:
    def fail_without_address() -> Target:
        raise ExpandError("neither the pillar nor a Node has its address")

    with pytest.raises(UnreachableError) as error:
        fetch(FakeMinions(), fail_without_address)
    assert error.value.code == "logs-unavailable"
    assert "check_ssh w-1" in str(error.value.hint)


def test_logs_of_declared_node_need_no_api(make_runner: MakeRunner) -> None:
    runner = make_runner(connect=unreachable)
    runner.minions.answers["w-1"] = [PART]
    assert runner.logs("w-1", 5) == {
        "node": "w-1", "lines": 5, "over": "salt", "notes": [], "parts": [PART],
    }  # fmt: skip


def test_logs_are_text_on_a_terminal(make_runner: MakeRunner) -> None:
    runner = make_runner(__cli="salt-run")
    runner.minions.answers["w-1"] = [PART]
    assert "== minion: /var/log/salt/minion\nup" in runner.logs("w-1", 5)["text"]


@pytest.mark.parametrize("output", ["", "json"])
def test_launcher_does_not_rewrite_log_lines(make_runner, monkeypatch, output):
    monkeypatch.setenv("METALK8S_EXPAND_LAUNCHER", "1")
    line = "started by salt-run metalk8s_expand.expand"
    runner = make_runner(__cli="salt-run", output=output)
    runner.minions.answers["w-1"] = [{**PART, "lines": [line]}]
    assert line in str(runner.logs("w-1", 5))


def test_logs_of_undeclared_minion(make_runner: MakeRunner) -> None:
    runner = make_runner(connect=unreachable)
    runner.minions.answers["bootstrap"] = [PART]
    assert runner.logs("bootstrap", 5)["parts"] == [PART]


@pytest.mark.parametrize("name", ["w-9", "w-*"])
def test_unknown_node_is_rejected(make_runner: MakeRunner, name: str) -> None:
    runner = make_runner()
    runner.minions.without_key.add("w-9")
    with pytest.raises(SettingsError) as error:
        runner.logs(name, 5)
    [problem] = error.value.as_dict()["problems"]
    assert (problem["path"], problem["value"]) == ("node", name)


def test_logs_of_node_without_minion_and_address(make_runner: MakeRunner) -> None:
    runner = make_runner()
    runner.minions.answers.clear()
    runner.minions.every = None
    with pytest.raises(UnreachableError) as error:
        runner.logs("bootstrap", 5)
    assert "neither the pillar nor a Node has its address" in str(error.value)


@pytest.mark.parametrize("lines", [0, 1001, True, "5", 1.5, None])
def test_invalid_line_count_is_rejected(make_runner: MakeRunner, lines: Any) -> None:
    with pytest.raises(SettingsError) as error:
        make_runner().logs("w-1", lines)
    [problem] = error.value.as_dict()["problems"]
    assert (problem["path"], problem["value"]) == ("lines", lines)
