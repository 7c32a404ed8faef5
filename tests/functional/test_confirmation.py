"""A real ``salt-run`` prompts for confirmation on the terminal while its output is piped."""

from __future__ import annotations

import json
import os
import pty
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from saltfactories.manager import FactoriesManager

from metalk8s_expand.commands.lifecycle import CONFIRMATION_PROMPT
from tests import masters
from tests.fakes.runner import drifted
from tests.functional.expanding_master import ExpandingMaster
from tests.timing import GENEROUS_S

COMMAND = ("metalk8s_expand.expand", "nodes=w-1", "confirm=True")


# Makes stdin the controlling terminal of the process, so that Ctrl-C sends a signal.
ON_TERMINAL = (
    "import fcntl, os, sys, termios; os.setsid(); fcntl.ioctl(0, termios.TIOCSCTTY, 0);"
    " os.execv(sys.argv[1], sys.argv[1:])"
)


class Asked:
    """Run the command on a terminal, type ``answer`` at its prompt, and record the result."""

    def __init__(self, master: ExpandingMaster, answer: bytes, **environment: str) -> None:
        self.leader, follower = pty.openpty()
        command = master.salt_run(TERM="xterm", **environment)
        process = subprocess.Popen(
            [sys.executable, "-c", ON_TERMINAL, *command.cmdline(*COMMAND)],
            stdin=follower, stdout=subprocess.PIPE, stderr=follower, env=command.environ,
        )  # fmt: skip
        os.close(follower)
        self.shown = ""
        operator = threading.Thread(target=self._operate, args=(answer,))
        operator.start()
        stdout, _ = process.communicate(timeout=masters.LIMIT_S)
        operator.join(GENEROUS_S)
        os.close(self.leader)
        self.code = process.returncode
        self.result: dict[str, Any] = json.loads(stdout)

    def _operate(self, answer: bytes) -> None:
        has_answered = False
        # Linux reports a closed terminal as an I/O error.
        with suppress(OSError):
            while chunk := os.read(self.leader, 4096):
                self.shown += chunk.decode()
                if not has_answered and CONFIRMATION_PROMPT in self.shown:
                    has_answered = True
                    os.write(self.leader, answer)


@pytest.fixture
def master(salt_factories: FactoriesManager, tmp_path: Path) -> ExpandingMaster:
    return ExpandingMaster(salt_factories, tmp_path, drifted("w-1"))


def test_yes_runs_the_shown_plan(master: ExpandingMaster) -> None:
    session = Asked(master, b"yes\n")
    assert (session.code, session.result["ok"], master.label("w-1")) == (0, True, "2.0")
    assert "\033[1mPlan:" in session.shown, "the operator sees colors"
    assert "\033[33m~ change\033[0m" in session.shown
    assert session.result["command"] == "salt-run metalk8s_expand.expand w-1"


def test_prompt_without_colors_shows_the_plan(master: ExpandingMaster) -> None:
    question = Asked(master, b"no\n", NO_COLOR="1").shown.partition(CONFIRMATION_PROMPT)[0]
    assert "Plan: 0 to add, 1 worker to change, 0 unchanged" in question
    assert "\033[" not in question


@pytest.mark.parametrize("answer", [b"no\n", b"\x03", b"\x04"], ids=["no", "Ctrl-C", "Ctrl-D"])
def test_answer_that_is_not_yes_changes_nothing(master: ExpandingMaster, answer: bytes) -> None:
    session = Asked(master, answer)
    assert (session.code, session.result["error"]["type"]) == (10, "StoppedError")
    assert master.label("w-1") is None


def test_confirmation_without_a_terminal_is_rejected(master: ExpandingMaster) -> None:
    command = master.salt_run()
    result = subprocess.run(
        command.cmdline(*COMMAND), input="yes\n", text=True,
        capture_output=True, timeout=masters.LIMIT_S, check=False, env=command.environ,
    )  # fmt: skip
    error = json.loads(result.stdout)["error"]
    assert (result.returncode, error["type"]) == (2, "SettingsError")
    assert "plan=DIGEST" in error["hint"]
    assert master.label("w-1") is None
