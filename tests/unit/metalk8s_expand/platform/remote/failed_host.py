"""A fake host whose kubelet fails to start, built from logs and systemctl output of a real one."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.remote import read_logs
from metalk8s_expand.platform.ssh import client
from metalk8s_expand.platform.ssh.client import parse_response

RECORDED = Path(__file__).parent / "recorded"
SOURCE = Path(read_logs.__file__).read_text(encoding="utf-8")
# Stand-ins that print UNIT.journal and UNIT.show. If UNIT.starting exists, the first call of
# systemctl prints that instead.
PROGRAMS = {
    "journalctl": 'cat "$HOST/$2.journal" 2>/dev/null; true',
    "systemctl": 'mv "$HOST/$2.starting" "$HOST/$2.once" 2>/dev/null && exec cat "$HOST/$2.once"; cat "$HOST/$2.show"',
}


class FailedHost:
    """The host's files in ``directory``, which a test may modify."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / "bin").mkdir()
        for file in RECORDED.iterdir():
            if file.suffix != ".starting":
                shutil.copy(file, directory)
        for name, script in PROGRAMS.items():
            (directory / "bin" / name).write_text(f"#!/bin/sh\n{script}\n", encoding="utf-8")
            (directory / "bin" / name).chmod(0o755)

    def write(self, name: str, text: str) -> None:
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")

    def replace(self, name: str, old: str, new: str) -> None:
        text = (self.directory / name).read_text(encoding="utf-8")
        assert old in text
        self.write(name, text.replace(old, new))

    def append(self, name: str, *lines: str) -> None:
        text = (self.directory / name).read_text(encoding="utf-8")
        self.write(name, text + "".join(f"{line}\n" for line in lines))

    def read_logs(self, python: str = sys.executable, **request: Any) -> list[dict[str, Any]]:
        """Run the script as the master does over SSH, and return the parts that it prints."""
        source = SOURCE.replace(read_logs.MINION_LOG, str(self.directory / "minion.log"))
        source = source.replace(read_logs.POD_LOGS, str(self.directory / "pods"))
        argument = json.dumps({"node": "cp-2", "lines": 50, **request})
        process = subprocess.run(
            [python, *client.PYTHON_OPTIONS, argument],
            input=source,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
            env={
                "HOST": str(self.directory),
                "PATH": f"{self.directory / 'bin'}:{os.environ['PATH']}",
            },
        )
        assert (process.returncode, process.stderr) == (0, "")
        response = parse_response(process.stdout, read_logs.MARK)
        return list(response["parts"])

    def read_log(self, name: str, **request: Any) -> dict[str, Any]:
        return next(part for part in self.read_logs(**request) if part["part"] == name)
