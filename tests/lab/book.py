"""Follow the manual's snippets verbatim on the lab's hosts.

The commands of a page whose prompts name the same host run in one shell, so that variables carry
over. The shell starts in root's home directory. With ``RECORD_MANUAL=DIRECTORY``, the output of each
snippet is also saved there, under its page and line.
"""

from __future__ import annotations

import os
import re
import selectors
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import yaml

from tests.documented import Block, blocks
from tests.lab.hosts import ENVIRONMENT, LAB, REPOSITORY, SALTENV, kubectl, on
from tests.recorded import problems

DECLARATION = "/etc/metalk8s/metalk8s-expand/metalk8s_expand.sls"
# The host in a prompt that stands for the machine on which the lab runs.
MACHINE = "machine"
PATIENCE_S = 1800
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
        self._approval = ""

    def follow(self, block: Block) -> None:
        """Type the commands of a snippet, or put its configuration in place."""
        if block.commands:
            self._type(block)
        elif block.path == DECLARATION:
            declare(yaml.safe_load(block.text)["metalk8s_expand"]["nodes"])
        elif block.path:
            on("bootstrap", "tee", block.path, stdin=block.text)
        elif block.language == "sls":
            on("bootstrap", "tee", f"/srv/scality/{SALTENV}/salt/manual.sls", stdin=block.text)
            orchestrate = ("salt-run", "state.orchestrate", "manual", f"saltenv={SALTENV}")
            output = on("bootstrap", *orchestrate).stdout
            assert re.search(r"Succeeded: +[1-9].*\nFailed: +0", output), f"{block}: {output}"
        else:
            kubectl("apply", "--filename=-", stdin=block.text)

    def _type(self, block: Block) -> None:
        output = ""
        for number, command in enumerate(block.commands, 1):
            expected_code = block.mark.code if number == len(block.commands) else 0
            text = command.text.replace("plan=DIGEST", self._approval)
            result = self._shell(command.where or "bootstrap").type(text)
            # Progress precedes the result.
            output += result.stderr + result.stdout
            # A digest that looks like a number is printed in quotes.
            if approvals := re.findall(r"\"?plan='?[0-9a-f]{12}['\"]*", result.stdout):
                self._approval = approvals[-1]
            assert result.code == expected_code, (
                f"{block}: {text} ended with {result.code}\n{output}"
            )
        if directory := os.environ.get("RECORD_MANUAL"):
            Path(directory, f"{block}.txt").write_text(output, encoding="utf-8")
        differences = problems(block.shown, output)
        assert not differences, "\n".join([f"{block}:", *differences])

    def _shell(self, host: str) -> Shell:
        if host not in self._shells:
            shell = self._shells[host] = Shell([] if host == MACHINE else [LAB, "exec", host, "--"])
            self._stack.callback(shell.close)
            if host != MACHINE:
                shell.type("cd")
        return self._shells[host]


class Guide:
    """The snippets of a page that are marked ``run``, and how far a reader has come."""

    def __init__(self, page: str, page_reader: Reader) -> None:
        self.remaining = [block for block in blocks() if block.page == page and block.mark.is_run]
        self._reader = page_reader

    def follow(self, until: str | None = None) -> None:
        """Follow the remaining snippets, or only those before the first that contains a text."""
        while self.remaining and not (until and until in self.remaining[0].text):
            self._reader.follow(self.remaining[0])
            self.remaining.pop(0)
        assert self.remaining or not until, f"no snippet contains {until}"


@contextmanager
def open_guide(page: str) -> Iterator[Guide]:
    """Yield a guide, so that a test can do what its prose asks for. Then follow the rest of it."""
    with ExitStack() as shells:
        guide = Guide(page, Reader(shells))
        assert guide.remaining, f"{page} has no snippet to run"
        yield guide
        guide.follow()


def read_declaration():
    return yaml.safe_load(on("bootstrap", "cat", DECLARATION).stdout)


def declare(entries) -> None:
    """Replace the entries of these nodes, except for their SSH settings. None deletes an entry."""
    declaration = read_declaration()
    nodes = declaration["metalk8s_expand"]["nodes"]
    for name, entry in entries.items():
        previous = nodes.pop(name, {})
        if entry is not None:
            nodes[name] = {"ssh": previous["ssh"], **entry} if "ssh" in previous else entry
    on("bootstrap", "tee", DECLARATION, stdin=yaml.safe_dump(declaration))
