"""Run the manual's command blocks verbatim in shells on the lab's hosts.

The commands of a block whose prompts name the same host run in one shell, so that variables and
functions carry over. The shell starts in an empty directory, which is deleted at the end.
"""

from __future__ import annotations

import os
import re
import selectors
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import pytest

from tests.documented import Block, blocks
from tests.lab.hosts import ENVIRONMENT, LAB, REPOSITORY
from tests.recorded import problems

# The lab host for each prompt in the manual. An empty prompt means the bootstrap node.
PLACES = {"": "bootstrap", "master": "bootstrap", "bootstrap": "bootstrap", "host": "worker-1"}
# The blocks of the other pages are marked ``full``.
FIRST_PAGE = "add-nodes.md"
PATIENCE_S = 300
_END = "END-OF-THE-COMMAND"


@dataclass(frozen=True)
class Done:
    """The result of a command."""

    code: int
    stdout: str
    stderr: str


class Shell:
    """A bash that reads its commands from this process."""

    def __init__(self, argv: Sequence[str]) -> None:
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115
        self._process = subprocess.Popen(
            [*argv, "bash"],
            cwd=REPOSITORY,
            env=ENVIRONMENT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
        )

    def type(self, command: str, timeout: float = PATIENCE_S) -> Done:
        """Run a command and return its result. The shell keeps what the command has defined."""
        assert self._process.stdin is not None
        stderr_offset = self._errors.seek(0, os.SEEK_END)
        script = f"{{ {command}\n}} </dev/null\nprintf '\\n{_END} %s\\n' $?\n"
        self._process.stdin.write(script.encode())
        self._process.stdin.flush()
        stdout, code = self._until_end(command, timeout)
        self._errors.seek(stderr_offset)
        return Done(code, stdout, self._errors.read().decode(errors="replace"))

    def close(self) -> None:
        """Let the shell end, or kill it if a command prevents that."""
        try:
            self._process.communicate(timeout=30)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.communicate()
        self._errors.close()

    def _until_end(self, command: str, timeout: float) -> tuple[str, int]:
        assert self._process.stdout is not None
        deadline = time.monotonic() + timeout
        output = b""
        with selectors.DefaultSelector() as selector:
            selector.register(self._process.stdout, selectors.EVENT_READ)
            while not (end := re.search(rb"\n" + _END.encode() + rb" (\d+)\n$", output)):
                assert selector.select(deadline - time.monotonic()), f"{command}: {timeout} s"
                chunk = os.read(self._process.stdout.fileno(), 65536)
                assert chunk, f"{command} ended the shell: {output.decode(errors='replace')}"
                output += chunk
        return output[: end.start()].decode(errors="replace"), int(end[1])


class Reader:
    """A reader of the manual, who types its commands into one shell on each host."""

    def __init__(self, shells: ExitStack) -> None:
        self._stack = shells
        self._shells: dict[str, Shell] = {}

    def follow(self, block: Block) -> None:
        """Type the commands of a block; compare the exit codes and the outputs."""
        assert block.commands
        for number, command in enumerate(block.commands, 1):
            expected_code = block.mark.code if number == len(block.commands) else 0
            result = self._shell(command.where).type(command.text)
            assert result.code == expected_code, (
                f"{block}: {command.text} ended with {result.code}\n{result.stdout}\n{result.stderr}"
            )
        differences = problems(block.shown, result.stdout)
        assert not differences, "\n".join([f"{block}:", *differences])

    def _shell(self, where: str) -> Shell:
        host = PLACES.get(where, where)
        if host not in self._shells:
            shell = self._shells[host] = Shell([LAB, "exec", host, "--"])
            self._stack.callback(shell.close)
            mktemp_result = shell.type('made=$(mktemp -d) && cd "$made" && echo "$made"')
            assert mktemp_result.code == 0, mktemp_result
            self._stack.callback(shell.type, f"cd / && rm -rf {mktemp_result.stdout.strip()}")
        return self._shells[host]


def cases(situation: str, select: Callable[[Block], bool] = lambda _: True) -> Any:
    """Return the blocks of a situation as parameters; the ID is the page and the first command."""
    parameters = [
        pytest.param(
            block,
            marks=() if block.page == FIRST_PAGE else pytest.mark.full,
            id=f"{block.page.removesuffix('.md')}: {block.commands[0].text[:70]}",
        )
        for block in blocks()
        if block.mark.situation == situation and select(block)
    ]
    return pytest.mark.parametrize("block", parameters)


def reader() -> Iterator[Reader]:
    """Yield a reader, and close its shells afterwards."""
    with ExitStack() as shells:
        yield Reader(shells)
