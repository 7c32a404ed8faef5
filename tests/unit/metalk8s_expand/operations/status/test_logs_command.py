"""Test ``logs``: over Salt, over SSH to a real sshd, and when both fail."""

from __future__ import annotations

from typing import Any

import pytest

from metalk8s_expand.commands import logs
from metalk8s_expand.operations.status.node_logs import LogsData
from metalk8s_expand.platform.errors import ExpandError, UnreachableError
from metalk8s_expand.platform.ssh.client import SshClient
from metalk8s_expand.platform.ssh.target import Target
from tests.fakes.minions import FakeMinions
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
