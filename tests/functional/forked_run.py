"""Run ``salt-run`` in a fork of a process that has already imported Salt and the library.

Imports take most of a short command's time. Use the real program instead to test how the library
is found, the environment, a terminal, or what Python prints when it exits.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import salt.scripts
from pytestshellutils.utils.processes import ProcessResult
from saltfactories.daemons.master import SaltMaster

from tests import masters
from tests.fakes import salt_loaders

_SERVER = multiprocessing.get_context("forkserver")
_SERVER.set_forkserver_preload(
    [
        # This one makes the library importable.
        "tests.conftest",
        __name__,
        "salt.cli.run",
        "salt.netapi",
        "salt.runner",
        "salt.state",
        "metalk8s_expand.commands.boundary",
        "metalk8s_expand.commands.expand",
    ]
)


def run_forked(
    master: SaltMaster, *args: str, set_up: Callable[[], None] | None = None, **kwargs: Any
) -> ProcessResult:
    """Run ``salt-run`` with these arguments. The new process calls ``set_up`` first."""
    command = master.salt_run_cli(timeout=masters.LIMIT_S)
    argv = command.cmdline(*args, **kwargs)
    with tempfile.TemporaryDirectory() as directory:
        outputs = [Path(directory, name) for name in ("stdout", "stderr")]
        process = _SERVER.Process(target=_main, args=(argv, outputs, set_up), name="MainProcess")
        process.start()
        process.join(masters.LIMIT_S)
        code = process.exitcode
        process.kill()
        texts = [path.read_text() for path in outputs]
    assert code is not None, f"{argv} timed out: {texts}"
    stdout, stderr, data = command.process_output(*texts, cmdline=argv)
    return ProcessResult(returncode=code, stdout=stdout, stderr=stderr, data=data, cmdline=argv)


def _main(argv: list[str], outputs: list[Path], set_up: Callable[[], None] | None) -> None:
    for stream, path in zip((sys.stdout, sys.stderr), outputs, strict=True):
        with path.open("w") as file:
            os.dup2(file.fileno(), stream.fileno())
    # Salt's own processes must start as they do on a master.
    multiprocessing.set_start_method("fork", force=True)
    sys.argv = argv
    if set_up:
        set_up()
    with salt_loaders.cache_module_searches():
        salt.scripts.salt_run()
