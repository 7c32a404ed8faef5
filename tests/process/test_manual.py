"""Run the shell function of the manual."""

from __future__ import annotations

import os
import pty
import re
import subprocess

import pytest

from tests.documented import DOCS


@pytest.mark.parametrize("has_terminal", [True, False])
def test_in_master_attaches_a_terminal_if_there_is_one(has_terminal):
    page = (DOCS / "add-nodes.md").read_text(encoding="utf-8")
    [function] = re.findall(r"^# (in_master\(\) .*)$", page, re.MULTILINE)
    script = f'kubectl() {{ echo "$@" >&2; }}; {function}; in_master true'
    controller, terminal = pty.openpty()
    stream = terminal if has_terminal else subprocess.DEVNULL
    try:
        result = subprocess.run(
            ["bash", "-c", script], stdin=stream, stdout=stream, stderr=subprocess.PIPE, check=True
        )
    finally:
        os.close(controller)
        os.close(terminal)
    assert (b"-it" in result.stderr.split()) is has_terminal
