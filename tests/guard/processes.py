"""Keep unit tests fast: fail those that start a process."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import mock
import pytest

OS_FUNCTIONS = ("fork", "forkpty", "posix_spawn", "posix_spawnp", "system")


def _refuse(*command: object, **options: object) -> None:
    # This raises a BaseException, which the code under test does not take for a failed program.
    pytest.fail(
        f"a unit test starts a process {command[:1]}: fake it, or move the test to tests/process"
    )


@contextmanager
def forbid_processes() -> Iterator[None]:
    with ExitStack() as patches:
        patches.enter_context(
            mock.patch.object(subprocess.Popen, "_execute_child", staticmethod(_refuse))
        )
        for name in OS_FUNCTIONS:
            patches.enter_context(mock.patch.object(os, name, _refuse))
        yield
