"""salt-run prints results through the outputter of this project, synced and installed by pip."""

from __future__ import annotations

import json
import os
import pty
import subprocess
from pathlib import Path
from typing import Any

import pytest
from pytestshellutils.utils.processes import ProcessResult
from saltfactories.cli.run import SaltRun
from saltfactories.manager import FactoriesManager

from tests import extension, masters

KINDS = ("runners", "utils")
RUNNER = """
from metalk8s_expand.commands.boundary import runner_boundary
from metalk8s_expand.platform.console.salt_output import build_printable_result
from metalk8s_expand.platform.console.text import Block, Segment, build_paragraph
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Notice

def failed():
    document = [Block(build_paragraph("run 1 ", Segment("FAILED", "bad"), ": " + "word " * 20))]
    return {"retcode": 8, **build_printable_result(__opts__, "text", document)}

@runner_boundary(lambda: __context__, lambda: {**__opts__, "fun": "metalk8s_expand.x"})
def refused():
    problems = [
        Notice("unreachable", f"no answer from 192.0.2.{n}", f"w-{n:03}", f"node w-{n:03}: ")
        for n in range(300)
    ]
    raise UnreachableError("no host answers", problems=problems, hint="start them", log="/log")
"""
TEXT = "run 1 FAILED:" + " word" * 13 + "\n " + " word" * 7
COLORED = TEXT.replace("FAILED", "\x1b[1;31mFAILED\x1b[0m")


class Master:
    """A master with the runner ``shown``, and these plugins in the tree or in a site directory."""

    def __init__(
        self, factories: FactoriesManager, base: Path, *kinds: str, site: Path | None = None
    ) -> None:
        (base / "own").mkdir()
        (base / "own" / "shown.py").write_text(RUNNER)
        plugins = extension.tree_options(*kinds) if kinds else {}
        plugins["runner_dirs"] = [*plugins.get("runner_dirs", []), str(base / "own")]
        self._master = masters.master(factories, base, plugins)
        base_environment = extension.environment(*([site] if site else []))
        self.environment = {
            name: value
            for name, value in base_environment.items()
            if name not in ("NO_COLOR", "COLUMNS")
        }

    def run(self, *arguments: str) -> ProcessResult:
        return self._salt_run().run(*arguments)

    def on_terminal(self, *arguments: str, **environment: str) -> str:
        """Return what the command prints on a terminal."""
        leader, follower = pty.openpty()
        process = subprocess.Popen(
            self._salt_run().cmdline(*arguments),
            stdin=follower, stdout=follower, stderr=follower,
            env={**self.environment, "TERM": "xterm", **environment},
        )  # fmt: skip
        os.close(follower)
        output = b""
        try:
            while chunk := os.read(leader, 4096):
                output += chunk
        except OSError:
            # Linux reports a closed terminal as an I/O error.
            pass
        finally:
            os.close(leader)
        process.wait(60)
        return output.decode().replace("\r\n", "\n")

    def _salt_run(self) -> SaltRun:
        command = self._master.salt_run_cli(timeout=masters.LIMIT_S, environ=self.environment)
        # Without this, pytest-salt-factories chooses the outputter json.
        command.__cli_output_supported__ = False
        return command


@pytest.fixture(
    scope="module", params=["synced", pytest.param("installed", marks=pytest.mark.full)]
)
def master(
    request: pytest.FixtureRequest,
    salt_factories: FactoriesManager,
    tmp_path_factory: pytest.TempPathFactory,
) -> Master:
    base = tmp_path_factory.mktemp(request.param)
    if request.param == "synced":
        return Master(salt_factories, base, *KINDS, "output")
    return Master(salt_factories, base, site=request.getfixturevalue("wheel"))


def printed(done: ProcessResult) -> str:
    assert done.stderr == ""
    return done.stdout.rstrip("\n")


def test_pipe_gets_text_without_colors(master: Master) -> None:
    result = master.run("shown.failed")
    assert (result.returncode, printed(result)) == (8, TEXT)


def test_terminal_gets_colors(master: Master) -> None:
    assert master.on_terminal("shown.failed").rstrip("\n") == COLORED


def test_terminal_without_colors_gets_plain_text(master: Master) -> None:
    assert master.on_terminal("shown.failed", NO_COLOR="1").rstrip("\n") == TEXT
    assert master.on_terminal("--no-color", "shown.failed").rstrip("\n") == TEXT


def test_colors_can_be_forced_into_pipe(master: Master) -> None:
    assert printed(master.run("--force-color", "shown.failed")) == COLORED


def test_error_shared_by_many_nodes_is_printed_once(master: Master) -> None:
    result = master.run("shown.refused")
    assert result.returncode == 4
    assert printed(result).splitlines() == [
        "Error: no host answers",
        "- w-[000-299] (300 nodes), such as w-000: no answer from 192.0.2.0",
        "  do next: start them",
        "  log: /log",
    ]


def test_json_has_every_detail(master: Master) -> None:
    document: Any = json.loads(printed(master.run("--out=json", "shown.refused")))
    assert set(document) == {"retcode", "error"}
    assert len(document["error"]["problems"]) == 300


def test_named_outputter_is_used(master: Master) -> None:
    assert printed(master.run("--out=metalk8s_expand", "shown.refused")).startswith("Error: no")
    assert "retcode:" in printed(master.run("--out=nested", "shown.refused"))


def test_missing_outputter_falls_back_to_salt(
    salt_factories: FactoriesManager, tmp_path: Path
) -> None:
    result = Master(salt_factories, tmp_path, *KINDS).run("shown.failed")
    assert result.returncode == 8
    lines = printed(result).splitlines()
    assert lines[:2] == ["retcode:", "    8"]
    assert " ".join(" ".join(lines[3:]).split()) == " ".join(TEXT.split())
    assert max(map(len, lines)) <= 80
