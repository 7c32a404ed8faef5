"""A runner function outlives the reader of its output, in Salt's process and through the shim."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest

from tests import old_salt
from tests.extension import ROOT
from tests.timing import GENEROUS_S

PLUGIN = """
import logging, sys

from metalk8s_expand.commands.boundary import runner_boundary


@runner_boundary(lambda: __context__, lambda: __opts__)
def run():
    print("progress", file=sys.stderr, flush=True)
    logging.error("a message")
    return {"retcode": 7}
"""
SALT_PROCESS = """
import logging, multiprocessing, os, runpy, sys
from metalk8s_expand_shim.forward import call_plugin

logging.getLogger().handlers = [logging.StreamHandler()]
dunders = {"__opts__": {"__cli": "salt-run"}, "__context__": {}}
if sys.version_info < (3, 7):
    result = call_plugin(os.getcwd(), "plugin.py", "run", (), {}, dunders)
else:
    result = runpy.run_path("salt/plugin.py", dunders)["run"]()
# Salt starts its jobs this way, which flushes both streams.
multiprocessing.get_context("fork").Process().start()
print(result)
sys.exit(result["retcode"])
"""


def run_plugin(tmp_path, python, stdout, stderr):
    (tmp_path / "python/bin").mkdir(parents=True)
    (tmp_path / "python/bin/python3").write_text(f'#!/bin/sh\nexec {sys.executable} "$@"')
    (tmp_path / "python/bin/python3").chmod(0o755)
    shutil.copytree(ROOT / "packaging/shim", tmp_path / "shim")
    (tmp_path / "salt").mkdir()
    (tmp_path / "salt/plugin.py").write_text(PLUGIN)
    (tmp_path / "salt/_utils").symlink_to(ROOT / "salt/_utils")
    return subprocess.call(
        [python, "-c", SALT_PROCESS],
        cwd=tmp_path,
        env={"PYTHONPATH": "shim:salt/_utils", "PATH": "/usr/bin:/bin"},
        stdout=stdout,
        stderr=stderr,
        timeout=GENEROUS_S,
    )


@pytest.mark.parametrize("uses_shim", [False, True])
@pytest.mark.parametrize("open_output", [os.pipe, os.openpty])
def test_closed_output_does_not_change_the_exit_code(tmp_path, open_output, uses_shim):
    python = old_salt.find_programs() / "python3.6" if uses_shim else sys.executable
    reader, writer = open_output()
    os.close(reader)
    with open(writer, "wb") as output:
        assert run_plugin(tmp_path, python, output, output) == 7


def test_full_disk_is_an_error_only_for_the_result(tmp_path):
    with open("/dev/full", "wb") as full:
        assert run_plugin(tmp_path / "log", sys.executable, subprocess.DEVNULL, full) == 7
        assert run_plugin(tmp_path / "result", sys.executable, full, None) not in (0, 7)
