"""``logs`` reads the logs of a node."""

from __future__ import annotations

from pathlib import Path
from typing import Any, ClassVar

import pytest

from metalk8s_expand.errors import (
    SettingsError,
    UnreachableError,
)
from tests.fakes.runner_scenarios import (
    MakeRunner,
    unreachable,
)
from tests.unit.metalk8s_expand.remote.failed_host import FailedHost


class TestLogs:
    PART: ClassVar[dict[str, Any]] = {
        "part": "minion", "source": "/var/log/salt/minion", "lines": ["up"], "times": [1],
        "left_out": 0, "cut": False, "problem": None, "state": [],
    }  # fmt: skip

    def test_logs_of_declared_node_need_no_api(self, make_runner: MakeRunner) -> None:
        call = make_runner(connect=unreachable)
        call.minions.answers["w-1"] = [self.PART]
        assert call.logs("w-1", 5) == {
            "node": "w-1", "lines": 5, "over": "salt", "notes": [], "parts": [self.PART],
        }  # fmt: skip

    def test_logs_for_people_are_text(self, make_runner: MakeRunner) -> None:
        call = make_runner(__cli="salt-run")
        call.minions.answers["w-1"] = [self.PART]
        assert "== minion: /var/log/salt/minion\nup" in call.logs("w-1", 5)["text"]

    def test_cause_of_failed_unit_comes_first_on_one_screen(
        self, make_runner: MakeRunner, tmp_path: Path
    ) -> None:
        call = make_runner(__cli="salt-run")
        (tmp_path / "host").mkdir()
        call.minions.answers["w-1"] = FailedHost(tmp_path / "host").parts()
        text = call.logs("w-1", 50)["text"]
        assert text.splitlines()[2:6] == [
            "== kubelet: journalctl --unit kubelet",
            "kubelet does not run: activating (auto-restart), result: exit-code, restarts: 6",
            "ExecStartPre=/usr/bin/test -e /srv/site/ready: exited, status 1",
            "drop-in of this site: /etc/systemd/system/kubelet.service.d/99-site.conf",
        ]
        assert len(text.splitlines()) < 40
        assert (
            "13 times: 2026-12-23T01:37:43+00:00 cp-2 systemd[1]: Failed to start kubelet" in text
        )
        assert "(76 lines that only inform are left out)" in text

    def test_secrets_of_failed_command_are_left_out(
        self, make_runner: MakeRunner, tmp_path: Path
    ) -> None:
        call = make_runner()
        (tmp_path / "host").mkdir()
        host = FailedHost(tmp_path / "host")
        host.change("kubelet.show", "-e /srv/site/ready", "--token=abc")
        call.minions.answers["w-1"] = host.parts()
        [kubelet] = [item for item in call.logs("w-1", 50)["parts"] if item["state"]]
        assert kubelet["state"][1].startswith("ExecStartPre=/usr/bin/test --token=[left out]")

    def test_logs_of_undeclared_minion(self, make_runner: MakeRunner) -> None:
        call = make_runner(connect=unreachable)
        call.minions.answers["bootstrap"] = [self.PART]
        assert call.logs("bootstrap", 5)["parts"] == [self.PART]

    @pytest.mark.parametrize("name", ["w-9", "w-*"])
    def test_logs_of_unknown_node_name_key_and_value(
        self, make_runner: MakeRunner, name: str
    ) -> None:
        call = make_runner()
        call.minions.without_key.add("w-9")
        with pytest.raises(SettingsError) as error:
            call.logs(name, 5)
        [problem] = error.value.as_dict()["problems"]
        assert (problem["path"], problem["value"]) == ("node", name)

    def test_logs_of_node_without_minion_and_address(self, make_runner: MakeRunner) -> None:
        call = make_runner()
        call.minions.answers.clear()
        call.minions.every = None
        with pytest.raises(UnreachableError) as error:
            call.logs("bootstrap", 5)
        assert "neither the pillar nor a Node has its address" in str(error.value)

    @pytest.mark.parametrize("lines", [0, 1001, True, "5", 1.5, None])
    def test_wrong_number_of_lines_is_named(self, make_runner: MakeRunner, lines: Any) -> None:
        with pytest.raises(SettingsError) as error:
            make_runner().logs("w-1", lines)
        [problem] = error.value.as_dict()["problems"]
        assert (problem["path"], problem["value"]) == ("lines", lines)
