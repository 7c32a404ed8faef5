"""On Salt 3002, a Salt call that hangs blocks no other thread or signal."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys

import pytest

from tests import old_salt
from tests.extension import ROOT
from tests.timing import GENEROUS_S

PLUGIN = """
import logging, os, signal, threading, time
from pathlib import Path

from metalk8s_expand.platform.salt.sls_renderer import open_renderer
from metalk8s_expand.platform.signals import handle_signals
from metalk8s_expand.platform.errors import StoppedError


def render(sls):
    with open_renderer(__opts__, "base", {}) as renderer:
        return list(renderer.render(sls, {}))


def interrupt():
    def log_and_signal():
        while not Path("started").exists():
            time.sleep(0.1)
        for number in range(1000):
            logging.warning("renewal %d", number)
        os.kill(os.getppid(), signal.SIGTERM)

    threading.Thread(target=log_and_signal, daemon=True).start()
    try:
        with handle_signals(logging.warning) as flag, flag.interruptible():
            render("hanging")
    except StoppedError:
        return render("working")
"""
SALT_PROCESS = """
import json, logging, os, sys
import salt.config
from metalk8s_expand_shim.forward import call_plugin

logging.getLogger().handlers = [logging.FileHandler("log")]
dunders = {"__opts__": salt.config.master_config(os.path.abspath("master")), "__context__": {}}
print(json.dumps(call_plugin(os.getcwd(), "plugin.py", sys.argv[1], (), {}, dunders)))
"""


@pytest.mark.slow
def test_hanging_call_blocks_neither_logging_nor_a_signal(tmp_path):
    assert call_plugin(tmp_path, "interrupt") == ["Works"]
    assert {"renewal 0", "renewal 999", "SIGTERM"} <= set(
        (tmp_path / "log").read_text().split("\n")
    )


def call_plugin(tmp_path, function):
    options = {
        "id": "boot",
        "root_dir": str(tmp_path),
        "file_roots": {"base": [str(tmp_path / "salt")]},
        "pillar_roots": {"base": []},
        "enable_fqdns_grains": False,
    }
    for name, text in {
        "master": json.dumps(options),
        "python/bin/python3": f'#!/bin/sh\nexec {sys.executable} "$@"',
        "salt/plugin.py": PLUGIN,
        "salt/working.sls": "Works: test.nop",
        "salt/hanging.sls": f"{{% do salt.file.touch('{tmp_path}/started'), salt.test.sleep(3600) %}}",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "python/bin/python3").chmod(0o755)
    shutil.copytree(ROOT / "packaging/shim", tmp_path / "shim")
    (tmp_path / "salt/_utils").symlink_to(ROOT / "salt/_utils")

    result = subprocess.run(
        [old_salt.find_programs() / "python3.6", "-c", SALT_PROCESS, function],
        cwd=tmp_path,
        env={"PYTHONPATH": "shim:salt/_utils", "PATH": "/usr/bin:/bin"},
        capture_output=True,
        text=True,
        timeout=GENEROUS_S,
        check=False,
    )

    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)
